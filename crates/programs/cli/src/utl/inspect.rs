//! The `inspect` command, which shows what a copy that was set aside holds, and can turn it into a snapshot. It works on
//! a temporary file, so the copy itself never changes.

use std::path::{Path, PathBuf};

use backup::{Replayer, Rules};
use bbolt::{Db, Options};
use disk::RealDisk;
use recovery::{Directories, Files, Local, Members};
use serde_json::{Map, Value, json};
use wal::{Record, Salvaged};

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

const BATCH_ENTRIES: usize = 1000;

type Facts = Map<String, Value>;

pub(super) fn inspect(parsed: &Parsed) -> Result<(), Failure> {
    let (given, save) = (Path::new(one_file(parsed, "inspect")?), parsed.text("save"));
    let format = parsed.text("write-out");
    if !["simple", "json"].contains(&format) {
        return Err(Failure::unsupported_format().with_tip("this command has the formats simple and json"));
    }
    let path = std::fs::File::open(given).and_then(|_| given.canonicalize());
    let path = path.map_err(|error| Failure::of_file(given, &error))?;
    let output = (!save.is_empty())
        .then(|| Output::open_new(Path::new(save)))
        .transpose()?;
    let mut facts = Facts::new();
    if let Some(kept) = aside::Kept::at(&RealDisk::shared(), &path, None) {
        facts.insert("reason".into(), json!(kept.reason.text()));
        facts.extend(kept.time.map(|time| ("time".into(), json!(time))));
    }
    let work = tempfile::tempdir()?;
    let wal = Some(parsed.text("wal-dir")).filter(|dir| !dir.is_empty());
    let db = match path.extension().is_some_and(|end| end == "broken") {
        true => describe_broken(&path, work.path(), &mut facts).map(|()| None)?,
        false => load(&path, wal.map(PathBuf::from), &work.path().join("db"), &mut facts)?,
    };
    match format {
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

/// Builds the copy's last state in `scratch`. Damage is a fact to report, and gives `None` if it leaves nothing to read.
fn load(path: &Path, wal: Option<PathBuf>, scratch: &Path, facts: &mut Facts) -> Result<Option<Db>, Failure> {
    let dirs = Directories {
        disk: RealDisk::shared(),
        data: path.to_owned(),
        wal,
    };
    let alone = [path.to_owned(), path.join("db")]
        .into_iter()
        .find(|file| file.is_file());
    let local = match alone {
        Some(_) => Local::default(),
        None => Local::read(&dirs, &mut Members::default(), &mut |_| ())?,
    };
    match &local.files {
        Files::InUse => return Err(recovery::Error::InUse(dirs.data_file()).into()),
        Files::Damaged(text) => drop(facts.insert("problem".into(), json!(text))),
        Files::Empty | Files::Intact(_) => {}
    }
    facts.extend(
        local
            .cluster_id
            .map(|id| ("cluster".into(), json!(format!("{id:x}")))),
    );
    let (file, entries) = match local.survivor() {
        Some(survivor) => (survivor.data_file.clone(), &survivor.entries[..]),
        None => (alone.unwrap_or_else(|| dirs.data_file()), &[][..]),
    };
    if dirs.end_if_intact(&file).is_none() {
        let text = format!("{} is damaged, missing or unreadable", file.display());
        facts.entry("problem").or_insert(json!(text));
        return Ok(None);
    }
    disk::copy_file(&RealDisk, &file, &RealDisk, scratch).map_err(|error| {
        Failure::of_file(scratch, &error).with_tip("set TMPDIR to a directory with room for the data file")
    })?;
    let replayed = Replayer::open(scratch, Rules::default()).and_then(|mut replayer| {
        (entries.chunks(BATCH_ENTRIES)).try_for_each(|entries| replayer.apply(entries))?;
        replayer.finish()
    });
    if let Err(error) = replayed {
        facts.entry("problem").or_insert(json!(error.to_string()));
        return Ok(None);
    }
    let db = Db::open(&dirs.disk, scratch, Options::default()).map_err(failed)?;
    let rows = db.snapshot();
    facts.extend([
        (
            "index".into(),
            json!(mvcc::schema::consistent_index(&rows).map_err(failed)?.0),
        ),
        (
            "revision".into(),
            json!(aside::revision_of(&rows).map_err(failed)?),
        ),
        (
            "keys".into(),
            json!(mvcc::status_of_file(&rows).map_err(failed)?.keys),
        ),
    ]);
    Ok(Some(db))
}

/// Counts the log entries that can still be read in a WAL segment. A `.snap` file has none.
fn describe_broken(path: &Path, work_dir: &Path, facts: &mut Facts) -> Result<(), Failure> {
    std::os::unix::fs::symlink(path, work_dir.join(format!("{0:016x}-{0:016x}.wal", 0)))?;
    let (mut entries, mut last) = (0u64, None);
    let mut count = |found| {
        if let Salvaged::Record(Record::Entry(entry)) = found {
            (entries, last) = (entries + 1, Some(entry.index));
        }
    };
    wal::salvage(&RealDisk, work_dir, &mut count).map_err(failed)?;
    facts.insert("entries".into(), json!(entries));
    facts.extend(last.map(|index| ("index".into(), json!(index))));
    Ok(())
}
