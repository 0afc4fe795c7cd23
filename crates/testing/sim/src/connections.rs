//! Connections that neither work nor fail, which can delay a message for much longer than the network does.
//!
//! A stream that *hangs* delivers its messages in order once it moves again. A machine that has *vanished* doesn't refuse
//! connections, so the messages for it queue up in the transport's pipeline, where each waits for a dial timeout of its own
//! (`rafthttp::pipeline`). Whatever is still queued when the machine returns goes to its new process.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use disk::mem::CrashMode;
use member::ToRaft;
use raft::Message;
use types::MemberId;

use crate::coverage::Counter;
use crate::faults;
use crate::simulation::{Event, Simulation};

// The limits of the real pipeline, with the default election timeout.
const QUEUED_MAX: usize = 64;
const CONNECTIONS: usize = 4;
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Connections {
    /// Until when the streams from one node to another hang.
    pub(crate) hanging: BTreeMap<(usize, usize), Instant>,
    pipelines: BTreeMap<Link, Pipeline>,
}

/// The way from a process to a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) from: usize,
    pub(crate) incarnation: u64,
    pub(crate) to: usize,
}

#[derive(Default)]
struct Pipeline {
    queue: VecDeque<Message>,
    dialling: usize,
}

impl Simulation {
    /// Makes the streams of a node hang, each for a time of its own.
    pub(crate) fn hang_streams(&mut self, node_index: usize) {
        let text = format!("the streams of m{node_index} hang");
        faults::report(self, Counter::StreamsHung, text);
        let most = self.rng.choice([800, 800, 5000]).unwrap_or_default();
        for other in 0..self.nodes.len() {
            for link in [(node_index, other), (other, node_index)] {
                let span = Duration::from_millis(self.rng.u64(most / 2..most));
                self.connections.hanging.insert(link, self.now + span);
            }
        }
    }

    /// Crashes a machine for longer than any timeout of a request, unless another one is down already.
    pub(crate) fn vanish(&mut self, node_index: usize) {
        if self.nodes.iter().all(|node| node.vacant || node.is_up()) {
            faults::report(self, Counter::MachinesVanished, format!("m{node_index} vanishes"));
            self.crash(node_index, Some(CrashMode::Torn));
            let span = Duration::from_secs(self.rng.u64(5..25));
            self.after(span, Event::Start(node_index));
        }
    }

    /// Queues a message for a machine that has vanished.
    pub(crate) fn post(&mut self, link: Link, message: Message) {
        let pipeline = self.connections.pipelines.entry(link).or_default();
        match pipeline.queue.len() < QUEUED_MAX {
            true => pipeline.queue.push_back(message),
            false => self.post_failed(link, message.to),
        }
        self.dial(link);
    }

    fn dial(&mut self, link: Link) {
        while let Some(pipeline) = self.connections.pipelines.get_mut(&link)
            && pipeline.dialling < CONNECTIONS
            && let Some(message) = pipeline.queue.pop_front()
        {
            pipeline.dialling += 1;
            let takes = match self.nodes[link.to].has_vanished {
                true => DIAL_TIMEOUT,
                false => self.network.delay(&mut self.rng),
            };
            self.after(takes, Event::DialEnds(link, Box::new(message)));
        }
    }

    pub(crate) fn dial_ends(&mut self, link: Link, message: Box<Message>) {
        if self.nodes[link.from].incarnation != link.incarnation {
            return drop(self.connections.pipelines.remove(&link));
        }
        self.connections.pipelines.entry(link).or_default().dialling -= 1;
        if self.nodes[link.to].is_up() && !self.network.cut.contains(&(link.from, link.to)) {
            self.trace.count(Counter::MessagesForNextProcess);
            self.deliver(link.to, message);
        } else {
            self.post_failed(link, message.to);
        }
        self.dial(link);
    }

    fn post_failed(&mut self, link: Link, id: MemberId) {
        self.trace.count(Counter::MessagesLost);
        self.send_to_raft(link.from, link.incarnation, ToRaft::Unreachable { id });
    }
}
