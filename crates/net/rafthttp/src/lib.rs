//! The connections between members. They are compatible with rafthttp in etcd 3.5 to 3.7.
//!
//! ```text
//!  raft ──▶ StreamQueue ──────▶ streams that peers have opened to this member ──▶ their raft
//!       ──▶ PipelineQueue ────▶ POST requests, while a peer has no stream open ─▶
//!       ──▶ snapshot_sender ──▶ POST requests: the message, then the data file ─▶
//!  raft ◀── streams that this member has opened to its peers, and the POST requests of peers
//! ```
//!
//! One thread serves all connections, so that heartbeats and appends never wait for clients. Each snapshot has a thread
//! of its own, which reads or writes the data file. The crate takes no decisions: it hands received messages to raft,
//! which checks them. It drops messages that it cannot send, and reports the peer as unreachable. The codecs
//! ([`protobuf`], [`message_codec`], [`msgappv2_codec`]) do no I/O.
//!
//! Start with `transport`, which owns the thread, and `peer`, which chooses the connection for each message. `serve`
//! answers the peer port, `stream_writer` and `stream_reader` are the two ends of a stream, and `prober` measures
//! round-trip times and clock differences.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod body;
mod callbacks;
mod client;
mod dial;
mod headers;
mod host_header;
mod io;
pub mod message_codec;
pub mod msgappv2_codec;
mod peer;
mod peer_tasks;
mod permit;
mod pipeline;
mod pool;
mod prober;
pub mod protobuf;
mod receive_budget;
mod receive_buffer;
mod remotes;
mod resolver;
mod rfc3339;
mod send_queue;
mod serve;
mod shared;
mod snapshot_receiver;
mod snapshot_sender;
mod stream_reader;
mod stream_writer;
mod transport;

pub use callbacks::{Count, HttpRequest, HttpResponse, RaftHandler, Responder};
pub use client::{Call, CallError, Purpose};
pub use dial::Dialer;
pub use host_header::host_refusal;
pub use io::Connection;
pub use pool::call_and_wait;
pub use snapshot_sender::SnapshotTransfer;
pub use transport::{Options, PeerAcceptor, Transport, TransportTask};
