//! Keeps each result in a file at once, so that a run can be resumed. A line has a fact, the key of a mutant, and the
//! name of the test or the error of the compiler.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Write;

use super::list::Mutant;
use super::{dir, failure_at};

/// The results so far, by the keys of the mutants.
pub struct Journal {
    file: File,
    verdicts: HashMap<String, Fact>,
    passes: HashMap<String, HashMap<String, u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fact {
    DoesNotCompile,
    Fails,
    Hangs,
    /// A test did not fail within this many milliseconds. The largest number means that the test has ended.
    Passed(u64),
}

impl Journal {
    pub fn open(resumes: bool) -> Result<Journal, String> {
        let path = dir().join("journal.tsv");
        if !resumes {
            fs::write(&path, "").map_err(failure_at(&path))?;
        }
        let mut journal = Journal {
            file: File::options()
                .create(true)
                .append(true)
                .open(&path)
                .map_err(failure_at(&path))?,
            verdicts: HashMap::new(),
            passes: HashMap::new(),
        };
        let text = fs::read_to_string(&path).map_err(failure_at(&path))?;
        for (fact, key, detail) in text.lines().filter_map(parse) {
            journal.remember(key, fact, detail);
        }
        Ok(journal)
    }

    pub fn add(&mut self, mutant: &Mutant, fact: Fact, detail: &str) -> Result<(), String> {
        self.remember(&mutant.key, fact, detail);
        let line = format!("{fact:?}\t{}\t{detail}\n", mutant.key);
        self.file.write_all(line.as_bytes()).map_err(failure_at(&dir()))
    }

    /// The fact that has ended the work on a mutant. A survivor has none.
    pub fn verdict(&self, mutant: &Mutant) -> Option<Fact> {
        self.verdicts.get(&mutant.key).copied()
    }

    /// The time for which a test has run with a mutant and did not fail.
    pub fn passed_ms(&self, mutant: &Mutant, test: &str) -> u64 {
        *self
            .passes
            .get(&mutant.key)
            .and_then(|tests| tests.get(test))
            .unwrap_or(&0)
    }

    /// The number of tests that have run with a mutant and did not fail.
    pub fn passed_count(&self, mutant: &Mutant) -> usize {
        self.passes.get(&mutant.key).map_or(0, HashMap::len)
    }

    fn remember(&mut self, key: &str, fact: Fact, detail: &str) {
        if let Fact::Passed(ms) = fact {
            self.passes
                .entry(key.to_owned())
                .or_default()
                .insert(detail.to_owned(), ms);
        } else {
            self.verdicts.insert(key.to_owned(), fact);
        }
    }
}

fn parse(line: &str) -> Option<(Fact, &str, &str)> {
    let mut fields = line.split('\t');
    let fact = match fields.next()? {
        "DoesNotCompile" => Fact::DoesNotCompile,
        "Fails" => Fact::Fails,
        "Hangs" => Fact::Hangs,
        other => Fact::Passed(other.strip_prefix("Passed(")?.strip_suffix(')')?.parse().ok()?),
    };
    Some((fact, fields.next()?, fields.next()?))
}
