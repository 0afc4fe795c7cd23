//! Limits the memory of peer messages that are waiting for the raft stage. Messages beyond the limit are dropped, which
//! is safe because raft tolerates lost messages and resends what is needed.

use std::sync::atomic::{AtomicU64, Ordering};

use member::ToRaft;
use raft::Message;

/// The limit on the total size of the queued messages. A leader has at most a few hundred messages in flight to one
/// member. For comparison, etcd queues up to 4096 messages of about 1 MB each.
const BYTES_MAX: u64 = 128 << 20;
/// The estimated memory overhead per message and per log entry.
const MESSAGE_BYTES: u64 = 256;
const ENTRY_BYTES: u64 = 64;

/// Tracks the total size of the queued peer messages, in bytes.
#[derive(Debug, Default)]
pub(super) struct PeerQueueBudget {
    used: AtomicU64,
}

impl PeerQueueBudget {
    /// Reserves the bytes of a message. Returns false if the limit is reached. A message larger than the limit is
    /// accepted when nothing else is queued.
    pub(super) fn try_reserve(&self, message: &Message) -> bool {
        let bytes = weight(message);
        let before = self.used.fetch_add(bytes, Ordering::SeqCst);
        if before == 0 || before.saturating_add(bytes) <= BYTES_MAX {
            return true;
        }
        self.used.fetch_sub(bytes, Ordering::SeqCst);
        false
    }

    /// Reserves memory for a message even if that exceeds the limit. This is used for snapshot messages, because
    /// dropping one would waste a data file that has already been transferred.
    pub(super) fn reserve_always(&self, message: &Message) {
        self.used.fetch_add(weight(message), Ordering::SeqCst);
    }

    /// Frees the bytes of the peer messages in `batch`.
    pub(super) fn release(&self, batch: &[ToRaft]) {
        let bytes: u64 = batch
            .iter()
            .map(|input| match input {
                ToRaft::Peer(message) => weight(message),
                _ => 0,
            })
            .sum();
        if bytes > 0 {
            let reserved = self.used.fetch_sub(bytes, Ordering::SeqCst);
            assert!(
                bytes <= reserved,
                "the peer queue releases only bytes that it has reserved"
            );
        }
    }
}

fn weight(message: &Message) -> u64 {
    let entries: u64 = message
        .entries
        .iter()
        .map(|entry| ENTRY_BYTES + entry.data.len() as u64)
        .sum();
    MESSAGE_BYTES + message.context.len() as u64 + entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::{Entry, MessageKind};
    use types::{MemberId, Term};

    fn append(bytes: usize) -> Message {
        let mut message = Message::new(MessageKind::Append, MemberId(1), MemberId(2), Term(5));
        message.entries.push(Entry {
            data: vec![0; bytes].into(),
            ..Entry::default()
        });
        message
    }

    #[test]
    fn messages_beyond_the_limit_are_refused_until_raft_has_taken_the_queue() {
        let budget = PeerQueueBudget::default();
        let megabyte = append(1 << 20);
        let reserved = (0..1000).take_while(|_| budget.try_reserve(&megabyte)).count();
        assert_eq!(reserved, 127, "the overhead counts as well");
        let heartbeat = Message::new(MessageKind::Heartbeat, MemberId(1), MemberId(2), Term(5));
        assert!(budget.try_reserve(&heartbeat), "a small message still fits");
        let mut batch = vec![ToRaft::Tick, ToRaft::Peer(Box::new(heartbeat))];
        batch.extend((0..reserved).map(|_| ToRaft::Peer(Box::new(megabyte.clone()))));
        budget.release(&batch);
        assert_eq!(budget.used.load(Ordering::SeqCst), 0);
        assert!(
            budget.try_reserve(&append(200 << 20)),
            "a large message fits alone"
        );
        assert!(!budget.try_reserve(&append(0)));
        budget.reserve_always(&append(0));
    }
}
