//! Delivers messages between members: late, twice or not at all. Also transfers snapshots, which take longer.

use std::time::Duration;

use api::clock::Instant;
use disk::Disk;
use member::{PeerHashResponse, SnapshotTransfer, ToPeer, ToRaft};

use crate::connections::Link;
use crate::coverage::Counter;
use crate::hash_requests::HashRequest;
use crate::leader_requests::LeaderCall;
use crate::simulation::{Event, Simulation};

/// The event that occurs when a snapshot transfer ends, whether or not it is complete.
pub(crate) struct SnapshotArrival {
    from: usize,
    incarnation: u64,
    to: usize,
    message: raft::Message,
    content: Vec<u8>,
    /// Whether the receiver was reachable when the transfer began.
    reached: bool,
    /// The number of bytes after which the transfer was cut off.
    cut: Option<usize>,
}

impl Simulation {
    pub(crate) fn send(&mut self, from: usize, message: ToPeer) {
        let to_id = match &message {
            ToPeer::Message(message) => message.to,
            ToPeer::Snapshot(transfer) => transfer.message.to,
            ToPeer::HashRequest { to, .. } | ToPeer::LeaderRequest { to, .. } => *to,
        };
        let to = self.node_of_member.get(&to_id).copied();
        let incarnation = self.nodes[from].incarnation;
        match message {
            ToPeer::Message(message) => {
                self.log_message(from, to, &message);
                if let Some(to) = to.filter(|to| self.nodes[*to].has_vanished) {
                    return self.post(
                        Link {
                            from,
                            incarnation,
                            to,
                        },
                        *message,
                    );
                }
                let arrivals = match to {
                    Some(to) => self.network.arrivals(from, to, &mut self.rng),
                    None => Vec::new(),
                };
                if arrivals.is_empty() {
                    self.trace.count(Counter::MessagesLost);
                    let notice = Duration::from_millis(self.rng.u64(1..200));
                    self.after(
                        notice,
                        Event::Unreachable {
                            from,
                            incarnation,
                            id: to_id,
                        },
                    );
                }
                // Never duplicate a proposal. In a real cluster, a member sends it on only one connection, and a
                // connection delivers each message at most once.
                let copies = match message.kind {
                    raft::MessageKind::Propose => 1,
                    _ => arrivals.len(),
                };
                for (copy, delay) in arrivals.iter().take(copies).enumerate() {
                    if copy > 0 {
                        self.trace.count(Counter::MessagesDuplicated);
                    }
                    let to = to.expect("a message only arrives at a known member");
                    let message = message.clone();
                    let hangs_until = self.connections.hanging.get(&(from, to)).copied();
                    let at = (self.now + self.bursts.latency(*delay)).max(hangs_until.unwrap_or_default());
                    self.at(at, Event::Deliver { to, message });
                }
            }
            ToPeer::Snapshot(transfer) => {
                if let Some(to) = to {
                    self.hiccups.note_snapshot(to, self.now);
                }
                self.send_snapshot(from, incarnation, to, *transfer);
            }
            ToPeer::LeaderRequest { id, request, .. } => self.send_leader_call(LeaderCall {
                from: (from, incarnation),
                to,
                id,
                request,
                response: None,
            }),
            ToPeer::HashRequest { to: id, revision, .. } => self.send_hash_request(HashRequest {
                from: (from, incarnation),
                to,
                response: PeerHashResponse {
                    from: id,
                    revision,
                    hash: None,
                },
                is_response: false,
            }),
        }
    }

    /// Adds a message to the timeline if the plan asks for it. Heartbeats are left out.
    fn log_message(&mut self, from: usize, to: Option<usize>, message: &raft::Message) {
        use raft::MessageKind::{Heartbeat, HeartbeatResponse};
        if !self.plan.logs_messages || matches!(message.kind, Heartbeat | HeartbeatResponse) {
            return;
        }
        let to = to.map_or("nobody".to_owned(), |to| format!("m{to}"));
        let mut text = format!("m{from} to {to}: {:?} term {}", message.kind, message.term);
        if let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) {
            text.push_str(&format!(" entries {} to {}", first.index, last.index));
        }
        text.push_str(&format!(" index {} commit {}", message.index, message.commit));
        if message.reject {
            text.push_str(" rejected");
        }
        self.trace.log_unhashed(self.now, &text);
    }

    pub(crate) fn send_snapshot(
        &mut self,
        from: usize,
        incarnation: u64,
        to: Option<usize>,
        transfer: SnapshotTransfer,
    ) {
        let mut content = Vec::new();
        let mut stream = transfer.db.stream();
        while let Ok(Some(chunk)) = stream.next_chunk() {
            content.extend_from_slice(&chunk);
        }
        let reached = to.is_some_and(|to| !self.network.cut.contains(&(from, to)));
        let snapshot_loss = if self.crash_points.in_snapshot_transfer && !self.settling {
            0.5
        } else {
            0.0
        };
        let torn = self.rng.f64() < self.network.snapshot_loss.max(snapshot_loss);
        let cut = torn.then(|| self.rng.usize(0..content.len().max(1)));
        if reached && torn {
            self.trace.count(Counter::SnapshotTransfersCut);
        }
        let message = transfer.message;
        let takes = Duration::from_millis(self.rng.u64(5..400));
        self.trace.count(Counter::SnapshotsSent);
        let arrival = SnapshotArrival {
            from,
            incarnation,
            to: to.unwrap_or(from),
            message,
            content,
            reached,
            cut,
        };
        self.after(takes, Event::SnapshotArrival(Box::new(arrival)));
    }

    /// Breaks the connections between two nodes. Messages in flight are lost, and the senders notice it.
    pub(crate) fn reset_connections(&mut self, one: usize, other: usize) {
        let is_between = |from: Option<usize>, to: usize| {
            (from, to) == (Some(one), other) || (from, to) == (Some(other), one)
        };
        let on_the_way = self.event_queue.iter().filter(|(_, event)| match event {
            Event::Deliver { to, message } => {
                is_between(self.node_of_member.get(&message.from).copied(), *to)
            }
            Event::SnapshotArrival(arrival) => is_between(Some(arrival.from), arrival.to),
            _ => false,
        });
        let lost: Vec<(Instant, u64)> = on_the_way.map(|(at, _)| *at).collect();
        for at in lost {
            match self.event_queue.remove(&at) {
                Some(Event::SnapshotArrival(mut arrival)) => {
                    let sent = self.rng.usize(0..arrival.content.len().max(1));
                    arrival.cut = Some(arrival.cut.map_or(sent, |cut| cut.min(sent)));
                    self.trace.count(Counter::SnapshotTransfersCut);
                    self.after(Duration::from_millis(1), Event::SnapshotArrival(arrival));
                }
                _ => self.trace.count(Counter::MessagesLost),
            }
        }
        for (from, to) in [(one, other), (other, one)] {
            if let Some(id) = self.member_id_at(to) {
                let incarnation = self.nodes[from].incarnation;
                self.after(
                    Duration::from_millis(1),
                    Event::Unreachable {
                        from,
                        incarnation,
                        id,
                    },
                );
            }
        }
    }

    pub(crate) fn deliver(&mut self, to: usize, message: Box<raft::Message>) {
        let node = &self.nodes[to];
        let (incarnation, paused) = (node.incarnation, node.paused_until);
        if !node.is_up() {
            return;
        }
        if paused > self.now {
            return self.at(paused, Event::Deliver { to, message });
        }
        // A member that knows the sender was removed rejects its messages, and the rejection makes the sender stop
        // (etcd: rafthttp answers 410).
        let knows = node
            .running
            .as_ref()
            .map(|running| running.member.shared.cluster_info());
        if knows.is_some_and(|cluster_info| cluster_info.removed.contains(&message.from)) {
            if let Some(&from) = self.node_of_member.get(&message.from) {
                let incarnation = self.nodes[from].incarnation;
                self.trace.count(Counter::MessagesFromRemoved);
                self.send_to_raft(from, incarnation, ToRaft::Stop);
            }
            return;
        }
        self.send_to_raft(to, incarnation, ToRaft::Peer(message));
    }

    pub(crate) fn snapshot_arrives(&mut self, arrival: SnapshotArrival) {
        let id = arrival.message.to;
        let sender = (arrival.from, arrival.incarnation);
        let arrived = arrival.reached && self.nodes[arrival.to].is_up() && self.receive_snapshot(arrival);
        if !arrived {
            self.trace.count(Counter::SnapshotsLost);
        }
        let mut in_context = arrived;
        let mut after = Duration::ZERO;
        if self.faults.has_slow_member && !self.settling && self.rng.u8(0..3) == 0 {
            // Delay the report that tells the sender how the transfer ended, and sometimes report a failure even though
            // the snapshot arrived.
            after = Duration::from_millis(self.rng.u64(1..2500));
            in_context = arrived && self.rng.u8(0..3) > 0;
            self.trace.count(Counter::SnapshotReportsDelayed);
        }
        let (node_index, incarnation) = sender;
        let message = Box::new(ToRaft::SnapshotSent {
            id,
            arrived: in_context,
        });
        self.after(
            after,
            Event::SnapshotReport {
                node_index,
                incarnation,
                message,
            },
        );
    }

    /// Writes the received file and passes the snapshot to the member. An interrupted transfer leaves a partial file,
    /// which is removed at once or at the next start.
    pub(crate) fn receive_snapshot(&mut self, mut arrival: SnapshotArrival) -> bool {
        arrival.content.truncate(arrival.cut.unwrap_or(usize::MAX));
        // The real transport would notice a truncated file. Sometimes pass it on anyway, to check that the member
        // rejects it too.
        let asks = arrival.cut.is_none() || self.rng.bool();
        let node = &mut self.nodes[arrival.to];
        let name = format!("tmp{}", self.sequence);
        let path = node.config.snap_dir().join(name);
        let disk: std::sync::Arc<dyn Disk> = node.disk.shared();
        let written = disk.open(&path, disk::Open::CreateNew).and_then(|file| {
            file.write_at(&arrival.content, 0)?;
            file.sync_all()
        });
        if !asks {
            if self.rng.bool() {
                drop(disk.remove_file(&path));
            }
            return false;
        }
        let accepted = written.map_err(|error| error.to_string()).and_then(|()| {
            let running = node
                .running
                .as_ref()
                .expect("only a running member receives snapshots");
            let (message, views) = (&mut arrival.message, &running.member.views);
            let accepted = member::peer::accept_snapshot(&disk, &path, message, &node.config, views);
            if let Err(member::Error::ForeignSnapshot) = accepted {
                let (from, term) = (message.from, message.term);
                member::Router::to_raft(&running.queues, ToRaft::ForeignSnapshot { from, term });
            }
            accepted.map_err(|error| error.to_string())
        });
        let incarnation = node.incarnation;
        match accepted {
            Ok(_) if arrival.cut.is_some() => {
                let (to, len) = (arrival.to, arrival.content.len());
                self.fail(format!(
                    "m{to} accepts a snapshot that was cut off after {len} bytes"
                ));
                false
            }
            Ok(_) => {
                self.trace.count(Counter::SnapshotsArrived);
                self.send_to_raft(arrival.to, incarnation, ToRaft::Peer(Box::new(arrival.message)));
                // The installation writes a snapshot file and a snapshot record, and replaces the data file. A crash or
                // a lack of space may occur at any of these steps.
                let disk = &self.nodes[arrival.to].disk;
                if self.crash_points.no_space_in_install && !self.settling && self.rng.bool() {
                    disk.lack_room_from(disk.steps() + self.rng.u64(1..14));
                } else if self.crash_points.in_snapshot_install && !self.settling {
                    disk.stop_at(disk.steps() + self.rng.u64(4..14));
                }
                true
            }
            Err(_) if self.nodes[arrival.to].disk.stopped() => {
                self.crash_within_write(arrival.to);
                false
            }
            Err(reason) => {
                self.trace
                    .log(self.now, format!("m{} rejects a snapshot: {reason}", arrival.to));
                false
            }
        }
    }
}
