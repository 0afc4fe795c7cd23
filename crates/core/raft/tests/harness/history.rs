//! The history of a simulated cluster, from the view of all its members.

use std::collections::BTreeMap;

use raft::Entry;

/// Everything that has happened in the cluster.
#[derive(Default)]
pub struct History {
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The vote of each member in each term, by (member, term).
    pub votes: BTreeMap<(u64, u64), u64>,
    /// Every entry that a member has ever appended, by (index, term), with the term of the entry before it.
    pub entries: BTreeMap<(u64, u64), (u64, Entry)>,
    /// Each committed entry, with the lowest term in which a member knew that it was committed.
    pub committed: BTreeMap<u64, (Entry, u64)>,
    /// The digest of the application after each index.
    pub digests: BTreeMap<u64, u64>,
    /// The highest index that a leader has committed.
    pub acknowledged: u64,
    /// Waiting reads by (member, context), each with the highest acknowledged index at its start.
    pub reads: BTreeMap<(u64, u64), u64>,
    /// Counts of the situations that the test must reach.
    pub seen: BTreeMap<&'static str, u64>,
}

impl History {
    pub fn saw(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }
}
