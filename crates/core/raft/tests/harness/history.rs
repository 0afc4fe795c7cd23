//! The history of a simulated cluster, from the view of all its members.

use std::collections::BTreeMap;

use raft::Entry;
use types::{LogIndex, MemberId, Term};

/// Everything that has happened in the cluster.
#[derive(Default)]
pub struct History {
    /// The leader of each term.
    pub leaders: BTreeMap<Term, MemberId>,
    /// The vote of each member in each term, by (member, term).
    pub votes: BTreeMap<(MemberId, Term), MemberId>,
    /// Every entry that a member has ever appended, by (index, term), with the term of the entry before it.
    pub entries: BTreeMap<(LogIndex, Term), (Term, Entry)>,
    /// Each committed entry, with the lowest term in which a member knew that it was committed.
    pub committed: BTreeMap<LogIndex, (Entry, Term)>,
    /// For each index, a digest of the application's state after it has applied that entry.
    pub digests: BTreeMap<LogIndex, u64>,
    /// The highest index that any leader has committed.
    pub acknowledged: LogIndex,
    /// Pending reads, keyed by (member, context). The value is the highest index that any leader had committed when the
    /// read started, which the read must not miss.
    pub reads: BTreeMap<(MemberId, u64), LogIndex>,
    /// How often each interesting situation has occurred, so that the test can check its own coverage.
    pub seen: BTreeMap<&'static str, u64>,
}

impl History {
    pub fn saw(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }
}
