//! The callbacks by which the transport reaches the rest of the member, and their types. No sockets here.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft::Message;
use tokio::sync::oneshot;
use types::MemberId;

/// The member that the transport belongs to. Only [`RaftHandler::accept_snapshot`] may block.
pub trait RaftHandler: gocompat::log::Log + Send + Sync {
    /// Hands messages to raft, in the order in which they arrived. Takes out of `messages` those that raft's queue has
    /// room for; the transport drops the others.
    fn deliver(&self, messages: &mut Vec<Message>);
    /// Reports that a message to a member was dropped, or that a connection to it broke.
    fn unreachable(&self, id: MemberId);
    /// Gives back a proposal that was for a member. No part of it was sent.
    fn unsent(&self, proposal: Message);
    /// Reports whether a snapshot arrived. Called once for each snapshot.
    fn snapshot_sent(&self, id: MemberId, arrived: bool);
    /// Takes over a data file that was received as a whole and synced, and hands the message to raft.
    ///
    /// # Errors
    /// If the file does not match the message, or the snapshot has keys of the v2 API. The file is removed then.
    fn accept_snapshot(&self, received: PathBuf, message: Message) -> Result<(), String>;
    /// Whether a member was removed from the cluster.
    fn is_removed(&self, id: MemberId) -> bool;
    /// Reports that a peer considers this member removed from the cluster. This member should stop (etcd:
    /// errMemberRemoved).
    fn removed_from_cluster(&self);
    /// Serves a request to the peer port whose path does not belong to raft.
    fn serve_http(&self, request: HttpRequest, responder: Responder);
    /// Updates the metrics.
    fn count(&self, count: Count);
}

/// A request to the peer port.
#[derive(Clone, Debug)]
pub struct HttpRequest {
    /// `GET`, `POST` and so on.
    pub method: String,
    /// The path as it was sent, with its escapes.
    pub path: String,
    /// The query, without the question mark.
    pub query: String,
    /// Names in lower case, and values.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Bytes,
}

impl HttpRequest {
    /// The first header with this name, in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }
}

/// The response to an [`HttpRequest`] or a [`crate::Call`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// Names in lower case, and values.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Bytes,
}

impl HttpResponse {
    /// The first header with this name, in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }

    /// An error as Go's `http.Error` sends it.
    pub fn error(status: u16, text: &str) -> HttpResponse {
        let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        HttpResponse {
            status,
            headers: vec![
                header("content-type", "text/plain; charset=utf-8"),
                header("x-content-type-options", "nosniff"),
            ],
            body: Bytes::from(format!("{text}\n")),
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> HttpResponse {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }
}

fn find<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers
        .iter()
        .find(|(other, _)| other == name)
        .map(|(_, value)| value.as_str())
}

/// Sends the response to an [`HttpRequest`], from any thread. If it is dropped without a response, the connection ends,
/// as it does in Go when a handler panics.
#[derive(Debug)]
pub struct Responder(pub(crate) oneshot::Sender<HttpResponse>);

impl Responder {
    /// Sends the response. It is lost if the peer has closed the connection.
    pub fn send(self, response: HttpResponse) {
        let _ = self.0.send(response);
    }
}

/// An update of a metric. The names are those of rafthttp/metrics.go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Count {
    /// A peer became active or inactive: `active_peers`.
    Active(MemberId, bool),
    /// A peer became inactive: `disconnected_peers_total`.
    Disconnected(MemberId),
    /// Bytes sent to a peer: `peer_sent_bytes_total`.
    Sent(MemberId, u64),
    /// Bytes received from a peer, or from 0 if the message names no sender: `peer_received_bytes_total`.
    Received(MemberId, u64),
    /// `peer_sent_failures_total`.
    SendFailed(MemberId),
    /// A failure by the sender's address or member ID: `peer_received_failures_total`.
    ReceiveFailed(String),
    /// `peer_round_trip_time_seconds`.
    RoundTrip(MemberId, Duration),
    /// A probe has read the clock of a peer: the local time before, the time of the peer, and the local time after.
    Clock(MemberId, [SystemTime; 3]),
    /// The transfer of a snapshot to a peer began or ended: `snapshot_send_inflights_total`.
    SnapshotSending(MemberId, bool),
    /// `snapshot_send_success` and `snapshot_send_total_duration_seconds`.
    SnapshotSent(MemberId, Duration),
    /// `snapshot_send_failures`.
    SnapshotSendFailed(MemberId),
    /// The transfer of a snapshot from a peer began or ended: `snapshot_receive_inflights_total`.
    SnapshotReceiving(MemberId, bool),
    /// `snapshot_receive_success` and `snapshot_receive_total_duration_seconds`.
    SnapshotReceived(MemberId, Duration),
    /// The transfer of a data file ended, with or without success: `etcd_disk_backend_snapshot_duration_seconds`.
    SnapshotFileSent(Duration),
    /// A received data file was synced: `etcd_snap_db_fsync_duration_seconds`.
    SnapshotFileSynced(Duration),
    /// A received data file was written and synced: `etcd_snap_db_save_total_duration_seconds`.
    SnapshotFileSaved(Duration),
    /// A failure by the sender, if it is known: `snapshot_receive_failures`.
    SnapshotReceiveFailed(Option<MemberId>),
}
