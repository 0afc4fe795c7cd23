//! Receives snapshots (etcd: rafthttp/http.go, snapshotHandler; snap/db.go, SaveDBFrom). The request body is a raft
//! message followed by the data file. A separate thread writes the file to disk as it arrives, so that a slow disk
//! doesn't block the transport, and removes the file if the transfer is cut short.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use bytes::Bytes;
use disk::Open;
use gocompat::human_bytes;
use gocompat::log::LogLine;
use hyper::body::Incoming;
use mutex::lock;
use raft::{Message, MessageKind};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;
use types::{LogIndex, MemberId};

use crate::body::{self, Pace, ReadError};
use crate::callbacks::{Count, HttpResponse};
use crate::message_codec::{Decoder, SNAPSHOT_MESSAGE_BYTES_MAX};
use crate::protobuf::Received;
use crate::receive_budget::Reservation;
use crate::shared::Shared;

/// How many snapshots we receive at a time from senders that aren't known members. Snapshots from known members don't
/// count towards this limit. In addition, each sender, known or not, may only send one snapshot at a time.
const UNKNOWN_SENDERS_MAX: usize = 4;
/// How many received chunks may be queued for the thread that writes them to disk.
const CHUNKS_MAX: usize = 16;
/// We sync the file after this many bytes. One large sync at the end would hold up those of the WAL, which a member still
/// needs while it receives the copy for a repair.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;

/// A message to the thread that writes the file.
enum ToFile {
    Chunk(Bytes),
    /// The file is complete.
    End,
}

/// A permit to send one snapshot to this member. Dropping it releases the permit.
struct ReceivePermit<'a> {
    shared: &'a Shared,
    from: MemberId,
}

impl<'a> ReceivePermit<'a> {
    fn take(shared: &'a Shared, from: MemberId) -> Result<ReceivePermit<'a>, String> {
        let is_unknown = shared.peer(from).is_none_or(|peer| peer.is_remote);
        let mut transfers = lock(&shared.receiving);
        if transfers.contains_key(&from) {
            return Err("another snapshot from this member is being received".to_owned());
        }
        let unknown_senders = transfers.values().filter(|is_unknown| **is_unknown).count();
        if is_unknown && unknown_senders >= UNKNOWN_SENDERS_MAX {
            return Err("too many snapshots are being received".to_owned());
        }
        transfers.insert(from, is_unknown);
        drop(transfers);
        Ok(ReceivePermit { shared, from })
    }
}

impl Drop for ReceivePermit<'_> {
    fn drop(&mut self) {
        lock(&self.shared.receiving).remove(&self.from);
    }
}

/// Receives a snapshot and returns the HTTP response. `sender` is the sender's address. `reservation` accounts for the
/// memory of the raft message that precedes the data file.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    body: &mut Incoming,
    sender: &str,
    reservation: Reservation<'_>,
) -> HttpResponse {
    let started = Instant::now();
    let mut decoder = Decoder::new(SNAPSHOT_MESSAGE_BYTES_MAX);
    let read = read_message(&mut decoder, body, reservation).await;
    let message = match read {
        Ok(message) => message,
        Err(reason) => {
            shared.log(
                LogLine::warn("failed to decode Raft message")
                    .with_id("local-member-id", shared.identity.id)
                    .with("remote-snapshot-sender-id", "0")
                    .with("error", reason.clone()),
            );
            shared.count(Count::ReceiveFailed(sender.to_owned()));
            shared.count(Count::SnapshotReceiveFailed(Some(MemberId::NONE)));
            return HttpResponse::error(400, &format!("failed to decode raft message ({reason})"));
        }
    };
    let from = message.as_ref().map_or(MemberId::NONE, |message| message.from);
    let snapshot = message
        .filter(|message| message.kind == MessageKind::Snapshot)
        .and_then(|message| {
            message
                .snapshot
                .as_ref()
                .map(|snapshot| snapshot.index)
                .map(|index| (message, index))
        });
    let Some((message, index)) = snapshot else {
        shared.log(
            LogLine::warn("unexpected Raft message type")
                .with_id("local-member-id", shared.identity.id)
                .with_id("remote-snapshot-sender-id", from),
        );
        shared.count(Count::SnapshotReceiveFailed(Some(from)));
        return HttpResponse::error(400, "wrong raft message type");
    };
    if !shared.is_for_this_member(&message) {
        shared.count(Count::SnapshotReceiveFailed(Some(from)));
        return HttpResponse::error(500, "error processing raft message");
    }
    shared.count(Count::SnapshotReceiving(from, true));
    let result = receive(shared, decoder, body, message, index).await;
    shared.count(Count::SnapshotReceiving(from, false));
    match result {
        Ok(()) => {
            shared.count(Count::SnapshotReceived(from, started.elapsed()));
            HttpResponse {
                status: 204,
                ..HttpResponse::default()
            }
        }
        Err(reason) => {
            shared.log(
                LogLine::warn("failed to save incoming database snapshot")
                    .with_id("local-member-id", shared.identity.id)
                    .with_id("remote-snapshot-sender-id", from)
                    .with("incoming-snapshot-index", index)
                    .with("error", reason.clone()),
            );
            shared.count(Count::SnapshotReceiveFailed(Some(from)));
            HttpResponse::error(500, &format!("failed to save KV snapshot ({reason})"))
        }
    }
}

/// Reads the raft message that precedes the data file. Returns `None` if it is a link heartbeat, or a kind of message
/// that we ignore.
async fn read_message(
    decoder: &mut Decoder,
    body: &mut Incoming,
    mut reservation: Reservation<'_>,
) -> Result<Option<Message>, String> {
    let mut pace = Pace::default();
    loop {
        match decoder.next_message() {
            Ok(Some(Received::Message(message))) => return Ok(Some(message)),
            Ok(Some(Received::LinkHeartbeat | Received::Ignored(_))) => return Ok(None),
            Err(error) => return Err(error.to_string()),
            Ok(None) => {}
        }
        match body::next_chunk_in_time(body, &mut pace).await {
            Ok(Some(chunk)) if reservation.grow(chunk.len() as u64) => decoder.push(&chunk),
            Ok(Some(_)) => return Err(ReadError::OverBudget.to_string()),
            Ok(None) if decoder.is_between_messages() => return Err("EOF".to_owned()),
            Ok(None) => return Err(ReadError::Cut.to_string()),
            Err(error) => return Err(error.to_string()),
        }
    }
}

async fn receive(
    shared: &Arc<Shared>,
    mut decoder: Decoder,
    body: &mut Incoming,
    message: Message,
    index: LogIndex,
) -> Result<(), String> {
    let from = message.from;
    let _permit = ReceivePermit::take(shared, from)?;
    let size = crate::protobuf::encode(&message).len() as u64;
    shared.log(
        LogLine::info("receiving database snapshot")
            .with_id("local-member-id", shared.identity.id)
            .with_id("remote-snapshot-sender-id", from)
            .with("incoming-snapshot-index", index)
            .with("incoming-snapshot-message-size-bytes", size)
            .with("incoming-snapshot-message-size", human_bytes(size)),
    );
    shared.count(Count::Received(from, size));
    let (sender, chunks) = channel(CHUNKS_MAX);
    let (done, accepted) = oneshot::channel();
    let thread_shared = shared.clone();
    let path = shared.snap_dir.join(format!("tmp{:010}", shared.next_id()));
    thread::Builder::new()
        .name("snapshot-receive".into())
        .spawn(move || {
            let result = write_file(&thread_shared, &path, chunks, message, index);
            // Sending fails if the connection has broken, in which case nobody is waiting for the result.
            let _ = done.send(result);
        })
        .map_err(|error| error.to_string())?;
    let forwarded = forward_body(shared, from, &mut decoder, body, &sender).await;
    // Closing the channel without `ToFile::End` tells the writer thread that the file is incomplete.
    drop(sender);
    let result = accepted
        .await
        .unwrap_or_else(|_| Err("the thread that writes the file ended".to_owned()));
    forwarded.and(result)
}

/// Forwards the rest of the body to the thread that writes the file.
async fn forward_body(
    shared: &Shared,
    from: MemberId,
    decoder: &mut Decoder,
    body: &mut Incoming,
    sender: &Sender<ToFile>,
) -> Result<(), String> {
    let rest = decoder.take_rest();
    let mut next = Some(rest);
    let mut pace = Pace::default();
    while let Some(chunk) = next {
        shared.count(Count::Received(from, chunk.len() as u64));
        if sender.send(ToFile::Chunk(chunk)).await.is_err() {
            // The thread that writes the file has failed. It returns its own error, so we have nothing to report here.
            return Ok(());
        }
        next = body::next_chunk_in_time(body, &mut pace)
            .await
            .map_err(|error| error.to_string())?;
    }
    let _ = sender.send(ToFile::End).await;
    Ok(())
}

/// Writes and syncs the file, and hands it to the member. Removes an incomplete file.
fn write_file(
    shared: &Shared,
    path: &Path,
    mut chunks: Receiver<ToFile>,
    message: Message,
    index: LogIndex,
) -> Result<(), String> {
    let started = Instant::now();
    let from = message.from;
    let written = write_chunks(shared, path, &mut chunks);
    let bytes = match written {
        Ok(bytes) => bytes,
        Err(error) => {
            // We can ignore a failure to remove the file, because the member removes it at its next start.
            let _ = shared.disk.remove_file(path);
            return Err(gocompat::of_system(&error));
        }
    };
    shared.log(
        LogLine::info("received and saved database snapshot")
            .with_id("local-member-id", shared.identity.id)
            .with_id("remote-snapshot-sender-id", from)
            .with("incoming-snapshot-index", index)
            .with("incoming-snapshot-size-bytes", bytes)
            .with("incoming-snapshot-size", human_bytes(bytes))
            .with("download-took", started.elapsed()),
    );
    shared.handler.accept_snapshot(PathBuf::from(path), message)
}

fn write_chunks(shared: &Shared, path: &Path, chunks: &mut Receiver<ToFile>) -> io::Result<u64> {
    let started = Instant::now();
    let file = shared.disk.open(path, Open::CreateNew)?;
    let (mut offset, mut synced) = (0, 0);
    loop {
        match chunks.blocking_recv() {
            Some(ToFile::Chunk(chunk)) => {
                file.write_at(&chunk, offset)?;
                offset += chunk.len() as u64;
                if offset - synced >= UNSYNCED_BYTES_MAX {
                    file.sync_data()?;
                    synced = offset;
                }
            }
            Some(ToFile::End) => break,
            None => return Err(io::Error::other("unexpected EOF")),
        }
    }
    let written = Instant::now();
    file.sync_all()?;
    shared.count(Count::SnapshotFileSynced(written.elapsed()));
    shared.count(Count::SnapshotFileSaved(started.elapsed()));
    Ok(offset)
}
