//! Performs the TLS handshake on an accepted connection (etcd: transport/listener_tls.go). Connections to a plain-text
//! listener pass through unchanged.
//!
//! Operators search their logs for etcd's handshake errors, so rejections are logged with the same messages. To get
//! those right, this module inspects the first bytes itself before handing the connection to rustls. After the
//! handshake, it can also check that the client's certificate matches the address it connected from.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gocompat::quote_all;
use logging::Log;
use tls::rustls::{self, server::Acceptor};
use tls::{Names, ServerSide, go_error_text};
use tokio::io::AsyncWriteExt;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::listener_tls::ListenerTls;
use crate::socket::{Plain, Socket};

/// How long a client may take to send the first bytes, which reveal its protocol. Matches grpc-go's connection timeout.
pub const DETECT_PROTOCOL_MAX: Duration = Duration::from_secs(120);
/// How long the handshake may take: transport/listener_tls.go tlsHandshakeTimeout.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The header of a TLS record: type, version, length.
const RECORD_HEADER_LEN: usize = 5;
/// The TLS alert "protocol version not supported".
const PROTOCOL_VERSION: [u8; 7] = [21, 3, 3, 0, 2, 2, 70];

/// Completes the handshake, if the listener requires one. Returns `None` if the connection was rejected; the reason
/// is logged.
pub async fn admit(log: &Log, mut plain: Plain, listener_tls: Option<&ListenerTls>) -> Option<Socket> {
    let Some(listener_tls) = listener_tls else {
        return Some(Socket::Plain(plain));
    };
    if listener_tls.plain_too {
        match tokio::time::timeout(DETECT_PROTOCOL_MAX, speaks_tls(&mut plain)).await {
            Ok(true) => {}
            Ok(false) => return Some(Socket::Plain(plain)),
            Err(_) => return None,
        }
    }
    let addresses = plain.addresses();
    let accepted = match tokio::time::timeout(HANDSHAKE_MAX, tls_handshake(plain, &listener_tls.side)).await {
        Ok(accepted) => accepted,
        Err(_) => Err(Rejection::new(net_error_text(addresses, "i/o timeout"))),
    };
    let checked = match accepted {
        Ok(stream) if listener_tls.check_san => check_san(stream, addresses).await,
        other => other,
    };
    match checked {
        Ok(stream) => Some(Socket::tls(stream, &listener_tls.side)),
        Err(rejection) => {
            rejection.write(log, listener_tls.rejected, addresses);
            None
        }
    }
}

/// Tells TLS from plain text on a listener that accepts both. HTTP methods start with a letter, and TLS records don't.
async fn speaks_tls(plain: &mut Plain) -> bool {
    match plain.peek(1).await {
        Ok([first, ..]) => !first.is_ascii_alphabetic(),
        _ => false,
    }
}

/// Why a connection was rejected.
struct Rejection {
    error: String,
    /// The client closed the connection. This is logged only at level debug.
    is_closed_by_client: bool,
    server_name: String,
    names: Option<Names>,
}

impl Rejection {
    fn new(error: impl Into<String>) -> Rejection {
        Rejection {
            error: error.into(),
            is_closed_by_client: false,
            server_name: String::new(),
            names: None,
        }
    }

    fn eof() -> Rejection {
        Rejection {
            is_closed_by_client: true,
            ..Rejection::new("EOF")
        }
    }

    /// Logs the rejection as etcd does (embed/config_logging.go, logTLSHandshakeFailureFunc).
    fn write(self, log: &Log, text: &str, addresses: Option<(SocketAddr, SocketAddr)>) {
        let mut line = match self.is_closed_by_client {
            true => log.debug(text),
            false => log.warn(text),
        };
        // Go prints "@" for the client of a unix socket.
        let remote = addresses.map_or("@".to_string(), |(_, remote)| remote.to_string());
        line = line
            .text("remote-addr", remote)
            .text("server-name", &self.server_name);
        if let Some(names) = &self.names {
            line = line
                .list("ip-addresses", names.ips.iter().map(ToString::to_string))
                .list("dns-names", &names.dns);
        }
        line.error(self.error).emit();
    }
}

/// Formats a socket read error the way Go does, prefixed with the local and remote addresses.
fn net_error_text(addresses: Option<(SocketAddr, SocketAddr)>, what: &str) -> String {
    match addresses {
        Some((local, remote)) => format!("read tcp {local}->{remote}: {what}"),
        None => format!("read unix: {what}"),
    }
}

fn rejection_of(error: &io::Error, addresses: Option<(SocketAddr, SocketAddr)>) -> Rejection {
    if let Some(error) = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        return Rejection::new(go_error_text(error));
    }
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Rejection::eof(),
        io::ErrorKind::ConnectionReset => {
            Rejection::new(net_error_text(addresses, "read: connection reset by peer"))
        }
        io::ErrorKind::BrokenPipe => Rejection::new(net_error_text(addresses, "write: broken pipe")),
        _ => Rejection::new(net_error_text(addresses, &error.to_string())),
    }
}

/// Rejects a connection whose first bytes cannot be TLS. The error messages match Go's (crypto/tls/conn.go
/// readRecordOrCCS).
async fn check_first_record(plain: &mut Plain) -> Result<(), Rejection> {
    const ALERT: u8 = 21;
    const HANDSHAKE: u8 = 22;
    const SSL2: u8 = 0x80;
    const VERSION_TOO_HIGH: u16 = 0x1000;
    let addresses = plain.addresses();
    let first = plain
        .peek(RECORD_HEADER_LEN)
        .await
        .map_err(|error| rejection_of(&error, addresses))?;
    let [kind, major, minor, _, _, ..] = *first else {
        return Err(match first.is_empty() {
            true => Rejection::eof(),
            false => Rejection::new("unexpected EOF"),
        });
    };
    if kind == SSL2 {
        // Ignore an error: it means that the client has closed the connection.
        let _ = plain.write_all(&PROTOCOL_VERSION).await;
        return Err(Rejection::new("tls: unsupported SSLv2 handshake received"));
    }
    let version = u16::from_be_bytes([major, minor]);
    if kind == HANDSHAKE {
        check_hello(plain).await?;
    }
    if !matches!(kind, ALERT | HANDSHAKE) || version >= VERSION_TOO_HIGH {
        return Err(Rejection::new(
            "tls: first record does not look like a TLS handshake",
        ));
    }
    Ok(())
}

/// Rejects clients that only support TLS 1.1 or older, with an alert that says so. rustls would give a confusing error
/// about missing TLS 1.2 extensions instead.
async fn check_hello(plain: &mut Plain) -> Result<(), Rejection> {
    /// The offset at which the version field of a `ClientHello` ends. The field takes 2 bytes, and follows the record
    /// header and 4 bytes of message type and length.
    const VERSION_END: usize = RECORD_HEADER_LEN + 4 + 2;
    const CLIENT_HELLO: u8 = 1;
    const TLS10: u16 = 0x0301;
    const TLS11: u16 = 0x0302;
    let addresses = plain.addresses();
    let first = plain
        .peek(VERSION_END)
        .await
        .map_err(|error| rejection_of(&error, addresses))?;
    let Some([CLIENT_HELLO, _, _, _, major, minor]) = first.get(RECORD_HEADER_LEN..VERSION_END) else {
        // The `ClientHello` is malformed. Let it through, so that rustls can report what is wrong with it.
        return Ok(());
    };
    let offered = match u16::from_be_bytes([*major, *minor]) {
        ..TLS10 => "[]",
        TLS10 => "[301]",
        TLS11 => "[302 301]",
        _ => return Ok(()),
    };
    // Ignore an error: it means that the client has closed the connection.
    let _ = plain.write_all(&PROTOCOL_VERSION).await;
    Err(Rejection::new(format!(
        "tls: client offered only unsupported versions: {offered}"
    )))
}

async fn tls_handshake(mut plain: Plain, side: &ServerSide) -> Result<TlsStream<Plain>, Rejection> {
    let addresses = plain.addresses();
    check_first_record(&mut plain).await?;
    let start = LazyConfigAcceptor::new(Acceptor::default(), plain)
        .await
        .map_err(|error| rejection_of(&error, addresses))?;
    let hello = start.client_hello();
    let server_name = hello.server_name().unwrap_or_default().to_string();
    let protocols: Vec<String> = hello
        .alpn()
        .into_iter()
        .flatten()
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .collect();
    let suites: Vec<u16> = hello
        .cipher_suites()
        .iter()
        .map(|suite| u16::from(*suite))
        .collect();
    start.into_stream(side.config()).await.map_err(|error| {
        let mut rejection = rejection_of(&error, addresses);
        let inner = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match inner {
            Some(rustls::Error::NoApplicationProtocol) => {
                rejection.error = format!("{} ({})", rejection.error, quote_all(&protocols));
            }
            Some(rustls::Error::PeerIncompatible(rustls::PeerIncompatible::NoCipherSuitesInCommon)) => {
                let suites: Vec<String> = suites.iter().map(|suite| format!("{suite:x}")).collect();
                let suites = suites.join(" ");
                rejection.error = format!("{}; client offered: [{suites}]", rejection.error);
            }
            _ => {}
        }
        Rejection {
            server_name,
            ..rejection
        }
    })
}

/// If the client's certificate lists IP addresses or host names, checks that one of them matches the address that the
/// client connected from (etcd: transport/listener_tls.go, checkCertSAN).
async fn check_san(
    stream: TlsStream<Plain>,
    addresses: Option<(SocketAddr, SocketAddr)>,
) -> Result<TlsStream<Plain>, Rejection> {
    let connection = stream.get_ref().1;
    let Some(leaf) = connection.peer_certificates().and_then(<[_]>::first) else {
        return Ok(stream);
    };
    let names = Names::of(leaf);
    let Some((_, remote)) = addresses else {
        return Ok(stream);
    };
    match names_match(&names, remote.ip()).await {
        Ok(()) => Ok(stream),
        Err(error) => Err(Rejection {
            server_name: connection.server_name().unwrap_or_default().to_string(),
            names: Some(names),
            ..Rejection::new(error)
        }),
    }
}

async fn names_match(names: &Names, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    if names.ips.is_empty() && names.dns.is_empty() {
        return Ok(());
    }
    if !names.ips.is_empty() {
        match names.check_ip(remote) {
            Err(error) if names.dns.is_empty() => return Err(error),
            Err(_) => {}
            Ok(()) => return Ok(()),
        }
    }
    // Either kind of lookup may hang for longer than the peer waits, so neither waits for the other.
    let mut reverse = std::pin::pin!(reverse_matches(&names.dns, remote));
    let mut forward = std::pin::pin!(forward_matches(&names.dns, remote));
    let failure = tokio::select! {
        first = &mut reverse => match first {
            Ok(()) => return Ok(()),
            Err(failure) => forward.await.map_err(|other| other.or(failure)),
        },
        first = &mut forward => match first {
            Ok(()) => return Ok(()),
            Err(failure) => reverse.await.map_err(|other| failure.or(other)),
        },
    };
    failure.map_err(|failure| {
        let failure = failure.map_or_else(String::new, |failure| format!(" ({failure})"));
        format!(
            "tls: \"{remote}\" does not match any of DNSNames {}{failure}",
            quote_all(&names.dns)
        )
    })
}

/// Checks that `remote` resolves to one of `names`. The error describes a failed lookup, if there was one.
async fn reverse_matches(names: &[String], remote: IpAddr) -> Result<(), Option<String>> {
    let first = match tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&remote)).await {
        // If the address has no PTR record, `lookup_addr` returns the address itself, which doesn't count as a name.
        Ok(Ok(name)) if name.parse::<IpAddr>().is_err() => name,
        Ok(Err(error)) => return Err(Some(format!("lookup {remote}: {error}"))),
        Ok(Ok(_)) | Err(_) => return Err(Some(format!("lookup {remote}: no such host"))),
    };
    let matches = |found: &String| {
        let found = found.trim_end_matches('.');
        (names.iter()).any(|name| name == found || name.starts_with("*.") && found.ends_with(&name[1..]))
    };
    // `lookup_addr` returns only the first of the address's names. Only wildcards need the others, because exact names get
    // a forward lookup too.
    let has_wildcard = names.iter().any(|name| name.starts_with("*."));
    match matches(&first) || has_wildcard && client::names_of(remote).await.iter().any(matches) {
        true => Ok(()),
        false => Err(None),
    }
}

/// Checks that one of `names` resolves to `remote`, with the same error as [`reverse_matches`].
async fn forward_matches(names: &[String], remote: IpAddr) -> Result<(), Option<String>> {
    let mut failure = None;
    for name in names.iter().filter(|name| !name.starts_with("*.")) {
        match tokio::net::lookup_host((name.as_str(), 0)).await {
            Ok(mut found) => {
                if found.any(|address| address.ip().to_canonical() == remote) {
                    return Ok(());
                }
            }
            Err(_) => failure = Some(format!("lookup {name}: no such host")),
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected texts are those of Go's library and of transport/listener_tls.go.
    #[test]
    fn a_certificate_must_match_the_address_of_its_client() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let check = |ips: &[[u8; 4]], dns: &[&str], expect: Result<(), &str>| {
            let names = Names {
                ips: ips.iter().map(|ip| IpAddr::from(*ip)).collect(),
                dns: dns.iter().map(|name| (*name).to_string()).collect(),
            };
            let result = runtime.block_on(names_match(&names, IpAddr::from([127, 0, 0, 1])));
            // The error ends with the resolver's text, which differs between machines.
            let matches = match (&result, expect) {
                (Err(error), Err(expect)) => error.starts_with(expect),
                (result, expect) => result.is_ok() == expect.is_ok(),
            };
            assert!(matches, "{names:?}: {result:?}");
        };
        check(&[], &[], Ok(()));
        check(&[[127, 0, 0, 1]], &[], Ok(()));
        check(&[[10, 0, 0, 1]], &["localhost"], Ok(()));
        check(
            &[[10, 0, 0, 1]],
            &[],
            Err("x509: certificate is valid for 10.0.0.1, not 127.0.0.1"),
        );
        check(&[], &["*.nowhere.invalid", "localhost"], Ok(()));
        check(
            &[],
            &["*.nowhere.invalid", "*.x"],
            Err("tls: \"127.0.0.1\" does not match any of DNSNames [\"*.nowhere.invalid\" \"*.x\"]"),
        );
    }
}
