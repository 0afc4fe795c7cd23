//! Compares our etcdctl and etcdutl with those of etcd. Both get the same command lines, each with its own server, and
//! must print the same and exit with the same code. docs/reference/differences.md must list every difference with a reason.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use conformance::differences::Differences;
use conformance::{Harness, Member, Program, Stop, copy, eventually};

const MAINSTAY: Program = Program::Mainstay("3.7");
const ETCD: Program = Program::Etcd("3.7");

fn tool(harness: &Harness, which: Program, tool: &str) -> Command {
    match which {
        Program::Etcd(line) => Command::new(harness.etcd_program(line, tool)),
        Program::Mainstay(_) => {
            let mut command = Command::new(&harness.mainstay);
            command.arg(if tool == "etcdctl" { "ctl" } else { "utl" });
            command
        }
    }
}

/// Runs one command line. The text after ` <<< ` is its input, in which `\n` ends a line.
fn run(harness: &Harness, which: Program, name: &str, line: &str, setup: impl Fn(&mut Command)) -> String {
    let mut command = tool(harness, which, name);
    setup(&mut command);
    output_of(&mut command, line)
}

/// Runs `command` with the arguments in `line`, passing any text after ` <<< ` as its input. Returns its exit code,
/// output and error message as one string.
fn output_of(command: &mut Command, line: &str) -> String {
    let (words, input) = line.split_once(" <<< ").unwrap_or((line, ""));
    let words = words
        .split_whitespace()
        .map(|word| if word == "''" { "" } else { word });
    let mut child = command
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the tool runs");
    let mut stdin = child.stdin.take().expect("a pipe");
    // Some commands exit before they have read their input.
    let _ = stdin.write_all(input.replace("\\n", "\n").as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("the tool ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    let error = errors.lines().find(|line| line.starts_with("Error: "));
    format!(
        "{:?} {} {}",
        output.status.code(),
        String::from_utf8_lossy(&output.stdout),
        error.unwrap_or_default()
    )
}

/// Checks that etcd's and Mainstay's outputs differ only where docs/reference/differences.md says they do.
fn check_outputs(kind: &str, lines: &[&str], theirs: &[String], ours: &[String]) {
    let found: BTreeMap<String, (String, String)> = lines
        .iter()
        .zip(theirs.iter().zip(ours))
        .filter(|(_, (theirs, ours))| theirs != ours)
        .map(|(line, (theirs, ours))| ((*line).to_string(), (theirs.clone(), ours.clone())))
        .collect();
    Differences::of(kind).check(&found);
}

const CTL: &[&str] = &[
    "put a 1",
    "put b",
    "put b <<< from a pipe",
    "put a 1 2 3",
    "put --ignore-value a x",
    "put --ignore-value a",
    "put --lease=zz a x",
    "put --lease=123 a x",
    "put a 2 --prev-kv",
    "put a 2 --prev-kv -w json",
    "put a 2 -w fields",
    "put a 2 -w table",
    "put a 2 -w nope",
    "put",
    "get",
    "get a",
    "get a b c",
    "get a -w json",
    "get a -w fields",
    "get a -w table",
    "get a --hex",
    "get a --hex -w fields",
    "get '' --prefix",
    "get '' --from-key",
    "get a --prefix --from-key",
    "get a b --prefix",
    "get a --order=x",
    "get a --sort-by=x",
    "get a --order=DESCEND --sort-by=MODIFY --prefix",
    "get a --limit=x",
    "get a --rev=99",
    "get a --keys-only",
    "get a --count-only",
    "get a --count-only -w fields",
    "get a --keys-only --count-only",
    "get a --print-value-only",
    "get a --print-value-only -w json",
    "get a --consistency=x",
    "get a --min-mod-rev=5 --max-mod-rev=3",
    "get nokey -w json",
    "get a --stream -w json",
    "get a --nosuch",
    "del",
    "del a b c",
    "del nokey",
    "del a --prev-kv",
    "put k1 v1",
    "put k2 v2",
    "del k1 k3 --range --prev-kv -w json",
    "put bin x<y>&z",
    "get bin -w json",
    "txn <<< mod(\"bin\") > \"0\"\\n\\nput x 1\\nget bin\\n\\nput y 2\\n\\n",
    "txn -w json <<< mod(\"bin\") > \"0\"\\n\\nput x 1\\nget bin\\ndel x\\n\\nput y 2\\n\\n",
    "txn -w fields <<< mod(\"bin\") > \"0\"\\n\\nput x 1\\ndel x --prev-kv\\n\\nput y 2\\n\\n",
    "txn <<< nonsense\\n\\n\\n\\n",
    "txn <<< mod(\"bin\") = \"x\"\\n\\n\\n\\n",
    "txn <<< \\n\\nfoo\\n\\n\\n",
    "txn <<< \\n\\nfoo bar\\n\\n\\n",
    "txn x <<< \\n\\n\\n\\n",
    "compaction",
    "compaction x",
    "compaction 99999",
    "compaction 3",
    "compaction 3",
    "compaction 4 --physical",
    "compact 5",
    "member nosuch",
    "member list",
    "member list -w json",
    "member list -w fields",
    "member list --hex -w json",
    "member add",
    "member add x",
    "member add x y --peer-urls=http://127.0.0.1:1",
    "member add x --peer-urls=nope",
    "member remove",
    "member remove x",
    "member remove 1",
    "member update zz --peer-urls=http://127.0.0.1:1",
    "member update 1",
    "member promote",
    "member promote 1",
    "endpoint health -w protobuf",
    "endpoint hashkv -w protobuf",
    "endpoint hashkv --rev=99",
    "endpoint nosuch",
    "alarm list",
    "alarm list x",
    "alarm list -w json",
    "alarm disarm -w fields",
    "alarm nosuch",
    "move-leader",
    "move-leader x",
    "move-leader 1",
    "downgrade validate",
    "downgrade validate x",
    "downgrade validate 3.6",
    "downgrade validate 3.3",
    "downgrade cancel",
    "lease grant",
    "lease grant x",
    "lease grant 99999999999",
    "lease revoke",
    "lease revoke zz",
    "lease revoke 77",
    "lease timetolive zz",
    "lease timetolive 77",
    "lease timetolive 77 -w json",
    "lease list -w json",
    "lease keep-alive zz",
    "lease keep-alive --once 77",
    "lock",
    "lock a true",
    "lock a false",
    "elect",
    "elect a",
    "elect a b -l",
    "snapshot save",
    "snapshot save /nope/x",
    "snapshot nosuch",
    "watch --rev=x a",
    "version",
    "nosuch",
    "--nosuch",
    "completion",
    "make-mirror",
    "make-mirror a b",
    "make-mirror --nosuch",
    "check perf --load=nope",
    "check datascale --load=nope",
    "check nosuch",
    "--discovery-srv=x.invalid get a",
    "--cacert=/nope get a",
    "--cert=/nope get a",
    "--cert= get a",
    "--endpoints= get a",
    "--endpoints=127.0.0.1:1 --command-timeout=1s --dial-timeout=1s get a",
    "user nosuch",
    "user add",
    "user add :x",
    "user add root:secret",
    "user add root:secret",
    "user add plain --no-password",
    "user add fl --new-user-password=pw -w json",
    "user list",
    "user list x",
    "user list -w json",
    "user list -w fields",
    "user get root",
    "user get nosuch",
    "user get root -w json",
    "role add root",
    "role add r1",
    "role add r1",
    "role add r2 -w fields",
    "role list",
    "role list -w fields",
    "role list -w table",
    "role grant-permission r1 readwrite foo",
    "role grant-permission r1 READ bar baz",
    "role grant-permission r1 write pre --prefix",
    "role grant-permission r1 write from --from-key",
    "role grant-permission r1 read '' --prefix",
    "role grant-permission r1 read x y --prefix",
    "role grant-permission r1 read x --prefix --from-key",
    "role grant-permission r1 nosuch x",
    "role grant-permission r1 read",
    "role get r1",
    "role get r1 -w json",
    "role get r1 -w fields",
    "role get root",
    "role get nosuch",
    "user grant-role root root",
    "user grant-role root nosuch",
    "user grant-role root r1 -w json",
    "user get root --detail",
    "user revoke-role root",
    "user revoke-role root r1",
    "role revoke-permission r1 foo",
    "role revoke-permission r1 bar baz",
    "role revoke-permission r1 pre --prefix",
    "role revoke-permission r1 from --from-key",
    "role revoke-permission r1 nosuch",
    "role delete r2",
    "role delete r2",
    "user passwd plain --interactive=false <<< newpw\\n",
    "user passwd fl <<< a\\nb\\n",
    "auth status",
    "auth status -w json",
    "auth status x",
    "auth nosuch",
    "auth enable",
    "get bin",
    "--user root:secret get bin",
    "--user root:wrong get bin",
    "--user root --password secret get bin",
    "--user root get bin <<< secret\\n",
    "--auth-jwt-token abc get bin",
    "--user root:secret user list",
    "--user root:secret auth disable",
    "auth disable",
    "user delete fl",
    "user delete nosuch",
];

/// We run both our etcdctl and etcd's against real etcd servers, because those support every command.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcdctl_prints_the_same_as_etcds() {
    let harness = Harness::find();
    let said = std::thread::scope(|scope| {
        [ETCD, MAINSTAY]
            .map(|which| {
                scope.spawn({
                    let harness = &harness;
                    move || ctl(harness, which)
                })
            })
            .map(|looked| looked.join().expect("the client ran"))
    });
    check_outputs("ctl", CTL, &said[0], &said[1]);
}

/// Only the field names are compared, because the values change from call to call.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_status_of_an_endpoint_has_the_same_fields_as_etcds() {
    let harness = Harness::find();
    let member = Member::new("status-fields");
    let server = member.start(&harness, ETCD, &[]);
    let fields = |which| -> Vec<String> {
        let text = run(
            &harness,
            which,
            "etcdctl",
            "endpoint status -w fields",
            |command| {
                command.env("ETCDCTL_ENDPOINTS", member.endpoint());
            },
        );
        let names = text.lines().filter_map(|line| line.split_once(" : "));
        names.map(|(name, _)| name.to_owned()).collect()
    };
    let expected = fields(ETCD);
    assert!(expected.len() > 10, "{expected:?}");
    assert_eq!(fields(MAINSTAY), expected);
    server.stop(Stop::Term);
}

fn ctl(harness: &Harness, which: Program) -> Vec<String> {
    let member = Member::new(&format!("etcdctl-{which:?}").replace(['(', ')', '"', '.'], ""));
    let server = member.start(harness, ETCD, &[]);
    let list = harness.ask_one(&member.endpoint(), "etcdserverpb.Cluster/MemberList", "");
    let id = |value: &serde_json::Value| -> u64 {
        value.as_str().and_then(|text| text.parse().ok()).expect("an ID")
    };
    let ids = [
        (id(&list["header"]["clusterId"]), "CLUSTER"),
        (id(&list["members"][0]["ID"]), "MEMBER"),
    ];
    let (endpoint, peer) = (member.endpoint(), member.peer());
    let said = CTL
        .iter()
        .map(|line| {
            let mut text = run(harness, which, "etcdctl", line, |command| {
                if !line.contains("--endpoints") {
                    command.env("ETCDCTL_ENDPOINTS", &endpoint);
                }
            });
            for (id, name) in ids {
                text = text
                    .replace(&format!("{id:x}"), name)
                    .replace(&id.to_string(), name);
            }
            // Without a route to the name server, as in `verify`, each client describes that in its library's words.
            if text.contains("etwork is unreachable") {
                text.truncate(text.find(":53: ").expect("a failed lookup"));
            }
            text.replace(&endpoint, "CLIENT").replace(&peer, "PEER")
        })
        .collect();
    server.stop(Stop::Term);
    said
}

const UTL: &[&str] = &[
    "snapshot status saved",
    "snapshot status saved --timeout=1s",
    "snapshot status saved --timeout=x",
    "snapshot status saved -w json",
    "snapshot status saved -w fields",
    "snapshot status saved -w protobuf",
    "snapshot status saved -w nope",
    "snapshot status nope",
    "snapshot status",
    "snapshot nosuch",
    "snapshot restore",
    "snapshot restore nope --data-dir=r1",
    "snapshot restore saved --data-dir=r2",
    "snapshot restore saved --data-dir=r2",
    "snapshot restore saved --data-dir=r3 --bump-revision=10",
    "snapshot restore saved --data-dir=r3 --bump-revision=10 --mark-compacted",
    "snapshot restore saved --data-dir=r4 --name=x",
    "hashkv",
    "hashkv nope",
    "hashkv r2/member/snap/db",
    "hashkv r2/member/snap/db -w json",
    "hashkv r2/member/snap/db --rev=99",
    "hashkv r2/member/snap/db x",
    "defrag",
    "defrag --data-dir=nope",
    "defrag --data-dir=r2",
    "migrate",
    "migrate --data-dir=r2",
    "migrate --data-dir=r2 --target-version=3",
    "migrate --data-dir=r2 --target-version=x.y",
    "migrate --data-dir=r2 --target-version=3.4",
    "migrate --data-dir=nope --target-version=3.6",
    "migrate --data-dir=r2 --target-version=3.7",
    "migrate --data-dir=r2 --target-version=3.6",
    "snapshot status r2/member/snap/db",
    "migrate --data-dir=r2 --target-version=3.5",
    "snapshot status r2/member/snap/db",
    "migrate --data-dir=r2 --target-version=3.9",
    "migrate --data-dir=r2 --target-version=4.0",
    "migrate --data-dir=r2 --target-version=3.9 --force",
    "snapshot status r2/member/snap/db",
    "migrate --data-dir=served --target-version=3.5",
    "migrate --data-dir=served --target-version=3.5 --force",
    "snapshot status served/member/snap/db",
    "version",
    "nosuch",
    "--nosuch",
];

/// Both tools work on copies of the same files.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcdutl_prints_the_same_as_etcds() {
    let harness = Harness::find();
    let member = Member::new("etcdutl");
    let server = member.start(&harness, ETCD, &[]);
    for n in 0..5 {
        member.ctl(&harness, &["put", &format!("key{n}"), "value", "--prev-kv"]);
    }
    let saved = member.dir.join("saved");
    member.ctl(&harness, &["snapshot", "save", &saved.to_string_lossy()]);
    server.stop(Stop::Term);
    let said = [ETCD, MAINSTAY].map(|which| {
        let dir = member.dir.join(if which == ETCD { "theirs" } else { "ours" });
        std::fs::create_dir_all(&dir).expect("a folder");
        copy(&saved, &dir.join("saved"));
        copy(&member.data(), &dir.join("served"));
        let look = |line: &&str| {
            run(&harness, which, "etcdutl", line, |command| {
                command.current_dir(&dir);
            })
        };
        UTL.iter().map(look).collect::<Vec<_>>()
    });
    check_outputs("utl", UTL, &said[0], &said[1]);
}

/// etcdutl waits as long as `--timeout` permits.
#[test]
fn etcdutl_waits_for_a_locked_data_file() {
    let harness = Harness::find();
    let member = Member::new("etcdutl-waits");
    let server = member.start(&harness, MAINSTAY, &[]);
    let data = member.data().display().to_string();
    let defrag = |timeout: &str| {
        let line = format!("defrag --data-dir={data} --timeout={timeout}");
        run(&harness, MAINSTAY, "etcdutl", &line, |_| {})
    };
    let refused = defrag("200ms");
    assert!(
        refused.starts_with("Some(1)") && refused.contains("another process holds the lock"),
        "{refused}"
    );
    let waited = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| defrag("1m"));
        server.stop(Stop::Term);
        waiting.join().expect("the tool ends")
    });
    assert!(waited.starts_with("Some(0)"), "{waited}");
}

/// Kills the mirror at the end of the test, even if the test fails.
struct Mirror(Child);

impl Drop for Mirror {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The mirror copies existing keys and new changes to another prefix. It continues after a restart of the source.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn make_mirror_copies_every_change() {
    let harness = Harness::find();
    let (source, destination) = (Member::new("mirror-source"), Member::new("mirror-destination"));
    let server = source.start(&harness, MAINSTAY, &[]);
    let there = destination.start(&harness, ETCD, &[]);
    source.ctl(&harness, &["put", "a/1", "one"]);
    source.ctl(&harness, &["put", "b/1", "not mirrored"]);
    let endpoint = format!("--endpoints={}", source.endpoint());
    let mirror = tool(&harness, MAINSTAY, "etcdctl")
        .args([&endpoint, "make-mirror", &destination.endpoint()])
        .args(["--prefix=a/", "--dest-prefix=copy/", "--max-txn-ops=2"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("it runs");
    let mirror = Mirror(mirror);
    let holds = |wanted: &str| {
        eventually("the mirror is complete", || {
            let all = destination.ctl(&harness, &["get", "", "--prefix"]);
            (all == wanted).then_some(())
        });
    };
    holds("copy/1\none\n");
    source.ctl(&harness, &["put", "a/2", "two"]);
    source.ctl(&harness, &["del", "a/1"]);
    holds("copy/2\ntwo\n");
    server.stop(Stop::Kill);
    let server = source.start(&harness, MAINSTAY, &[]);
    for n in 3..8 {
        source.ctl(&harness, &["put", &format!("a/{n}"), "x"]);
    }
    source.ctl(&harness, &["del", "a/", "--prefix"]);
    source.ctl(&harness, &["put", "a/9", "last"]);
    holds("copy/9\nlast\n");
    drop(mirror);
    server.stop(Stop::Term);
    there.stop(Stop::Term);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_development_cluster_leaves_nothing_behind() {
    let harness = Harness::find();
    let mut cluster = Command::new(&harness.mainstay)
        .args(["dev", "--members=2"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the cluster starts");
    let output = BufReader::new(cluster.stdout.take().expect("a pipe"));
    let mut logs = None;
    for line in output.lines().map(|line| line.expect("text")) {
        logs = logs.or(line
            .trim()
            .strip_prefix("logs")
            .map(|path| path.trim().to_owned()));
        if line.contains("Ctrl-C") {
            break;
        }
    }
    let dir = logs.expect("the output names the logs").replace("/*.log", "");
    assert!(Path::new(&dir).join("m2.log").exists(), "{dir}");
    let ctl = |args: &[&str]| conformance::run(&harness.etcd_program("3.7", "etcdctl"), args);
    let written = ctl(&["--endpoints=localhost:2379", "put", "a", "1"]);
    assert!(written.0, "{written:?}");
    let read = ctl(&["--endpoints=localhost:22379", "get", "a"]);
    assert_eq!(read, (true, "a\n1\n".to_owned()));
    eventually("the first backup", || {
        let (_, backups) = conformance::run(&harness.mainstay, &["backup", "list"]);
        backups.contains("verified").then_some(())
    });
    conformance::signal(&cluster, "TERM");
    assert!(cluster.wait().expect("the cluster ends").success());
    assert!(!Path::new(&dir).exists(), "{dir} was not deleted");
}

#[test]
fn each_interactive_watch_runs_its_own_command() {
    let harness = Harness::find();
    let member = Member::new("tools-interactive");
    let _server = member.start(&harness, MAINSTAY, &[]);
    for key in ["a", "b"] {
        member.ctl(&harness, &["put", key, "value"]);
    }
    let output = member.dir.join("output");
    let mut watch = tool(&harness, MAINSTAY, "etcdctl")
        .args(["--endpoints", &member.endpoint(), "watch", "-i"])
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .stdout(std::fs::File::create(&output).expect("a file"))
        .spawn()
        .expect("it runs");
    let mut input = watch.stdin.take().expect("a pipe");
    let lines = "watch a --rev=1 -- echo first\nwatch b --rev=1 -- echo second\n";
    input.write_all(lines.as_bytes()).expect("it reads");
    eventually("both commands have run", || {
        let text = std::fs::read_to_string(&output).ok()?;
        (text.contains("a\nvalue\nfirst") && text.contains("b\nvalue\nsecond")).then_some(())
    });
    drop(input);
    watch.wait().expect("it ends");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn scripts_for_etcdctl_3_5_work() {
    let harness = Harness::find();
    let member = Member::new("tools-3-5");
    let server = member.start(&harness, Program::Mainstay("3.5"), &[]);
    let ctl = |which, line: &str| {
        let mut command = tool(&harness, which, "etcdctl");
        command
            .env("ETCDCTL_ENDPOINTS", member.endpoint())
            .current_dir(&member.dir);
        let output = command.args(line.split(' ')).output().expect("it runs");
        assert!(output.status.success(), "{line}: {output:?}");
        output.stdout
    };
    eventually("both print the same status", || {
        (ctl(MAINSTAY, "endpoint status") == ctl(Program::Etcd("3.5"), "endpoint status")).then_some(())
    });
    ctl(MAINSTAY, "snapshot save saved.db");
    server.stop(Stop::Term);
    for (which, dir) in [(Program::Etcd("3.5"), "theirs"), (MAINSTAY, "ours")] {
        assert!(!ctl(which, "snapshot status saved.db --endpoints=x:1").is_empty());
        ctl(which, &format!("snapshot restore saved.db --data-dir={dir}"));
        ctl(which, &format!("defrag --data-dir={dir}"));
    }
}
