//! Imitates an etcd leader, which renews leases without asking a quorum for as long as it believes that it leads (etcd:
//! `server/etcdserver/server.go`, `ensureLeadership`).
//!
//! The actor ends the proxy in front of the leader's peer port. To the followers, the leader then looks dead, while its
//! clients still reach it. These runs have no other faults, because with pauses or drifting clocks, even a cluster of
//! etcd members ends leases too early.

use std::time::Duration;

use crate::actor::Actor;
use crate::coverage::Counter;
use crate::faults::{self, Fault};
use crate::simulation::{Event, Simulation};

/// How long the leader is cut off, which is enough for it to step down.
const CUT: Duration = Duration::from_secs(4);

impl Simulation {
    /// Whether a node behaves like etcd while it leads. It still follows like Mainstay, which is the harder case.
    pub(crate) fn leads_like_etcd(&self, node_index: usize) -> bool {
        node_index > 0 && self.actors.contains(&Actor::EtcdLeader)
    }

    pub(crate) fn etcd_leader_acts(&mut self) {
        let again = Duration::from_millis(self.rng.u64(7000..10_000));
        self.after(again, Event::Act(Actor::EtcdLeader));
        // The end of the run would heal the cut, and the leader would stay without knowing of the imitated renewals.
        let has_time = self.now.since_start() + CUT < self.plan.span;
        let Some(leader) = faults::leader(self).filter(|_| has_time && !self.settling) else {
            return;
        };
        faults::report(
            self,
            Counter::LeadersIsolated,
            format!("the proxy of m{leader} ends"),
        );
        for other in (0..self.nodes.len()).filter(|other| *other != leader) {
            self.network.cut.extend([(leader, other), (other, leader)]);
            self.report_down(other, leader);
        }
        self.after(CUT, Event::EndFault(Fault::Partition));
        if self.leads_like_etcd(leader) {
            // At worst, the leader passes one more quorum check and fails the next. We leave out the last ticks, since
            // the followers' timers have been running since the last heartbeat. etcd relies on all members having the same
            // election timeout, so we use the shortest.
            let spans =
                (self.nodes.iter()).map(|node| node.config.tick * (2 * node.config.election_ticks - 3));
            self.renew_without_quorum(spans.min().unwrap_or_default());
        }
    }
}
