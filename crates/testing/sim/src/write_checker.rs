//! Checks the proposals of one front thread. A write must only be proposed while its call is open: for the first time
//! after all earlier writes on its connection, and once more each time that it is reported as lost. The write queue is
//! free to serve connections in any order.
//!
//! The checker tracks only puts and transactions, because their unique values identify them. It looks at proposals
//! instead of the raft log, since the network may reorder the proposals that a follower forwards.

use std::collections::BTreeMap;

use api::etcdserverpb::InternalRaftRequest;
use bytes::Bytes;
use member::frontend::Token;
use prost::Message;

use crate::client::Op;
use crate::coverage::Counter;
use crate::state_checker::text;

#[derive(Default)]
pub struct WriteChecker {
    /// Open calls that have not been proposed yet. Tokens increase, so this is also their order of arrival.
    waiting: BTreeMap<Token, Write>,
    /// The request IDs of the open calls that have been proposed.
    proposed: BTreeMap<Token, u64>,
    /// The request IDs that the current input has reported as lost.
    pub lost: Vec<u64>,
    /// The request IDs of the proposed calls that have ended, for `late_writes`.
    pub ended: Vec<u64>,
    pub counted: Vec<Counter>,
    pub violation: Option<String>,
}

struct Write {
    value: Bytes,
    /// The write's connection, used to check that each connection's writes are proposed in order. It is `None` for
    /// writes that are exempt from this check because they may be held up outside the write queue. Such a write may be
    /// waiting for the entry that granted its token, for the user database to be up to date (if it has no token), or
    /// for a NOSPACE alarm to be raised.
    connection: Option<u64>,
    is_queued: bool,
}

impl WriteChecker {
    /// Records that the front thread has accepted a call. Calls that contain no put are ignored.
    pub fn begin(&mut self, token: Token, op: &Op, connection: Option<u64>) {
        if let Some(put) = op.first_put() {
            let write = Write {
                value: put.value.clone(),
                connection,
                is_queued: false,
            };
            self.waiting.insert(token, write);
        }
    }

    /// Checks what the front thread produced for one input. `entries` are its proposals, and `ended` lists the calls
    /// that it responded to.
    pub fn check_output(&mut self, entries: Vec<Bytes>, ended: &[Token]) {
        // Remove the failed writes before checking the proposals. A write that timed out left the queue before the
        // writes behind it were proposed, even though the output lists the proposals first.
        for token in ended {
            if self.waiting.get(token).is_some_and(|write| write.is_queued) {
                self.end(*token, Counter::QueuedWritesFailed);
            }
        }
        entries.into_iter().for_each(|entry| self.check_entry(entry));
        self.lost.clear();
        self.ended
            .extend(ended.iter().filter_map(|token| self.proposed.remove(token)));
        self.waiting.retain(|token, write| {
            write.is_queued = write.connection.is_some();
            !ended.contains(token)
        });
    }

    /// Stops tracking a call that has ended, and increments `counter` if its write was still in the write queue.
    pub fn end(&mut self, token: Token, counter: Counter) {
        self.ended.extend(self.proposed.remove(&token));
        if self.waiting.remove(&token).is_some_and(|write| write.is_queued) {
            self.counted.push(counter);
        }
    }

    fn check_entry(&mut self, entry: Bytes) {
        if let Ok(request) = InternalRaftRequest::decode(entry)
            && let Some(header) = request.header
            && let Some(op) = request.put.map(Op::Put).or(request.txn.map(Op::Txn))
            && let Some(put) = op.first_put()
            && let Err(rule) = self.note_proposal(&put.value, header.id)
        {
            self.violation
                .get_or_insert(format!("the write of {} is proposed {rule}", text(&put.value)));
        }
    }

    fn note_proposal(&mut self, value: &Bytes, id: u64) -> Result<(), &'static str> {
        if self.proposed.values().any(|open| *open == id) {
            let report = self.lost.iter().position(|lost| *lost == id);
            self.lost
                .swap_remove(report.ok_or("again, although it isn't lost")?);
            self.counted.push(Counter::WritesSentAgain);
            return Ok(());
        }
        let found = self.waiting.iter().find(|(_, write)| write.value == value);
        let (&token, write) = found.ok_or("after the end of its call")?;
        let earlier = || self.waiting.range(..token).filter(|(_, other)| other.is_queued);
        if earlier().any(|(_, other)| other.connection == write.connection) {
            return Err("before an earlier write of its connection");
        }
        if earlier().next().is_some() {
            self.counted.push(Counter::WritesOvertaking);
        }
        self.end(token, Counter::QueuedWritesProposed);
        self.proposed.insert(token, id);
        Ok(())
    }
}
