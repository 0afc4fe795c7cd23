//! Opens listening sockets and runs the accept loop, which enforces the connection limits and backs off after errors.
//! Accepted connections are handed to the caller unread, so that they can be served on another thread.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use logging::Log;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

use crate::descriptors::{ConnectionLimit, Permit};
use crate::listener_tls::ListenerTls;
use crate::socket::Plain;

/// Pause after a failure to accept, for example because the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The pause doubles with each further failure, up to this.
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Idle time after which the kernel probes whether the client's machine still exists.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// The length of the accept queue. The kernel may allow less.
const BACKLOG: i32 = 4096;

/// Opens a non-blocking TCP listener on `address`, given as `host:port`. As with Go's `net.Listen`, IPv4 is preferred
/// when resolving a host name, and an empty host, `0.0.0.0` or `[::]` accepts both IPv4 and IPv6.
///
/// # Errors
/// The host is unknown, or the port cannot be opened.
pub fn listen_tcp(address: &str, reuse_port: bool) -> io::Result<TcpListener> {
    let found = match address.starts_with(':') {
        true => format!("0.0.0.0{address}").to_socket_addrs()?,
        false => address.to_socket_addrs()?,
    };
    let address = found
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or(io::ErrorKind::AddrNotAvailable)?;
    if address.ip().is_unspecified() {
        match bind((Ipv6Addr::UNSPECIFIED, address.port()).into(), reuse_port) {
            // Listening on IPv6 fails on a machine without IPv6 support, so fall back to IPv4.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    bind(address, reuse_port)
}

fn bind(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Go sets `SO_REUSEADDR` on every listener, so we always set it too, whatever `--socket-reuse-address` says.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// The traffic that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// A client listener that serves gRPC.
    Client {
        /// Whether the JSON gateway and the other HTTP endpoints are served as well.
        http: bool,
    },
    /// HTTP for clients, without gRPC.
    ClientHttp,
    /// Metrics and health checks.
    Metrics,
    /// Connections of other members.
    Peer,
}

/// A bound listener that does not accept yet.
pub struct Listener {
    /// The traffic that it serves.
    pub kind: ListenerKind,
    /// The bound address, as the server log shows it.
    pub address: String,
    /// The TLS settings, or `None` if all of the listener's URLs are plain text.
    pub tls: Option<Arc<ListenerTls>>,
    /// Limits the open connections.
    pub limit: ConnectionLimit,
    /// The socket, in non-blocking mode.
    pub socket: ListenerSocket,
}

/// A socket that accepts connections.
#[derive(Debug)]
pub enum ListenerSocket {
    /// A TCP port.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
}

/// A listener that is registered with a tokio runtime.
pub struct Acceptor {
    /// The traffic that it serves.
    pub kind: ListenerKind,
    /// The TLS settings, or `None` if all of the listener's URLs are plain text.
    pub tls: Option<Arc<ListenerTls>>,
    limit: ConnectionLimit,
    socket: AsyncListenerSocket,
}

enum AsyncListenerSocket {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl Acceptor {
    /// Registers the listener with the current tokio runtime, which must be the one that will accept its connections.
    pub fn new(listener: Listener) -> io::Result<Acceptor> {
        Ok(Acceptor {
            kind: listener.kind,
            tls: listener.tls,
            limit: listener.limit,
            socket: match listener.socket {
                ListenerSocket::Tcp(listener) => {
                    AsyncListenerSocket::Tcp(tokio::net::TcpListener::from_std(listener)?)
                }
                ListenerSocket::Unix(listener) => {
                    AsyncListenerSocket::Unix(tokio::net::UnixListener::from_std(listener)?)
                }
            },
        })
    }

    /// Accepts a connection, without registering it with a tokio runtime yet.
    ///
    /// If the connection limit has been reached, this waits for another connection to close, and the kernel queues
    /// further clients in the meantime. We take the limit's permit only after accepting, so that an idle listener
    /// doesn't hold a permit.
    async fn accept(&self) -> io::Result<Admission> {
        let (stream, address) = match &self.socket {
            AsyncListenerSocket::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                (Stream::Tcp(stream.into_std()?), Some(address.ip().to_canonical()))
            }
            AsyncListenerSocket::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                (Stream::Unix(stream.into_std()?), None)
            }
        };
        Ok(match self.limit.acquire(address).await {
            Ok(permit) => Admission::Accepted(Incoming { stream, permit }),
            Err(address) => Admission::Refused(address),
        })
    }
}

enum Admission {
    Accepted(Incoming),
    /// The client at this address has too many connections.
    Refused(IpAddr),
}

/// Accepts connections until the runtime ends, and passes each to `take`.
pub async fn accept_all(log: &Log, listener: Listener, mut take: impl FnMut(Incoming, &Acceptor)) {
    let acceptor = match Acceptor::new(listener) {
        Ok(acceptor) => acceptor,
        Err(error) => {
            log.error("listener failed").error(error).emit();
            return;
        }
    };
    // The number of times in a row that accepting has failed.
    let mut failures: u64 = 0;
    let mut refused: u64 = 0;
    let mut pause = ACCEPT_PAUSE;
    loop {
        match acceptor.accept().await {
            Ok(Admission::Accepted(incoming)) => {
                take(incoming, &acceptor);
                (failures, pause) = (0, ACCEPT_PAUSE);
            }
            Ok(Admission::Refused(address)) => {
                refused += 1;
                if refused.is_power_of_two() {
                    let line = log.warn("refused a connection: its address has too many already");
                    line.show("address", address).num("refused", refused).emit();
                }
            }
            Err(error) => {
                failures += 1;
                // Log at 1, 2, 4, 8 ... failures, so that a lasting failure does not flood the server log.
                if failures.is_power_of_two() {
                    let line = log.warn("failed to accept a connection");
                    line.num("failures", failures).error(error).emit();
                }
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(ACCEPT_PAUSE_MAX);
            }
        }
    }
}

/// An accepted connection that is being handed over to the thread that will serve it.
pub struct Incoming {
    stream: Stream,
    permit: Permit,
}

enum Stream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Incoming {
    /// Registers the socket with the current runtime.
    pub fn register(self) -> io::Result<Plain> {
        match self.stream {
            Stream::Tcp(stream) => {
                stream.set_nodelay(true)?;
                let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
                SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
                Ok(Plain::tcp(TcpStream::from_std(stream)?, self.permit))
            }
            Stream::Unix(stream) => {
                let stream = tokio::net::UnixStream::from_std(stream)?;
                Ok(Plain::unix(stream, self.permit))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn an_unspecified_address_accepts_both_families() {
        let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
        for address in ["0.0.0.0:0", ":0"] {
            let listener = listen_tcp(address, false).unwrap();
            let port = listener.local_addr().unwrap().port();
            TcpStream::connect(("127.0.0.1", port)).unwrap();
            assert_eq!(TcpStream::connect(("::1", port)).is_ok(), has_ipv6, "{address}");
        }
    }
}
