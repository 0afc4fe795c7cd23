//! Opens sockets and negotiates TLS. We do this in place of `tokio-postgres`, so that certificates are handled as
//! everywhere else in Mainstay.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use journal_protocol::Error;
use sha2::{Digest, Sha256, Sha384, Sha512};
use tls::rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use crate::certificate;
use crate::errors::{misconfigured, tls_failed, unavailable};
use crate::meter::Meter;
use crate::settings::{Host, Settings};

/// Asks the server whether it speaks TLS.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection that is ready for PostgreSQL's startup message.
pub(crate) struct Socket {
    stream: Box<dyn Stream>,
    pub(crate) meter: Meter,
    pub(crate) is_encrypted: bool,
    certificate_hash: Option<Vec<u8>>,
}

/// Why there is no session.
pub(crate) enum Failure {
    /// The server might accept us with the opposite choice about TLS.
    Rejected(Error),
    Other(Error),
}

impl Failure {
    pub(crate) fn into_error(self) -> Error {
        let (Failure::Rejected(error) | Failure::Other(error)) = self;
        error
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Other(error)
    }
}

impl Socket {
    fn plain(stream: impl Stream + 'static) -> Socket {
        Socket {
            stream: Box::new(stream),
            meter: Meter::default(),
            is_encrypted: false,
            certificate_hash: None,
        }
    }

    /// Connects to `address`, or without one, to the host's Unix socket, which never has TLS.
    pub(crate) async fn open(
        settings: &Settings,
        host: &Host,
        address: Option<SocketAddr>,
        uses_tls: bool,
    ) -> Result<Socket, Failure> {
        let failed = |error: io::Error| unavailable(format!("{host}: {error}"));
        let Some(address) = address else {
            let path = host.socket_path().unwrap_or_default();
            return Ok(Socket::plain(UnixStream::connect(path).await.map_err(failed)?));
        };
        let mut stream = TcpStream::connect(address).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        // Otherwise the kernel would keep sending an append for minutes after we have given up on it, or have exited.
        stream.set_zero_linger().map_err(failed)?;
        if !uses_tls {
            return Ok(Socket::plain(stream));
        }
        stream.write_all(&SSL_REQUEST).await.map_err(failed)?;
        // The server answers with one byte: `S` for TLS, `N` for no TLS, or `E` as the start of an error message.
        match stream.read_u8().await.map_err(failed)? {
            b'S' => {}
            b'N' if settings.prefers_tls() => return Ok(Socket::plain(stream)),
            b'N' => {
                let text = format!(
                    "PostgreSQL at {host} has no TLS, but sslmode or PGSSLMODE requires it. Set ssl=on"
                );
                return Err(Failure::Rejected(misconfigured(text)));
            }
            b'E' => return Err(unavailable(format!("{host} can't accept more connections")).into()),
            _ => {
                return Err(misconfigured(format!(
                    "{host} isn't a PostgreSQL server. Check the port in --journal"
                ))
                .into());
            }
        }
        // The files are read for each connection, so that renewed certificates take effect.
        let side = tls::ClientSide::new(&settings.tls, &[]).map_err(|error| tls_failed(host, &error))?;
        let name = ServerName::try_from(host.name.clone()).unwrap_or(address.ip().into());
        let connector = tokio_rustls::TlsConnector::from(side.config());
        let stream = match connector.connect(name, stream).await {
            Ok(stream) => stream,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                // libpq would go on without TLS, but the cause may be a cipher that only we lack.
                return Err(tls_failed(host, &error).into());
            }
            Err(error) => return Err(failed(error).into()),
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        certificate::check(settings, &host.name, chain).map_err(|error| tls_failed(host, &error))?;
        Ok(Socket {
            certificate_hash: chain
                .first()
                .and_then(|certificate| hash_for_binding(certificate)),
            is_encrypted: true,
            ..Socket::plain(stream)
        })
    }
}

/// The hash with which SCRAM proves that nobody is intercepting the connection (RFC 5929, `tls-server-end-point`). It
/// uses the hash function of the certificate's signature, and is undefined for signatures such as Ed25519.
fn hash_for_binding(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    // Each line has the identifiers for RSA and for ECDSA.
    match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => Some(Sha256::digest(certificate).to_vec()),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => Some(Sha384::digest(certificate).to_vec()),
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => Some(Sha512::digest(certificate).to_vec()),
        _ => None,
    }
}

/// Stands in for the handshake, which is already done, so that `tokio-postgres` asks us for the channel binding.
pub(crate) struct Negotiated;

impl TlsConnect<Socket> for Negotiated {
    type Stream = Socket;
    type Error = Infallible;
    type Future = Ready<Result<Socket, Infallible>>;

    fn connect(self, socket: Socket) -> Self::Future {
        ready(Ok(socket))
    }
}

impl TlsStream for Socket {
    fn channel_binding(&self) -> ChannelBinding {
        let hash = self.certificate_hash.clone();
        hash.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        Poll::Ready(self.meter.handle_read(&buffer.filled()[before..]))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.meter.handle_write();
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
