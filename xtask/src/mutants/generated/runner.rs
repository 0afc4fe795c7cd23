//! Runs one test in one process. The limits count CPU time, so that the load of the machine changes no result.

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::build::Programs;
use super::list::Mutant;
use super::schema::REACHED_VARIABLE;
use super::{cached, dir, failure_at, output};
use crate::mutants::switch::VARIABLE;

/// The limits of a test, for prlimit(1): 2 GiB of memory, and 1 GiB for a file.
const LIMITS: [&str; 3] = ["--data=2147483648", "--fsize=1073741824", "--core=0"];
/// The exit codes with which prlimit reports that the program did not start.
const NOT_STARTED: [i32; 2] = [126, 127];
/// A test with a mutant is blocked if it uses no CPU time for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The unit of the times in /proc.
const TICK_MS: u64 = 10;

/// A test that passes without a mutant.
pub struct Test {
    /// `PACKAGE/TARGET NAME`.
    pub name: String,
    /// The time without a mutant.
    pub cpu_ms: u64,
    dir: PathBuf,
    program: PathBuf,
    /// The switches that the test reaches, as `PACKAGE:SWITCH`.
    reached: HashSet<String>,
}

#[derive(Debug)]
pub enum End {
    Passed,
    Failed,
    OutOfTime,
    Blocked,
}

/// Runs each test that has `word` in its name without a mutant, unless it has run with the same program before.
pub fn measure(programs: &Programs, word: &str) -> Result<Vec<Test>, String> {
    let mut tests = Vec::new();
    for (target, (dir, program)) in programs {
        let built = fs::metadata(program)
            .and_then(|file| file.modified())
            .map_err(failure_at(program))?;
        let list = output(Command::new(program).arg("--list"))?;
        let names = list
            .lines()
            .filter_map(|line| Some(format!("{target} {}", line.strip_suffix(": test")?)));
        for name in names.filter(|name| name.contains(word)) {
            let mut test = Test {
                name,
                cpu_ms: 0,
                dir: dir.clone(),
                program: program.clone(),
                reached: HashSet::new(),
            };
            let text = cached((&test.name, built), || test.baseline())?;
            let mut lines = text.lines();
            test.cpu_ms = lines
                .next()
                .and_then(|ms| ms.parse().ok())
                .expect("the baseline begins with the time");
            test.reached = lines.map(str::to_owned).collect();
            tests.push(test);
        }
    }
    Ok(tests)
}

impl Test {
    pub fn reaches(&self, mutant: &Mutant) -> bool {
        self.reached
            .contains(&format!("{}:{}", mutant.package, mutant.switch))
    }

    /// The CPU time after which the test counts as an endless loop.
    pub fn hang_ms(&self) -> u64 {
        5 * self.cpu_ms + 250
    }

    /// Runs the test with a mutant. Returns its end and its CPU time in milliseconds.
    pub fn run(&self, mutant: &Mutant, cpu_ms_max: u64) -> Result<(End, u64), String> {
        let active = format!("{}:{}={}", mutant.package, mutant.switch, mutant.number);
        watch(self.command().env(VARIABLE, active), cpu_ms_max, IDLE_MAX)
    }

    /// The time of the test and the switches that it reaches, one on each line.
    fn baseline(&self) -> Result<String, String> {
        let path = scratch().with_extension("reached");
        fs::write(&path, "").map_err(failure_at(&path))?;
        let (end, cpu_ms) = watch(
            self.command().env(REACHED_VARIABLE, &path),
            u64::MAX,
            Duration::MAX,
        )?;
        let reached = fs::read_to_string(&path).map_err(failure_at(&path))?;
        fs::remove_file(&path).map_err(failure_at(&path))?;
        match end {
            End::Passed => Ok(format!("{cpu_ms}\n{reached}")),
            _ => Err(format!(
                "{} fails without a mutant: {:?}",
                self.name,
                self.command()
            )),
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new("prlimit");
        command
            .args(LIMITS)
            .arg(&self.program)
            .arg("--exact")
            .args(self.name.split(' ').nth(1));
        command.current_dir(&self.dir).env("RUST_BACKTRACE", "0");
        command
    }
}

/// The temporary directory of the tests. A killed test cannot remove its files.
fn scratch() -> PathBuf {
    dir().join(format!("tmp-{}", std::process::id()))
}

fn watch(command: &mut Command, cpu_ms_max: u64, idle_max: Duration) -> Result<(End, u64), String> {
    let failure = |error| format!("prlimit: {error}");
    fs::create_dir_all(scratch()).map_err(failure_at(&scratch()))?;
    command
        .env("TMPDIR", scratch())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.spawn().map_err(failure)?;
    let (mut cpu_ms, mut idle, mut interval) = (0, Duration::ZERO, Duration::from_millis(1));
    let end = loop {
        std::thread::sleep(interval);
        let before = std::mem::replace(&mut cpu_ms, cpu_ms_of(child.id()));
        idle = if cpu_ms == before {
            idle + interval
        } else {
            Duration::ZERO
        };
        interval = POLL_INTERVAL_MAX.min(interval * 9 / 8);
        match child.try_wait().map_err(failure)?.map(|status| status.code()) {
            Some(Some(0)) => break End::Passed,
            Some(Some(code)) if NOT_STARTED.contains(&code) => {
                return Err(format!("{command:?} did not start"));
            }
            Some(_) => break End::Failed,
            None if cpu_ms >= cpu_ms_max => break End::OutOfTime,
            None if idle >= idle_max => break End::Blocked,
            None => {}
        }
    };
    child.kill().and_then(|()| child.wait()).map_err(failure)?;
    // A child of the test can still write there. The next run removes those files.
    let _ = fs::remove_dir_all(scratch());
    Ok((end, cpu_ms))
}

/// The CPU time of a process and its ended children (proc_pid_stat(5): utime to cstime). The kernel rounds it down, by
/// half a tick on average.
fn cpu_ms_of(process: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let ticks = stat
        .split(' ')
        .skip(13)
        .take(4)
        .filter_map(|ticks| ticks.parse::<u64>().ok());
    ticks.sum::<u64>() * TICK_MS + TICK_MS / 2
}
