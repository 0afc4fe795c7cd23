//! The `inspect` command, which shows what a copy that was set aside holds, and can turn it into a snapshot.

use std::path::Path;

use super::{failed, one_file};
use crate::flags::{Command, Parsed, command, text_flag};
use crate::output::Output;
use crate::{Failure, json};

pub(super) const INSPECT: Command = command(
    &["inspect"],
    "<copy>",
    "Shows what is in data that a member has set aside, and can save it as a snapshot",
)
.flags(&[
    text_flag("wal-dir", "The copy's WAL directory, if it has a separate one"),
    text_flag(
        "save",
        "Write a snapshot to this new file. It includes the writes that are only in the copy's WAL",
    ),
]);

pub(super) fn inspect(parsed: &Parsed) -> Result<(), Failure> {
    let given = Path::new(one_file(parsed, "inspect")?);
    let save = parsed.text("save");
    let format = parsed.text("write-out");
    if !["simple", "json"].contains(&format) {
        return Err(Failure::unsupported_format().with_tip("this command has the formats simple and json"));
    }
    // Open the copy first, so that a lack of permission isn't reported as damage.
    let path = std::fs::File::open(given).and_then(|_| given.canonicalize());
    let path = path.map_err(|error| Failure::of_file(given, &error))?;
    let output = match save {
        "" => None,
        file => Some(Output::open_new(Path::new(file))?),
    };
    let work = tempfile::tempdir()?;
    let (facts, db) = recovery::inspect::inspect(&path, parsed.path("wal-dir"), work.path())?;
    match format {
        // The snapshot may be going to the standard output.
        _ if output.as_ref().is_some_and(Output::is_stream) => {}
        "json" => say!("{}", json::line(&facts.into())),
        _ => facts.iter().for_each(|(name, value)| match value.as_str() {
            Some(text) => say!("{name}: {text}"),
            None => say!("{name}: {value}"),
        }),
    }
    match (output, db) {
        (Some(mut output), Some(db)) => {
            backup::write_snapshot(db.snapshot().stream(), &mut output.file)
                .map_err(|error| Failure::of_file(&output.path, &error))?;
            output.finish()?;
            note!("Snapshot saved at {save}");
        }
        (Some(_), None) => return Err(failed("this copy has no intact data file, so nothing was saved")),
        (None, Some(_)) => {
            note!("To read the keys, add --save=copy.db, and restore that snapshot into a spare directory.")
        }
        (None, None) => {}
    }
    Ok(())
}
