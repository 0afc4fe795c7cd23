//! The harness for the black-box tests, which check that Mainstay is a drop-in replacement for etcd.
//!
//! The tests run the built `mainstay` binary and real etcd releases as processes, often on the same data directory or
//! in the same cluster, and see only what clients and operators would see. Many run one scenario against both programs
//! and compare the results, so that etcd itself defines the expected behaviour.
//!
//! Most requests go through etcdctl or through the interop tool, a Go test client. `cargo xtask interop` builds that
//! tool and the etcd releases, and runs all tests with them. With `--all` it runs the "long form", which covers more
//! release lines and more data. Plain `cargo test` has none of these programs, so the harness uses Mainstay in their
//! place wherever it can (see [`Harness::has_etcd`]).
//!
//! Start with [`Harness`], which locates the programs. A [`Member`] is a directory with its ports, and a [`Server`] is
//! a process running there. The `cluster` module combines several members, `keys` generates certificates, and `bucket`
//! is a fake S3 server. `console` and `browser` drive the web console, `checking_client` runs background load, and
//! `differences` checks results against the documented differences from etcd. `journal` starts PostgreSQL.

pub mod browser;
pub mod bucket;
pub mod checking_client;
pub mod cluster;
pub mod console;
pub mod differences;
pub mod journal;
pub mod keys;
mod load;
pub mod loop_device;

use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The usual polling interval.
const PAUSE: Duration = Duration::from_millis(10);

/// The programs that the tests run.
#[derive(Clone, Debug)]
pub struct Harness {
    /// The `mainstay` binary.
    pub mainstay: PathBuf,
    /// The directory of the interop tool and of the etcd programs, such as `3.5/etcd`.
    pub peers: PathBuf,
    /// Whether `peers` was given. If it wasn't, Mainstay stands in for etcdctl, for the checks of a data file and for
    /// the etcd members of [`Harness::mixes`], and [`Harness::start_load`] uses a simpler client. Everything else that
    /// needs etcd or the interop tool fails.
    pub has_etcd: bool,
    /// Whether the tests run in their long form: `cargo xtask interop --long`.
    pub is_long: bool,
    /// Extra environment variables for the servers.
    pub env: Vec<(&'static str, String)>,
}

impl Harness {
    /// Finds the programs. Cargo builds the `mainstay` binary before the black-box tests, and `MAINSTAY_BIN` can name
    /// another one. A test that can't do without etcd or the interop tool must be marked `#[ignore]`, because only
    /// `cargo xtask interop` builds them.
    pub fn find() -> Harness {
        let mainstay = std::env::var_os("MAINSTAY_BIN")
            .or_else(|| std::env::var_os("CARGO_BIN_EXE_mainstay"))
            .expect("run this through `cargo test`, or set MAINSTAY_BIN");
        let peers = std::env::var_os("MAINSTAY_PEERS")
            .unwrap_or_else(|| "/MAINSTAY_PEERS is not set: run `cargo xtask interop`".into());
        Harness {
            mainstay: mainstay.into(),
            peers: peers.into(),
            has_etcd: std::env::var_os("MAINSTAY_PEERS").is_some(),
            is_long: std::env::var("MAINSTAY_INTEROP").is_ok_and(|form| form == "all"),
            env: Vec::new(),
        }
    }

    /// Returns a harness whose servers call the functions in this C `source` instead of those of the C library. The
    /// compiled code is kept in `dir`, so don't remove that directory while the servers are running.
    pub fn preloading(&self, source: &str, dir: &Path) -> Harness {
        let [path, library] = ["preload.c", "preload.so"].map(|name| dir.join(name).display().to_string());
        fs::write(&path, source).expect("written");
        let (is_built, output) = run(Path::new("cc"), &["-shared", "-fPIC", "-o", &library, &path]);
        assert!(is_built, "{output}");
        let mut harness = self.clone();
        harness.env.push(("LD_PRELOAD", library));
        harness
    }

    /// Whether servers get flags for their peers. They don't if they run on a journal.
    fn has_peers(&self) -> bool {
        self.env.iter().all(|(name, _)| *name != "ETCD_JOURNAL")
    }

    /// The (etcd, Mainstay) pairs to use in mixed clusters. The short form tests only 3.7. The long form adds 3.5, 3.6,
    /// and etcd's upcoming 3.8 as a member of a 3.7 cluster.
    pub fn pairs(&self) -> &'static [(Program, Program)] {
        const PAIRS: [(Program, Program); 4] = [
            (Program::Etcd("3.7"), Program::Mainstay("3.7")),
            (Program::Etcd("3.8"), Program::Mainstay("3.7")),
            (Program::Etcd("3.6"), Program::Mainstay("3.6")),
            (Program::Etcd("3.5"), Program::Mainstay("3.5")),
        ];
        if self.is_long { &PAIRS } else { &PAIRS[..1] }
    }

    /// etcd 3.7 and Mainstay in both orders, for a scenario with two roles that either program can play. Without etcd,
    /// Mainstay plays both.
    pub fn mixes(&self) -> &'static [(Program, Program)] {
        const ETCD: Program = Program::Etcd("3.7");
        const OURS: Program = Program::Mainstay("3.7");
        match self.has_etcd {
            true => &[(ETCD, OURS), (OURS, ETCD)],
            false => &[(OURS, OURS)],
        }
    }

    /// Prepares to run etcdctl 3.7, or `mainstay ctl` without etcd.
    pub fn etcdctl(&self) -> Command {
        self.etcd_tool("ctl")
    }

    /// `name` is "ctl" or "utl".
    fn etcd_tool(&self, name: &str) -> Command {
        match self.has_etcd {
            true => Command::new(self.etcd_program("3.7", &format!("etcd{name}"))),
            false => self.own_tool(name),
        }
    }

    fn own_tool(&self, name: &str) -> Command {
        let mut command = Command::new(&self.mainstay);
        command.arg(name);
        command
    }

    /// The path of a binary from an etcd release line, for example `etcd_program("3.6", "etcdctl")`.
    pub fn etcd_program(&self, line: &str, program: &str) -> PathBuf {
        self.peers.join(line).join(program)
    }

    /// Runs the interop tool and returns its output. The tool must succeed.
    pub fn tool(&self, args: &[&str]) -> String {
        let output = Command::new(self.peers.join("tool"))
            .args(args)
            .output()
            .expect("the tool runs");
        assert!(
            output.status.success(),
            "tool {args:?}: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Sends requests to a server, one after another.
    pub fn ask(&self, endpoint: &str, questions: &[Question]) -> Vec<Answer> {
        self.ask_as(endpoint, &[], questions)
    }

    /// Like [`Harness::ask`], with extra flags for the tool's `call` command, such as a user or a certificate.
    pub fn ask_as(&self, endpoint: &str, flags: &[String], questions: &[Question]) -> Vec<Answer> {
        let mut child = Command::new(self.peers.join("tool"))
            .args(["call", "-endpoint", endpoint])
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the tool runs");
        let mut input = child.stdin.take().expect("a pipe");
        let lines: String = questions
            .iter()
            .map(|q| {
                let line =
                    serde_json::json!({"method": q.method, "request": q.request, "answers": q.answers, "wait_ms": q.wait_ms});
                format!("{line}\n")
            })
            .collect();
        // Write the requests from another thread. The tool starts responding before it has read all its input, so if we
        // only read its output afterwards, both pipes could fill up and deadlock.
        let writer = std::thread::spawn(move || input.write_all(lines.as_bytes()));
        let output = child.wait_with_output().expect("the tool ends");
        writer
            .join()
            .expect("the writer ends")
            .expect("the tool reads its input");
        assert!(output.status.success(), "the tool failed: {questions:?}");
        let answers: Vec<Answer> = String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(|line| {
                let value: serde_json::Value = serde_json::from_str(line).expect("the tool prints JSON");
                let text = |key: &str| value[key].as_str().unwrap_or_default().to_string();
                Answer {
                    code: text("code"),
                    message: text("message"),
                    answers: value["answers"].as_array().cloned().unwrap_or_default(),
                }
            })
            .collect();
        assert_eq!(answers.len(), questions.len(), "one response for each call");
        answers
    }

    /// Sends a request and returns its only response. The request must succeed.
    pub fn ask_one(&self, endpoint: &str, method: &str, request: &str) -> serde_json::Value {
        let answer = self.ask(endpoint, &[Question::new(method, request)]).remove(0);
        assert!(
            answer.answers.len() == 1 && (answer.code == "OK" || answer.code == "200 OK"),
            "{method} {request}: {answer:?}"
        );
        answer.answers[0].clone()
    }

    /// Starts a background client (the interop tool's `load` command) that keeps writing keys until it is stopped. It
    /// records each write in the file `journal`, so that the test can verify the data later. Without etcd, a simpler
    /// client takes its place, which ignores `args` and whose writes can't be verified.
    pub fn start_load(&self, endpoint: &str, journal: &Path, args: &[&str]) -> BackgroundTool {
        if !self.has_etcd {
            return BackgroundTool(Background::Load(load::Load::start(endpoint, journal)));
        }
        let journal = journal.to_string_lossy();
        self.start_tool(&[&["load", "-endpoint", endpoint, "-journal", &journal], args].concat())
    }

    /// Starts the interop tool in the background, for commands that keep running until they are stopped.
    pub fn start_tool(&self, args: &[&str]) -> BackgroundTool {
        let child = Command::new(self.peers.join("tool"))
            .args(args)
            .stdout(Stdio::null())
            .spawn()
            .expect("the tool runs");
        BackgroundTool(Background::Process(child))
    }
}

/// A call over gRPC (`etcdserverpb.KV/Range` with messages in prototext) or HTTP (`POST /v3/kv/range` with a body).
#[derive(Clone, Debug)]
pub struct Question {
    /// The gRPC method, or the HTTP method and path.
    pub method: String,
    /// The request messages, or one HTTP body.
    pub request: Vec<String>,
    /// How many messages of a response stream to wait for. 0 waits for the end of the stream.
    pub answers: usize,
    /// How many milliseconds to wait for responses. 0 stands for the default of the tool.
    pub wait_ms: u64,
}

impl Question {
    /// A call with one request message.
    pub fn new(method: &str, request: &str) -> Question {
        Question {
            method: method.into(),
            request: vec![request.into()],
            answers: 0,
            wait_ms: 0,
        }
    }
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    /// The gRPC code, or the HTTP status.
    pub code: String,
    /// The gRPC error message, or the HTTP content type.
    pub message: String,
    /// The response messages as JSON.
    pub answers: Vec<serde_json::Value>,
}

/// Removes the named fields at every depth.
pub fn without(value: &mut serde_json::Value, fields: &[&str]) {
    match value {
        serde_json::Value::Object(map) => {
            map.retain(|key, _| !fields.contains(&key.as_str()));
            map.values_mut().for_each(|value| without(value, fields));
        }
        serde_json::Value::Array(list) => list.iter_mut().for_each(|value| without(value, fields)),
        _ => {}
    }
}

/// Calls `look` until it returns a value. Panics with `what` after 60 s.
pub fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(60, what, look)
}

/// Like [`eventually`], for work that may rightly take longer.
pub fn within<T>(seconds: u64, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        let waited = start.elapsed();
        assert!(waited.as_secs() < seconds, "after {seconds} s still not: {what}");
        // Many looks start a process, so we slow down during a long wait. Otherwise we would take the processor from the
        // very work that we are waiting for, especially from backups, which run at a low priority.
        std::thread::sleep((waited / 20).clamp(PAUSE, 20 * PAUSE));
    }
}

/// Runs a program to its end. Returns whether it succeeded, and its output from both streams.
pub fn run(program: &Path, args: &[&str]) -> (bool, String) {
    finish(Command::new(program).args(args))
}

fn finish(command: &mut Command) -> (bool, String) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    (output.status.success(), text)
}

/// Copies a directory. Sparse files stay sparse.
pub fn copy(from: &Path, to: &Path) {
    let (done, text) = run(
        Path::new("cp"),
        &[
            "-a",
            "--sparse=always",
            &from.to_string_lossy(),
            &to.to_string_lossy(),
        ],
    );
    assert!(done, "{text}");
}

/// The differences between two directories. Empty if they hold the same files with the same bytes.
pub fn differences(one: &Path, other: &Path) -> String {
    run(
        Path::new("diff"),
        &["-rq", &one.to_string_lossy(), &other.to_string_lossy()],
    )
    .1
}

/// A client that keeps running in the background until the test stops it.
pub struct BackgroundTool(Background);

enum Background {
    Process(Child),
    Load(load::Load),
}

impl BackgroundTool {
    /// Stops the client and waits for it. It must succeed.
    pub fn end(self) {
        match self.0 {
            Background::Process(mut child) => {
                signal(&child, "TERM");
                let status = child.wait().expect("the load ends");
                assert!(status.success(), "the load failed: {status}");
            }
            Background::Load(load) => load.end(),
        }
    }

    /// Waits until the background client has appended `lines` more lines to `journal`, its record of writes.
    pub fn wait_for_lines(&mut self, journal: &Path, lines: usize) {
        // Read only the new part. Otherwise each call would take longer than the last, and let the file grow even faster.
        let start = fs::metadata(journal).map_or(0, |file| file.len());
        let count = || {
            let (mut file, mut text) = (fs::File::open(journal)?, Vec::new());
            file.seek(SeekFrom::Start(start))?;
            file.read_to_end(&mut text)
                .map(|_| text.iter().filter(|byte| **byte == b'\n').count())
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        while count().unwrap_or(0) < lines {
            assert!(Instant::now() < deadline, "the load makes no progress");
            let has_ended = match &mut self.0 {
                Background::Process(child) => child.try_wait().expect("the process has a status").is_some(),
                Background::Load(load) => load.has_ended(),
            };
            assert!(!has_ended, "the load ended early");
            pause();
        }
    }
}

/// A server program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// etcd of a release line: "3.5", "3.6", "3.7", or "3.8" in the long form. It can also be one of the old patch releases
    /// "3.5.12" and "3.6.5", or "3.7-go1.26" for a build with that Go. These three come without their tools.
    Etcd(&'static str),
    /// Mainstay with this `--emulated-version`. With an empty string, it follows its cluster's version.
    Mainstay(&'static str),
}

impl Program {
    /// The release line.
    pub fn line(self) -> &'static str {
        match self {
            Program::Etcd(release) => &release[..3],
            Program::Mainstay(line) => line,
        }
    }
}

/// How to stop a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGTERM.
    Term,
    /// SIGKILL.
    Kill,
}

/// A member's directory and ports, which stay the same across restarts.
pub struct Member {
    /// The member's scratch directory. It holds the data directory, the server log, and the journal in which the
    /// background client records its writes.
    pub dir: PathBuf,
    client: u16,
    peer: u16,
}

impl Member {
    /// A member with an empty directory and free ports.
    pub fn new(name: &str) -> Member {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (process, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let dir = std::env::temp_dir().join(format!("mainstay-{name}-{process}-{count}"));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).expect("a folder for the test");
        Member {
            dir,
            client: free_port(),
            peer: free_port(),
        }
    }

    /// A member with the same ports but a new, empty directory. Only one of the two can run at a time.
    pub fn twin(&self, name: &str) -> Member {
        Member {
            dir: Member::new(name).keep(),
            client: self.client,
            peer: self.peer,
        }
    }

    /// Returns a `Member` with the same directory but new ports, so that a test can start a second process on the same
    /// data.
    pub fn with_other_ports(&self) -> Member {
        Member {
            dir: self.dir.clone(),
            client: free_port(),
            peer: free_port(),
        }
    }

    /// Whether the server reports that it is healthy.
    pub fn healthy(&self) -> bool {
        healthy(self.client)
    }

    fn keep(self) -> PathBuf {
        let dir = self.dir.clone();
        std::mem::forget(self);
        dir
    }

    /// The client URL.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client)
    }

    /// The peer URL.
    pub fn peer(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer)
    }

    /// Runs [`Harness::etcdctl`] against the server and returns its output. The command must succeed.
    pub fn ctl(&self, harness: &Harness, args: &[&str]) -> String {
        let endpoint = format!("--endpoints={}", self.endpoint());
        let (done, text) = finish(harness.etcdctl().arg(endpoint).args(args));
        assert!(done, "etcdctl {args:?}: {text}");
        text
    }

    /// The port of the client URL.
    pub fn client_port(&self) -> u16 {
        self.client
    }

    /// The port of the peer URL.
    pub fn peer_port(&self) -> u16 {
        self.peer
    }

    /// Fetches `/metrics`. Panics if the server doesn't respond, so that a check for an absent metric can't pass by
    /// accident.
    pub fn metrics(&self) -> String {
        let page = page(self.client, "/metrics");
        assert!(page.contains("# TYPE "), "no metrics: {page:?}");
        page
    }

    /// The value of a metric without labels. It is 0 if the server does not report it.
    pub fn metric(&self, name: &str) -> u64 {
        metric(&self.metrics(), name).unwrap_or(0)
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The path of the journal, in which the background client records its writes for later verification.
    pub fn journal(&self) -> PathBuf {
        self.dir.join("journal.jsonl")
    }

    /// The data file.
    pub fn db(&self) -> PathBuf {
        self.data().join("member/snap/db")
    }

    /// Erases the checksums from the meta pages of the stopped member's data file, as a commit by etcd does.
    pub fn drop_checksums(&self) {
        let file = std::fs::File::options()
            .write(true)
            .open(self.db())
            .expect("a data file");
        for offset in [96, 4096 + 96] {
            std::os::unix::fs::FileExt::write_all_at(&file, &[0; 9], offset).expect("written");
        }
    }

    /// Starts a server on the data directory, without waiting for it.
    pub fn spawn(&self, harness: &Harness, program: Program, flags: &[&str]) -> Server {
        self.spawn_with(harness, program, flags, |path| Command::new(path))
    }

    /// Like [`Member::spawn`], but `launch` makes the command from the program's path, for example to run it in other
    /// namespaces. A wrapper must `exec` the program, so that signals reach the server.
    pub fn spawn_with(
        &self,
        harness: &Harness,
        program: Program,
        flags: &[&str],
        launch: impl Fn(&Path) -> Command,
    ) -> Server {
        let (client, peer) = (self.endpoint(), self.peer());
        let mut command = match program {
            Program::Etcd(line) => launch(&harness.etcd_program(line, "etcd")),
            Program::Mainstay(line) => {
                let mut command = launch(&harness.mainstay);
                command.arg("server");
                if !line.is_empty() {
                    command.env("ETCD_EMULATED_VERSION", line);
                }
                command
            }
        };
        let log = self.dir.join("log");
        let file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .expect("a log file");
        let from = file.metadata().map_or(0, |m| m.len());
        let peer_flags = [
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
        ];
        let child = command
            .arg(format!("--data-dir={}", self.data().display()))
            .args([
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
            ])
            .args(peer_flags.iter().filter(|_| harness.has_peers()))
            .args(flags)
            .stdout(file.try_clone().expect("a log file"))
            .envs(harness.env.clone())
            .stderr(file)
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Server {
            child,
            program,
            log,
            from,
            client: self.client,
        }
    }

    /// Starts a server and waits until it is ready.
    pub fn start(&self, harness: &Harness, program: Program, flags: &[&str]) -> Server {
        let mut server = self.spawn(harness, program, flags);
        server.wait_until_ready();
        server
    }

    /// Returns the server's state as clients see it, as JSON. The keys are read at the current revision and at each of
    /// `revisions`.
    pub fn state(&self, harness: &Harness, revisions: &[i64]) -> serde_json::Value {
        let revisions: Vec<String> = revisions.iter().map(ToString::to_string).collect();
        let text = harness.tool(&[
            "state",
            "-endpoint",
            &self.endpoint(),
            "-revs",
            &revisions.join(","),
        ]);
        serde_json::from_str(&text).expect("the tool prints JSON")
    }

    /// Checks the server's keys and leases against the writes that the background client recorded in its journal.
    pub fn verify(&self, harness: &Harness) -> String {
        let journal = self.journal();
        harness.tool(&[
            "verify",
            "-endpoint",
            &self.endpoint(),
            "-journal",
            &journal.to_string_lossy(),
        ])
    }

    /// Checks the data file of a stopped server with bbolt and with etcdutl, or with our versions of them.
    pub fn check_file(&self, harness: &Harness) {
        let db = self.db();
        let utl = |args: &[&str]| {
            let (done, text) = finish(harness.etcd_tool("utl").args(args).arg(&db));
            assert!(done, "etcdutl {args:?}: {text}");
        };
        match harness.has_etcd {
            true => drop(harness.tool(&["check", &db.to_string_lossy()])),
            // Our `snapshot status` checks every page.
            false => utl(&["snapshot", "status"]),
        }
        utl(&["hashkv", "-w", "json"]);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the directory is kept: {}", self.dir.display());
        } else {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// Runs a scenario against etcd and then against Mainstay, and asserts that it returns the same observations ("facts")
/// for both.
pub fn agree(name: &str, scenario: fn(&Harness, &Member, Program) -> Vec<serde_json::Value>) {
    let harness = Harness::find();
    let theirs = Member::new(&format!("{name}-go"));
    let ours = theirs.twin(&format!("{name}-ours"));
    let expected = scenario(&harness, &theirs, Program::Etcd("3.7"));
    let found = scenario(&harness, &ours, Program::Mainstay("3.7"));
    for (n, (expected, found)) in expected.iter().zip(&found).enumerate() {
        assert_eq!(
            without_parser_messages(expected),
            without_parser_messages(found),
            "{name}, fact {n}: etcd on the left, Mainstay on the right"
        );
    }
    assert_eq!(expected.len(), found.len(), "{name}: the number of facts");
}

/// Replaces JSON parser errors with a fixed text, because each program words them differently.
fn without_parser_messages(fact: &serde_json::Value) -> serde_json::Value {
    let mut fact = fact.clone();
    for part in fact.as_array_mut().into_iter().flatten() {
        if let Some(serde_json::Value::String(message)) = part.get_mut("message")
            && (message.starts_with("proto:") || message.starts_with("the body is not a valid"))
        {
            "bad JSON".clone_into(message);
        }
    }
    fact
}

/// A running server. Dropping it kills the process.
pub struct Server {
    child: Child,
    program: Program,
    log: PathBuf,
    from: u64,
    client: u16,
}

impl Server {
    /// Waits until `/health` reports success, which includes a linearizable read.
    pub fn wait_until_ready(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !healthy(self.client) {
            if let Some(status) = self.child.try_wait().expect("the process has a status") {
                panic!(
                    "{:?} exited ({status}) before it was ready:\n{}",
                    self.program,
                    self.log()
                );
            }
            assert!(
                Instant::now() < deadline,
                "{:?} is not ready after 60 s:\n{}",
                self.program,
                self.log()
            );
            pause();
        }
    }

    /// Stops the server and returns its exit status.
    pub fn stop(mut self, how: Stop) -> ExitStatus {
        signal(&self.child, if how == Stop::Term { "TERM" } else { "KILL" });
        self.wait()
    }

    /// Sends a signal such as `STOP` to the process.
    pub fn signal(&self, name: &str) {
        signal(&self.child, name);
    }

    /// Stops the process, runs `work` once all its threads have come to rest, and lets the process continue.
    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        self.signal("STOP");
        self.wait_for_thread_states("T");
        let result = work();
        self.signal("CONT");
        result
    }

    /// Waits until each thread is in one of the `states`, which are letters as in `proc_pid_stat(5)`. Panics after 60 s.
    pub fn wait_for_thread_states(&self, states: &str) {
        let has_state = |stat: String| states.chars().any(|state| stat.contains(&format!(") {state} ")));
        eventually(&format!("all threads are in one of the states {states}"), || {
            let threads =
                fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("the process exists");
            let mut stats =
                threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            stats.all(has_state).then_some(())
        });
    }

    /// Waits until the server exits by itself. Panics after 60 s.
    pub fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(status) = self.child.try_wait().expect("the process has a status") {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "{:?} does not stop:\n{}",
                self.program,
                self.log()
            );
            pause();
        }
    }

    /// The exit status, if the server has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process has a status")
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The anonymous memory of the process in kB, or 0 if it has exited.
    pub fn anonymous_kilobytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok())
            .unwrap_or_default()
    }

    /// The server log of this process.
    pub fn log(&self) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.from).unwrap_or_default().min(text.len());
        String::from_utf8_lossy(&text[from..]).into_owned()
    }

    /// Sends `SIGKILL`, but doesn't wait for the process to end.
    pub fn begin_kill(&mut self) {
        let _ = self.child.kill();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.begin_kill();
        let _ = self.child.wait();
    }
}

/// Sends a raw HTTP request to a server on this machine, and returns everything that the server sends until it closes
/// the connection.
pub fn http(port: u16, request: &str) -> std::io::Result<String> {
    http_to("127.0.0.1", port, request)
}

/// Like [`http`], for a server at any address.
pub fn http_to(host: &str, port: u16, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect((host, port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// The response to a `GET` request, or an empty string if the server doesn't respond.
pub fn page(port: u16, path: &str) -> String {
    http(port, &format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")).unwrap_or_default()
}

/// Sends a request to a route of the JSON gateway, such as `kv/put`. Returns the response, or the reason for a failure.
pub fn post(port: u16, route: &str, request: &serde_json::Value) -> Result<serde_json::Value, String> {
    let body = request.to_string();
    let head = format!(
        "POST /v3/{route} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}",
        body.len()
    );
    let response = http(port, &format!("{head}\r\n\r\n{body}")).map_err(|error| error.to_string())?;
    let parts = response.split_once("\r\n\r\n");
    parts
        .filter(|(head, _)| head.split(' ').nth(1) == Some("200"))
        .and_then(|(_, body)| serde_json::from_str(body).ok())
        .ok_or(response)
}

/// The value of a metric without labels, rounded down.
pub fn metric(page: &str, name: &str) -> Option<u64> {
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.trim().parse().ok().map(|value: f64| value as u64)
}

fn healthy(port: u16) -> bool {
    page(port, "/health").contains("\"health\":\"true\"")
}

/// Sends a signal such as `TERM` to a process.
pub fn signal(child: &Child, name: &str) {
    let status = Command::new("kill")
        .arg(format!("-{name}"))
        .arg(child.id().to_string())
        .status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "kill -{name} {}",
        child.id()
    );
}

/// Finds a free port below the kernel's ephemeral range. We avoid that range because an outgoing connection could grab
/// the port while the server is restarting.
pub fn free_port() -> u16 {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    // Derive the first port from the process ID, so that test programs running in parallel don't try the same ports.
    let start = std::process::id().wrapping_mul(331);
    loop {
        let next = start.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed));
        let port = 10_000 + u16::try_from(next % 20_000).expect("it is below 20000");
        if local_postgres::is_port_free(port) {
            return port;
        }
    }
}

/// Sleeps for one polling interval.
fn pause() {
    std::thread::sleep(PAUSE);
}
