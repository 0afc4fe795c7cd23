//! Runs etcd and Mainstay in turn on the same data directory, stopping each with SIGTERM or SIGKILL while clients
//! write. Clients must see the same state after every swap.

use conformance::{Harness, Member, Program, Stop};
use serde_json::Value;

/// Runs the programs one after another on one directory. The load continues while a program stops.
fn check(name: &str, legs: &[(Program, Stop)]) {
    let harness = Harness::find();
    let member = Member::new(name);
    let mut before: Option<Value> = None;
    for (leg, (program, stop)) in legs.iter().enumerate() {
        let server = member.start(&harness, *program, &[]);
        if let Some(before) = &before {
            eprintln!("{name} leg {leg} {program:?}: {}", member.verify(&harness).trim());
            check_same(
                before,
                &member.state(&harness, &pins(before)),
                &format!("{name} leg {leg} {program:?}"),
            );
        }
        let seed = format!("{}", leg + 1);
        let mut quiet = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", &seed]);
        quiet.wait_for_lines(&member.journal(), 600);
        quiet.end();
        before = Some(member.state(&harness, &[]));
        // Turn off compaction for these writes, so that we can still read the revision at which we recorded the state.
        let seed = format!("{}", leg + 1001);
        let mut load = harness.start_load(
            &member.endpoint(),
            &member.journal(),
            &["-seed", &seed, "-compact=false"],
        );
        load.wait_for_lines(&member.journal(), 300);
        let status = server.stop(*stop);
        load.end();
        if *stop == Stop::Term {
            use std::os::unix::process::ExitStatusExt;
            assert_eq!(
                status.signal(),
                Some(15),
                "{program:?} exits by the signal: {status}"
            );
        }
        member.check_file(&harness);
    }
}

/// The revision at which `state` was read.
fn pins(state: &Value) -> Vec<i64> {
    state["revision"].as_i64().into_iter().collect()
}

/// Checks that a swap lost nothing. The keys at the revision of `before`, the members and the alarms must be unchanged,
/// and all leases must still exist.
fn check_same(before: &Value, after: &Value, leg: &str) {
    let pin = before["revision"].to_string();
    assert_eq!(
        before["at"][&pin], after["at"][&pin],
        "{leg}: pinned reads and HashKV at {pin}"
    );
    assert_eq!(before["members"], after["members"], "{leg}: members");
    assert_eq!(before["alarms"], after["alarms"], "{leg}: alarms");
    let leases = before["leases"].as_object().expect("leases");
    for (id, lease) in leases {
        let now = after["leases"][id].as_str().unwrap_or_default();
        let granted = |text: &str| text.split(' ').next().unwrap_or_default().to_string();
        assert_eq!(
            granted(lease.as_str().unwrap_or_default()),
            granted(now),
            "{leg}: granted TTL of lease {id}"
        );
    }
}

fn alternate(release: &'static str) -> Vec<(Program, Stop)> {
    let legs = if Harness::find().is_long { 10 } else { 5 };
    let etcd = Program::Etcd(release);
    let programs = [etcd, Program::Mainstay(etcd.line())];
    // The programs alternate on every run and the signals on every second run, so that each program is stopped with
    // both signals.
    (0..legs)
        .map(|leg| {
            (
                programs[leg % 2],
                if leg / 2 % 2 == 0 { Stop::Kill } else { Stop::Term },
            )
        })
        .collect()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_3_5_and_mainstay_take_turns_on_one_directory() {
    check("swap-3.5", &alternate("3.5"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_3_6_and_mainstay_take_turns_on_one_directory() {
    check("swap-3.6", &alternate("3.6"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_3_7_and_mainstay_take_turns_on_one_directory() {
    check("swap-3.7", &alternate("3.7"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_releases_of_kubeadm_and_mainstay_take_turns_on_one_directory() {
    check("swap-3.5.12", &alternate("3.5.12"));
    check("swap-3.6.5", &alternate("3.6.5"));
}

/// Leaves the member stopped, with an index checkpoint and keys that begin with `over/`.
fn write_until_checkpoint(harness: &Harness, member: &Member) {
    let server = member.start(harness, Program::Mainstay("3.7"), &[]);
    let writes = ["-clients=4", "-keys=100", "-size=100000", "-writes=800"];
    // The first checkpoint is skipped if the data file lags so far behind the writes that it still looks small.
    conformance::eventually("a checkpoint", || {
        harness.tool(&[&["overwrite", "-endpoint", &member.endpoint()], &writes[..]].concat());
        server.log().contains("saved an index checkpoint").then_some(())
    });
    server.stop(Stop::Term);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn every_tool_knows_of_damage_that_only_the_checkpoint_revealed() {
    let (harness, member) = (Harness::find(), Member::new("checkpoint-damage"));
    write_until_checkpoint(&harness, &member);
    let mut file = std::fs::read(member.db()).expect("the data file");
    for at in 0..file.len() - 5 {
        if file[at] == b'o' && file[at..].starts_with(b"over/") {
            file[at] = b'O';
        }
    }
    std::fs::write(member.db(), file).expect("written");
    member.drop_checksums();
    for expected in ["key has changed", "an earlier run found a damaged row"] {
        let mut server = member.spawn(&harness, Program::Mainstay("3.7"), &[]);
        assert!(!server.wait().success());
        assert!(server.log().contains(expected), "{}", server.log());
    }
    let dir = member.data().display().to_string();
    // At the default peer URL, `recover` might find the cluster of another test.
    let peer = format!("--initial-advertise-peer-urls={}", member.peer());
    let cluster = format!("--initial-cluster=default={}", member.peer());
    let recover = [
        "recover",
        "--dry-run",
        "--no-backup",
        "--",
        "--data-dir",
        &dir,
        &peer,
        &cluster,
    ];
    let repair = [&["repair"], &recover[3..]].concat();
    for (args, succeeds) in [
        (&["utl", "check", &dir][..], false),
        (&recover, false),
        (&repair, true),
    ] {
        let (succeeded, text) = conformance::run(&harness.mainstay, args);
        assert!(
            succeeded == succeeds && text.contains("a damaged row"),
            "{args:?}: {text}"
        );
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_ignores_an_index_checkpoint_and_voids_it() {
    const LOADED: &str = "loaded the index checkpoint";
    let harness = Harness::find();
    let member = Member::new("swap-checkpoint");
    let (etcd, ours) = (Program::Etcd("3.7"), Program::Mainstay("3.7"));
    write_until_checkpoint(&harness, &member);
    let server = member.start(&harness, ours, &[]);
    assert!(server.log().contains(LOADED));
    let before = member.state(&harness, &[]);
    server.stop(Stop::Kill);

    let server = member.start(&harness, etcd, &[]);
    check_same(&before, &member.state(&harness, &pins(&before)), "etcd");
    member.ctl(&harness, &["del", "--prefix", "over/00001"]);
    let before = member.state(&harness, &[]);
    server.stop(Stop::Term);
    let server = member.start(&harness, ours, &[]);
    assert!(!server.log().contains(LOADED));
    check_same(&before, &member.state(&harness, &pins(&before)), "Mainstay");
}

/// Runs `programs` in order on one data directory. The whole sequence runs twice, once stopping them with SIGTERM and
/// once with SIGKILL.
fn upgrade(name: &str, programs: [Program; 3]) {
    for stop in [Stop::Term, Stop::Kill] {
        check(name, &programs.map(|program| (program, stop)));
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_directory_is_upgraded_from_3_5_through_mainstay_to_3_6() {
    upgrade(
        "up-3.5-3.6",
        [
            Program::Etcd("3.5"),
            Program::Mainstay("3.5"),
            Program::Etcd("3.6"),
        ],
    );
}

/// Skipping 3.6 is a special case, because the WAL then still contains entries that 3.5 wrote for its v2 store.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_directory_is_upgraded_from_3_5_directly_to_3_7() {
    upgrade(
        "up-3.5-3.7",
        [
            Program::Etcd("3.5"),
            Program::Mainstay("3.7"),
            Program::Etcd("3.7"),
        ],
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_directory_is_upgraded_from_3_6_to_mainstay_as_3_7() {
    upgrade(
        "up-3.6-3.7",
        [
            Program::Etcd("3.6"),
            Program::Mainstay("3.7"),
            Program::Etcd("3.7"),
        ],
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn keys_of_the_v2_api_are_refused_until_etcd_has_removed_them() {
    let harness = Harness::find();
    let member = Member::new("swap-v2");
    let (etcd, ours) = (Program::Etcd("3.5"), Program::Mainstay("3.5"));
    for method in ["PUT", "DELETE"] {
        let server = member.start(&harness, etcd, &["--enable-v2"]);
        let request = format!("{method} /v2/keys/old?value=1 HTTP/1.0\r\n\r\n");
        let response = conformance::http(member.client_port(), &request).expect("a response");
        assert!(response.contains("modifiedIndex"), "{response}");
        member.ctl(&harness, &["put", "later", "1"]);
        server.stop(Stop::Term);
        let mut refused = member.spawn(&harness, ours, &[]);
        assert!(!refused.wait().success() && refused.log().contains("disallowed v2 WAL"));
    }
    member
        .start(&harness, etcd, &["--snapshot-count=1"])
        .stop(Stop::Term);
    member.start(&harness, ours, &[]);
}
