//! Salvages a damaged WAL by finding the entries that continue an intact copy of the data, such as the data file or a
//! backup.
//!
//! Readable entries are not enough, because Raft lets a new leader overwrite uncommitted entries, and the damage may
//! hide exactly that. An entry is therefore kept only if we can prove that it follows the previous one. In this module,
//! the "base" is the last entry that the copy includes.

use state_machine::author::Proposal;
use types::{LogIndex, Term};
use wal::{Entry, EntryKind, Record, Salvaged};

use crate::error::Error;
use crate::exchange::Directories;

/// How far we allow a member's clock to be ahead of the one that has dated a backup.
const SKEW_SECONDS_MAX: i64 = 60;

/// The entries of a damaged WAL that can safely be applied to an intact copy of the data, such as a backup.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// The entries that follow the last entry in the copy of the data, without a gap.
    pub entries: Vec<Entry>,
    /// The index of the last entry in `entries`. If `entries` is empty, the index of the last entry in the copy of the
    /// data.
    pub reached: LogIndex,
    /// The highest index that the WAL is known to have contained. Any entries after `reached`, up to this index, are
    /// lost.
    pub end: LogIndex,
    /// Whether the WAL provably belongs to the same history as the copy of the data, because it contains or continues
    /// the copy's last entry.
    pub is_linked: bool,
    /// Whether the WAL may have had more entries after `end`. That is possible if there is damage after its last
    /// readable entry, or if it ends before the last entry in the copy of the data.
    pub is_cut: bool,
    /// The highest commit index in the WAL.
    pub(crate) commit: LogIndex,
    /// The last request that is included in the copy of the data, if the WAL still has its entry.
    pub(crate) last_request: Option<Entry>,
    /// When the last write that is included in the copy of the data was made, in Unix time, or 0 if that is unknown.
    last_write_ms: u64,
}

impl Remains {
    /// Whether the WAL has another history than a backup with the same term, which ends with the entry `index` and was taken
    /// at the Unix time `seconds`. Indexes and terms start again after a restore, which may keep the cluster ID.
    ///
    /// A backup that a client has taken has no `fingerprint`, but it can't include a write that was made after it.
    pub(crate) fn contradicts(&self, index: LogIndex, fingerprint: u64, seconds: i64) -> bool {
        match &self.last_request {
            Some(entry) if entry.index == index && fingerprint != 0 => {
                backup::fingerprint(entry) != fingerprint
            }
            _ => i64::try_from(self.last_write_ms / 1000).is_ok_and(|time| time > seconds + SKEW_SECONDS_MAX),
        }
    }
}

/// When the request in a normal entry was proposed, in Unix milliseconds. Returns `None` for a request from etcd,
/// which has no stamp.
pub(crate) fn stamped_ms(entry: &Entry) -> Option<u64> {
    let committed = state_machine::Committed {
        index: entry.index,
        term: entry.term,
        kind: state_machine::EntryKind::Normal,
        data: entry.data.clone(),
    };
    Some(Proposal::of(&committed).stamp?.unix_ms)
}

impl Directories {
    /// Salvages the WAL entries after the one with this index and term. `None` if the WAL belongs to a different
    /// history.
    pub fn remains_after(&self, base: (LogIndex, Term)) -> Result<Option<Remains>, Error> {
        let mut reader = Reader::new(base);
        let dir = self.wal_dir();
        if wal::exists(&*self.disk, &dir)? {
            wal::salvage(&*self.disk, &dir, &mut |found| reader.add(found))?;
        }
        Ok(reader.finish())
    }
}

#[derive(Default)]
struct Reader {
    base: (LogIndex, Term),
    remains: Remains,
    /// The term of the WAL's own entry at the index where the copy of the data ends.
    term_at_base: Option<Term>,
    /// Whether the next entry can be chained directly to the entry that we read last. That requires that we have seen
    /// no damage since, and that the entry read last is either the base or the last of `remains.entries`.
    is_chained: bool,
    /// If a restore created this WAL, the index of its first snapshot record.
    restored_at: Option<LogIndex>,
    newest_snapshot: LogIndex,
}

impl Reader {
    fn new(base: (LogIndex, Term)) -> Reader {
        Reader {
            base,
            ..Reader::default()
        }
    }

    fn add(&mut self, found: Salvaged) {
        match found {
            Salvaged::Gap => (self.is_chained, self.remains.is_cut) = (false, true),
            Salvaged::Record(Record::Entry(entry)) => self.add_entry(entry),
            Salvaged::Record(Record::State(state)) if state.commit > self.remains.commit => {
                self.drop_replaceable(state.term);
                self.remains.commit = state.commit;
            }
            Salvaged::Record(Record::Snapshot(snapshot)) => {
                self.newest_snapshot = self.newest_snapshot.max(snapshot.index);
                if snapshot.term == Term(1) {
                    self.restored_at = Some(snapshot.index);
                }
                // When a member receives a snapshot from the leader that conflicts with its Raft log, it discards that
                // log. We do the same with the entries collected so far.
                if snapshot.index == self.base.0 && self.term_at_base != Some(snapshot.term) {
                    if self.term_at_base.is_some() {
                        self.remains.entries.clear();
                    }
                    self.term_at_base = Some(snapshot.term);
                    self.is_chained |= self.remains.end <= snapshot.index;
                }
            }
            Salvaged::Record(_) => {}
        }
    }

    /// Drops the uncommitted entries collected so far, if a damaged part of the WAL is followed by a record from a
    /// later term. That term's leader may have replaced those entries, and the replacements may be in the damaged part.
    fn drop_replaceable(&mut self, term: Term) {
        let remains = &mut self.remains;
        if remains.is_cut && remains.entries.last().is_some_and(|last| last.term < term) {
            remains.entries.retain(|entry| entry.index <= remains.commit);
        }
    }

    fn add_entry(&mut self, entry: Entry) {
        self.drop_replaceable(entry.term);
        let remains = &mut self.remains;
        remains.is_cut = false;
        remains.end = entry.index;
        if entry.index <= self.base.0 {
            remains.entries.clear();
            self.is_chained = entry.index == self.base.0;
            self.term_at_base = self.is_chained.then_some(entry.term);
            if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
                remains.last_write_ms = stamped_ms(&entry).unwrap_or(remains.last_write_ms);
                remains.last_request = Some(entry);
            }
            return;
        }
        // An entry from a new leader replaces all entries from its index on.
        let position = usize::try_from(entry.index - self.base.0 - 1).unwrap_or(usize::MAX);
        remains.entries.truncate(position);
        // Decide whether this entry really follows the previous one. If there is damage between them, it may hide an
        // entry with which a new leader replaced the previous entry. We can rule that out if both entries have the same
        // term, or if the previous entry was committed.
        //
        // The last entry in the copy of the data (the base) is always committed, but we still need its term to show
        // that this WAL belongs to the same history.
        let follows = match remains.entries.last() {
            Some(previous) => {
                previous.term == entry.term || previous.index <= remains.commit && self.term_at_base.is_some()
            }
            None => self.base.1 == entry.term,
        };
        self.is_chained = remains.entries.len() == position && (self.is_chained || follows);
        if self.is_chained {
            remains.entries.push(entry);
        }
    }

    fn finish(self) -> Option<Remains> {
        let mut remains = self.remains;
        let (index, term) = self.base;
        let has_other_term = term != Term::ZERO && self.term_at_base.is_some_and(|found| found != term);
        // A restored cluster starts again at term 1, with data that didn't come from any log entry, and it may keep its
        // cluster and member IDs. Files from before and after a restore can therefore have matching indexes and terms
        // by pure chance.
        let may_span_restore = match self.restored_at {
            Some(at) => index < self.newest_snapshot || (term == Term(1)) != (index == at),
            None => term == Term(1) && self.term_at_base.is_some(),
        };
        if has_other_term || may_span_restore {
            return None;
        }
        remains.reached = index + remains.entries.len() as u64;
        remains.end = remains.end.max(remains.commit).max(self.newest_snapshot);
        remains.is_linked = self.term_at_base.is_some() || !remains.entries.is_empty();
        remains.is_cut |= remains.end < index;
        Some(remains)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::Open;
    use disk::mem::MemDisk;
    use wal::Wal;

    use super::*;

    /// Builds a WAL from `written`, damages it, and salvages it.
    ///
    /// In `written`, `INDEX@TERM` is an entry and `=COMMIT@TERM` is a hard state. Entries marked with `!` are
    /// overwritten with `filler`. The result lists the salvaged entries that follow entry 3 of term 2, and then the
    /// WAL's last index.
    fn salvage(written: &str, filler: u8, covers_header: bool) -> String {
        let disk = MemDisk::new().shared();
        let dir = Path::new("/data/member/wal");
        disk.create_dir_all(Path::new("/data/member")).unwrap();
        let mut wal = Wal::create(&disk, dir, b"IDs").unwrap();
        for word in written.split(' ') {
            let (index, term) = word.trim_matches(['!', '=']).split_once('@').unwrap();
            let entry = Entry {
                index: LogIndex(index.parse().unwrap()),
                term: Term(term.parse().unwrap()),
                kind: EntryKind::Normal,
                data: word.repeat(20).into(),
            };
            let state = wal::HardState {
                term: entry.term,
                commit: entry.index,
                ..wal::HardState::default()
            };
            match word.starts_with('=') {
                true => wal.save(Some(&state), &[]).unwrap(),
                false => wal.save(None, &[entry]).unwrap(),
            };
            wal.sync().unwrap();
        }
        wal.close().unwrap();
        let mut records = wal::Records::open(&*disk, dir).unwrap();
        let mut damaged = Vec::new();
        while let Some(located) = records.next().unwrap() {
            if matches!(located.record().unwrap(), Record::Entry(entry) if entry.data.ends_with(b"!")) {
                damaged.push(located);
            }
        }
        for located in damaged {
            let offset = located.offset + if covers_header { 0 } else { 40 };
            let file = disk.open(&located.path, Open::Write).unwrap();
            file.write_at(&[filler; 32], offset).unwrap();
        }
        let dirs = Directories {
            disk,
            data: "/data".into(),
            wal: None,
        };
        let Some(remains) = dirs.remains_after((LogIndex(3), Term(2))).unwrap() else {
            return "another history".to_owned();
        };
        let entries = remains
            .entries
            .iter()
            .map(|entry| format!("{}@{} ", entry.index, entry.term));
        let cut = if remains.is_cut { "?" } else { "" };
        format!("{}to {}{cut}", entries.collect::<String>(), remains.end)
    }

    #[test]
    fn only_entries_that_provably_continue_the_data_are_saved() {
        for (written, expected) in [
            ("1@2 2@2 3@2 4@2 5@3", "4@2 5@3 to 5"),
            ("1@2! 2@2 3@2 4@2 5@3", "4@2 5@3 to 5"),
            ("1@2 2@2! 3@2 4@2 5@3", "4@2 5@3 to 5"),
            ("1@2 2@2 3@2 4@2 5@2! 6@2 7@2", "4@2 to 7"),
            ("1@2 2@2 3@2 4@2 5@2!", "4@2 to 4?"),
            ("1@2 2@2", "to 2?"),
            ("1@2 2@2 3@2 4@2 5@2 4@3", "4@3 to 4"),
            // Even if intact hard states follow the damage, the damaged part may have held an entry.
            ("1@2 2@2 3@2 4@2 5@2! =3@2 =4@2", "4@2 to 4?"),
            // A new leader has replaced the uncommitted entries, but the record that shows this is damaged.
            ("1@2 2@2 3@2 4@2 5@2 4@3! 5@3 6@3 7@3", "to 7"),
            ("1@2 2@2 3@2 4@2 5@2 4@3! =3@3 =4@3 5@3 6@3", "to 6"),
            ("1@2 2@2 3@2 4@2 =4@2 5@2 5@3! =4@3 =5@3", "4@2 to 5?"),
            // A committed entry can't be replaced, so another leader's entry may follow it after the damage.
            ("1@2 2@2 3@2 4@2 =4@2 5@2! =4@3 5@3", "4@2 5@3 to 5"),
            ("1@2 2@2 3@3 4@3", "another history"),
        ] {
            for (filler, covers_header) in [(0, true), (0x55, true), (0, false)] {
                let found = salvage(written, filler, covers_header);
                assert_eq!(found, expected, "{written}, {filler}, {covers_header}");
            }
        }
    }

    #[test]
    fn a_backup_without_a_fingerprint_cannot_include_a_later_write() {
        let mut header = Vec::new();
        let stamp = state_machine::author::Stamp {
            unix_ms: 1_000_000,
            ..Default::default()
        };
        stamp.put(&mut header);
        // The header is field 100 of a request.
        let data = [&[0xa2, 0x06, header.len() as u8], &header[..]].concat().into();
        let index = LogIndex(5);
        let term = Term(2);
        let mut reader = Reader::new((index, term));
        reader.add_entry(Entry {
            index,
            term,
            kind: EntryKind::Normal,
            data,
        });
        let remains = reader.finish().unwrap();
        assert_eq!(
            [900, 990, 2000].map(|time| remains.contradicts(index, 0, time)),
            [true, false, false]
        );
    }
}
