//! Connections to and from other members, wrapped for hyper.

use std::pin::Pin;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_io_timeout::TimeoutWriter;

/// How long to wait for data from a peer before giving up (etcd: rafthttp/peer.go, ConnReadTimeout).
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to or from another member: TCP or a Unix socket, with or without TLS.
pub trait Connection: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection for S {}

/// Wraps a socket for hyper. The connection ends if a write makes no progress for `write_timeout`.
pub(crate) fn with_deadline<S: Connection>(
    socket: S,
    write_timeout: Duration,
) -> TokioIo<Pin<Box<TimeoutWriter<S>>>> {
    let mut socket = TimeoutWriter::new(socket);
    socket.set_timeout(Some(write_timeout));
    TokioIo::new(Box::pin(socket))
}
