//! Checks which of the advertised peer URLs really lead to this process.
//!
//! A joining server replaces an old member that has the same peer URL. Without this check, a server whose settings were
//! copied from another machine could remove that machine's member while the machine is merely rebooting.

use std::cell::LazyCell;
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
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
/// Debian resolves a machine's own name to a loopback address, also on a clone of that machine. Unless `leader_urls` lead
/// to this machine too, such an address only counts if another machine connects as well, as a leader does to every member.
pub fn verify(urls: &[Url], listeners: &[Listener], leader_urls: &[String]) -> Vec<String> {
    let leader_urls = api::url::parse_all(leader_urls.iter().map(String::as_str)).unwrap_or_default();
    let is_local = |url: &Url| addresses(url).any(|address| address.ip().is_loopback());
    let trusts_loopback = LazyCell::new(|| leader_urls.iter().any(is_local));
    let peers: Vec<&Listener> = listeners
        .iter()
        .filter(|listener| listener.kind == ListenerKind::Peer)
        .collect();
    let sockets = Vec::from_iter(peers.iter().filter_map(|listener| match &listener.socket {
        ListenerSocket::Tcp(socket) => Some(socket),
        _ => None,
    }));
    let is_own = |url: &&Url| match url.scheme() {
        Scheme::Http | Scheme::Https => addresses(url)
            .any(|address| arrives(address, &sockets, address.ip().is_loopback() && !*trusts_loopback)),
        _ => peers.iter().any(|listener| listener.address == url.address()),
    };
    urls.iter().filter(is_own).map(Url::to_string).collect()
}

fn addresses(url: &Url) -> impl Iterator<Item = SocketAddr> {
    url.address().to_socket_addrs().into_iter().flatten()
}

/// Whether random bytes that are sent to `address` arrive at a listener. Unlike a comparison of addresses, this works
/// through the port mapping of a container. With `needs_witness`, a connection from another machine has to arrive as well.
fn arrives(address: SocketAddr, listeners: &[&TcpListener], mut needs_witness: bool) -> bool {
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
    while (!has_arrived || needs_witness) && Instant::now() < deadline {
        std::thread::sleep(POLL_PAUSE);
        for socket in listeners {
            let accepted = socket
                .incoming()
                .map_while(Result::ok)
                .take(SILENT_MAX - silent.len());
            silent.extend(accepted.filter(|stream| stream.set_nonblocking(true).is_ok()));
        }
        silent.retain(|stream| {
            let mut first = [0; 8];
            let read = stream.peek(&mut first);
            has_arrived |= first == nonce;
            needs_witness &= !stream
                .peer_addr()
                .is_ok_and(|from| !from.ip().to_canonical().is_loopback());
            read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        });
    }
    has_arrived && !needs_witness
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_from_this_machine_is_no_witness() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let address = socket.local_addr().unwrap();
        assert!(arrives(address, &[&socket], false));
        let _own = TcpStream::connect(address).unwrap();
        assert!(!arrives(address, &[&socket], true));
    }
}
