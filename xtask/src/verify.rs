//! `cargo xtask verify`, the one command that checks everything.
//!
//! [`table`] lists the steps and their tools. A run leaves out the steps that have passed for the same inputs
//! ([`record`]), installs and builds the tools of the others, runs them side by side where they allow it
//! ([`schedule`]), and prints a table of the results ([`report`]). Steps and tools are shell scripts, each of which runs
//! as a [`job`] with a log of its own.

mod job;
mod record;
mod report;
mod schedule;
mod step;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::{output, peers, root, target};
use job::{Job, Shell};
use record::{Key, Pass, Records};
use report::{Outcome, Report};
use schedule::Network;
use step::{Run, Step, Tool};

/// A step prints a line that begins like this for each test that it has repeated after a failure.
pub const SECOND_TRY: &str = "second try: ";

/// A step prints a line that begins like this for each figure that belongs in the table of results.
pub const RESULT: &str = "result: ";

/// How often we look whether a job has ended.
const POLL_EVERY: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub struct Options {
    /// Add the long campaigns that a release must pass
    #[arg(long)]
    release: bool,
    /// Use the debug build, and by default run only the steps of .ci/run
    #[arg(long, conflicts_with = "release")]
    ci: bool,
    /// Also repeat the steps that have passed for the same inputs
    #[arg(long)]
    again: bool,
    /// Only install and build the tools
    #[arg(long)]
    prepare: bool,
    /// Only list the steps, and say which of them have passed
    #[arg(long, conflicts_with = "prepare")]
    list: bool,
    /// Steps such as `etcd/member`, or groups such as `etcd`, in the order in which to start them; all by default
    names: Vec<String>,
}

/// One run of `verify` in a repository.
struct Verification {
    shell: Shell,
    records: Records,
    report: Report,
    /// Keeps a second run from disturbing this one.
    _lock: File,
}

/// A step that has to run. We compute its key before building anything, so that we notice any later edit.
struct Due<'a> {
    step: &'a Step,
    key: Key,
}

/// Runs `cargo xtask verify`. Fails unless every selected step has passed, in this run or in an earlier one.
pub fn run_all(options: &Options) -> Result<(), String> {
    let run = match options {
        Options { ci: true, .. } => Run::Ci,
        Options { release: true, .. } => Run::Release,
        _ => Run::Usual,
    };
    let steps = step::select(table::STEPS, run, &options.names)?;
    let (profile, folder) = if options.ci {
        ("test", "debug")
    } else {
        ("checked", "checked")
    };
    let built = target().join(folder);
    let shell = Shell {
        root: root(),
        logs: target().join("verify/logs"),
        variables: vec![
            (
                "XTASK",
                std::env::current_exe().map_err(|error| error.to_string())?,
            ),
            ("TARGET", target()),
            ("PROFILE", profile.into()),
            ("MAINSTAY_BIN", built.join("mainstay")),
            ("MAINSTAY_PEERS", peers::directory()),
            ("BUILT", built),
        ],
    };
    // A pass only counts for the same compilers and the same user, since some tests do more as root.
    let setting = output(Command::new("sh").args(["-c", "rustc --version; go version; id -u"]))?;
    let mut records = Records::new(
        root(),
        target().join("verify/records"),
        format!("{profile}\n{setting}"),
    );
    records.uses_ledger = options.release;
    if options.list {
        return list(&steps, &records);
    }

    let mut verification = Verification::begin(shell, records, target().join("verify"))?;
    let due = verification.find_due(&steps, options.again)?;
    let ready = verification.prepare(due)?;
    if !options.prepare {
        verification.run_steps(ready, Network::find())?;
    }
    verification.report.finish(&steps)
}

fn list(steps: &[&Step], records: &Records) -> Result<(), String> {
    for step in steps {
        let has_passed = records.pass(step, &records.key(step)?).is_some();
        println!(
            "{:30} {:7} {}",
            step.name,
            if has_passed { "passed" } else { "" },
            step.about
        );
    }
    Ok(())
}

impl Verification {
    fn begin(shell: Shell, records: Records, work: PathBuf) -> Result<Verification, String> {
        let lock = fs::create_dir_all(&work).and_then(|()| File::create(work.join("lock")));
        let lock = lock.map_err(|error| format!("{}: {error}", work.display()))?;
        lock.try_lock()
            .map_err(|_| "Another `cargo xtask verify` is running. Wait for it, or stop it.".to_owned())?;
        Ok(Verification {
            shell,
            records,
            report: Report::new(),
            _lock: lock,
        })
    }

    /// Reports the steps that have passed before, and returns the others.
    fn find_due<'a>(&mut self, steps: &[&'a Step], again: bool) -> Result<Vec<Due<'a>>, String> {
        let mut due = Vec::new();
        for step in steps {
            let key = self.records.key(step)?;
            self.records.update_ledger(step, &key)?;
            match self.records.pass(step, &key).filter(|_| !again) {
                Some(pass) => self.report.add(step.name, Outcome::Remembered(pass)),
                None => due.push(Due { step, key }),
            }
        }
        Ok(due)
    }

    /// Installs and builds the tools, one after another. Returns the steps that have all their tools.
    fn prepare<'a>(&mut self, due: Vec<Due<'a>>) -> Result<Vec<Due<'a>>, String> {
        let mut tools: Vec<&Tool> = due.iter().flat_map(|due| due.step.tools).copied().collect();
        tools.sort_by_key(|tool| (tool.stage, tool.name));
        tools.dedup_by_key(|tool| tool.name);
        let mut failed = BTreeMap::new();
        for tool in tools {
            let name = format!("tools/{}", tool.name);
            self.report.starts(&name);
            let mut job = self.shell.start(&name, &[], tool.script, Tool::TIME_LIMIT)?;
            let end = loop {
                match job.poll()? {
                    Some(end) => break end,
                    None => std::thread::sleep(POLL_EVERY),
                }
            };
            self.report.prepared(tool.stage, &end);
            if end.failure.is_some() {
                failed.insert(tool.name, end);
            }
        }

        let mut ready = Vec::new();
        for Due { step, key } in due {
            match step.tools.iter().find_map(|tool| failed.get_key_value(tool.name)) {
                Some((tool, end)) => {
                    let reason = format!("needs {tool}: see {}", end.log.display());
                    self.report.add(step.name, Outcome::Skipped(reason));
                }
                None => ready.push(Due { step, key }),
            }
        }
        Ok(ready)
    }

    fn run_steps(&mut self, mut waiting: Vec<Due<'_>>, network: Network) -> Result<(), String> {
        let mut running: Vec<(Due<'_>, Job)> = Vec::new();
        while !waiting.is_empty() || !running.is_empty() {
            let manners = Vec::from_iter(running.iter().map(|(due, _)| due.step.manner));
            let next = schedule::next(waiting.iter().map(|due| due.step.manner), &manners, network);
            if let Some(next) = next {
                let due = waiting.remove(next);
                let step = due.step;
                self.report.starts(step.name);
                let wrapper = network.wrapper(step.manner);
                running.push((
                    due,
                    self.shell
                        .start(step.name, wrapper, step.script, step.time_limit)?,
                ));
                continue;
            }
            std::thread::sleep(POLL_EVERY);
            for (due, mut job) in std::mem::take(&mut running) {
                match job.poll()? {
                    Some(end) => self.conclude(&due, end)?,
                    None => running.push((due, job)),
                }
            }
        }
        Ok(())
    }

    /// Records and reports how a step has ended.
    fn conclude(&mut self, due: &Due<'_>, end: job::End) -> Result<(), String> {
        // After an edit, the step may have seen a mixture of two versions, so we record its result for neither.
        let was_edited = self.records.key(due.step)? != due.key;
        let outcome = if end.failure.is_some() {
            if !was_edited {
                self.records.add_failure(&due.key)?;
            }
            Outcome::Failed(end)
        } else if was_edited {
            Outcome::Skipped("its inputs changed during the run".to_owned())
        } else {
            let pass = Pass::new(&end, self.records.failures(&due.key));
            self.records.add_pass(&due.key, &pass)?;
            Outcome::Passed(pass)
        };
        self.report.add(due.step.name, outcome);
        self.records.update_ledger(due.step, &due.key)
    }
}
