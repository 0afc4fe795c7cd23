//! Reads a member's WAL straight from its disk, so that we can check that a restart doesn't lose any votes, entries or
//! snapshots.

use std::collections::BTreeMap;
use std::path::Path;

use disk::mem::{CrashMode, MemDisk};
use types::{LogIndex, MemberId, Term};
use wal::{HardState, Record, Records};

/// The content of a WAL.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WalContent {
    /// The term and the data of each entry, by index.
    entries: BTreeMap<LogIndex, (Term, bytes::Bytes)>,
    /// The index of the newest committed snapshot record. The WAL may lack entries before it. Snapshot records beyond
    /// the commit index don't count, because a starting member ignores them (etcd: server/storage/wal/wal.go,
    /// ValidSnapshotEntries).
    snapshot: LogIndex,
    hard_state: HardState,
}

impl WalContent {
    /// Reads a WAL up to its end or its first damaged record. It works on a copy of the disk, so injected read failures
    /// don't affect it.
    pub fn read(disk: &MemDisk, wal_dir: &Path) -> WalContent {
        let disk = disk.crash(0, CrashMode::KeepAll);
        let mut content = WalContent::default();
        let mut snapshots = Vec::new();
        let Ok(mut records) = Records::open(&disk, wal_dir) else {
            return content;
        };
        while let Ok(Some(located)) = records.next() {
            match located.record() {
                Ok(Record::Entry(entry)) => {
                    content.entries.split_off(&entry.index);
                    content.entries.insert(entry.index, (entry.term, entry.data));
                }
                Ok(Record::State(state)) => content.hard_state = state,
                Ok(Record::Snapshot(snapshot)) => snapshots.push(snapshot.index),
                Ok(_) => {}
                Err(_) => break,
            }
        }
        let commit = content.hard_state.commit;
        content.snapshot = snapshots
            .into_iter()
            .filter(|snapshot| *snapshot <= commit)
            .max()
            .unwrap_or_default();
        content
    }

    /// Describes what the WAL of a later process has lost or changed. Returns `None` if it kept everything.
    pub fn violated_by(&self, later: &WalContent) -> Option<String> {
        let (before, after) = (self.hard_state, later.hard_state);
        let votes_kept = after.term > before.term
            || after.term == before.term && (before.vote == MemberId::NONE || after.vote == before.vote);
        if !votes_kept || after.commit > before.commit.max(later.snapshot) {
            return Some(format!("{before:?} became {after:?}"));
        }
        for (index, entry) in self.entries.range(later.snapshot + 1..) {
            match later.entries.get(index) {
                Some(kept) if kept == entry => {}
                Some(kept) => {
                    return Some(format!(
                        "entry {index} of term {} became one of term {}",
                        entry.0, kept.0
                    ));
                }
                None => return Some(format!("entry {index} of term {} is gone", entry.0)),
            }
        }
        let newer = later.entries.last_key_value().map(|(index, _)| *index);
        let reaches = later.snapshot.max(newer.unwrap_or_default());
        if self.snapshot > reaches {
            return Some(format!("the snapshot record of index {} is gone", self.snapshot));
        }
        let last = self
            .entries
            .last_key_value()
            .map_or(self.snapshot, |(index, _)| *index);
        newer
            .filter(|newer| *newer > last)
            .map(|newer| format!("entry {newer} did not exist before"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wal_that_lost_or_changed_a_record_violates_a_promise() {
        let content = |term: u64, vote: u64, entries: &[(u64, u64)]| WalContent {
            entries: entries
                .iter()
                .map(|(index, term)| (LogIndex(*index), (Term(*term), bytes::Bytes::new())))
                .collect(),
            snapshot: LogIndex::ZERO,
            hard_state: HardState {
                term: Term(term),
                vote: MemberId(vote),
                commit: LogIndex(1),
            },
        };
        let before = content(3, 7, &[(1, 1), (2, 3)]);
        let check = |after: WalContent, expected: Option<&str>| {
            assert_eq!(before.violated_by(&after).as_deref(), expected);
        };
        check(before.clone(), None);
        check(content(4, 0, &[(1, 1), (2, 3)]), None);
        check(content(3, 7, &[(1, 1)]), Some("entry 2 of term 3 is gone"));
        check(
            content(3, 7, &[(1, 1), (2, 2)]),
            Some("entry 2 of term 3 became one of term 2"),
        );
        check(
            content(3, 7, &[(1, 1), (2, 3), (3, 3)]),
            Some("entry 3 did not exist before"),
        );
        for forgotten in [content(3, 0, &[(1, 1), (2, 3)]), content(2, 7, &[(1, 1), (2, 3)])] {
            assert!(before.violated_by(&forgotten).is_some());
        }
        let mut received = before.clone();
        received.snapshot = LogIndex(9);
        let lost = received.violated_by(&before);
        assert_eq!(lost.as_deref(), Some("the snapshot record of index 9 is gone"));
        let mut behind_a_snapshot = content(3, 7, &[(2, 3)]);
        behind_a_snapshot.snapshot = LogIndex(1);
        check(behind_a_snapshot, None);
    }
}
