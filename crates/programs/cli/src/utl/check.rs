//! The `check` command, which prints what [`recovery::check`] finds in the files of a stopped member.

use std::path::Path;

use recovery::check::Report;
use serde_json::json;

use super::{failed, one_file};
use crate::flags::{Command, Parsed, command, text_flag};
use crate::progress::Progress;
use crate::{EXIT_ERROR, Failure, json};

pub(super) const CHECK: Command = command(
    &["check"],
    "<data directory>",
    "Checks a stopped member's files for damage, and explains how to repair them",
)
.flags(&[
    text_flag(
        "data-dir",
        "The data directory, as an alternative to the argument",
    ),
    text_flag("wal-dir", "The member's WAL directory, if it has a separate one"),
]);

pub(super) fn check(parsed: &Parsed) -> Result<(), Failure> {
    let dir = match parsed.text("data-dir") {
        "" => one_file(parsed, "check")?,
        dir if parsed.args.is_empty() => dir,
        _ => return Err(Failure::bad_args("give the data directory only once")),
    };
    let format = parsed.text("write-out");
    if !["simple", "json"].contains(&format) {
        return Err(Failure::unsupported_format().with_tip("this command has the formats simple and json"));
    }
    let mut report = examine(dir, parsed.text("wal-dir"))?;
    report.problems.append(&mut report.refusals);
    match format {
        "json" => say!("{}", json::line(&to_json(&report))),
        _ => print(&report, dir),
    }
    match report.problems.len() {
        0 => Ok(()),
        _ if format == "json" => Err(Failure::new(EXIT_ERROR, "")),
        1 => Err(failed("1 problem found")),
        count => Err(failed(format!("{count} problems found"))),
    }
}

/// Checks the files for `doctor --offline`. An error means that no check was possible.
pub(crate) fn for_doctor(dir: &str, wal_dir: &str) -> Result<doctor::Files, Failure> {
    let Report {
        problems,
        refusals,
        notes,
        ..
    } = examine(dir, wal_dir)?;
    Ok(doctor::Files {
        problems,
        refusals,
        notes,
    })
}

fn examine(dir: &str, wal_dir: &str) -> Result<Report, recovery::Error> {
    let wal_dir = (!wal_dir.is_empty()).then(|| Path::new(wal_dir));
    let mut progress = Progress::of_bytes("checking", 0);
    recovery::check::check(Path::new(dir), wal_dir, &mut |done, total| {
        progress.set(done, total)
    })
}

fn to_json(report: &Report) -> serde_json::Value {
    // Converts a fact's name to camel case for JSON output, so that `last entry` becomes `lastEntry`.
    let field = |name: &str| match name.split_once(' ') {
        Some((first, second)) => format!("{first}{}{}", second[..1].to_uppercase(), &second[1..]),
        None => name.to_owned(),
    };
    let facts = report.facts.iter();
    let mut out: serde_json::Map<_, _> = facts.map(|(name, value)| (field(name), value.clone())).collect();
    out.insert("healthy".to_owned(), json!(report.problems.is_empty()));
    out.insert("problems".to_owned(), json!(report.problems));
    out.insert("notes".to_owned(), json!(report.notes));
    out.into()
}

fn print(report: &Report, dir: &str) {
    for (name, value) in &report.facts {
        match value.as_str() {
            Some(text) => say!("{name}: {text}"),
            None => say!("{name}: {value}"),
        }
    }
    report.notes.iter().for_each(|text| say!("note: {text}"));
    report.problems.iter().for_each(|text| say!("problem: {text}"));
    if report.problems.is_empty() {
        say!("{dir} is in order");
    }
}
