//! Sends snapshots (etcd: rafthttp/snapshot_sender.go). The raft message is sent first, followed by the data file. Only
//! a few chunks of the file are in memory at a time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use gocompat::human_bytes;
use gocompat::log::LogLine;
use http::Method;
use tokio::sync::mpsc::{Sender, channel};
use tokio::sync::oneshot;
use types::{LogIndex, MemberId};

use crate::body::{self, Outbound};
use crate::callbacks::Count;
use crate::client::{self, HttpConnection};
use crate::message_codec;
use crate::peer::Peer;
use crate::permit::Permit;
use crate::pipeline;
use crate::shared::Shared;

/// The maximum number of snapshots that are sent at the same time (etcd: etcdserver/server.go, maxInFlightMsgSnap).
pub(crate) const SNAPSHOTS_MAX: usize = 16;
/// The maximum number of chunks of the data file that are read ahead of sending.
const CHUNKS_MAX: usize = 4;
/// How long a write to the connection may go without progress. This is generous because the peer's disk may be slow.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the peer may take to check the received file before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// The path for snapshots.
pub(crate) const PATH: &str = "/raft/snapshot";

type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// A raft message of kind snapshot, and the data file that belongs to it.
pub struct SnapshotTransfer {
    /// The message, which names the receiver.
    pub message: raft::Message,
    /// The size of the data file in bytes.
    pub size: u64,
    /// The bytes of the data file. A separate thread reads them, so the iterator may wait for the disk.
    pub chunks: Chunks,
}

/// A guard that reports the outcome of a transfer when dropped, so that no early return can skip the report.
struct Report<'a> {
    shared: &'a Shared,
    id: MemberId,
    started: Instant,
    arrived: bool,
}

impl Drop for Report<'_> {
    fn drop(&mut self) {
        self.shared.count(Count::SnapshotSending(self.id, false));
        self.shared.count(Count::SnapshotFileSent(self.started.elapsed()));
        self.shared.handler.snapshot_sent(self.id, self.arrived);
    }
}

/// Sends a snapshot and reports whether it arrived.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, transfer: SnapshotTransfer) {
    let started = Instant::now();
    shared.count(Count::SnapshotSending(peer.id, true));
    let mut report = Report {
        shared: &shared,
        id: peer.id,
        started,
        arrived: false,
    };
    let Some(_permit) = Permit::take(&shared.sending, SNAPSHOTS_MAX) else {
        return;
    };
    let index = transfer
        .message
        .snapshot
        .as_ref()
        .map_or(LogIndex::ZERO, |snapshot| snapshot.index);
    let mut message = BytesMut::new();
    message_codec::encode(&transfer.message, &mut message);
    let bytes = message.len() as u64 + transfer.size;
    let line = |line: LogLine| {
        line.with("snapshot-index", index)
            .with_id("remote-peer-id", peer.id)
            .with("bytes", bytes)
            .with("size", human_bytes(bytes))
    };
    shared.log(line(LogLine::info("sending database snapshot")));
    let url = peer.url();
    let posted = post(&shared, &peer, &url, message.freeze(), transfer).await;
    peer.has_missed_snapshot.store(posted.is_err(), Ordering::Relaxed);
    match posted {
        Ok(()) => {
            peer.activate();
            report.arrived = true;
            shared.log(line(LogLine::info("sent database snapshot")));
            shared.log(
                LogLine::info("sent merged snapshot")
                    .with_id("from", shared.identity.id)
                    .with_id("to", peer.id)
                    .with("bytes", bytes)
                    .with("size", human_bytes(bytes))
                    .with("took", started.elapsed()),
            );
            shared.count(Count::Sent(peer.id, bytes));
            shared.count(Count::SnapshotSent(peer.id, started.elapsed()));
        }
        Err(reason) => {
            shared.log(line(LogLine::warn("failed to send database snapshot")).with("error", reason.clone()));
            peer.failed(&url);
            peer.deactivate("sendMsgSnap", "post", &reason);
            shared.handler.unreachable(peer.id);
            shared.count(Count::SendFailed(peer.id));
            shared.count(Count::SnapshotSendFailed(peer.id));
        }
    }
}

async fn post(
    shared: &Shared,
    peer: &Peer,
    url: &api::url::Url,
    message: Bytes,
    transfer: SnapshotTransfer,
) -> Result<(), String> {
    // We count every failure as a stall, because a receiver that times out answers with an ordinary error.
    let got_stuck = peer.has_missed_snapshot.load(Ordering::Relaxed);
    let dialer = shared.dialer.for_attempt(got_stuck);
    let mut connection = HttpConnection::open(&dialer, url, WRITE_TIMEOUT).await?;
    let (sender, chunks) = channel(CHUNKS_MAX);
    let (done, all_read) = oneshot::channel();
    thread::Builder::new()
        .name("snapshot-send".into())
        .spawn(move || {
            read_file(message, transfer.chunks, &sender);
            // Sending fails if the connection has broken, in which case nobody is waiting for this signal.
            let _ = done.send(());
        })
        .map_err(|error| error.to_string())?;
    let headers = client::with_content_type(pipeline::identity_headers(shared), "application/octet-stream");
    let request = client::request(Method::POST, url, PATH, headers, Outbound::File(chunks))?;
    // The transfer as a whole has no time limit, but `WRITE_TIMEOUT` ends it if it stops making progress.
    // `RESPONSE_TIMEOUT` only starts once we have read the whole file.
    let response = connection.send(request);
    tokio::pin!(response);
    let result = tokio::select! {
        result = &mut response => result,
        _ = all_read => {
            let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
            result.unwrap_or_else(|_| Err("i/o timeout".to_owned()))
        }
    };
    let mut response = result?;
    let text = body::read_all(response.body_mut(), RESPONSE_BYTES_MAX).await;
    let text = text.map_err(|error| error.to_string())?;
    pipeline::check_response(shared, peer, url, PATH, &response, &text)
}

/// Feeds the message and then the file into the request body. A read error must abort the connection, or the peer would
/// mistake the truncated file for a complete one.
fn read_file(message: Bytes, chunks: Chunks, sender: &Sender<io::Result<Bytes>>) {
    if sender.blocking_send(Ok(message)).is_err() {
        return;
    }
    for chunk in chunks {
        let failed = chunk.is_err();
        if sender.blocking_send(chunk).is_err() || failed {
            return;
        }
    }
}
