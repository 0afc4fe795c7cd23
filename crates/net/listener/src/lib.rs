//! The parts of a server for clients that the member and the gRPC proxy share: accepting connections with limits and TLS
//! handshakes, gRPC messages and statuses, the known methods, and the text form of metrics.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod descriptors;
mod frames;
pub mod framing;
pub mod handshake;
pub mod limits;
mod listen;
mod listener_tls;
pub mod metrics;
pub mod pings;
pub mod route;
mod socket;
pub mod status;

pub use descriptors::{ConnectionLimit, ConnectionLimits};
pub use listen::{Acceptor, Incoming, Listener, ListenerKind, ListenerSocket, accept_all, listen_tcp};
pub use listener_tls::{CertificateReports, ListenerTls, self_cert, server_side};
pub use socket::{Plain, Protocol, Socket};
