//! Lets a busy leader gather new proposals into a batch while earlier entries are still waiting to be committed. Each
//! follower then gets a single append with the new commit index and all new entries, so it only has to sync and respond
//! once.
//!
//! Gathering only delays inputs, as a slow network would, and never changes the order of proposals. A proposal can be
//! delayed by as long as one commit takes, so a leader with slow disks or distant followers does not gather.

use std::time::Duration;

use api::clock::Instant;
use raft::MessageKind;
use types::LogIndex;

use crate::message::{RaftRequest, ToRaft};

/// The leader only gathers while at least this many entries are uncommitted, so a light load sees no added delay.
const UNCOMMITTED_MIN: u64 = 4;
/// A commit is fast if it takes less than this.
const FAST_COMMIT: Duration = Duration::from_millis(1);
/// How long after a fast commit the leader still assumes that commits are fast, and so may gather proposals into
/// batches. A single fast commit is enough to show that the disks and the network are fast.
const FAST_COMMIT_VALIDITY: Duration = Duration::from_millis(250);
/// The leader stops gathering proposals if a commit takes longer than this. We notice that when the next input arrives,
/// which is at the next tick at the latest.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(5);

/// The raft log of a leader that has other voters.
#[derive(Clone, Copy)]
pub(super) struct LeaderLog {
    pub commit_index: LogIndex,
    pub last_index: LogIndex,
}

#[derive(Default)]
pub(super) struct Gathering {
    proposals: Vec<ToRaft>,
    /// The index of the entry whose commit time is measured, and when it was appended.
    measured: Option<(LogIndex, Instant)>,
    fast_until: Instant,
}

impl Gathering {
    /// Holds `input` back if it is a proposal, and otherwise returns the inputs to handle now. If `input` must not
    /// overtake the gathered proposals, they are returned too, ahead of it.
    pub(super) fn push(&mut self, input: ToRaft) -> impl Iterator<Item = ToRaft> + use<> {
        let (before, input) = if is_proposal(&input) {
            self.proposals.push(input);
            (Vec::new(), None)
        } else if may_overtake(&input) {
            (Vec::new(), Some(input))
        } else {
            (std::mem::take(&mut self.proposals), Some(input))
        };
        before.into_iter().chain(input)
    }

    /// Returns the gathered proposals, unless they should wait longer.
    pub(super) fn take_due(&mut self, log: Option<LeaderLog>, now: Instant) -> Vec<ToRaft> {
        self.measure(log, now);
        let is_busy = log.is_some_and(|log| log.last_index - log.commit_index >= UNCOMMITTED_MIN);
        let is_recent = self
            .measured
            .is_some_and(|(_, since)| now - since < COMMIT_WAIT_MAX);
        match is_busy && is_recent && self.are_commits_fast(now) {
            true => Vec::new(),
            false => std::mem::take(&mut self.proposals),
        }
    }

    pub(super) fn are_commits_fast(&self, now: Instant) -> bool {
        now < self.fast_until
    }

    pub(super) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Checks whether the entry that we are timing has been committed. If so, ends the measurement and records whether
    /// the commit was fast.
    fn measure(&mut self, log: Option<LeaderLog>, now: Instant) {
        let Some(log) = log else {
            self.measured = None;
            return;
        };
        if let Some((_, since)) = self.measured.take_if(|(index, _)| *index <= log.commit_index)
            && now - since < FAST_COMMIT
        {
            self.fast_until = now + FAST_COMMIT_VALIDITY;
        }
    }

    /// Called when raft has appended proposals up to `last_index`. Starts measuring how long they take to commit,
    /// unless a measurement is already running.
    pub(super) fn appended(&mut self, last_index: LogIndex, now: Instant) {
        self.measured.get_or_insert((last_index, now));
    }
}

fn is_proposal(input: &ToRaft) -> bool {
    match input {
        ToRaft::Requests(requests) => requests
            .iter()
            .all(|request| matches!(request, RaftRequest::Propose { .. })),
        ToRaft::Peer(message) => message.kind == MessageKind::Propose,
        _ => false,
    }
}

/// Whether an input may be handled ahead of the gathered proposals. That is the case if it only concerns reads, or
/// entries that are already in the log.
fn may_overtake(input: &ToRaft) -> bool {
    match input {
        ToRaft::Persisted { .. } | ToRaft::Applied { .. } => true,
        ToRaft::Requests(requests) => matches!(requests[..], [RaftRequest::ReadIndex { .. }]),
        ToRaft::Peer(message) => matches!(
            message.kind,
            MessageKind::AppendResponse | MessageKind::HeartbeatResponse | MessageKind::ReadIndex
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use types::MemberId;

    use super::*;

    fn micros(count: u64) -> Instant {
        Instant::from_start(Duration::from_micros(count))
    }

    fn log(commit_index: u64, last_index: u64) -> Option<LeaderLog> {
        Some(LeaderLog {
            commit_index: LogIndex(commit_index),
            last_index: LogIndex(last_index),
        })
    }

    /// Sets up a leader whose entry 1 took `commit_micros` to commit. At the time 2 ms, it has appended up to entry 9
    /// and has received a new proposal.
    fn leader(commit_micros: u64) -> Gathering {
        let mut gathering = Gathering::default();
        gathering.appended(LogIndex(1), micros(0));
        gathering.take_due(log(1, 1), micros(commit_micros));
        gathering.appended(LogIndex(9), micros(2000));
        let proposal = RaftRequest::Propose {
            id: 1,
            data: bytes::Bytes::new(),
        };
        assert_eq!(gathering.push(ToRaft::Requests(vec![proposal])).count(), 0);
        gathering
    }

    #[test]
    fn only_a_busy_leader_with_fast_commits_lets_proposals_wait() {
        for (case, commit_micros, log, now, waits) in [
            ("busy and fast", 900, log(1, 9), 2100, true),
            ("slow commits", 1100, log(1, 9), 2100, false),
            ("few uncommitted entries", 900, log(6, 9), 2100, false),
            ("all entries committed", 900, log(9, 9), 2100, false),
            ("a commit that stalls", 900, log(1, 9), 7000, false),
            ("no longer the leader", 900, None, 2100, false),
        ] {
            assert_eq!(
                leader(commit_micros).take_due(log, micros(now)).is_empty(),
                waits,
                "{case}"
            );
        }
    }

    #[test]
    fn only_reads_and_acknowledgements_overtake_proposals() {
        for (input, overtakes) in [
            (ToRaft::Persisted { write: 1 }, true),
            (ToRaft::Requests(vec![RaftRequest::ReadIndex { id: 2 }]), true),
            (
                ToRaft::Requests(vec![RaftRequest::TransferLeader { to: MemberId(2) }]),
                false,
            ),
            (ToRaft::Tick, false),
            (ToRaft::Stop, false),
        ] {
            let proposals: Vec<bool> = leader(900).push(input).map(|input| is_proposal(&input)).collect();
            assert_eq!(proposals, if overtakes { vec![false] } else { vec![true, false] });
        }
    }
}
