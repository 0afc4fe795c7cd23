//! Gets the mutants from cargo-mutants, and gives each a key that stays the same when other lines change.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::process::Command;

use serde_json::Value;

use super::schema::{Site, Sites};
use super::{CRATES, cached, failure_at, output};
use crate::root;

/// One generated defect.
pub struct Mutant {
    pub package: &'static str,
    /// The path of the file in the repository.
    pub file: String,
    pub line: u64,
    /// The file, the function and the changed line: `raft/src/log.rs Log::compact: if count {{> to >=}} 0 {`.
    pub key: String,
    /// The number of the mutant in its crate, from 1.
    pub number: usize,
    /// The number of the first mutant with the same site.
    pub switch: usize,
    /// The place of the switch. Constants have none.
    pub site: Option<Site>,
    /// The bytes to replace.
    pub span: Range<usize>,
    pub replacement: String,
}

/// The mutants of all core crates.
pub fn all() -> Result<Vec<Mutant>, String> {
    let mut mutants = Vec::new();
    for package in CRATES {
        mutants.extend(of_crate(package)?);
    }
    let mut counts = BTreeMap::new();
    for mutant in &mut mutants {
        let count = counts.entry(mutant.key.clone()).or_insert(0);
        *count += 1;
        if *count > 1 {
            mutant.key += &format!(" #{count}");
        }
    }
    Ok(mutants)
}

fn of_crate(package: &'static str) -> Result<Vec<Mutant>, String> {
    let list = |format| {
        output(
            Command::new("cargo")
                .args(["mutants", "--package", package])
                .args(format)
                .current_dir(root()),
        )
    };
    let read = |file: &str| fs::read_to_string(root().join(file)).map_err(failure_at(file.as_ref()));
    let mut sources = BTreeMap::new();
    let files = output(
        Command::new("git")
            .args([
                "grep",
                "--untracked",
                "-l",
                "",
                &format!("crates/{package}/src/*.rs"),
            ])
            .current_dir(root()),
    )?;
    for file in files.lines() {
        sources.insert(file, read(file)?);
    }
    let json = cached((&sources, read(".cargo/mutants.toml")?), || {
        list(["--list", "--json"])
    })?;
    let entries: Vec<Value> =
        serde_json::from_str(&json).map_err(|error| format!("cargo mutants: {error}"))?;
    let mut mutants: Vec<Mutant> = Vec::new();
    for (file, source) in sources {
        let sites = Sites::find(&source).map_err(|error| format!("{file}: {error}"))?;
        let first = mutants.len();
        for entry in entries.iter().filter(|entry| entry["file"] == file) {
            let mut mutant = parse(entry, package, mutants.len() + 1, &source, &sites)
                .ok_or_else(|| format!("cargo mutants lists a mutant in an unknown form: {entry}"))?;
            if let Some(other) = mutants[first..].iter().find(|other| other.site == mutant.site) {
                mutant.switch = other.switch;
            }
            mutants.push(mutant);
        }
    }
    Ok(mutants)
}

fn parse(entry: &Value, package: &'static str, number: usize, source: &str, sites: &Sites) -> Option<Mutant> {
    let (file, genre) = (entry["file"].as_str()?, entry["genre"].as_str()?);
    let span = offset(source, &entry["span"]["start"])?..offset(source, &entry["span"]["end"])?;
    let replacement = entry["replacement"].as_str()?;
    let before = source[..span.start].rsplit('\n').next()?.trim_start();
    let (old, after) = (
        source[span.clone()].lines().next()?,
        source[span.end..].lines().next()?,
    );
    let change = match genre {
        "FnValue" => ["{{return ", replacement, "}}"].concat(),
        _ if replacement.is_empty() => [before, "{{delete ", old, "}}", after].concat(),
        _ => [before, "{{", old, " to ", replacement, "}}", after].concat(),
    };
    let function = entry["function"]["function_name"].as_str().unwrap_or("const");
    Some(Mutant {
        package,
        file: file.to_owned(),
        line: entry["span"]["start"]["line"].as_u64()?,
        key: format!("{} {function}: {change}", file.strip_prefix("crates/")?),
        number,
        switch: number,
        site: sites.of(genre, &span, replacement),
        span,
        replacement: replacement.to_owned(),
    })
}

/// The byte at a line and a column, which count from 1. Columns count characters.
fn offset(source: &str, position: &Value) -> Option<usize> {
    let index = |name: &str| (position[name].as_u64()? as usize).checked_sub(1);
    let line: usize = source
        .split_inclusive('\n')
        .take(index("line")?)
        .map(str::len)
        .sum();
    Some(line + source[line..].char_indices().nth(index("column")?)?.0)
}
