//! The sending side of a raft message stream (rafthttp/stream.go, streamWriter). A peer opens the stream with an HTTP
//! request, and we send messages in the body of a response that never ends. Messages are taken from the peer's queue
//! whenever the connection can send more.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use gocompat::log::LogLine;
use hyper::body::{Body, Frame};
use raft::Message;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::callbacks::Count;
use crate::peer::{Peer, StreamKind};
use crate::send_queue::Taken;
use crate::shared::Shared;
use crate::{message_codec, msgappv2_codec};

/// The interval between heartbeats of an idle connection: a third of the peer's read timeout.
const HEARTBEAT_INTERVAL: Duration = Duration::from_nanos(5_000_000_000 / 3);
/// The approximate size of the entries in one chunk.
const CHUNK_BYTES: u64 = 256 << 10;

/// The encoder of a stream.
enum Encoder {
    MsgAppV2(msgappv2_codec::Encoder),
    Message,
}

impl Encoder {
    fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match self {
            Encoder::MsgAppV2(encoder) => encoder.encode(message, out),
            Encoder::Message => message_codec::encode(message, out),
        }
    }

    fn encode_heartbeat(&self, out: &mut BytesMut) {
        match self {
            Encoder::MsgAppV2(_) => msgappv2_codec::Encoder::encode_heartbeat(out),
            Encoder::Message => message_codec::encode_heartbeat(out),
        }
    }
}

/// The response body of a stream, which encodes queued messages as hyper polls it.
pub(crate) struct StreamWriter {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    kind: StreamKind,
    id: u64,
    encoder: Encoder,
    heartbeat: Interval,
}

impl StreamWriter {
    /// Attaches a stream to the peer's queue. It replaces an older stream of the same kind. Must be called on the
    /// transport's thread.
    pub(crate) fn attach(shared: &Arc<Shared>, peer: &Arc<Peer>, kind: StreamKind) -> StreamWriter {
        let id = shared.next_id();
        let replaced = peer.stream_queue(kind).attach(id);
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Without the reset, the first tick would come at once.
        heartbeat.reset();
        let writer = StreamWriter {
            shared: shared.clone(),
            peer: peer.clone(),
            kind,
            id,
            encoder: match kind {
                StreamKind::MsgAppV2 => Encoder::MsgAppV2(msgappv2_codec::Encoder::default()),
                StreamKind::Message => Encoder::Message,
            },
            heartbeat,
        };
        shared.log(
            LogLine::info("set message encoder")
                .with_id("from", shared.identity.id)
                .with_id("to", peer.id)
                .with("stream-type", kind.name()),
        );
        peer.activate();
        if replaced {
            shared.log(writer.line(LogLine::warn("closed TCP streaming connection with remote peer")));
        }
        let text = "established TCP streaming connection with remote peer";
        shared.log(writer.line(LogLine::info(text)));
        writer
    }

    fn line(&self, line: LogLine) -> LogLine {
        line.with("stream-writer-type", self.kind.name())
            .with_id("local-member-id", self.shared.identity.id)
            .with_id("remote-peer-id", self.peer.id)
    }

    fn sent(&self, chunk: BytesMut) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.shared.count(Count::Sent(self.peer.id, chunk.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(chunk.freeze()))))
    }
}

impl Body for StreamWriter {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = &mut *self;
        match this
            .peer
            .stream_queue(this.kind)
            .poll_take(this.id, CHUNK_BYTES, cx)
        {
            Taken::Replaced => Poll::Ready(None),
            Taken::Messages(messages) => {
                let mut chunk = BytesMut::with_capacity(messages.iter().map(usual_bytes).sum());
                for message in &messages {
                    this.encoder.encode(message, &mut chunk);
                }
                this.sent(chunk)
            }
            Taken::Empty => match this.heartbeat.poll_tick(cx) {
                Poll::Ready(_) => {
                    let mut chunk = BytesMut::new();
                    this.encoder.encode_heartbeat(&mut chunk);
                    this.sent(chunk)
                }
                Poll::Pending => Poll::Pending,
            },
        }
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        if !self.peer.stream_queue(self.kind).detach(self.id) {
            // A new stream has replaced this one, and will send the messages that are still queued. Messages that this
            // stream had already taken from the queue may be lost, but as in etcd, we don't report that to raft
            // (rafthttp/stream.go, closeUnlocked).
            return;
        }
        // Messages that were in flight may be lost.
        self.shared.handler.unreachable(self.peer.id);
        self.shared.count(Count::SendFailed(self.peer.id));
        let reason = "the connection was closed";
        self.peer.deactivate(self.kind.name(), "write", reason);
        let text = "lost TCP streaming connection with remote peer";
        self.shared.log(self.line(LogLine::warn(text)));
    }
}

/// Enough room for an ordinary message with its framing, so that the buffer for a chunk rarely has to grow.
fn usual_bytes(message: &raft::Message) -> usize {
    const MESSAGE_OVERHEAD: usize = 96;
    const ENTRY_OVERHEAD: usize = 32;
    let entries = message
        .entries
        .iter()
        .map(|entry| ENTRY_OVERHEAD + entry.data.len());
    MESSAGE_OVERHEAD + entries.sum::<usize>()
}
