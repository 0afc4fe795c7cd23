//! Compares the survivors with the lists in xtask/survivors. A list has lines of the form `KIND: reason`, each followed
//! by the indented keys of its mutants.

use std::collections::{BTreeMap, HashSet};
use std::fs;

use super::journal::{Fact, Journal};
use super::list::Mutant;
use super::{CRATES, failure_at};
use crate::root;

/// The kinds of explanations, which docs/reliability.md defines.
const KINDS: [&str; 4] = ["equivalent", "tuning", "text", "gap"];
const RESULTS: [&str; 5] = ["mutants", "no switch", "do not compile", "fail", "hang"];
const UNEXPLAINED: &str = "unexplained";

/// The kind of explanation for each listed key.
pub struct Explanations(BTreeMap<String, &'static str>);

impl Explanations {
    /// Reads the lists. Each key must belong to one of the mutants.
    pub fn read(mutants: &[Mutant]) -> Result<Explanations, String> {
        let mut keys: HashSet<&str> = mutants.iter().map(|mutant| &*mutant.key).collect();
        let (mut kinds, mut errors) = (BTreeMap::new(), Vec::new());
        for package in CRATES {
            let path = root().join(format!("xtask/survivors/{package}.txt"));
            let text = fs::read_to_string(&path).map_err(failure_at(&path))?;
            let mut kind = None;
            for line in text.lines().filter(|line| !line.is_empty()) {
                match (line.strip_prefix("    "), kind) {
                    (None, _) => {
                        kind = KINDS
                            .into_iter()
                            .find(|kind| line.starts_with(&format!("{kind}: ")))
                    }
                    (Some(key), Some(kind)) if keys.remove(key) => drop(kinds.insert(key.to_owned(), kind)),
                    (Some(key), Some(_)) => {
                        errors.push(format!("remove this outdated or repeated key: {key}"))
                    }
                    (Some(key), None) => {
                        errors.push(format!("begin the reason with one of {KINDS:?}: {key}"))
                    }
                }
            }
        }
        match errors.is_empty() {
            true => Ok(Explanations(kinds)),
            false => Err(format!("xtask/survivors:\n  {}", errors.join("\n  "))),
        }
    }

    pub fn kind(&self, mutant: &Mutant) -> Option<&'static str> {
        self.0.get(&mutant.key).copied()
    }

    /// Prints the table of results. Fails for a survivor that is not listed, and for a listed mutant that fails a test.
    pub fn report(&self, mutants: &[&Mutant], journal: &Journal) -> Result<(), String> {
        let [all, no_switch, not_compiled, fail, hang] = RESULTS;
        let mut rows: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
        let mut mismatches = 0;
        for mutant in mutants {
            let Mutant { file, line, key, .. } = mutant;
            let column = match (journal.verdict(mutant), self.kind(mutant)) {
                _ if mutant.site.is_none() => no_switch,
                (Some(Fact::DoesNotCompile), _) => not_compiled,
                (Some(Fact::Fails), _) => fail,
                // A mutant that only costs time can be on either side of the limit.
                (_, Some(kind)) => kind,
                (Some(_), None) => hang,
                (None, None) => UNEXPLAINED,
            };
            if column == UNEXPLAINED {
                println!(
                    "SURVIVED {} tests at {file}:{line}\n    {key}",
                    journal.passed_count(mutant)
                );
                mismatches += 1;
            } else if self.kind(mutant).is_some_and(|kind| kind != column) {
                println!("LISTED, but no survivor, at {file}:{line}\n    {key}");
                mismatches += 1;
            }
            for column in [all, column] {
                *rows.entry(mutant.package).or_default().entry(column).or_default() += 1;
            }
        }
        let columns = [&RESULTS[..], &KINDS, &[UNEXPLAINED]].concat();
        println!("| crate | {} |", columns.join(" | "));
        for (package, counts) in rows {
            let cells: Vec<String> = columns
                .iter()
                .map(|column| counts.get(column).unwrap_or(&0).to_string())
                .collect();
            println!("| `{package}` | {} |", cells.join(" | "));
        }
        match mismatches {
            0 => Ok(()),
            _ => Err(format!(
                "{mismatches} mutants differ from xtask/survivors: add tests, or update the lists"
            )),
        }
    }
}
