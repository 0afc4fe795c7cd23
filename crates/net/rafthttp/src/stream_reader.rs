//! The receiving end of a stream. It opens the stream with a GET request to the peer, passes the messages to raft, and
//! reconnects whenever the stream ends (etcd: rafthttp/stream.go, streamReader).

use std::sync::Arc;
use std::time::{Duration, Instant};

use gocompat::log::LogLine;
use http::{HeaderMap, Method, StatusCode};
use hyper::body::Incoming;
use raft::{Message, MessageKind};
use types::MemberId;

use crate::body::{self, Outbound, ReadError};
use crate::callbacks::Count;
use crate::client::{self, HttpConnection};
use crate::dial::{DialError, Dialer};
use crate::headers::{self, CLUSTER_ID, CLUSTER_MISMATCH, INCOMPATIBLE_VERSION, TO};
use crate::io::READ_TIMEOUT;
use crate::message_codec::{self, FrameError};
use crate::msgappv2_codec;
use crate::peer::{Peer, StreamKind};
use crate::protobuf::Received;
use crate::shared::Shared;

/// The interval between attempts to open a stream: rafthttp/transport.go, DialRetryFrequency.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// When a lasting stream ends, the interval starts at this and doubles, so that we find out at once if the peer is down.
/// A single attempt isn't enough, because a dying process may close its port a moment after its connections.
const FIRST_DIAL_INTERVAL: Duration = Duration::from_millis(1);
/// The size limit for the response body when a peer refuses to open a stream.
const REFUSAL_BYTES_MAX: u64 = 64 << 10;

/// The encoded size of a link heartbeat, which is a message with only its type set.
const LINK_HEARTBEAT_BYTES: u64 = 2;

/// An open stream. Dropping it closes the connection.
struct Stream {
    body: Incoming,
    _connection: HttpConnection,
}

/// The decoder of a stream.
enum Decoder {
    MsgAppV2(msgappv2_codec::Decoder),
    Message(message_codec::Decoder),
}

impl Decoder {
    fn push(&mut self, bytes: &[u8]) {
        match self {
            Decoder::MsgAppV2(decoder) => decoder.push(bytes),
            Decoder::Message(decoder) => decoder.push(bytes),
        }
    }

    fn next_message(&mut self) -> Result<Option<Received>, FrameError> {
        match self {
            Decoder::MsgAppV2(decoder) => decoder.next_message(),
            Decoder::Message(decoder) => decoder.next_message(),
        }
    }

    fn is_between_messages(&self) -> bool {
        match self {
            Decoder::MsgAppV2(decoder) => decoder.is_between_messages(),
            Decoder::Message(decoder) => decoder.is_between_messages(),
        }
    }
}

/// The way in which a stream ended.
enum End {
    /// The peer ended the stream between two messages.
    Closed(&'static str),
    /// Not even a link heartbeat has arrived in time.
    Stalled,
    Broken(String),
}

/// Keeps a stream from the peer open until the task is aborted.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, kind: StreamKind) {
    let line = |line: LogLine| {
        line.with("stream-reader-type", kind.name())
            .with_id("local-member-id", shared.identity.id)
            .with_id("remote-peer-id", peer.id)
    };
    shared.log(line(LogLine::info("started stream reader with remote peer")));
    let mut was_open = false;
    let mut interval = DIAL_INTERVAL;
    let mut has_stalled = false;
    loop {
        let dialer = shared.dialer.for_attempt(std::mem::take(&mut has_stalled));
        let dialled = dial(&shared, &dialer, &peer, kind).await;
        peer.note_refusal(
            kind,
            was_open && dialled.as_ref().is_err_and(|error| error.is_refused),
        );
        match dialled {
            Err(error) => peer.deactivate(kind.name(), "dial", &String::from(error)),
            Ok(mut stream) => {
                was_open = true;
                let opened = Instant::now();
                peer.activate();
                let text = "established TCP streaming connection with remote peer";
                shared.log(line(LogLine::info(text)));
                let end = read(&shared, &peer, kind, &mut stream.body).await;
                if opened.elapsed() >= DIAL_INTERVAL {
                    interval = FIRST_DIAL_INTERVAL;
                }
                let reason = match &end {
                    End::Closed(reason) => reason,
                    End::Stalled => "i/o timeout",
                    End::Broken(reason) => reason.as_str(),
                };
                let text = "lost TCP streaming connection with remote peer";
                shared.log(line(LogLine::warn(text)).with("error", reason));
                if !matches!(end, End::Closed(_)) {
                    peer.deactivate(kind.name(), "read", reason);
                }
                has_stalled = matches!(end, End::Stalled);
            }
        }
        tokio::time::sleep(interval).await;
        interval = (2 * interval).min(DIAL_INTERVAL);
    }
}

async fn dial(shared: &Shared, dialer: &Dialer, peer: &Peer, kind: StreamKind) -> Result<Stream, DialError> {
    let url = peer.url();
    let opened = async {
        let mut headers = HeaderMap::new();
        shared.identity.write(&mut headers);
        headers::put(&mut headers, TO, &format!("{:x}", peer.id));
        let path = format!("{}{:x}", kind.path(), shared.identity.id);
        let request = client::request(Method::GET, &url, &path, headers, Outbound::Full(None))?;
        let mut connection = HttpConnection::open(dialer, &url, READ_TIMEOUT).await?;
        let response = connection.send_within(request, READ_TIMEOUT).await?;
        let (head, mut body) = response.into_parts();
        if head.status == StatusCode::OK {
            return Ok(Stream {
                body,
                _connection: connection,
            });
        }
        let text = body::read_all(&mut body, REFUSAL_BYTES_MAX).await;
        let text = text.map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&text).into_owned();
        Err(refusal(shared, peer, head.status, &head.headers, &text).into())
    };
    let opened: Result<Stream, DialError> = opened.await;
    opened.inspect_err(|_| peer.failed(&url))
}

/// Handles a peer's refusal to open a stream, and returns the reason as etcd would word it.
fn refusal(shared: &Shared, peer: &Peer, status: StatusCode, headers: &HeaderMap, text: &str) -> String {
    let own = format!("{:x}", shared.identity.id);
    let other = format!("{:x}", peer.id);
    match (status, text.strip_suffix('\n').unwrap_or(text)) {
        (StatusCode::GONE, _) => {
            shared.handler.removed_from_cluster();
            "the member has been permanently removed from the cluster".to_owned()
        }
        (StatusCode::NOT_FOUND, _) => format!("peer {other} failed to find local node {own}"),
        (StatusCode::PRECONDITION_FAILED, INCOMPATIBLE_VERSION) => {
            shared.log(
                LogLine::warn(
                    "request sent was ignored by remote peer due to server version incompatibility",
                )
                .with("local-member-id", own)
                .with("remote-peer-id", other)
                .with("error", INCOMPATIBLE_VERSION),
            );
            INCOMPATIBLE_VERSION.to_owned()
        }
        (StatusCode::PRECONDITION_FAILED, CLUSTER_MISMATCH) => {
            let theirs = headers::get(headers, CLUSTER_ID).unwrap_or_default().to_owned();
            shared.log(
                LogLine::warn("request sent was ignored by remote peer due to cluster ID mismatch")
                    .with("remote-peer-id", other)
                    .with("remote-peer-cluster-id", theirs)
                    .with("local-member-id", own)
                    .with_id("local-member-cluster-id", shared.identity.cluster_id)
                    .with("error", CLUSTER_MISMATCH),
            );
            CLUSTER_MISMATCH.to_owned()
        }
        (StatusCode::PRECONDITION_FAILED, text) => {
            format!("unhandled error {text:?} when precondition failed")
        }
        (status, _) => format!("unhandled http status {}", status.as_u16()),
    }
}

async fn read(shared: &Shared, peer: &Peer, kind: StreamKind, body: &mut Incoming) -> End {
    let mut decoder = match kind {
        StreamKind::MsgAppV2 => Decoder::MsgAppV2(msgappv2_codec::Decoder::new(peer.id, shared.identity.id)),
        StreamKind::Message => {
            Decoder::Message(message_codec::Decoder::new(message_codec::MESSAGE_BYTES_MAX))
        }
    };
    let mut messages = Vec::new();
    loop {
        let chunk = match body::next_chunk(body).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) if decoder.is_between_messages() => return End::Closed("EOF"),
            Ok(None) => return End::Broken("unexpected EOF".to_owned()),
            Err(ReadError::Timeout) => return End::Stalled,
            Err(error) => return End::Broken(error.to_string()),
        };
        decoder.push(&chunk);
        shared.count(Count::Received(peer.id, chunk.len() as u64));
        let failed = loop {
            match decoder.next_message() {
                Ok(Some(Received::Message(message))) if accepts(shared, &message) => messages.push(message),
                // As in etcd, link heartbeats are counted under sender ID 0, since they name no sender.
                Ok(Some(Received::LinkHeartbeat)) => {
                    shared.count(Count::Received(MemberId::NONE, LINK_HEARTBEAT_BYTES));
                    // An older connection attempt may have failed after this stream was opened. Followers exchange no
                    // messages, so nothing else would ever mark the peer as active again.
                    peer.activate();
                }
                Ok(Some(_)) => {}
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        if !messages.is_empty() {
            shared.deliver(&mut messages);
        }
        if let Some(error) = failed {
            shared.count(Count::ReceiveFailed(format!("{:x}", peer.id)));
            return End::Broken(error.to_string());
        }
    }
}

/// Whether a received message may be passed to raft. A snapshot message is refused here, because it has arrived without
/// its data file.
pub(crate) fn accepts(shared: &Shared, message: &Message) -> bool {
    if !shared.is_for_this_member(message) {
        return false;
    }
    if message.kind == MessageKind::Snapshot {
        shared.log(
            LogLine::warn("rejected a snapshot message without its data file")
                .with_id("local-member-id", shared.identity.id)
                .with("message-type", message.kind.name())
                .with_id("from", message.from),
        );
        return false;
    }
    true
}
