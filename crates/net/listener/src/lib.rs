//! Accepts connections and speaks the transport protocols, up to the point where a request can be handled.
//!
//! The server and the proxies share this crate, so that clients see the same limits, TLS rules and error messages from
//! all of them. That behaviour follows etcd and grpc-go, except where a stricter limit is needed to bound memory or
//! file descriptors. What a request actually does is left to the caller.
//!
//! A connection passes through the modules in this order:
//!
//! - `listen` accepts it, within the limits that `descriptors` derives from the file descriptor limit.
//! - `handshake` performs the TLS handshake, using the settings from `listener_tls`.
//! - `socket` detects whether the client speaks HTTP/1.1 or HTTP/2.
//! - `connection` drives HTTP/2, with `pings` and `pongs` handling the client's pings.
//! - For gRPC, `route` finds the method, `framing` splits the stream into messages, and `status` handles status codes
//!   and timeouts.
//!
//! Separately, `metrics` writes the Prometheus text format.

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
