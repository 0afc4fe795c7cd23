//! Checks which of the advertised peer URLs really lead to this process.
//!
//! A joining server replaces an old member that has the same peer URL. Without this check, a server whose settings were
//! copied from another machine could remove that machine's member while the machine is merely rebooting.

use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use api::url::{Scheme, Url};
use listener::{Listener, ListenerKind, ListenerSocket};

/// The timeout for connecting to a URL. The same timeout applies again while we wait for the test bytes to arrive at
/// our own listener.
const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// The maximum number of accepted connections that we keep open while waiting for their first bytes.
const SILENT_MAX: usize = 64;

/// Returns the URLs that lead to a peer listener of this process. As a side effect, this closes any connections waiting
/// in the listeners' backlog. Other members opened those connections to reach the previous owner of the URL.
///
/// A loopback address leads to every machine's own listener, so it proves nothing unless `trusts_loopback` is set.
pub fn verify(urls: &[Url], listeners: &[Listener], trusts_loopback: bool) -> Vec<String> {
    let peers: Vec<&Listener> = listeners
        .iter()
        .filter(|listener| listener.kind == ListenerKind::Peer)
        .collect();
    let is_own = |url: &&Url| match url.scheme() {
        Scheme::Http | Scheme::Https => {
            let mut addresses = url.address().to_socket_addrs().into_iter().flatten();
            addresses
                .any(|address| (trusts_loopback || !address.ip().is_loopback()) && arrives(address, &peers))
        }
        _ => peers.iter().any(|listener| listener.address == url.address()),
    };
    urls.iter().filter(is_own).map(Url::to_string).collect()
}

/// Whether random bytes that are sent to `address` arrive at a listener. Unlike a comparison of addresses, this works
/// through the port mapping of a container.
fn arrives(address: SocketAddr, listeners: &[&Listener]) -> bool {
    let nonce = RandomState::new().hash_one(address).to_be_bytes();
    let Ok(mut sender) = TcpStream::connect_timeout(&address, WAIT_MAX) else {
        return false;
    };
    if sender.write_all(&nonce).is_err() {
        return false;
    }
    let deadline = Instant::now() + WAIT_MAX;
    let mut silent: Vec<TcpStream> = Vec::new();
    let mut has_arrived = false;
    while !has_arrived && Instant::now() < deadline {
        std::thread::sleep(POLL_PAUSE);
        for listener in listeners {
            if let ListenerSocket::Tcp(socket) = &listener.socket {
                let accepted = socket
                    .incoming()
                    .map_while(Result::ok)
                    .take(SILENT_MAX - silent.len());
                silent.extend(accepted.filter(|stream| stream.set_nonblocking(true).is_ok()));
            }
        }
        silent.retain(|stream| {
            let mut first = [0; 8];
            let read = stream.peek(&mut first);
            has_arrived |= first == nonce;
            read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        });
    }
    has_arrived
}
