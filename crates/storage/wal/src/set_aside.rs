//! Reads committed entries from the segments that [`Wal::discard`](crate::Wal::discard) has set aside.
//!
//! A damaged segment has to go, or the member couldn't start again. But most of its records are intact, and the log archive
//! or a repair from the backups may still need them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use disk::Disk;
use types::{LogIndex, Term};

use crate::error::At;
use crate::salvage::salvage_files;
use crate::segment_name::{SegmentName, check_sequence};
use crate::{Entry, Error, Record, Salvaged};

/// Like [`crate::CommittedReader::read`], but holds the entries in memory. A damaged record between two of them may have
/// replaced the earlier one, so it counts like a missing entry.
pub(crate) fn read(
    disk: &dyn Disk,
    dir: &Path,
    first: LogIndex,
    last: (LogIndex, Term),
) -> Result<Option<Vec<Entry>>, Error> {
    let mut run = Run {
        first,
        last,
        entries: Vec::new(),
        is_final: false,
    };
    let files = files_from(disk, dir, first)?;
    salvage_files(disk, files.into_iter(), &mut |found| run.add(found))?;
    Ok(run.is_complete().then_some(run.entries))
}

/// The wanted entries that we have found so far.
struct Run {
    first: LogIndex,
    last: (LogIndex, Term),
    /// Consecutive, and beginning at `first`.
    entries: Vec<Entry>,
    /// Whether all of them are known to be committed, so that no later record can replace one.
    is_final: bool,
}

impl Run {
    fn add(&mut self, found: Salvaged) {
        if self.is_final {
            return;
        }
        let (last_index, _) = self.last;
        match found {
            Salvaged::Record(Record::Entry(entry)) if entry.index <= last_index => self.add_entry(entry),
            Salvaged::Record(Record::State(state)) => {
                self.is_final = state.commit >= last_index && self.is_complete();
            }
            _ if self.is_complete() => {}
            // The entries before a snapshot from the leader may never have been committed.
            Salvaged::Record(Record::Snapshot(at))
                if at.index >= self.first && !self.has(at.index, at.term) =>
            {
                self.entries.clear();
            }
            Salvaged::Gap => self.entries.clear(),
            Salvaged::Record(_) => {}
        }
    }

    /// An entry replaces those with the same or a higher index.
    fn add_entry(&mut self, entry: Entry) {
        let kept = self
            .entries
            .partition_point(|earlier| earlier.index < entry.index);
        self.entries.truncate(kept);
        if entry.index == self.first + kept as u64 {
            self.entries.push(entry);
        }
    }

    fn has(&self, index: LogIndex, term: Term) -> bool {
        self.entries
            .iter()
            .any(|entry| entry.index == index && entry.term == term)
    }

    fn is_complete(&self) -> bool {
        self.entries
            .last()
            .is_some_and(|entry| (entry.index, entry.term) == self.last)
    }
}

/// The segments from the one with the entry `first` on, or none if one is missing. Of several files for one segment, we take
/// the one in use, or else the last that was set aside.
fn files_from(disk: &dyn Disk, dir: &Path, first: LogIndex) -> Result<Vec<PathBuf>, Error> {
    let listed = disk.list(dir).at("list", dir)?;
    let mut copies = Vec::from_iter(
        listed
            .iter()
            .filter_map(|file| Some((parse(&file.name)?, dir.join(&file.name)))),
    );
    copies.sort();
    // The map keeps the last copy of each segment, which is the one with the highest number.
    let files = BTreeMap::from_iter(copies.into_iter().map(|((name, _), path)| (name, path)));
    let names = Vec::from_iter(files.keys().copied());
    Ok(match names.iter().rposition(|name| name.index <= first) {
        Some(start) if check_sequence(dir, &names[start..]).is_ok() => {
            files.into_values().skip(start).collect()
        }
        _ => Vec::new(),
    })
}

/// The segment that a file holds, and its number in [`crate::broken_path`]. A segment in use has the highest.
fn parse(file: &str) -> Option<(SegmentName, u64)> {
    let (name, suffix) = file.split_at(file.find(".wal")? + ".wal".len());
    let number = match suffix {
        "" => u64::MAX,
        ".broken" => 1,
        _ => suffix.strip_prefix('.')?.strip_suffix(".broken")?.parse().ok()?,
    };
    Some((SegmentName::parse(name)?, number))
}
