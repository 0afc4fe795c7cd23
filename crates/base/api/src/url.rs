//! URLs of listeners and of members, by etcd's rules (client/pkg/types/urls.go).

use core::net::IpAddr;
use std::fmt;

/// As the first peer URL of a `MemberAdd` request, this asks for a read replica. etcd refuses it as an
/// invalid URL, whereas it would ignore a new field and add an ordinary learner.
pub const REPLICA_MARKER: &str = "mainstay-replica";

/// The scheme of a URL, which selects the kind of connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix domain socket without TLS.
    Unix,
    /// A Unix domain socket with TLS.
    Unixs,
}

impl Scheme {
    /// The scheme as a URL spells it.
    pub fn name(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        }
    }

    /// Whether connections use TLS.
    pub fn is_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }
}

/// A URL without a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    text: String,
    scheme: Scheme,
    host_len: usize,
}

impl Url {
    /// The kind of connection.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// `host:port`, or the path of a socket.
    pub fn address(&self) -> &str {
        let rest = &self.text[self.scheme.name().len() + 1..];
        rest.strip_prefix("//").unwrap_or(rest)
    }

    /// The host, without the port and without brackets.
    pub fn host(&self) -> &str {
        let host = &self.address()[..self.host_len];
        host.strip_prefix('[')
            .and_then(|inner| inner.strip_suffix(']'))
            .unwrap_or(host)
    }

    /// The port, as it is written in the URL.
    pub fn port(&self) -> &str {
        self.address().get(self.host_len + 1..).unwrap_or_default()
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses a comma-separated list of URLs, and returns them sorted and deduplicated. Error messages match etcd's.
pub fn parse_list(text: &str) -> Result<Vec<Url>, String> {
    let mut urls = parse_all(text.split(','))?;
    urls.dedup();
    Ok(urls)
}

/// Parses and sorts the URLs of one member, which must have at least one URL. The error messages match etcd's
/// (client/pkg/types/urls.go, NewURLs).
pub fn parse_all<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<Vec<Url>, String> {
    let mut urls = texts
        .into_iter()
        .map(parse)
        .collect::<Result<Vec<Url>, String>>()?;
    if urls.is_empty() {
        return Err("no valid URLs given".to_owned());
    }
    urls.sort_by(|a, b| a.text.cmp(&b.text));
    Ok(urls)
}

fn parse(text: &str) -> Result<Url, String> {
    let text = text.trim();
    let unknown_scheme = || format!("URL scheme must be http, https, unix, or unixs: {text}");
    let (scheme, rest) = text.split_once(':').ok_or_else(unknown_scheme)?;
    // Go's net/url treats an invalid scheme as the first segment of a path, and words its error accordingly.
    let in_scheme = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    let can_be_scheme =
        scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && scheme.chars().all(in_scheme);
    if !can_be_scheme && !scheme.contains('/') {
        let reason = match scheme {
            "" => "missing protocol scheme",
            _ => "first path segment in URL cannot contain colon",
        };
        return Err(format!("parse {text:?}: {reason}"));
    }
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "unix" => Scheme::Unix,
        "unixs" => Scheme::Unixs,
        _ => return Err(unknown_scheme()),
    };
    let host_len = match scheme {
        Scheme::Unix | Scheme::Unixs => 0,
        Scheme::Http | Scheme::Https => {
            let no_port = || format!("URL address does not have the form \"host:port\": {text}");
            let rest = rest.strip_prefix("//").ok_or_else(no_port)?;
            let (address, path) = rest
                .find(['/', '?', '#'])
                .map_or((rest, ""), |at| rest.split_at(at));
            let (_, port) = split_host_port(address)
                .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()))
                .ok_or_else(no_port)?;
            if !path.is_empty() {
                return Err(format!("URL must not contain a path: {text}"));
            }
            address.len() - port.len() - 1
        }
    };
    let text = format!("{}:{rest}", scheme.name());
    Ok(Url {
        text,
        scheme,
        host_len,
    })
}

/// Splits `host:port` and `[host]:port`, as `net.SplitHostPort` does.
pub fn split_host_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.rsplit_once(':')?;
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) => Some((inner, port)),
        None if host.contains([':', '[', ']']) => None,
        None => Some((host, port)),
    }
}

/// Rejects domain names in the URLs of listeners (embed/config.go, checkBindURLs).
pub fn check_bind(urls: &[Url]) -> Result<(), String> {
    for url in urls {
        let is_socket = matches!(url.scheme, Scheme::Unix | Scheme::Unixs);
        if is_socket || url.host() == "localhost" || url.host().parse::<IpAddr>().is_ok() {
            continue;
        }
        return Err(format!("expected IP in URL for binding ({url})"));
    }
    Ok(())
}

/// Rejects advertised URLs without a host (embed/config.go, checkHostURLs).
pub fn check_host(urls: &[Url]) -> Result<(), String> {
    for url in urls {
        if matches!(url.scheme, Scheme::Http | Scheme::Https) && url.host().is_empty() {
            return Err(format!("unexpected empty host ({url})"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_sorted_and_unique() {
        let urls = parse_list(" http://b:1,http://a:2,http://b:1,unix://x.sock:0 ").unwrap();
        let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
        assert_eq!(texts, ["http://a:2", "http://b:1", "unix://x.sock:0"]);
        assert_eq!((urls[0].host(), urls[0].port()), ("a", "2"));
        assert_eq!(urls[2].address(), "x.sock:0");
        let v6 = parse_list("http://[::1]:2379").unwrap();
        assert_eq!((v6[0].host(), v6[0].port()), ("::1", "2379"));
    }

    #[test]
    fn the_urls_of_a_member_are_sorted_and_may_repeat() {
        let texts = |list: &[&str]| {
            let urls = parse_all(list.iter().copied())?;
            Ok::<Vec<String>, String>(urls.iter().map(Url::to_string).collect())
        };
        assert_eq!(
            texts(&["http://b:1", "http://a:2", "http://b:1"]),
            Ok(vec![
                "http://a:2".to_owned(),
                "http://b:1".to_owned(),
                "http://b:1".to_owned()
            ])
        );
        assert_eq!(texts(&[]), Err("no valid URLs given".to_owned()));
    }

    #[test]
    fn errors_have_the_texts_of_go() {
        for (text, error) in [
            ("zz", "URL scheme must be http, https, unix, or unixs: zz"),
            (
                "ftp://a:1",
                "URL scheme must be http, https, unix, or unixs: ftp://a:1",
            ),
            (
                "http://a",
                "URL address does not have the form \"host:port\": http://a",
            ),
            (
                "127.0.0.1:2379",
                "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon",
            ),
            (":2379", "parse \":2379\": missing protocol scheme"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
        ] {
            assert_eq!(parse_list(text), Err(error.to_string()));
        }
    }
}
