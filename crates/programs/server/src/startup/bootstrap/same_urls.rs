//! Checks whether two lists of URLs are equivalent, meaning that they are spelled the same or resolve to the same
//! addresses. DNS is accessed through a trait, so that tests need no network.
//!
//! etcd: pkg/netutil, URLStringsEqual.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use api::url::{self, Scheme, Url};
use gocompat::log::{Log, LogLine};
use gocompat::{quote, quote_all};

/// Pause between attempts to resolve a name (etcd: netutil.go, retryInterval).
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The total time allowed for resolving the host names in both URL lists (etcd: membership/cluster.go,
/// ValidateClusterAndAssignIDs).
const LOOK_UP_MAX: Duration = Duration::from_secs(30);

/// Resolves host names.
pub trait Resolver {
    /// Returns the first address of a host.
    ///
    /// # Errors
    /// If the host has no address.
    fn find(&self, host: &str) -> Result<IpAddr, String>;
    /// Waits before the next lookup attempt. Returns false if the caller should give up instead.
    fn wait(&self) -> bool;
}

/// The system's resolver, with a time limit for all attempts.
pub struct System {
    until: Instant,
}

impl System {
    /// Creates a resolver whose time limit starts now.
    pub fn new() -> System {
        System {
            until: Instant::now() + LOOK_UP_MAX,
        }
    }
}

impl Resolver for System {
    fn find(&self, host: &str) -> Result<IpAddr, String> {
        let unknown = |_| format!("lookup {host}: no such host");
        let mut found = (host, 0).to_socket_addrs().map_err(unknown)?;
        let first = found.next();
        first
            .map(|address| address.ip())
            .ok_or_else(|| format!("lookup {host}: no such host"))
    }

    fn wait(&self) -> bool {
        let goes_on = Instant::now() + RETRY_PAUSE < self.until;
        if goes_on {
            std::thread::sleep(RETRY_PAUSE);
        }
        goes_on
    }
}

/// The scheme of a URL, and `host:port` in normalized form.
type Endpoint = (Scheme, String);

/// Checks that two lists of URLs are equivalent.
///
/// # Errors
/// Describes the first difference, in etcd's wording.
pub fn same_urls(
    one: &[String],
    other: &[String],
    resolver: &dyn Resolver,
    log: &dyn Log,
) -> Result<(), String> {
    if one.len() != other.len() {
        return Err(format!("len({}) != len({})", quote_all(one), quote_all(other)));
    }
    let one = parse(one)?;
    let other = parse(other)?;
    if endpoints(&one) == endpoints(&other) {
        return Ok(());
    }
    let one = resolve(&one, resolver, log)?;
    let other = resolve(&other, resolver, log)?;
    match one.iter().zip(&other).find(|(a, b)| a != b) {
        None => Ok(()),
        Some((a, b)) => Err(format!(
            "resolved urls: {} != {}",
            quote(text_of(a)),
            quote(text_of(b))
        )),
    }
}

fn parse(texts: &[String]) -> Result<Vec<Url>, String> {
    let failed = |text: &str| format!("failed to parse string to URL: {}", quote(text));
    let urls = texts.iter().map(|text| {
        let urls = url::parse_all([text.as_str()]).map_err(|_| failed(text))?;
        urls.into_iter().next().ok_or_else(|| failed(text))
    });
    urls.collect()
}

fn endpoints(urls: &[Url]) -> Vec<Endpoint> {
    let mut endpoints: Vec<Endpoint> = urls
        .iter()
        .map(|url| {
            let address: Result<SocketAddr, _> = url.address().parse();
            let text = address.map_or_else(|_| url.address().to_owned(), |address| address.to_string());
            (url.scheme(), text)
        })
        .collect();
    endpoints.sort();
    endpoints
}

fn resolve(urls: &[Url], resolver: &dyn Resolver, log: &dyn Log) -> Result<Vec<Endpoint>, String> {
    let mut endpoints = Vec::new();
    for url in urls {
        let resolved = resolve_one(url, resolver, log)
            .map_err(|error| format!("failed to resolve {} ({error})", quote(url.to_string())))?;
        endpoints.push((url.scheme(), resolved));
    }
    endpoints.sort();
    Ok(endpoints)
}

/// Resolves the host of a URL. Unix sockets and `localhost` stay as they are.
fn resolve_one(url: &Url, resolver: &dyn Resolver, log: &dyn Log) -> Result<String, String> {
    let is_file = matches!(url.scheme(), Scheme::Unix | Scheme::Unixs);
    let port = url.port().parse::<u16>();
    let port = match port {
        _ if is_file || url.host() == "localhost" => return Ok(url.address().to_owned()),
        Ok(port) => port,
        Err(_) => return Err(format!("lookup tcp/{}: unknown port", url.port())),
    };
    let line = |line: LogLine| {
        line.with("url", url.to_string())
            .with("host", url.address().to_owned())
    };
    loop {
        match url.host().parse().or_else(|_| resolver.find(url.host())) {
            Ok(ip) => {
                let address = SocketAddr::new(ip, port).to_string();
                log.log(line(LogLine::info("resolved URL Host")).with("resolved-addr", address.clone()));
                return Ok(address);
            }
            Err(error) => {
                let warn = |text: &'static str| {
                    let line = line(LogLine::warn(text)).with("retry-interval", RETRY_PAUSE);
                    log.log(line.with("error", error.clone()));
                };
                warn("failed to resolve URL Host");
                if !resolver.wait() {
                    warn("failed to resolve URL Host; returning");
                    return Err(error);
                }
            }
        }
    }
}

fn text_of(endpoint: &Endpoint) -> String {
    let (scheme, address) = endpoint;
    format!("{}://{address}", scheme.name())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::cell::Cell;

    /// A resolver with a fixed table. Each row has a name, its address, and the number of retries before it resolves.
    pub(crate) struct FakeResolver {
        pub(crate) names: &'static [(&'static str, &'static str, u32)],
        pub(crate) waits: Cell<u32>,
    }

    impl Resolver for FakeResolver {
        fn find(&self, host: &str) -> Result<IpAddr, String> {
            let known = |(name, _, from): &&(&str, &str, u32)| *name == host && *from <= self.waits.get();
            let found = self.names.iter().find(known);
            found
                .map(|(_, address, _)| address.parse().unwrap())
                .ok_or_else(|| format!("lookup {host}: no such host"))
        }

        fn wait(&self) -> bool {
            self.waits.set(self.waits.get() + 1);
            self.waits.get() < 5
        }
    }

    struct DiscardLog;

    impl Log for DiscardLog {
        fn log(&self, _: LogLine) {}
    }

    /// The expected texts are those of etcd 3.7.1.
    #[test]
    fn urls_are_equivalent_if_their_hosts_have_the_same_addresses() {
        let texts = |list: &str| -> Vec<String> { list.split_whitespace().map(str::to_owned).collect() };
        #[rustfmt::skip]
        let table = [
            ("http://a:1", "http://a:1", ""),
            ("http://unknown:1", "http://unknown:1", ""),
            ("http://a:1 http://b:2", "http://b:2 http://a:1", ""),
            ("http://a:1", "http://192.0.2.1:1", ""),
            ("http://a:1", "http://also-a:1", ""),
            ("http://late:1", "http://192.0.2.3:1", ""),
            ("http://[2001:db8:0::1]:1", "http://[2001:db8::1]:1", ""),
            ("unix://a:1", "unix://a:1", ""),
            ("http://a:1", "http://a:1 http://b:1", r#"len(["http://a:1"]) != len(["http://a:1" "http://b:1"])"#),
            ("http://a:1", "http://b:1", r#"resolved urls: "http://192.0.2.1:1" != "http://192.0.2.2:1""#),
            ("http://a:1", "https://a:1", r#"resolved urls: "http://192.0.2.1:1" != "https://192.0.2.1:1""#),
            ("http://a:1", "http://a:2", r#"resolved urls: "http://192.0.2.1:1" != "http://192.0.2.1:2""#),
            ("http://localhost:1", "http://127.0.0.1:1", r#"resolved urls: "http://localhost:1" != "http://127.0.0.1:1""#),
            ("http://a:1", "http://unknown:1", r#"failed to resolve "http://unknown:1" (lookup unknown: no such host)"#),
            ("http://a", "http://b:1", r#"failed to parse string to URL: "http://a""#),
        ];
        for (one, other, wanted) in table {
            let resolver = FakeResolver {
                names: &[
                    ("a", "192.0.2.1", 0),
                    ("also-a", "192.0.2.1", 0),
                    ("b", "192.0.2.2", 0),
                    ("late", "192.0.2.3", 3),
                ],
                waits: Cell::new(0),
            };
            let found = same_urls(&texts(one), &texts(other), &resolver, &DiscardLog);
            let text = found.err().unwrap_or_default();
            assert_eq!(text, wanted, "{one}, {other}");
        }
    }
}
