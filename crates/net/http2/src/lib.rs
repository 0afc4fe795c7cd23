//! A single-threaded HTTP/2 server (RFC 9113), written as a state machine that does no I/O, takes no locks and reads no
//! clock.
//!
//! Every request and watch event passes through HTTP/2, and a server that is confined to one thread needs much less CPU
//! time than a general-purpose library (see docs/decisions/http2.md). It implements only what gRPC and our HTTP
//! endpoints need: there is no server push, and priorities are ignored in favour of round-robin order.
//!
//! The owner of a [`Connection`] feeds it the bytes from the socket, handles the resulting [`Event`]s, and writes its
//! output back to the socket. The `listener` crate contains that loop. Each request comes with a [`Stream`], which any
//! task on the same thread can use to read the body and send the response.
//!
//! Start reading at `connection`, which handles incoming frames, and `streams`, which holds the per-stream state.
//! `window` implements flow control and `output` buffers outgoing frames. The wire formats are in `frame`, `hpack` and
//! `huffman`, and `head` validates request headers.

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
