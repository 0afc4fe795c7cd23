//! Runs etcd's own end-to-end suites (`tests/e2e`, `common` and `robustness`) against the built binary. They use etcd's etcdctl
//! and etcdutl, and see only what those tools and the server print. A "scope" is a list of tests in `interop/suites`.
//! The scopes for Kubernetes and the client libraries take the same options, and have modules of their own.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::go_tests::{Finished, Runner};
use crate::stand_in::StandIn;
use crate::verify::SECOND_TRY;
use crate::{absolute, clients, kubernetes, peers, root, target};

/// The time limit for tests that aren't marked `long`. It is twice as long as the slowest of them takes with etcd.
const TEST_SECONDS_MAX: u64 = 120;

/// The time limit for tests marked `long`. It is three times the duration of `TestMemberAdd` when run against etcd.
/// That test starts about a hundred members.
const LONG_SECONDS_MAX: u64 = 900;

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

const SCOPES: [&str; 8] = [
    "member",
    "cluster",
    "security",
    FAILPOINTS_SCOPE,
    ROBUSTNESS_SCOPE,
    "kubernetes-storage",
    "kubernetes-integration",
    "clients",
];

#[derive(clap::Args)]
pub struct Options {
    /// The suite; the first five are lists of etcd's tests in interop/suites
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
    pub jobs: usize,
    /// Keep all output of the started programs in the logs
    #[arg(long)]
    debug: bool,
    /// Build the tests, but don't run them
    #[arg(long)]
    pub build_only: bool,
    /// Run only these tests, even if the list skips them
    pub tests: Vec<String>,
}

impl Options {
    /// The directory for this run's logs. `verify` runs several scopes at once, and the same scope on several servers.
    pub fn directory(&self) -> PathBuf {
        let suffix = match self {
            Options { etcd: Some(_), .. } => "-on-etcd",
            Options { journal: true, .. } => "-on-a-journal",
            _ => "",
        };
        target().join(format!("suites/{}{suffix}", self.scope))
    }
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
    /// Keeps PostgreSQL running, if the tests use a journal.
    _server: StandIn,
    /// The path of the etcd binary from the previous release line. If it doesn't exist, the suites leave out their
    /// mixed clusters.
    last_release: PathBuf,
    /// The directory of the test programs.
    peers: PathBuf,
    runner: Runner,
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
        "kubernetes-storage" => kubernetes::test_storage(&server, options),
        "kubernetes-integration" => kubernetes::test_integration(&server, options),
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
    let mut results = site.runner.in_parallel(&tests, |test| site.run_test(test));
    for (test, result) in tests.iter().zip(&mut results) {
        if result.has_failed() && [Kind::Clock, Kind::Race].contains(&test.kind) {
            println!("{SECOND_TRY}{}", test.name);
            *result = site.run_test(test);
        }
    }
    site.runner.conclude(&results, &left_out)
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
    let runner = Runner::new(&options.directory(), options.jobs)?;
    let wrap = |name: &str, program: PathBuf| match options.scope == ROBUSTNESS_SCOPE {
        true => without_failpoints(&program, runner.bin.join(name)),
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
        runner.link(name, &program)?;
    }
    let module = root().join("interop/suites");
    Ok(Site {
        tests: peers::module_folder(&module, "go.etcd.io/etcd/tests/v3")?,
        etcd: peers::module_folder(&module, "go.etcd.io/etcd/v3")?,
        _server: server,
        last_release,
        peers,
        runner,
        debug: options.debug,
    })
}

/// Fails if a list names a test that does not exist. A renamed test would otherwise no longer run.
fn check_names(site: &Site, tests: &[Test]) -> Result<(), String> {
    let suites: BTreeSet<&str> = tests.iter().map(|test| test.suite.as_str()).collect();
    for suite in suites {
        let failed = |error| format!("{suite}: {error}");
        let scratch = tempfile::tempdir().map_err(failed)?;
        let output = Command::new(site.peers.join(format!("{suite}.test")))
            .args(["-test.list", "^Test"])
            .current_dir(site.lay_out(scratch.path(), suite).map_err(failed)?)
            .output()
            .map_err(failed)?;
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
    fn run_test(&self, test: &Test) -> Finished {
        let program = self.peers.join(format!("{}.test", test.suite));
        self.runner
            .run(&program, &test.name, test.seconds_max(), |command, scratch| {
                command
                    .arg(format!("-test.run=^{}$/{}", test.name, test.subtests))
                    .arg("-bin-dir")
                    .arg(&self.runner.bin)
                    .arg("-bin-last-release")
                    .arg(&self.last_release)
                    .arg("-cert-dir")
                    .arg(self.tests.join("fixtures"))
                    // The suites expect a new binary to raise the cluster version. Mainstay would otherwise keep following
                    // the cluster's existing version.
                    .env("ETCD_EMULATED_VERSION", "3.7")
                    .current_dir(self.lay_out(scratch, &test.suite)?);
                if skipped_on_a_journal()
                    .any(|(name, reason)| name == test.name && reason.starts_with(ONE_MEMBER))
                {
                    command.env("EXPECT_ONE_MEMBER", "true");
                }
                if test.name == EDITS_THE_DATA_FILE {
                    command.env("ETCD_BACKEND_BATCH_INTERVAL", "10ms");
                }
                if self.debug {
                    command.env("EXPECT_DEBUG", "1");
                }
                Ok(())
            })
    }

    /// Creates the parts of etcd's source tree that the tests use. Returns the directory to start in.
    fn lay_out(&self, scratch: &Path, suite: &str) -> io::Result<PathBuf> {
        let start = scratch.join("etcd/tests").join(suite);
        fs::create_dir_all(&start)?;
        let sample = "etcd.conf.yml.sample";
        symlink(self.etcd.join(sample), scratch.join("etcd").join(sample))?;
        symlink(self.tests.join("fixtures"), scratch.join("etcd/tests/fixtures"))?;
        Ok(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
