//! Clients that slowly read a snapshot or a range as a stream. A snapshot must be a valid data file whose content
//! equals the model at an index that the member had applied. A streamed range must equal the model at a single
//! revision, even if keys are written while the client is reading it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::method::Method;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use prost::Message;
use sha2::{Digest, Sha256};

use api::etcdserverpb as pb;
use types::{LogIndex, MemberId, Revision};

use crate::actor::{Actor, Connection};
use crate::auth_model::ROOT;
use crate::coverage::Counter;
use crate::identity::Identity;
use crate::node::FRONTS;
use crate::plan::Plan;
use crate::range_checker;
use crate::simulation::{Event, Simulation};
use crate::state_checker::StateChecker;

/// The length of the checksum at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;

pub struct StreamClient {
    rng: fastrand::Rng,
    stream: Option<OpenStream>,
}

struct OpenStream {
    at: Connection,
    call: StreamCall,
}

/// A streaming request, and the response data received so far.
enum StreamCall {
    /// A snapshot download. Holds the member's applied index when the request was sent, and the bytes received so far.
    Snapshot(LogIndex, Vec<u8>),
    /// A streamed range read. Holds the request, the newest revision that any client had seen when it was sent, and the
    /// response received so far.
    Range(Box<pb::RangeRequest>, Revision, pb::RangeResponse),
}

impl StreamCall {
    fn call(&self) -> (Method, Vec<u8>) {
        match self {
            StreamCall::Snapshot(..) => (Method::Snapshot, pb::SnapshotRequest::default().encode_to_vec()),
            StreamCall::Range(request, ..) => (Method::RangeStream, request.encode_to_vec()),
        }
    }

    /// Adds one received stream message to the response collected so far.
    fn take(&mut self, message: &[u8]) {
        match self {
            StreamCall::Snapshot(_, bytes) => {
                if let Ok(piece) = pb::SnapshotResponse::decode(message) {
                    bytes.extend_from_slice(&piece.blob);
                }
            }
            StreamCall::Range(_, _, whole) => {
                // Merge the partial responses by protobuf's rules, as real clients do. Only the last one carries the
                // header, the count and the `more` flag.
                if let Ok(pb::RangeStreamResponse {
                    range_response: Some(mut part),
                }) = pb::RangeStreamResponse::decode(message)
                {
                    whole.kvs.append(&mut part.kvs);
                    whole.header = part.header.or(whole.header.take());
                    whole.count += part.count;
                    whole.more |= part.more;
                }
            }
        }
    }
}

impl StreamClient {
    pub fn new(name: usize, plan: &Plan) -> StreamClient {
        StreamClient {
            rng: plan.rng(&format!("copier {name}")),
            stream: None,
        }
    }

    /// Drops the stream to a node whose process has ended.
    pub fn forget(&mut self, node_index: usize) {
        self.stream.take_if(|stream| stream.at.node_index == node_index);
    }
}

impl Simulation {
    pub(crate) fn stream_client_acts(&mut self, stream_client: usize) {
        let busy = self.stream_clients[stream_client].stream.is_some();
        let rng = &mut self.stream_clients[stream_client].rng;
        let again = if busy { rng.u64(2..60) } else { rng.u64(50..3000) };
        self.after(
            Duration::from_millis(again),
            Event::Act(Actor::StreamClient(stream_client)),
        );
        if busy {
            self.continue_stream(stream_client);
        } else if !self.settling {
            self.start_stream(stream_client);
        }
    }

    fn start_stream(&mut self, stream_client: usize) {
        let node_index = self.rng.usize(0..self.nodes.len());
        let front = self.stream_clients[stream_client].rng.usize(0..FRONTS);
        let Some((at, local)) = self.connect(node_index, front, Actor::StreamClient(stream_client)) else {
            return;
        };
        let front = at.front;
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let call = match self.stream_clients[stream_client].rng.bool() {
            true => StreamCall::Snapshot(running.member.views.peek().applied_index, Vec::new()),
            false => {
                let request = range(&self.state_checker, &mut self.stream_clients[stream_client].rng);
                let floor = if request.serializable {
                    Revision::ZERO
                } else {
                    self.state_checker.floor
                };
                StreamCall::Range(Box::new(request), floor, pb::RangeResponse::default())
            }
        };
        let (method, request) = call.call();
        let context = Identity::certificate(ROOT).context();
        let opened = running.fronts[front].stream_open(at.token, method, context, local);
        if opened.is_err() {
            running.callers[front].remove(&at.token);
            return;
        }
        running.fronts[front].stream_message(at.token, request.into(), local);
        running.drain_front(front);
        self.stream_clients[stream_client].stream = Some(OpenStream { at, call });
        self.process_output(node_index);
    }

    fn continue_stream(&mut self, stream_client: usize) {
        let Some(stream) = &mut self.stream_clients[stream_client].stream else {
            return;
        };
        let Connection {
            node_index,
            front,
            incarnation,
            token,
        } = stream.at;
        let node = &mut self.nodes[node_index];
        let local = node.local(self.now);
        let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) else {
            return self.stream_clients[stream_client].forget(node_index);
        };
        let bytes_max = match stream.call {
            StreamCall::Snapshot(..) => 32 << 10,
            StreamCall::Range(..) => 1,
        };
        let poll = running.fronts[front].stream_poll(token, bytes_max, local);
        running.drain_front(front);
        for frame in &poll.frames {
            let message: Vec<u8> = frame.parts.iter().flat_map(|part| part.iter().copied()).collect();
            stream.call.take(&message);
        }
        if let Some(end) = poll.end {
            running.callers[front].remove(&token);
            let done = self.stream_clients[stream_client].stream.take();
            if let Some(done) = done.filter(|_| end.is_ok())
                && let Err(violation) = self.check_stream(node_index, done.call)
            {
                return self.fail(format!("m{node_index}: {violation}"));
            }
        }
        self.process_output(node_index);
    }

    fn check_stream(&mut self, node_index: usize, call: StreamCall) -> Result<(), String> {
        match call {
            StreamCall::Snapshot(applied, bytes) => {
                self.trace.count(Counter::SnapshotsSaved);
                let result = self.check_snapshot(node_index, applied, bytes);
                // A member streams its data file without validating the pages, so a damaged member may send a damaged
                // snapshot. The client finds out when it restores the snapshot.
                if result.is_err() && !self.nodes[node_index].health.is_healthy() {
                    self.trace.count(Counter::SnapshotsOfDamagedFiles);
                    return Ok(());
                }
                result.map_err(|violation| format!("a snapshot for a client: {violation}"))
            }
            StreamCall::Range(request, floor, answer) => {
                self.trace.count(Counter::RangesStreamed);
                let revision = Revision(answer.header.as_ref().map_or(0, |header| header.revision));
                let result = match revision < floor {
                    true => Err(format!(
                        "the response has revision {revision}, but a client had seen {floor} before the request"
                    )),
                    false => range_checker::check(&self.state_checker, &request, &answer, revision),
                };
                result.map_err(|violation| format!("a streamed range {request:?}: {violation}"))
            }
        }
    }

    fn check_snapshot(&self, node_index: usize, applied: LogIndex, mut bytes: Vec<u8>) -> Result<(), String> {
        let Some(content) = bytes.len().checked_sub(CHECKSUM_BYTES) else {
            return Err(format!("{} bytes", bytes.len()));
        };
        let sum = bytes.split_off(content);
        if Sha256::digest(&bytes).as_slice() != sum {
            return Err("the checksum is wrong".to_owned());
        }
        let (disk, path) = (MemDisk::new().shared(), Path::new("/copy"));
        write(&disk, path, &bytes).map_err(|error| error.to_string())?;
        let options = bbolt::Options {
            cache_bytes_max: 1 << 20,
            ..bbolt::Options::default()
        };
        let db = bbolt::Db::open(&disk, path, options).map_err(|error| error.to_string())?;
        if let Some(violation) = db.check().first() {
            return Err(violation.to_string());
        }
        let (store, views) =
            mvcc::Store::open(db, mvcc::StoreOptions::default()).map_err(|error| error.to_string())?;
        drop(store);
        let view = views.load();
        let member = self.nodes[node_index]
            .running
            .as_ref()
            .map(|running| &running.member);
        let has = member.map_or(LogIndex::ZERO, |member| member.views.peek().applied_index);
        if view.applied_index < applied || view.applied_index > has {
            return Err(format!(
                "its applied index is {}, the member had {applied} at the request and has {has} now",
                view.applied_index
            ));
        }
        let id = member.map_or(MemberId::NONE, |member| member.shared.member_id);
        self.state_checker.check_revision(id, &view)?;
        self.state_checker.check_content(id, &view)
    }
}

/// Builds a random range request. It has no filters and no sort order, because a streamed range supports no filters and
/// can only be sorted by key.
fn range(state_checker: &StateChecker, rng: &mut fastrand::Rng) -> pb::RangeRequest {
    pb::RangeRequest {
        key: "k".into(),
        range_end: if rng.bool() { "l".into() } else { "s".into() },
        limit: if rng.u8(0..3) == 0 { rng.i64(1..30) } else { 0 },
        revision: match rng.u8(0..4) {
            0 => (state_checker.model.revision.0 - rng.i64(0..80)).max(1),
            _ => 0,
        },
        keys_only: rng.u8(0..4) == 0,
        count_only: rng.u8(0..8) == 0,
        serializable: rng.bool(),
        ..pb::RangeRequest::default()
    }
}

fn write(disk: &Arc<dyn Disk>, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let file = disk.open(path, Open::CreateNew)?;
    file.write_at(bytes, 0)?;
    file.sync_all()
}
