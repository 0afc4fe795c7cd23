//! Flips a bit in a value stored on one member whose data file has no checksums, so that the members have to find it by
//! comparing hashes. We inject this fault last, because the damaged member may give wrong answers afterwards.

use std::time::Duration;

use types::Revision;

use crate::coverage::Counter;
use crate::disk_corruption;
use crate::simulation::Simulation;

/// One in this many runs has a flipped value, and the others have [another divergence](crate::divergence).
const ONE_IN: u8 = 3;

/// How long we wait for the corruption alarm. This allows for several hash comparisons, with elections in between.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Simulation {
    /// Flips a bit on one member and waits for the alarm.
    pub(crate) fn check_flip(&mut self) {
        let mut chance = self.plan.rng("flip");
        if chance.u8(0..ONE_IN) != 0 {
            return self.check_divergence();
        }
        let voters = self.running_voters();
        // A majority is needed to tell which member differs, so there must be at least three voters.
        let Some(&node_index) = chance.choice(&voters).filter(|_| voters.len() > 2) else {
            return;
        };
        self.crash(node_index, None);
        let node = &self.nodes[node_index];
        disk_corruption::drop_checksums(&node.disk, &node.config.db_path());
        let Some(corruption) = disk_corruption::flip_value(&node.disk, &node.config.db_path(), &mut chance)
        else {
            return;
        };
        self.trace
            .log(self.now, format!("m{node_index}: {}", corruption.description));
        self.flipped_node = Some(node_index);
        self.start(node_index);
        let raised = |sim: &Simulation| sim.trace.counted(Counter::CorruptRaised);
        let before = raised(self);
        let deadline = self.now + TIMEOUT;
        while self.now < deadline {
            let soon = self.now + Duration::from_millis(500);
            self.run_until(soon);
            if !self.nodes[node_index].is_up() || raised(self) != before {
                self.trace.count(Counter::BitflipsFound);
                return;
            }
        }
        match self.differs(node_index, &voters) {
            // No alarm was raised, which is correct if the hashes still match. A compaction may have removed the
            // damaged value, and hashes only cover the `key` bucket.
            false => self.trace.count(Counter::BitflipsRemoved),
            true => {
                self.flipped_node = None;
                self.fail(format!(
                    "m{node_index} has a flipped value that no hash check found"
                ));
            }
        }
    }

    pub(crate) fn running_voters(&self) -> Vec<usize> {
        let votes = |node_index: &usize| {
            let running = self.nodes[*node_index].running.as_ref();
            running.is_some_and(|running| !running.member.shared.raft_status.is_learner())
        };
        (0..self.nodes.len()).filter(votes).collect()
    }

    /// Whether the hash of a member differs from another member's hash of the same revisions.
    fn differs(&self, node_index: usize, voters: &[usize]) -> bool {
        let hash = |node_index: usize| {
            let view = self.nodes[node_index].running.as_ref()?.member.views.load();
            view.hash_kv(Revision::ZERO).ok()?.finish(bbolt::Wait::Block).ok()
        };
        let own = hash(node_index);
        voters.iter().any(|other| {
            let other = hash(*other);
            let same_question = other.zip(own).is_some_and(|(other, own)| {
                (other.revision, other.compact_revision) == (own.revision, own.compact_revision)
            });
            same_question && other != own
        })
    }
}
