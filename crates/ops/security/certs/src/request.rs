//! What the user asks for: the names of members and clients, and the members' addresses.

use std::net::IpAddr;

use tls::rustls::pki_types::DnsName;

use crate::error::Error;

/// The common name of every member certificate, and of no client certificate. Because all members share it,
/// `--peer-cert-allowed-cn` doesn't have to change when a member is added.
pub const MEMBER_COMMON_NAME: &str = "mainstay-member";

/// Every member certificate also covers these hosts, for tools that run on the member's own machine.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The longest common name that X.509 allows (RFC 5280, `ub-common-name`).
const NAME_BYTES_MAX: usize = 64;

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The CA itself.
    Authority,
    /// A member, on both of its ports. It is a client as well, to its peers and to etcd's built-in JSON gateway.
    Member,
    /// A client whose name is its RBAC user.
    Client,
    /// A client without a common name, which the JSON gateway and the gRPC proxy need when RBAC is on.
    AnonymousClient,
}

impl Kind {
    /// The word for this kind in tables and JSON.
    pub fn label(self) -> &'static str {
        match self {
            Kind::Authority => "ca",
            Kind::Member => "member",
            Kind::Client => "client",
            Kind::AnonymousClient => "anonymous-client",
        }
    }

    pub(crate) fn file_name(self) -> &'static str {
        match self {
            Kind::Authority => "ca.crt",
            Kind::Member => "member.crt",
            Kind::Client | Kind::AnonymousClient => "client.crt",
        }
    }
}

/// A valid request for a member or client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) hosts: Vec<String>,
}

impl Request {
    /// A member that is reached at `hosts`, or at its name if `hosts` is empty. A host may be part of a URL.
    ///
    /// # Errors
    /// If the name or a host is invalid.
    pub fn member(name: &str, hosts: &[String]) -> Result<Request, Error> {
        let mut request = Request::new(name, Kind::Member)?;
        let fallback = hosts.is_empty().then_some(name);
        for text in hosts.iter().map(String::as_str).chain(fallback).chain(LOOPBACK) {
            let host = parse_host(text).ok_or_else(|| Error::Host(text.to_owned()))?;
            if !request.hosts.contains(&host) {
                request.hosts.push(host);
            }
        }
        Ok(request)
    }

    /// A client that is the RBAC user `name`.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn client(name: &str) -> Result<Request, Error> {
        Request::new(name, Kind::Client)
    }

    /// A client whose certificate names no user.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn anonymous_client(name: &str) -> Result<Request, Error> {
        Request::new(name, Kind::AnonymousClient)
    }

    fn new(name: &str, kind: Kind) -> Result<Request, Error> {
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-:@".contains(c))
            && !["ca", "ca.crt", "ca.key", MEMBER_COMMON_NAME].contains(&name);
        if !is_valid {
            return Err(Error::Name(name.to_owned()));
        }
        Ok(Request {
            name: name.to_owned(),
            kind,
            hosts: Vec::new(),
        })
    }

    pub(crate) fn common_name(&self) -> Option<&str> {
        match self.kind {
            Kind::Member => Some(MEMBER_COMMON_NAME),
            Kind::Client => Some(&self.name),
            Kind::Authority | Kind::AnonymousClient => None,
        }
    }
}

/// Splits arguments such as `m1=10.0.0.1,m1.example.com,m2=10.0.0.2` into names and their hosts. A word without `=` is
/// another host of the preceding `NAME=` in the same argument, or else a name without hosts. A repeated name collects
/// all its hosts, so the value of `--initial-cluster` works too.
pub fn parse_named_hosts<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Vec<(String, Vec<String>)> {
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for argument in arguments {
        let mut preceding_name = None;
        for word in argument.split(',').map(str::trim) {
            let (name, host) = match (word.split_once('='), preceding_name) {
                (Some((name, host)), _) => {
                    preceding_name = Some(name);
                    (name, Some(host))
                }
                (None, Some(name)) => (name, Some(word)),
                (None, None) => (word, None),
            };
            let host = host.map(str::to_owned);
            match found.iter_mut().find(|(known, _)| known == name) {
                Some((_, hosts)) => hosts.extend(host),
                None => found.push((name.to_owned(), host.into_iter().collect())),
            }
        }
    }
    found
}

/// Returns the host of an address or a URL in its canonical form, or `None` if TLS clients couldn't match it.
fn parse_host(text: &str) -> Option<String> {
    let url = text
        .strip_prefix("https://")
        .or_else(|| text.strip_prefix("http://"));
    let text = url.map_or(text, |rest| rest.trim_end_matches('/'));
    // Drop the port, without mistaking the last group of a bare IPv6 address for one.
    let host = match text.rsplit_once(':') {
        Some((host, port)) if text.parse::<IpAddr>().is_err() && port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if let Ok(ip) = in_brackets.unwrap_or(host).parse::<IpAddr>() {
        return (!ip.is_unspecified()).then(|| ip.to_canonical().to_string());
    }
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    // OpenSSL matches a wildcard only if two labels follow it.
    let domain = host
        .strip_prefix("*.")
        .filter(|rest| rest.contains('.'))
        .unwrap_or(&host);
    (DnsName::try_from(domain).is_ok() && !host.ends_with('.')).then_some(host)
}
