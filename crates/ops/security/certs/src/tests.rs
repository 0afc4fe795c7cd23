//! Tests of the directory operations, at made-up times. Chains are verified by the code that members use.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tls::{Inspected, Use};

use super::*;

const START: i64 = 1_800_000_000;
const DAY: i64 = 24 * 3600;

fn on_day(path: &Path, day: i64) -> Directory {
    Directory::new(path, START + day * DAY).unwrap()
}

fn member(name: &str, host: &str) -> Request {
    Request::member(name, &[host.to_owned()]).unwrap()
}

fn requests() -> [Request; 3] {
    [
        member("m1", "10.0.0.1"),
        Request::client("root").unwrap(),
        Request::anonymous_client("web").unwrap(),
    ]
}

fn created() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    on_day(dir.path(), 0).create(&requests(), 100).unwrap();
    dir
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => found.extend(contents(&path)),
            false => drop(found.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    found
}

fn is_trusted(dir: &Path, pair: &str, ca: &str, wanted: Use, day: i64) -> bool {
    let path = |file: &str| dir.join(file).display().to_string();
    let pair = Inspected::pair(&path(&format!("{pair}.crt")), &path(&format!("{pair}.key"))).unwrap();
    let now = START + day * DAY;
    Inspected::authorities(&path(ca)).unwrap();
    pair.expiry >= Some(now) && !pair.is_refused(&path(ca), wanted, Duration::from_secs(now.unsigned_abs()))
}

fn named(names: &str) -> Renewal {
    Renewal {
        names: parse_named_hosts([names]),
        ..Renewal::default()
    }
}

#[test]
fn members_and_their_addresses_are_parsed() {
    let parse = |text| {
        let members = parse_named_hosts([text]).into_iter().map(|(name, hosts)| {
            let hosts = Request::member(&name, &hosts).ok()?.hosts;
            Some(format!("{name}={}", hosts[..hosts.len() - 3].join("+")))
        });
        members
            .collect::<Option<Vec<_>>>()
            .map(|members| members.join(" "))
    };
    for (text, expected) in [
        ("a,b", "a=a b=b"),
        (
            "a=10.0.0.1,A.Example.com.,b=*.x.y",
            "a=10.0.0.1+a.example.com b=*.x.y",
        ),
        (
            "a=https://h:2380,b=https://[fd00::0:1]:2380/,a=http://i:1",
            "a=h+i b=fd00::1",
        ),
        (
            "a=fd00::1:2,::ffff:10.0.0.1,10.0.0.1:2379",
            "a=fd00::1:2+10.0.0.1",
        ),
    ] {
        assert_eq!(parse(text).as_deref(), Some(expected), "{text}");
    }
    for text in [
        "",
        "a=",
        "=h",
        "../a=h",
        "a/b=h",
        "ca=h",
        "a=0.0.0.0",
        "a=10.0.0.256",
        "a=10.0.0.0/8",
        "a=IP:10.0.0.1",
        "a=*.x",
        "a=h h",
        "a=ü",
        "a=h..",
    ] {
        assert_eq!(parse(text), None, "{text}");
    }
    assert!(Request::client(MEMBER_COMMON_NAME).is_err());
}

#[test]
fn certificates_allow_only_their_own_role_and_keys_are_private() {
    let dir = created();
    let entries = on_day(dir.path(), 0).list().unwrap();
    let names: Vec<_> = entries[1..]
        .iter()
        .map(|entry| entry.common_name.as_str())
        .collect();
    assert_eq!(names, [MEMBER_COMMON_NAME, "root", ""]);
    for entry in &entries {
        assert_eq!(fs::metadata(&entry.key).unwrap().mode() & 0o777, 0o600);
        assert_eq!(entry.problem, None);
        assert!(is_issued_by_mainstay(&entry.certificate));
    }
    for (pair, serves) in [("m1/member", true), ("root/client", false), ("web/client", false)] {
        assert!(is_trusted(dir.path(), pair, "m1/ca.crt", Use::Client, 0));
        assert_eq!(is_trusted(dir.path(), pair, "ca.crt", Use::Server, 0), serves);
    }
}

#[test]
fn a_repeated_or_refused_command_changes_nothing() {
    type Damage = fn(&Path, &Path) -> std::io::Result<()>;
    type Command = fn(&Directory) -> Result<Vec<Entry>, Error>;
    let intact: Damage = |_, _| Ok(());
    let create: Command = |dir| dir.create(&requests(), 7);
    let renew: Command = |dir| {
        dir.renew(&Renewal {
            authority: true,
            ..Renewal::default()
        })
    };
    let cases: [(Damage, Command, &str); 12] = [
        (intact, create, "Kept, Kept, Kept, Kept"),
        (
            intact,
            |dir| dir.add(&[member("m2", "h"), member("m1", "h")], 7),
            "OtherHosts",
        ),
        (
            intact,
            |dir| dir.add(&[member("m2", "h"), member("root", "h")], 7),
            "OtherKind",
        ),
        (
            intact,
            |dir| dir.add(&[member("x", "h"), Request::client("x")?], 7),
            "Duplicate",
        ),
        (intact, |dir| dir.renew(&named("m1,m9")), "Unknown"),
        (intact, |dir| dir.renew(&named("m1,root=h")), "ClientHosts"),
        (
            |dir, _| fs::remove_file(dir.join("ca.key")),
            create,
            "NoAuthorityKey",
        ),
        (
            |dir, _| fs::remove_file(dir.join("ca.key")).and(fs::remove_file(dir.join("ca.crt"))),
            create,
            "NoAuthorityKey",
        ),
        (
            |dir, other| fs::copy(other.join("ca.key"), dir.join("ca.key")).map(drop),
            renew,
            "ForeignAuthority",
        ),
        (
            |dir, _| fs::write(dir.join("web/client.crt"), "?"),
            renew,
            "not a member or client",
        ),
        (
            |dir, _| fs::write(dir.join("web/client.key"), "?"),
            renew,
            "match the key",
        ),
        (
            |dir, other| {
                fs::remove_file(dir.join("web/client.key"))?;
                fs::copy(other.join("root/client.crt"), dir.join("web/client.crt")).map(drop)
            },
            renew,
            "not issued by this CA",
        ),
    ];
    let other = created();
    for (damage, command, expected) in cases {
        let dir = created();
        damage(dir.path(), other.path()).unwrap();
        let before = contents(dir.path());
        let result = command(&on_day(dir.path(), 1));
        let result = format!(
            "{:?}",
            result.map(|entries| entries.iter().map(|entry| entry.change).collect::<Vec<_>>())
        );
        assert!(result.contains(expected), "{expected}: {result}");
        assert!(contents(dir.path()) == before, "{expected}");
    }
    let empty = other.path().join("empty");
    assert!(matches!(
        on_day(&empty, 0).add(&requests(), 7),
        Err(Error::NoAuthority(_))
    ));
    assert!(!empty.exists());
}

#[test]
fn a_renewal_changes_only_the_dates_and_the_serial_number() {
    let dir = created();
    let (cert, key) = (dir.path().join("m1/member.crt"), dir.path().join("m1/member.key"));
    fs::set_permissions(&cert, fs::Permissions::from_mode(0o640)).unwrap();
    let inode = fs::metadata(&cert).unwrap().ino();
    let problem = |day| on_day(dir.path(), day).list().unwrap()[1].problem;
    assert_eq!(
        [69, 71, 101].map(problem),
        [None, Some(Problem::Expiring), Some(Problem::Expired)]
    );

    // The key may have been moved to the member's machine.
    fs::rename(&key, dir.path().join("moved")).unwrap();
    let old = on_day(dir.path(), 0).list().unwrap();
    let new = on_day(dir.path(), 150).renew(&Renewal::default()).unwrap();
    fs::rename(dir.path().join("moved"), &key).unwrap();
    assert_eq!((new.len(), &new[0].serial), (4, &old[0].serial));
    for (old, new) in old.iter().zip(&new).skip(1) {
        assert_eq!(
            (&old.common_name, &old.hosts, old.kind),
            (&new.common_name, &new.hosts, new.kind)
        );
        assert_eq!(new.expiry, Some(START + 250 * DAY));
        assert_ne!(old.serial, new.serial);
    }
    assert!(is_trusted(dir.path(), "m1/member", "ca.crt", Use::Server, 249));
    let metadata = fs::metadata(&cert).unwrap();
    assert_eq!(metadata.mode() & 0o777, 0o640);
    assert_ne!(
        metadata.ino(),
        inode,
        "the file must be replaced, not overwritten"
    );

    let moved = on_day(dir.path(), 150).renew(&named("m1=10.0.0.9")).unwrap();
    assert_eq!(moved.len(), 2);
    assert_eq!(moved[1].hosts, ["localhost", "10.0.0.9", "127.0.0.1", "::1"]);
}

#[test]
fn the_old_and_the_renewed_ca_are_interchangeable() {
    let (dir, other) = (created(), created());
    let path = dir.path();
    let read = |file: &Path| fs::read_to_string(file).unwrap();
    let (old, foreign) = (read(&path.join("ca.crt")), read(&other.path().join("ca.crt")));
    fs::write(path.join("old.crt"), &old).unwrap();
    fs::write(path.join("m1/ca.crt"), format!("{foreign}{old}")).unwrap();
    assert!(matches!(
        on_day(path, 3651).renew(&named("m1")),
        Err(Error::AuthorityExpired)
    ));
    on_day(path, 3600).renew(&named("root")).unwrap();

    on_day(path, 3640)
        .renew(&Renewal {
            authority: true,
            ..named("m1")
        })
        .unwrap();
    for pair in ["m1/member", "root/client"] {
        assert!(is_trusted(path, pair, "old.crt", Use::Client, 3645));
        assert!(!is_trusted(path, pair, "old.crt", Use::Client, 3660));
        assert!(is_trusted(path, pair, "web/ca.crt", Use::Client, 3660));
    }
    assert_eq!(
        read(&path.join("m1/ca.crt")),
        foreign + &read(&path.join("ca.crt"))
    );
}

#[test]
fn lost_certificates_are_issued_again_for_the_same_keys() {
    let dir = created();
    let before = contents(dir.path());
    for file in ["ca.crt", "m1/member.crt", "m1/ca.crt"] {
        fs::remove_file(dir.path().join(file)).unwrap();
    }
    on_day(dir.path(), 1).create(&requests(), 100).unwrap();
    for (file, bytes) in before
        .iter()
        .filter(|(file, _)| file.extension().unwrap() == "key")
    {
        assert!(fs::read(file).unwrap() == *bytes, "{file:?}");
    }
    for pair in ["m1/member", "root/client"] {
        assert!(is_trusted(dir.path(), pair, "m1/ca.crt", Use::Client, 2));
    }
}

#[test]
#[ignore = "needs root"]
fn root_leaves_all_but_the_ca_key_to_the_owner_of_the_directory() {
    let root = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(root.path(), Some(990), None).unwrap();
    let directory = on_day(&root.path().join("certs"), 0);
    let entries = directory
        .create(&[Request::member("m1", &[]).unwrap()], 30)
        .unwrap();
    let owners = entries.iter().map(|entry| entry.key.metadata().unwrap().uid());
    assert_eq!(Vec::from_iter(owners), [0, 990]);
}
