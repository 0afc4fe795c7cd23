//! Adapts the reads of Go's raft 3.6 so that they can be compared with ours. Raft 3.6 uses different heartbeat
//! contexts, and may answer a read later than we do.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::{Message, Role};
use types::{MemberId, Term};

use super::text::hex;

/// The state needed to compare our linearizable reads with those of Go's raft 3.6. The module documentation in
/// oracle.rs explains how they differ.
#[derive(Default)]
pub struct OldReads {
    /// Maps (leader, term, our heartbeat context) to the context that Go uses for the same heartbeat. `numbers` is the
    /// reverse mapping.
    contexts: BTreeMap<(MemberId, Term, String), String>,
    numbers: BTreeMap<(MemberId, Term, String), String>,
    /// For each leader, its term and the answers that our core has given but Go hasn't yet. The first queue holds the
    /// leader's own reads ("r"), and the second holds its followers' reads ("m").
    ahead: BTreeMap<MemberId, (Term, [VecDeque<String>; 2])>,
}

impl OldReads {
    /// Our implementation may answer a read earlier than Go does. This removes such early answers from our output
    /// (`own`), and later removes the matching answers from Go's output (`other`), provided that they come in the same
    /// order.
    pub fn answers(&mut self, raft: &raft::Raft, own: &mut Vec<String>, other: &mut Vec<String>) {
        let answer = |line: &String| line.starts_with("r ") || line.starts_with("m 16 ");
        let (id, term) = (raft.id(), raft.term());
        let (known, ahead) = self.ahead.entry(id).or_default();
        if raft.soft_state().role != Role::Leader || *known != term {
            *known = term;
            *ahead = Default::default();
        }
        let queue = |line: &String| usize::from(line.starts_with('m'));
        for line in own.extract_if(.., |line| answer(line)) {
            ahead[queue(&line)].push_back(line);
        }
        // An answer that is out of order stays in Go's output, which makes the comparison fail.
        other.retain(|line| {
            let expected = answer(line) && ahead[queue(line)].front() == Some(line);
            if expected {
                ahead[queue(line)].pop_front();
            }
            !expected
        });
    }

    /// Replaces the context in each of Go's heartbeats (`other`) with the context in our matching heartbeat (`own`), if
    /// both contexts refer to the same read request. Requests that our raft core has already answered are ignored.
    pub fn heartbeats(&mut self, own: &[String], other: &mut [String]) {
        for line in own.iter().filter(|line| line.starts_with("m 8 ")) {
            let fields: Vec<&str> = line.split(' ').collect();
            let same =
                |line: &&mut String| line.starts_with("m 8 ") && line.split(' ').nth(3) == Some(fields[3]);
            let Some(theirs) = other.iter_mut().find(same) else {
                continue;
            };
            let mut changed: Vec<&str> = theirs.split(' ').collect();
            let (ours, context) = (fields[10], changed[10]);
            let place = |context: &str| {
                (
                    MemberId(fields[2].parse().unwrap()),
                    Term(fields[4].parse().unwrap()),
                    context.to_owned(),
                )
            };
            if ours != "-" {
                let context = context.to_owned();
                let known = self
                    .contexts
                    .entry(place(ours))
                    .or_insert_with(|| context.clone());
                let number = self
                    .numbers
                    .entry(place(&context))
                    .or_insert_with(|| ours.to_owned());
                if *known != context || number != ours {
                    continue;
                }
            }
            changed[10] = ours;
            *theirs = changed.join(" ");
        }
    }

    /// Returns a copy of the heartbeat response `message`, with our context replaced by the context that Go expects.
    pub fn echo(&self, message: &Message) -> Message {
        let place = (message.to, message.term, hex(&message.context));
        let context = self.contexts.get(&place).map_or(Bytes::new(), |context| {
            let byte = |place: usize| u8::from_str_radix(&context[place..place + 2], 16).unwrap();
            (0..context.len()).step_by(2).map(byte).collect()
        });
        Message {
            context,
            ..message.clone()
        }
    }
}
