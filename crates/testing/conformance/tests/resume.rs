//! Long-running commands of etcdctl survive a restart of their member: watches, lease renewals, locks and elections.
//! They reconnect, and print each event exactly once. The tests run etcd's etcdctl as well, which must do the same.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Stop, eventually, metric, page, run};

/// A running command and the file with its output.
struct RunningTool {
    child: Child,
    output: PathBuf,
}

impl RunningTool {
    fn start(program: &Path, first: &[&str], member: &Member, output: &str, args: &[&str]) -> RunningTool {
        let output = member.dir.join(output);
        let out = File::create(&output).expect("a file for the output");
        let child = Command::new(program)
            .args(first)
            .arg(format!("--endpoints={}", member.endpoint()))
            .args(args)
            .stdin(Stdio::piped())
            .stdout(out)
            .stderr(File::create(output.with_extension("errors")).expect("a file for the errors"))
            .spawn()
            .expect("the tool runs");
        RunningTool { child, output }
    }

    fn lines(&mut self) -> Vec<String> {
        let ended = self.child.try_wait().expect("the tool is there");
        assert_eq!(ended, None, "{} has ended", self.output.display());
        let text = fs::read_to_string(&self.output).expect("the output is text");
        text.lines().map(str::to_owned).collect()
    }

    fn expect_lines(&mut self, wanted: &[String]) {
        eventually("all events are printed", || {
            let lines = self.lines();
            assert!(wanted.starts_with(&lines), "{lines:?} of {wanted:?}");
            (lines == wanted).then_some(())
        });
    }

    fn wait_for_renewal(&mut self, count: usize) -> usize {
        eventually("the lease is renewed", || {
            Some(self.lines().len()).filter(|lines| *lines > count)
        })
    }
}

impl Drop for RunningTool {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for_watcher(member: &Member) {
    eventually("a client watches", || {
        let page = page(member.client_port(), "/metrics");
        (metric(&page, "etcd_debugging_mvcc_watcher_total") == Some(1)).then_some(())
    });
}

/// A watcher's thread isn't woken for writes to other keys, and the long heartbeat interval keeps the timer from doing
/// it. The Kubernetes API server still needs a progress notification that covers those writes.
#[test]
fn a_progress_notification_includes_writes_to_other_keys() {
    let (harness, member) = (Harness::find(), Member::new("progress"));
    let flags = ["--heartbeat-interval=10000", "--election-timeout=50000"];
    let _server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    let mut watch = RunningTool::start(&harness.mainstay, &["ctl"], &member, "watch", &["watch", "-i"]);
    let mut input = watch.child.stdin.take().expect("the input is a pipe");
    writeln!(input, "watch k").expect("the tool reads");
    wait_for_watcher(&member);
    let mut lines = Vec::new();
    // With several puts, some of them reach another thread than the watcher's.
    for revision in 2..10 {
        let put = ["ctl", "--endpoints", &member.endpoint(), "put", "other", "v"];
        assert!(run(&harness.mainstay, &put).0);
        writeln!(input, "progress").expect("the tool reads");
        lines.push(format!("progress notify: {revision}"));
        watch.expect_lines(&lines);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn watches_and_lease_renewals_survive_a_restart_of_the_member() {
    let harness = Harness::find();
    let member = Member::new("resume");
    let mut server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let granted = member.ctl(&harness, &["lease", "grant", "6"]);
    let lease = granted.split(' ').nth(1).expect("the ID of the lease");
    let etcdctl = harness.etcd_program("3.7", "etcdctl");
    let tools: [(&Path, &[&str], &str); 2] = [(&harness.mainstay, &["ctl"], "ours"), (&etcdctl, &[], "etcd")];
    let start = |what: &str, args: &[&str]| {
        tools.map(|(program, first, side)| {
            RunningTool::start(program, first, &member, &format!("{what}-{side}"), args)
        })
    };
    let mut watches = start("watch", &["watch", "k", "--rev=1"]);
    let mut renewals = start("lease", &["lease", "keep-alive", lease]);
    let mut events: Vec<String> = Vec::new();
    let mut write = |value: &str, watches: &mut [RunningTool; 2]| {
        member.ctl(&harness, &["put", "k", value]);
        events.extend(["PUT", "k", value].map(str::to_owned));
        watches.iter_mut().for_each(|watch| watch.expect_lines(&events));
    };
    write("before", &mut watches);
    for stop in [Stop::Kill, Stop::Term] {
        let renewed = renewals.each_mut().map(|tool| tool.wait_for_renewal(0));
        server.stop(stop);
        server = member.start(&harness, Program::Mainstay("3.7"), &[]);
        write(&format!("after {stop:?}"), &mut watches);
        for (tool, before) in renewals.iter_mut().zip(renewed) {
            tool.wait_for_renewal(before);
        }
    }
    drop((watches, renewals));
    server.stop(Stop::Term);
}

/// Restarting the member must not disturb a lock's owner, a client waiting for the lock, an election leader or an
/// observer. The owner keeps the lock until its command ends.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn locks_and_elections_survive_a_restart_of_the_member() {
    let harness = Harness::find();
    let member = Member::new("resume-lock");
    let mut server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let etcdctl = harness.etcd_program("3.7", "etcdctl");
    let tools: [(&Path, &[&str], &str); 2] = [(&harness.mainstay, &["ctl"], "ours"), (&etcdctl, &[], "etcd")];
    for (program, first, side) in tools {
        let start = |what: &str, args: &[&str]| {
            RunningTool::start(program, first, &member, &format!("{what}-{side}"), args)
        };
        let wait_for_queue = |name: &str, wanted: usize| {
            eventually("the expected number of clients in the queue", || {
                let keys = member.ctl(&harness, &["get", "--prefix", "--keys-only", &format!("{name}/")]);
                (keys.lines().filter(|line| !line.is_empty()).count() == wanted).then_some(())
            });
        };
        let done = member.dir.join(format!("done-{side}"));
        // Put the script in a file, because etcdctl would parse the `-c` of `sh -c` as one of its own flags.
        let script = member.dir.join(format!("script-{side}"));
        let until_done = format!("echo held; until [ -e {} ]; do sleep 0.1; done", done.display());
        fs::write(&script, until_done).expect("a file");
        let script = script.to_str().expect("a UTF-8 path");
        let lock = format!("lock-{side}");
        let election = format!("election-{side}");
        let mut holds = start("holds", &["lock", "--ttl=5", &lock, "sh", script]);
        wait_for_queue(&lock, 1);
        let mut waits = start("waits", &["lock", "--ttl=5", &lock, "echo", "mine"]);
        wait_for_queue(&lock, 2);
        let mut leads = start("leads", &["elect", &election, "first"]);
        wait_for_queue(&election, 1);
        let mut observes = start("observes", &["elect", "-l", &election]);
        eventually("the leader is observed", || {
            let output = (leads.lines().len(), observes.lines().len());
            (output == (2, 2)).then_some(())
        });
        holds.expect_lines(&["held".to_owned()]);

        server.stop(Stop::Kill);
        server = member.start(&harness, Program::Mainstay("3.7"), &[]);
        let key = member.ctl(
            &harness,
            &["get", "--prefix", "--keys-only", "--limit=1", &format!("{lock}/")],
        );
        let lease = key.trim().rsplit('/').next().unwrap_or_default().to_owned();
        let mut remaining = i64::MAX;
        eventually("the lease of the lock is renewed", || {
            let output = member.ctl(&harness, &["lease", "timetolive", &lease]);
            let seconds = output
                .split("remaining(")
                .nth(1)?
                .split('s')
                .next()?
                .parse()
                .ok()?;
            let before = std::mem::replace(&mut remaining, seconds);
            (seconds > before).then_some(())
        });
        wait_for_queue(&lock, 2);
        assert_eq!((waits.lines().len(), leads.lines().len()), (0, 2));
        fs::write(&done, "").expect("a file");
        eventually("the waiting client gets the lock", || {
            let output = fs::read_to_string(&waits.output).expect("text");
            (output == "mine\n").then_some(())
        });
        wait_for_queue(&lock, 0);
        wait_for_queue(&election, 1);
        assert_eq!(observes.lines().len(), 2, "the leader is printed once");
    }
    server.stop(Stop::Term);
}

#[test]
fn renewals_and_waits_continue_at_the_next_endpoint_if_the_first_one_hangs() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "resume-hangs", &[Program::Mainstay("3.7"); 3], &[]);
    cluster.make_leader(2);
    let granted = cluster.ctl(2, &["lease", "grant", "6"]);
    let lease = granted.split(' ').nth(1).expect("the ID of the lease");
    let first = format!("--endpoints={}", cluster.endpoint(0));
    let args = ["lease", "keep-alive", lease];
    let mut tool = RunningTool::start(
        &harness.mainstay,
        &["ctl", &first],
        &cluster.members[1],
        "lease",
        &args,
    );
    let renewed = tool.wait_for_renewal(0);
    cluster.ctl(2, &["put", "l/owner", "held"]);
    // Turn off keepalive pings, so that the client can only detect the frozen member through its unanswered lease
    // renewals.
    let args = ["--keepalive-time=0", "lock", "--ttl=6", "l"];
    let mut waiter = RunningTool::start(
        &harness.mainstay,
        &["ctl", &first],
        &cluster.members[1],
        "lock",
        &args,
    );
    wait_for_watcher(&cluster.members[0]);
    cluster.server(0).signal("STOP");
    tool.wait_for_renewal(renewed + 1);
    cluster.ctl(2, &["del", "l/owner"]);
    eventually("the client has the lock", || waiter.lines().pop());
}

#[test]
fn a_mirror_survives_a_restart_of_its_destination() {
    let harness = Harness::find();
    let (from, to) = (Member::new("resume-source"), Member::new("resume-mirror"));
    let start = |member: &Member| member.start(&harness, Program::Mainstay("3.7"), &[]);
    let _source = start(&from);
    let mut destination = start(&to);
    let _mirror = RunningTool::start(
        &harness.mainstay,
        &["ctl"],
        &from,
        "mirror",
        &["make-mirror", &to.endpoint()],
    );
    for value in ["before", "after"] {
        from.ctl(&harness, &["put", "k", value]);
        eventually("the change is copied", || {
            to.ctl(&harness, &["get", "k"]).contains(value).then_some(())
        });
        // Stop gracefully, so that the mirror still receives the response to its last write.
        destination.stop(Stop::Term);
        destination = start(&to);
    }
}

#[test]
fn a_wait_for_a_lock_survives_a_compaction_and_a_restart() {
    let harness = Harness::find();
    let member = Member::new("resume-compacted");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    member.ctl(&harness, &["put", "l/owner", "held"]);
    let mut waiter = RunningTool::start(&harness.mainstay, &["ctl"], &member, "lock", &["lock", "l"]);
    wait_for_watcher(&member);
    for args in [&["put", "a", "4"][..], &["put", "a", "5"], &["compaction", "5"]] {
        member.ctl(&harness, args);
    }
    server.stop(Stop::Term);
    let _server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    member.ctl(&harness, &["del", "l/owner"]);
    eventually("the client has the lock", || waiter.lines().pop());
}

#[test]
fn a_lock_waits_for_its_member_and_keeps_the_exit_code_after_an_outage() {
    let harness = Harness::find();
    let member = Member::new("resume-outage");
    let stopped = member.dir.join("stopped");
    let script = format!(
        "echo held; until [ -e {} ]; do sleep 0.1; done; exit 3",
        stopped.display()
    );
    let args = ["lock", "--ttl=2", "l", "--", "sh", "-c", &script];
    let mut tool = RunningTool::start(&harness.mainstay, &["ctl"], &member, "lock", &args);
    eventually("the first timeout has passed", || {
        let errors = fs::read_to_string(tool.output.with_extension("errors")).ok()?;
        (errors.matches("trying again").count() > 1).then_some(())
    });
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    tool.expect_lines(&["held".to_owned()]);
    server.stop(Stop::Kill);
    fs::write(stopped, "").expect("a file");
    assert_eq!(tool.child.wait().expect("it ends").code(), Some(3));
}

/// A proxy deletes the client's lock key before it passes on each response, as if the lease had expired while the
/// response was delayed. The client must report an error instead of taking the lock.
#[test]
fn a_client_whose_key_is_gone_does_not_get_the_lock() {
    let harness = Harness::find();
    let member = Member::new("resume-delayed");
    let _server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoints = format!("--endpoints={}", listener.local_addr().expect("an address"));
    let args = ["ctl", &endpoints, "lock", "--ttl=60", "l", "echo", "held"];
    thread::scope(|scope| {
        let tool = scope.spawn(|| run(&harness.mainstay, &args));
        let (mut client, _) = listener.accept().expect("a connection");
        let mut server = TcpStream::connect(("127.0.0.1", member.client_port())).expect("the member listens");
        let [mut from, mut to] = [&client, &server].map(|socket| socket.try_clone().expect("a socket"));
        scope.spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Both);
        });
        let mut bytes = [0; 4096];
        while let Ok(len @ 1..) = server.read(&mut bytes) {
            member.ctl(&harness, &["del", "--prefix", "l/"]);
            let _ = client.write_all(&bytes[..len]);
        }
        let (is_done, text) = tool.join().expect("it ends");
        assert!(!is_done && text.contains("session is expired"), "{text}");
    });
}

#[test]
fn renewals_continue_although_standard_error_cannot_be_written() {
    let harness = Harness::find();
    let member = Member::new("resume-full");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let granted = member.ctl(&harness, &["lease", "grant", "6"]);
    let lease = granted.split(' ').nth(1).expect("the ID of the lease");
    symlink("/dev/full", member.dir.join("lease.errors")).expect("a link");
    let mut tool = RunningTool::start(
        &harness.mainstay,
        &["ctl"],
        &member,
        "lease",
        &["lease", "keep-alive", lease],
    );
    tool.wait_for_renewal(0);
    server.stop(Stop::Kill);
    let renewed = tool.lines().len();
    let _server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    tool.wait_for_renewal(renewed);
}

/// The command must fail quickly, as etcd's does, so that scheduled jobs don't pile up during an outage.
#[test]
fn a_lock_with_a_password_does_not_wait_for_a_member() {
    let args = [
        "ctl",
        "--endpoints=127.0.0.1:1",
        "--user=a:b",
        "lock",
        "l",
        "true",
    ];
    let mut tool = Command::new(Harness::find().mainstay);
    let mut tool = tool.args(args).stderr(Stdio::null()).spawn().expect("it runs");
    let status = eventually("the command ends", || tool.try_wait().expect("it is there"));
    assert_eq!(status.code(), Some(1));
}

#[test]
fn an_endpoint_without_a_leader_is_the_last_choice() {
    let harness = Harness::find();
    let members = ["resume-no-leader", "resume-leader"].map(Member::new);
    let _servers = members
        .each_ref()
        .map(|member| member.start(&harness, Program::Mainstay("3.7"), &[]));
    members[0].ctl(
        &harness,
        &["member", "add", "absent", "--peer-urls=http://127.0.0.1:1"],
    );
    eventually("the leader steps down", || {
        (members[0].metric("etcd_server_has_leader") == 0).then_some(())
    });
    let first = format!("--endpoints={}", members[0].endpoint());
    for (other, args) in [
        (members[1].endpoint(), ["put", "a", "b"]),
        (members[1].endpoint(), ["get", "a", "--user=root:secret"]),
        ("127.0.0.1:1".to_owned(), ["get", "a", "--consistency=s"]),
    ] {
        let endpoints = format!("{first},{other}");
        let (is_done, text) = run(&harness.mainstay, &[&["ctl", &endpoints], &args[..]].concat());
        assert!(is_done, "{args:?}: {text}");
    }
}
