//! Runs etcd's own end-to-end suites (`tests/e2e`, `common` and `robustness`) against the built binary. They use etcd's etcdctl
//! and etcdutl, and see only what those tools and the server print. A "scope" is a list of tests in `interop/suites`.
//! The scopes `kubernetes` and `clients` take the same options, and have modules of their own.
//!
//! Each test runs in its own process, with a time limit and an empty directory. The tests use fixed ports, so to run
//! them in parallel we give each its own network and process namespaces, where the system allows it.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::stand_in::StandIn;
use crate::verify::SECOND_TRY;
use crate::{absolute, clients, kubernetes, peers, root, target};

/// The time limit for tests that aren't marked `long`. It is twice as long as the slowest of them takes with etcd.
const TEST_SECONDS_MAX: u64 = 120;

/// The time limit for tests marked `long`. It is three times the duration of `TestMemberAdd` when run against etcd.
/// That test starts about a hundred members.
const LONG_SECONDS_MAX: u64 = 900;

/// How long we let a test program run past its own time limit, so that it can print where it is stuck.
const GRACE_SECONDS: u64 = 15;

/// An environment variable that tags a run's processes, so that leftovers can be found. It needs the `EXPECT_` prefix,
/// or the suites wouldn't pass it on to their child processes.
const MARK: &str = "EXPECT_SUITES_MARK";

/// The tests of this scope need a build with failpoints.
const FAILPOINTS_SCOPE: &str = "gofail";
/// This test kills a member right after its first writes, and corrupts their keys in its data file. With the default batch
/// interval, those keys would not have reached the file yet, so we give this test a shorter interval.
const EDITS_THE_DATA_FILE: &str = "TestHTTPLivezReadyzHandler";

const ROBUSTNESS_SCOPE: &str = "robustness";

/// The tests that `--journal` leaves out, and why.
const SKIPPED_ON_A_JOURNAL: &str = include_str!("../../interop/suites/skipped-on-a-journal");

/// A reason in that list that begins like this doesn't skip its tests, but runs them without additional members.
const ONE_MEMBER: &str = "runs with one member";

const SCOPES: [&str; 7] = [
    "member",
    "cluster",
    "security",
    FAILPOINTS_SCOPE,
    ROBUSTNESS_SCOPE,
    "kubernetes",
    "clients",
];

#[derive(clap::Args)]
pub struct Options {
    /// `kubernetes`, `clients`, or one of the lists of etcd's tests in interop/suites
    #[arg(value_parser = SCOPES)]
    scope: String,
    /// Skip the tests that take long
    #[arg(long)]
    pub quick: bool,
    /// Test this etcd instead of Mainstay; etcd 3.7 must pass all tests
    #[arg(long, value_name = "PATH", conflicts_with = "journal")]
    pub etcd: Option<PathBuf>,
    /// The server that mixed clusters use beside ours [default: etcd 3.6, if the scope has mixed clusters]
    #[arg(long, value_name = "PATH", conflicts_with = "journal")]
    last_release: Option<PathBuf>,
    /// Run three members on a journal (needs PostgreSQL)
    #[arg(long)]
    pub journal: bool,
    /// Run this many tests at the same time, if the system permits network namespaces
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    jobs: usize,
    /// Also write the results to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Keep all output of the started programs in the logs
    #[arg(long)]
    debug: bool,
    /// Build the tests, but don't run them
    #[arg(long)]
    pub build_only: bool,
    /// Run only these tests, even if the list skips them
    pub tests: Vec<String>,
}

/// One line of a list: `SUITE TEST[/SUBTESTS] [skip|long|race|clock: REASON]`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Test {
    suite: String,
    name: String,
    /// A `go test` pattern that selects subtests. If it is empty, all subtests run.
    subtests: String,
    kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// Always runs.
    Usual,
    /// A slow test. It gets a higher time limit, and `--quick` skips it.
    Long,
    /// Always runs, but has a race that can fail it on a busy machine. After a failure it is retried on its own.
    Race,
    /// A test that depends on timing. `--quick` skips it, and after a failure it is retried with no other tests
    /// running.
    Clock,
    /// Never runs, for this reason.
    Skip(String),
}

fn read_list(text: &str) -> Result<Vec<Test>, String> {
    text.lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim())
        .filter(|line| !line.is_empty())
        .map(|line| {
            let wrong = || format!("not `SUITE TEST[/SUBTESTS] [skip|long|race|clock: REASON]`: {line}");
            let (suite, rest) = line.split_once(' ').ok_or_else(wrong)?;
            let (name, note) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
            let (name, subtests) = name.split_once('/').unwrap_or((name, ""));
            let kind = match note.trim().split_once(": ") {
                None if note.trim().is_empty() => Kind::Usual,
                Some(("long", _)) => Kind::Long,
                Some(("race", _)) => Kind::Race,
                Some(("clock", _)) => Kind::Clock,
                Some(("skip", reason)) => Kind::Skip(reason.to_string()),
                _ => return Err(wrong()),
            };
            if !peers::SUITES.contains(&suite) {
                return Err(wrong());
            }
            Ok(Test {
                suite: suite.to_string(),
                name: name.to_string(),
                subtests: subtests.to_string(),
                kind,
            })
        })
        .collect()
}

/// The name of each test that can't run on a journal, with the reason. In the file, a reason is followed by the
/// indented names of its tests.
fn skipped_on_a_journal() -> impl Iterator<Item = (&'static str, &'static str)> {
    let mut reason = "";
    SKIPPED_ON_A_JOURNAL.lines().filter_map(move |line| {
        let name = line.strip_prefix("    ");
        if name.is_none() {
            reason = line;
        }
        Some((name?, reason))
    })
}

/// Selects the tests to run. Also returns the tests that are left out, with the reason.
fn select(list: Vec<Test>, options: &Options) -> Result<(Vec<Test>, Vec<String>), String> {
    let unknown: Vec<&String> = options
        .tests
        .iter()
        .filter(|name| !list.iter().any(|test| test.name == **name))
        .collect();
    if !unknown.is_empty() {
        return Err(format!("scope {} does not list {unknown:?}", options.scope));
    }
    let (mut chosen, mut left_out) = (Vec::new(), Vec::new());
    for mut test in list {
        if options.journal
            && let Some((_, reason)) = skipped_on_a_journal().find(|(name, _)| *name == test.name)
            && !reason.starts_with(ONE_MEMBER)
        {
            test.kind = Kind::Skip(reason.to_string());
        }
        if !options.tests.is_empty() {
            if options.tests.contains(&test.name) {
                chosen.push(test);
            }
            continue;
        }
        match &test.kind {
            Kind::Skip(reason) => left_out.push(format!("{}: {reason}", test.name)),
            Kind::Long | Kind::Clock if options.quick => {
                left_out.push(format!("{}: not in the quick form", test.name));
            }
            _ => chosen.push(test),
        }
    }
    Ok((chosen, left_out))
}

/// The paths and settings needed to run etcd's test suites.
struct Site {
    /// The directory of the module with the tests.
    tests: PathBuf,
    /// The directory of etcd's root module, which has a sample configuration file.
    etcd: PathBuf,
    /// The directory of etcd, etcdctl and etcdutl.
    bin: PathBuf,
    /// Keeps PostgreSQL running, if the tests use a journal.
    _server: StandIn,
    /// The path of the etcd binary from the previous release line. If it doesn't exist, the suites leave out their
    /// mixed clusters.
    last_release: PathBuf,
    /// The directory of the test programs.
    peers: PathBuf,
    /// The directory for the logs of failed tests.
    logs: PathBuf,
    /// A command that runs a program in its own namespaces.
    isolation: Option<Vec<String>>,
    mark: String,
    debug: bool,
}

/// Runs `cargo xtask suites`.
pub fn run_all(options: &Options) -> Result<(), String> {
    let server = match &options.etcd {
        Some(path) => absolute(path)?,
        None if options.scope == FAILPOINTS_SCOPE => with_failpoints()?,
        None => crate::binary()?,
    };
    match options.scope.as_str() {
        "kubernetes" => kubernetes::run_all(&server, options),
        "clients" => clients::run_all(&server, options),
        _ => run_list(&server, options),
    }
}

/// Builds a server with failpoints. It gets a name of its own, because the next debug build would replace it.
fn with_failpoints() -> Result<PathBuf, String> {
    crate::cargo(&[
        "build",
        "--profile=test",
        "--bin=mainstay",
        "--features=mainstay/failpoints",
    ])?;
    let copy = target().join("debug/mainstay-with-failpoints");
    fs::copy(target().join("debug/mainstay"), &copy)
        .map_err(|error| format!("{}: {error}", copy.display()))?;
    Ok(copy)
}

/// Runs the tests listed in `interop/suites/<scope>.txt`. Fails if one of them fails.
fn run_list(server: &Path, options: &Options) -> Result<(), String> {
    let list = root().join(format!("interop/suites/{}.txt", options.scope));
    let text = fs::read_to_string(&list).map_err(|error| format!("{}: {error}", list.display()))?;
    let (tests, left_out) = select(read_list(&text)?, options)?;
    let site = prepare(server, options, &tests)?;
    check_names(&site, &tests)?;
    if options.build_only {
        return Ok(());
    }
    for line in &left_out {
        println!("left out: {line}");
    }
    let jobs = if site.isolation.is_some() { options.jobs } else { 1 };
    let started = Instant::now();
    let mut results = in_parallel(&site, &tests, jobs);
    for result in &mut results {
        if result.outcome.is_bad() && [Kind::Clock, Kind::Race].contains(&result.test.kind) {
            println!("{SECOND_TRY}{}", result.test.name);
            *result = site.run_test(&result.test, jobs);
            println!("{}", result.line());
        }
    }
    finish(&site, &results, options, started.elapsed())
}

fn finish(site: &Site, results: &[Finished], options: &Options, took: Duration) -> Result<(), String> {
    let count = |outcome| results.iter().filter(|result| result.outcome == outcome).count();
    let summary = format!(
        "# scope {}: {} tests, {} pass, {} skip themselves, {} fail, {} take too long; {:.0} s",
        options.scope,
        results.len(),
        count(Outcome::Pass),
        count(Outcome::Skip),
        count(Outcome::Fail),
        count(Outcome::TimedOut),
        took.as_secs_f64()
    );
    println!("{summary}");
    if let Some(out) = &options.out {
        let mut table: Vec<String> = results.iter().map(Finished::line).collect();
        table.push(summary + "\n");
        fs::write(out, table.join("\n")).map_err(|error| format!("{}: {error}", out.display()))?;
    }
    let bad: Vec<&str> = results
        .iter()
        .filter(|result| result.outcome.is_bad())
        .map(|result| result.test.name.as_str())
        .collect();
    if bad.is_empty() {
        return Ok(());
    }
    Err(format!(
        "failed: {}; logs in {}",
        bad.join(" "),
        site.logs.display()
    ))
}

/// Writes a script that runs `program` through `interop/suites/without-failpoints`, and returns the script's path.
fn without_failpoints(program: &Path, script: PathBuf) -> Result<PathBuf, String> {
    let wrapper = root().join("interop/suites/without-failpoints");
    let text = format!(
        "#!/bin/sh\nexec '{}' '{}' \"$@\"\n",
        wrapper.display(),
        program.display()
    );
    fs::write(&script, text)
        .and_then(|()| fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)))
        .map_err(|error| format!("{}: {error}", script.display()))?;
    Ok(script)
}

/// Builds the programs, and creates this run's directory in `target/suites`.
fn prepare(server: &Path, options: &Options, tests: &[Test]) -> Result<Site, String> {
    let mut programs = BTreeSet::from_iter(tests.iter().map(|test| test.suite.as_str()));
    programs.insert(peers::CURRENT_LINE);
    let peers = peers::provide(&Vec::from_iter(programs))?;
    let server = StandIn::new(server, options.journal)?;
    // `verify` runs several scopes at once, and the same scope with and without a journal.
    let suffix = if options.journal { "-on-a-journal" } else { "" };
    let work = target().join(format!("suites/{}{suffix}", options.scope));
    let (bin, logs) = (work.join("bin"), work.join("logs"));
    let _ = fs::remove_dir_all(&work);
    for folder in [&bin, &logs] {
        fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    }
    let wrap = |name: &str, program: PathBuf| match options.scope == ROBUSTNESS_SCOPE {
        true => without_failpoints(&program, bin.join(name)),
        false => Ok(program),
    };
    let last_release = match &options.last_release {
        Some(path) => absolute(path)?,
        // These have no mixed clusters, so we needn't spend minutes on building etcd 3.6.
        None if options.journal || options.scope == "member" => peers.join("none"),
        None => absolute(&peers::provide(&["3.6"])?.join("3.6/etcd"))?,
    };
    let last_release = wrap("last-release", last_release)?;
    for (name, program) in [
        ("etcd", wrap("server", server.program.clone())?),
        ("etcdctl", peers.join("3.7/etcdctl")),
        ("etcdutl", peers.join("3.7/etcdutl")),
    ] {
        let link = bin.join(name);
        std::os::unix::fs::symlink(program, &link).map_err(|error| format!("{}: {error}", link.display()))?;
    }
    let module = root().join("interop/suites");
    let isolation = isolation();
    if isolation.is_none() {
        eprintln!("the system permits no network namespaces, so one test runs at a time");
    }
    Ok(Site {
        tests: peers::module_folder(&module, "go.etcd.io/etcd/tests/v3")?,
        etcd: peers::module_folder(&module, "go.etcd.io/etcd/v3")?,
        bin,
        _server: server,
        last_release,
        peers,
        logs,
        isolation,
        mark: format!("{}", std::process::id()),
        debug: options.debug,
    })
}

/// Fails if a list names a test that does not exist. A renamed test would otherwise no longer run.
fn check_names(site: &Site, tests: &[Test]) -> Result<(), String> {
    let suites: BTreeSet<&str> = tests.iter().map(|test| test.suite.as_str()).collect();
    for suite in suites {
        let scratch = Scratch::new(site, &format!("list-{suite}"))?;
        let output = Command::new(site.peers.join(format!("{suite}.test")))
            .args(["-test.list", "^Test"])
            .current_dir(scratch.lay_out(site, suite)?)
            .output()
            .map_err(|error| format!("{suite}: {error}"))?;
        let known = String::from_utf8_lossy(&output.stdout).into_owned();
        let known: BTreeSet<&str> = known.lines().map(str::trim).collect();
        let lost: Vec<&str> = tests
            .iter()
            .filter(|test| test.suite == suite && !known.contains(test.name.as_str()))
            .map(|test| test.name.as_str())
            .collect();
        if !lost.is_empty() {
            return Err(format!("suite {suite} has no tests {lost:?}"));
        }
    }
    Ok(())
}

/// A command prefix that runs a program in its own network and process namespaces, if the system allows it.
///
/// The namespace gets the address 8.8.8.8, because `TestEtcdPeerLocalAddr` finds the machine's address by looking up
/// its route to 8.8.8.8. We avoid a default route so that DNS queries fail at once instead of timing out, since Go's
/// gRPC looks up service records even for localhost.
fn isolation() -> Option<Vec<String>> {
    let script = "ip link set lo up && ip addr add 8.8.8.8/32 dev lo && exec \"$@\"";
    let alone = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
    [&[][..], &["--map-root-user"][..]]
        .into_iter()
        .find_map(|rights| {
            let words: Vec<String> = ["unshare"]
                .iter()
                .chain(rights)
                .chain(&alone)
                .chain(&["sh", "-c", script, "sh"])
                .map(ToString::to_string)
                .collect();
            let works = Command::new(&words[0])
                .args(&words[1..])
                .arg("true")
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .status()
                .is_ok_and(|status| status.success());
            works.then_some(words)
        })
}

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Pass,
    Skip,
    Fail,
    TimedOut,
}

impl Outcome {
    fn is_bad(self) -> bool {
        matches!(self, Outcome::Fail | Outcome::TimedOut)
    }
}

struct Finished {
    test: Test,
    outcome: Outcome,
    seconds: f64,
}

impl Finished {
    fn line(&self) -> String {
        let word = match self.outcome {
            Outcome::Pass => "PASS",
            Outcome::Skip => "SKIP",
            Outcome::Fail => "FAIL",
            Outcome::TimedOut => "TIMEOUT",
        };
        format!("{} {word} {:.1}", self.test.name, self.seconds)
    }
}

fn in_parallel(site: &Site, tests: &[Test], jobs: usize) -> Vec<Finished> {
    let queue: Mutex<VecDeque<(usize, &Test)>> = Mutex::new(tests.iter().enumerate().collect());
    let done: Mutex<Vec<(usize, Finished)>> = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for job in 0..jobs.max(1) {
            let (queue, done) = (&queue, &done);
            scope.spawn(move || {
                loop {
                    let next = queue.lock().ok().and_then(|mut queue| queue.pop_front());
                    let Some((number, test)) = next else { return };
                    let result = site.run_test(test, job);
                    println!("{}", result.line());
                    if let Ok(mut done) = done.lock() {
                        done.push((number, result));
                    }
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_default();
    done.sort_by_key(|(number, _)| *number);
    done.into_iter().map(|(_, result)| result).collect()
}

impl Test {
    /// The time limit in seconds.
    fn seconds_max(&self) -> u64 {
        match self.kind {
            Kind::Long => LONG_SECONDS_MAX,
            _ => TEST_SECONDS_MAX,
        }
    }
}

impl Site {
    fn run_test(&self, test: &Test, job: usize) -> Finished {
        let started = Instant::now();
        let (outcome, log) = match self.try_test(test, job) {
            Ok((ended, log)) => (result_of(&test.name, ended, &log), log),
            Err(error) => (Outcome::Fail, error),
        };
        if outcome.is_bad() {
            let path = self.logs.join(format!("{}.log", test.name));
            if let Err(error) = fs::write(&path, log) {
                eprintln!("{}: {error}", path.display());
            }
        }
        Finished {
            test: test.clone(),
            outcome,
            seconds: started.elapsed().as_secs_f64(),
        }
    }

    /// Runs a test once. Returns whether its process succeeded (`None` if it was killed), and its output.
    fn try_test(&self, test: &Test, job: usize) -> Result<(Option<bool>, String), String> {
        let scratch = Scratch::new(self, &job.to_string())?;
        let folder = scratch.lay_out(self, &test.suite)?;
        let program = self.peers.join(format!("{}.test", test.suite));
        let mut command = match &self.isolation {
            Some(words) => {
                let mut command = Command::new(&words[0]);
                command.args(&words[1..]).arg(program);
                command
            }
            None => Command::new(program),
        };
        let foreign = ["ETCD_", "ETCDCTL_", "EXPECT_", "GOFAIL_"];
        for (name, _) in std::env::vars() {
            if foreign.iter().any(|prefix| name.starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        let log = scratch.0.join("log");
        let file = fs::File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        command
            .arg(format!("-test.run=^{}$/{}", test.name, test.subtests))
            .args(["-test.v", "-test.count=1"])
            .arg(format!("-test.timeout={}s", test.seconds_max()))
            .arg("-bin-dir")
            .arg(&self.bin)
            .arg("-bin-last-release")
            .arg(&self.last_release)
            .arg("-cert-dir")
            .arg(self.tests.join("fixtures"))
            .env("TMPDIR", scratch.0.join("tmp"))
            .env("HOME", scratch.0.join("home"))
            // The suites expect a new binary to raise the cluster version. Mainstay would otherwise keep following the
            // cluster's existing version.
            .env("ETCD_EMULATED_VERSION", "3.7")
            .env(MARK, format!("{}-{job}", self.mark))
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(file.try_clone().map_err(|error| error.to_string())?)
            .stderr(file);
        if skipped_on_a_journal().any(|(name, reason)| name == test.name && reason.starts_with(ONE_MEMBER)) {
            command.env("EXPECT_ONE_MEMBER", "true");
        }
        if test.name == EDITS_THE_DATA_FILE {
            command.env("ETCD_BACKEND_BATCH_INTERVAL", "10ms");
        }
        if self.debug {
            command.env("EXPECT_DEBUG", "1");
        }
        let mut child = command.spawn().map_err(|error| format!("{command:?}: {error}"))?;
        let ended = wait(
            &mut child,
            Duration::from_secs(test.seconds_max() + GRACE_SECONDS),
        );
        self.sweep(job);
        let mut bytes = Vec::new();
        fs::File::open(&log)
            .and_then(|mut file| file.read_to_end(&mut bytes))
            .map_err(|error| format!("{}: {error}", log.display()))?;
        Ok((ended, String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Kills any processes that a test left behind. This only matters when the test didn't run in its own PID
    /// namespace.
    fn sweep(&self, job: usize) {
        let wanted = format!("{MARK}={}-{job}", self.mark);
        let Ok(processes) = fs::read_dir("/proc") else {
            return;
        };
        for process in processes.flatten() {
            let environment = fs::read(process.path().join("environ")).unwrap_or_default();
            let ours = environment
                .split(|byte| *byte == 0)
                .any(|setting| setting == wanted.as_bytes());
            if ours {
                let id = process.file_name();
                let _ = Command::new("kill").arg("-KILL").arg(id).status();
            }
        }
    }
}

/// Waits for the process to exit, and returns whether it succeeded. If it is still running after `limit`, kills it and
/// returns `None`.
fn wait(child: &mut Child, limit: Duration) -> Option<bool> {
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        if let Ok(Some(status)) = child.try_wait() {
            return Some(status.success());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let _ = child.kill();
    let _ = child.wait();
    None
}

/// The directory of one test. Dropping it removes the directory.
struct Scratch(PathBuf);

impl Scratch {
    fn new(site: &Site, name: &str) -> Result<Scratch, String> {
        // Keep the directory name short, because the tests create Unix sockets in it and socket paths have a length
        // limit.
        let folder = std::env::temp_dir().join(format!("es{}-{name}", site.mark));
        fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        Ok(Scratch(folder))
    }

    /// Creates the parts of etcd's source tree that the tests use. Returns the directory to start in.
    fn lay_out(&self, site: &Site, suite: &str) -> Result<PathBuf, String> {
        let start = self.0.join("etcd/tests").join(suite);
        let make = || -> std::io::Result<()> {
            for folder in [&start, &self.0.join("tmp"), &self.0.join("home")] {
                fs::create_dir_all(folder)?;
            }
            let sample = "etcd.conf.yml.sample";
            std::os::unix::fs::symlink(site.etcd.join(sample), self.0.join("etcd").join(sample))?;
            std::os::unix::fs::symlink(site.tests.join("fixtures"), self.0.join("etcd/tests/fixtures"))
        };
        make().map_err(|error| format!("{}: {error}", start.display()))?;
        Ok(start)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Decides from the output of a test program how the test ended.
fn result_of(name: &str, ended: Option<bool>, log: &str) -> Outcome {
    if ended.is_none() || log.contains("\npanic: test timed out after") {
        return Outcome::TimedOut;
    }
    let verdicts: Vec<(&str, &str)> = log.lines().filter_map(verdict).collect();
    let top = verdicts.iter().find(|(_, of)| *of == name).map(|(word, _)| *word);
    let mut parts = verdicts.iter().filter(|(_, of)| *of != name).peekable();
    // If all subtests were skipped, the test has checked nothing, although Go reports a success.
    let nothing_ran = parts.peek().is_some() && parts.all(|(word, _)| *word == "SKIP");
    // Ignore failures of the suite's goroutine leak check, which runs when the test process exits. Some tests stop a
    // program without waiting for it, and so leave a goroutine behind briefly. etcd's own runs rarely notice, because
    // many tests share one process, but we run each test in its own process.
    let leak = "\nPASS\nUnexpected goroutines running after all test(s).";
    match top {
        Some("PASS" | "SKIP") if ended != Some(true) && !log.contains(leak) => Outcome::Fail,
        Some("PASS") if !nothing_ran => Outcome::Pass,
        Some("PASS" | "SKIP") => Outcome::Skip,
        _ => Outcome::Fail,
    }
}

/// Splits a line such as `    --- PASS: TestA/part (0.10s)` into the result and the name.
fn verdict(line: &str) -> Option<(&str, &str)> {
    let (word, rest) = line.trim_start().strip_prefix("--- ")?.split_once(": ")?;
    let (name, _) = rest.split_once(" (")?;
    ["PASS", "FAIL", "SKIP"].contains(&word).then_some((word, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_parsed() {
        let check =
            |log: &str, ended, expected| assert_eq!(result_of("TestA", ended, log), expected, "{log}");
        let pass = "=== RUN TestA\n--- PASS: TestA (0.10s)\nPASS\n";
        check(pass, Some(true), Outcome::Pass);
        check(pass, Some(false), Outcome::Fail);
        check(pass, None, Outcome::TimedOut);
        check("PASS\n", Some(true), Outcome::Fail);
        check("--- FAIL: TestA (0.1s)\n", Some(false), Outcome::Fail);
        check("--- SKIP: TestA (0.1s)\nPASS\n", Some(true), Outcome::Skip);
        check(
            "--- PASS: TestA (0.1s)\n    --- SKIP: TestA/b (0.0s)\n",
            Some(true),
            Outcome::Skip,
        );
        check(
            "--- PASS: TestA (0.1s)\n    --- SKIP: TestA/b (0.0s)\n    --- PASS: TestA/c (0.0s)\n",
            Some(true),
            Outcome::Pass,
        );
        check(
            "--- PASS: TestA (0.1s)\nPASS\nUnexpected goroutines running after all test(s).\n",
            Some(false),
            Outcome::Pass,
        );
        check(
            "x\npanic: test timed out after 5m0s\n",
            Some(false),
            Outcome::TimedOut,
        );
    }

    #[test]
    fn lists_are_parsed() {
        let list =
            read_list("# a\ne2e TestA/b|c\ncommon TestB long: reason # b\n\ne2e TestC skip: why: so\n");
        let list = list.expect("it is valid");
        assert_eq!((&*list[0].name, &*list[0].subtests), ("TestA", "b|c"));
        assert_eq!((&*list[1].name, &*list[1].subtests), ("TestB", ""));
        let kinds: Vec<Kind> = list.into_iter().map(|test| test.kind).collect();
        assert_eq!(
            kinds,
            [Kind::Usual, Kind::Long, Kind::Skip("why: so".to_string())]
        );
        for wrong in ["TestA", "unit TestA", "e2e TestA slow: x", "e2e TestA skip"] {
            assert!(read_list(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_lists_of_the_repository_are_valid() {
        let mut skipped: Vec<(&str, &str)> = skipped_on_a_journal().collect();
        assert!(
            skipped
                .iter()
                .all(|(_, reason)| reason.starts_with(char::is_lowercase))
        );
        for entry in fs::read_dir(root().join("interop/suites"))
            .expect("the lists")
            .flatten()
        {
            if entry.path().extension().is_some_and(|end| end == "txt") {
                let text = fs::read_to_string(entry.path()).expect("a list");
                let list = read_list(&text).expect("it is valid");
                let names: BTreeSet<&str> = list.iter().map(|test| test.name.as_str()).collect();
                assert_eq!(names.len(), list.len(), "{:?} names a test twice", entry.path());
                skipped.retain(|(name, _)| !names.contains(name));
            }
        }
        assert_eq!(skipped, [], "skipped on a journal, but in no list");
    }
}
