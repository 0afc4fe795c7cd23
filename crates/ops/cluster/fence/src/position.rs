//! Decides whether two running members belong to the same cluster.
//!
//! Equal IDs don't prove that they do, because `--force-new-cluster`, a restore with the old token and a copied
//! directory all keep the IDs. Members that exchange Raft messages compare their log entries instead. This
//! module is for everyone else, who only has the members' own descriptions to go by.

use types::{ClusterId, LogIndex, MemberId, Revision, Term};

/// What a member says about its place in its cluster's log. Leave out whatever is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position<'a> {
    /// The cluster ID.
    pub cluster_id: ClusterId,
    /// The member ID.
    pub id: MemberId,
    /// A number that differs between processes, and stays the same while one runs.
    pub process: Option<u64>,
    /// The applied index, and the term and the revision at exactly that index.
    pub applied: Option<(LogIndex, Term, Revision)>,
    /// The members that `--force-new-cluster` has removed from its cluster.
    pub evicted: &'a [MemberId],
}

/// Proof that two members belong to separate clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// Their cluster IDs differ.
    Cluster,
    /// Two processes have the same member ID, so a directory was copied or a snapshot was restored twice.
    Twin,
    /// One has removed the other with `--force-new-cluster`.
    Forced,
    /// Neither can be a later state of the other.
    Diverged,
}

impl Position<'_> {
    /// Returns proof that the two members belong to separate clusters. `None` only means that these facts hold no proof.
    /// The positions may have been read at different times, as long as neither member has restarted in between.
    pub fn difference(&self, other: &Position<'_>) -> Option<Difference> {
        if self.cluster_id != other.cluster_id {
            Some(Difference::Cluster)
        } else if self.id == other.id && self.process.zip(other.process).is_some_and(|(a, b)| a != b) {
            Some(Difference::Twin)
        } else if self.evicted.contains(&other.id) || other.evicted.contains(&self.id) {
            Some(Difference::Forced)
        } else if self.is_undone_in(other) || other.is_undone_in(self) {
            Some(Difference::Diverged)
        } else {
            None
        }
    }

    /// Whether `later` has applied at least as many entries, and yet has a lower term or revision. Along one log, neither
    /// ever decreases.
    fn is_undone_in(&self, later: &Position<'_>) -> bool {
        let Some((index, term, revision)) = self.applied else {
            return false;
        };
        let Some((later_index, later_term, later_revision)) = later.applied else {
            return false;
        };
        // Old data files don't record their term.
        let has_lower_term = later_term > Term::ZERO && later_term < term;
        index <= later_index && (later_revision < revision || has_lower_term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proof_counts_as_a_difference() {
        use Difference::*;
        let at = |id, index, term, revision| Position {
            id: MemberId(id),
            process: Some(id),
            applied: Some((LogIndex(index), Term(term), Revision(revision))),
            ..Position::default()
        };
        let own = at(1, 10, 3, 5);
        #[rustfmt::skip]
        let table = [
            (own, None),
            (at(2, 0, 0, 1), None),
            (at(2, 20, 4, 5), None),
            (at(2, 20, 0, 9), None),
            (Position { process: None, applied: None, ..own }, None),
            (Position { cluster_id: ClusterId(7), ..own }, Some(Cluster)),
            (Position { process: Some(9), ..own }, Some(Twin)),
            (Position { evicted: &[MemberId(1)], ..at(2, 20, 4, 9) }, Some(Forced)),
            (at(2, 10, 3, 6), Some(Diverged)),
            (at(2, 20, 4, 4), Some(Diverged)),
            (at(2, 9, 4, 5), Some(Diverged)),
        ];
        for (other, wanted) in table {
            assert_eq!(
                (own.difference(&other), other.difference(&own)),
                (wanted, wanted),
                "{other:?}"
            );
        }
    }
}
