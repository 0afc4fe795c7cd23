//! The peer transport, which carries raft messages and snapshots between members. It speaks the same HTTP/1.1 protocol
//! as the rafthttp package in etcd 3.5 to 3.7, so that Mainstay and etcd members can share a cluster.
//!
//! Most messages travel on *streams*. A member sends a GET request to each peer, and the peer keeps writing messages
//! into the never-ending response. There are two streams in each direction, one for log appends and one for everything
//! else. While no stream is open, messages fall back to the *pipeline*, which sends each in its own POST request.
//! Snapshots always get a request of their own.
//!
//! ```text
//!  raft ──▶ StreamQueue ──────▶ streams that peers have opened to this member ──▶ their raft
//!       ──▶ PipelineQueue ────▶ POST requests, while a peer has no stream open ─▶
//!       ──▶ snapshot_sender ──▶ POST requests: the message, then the data file ─▶
//!  raft ◀── streams that this member has opened to its peers, and the POST requests of peers
//! ```
//!
//! A dedicated thread serves all peer connections, so that heartbeats and appends never wait behind client traffic.
//! Each snapshot gets an extra thread to read or write its data file. The transport makes no raft decisions and doesn't
//! guarantee delivery. If it can't send a message, it drops it and reports the peer as unreachable through
//! [`RaftHandler`].
//!
//! Start with `transport`, which owns the thread, and `peer`, which chooses the connection for each message. `serve`
//! handles requests on the peer port, `stream_writer` and `stream_reader` are the two ends of a stream, and `prober`
//! measures round-trip times and clock drift. `pool` sends other HTTP requests to peers, such as forwarded lease
//! renewals. The wire formats are in [`protobuf`], [`message_codec`] and [`msgappv2_codec`], which do no I/O.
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
