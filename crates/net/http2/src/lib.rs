//! The server side of HTTP/2 (RFC 9113) for one thread. Never does I/O, takes a lock or reads a clock.
//!
//! The owner of a [`Connection`] passes it the bytes of the client, handles its [`Event`]s, and writes its output to
//! the socket. Each request comes with a [`Stream`], which any task of the same thread may use.
//!
//! The server does not push, and ignores priorities: streams send in round-robin order. docs/decisions/http2.md
//! explains why this crate exists.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connection;
mod error;
mod frame;
mod head;
mod hpack;
mod huffman;
mod output;
mod stream;
mod streams;
#[cfg(test)]
mod tests;
mod window;

pub use connection::{Connection, Event, Limits};
pub use error::{Error, Reason};
pub use head::Head;
pub use hpack::HeaderBlock;
pub use stream::{Reset, Stream};
