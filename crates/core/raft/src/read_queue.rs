//! The read requests that wait until a quorum has confirmed that this member is still the leader.
//!
//! Each request is numbered, and remembers the last entry that can have been committed when it arrived. A heartbeat carries the newest
//! request's number, so one response confirms all requests up to that number. Numbering restarts whenever the member
//! becomes leader, which is safe because responses from older terms are dropped before they get here.
//!
//! Go works the same way (go.etcd.io/raft/v3 v3.7.0, read_only.go). Followers just echo the number, so this works with
//! followers of any version.

use std::collections::VecDeque;

use bytes::Bytes;
use types::{LogIndex, MemberId};

/// One request for a read index.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ReadRequest {
    /// The member that asked: this one, or a follower that forwarded the request.
    pub(crate) from: MemberId,
    /// Opaque bytes from the requester, which are sent back in the response.
    pub(crate) context: Bytes,
}

/// The read requests received during one term as leader.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct ReadQueue {
    /// Requests that arrived before this leader committed an entry in its term. They have to wait, because until then
    /// its commit index may be out of date.
    awaiting_commit: Vec<ReadRequest>,
    /// Requests that wait for a quorum, each with its read index.
    awaiting_quorum: VecDeque<(ReadRequest, LogIndex)>,
    /// The number of confirmed requests. The newest request has the number `confirmed + awaiting_quorum.len()`.
    confirmed: u64,
}

impl ReadQueue {
    pub(crate) fn len(&self) -> usize {
        self.awaiting_commit.len() + self.awaiting_quorum.len()
    }

    /// Drops all requests when the leadership ends. The members that sent them ask again.
    pub(crate) fn reset(&mut self) {
        self.awaiting_commit.clear();
        self.awaiting_quorum.clear();
        self.confirmed = 0;
    }

    pub(crate) fn wait_for_commit(&mut self, request: ReadRequest) {
        self.awaiting_commit.push(request);
    }

    pub(crate) fn take_awaiting_commit(&mut self) -> Vec<ReadRequest> {
        std::mem::take(&mut self.awaiting_commit)
    }

    pub(crate) fn wait_for_quorum(&mut self, request: ReadRequest, index: LogIndex) {
        self.awaiting_quorum.push_back((request, index));
    }

    /// The number of the newest request that waits for a quorum, if there is one.
    pub(crate) fn newest(&self) -> Option<u64> {
        (!self.awaiting_quorum.is_empty()).then(|| self.confirmed + self.awaiting_quorum.len() as u64)
    }

    /// The context to attach to a heartbeat: the number of the newest read request that is waiting for a quorum. It is
    /// empty if no request is waiting.
    pub(crate) fn heartbeat_context(&self) -> Bytes {
        self.newest()
            .map_or_else(Bytes::new, |number| Bytes::copy_from_slice(&number.to_le_bytes()))
    }

    /// Parses the request number in a heartbeat response. Returns `None` if there is none, or if it is a number that
    /// this leader never sent.
    pub(crate) fn parse_ack(&self, context: &[u8]) -> Option<u64> {
        let number = u64::from_le_bytes(context.try_into().ok()?);
        (number <= self.confirmed + self.awaiting_quorum.len() as u64).then_some(number)
    }

    /// The read index of the oldest request that waits for a quorum.
    pub(crate) fn oldest_index(&self) -> Option<LogIndex> {
        self.awaiting_quorum.front().map(|(_, index)| *index)
    }

    /// Removes and returns the oldest waiting request if its sequence number is at most `number`, the newest request
    /// that a quorum has confirmed.
    pub(crate) fn pop_confirmed(&mut self, number: u64) -> Option<(ReadRequest, LogIndex)> {
        if self.confirmed >= number {
            return None;
        }
        let confirmed = self.awaiting_quorum.pop_front()?;
        self.confirmed += 1;
        Some(confirmed)
    }
}
