//! Opens a connection to an endpoint: `host:port`, `http(s)://host:port` or `unix(s)://path`.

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

/// How many bytes of a response the server may send before they are read. This limits the speed of a download, to 160 MB/s
/// at a round trip of 100 ms. It is the largest window that grpc-go chooses.
pub const WINDOW_BYTES: u32 = 16 << 20;
/// The window for connections with thousands of calls, each of which may have a slow reader.
pub const SMALL_WINDOW_BYTES: u32 = 1 << 20;
/// The window for all responses together. A slow reader of one response must not stop the others.
pub const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// google.golang.org/grpc/internal/internal.go, KeepaliveMinPingTime.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

const PEER_PORT: &str = "if this is the port for members (2380), use that for clients (2379)";

/// Why a connection attempt failed.
pub enum DialError {
    /// Another attempt would fail, too.
    Permanent(String),
    /// Another attempt may succeed.
    Temporary(String),
}

/// A connection, after the TLS handshake if there is one.
pub struct RawConnection {
    /// The socket.
    pub io: Box<dyn Io>,
    /// The host for the headers of requests.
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
/// The reason why there is no connection.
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

/// Opens an HTTP/2 connection to one endpoint. Returns the host for the headers of requests, too. Each open call must
/// hold a clone of `calls`.
pub async fn connect(
    endpoint: &str,
    tls: Option<&ClientSide>,
    keepalive: Keepalive,
    window_bytes: u32,
    calls: Arc<()>,
) -> Result<(SendRequest<Bytes>, String), DialError> {
    let opened = open_one(endpoint, tls).await?;
    let (first_read, answered) = oneshot::channel();
    let io = report_first_read(opened.io, first_read);
    let failed = |error: &io::Error| match tls {
        Some(tls) => tls_failure(&opened.authority, error, tls),
        // `PlainReader` has found a server that never speaks HTTP/2 without TLS.
        None if error.kind() == io::ErrorKind::InvalidData => {
            DialError::Permanent(format!("{}: {error}", opened.authority))
        }
        None => DialError::Temporary(error.to_string()),
    };
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // A response that arrives after its call was canceled counts as such an error. Many would end all other calls.
        .max_local_error_reset_streams(None)
        .handshake(io)
        .await
        .map_err(|error| failed(&io::Error::other(error)))?;
    tokio::spawn(drive(connection, keepalive, calls));
    // The kernel accepts connections for a server that hangs. And with TLS 1.3, the server checks the client's certificate
    // after the handshake has succeeded here.
    let ended = || Err(io::ErrorKind::ConnectionAborted.into());
    answered
        .await
        .unwrap_or_else(|_| ended())
        .map_err(|error| failed(&error))?;
    Ok((sender, opened.authority))
}

/// Sends small packets at once, and lets the kernel find out if the other machine has gone, as Go's sockets do.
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
        // The name of the file takes the place of the host: client/v3/internal/endpoint.
        let file = rest.rsplit('/').next().unwrap_or_default();
        let name = file.split(':').next().unwrap_or_default();
        // As etcd's client, but most paths cannot be the host of a request.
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
    let connector = TlsConnector::from(tls.config());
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

/// The text of grpc-go.
fn handshake_failed(why: &dyn std::fmt::Display) -> String {
    format!("connection error: desc = \"transport: authentication handshake failed: {why}\"")
}

/// The text for a certificate that either side has refused.
pub(crate) fn refusal(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the server requires a client certificate: give it by --cert, and its key by --key".to_owned()
        }
        error => handshake_failed(&go_error_text(error)),
    }
}

/// Why a server refused a TLS connection, or the client did. Another attempt has the same certificates, so it would fail
/// as well.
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
        // The server has closed the connection, and its alert may be lost. A peer URL does so too, since it has no HTTP/2.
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

/// Reports the result of the first read. With TLS 1.3, that is where a client learns that its certificate was refused.
pub(crate) fn report_first_read(io: Box<dyn Io>, reporter: oneshot::Sender<io::Result<()>>) -> Box<dyn Io> {
    Box::new(FirstRead {
        io,
        reporter: Some(reporter),
    })
}

struct FirstRead {
    io: Box<dyn Io>,
    /// `None` after the first read.
    reporter: Option<oneshot::Sender<io::Result<()>>>,
}

impl FirstRead {
    /// A server that refuses a certificate sends an alert and closes the connection. A write can notice that first, and
    /// would end the connection with the alert still unread. So until the first read, failed writes count as done.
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
        let result = read.and_then(|()| match buf.filled().len() > start {
            true => Ok(()),
            false => Err(ended()),
        });
        let is_ok = result.is_ok();
        // The connection has no calls yet that need the error.
        let _ = reporter.send(result);
        Poll::Ready(if is_ok { Ok(()) } else { Err(ended()) })
    }
}

/// Reads from a server without TLS. It reports if the server expects TLS.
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
        // A server that expects TLS closes the connection. Some send an alert first, whose first byte is 21. No HTTP/2
        // frame begins with it: the frame would be longer than 1 MB.
        if !self.has_begun && matches!(buf.filled().get(start), None | Some(21)) {
            let text = "the server ended the connection before any response; if it expects TLS, use https://, and if \
                        this is the port for members (2380), use that for clients (2379)";
            // A TCP forwarder also closes connections while its server starts.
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
async fn drive(mut connection: Connection<Box<dyn Io>, Bytes>, keepalive: Keepalive, calls: Arc<()>) {
    let pings = connection.ping_pong().filter(|_| !keepalive.time.is_zero());
    let Some(mut pings) = pings else {
        let _ = connection.await;
        return;
    };
    // As in grpc-go, 0 stands for the default.
    let timeout = match keepalive.timeout.is_zero() {
        true => Duration::from_secs(20),
        false => keepalive.timeout,
    };
    let silent = async {
        loop {
            tokio::time::sleep(keepalive.time.max(PING_INTERVAL_MIN)).await;
            if !keepalive.without_calls && Arc::strong_count(&calls) == 1 {
                continue;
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
        let ((client, mut server), (reporter, _)) = (tokio::io::duplex(64), oneshot::channel());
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
