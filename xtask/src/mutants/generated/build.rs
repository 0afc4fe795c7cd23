//! Builds the tests with all mutants. After a failed build, it removes the mutants that the errors point at.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::journal::{Fact, Journal};
use super::list::Mutant;
use super::{CRATES, OTHER_JUDGES, dir, schema};
use crate::mutants::{copy_tree, judge};

/// The test programs: their directory and their path, by `PACKAGE/TARGET`.
pub type Programs = BTreeMap<String, (PathBuf, PathBuf)>;

/// The mutants, each with the bytes that it has in the copy of its file.
type Places<'a> = Vec<(Range<usize>, &'a Mutant)>;

/// Builds until no error is left. Each round removes at least one mutant.
pub fn build(mutants: &[Mutant], journal: &mut Journal) -> Result<Programs, String> {
    loop {
        let places = write_tree(mutants, journal)?;
        eprintln!("building with {} mutants", places.len());
        let output = Command::new("cargo")
            .args(["build", "--tests", "--keep-going", "--message-format=json"])
            .args(
                CRATES
                    .iter()
                    .chain(&OTHER_JUDGES)
                    .map(|package| format!("--package={package}")),
            )
            .env("CARGO_TARGET_DIR", dir().join("build"))
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .env("RUSTFLAGS", "--cap-lints=allow")
            .current_dir(dir().join("tree"))
            .output()
            .map_err(|error| format!("cargo: {error}"))?;
        let messages = String::from_utf8_lossy(&output.stdout);
        if output.status.success() {
            return Ok(messages.lines().filter_map(judge::artifact).collect());
        }
        let (mut has_removed, mut others) = (false, String::new());
        for line in messages
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        {
            let error = &line["message"];
            let text = |name: &str| error[name].as_str().unwrap_or_default();
            let mut spans = error["spans"].as_array().into_iter().flatten();
            match spans.find_map(|span| mutant_at(span, &places).filter(|_| span["is_primary"] == true)) {
                Some(mutant) if text("level") == "error" => {
                    journal.add(mutant, Fact::DoesNotCompile, text("message"))?;
                    has_removed = true;
                }
                _ => others += text("rendered"),
            }
        }
        if !has_removed {
            return Err(others + &String::from_utf8_lossy(&output.stderr));
        }
    }
}

fn write_tree<'a>(mutants: &'a [Mutant], journal: &mut Journal) -> Result<Places<'a>, String> {
    let mut all_places = Vec::new();
    copy_tree(&dir().join("tree"), |name, source| {
        let mut codes = Vec::new();
        for mutant in mutants
            .iter()
            .filter(|mutant| mutant.file == name && mutant.site.is_some())
        {
            if journal.verdict(mutant) != Some(Fact::DoesNotCompile) {
                match schema::code(source, mutant) {
                    Some(code) => codes.push((mutant, code)),
                    None => journal.add(mutant, Fact::DoesNotCompile, "syntax error")?,
                }
            }
        }
        let (mut text, places) = schema::insert(source, &codes);
        all_places.extend(places);
        if let Some(package) = CRATES
            .into_iter()
            .find(|package| name == format!("crates/{package}/src/lib.rs"))
        {
            text += &schema::runtime(
                package,
                mutants.iter().filter(|mutant| mutant.package == package).count(),
            );
        }
        Ok(text)
    })?;
    Ok(all_places)
}

/// The mutant that contains a span of the compiler, or the call of the macro that contains the span.
fn mutant_at<'a>(span: &Value, places: &Places<'a>) -> Option<&'a Mutant> {
    let at = span["byte_start"].as_u64()? as usize;
    let place = places
        .iter()
        .find(|(bytes, mutant)| bytes.contains(&at) && span["file_name"] == *mutant.file);
    place
        .map(|(_, mutant)| *mutant)
        .or_else(|| mutant_at(&span["expansion"]["span"], places))
}
