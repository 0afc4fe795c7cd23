//! This member's view of another member: its URLs, its outgoing message queues, and whether it is currently reachable
//! ("active"). This is also where each outgoing message is assigned to a stream or to the pipeline.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::url::Url;
use gocompat::log::LogLine;
use mutex::lock;
use raft::{Message, MessageKind};
use types::MemberId;

use crate::callbacks::{Count, RaftHandler};
use crate::send_queue::{PipelineQueue, Pushed, StreamQueue};

/// The maximum number of messages in a stream's queue (etcd: rafthttp/stream.go, streamBufSize).
const STREAM_MESSAGES_MAX: usize = 4096;
/// The maximum number of messages in the pipeline's queue (etcd: rafthttp/pipeline.go, pipelineBufSize).
const PIPELINE_MESSAGES_MAX: usize = 64;

/// The pipeline's name in the server log.
pub(crate) const PIPELINE: &str = "pipeline";

/// The two kinds of streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Appends only.
    MsgAppV2,
    /// Messages of all kinds.
    Message,
}

impl StreamKind {
    pub(crate) const ALL: [StreamKind; 2] = [StreamKind::MsgAppV2, StreamKind::Message];

    /// The name in the server log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            StreamKind::MsgAppV2 => "stream MsgApp v2",
            StreamKind::Message => "stream Message",
        }
    }

    /// The URL path at which a member opens a stream of this kind. The member's ID must be appended to it.
    pub(crate) fn path(self) -> &'static str {
        match self {
            StreamKind::MsgAppV2 => "/raft/stream/msgapp/",
            StreamKind::Message => "/raft/stream/message/",
        }
    }
}

/// Another member.
pub(crate) struct Peer {
    pub(crate) id: MemberId,
    /// Whether this peer is a *remote*, which is a sender that we don't know as a cluster member yet. We don't open
    /// streams to a remote. Instead, we send it each message in a POST request (the pipeline).
    pub(crate) is_remote: bool,
    local_id: MemberId,
    handler: Arc<dyn RaftHandler>,
    msgapp_queue: StreamQueue,
    message_queue: StreamQueue,
    pub(crate) pipeline: PipelineQueue,
    urls: Mutex<Urls>,
    /// Whether the peer is currently reachable. We notify `handler` of a change while holding this lock, so that it
    /// sees the changes in the right order.
    activity: Mutex<Activity>,
    /// Messages that were dropped because a queue was full.
    dropped: AtomicU64,
    /// For each [`StreamKind`], whether the peer's port has refused the last attempt to reopen the stream.
    is_refused: [AtomicBool; 2],
    /// Whether the last attempt to send the peer a snapshot has failed.
    pub(crate) has_missed_snapshot: AtomicBool,
}

#[derive(Default)]
struct Activity {
    since: Option<Instant>,
    /// Set once this peer has been replaced or removed. Without this flag, a request that was still in flight could
    /// succeed and report the peer as active again.
    is_forgotten: bool,
}

/// The URLs of a member, and the index of the one to try next.
struct Urls {
    all: Vec<Url>,
    next: usize,
}

impl Peer {
    /// Creates a peer that starts out inactive. `urls` must not be empty. `local_id` and `handler` belong to the local
    /// member, not to the peer.
    pub(crate) fn new(
        id: MemberId,
        urls: Vec<Url>,
        is_remote: bool,
        local_id: MemberId,
        handler: Arc<dyn RaftHandler>,
    ) -> Peer {
        Peer {
            id,
            is_remote,
            local_id,
            handler,
            msgapp_queue: StreamQueue::new(STREAM_MESSAGES_MAX),
            message_queue: StreamQueue::new(STREAM_MESSAGES_MAX),
            pipeline: PipelineQueue::new(PIPELINE_MESSAGES_MAX),
            urls: Mutex::new(Urls { all: urls, next: 0 }),
            activity: Mutex::default(),
            dropped: AtomicU64::new(0),
            is_refused: Default::default(),
            has_missed_snapshot: AtomicBool::new(false),
        }
    }

    pub(crate) fn stream_queue(&self, kind: StreamKind) -> &StreamQueue {
        match kind {
            StreamKind::MsgAppV2 => &self.msgapp_queue,
            StreamKind::Message => &self.message_queue,
        }
    }

    /// The URL to try next.
    pub(crate) fn url(&self) -> Url {
        let urls = lock(&self.urls);
        urls.all[urls.next].clone()
    }

    /// Notes that a URL did not work, so that the next one is tried.
    pub(crate) fn failed(&self, url: &Url) {
        let mut urls = lock(&self.urls);
        if urls.all[urls.next] == *url {
            urls.next = (urls.next + 1) % urls.all.len();
        }
    }

    /// Records whether the peer's port has refused our attempt to reopen a stream. The peer is reported as down once it
    /// has refused both streams, and the streams that it had opened to us have closed too. That last condition matters
    /// because a member whose port is only blocked by a firewall keeps its own streams, and can still lead.
    pub(crate) fn note_refusal(&self, kind: StreamKind, is_refused: bool) {
        self.is_refused[kind as usize].store(is_refused, Ordering::Relaxed);
        let is_gone = |kind: StreamKind| {
            self.is_refused[kind as usize].load(Ordering::Relaxed) && !self.stream_queue(kind).is_attached()
        };
        if StreamKind::ALL.into_iter().all(is_gone) {
            self.handler.down(self.id);
        }
    }

    /// Replaces the URLs. Returns whether they differ from the old ones.
    pub(crate) fn set_urls(&self, all: Vec<Url>) -> bool {
        let mut urls = lock(&self.urls);
        let differ = urls.all != all;
        if differ {
            *urls = Urls { all, next: 0 };
        }
        differ
    }

    pub(crate) fn urls(&self) -> Vec<Url> {
        lock(&self.urls).all.clone()
    }

    /// When the peer became active, or `None` if it is inactive.
    pub(crate) fn active_since(&self) -> Option<Instant> {
        lock(&self.activity).since
    }

    /// Marks the peer as active: a connection to it works.
    pub(crate) fn activate(&self) {
        let mut activity = lock(&self.activity);
        if activity.since.is_some() || activity.is_forgotten {
            return;
        }
        activity.since = Some(Instant::now());
        self.handler
            .log(LogLine::info("peer became active").with_id("peer-id", self.id));
        self.handler.count(Count::Active(self.id, true));
    }

    /// Marks the peer as inactive after a failure. The arguments are for the log: `source` is the channel that failed
    /// (such as "pipeline"), and `action` is what it was doing (such as "write").
    pub(crate) fn deactivate(&self, source: &str, action: &str, reason: &str) {
        let mut activity = lock(&self.activity);
        if activity.since.take().is_none() {
            return;
        }
        let error = format!("failed to {action} {:x} on {source} ({reason})", self.id);
        self.handler.log(
            LogLine::warn("peer became inactive (message send to peer failed)")
                .with_id("peer-id", self.id)
                .with("error", error),
        );
        self.handler.count(Count::Active(self.id, false));
        self.handler.count(Count::Disconnected(self.id));
    }

    /// Permanently stops counting this peer as active, because it has been removed or replaced.
    pub(crate) fn forget(&self) {
        let mut activity = lock(&self.activity);
        activity.is_forgotten = true;
        if activity.since.take().is_some() {
            self.handler.count(Count::Active(self.id, false));
        }
    }

    /// Queues a message on the most suitable stream to the peer, or on the pipeline if no stream is open (etcd:
    /// rafthttp/peer.go, pick). If that queue is full, the message is dropped and raft is notified.
    pub(crate) fn send(&self, message: Box<Message>) {
        let kind = message.kind;
        let (pushed, channel) = self.push(message);
        if matches!(pushed, Pushed::Queued) {
            return;
        }
        self.handler.unreachable(self.id);
        self.handler.count(Count::SendFailed(self.id));
        // Log at 1, 2, 4, 8 ... dropped messages, so that a lasting problem does not flood the server log.
        let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
        if dropped.is_power_of_two() {
            self.handler.log(
                LogLine::warn("dropped internal Raft message since sending buffer is full")
                    .with("message-type", kind.name())
                    .with_id("local-member-id", self.local_id)
                    .with_id("from", self.local_id)
                    .with_id("remote-peer-id", self.id)
                    .with("remote-peer-name", channel)
                    .with("remote-peer-active", self.active_since().is_some())
                    .with("dropped", dropped),
            );
        }
    }

    fn push(&self, mut message: Box<Message>) -> (Pushed, &'static str) {
        if !self.is_remote {
            if message.kind == MessageKind::Append {
                match self.msgapp_queue.push(message) {
                    Pushed::Closed(back) => message = back,
                    pushed => return (pushed, "streamMsgAppV2"),
                }
            }
            match self.message_queue.push(message) {
                Pushed::Closed(back) => message = back,
                pushed => return (pushed, "streamMsg"),
            }
        }
        (self.pipeline.push(message), PIPELINE)
    }
}
