//! Counts the requests of one front thread. This is on the hot path, so it avoids allocations and locks: counting only
//! allocates for the first request per client and prefix in each batch, and only slow or sampled writes take a lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{Code, Status};
use api::method::Method;

use crate::client::{Client, Sender, name};
use crate::counts::Counts;
use crate::message::{self, Operation};
use crate::prefix;
use crate::slow::SlowRequest;
use crate::stages::{Latency, Stage, Stages};
use crate::timeline::Timeline;

/// The limit on (client, prefix) rows in the current batches of all front threads together. The limit on clients is
/// half of this.
const ROWS_MAX: usize = 2048;
/// The maximum number of groups of slow requests in the current batches of all front threads together.
const SLOW_MAX: usize = 128;
/// A call whose request and response together reach this size is listed with the slow requests.
const LARGE_BYTES: usize = 1 << 20;
/// The sampling interval for latency. We measure each of the first `SAMPLE_EVERY` requests in a batch, and after that
/// one request in every `SAMPLE_EVERY`.
const SAMPLE_EVERY: u32 = 61;

/// A call that has ended.
pub struct Call<'a> {
    /// The method.
    pub method: Method,
    /// The encoded request.
    pub request: &'a [u8],
    /// The encoded response. Empty for a stream.
    pub result: Result<&'a [u8], &'a Status>,
    /// The size of all responses.
    pub bytes_out: usize,
    /// When the request had been fully received.
    pub start: Instant,
    /// When the response was ready.
    pub end: Instant,
    /// How the response came about.
    pub path: Path,
}

/// How a response came about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The request went through the Raft log, and its entry was applied.
    Applied,
    /// The request read from the store, starting at this time.
    Read(Instant),
    /// Any other way.
    Other,
}

/// The counters of a front thread.
pub struct Recorder {
    timeline: Arc<Timeline>,
    fronts: usize,
    slow_after: Duration,
    batch: Batch,
    /// The current batch's number, starting at 1.
    number: u64,
    positions: HashMap<Arc<Client>, usize>,
    /// The number of writes and of reads in this batch that were eligible for sampling.
    seen: [u32; 2],
}

/// The requests of a front thread since the last collection.
#[derive(Default)]
pub struct Batch {
    /// The clients seen in this batch. Element 0 is a catch-all for clients beyond the limit.
    pub(crate) clients: Vec<ClientRows>,
    pub(crate) rows: Vec<Row>,
    pub(crate) slow: Vec<(SlowGroup, SlowRequest)>,
    pub(crate) slow_requests: u64,
    pub(crate) latency: [Latency; 2],
}

/// The key for grouping slow requests: client position, row position, method and error code.
type SlowGroup = (usize, Option<usize>, Method, Option<Code>);

#[derive(Default)]
pub(crate) struct ClientRows {
    pub client: Option<Arc<Client>>,
    /// The counts for requests without a key, and for requests whose prefix got no row because the batch was full.
    pub rest: Counts,
    rows: HashMap<Arc<[u8]>, usize>,
    last_row: Option<usize>,
}

pub(crate) struct Row {
    pub client: usize,
    pub prefix: Arc<[u8]>,
    pub counts: Counts,
}

impl Recorder {
    /// Creates the recorder for one of `fronts` front threads. Requests that take longer than `slow_after` are listed
    /// as slow.
    pub fn new(timeline: Arc<Timeline>, fronts: usize, slow_after: Duration) -> Recorder {
        Recorder {
            timeline,
            fronts: fronts.max(1),
            slow_after,
            batch: Batch::default(),
            number: 1,
            positions: HashMap::new(),
            seen: [0; 2],
        }
    }

    /// Returns the batch, and begins the next one.
    pub fn take(&mut self) -> Batch {
        self.number += 1;
        self.positions.clear();
        self.seen = [0; 2];
        std::mem::take(&mut self.batch)
    }

    /// Counts the messages on a watch stream or a lease renewal stream.
    pub fn stream(&mut self, sender: &Sender, counts: Counts) {
        let client = self.client(sender);
        self.batch.clients[client].rest.add(counts);
    }

    /// Counts a call.
    pub fn call(&mut self, sender: &Sender, call: &Call<'_>) {
        let operation = Operation::of(call.method, call.request, 0);
        let client = self.client(sender);
        let row = operation.key().and_then(|key| self.row(client, prefix::of(key)));
        let counts = match row {
            Some(row) => &mut self.batch.rows[row].counts,
            None => &mut self.batch.clients[client].rest,
        };
        counts.add(Counts {
            reads: u64::from(call.result.is_ok() && !operation.is_write()),
            writes: u64::from(call.result.is_ok() && operation.is_write()),
            bytes_in: call.request.len() as u64,
            bytes_out: call.bytes_out as u64,
            errors: u64::from(call.result.is_err()),
        });
        match (call.path, call.result) {
            (Path::Applied, Ok(_)) if operation.is_write() => self.sample(0, call),
            (Path::Read(_), Ok(_)) => self.sample(1, call),
            _ => {}
        }
        if call.end.saturating_since(call.start) > self.slow_after
            || call.request.len() + call.bytes_out >= LARGE_BYTES
        {
            let group = (
                client,
                row,
                call.method,
                call.result.err().map(|status| status.code),
            );
            self.note_slow(group, sender, operation, call);
        }
    }

    #[inline]
    fn client(&mut self, sender: &Sender) -> usize {
        if sender.position.get().0 != self.number {
            sender
                .position
                .set((self.number, self.find_client(&sender.client)));
        }
        sender.position.get().1
    }

    #[cold]
    fn find_client(&mut self, client: &Arc<Client>) -> usize {
        let clients = &mut self.batch.clients;
        if clients.is_empty() {
            clients.push(ClientRows::default());
        }
        if let Some(position) = self.positions.get(client) {
            return *position;
        }
        if clients.len() * self.fronts >= ROWS_MAX / 2 {
            return 0;
        }
        self.positions.insert(client.clone(), clients.len());
        clients.push(ClientRows {
            client: Some(client.clone()),
            ..ClientRows::default()
        });
        clients.len() - 1
    }

    fn row(&mut self, client: usize, prefix: &[u8]) -> Option<usize> {
        let known = &mut self.batch.clients[client];
        let rows = &mut self.batch.rows;
        if known.last_row.is_some_and(|row| *rows[row].prefix == *prefix) {
            return known.last_row;
        }
        known.last_row = known.rows.get(prefix).copied();
        // Limit each client to half of the rows, so that one with very many prefixes can't crowd out the others.
        if known.last_row.is_none() && rows.len().max(2 * known.rows.len()) * self.fronts < ROWS_MAX {
            let prefix = Arc::<[u8]>::from(prefix);
            let counts = Counts::default();
            known.last_row = Some(rows.len());
            known.rows.insert(prefix.clone(), rows.len());
            rows.push(Row {
                client,
                prefix,
                counts,
            });
        }
        known.last_row
    }

    fn sample(&mut self, kind: usize, call: &Call<'_>) {
        self.seen[kind] = self.seen[kind].wrapping_add(1);
        let requests = match self.seen[kind] {
            ..=SAMPLE_EVERY => 1,
            seen if seen.is_multiple_of(SAMPLE_EVERY) => SAMPLE_EVERY,
            _ => return,
        };
        let stages = self.stages(call);
        self.batch.latency[kind].add_sample(stages, requests);
    }

    fn stages(&self, call: &Call<'_>) -> Stages {
        let known = match (call.path, call.result) {
            (Path::Applied, Ok(response)) if call.method != Method::Compact => {
                let is_new = message::has_written(call.method, response, 0);
                self.timeline
                    .stages(message::revision(response), is_new, call.start, call.end)
            }
            (Path::Read(from), _) => Some(Stages::of(&[
                (Stage::ReadIndex, from.saturating_since(call.start)),
                (Stage::Read, call.end.saturating_since(from)),
            ])),
            _ => None,
        };
        known.unwrap_or_else(|| Stages::of(&[(Stage::Waiting, call.end.saturating_since(call.start))]))
    }

    /// Records a slow request. For each group of similar requests we keep one example, and only replace it with a
    /// clearly slower request. Otherwise an overloaded member, where every request is slow, would keep rebuilding its
    /// examples.
    #[cold]
    fn note_slow(&mut self, group: SlowGroup, sender: &Sender, operation: Operation<'_>, call: &Call<'_>) {
        self.batch.slow_requests += 1;
        let slow = &mut self.batch.slow;
        let count = match slow.iter().position(|(known, _)| *known == group) {
            Some(position) => {
                let known = &mut slow[position].1;
                known.count += 1;
                if call.end <= call.start + known.stages.total() * 9 / 8 {
                    return;
                }
                slow.swap_remove(position).1.count
            }
            None if slow.len() * self.fronts >= SLOW_MAX => return,
            None => 1,
        };
        let request = SlowRequest {
            time: 0,
            count,
            client: Client::clone(&sender.client),
            method: call
                .method
                .path()
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
            range: operation.range(),
            keys: call
                .result
                .ok()
                .and_then(|response| message::keys(call.method, response)),
            bytes_in: call.request.len() as u64,
            bytes_out: call.bytes_out as u64,
            error: call.result.err().map(|status| name(status.message.as_bytes())),
            stages: self.stages(call),
        };
        self.batch.slow.push((group, request));
    }
}
