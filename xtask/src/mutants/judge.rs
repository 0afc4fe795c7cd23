//! Builds and runs the judges, which are the test programs and the simulator that must catch the mutants.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::switch;
use crate::target;

/// The name of the judge that runs the simulator. A judge is a check that should catch a mutant, and all other judges
/// are tests, named `PACKAGE/lib [FILTER]` or `PACKAGE/tests [FILTER]`.
pub const SIMULATION: &str = "sim/sim";

/// The simulator must catch a mutant within this many seeds.
const SEEDS_MAX: &str = "600";
/// The number of seeds that must pass with no mutant active.
const SOUND_SEEDS: &str = "20";
/// The time limit for one run of the tests or simulator against a mutant. A run that exceeds it is inconclusive.
const TIME_MAX: &str = "30m";
/// The exit code with which the `timeout` command reports that the time limit was exceeded.
const TIMED_OUT: i32 = 124;

/// The working directory and executable of each built judge, by `PACKAGE/TARGET`.
pub struct Judges(BTreeMap<String, (PathBuf, PathBuf)>);

impl Judges {
    /// Builds the judges. The simulator gets an optimized build of its own, because it has to run thousands of seeds.
    pub fn build(tree: &Path, judges: &BTreeSet<&str>) -> Result<Judges, String> {
        let mut built = Judges(BTreeMap::new());
        let tests = judges.iter().filter(|judge| **judge != SIMULATION);
        let packages = BTreeSet::from_iter(tests.filter_map(|judge| Some(judge.split_once('/')?.0)));
        if !packages.is_empty() {
            let packages = packages.into_iter().flat_map(|package| ["--package", package]);
            built.add(tree, packages.chain(["--profile=test", "--tests"]))?;
        }
        if judges.contains(SIMULATION) {
            built.add(tree, ["--profile=checked", "--package=sim", "--bin=sim"])?;
        }
        Ok(built)
    }

    fn add<'a>(&mut self, tree: &Path, args: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
        let output = Command::new("cargo")
            .args(["build", "--message-format=json-render-diagnostics"])
            .args(args)
            .env("CARGO_TARGET_DIR", target().join("mutants/build"))
            .current_dir(tree)
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| format!("cargo: {error}"))?;
        if !output.status.success() {
            return Err("the mutants do not build".to_owned());
        }
        let messages = String::from_utf8_lossy(&output.stdout);
        self.0.extend(messages.lines().filter_map(artifact));
        Ok(())
    }

    /// Runs the tests (or the simulator) named by `judge`, with `mutant` switched on if one is given. Returns the first
    /// failure, if any.
    pub fn run(&self, judge: &str, mutant: Option<&str>) -> Result<Option<String>, String> {
        let (name, filter) = judge.split_once(' ').unwrap_or((judge, ""));
        let (dir, program) = self
            .0
            .get(name)
            .ok_or_else(|| format!("there is no judge {name}"))?;
        let mut command = Command::new("timeout");
        command
            .args(["--foreground", TIME_MAX])
            .arg(program)
            .current_dir(dir);
        match judge {
            SIMULATION => command.args([
                "--until-violation",
                "--count",
                mutant.map_or(SOUND_SEEDS, |_| SEEDS_MAX),
            ]),
            _ => command.arg(filter),
        };
        command
            .env("RUST_BACKTRACE", "0")
            .env(switch::VARIABLE, mutant.unwrap_or_default());
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().map_err(|error| format!("timeout: {error}"))?;
        // Dropping the reader at the first failure closes the pipe, which stops the judge when it next prints.
        let failure = BufReader::new(child.stdout.take().expect("it is piped"))
            .lines()
            .map_while(Result::ok)
            .find_map(|line| match line.strip_prefix("test ") {
                Some(test) => test.strip_suffix(" ... FAILED").map(str::to_owned),
                None => line.starts_with("seed ").then_some(line),
            });
        let status = child.wait().map_err(|error| format!("{judge}: {error}"))?;
        match (status.code(), failure) {
            (Some(0), _) => Ok(None),
            (_, Some(failure)) => Ok(Some(failure)),
            (Some(TIMED_OUT), None) => Err(format!(
                "{judge} has no result after {TIME_MAX}, with the mutant {mutant:?}"
            )),
            (_, None) => Ok(Some(status.to_string())),
        }
    }
}

/// Returns a judge (a test selection) that runs only the test named in `failure`. If the failure was a crash or a
/// simulator seed rather than a named test, returns `judge` unchanged.
pub fn narrowed(judge: &str, failure: &str) -> String {
    match judge.split(' ').next() {
        Some(name) if !failure.contains(' ') => format!("{name} {failure}"),
        _ => judge.to_owned(),
    }
}

/// Extracts a judge's name, directory and executable from one of cargo's JSON messages.
fn artifact(message: &str) -> Option<(String, (PathBuf, PathBuf))> {
    let field = |name: &str| message.split_once(&format!("\"{name}\":\""))?.1.split('"').next();
    let dir = Path::new(field("manifest_path")?).parent()?;
    let source = Path::new(field("src_path")?).strip_prefix(dir).ok()?;
    let target = match source {
        _ if source.ends_with("lib.rs") => "lib",
        _ if source.starts_with("tests") => "tests",
        // Skip the unit test build of a binary.
        _ if message.contains("\"test\":true},\"features") => return None,
        _ => field("name")?,
    };
    let name = format!("{}/{target}", dir.file_name()?.display());
    Some((name, (dir.into(), field("executable")?.into())))
}

/// The CPU seconds of all child processes that have ended, on Linux (proc_pid_stat(5): cutime and cstime).
pub fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let ticks = stat
        .split(' ')
        .skip(15)
        .take(2)
        .filter_map(|ticks| ticks.parse::<f64>().ok());
    ticks.sum::<f64>() / 100.0
}
