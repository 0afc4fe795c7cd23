//! Tests the commands for daily work that the binary has under its own name. `undo` has a module of its own.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Server, Stop, eventually, signal};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::{Value, json};

use crate::backup::{ONCE, OURS, json};

/// A user's shell, with a working directory and contexts of its own.
#[derive(Clone)]
pub(crate) struct Shell {
    program: PathBuf,
    pub(crate) dir: PathBuf,
    /// The value of `ETCDCTL_ENDPOINTS`.
    pub(crate) endpoints: String,
}

impl Shell {
    pub(crate) fn new(harness: &Harness, member: &Member) -> Shell {
        Shell {
            program: harness.mainstay.clone(),
            dir: member.dir.clone(),
            endpoints: member.endpoint(),
        }
    }

    /// The command `mainstay LINE`. Spaces separate the arguments, `''` is an empty one, and `␣` is a space in one.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(
            line.split(' ')
                .map(|word| word.replace("''", "").replace('␣', " ")),
        );
        command
            .current_dir(&self.dir)
            .env("XDG_CONFIG_HOME", &self.dir)
            .env("ETCDCTL_ENDPOINTS", &self.endpoints);
        command
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .stdin(Stdio::null());
        command
    }

    /// Runs a command, and returns its exit code, standard output and standard error.
    pub(crate) fn attempt(&self, line: &str) -> (Option<i32>, String, String) {
        let output = self.command(line).output().expect("it runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        let (code, out, errors) = self.attempt(line);
        assert_eq!(code, Some(0), "{line}: {out}{errors}");
        out
    }

    /// Runs a command, which must exit with `code` and print each of `texts` to one of its streams.
    #[track_caller]
    pub(crate) fn expect(&self, line: &str, code: i32, texts: &[&str]) {
        let (found, out, errors) = self.attempt(line);
        let all = out + &errors;
        assert_eq!(found, Some(code), "{line}: {all}");
        assert_eq!(
            texts.iter().find(|text| !all.contains(**text)),
            None,
            "{line}: {all}"
        );
    }

    /// Writes pairs such as `a=1 b=2`, and returns the last revision.
    pub(crate) fn put(&self, pairs: &str) -> i64 {
        let revisions = pairs.split(' ').map(|pair| {
            let response = json(&self.ok(&format!("put {} -w json", pair.replacen('=', " ", 1))));
            response["header"]["revision"].as_i64().expect("a revision")
        });
        revisions.max().expect("a pair")
    }

    /// All keys under a prefix, in the form that [`Shell::put`] takes.
    pub(crate) fn pairs(&self, prefix: &str) -> String {
        let text = self.ok(&format!("get {prefix} --prefix"));
        let lines: Vec<&str> = text.lines().collect();
        lines
            .chunks(2)
            .map(|pair| pair.join("="))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Imports the keys `PREFIX0000` and so on.
    pub(crate) fn fill(&self, prefix: &str, count: usize) {
        let keys = (0..count).map(|number| json!({"key": format!("{prefix}{number:04}"), "value": "x"}));
        self.write("many.json", json!({"keys": keys.collect::<Vec<_>>()}).to_string());
        self.ok("import many.json --yes");
    }

    pub(crate) fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.join(file), content).expect("a file");
    }

    /// Starts a command in a terminal of 80 columns.
    pub(crate) fn in_terminal(&self, line: &str) -> Terminal {
        Terminal::start(self.command(line))
    }
}

pub(crate) struct Terminal {
    child: Child,
    keyboard: File,
    screen: Vec<u8>,
}

impl Terminal {
    fn start(mut command: Command) -> Terminal {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = openpt(flags).expect("a terminal");
        grantpt(&keyboard)
            .and_then(|()| unlockpt(&keyboard))
            .expect("access to it");
        let size = Winsize {
            ws_row: 24,
            ws_col: 80,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        tcsetwinsize(&keyboard, size).expect("a size");
        let side = || ioctl_tiocgptpeer(&keyboard, flags).expect("the other side");
        Terminal {
            child: command
                .stdin(side())
                .stdout(side())
                .stderr(side())
                .spawn()
                .expect("it runs"),
            keyboard: keyboard.into(),
            screen: Vec::new(),
        }
    }

    /// Reads more output. Returns false once the command has exited.
    fn read(&mut self) -> bool {
        let mut buffer = [0; 4096];
        let length = self.keyboard.read(&mut buffer).unwrap_or(0);
        self.screen.extend(&buffer[..length]);
        length > 0
    }

    /// Waits until the command asks a question.
    #[track_caller]
    pub(crate) fn asks(mut self) -> Terminal {
        while !self.screen.ends_with(b"[y/N] ") {
            assert!(
                self.read(),
                "no question: {}",
                String::from_utf8_lossy(&self.screen)
            );
        }
        self
    }

    /// Types a line, waits for the command's exit code, and returns all that it has printed.
    #[track_caller]
    pub(crate) fn finish(mut self, answer: &str, code: i32) -> String {
        // This fails if the command has already exited.
        let _ = writeln!(self.keyboard, "{answer}");
        while self.read() {}
        let screen = String::from_utf8_lossy(&self.screen).into_owned();
        assert_eq!(
            self.child.wait().expect("a status").code(),
            Some(code),
            "{screen}"
        );
        screen
    }
}

/// Starts a cluster of one member.
pub(crate) fn alone(name: &str, flags: &[&str]) -> (Shell, Server, Member) {
    let (harness, member) = (Harness::find(), Member::new(name));
    (
        Shell::new(&harness, &member),
        member.start(&harness, OURS, flags),
        member,
    )
}

#[test]
fn hostile_text_is_escaped_for_people_and_exact_for_scripts() {
    const HOSTILE: &str = "\x1b[35m\u{9b}2J\u{202e}\r.";
    const ESCAPED: &str = r"\u001b[35m\u009b2J\u202e\r.";
    let peer = "http://127.0.0.1:1";
    let flags = [
        format!("--name=m{HOSTILE}"),
        format!("--initial-cluster=m{HOSTILE}={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ];
    let (shell, _server, _member) = alone("hostile", &flags.each_ref().map(String::as_str));
    shell.put(&format!("k{HOSTILE}=v{HOSTILE}"));
    shell.ok(&format!("user add u{HOSTILE} --no-password"));
    for (line, code) in [
        ("get k --prefix", 0),
        ("user list", 0),
        ("member list -w table", 0),
        (&format!("import {HOSTILE}"), 1),
    ] {
        let screen = shell.in_terminal(line).finish("", code);
        assert!(
            screen.contains(ESCAPED) && !screen.contains("\x1b[35m"),
            "{screen:?}"
        );
    }
    assert!(
        shell
            .in_terminal("get k --prefix")
            .finish("", 0)
            .contains("\x1b[34mk")
    );
    assert_eq!(shell.ok("get k --prefix"), format!("k{HOSTILE}\nv{HOSTILE}\n"));
    assert_eq!(shell.ok("user list"), format!("u{HOSTILE}\n"));
    assert!(!shell.ok("alarm list -w protobuf").contains("\\u00"));
    shell.put("reversed=\u{202e}");
    let screen = shell.in_terminal("export reversed /dev/stdout").finish("", 0);
    assert!(
        screen.contains(r"\u202e") && !screen.contains('\u{202e}'),
        "{screen:?}"
    );
    assert!(
        shell
            .in_terminal("snapshot save /dev/stdout")
            .finish("", 5)
            .contains("is a terminal")
    );
    for line in ["status", "status -w json", "doctor", "ls", "ls -w json", "tree"] {
        let (_, out, errors) = shell.attempt(line);
        assert!(
            !(out + &errors).contains(['\x1b', '\u{9b}', '\u{202e}', '\r']),
            "{line}"
        );
    }

    let claim = json!({"metadata": {}, "spec": {"volumeName": format!("{HOSTILE}\nforged")}});
    shell.put(&format!(
        "/registry/namespaces/shop={{\"metadata\":{{}}}} /registry/persistentvolumeclaims/shop/c={claim}"
    ));
    shell.ok("del /registry/ --prefix --yes");
    let line = "undo --namespace=shop --dry-run";
    shell.expect(line, 0, &[&format!(r"The volume {ESCAPED}\nforged of")]);
    let warning = json(&shell.ok(&format!("{line} -w json")))["warnings"][0].take();
    assert!(warning.as_str().expect("a warning").contains(HOSTILE));
}

#[test]
fn status_tells_a_degraded_cluster_from_an_outage_in_80_columns() {
    const STATUS: &str = "status --command-timeout=20s";
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "status", 3);
    let target = format!(
        "--backup-target=file://{}",
        cluster.members[0].dir.join("backups").display()
    );
    cluster
        .flags
        .extend([&target, ONCE, "--quota-backend-bytes=8GiB"].map(str::to_owned));
    cluster.start_all();
    cluster.make_leader(0);
    let shell = Shell::new(&harness, &cluster.members[0]);
    let text = eventually("a backup is shown", || {
        Some(shell.attempt(STATUS).1).filter(|text| text.contains(", verified"))
    });
    assert!(
        text.starts_with("Health   Healthy\n") && text.contains(" of 8 GiB (0%)"),
        "{text}"
    );
    assert!(
        text.lines().all(|line| line.chars().count() <= 80) && !text.contains('\x1b'),
        "{text}"
    );
    assert!(
        shell
            .in_terminal(STATUS)
            .finish("", 0)
            .contains("\x1b[32mHealthy")
    );
    let members = |code| {
        let (found, out, _) = shell.attempt(&format!("{STATUS} -w json"));
        let status = json(&out);
        let roles = status["members"]
            .as_array()?
            .iter()
            .map(|member| member["role"].as_str().unwrap_or("none"));
        let mut roles: Vec<_> = roles.collect();
        roles.sort_unstable();
        (found == Some(code)).then(|| {
            format!(
                "{}: {}",
                status["health"].as_str().unwrap_or_default(),
                roles.join(" ")
            )
        })
    };
    assert_eq!(members(0).as_deref(), Some("healthy: follower follower leader"));

    cluster.stop(2, Stop::Kill);
    assert_eq!(
        eventually("the loss is noticed", || members(7)),
        "degraded: follower leader none"
    );
    shell.expect(STATUS, 7, &["doesn't respond", "  down ", "mainstay doctor"]);
    cluster.stop(1, Stop::Kill);
    assert_eq!(
        eventually("the outage is noticed", || members(1)),
        "unavailable: none none voter"
    );
    shell.expect(STATUS, 1, &["Only 1 of 3 voters is up", "Leader   none"]);
    cluster.stop(0, Stop::Kill);
    shell.expect("status", 1, &["no member responds"]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn status_shows_the_members_of_a_mixed_cluster() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "status-mixed", &[Program::Etcd("3.7"), OURS], &[]);
    let texts = [
        "Healthy",
        "  etcd 3.7.",
        "  Mainstay ",
        "of 2 GiB",
        "not configured",
    ];
    Shell::new(&harness, &cluster.members[0]).expect("status --command-timeout=20s", 0, &texts);
}

#[test]
fn a_flag_beats_a_chosen_context_which_beats_the_environment_which_beats_the_current_context() {
    let ((one, _first, _a), (two, _second, _b)) = (alone("context-one", &[]), alone("context-two", &[]));
    one.put("name=one");
    two.put("name=two");
    let with_variable = |endpoints: &str| Shell {
        endpoints: endpoints.to_owned(),
        ..one.clone()
    };
    let (bare, name) = (with_variable(""), |shell: &Shell, flags: &str| {
        shell.pairs(format!("name {flags}").trim())
    });
    bare.ok(&format!("context set one --endpoints={}", one.endpoints));
    bare.ok(&format!("context set two --endpoints={}", two.endpoints));
    bare.ok("context use two");
    assert_eq!(name(&bare, ""), "name=two");
    assert_eq!(name(&one, ""), "name=one");
    assert_eq!(name(&one, "--context=two"), "name=two");
    assert_eq!(name(&bare, &format!("--endpoints={}", one.endpoints)), "name=one");
    assert_eq!(
        name(
            &with_variable(&two.endpoints),
            &format!("--context=two --endpoints={}", one.endpoints)
        ),
        "name=one"
    );
    assert_eq!(bare.ok("--context one get name"), "name\none\n");
    assert_eq!(bare.ok("ctl get name"), "name\ntwo\n");
    // A chosen context also hides the credentials that the environment has for another cluster.
    let hidden = one
        .command("get name --context=two")
        .env("ETCDCTL_CERT", "missing.crt")
        .output();
    assert_eq!(hidden.expect("it runs").stdout, b"name\ntwo\n");
    assert_eq!(json(&bare.ok("context list -w json"))["current"], "two");
    let nested = format!("lock job --context=two -- {} get name", one.program.display());
    assert_eq!(one.ok(&nested), "name\ntwo\n");
    // The current context's user, for whom the command would ask for a password, isn't used for another endpoint.
    bare.ok("context set two --user=root");
    assert!(bare.attempt("get name").1.starts_with("Password: "));
    assert_eq!(name(&bare, &format!("--endpoints={}", one.endpoints)), "name=one");

    let etcdctl = Shell {
        program: one.dir.join("etcdctl"),
        ..one.clone()
    };
    std::os::unix::fs::symlink(&one.program, &etcdctl.program).expect("a link");
    etcdctl.expect("get name --context=two", 1, &["unexpected argument"]);
    etcdctl.expect("get name --endpoints=x", 1, &["conflicting environment variable"]);
    etcdctl.expect("put a b --ttl=5", 1, &["lease grant 60"]);

    bare.expect(
        "get name --context=tow",
        1,
        &["no context named \"tow\"", "one, two"],
    );
    bare.expect(
        "context set one --user=root:hunter2",
        128,
        &["doesn't store passwords"],
    );
    bare.expect(
        "context set one --cacert=missing.crt",
        1,
        &["--cacert: missing.crt"],
    );
    bare.expect("context set three --user=root", 128, &["needs --endpoints"]);
    bare.ok("context delete two");
    assert_eq!(
        json(&bare.ok("context list -w json")),
        json!({"current": null, "contexts": {"one": {"endpoints": one.endpoints}}})
    );
    bare.write("mainstay/contexts.json", "{");
    bare.expect("get name", 1, &["contexts.json", "correct this file"]);
}

#[test]
fn a_context_remembers_certificates_from_any_directory() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "context-tls", 1);
    cluster.enable_tls(&[]);
    cluster.start_all();
    let mut shell = Shell::new(&harness, &cluster.members[0]);
    shell.endpoints.clear();
    let flags = cluster
        .client_flags
        .join(" ")
        .replace(&format!("{}/", shell.dir.display()), "");
    shell.ok(&format!(
        "context set secure --endpoints={} {flags}",
        cluster.endpoint(0)
    ));
    let output = shell
        .command("put a b --context=secure")
        .current_dir("/")
        .output()
        .expect("it runs");
    assert_eq!(output.stdout, b"OK\n", "{output:?}");
}

#[test]
fn keys_are_listed_as_a_table_a_tree_and_readable_json() {
    let (shell, _server, _member) = alone("list", &[]);
    shell.expect("ls", 0, &["There are no keys"]);
    shell.put(
        r#"app/db={"pool":3,"password":"hunter2"} app/flags/dark=on app/flags/new=off app/zone=eu apple=red"#,
    );
    shell.fill("app/many/", 450);
    assert_eq!(
        shell.ok("ls app/"),
        "KEY         SIZE      REVISION  VALUE\n\
         app/db      31 B      2         {\"pool\":3,\"password\":\"‹masked, 7 bytes›\"}\n\
         app/flags/  2 keys\n\
         app/many/   450 keys\n\
         app/zone    2 B       5         eu\n"
    );
    assert_eq!(shell.ok("ls app/flags"), shell.ok("ls app/flags/"));
    assert_eq!(shell.ok("ls -r").lines().count(), 456);
    shell.expect("ls -r --limit=2", 0, &["app/flags/dark", "leaves out 453 keys"]);
    assert_eq!(
        shell.ok("tree --depth=2"),
        ". (455 keys)\n├── app/ (454 keys)\n│   ├── db\n│   ├── flags/ (2 keys)\n│   ├── many/ (450 keys)\n│   └── zone\n└── apple\n"
    );
    assert_eq!(
        shell.ok("tree app/flags"),
        "app/flags/ (2 keys)\n├── dark\n└── new\n"
    );
    let listed = json(&shell.ok("ls -w json"));
    assert_eq!(listed["entries"][0], json!({"folder": "app/", "keys": 454}));
    assert_eq!(listed["entries"][1]["value"], "red");

    shell.ok("put brief \x01\x02 --ttl=90m");
    let kv = json(&shell.ok("get brief -w json"))["kvs"][0].take();
    assert_eq!(
        (&kv["key"], &kv["value_base64"], &kv["value"]),
        (&json!("brief"), &json!("AQI="), &Value::Null)
    );
    let lease = kv["lease"].as_str().expect("a hexadecimal ID");
    shell.expect(&format!("lease timetolive {lease}"), 0, &["TTL(5400s)"]);
    assert_eq!(
        json(&shell.ok("ctl get apple -w json"))["kvs"][0]["value"],
        "cmVk"
    );
}

#[test]
fn mistakes_get_a_suggestion_or_an_example() {
    let member = Member::new("mistakes");
    let shell = Shell::new(&Harness::find(), &member);
    for (line, code, expected) in [
        ("gte a", 1, "did you mean 'mainstay get'?"),
        ("stauts", 1, "did you mean 'mainstay status'?"),
        ("undelete a", 1, "use 'mainstay undo'"),
        ("utl bbolt check db", 1, "'mainstay utl snapshot status FILE'"),
        ("restore", 1, "use 'mainstay recover'"),
        ("restore", 1, "use 'mainstay undo'"),
        ("ls a --prefix", 1, "leave out '--prefix'"),
        ("undo a --dryrun", 1, "'--dry-run'"),
        ("put a b --ttl=soon", 1, "write --ttl=30s"),
        ("put a b --ttl=0", 128, "write --ttl=30s"),
        ("put a b --ttl=5 --lease=7", 128, "can't be combined"),
        ("put a b --lease=10m", 128, "write --lease=694d"),
        ("get a --rev=x", 1, "write --rev=42"),
        ("get a --limit", 1, "write --limit=100"),
        ("get a --order=up", 128, "write --order=DESCEND"),
        ("get a -w xml", 128, "write --write-out=json"),
        ("get a --command-timeout=5", 1, "write --command-timeout=30s"),
        ("undo a --at=yesterday", 128, "write --at=\"10m ago\""),
        ("export a --format=xml", 128, "write --format=yaml"),
        ("tree --depth=-1", 128, "write --depth=2"),
        ("undo", 128, "mainstay undo app/"),
        ("undo --help", 0, "--at <TIME>"),
        ("-name status --version", 0, "Mainstay Version"),
        ("--help", 0, "Work with keys:"),
    ] {
        shell.expect(line, code, &[expected]);
    }
}

#[test]
fn deleting_everything_needs_a_confirmation() {
    let (shell, _server, _member) = alone("delete-all", &[]);
    shell.put("/a/1=x /a/2=x /b/1=x /b/2=x");
    shell.expect("del '' --prefix", 1, &["deletes everything", "(4 keys)", "--yes"]);
    for line in ["del '' --from-key", "del / --prefix", "ctl del '' --prefix"] {
        shell.in_terminal(line).asks().finish("", 1);
    }
    shell.in_terminal("del /a/ --prefix").finish("", 0);
    assert_eq!(shell.pairs("''"), "/b/1=x /b/2=x");
    shell.in_terminal("del '' --prefix").asks().finish("y", 0);
    assert_eq!(shell.pairs("''"), "");
    for line in ["del '' --prefix --yes", "ctl del '' --prefix", "del a --prefix"] {
        shell.put("a1=x a2=x");
        assert_eq!(shell.ok(line), "2\n");
    }
}

#[test]
fn an_export_can_be_imported_again_and_a_malformed_file_changes_nothing() {
    // These limits are far below the size of the transactions that an import tries first.
    let (shell, _server, _member) = alone("import", &["--max-txn-ops=8", "--max-request-bytes=4096"]);
    shell.write("binary", Vec::from_iter(0..=255));
    let binary = File::open(shell.dir.join("binary")).expect("a file");
    assert!(
        shell
            .command("put app/logo")
            .stdin(binary)
            .output()
            .expect("it runs")
            .status
            .success()
    );
    shell.put("app/\x01=odd app/text=two\nlines app/zip=01067 other=stays");
    shell.fill("app/many/", 520);
    let original = shell.ok("get app/ --prefix --hex");
    shell.ok("put app/session x --ttl=1h");
    for file in ["app.json", "app.yaml"] {
        shell.expect(
            &format!("export app/ --prefix {file}"),
            0,
            &["Exported 524 keys", "Left out 1 key with a lease"],
        );
    }
    for file in ["app.json", "app.yaml"] {
        shell.ok("del app/ --prefix");
        shell.expect(&format!("import {file}"), 1, &["524 to create", "add --yes"]);
        shell.expect(&format!("import {file} --dry-run"), 0, &["app/many/0519"]);
        assert_eq!(shell.pairs("''"), "other=stays");
        shell.expect(&format!("import {file} --yes"), 0, &["Done: 524 created."]);
        assert_eq!(shell.ok("get app/ --prefix --hex"), original);
    }
    assert!(
        shell
            .ok("export app/t --prefix --format=yaml")
            .ends_with("value: |-\n      two\n      lines\n# End of export.\n")
    );

    shell.put("app/zip=10115 app/extra=x");
    let whole = fs::read_to_string(shell.dir.join("app.json")).expect("the export");
    shell.write("cut.json", &whole[..whole.len() - 10]);
    shell.write(
        "typo.json",
        whole.replace("\"app/zip\", \"value\"", "\"app/zip\", \"vaule\""),
    );
    shell.put("app/many/0000=newer");
    let before = shell.ok("get '' --prefix -w json");
    for file in ["cut.json", "typo.json", "binary"] {
        shell.expect(
            &format!("import {file} --yes --prune"),
            3,
            &[file, "nothing was changed"],
        );
    }
    assert_eq!(shell.ok("get '' --prefix -w json"), before);
    shell.expect(
        "import app.yaml --prune --yes",
        0,
        &["10115", "2 overwritten, 1 deleted, 522 unchanged"],
    );
    assert_eq!(shell.ok("get app/ --prefix --hex"), original);
    shell.ok("import app.json --to=copy/ --yes");
    assert_eq!(
        [shell.pairs("copy/z"), shell.pairs("other")],
        ["copy/zip=01067", "other=stays"]
    );
}

/// A `mainstay lock` or `elect` whose command is a shell that has started another process, which has left its parent.
struct Holder {
    supervisor: Child,
    token: i64,
    key: String,
    /// The process IDs of the command and its child.
    processes: [String; 2],
}

impl Holder {
    /// Starts `mainstay LINE -- COMMAND` without waiting. The command first runs `prelude`.
    fn start(shell: &Shell, line: &str, prelude: &str) -> Child {
        let script = format!(
            "{prelude} (setsid sleep 600 & echo $MAINSTAY_FENCING_TOKEN $ETCD_LOCK_KEY $$ $!); while :; do sleep 1; done"
        );
        let mut command = shell.command(&format!("{line} -- sh -c"));
        command
            .arg(script)
            .process_group(0)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("it runs")
    }

    fn once_running(mut supervisor: Child) -> Holder {
        let mut line = String::new();
        let mut output = std::io::BufReader::new(supervisor.stdout.take().expect("a pipe"));
        std::io::BufRead::read_line(&mut output, &mut line).expect("a line");
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let [token, key, shell, child] = words.try_into().expect("four words");
        Holder {
            supervisor,
            token: token.parse().expect("a number"),
            key,
            processes: [shell, child],
        }
    }

    /// Waits for the supervisor's exit code, and checks that nothing of the command is left.
    #[track_caller]
    fn ends_with(mut self, code: i32) {
        assert_eq!(self.supervisor.wait().expect("a status").code(), Some(code));
        eventually("the command has ended", || {
            (!self.processes.iter().any(|id| is_running(id))).then_some(())
        });
    }
}

fn is_running(id: &str) -> bool {
    fs::read_to_string(Path::new("/proc").join(id).join("stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn a_command_is_stopped_when_its_lock_or_leadership_is_lost() {
    let (shell, server, _member) = alone("supervise", &[]);
    for line in ["lock job --ttl=1m", "elect job --ttl=1m"] {
        let first = Holder::once_running(Holder::start(&shell, line, ""));
        let waiting = Holder::start(&shell, line, "");
        let kv = json(&shell.ok(&format!("get {} -w json", first.key)))["kvs"][0].take();
        assert_eq!(kv["create_revision"], first.token);
        shell.ok(&format!(
            "lease revoke {}",
            kv["lease"].as_str().expect("a lease")
        ));
        let token = first.token;
        first.ends_with(75);
        let second = Holder::once_running(waiting);
        assert!(second.token > token);
        shell.ok(&format!("del {}", second.key));
        second.ends_with(75);
    }
    // The member stops responding, and the command ignores SIGTERM.
    let stubborn = Holder::once_running(Holder::start(&shell, "lock job --ttl=5", "trap '' TERM;"));
    server.signal("STOP");
    stubborn.ends_with(75);
}

#[test]
fn a_supervisor_passes_on_signals_and_exit_codes_and_is_never_outlived() {
    let (shell, _server, _member) = alone("supervise-exit", &[]);
    shell.expect("lock job -- sh -c exit␣3", 3, &[]);
    shell.expect("elect job me -- sh -c kill␣-9␣$$", 137, &[]);
    shell.expect(
        "lock job -- no-such-program",
        127,
        &["can't run \"no-such-program\""],
    );
    shell.expect("elect job", 128, &["a proposal"]);
    // A process that the supervisor has inherited from a shell is none of its business.
    let script = "sleep 600 >&- 2>&- & echo $!; exec $0 lock job -- sh -c 'exit 255'";
    let mut sh = Command::new("sh");
    sh.args(["-c", script])
        .arg(&shell.program)
        .env("ETCDCTL_ENDPOINTS", &shell.endpoints);
    let bystander = String::from_utf8(sh.output().expect("it runs").stdout).expect("a process ID");
    assert!(is_running(bystander.trim()));
    conformance::run(Path::new("sh"), &["-c", &format!("kill {bystander}")]);
    let holder = Holder::once_running(Holder::start(&shell, "lock job --ttl=1h", "trap 'exit 9' TERM;"));
    signal(&holder.supervisor, "TERM");
    holder.ends_with(9);
    // With Ctrl-C, the command can die before the supervisor notices the signal.
    let holder = Holder::once_running(Holder::start(&shell, "lock job --ttl=1h", ""));
    conformance::run(Path::new("sh"), &["-c", &format!("kill {}", holder.processes[0])]);
    holder.ends_with(143);
    assert_eq!(shell.pairs("job"), "");
}

#[test]
fn no_signal_to_a_supervisor_or_its_group_leaves_a_descendant_running() {
    let (shell, _server, _member) = alone("supervise-signals", &[]);
    let mut holders = Vec::new();
    for name in ["STOP", "TSTP", "KILL", "HUP", "USR1", "40"] {
        for (verb, group) in [("lock", ""), ("elect", "-")] {
            let (ttl, prelude) = match name {
                "STOP" | "TSTP" => ("3s", "trap '' TERM;"),
                "HUP" => ("1h", "trap 'exit 0' HUP;"),
                _ => ("1h", "trap '' TERM;"),
            };
            let holder = Holder::once_running(Holder::start(
                &shell,
                &format!("{verb} {verb}{name} --ttl={ttl}"),
                prelude,
            ));
            let kill = format!("kill -{name} {group}{}", holder.supervisor.id());
            assert!(conformance::run(Path::new("sh"), &["-c", &kill]).0);
            holders.push((kill, holder));
        }
    }
    for (kill, mut holder) in holders {
        eventually(&format!("{kill} ends the command"), || {
            (!holder.processes.iter().any(|id| is_running(id))).then_some(())
        });
        signal(&holder.supervisor, "CONT");
        let code = holder.supervisor.wait().expect("a status").code();
        assert_eq!(code == Some(75), kill.contains("ST"), "{kill}: {code:?}");
    }
}

#[test]
fn killing_by_the_name_of_the_command_leaves_no_descendant_running() {
    let (shell, _server, _member) = alone("supervise-name", &[]);
    let mut holder = Holder::once_running(Holder::start(&shell, "lock job --ttl=1h", ": nightly;"));
    let status = fs::read_to_string(format!("/proc/{}/status", holder.processes[0])).expect("a status");
    let parent = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:\t"))
        .expect("a parent");
    let supervisor = holder.supervisor.id().to_string();
    let mut ids = vec![parent, &supervisor, &holder.processes[0]];
    ids.retain(|id| {
        fs::read_to_string(format!("/proc/{id}/cmdline")).is_ok_and(|line| line.contains("nightly"))
    });
    let kill = format!("kill -STOP {0}; kill -KILL {0}", ids.join(" "));
    conformance::run(Path::new("sh"), &["-c", &kill]);
    holder.supervisor.wait().expect("a status");
    eventually("the worker ends", || {
        (!is_running(&holder.processes[1])).then_some(())
    });
}

#[test]
#[ignore = "needs root: run `cargo xtask interop`"]
fn a_lock_outlasts_a_worker_that_proc_hides() {
    let (shell, _server, _member) = alone("supervise-hidden", &[]);
    // `hidepid` hides a process whose program we may not read.
    let script = r#"mount -t proc -o hidepid=2 proc /proc && mount -t tmpfs none /mnt &&
        install -m 111 /bin/sleep /mnt && touch /mnt/mainstay && mount --bind $0 /mnt/mainstay && cd /mnt &&
        HOME=/mnt exec setpriv --reuid=65534 --regid=65534 --clear-groups ./mainstay lock job -- sh -c '
            ./sleep 600 & while cat /proc/$!/stat > /dev/null 2>&1; do :; done; echo 1 job $$ $!; wait'"#;
    let mut command = Command::new("unshare");
    command
        .args(["-m", "sh", "-c", script])
        .arg(&shell.program)
        .env("ETCDCTL_ENDPOINTS", &shell.endpoints);
    let holder = Holder::once_running(command.stdout(Stdio::piped()).spawn().expect("it runs"));
    signal(&holder.supervisor, "TERM");
    holder.ends_with(143);
}

#[test]
fn a_supervised_command_has_the_terminal() {
    let (shell, _server, _member) = alone("supervise-terminal", &[]);
    let script = "trap 'exit 7' INT; printf '[y/N] '; read code < /dev/tty; exit $code";
    for (typed, code) in [("5", 5), ("\x03", 7)] {
        let mut command = Command::new("setsid");
        command
            .args(["--ctty", "--wait"])
            .arg(&shell.program)
            .args(["lock", "job", "--", "sh", "-c", script]);
        command.env("ETCDCTL_ENDPOINTS", &shell.endpoints);
        Terminal::start(command).asks().finish(typed, code);
    }
}

#[test]
fn an_unset_variable_changes_nothing() {
    let (shell, _server, _member) = alone("unset", &[]);
    let revision = shell.put("app/a=1 other=old");
    for line in [
        "export app/ --prefix app.yaml",
        "export '' --prefix all.json",
        "export typo/ --prefix none.json",
    ] {
        shell.ok(line);
    }
    shell.put("new=x other=new");
    shell.ok("export new one.json");
    for (line, code, text) in [
        ("import one.json --to=renamed --yes", 128, "no prefix to replace"),
        ("import app.yaml --to= --prune --yes", 128, "--allow-empty"),
        ("import app.yaml --to=/ --prune --yes", 128, "--allow-empty"),
        ("undo / --prefix --yes", 128, "--allow-empty"),
        ("import app.yaml --to= --yes", 128, "--allow-empty"),
        ("import app.yaml --to --prune --yes", 128, "seems to be missing"),
        ("import all.json --prune --yes", 128, "--allow-empty"),
        ("import none.json --to=app/ --prune --yes", 128, "has no keys"),
        ("import - --to=app/ --prune --yes", 3, "is empty"),
        ("import all.json --endpoints= --yes", 128, "--endpoints is empty"),
        ("export typo/ --prefix app.yaml", 1, "--allow-empty"),
        (
            &format!("undo '' --prefix --revision={revision} --yes"),
            128,
            "--allow-empty",
        ),
        ("undo other --cluster-id= --yes", 128, "--cluster-id is empty"),
        ("backup prune --backup-target=", 128, "--backup-target is empty"),
        ("member replace ''", 128, "an argument is empty"),
    ] {
        shell.expect(line, code, &[text]);
    }
    assert_eq!(shell.pairs("''"), "app/a=1 new=x other=new");
    shell.ok("import all.json --prune --yes --allow-empty");
    assert_eq!(shell.pairs("''"), "app/a=1 other=old");
}

#[test]
fn an_export_to_an_open_file_keeps_the_rest_of_that_file() {
    let (shell, _server, _member) = alone("export-stream", &[]);
    shell.put("a=1");
    let script = "{ echo first; $0 export a /dev/stdout; echo second; } > log
        $0 export a /dev/stdout >> log; $0 export a /dev/fd/3 3>> log; cat log";
    let mut sh = Command::new("sh");
    sh.args(["-c", script])
        .arg(&shell.program)
        .current_dir(&shell.dir)
        .env("ETCDCTL_ENDPOINTS", &shell.endpoints);
    let (log, export) = (sh.output().expect("it runs").stdout, shell.ok("export a"));
    assert_eq!(
        String::from_utf8_lossy(&log),
        format!("first\n{export}second\n{export}{export}")
    );
}

#[test]
fn pruning_spares_the_neighbours_of_a_prefix() {
    let (shell, _server, _member) = alone("import-neighbours", &[]);
    shell.put("e/test/a=1 e/prod/old=2 e/products/a=3");
    shell.ok("export e/test/ --prefix slash.json");
    shell.ok("export e/test --prefix bare.json");
    for (line, code, text) in [
        ("slash.json --to=e/prod", 128, "separator"),
        ("slash.json --to=e/", 128, "a parent"),
        ("bare.json --to=e/prod", 0, "1 created, 1 deleted, 1 skipped"),
    ] {
        shell.expect(&format!("import {line} --prune --yes"), code, &[text]);
    }
    assert_eq!(shell.pairs("e/"), "e/prod/a=1 e/products/a=3 e/test/a=1");
}
