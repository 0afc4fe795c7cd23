//! The in-memory part of the Raft log, and the indexes that track how much of it is persisted, committed and applied.
//!
//! This module does no I/O. Entries to persist are handed to the caller in numbered writes, and the caller reports back
//! which writes are durable. The indexes always keep this order:
//!
//! ```text
//!   base  <=  applied  <=  handed  <=  commit  <=  last        (while a snapshot is installed, base may exceed applied)
//!             durable  <=  taken               <=  last
//! ```
//!
//! `base` is the entry just before the first entry in memory. Entries up to `handed` have been given to the
//! application, and entries up to `taken` have been given to the caller to persist.
//!
//! A completed write only makes an entry durable if that entry hasn't been replaced since the write began. For example:
//!
//! 1. Entries (1, 2, 3) go to the disk as write 1.
//! 2. A new leader replaces 2 and 3: (2', 3') go to the disk as write 2.
//! 3. Another leader brings back the old entries: (2, 3) go to the disk as write 3.
//!
//! When write 1 completes, entries 2 and 3 are on disk, but write 2 is about to overwrite them, so they only become
//! durable with write 3. Go solves this problem with terms (see the comment on newStorageAppendRespMsg in rawnode.go).

use std::collections::VecDeque;

use types::{LogIndex, Term};

use crate::error::Fatal;
use crate::message::{Entry, EntryKind, Message, Snapshot};

/// The state of a snapshot that was received from the leader.
#[derive(Debug, Clone, Hash)]
enum Pending {
    None,
    /// Not given to the caller yet.
    New(Snapshot),
    /// Being installed by the application.
    Installing(LogIndex),
}

/// A write that is not durable yet.
#[derive(Debug, Clone, Hash)]
struct Write {
    number: u64,
    /// The last entry that will be durable when this write completes. It is lowered if entries are replaced in the
    /// meantime.
    last: LogIndex,
    /// The term in the hard state that the write covers.
    term: Term,
}

/// The raft log. The module's header explains its indexes.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Log {
    base: (LogIndex, Term),
    entries: VecDeque<Entry>,
    commit: LogIndex,
    handed: LogIndex,
    applied: LogIndex,
    taken: LogIndex,
    durable: LogIndex,
    writes: VecDeque<Write>,
    writes_begun: u64,
    pending: Pending,
}

impl Log {
    /// Creates a log whose entries are all on disk already. `base` is the index and term of the newest snapshot.
    pub(crate) fn new(
        base: (LogIndex, Term),
        entries: Vec<Entry>,
        commit: LogIndex,
        applied: LogIndex,
    ) -> Log {
        let last = base.0 + entries.len() as u64;
        Log {
            base,
            entries: entries.into(),
            commit,
            handed: applied,
            applied,
            taken: last,
            durable: last,
            writes: VecDeque::new(),
            writes_begun: 0,
            pending: Pending::None,
        }
    }

    pub(crate) fn commit(&self) -> LogIndex {
        self.commit
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    pub(crate) fn durable(&self) -> LogIndex {
        self.durable
    }

    pub(crate) fn first(&self) -> LogIndex {
        self.base.0 + 1
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.base.0 + self.entries.len() as u64
    }

    pub(crate) fn last_term(&self) -> Term {
        self.entries.back().map_or(self.base.1, |entry| entry.term)
    }

    /// The term of an entry. `None` if the entry was compacted or does not exist.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        self.entry(index).map(|entry| entry.term)
    }

    fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let position = index.since(self.base.0).checked_sub(1)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    pub(crate) fn matches(&self, index: LogIndex, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// Whether a log that ends at (`index`, `term`) is at least as up to date as this log (Raft paper, section 5.4.1).
    pub(crate) fn is_up_to_date(&self, index: LogIndex, term: Term) -> bool {
        (term, index) >= (self.last_term(), self.last())
    }

    /// Finds the last index at which our log could agree with another member's log, given that the other log has an
    /// entry at `index` with `term`. That is our last entry at or before `index` whose term is at most `term`.
    ///
    /// Returns that entry's index and term. The returned term is 0 if the entry isn't in memory.
    ///
    /// Terms never decrease along a raft log, so this is a binary search (go: findConflictByTerm).
    pub(crate) fn find_conflict_by_term(&self, index: LogIndex, term: Term) -> (LogIndex, Term) {
        let Some(own) = self.term(index) else {
            return (index, Term::ZERO);
        };
        if own <= term {
            return (index, own);
        }
        let upto = usize::try_from(index - self.base.0)
            .unwrap_or(usize::MAX)
            .min(self.entries.len());
        let mut low = 0;
        let mut high = upto;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.entries[middle].term <= term {
                low = middle + 1
            } else {
                high = middle
            }
        }
        let found = self.base.0 + low as u64;
        match self.term(found) {
            Some(own) if own <= term => (found, own),
            // Every term that we still know is too high, so the logs can only agree before `base`, in the compacted
            // part of the log. Return term 0, which stands for an unknown term.
            _ => (found.saturating_sub(1), Term::ZERO),
        }
    }

    /// The entries from `from` on, as many as fit into `bytes_max`, but at least one.
    pub(crate) fn from(&self, from: LogIndex, bytes_max: u64) -> Vec<Entry> {
        self.range(from, self.last(), bytes_max)
    }

    fn range(&self, from: LogIndex, to: LogIndex, bytes_max: u64) -> Vec<Entry> {
        debug_assert!(
            from >= self.first(),
            "entries {from}.. are asked for, but begin at {}",
            self.first()
        );
        if from > to {
            return Vec::new();
        }
        let begin = usize::try_from(from - self.first())
            .unwrap_or(usize::MAX)
            .min(self.entries.len());
        let end = usize::try_from(to - self.base.0)
            .unwrap_or(usize::MAX)
            .min(self.entries.len());
        let mut bytes = 0u64;
        let mut count = 0;
        for entry in self.entries.range(begin..end) {
            bytes = bytes.saturating_add(entry.encoded_bytes());
            if count > 0 && bytes > bytes_max {
                break;
            }
            count += 1;
        }
        self.entries.range(begin..begin + count).cloned().collect()
    }

    /// The total payload size of the entries that have `term`, among those after index `from` up to and including `to`.
    pub(crate) fn payload_bytes(&self, from: LogIndex, to: LogIndex, term: Term) -> u64 {
        (from + 1)
            .through(to)
            .filter_map(|index| self.entry(index))
            .filter(|entry| entry.term == term)
            .map(|entry| entry.data.len() as u64)
            .sum()
    }

    /// Appends an entry of this leader, which must follow the last one.
    pub(crate) fn append(&mut self, entry: Entry) {
        debug_assert_eq!(entry.index, self.last() + 1, "a leader only appends");
        debug_assert!(entry.term >= self.last_term(), "terms never fall along a log");
        self.entries.push_back(entry);
    }

    /// Fails if the leader's entries contradict entries that this member has committed. A legitimate leader has every
    /// committed entry, so a conflict means that the sender belongs to another cluster, or that a disk has lost
    /// acknowledged writes. (etcd's Go library would acknowledge the entries.)
    pub(crate) fn refuse_conflict(&self, append: &Message) -> Result<(), Fatal> {
        let previous = (append.index, append.log_term);
        let places = append.entries.iter().map(|entry| (entry.index, entry.term));
        let committed = std::iter::once(previous)
            .chain(places)
            .take_while(|(index, _)| *index <= self.commit);
        for (index, term) in committed {
            if self.term(index).is_some_and(|own| own != term) {
                return Err(Fatal::CommittedConflict {
                    index,
                    commit: self.commit,
                });
            }
        }
        Ok(())
    }

    /// Appends the leader's entries after (`index`, `term`), replacing any that conflict. Returns the last index at
    /// which this log now matches the leader's, or `None` if this log has no entry (`index`, `term`).
    ///
    /// The entries must be consecutive from `index + 1` on, which `step` has checked.
    pub(crate) fn maybe_append(
        &mut self,
        index: LogIndex,
        term: Term,
        mut entries: Vec<Entry>,
        commit: LogIndex,
    ) -> Option<LogIndex> {
        if !self.matches(index, term) {
            return None;
        }
        let last_new = index + entries.len() as u64;
        let known = entries
            .iter()
            .take_while(|entry| self.matches(entry.index, entry.term))
            .count();
        if let Some(conflict) = entries.get(known) {
            self.truncate(conflict.index);
            self.entries.extend(entries.drain(known..));
        }
        self.commit_to(commit.min(last_new));
        Some(last_new)
    }

    /// Drops the entry at `from` and all later entries. Writes already in progress will no longer make those indexes
    /// durable.
    fn truncate(&mut self, from: LogIndex) {
        invariant!(
            from > self.commit,
            "entry {from} would be replaced, but entries up to {} are committed",
            self.commit
        );
        let keep = usize::try_from(from - self.first()).unwrap_or(usize::MAX);
        if keep < self.entries.len() {
            self.entries.truncate(keep);
            self.forget_writes_from(from);
        }
    }

    fn forget_writes_from(&mut self, from: LogIndex) {
        self.taken = self.taken.min(from - 1);
        self.durable = self.durable.min(from - 1);
        for write in &mut self.writes {
            write.last = write.last.min(from - 1);
        }
    }

    /// Raises the commit index. The caller has checked that the entries exist.
    pub(crate) fn commit_to(&mut self, commit: LogIndex) {
        invariant!(
            commit <= self.last(),
            "entry {commit} would be committed, but the last entry is {}",
            self.last()
        );
        self.commit = self.commit.max(commit);
    }

    /// Replaces the whole raft log by a snapshot of the leader.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        invariant!(
            snapshot.index > self.commit,
            "a snapshot at {} would replace entries up to {}, which are committed",
            snapshot.index,
            self.commit
        );
        // The snapshot includes our committed entries, so pending WAL writes of those entries remain valid. Our later
        // entries may differ from the leader's, so their pending writes must no longer advance the durable index.
        self.forget_writes_from(self.commit + 1);
        self.base = (snapshot.index, snapshot.term);
        self.entries.clear();
        self.commit = snapshot.index;
        self.taken = snapshot.index;
        self.pending = Pending::New(snapshot);
    }

    /// Whether a received snapshot is not installed yet.
    pub(crate) fn is_restoring(&self) -> bool {
        !matches!(self.pending, Pending::None)
    }

    /// Records that the application has installed a snapshot. If a newer snapshot has arrived in the meantime, no
    /// entries are handed out until that has been installed too.
    pub(crate) fn installed(&mut self, index: LogIndex) {
        self.check_applied(index);
        if matches!(self.pending, Pending::Installing(awaited) if awaited == index) {
            self.pending = Pending::None;
        }
        self.applied = self.applied.max(index);
        self.handed = self.handed.max(index);
    }

    /// Records that the application has applied the entries up to `index`.
    pub(crate) fn applied_to(&mut self, index: LogIndex) {
        self.check_applied(index);
        debug_assert!(
            index <= self.handed,
            "applied {index}, but only {} was handed out",
            self.handed
        );
        self.applied = self.applied.max(index.min(self.handed));
    }

    fn check_applied(&self, index: LogIndex) {
        invariant!(
            index <= self.commit,
            "entry {index} was applied, but only entries up to {} are committed",
            self.commit
        );
    }

    /// Whether a membership change is committed but not yet applied.
    pub(crate) fn has_unapplied_conf_change(&self) -> bool {
        (self.applied + 1)
            .through(self.commit)
            .filter_map(|index| self.entry(index))
            .any(|entry| entry.kind != EntryKind::Normal)
    }

    /// Drops the entries up to `index` from memory, except those that aren't both applied and durable yet. Returns the
    /// index of the new `base`.
    pub(crate) fn compact(&mut self, index: LogIndex) -> LogIndex {
        let index = index.min(self.applied).min(self.durable);
        if index > self.base.0
            && let Some(term) = self.term(index)
        {
            let gone = usize::try_from(index - self.base.0).unwrap_or(usize::MAX);
            self.entries.drain(..gone.min(self.entries.len()));
            self.base = (index, term);
            // Release spare capacity left over from a time when the log was much longer.
            if self.entries.len() * 4 < self.entries.capacity() {
                self.entries.shrink_to(self.entries.len() * 2);
            }
        }
        self.base.0
    }

    /// The index of the last entry that may be applied. If `own_disk` is set, entries must be durable on this member's
    /// disk as well as committed.
    fn appliable(&self, own_disk: bool) -> LogIndex {
        match self.pending {
            Pending::None if own_disk => self.commit.min(self.durable),
            Pending::None => self.commit,
            _ => LogIndex::ZERO,
        }
    }

    pub(crate) fn has_committed(&self, own_disk: bool) -> bool {
        self.handed < self.appliable(own_disk)
    }

    /// Takes committed entries that are to be applied.
    pub(crate) fn take_committed(&mut self, own_disk: bool, bytes_max: u64) -> Vec<Entry> {
        if !self.has_committed(own_disk) {
            return Vec::new();
        }
        let entries = self.range(self.handed + 1, self.appliable(own_disk), bytes_max);
        if let Some(last) = entries.last() {
            self.handed = last.index;
        }
        entries
    }

    pub(crate) fn has_unpersisted(&self) -> bool {
        self.taken < self.last() || matches!(self.pending, Pending::New(_))
    }

    /// Takes the snapshot and entries that haven't yet been handed to the caller to persist.
    pub(crate) fn take_unpersisted(&mut self) -> (Option<Snapshot>, Vec<Entry>) {
        let snapshot = match std::mem::replace(&mut self.pending, Pending::None) {
            Pending::New(snapshot) => {
                self.pending = Pending::Installing(snapshot.index);
                Some(snapshot)
            }
            other => {
                self.pending = other;
                None
            }
        };
        let entries = self.range(self.taken + 1, self.last(), u64::MAX);
        self.taken = self.last();
        (snapshot, entries)
    }

    /// Starts tracking a WAL write that covers `term` and all entries handed to the caller so far. Returns the write's
    /// number.
    pub(crate) fn begin_write(&mut self, term: Term) -> u64 {
        debug_assert_eq!(self.taken, self.last(), "a write covers all of the log");
        self.writes_begun += 1;
        self.writes.push_back(Write {
            number: self.writes_begun,
            last: self.taken,
            term,
        });
        self.writes_begun
    }

    /// The sequence number of the latest WAL write that isn't durable yet, or 0 if all writes are durable.
    pub(crate) fn unfinished_write(&self) -> u64 {
        self.writes.back().map_or(0, |write| write.number)
    }

    /// Records that all writes up to this number are durable. Returns the term of the last of them, or `None` if they
    /// had all been reported before.
    pub(crate) fn persisted(&mut self, number: u64) -> Option<Term> {
        debug_assert!(number <= self.writes_begun, "write {number} was never begun");
        let mut term = None;
        while let Some(write) = self.writes.front()
            && write.number <= number
        {
            self.durable = self.durable.max(write.last);
            term = Some(write.term);
            self.writes.pop_front();
        }
        term
    }

    /// Checks that the indexes are in the order that the module's header shows.
    pub(crate) fn check(&self) {
        let Log {
            base,
            applied,
            handed,
            commit,
            durable,
            taken,
            ..
        } = *self;
        let base = base.0;
        let last = self.last();
        let is_in_order = (base <= applied || self.is_restoring())
            && applied <= handed
            && handed <= commit
            && commit <= last
            && durable <= taken
            && taken <= last;
        invariant!(
            is_in_order,
            "the raft log contradicts itself: base {base}, applied {applied}, handed {handed}, commit {commit}, \
             durable {durable}, taken {taken}, last {last}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::tests::check_panics;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index: LogIndex(index),
            term: Term(term),
            ..Entry::default()
        }
    }

    #[test]
    fn a_broken_rule_stops_the_member() {
        let check = |break_rule: fn(&mut Log), expected| {
            let entries = (11..=14).map(|index| entry(index, 1)).collect();
            let mut log = Log::new((LogIndex(10), Term(1)), entries, LogIndex(13), LogIndex(12));
            log.check();
            check_panics(
                || {
                    break_rule(&mut log);
                    log.check();
                },
                expected,
            );
        };
        check(
            |log| {
                let _ = log.maybe_append(LogIndex(12), Term(1), vec![entry(13, 2)], LogIndex::ZERO);
            },
            "entry 13 would be replaced, but entries up to 13 are committed",
        );
        check(|log| log.commit_to(LogIndex(15)), "entry 15 would be committed");
        check(
            |log| {
                log.restore(Snapshot {
                    index: LogIndex(13),
                    ..Snapshot::default()
                });
            },
            "a snapshot at 13 would replace",
        );
        check(|log| log.applied_to(LogIndex(14)), "entry 14 was applied");
        check(|log| log.installed(LogIndex(14)), "entry 14 was applied");
        check(|log| log.base.0 = LogIndex(13), "contradicts itself");
        check(|log| log.applied = LogIndex(13), "contradicts itself");
        check(|log| log.handed = LogIndex(14), "contradicts itself");
        check(|log| log.commit = LogIndex(15), "contradicts itself");
        check(|log| log.durable = LogIndex(15), "contradicts itself");
        check(|log| log.taken = LogIndex(15), "contradicts itself");
    }
}
