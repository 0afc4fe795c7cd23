//! The interface through which the transport calls back into the rest of the member, and the types that it uses.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft::Message;
use tokio::sync::oneshot;
use types::MemberId;

/// The member's side of the transport. Callbacks must not block, except for [`RaftHandler::accept_snapshot`].
pub trait RaftHandler: gocompat::log::Log + Send + Sync {
    /// Passes messages to raft in arrival order. The implementation takes as many messages out of `messages` as fit
    /// into raft's queue, and the transport drops the rest.
    fn deliver(&self, messages: &mut Vec<Message>);
    /// Reports that a message to a member was dropped, or that a connection to it broke.
    fn unreachable(&self, id: MemberId);
    /// Reports that a member's process has probably ended: the streams to and from it have all closed, and its port
    /// refuses connections. The report is repeated for as long as that is so.
    fn down(&self, id: MemberId);
    /// Reports whether a snapshot arrived. Called once for each snapshot.
    fn snapshot_sent(&self, id: MemberId, arrived: bool);
    /// Takes ownership of a fully received and synced data file, and passes its snapshot message to raft.
    ///
    /// # Errors
    /// If the file does not match the message, or the snapshot has keys of the v2 API. The file is removed then.
    fn accept_snapshot(&self, received: PathBuf, message: Message) -> Result<(), String>;
    /// The response to every request except a snapshot, if the member isn't running.
    fn refusal(&self) -> Option<HttpResponse> {
        None
    }
    /// Whether one of this member's disks is full. The others learn of it from their probes, every four seconds.
    fn is_disk_full(&self) -> bool {
        false
    }
    /// Reports a member's answer to a probe.
    fn probed(&self, _id: MemberId, _is_disk_full: bool) {}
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
    /// Header names, in lower case, and their values.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Bytes,
}

impl HttpRequest {
    /// The value of the first header called `name`, which must be given in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }
}

/// The response to an [`HttpRequest`] or a [`crate::Call`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// Header names, in lower case, and their values.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Bytes,
}

impl HttpResponse {
    /// The value of the first header called `name`, which must be given in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }

    /// Builds a successful response with a line of plain text.
    pub fn ok(text: &str) -> HttpResponse {
        HttpResponse::plain_text(200, text)
    }

    /// Builds an error response in the same format as Go's `http.Error`.
    pub fn error(status: u16, text: &str) -> HttpResponse {
        HttpResponse::plain_text(status, text)
    }

    fn plain_text(status: u16, text: &str) -> HttpResponse {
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

/// Sends the response to an [`HttpRequest`], from any thread. Dropping a `Responder` without responding closes the
/// connection, which is also what happens in Go when a handler panics.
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
    /// Bytes received from a peer: `peer_received_bytes_total`. The member ID is 0 if the message names no sender.
    Received(MemberId, u64),
    /// `peer_sent_failures_total`.
    SendFailed(MemberId),
    /// Receiving from a peer failed: `peer_received_failures_total`. The string is the sender's address or member ID.
    ReceiveFailed(String),
    /// `peer_round_trip_time_seconds`.
    RoundTrip(MemberId, Duration),
    /// A clock sample from a probe: the local time before it, the peer's time, and the local time after it.
    Clock(MemberId, [SystemTime; 3]),
    /// Sending a snapshot to a peer began (`true`) or ended (`false`): `snapshot_send_inflights_total`.
    SnapshotSending(MemberId, bool),
    /// `snapshot_send_success` and `snapshot_send_total_duration_seconds`.
    SnapshotSent(MemberId, Duration),
    /// `snapshot_send_failures`.
    SnapshotSendFailed(MemberId),
    /// Receiving a snapshot from a peer began (`true`) or ended (`false`): `snapshot_receive_inflights_total`.
    SnapshotReceiving(MemberId, bool),
    /// `snapshot_receive_success` and `snapshot_receive_total_duration_seconds`.
    SnapshotReceived(MemberId, Duration),
    /// Sending a data file finished or failed after this long: `etcd_disk_backend_snapshot_duration_seconds`.
    SnapshotFileSent(Duration),
    /// A received data file was synced: `etcd_snap_db_fsync_duration_seconds`.
    SnapshotFileSynced(Duration),
    /// A received data file was written and synced: `etcd_snap_db_save_total_duration_seconds`.
    SnapshotFileSaved(Duration),
    /// Receiving a snapshot failed, with the sender if known: `snapshot_receive_failures`.
    SnapshotReceiveFailed(Option<MemberId>),
}
