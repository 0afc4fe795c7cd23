//! Runs a WAL alongside a model of the records written to it. After a crash, the WAL must contain every synced record,
//! optionally followed by a prefix of the unsynced records.

use disk::Disk;
use disk::mem::MemDisk;
use types::LogIndex;
use wal::{Entry, Error, HardState, Saved, SnapshotRecord, Wal};

use super::*;

#[derive(Clone, Debug)]
enum WrittenRecord {
    Entry(Entry),
    State(HardState),
    Snapshot(SnapshotRecord),
}

/// What reading a WAL returns, starting from a given snapshot record.
#[derive(Clone, Debug, Default, PartialEq)]
struct Content {
    entries: Vec<Entry>,
    state: HardState,
    /// The index of the newest valid snapshot record.
    newest_snapshot: LogIndex,
}

/// Computes what reading a WAL with these `records` should return, starting after index `from`.
fn replay<'a>(records: impl Iterator<Item = &'a WrittenRecord>, from: LogIndex) -> Content {
    let mut content = Content::default();
    let mut snapshots = vec![LogIndex::ZERO];
    for record in records {
        match record {
            WrittenRecord::Entry(entry) if entry.index > from => {
                let keep = (entry.index - from - 1) as usize;
                content.entries.truncate(keep);
                content.entries.push(entry.clone());
            }
            WrittenRecord::Entry(_) => {}
            WrittenRecord::State(state) => content.state = *state,
            WrittenRecord::Snapshot(snapshot) => snapshots.push(snapshot.index),
        }
    }
    let valid = snapshots
        .into_iter()
        .filter(|&index| index <= content.state.commit);
    content.newest_snapshot = valid.max().unwrap_or_default();
    content
}

/// A WAL and a model of it. Each operation runs on both.
#[derive(Default)]
pub struct CheckedWal {
    /// All records in the order in which they were written.
    records: Vec<WrittenRecord>,
    /// The number of records at the start of `records` that are durable.
    synced: usize,
    /// The records of each failed write, paired with the position in `records` where the write began. Although the
    /// write failed, its records may still show up in the WAL after a crash.
    failed_writes: Vec<(usize, Vec<WrittenRecord>)>,
    /// A hard state that the WAL has accepted but postponed writing. It will be written along with the next records.
    deferred: Option<HardState>,
    state: HardState,
    created: bool,
    wal: Option<Wal>,
}

impl CheckedWal {
    pub fn create(&mut self, memory: &MemDisk) -> Result<(), Error> {
        memory.note("create");
        let mut wal = Wal::create(&memory.shared(), dir(), b"metadata")?;
        wal.set_segment_bytes(2496);
        self.wal = Some(wal);
        self.created = true;
        Ok(())
    }

    pub fn open(&mut self, memory: &MemDisk) -> Result<(), Error> {
        memory.note("open");
        self.wal = None;
        let newest = newest_snapshot_record(memory)?;
        let (mut wal, recovered) = Wal::open(&memory.shared(), dir(), &newest)?;
        wal.set_segment_bytes(2496);
        let want = replay(self.records.iter(), newest.index);
        assert_eq!(
            (recovered.entries, recovered.hard_state),
            (want.entries, want.state)
        );
        // Update the model. A hard state whose write was still postponed died with the old process, and `Wal::open` has
        // made all other records durable.
        (self.deferred, self.state) = (None, recovered.hard_state);
        self.all_synced();
        self.wal = Some(wal);
        self.created = true;
        Ok(())
    }

    /// Simulates killing the process while the machine keeps running, so unsynced writes are not lost.
    pub fn kill(&mut self) {
        self.wal = None;
    }

    pub fn close(&mut self, memory: &MemDisk) -> Result<(), Error> {
        memory.note("close");
        self.write_deferred_state();
        if let Some(wal) = self.wal.take() {
            wal.close()?;
        }
        self.synced = self.records.len();
        Ok(())
    }

    fn write_deferred_state(&mut self) {
        if let Some(state) = self.deferred.take() {
            self.records.push(WrittenRecord::State(state));
        }
    }

    /// Updates the model for an upcoming append. Returns the previous state, for `take_back` in case the append fails.
    fn before_append(
        &mut self,
        state: Option<HardState>,
        entries: &[Entry],
    ) -> (usize, Option<HardState>, HardState) {
        let before = (self.records.len(), self.deferred, self.state);
        let votes = |state: HardState| (state.term, state.vote);
        let moved = state.is_some_and(|new| votes(new) != votes(self.state));
        if entries.is_empty() && !moved {
            if let Some(new) = state.filter(|new| *new != self.state) {
                self.deferred = Some(new);
                self.state = new;
            }
            return before;
        }
        if state.is_none() {
            self.write_deferred_state();
        }
        self.deferred = None;
        self.records
            .extend(entries.iter().cloned().map(WrittenRecord::Entry));
        self.records.extend(state.map(WrittenRecord::State));
        self.state = state.unwrap_or(self.state);
        before
    }

    /// Moves the records of a failed write from `records` to `failed_writes`, because they may or may not be found
    /// after a crash.
    fn take_back(&mut self, before: (usize, Option<HardState>, HardState)) {
        let failed = self.records.split_off(before.0);
        self.failed_writes.push((before.0, failed));
        (self.deferred, self.state) = (before.1, before.2);
    }

    fn all_synced(&mut self) {
        self.synced = self.records.len();
        self.failed_writes.retain(|(at, _)| *at >= self.synced);
    }

    pub fn append(
        &mut self,
        memory: &MemDisk,
        state: Option<HardState>,
        entries: &[Entry],
    ) -> Result<(), Error> {
        memory.note("append");
        let before = self.before_append(state, entries);
        let wal = self.wal.as_mut().unwrap();
        match wal.append(state.as_ref(), entries) {
            Err(error) if !memory.stopped() && !error.is_poison() => {
                self.take_back(before);
                Err(error)
            }
            other => other.map(drop),
        }
    }

    pub fn sync(&mut self, memory: &MemDisk) -> Result<(), Error> {
        memory.note("sync");
        self.write_deferred_state();
        self.wal.as_mut().unwrap().sync()?;
        self.all_synced();
        Ok(())
    }

    pub fn cut(&mut self, memory: &MemDisk) -> Result<bool, Error> {
        memory.note("cut");
        // If the WAL has postponed writing a hard state, it writes that state at the start of the new segment. Add it
        // to the model in advance.
        let head = self.deferred;
        self.records.extend(head.map(WrittenRecord::State));
        let cut = self.wal.as_mut().unwrap().cut_if_full()?;
        if cut {
            self.deferred = None;
            self.all_synced();
        } else if head.is_some() {
            self.records.pop();
        }
        Ok(cut)
    }

    pub fn save(
        &mut self,
        memory: &MemDisk,
        state: Option<HardState>,
        entries: &[Entry],
    ) -> Result<Saved, Error> {
        memory.note("save");
        let before = self.before_append(state, entries);
        let head = self.deferred;
        let written = self.records.len();
        self.records.extend(head.map(WrittenRecord::State));
        let wal = self.wal.as_mut().unwrap();
        match wal.save(state.as_ref(), entries) {
            Ok(saved) => {
                if saved.cut {
                    self.deferred = None;
                } else {
                    self.records.truncate(written);
                }
                if saved.cut || written > before.0 {
                    self.all_synced();
                }
                match saved.cut_failed {
                    Some(error) if memory.stopped() => {
                        self.records.extend(head.map(WrittenRecord::State));
                        Err(error)
                    }
                    _ => Ok(saved),
                }
            }
            Err(error) if !memory.stopped() && !error.is_poison() => {
                self.records.truncate(written);
                self.take_back(before);
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    pub fn save_snapshot_record(&mut self, memory: &MemDisk, record: &SnapshotRecord) -> Result<(), Error> {
        memory.note("snapshot");
        self.write_deferred_state();
        self.records.push(WrittenRecord::Snapshot(record.clone()));
        self.wal.as_mut().unwrap().save_snapshot_record(record)?;
        self.all_synced();
        Ok(())
    }

    pub fn release_and_purge(&mut self, memory: &MemDisk, index: u64) -> Result<(), Error> {
        memory.note("purge");
        self.wal.as_mut().unwrap().release_to(LogIndex(index));
        wal::purge(memory, dir(), 1).map(drop)
    }

    pub fn prepare_spare(&mut self, memory: &MemDisk) -> Result<(), Error> {
        memory.note("spare");
        self.wal.as_mut().unwrap().prepare_spare()
    }

    /// Checks the disk after a crash. The WAL must hold all synced records and nothing that was never written. It
    /// must also accept and keep a further entry.
    pub fn verify(&self, after: &MemDisk) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        if !wal::exists(after, dir()).map_err(text)? {
            return if self.created {
                Err("the WAL is gone".into())
            } else {
                Ok(())
            };
        }
        check_first_records(after)?;
        let newest = newest_snapshot_record(after).map_err(text)?;
        let durable = replay(self.records[..self.synced].iter(), LogIndex::ZERO).newest_snapshot;
        if newest.index < durable {
            return Err(format!(
                "snapshot record {durable} is gone, {} is left",
                newest.index
            ));
        }
        let (mut wal, recovered) = Wal::open(&after.shared(), dir(), &newest).map_err(text)?;
        let found = (&recovered.entries, recovered.hard_state);
        let matches = |content: Content| (&content.entries, content.state) == found;
        let written = (self.synced..=self.records.len())
            .any(|k| matches(replay(self.records[..k].iter(), newest.index)));
        let kept_failed_write = || {
            self.failed_writes.iter().any(|(at, failed)| {
                (0..=failed.len()).any(|k| {
                    matches(replay(
                        self.records[..*at].iter().chain(&failed[..k]),
                        newest.index,
                    ))
                })
            })
        };
        if !written && !kept_failed_write() {
            let last = recovered.entries.last().map(|entry| (entry.term, entry.index));
            return Err(format!(
                "after snapshot record {}: last entry {last:?}, {:?}",
                newest.index, found.1
            ));
        }
        let next = entry(
            99,
            recovered.entries.last().map_or(newest.index, |e| e.index).0 + 1,
            "next",
        );
        wal.save(None, &[next]).map_err(text)?;
        drop(wal);
        let again = after.crash(0, disk::mem::CrashMode::LoseUnsynced).shared();
        let (_, again) = Wal::open(&again, dir(), &newest).map_err(text)?;
        if again.entries.len() != recovered.entries.len() + 1 {
            return Err("the opened WAL does not keep an entry".into());
        }
        Ok(())
    }
}

/// Checks that every segment has its header records. `Wal::open` would restore a missing header, but etcd would not,
/// and would fail as soon as the earlier segments were purged.
fn check_first_records(disk: &dyn Disk) -> Result<(), String> {
    for name in names(disk, dir()) {
        let bytes = content(disk, &segment(&name));
        let metadata = bytes.windows(8).any(|window| window == b"metadata");
        if name.ends_with(".wal") && !(metadata && bytes[8..].starts_with(&[8, 4])) {
            return Err(format!("{name} lacks its first records"));
        }
    }
    Ok(())
}

/// The snapshot record from which a member would start.
pub fn newest_snapshot_record(disk: &dyn Disk) -> Result<SnapshotRecord, Error> {
    let (records, _) = wal::valid_snapshot_records(disk, dir())?;
    let newest = records.into_iter().max_by_key(|record| record.index);
    Ok(newest.unwrap_or_default())
}

impl CheckedWal {
    /// Tells the model about a hard state and entries that are already durable in the WAL.
    pub fn written_before(&mut self, state: Option<HardState>, entries: &[Entry]) {
        self.before_append(state, entries);
        self.all_synced();
        self.created = true;
    }
}
