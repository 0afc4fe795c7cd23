//! Opens TCP, Unix socket and TLS connections to other members. Error messages match Go's.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::url::{Scheme, Url};
use gocompat::of_system;
use socket2::{SockRef, TcpKeepalive};
use tls::ClientSide;
use tls::rustls::{self, pki_types::ServerName};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::io::Connection;
use crate::resolver::Resolver;

/// The timeout of a TLS handshake: client/pkg/transport/transport.go.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle time after which the kernel checks whether the other machine still responds.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// A TCP segment size that practically every path can carry (RFC 4821, section 7.2).
const SMALL_SEGMENT_BYTES: u32 = 1024;

/// Why no connection was opened.
#[derive(Debug, Default)]
pub(crate) struct DialError {
    /// The reason, in Go's words.
    reason: String,
    /// Whether the machine has answered that nothing listens on the port.
    pub(crate) is_refused: bool,
}

impl DialError {
    fn of(what: &str, error: &io::Error) -> DialError {
        DialError {
            reason: format!("dial {what}: connect: {}", of_system(error)),
            is_refused: error.kind() == io::ErrorKind::ConnectionRefused,
        }
    }
}

impl From<String> for DialError {
    fn from(reason: String) -> DialError {
        let is_refused = false;
        DialError { reason, is_refused }
    }
}

impl From<DialError> for String {
    fn from(error: DialError) -> String {
        error.reason
    }
}

/// Opens connections to other members.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// The TLS settings. With `None`, the system's root CAs are trusted.
    pub tls: Option<Arc<ClientSide>>,
    /// The timeout of a connection attempt: one second more than the election timeout.
    pub timeout: Duration,
    /// The local address to connect from, if it matters.
    pub local_address: Option<IpAddr>,
    /// The largest TCP segment in either direction, unless the kernel decides.
    segment_bytes_max: Option<u32>,
    resolver: Resolver,
}

impl Dialer {
    /// Makes a dialer.
    pub fn new(tls: Option<Arc<ClientSide>>, timeout: Duration, local_address: Option<IpAddr>) -> Dialer {
        Dialer {
            tls,
            timeout,
            local_address,
            segment_bytes_max: None,
            resolver: Resolver::default(),
        }
    }

    /// Returns the dialer for the next attempt at a transfer, which uses small TCP segments if the last one `got_stuck`.
    ///
    /// With a wrong MTU, the network drops large packets and delivers small ones, so the same transfer would get stuck
    /// every time. Smaller segments are the usual way out of such a black hole (RFC 2923, section 2.1).
    pub(crate) fn for_attempt(&self, got_stuck: bool) -> Dialer {
        Dialer {
            segment_bytes_max: got_stuck.then_some(SMALL_SEGMENT_BYTES),
            ..self.clone()
        }
    }

    /// Opens a connection to `url`, with TLS if its scheme asks for that.
    pub(crate) async fn dial(&self, url: &Url) -> Result<Box<dyn Connection>, DialError> {
        match url.scheme() {
            Scheme::Http => Ok(Box::new(self.tcp(url).await?)),
            Scheme::Unix => Ok(Box::new(self.unix(url).await?)),
            Scheme::Https => {
                let stream = self.tcp(url).await?;
                Ok(self.handshake(url.host(), stream).await?)
            }
            Scheme::Unixs => {
                let stream = self.unix(url).await?;
                Ok(self.handshake(url.address(), stream).await?)
            }
        }
    }

    async fn tcp(&self, url: &Url) -> Result<TcpStream, DialError> {
        let timed = tokio::time::timeout(self.timeout, self.connect(url)).await;
        let stream = timed.map_err(|_| format!("dial tcp {}: i/o timeout", url.address()))??;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        // Ignore errors, because the connection also works without these socket options.
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        Ok(stream)
    }

    async fn connect(&self, url: &Url) -> Result<TcpStream, DialError> {
        let port: u16 = match url.port().parse() {
            Ok(port) => port,
            Err(_) => return Err(format!("dial tcp: address {}: invalid port", url.port()).into()),
        };
        let mut attempts = Vec::new();
        for address in self.resolver.resolve(url.host()).await?.iter() {
            let address = SocketAddr::new(*address, port);
            attempts.push(async move {
                let connected = self.connect_to(address).await;
                connected.map_err(|error| DialError::of(&format!("tcp {address}"), &error))
            });
        }
        let connected = ::client::first_success(attempts).await;
        connected.map_err(Option::unwrap_or_default)
    }

    async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(local) = self
            .local_address
            .filter(|local| local.is_ipv4() == address.is_ipv4())
        {
            socket.bind(SocketAddr::new(local, 0))?;
        }
        if let Some(bytes) = self.segment_bytes_max {
            SockRef::from(&socket).set_tcp_mss(bytes)?;
        }
        socket.connect(address).await
    }

    async fn unix(&self, url: &Url) -> Result<UnixStream, DialError> {
        let path = url.address();
        let timed = tokio::time::timeout(self.timeout, UnixStream::connect(path)).await;
        let connected = timed.map_err(|_| format!("dial unix {path}: i/o timeout"))?;
        connected.map_err(|error| DialError::of(&format!("unix {path}"), &error))
    }

    async fn handshake<S: Connection + 'static>(
        &self,
        host: &str,
        stream: S,
    ) -> Result<Box<dyn Connection>, String> {
        let side = match &self.tls {
            Some(side) => side.clone(),
            None => default_tls()?,
        };
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| format!("tls: {host:?} is not a valid server name"))?;
        let handshake = TlsConnector::from(side.config_for(host)).connect(name, stream);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => Ok(Box::new(::client::Revocable::new(stream, &side, |stream| {
                stream.get_ref().1.peer_certificates()
            }))),
            Ok(Err(error)) => Err(io_error_text(&error)),
            Err(_) => Err("net/http: TLS handshake timeout".to_owned()),
        }
    }
}

/// The TLS settings to use when none are configured. The system's root CAs are loaded once, on first use.
fn default_tls() -> Result<Arc<ClientSide>, String> {
    static SIDE: OnceLock<Result<Arc<ClientSide>, String>> = OnceLock::new();
    let make = || ClientSide::new(&tls::Info::default(), &[]).map_err(|error| error.to_string());
    SIDE.get_or_init(|| make().map(Arc::new)).clone()
}

/// Formats a TLS or operating system error as Go would.
pub(crate) fn io_error_text(error: &io::Error) -> String {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    inner.map_or_else(|| of_system(error), tls::go_error_text)
}
