//! Checks that no write outlives its client: once a call has ended, its member neither forwards the write nor appends it.
//!
//! A failed write may formally take effect at any time, so no check of linearizability would object. But its client has
//! often written a newer value by then, which the old one would replace.

use std::collections::BTreeSet;

use bytes::Bytes;
use member::{ToPeer, ToRaft, ToWal};
use raft::{Message, MessageKind};
use types::Term;

/// The check for one process.
#[derive(Default)]
pub struct LateWrites {
    /// The request IDs of the writes whose calls had ended before the raft stage's last turn.
    ended: BTreeSet<u64>,
    /// The writes that another member has passed on to us. Like etcd, we can't know whether anybody waits for those.
    relayed: BTreeSet<u64>,
    pub violation: Option<String>,
}

impl LateWrites {
    pub fn note_inputs(&mut self, inputs: &[ToRaft]) {
        for input in inputs {
            if let ToRaft::Peer(message) = input {
                self.relayed
                    .extend(proposals(message).filter_map(state_machine::request_id));
            }
        }
    }

    /// Checks what a turn of the raft stage has produced. The calls in `just_ended` have ended since its previous turn, so
    /// it may have heard of that only after their writes.
    pub fn check_turn(
        &mut self,
        sent: &[ToPeer],
        saved: &[ToWal],
        leads_in: Option<Term>,
        just_ended: impl Iterator<Item = u64>,
    ) {
        let forwarded = sent.iter().filter_map(|sent| match sent {
            ToPeer::Message(message) => Some(proposals(message)),
            _ => None,
        });
        let saved = saved.iter().flat_map(|saved| match saved {
            ToWal::Save(batch) => batch.entries(),
            _ => &[],
        });
        let appended = saved.filter(|entry| Some(entry.term) == leads_in);
        let late = (forwarded.flatten().chain(appended.map(|entry| &entry.data)))
            .filter_map(state_machine::request_id)
            .find(|id| self.ended.contains(id) && !self.relayed.contains(id));
        if let Some(id) = late {
            self.violation = Some(format!("request {id:x} is sent after its call has ended"));
        }
        self.ended.extend(just_ended);
    }
}

fn proposals(message: &Message) -> impl Iterator<Item = &Bytes> {
    let entries = match message.kind {
        MessageKind::Propose => &message.entries[..],
        _ => &[],
    };
    entries.iter().map(|entry| &entry.data)
}
