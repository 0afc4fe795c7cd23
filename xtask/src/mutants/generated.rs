//! Runs the mutants that cargo-mutants generates for the core crates. That tool would build each of them. Here, one
//! build contains all of them behind switches ("mutant schemata"), and a mutant runs only the tests that reach it.

mod build;
mod journal;
mod list;
mod runner;
mod schema;
mod survivors;

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use super::judge::cpu_seconds;
use journal::{Fact, Journal};
use list::Mutant;
use runner::{End, Test};
use survivors::Explanations;

const USAGE: &str = "\
usage: cargo xtask mutants --generated [OPTION ...] [CRATE | FILE ...]

Fails if a mutant survives that xtask/survivors does not explain. Needs Linux and `cargo install cargo-mutants`.

  --resume        keep the earlier results: run only survivors, with the tests that they have not passed yet
  --seconds N     leave a mutant after N CPU seconds, and a test after a third of that; default: no limit
  --tests WORD    use only the tests that have this word in `PACKAGE/TARGET NAME`
  --unexplained   skip the explained survivors
";

/// The crates with mutants.
const CRATES: [&str; 5] = ["raft", "wal", "state", "mvcc", "bbolt"];
/// The tests of these crates judge, too.
const OTHER_JUDGES: [&str; 2] = ["member", "recovery"];

#[derive(Default)]
struct Options {
    resumes: bool,
    skips_explained: bool,
    mutant_ms_max: Option<u64>,
    tests: String,
    places: Vec<String>,
}

/// Runs the mutants of the crates or files in the arguments, or all.
pub fn run_all(args: &[String]) -> Result<(), String> {
    let options = parse(args).ok_or(USAGE)?;
    fs::create_dir_all(dir()).map_err(failure_at(&dir()))?;
    let mutants = list::all()?;
    let mut chosen: Vec<&Mutant> = mutants.iter().filter(|_| options.places.is_empty()).collect();
    for place in &options.places {
        let before = chosen.len();
        chosen.extend(
            mutants
                .iter()
                .filter(|mutant| mutant.package == place || mutant.file.ends_with(place)),
        );
        if chosen.len() == before {
            return Err(format!(
                "{place} has no mutants: name one of {CRATES:?} or a file in them"
            ));
        }
    }
    let explanations = Explanations::read(&mutants)?;
    let mut journal = Journal::open(options.resumes)?;
    let programs = build::build(&mutants, &mut journal)?;
    let tests = runner::measure(&programs, &options.tests)?;
    let (mut ranking, before) = (Ranking::default(), cpu_seconds());
    for (done, mutant) in chosen.iter().enumerate() {
        let is_skipped = options.skips_explained && explanations.kind(mutant).is_some();
        if journal.verdict(mutant).is_none() && !is_skipped {
            try_mutant(mutant, &tests, &options, &mut ranking, &mut journal)?;
        }
        if (done + 1) % 200 == 0 || done + 1 == chosen.len() {
            eprintln!(
                "{} of {} mutants, {:.0} CPU s",
                done + 1,
                chosen.len(),
                cpu_seconds() - before
            );
        }
    }
    explanations.report(&chosen, &journal)
}

fn parse(args: &[String]) -> Option<Options> {
    let (mut options, mut args) = (Options::default(), args.iter());
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--resume" => options.resumes = true,
            "--unexplained" => options.skips_explained = true,
            "--seconds" => options.mutant_ms_max = Some((args.next()?.parse::<f64>().ok()? * 1000.0) as u64),
            "--tests" => options.tests = args.next()?.clone(),
            _ if arg.starts_with('-') => return None,
            _ => options.places.push(arg.clone()),
        }
    }
    Some(options)
}

/// Runs the tests that reach a mutant, up to the first failure.
fn try_mutant<'a>(
    mutant: &'a Mutant,
    tests: &'a [Test],
    options: &Options,
    ranking: &mut Ranking<'a>,
    journal: &mut Journal,
) -> Result<(), String> {
    let mutant_ms_max = options.mutant_ms_max.unwrap_or(u64::MAX);
    let test_ms_max = mutant_ms_max / 3;
    let mut tests: Vec<&Test> = tests
        .iter()
        .filter(|test| test.reaches(mutant) && journal.passed_ms(mutant, &test.name) < test_ms_max)
        .collect();
    tests.sort_by_cached_key(|test| ranking.cost(mutant, test, test_ms_max));
    let mut spent_ms = 0;
    for test in tests {
        let (end, cpu_ms) = test.run(mutant, test.hang_ms().min(test_ms_max))?;
        let fact = match end {
            End::Passed => Fact::Passed(u64::MAX),
            End::OutOfTime if cpu_ms < test.hang_ms() => Fact::Passed(test_ms_max),
            End::OutOfTime | End::Blocked => Fact::Hangs,
            End::Failed => Fact::Fails,
        };
        journal.add(mutant, fact, &test.name)?;
        let is_found = journal.verdict(mutant).is_some();
        ranking.add(mutant, test, is_found);
        spent_ms += cpu_ms;
        if is_found || spent_ms >= mutant_ms_max {
            break;
        }
    }
    Ok(())
}

/// How often a test has run and failed with the mutants of a file.
#[derive(Default)]
struct Ranking<'a>(BTreeMap<(&'a str, &'a str), (u64, u64)>);

impl<'a> Ranking<'a> {
    fn add(&mut self, mutant: &'a Mutant, test: &'a Test, is_found: bool) {
        let (runs, failures) = self.0.entry((&mutant.file, &test.name)).or_default();
        *runs += 1;
        *failures += u64::from(is_found);
    }

    /// The expected time for one failure. The tests of the mutant's own crate are more likely to fail.
    fn cost(&self, mutant: &'a Mutant, test: &'a Test, test_ms_max: u64) -> u64 {
        let (runs, failures) = self.0.get(&(&*mutant.file, &*test.name)).unwrap_or(&(0, 0));
        let distance = if test.name.starts_with(mutant.package) {
            1
        } else {
            20
        };
        test.cpu_ms.min(test_ms_max) * distance * (runs + 2) / (4 * failures + 1)
    }
}

/// The directory for the copy of the sources, its build and the results.
fn dir() -> PathBuf {
    crate::target().join("mutants/generated")
}

/// The text that `make` returns. It is kept in a file, and used again as long as `inputs` are the same.
fn cached(inputs: impl Hash, make: impl FnOnce() -> Result<String, String>) -> Result<String, String> {
    let (cache, name) = (dir().join("cache"), format!("{:016x}", hash(inputs)));
    let path = cache.join(name);
    fs::read_to_string(&path).or_else(|_| {
        let (text, unfinished) = (make()?, cache.join(std::process::id().to_string()));
        fs::create_dir_all(&cache)
            .and_then(|()| fs::write(&unfinished, &text))
            .and_then(|()| fs::rename(&unfinished, &path))
            .map_err(failure_at(&path))?;
        Ok(text)
    })
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn failure_at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// The standard output of a command that must succeed.
fn output(command: &mut std::process::Command) -> Result<String, String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}
