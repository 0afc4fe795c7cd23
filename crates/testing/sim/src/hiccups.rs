//! Interrupts the leader for less than the election timeout, which the clients of etcd only notice as a delay. Ours must fare
//! no worse if the followers elect a leader early: no write may fail, and one election must be enough.
//!
//! These runs have no other faults, since those could fail a write for good reasons.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use api::clock::Instant;
use member::Config;
use types::{LogIndex, Term};

use crate::actor::Actor;
use crate::client::PendingRequest;
use crate::coverage::Counter;
use crate::faults::{self, Fault};
use crate::simulation::{Event, Simulation};

/// The time between two hiccups, and before the first. The followers need five seconds to learn how punctual their leader is.
const INTERVAL: Duration = Duration::from_secs(9);
/// A write must succeed if its client waits for at least this long.
const PATIENCE: Duration = Duration::from_secs(6);
/// This long after a hiccup has begun, the disks are fast again.
const OVER_AFTER: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Hiccups {
    /// When the latest hiccup began, and the highest term at that time.
    latest: Option<(Instant, Term)>,
    /// How many snapshots had been installed when that hiccup began. `None` unless a follower was already far behind.
    snapshots_before: Option<u64>,
    /// The highest commit index at the time when that hiccup was over.
    goal: Option<LogIndex>,
    /// When each member had reached that index, and so had recovered from the hiccup.
    recovered_at: BTreeMap<usize, Instant>,
    /// Simulated members keep so few entries that a burst of writes can cause a snapshot without any hiccup. The receiver's
    /// writes then time out, as they do with etcd. This lists each receiver, and the calm period that has led up to its snapshot.
    unrelated_snapshots: Vec<(usize, RangeInclusive<Instant>)>,
}

impl Hiccups {
    pub(crate) fn note_snapshot(&mut self, to: usize, sent_at: Instant) {
        let calm_since = match self.latest {
            Some(_) => self.recovered_at.get(&to).copied(),
            None => Some(Instant::default()),
        };
        self.unrelated_snapshots
            .extend(calm_since.map(|since| (to, since..=sent_at)));
    }
}

impl Simulation {
    pub(crate) fn add_hiccups(&mut self) {
        let Config {
            tick, election_ticks, ..
        } = Config::default();
        for node in &mut self.nodes {
            (node.config.tick, node.config.election_ticks) = (tick, election_ticks);
            node.next_rate = 1.0;
        }
        self.detects_silence = true;
        self.add_actor(Actor::Hiccups);
    }

    pub(crate) fn hiccup(&mut self) {
        self.after(INTERVAL, Event::Act(Actor::Hiccups));
        if self.now.since_start() < INTERVAL || self.settling {
            return;
        }
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let terms = running.map(|running| running.member.shared.raft_status.term());
        let term = terms.max().unwrap_or(Term::ZERO);
        if (self.hiccups.latest.replace((self.now, term))).is_some_and(|(_, before)| term > before + 1) {
            return self.fail("a hiccup of the leader has caused several elections".to_owned());
        }
        (self.hiccups.goal, self.hiccups.recovered_at) = Default::default();
        self.hiccups.snapshots_before =
            (self.has_straggler()).then(|| self.trace.counted(Counter::SnapshotsInstalled));
        let Some(leader) = faults::leader(self) else {
            return;
        };
        if self.rng.bool() {
            for node_index in 0..self.nodes.len() {
                self.nodes[node_index].sync_time = Duration::from_millis(200);
                self.after(OVER_AFTER, Event::EndFault(Fault::Slow(node_index)));
            }
        }
        let span = Duration::from_millis(self.rng.u64(300..750));
        faults::report(
            self,
            Counter::Hiccups,
            format!("m{leader} is silent for {span:?}"),
        );
        let until = self.now + span;
        if self.rng.bool() {
            self.nodes[leader].paused_until = until;
        } else {
            let links = (0..self.nodes.len()).flat_map(|other| [(leader, other), (other, leader)]);
            self.connections.hanging.extend(links.map(|link| (link, until)));
        }
    }

    /// Notes which members have caught up since the latest hiccup.
    pub(crate) fn note_recoveries(&mut self) {
        let hiccups = &mut self.hiccups;
        if hiccups
            .latest
            .is_none_or(|(began, _)| self.now < began + OVER_AFTER)
        {
            return;
        }
        let commits = (self.nodes.iter())
            .map(|node| Some(node.running.as_ref()?.member.shared.raft_status.committed()));
        hiccups.goal = hiccups.goal.or_else(|| commits.clone().flatten().max());
        for (node_index, _) in commits.enumerate().filter(|(_, commit)| *commit >= hiccups.goal) {
            hiccups.recovered_at.entry(node_index).or_insert(self.now);
        }
    }

    /// Whether a member lacks committed entries that another one may have dropped from its log.
    fn has_straggler(&self) -> bool {
        let running = || {
            self.nodes
                .iter()
                .filter_map(|node| Some((node, node.running.as_ref()?)))
        };
        let commits = || running().map(|(_, running)| running.member.shared.raft_status.committed().0);
        let lag = commits().max().unwrap_or(0) - commits().min().unwrap_or(0);
        running().any(|(node, _)| lag > node.config.snapshot_catchup_entries)
    }

    /// Checks a request that has timed out, at its member or at its client.
    pub(crate) fn check_timeout(&mut self, node_index: usize, pending: &PendingRequest) {
        let is_patient_write = pending.op.first_put().is_some() && pending.timeout >= PATIENCE;
        // Only the old leader has kept entries for a straggler. docs/decisions/fast-failover.md names this cost.
        let snapshots = self.trace.counted(Counter::SnapshotsInstalled);
        let hiccups = &self.hiccups;
        let is_excused = hiccups.snapshots_before.is_some_and(|before| snapshots > before);
        let is_unrelated = (hiccups.unrelated_snapshots.iter())
            .any(|(to, period)| *to == node_index && period.contains(&pending.since));
        if is_patient_write && hiccups.latest.is_some() && !self.settling && !is_excused && !is_unrelated {
            self.fail(format!(
                "a hiccup of the leader has failed {}",
                pending.op.describe()
            ));
        }
    }
}
