//! Opens the listening sockets for clients, peers and metrics.
//!
//! The sockets are bound before the member is opened, so that a port in use fails the start early. Client connections
//! are accepted only later, once the member can serve them.

use std::fs;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use config::{Config, Scheme, Url};
use listener::{
    ConnectionLimit, ConnectionLimits, Listener, ListenerKind, ListenerSocket, ListenerTls, listen_tcp,
};

use super::tls_configs::TlsConfigs;
use crate::startup::process_lookup;

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("listen {kind} {address}: {reason}")]
pub struct ListenError {
    kind: &'static str,
    address: String,
    reason: String,
}

impl ListenError {
    fn new(kind: &'static str, address: &str, error: &io::Error) -> ListenError {
        ListenError {
            kind,
            address: address.to_string(),
            reason: format!("bind: {}", gocompat::of_system(error)),
        }
    }

    /// Builds the error for a TCP port. If the port is in use, the message also tells the operator what to do about it.
    fn on_port(url: &Url, kind: ListenerKind, error: &io::Error) -> ListenError {
        let mut found = ListenError::new("tcp", url.address(), error);
        if error.kind() == io::ErrorKind::AddrInUse {
            let user = url.port().parse().ok().and_then(process_lookup::listener_on);
            let user = user.map_or_else(|| "by another process".to_owned(), |user| format!("by {user}"));
            let flag = match kind {
                ListenerKind::Client { .. } => "--listen-client-urls",
                ListenerKind::ClientHttp => "--listen-client-http-urls",
                ListenerKind::Metrics => "--listen-metrics-urls",
                ListenerKind::Peer => "--listen-peer-urls",
            };
            found.reason += &format!(" {user}: stop it, or choose another port by {flag}");
        }
        found
    }
}

/// Opens every configured listener. Peer, client and metrics listeners have separate connection limits.
pub fn open_all(
    config: &Config,
    tls_configs: &TlsConfigs,
    limits: &ConnectionLimits,
) -> Result<Vec<Listener>, ListenError> {
    let http = config.listen_client_http_urls.is_empty();
    let mut listeners = Vec::new();
    for url in &config.listen_peer_urls {
        // etcd never uses TLS on a Unix socket for peers, even if its scheme is `unixs`.
        let tls = (url.scheme() == Scheme::Https)
            .then(|| tls_configs.for_peers())
            .flatten();
        listeners.push(open(url, ListenerKind::Peer, tls, &limits.members, config)?);
    }
    for (urls, kind) in [
        (&config.listen_client_urls, ListenerKind::Client { http }),
        (&config.listen_client_http_urls, ListenerKind::ClientHttp),
    ] {
        for (at, url) in urls.iter().enumerate() {
            let same = |other: &&Url| other.address() == url.address();
            // URLs that differ only in their scheme share a listener: embed/etcd.go configureClientListeners.
            if urls[..at].iter().any(|other| same(&other)) {
                continue;
            }
            let secure = urls.iter().filter(same).any(|url| url.scheme().is_tls());
            let plain_too = urls.iter().filter(same).any(|url| !url.scheme().is_tls());
            let tls = secure.then(|| tls_configs.for_clients(plain_too)).flatten();
            listeners.push(open(url, kind, tls, &limits.clients, config)?);
        }
    }
    for url in &config.listen_metrics_urls {
        let tls = (url.scheme() == Scheme::Https)
            .then(|| tls_configs.for_metrics())
            .flatten();
        listeners.push(open(url, ListenerKind::Metrics, tls, &limits.metrics, config)?);
    }
    Ok(listeners)
}

fn open(
    url: &Url,
    kind: ListenerKind,
    tls: Option<ListenerTls>,
    limit: &ConnectionLimit,
    config: &Config,
) -> Result<Listener, ListenError> {
    let given = url.address();
    let (address, socket) = match url.scheme() {
        Scheme::Unix | Scheme::Unixs => {
            let listener = open_unix(given).map_err(|error| ListenError::new("unix", given, &error))?;
            (given.to_string(), ListenerSocket::Unix(listener))
        }
        Scheme::Http | Scheme::Https => {
            // A container's hosts file may have no entry for `localhost`.
            let numeric = given.replace("localhost", "127.0.0.1");
            let listener = listen_tcp(&numeric, config.socket_reuse_port)
                .map_err(|error| ListenError::on_port(url, kind, &error))?;
            let bound = listener.local_addr();
            let address = bound.map_or_else(|_| given.to_string(), |bound| bound.to_string());
            (address, ListenerSocket::Tcp(listener))
        }
    };
    Ok(Listener {
        kind,
        address,
        tls: tls.map(Arc::new),
        limit: limit.clone(),
        socket,
    })
}

fn open_unix(path: &str) -> io::Result<UnixListener> {
    // Remove any socket file left by an earlier process (etcd: client/pkg/transport/unix_listener.go).
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
