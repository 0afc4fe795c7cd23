//! Works out what a whole set of decisions means for one cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::Standing;

/// A decision that one cluster replaces another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Decision {
    /// The ID of the cluster that gives way.
    pub replaced: u64,
    /// The ID of the cluster that continues.
    pub by: u64,
    /// Of all decisions between these two clusters, the one with the highest number holds.
    pub number: u64,
}

/// The clusters that nothing has replaced, among `id` and all clusters that `decisions` connect it with. There should be
/// exactly one, but two recoveries that didn't know of each other leave two.
pub fn unreplaced(id: u64, decisions: &BTreeSet<Decision>) -> BTreeSet<u64> {
    // The set is sorted, so the highest number for each pair comes last.
    let last: BTreeMap<_, _> = decisions
        .iter()
        .map(|it| ((it.replaced, it.by), it.number))
        .collect();
    let links: BTreeSet<_> = last
        .keys()
        .flat_map(|&(one, other)| [(one, other), (other, one)])
        .collect();
    let (mut family, mut pending) = (BTreeSet::from([id]), vec![id]);
    while let Some(next) = pending.pop() {
        let others = links.range((next, 0)..=(next, u64::MAX)).map(|(_, other)| *other);
        pending.extend(others.filter(|other| family.insert(*other)));
    }
    for (&(replaced, by), number) in &last {
        if Some(number) > last.get(&(by, replaced)) {
            family.remove(&replaced);
        }
    }
    family
}

impl Standing {
    /// The decisions in favour of our cluster, whose ID is `own`.
    pub fn decisions(&self, own: u64) -> impl Iterator<Item = Decision> {
        self.replaces.iter().map(move |(&replaced, &number)| Decision {
            replaced,
            by: own,
            number,
        })
    }

    /// Takes note of the decisions in the backup target. Our cluster also gives way to the successor of its successor,
    /// and to any other relative that nothing has replaced.
    pub fn learn(&mut self, own: u64, recorded: &BTreeSet<Decision>) {
        for decision in recorded {
            match (decision.replaced == own, decision.by == own) {
                (true, true) => self.last_kept = self.last_kept.max(decision.number),
                (true, false) => self.note_replaced_by(decision.by, decision.number),
                (false, true) => self.note_replaces(decision.replaced, decision.number),
                (false, false) => {}
            }
        }
        let all = recorded.iter().copied().chain(self.decisions(own)).collect();
        for other in unreplaced(own, &all).into_iter().filter(|other| *other != own) {
            self.note_replaced_by(other, crate::number(&self.replaces, other).saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Fence;

    #[test]
    fn one_cluster_of_a_family_serves_whichever_the_operator_keeps() {
        // Each pair is a cluster and its replacement.
        for (pairs, serving) in [([(0, 1), (1, 2)], &[2][..]), ([(0, 1), (0, 2)], &[])] {
            let mut recorded = BTreeSet::from(pairs.map(|(replaced, by)| Decision {
                replaced,
                by,
                number: 1,
            }));
            recorded.insert(Decision {
                replaced: 8,
                by: 9,
                number: 1,
            });
            let mut fences = vec![Fence::default(); 3];
            let mut wanted = serving.to_vec();
            for kept in [0, 1, 2, 1, 0, 2, 0] {
                (0..3).for_each(|id| fences[id].standing.learn(id as u64, &recorded));
                assert_eq!(
                    Vec::from_iter((0..3).filter(|id| fences[*id].reason().is_none())),
                    wanted,
                    "{recorded:?}"
                );
                fences[kept].keep(Some(kept as u64), 0);
                recorded.extend(fences[kept].standing.decisions(kept as u64));
                wanted = vec![kept];
            }
        }
    }
}
