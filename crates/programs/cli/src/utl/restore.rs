//! The `snapshot restore` command, which creates the data directory of a new member from a snapshot. It copies the data
//! file while verifying its digest, replaces the old membership with `--initial-cluster`, and writes a matching WAL. To
//! avoid destroying data, it refuses a directory that isn't empty, unless it holds a restore that was killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbolt::{Batch, Db, Options};
use disk::{Disk, RealDisk};
use mvcc::schema;
use recovery::{RESTORE_STAGING, new_cluster};
use serde_json::json;
use sha2::{Digest, Sha256};
use state_machine::{Member, Membership};
use types::{MemberId, Revision};

use super::failed;
use super::snapshot_file::SnapshotFile;
use super::unfinished::Unfinished;
use crate::flags::{Command, Kind, Parsed, command, flag, switch, text_flag};
use crate::progress::Progress;
use crate::text::of_system;
use crate::{Cause, Failure, log};

pub(crate) const RESTORE: Command = command(
    &["snapshot", "restore"],
    "<filename> --data-dir <directory> [options]",
    "Creates the data directory for a member of a new cluster from a snapshot",
)
.flags(&[
    text_flag("data-dir", "The data directory to create, which must be empty if it exists (default: NAME.etcd)"),
    text_flag(
        "wal-dir",
        "A separate WAL directory to create (default: inside the data directory)",
    ),
    flag(
        "initial-cluster",
        Kind::Text,
        "default=http://localhost:2380",
        "All members of the new cluster, as name=url,name=url",
    ),
    flag(
        "initial-cluster-token",
        Kind::Text,
        "etcd-cluster",
        "Token from which the new cluster's ID is derived. Use a new token for each restore, the same on all members",
    ),
    flag(
        "initial-advertise-peer-urls",
        Kind::Text,
        "http://localhost:2380",
        "This member's peer URLs, as listed in --initial-cluster",
    ),
    flag(
        "name",
        Kind::Text,
        "default",
        "This member's name, as listed in --initial-cluster",
    ),
    switch(
        "skip-hash-check",
        "Don't check the snapshot's hash. Needed for a file copied from a data directory, which has no hash",
    ),
    flag(
        "initial-memory-map-size",
        Kind::Int,
        "0",
        "Accepted for compatibility and has no effect",
    ),
    flag(
        "bump-revision",
        Kind::Int,
        "0",
        "Raise the revision by this amount, so that clients don't see it go backwards. Requires --mark-compacted",
    ),
    switch(
        "mark-compacted",
        "Mark all earlier revisions as compacted, so that watchers read their keys again. Requires --bump-revision",
    ),
]);

pub(crate) const DIGEST_BYTES: u64 = 32;
pub(crate) const SECTOR_BYTES: u64 = 512;
const COPY_BYTES: usize = 1 << 20;
pub(super) const NOT_A_SNAPSHOT: &str =
    "if a backup tool has packed or encrypted the file, undo that first; otherwise use another backup";
const USE_ANOTHER: &str = "the file is damaged or incomplete; use another backup. If there is none, \
                           'snapshot restore --skip-hash-check' may still save its keys";

pub(super) fn restore(parsed: &Parsed) -> Result<(), Failure> {
    let source = super::one_file(parsed, "snapshot restore")?;
    let bump = parsed.int("bump-revision");
    if bump < 0 || (bump > 0) != parsed.is("mark-compacted") {
        return Err(Failure::bad_args(
            "--mark-compacted required if --revision-bump > 0",
        ));
    }
    let plan = Plan::new(parsed)?;
    plan.check_source(Path::new(source))?;
    let snap_dir = plan.snap_dir();
    let fields = fields(source, &plan, &snap_dir, parsed.int("initial-memory-map-size"));
    log::info("restoring snapshot", &fields);
    let (had_dir, is_repeated) = (plan.data_dir.exists(), Unfinished::is_in(&plan.data_dir));
    let member_dir = plan.data_dir.join("member");
    let of_member = |error| Failure::of_file(&member_dir, &error);
    let unfinished = Unfinished::claim(&plan.data_dir).map_err(of_member)?;
    remove_made(&plan, &unfinished);
    let written = unfinished.prepare().map_err(of_member).and_then(|()| {
        write_member(
            &RealDisk::shared(),
            &plan,
            &unfinished,
            source,
            parsed.is("skip-hash-check"),
            bump,
        )
    });
    if written.is_err() {
        // Leave things as we found them. After a killed restore, that means that no server can start.
        remove_made(&plan, &unfinished);
        if !is_repeated {
            let _ = fs::remove_file(&member_dir);
        }
        if !had_dir {
            let _ = fs::remove_dir(&plan.data_dir);
        }
        return written;
    }
    unfinished.finish().map_err(of_member)?;
    log::info("restored snapshot", &fields);
    Ok(())
}

fn write_member(
    disk: &Arc<dyn Disk>,
    plan: &Plan,
    unfinished: &Unfinished,
    source: &str,
    skip_check: bool,
    bump: i64,
) -> Result<(), Failure> {
    let snap_dir = unfinished.staged.join("snap");
    disk::create_dir_synced(&**disk, &snap_dir).map_err(|error| Failure::of_file(&snap_dir, &error))?;
    let db_path = snap_dir.join("db");
    copy_verified(Path::new(source), &db_path, skip_check)?;
    let db = Db::open(disk, &db_path, Options::default())
        .map_err(|error| failed(format!("{source} is not a snapshot, or it is damaged: {error}")))?;
    log::info("Trimming membership information from the backend...", &[]);
    new_cluster::clear(&db, &[schema::MEMBERS, schema::MEMBERS_REMOVED]).map_err(failed)?;
    let mut batch = Batch::new();
    if bump > 0 {
        bump_revision(&db, &mut batch, bump)?;
    }
    for member in plan.membership.members.values() {
        log::info(
            "added member",
            &[
                ("cluster-id", json!(format!("{:x}", plan.cluster_id))),
                ("local-member-id", json!("0")),
                ("added-peer-id", json!(format!("{:x}", member.id))),
                ("added-peer-peer-urls", json!(member.peer_urls)),
                ("added-peer-is-learner", json!(false)),
            ],
        );
    }
    let membership = Membership {
        version: new_cluster::version_for_snapshot_file(&db).map_err(failed)?,
        ..plan.membership.clone()
    };
    new_cluster::put_members(&mut batch, &plan.membership);
    db.commit(&batch).map_err(failed)?;
    let inside = plan.wal_in_member().map(|path| unfinished.staged.join(path));
    let staged = inside.clone().unwrap_or_else(|| plan.staged_wal_dir());
    let of_wal = |error| Failure::of_file(&plan.wal_dir, &error);
    disk::create_dir_synced(&**disk, &disk::parent(&staged)).map_err(of_wal)?;
    new_cluster::write_wal(disk, &membership, plan.own_id, &staged, &snap_dir).map_err(failed)?;
    match inside {
        Some(_) => Ok(()),
        None => unfinished.publish_wal(&staged, &plan.wal_dir).map_err(of_wal),
    }
}

/// The fields of the log lines at the start and the end of a restore (etcd: `snapshot/v3_snapshot.go`).
fn fields(
    source: &str,
    plan: &Plan,
    snap_dir: &Path,
    map_bytes: i64,
) -> [(&'static str, serde_json::Value); 5] {
    /// The memory map size that etcd logs if its flag for that size is 0. We log the same number, although Mainstay
    /// doesn't map the file into memory.
    const MAP_BYTES: i64 = 10 << 30;
    let path = |path: &Path| json!(path.display().to_string());
    [
        ("path", json!(source)),
        ("wal-dir", path(&plan.wal_dir)),
        ("data-dir", path(&plan.data_dir)),
        ("snap-dir", path(snap_dir)),
        (
            "initial-memory-map-size",
            json!(if map_bytes == 0 { MAP_BYTES } else { map_bytes }),
        ),
    ]
}

/// Removes the files of a restore that has failed or was killed, and nothing else. Ignores errors.
fn remove_made(plan: &Plan, unfinished: &Unfinished) {
    let _ = fs::remove_dir_all(&unfinished.staged);
    // Rename the WAL first, because we couldn't recognize it if we were killed after deleting half of it.
    if Unfinished::owns(&plan.data_dir, &plan.wal_dir) {
        let _ = fs::rename(&plan.wal_dir, plan.staged_wal_dir());
    }
    let _ = fs::remove_dir_all(plan.staged_wal_dir());
}

/// The settings for a restore, derived from the command-line flags after validating them.
struct Plan {
    data_dir: PathBuf,
    wal_dir: PathBuf,
    own_id: MemberId,
    cluster_id: u64,
    membership: Membership,
}

impl Plan {
    fn new(parsed: &Parsed) -> Result<Plan, Failure> {
        let name = parsed.text("name");
        let mut urls: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for part in parsed
            .text("initial-cluster")
            .split(',')
            .filter(|part| !part.is_empty())
        {
            let Some((name, url)) = part.split_once('=') else {
                return Err(failed(format!(
                    "couldn't find \"=\" in {part:?} of --initial-cluster"
                )));
            };
            api::url::parse_list(url).map_err(failed)?;
            if urls.values().flatten().any(|known| known == url.trim()) {
                let cluster = parsed.text("initial-cluster");
                return Err(failed(format!("initial cluster {cluster} has duplicate url")));
            }
            urls.entry(name).or_default().push(url.trim().to_string());
        }
        let mut advertised: Vec<&str> = parsed
            .text("initial-advertise-peer-urls")
            .split(',')
            .map(str::trim)
            .collect();
        api::url::parse_all(advertised.iter().copied()).map_err(failed)?;
        advertised.sort();
        let Some(own) = urls.get_mut(name) else {
            return Err(failed(format!(
                "couldn't find local name {name:?} in the initial cluster configuration"
            )));
        };
        own.sort();
        if *own != advertised && !resolve_to_same(own, &advertised) {
            return Err(failed(format!(
                "--initial-cluster has {name}={} but missing from --initial-advertise-peer-urls={}",
                own.join(","),
                advertised.join(",")
            )));
        }
        let token = parsed.text("initial-cluster-token");
        let mut membership = Membership::default();
        let mut own_id = MemberId::NONE;
        for (member_name, mut peer_urls) in urls {
            peer_urls.sort();
            let id = state_machine::member_id(&peer_urls, token, None);
            if member_name == name {
                own_id = id;
            }
            let member = Member {
                id,
                peer_urls,
                name: member_name.to_string(),
                ..Member::default()
            };
            if membership.members.insert(id, member).is_some() {
                return Err(failed(format!(
                    "member exists with identical ID {id:x} in --initial-cluster"
                )));
            }
        }
        let cluster_id = state_machine::cluster_id(membership.members.keys().copied());
        let data_dir = match parsed.text("data-dir") {
            "" => PathBuf::from(format!("{name}.etcd")),
            dir => PathBuf::from(dir),
        };
        if data_dir.exists()
            && !Unfinished::is_in(&data_dir)
            && let Some(tip) = unusable(&data_dir)
        {
            let text = format!("data-dir {:?} not empty or could not be read", data_dir.display());
            return Err(failed(text).with_tip(tip));
        }
        let wal_dir = match parsed.text("wal-dir") {
            "" => data_dir.join("member").join("wal"),
            dir if Path::new(dir).exists() && !Unfinished::owns(&data_dir, Path::new(dir)) => {
                return Err(failed(format!("wal-dir {dir:?} exists")));
            }
            dir => PathBuf::from(dir),
        };
        let plan = Plan {
            data_dir,
            wal_dir,
            own_id,
            cluster_id,
            membership,
        };
        // Creating a WAL empties its directory.
        match plan
            .wal_in_member()
            .is_some_and(|path| Path::new("snap").starts_with(&path) || path.iter().any(|part| part == ".."))
        {
            true => Err(failed("--wal-dir must be a directory of its own")),
            false => Ok(plan),
        }
    }

    /// Refuses a snapshot that [`remove_made`] would delete, such as the copy that a killed restore has left.
    fn check_source(&self, source: &Path) -> Result<(), Failure> {
        let has_source = |dir: &PathBuf| match (source.canonicalize(), dir.canonicalize()) {
            (Ok(source), Ok(dir)) => source.starts_with(dir),
            _ => false,
        };
        let removed = [
            self.data_dir.join(RESTORE_STAGING),
            self.staged_wal_dir(),
            self.wal_dir.clone(),
        ];
        match removed.into_iter().find(has_source) {
            Some(dir) => Err(failed(format!(
                "the snapshot is in {}, which the restore would delete",
                dir.display()
            ))
            .with_tip("move the snapshot out of that directory first")),
            None => Ok(()),
        }
    }

    /// The WAL directory relative to `member`, if it is in there, as it is by default.
    fn wal_in_member(&self) -> Option<PathBuf> {
        let resolved = |path: &Path| {
            let path = std::path::absolute(path).ok()?;
            (path.ancestors())
                .find_map(|above| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?)))
        };
        let member = resolved(&self.data_dir)?.join("member");
        Some(resolved(&self.wal_dir)?.strip_prefix(member).ok()?.to_owned())
    }

    /// Where a separate WAL is written before it is renamed to `wal_dir`.
    fn staged_wal_dir(&self) -> PathBuf {
        let mut path = self.wal_dir.components().as_path().as_os_str().to_owned();
        path.push(format!(".{RESTORE_STAGING}"));
        path.into()
    }

    fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }
}

/// Explains why a member can't be restored into `dir`, or returns `None` if it is empty. `lost+found` is ignored,
/// because every new ext4 file system has it.
fn unusable(dir: &Path) -> Option<String> {
    let names = fs::read_dir(dir).and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name()));
        names.collect::<std::io::Result<Vec<_>>>()
    });
    match names {
        Err(error) => Some(format!("it cannot be read: {}", of_system(&error))),
        Ok(names) => names.iter().find(|name| *name != "lost+found").map(|name| {
            format!("it contains {name:?}; choose a new directory by --data-dir, or move the old one away")
        }),
    }
}

/// Whether a file of this size ends with a digest. A data file always consists of whole sectors, so a snapshot has a
/// digest if exactly `DIGEST_BYTES` are left over.
pub(crate) fn has_digest(bytes: u64) -> bool {
    bytes % SECTOR_BYTES == DIGEST_BYTES
}

/// Copies a snapshot without its trailing digest, and verifies the digest unless `skip_check` is set.
pub(crate) fn copy_verified(source: &Path, target: &Path, skip_check: bool) -> Result<(), Failure> {
    let file = SnapshotFile::open(source, target.parent().unwrap_or(target))?;
    let of_source = |error| Failure::of_file(source, &error);
    let mut from = File::open(&file.path).map_err(of_source)?;
    let of_target = |error| Failure::of_file(target, &error);
    let size = from.metadata().map_err(of_source)?.len();
    if size == 0 {
        return Err(failed(format!("{} is empty", source.display())));
    }
    let has_digest = has_digest(size);
    if !has_digest && !skip_check {
        let mut start = [0; 20];
        let is_data_file = from.read_exact(&mut start).is_ok() && bbolt::is_meta_page(&start);
        let source = source.display();
        return Err(match is_data_file {
            // A file that consists of whole sectors is a plain copy of a data file, which never has a digest.
            true if size % SECTOR_BYTES == 0 => failed(format!(
                "snapshot missing hash but --skip-hash-check=false: {source} is a copy of a data file, which has none"
            ))
            .with_tip("add --skip-hash-check to restore it"),
            true => without_digest(&format!("snapshot missing hash but --skip-hash-check=false: {source}"), &file),
            false => failed(format!("{source} is not a snapshot")).with_tip(NOT_A_SNAPSHOT),
        });
    }
    let mut to = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(target)
        .map_err(of_target)?;
    copy_content(source, &mut from, skip_check, |bytes| {
        to.write_all(bytes).map_err(of_target)
    })?;
    to.sync_all().map_err(of_target)
}

/// Checks that a snapshot is complete and matches its digest. A plain copy of a data file has no digest, so it always
/// passes this check.
pub(super) fn verify(source: &Path, file: &SnapshotFile) -> Result<(), Failure> {
    let of_source = |error| Failure::of_file(source, &error);
    let mut from = File::open(&file.path).map_err(of_source)?;
    match from.metadata().map_err(of_source)?.len() % SECTOR_BYTES {
        0 => Ok(()),
        DIGEST_BYTES => copy_content(source, &mut from, false, |_| Ok(())),
        _ => Err(without_digest(&source.display().to_string(), file)),
    }
}

/// Builds the error for a snapshot that doesn't end with a digest. The message says whether the data itself is still
/// complete. That is often the case, for example when a script has appended some text to the file.
fn without_digest(subject: &str, file: &SnapshotFile) -> Failure {
    let options = Options {
        read_only: true,
        ..Options::default()
    };
    match Db::open(&RealDisk::shared(), &file.path, options) {
        Ok(_) => failed(format!(
            "{subject} does not end with its hash, but none of its pages is missing"
        ))
        .with_tip(
            "the hash was cut off, or other output follows it. Copy the file again, or restore it with \
             'snapshot restore --skip-hash-check'",
        ),
        Err(_) => {
            failed(format!("{subject} is incomplete")).with_tip("copy the file again, or use another backup")
        }
    }
}

/// Passes the content of a file to `write`. If the file ends with a SHA-256 digest, verifies the content against that
/// digest, unless `skip_check` is set.
pub(crate) fn copy_content(
    source: &Path,
    from: &mut File,
    skip_check: bool,
    mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let of_source = |error| Failure::of_file(source, &error);
    let size = from.metadata().map_err(of_source)?.len();
    let has_digest = has_digest(size);
    let content = if has_digest { size - DIGEST_BYTES } else { size };
    let mut digest = Sha256::new();
    let mut buffer = vec![0; COPY_BYTES];
    let mut left = content;
    let mut progress = Progress::of_bytes("reading", content);
    while left > 0 {
        let want = usize::try_from(left).unwrap_or(COPY_BYTES).min(COPY_BYTES);
        from.read_exact(&mut buffer[..want]).map_err(of_source)?;
        write(&buffer[..want])?;
        if !skip_check {
            digest.update(&buffer[..want]);
        }
        left -= want as u64;
        progress.add(want as u64);
    }
    drop(progress);
    if has_digest && !skip_check {
        let mut expected = [0; DIGEST_BYTES as usize];
        from.read_exact(&mut expected).map_err(of_source)?;
        let found = digest.finalize();
        if found[..] != expected {
            let (expected, found) = (go_bytes(&expected), go_bytes(&found));
            let failure = failed(format!("expected sha256 {expected}, got {found}"));
            return Err(failure.with_tip(USE_ANOTHER).with_cause(Cause::DamagedFile));
        }
    }
    Ok(())
}

/// Bytes as Go prints a slice: `[1 2 3]`.
fn go_bytes(bytes: &[u8]) -> String {
    format!("{bytes:?}").replace(',', "")
}

/// Adds `--bump-revision` to a revision, unless the result would be too large.
pub(crate) fn bumped(latest: Revision, bump: i64) -> Result<Revision, Failure> {
    let room = mvcc::REVISION_MAX.0.saturating_sub(latest.0);
    if bump > room {
        return Err(Failure::bad_args(format!(
            "--bump-revision {bump} is too large: no member could start"
        ))
        .with_tip(format!(
            "the snapshot is at revision {latest}, which can grow by {room}; 1000000000 is usually enough"
        )));
    }
    Ok(latest + bump)
}

/// Raises the revision of the store by `bump`, and marks all earlier revisions as compacted.
fn bump_revision(db: &Db, batch: &mut Batch, bump: i64) -> Result<(), Failure> {
    let latest = new_cluster::revision_of(&db.snapshot()).map_err(failed)?;
    let main = bumped(latest, bump)?;
    new_cluster::raise_revision(batch, main);
    log::info(
        "bumping latest revision",
        &[
            ("latest-revision", json!(latest)),
            ("bump-amount", json!(bump)),
            ("new-latest-revision", json!(main)),
        ],
    );
    log::info("marking revision compacted", &[("revision", json!(main))]);
    Ok(())
}

/// Whether two lists of URLs resolve to the same addresses, so that a host name matches its IP address (etcd:
/// pkg/netutil, URLStringsEqual).
fn resolve_to_same(one: &[String], other: &[&str]) -> bool {
    let resolve = |url: &str| {
        let (scheme, address) = url.split_once("://")?;
        let first = address.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
        Some((scheme.to_owned(), first))
    };
    let one: Option<BTreeSet<_>> = one.iter().map(|url| resolve(url)).collect();
    one.is_some() && one == other.iter().map(|url| resolve(url)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_compared_by_their_addresses() {
        for (other, expected) in [
            ("http://127.0.0.1:2380", true),
            ("https://127.0.0.1:2380", false),
            ("http://127.0.0.1:2381", false),
        ] {
            let is_same = resolve_to_same(&["http://localhost:2380".into()], &[other]);
            assert_eq!(is_same, expected, "{other}");
        }
    }

    #[test]
    fn a_directory_is_unusable_unless_it_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert_eq!(unusable(dir.path()), None);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(unusable(dir.path()).unwrap().contains("it contains \"file\""));
        assert!(
            unusable(&file)
                .unwrap()
                .contains("it cannot be read: not a directory")
        );
    }

    /// A bump may reach the highest revision that a member accepts, but not exceed it.
    #[test]
    fn a_revision_grows_only_as_far_as_members_accept_it() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&RealDisk::shared(), &dir.path().join("db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        batch.create_bucket(schema::KEY.as_bytes());
        batch.create_bucket(schema::META.as_bytes());
        db.commit(&batch).unwrap();
        let mut batch = Batch::new();
        let refused = bump_revision(&db, &mut batch, (mvcc::REVISION_MAX + 1).0).unwrap_err();
        assert!(refused.text.contains("too large"), "{refused:?}");
        bump_revision(&db, &mut batch, mvcc::REVISION_MAX.0).unwrap();
        db.commit(&batch).unwrap();
        assert!(mvcc::Store::open(db, mvcc::StoreOptions::default()).is_ok());
    }

    #[test]
    fn a_snapshot_with_all_its_pages_is_not_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let (path, copy) = (dir.path().join("backup"), dir.path().join("copy"));
        let open = |path: &Path| Db::open(&RealDisk::shared(), path, Options::default());
        drop(open(&path).unwrap());
        let pages = fs::read(&path).unwrap();
        let whole = [&pages[..], &Sha256::digest(&pages)[..]].concat();
        for (content, expected) in [
            ([&whole[..], b"Snapshot saved\n"].concat(), "--skip-hash-check"),
            (whole[..whole.len() - 5].to_vec(), "--skip-hash-check"),
            ([&b"Welcome!\n"[..], &whole[..]].concat(), "tail -c +10"),
            (whole[..5000].to_vec(), "use another backup"),
        ] {
            fs::write(&path, content).unwrap();
            let tip = copy_verified(&path, &copy, false).unwrap_err().tip;
            assert!(tip.contains(expected), "{expected}: {tip}");
            if expected == "--skip-hash-check" {
                copy_verified(&path, &copy, true).unwrap();
                drop(open(&copy).unwrap());
                fs::remove_file(&copy).unwrap();
            }
        }
    }

    #[test]
    fn a_restore_that_stops_before_its_last_step_can_be_repeated() {
        for wal in ["data/member/wal", "data/wal", "fast/wal"] {
            let (dir, disk) = (tempfile::tempdir().unwrap(), RealDisk::shared());
            let path = |name: &str| dir.path().join(name).display().to_string();
            let mut batch = Batch::new();
            batch.create_bucket(schema::META.as_bytes());
            let db = Db::open(&disk, Path::new(&path("snapshot")), Options::default());
            db.unwrap().commit(&batch).unwrap();
            let parse = |file, data, wal| {
                let (file, data, wal) = (path(file), path(data), path(wal));
                let args = [
                    "snapshot",
                    "restore",
                    &file,
                    "--skip-hash-check",
                    "--data-dir",
                    &data,
                    "--wal-dir",
                    &wal,
                ];
                crate::tools::ETCDUTL
                    .parse("etcdutl", &args.map(String::from))
                    .unwrap()
            };
            let parsed = parse("snapshot", "data", wal);
            let plan = Plan::new(&parsed).unwrap();
            let unfinished = Unfinished::claim(&plan.data_dir).unwrap();
            unfinished.prepare().unwrap();
            write_member(&disk, &plan, &unfinished, &path("snapshot"), true, 0).unwrap();
            assert!(restore(&parsed).unwrap_err().text.contains("another"), "{wal}");
            drop(unfinished);
            assert!(plan.data_dir.join("member").is_file());
            restore(&parsed).unwrap();

            // This path only leads to the first member's WAL once `other` exists.
            let detour = format!("other/../{wal}");
            for file in ["snapshot", "missing"] {
                assert!(restore(&parse(file, "other", &detour)).is_err());
            }
            assert!(restore(&parsed).is_err());
            assert!(plan.snap_dir().join("db").exists() && wal::check(&*disk, &plan.wal_dir).is_ok());
        }
    }

    #[test]
    fn a_failed_restore_leaves_no_files() {
        let dir = std::env::temp_dir().join(format!("restore-{}", std::process::id()));
        let path = dir.to_string_lossy().into_owned();
        for source in ["/nowhere", "/dev/null"] {
            let args = ["snapshot", "restore", source, "--data-dir", &path].map(String::from);
            let parsed = crate::tools::ETCDUTL.parse("etcdutl", &args).unwrap();
            assert!(super::restore(&parsed).is_err());
            assert!(!dir.exists(), "{source}");
        }
    }
}
