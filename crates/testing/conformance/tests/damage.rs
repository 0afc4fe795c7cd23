//! Damages the data files of real members, and checks that they never serve the damage and repair themselves.

use std::fs;
use std::io::{BufRead, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conformance::checking_client::CheckingClient;
use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Stop, eventually, page, run};

const VALUE: &str = "needle-in-the-haystack";
const FIRST_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const OFTEN: &str = "--data-check-interval=1s";
const SHORT_LOG: [&str; 2] = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
/// A transaction whose outcome depends on the value of "cold".
const COLD_TXN: &str = "value(\"cold\") > \"a\"\n\nput outcome right\n\nput outcome wrong\n\n";

/// Starts a cluster with one value that fills a page, so that later writes leave that page alone. A restored cluster has
/// a WAL that doesn't reach back to that write.
fn start<'a>(harness: &'a Harness, name: &str, members: usize, is_restored: bool) -> Cluster<'a> {
    let mut cluster = Cluster::own(harness, name, members);
    cluster.start_all();
    cluster.ctl_until_success(0, &["put", "key", &format!("{VALUE:<4000}")]);
    cluster.put(0, "next");
    if is_restored {
        let file = cluster.members[0].dir.join("snapshot").display().to_string();
        cluster.ctl(0, &["snapshot", "save", &file]);
        cluster.restore(&file);
        cluster.start_all();
        (0..members).for_each(|at| wait_for_metric(&cluster, at, "mainstay_data_file_protected_ratio 1"));
    }
    cluster
}

/// Changes every copy of the value in a data file, once it has arrived there.
fn damage(cluster: &Cluster, at: usize) {
    damage_text(cluster, at, VALUE);
}

fn damage_text(cluster: &Cluster, at: usize, text: &str) {
    let path = cluster.members[at].db();
    eventually("the value is in the data file", || {
        let overwrite = || overwrite_copies(&path, text.as_bytes());
        // Some copies are on free pages, which a running member could reuse between our search and our write.
        let copies = match &cluster.servers[at] {
            Some(server) => server.while_paused(overwrite),
            None => overwrite(),
        };
        (copies > 0).then_some(())
    });
}

/// Changes the first byte of each copy of `text` in the file's first 4 MiB, and returns the number of copies.
fn overwrite_copies(path: &Path, text: &[u8]) -> usize {
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("a data file");
    let mut bytes = Vec::new();
    (&file).take(4 << 20).read_to_end(&mut bytes).expect("readable");
    let (mut rest, mut copies) = (&bytes[..], 0);
    // `skip_until` is fast even without optimization, which keeps the pause well below an election timeout.
    while rest.skip_until(text[0]).expect("a slice") > 0 {
        if rest.starts_with(&text[1..]) {
            let at = bytes.len() - rest.len() - 1;
            file.write_all_at(b"N", at as u64).expect("written");
            copies += 1;
        }
    }
    copies
}

/// Damages a stopped member so badly that it can't start before its repair.
fn empty_data_file(cluster: &Cluster, at: usize) {
    fs::write(cluster.members[at].db(), "").expect("emptied");
}

fn assert_serves_the_value(cluster: &Cluster, at: usize) {
    let printed = cluster.ctl_until_success(at, &["get", "key", "--print-value-only"]);
    assert_eq!(printed.split(' ').next(), Some(VALUE));
}

fn wait_for_log(cluster: &mut Cluster, at: usize, text: &str) {
    eventually(text, || cluster.server(at).log().contains(text).then_some(()));
}

fn wait_for_metric(cluster: &Cluster, at: usize, line: &str) {
    let has = || conformance::http(cluster.members[at].client_port(), "GET /metrics HTTP/1.0\r\n\r\n");
    eventually(line, || {
        has().ok()?.contains(&format!("\n{line}\n")).then_some(())
    });
}

fn kept_files(cluster: &Cluster, at: usize) -> usize {
    let names = fs::read_dir(cluster.members[at].data())
        .expect("a directory")
        .flatten();
    let folders = names.filter(|entry| entry.file_name().to_string_lossy().starts_with("before-repair-"));
    folders.filter(|folder| folder.path().join("db").exists()).count()
}

/// A member that executes its program anew goes on with the same log.
fn assert_has_not_restarted(cluster: &mut Cluster, at: usize) {
    assert!(!cluster.server(at).log().contains("stopping to repair"));
}

fn mainstay(cluster: &Cluster, at: usize, command: &str) -> String {
    run(
        &cluster.harness.mainstay,
        &[command, "--endpoints", &cluster.endpoint(at)],
    )
    .1
}

/// Unlike etcd's, our `etcdctl` can connect to a member that has sent its clients away.
fn own_ctl(cluster: &Cluster, at: usize, args: &[&str]) -> (bool, String) {
    let endpoint = cluster.endpoint(at);
    run(
        &cluster.harness.mainstay,
        &[&["ctl", "--endpoints", &endpoint], args].concat(),
    )
}

#[test]
fn a_lone_member_repairs_itself_from_its_wal_but_not_again_and_again() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-wal", 1, false);
    for repairs in 1..=2 {
        cluster.stop(0, Stop::Term);
        damage(&cluster, 0);
        cluster.spawn(0, &[]);
        assert_serves_the_value(&cluster, 0);
        assert!(cluster.server(0).log().contains("its own WAL"));
        assert_eq!(kept_files(&cluster, 0), repairs);
    }
    assert!(mainstay(&cluster, 0, "doctor").contains("has repaired its damaged data file"));
    cluster.stop(0, Stop::Term);
    damage(&cluster, 0);
    cluster.spawn(0, &[]);
    assert!(!cluster.server(0).wait().success());
    assert!(
        cluster
            .server(0)
            .log()
            .contains("its disk or its memory is probably failing")
    );
    assert_eq!(kept_files(&cluster, 0), 2);
}

#[test]
fn a_repair_from_the_wal_adds_no_learner_that_was_refused() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-replay", 1, false);
    let add = |cluster: &Cluster, name: &str, port: u16| {
        let urls = format!("--peer-urls=http://127.0.0.1:{port}");
        cluster.try_ctl(0, &["member", "add", name, "--learner", &urls], "")
    };
    assert!(add(&cluster, "accepted", 1).0);
    assert!(!add(&cluster, "refused", 2).0);
    let members = cluster.ctl(0, &["member", "list"]);
    cluster.stop(0, Stop::Term);
    damage(&cluster, 0);
    cluster.spawn(0, &["--max-learners=2"]);
    assert_serves_the_value(&cluster, 0);
    assert_eq!(cluster.ctl(0, &["member", "list"]), members);
}

#[test]
fn a_data_file_that_has_gone_back_in_time_is_repaired() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-stale", 3, true);
    cluster.wait(2);
    cluster.stop(2, Stop::Term);
    let old = fs::read(cluster.members[2].db()).expect("a data file");
    cluster.spawn(2, &["--snapshot-count=5"]);
    (0..15).for_each(|n| cluster.put(2, &format!("later{n}")));
    wait_for_log(&mut cluster, 2, "saved snapshot");
    cluster.stop(2, Stop::Term);
    fs::write(cluster.members[2].db(), old).expect("written");
    cluster.spawn(2, &[]);
    assert_serves_the_value(&cluster, 2);
    cluster.agree(&cluster.all());
}

/// Three stopped members, of which m1 has been restored from a snapshot with another value.
fn restored_apart<'a>(harness: &'a Harness, name: &str) -> Cluster<'a> {
    let mut cluster = start(harness, name, 3, true);
    let (data, odd) = (cluster.members[1].data(), cluster.members[1].dir.join("odd"));
    let [usual, other] =
        ["snapshot", "other"].map(|name| cluster.members[0].dir.join(name).display().to_string());
    cluster.ctl_until_success(0, &["put", "next", "odd"]);
    cluster.ctl(0, &["snapshot", "save", &other]);
    cluster.restore(&other);
    conformance::copy(&data, &odd);
    cluster.start_all();
    cluster.restore(&usual);
    cluster.start_all();
    cluster.ctl_until_success(0, &["put", "next", "even"]);
    cluster.ctl(0, &["snapshot", "save", &other]);
    cluster.restore(&other);
    fs::remove_dir_all(&data).expect("removed");
    conformance::copy(&odd, &data);
    cluster
}

#[test]
fn restored_members_are_compared_at_their_first_start() {
    let harness = Harness::find();
    let mut cluster = restored_apart(&harness, "damage-apart");
    (0..3).for_each(|at| cluster.spawn(at, &[]));
    wait_for_metric(&cluster, 1, "mainstay_outvoted 1");
    wait_for_metric(&cluster, 0, "mainstay_data_file_protected_ratio 1");
    eventually("its status explains it", || {
        let (is_done, status) = own_ctl(&cluster, 1, &["endpoint", "status", "-w=json"]);
        (is_done && status.contains("other keys")).then_some(())
    });
}

#[test]
fn outvoted_data_stops_nobody_and_outlasts_a_snapshot() {
    let harness = Harness::find();
    let mut cluster = restored_apart(&harness, "damage-disputed");
    (0..3).for_each(|at| cluster.spawn(at, &[]));
    wait_for_metric(&cluster, 1, "mainstay_outvoted 1");
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &["--feature-gates=InitialCorruptCheck=true"]);
    cluster.wait(0);
    [1, 0, 2].into_iter().for_each(|at| cluster.stop(at, Stop::Term));
    for at in [0, 2] {
        cluster.spawn(at, &SHORT_LOG);
    }
    (0..15).for_each(|n| cluster.put(0, &format!("next{n}")));
    cluster.spawn(1, &[]);
    assert!(cluster.ctl_until_success(1, &["get", "next"]).contains("even"));
    let mut names = fs::read_dir(cluster.members[1].data())
        .expect("a directory")
        .flatten();
    assert!(
        names
            .any(|it| it.file_name().to_string_lossy().starts_with("disputed-")
                && it.path().join("db").exists())
    );
}

#[test]
fn a_dispute_outlasts_a_restart() {
    let harness = Harness::find();
    let mut cluster = restored_apart(&harness, "damage-dispute");
    (0..2).for_each(|at| cluster.spawn(at, &[]));
    cluster.wait(1);
    let name = format!("member/disputed-{}-by-{}", cluster.id(1), cluster.id(0));
    let file = cluster.members[1].data().join(name);
    eventually("the dispute is recorded", || file.exists().then_some(()));
    (0..2).for_each(|at| cluster.stop(at, Stop::Kill));
    cluster.spawn(1, &[]);
    wait_for_metric(&cluster, 1, "mainstay_data_differs 1");
    [0, 2].into_iter().for_each(|at| cluster.spawn(at, &[]));
    wait_for_metric(&cluster, 0, "mainstay_data_differs 0");
}

#[test]
fn members_that_disagree_are_no_source() {
    let harness = Harness::find();
    let mut cluster = restored_apart(&harness, "damage-odd");
    damage(&cluster, 2);
    (0..3).for_each(|at| cluster.spawn(at, &[]));
    wait_for_log(&mut cluster, 2, "its data is in doubt");
    assert_eq!(kept_files(&cluster, 2), 0);
}

/// The best-known corruption in etcd 3.5 had this form: a member had recorded entries as applied without their effects.
#[test]
fn a_member_that_has_skipped_writes_is_reported_and_never_copied() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-skipped", 3, true);
    let (data, odd) = (cluster.members[1].data(), cluster.members[1].dir.join("odd"));
    let [older, newer] =
        ["snapshot", "newer"].map(|name| cluster.members[0].dir.join(name).display().to_string());
    cluster.put(0, "skipped");
    cluster.ctl(0, &["snapshot", "save", &newer]);
    cluster.restore(&older);
    conformance::copy(&data, &odd);
    cluster.start_all();
    cluster.restore(&newer);
    fs::remove_dir_all(&data).expect("removed");
    conformance::copy(&odd, &data);
    // The members have diverged since their last comparison.
    for member in &cluster.members {
        let db = bbolt::Db::open(&disk::RealDisk::shared(), &member.db(), Default::default())
            .expect("a data file");
        db.confirm();
        bbolt::Protect::new(&db).step(1000).expect("protected");
    }
    cluster.start_all();
    let endpoint = cluster.endpoint(0);
    let wait_for_report = |command: &[&str], finding: &str| {
        let args = [command, &["-w=json", "--endpoints", &endpoint]].concat();
        eventually(finding, || {
            let (has_passed, text) = run(&harness.mainstay, &args);
            (!has_passed && text.contains(finding)).then_some(())
        });
    };
    wait_for_report(&["doctor", "--window=0s"], "at revision 4 and m1 at revision 3");
    // Alone, m1 has nobody to compare itself with.
    for at in [2, 0] {
        cluster.stop(at, Stop::Term);
    }
    let intact = fs::read(cluster.members[2].db()).expect("a data file");
    damage(&cluster, 2);
    cluster.spawn(2, &[]);
    wait_for_log(
        &mut cluster,
        2,
        "it leads to revision 3, but the damaged file has 4",
    );
    assert_eq!(kept_files(&cluster, 2), 0);
    cluster.stop(2, Stop::Kill);
    fs::write(cluster.members[2].db(), intact).expect("written");
    [0, 2].into_iter().for_each(|at| cluster.spawn(at, &[]));
    wait_for_report(&["migrate", "check"], "These keys differ: skipped");
    wait_for_metric(&cluster, 1, "mainstay_outvoted 1");

    // Now that m1 is outvoted, it no longer puts m0 in doubt.
    cluster.stop(2, Stop::Term);
    damage(&cluster, 2);
    cluster.spawn(2, &[]);
    assert!(
        cluster
            .ctl_until_success(2, &["get", "skipped"])
            .contains("skipped")
    );
}

/// Shared storage can fail the reads of all members for a moment, and none of them is then a source for the others.
#[test]
fn members_stop_waiting_for_a_source_once_their_own_files_are_intact_again() {
    let harness = Harness::find();
    for can_start in [false, true] {
        let mut cluster = start(&harness, &format!("damage-passing-{can_start}"), 2, true);
        let intact = [0, 1].map(|at| {
            cluster.stop(at, Stop::Term);
            fs::read(cluster.members[at].db()).expect("a data file")
        });
        for at in [0, 1] {
            let (spoil, line): (fn(&Cluster, usize), _) = match can_start {
                true => (damage, "the repair of the data file has to wait"),
                false => (empty_data_file, "waiting for a good copy"),
            };
            spoil(&cluster, at);
            cluster.spawn(at, &[]);
            wait_for_log(&mut cluster, at, line);
        }
        let restore = |at: usize| {
            let file = fs::File::options().write(true).open(cluster.members[at].db());
            file.and_then(|file| file.write_all_at(&intact[at], 0))
                .expect("written");
        };
        (0..2).for_each(restore);
        (0..2).for_each(|at| assert_serves_the_value(&cluster, at));
        assert!((0..2).any(|at| cluster.server(at).log().contains("can be read again")));
        assert!((0..2).any(|at| kept_files(&cluster, at) == 0));
    }
}

/// Restarts a lone member with a backup target, waits for a backup, and writes the key "late". Returns the target's flag.
fn start_backups(cluster: &mut Cluster, more: &[&str]) -> String {
    let target = cluster.members[0].dir.join("target");
    fs::create_dir(&target).expect("a target");
    let flag = format!("--backup-target={}", target.display());
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[&[&flag, "--backup-log-interval=1s"], more].concat());
    eventually("there is a backup", || {
        let listed = run(&cluster.harness.mainstay, &["backup", "verify", &flag]);
        listed.0.then_some(())
    });
    cluster.put(0, "late");
    flag
}

#[test]
fn a_lone_member_keeps_serving_whether_or_not_its_backups_can_repair_it() {
    let harness = Harness::find();
    for are_good in [true, false] {
        let mut cluster = start(&harness, &format!("damage-trial-{are_good}"), 1, true);
        start_backups(&mut cluster, &[OFTEN]);
        if !are_good {
            let target = cluster.members[0].dir.join("target").display().to_string();
            let spoil = "for file in $(find $0 -name '*.zst'); do printf junk | dd of=$file bs=1 seek=40 conv=notrunc; done";
            assert!(run("sh".as_ref(), &["-c", spoil, &target]).0);
        }
        damage(&cluster, 0);
        if are_good {
            wait_for_log(&mut cluster, 0, "repaired the data file");
            assert_serves_the_value(&cluster, 0);
        } else {
            wait_for_log(&mut cluster, 0, "the repair of the data file has to wait");
        }
        assert!(cluster.ctl(0, &["get", "late"]).contains("late"));
        assert_has_not_restarted(&mut cluster, 0);
    }
}

#[test]
fn a_lone_member_repairs_itself_from_its_backups_and_stops_without_them() {
    let harness = Harness::find();
    for is_backup_newest in [false, true] {
        let mut cluster = start(&harness, &format!("damage-backup-{is_backup_newest}"), 1, true);
        let target = start_backups(&mut cluster, &[]);
        if is_backup_newest {
            // This backup lacks the entry that would prove its history, so the member has to use an older one.
            assert!(
                run(
                    &harness.mainstay,
                    &["backup", "now", "--endpoints", &cluster.endpoint(0)]
                )
                .0
            );
        }
        cluster.stop(0, Stop::Kill);
        damage(&cluster, 0);
        cluster.spawn(0, &[]);
        assert!(!cluster.server(0).wait().success());
        assert_eq!(kept_files(&cluster, 0), 0);
        cluster.spawn(0, &[&target]);
        assert_serves_the_value(&cluster, 0);
        assert!(cluster.ctl(0, &["get", "late"]).contains("late"));
        assert!(cluster.server(0).log().contains("the backups"));
    }
}

#[test]
fn a_member_that_cannot_start_waits_for_another_and_copies_its_data_even_without_a_quorum() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-copy", 3, true);
    cluster.put(2, "before");
    let id = cluster.id(2);
    cluster.stop(2, Stop::Term);
    cluster.put(0, "after");
    (0..2).for_each(|at| cluster.stop(at, Stop::Term));
    empty_data_file(&cluster, 2);
    cluster.spawn(2, &[]);
    wait_for_log(&mut cluster, 2, "waiting for a good copy");
    let port = cluster.members[2].client_port();
    assert!(page(port, "/readyz").contains("repairing"));
    let health = page(port, "/health?exclude=NOSPACE&serializable=true");
    let (live, status) = (page(port, "/livez"), mainstay(&cluster, 2, "status"));
    assert!(live.contains("ok") && health.contains(r#""health":"true""#));
    assert!(status.contains("is repairing its damaged data file"), "{status}");
    cluster.spawn(0, &[]);
    wait_for_log(&mut cluster, 2, "the member m0");
    assert_serves_the_value(&cluster, 2);
    assert_eq!((cluster.id(2), kept_files(&cluster, 2)), (id, 1));
    cluster.restart(2, Stop::Kill);
    cluster.agree(&[0, 2]);
}

/// The line of a member's log that has this text.
fn log_line(cluster: &mut Cluster, at: usize, text: &str) -> String {
    wait_for_log(cluster, at, text);
    let log = cluster.server(at).log();
    log.lines()
        .find(|line| line.contains(text))
        .expect("a line")
        .to_owned()
}

#[test]
fn a_member_that_starts_sidelined_is_repaired_while_the_quorum_needs_its_vote() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-needed", 3, true);
    [2, 1].into_iter().for_each(|at| cluster.stop(at, Stop::Term));
    damage(&cluster, 2);
    cluster.spawn(2, &[]);
    wait_for_log(&mut cluster, 2, "it still votes");
    cluster.ctl_until_success(0, &["put", "meanwhile", ""]);
    assert!(log_line(&mut cluster, 2, "repaired the data file").contains("the member m0"));
    assert_serves_the_value(&cluster, 2);
    assert_has_not_restarted(&mut cluster, 2);
    assert!(mainstay(&cluster, 2, "doctor").contains("has repaired its damaged data file"));
    cluster.put(2, "afterwards");
    cluster.restart(2, Stop::Kill);
    cluster.agree(&[0, 2]);
    assert_eq!(kept_files(&cluster, 2), 1);
}

#[test]
fn peer_urls_that_the_others_once_had_do_not_keep_them_from_being_sources() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-moved", 3, true);
    // This port accepts connections, and never answers. Its URL is the first in sorted order.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let old = format!(
        "http://0.0.0.0:{}",
        silent.local_addr().expect("an address").port()
    );
    for at in [0, 1] {
        for urls in [format!("{},{old}", cluster.peer(at)), cluster.peer(at)] {
            cluster.ctl_until_success(
                at,
                &[
                    "member",
                    "update",
                    &cluster.id(at),
                    &format!("--peer-urls={urls}"),
                ],
            );
        }
    }
    cluster.put(2, "moved");
    cluster.stop(2, Stop::Term);
    empty_data_file(&cluster, 2);
    cluster.spawn(2, &[]);
    assert_serves_the_value(&cluster, 2);
}

/// Starts m0 with a configuration file that has these lines too, and returns its path and its content.
fn start_from_file(cluster: &mut Cluster, lines: &str) -> (PathBuf, String) {
    let member = &cluster.members[0];
    let (path, client) = (member.dir.join("etcd.yml"), member.endpoint());
    let settings = format!(
        "name: m0\ndata-dir: {}\ndata-check-interval: 1s\n{lines}\n\
         listen-client-urls: {client}\nadvertise-client-urls: {client}\n",
        member.data().display()
    );
    fs::write(&path, &settings).expect("written");
    cluster.spawn(0, &[&format!("--config-file={}", path.display())]);
    cluster.wait(0);
    (path, settings)
}

#[test]
fn a_repair_ignores_changes_to_the_configuration_file() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-config", 1, false);
    cluster.stop(0, Stop::Term);
    let peer = format!("listen-peer-urls: {}", cluster.members[0].peer());
    let (path, _) = start_from_file(&mut cluster, &peer);
    fs::write(&path, "[unfinished").expect("written");
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "repaired the data file");
    assert_serves_the_value(&cluster, 0);
}

/// Damages m0 in a cluster of three, and returns the log line of its repair and the number of damaged files that it has kept.
/// `errno` is a C expression that gives the error of each call to `linkat`, or 0 to let the call through.
fn repair_with_failing_links(name: &str, errno: &str) -> (String, usize) {
    let (harness, scratch) = (Harness::find(), Member::new("damage-library"));
    let source = format!(
        r#"#include <errno.h>
        #include <stdio.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int linkat(int old_dir, const char *old, int new_dir, const char *new, int flags) {{
            char replay[4096];
            snprintf(replay, sizeof replay, "%s.tmp.replay", old);
            int is_from_wal = access(replay, F_OK) == 0;
            errno = {errno};
            return errno ? -1 : syscall(SYS_linkat, old_dir, old, new_dir, new, flags);
        }}"#
    );
    let failing = harness.preloading(&source, &scratch.dir);
    let mut cluster = start(&harness, name, 3, false);
    cluster.stop(0, Stop::Term);
    cluster.harness = &failing;
    cluster.spawn(0, &[OFTEN]);
    cluster.wait(0);
    damage(&cluster, 0);
    let line = log_line(&mut cluster, 0, "repaired the data file");
    assert_serves_the_value(&cluster, 0);
    cluster.restart(0, Stop::Kill);
    cluster.agree(&cluster.all());
    (line, kept_files(&cluster, 0))
}

#[test]
fn a_repair_deletes_the_damaged_file_on_a_file_system_without_hard_links() {
    let (line, kept) = repair_with_failing_links("damage-no-links", "EPERM");
    assert!(line.contains("deleted") && kept == 0, "{line}");
}

#[test]
fn a_repair_that_fails_to_install_its_replay_keeps_the_file_and_asks_another_member() {
    let (line, kept) = repair_with_failing_links("damage-lost-copy", "is_from_wal ? EIO : 0");
    assert!(line.contains("the member m") && kept == 1, "{line}");
}

#[test]
fn a_member_of_three_votes_before_it_spends_time_on_its_backups() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-vote-first", 3, true);
    let target = start_backups(&mut cluster, &[]);
    // A repair can't use a backup that ends with a new leader's empty entry, unless the log archive has later entries.
    wait_for_archive(&cluster, &target, "late");
    (0..3).for_each(|at| cluster.stop(at, Stop::Kill));
    damage(&cluster, 0);
    cluster.spawn(0, &[&target]);
    assert!(log_line(&mut cluster, 0, "repaired the data file").contains("the backups"));
    let log = cluster.server(0).log();
    let (before, _) = log.split_once("repaired the data file").expect("that line");
    assert!(before.contains("it still votes"));
    cluster.spawn(1, &[]);
    assert_serves_the_value(&cluster, 0);
}

#[test]
fn a_member_whose_data_file_is_cut_short_is_repaired_by_its_next_start() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-cut", 3, true);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[OFTEN]);
    cluster.wait(0);
    cut_data_file(&cluster, 0);
    cluster.put(1, "meanwhile");
    assert!(!cluster.server(0).wait().success());
    cluster.spawn(0, &[]);
    assert_serves_the_value(&cluster, 0);
    cluster.agree(&cluster.all());
}

#[test]
#[ignore = "needs PostgreSQL: run `cargo xtask interop`"]
fn the_member_of_a_journal_restarts_for_its_repair_unless_its_settings_have_changed() {
    let database = conformance::journal::Database::start(0);
    database.ok("journal create");
    let mut cluster = Cluster::start(&database.harness, "damage-journal", &[Program::Mainstay("")], &[]);
    cluster.ctl_until_success(0, &["put", "key", &format!("{VALUE:<4000}")]);
    cluster.stop(0, Stop::Term);
    let journal = format!("journal: {}\njournal-durability: server", database.postgres.url());
    let (path, settings) = start_from_file(&mut cluster, &journal);
    fs::write(&path, "[unfinished").expect("written");
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "a restart would repair it");
    assert_has_not_restarted(&mut cluster, 0);
    fs::write(&path, settings).expect("written");
    wait_for_log(&mut cluster, 0, "stopping to repair");
    assert_serves_the_value(&cluster, 0);
}

#[test]
fn a_member_of_three_is_repaired_from_backups_that_have_gone_on_without_it() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-left-behind", 3, true);
    let target = start_backups(&mut cluster, &[]);
    cluster.ctl_until_success(2, &["get", "late"]);
    cluster.stop(2, Stop::Term);
    cluster.put(0, "missed");
    wait_for_archive(&cluster, &target, "missed");
    repair_from_backups(&mut cluster, &target);
}

#[test]
fn a_repair_finds_its_witness_in_the_middle_of_a_log_file() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-mid-file", 3, true);
    // Backups fail while the target's path is a regular file. That delays the only backup until the last entry is a new
    // leader's empty one.
    let path = cluster.members[0].dir.join("target");
    fs::write(&path, "").expect("written");
    let target = format!("--backup-target={}", path.display());
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[&target, "--backup-log-interval=1h"]);
    cluster.wait(0);
    [1, 0].into_iter().for_each(|at| cluster.make_leader(at));
    fs::remove_file(&path).expect("removed");
    fs::create_dir(&path).expect("a target");
    wait_for_log(&mut cluster, 0, "started the log archive");
    cluster.put(0, "late");
    cluster.ctl_until_success(2, &["get", "late"]);
    cluster.stop(2, Stop::Term);
    cluster.put(0, "missed");
    // The stop uploads both writes in one file.
    cluster.restart(0, Stop::Term);
    wait_for_archive(&cluster, &target, "missed");
    repair_from_backups(&mut cluster, &target);
}

#[test]
fn a_repair_from_the_backups_ignores_entries_that_were_never_committed() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-uncommitted", 3, true);
    let target = start_backups(&mut cluster, &[]);
    cluster.make_leader(2);
    cluster.put(2, "committed");
    (0..2).for_each(|at| cluster.server(at).signal("STOP"));
    cluster.try_ctl(2, &["put", "in limbo", "", "--command-timeout=2s"], "");
    let segment = cluster.members[2]
        .data()
        .join(FIRST_SEGMENT)
        .display()
        .to_string();
    assert!(
        run("grep".as_ref(), &["-q", "in limbo", &segment]).0,
        "the entry is in the WAL"
    );
    (0..3).for_each(|at| cluster.stop(at, Stop::Kill));
    cluster.spawn(0, &[&target, "--backup-log-interval=1s"]);
    cluster.spawn(1, &[]);
    cluster.ctl_until_success(0, &["put", "missed", ""]);
    wait_for_archive(&cluster, &target, "missed");
    repair_from_backups(&mut cluster, &target);
}

/// Damages m2, which has stopped before the key "missed" was written, and repairs it by hand.
fn repair_from_backups(cluster: &mut Cluster, target: &str) {
    damage(cluster, 2);
    let data_dir = format!("--data-dir={}", cluster.members[2].data().display());
    let urls = format!("--initial-advertise-peer-urls={}", cluster.peer(2));
    let list = cluster.initial(&cluster.all());
    let repair = ["repair", "--", "--name=m2", &data_dir, &urls, &list, target];
    let (is_done, text) = run(&cluster.harness.mainstay, &repair);
    assert!(is_done && text.contains("the backups"), "{text}");
    cluster.spawn(2, &[]);
    assert_serves_the_value(cluster, 2);
    assert!(cluster.ctl(2, &["get", "missed"]).contains("missed"));
}

/// Starts three members, of which m2 has stopped and would need a snapshot.
fn start_with_straggler<'a>(harness: &'a Harness, name: &str) -> Cluster<'a> {
    let mut cluster = Cluster::own(harness, name, 3);
    // With a short log from the start, m2 might be sent a snapshot before it stops. The leader would then keep the later
    // entries for it.
    cluster.start_all();
    [2, 1, 0].into_iter().for_each(|at| cluster.stop(at, Stop::Kill));
    (0..2).for_each(|at| cluster.spawn(at, &SHORT_LOG));
    cluster.wait(0);
    cluster.ctl_until_success(0, &["put", "key", &format!("{VALUE:<4000}")]);
    (0..15).for_each(|n| cluster.put(0, &format!("next{n}")));
    cluster.make_leader(0);
    cluster
}

#[test]
fn an_empty_file_is_replaced_even_right_after_a_snapshot_from_the_leader() {
    let harness = Harness::find();
    let mut cluster = start_with_straggler(&harness, "damage-empty");
    cluster.spawn(2, &[]);
    assert_serves_the_value(&cluster, 2);
    cluster.stop(2, Stop::Term);
    empty_data_file(&cluster, 2);
    cluster.spawn(2, &[]);
    assert_serves_the_value(&cluster, 2);
    assert!(cluster.server(2).log().contains("the member m"));
}

#[test]
fn a_damaged_leader_repairs_itself_for_the_snapshot_that_its_quorum_needs() {
    let harness = Harness::find();
    let mut cluster = start_with_straggler(&harness, "damage-stuck");
    // The WAL has this large value, but not the defragmentation that frees its space.
    assert!(cluster.try_ctl(0, &["put", "gone"], &"x".repeat(1_200_000)).0);
    cluster.ctl(0, &["del", "gone"]);
    cluster.put(0, "last");
    let revision = cluster.status(0).expect("a status")["header"]["revision"].to_string();
    cluster.ctl(0, &["compact", "--physical", &revision]);
    cluster.ctl(0, &["defrag"]);
    cluster.stop(1, Stop::Kill);
    damage(&cluster, 0);
    cluster.spawn(2, &[]);
    assert_serves_the_value(&cluster, 2);
    assert!(log_line(&mut cluster, 0, "repaired the data file").contains("its own WAL"));
    assert_has_not_restarted(&mut cluster, 0);
    let bytes = cluster.status(2).expect("a status")["dbSize"].as_u64();
    assert!(bytes.is_some_and(|bytes| bytes < 1_000_000), "{bytes:?}");
}

/// Stops all three voters, and lets m0 and m1 go on with these `flags` until m2 would need a snapshot.
fn leave_straggler_behind(cluster: &mut Cluster, flags: &[&str]) {
    [2, 1, 0].into_iter().for_each(|at| cluster.stop(at, Stop::Term));
    (0..2).for_each(|at| cluster.spawn(at, &[&SHORT_LOG[..], flags].concat()));
    cluster.wait(0);
    (0..15).for_each(|n| cluster.put(0, &format!("next{n}")));
}

#[test]
fn two_damaged_members_bring_the_third_up_to_date_from_their_backups() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-two", 3, true);
    let target = start_backups(&mut cluster, &[]);
    leave_straggler_behind(&mut cluster, &[&target, "--backup-log-interval=1s", OFTEN]);
    // Without the target, neither can be repaired before both know of their damage.
    let [here, away] = ["target", "away"].map(|name| cluster.members[0].dir.join(name));
    fs::rename(&here, &away).expect("moved");
    let first = cluster.servers[0].as_ref().expect("a server");
    first.while_paused(|| {
        assert!(overwrite_copies(&cluster.members[0].db(), VALUE.as_bytes()) > 0);
        damage(&cluster, 1);
    });
    (0..2).for_each(|at| wait_for_log(&mut cluster, at, "the repair of the data file has to wait"));
    cluster.spawn(2, &[]);
    fs::rename(&away, &here).expect("moved");
    assert_serves_the_value(&cluster, 2);
    assert!(cluster.ctl(2, &["get", "next14"]).contains("next14"));
    (0..2).for_each(|at| wait_for_log(&mut cluster, at, "repaired the data file"));
    cluster.agree(&cluster.all());
}

#[test]
fn a_damaged_leader_gets_the_snapshot_that_its_quorum_needs_from_a_replica() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-stalled", 3, true);
    let replica = crate::replicas::add_replica(&mut cluster, Program::Mainstay("3.7"));
    leave_straggler_behind(&mut cluster, &[OFTEN]);
    cluster.make_leader(0);
    cluster.ctl_until_success(replica, &["get", "next14"]);
    // The replica may have caught up by a snapshot, and a source needs an entry in common with the damaged member's WAL.
    cluster.put(0, "in common");
    cluster.ctl_until_success(replica, &["get", "in common"]);
    cluster.stop(1, Stop::Kill);
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "the data file is damaged");
    cluster.spawn(2, &[]);
    cluster.ctl_until_success(0, &["put", "afterwards", ""]);
    assert_serves_the_value(&cluster, 2);
    assert!(log_line(&mut cluster, 0, "repaired the data file").contains("the member m3"));
    assert_has_not_restarted(&mut cluster, 0);
}

#[test]
fn a_member_is_no_source_for_another_cluster() {
    let harness = Harness::find();
    let cluster = start(&harness, "damage-foreign", 1, false);
    let body = r#"{"cluster_id":1,"member_id":1,"index":1}"#;
    let request = format!(
        "POST /mainstay/repair HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = conformance::http(cluster.members[0].peer_port(), &request).expect("a response");
    assert!(response.contains(" 409 "), "{response}");
}

#[test]
fn a_running_member_turns_to_its_backups_if_the_others_are_damaged_too() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-prepared", 3, true);
    start_backups(&mut cluster, &[OFTEN]);
    // Only m0 has the backups, and the others are no source.
    for at in [2, 1] {
        cluster.stop(at, Stop::Term);
        cluster.spawn(at, &[OFTEN, "--auto-repair-limit=0"]);
        cluster.wait(at);
    }
    for at in [2, 1] {
        damage(&cluster, at);
        wait_for_metric(&cluster, at, "mainstay_data_file_damaged 1");
    }
    damage(&cluster, 0);
    assert!(log_line(&mut cluster, 0, "repaired the data file").contains("the backups"));
    assert_serves_the_value(&cluster, 0);
}

#[test]
fn a_running_member_tries_the_others_again_before_it_turns_to_its_backups() {
    // The first copy from each of the other two members can't be stored.
    const FAILING_TRANSFERS: &str = r#"#include <errno.h>
        #include <string.h>
        #include <sys/syscall.h>
        long syscall(long, ...);
        int open64(const char *path, int flags, int mode) {
            static _Atomic int transfers;
            errno = strstr(path, "/snap/tmp") && transfers++ < 2 ? EIO : 0;
            return errno ? -1 : syscall(SYS_openat, -100 /* AT_FDCWD */, path, flags, mode);
        }"#;
    let (harness, scratch) = (Harness::find(), Member::new("damage-library"));
    let failing = harness.preloading(FAILING_TRANSFERS, &scratch.dir);
    let mut cluster = start(&harness, "damage-members-first", 3, true);
    cluster.harness = &failing;
    let target = start_backups(&mut cluster, &[OFTEN]);
    wait_for_archive(&cluster, &target, "late");
    damage(&cluster, 0);
    let line = log_line(&mut cluster, 0, "repaired the data file");
    assert!(line.contains("the member m"), "{line}");
    let log = cluster.server(0).log();
    assert_eq!(
        log.matches("failed to save incoming database snapshot").count(),
        2
    );
}

#[test]
fn a_sidelined_voter_of_two_is_repaired_without_a_restart() {
    let harness = Harness::find();
    let mut cluster = start_beyond_repair(&harness, "damage-pair", 0);
    cluster.ctl_until_success(0, &["member", "remove", &cluster.id(2)]);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &["--auto-repair-limit=1"]);
    cluster.wait(0);
    damage(&cluster, 0);
    cluster.try_ctl(1, &["txn"], COLD_TXN);
    wait_for_log(&mut cluster, 0, "it still votes");
    cluster.ctl_until_success(1, &["put", "meanwhile", ""]);
    assert!(cluster.ctl_until_success(0, &["get", "cold"]).contains(VALUE));
    assert_eq!(
        cluster.ctl(0, &["get", "outcome"]),
        cluster.ctl(1, &["get", "outcome"])
    );
    assert_has_not_restarted(&mut cluster, 0);
    cluster.agree(&[0, 1]);
}

/// The WAL's repair needs a snapshot, which a sidelined member doesn't take. So the data file has to come first.
#[test]
fn a_sidelined_member_whose_wal_is_damaged_too_repairs_both() {
    let harness = Harness::find();
    let mut cluster = start_beyond_repair(&harness, "damage-sidelined-wal", 0);
    // With this interval, the others commit the transaction before any later entry arrives. Their data files then end
    // with an entry that m0 can't read, because it lies in its damaged WAL segment.
    for at in 0..3 {
        cluster.stop(at, Stop::Term);
        cluster.spawn(at, &["--auto-repair-limit=1", "--backend-batch-interval=1ms"]);
        cluster.wait(at);
    }
    damage_wal(&cluster, 0);
    damage(&cluster, 0);
    cluster.try_ctl(1, &["txn"], COLD_TXN);
    assert!(log_line(&mut cluster, 0, "repaired the data file").contains("the member m"));
    wait_for_metric(&cluster, 0, "mainstay_wal_repairs_total 1");
    let report = mainstay(&cluster, 0, "doctor");
    assert!(!report.contains("job-failing"), "{report}");
    cluster.restart(0, Stop::Kill);
    cluster.agree(&cluster.all());
}

#[test]
fn a_member_with_another_history_is_no_source() {
    meet_another_history("damage-history", 0);
}

#[test]
fn another_history_is_noticed_although_the_wal_ends_with_an_empty_entry() {
    meet_another_history("damage-history-empty", 1);
}

/// m0 leads while m2's last keys are written. If `last_leader` is another member, its election appends an empty entry.
fn meet_another_history(name: &str, last_leader: usize) {
    let harness = Harness::find();
    let mut cluster = start(&harness, name, 3, true);
    cluster.make_leader(0);
    (0..3).for_each(|n| cluster.put(2, &format!("lost{n}")));
    cluster.make_leader(last_leader);
    cluster.ctl(2, &["get", "lost0"]);
    cluster.stop(2, Stop::Term);
    let (data, old) = (cluster.members[2].data(), cluster.members[2].dir.join("old"));
    conformance::copy(&data, &old);
    cluster.spawn(2, &[]);
    // The same snapshot and token give the same IDs.
    cluster.restore(&cluster.members[0].dir.join("snapshot").display().to_string());
    (0..2).for_each(|at| cluster.spawn(at, &[]));
    (0..20).for_each(|n| cluster.put(0, &format!("other{n}")));
    cluster.ctl(
        0,
        &[
            "snapshot",
            "save",
            &old.with_extension("db").display().to_string(),
        ],
    );
    fs::remove_dir_all(&data).expect("removed");
    conformance::copy(&old, &data);
    empty_data_file(&cluster, 2);
    cluster.spawn(2, &[]);
    wait_for_log(&mut cluster, 2, "it has another history");
    assert!(
        !cluster
            .try_ctl(2, &["get", "other0", "--command-timeout=1s"], "")
            .0
    );
    assert_eq!(kept_files(&cluster, 2), 0);
}

#[test]
fn a_scrub_finds_damage_and_the_leader_keeps_its_office_and_its_leases_through_the_repair() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-scrub", 3, true);
    for (at, flags) in [(0, &[OFTEN][..]), (2, &[OFTEN, "--auto-repair-limit=0"])] {
        cluster.stop(at, Stop::Term);
        cluster.spawn(at, flags);
        cluster.wait(at);
    }
    cluster.make_leader(0);
    let grant = cluster.ctl(0, &["lease", "grant", "3600"]);
    let lease = grant.split(' ').nth(1).expect("an ID");
    let number = |cluster: &Cluster, args: &[&str], pointer: &str| {
        let printed: serde_json::Value = serde_json::from_str(&cluster.ctl(0, args)).expect("JSON");
        printed
            .pointer(pointer)
            .and_then(|it| it.as_u64())
            .expect("a number")
    };
    let seconds_left =
        |cluster: &Cluster| number(cluster, &["lease", "timetolive", lease, "-w=json"], "/ttl");
    let term = |cluster: &Cluster| number(cluster, &["get", "next", "-w=json"], "/header/raft_term");
    let first_term = term(&cluster);

    // The repair has to wait for m1, because m2 is no source.
    cluster.stop(1, Stop::Term);
    damage(&cluster, 2);
    wait_for_metric(&cluster, 2, "mainstay_data_file_damaged 1");
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "the repair of the data file has to wait");
    assert!(mainstay(&cluster, 2, "status").contains("The data file of m0 is damaged"));
    let file = cluster.members[0].dir.join("again").display().to_string();
    assert!(!cluster.try_ctl(0, &["snapshot", "save", &file], "").0);
    cluster.ctl_until_success(2, &["put", "meanwhile", ""]);
    let before = eventually("the lease has aged", || {
        Some(seconds_left(&cluster)).filter(|left| *left < 3597)
    });

    cluster.spawn(1, &[]);
    wait_for_log(&mut cluster, 0, "repaired the data file");
    assert!(seconds_left(&cluster) <= before);
    assert_serves_the_value(&cluster, 0);
    assert_eq!(term(&cluster), first_term);
    cluster.agree(&[0, 1]);
}

#[test]
fn a_snapshot_of_a_damaged_file_fails_and_starts_the_repair() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-read", 3, false);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[]);
    cluster.put(0, "again");
    damage(&cluster, 0);
    let file = cluster.members[0].dir.join("snapshot");
    let (is_saved, _) = cluster.try_ctl(0, &["snapshot", "save", &file.display().to_string()], "");
    assert!(!is_saved && !file.exists());
    wait_for_log(&mut cluster, 0, "repaired the data file");
    assert_serves_the_value(&cluster, 0);
}

#[test]
fn a_file_without_checksums_gets_them_unless_its_member_is_outvoted() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-outvoted", 3, false);
    // At the revision of a compaction, a member would answer with its hash from before that compaction.
    cluster.ctl(0, &["compact", "3", "--physical"]);
    cluster.agree(&cluster.all());
    for at in [1, 2] {
        cluster.stop(at, Stop::Term);
        cluster.members[at].drop_checksums();
        if at == 2 {
            damage(&cluster, at);
            // Rewriting every page must not count as a comparison.
            let dir = cluster.members[at].data().display().to_string();
            assert!(run(&harness.mainstay, &["utl", "defrag", "--data-dir", &dir]).0);
        }
        cluster.spawn(at, &[]);
        cluster.wait(0);
        let line = ["mainstay_data_file_protected_ratio 1", "mainstay_outvoted 1"][at - 1];
        wait_for_metric(&cluster, at, line);
    }
    eventually("status reports it", || {
        let status = mainstay(&cluster, 0, "status");
        // The problems are wrapped as one paragraph, and a busy machine may add others.
        let words = Vec::from_iter(status.split_whitespace()).join(" ");
        words.contains("m2 has other data than most voters").then_some(())
    });
    let args = [
        "doctor",
        "--compare-data",
        "-w=json",
        "--endpoints",
        &cluster.endpoint(0),
    ];
    let (_, report) = run(&harness.mainstay, &args);
    assert!(report.contains("These keys differ: key\""), "{report}");
    cluster.put(0, "meanwhile");
    cluster.stop(2, Stop::Kill);
    cluster.spawn(2, &[]);
    eventually("m2 refuses after a restart", || {
        let (is_served, text) = own_ctl(&cluster, 2, &["get", "key", "--command-timeout=500ms"]);
        assert!(!is_served, "{text}");
        text.contains("other keys").then_some(())
    });
    assert!(
        !cluster.members[2]
            .metrics()
            .contains("mainstay_data_file_protected_ratio 1")
    );
    assert_eq!(kept_files(&cluster, 2), 0);
}

/// Zeroes a sector of the WAL's record of the value, which is how an interrupted write looks too.
fn damage_wal(cluster: &Cluster, at: usize) {
    zero_wal(cluster, at, 512);
}

fn zero_wal(cluster: &Cluster, at: usize, bytes_to_zero: usize) {
    let path = cluster.members[at].data().join(FIRST_SEGMENT);
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("a segment");
    let mut bytes = vec![0; 1 << 16];
    file.read_exact_at(&mut bytes, 0).expect("read");
    let found = (0..bytes.len()).find(|at| bytes[*at..].starts_with(VALUE.as_bytes()));
    let sector = found.expect("the value").next_multiple_of(512) as u64;
    file.write_all_at(&vec![0; bytes_to_zero], sector)
        .expect("written");
}

#[test]
fn a_running_member_replaces_a_damaged_wal_segment_and_can_start_again() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-scrub-wal", 1, false);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[OFTEN]);
    assert_serves_the_value(&cluster, 0);
    damage_wal(&cluster, 0);
    wait_for_metric(&cluster, 0, "mainstay_wal_repairs_total 1");
    assert!(mainstay(&cluster, 0, "doctor").contains("has repaired its damaged WAL"));
    cluster.stop(0, Stop::Kill);
    cluster.spawn(0, &[]);
    assert_serves_the_value(&cluster, 0);
}

#[test]
fn a_member_does_not_start_with_a_hole_in_what_it_had_synced() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-wal-hole", 1, false);
    cluster.stop(0, Stop::Kill);
    damage_wal(&cluster, 0);
    // Without the data file, nothing but the WAL itself can tell.
    fs::remove_file(cluster.members[0].db()).expect("removed");
    cluster.spawn(0, &[]);
    assert!(!cluster.server(0).wait().success());
    assert!(
        cluster
            .server(0)
            .log()
            .contains("a record that had been synced is no longer there")
    );
}

#[test]
fn a_repair_does_not_hide_that_the_end_of_the_wal_is_gone() {
    let harness = Harness::find();
    for how in ["value", "index", "empty"] {
        let mut cluster = start(&harness, &format!("damage-wal-cut-{how}"), 1, false);
        cluster.stop(0, Stop::Term);
        zero_wal(&cluster, 0, 1 << 16);
        match how {
            "value" => damage(&cluster, 0),
            "index" => damage_text(&cluster, 0, "consistent_index"),
            _ => cut_data_file(&cluster, 0),
        }
        let finding = if how == "value" {
            "the WAL lacks"
        } else {
            "may have lost the writes"
        };
        assert_needs_an_operator(&mut cluster, &[], finding);
    }
}

fn cut_data_file(cluster: &Cluster, bytes: u64) {
    let file = fs::File::options().write(true).open(cluster.members[0].db());
    file.and_then(|file| file.set_len(bytes)).expect("cut");
}

/// Checks that neither a start with these flags nor an unconfirmed `recover` or `repair` replaces the data file of a lone member.
fn assert_needs_an_operator(cluster: &mut Cluster, flags: &[&str], finding: &str) {
    let before = fs::read(cluster.members[0].db()).expect("a data file");
    cluster.spawn(0, flags);
    assert!(!cluster.server(0).wait().success());
    let data_dir = format!("--data-dir={}", cluster.members[0].data().display());
    let urls = format!("--initial-advertise-peer-urls={}", cluster.peer(0));
    let line = [
        "recover",
        "--",
        "--name=m0",
        &data_dir,
        &urls,
        &cluster.initial(&[0]),
    ];
    let (is_done, text) = run(&cluster.harness.mainstay, &[&line, flags].concat());
    assert!(!is_done && text.contains(finding), "{text}");
    let (is_done, text) = run(
        &cluster.harness.mainstay,
        &[&["repair"], &line[1..], flags].concat(),
    );
    assert!(!is_done && text.contains("nothing was changed"), "{text}");
    assert!(before == fs::read(cluster.members[0].db()).expect("a data file"));
}

fn wait_for_archive(cluster: &Cluster, target: &str, key: &str) {
    let flags = format!("{target} --at=latest");
    eventually("the write is archived", || {
        let (_, text) = run(
            &cluster.harness.mainstay,
            &["backup", "verify", target, "--at=latest"],
        );
        if !text
            .lines()
            .any(|line| line.starts_with("The state of") && line.ends_with("can be restored"))
        {
            return None;
        }
        let found = crate::backup::get_from_backups(cluster.harness, &flags, key);
        found.lines().any(|line| line == key).then_some(())
    });
}

#[test]
fn a_repair_notices_that_the_backups_are_ahead_of_the_wal() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-wal-behind", 1, false);
    let (segment, early) = (
        cluster.members[0].data().join(FIRST_SEGMENT),
        cluster.members[0].dir.join("early"),
    );
    cluster.stop(0, Stop::Term);
    fs::copy(&segment, &early).expect("copied");
    cluster.start_all();
    let target = start_backups(&mut cluster, &[]);
    wait_for_archive(&cluster, &target, "late");
    cluster.stop(0, Stop::Term);
    fs::rename(early, segment).expect("moved");
    cut_data_file(&cluster, 10_000);
    assert_needs_an_operator(&mut cluster, &[&target], "the WAL breaks off too");
}

#[test]
fn a_backup_of_an_abandoned_history_is_not_put_under_the_wal() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "damage-abandoned", 1);
    let [dir, file] =
        ["target", "snapshot"].map(|name| cluster.members[0].dir.join(name).display().to_string());
    fs::create_dir(&dir).expect("a target");
    let target = format!("--backup-target={dir}");
    let flags = [&target, "--backup-log-interval=1s"];
    // Both histories get as far as the same index and term.
    cluster.spawn(0, &flags);
    cluster.wait(0);
    cluster.ctl(0, &["snapshot", "save", &file]);
    cluster.put(0, "old");
    wait_for_archive(&cluster, &target, "old");
    cluster.restore(&file);
    cluster.start_all();
    (0..6).for_each(|n| cluster.put(0, &format!("new{n}")));
    cluster.stop(0, Stop::Term);
    let intact = fs::read(cluster.members[0].db()).expect("a data file");
    cut_data_file(&cluster, 10_000);
    assert_needs_an_operator(&mut cluster, &flags, "another history than the WAL");

    // The same holds if the new history has a backup too, but that one is damaged.
    fs::write(cluster.members[0].db(), intact).expect("written");
    let backups = || {
        run(
            "find".as_ref(),
            &[&dir, "-name", "*.db", "-o", "-name", "*.db.zst"],
        )
        .1
    };
    let old = backups();
    cluster.spawn(0, &flags);
    cluster.wait(0);
    cluster.put(0, "last");
    // The member records the loss before it starts its new archive.
    wait_for_log(&mut cluster, 0, "started the log archive");
    assert!(run(&harness.mainstay, &["backup", "accept-loss", &target]).0);
    wait_for_archive(&cluster, &target, "last");
    cluster.stop(0, Stop::Term);
    for path in backups().lines().filter(|path| !old.contains(path)) {
        let file = fs::File::options().write(true).open(path).expect("a backup");
        file.write_all_at(b"junk", 40).expect("written");
    }
    cut_data_file(&cluster, 10_000);
    assert_needs_an_operator(&mut cluster, &flags, "Error");
}

/// Flips a bit in some pages, or replaces them by other pages or by their content in `earlier`.
fn damage_pages(member: &Member, earlier: &[u8], random: &mut fastrand::Rng) {
    let bytes = fs::read(member.db()).expect("a data file");
    let pages = Vec::from_iter(
        bytes
            .chunks(4096)
            .enumerate()
            .skip(2)
            .filter(|(_, page)| *page != [0; 4096]),
    );
    let file = fs::File::options()
        .write(true)
        .open(member.db())
        .expect("a data file");
    for _ in 0..3 {
        let (number, page) = pages[random.usize(..pages.len())];
        let mut page = page.to_vec();
        match (random.u8(..3), earlier.chunks(4096).nth(number)) {
            (0, Some(old)) => page = old.to_vec(),
            (1, _) => page = pages[random.usize(..pages.len())].1.to_vec(),
            _ => page[random.usize(..1024)] ^= 1 << random.u8(..8),
        }
        file.write_all_at(&page, number as u64 * 4096).expect("written");
    }
}

fn damage_newest_segment(member: &Member, random: &mut fastrand::Rng) {
    let paths = fs::read_dir(member.data().join("member/wal"))
        .expect("a WAL")
        .flatten()
        .map(|entry| entry.path());
    let path = paths
        .filter(|path| path.extension().is_some_and(|it| it == "wal"))
        .max()
        .expect("a segment");
    let file = fs::File::options().write(true).open(path).expect("a segment");
    file.write_all_at(&[0; 512], 512 * random.u64(..2))
        .expect("written");
}

#[test]
#[ignore = "needs the interop tool: run `cargo xtask interop`"]
fn a_history_is_linearizable_while_one_member_after_another_is_damaged() {
    let harness = Harness::find();
    let flags = [OFTEN, "--auto-repair-limit=10000"];
    let mut cluster = Cluster::start(&harness, "damage-history", &[Program::Mainstay("3.7"); 3], &flags);
    let endpoints = Vec::from_iter(cluster.members.iter().map(Member::endpoint));
    let mut client = CheckingClient::start(&harness, "endurance", &endpoints, &["-pause=200ms"]);
    let (mut random, began) = (fastrand::Rng::with_seed(63), Instant::now());
    let counter = |member: &Member, name: &str| {
        let text = conformance::http(member.client_port(), "GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    // A scrub yields to other users of the disk, and in an hour the file grows to thousands of pages.
    let scrub_seconds = if harness.is_long { 300 } else { 60 };
    let mut rounds = 0;
    while rounds < 8 || harness.is_long && began.elapsed() < Duration::from_secs(3600) {
        let at = rounds % 3;
        wait_for_metric(&cluster, at, "mainstay_data_file_protected_ratio 1");
        let earlier = fs::read(cluster.members[at].db()).expect("a data file");
        client.wait(5);
        rounds += 1;
        if rounds % 4 == 0 {
            let repairs = counter(&cluster.members[at], "mainstay_wal_repairs_total").expect("a counter");
            damage_newest_segment(&cluster.members[at], &mut random);
            wait_for_metric(
                &cluster,
                at,
                &format!("mainstay_wal_repairs_total {}", repairs + 1),
            );
            continue;
        }
        damage_pages(&cluster.members[at], &earlier, &mut random);
        if random.bool() {
            cluster.stop(at, Stop::Kill);
            cluster.spawn(at, &[]);
        }
        // The damage may have hit only free pages, so wait for a whole scrub without a finding instead of for a repair.
        let mut last = u64::MAX;
        let mut scrubs_in_a_row = 0;
        while scrubs_in_a_row < 2 {
            let now = conformance::within(scrub_seconds, "another scrub", || {
                counter(&cluster.members[at], "mainstay_data_file_scrubs_total").filter(|now| *now != last)
            });
            scrubs_in_a_row = if now > last { scrubs_in_a_row + 1 } else { 0 };
            last = now;
        }
    }
    client.wait(5);
    let repairs: usize = (0..3).map(|at| kept_files(&cluster, at)).sum();
    eprintln!(
        "{rounds} rounds and {repairs} new data files in {:.0?}: {}",
        began.elapsed(),
        client.end()
    );
    assert!(repairs > 0);
}

#[test]
fn a_repair_does_not_force_a_new_cluster_again() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-forced", 1, false);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[OFTEN, "--force-new-cluster"]);
    cluster.ctl_until_success(
        0,
        &[
            "member",
            "add",
            "new",
            "--learner",
            "--peer-urls=http://127.0.0.1:1",
        ],
    );
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "repaired the data file");
    assert_serves_the_value(&cluster, 0);
    assert_eq!(cluster.ctl(0, &["member", "list"]).lines().count(), 2);
}

#[test]
fn a_restart_for_a_repair_does_not_force_a_new_cluster_again() {
    let (harness, scratch) = (Harness::find(), Member::new("damage-library"));
    // A damaged Raft member only restarts after a fatal error. We cause one by creating this file, which makes the next sync fail.
    let trigger = scratch.dir.join("fail");
    let source = format!(
        r#"#include <errno.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int fdatasync(int file) {{
            errno = unlink({trigger:?}) == 0 ? EIO : 0;
            return errno ? -1 : syscall(SYS_fdatasync, file);
        }}"#
    );
    let failing = harness.preloading(&source, &scratch.dir);
    let mut cluster = start(&harness, "damage-forced", 1, true);
    cluster.stop(0, Stop::Term);
    cluster.harness = &failing;
    cluster.spawn(0, &[OFTEN, "--force-new-cluster"]);
    let add = "member add new --learner --peer-urls=http://127.0.0.1:1";
    cluster.ctl_until_success(0, &Vec::from_iter(add.split(' ')));
    damage(&cluster, 0);
    wait_for_metric(&cluster, 0, "mainstay_data_file_damaged 1");
    fs::write(&trigger, "").expect("written");
    cluster.try_ctl(0, &["put", "fatal", "value"], "");
    wait_for_log(&mut cluster, 0, "stopping to repair it");
    let members = cluster.ctl_until_success(0, &["member", "list"]);
    assert!(members.contains("unstarted"), "{members}");
    assert_eq!(members.matches("started, ").count(), 2, "{members}");
}

#[test]
fn work_that_reads_everything_does_not_stop_a_member_that_waits_for_a_source() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-hash", 1, true);
    // This value is too large for the page cache.
    assert!(
        cluster
            .try_ctl(0, &["put", "cold"], &format!("{VALUE}{}", "x".repeat(1_200_000)))
            .0
    );
    let put = cluster.ctl(0, &["put", "cold", "", "-w=json"]);
    let put: serde_json::Value = serde_json::from_str(&put).expect("JSON");
    // A snapshot waits for a commit to the data file.
    cluster.ctl(
        0,
        &[
            "snapshot",
            "save",
            &cluster.members[0].dir.join("unused").display().to_string(),
        ],
    );
    damage(&cluster, 0);
    let (is_hashed, text) = cluster.try_ctl(0, &["endpoint", "hashkv"], "");
    assert!(!is_hashed && text.contains("is damaged"), "{text}");
    cluster.ctl(0, &["compact", &put["header"]["revision"].to_string()]);
    wait_for_log(&mut cluster, 0, "compactions have to wait for the repair");
    let (is_done, text) = cluster.try_ctl(0, &["defrag"], "");
    assert!(!is_done && text.contains("is damaged"), "{text}");
    wait_for_log(&mut cluster, 0, "the repair of the data file has to wait");
    cluster.put(0, "afterwards");
}

/// Starts three members, and damages the value of "cold" on the first `damaged` of them. None of them repairs itself.
fn start_beyond_repair<'a>(harness: &'a Harness, name: &str, damaged: usize) -> Cluster<'a> {
    let mut cluster = Cluster::own(harness, name, 3);
    cluster
        .flags
        .extend(["--auto-repair-limit=0", "--quota-backend-bytes=4000000"].map(String::from));
    cluster.start_all();
    // This value is too large for the page cache, and the later ones keep new writes away from its page.
    let value = format!("{VALUE}{}", "x".repeat(1_200_000));
    let grant = cluster.ctl(0, &["lease", "grant", "3600"]);
    let lease = grant.split(' ').nth(1).expect("an ID");
    assert!(cluster.try_ctl(0, &["put", "cold", "--lease", lease], &value).0);
    for n in 0..6 {
        cluster.ctl(0, &["put", &format!("warm{n}"), &"x".repeat(4000)]);
    }
    cluster.agree(&cluster.all());
    for at in 0..3 {
        cluster.restart(at, Stop::Term);
    }
    (0..damaged).for_each(|at| damage(&cluster, at));
    cluster
}

fn assert_fails(cluster: &Cluster, at: usize, args: &[&str], input: &str, reason: &str) {
    let (is_done, text) = cluster.try_ctl(at, args, input);
    assert!(!is_done && text.contains(reason), "{args:?}: {text:.500}");
}

#[test]
fn damage_on_every_member_only_fails_the_requests_that_need_it() {
    let harness = Harness::find();
    let mut cluster = start_beyond_repair(&harness, "damage-contained", 3);
    for at in 0..3 {
        assert!(
            !cluster
                .try_ctl(at, &["get", "cold", "--command-timeout=1s"], "")
                .0
        );
        wait_for_log(&mut cluster, at, "saved an index checkpoint");
    }
    let body = r#"{"create_request":{"key":"Y29sZA==","start_revision":1}}"#;
    let watch = format!(
        "POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = conformance::http(cluster.members[0].client_port(), &watch).expect("a response");
    assert!(
        response.contains("in a page that the request needs"),
        "{response:.500}"
    );
    cluster.restart(1, Stop::Term);
    cluster.put(1, "afterwards");
    assert_fails(
        &cluster,
        1,
        &["put", "cold", "new", "--prev-kv"],
        "",
        "the request was carried out",
    );
    for at in 0..3 {
        assert!(
            cluster
                .ctl_until_success(at, &["get", "cold"])
                .starts_with("cold\nnew\n")
        );
    }
}

#[test]
fn a_member_that_needs_a_damaged_page_for_an_entry_goes_on_voting() {
    let harness = Harness::find();
    let mut cluster = start_beyond_repair(&harness, "damage-sidelined", 1);
    cluster.make_leader(0);
    cluster.stop(2, Stop::Term);
    assert_fails(
        &cluster,
        0,
        &["txn"],
        COLD_TXN,
        "serves no data until it is repaired",
    );
    for key in ["before-its-restart", "after-its-restart"] {
        wait_for_metric(&cluster, 0, "mainstay_sidelined 1");
        wait_for_metric(&cluster, 1, "etcd_server_is_leader 1");
        cluster.put(1, key);
        assert!(
            !cluster
                .try_ctl(
                    0,
                    &["get", "warm0", "--consistency=s", "--command-timeout=1s"],
                    ""
                )
                .0
        );
        cluster.stop(0, Stop::Term);
        cluster.spawn(
            0,
            if key.starts_with("after") {
                &["--auto-repair-limit=1"]
            } else {
                &[]
            },
        );
    }
    assert!(
        cluster
            .ctl_until_success(0, &["get", "outcome"])
            .starts_with("outcome\nright\n")
    );
    cluster.agree(&[0, 1]);
}

#[test]
fn a_sidelined_member_repairs_itself_if_no_other_member_can_serve() {
    let harness = Harness::find();
    // With one damaged member, the quorum needs its snapshot. With two, the quorum consists of sidelined members.
    for damaged in 1..=2 {
        let mut cluster = start_beyond_repair(&harness, &format!("damage-no-server-{damaged}"), 0);
        leave_straggler_behind(&mut cluster, &["--auto-repair-limit=1"]);
        (0..damaged).for_each(|at| damage(&cluster, at));
        assert_fails(
            &cluster,
            0,
            &["txn"],
            COLD_TXN,
            "serves no data until it is repaired",
        );
        if damaged == 1 {
            cluster.stop(1, Stop::Kill);
            cluster.spawn(2, &[]);
        }
        eventually("a member serves the outcome", || {
            let get = |at| {
                cluster
                    .try_ctl(at, &["get", "outcome", "--command-timeout=1s"], "")
                    .1
            };
            (0..damaged)
                .map(get)
                .find(|text| text.starts_with("outcome\nright\n"))
        });
    }
}

#[test]
fn a_snapshot_from_the_leader_does_not_overwrite_a_damaged_file() {
    let harness = Harness::find();
    // Without a checkpoint, the member starts sidelined.
    for has_checkpoint in [true, false] {
        let mut cluster = start_beyond_repair(&harness, &format!("damage-kept-{has_checkpoint}"), 1);
        if has_checkpoint {
            cluster.try_ctl(0, &["get", "cold", "--command-timeout=1s"], "");
            wait_for_log(&mut cluster, 0, "saved an index checkpoint");
        }
        (0..3).for_each(|at| cluster.stop(at, Stop::Term));
        (1..3).for_each(|at| cluster.spawn(at, &SHORT_LOG));
        (0..15).for_each(|n| cluster.put(1, &format!("next{n}")));
        cluster.spawn(0, &[]);
        assert!(cluster.ctl_until_success(0, &["get", "cold"]).contains(VALUE));
        assert_eq!(kept_files(&cluster, 0), 1);
        assert_has_not_restarted(&mut cluster, 0);
    }
}

#[test]
fn a_member_whose_roles_are_damaged_starts_and_votes() {
    let harness = Harness::find();
    let mut cluster = start_beyond_repair(&harness, "damage-roles", 0);
    // A small bucket would share its page with the list of members.
    cluster.ctl(0, &["role", "add", &format!("long-role-{}", "x".repeat(2000))]);
    [0, 2].into_iter().for_each(|at| cluster.stop(at, Stop::Term));
    damage_text(&cluster, 0, "long-role-");
    cluster.spawn(0, &[]);
    wait_for_metric(&cluster, 0, "mainstay_sidelined 1");
    cluster.put(1, "afterwards");
}

#[test]
fn a_member_that_cannot_compact_raises_no_alarm() {
    let harness = Harness::find();
    let cluster = start_beyond_repair(&harness, "damage-quota", 1);
    cluster.ctl_until_success(1, &["del", "cold"]);
    for _ in 0..15 {
        let put = eventually("a write", || {
            let (_, text) = cluster.try_ctl(0, &["put", "busy", "-w=json"], &"x".repeat(300_000));
            assert!(!text.contains("space exceeded"), "{text}");
            serde_json::from_str::<serde_json::Value>(&text).ok()
        });
        cluster.try_ctl(
            1,
            &["compact", "--physical", &put["header"]["revision"].to_string()],
            "",
        );
    }
    wait_for_metric(&cluster, 0, "mainstay_data_file_damaged 1");
    assert_eq!(cluster.ctl_until_success(1, &["alarm", "list"]), "");
}

#[test]
fn a_repair_from_the_backups_reads_a_segment_that_was_set_aside() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-both", 1, false);
    start_backups(&mut cluster, &[OFTEN, "--backup-log-interval=1h"]);
    damage_wal(&cluster, 0);
    damage(&cluster, 0);
    wait_for_log(&mut cluster, 0, "repaired the data file");
    assert_serves_the_value(&cluster, 0);
    assert!(cluster.ctl(0, &["get", "late"]).contains("late"));
}

#[test]
fn a_role_that_an_earlier_release_has_given_checksums_is_compared() {
    let harness = Harness::find();
    let mut cluster = start(&harness, "damage-role", 3, false);
    cluster.ctl(0, &["role", "add", "team"]);
    cluster.ctl(
        2,
        &[
            "role",
            "grant-permission",
            "team",
            "read",
            "own-prefix/",
            "--prefix",
        ],
    );
    cluster.stop(2, Stop::Term);
    cluster.members[2].drop_checksums();
    damage_text(&cluster, 2, "own-prefix/");
    // This leaves the file as Mainstay 1.2.0 would: with checksums, but unconfirmed.
    let db = bbolt::Db::open(
        &disk::RealDisk::shared(),
        &cluster.members[2].db(),
        Default::default(),
    );
    db.and_then(|db| bbolt::Protect::new(&db).step(1000))
        .expect("protected");
    cluster.spawn(2, &[]);
    wait_for_metric(&cluster, 2, "mainstay_outvoted 1");
    wait_for_metric(&cluster, 2, "mainstay_data_file_protected_ratio 0.99");
    let args = [
        "doctor",
        "--compare-data",
        "-w=json",
        "--endpoints",
        &cluster.endpoint(0),
    ];
    let (_, report) = run(&harness.mainstay, &args);
    assert!(
        report.contains("They differ in their users or roles."),
        "{report}"
    );
}
