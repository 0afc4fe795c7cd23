//! Opens a connection to an endpoint of the form `host:port`, `http(s)://host:port` or `unix(s)://path`.
//!
//! This covers the socket, the TLS handshake and, for gRPC, the HTTP/2 handshake and keepalive pings. Much of the code
//! is there to diagnose common mistakes, such as the wrong scheme, the wrong port or a missing client certificate.
//! Failures are classified as temporary or permanent, so that callers don't keep retrying an attempt that can never
//! succeed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api::url::split_host_port;
use bytes::Bytes;
use h2::Ping;
use h2::client::{Connection, SendRequest};
use http::uri::Authority;
use socket2::{SockRef, TcpKeepalive};
use tls::rustls::{self, AlertDescription, pki_types::ServerName};
use tls::{ClientSide, go_error_text};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;

use crate::BoxFuture;
use crate::config::{Config, Keepalive};
use crate::error::Error;
use crate::security::{is_socket, scheme};

/// The HTTP/2 flow-control window of a call, which is how many bytes the server may send ahead of the reader. We use
/// the largest window that grpc-go would choose. With a round trip of 100 ms, it allows a download at 160 MB/s.
pub const WINDOW_BYTES: u32 = 16 << 20;
/// A smaller per-call window for connections with thousands of calls, any of which may have a slow reader.
pub const SMALL_WINDOW_BYTES: u32 = 1 << 20;
/// The flow-control window shared by all calls on a connection. It is as large as HTTP/2 allows, so that one slow
/// reader doesn't block the other calls.
pub const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The shortest interval between keepalive pings, as in grpc-go (internal/internal.go, KeepaliveMinPingTime).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// A call that ends sooner than this may go unnoticed, but then it has usually been answered.
const LOOK_FOR_CALLS_EVERY: Duration = Duration::from_millis(200);

const PEER_PORT: &str = "if this is the port for members (2380), use that for clients (2379)";

/// Why a connection attempt failed.
pub enum DialError {
    /// Retrying would fail in the same way.
    Permanent(String),
    /// Another attempt may succeed.
    Temporary(String),
}

/// A connection, after the TLS handshake if there is one.
pub struct RawConnection {
    /// The socket.
    pub io: Box<dyn Io>,
    /// The value for the `Host` or `:authority` header of requests.
    pub authority: String,
    /// When the certificate of the server expires, in seconds since 1970. `None` without TLS.
    pub certificate_expiry: Option<i64>,
}

/// A socket, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Io for S {}

/// Opens a connection to the first endpoint, for HTTP/1.
///
/// # Errors
/// Fails if the TLS settings are invalid, or the endpoint can't be reached.
pub fn open(config: &Config) -> BoxFuture<'_, Result<RawConnection, Error>> {
    Box::pin(async move {
        let tls = config.security.for_endpoints(&config.endpoints, "http/1.1")?;
        let endpoint = config.endpoints.first().map_or("", String::as_str);
        open_one(endpoint, tls.as_deref())
            .await
            .map_err(|error| match error {
                DialError::Permanent(text) => Error::Unreachable(text),
                DialError::Temporary(text) => Error::Failed(text),
            })
    })
}

/// Opens an HTTP/2 connection to one endpoint, and returns it with the `:authority` value for its requests. Each open
/// call must hold a clone of `calls`, which is how the keepalive task knows whether the connection is idle.
///
/// A member that can't serve only answers a client that `speaks_first`, in order to say why.
pub async fn connect(
    endpoint: &str,
    tls: Option<&ClientSide>,
    keepalive: Keepalive,
    window_bytes: u32,
    speaks_first: bool,
    calls: Arc<()>,
) -> Result<(SendRequest<Bytes>, String), DialError> {
    let opened = open_one(endpoint, tls).await?;
    let (first_read, answered) = oneshot::channel();
    let io = report_first_read(opened.io, first_read);
    let failed = |error: &io::Error| match tls {
        _ if error.kind() == io::ErrorKind::ConnectionRefused => DialError::Temporary(error.to_string()),
        Some(tls) => tls_failure(&opened.authority, error, tls),
        // `PlainReader` returns `InvalidData` when the server sends a TLS alert. Such a server will never accept a
        // plain-text connection, so retrying is pointless.
        None if error.kind() == io::ErrorKind::InvalidData => {
            DialError::Permanent(format!("{}: {error}", opened.authority))
        }
        None => DialError::Temporary(error.to_string()),
    };
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // Turn off h2's limit on stream errors, beyond which it closes the whole connection. h2 counts every late
        // response to a cancelled call as such an error.
        .max_local_error_reset_streams(None)
        .handshake(io)
        .await
        .map_err(|error| failed(&io::Error::other(error)))?;
    tokio::spawn(drive(connection, keepalive, speaks_first, calls));
    // Wait for the server's first bytes before declaring success. The kernel accepts connections even if the server
    // hangs, and with TLS 1.3 the server checks our certificate only after our side of the handshake is done.
    let ended = || Err(io::ErrorKind::ConnectionAborted.into());
    answered
        .await
        .unwrap_or_else(|_| ended())
        .map_err(|error| failed(&error))?;
    Ok((sender, opened.authority))
}

/// Enables `TCP_NODELAY` and TCP keepalive, as Go does by default.
///
/// # Errors
/// The connection has ended.
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    const KEEPALIVE: Duration = Duration::from_secs(15);
    stream.set_nodelay(true)?;
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))
}

async fn open_one(endpoint: &str, tls: Option<&ClientSide>) -> Result<RawConnection, DialError> {
    let temporary = |error: &dyn std::fmt::Display| DialError::Temporary(error.to_string());
    let (_, rest) = scheme(endpoint);
    if is_socket(endpoint) {
        let stream = UnixStream::connect(rest)
            .await
            .map_err(|error| temporary(&error))?;
        // For a Unix socket, the file name serves as the TLS server name (etcd: client/v3/internal/endpoint).
        let file = rest.rsplit('/').next().unwrap_or_default();
        let name = file.split(':').next().unwrap_or_default();
        // etcd's client sends the socket's path as the HTTP `:authority`. Most paths aren't a valid authority, and for
        // those we send `localhost`.
        let authority = rest.parse().map_or("localhost", |_: Authority| rest);
        return secure(stream, name, authority, tls).await;
    }
    if rest.contains("://") {
        let text = format!("{endpoint}: the scheme must be http, https, unix or unixs");
        return Err(DialError::Permanent(text));
    }
    let authority = rest.split('/').next().unwrap_or_default();
    if authority.is_empty() {
        return Err(DialError::Permanent(
            "etcdclient: no available endpoints".to_string(),
        ));
    }
    if let Some((_, host)) = authority.rsplit_once('@') {
        let text = format!("{host}: an endpoint cannot contain a user or password; give them with --user");
        return Err(DialError::Permanent(text));
    }
    if split_host_port(authority).is_none() {
        let text = format!("{authority}: the port is missing; clients usually use 2379");
        return Err(DialError::Permanent(text));
    }
    // As in Go, an empty host stands for this machine.
    let local = authority
        .starts_with(':')
        .then(|| format!("localhost{authority}"));
    let authority = local.as_deref().unwrap_or(authority);
    let stream = crate::connect_tcp(authority)
        .await
        .map_err(|error| temporary(&error))?;
    set_socket_options(&stream).map_err(|error| temporary(&error))?;
    let host = split_host_port(authority).map_or(authority, |(host, _)| host);
    secure(stream, host, authority, tls).await
}

async fn secure<S>(
    stream: S,
    server: &str,
    authority: &str,
    tls: Option<&ClientSide>,
) -> Result<RawConnection, DialError>
where
    S: Io + 'static,
{
    let authority = authority.to_string();
    let Some(tls) = tls else {
        let (reader, writer) = tokio::io::split(stream);
        let reader = PlainReader {
            reader,
            has_begun: false,
        };
        return Ok(RawConnection {
            io: Box::new(tokio::io::join(reader, writer)),
            authority,
            certificate_expiry: None,
        });
    };
    let name = ServerName::try_from(server.to_string())
        .map_err(|error| DialError::Temporary(handshake_failed(&error)))?;
    let connector = TlsConnector::from(tls.config_for(server));
    let stream = connector
        .connect(name, stream)
        .await
        .map_err(|error| tls_failure(&authority, &error, tls))?;
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate_expiry = certificates.first().and_then(tls::expiry);
    Ok(RawConnection {
        io: Box::new(stream),
        authority,
        certificate_expiry,
    })
}

/// Formats a handshake failure the way grpc-go does.
fn handshake_failed(why: &dyn std::fmt::Display) -> String {
    format!("connection error: desc = \"transport: authentication handshake failed: {why}\"")
}

/// The error message for a certificate that was rejected, whether by the server or by us.
pub(crate) fn refusal(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the server requires a client certificate: give it by --cert, and its key by --key".to_owned()
        }
        error => handshake_failed(&go_error_text(error)),
    }
}

/// Explains a failed TLS connection. Certificate errors are permanent, since a retry would use the same certificates.
fn tls_failure(authority: &str, error: &io::Error, tls: &ClientSide) -> DialError {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let text = match inner {
        Some(rustls::Error::InvalidMessage(_)) => "the server does not use TLS; use http://".to_owned(),
        Some(error @ (rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))) => {
            refusal(error)
        }
        Some(error) => return DialError::Temporary(handshake_failed(&go_error_text(error))),
        // The server closed the connection without an alert reaching us. It may want a client certificate, or this may
        // be a peer URL, which doesn't speak HTTP/2.
        None if !tls.config().client_auth_cert_resolver.has_certs() => {
            let text = format!(
                "{error}; if the server requires a client certificate, give it by --cert and --key; {PEER_PORT}"
            );
            return DialError::Temporary(handshake_failed(&text));
        }
        None => return DialError::Temporary(handshake_failed(&format!("{error}; {PEER_PORT}"))),
    };
    DialError::Permanent(format!("{authority}: {text}"))
}

/// Wraps `io` so that the result of its first read is sent to `reporter`. With TLS 1.3, a client only learns from that
/// first read that the server has refused its certificate.
pub(crate) fn report_first_read(io: Box<dyn Io>, reporter: oneshot::Sender<io::Result<()>>) -> Box<dyn Io> {
    Box::new(FirstRead {
        io,
        reporter: Some(reporter),
    })
}

struct FirstRead {
    io: Box<dyn Io>,
    /// Receives the result of the first read, and is `None` afterwards.
    reporter: Option<oneshot::Sender<io::Result<()>>>,
}

impl FirstRead {
    /// Treats a failed write as successful until the first read has completed. A server that rejects our certificate
    /// sends a TLS alert and closes the connection. If we gave up on the resulting write error, we would never read the
    /// alert, which explains the problem.
    fn written<T>(&self, result: Poll<io::Result<T>>, done: T) -> Poll<io::Result<T>> {
        match result {
            Poll::Ready(Err(_)) if self.reporter.is_some() => Poll::Ready(Ok(done)),
            result => result,
        }
    }
}

impl AsyncWrite for FirstRead {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, buf);
        self.written(result, buf.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.written(result, bufs.iter().map(|buf| buf.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_flush(cx);
        self.written(result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl AsyncRead for FirstRead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        let read = ready!(Pin::new(&mut self.io).poll_read(cx, buf));
        let Some(reporter) = self.reporter.take() else {
            return Poll::Ready(read);
        };
        let ended = || io::Error::from(io::ErrorKind::ConnectionAborted);
        let result = read.and_then(|()| match &buf.filled()[start..] {
            [] => Err(ended()),
            // An HTTP/2 GOAWAY frame in place of the server's settings. A member that waits for its cluster sends one,
            // with the reason as the debug data (RFC 9113, section 6.8).
            [_, _, _, 7, rest @ ..] if rest.len() > 13 => {
                let reason = String::from_utf8_lossy(&rest[13..]).replace(char::is_control, " ");
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
            }
            _ => Ok(()),
        });
        let is_ok = result.is_ok();
        // The detailed error goes to `reporter`, and our caller gets a generic error. That is enough, because no call
        // has been opened on this connection yet.
        let _ = reporter.send(result);
        Poll::Ready(if is_ok { Ok(()) } else { Err(ended()) })
    }
}

/// Reads from a plain-text connection, and returns a helpful error if the server appears to expect TLS.
struct PlainReader<R> {
    reader: R,
    /// Whether the server has sent anything.
    has_begun: bool,
}

impl<R: AsyncRead + Unpin> AsyncRead for PlainReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buf))?;
        // A server that expects TLS closes a plain-text connection, sometimes after sending a TLS alert, whose first
        // byte is 21. An HTTP/2 frame can't start with that byte, because the frame would then be longer than 1 MB.
        if !self.has_begun && matches!(buf.filled().get(start), None | Some(21)) {
            let text = "the server ended the connection before any response; if it expects TLS, use https://, and if \
                        this is the port for members (2380), use that for clients (2379)";
            // If the server sent a TLS alert, the failure is permanent. If it just closed the connection, the failure
            // may be temporary, because a TCP forwarder also does that while the server behind it is starting.
            let kind = match buf.filled().len() > start {
                true => io::ErrorKind::InvalidData,
                false => io::ErrorKind::ConnectionAborted,
            };
            return Poll::Ready(Err(io::Error::new(kind, text)));
        }
        self.has_begun = true;
        Poll::Ready(Ok(()))
    }
}

/// Drives a connection until it ends, or until the server does not respond to a ping.
async fn drive(
    mut connection: Connection<Box<dyn Io>, Bytes>,
    keepalive: Keepalive,
    speaks_first: bool,
    calls: Arc<()>,
) {
    let mut pings = connection.ping_pong().expect("nobody else has taken it");
    // As in grpc-go, a timeout of 0 selects the default of 20 seconds.
    let timeout = match keepalive.timeout.is_zero() {
        true => Duration::from_secs(20),
        false => keepalive.timeout,
    };
    let silent = async {
        if speaks_first {
            let limit = match keepalive.time.is_zero() {
                true => Duration::MAX,
                false => keepalive.time.max(PING_INTERVAL_MIN).saturating_add(timeout),
            };
            // If the connection is broken, it ends by itself, and with a better error.
            if tokio::time::timeout(limit, pings.ping(Ping::opaque()))
                .await
                .is_err()
            {
                return;
            }
        }
        if keepalive.time.is_zero() {
            std::future::pending::<()>().await;
        }
        loop {
            tokio::time::sleep(keepalive.time.max(PING_INTERVAL_MIN)).await;
            // As in grpc-go, a ping that is due waits for the next call.
            while !keepalive.without_calls && Arc::strong_count(&calls) == 1 {
                tokio::time::sleep(LOOK_FOR_CALLS_EVERY).await;
            }
            let ping = pings.ping(Ping::opaque());
            match tokio::time::timeout(timeout, ping).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    };
    tokio::select! {
        _ = connection => {}
        () = silent => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_last_words_of_a_server_are_read_although_a_write_fails_first() {
        let (client, mut server) = tokio::io::duplex(64);
        let (reporter, _) = oneshot::channel();
        server.write_all(b"!").await.unwrap();
        drop(server);
        let mut io = report_first_read(Box::new(client), reporter);
        io.write_all(b"request").await.unwrap();
        assert_eq!(io.read_u8().await.unwrap(), b'!');
        assert!(io.write_all(b"request").await.is_err());
    }

    #[tokio::test]
    async fn a_password_in_an_endpoint_is_refused_without_being_shown() {
        let Err(DialError::Permanent(text)) = open_one("http://root:secret@127.0.0.1:1", None).await else {
            panic!("the endpoint is not refused");
        };
        assert!(text.contains("--user") && !text.contains("secret"), "{text}");
    }
}
