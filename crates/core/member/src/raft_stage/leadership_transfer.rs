//! Hands leadership to another voter when the leader's disk stalls, its data file runs out of space, or it shuts down.
//! A leader with a bad disk still sends heartbeats, so without a transfer the healthy members would never replace it.

use std::collections::BTreeMap;

use api::clock::Instant;
use api::error;
use gocompat::log::LogLine;
use types::MemberId;

use super::{RaftStage, StopState};
use crate::ids::unused_id;
use crate::router::Router;

/// The minimum time between two attempts to transfer leadership, in election timeouts. A failed attempt takes one
/// election timeout, during which the leader accepts no proposals.
const ATTEMPT_TIMEOUTS: u64 = 3;

/// How many election timeouts a leader waits for disk space before it transfers leadership. The whole cluster refuses
/// writes meanwhile, so we wait no longer than an election after a crash would take.
const FULL_TIMEOUTS: u64 = 1;

/// A leader with a bad disk waits this many election timeouts before it tries to hand over to the same member again.
/// It also avoids the previous leader for this long, because that member's disk may be no better. If every member's disk
/// is bad, this is therefore how often leadership moves.
const RETRY_TIMEOUTS: u64 = 100;
/// The same for a full disk. Such a leader refuses all writes, so elections cost little, and waiting costs much.
const FULL_RETRY_TIMEOUTS: u64 = 5;

/// Decides when a leader whose data file has no space transfers leadership. It does not know how full the disks of the
/// other members are, so it tries one after the other. Time is counted in ticks.
#[derive(Debug)]
pub(super) struct DiskFullTransfer {
    election_ticks: u64,
    retry_timeouts: u64,
    now: u64,
    /// When the disk became full. `None` unless this member leads.
    full_since: Option<u64>,
    /// The most recent leader other than this member.
    previous_leader: Option<MemberId>,
    /// Whether an attempt has begun whose outcome is not known yet.
    is_attempting: bool,
    /// No attempt begins before this tick.
    next_attempt: u64,
    /// For each member, the earliest tick at which we may try to hand leadership to it again.
    not_before: BTreeMap<MemberId, u64>,
}

impl DiskFullTransfer {
    pub(super) fn new(election_ticks: u64) -> DiskFullTransfer {
        DiskFullTransfer {
            election_ticks,
            retry_timeouts: RETRY_TIMEOUTS,
            now: 0,
            full_since: None,
            previous_leader: None,
            is_attempting: false,
            next_attempt: 0,
            not_before: BTreeMap::new(),
        }
    }

    /// Advances the time by one tick. `leader` is the current leader, if any, `leads` says whether this member is the
    /// leader, and `full` says whether its data file is unwritable.
    fn tick(&mut self, leader: Option<MemberId>, leads: bool, full: bool) {
        self.now += 1;
        let later = self.now + self.retry_timeouts * self.election_ticks;
        if !leads {
            self.full_since = None;
            self.previous_leader = leader.or(self.previous_leader);
            if std::mem::take(&mut self.is_attempting) {
                self.next_attempt = later;
            }
            return;
        }
        // Don't hand leadership back to the previous leader for a while, because it may have given it up due to a full
        // disk too.
        if let Some(before) = self.previous_leader.take() {
            self.not_before.insert(before, later);
        }
        self.is_attempting &= full;
        self.full_since = full.then(|| self.full_since.unwrap_or(self.now));
    }

    /// Sets the pause between attempts, and shortens the pauses that have already begun.
    fn set_retry_timeouts(&mut self, timeouts: u64) {
        self.retry_timeouts = timeouts;
        let latest = self.now + timeouts * self.election_ticks;
        for until in self.not_before.values_mut().chain([&mut self.next_attempt]) {
            *until = latest.min(*until);
        }
    }

    /// Whether to transfer leadership now.
    fn is_due(&self) -> bool {
        let timeout = FULL_TIMEOUTS * self.election_ticks;
        self.now >= self.next_attempt && self.full_since.is_some_and(|since| self.now - since > timeout)
    }

    fn may_pick(&self, id: MemberId) -> bool {
        self.not_before.get(&id).is_none_or(|until| *until <= self.now)
    }

    /// Whether we have taken over from member `id`, or have tried to hand over to it.
    fn has_tried(&self, id: MemberId) -> bool {
        self.not_before.contains_key(&id)
    }

    /// Records the start of a transfer to member `id`.
    fn begin(&mut self, id: MemberId) {
        self.not_before.retain(|_, until| *until > self.now);
        let later = self.now + self.retry_timeouts * self.election_ticks;
        self.not_before.insert(id, later);
        self.is_attempting = true;
        self.next_attempt = self.now + ATTEMPT_TIMEOUTS * self.election_ticks;
    }
}

/// How far a removed leader has got in telling the others about its removal before it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Unannounced,
    Announced,
    Confirmed,
}

/// Picks the best successor for the leader: a recently active voter, preferably the one with the longest log. Voters
/// that are not replicating normally get the lowest preference. They may have just crashed, since a crashed member
/// still counts as active until the next quorum check.
///
/// That check makes all voters inactive until their next response, so `may` decides whether an inactive one will do.
fn pick_transferee(status: &raft::Status, may: impl Fn(&raft::PeerStatus) -> bool) -> Option<MemberId> {
    let others = status.peers.iter().filter(|peer| peer.id != status.id);
    others
        .filter(|peer| !peer.learner && may(peer))
        .max_by_key(|peer| {
            (
                peer.recent_active,
                peer.state == raft::PeerState::Replicate,
                peer.matched,
            )
        })
        .map(|peer| peer.id)
}

impl RaftStage {
    pub(super) fn is_transferring(&self) -> bool {
        self.raft.transferee() != MemberId::NONE
    }

    /// Transfers leadership if a local WAL write hangs. Our heartbeats would otherwise keep the other members from
    /// electing a leader with a working disk (etcd issue 13527).
    ///
    /// A transfer needs a quorum of votes within an election timeout, and if they come later, the cluster has no leader. So we
    /// only begin one if the voters that keep up are a quorum without us. Once a write has waited for a whole request timeout,
    /// we also count on the voters that get no entries from us, because the successor may do better. And if our clients' writes fail
    /// anyway, it is enough that the others commit without us, however slowly.
    pub(super) fn transfer_from_stalled_disk(&mut self, router: &dyn Router) {
        if self.stop_state != StopState::Running
            || !self.leads()
            || self.is_transferring()
            || !self.inflight_writes.is_stalled(self.election_ticks)
        {
            return;
        }
        let durable = self.raft.durable_index();
        let status = self.raft.status();
        let is_stuck = !self.wal_full && self.inflight_writes.oldest_ticks() > self.request_ticks;
        let may_vote = |peer: &&raft::PeerStatus| {
            let gets_no_entries = !peer.recent_active || peer.state == raft::PeerState::Snapshot;
            peer.id != status.id && (self.raft.keeps_up(peer.id) || is_stuck && gets_no_entries)
        };
        let voters = status.peers.iter().filter(|peer| !peer.learner);
        let has_votes = 2 * voters.clone().filter(may_vote).count() > voters.count();
        let is_due = match status.hard_state.commit > durable {
            true => has_votes || is_stuck || self.refusal().is_some(),
            false => has_votes && is_stuck,
        };
        let transferee = pick_transferee(&status, |peer| peer.recent_active && peer.matched > durable);
        let Some(transferee) = transferee.filter(|_| is_due) else {
            return;
        };
        router.log(
            LogLine::warn("the disk of the log is stuck; leadership transfer starting")
                .with_id("local-member-id", status.id)
                .with_id("transferee-member-id", transferee)
                .with("durable-index", durable)
                .with("commit-index", status.hard_state.commit),
        );
        self.inflight_writes
            .snooze(ATTEMPT_TIMEOUTS * self.election_ticks);
        self.raft.transfer(transferee);
    }

    /// Transfers leadership if the data file is out of space, because this member would refuse all proposals even
    /// though others may have room. As a follower it can keep applying entries in memory.
    ///
    /// A stalled data file is treated the same way, since the leader would refuse proposals once its uncommitted
    /// changes reached their memory limit. So is a leader whose data is disputed or damaged, and can't simply send it.
    pub(super) fn transfer_from_unwritable_data_file(&mut self, router: &dyn Router) {
        let soft_state = self.raft.soft_state();
        let leader = Some(soft_state.leader).filter(|id| *id != MemberId::NONE);
        let counters = &self.shared.counters;
        let is_disputed = counters.is_in_minority.get() > 0;
        let is_in_doubt = is_disputed || counters.data_file_damaged.get() > 0;
        // If the WAL hangs too, `transfer_from_stalled_disk` knows better whether the others' disks work.
        let is_stalled = self.shared.raft_status.data_file_is_stalled()
            && self.inflight_writes.stalled_ticks() <= self.election_ticks;
        let is_unwritable = self.file_full || is_stalled || is_in_doubt;
        let timeouts = if self.file_full {
            FULL_RETRY_TIMEOUTS
        } else {
            RETRY_TIMEOUTS
        };
        self.disk_full_transfer.set_retry_timeouts(timeouts);
        self.disk_full_transfer.tick(leader, self.leads(), is_unwritable);
        if self.stop_state != StopState::Running
            || self.is_transferring()
            || !self.disk_full_transfer.is_due()
        {
            return;
        }
        let status = self.raft.status();
        let transfers = &self.disk_full_transfer;
        // A leader that is merely damaged serves well, and its successor might not reach every member. So it stays until
        // somebody may need a snapshot, and even then doesn't hold up writes for a transfer that is likely to fail.
        // It may need minutes to rebuild that snapshot, and only gives up that work for a member that it hasn't tried.
        let is_only_damaged = !self.file_full && !is_stalled && !is_disputed;
        let first = self.raft.first_index();
        if is_only_damaged && status.peers.iter().all(|peer| peer.matched + 1 >= first) {
            return;
        }
        let sends_snapshot = (status.peers.iter()).any(|peer| peer.state == raft::PeerState::Snapshot);
        let is_promising = |peer: &raft::PeerStatus| {
            let is_fit = peer.state == raft::PeerState::Replicate && self.raft.keeps_up(peer.id);
            is_fit && !(sends_snapshot && transfers.has_tried(peer.id))
        };
        let may_pick = |peer: &raft::PeerStatus| {
            peer.recent_active && transfers.may_pick(peer.id) && (!is_only_damaged || is_promising(peer))
        };
        let Some(transferee) = pick_transferee(&status, may_pick) else {
            return;
        };
        let text = match self.file_full {
            true => "no space for the data file; leadership transfer starting",
            false if is_in_doubt => "the data is damaged or disputed; leadership transfer starting",
            false => "the disk of the data file is stuck; leadership transfer starting",
        };
        router.log(
            LogLine::warn(text)
                .with_id("local-member-id", status.id)
                .with_id("transferee-member-id", transferee),
        );
        self.disk_full_transfer.begin(transferee);
        self.raft.transfer(transferee);
    }

    /// A sidelined or outvoted member has to stand for election, because it may have the longest log. But it can't renew
    /// leases, so it hands over at once. If the leadership comes back, it tries another voter, since that one may be no better.
    pub(super) fn transfer_from_distrusted_data(&mut self, router: &dyn Router) {
        self.recent_transferees.retain(|_, ticks| {
            *ticks -= 1;
            *ticks > 0
        });
        if !self.leads() || self.is_transferring() || self.stop_state != StopState::Running {
            return;
        }
        let may_pick =
            |peer: &raft::PeerStatus| peer.recent_active && !self.recent_transferees.contains_key(&peer.id);
        if let Some(transferee) = pick_transferee(&self.raft.status(), may_pick) {
            self.recent_transferees
                .insert(transferee, ATTEMPT_TIMEOUTS * self.election_ticks);
            let line = LogLine::warn("the data is damaged or outvoted; leadership transfer starting");
            router.log(line.with_id("transferee-member-id", transferee));
            self.raft.transfer(transferee);
        }
    }

    /// Transfers leadership before the member stops, if another voter can lead (etcd: server.go,
    /// TryTransferLeadershipOnShutdown).
    ///
    /// A leader that was removed from the cluster first makes sure that a quorum knows of the removal. Otherwise the
    /// only remaining voter could take over without knowing, and wait forever for this member to acknowledge its
    /// entries. We use a read index request for this: the heartbeats that confirm it carry the commit index, so an
    /// answer proves that a quorum has learned of the removal.
    pub(super) fn transfer_before_stop(&mut self, now: Instant, router: &dyn Router) {
        let StopState::Transferring {
            until,
            transferee: asked,
            mut removal,
        } = self.stop_state
        else {
            return;
        };
        let status = self.raft.status();
        // Unlike the transfers above, this one can't be put off until the next tick.
        let is_alive =
            |peer: &raft::PeerStatus| peer.recent_active || peer.state == raft::PeerState::Replicate;
        // A successor that hasn't taken over may be frozen, so the next attempt goes to another one.
        let is_another = |peer: &raft::PeerStatus| is_alive(peer) && Some(peer.id) != asked;
        let another = pick_transferee(&status, |peer| {
            is_another(peer) && self.raft.has_fit_disk(peer.id)
        })
        .or_else(|| pick_transferee(&status, is_another));
        let is_removed = !self.raft.conf_state().voters.contains(&status.id);
        let has_term_begun = self.raft.term_at(self.raft.commit_index()) == Some(self.raft.term());
        match another.or_else(|| pick_transferee(&status, is_alive)) {
            Some(transferee) if status.soft_state.role == raft::Role::Leader && now < until => {
                let mut chosen = asked;
                if is_removed && removal != Removal::Confirmed {
                    if removal == Removal::Unannounced
                        && self.raft.read_index(unused_id(self.raft.id())).is_ok()
                    {
                        removal = Removal::Announced;
                    }
                } else if asked.is_none() || status.transferee == MemberId::NONE {
                    // Start the transfer, or restart it if raft has given up on it. That can happen, for example, if
                    // the chosen successor is still applying a membership change.
                    router.log(
                        LogLine::info("leadership transfer starting")
                            .with_id("local-member-id", status.id)
                            .with_id("current-leader-member-id", status.id)
                            .with_id("transferee-member-id", transferee),
                    );
                    self.raft.transfer(transferee);
                    chosen = Some(transferee);
                }
                self.stop_state = StopState::Transferring {
                    until,
                    transferee: chosen,
                    removal,
                };
            }
            // The successor serves nothing until it has committed an entry, and we may be the only voter that can help it.
            _ if asked.is_some() && !is_removed && !has_term_begun && now < until => {}
            _ => {
                self.log_transfer_outcome(asked, router);
                self.stop_state = StopState::Draining;
            }
        }
    }

    pub(super) fn note_confirmed_read(&mut self, id: u64) {
        if id == unused_id(self.raft.id())
            && let StopState::Transferring { removal, .. } = &mut self.stop_state
        {
            *removal = Removal::Confirmed;
        }
    }

    fn log_transfer_outcome(&self, transferee: Option<MemberId>, router: &dyn Router) {
        let own = format!("{:x}", self.raft.id());
        let soft_state = self.raft.soft_state();
        let leads = soft_state.role == raft::Role::Leader;
        // If we haven't heard from the new leader yet, log the member that we handed over to.
        let leader = match (soft_state.leader, transferee) {
            (MemberId::NONE, Some(transferee)) => transferee,
            (leader, _) => leader,
        };
        let leader = format!("{leader:x}");
        router.log(match (transferee.is_some(), leads) {
            (true, false) => LogLine::info("leadership transfer finished")
                .with("local-member-id", own.clone())
                .with("old-leader-member-id", own)
                .with("new-leader-member-id", leader),
            (true, true) => LogLine::warn("leadership transfer failed")
                .with("local-member-id", own)
                .with("error", error::TIMEOUT.message.to_string()),
            (false, false) => LogLine::info("skipped leadership transfer; local server is not leader")
                .with("local-member-id", own)
                .with("current-leader-member-id", leader),
            (false, true) if self.raft.conf_state().voters.len() < 2 => {
                LogLine::info("skipped leadership transfer for single voting member cluster")
                    .with("local-member-id", own)
                    .with("current-leader-member-id", leader)
            }
            (false, true) => LogLine::warn("leadership transfer failed")
                .with("local-member-id", own)
                .with("error", error::UNHEALTHY.message.to_string()),
        });
    }
}

#[cfg(test)]
mod tests {
    use types::LogIndex;

    use super::*;

    const OWN: MemberId = MemberId(1);
    const ELECTION_TICKS: u64 = 1;

    fn pass(transfer: &mut DiskFullTransfer, ticks: u64, leader: MemberId, full: bool) {
        let known = (leader != MemberId::NONE).then_some(leader);
        (0..ticks).for_each(|_| transfer.tick(known, leader == OWN, full));
    }

    #[test]
    fn a_voter_that_loses_messages_is_the_last_choice() {
        let peer = |id: u64, matched: u64, state: raft::PeerState| raft::PeerStatus {
            id: MemberId(id),
            learner: false,
            matched: LogIndex(matched),
            next: LogIndex(matched + 1),
            state,
            recent_active: true,
            paused: false,
            pending_snapshot: LogIndex::ZERO,
            inflight_messages: 0,
        };
        let gets = raft::PeerState::Replicate;
        let lost = raft::PeerState::Probe;
        let mut status = raft::Status {
            id: OWN,
            hard_state: raft::HardState::default(),
            soft_state: raft::SoftState::default(),
            applied: LogIndex::ZERO,
            last_index: LogIndex(9),
            transferee: MemberId::NONE,
            election_timeout: 10,
            peers: vec![
                peer(OWN.0, 9, gets),
                peer(2, 7, gets),
                peer(3, 8, gets),
                peer(4, 8, lost),
            ],
        };
        assert_eq!(pick_transferee(&status, |_| true), Some(MemberId(3)));
        assert_eq!(
            pick_transferee(&status, |peer| peer.id > MemberId(3)),
            Some(MemberId(4)),
            "no other voter may be picked"
        );
        status.peers[2].learner = true;
        assert_eq!(pick_transferee(&status, |_| true), Some(MemberId(2)));
        status.peers[1].recent_active = false;
        assert_eq!(pick_transferee(&status, |_| true), Some(MemberId(4)));
        assert_eq!(pick_transferee(&status, |_| false), None);
    }

    #[test]
    fn only_a_leader_whose_disk_stays_full_transfers_leadership() {
        let mut transfer = DiskFullTransfer::new(ELECTION_TICKS);
        pass(&mut transfer, 50, OWN, false);
        pass(&mut transfer, 50, MemberId(2), true);
        assert!(!transfer.is_due(), "another member leads");
        pass(&mut transfer, FULL_TIMEOUTS + 1, OWN, true);
        assert!(!transfer.is_due());
        pass(&mut transfer, 1, OWN, false);
        pass(&mut transfer, FULL_TIMEOUTS + 1, OWN, true);
        assert!(!transfer.is_due(), "the disk had space in between");
        pass(&mut transfer, 1, OWN, true);
        assert!(transfer.is_due());
    }

    #[test]
    fn a_member_is_not_picked_twice_in_a_row() {
        let mut transfer = DiskFullTransfer::new(ELECTION_TICKS);
        pass(&mut transfer, 10, OWN, true);
        transfer.begin(MemberId(2));
        pass(&mut transfer, ATTEMPT_TIMEOUTS - 1, OWN, true);
        assert!(!transfer.is_due());
        pass(&mut transfer, 1, OWN, true);
        assert!(transfer.is_due());
        assert_eq!(
            [2, 3].map(MemberId).map(|id| transfer.may_pick(id)),
            [false, true]
        );
        transfer.begin(MemberId(3));
        pass(&mut transfer, RETRY_TIMEOUTS - ATTEMPT_TIMEOUTS, OWN, true);
        assert_eq!(
            [2, 3].map(MemberId).map(|id| transfer.may_pick(id)),
            [true, false]
        );
    }

    #[test]
    fn a_member_that_leads_again_waits_before_the_next_transfer() {
        let mut transfer = DiskFullTransfer::new(ELECTION_TICKS);
        pass(&mut transfer, 10, OWN, true);
        transfer.begin(MemberId(2));
        pass(&mut transfer, 1, MemberId(2), true);
        pass(&mut transfer, 1, MemberId::NONE, true);
        pass(&mut transfer, RETRY_TIMEOUTS - 2, OWN, true);
        assert!(!transfer.is_due());
        pass(&mut transfer, 1, OWN, true);
        assert!(transfer.is_due());
        // Member 2 can't be picked yet, because it was the previous leader and we had handed over to it before that.
        assert!(!transfer.may_pick(MemberId(2)));
        pass(&mut transfer, 2, OWN, true);
        assert!(transfer.may_pick(MemberId(2)));
    }

    /// In this test, our disk has free space again before member 3 becomes leader, so the leader change isn't the
    /// result of our transfer. That change must not delay the next transfer.
    #[test]
    fn a_change_of_leader_after_a_failed_attempt_is_not_a_transfer() {
        let mut transfer = DiskFullTransfer::new(ELECTION_TICKS);
        pass(&mut transfer, 10, OWN, true);
        transfer.begin(MemberId(2));
        pass(&mut transfer, 10, OWN, false);
        pass(&mut transfer, 1, MemberId(3), false);
        pass(&mut transfer, FULL_TIMEOUTS + 2, OWN, true);
        assert!(transfer.is_due());
    }
}
