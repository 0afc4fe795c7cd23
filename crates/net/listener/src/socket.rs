//! Wraps plain and TLS sockets in one type, and peeks at their first bytes to tell HTTP/2 from HTTP/1.1.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use client::Revocable;
use tls::ServerSide;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

use crate::descriptors::Permit;

/// The first bytes of each HTTP/2 connection (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How much to read at once while the protocol is unknown.
const FIRST_BYTES: usize = 4 << 10;

/// An unencrypted TCP or unix socket. Bytes that were read to detect the protocol are returned again by the next
/// read.
pub struct Plain {
    stream: Stream,
    first: BytesMut,
    /// Counts this socket against the connection limit. It must be the last field, because fields are dropped in order
    /// and the permit may only be released after the socket is closed.
    _permit: Permit,
}

enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A connection that is ready to be served.
pub enum Socket {
    /// Without TLS.
    Plain(Plain),
    /// After the TLS handshake.
    Tls(Box<Tls>),
}

/// A TLS connection after its handshake.
pub struct Tls {
    stream: Revocable<TlsStream<Plain>>,
    first: BytesMut,
}

/// The protocol of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/2, which includes gRPC.
    Http2,
    /// HTTP/1.1, or something unknown that gets an HTTP/1.1 error.
    Http1,
}

impl Plain {
    /// A TCP connection, which holds `permit` until it is closed.
    pub fn tcp(stream: TcpStream, permit: Permit) -> Plain {
        Plain {
            stream: Stream::Tcp(stream),
            first: BytesMut::new(),
            _permit: permit,
        }
    }

    /// A unix socket, which holds `permit` until it is closed.
    pub fn unix(stream: UnixStream, permit: Permit) -> Plain {
        Plain {
            stream: Stream::Unix(stream),
            first: BytesMut::new(),
            _permit: permit,
        }
    }

    /// Reads until at least `count` bytes have arrived, and returns all of them without consuming them. Returns
    /// fewer only if the client has closed its side.
    pub async fn peek(&mut self, count: usize) -> io::Result<&[u8]> {
        while self.first.len() < count {
            self.first.reserve(FIRST_BYTES);
            let read = match &mut self.stream {
                Stream::Tcp(stream) => stream.read_buf(&mut self.first).await?,
                Stream::Unix(stream) => stream.read_buf(&mut self.first).await?,
            };
            if read == 0 {
                break;
            }
        }
        Ok(&self.first)
    }

    /// The local and the remote address of a TCP connection.
    pub fn addresses(&self) -> Option<(std::net::SocketAddr, std::net::SocketAddr)> {
        match &self.stream {
            Stream::Tcp(stream) => {
                let mut both = [stream.local_addr().ok()?, stream.peer_addr().ok()?];
                // A dual-stack listener reports IPv4 addresses in the form `::ffff:10.0.0.1`, so convert them back to
                // IPv4.
                both.iter_mut()
                    .for_each(|address| address.set_ip(address.ip().to_canonical()));
                Some(both.into())
            }
            Stream::Unix(_) => None,
        }
    }
}

impl Socket {
    /// A TLS connection after its handshake.
    pub fn tls(stream: TlsStream<Plain>, side: &Arc<ServerSide>) -> Socket {
        Socket::Tls(Box::new(Tls {
            stream: Revocable::new(stream, side, |stream| stream.get_ref().1.peer_certificates()),
            first: BytesMut::new(),
        }))
    }

    /// Whether the connection is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self, Socket::Tls(_))
    }

    /// Returns the common name in the client's verified certificate, or `None` if the client presented no certificate.
    /// A certificate without a common name yields an empty string (etcd: server/auth/store.go AuthInfoFromTLS).
    pub fn common_name(&self) -> Option<Arc<str>> {
        match self {
            Socket::Plain(_) => None,
            Socket::Tls(tls) => {
                let shown = tls.stream.stream.get_ref().1.peer_certificates()?;
                Some(tls::common_name(shown.first()?).into())
            }
        }
    }

    /// Whether the TLS handshake shows that this connection could carry gRPC, or comes from one of our own commands. Any
    /// other may come from a proxy that lets strangers in, which is safe with etcd.
    pub fn is_direct(&self, port_has_grpc: bool) -> bool {
        let Socket::Tls(tls) = self else { return false };
        let protocol = tls.stream.stream.get_ref().1.alpn_protocol();
        protocol == Some(tls::OWN_HTTP1.as_bytes()) || (port_has_grpc && protocol == Some(b"h2"))
    }

    /// Reads until the first bytes show the client's protocol.
    pub async fn detect_protocol(&mut self) -> io::Result<Protocol> {
        self.peek_until(protocol_of).await?
    }

    /// Waits until an HTTP/2 client sends more than its settings. etcd's client doesn't, before it has heard from us.
    pub async fn wait_for_request(&mut self) -> io::Result<()> {
        self.peek_until(|first| has_request(first).then_some(())).await
    }

    /// Reads until `judge` has an answer. The bytes can be read again afterwards.
    async fn peek_until<T>(&mut self, judge: impl Fn(&[u8]) -> Option<T>) -> io::Result<T> {
        match self {
            Socket::Plain(plain) => loop {
                if let Some(answer) = judge(&plain.first) {
                    return Ok(answer);
                }
                let more = plain.first.len() + 1;
                if plain.peek(more).await?.len() < more {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            },
            Socket::Tls(tls) => loop {
                if let Some(answer) = judge(&tls.first) {
                    return Ok(answer);
                }
                tls.first.reserve(FIRST_BYTES);
                if tls.stream.read_buf(&mut tls.first).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            },
        }
    }
}

/// Whether an HTTP/2 client's first bytes have anything but the short frames that set up a connection.
fn has_request(first: &[u8]) -> bool {
    const FRAME_HEADER_BYTES: usize = 9;
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;
    let mut at = PREFACE.len();
    while let Some(header) = first.get(at..at + FRAME_HEADER_BYTES) {
        match header {
            [0, 0, length, SETTINGS | WINDOW_UPDATE, ..] if at < FIRST_BYTES => {
                at += FRAME_HEADER_BYTES + usize::from(*length)
            }
            _ => return true,
        }
    }
    false
}

/// Detects the protocol from a client's first bytes. Returns `None` if more bytes are needed.
fn protocol_of(first: &[u8]) -> Option<io::Result<Protocol>> {
    let length = first.len().min(PREFACE.len());
    if first[..length] == PREFACE[..length] {
        return (length == PREFACE.len()).then_some(Ok(Protocol::Http2));
    }
    // A line of text that isn't an HTTP/1 request may be a corrupt HTTP/2 preface. Such a client couldn't read an
    // HTTP/1 error, so the connection has to be closed instead (RFC 9113, 3.4).
    let line = first.iter().position(|byte| *byte == b'\n');
    let line = line.and_then(|end| str::from_utf8(&first[..end]).ok());
    match line.filter(|line| line.starts_with(|c: char| c.is_ascii_alphabetic()) && !line.contains("HTTP/1"))
    {
        Some(_) => Some(Err(io::ErrorKind::InvalidData.into())),
        None => Some(Ok(Protocol::Http1)),
    }
}

/// Copies peeked bytes into `buf`. Returns false if there are none.
fn reread(first: &mut BytesMut, buf: &mut ReadBuf<'_>) -> bool {
    if first.is_empty() {
        return false;
    }
    let count = first.len().min(buf.remaining());
    buf.put_slice(&first[..count]);
    first.advance(count);
    if first.is_empty() {
        // Free the buffer: the rest of the connection does not need it.
        *first = BytesMut::new();
    }
    true
}

impl AsyncRead for Plain {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if reread(&mut self.first, buf) {
            return Poll::Ready(Ok(()));
        }
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Plain {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because a plain socket has no buffer in user space.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Plain(plain) => Pin::new(plain).poll_read(cx, buf),
            Socket::Tls(tls) => {
                if reread(&mut tls.first, buf) {
                    return Poll::Ready(Ok(()));
                }
                Pin::new(&mut tls.stream).poll_read(cx, buf)
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Socket::Plain(plain) => Pin::new(plain).poll_write(cx, buf),
            Socket::Tls(tls) => Pin::new(&mut tls.stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Socket::Plain(plain) => Pin::new(plain).poll_write_vectored(cx, bufs),
            Socket::Tls(tls) => Pin::new(&mut tls.stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Writes the encrypted bytes that did not fit into the kernel's buffer.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Plain(plain) => Pin::new(plain).poll_flush(cx),
            Socket::Tls(tls) => Pin::new(&mut tls.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Plain(plain) => Pin::new(plain).poll_shutdown(cx),
            Socket::Tls(tls) => Pin::new(&mut tls.stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_no_request_unless_they_never_end() {
        let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0];
        let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0];
        assert!(!has_request(&[PREFACE, &settings].concat()));
        assert!(has_request(&[PREFACE, &settings, &ping].concat()));
        assert!(has_request(&[PREFACE, &settings.repeat(300)].concat()));
    }

    #[test]
    fn the_first_bytes_show_the_protocol() {
        for (first, protocol) in [
            (PREFACE, Some(Some(Protocol::Http2))),
            (&PREFACE[..20], None),
            (b"GET /health HTTP/1.0\r\n", Some(Some(Protocol::Http1))),
            (b"GET /hea", Some(Some(Protocol::Http1))),
            (b"\x16\x03\x01\n", Some(Some(Protocol::Http1))),
            (b"PRI * HTTP/2.0\r\n\r\nXX", Some(None)),
            (b"NOT A PREFACE\r\n", Some(None)),
        ] {
            assert_eq!(
                protocol_of(first).map(Result::ok),
                protocol,
                "{}",
                first.escape_ascii()
            );
        }
    }
}
