//! Accepts client connections and starts the front threads that serve them.
//!
//! `listen` binds the sockets and `tls_configs` loads their certificates. One front thread then accepts all connections
//! and deals them out round-robin (`thread`). A connection stays on the thread that receives it, which does the TLS
//! handshake, detects the HTTP version, and hands over to `grpc` for HTTP/2 or to `http` for HTTP/1.1.

mod door;
pub mod listen;
mod thread;
pub mod tls_configs;

pub use thread::{CommandSender, FrontCommand, OwnRequests, start};
