//! Finds out what a copy that was set aside holds. This works on a temporary file, so the copy itself never changes.

use std::path::{Path, PathBuf};

use backup::Rules;
use bbolt::{Db, Options};
use disk::RealDisk;
use serde_json::{Map, Value, json};
use wal::{Record, Salvaged};

use crate::error::Error;
use crate::exchange::Directories;
use crate::local::{Files, Local};
use crate::members::Members;

/// What is known about a copy, such as its revision, by name.
pub type Facts = Map<String, Value>;

/// Describes the copy at the canonical `path`, whose WAL is in `wal` if it has a separate one. Also returns its last
/// state, which is built in the empty directory `work_dir`, unless there is no intact data file.
pub fn inspect(path: &Path, wal: Option<PathBuf>, work_dir: &Path) -> Result<(Facts, Option<Db>), Error> {
    let mut facts = Facts::new();
    if let Some(kept) = aside::Kept::at(&RealDisk::shared(), path, None) {
        facts.insert("reason".into(), json!(kept.reason.text()));
        facts.extend(kept.time.map(|time| ("time".into(), json!(time))));
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.ends_with(".broken") && !name.starts_with("db.") {
        describe_broken(path, work_dir, &mut facts)?;
        return Ok((facts, None));
    }
    let db = load(path, wal, &work_dir.join("db"), &mut facts)?;
    Ok((facts, db))
}

/// Builds the copy's last state in `scratch`. Damage is a fact to report, and gives `None` if it leaves nothing to read.
fn load(path: &Path, wal: Option<PathBuf>, scratch: &Path, facts: &mut Facts) -> Result<Option<Db>, Error> {
    let dirs = Directories {
        disk: RealDisk::shared(),
        data: path.to_owned(),
        wal,
    };
    let lone_data_file = [path.to_owned(), path.join("db")]
        .into_iter()
        .find(|file| file.is_file());
    let local = match lone_data_file {
        Some(_) => Local::default(),
        None => Local::read(&dirs, &mut Members::default(), &mut |_| ())?,
    };
    match &local.files {
        Files::InUse => return Err(Error::InUse(dirs.data_file())),
        Files::Damaged(text) => {
            facts.insert("problem".into(), json!(text));
        }
        Files::Empty | Files::Intact(_) => {}
    }
    if let Some(id) = local.cluster_id {
        facts.insert("cluster".into(), json!(format!("{id:x}")));
    }
    let (file, entries) = match local.survivor() {
        Some(survivor) => (survivor.data_file.clone(), &survivor.entries[..]),
        None => (lone_data_file.unwrap_or_else(|| dirs.data_file()), &[][..]),
    };
    if dirs.end_if_intact(&file).is_none() {
        let text = format!("{} is damaged, missing or unreadable", file.display());
        facts.entry("problem").or_insert(json!(text));
        return Ok(None);
    }
    disk::copy_file(&RealDisk, &file, &RealDisk, scratch)
        .map_err(|error| Error::Scratch(scratch.to_owned(), error))?;
    if let Err(error) = crate::replay::apply_all(scratch, Rules::default(), entries) {
        facts.entry("problem").or_insert(json!(error.to_string()));
        return Ok(None);
    }
    let db = Db::open(&dirs.disk, scratch, Options::default())?;
    let rows = db.snapshot();
    facts.extend([
        ("index".into(), json!(mvcc::schema::consistent_index(&rows)?.0)),
        ("revision".into(), json!(aside::revision_of(&rows)?)),
        ("keys".into(), json!(mvcc::status_of_file(&rows)?.keys)),
    ]);
    Ok(Some(db))
}

/// Counts the log entries that can still be read in a WAL segment. A `.snap` file has none.
fn describe_broken(path: &Path, work_dir: &Path, facts: &mut Facts) -> Result<(), Error> {
    // `salvage` only reads files that are named like segments.
    let segment = work_dir.join("0000000000000000-0000000000000000.wal");
    std::os::unix::fs::symlink(path, segment).map_err(Error::at(work_dir))?;
    let mut entries = 0u64;
    let mut last = None;
    let mut count = |found| {
        if let Salvaged::Record(Record::Entry(entry)) = found {
            entries += 1;
            last = Some(entry.index);
        }
    };
    wal::salvage(&RealDisk, work_dir, &mut count)?;
    facts.insert("entries".into(), json!(entries));
    facts.extend(last.map(|index| ("index".into(), json!(index))));
    Ok(())
}
