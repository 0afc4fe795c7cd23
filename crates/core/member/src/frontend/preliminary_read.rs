//! Fails a privileged write whose leader was lost before the write could be proposed.
//!
//! We authorize such a call after a linearizable read of the users, and that read simply waits for the next leader. etcd
//! proposes the write at once, and loses it with the old leader. If we proposed it after a long wait, it could take effect
//! when its client had given up, so it has a [time limit](crate::policy::out_of_touch), like a write that is sent again.

use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use types::{MemberId, Term};

use crate::shared::raft_status::RaftStatus;

/// The circumstances in which such a read began.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreliminaryRead {
    /// The term, if it had a leader. Otherwise etcd would wait for one too.
    term: Option<Term>,
    overdue_at: Instant,
}

impl PreliminaryRead {
    /// Notes that a read begins. Its write may still go to a new leader if that takes less than `patience`.
    pub(super) fn begin(status: &RaftStatus, now: Instant, patience: Duration) -> PreliminaryRead {
        PreliminaryRead {
            term: (status.leader() != MemberId::NONE).then(|| status.term()),
            overdue_at: now + patience,
        }
    }

    /// Decides whether the write may be proposed, now that the read is over.
    /// Fails if the read is overdue, and its leader has been replaced other than by a transfer.
    pub(super) fn check(self, status: &RaftStatus, now: Instant) -> Result<(), Status> {
        let term = status.term();
        let has_lost_leader =
            self.term.is_some_and(|before| before != term) && status.transfer_term() != term;
        match has_lost_leader && now >= self.overdue_at {
            true => Err(error::TIMEOUT_DUE_TO_LEADER_FAIL),
            false => Ok(()),
        }
    }
}
