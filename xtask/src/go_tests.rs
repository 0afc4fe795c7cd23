//! Runs other projects' Go tests, and counts their results.
//!
//! Each test function runs in its own process, with a time limit and an empty directory, so that a panic only fails that
//! test. Many tests use fixed ports, so to run them in parallel we give each its own network and process namespaces,
//! where the system allows it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::verify::RESULT;

/// How long we let a test program run past its own time limit, so that it can print where it is stuck.
const GRACE_SECONDS: u64 = 15;

/// An environment variable that tags a test's processes, so that leftovers can be found. It needs the `EXPECT_` prefix,
/// or etcd's suites wouldn't pass it on to their child processes.
const MARK: &str = "EXPECT_SUITES_MARK";

/// Variables that begin like this would configure a server or a suite, so a test doesn't inherit them.
const SETTINGS: [&str; 5] = ["ETCD_", "ETCDCTL_", "EXPECT_", "GOFAIL_", "KUBE_"];

/// One run of a suite.
pub struct Runner {
    /// The directory for the programs that the tests start. It comes first in their `PATH`.
    pub bin: PathBuf,
    /// The directory for the logs of failed and skipped tests.
    logs: PathBuf,
    isolation: Option<Vec<String>>,
    /// How many tests may run at once.
    jobs: usize,
}

/// A test that has run.
pub struct Finished {
    name: String,
    outcome: Outcome,
}

impl Finished {
    pub fn has_failed(&self) -> bool {
        matches!(self.outcome, Outcome::Fail | Outcome::TimedOut)
    }
}

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Pass,
    Skip,
    Fail,
    TimedOut,
}

impl Runner {
    /// Replaces whatever an earlier run has left in `directory`.
    pub fn new(directory: &Path, jobs: usize) -> Result<Runner, String> {
        let isolation = isolation();
        if isolation.is_none() {
            eprintln!("the system permits no network namespaces, so one test runs at a time");
        }
        let runner = Runner {
            bin: directory.join("bin"),
            logs: directory.join("logs"),
            jobs: if isolation.is_some() { jobs.max(1) } else { 1 },
            isolation,
        };
        let _ = fs::remove_dir_all(directory);
        for folder in [&runner.bin, &runner.logs] {
            fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        }
        Ok(runner)
    }

    /// Offers `program` to the tests under this name.
    pub fn link(&self, name: &str, program: &Path) -> Result<(), String> {
        let link = self.bin.join(name);
        std::os::unix::fs::symlink(program, &link).map_err(|error| format!("{}: {error}", link.display()))
    }

    /// Calls `run` for each test, and returns the results in the same order.
    pub fn in_parallel<T: Sync>(&self, tests: &[T], run: impl Fn(&T) -> Finished + Sync) -> Vec<Finished> {
        let slots = Vec::from_iter(tests.iter().map(|test| (test, OnceLock::new())));
        let next = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(|| {
                    while let Some((test, result)) = slots.get(next.fetch_add(1, Ordering::Relaxed)) {
                        result.get_or_init(|| run(test));
                    }
                });
            }
        });
        let results = slots.into_iter().map(|(_, result)| result.into_inner());
        results
            .map(|result| result.expect("every test has run"))
            .collect()
    }

    /// Runs one test of a test program, and prints how it has ended. `name` is `FUNCTION` or `PACKAGE.FUNCTION`.
    /// `prepare` gets the command and an empty directory, and may override our flags.
    pub fn run(
        &self,
        program: &Path,
        name: &str,
        seconds_max: u64,
        prepare: impl FnOnce(&mut Command, &Path) -> io::Result<()>,
    ) -> Finished {
        let started = Instant::now();
        let function = name.rsplit_once('.').map_or(name, |(_, function)| function);
        let log = self.logs.join(format!("{}.log", name.replace('/', "-")));
        let attempt = || -> io::Result<Outcome> {
            // The path must be short, because tests create Unix sockets in it.
            let scratch = tempfile::Builder::new().prefix("t").tempdir()?;
            let mut command = self.command(program, scratch.path(), File::create(&log)?)?;
            command
                .args(["-test.v", "-test.count=1"])
                .arg(format!("-test.run=^{function}$"))
                .arg(format!("-test.timeout={seconds_max}s"));
            prepare(&mut command, scratch.path())?;
            let ended = wait(
                &mut command.spawn()?,
                Duration::from_secs(seconds_max + GRACE_SECONDS),
            );
            kill_leftovers(scratch.path());
            Ok(result_of(
                function,
                ended,
                &String::from_utf8_lossy(&fs::read(&log)?),
            ))
        };
        let outcome = attempt().unwrap_or_else(|error| {
            eprintln!("{name}: {error}");
            Outcome::Fail
        });
        if outcome == Outcome::Pass {
            let _ = fs::remove_file(&log);
        }
        println!("{name} {outcome:?} {:.1}", started.elapsed().as_secs_f64());
        Finished {
            name: name.to_owned(),
            outcome,
        }
    }

    /// A command that runs `program` in isolation, with its files in `scratch`.
    fn command(&self, program: &Path, scratch: &Path, log: File) -> io::Result<Command> {
        let mut command = match &self.isolation {
            Some(words) => {
                let mut command = Command::new(&words[0]);
                command.args(&words[1..]).arg(program);
                command
            }
            None => Command::new(program),
        };
        for (name, _) in std::env::vars() {
            if SETTINGS.iter().any(|prefix| name.starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        for (variable, folder) in [("TMPDIR", "tmp"), ("HOME", "home")] {
            fs::create_dir(scratch.join(folder))?;
            command.env(variable, scratch.join(folder));
        }
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .env("PATH", format!("{}:{path}", self.bin.display()))
            .env(MARK, scratch)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    /// Prints the counts, and `left_out`, which has the name and the reason for each test that didn't run. Fails if a
    /// test has failed, or if none has run.
    pub fn conclude(&self, results: &[Finished], left_out: &[String]) -> Result<(), String> {
        for line in left_out {
            println!("left out: {line}");
        }
        let count = |outcome| results.iter().filter(|result| result.outcome == outcome).count();
        let failed = results.iter().filter(|result| result.has_failed());
        let failed = Vec::from_iter(failed.map(|result| result.name.as_str()));
        println!(
            "{RESULT}{} pass, {} fail, {} skip themselves, {} left out",
            count(Outcome::Pass),
            failed.len(),
            count(Outcome::Skip),
            left_out.len()
        );
        if results.is_empty() {
            return Err("no test has run".to_owned());
        }
        if !failed.is_empty() {
            return Err(format!(
                "failed: {}; logs in {}",
                failed.join(" "),
                self.logs.display()
            ));
        }
        Ok(())
    }
}

/// A command prefix that runs a program in its own network and process namespaces, if the system allows it.
///
/// The namespace gets the address 8.8.8.8, because `TestEtcdPeerLocalAddr` finds the machine's address by looking up
/// its route to 8.8.8.8. We avoid a default route so that DNS queries fail at once instead of timing out, since Go's
/// gRPC looks up service records even for localhost. The API server insists on a default route, but takes any route to
/// 0.0.0.0 for one.
fn isolation() -> Option<Vec<String>> {
    let script =
        "ip link set lo up && ip addr add 8.8.8.8/32 dev lo && ip route add 0.0.0.0/8 dev lo && exec \"$@\"";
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

/// Kills any processes that the test in `scratch` has left behind. This only matters if it had no PID namespace.
fn kill_leftovers(scratch: &Path) {
    let wanted = format!("{MARK}={}", scratch.display());
    let Ok(processes) = fs::read_dir("/proc") else {
        return;
    };
    for process in processes.flatten() {
        let environment = fs::read(process.path().join("environ")).unwrap_or_default();
        let mut settings = environment.split(|byte| *byte == 0);
        if settings.any(|setting| setting == wanted.as_bytes()) {
            let _ = Command::new("kill")
                .arg("-KILL")
                .arg(process.file_name())
                .status();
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
    // Ignore failures of etcd's goroutine leak check, which runs when the test process exits. Some tests stop a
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
}
