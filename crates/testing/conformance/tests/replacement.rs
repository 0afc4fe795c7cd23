//! `--join`, `--auto-promote` and `member replace`, with processes that are killed between their steps. Under
//! `cargo xtask interop`, the clusters have members of both etcd and Mainstay.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::{Harness, Member, Program, Stop, eventually};

/// Mainstay without `--emulated-version`, so that it adopts the version of the cluster that it joins.
const JOINER: Program = Program::Mainstay("");

/// The (leader, follower) combinations to test. The leader is etcd, in each of its release lines except 3.8. Long runs
/// add one combination in which Mainstay leads. Without etcd, all members run Mainstay.
fn leaders_and_followers(harness: &Harness) -> Vec<(Program, Program)> {
    if !harness.has_etcd {
        return harness.mixes().to_vec();
    }
    let mut pairs = harness.pairs().to_vec();
    pairs.retain(|(etcd, _)| etcd.line() != "3.8");
    if harness.is_long {
        pairs.push((pairs[0].1, pairs[0].0));
    }
    pairs
}

/// Adds a directory and ports for a server that is not yet a member, and returns its index.
fn add_machine(cluster: &mut Cluster<'_>, name: &str, program: Program) -> usize {
    cluster.members.push(Member::new(name));
    cluster.programs.push(program);
    cluster.servers.push(None);
    cluster.members.len() - 1
}

fn lose_disk(cluster: &mut Cluster<'_>, at: usize) {
    cluster.stop(at, Stop::Kill);
    fs::remove_dir_all(cluster.members[at].data()).expect("its data is removed");
}

fn wait_for_log(cluster: &mut Cluster<'_>, at: usize, text: &str) {
    eventually(text, || {
        let (ended, log) = (cluster.server(at).ended(), cluster.server(at).log());
        assert!(ended.is_none() || log.contains(text), "no {text:?} in {log}");
        log.contains(text).then_some(())
    });
}

/// Starts a server, and kills it as soon as `text` appears in its log.
fn run_until(cluster: &mut Cluster<'_>, at: usize, flags: &[&str], text: &str) {
    cluster.spawn(at, flags);
    wait_for_log(cluster, at, text);
    cluster.servers[at] = None;
}

/// Waits until the member list consists of exactly these members, and they are all voters with the same data.
fn expect_voters(cluster: &Cluster<'_>, voters: &[usize]) {
    for &through in voters {
        eventually(&format!("{voters:?} of {:?} vote", cluster.programs), || {
            let (_, list) = cluster.try_ctl(through, &["member", "list"], "");
            let votes = |&at: &usize| {
                list.contains(&format!("{}, {}, false", cluster.peer(at), cluster.endpoint(at)))
            };
            (voters.iter().all(votes) && list.lines().count() == voters.len()).then_some(())
        });
    }
    cluster.put(voters[0], "after");
    cluster.agree(voters);
}

/// Builds a `mainstay member replace` command that replaces the member `old` with the server `new`, and connects to the
/// member `through`.
fn replace(cluster: &Cluster<'_>, through: usize, old: &str, new: usize) -> Command {
    let mut command = Command::new(&cluster.harness.mainstay);
    command
        .args(["member", "replace", old, "--wait=60s", "--command-timeout=20s"])
        .arg(format!("--peer-urls={}", cluster.peer(new)))
        .arg(format!("--endpoints={}", cluster.endpoint(through)))
        .args(&cluster.client_flags);
    command
}

/// Runs a command, and kills it when it has printed a line that begins with the text.
fn kill_after(command: &mut Command, text: &str) {
    let mut child = command.stdout(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    // Also accept the command's final line ("the voters ..."). An earlier run may have completed the step that prints
    // `text` before it was killed, in which case this run skips that step.
    let found =
        lines.any(|line| line.is_ok_and(|line| line.starts_with(text) || line.starts_with("the voters")));
    let _ = child.kill();
    child.wait().expect("it ends");
    assert!(found, "{command:?} has not printed {text:?}");
}

fn expect_exit(command: &mut Command, code: i32, text: &str) {
    let output = command.output().expect("it runs");
    let said = if code == 0 { &output.stdout } else { &output.stderr };
    assert!(
        output.status.code() == Some(code) && String::from_utf8_lossy(said).contains(text),
        "{output:?}"
    );
}

#[test]
fn a_member_with_an_empty_disk_replaces_itself_although_it_is_killed_at_each_step() {
    let harness = Harness::find();
    for (leader, follower) in leaders_and_followers(&harness) {
        let mut cluster = Cluster::new(&harness, "rejoin", &[leader, follower, follower], &[]);
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        cluster.start_all();
        cluster.make_leader(0);
        (0..20).for_each(|key| cluster.put(0, &format!("key{key}")));
        let old = cluster.id(2);
        let join = format!("--join={}", cluster.endpoint(1));
        cluster.stop(2, Stop::Kill);
        cluster.programs[2] = JOINER;

        // A member that is started with wrong settings must not remove anyone from the cluster. Try a wrong WAL
        // directory first, and then m2's settings on a different machine.
        let wal = format!("--wal-dir={}", cluster.members[2].dir.join("other").display());
        run_until(&mut cluster, 2, &[&join, &wal], "check --wal-dir");
        let other = add_machine(&mut cluster, "rejoin-other", JOINER);
        let url = format!("--initial-advertise-peer-urls={}", cluster.peer(2));
        run_until(
            &mut cluster,
            other,
            &[&join, "--name=m2", &url],
            "does not lead to this server",
        );
        run_until(
            &mut cluster,
            other,
            &[&join, "--name=m2"],
            "has the name of this server",
        );
        run_until(
            &mut cluster,
            other,
            &[&join, "--join-replaces=m1"],
            "is for a lost member",
        );
        assert!(cluster.ctl(0, &["member", "list"]).contains(&old));

        fs::remove_dir_all(cluster.members[2].data()).expect("its data is removed");
        run_until(&mut cluster, 2, &[&join], "removed m2");
        cluster.spawn(2, &[&join]);
        eventually("a learner is added", || {
            cluster.ctl(0, &["member", "list"]).contains("true").then_some(())
        });
        cluster.stop(2, Stop::Kill);
        run_until(&mut cluster, 2, &[&join], "now serving peer");
        // Restart the member at a point where it has a WAL but usually hasn't learned the cluster version. It must
        // still emulate the leader's release.
        cluster.spawn(2, &[&join]);
        let version = eventually("a status", || cluster.status(2))["version"].to_string();
        assert!(version.starts_with(&format!("\"{}", leader.line())), "{version}");
        cluster.stop(2, Stop::Kill);
        cluster.spawn(2, &[&join]);
        cluster.restart(0, Stop::Kill);
        expect_voters(&cluster, &[0, 1, 2]);
        assert_ne!(cluster.id(2), old);
        cluster.end();
    }
}

#[test]
fn a_joiner_waits_for_one_cluster_and_never_starts_its_own() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "join-waits", &[JOINER; 3], &[]);
    let alone = [0, 1, 2].map(|at| cluster.initial(&[at]));
    let join = format!("--join={}", cluster.endpoint(0));
    run_until(
        &mut cluster,
        1,
        &[&join, &alone[1], "--force-new-cluster"],
        "needs a directory with data",
    );
    cluster.spawn(1, &[&join, &alone[1], "--auto-promote=false"]);
    wait_for_log(&mut cluster, 1, "no member responds");
    assert!(!cluster.members[1].data().join("member/wal").exists());
    eventually("status sees that it waits", || {
        let (_, text) = conformance::run(
            &harness.mainstay,
            &["status", "--endpoints", &cluster.endpoint(1)],
        );
        text.contains("needs a leader behind --join").then_some(())
    });
    for at in [0, 2] {
        cluster.spawn(at, &[&alone[at]]);
        cluster.wait(at);
    }
    wait_for_log(&mut cluster, 1, "ready to serve client requests");

    let other = add_machine(&mut cluster, "join-waits-other", JOINER);
    let both = format!("{join},{}", cluster.endpoint(2));
    run_until(&mut cluster, other, &[&both], "belong to different clusters");
    run_until(
        &mut cluster,
        other,
        &[&join, "--quota-backend-bytes=1000"],
        "the same quota as the others",
    );
    run_until(&mut cluster, other, &[&join], "another learner must be promoted");
    assert!(!cluster.server(1).log().contains("promotion"));

    cluster.stop(1, Stop::Term);
    cluster.spawn(1, &["--auto-promote"]);
    expect_voters(&cluster, &[0, 1]);
    // A member that already has data must ignore `--join`, even if the flag points to another cluster.
    cluster.stop(1, Stop::Term);
    cluster.spawn(1, &[&format!("--join={}", cluster.endpoint(2))]);
    expect_voters(&cluster, &[0, 1]);
    cluster.end();
}

#[test]
fn a_lost_member_is_replaced_although_the_command_is_killed_at_each_step() {
    let harness = Harness::find();
    for (leader, follower) in leaders_and_followers(&harness) {
        let mut cluster = Cluster::start(&harness, "replace-lost", &[leader, follower, leader], &[]);
        cluster.make_leader(0);
        cluster.put(0, "before");
        let other = add_machine(&mut cluster, "replace-lost-other", JOINER);
        lose_disk(&mut cluster, 2);
        let before = cluster.ctl(0, &["member", "list"]);
        expect_exit(
            &mut replace(&cluster, 1, "m22", other),
            1,
            "no member has the name",
        );
        expect_exit(&mut replace(&cluster, 1, "m2", 1), 1, "votes already");
        expect_exit(
            replace(&cluster, 1, "m1", other).arg("--wait=0s"),
            1,
            "that member first",
        );
        assert_eq!(cluster.ctl(0, &["member", "list"]), before);

        let mut command = replace(&cluster, 1, "m2", 2);
        kill_after(&mut command, "removed m2");
        command.arg("--resume");
        kill_after(&mut command, "start the new member");
        expect_exit(
            replace(&cluster, 1, "m2", 2).args(["--wait=1s", "--resume"]),
            1,
            "has not started",
        );
        expect_voters(&cluster, &[0, 1]);
        kill_after(&mut command, "start the new member");
        // A joining etcd member may fetch the member list from any peer, so make sure that member 1 is up to date.
        cluster.ctl(1, &["member", "list"]);
        cluster.spawn(
            2,
            &[&cluster.initial(&[0, 1, 2]), "--initial-cluster-state=existing"],
        );
        kill_after(&mut command, "promoted");
        expect_voters(&cluster, &[0, 1, 2]);
        let result = format!(r#"{{"member":"{}","voters":["m0","m1","m2"]}}"#, cluster.id(2));
        expect_exit(command.args(["-w", "json"]), 0, &result);
        cluster.end();
    }
}

#[test]
fn the_leader_is_moved_with_tls_and_authentication() {
    let harness = Harness::find();
    for (leader, follower) in leaders_and_followers(&harness) {
        let mut cluster = Cluster::new(
            &harness,
            "replace-leader",
            &[leader, follower, leader],
            &["--bcrypt-cost=4"],
        );
        let keys = cluster.enable_tls(&["root"]);
        cluster.start_all();
        cluster.make_leader(0);
        cluster.ctl(0, &["user", "add", "root:secret"]);
        cluster.ctl(0, &["auth", "enable"]);
        let new = add_machine(&mut cluster, "replace-leader-new", JOINER);
        let join = format!("--join={}", cluster.endpoint(0));
        run_until(&mut cluster, new, &[&join], "a user with the root role");
        expect_exit(&mut replace(&cluster, 0, "m0", new), 1, "root role");

        cluster.client_flags.push("--user=root:secret".to_owned());
        let mut command = replace(&cluster, 1, "m0", new);
        kill_after(&mut command, "start the new member");
        fs::write(keys.path("password"), "secret\n").expect("a file");
        let password = format!("--join-password-file={}", keys.path("password"));
        cluster.spawn(
            new,
            &[&join, "--join-user=root", &password, "--auto-promote=false"],
        );
        // Test these last steps only in long runs, because each attempt spends five seconds watching the new member.
        if harness.is_long {
            kill_after(&mut command, "promoted");
            kill_after(command.arg("--resume"), "transferred leadership");
        }
        expect_exit(&mut command, 0, "the voters are m1, m2, m3");
        expect_exit(&mut command, 0, "the voters are m1, m2, m3");
        cluster.server(0).wait();
        expect_voters(&cluster, &[1, 2, new]);
        assert!(!cluster.server(new).log().contains("secret"));

        // Reuse the old machine to replace a lost member, this time authenticating with a certificate.
        cluster.make_leader(2);
        lose_disk(&mut cluster, 1);
        fs::remove_dir_all(cluster.members[0].data()).expect("its data is removed");
        cluster.programs[0] = JOINER;
        let join = format!("--join={}", cluster.endpoint(new));
        let cert = format!("--join-cert={}", keys.path("root.crt"));
        let key = format!("--join-key={}", keys.path("root.key"));
        cluster.spawn(0, &[&join, &cert, &key, "--join-replaces=m1"]);
        expect_voters(&cluster, &[2, new, 0]);
        cluster.end();
    }
}

/// Restarts a member at another peer URL, which the member list knows nothing of. Dropping the returned member
/// deletes the directory.
fn move_peer_port(cluster: &mut Cluster<'_>, at: usize) -> Member {
    cluster.stop(at, Stop::Term);
    let moved = cluster.members[at].with_other_ports();
    let old = std::mem::replace(&mut cluster.members[at], moved);
    cluster.spawn(at, &[]);
    cluster.wait(at);
    old
}

/// Runs the command at the end of a message about a stale peer URL, after checking that nothing has been added yet.
fn paste_update(cluster: &Cluster<'_>, message: &str, members: usize) {
    assert_eq!(cluster.ctl(0, &["member", "list"]).lines().count(), members);
    let (_, rest) = message.split_once("member list, run: ").expect("a command");
    let command = rest.split(['"', '\n']).next().expect("a command");
    let command = command.replace("mainstay ctl", r#""$0" ctl"#);
    let mut shell = Command::new("sh");
    expect_exit(
        shell.args(["-c", &command]).arg(&cluster.harness.mainstay),
        0,
        "updated",
    );
}

#[test]
fn a_stale_peer_url_is_named_with_the_command_that_corrects_it() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "join-stale", 1);
    let mut old_members = Vec::new();
    cluster.start_all();
    for (name, flag) in [
        ("join-stale-voter", "--auto-promote"),
        ("join-stale-replica", "--replica"),
    ] {
        // The voter joins a lone member that has moved, and the replica finds that this voter has moved in turn.
        let last = cluster.members.len() - 1;
        old_members.push(move_peer_port(&mut cluster, last));
        let new = add_machine(&mut cluster, name, JOINER);
        cluster.spawn(new, &[&format!("--join={}", cluster.endpoint(0)), flag]);
        wait_for_log(&mut cluster, new, "to correct the member list");
        let log = cluster.server(new).log();
        paste_update(&cluster, &log, new);
        cluster.wait(new);
        if new == 1 {
            expect_voters(&cluster, &[0, 1]);
        }
    }

    old_members.push(move_peer_port(&mut cluster, 0));
    let new = add_machine(&mut cluster, "join-stale-successor", JOINER);
    let mut command = replace(&cluster, 0, "m1", new);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe"))
        .lines()
        .map_while(Result::ok);
    let advice = lines.find(|line| line.contains("member update"));
    paste_update(&cluster, &advice.expect("the command names the repair"), 3);
    cluster.spawn(new, &[&format!("--join={}", cluster.endpoint(0))]);
    assert!(child.wait().expect("it ends").success());
}
