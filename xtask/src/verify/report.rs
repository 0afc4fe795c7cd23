//! Prints the progress of a run, and the table of results at its end.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use super::job::End;
use super::record::Pass;
use super::step::{Stage, Step};

/// How much of a failed job's log we print. In CI, that is all that anybody will see of it.
const TAIL_LINES: usize = 80;

const RED: u8 = 31;
const GREEN: u8 = 32;
const YELLOW: u8 = 33;

/// What has become of a step.
#[derive(Debug)]
pub enum Outcome {
    Passed(Pass),
    /// It has passed in an earlier run, with the same inputs.
    Remembered(Pass),
    Failed(End),
    /// It has no result, for this reason.
    Skipped(String),
}

/// The outcomes of a run.
pub struct Report {
    started: Instant,
    outcomes: BTreeMap<&'static str, Outcome>,
    /// The time spent installing and building outside tools. We report it separately, since later runs don't need it.
    installing: Duration,
    building: Duration,
}

impl Report {
    pub fn new() -> Report {
        Report {
            started: Instant::now(),
            outcomes: BTreeMap::new(),
            installing: Duration::ZERO,
            building: Duration::ZERO,
        }
    }

    pub fn starts(&self, name: &str) {
        println!("{:>7}  {name} ...", clock(self.started.elapsed()));
    }

    pub fn prepared(&mut self, stage: Stage, end: &End) {
        match stage {
            Stage::Installed | Stage::Outside => self.installing += end.took,
            Stage::Own => self.building += end.took,
        }
        if end.failure.is_some() {
            print_tail(end);
        }
    }

    pub fn add(&mut self, name: &'static str, outcome: Outcome) {
        if !matches!(outcome, Outcome::Remembered(_)) {
            println!("{:>7}  {}", clock(self.started.elapsed()), outcome.row(name));
        }
        if let Outcome::Failed(end) = &outcome {
            print_tail(end);
        }
        self.outcomes.insert(name, outcome);
    }

    /// One line for each of the steps that has an outcome.
    pub fn rows(&self, steps: &[&Step]) -> Vec<String> {
        let mut names = Vec::from_iter(steps.iter().map(|step| step.name));
        names.sort_unstable();
        let rows = names
            .into_iter()
            .filter_map(|name| Some(self.outcomes.get(name)?.row(name)));
        rows.collect()
    }

    /// Prints the table. Fails if a step has failed or was skipped.
    pub fn finish(&self, steps: &[&Step]) -> Result<(), String> {
        println!("\n{:30} {:17} {:>7}", "step", "result", "time");
        self.rows(steps).iter().for_each(|row| println!("{row}"));
        println!(
            "\nThis run took {}, of which {} went into installing tools, and {} into building Mainstay.",
            clock(self.started.elapsed()),
            clock(self.installing),
            clock(self.building)
        );
        let open = self.outcomes.iter().filter_map(|(name, outcome)| match outcome {
            Outcome::Passed(_) | Outcome::Remembered(_) => None,
            Outcome::Failed(_) | Outcome::Skipped(_) => Some(*name),
        });
        match Vec::from_iter(open).join(" ") {
            names if names.is_empty() => Ok(()),
            names => Err(format!(
                "These steps haven't passed, and the next run will try them again: {names}"
            )),
        }
    }
}

impl Outcome {
    fn row(&self, name: &str) -> String {
        let (result, colour, took, notes) = match self {
            Outcome::Passed(pass) | Outcome::Remembered(pass) => {
                let mut notes = pass.notes.clone();
                if matches!(self, Outcome::Remembered(_)) {
                    notes.insert(0, "in an earlier run".to_owned());
                }
                let colour = if pass.is_flawless() { GREEN } else { YELLOW };
                (pass.summary(), colour, clock(pass.took), notes.join("; "))
            }
            Outcome::Failed(end) => {
                let notes = format!(
                    "{}: see {}",
                    end.failure.as_deref().unwrap_or_default(),
                    end.log.display()
                );
                ("FAILED", RED, clock(end.took), notes)
            }
            Outcome::Skipped(reason) => ("SKIPPED", RED, String::new(), reason.clone()),
        };
        let row = format!(
            "{name:30} {} {took:>7}  {notes}",
            paint(&format!("{result:17}"), colour)
        );
        row.trim_end().to_owned()
    }
}

fn print_tail(end: &End) {
    let output = end.output();
    let lines = Vec::from_iter(output.lines());
    println!(
        "{}",
        paint(&format!("{} has failed. Its log ends like this:", end.name), RED)
    );
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        println!("    {line}");
    }
}

fn paint(text: &str, colour: u8) -> String {
    match !cfg!(test) && std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        true => format!("\x1b[{colour}m{text}\x1b[0m"),
        false => text.to_owned(),
    }
}

/// Formats a duration as minutes and seconds.
fn clock(duration: Duration) -> String {
    format!("{}:{:02}", duration.as_secs() / 60, duration.as_secs() % 60)
}
