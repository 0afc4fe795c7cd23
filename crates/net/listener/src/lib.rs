//! The client-facing code that the server and the proxies share.
//!
//! A connection is accepted in `listen`, within the limits that `descriptors` derives from the file descriptor limit.
//! `socket` then detects its protocol, `handshake` performs the TLS handshake, and `connection` runs HTTP/2 with its
//! keepalive rules. For gRPC, `route` finds the method, `framing` splits the stream into messages, and `status` handles
//! statuses and timeouts. `metrics` writes the Prometheus text format.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod connection;
pub mod descriptors;
pub mod framing;
pub mod handshake;
mod listen;
mod listener_tls;
pub mod metrics;
mod pings;
mod pongs;
pub mod route;
mod socket;
pub mod status;

pub use descriptors::{ConnectionLimit, ConnectionLimits};
pub use listen::{Acceptor, Incoming, Listener, ListenerKind, ListenerSocket, accept_all, listen_tcp};
pub use listener_tls::{CertificateReports, ListenerTls, self_cert, server_side};
pub use socket::{Plain, Protocol, Socket};
