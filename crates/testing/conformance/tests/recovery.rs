//! Tests `mainstay recover`, both after real losses of members and on clusters that only appear to be lost.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;
use std::{fs, thread};

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Stop, copy, differences, eventually, free_port, run};
use serde_json::Value;

const OURS: Program = Program::Mainstay("3.7");
const READY: &str = "is ready";
const HAS_LEADER: &str = "the cluster has a leader; nothing was changed";
const UNCLEAR: &str = "may be a member; nothing was changed";
const UNCONFIRMED: &str = "must name exactly";

/// Starts `recover` with the flags in `line`, unless that is a `rejoin` command, followed by the settings of member `at`.
fn spawn(cluster: &Cluster, at: usize, line: &str) -> Child {
    let has_target =
        line.contains("--backup-target") || cluster.flags.iter().any(|flag| flag.contains("--backup-target"));
    Command::new(&cluster.harness.mainstay)
        .args((!line.starts_with("rejoin")).then_some("recover"))
        .args((has_target && !line.starts_with("rejoin")).then_some("--as=replacement"))
        .args(line.split_whitespace())
        .args(["--", &format!("--name=m{at}"), &cluster.initial(&cluster.all())])
        .args(&cluster.flags)
        .env("ETCD_DATA_DIR", cluster.members[at].data())
        .env("ETCD_INITIAL_ADVERTISE_PEER_URLS", cluster.peer(at))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs")
}

/// Starts `recover` and waits for its confirmation prompt.
fn until_question(cluster: &Cluster, at: usize, line: &str) -> Child {
    let mut child = spawn(cluster, at, line);
    let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
    assert!(
        lines.any(|line| line.expect("text").starts_with("To confirm")),
        "{:?}",
        child.wait_with_output()
    );
    child
}

/// Types `typed` at the prompt of a running `recover`, and checks that its output contains `expected`.
#[track_caller]
fn answer(mut child: Child, typed: &str, expected: &str) -> String {
    // Ignore write errors, because `recover` exits without reading its stdin when it refuses to run.
    let _ = writeln!(child.stdin.take().expect("a pipe"), "{typed}");
    let output = child.wait_with_output().expect("it ends");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.contains(expected), "{expected}: {text}");
    assert_eq!(output.status.success(), !text.contains("Error: "), "{text}");
    text
}

/// Runs `recover`, and confirms at the prompt that all other members are gone. For `rejoin`, it types the ID.
#[track_caller]
fn recover(cluster: &Cluster, at: usize, line: &str, expected: &str) -> String {
    if line.starts_with("rejoin") {
        let plan = answer(spawn(cluster, at, &format!("{line} --dry-run")), "", "");
        let id = plan
            .split_once("this by --confirm=")
            .and_then(|(_, rest)| rest.lines().next());
        return answer(spawn(cluster, at, line), id.unwrap_or_default(), expected);
    }
    let others = cluster.all().into_iter().filter(|other| *other != at);
    answer(
        spawn(cluster, at, line),
        &others.map(|at| format!("m{at}")).collect::<Vec<_>>().join(" "),
        expected,
    )
}

/// Like [`recover`], but expects a refusal that leaves the data directory unchanged. For a running member, only the
/// file names are compared.
#[track_caller]
fn refuses(cluster: &Cluster, at: usize, line: &str, expected: &str) {
    let (data, before) = (cluster.members[at].data(), cluster.members[at].dir.join("before"));
    let names = || run(Path::new("ls"), &[&data.display().to_string()]).1;
    let (old_names, is_stopped) = (names(), cluster.servers[at].is_none() && data.exists());
    if is_stopped {
        copy(&data, &before);
    }
    recover(cluster, at, line, expected);
    assert_eq!(names(), old_names);
    if is_stopped {
        assert_eq!(differences(&data, &before), "");
        fs::remove_dir_all(before).expect("removed");
    }
}

fn kill(cluster: &mut Cluster, members: &[usize]) {
    members.iter().for_each(|at| cluster.stop(*at, Stop::Kill));
}

fn start(cluster: &mut Cluster, at: usize) {
    cluster.spawn(at, &[]);
    cluster.wait(at);
}

fn all_keys(cluster: &Cluster, at: usize) -> Value {
    serde_json::from_str(&cluster.ctl_until_success(at, &["get", "", "--prefix", "-w=json"])).expect("JSON")
}

fn revision(response: &Value) -> i64 {
    response["header"]["revision"].as_i64().expect("a revision")
}

fn cluster_id(response: &Value) -> String {
    format!("{:x}", response["header"]["cluster_id"].as_u64().expect("an ID"))
}

/// Wipes a member's disk, rejoins it using root's password, and prints how long it took to become a voter.
fn join_without_data(cluster: &mut Cluster, at: usize) {
    fs::remove_dir_all(cluster.members[at].data()).expect("its data is removed");
    let password = cluster.members[at].dir.join("password");
    fs::write(&password, "secret").expect("a file");
    let password = format!("--join-password-file={}", password.display());
    let began = Instant::now();
    cluster.spawn(
        at,
        &[
            &format!("--join={}", cluster.endpoint(0)),
            "--join-user=root",
            &password,
        ],
    );
    // Learners refuse this request, so it succeeds only after the promotion.
    cluster.ctl_until_success(at, &["member", "list"]);
    eprintln!("an empty member votes after {:?}", began.elapsed());
}

#[track_caller]
fn does_not_start(cluster: &mut Cluster, at: usize, program: Program, expected: &str) {
    let usual = std::mem::replace(&mut cluster.programs[at], program);
    cluster.spawn(
        at,
        if program == OURS {
            &["--auto-repair-limit=0"]
        } else {
            &[]
        },
    );
    cluster.programs[at] = usual;
    let mut server = cluster.servers[at].take().expect("it was started");
    assert!(
        !server.wait().success() && server.log().contains(expected),
        "{}",
        server.log()
    );
}

#[test]
fn one_survivor_begins_a_new_cluster_and_old_watches_end() {
    lose_two(OURS);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn one_survivor_of_each_release_begins_a_new_cluster_and_old_watches_end() {
    thread::scope(|scope| {
        for program in ["3.5", "3.6", "3.7"].map(Program::Etcd) {
            scope.spawn(move || lose_two(program));
        }
    });
}

fn lose_two(program: Program) {
    let (harness, ours) = (Harness::find(), Program::Mainstay(program.line()));
    let name = format!("recover-two-{}-{}", program.line(), program == ours);
    let mut cluster = Cluster::new(&harness, &name, &[program, ours, program], &[]);
    cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
    cluster.start_all();
    cluster.put(0, "/registry/a");
    let granted = cluster.ctl(0, &["lease", "grant", "3600"]);
    let lease = granted.split(' ').nth(1).expect("an ID");
    cluster.ctl(0, &["put", "leased", "1", "--lease", lease]);
    let old = all_keys(&cluster, 0);
    kill(&mut cluster, &[0]);

    // Make a client see a revision that the surviving member doesn't have. The client keeps its watch open
    // throughout the recovery.
    cluster.put(1, "lost");
    let mut watch = harness
        .etcdctl()
        .args([
            "watch",
            "lost",
            "--rev=1",
            &format!("--endpoints={},{}", cluster.endpoint(0), cluster.endpoint(1)),
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("etcdctl runs");
    watch
        .stdout
        .as_mut()
        .expect("a pipe")
        .read_exact(&mut [0])
        .expect("an event");
    let seen = revision(&all_keys(&cluster, 1));
    refuses(&cluster, 0, "", HAS_LEADER);
    kill(&mut cluster, &[1, 2]);

    let advice = recover(&cluster, 0, "", READY);
    assert!(advice.contains("restart kube-apiserver") && advice.contains("jump ahead"));
    refuses(&cluster, 0, "", "the only voter");
    start(&mut cluster, 0);
    let new = all_keys(&cluster, 0);
    assert_eq!(new["kvs"], old["kvs"]);
    assert!(revision(&new) > seen && cluster_id(&new) != cluster_id(&old));
    assert!(cluster.ctl(0, &["lease", "list"]).contains(lease));
    eventually("the watch ends", || watch.try_wait().expect("a status"));
    let errors = watch.wait_with_output().expect("it has ended").stderr;
    assert!(String::from_utf8_lossy(&errors).contains("has been compacted"));

    // The disks of the lost members reappear.
    let join = format!("rejoin {}", cluster.endpoint(0));
    refuses(&cluster, 1, "", "another cluster responds");
    recover(&cluster, 1, &join, "mainstay server --join=");
    cluster.spawn(1, &[&format!("--join={}", cluster.endpoint(2))]);
    eventually("a join by a wrong URL fails", || {
        let server = cluster.servers[1].as_ref().expect("it was started");
        server.log().contains("waiting to join").then_some(())
    });
    kill(&mut cluster, &[1]);
    does_not_start(
        &mut cluster,
        1,
        program,
        if program == ours {
            "ETCD_JOIN"
        } else {
            "is a directory"
        },
    );
    cluster.spawn(1, &[&format!("--join={}", cluster.endpoint(0))]);
    eventually("the member has the keys", || {
        cluster
            .try_ctl(1, &["get", "leased", "--consistency=s"], "")
            .1
            .starts_with("leased")
            .then_some(())
    });
    kill(&mut cluster, &[0, 1]);
    cluster.members[0].check_file(&harness);
}

/// `MAINSTAY_RECOVERY_MEGABYTES` sets the amount of data.
#[test]
fn a_survivor_keeps_its_wal_tail_and_its_users_and_loses_its_alarms() {
    let harness = Harness::find();
    let usual = if harness.is_long { 1000 } else { 2 };
    let megabytes =
        std::env::var("MAINSTAY_RECOVERY_MEGABYTES").map_or(usual, |text| text.parse().expect("a number"));
    // A long batch interval keeps the last changes out of the data file, so that only the WAL has them.
    let flags = [
        "--backend-batch-interval=5s",
        "--auto-disarm=false",
        "--bcrypt-cost=4",
    ];
    let mut cluster = Cluster::start(&harness, "recover-tail", &[OURS; 3], &flags);
    for number in 0..megabytes {
        assert!(
            cluster
                .try_ctl(0, &["put", &format!("big{number}")], &"x".repeat(1 << 20))
                .0
        );
    }
    cluster.ctl(0, &["put", "doomed", "1"]);
    cluster.raise_alarm(0, "7", "NOSPACE");
    assert!(!cluster.try_ctl(0, &["put", "refused", "1"], "").0);
    cluster.make_leader(0);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
    }
    cluster.client_flags.push("--user=root:secret".to_owned());
    cluster.ctl(0, &["del", "doomed"]);
    kill(&mut cluster, &[0, 1, 2]);
    // Changing a file's owner only works as root, so ignore a failure.
    let _ = std::os::unix::fs::chown(cluster.members[0].db(), Some(4242), None);
    let owner = |cluster: &Cluster| fs::metadata(cluster.members[0].db()).expect("a file").uid();
    let (old_owner, began) = (owner(&cluster), Instant::now());

    recover(&cluster, 0, "", "ETCD_JOIN_USER");
    start(&mut cluster, 0);
    cluster.put(0, "new");
    eprintln!(
        "a cluster with {megabytes} MB takes writes after {:?}",
        began.elapsed()
    );
    // This reads every value from the disk.
    let keys = cluster.ctl(
        0,
        &["get", "", "--prefix", "--keys-only", "--command-timeout=60s"],
    );
    assert_eq!(keys.split_whitespace().count(), megabytes + 1);
    assert_eq!(owner(&cluster), old_owner);
    join_without_data(&mut cluster, 1);
    cluster.client_flags.clear();
    assert!(!cluster.try_ctl(0, &["get", "new"], "").0);
}

#[test]
fn a_corrupt_survivor_is_refused_and_another_one_is_taken() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "recover-corrupt", &[OURS; 2], &[]);
    cluster.raise_alarm(0, &cluster.id(0), "CORRUPT");
    kill(&mut cluster, &[0, 1]);
    refuses(&cluster, 0, "", "has the alarm CORRUPT");
    recover(&cluster, 1, "", READY);
    start(&mut cluster, 1);
    cluster.put(1, "a");
}

#[test]
fn a_recovered_member_does_not_start_without_its_data_file() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "recover-data-file", &[OURS; 2], &[]);
    cluster.put(0, "a");
    kill(&mut cluster, &[0, 1]);
    let (data, wal) = (cluster.members[1].data(), cluster.members[1].dir.join("wal"));
    fs::rename(data.join("member/wal"), wal).expect("the WAL moves to another directory");
    refuses(
        &cluster,
        1,
        &format!("rejoin {}", cluster.endpoint(0)),
        "--wal-dir",
    );

    let folder = cluster.members[0].data().join("member");
    let flag = format!("--data-dir={}", folder.display());
    let (is_done, text) = run(&harness.mainstay, &["recover", "--", &flag]);
    assert!(
        !is_done && text.contains("is a part of a data directory"),
        "{text}"
    );

    recover(&cluster, 0, "", READY);
    fs::remove_file(cluster.members[0].db()).expect("removed");
    does_not_start(&mut cluster, 0, OURS, "rejoin");
    let data = cluster.members[0].data().display().to_string();
    assert!(!run(&harness.mainstay, &["utl", "check", &data]).0);
}

#[test]
fn the_data_file_of_another_cluster_counts_as_damage() {
    let harness = Harness::find();
    let [mut cluster, other] = ["recover-own-file", "recover-other-file"].map(|name| {
        let mut cluster = Cluster::start(&harness, name, &[OURS; 2], &[]);
        cluster.put(0, name);
        cluster.stop(0, Stop::Term);
        kill(&mut cluster, &[1]);
        cluster
    });
    cluster.start_all();
    (0..10).for_each(|_| cluster.put(0, "later"));
    kill(&mut cluster, &[0, 1]);
    fs::copy(other.members[0].db(), cluster.members[0].db()).expect("copied");
    let data = cluster.members[0].data().display().to_string();
    let (is_in_order, report) = run(&harness.mainstay, &["utl", "check", &data]);
    assert!(
        !is_in_order && report.contains("belongs to another cluster"),
        "{report}"
    );
    refuses(&cluster, 0, "", "belongs to another cluster");
}

/// The member must notice that its data file belongs to another cluster. Being missing from the file's member list
/// doesn't prove this, because a member that has just joined may be missing from its own file's list too.
#[test]
fn a_member_that_has_joined_refuses_the_data_file_of_another_cluster() {
    let harness = Harness::find();
    let mut other = Cluster::start(&harness, "joined-other-file", &[OURS], &[]);
    other.put(0, "foreign");
    other.stop(0, Stop::Term);
    let mut cluster = Cluster::start(&harness, "joined-own-file", &[OURS; 3], &[]);
    cluster.replace(2, 0, OURS, &[]);
    cluster.wait(2);
    cluster.put(2, "own");
    cluster.stop(2, Stop::Term);
    fs::copy(other.members[0].db(), cluster.members[2].db()).expect("copied");
    cluster.spawn(2, &[]);
    assert!(!cluster.server(2).wait().success());
    assert!(cluster.server(2).log().contains("belongs to another cluster"));
}

fn contains(dir: &Path, text: &str) -> bool {
    run(Path::new("grep"), &["-rqF", text, &dir.display().to_string()]).0
}

#[test]
fn an_encrypted_target_continues_a_survivor_replaces_all_members_and_goes_back_in_time() {
    let (harness, outside) = (Harness::find(), Member::new("recover-target"));
    let (key, dir) = (
        outside.dir.join("key").display().to_string(),
        outside.dir.join("target"),
    );
    let made = run(&harness.mainstay, &["backup", "keygen", &key]).1;
    let public = made
        .split([' ', '\n', '='])
        .find(|word| word.starts_with("age1"))
        .expect("a public key");
    let (target, encrypt) = (
        format!("--backup-target={}", dir.display()),
        format!("--backup-encrypt-to={public}"),
    );
    let identity = format!("--backup-key-file={key}");
    let mut cluster = Cluster::start(
        &harness,
        "recover-target",
        &[OURS; 3],
        &[&target, &encrypt, "--backup-log-interval=1s"],
    );
    let archived = |cluster: &Cluster, at, key| {
        cluster.put(at, key);
        let state = all_keys(cluster, at);
        let (id, wanted) = (
            format!("--cluster-id={}", cluster_id(&state)),
            format!("--revision={}", revision(&state)),
        );
        let scratch = tempfile::tempdir().expect("a directory");
        let file = scratch.path().join("archived.db").display().to_string();
        eventually("the target has the key", || {
            run(
                &harness.mainstay,
                &["backup", "snapshot", &file, &target, &identity, &id, &wanted],
            )
            .0
            .then_some(())
        });
        state
    };
    let first = archived(&cluster, 0, "secret-first");
    let now = [
        "backup",
        "now",
        "--name=named",
        &target,
        &encrypt,
        "--endpoints",
        &cluster.endpoint(0),
    ];
    assert!(run(&harness.mainstay, &now).0);
    kill(&mut cluster, &[0]);
    let second = archived(&cluster, 1, "secret-second");
    let third = archived(&cluster, 1, "secret-third");
    kill(&mut cluster, &[1, 2]);
    assert!(!contains(&dir, "secret-") && !contains(&cluster.members[0].dir, "AGE-SECRET"));
    refuses(&cluster, 0, "", "the backup is encrypted");
    refuses(&cluster, 0, "--no-backup --dry-run", "all entries of this member");
    refuses(&cluster, 0, &format!("{identity} --dry-run"), "the backup as of");
    refuses(&cluster, 1, "--dry-run", "all entries of this member");

    // Make new uploads appear in the backup target while `recover` waits at its prompt. It must refuse to continue,
    // because uploads mean that some member is still running where this machine can't reach it.
    let away = outside.dir.join("away");
    fs::rename(&dir, &away).expect("renamed");
    refuses(&cluster, 1, "--dry-run", "has none of its files");
    assert!(run(&harness.mainstay, &["backup", "mark", &target]).0);
    let asking = until_question(&cluster, 1, "");
    for entry in fs::read_dir(&away).expect("a directory").flatten() {
        fs::rename(entry.path(), dir.join(entry.file_name())).expect("renamed");
    }
    answer(asking, "m0 m2", "still writes to the target");

    // Two survivors run the command at the same time.
    let [one, other] = [0, 1].map(|at| until_question(&cluster, at, &identity));
    answer(one, "m1,m2", READY);
    answer(other, "m0,m2", "another recovery");
    refuses(&cluster, 2, &identity, "an earlier recovery has made");
    start(&mut cluster, 0);
    assert_eq!(all_keys(&cluster, 0)["kvs"], third["kvs"]);

    let fourth = archived(&cluster, 0, "secret-fourth");
    lose_all_and_go_back(cluster, &identity, first, second, fourth);
}

#[test]
fn a_moment_among_unarchived_changes_is_refused() {
    let (harness, outside) = (Harness::find(), Member::new("recover-unarchived"));
    let target = format!("--backup-target={}", outside.dir.join("target").display());
    // Start the member without a backup target, so that only the manual backups below are uploaded.
    let flags = ["--backend-batch-interval=5s", "--bcrypt-cost=4"];
    let mut cluster = Cluster::start(&harness, "recover-unarchived", &[OURS], &flags);
    let endpoints = format!("--endpoints={}", cluster.endpoint(0));
    let backup = |args: &[&str]| {
        run(
            &harness.mainstay,
            &[&["backup"], args, &[&target, &endpoints]].concat(),
        )
        .0
    };
    for _ in 0..2 {
        cluster.put(0, "a");
        assert!(backup(&["now"]));
    }
    // The backups alone would lead `undo` to an older change than the last one.
    let undone_to = || {
        let line = format!("undo a --before-change=a --dry-run -w json {target}");
        let plan = crate::backup::tool(&harness, &cluster.members[0], &line, 0);
        crate::backup::json(&plan)["revision"].take()
    };
    cluster.put(0, "b");
    assert_eq!(undone_to(), 2);
    cluster.ctl(0, &["del", "a"]);
    assert_eq!(undone_to(), 4);
    kill(&mut cluster, &[0]);
    refuses(
        &cluster,
        0,
        &format!("{target} --before-change=a"),
        "has later writes",
    );

    start(&mut cluster, 0);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
    }
    cluster.stop(0, Stop::Term);
    for (line, expected) in [
        ("--before=4", "has later writes"),
        ("--revision=3 --dry-run", "OFF in that data"),
        ("--revision=1", "--cluster-id selects"),
        ("--at=latest --no-backup", "cannot be combined"),
    ] {
        refuses(&cluster, 0, &format!("{target} {line}"), expected);
    }
}

#[test]
fn the_history_from_before_a_restore_does_not_replace_the_writes_after_it() {
    let (harness, outside) = (Harness::find(), Member::new("recover-restored"));
    let target = format!("--backup-target={}", outside.dir.join("target").display());
    let mut cluster = Cluster::start(&harness, "recover-restored", &[OURS; 2], &[]);
    let file = outside.dir.join("old.db").display().to_string();
    cluster.ctl(0, &["snapshot", "save", &file]);
    (0..20).for_each(|_| cluster.put(0, "discarded"));
    let now = ["backup", "now", &target, "--endpoints", &cluster.endpoint(0)];
    assert!(run(&harness.mainstay, &now).0);
    // Backup times are rounded up to whole seconds, so wait until the backup's timestamp is in the past.
    let saved = Instant::now();
    cluster.restore(&file);
    eventually("the backup is in the past", || {
        (saved.elapsed().as_secs() >= 2).then_some(())
    });
    cluster.start_all();
    cluster.put(0, "kept");
    kill(&mut cluster, &[0, 1]);
    refuses(&cluster, 0, &target, "this member has newer ones");
    refuses(
        &cluster,
        0,
        &format!("{target} --at=latest --dry-run"),
        "the backup as of",
    );
    recover(&cluster, 0, &format!("{target} --no-backup"), READY);
    start(&mut cluster, 0);
    assert_eq!(
        cluster.ctl(0, &["get", "", "--prefix", "--keys-only"]).trim(),
        "kept"
    );
}

/// `first` and `second` are states of the original cluster, and `fourth` is a state of the recovered cluster.
fn lose_all_and_go_back(mut cluster: Cluster, identity: &str, first: Value, second: Value, fourth: Value) {
    kill(&mut cluster, &[0]);
    fs::remove_dir_all(cluster.members[0].data()).expect("removed");
    refuses(&cluster, 0, identity, "choose one of the clusters");
    let (old_id, mut gone, mut last) = (cluster_id(&first), cluster_id(&fourth), fourth.clone());
    for (flags, expected) in [
        (format!("--cluster-id={gone}"), &fourth),
        (
            format!("--cluster-id={old_id} --before-change=secret-third"),
            &second,
        ),
        (format!("--cluster-id={old_id} --from=named"), &first),
    ] {
        answer(spawn(&cluster, 0, &format!("{identity} {flags}")), &gone, READY);
        start(&mut cluster, 0);
        let now = all_keys(&cluster, 0);
        assert!(
            now["kvs"] == expected["kvs"] && revision(&now) > revision(&last),
            "{flags}: {now}"
        );
        kill(&mut cluster, &[0]);
        // Each recovery creates a new cluster. Add its ID to `gone`, because the next recovery has to confirm that all
        // earlier clusters are gone.
        (gone, last) = (format!("m1 m2 {gone} {}", cluster_id(&last)), now);
    }
}

#[test]
fn a_cluster_with_stopped_members_is_left_alone() {
    let harness = Harness::find();
    let (leader, _) = harness.mixes()[0];
    let mut cluster = Cluster::start(&harness, "recover-stopped", &[OURS, OURS, leader], &[]);
    cluster.put(0, "a");
    let old = all_keys(&cluster, 0);
    let (id, join) = (cluster_id(&old), format!("rejoin {}", cluster.endpoint(1)));
    refuses(&cluster, 0, "", HAS_LEADER);
    refuses(&cluster, 0, &join, "a member runs on");
    cluster.make_leader(2);
    kill(&mut cluster, &[0]);
    for line in [
        "",
        "--revision=2",
        &format!(
            "--gone=m1,m2 --confirm={id} --unrelated={},{}",
            cluster.peer(1),
            cluster.peer(2)
        ),
    ] {
        refuses(&cluster, 0, line, HAS_LEADER);
    }
    answer(spawn(&cluster, 0, &join), "", "is not confirmed");
    refuses(&cluster, 0, &join.replace("http://", ""), "isn't a URL");
    // Move the data directory away, as if the data disk weren't mounted.
    let (data, away) = (cluster.members[0].data(), cluster.members[0].dir.join("away"));
    fs::rename(&data, &away).expect("renamed");
    refuses(&cluster, 0, "", HAS_LEADER);
    // Imitate a `--data-dir` that points to the parent of the real data directory.
    fs::create_dir_all(data.join("default/member")).expect("created");
    for line in ["", &join] {
        refuses(&cluster, 0, line, "the data of a member is in");
    }
    fs::remove_dir_all(&data).expect("removed");
    fs::rename(&away, &data).expect("renamed");
    // Freeze the other two members, as a stuck disk would.
    for at in [1, 2] {
        assert!(
            run(
                Path::new("kill"),
                &["-STOP", &cluster.server(at).id().to_string()]
            )
            .0
        );
    }
    refuses(&cluster, 0, "--command-timeout=300ms", UNCLEAR);
    kill(&mut cluster, &[1, 2]);
    // All members are stopped, as after a power failure or with full disks.
    answer(spawn(&cluster, 0, ""), "", UNCONFIRMED);
    for line in [
        "--gone=m1,m2",
        "--gone=m1,m2 --confirm=1",
        &format!("--gone=m1 --confirm={id}"),
        &format!("--gone=m0,m1,m2 --confirm={id}"),
    ] {
        refuses(&cluster, 0, line, UNCONFIRMED);
    }
    refuses(&cluster, 0, &join, "does not respond");
    let balancer = TcpListener::bind(("127.0.0.1", cluster.members[1].client_port())).expect("a free port");
    refuses(
        &cluster,
        0,
        &format!(
            "--dry-run -w=json --command-timeout=300ms --unrelated={}",
            cluster.endpoint(1)
        ),
        r#""gone":["m1","m2"]"#,
    );
    drop(balancer);
    // The other members come back while the prompt is open.
    let asking = until_question(&cluster, 0, "");
    refuses(&cluster, 0, "", "another recovery runs");
    cluster.spawn(2, &[]);
    cluster.spawn(1, &[]);
    cluster.wait(1);
    answer(asking, "m1 m2", HAS_LEADER);
    start(&mut cluster, 0);
    assert_eq!(cluster_id(&all_keys(&cluster, 0)), id);
}

#[test]
fn a_cluster_with_bad_certificates_or_closed_ports_is_left_alone() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "recover-tls", &[OURS; 3], &[]);
    let keys = cluster.enable_tls(&[]);
    let ca = keys.authority("ca");
    keys.pair("member", &ca, "");
    keys.pair("client", &ca, "");
    cluster.start_all();
    cluster.make_leader(1);
    // A linearizable read makes member 0 catch up, so that it has stored the other members' client URLs before it
    // stops.
    cluster.ctl_until_success(0, &["get", "a"]);
    cluster.stop(0, Stop::Term);
    // Create one certificate that has expired and one that isn't valid yet. They also simulate a wrong clock.
    keys.pair_with("expired", &ca, |params| {
        params.not_after = rcgen::date_time_ymd(2001, 1, 1)
    });
    keys.pair_with("early", &ca, |params| {
        params.not_before = rcgen::date_time_ymd(2999, 1, 1)
    });
    keys.pair("foreign", &keys.authority("other"), "");
    let usual = cluster.flags.clone();
    for pair in ["expired", "early", "foreign", "missing"] {
        cluster.flags = [usual.clone(), keys.server("peer-", "ca", pair)].concat();
        if pair == "foreign" {
            // Only the peer certificate is untrusted so far, so `recover` can still reach the client ports and find the
            // leader.
            refuses(&cluster, 0, "", "the cluster has a leader");
        }
        cluster.flags.extend(keys.server("", "ca", pair));
        refuses(&cluster, 0, "", UNCLEAR);
    }
    cluster.flags = usual;
    kill(&mut cluster, &[1, 2]);
    let closed = || vec![format!("--listen-peer-urls=https://127.0.0.1:{}", free_port())];
    let expired = || keys.server("peer-", "ca", "expired");
    for others in [vec![closed(), closed()], vec![expired(), expired()], vec![vec![]]] {
        for (flags, at) in others.iter().zip(1..) {
            cluster.spawn(at, &flags.iter().map(String::as_str).collect::<Vec<_>>());
            eventually("it listens", || {
                std::net::TcpStream::connect(("127.0.0.1", cluster.members[at].client_port())).ok()
            });
        }
        refuses(
            &cluster,
            0,
            "--command-timeout=1s --dial-timeout=1s",
            "nothing was changed",
        );
        kill(&mut cluster, &[1, 2][..others.len()]);
    }
}

#[test]
fn damaged_files_need_a_choice_and_no_server_starts_during_an_exchange() {
    interrupt_an_exchange(&[]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_does_not_start_during_an_exchange() {
    interrupt_an_exchange(&["3.5", "3.6", "3.7"]);
}

fn interrupt_an_exchange(etcd_lines: &[&'static str]) {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "recover-interrupted", &[Program::Mainstay("3.5")], &[]);
    let (wal, file) = (
        cluster.members[0].dir.join("wal"),
        cluster.members[0].dir.join("saved.db"),
    );
    cluster.flags.push(format!("--wal-dir={}", wal.display()));
    cluster.start_all();
    cluster.put(0, "a");
    cluster.ctl(0, &["snapshot", "save", &file.display().to_string()]);
    let old = all_keys(&cluster, 0);
    cluster.put(0, "b");
    cluster.stop(0, Stop::Term);
    let flags = std::mem::take(&mut cluster.flags);
    refuses(&cluster, 0, "", "give the --wal-dir");
    cluster.flags = flags;

    // Holding a lock on the old data file interrupts the recovery after it has committed to swapping the files.
    let reader = fs::File::open(cluster.members[0].db()).expect("a file");
    reader.lock_shared().expect("a lock");
    let line = format!("--snapshot={} --confirm={}", file.display(), cluster_id(&old));
    recover(&cluster, 0, &line, "does not start until");
    drop(reader);
    does_not_start(&mut cluster, 0, Program::Mainstay("3.5"), "has not finished");
    for line in etcd_lines {
        does_not_start(&mut cluster, 0, Program::Etcd(line), "is a directory");
    }
    recover(&cluster, 0, "--dry-run", "if the old cluster is serving again");
    assert!(recover(&cluster, 0, "", READY).contains("Warning: this plan dates from before"));
    refuses(&cluster, 0, &line, UNCONFIRMED);
    start(&mut cluster, 0);
    assert_eq!(all_keys(&cluster, 0)["kvs"], old["kvs"]);
}

#[test]
fn one_command_repairs_a_damaged_member_from_its_peers() {
    thread::scope(|scope| {
        for file in [
            Some("snap/db"),
            Some("wal/0000000000000000-0000000000000000.wal"),
            None,
        ] {
            scope.spawn(move || repair(file));
        }
    });
}

fn repair(damaged: Option<&str>) {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "repair", &[OURS; 3], &[]);
    cluster.put(0, "before");
    let id = cluster_id(&all_keys(&cluster, 0));
    cluster.stop(0, Stop::Term);
    cluster.put(1, "after");
    // `rejoin` must work even if its list of endpoints includes the damaged member itself.
    let endpoints = [0, 1, 2].map(|at| cluster.endpoint(at)).join(",");
    let mut line = format!("rejoin {endpoints}");
    cluster.flags.push(format!("--join={endpoints}"));
    match damaged {
        Some(name) => {
            let path = cluster.members[0].data().join("member").join(name);
            let file = fs::File::options().write(true).open(path).expect("a file");
            // Overwrite both meta pages of the data file, or the WAL records that follow the cluster and member IDs.
            let (offset, bytes) = if name == "snap/db" { (0, 8192) } else { (128, 64) };
            file.write_all_at(&vec![0x55; bytes], offset).expect("written");
            does_not_start(&mut cluster, 0, OURS, "mainstay rejoin");
        }
        None => line = format!("{line} --confirm={id}"),
    }
    // Retry, because `recover` refuses to run during an election.
    eventually("the files are moved aside", || {
        recover(&cluster, 0, &line, "")
            .contains("Start this member")
            .then_some(())
    });
    cluster.spawn(0, &[]);
    // Learners refuse writes, so this also waits for the promotion.
    cluster.put(0, "repaired");
    assert_eq!(cluster.agree(&cluster.all()), 3);
    let keys = all_keys(&cluster, 0);
    assert_eq!((cluster_id(&keys), keys["count"].as_u64()), (id, Some(3)));
}

#[test]
fn intact_files_are_not_given_up_for_a_stale_leader_or_an_unrelated_cluster() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "last-copy", &[OURS; 2], &[]);
    let unrelated = Cluster::start(&harness, "unrelated", &[OURS], &[]);
    cluster.put(0, "a");
    // The plan counts the keys in the data file, and only a clean stop is sure to have put ours there.
    cluster.stop(0, Stop::Term);
    start(&mut cluster, 0);
    let confirm = format!("--confirm={}", cluster_id(&all_keys(&cluster, 0)));
    cluster.make_leader(1);
    kill(&mut cluster, &[0]);
    let stale = format!(
        "rejoin {} {confirm} --dial-timeout=1s --command-timeout=1s",
        cluster.endpoint(1)
    );
    refuses(&cluster, 0, &stale, "nothing was changed");
    kill(&mut cluster, &[1]);
    let foreign = format!("rejoin {}", unrelated.endpoint(0));
    let plan = answer(spawn(&cluster, 0, &foreign), "", "is not confirmed");
    assert!(plan.contains("1 key at revision 2"), "{plan}");
    recover(
        &cluster,
        0,
        &format!("{foreign} {confirm}"),
        "mainstay server --join=",
    );
}

#[test]
fn the_last_copy_is_kept_after_a_quorum_has_started_without_data() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "empty-quorum", &[OURS; 3], &[]);
    let keys = Keys::new(&cluster.members[0].dir);
    keys.pair("member", &keys.authority("ca"), "");
    keys.pair("foreign", &keys.authority("other"), "");
    (cluster.scheme, cluster.flags) = ("https", keys.server("peer-", "ca", "member"));
    cluster.start_all();
    // Make the original cluster's raft log long. It must be much longer than the log of the empty cluster that we start
    // later, which only grows through elections.
    (0..60).for_each(|_| cluster.put(0, "a"));
    let old = all_keys(&cluster, 0);
    cluster.stop(0, Stop::Term);
    kill(&mut cluster, &[1, 2]);

    // Start all three members without data, so that they form an empty cluster. Member 0 has to take part so that this
    // cluster lists its client URL, but it gets its real data back afterwards.
    let (data, away) = (cluster.members[0].data(), cluster.members[0].dir.join("away"));
    fs::rename(&data, &away).expect("renamed");
    for at in [1, 2] {
        fs::remove_dir_all(cluster.members[at].data()).expect("removed");
    }
    cluster.start_all();
    assert_eq!(cluster_id(&all_keys(&cluster, 1)), cluster_id(&old));
    cluster.stop(0, Stop::Term);
    fs::remove_dir_all(&data).expect("removed");
    fs::rename(&away, &data).expect("renamed");
    for line in [String::new(), format!("rejoin {}", cluster.endpoint(1))] {
        // Retry, because during an election `recover` refuses with a different message.
        eventually("recover reports the loss", || {
            recover(&cluster, 0, &line, "nothing was changed")
                .contains("have lost data")
                .then_some(())
        });
    }

    // Give the member an untrusted peer certificate to keep it isolated. If it could reach the others, it would become
    // a follower, become the leader or exit, depending on their raft terms.
    cluster.flags = keys.server("peer-", "other", "foreign");
    cluster.spawn(0, &[]);
    let endpoints = format!("--endpoints={}", cluster.endpoint(1));
    eventually("doctor reports the loss", || {
        let (is_healthy, text) = run(&harness.mainstay, &["ctl", "doctor", &endpoints]);
        (!is_healthy && text.contains("m0 may have the only copy")).then_some(())
    });
    kill(&mut cluster, &[0, 1, 2]);
    recover(&cluster, 0, "", READY);
    start(&mut cluster, 0);
    assert_eq!(all_keys(&cluster, 0)["kvs"][0]["value"], old["kvs"][0]["value"]);
}

/// Stops m0 with the key `old`, and lets the other two form an empty cluster that overtakes it.
fn outrun_m0(cluster: &mut Cluster) {
    cluster.stop(0, Stop::Term);
    kill(cluster, &[1, 2]);
    for at in [1, 2] {
        fs::remove_dir_all(cluster.members[at].data()).expect("removed");
        cluster.spawn(at, &[]);
    }
    cluster.wait(1);
    (0..20).for_each(|_| cluster.put(1, "new"));
}

/// Checks that `recover` on m0 knows of the loss, and then brings the key `old` back.
fn recover_old_key(mut cluster: Cluster) {
    for line in ["", "rejoin"] {
        eventually("recover reports the loss", || {
            let text = recover(&cluster, 0, line, "nothing was changed");
            text.contains("have lost data").then_some(())
        });
    }
    kill(&mut cluster, &[1, 2]);
    recover(&cluster, 0, "", READY);
    start(&mut cluster, 0);
    assert_eq!(
        cluster.ctl(0, &["get", "", "--prefix", "--keys-only"]).trim(),
        "old"
    );
}

#[test]
fn a_survivor_behind_an_emptied_cluster_stops_and_wins_over_that_clusters_backups() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "other-history", 3);
    let target = format!(
        "--backup-target={}",
        cluster.members[0].dir.join("target").display()
    );
    cluster
        .flags
        .extend([target.clone(), "--backup-log-interval=1s".to_owned()]);
    let wait_for = |text: &str| {
        let list = || run(&harness.mainstay, &["backup", "list", &target]).1;
        eventually(text, || list().contains(text).then_some(()))
    };
    cluster.start_all();
    // If m0 were leading when it stops, its successor could archive an entry that m0 lacks.
    cluster.make_leader(1);
    (0..5).for_each(|_| cluster.put(0, "old"));
    wait_for("(revision 6)");
    outrun_m0(&mut cluster);
    wait_for("(revision 21)");
    cluster.spawn(0, &[]);
    let marker = cluster.members[0].data().join("member/other-history");
    eventually("the survivor stops", || marker.exists().then_some(()));
    kill(&mut cluster, &[0]);
    recover_old_key(cluster);
}

#[test]
fn a_damaged_survivor_is_not_sent_to_join_an_emptied_cluster() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "damaged-last-copy", 3);
    cluster.start_all();
    cluster.put(0, "old");
    outrun_m0(&mut cluster);
    let segment = cluster.members[0]
        .data()
        .join("member/wal/0000000000000000-0000000000000000.wal");
    let segment = fs::File::options()
        .write(true)
        .open(segment)
        .expect("the first segment");
    segment.set_len(600).expect("cut short");
    recover_old_key(cluster);
}

#[test]
fn a_cluster_of_one_stays_down_once_it_has_met_another_history() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "outcast", 1);
    cluster.start_all();
    cluster.stop(0, Stop::Term);
    let marker = cluster.members[0].data().join("member/other-history");
    fs::write(&marker, "").expect("a file");
    does_not_start(&mut cluster, 0, OURS, "mainstay recover --dry-run");
    refuses(&cluster, 0, "", &format!("delete the file {}", marker.display()));
    fs::remove_file(marker).expect("removed");
    start(&mut cluster, 0);
}

/// The word in `text` that begins with `start`.
#[track_caller]
fn word<'a>(text: &'a str, start: &str) -> &'a str {
    let found = text.split_whitespace().find(|word| word.starts_with(start));
    found.unwrap_or_else(|| panic!("{start}: {text}"))
}

#[test]
fn a_member_whose_volume_was_rolled_back_is_told_how_to_rejoin() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "rolled-back", 3);
    cluster.start_all();
    cluster.make_leader(0);
    cluster.put(2, "old");
    cluster.stop(2, Stop::Term);
    let (data, old) = (cluster.members[2].data(), cluster.members[2].dir.join("old"));
    copy(&data, &old);
    start(&mut cluster, 2);
    (0..5).for_each(|_| cluster.put(2, "new"));
    cluster.stop(2, Stop::Term);
    fs::remove_dir_all(&data).expect("removed");
    fs::rename(&old, &data).expect("renamed");
    does_not_start(&mut cluster, 2, OURS, "mainstay recover --dry-run");

    let plan = recover(&cluster, 2, "--dry-run", "join again: mainstay rejoin");
    assert!(!plan.contains("is intact"), "{plan}");
    let steps = recover(&cluster, 2, "rejoin", "Start this member");
    cluster.spawn(2, &[word(&steps, "--join=")]);
    assert_eq!(all_keys(&cluster, 2)["count"], 2);
}

#[test]
fn a_member_that_started_without_its_data_is_pointed_to_the_backup() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "started-empty", 1);
    let target = format!(
        "--backup-target={}",
        cluster.members[0].dir.join("target").display()
    );
    cluster
        .flags
        .extend([target.clone(), "--backup-log-interval=1s".to_owned()]);
    cluster.start_all();
    (0..5).for_each(|_| cluster.put(0, "old"));
    let wait_for = |text: &str| {
        eventually(text, || {
            run(&harness.mainstay, &["backup", "list", &target])
                .1
                .contains(text)
                .then_some(())
        })
    };
    wait_for("(revision 6)");
    kill(&mut cluster, &[0]);
    fs::remove_dir_all(cluster.members[0].data()).expect("removed");
    start(&mut cluster, 0);
    wait_for("the history has forked");
    // The new history overtakes the old one, so only its entries show that it is another.
    (0..8).for_each(|_| cluster.put(0, "new"));
    cluster.stop(0, Stop::Term);

    let plan = recover(&cluster, 0, "--dry-run", "went on without the data");
    let at = word(&plan, "--at=");
    let plan = recover(&cluster, 0, &format!("{at} --dry-run"), "revision 6");
    let line = format!("{at} {}", word(&plan, "--confirm="));
    recover(&cluster, 0, &line, READY);
    start(&mut cluster, 0);
    assert_eq!(
        cluster.ctl(0, &["get", "", "--prefix", "--keys-only"]).trim(),
        "old"
    );
}
