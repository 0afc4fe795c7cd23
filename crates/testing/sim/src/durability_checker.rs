//! Checks whether an entry would survive a power failure of all machines.

use disk::mem::{CrashMode, MemDisk};
use member::Config;
use types::{LogIndex, Term};
use wal::{EntryKind, Record, Records};

/// Whether the disk would still hold an entry after a crash, in the WAL or in a snapshot.
pub fn is_durable(disk: &MemDisk, config: &Config, index: LogIndex, term: Term) -> bool {
    let left = disk.crash(0, CrashMode::LoseUnsynced);
    let Ok(mut records) = Records::open(&left, &config.wal_dir()) else {
        return false;
    };
    let mut found = false;
    while let Ok(Some(located)) = records.next() {
        match located.record() {
            Ok(Record::Entry(entry)) if entry.index <= index => {
                // A WAL entry overwrites all earlier records with the same or a higher index.
                let is_it = entry.index == index && entry.term == term;
                found = is_it && entry.kind != EntryKind::ConfChangeV2;
            }
            Ok(Record::Snapshot(mark)) => found |= mark.index >= index,
            _ => {}
        }
    }
    found
}
