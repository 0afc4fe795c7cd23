//! Checks the proposals of one front thread: a write is proposed at most once, only while its call is open, and after
//! the earlier writes of its connection. The checker does not know how the write queue chooses a connection.
//!
//! It follows puts and transactions, because their values identify them. The order in the raft log may differ from that
//! of the proposals: the network reorders those that a follower forwards.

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
    /// The open calls that are not proposed yet. Tokens rise with time.
    waiting: BTreeMap<Token, Write>,
    pub counted: Vec<Counter>,
    pub violation: Option<String>,
}

struct Write {
    value: Bytes,
    /// `None` if the call may wait outside the queue: for the entry of its auth token, for current users if it is
    /// anonymous, or for a NOSPACE alarm.
    connection: Option<u64>,
    is_queued: bool,
}

impl WriteChecker {
    /// The front thread has accepted a call.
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

    /// Checks the whole output after an input: the proposed entries, and the calls with a response.
    pub fn check_output(&mut self, entries: Vec<Bytes>, ended: &[Token]) {
        // The output begins with the proposals, but a timeout takes a write out of the queue before the others leave it.
        for token in ended {
            if self.waiting.get(token).is_some_and(|write| write.is_queued) {
                self.end(*token, Counter::QueuedWritesFailed);
            }
        }
        entries.into_iter().for_each(|entry| self.check_entry(entry));
        self.waiting.retain(|token, write| {
            write.is_queued = write.connection.is_some();
            !ended.contains(token)
        });
    }

    /// A call has ended. `counter` rises if its write was queued.
    pub fn end(&mut self, token: Token, counter: Counter) {
        if self.waiting.remove(&token).is_some_and(|write| write.is_queued) {
            self.counted.push(counter);
        }
    }

    fn check_entry(&mut self, entry: Bytes) {
        if let Ok(request) = InternalRaftRequest::decode(entry)
            && let Some(op) = request.put.map(Op::Put).or(request.txn.map(Op::Txn))
            && let Some(put) = op.first_put()
            && let Err(rule) = self.proposed(&put.value)
        {
            self.violation
                .get_or_insert(format!("the write of {} is proposed {rule}", text(&put.value)));
        }
    }

    fn proposed(&mut self, value: &Bytes) -> Result<(), &'static str> {
        let found = self.waiting.iter().find(|(_, write)| write.value == value);
        let (&token, write) = found.ok_or("again, or after the end of its call")?;
        let earlier = || self.waiting.range(..token).filter(|(_, other)| other.is_queued);
        if earlier().any(|(_, other)| other.connection == write.connection) {
            return Err("before an earlier write of its connection");
        }
        if earlier().next().is_some() {
            self.counted.push(Counter::WritesOvertaking);
        }
        self.end(token, Counter::QueuedWritesProposed);
        Ok(())
    }
}
