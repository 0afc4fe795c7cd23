//! SRV and reverse DNS lookups, using the name servers in `/etc/resolv.conf`. Results are not cached.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use domain::base::iana::Rcode;
use domain::base::{Name, Rtype};
use domain::rdata::Srv;
use domain::resolv::stub::StubResolver;
use domain::resolv::stub::conf::{ResolvConf, ServerConf};

/// One SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The host. It ends in a dot.
    pub target: String,
    /// The port on `target`.
    pub port: u16,
    /// Records with a lower priority come first.
    pub priority: u16,
    /// Among records of the same priority, one with a greater weight comes first more often.
    pub weight: u16,
}

impl Record {
    /// The record's address as `host:port`, formatted as in Go.
    pub fn address(&self) -> String {
        format!("{}:{}", self.target, self.port)
    }
}

/// Parses `/etc/resolv.conf` one line at a time, because the `domain` crate gives up at the first line it doesn't know.
pub(crate) fn settings(text: &[u8]) -> ResolvConf {
    let mut settings = ResolvConf::new();
    for mut line in text.split(|byte| *byte == b'\n') {
        let _ = settings.parse(&mut line);
    }
    settings.options.attempts = settings.options.attempts.max(1);
    settings.options.timeout = settings.options.timeout.max(Duration::from_secs(1));
    settings.finalize();
    settings
}

/// Looks up the SRV records of a name. The servers are asked in turn, with the timeout and the number of attempts in
/// the settings.
///
/// # Errors
/// The error of the server that was asked last.
pub(crate) async fn srv(settings: &ResolvConf, name: &str) -> Result<Vec<Record>, String> {
    let mut failure = String::new();
    for candidate in candidates(settings, name) {
        match ask_all(settings, &candidate).await {
            Ok(records) => return Ok(records),
            Err(error) => failure = error,
        }
    }
    Err(format!("lookup {name}{failure}"))
}

/// Reverse lookup like Go's `LookupAddr`: returns all names for `address` from `/etc/hosts`, or from DNS if that file
/// has none. We can't use the C library, which returns only the first name. Errors yield an empty list.
pub async fn names_of(address: IpAddr) -> Vec<String> {
    let names = names_in_hosts(
        &std::fs::read_to_string("/etc/hosts").unwrap_or_default(),
        address,
    );
    if !names.is_empty() {
        return names;
    }
    let settings = settings(&std::fs::read("/etc/resolv.conf").unwrap_or_default());
    match StubResolver::from_conf(settings).lookup_addr(address).await {
        Ok(found) => found.iter().map(|name| name.to_string()).collect(),
        Err(_) => Vec::new(),
    }
}

fn names_in_hosts(text: &str, address: IpAddr) -> Vec<String> {
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        (words.next()?.parse() == Ok(address)).then_some(words)
    });
    lines.flatten().map(str::to_owned).collect()
}

/// Expands `name` with the search domains, in the order to try them. The bare name comes first if it has at least
/// `ndots` dots, and last otherwise.
fn candidates(settings: &ResolvConf, name: &str) -> Vec<String> {
    if name.ends_with('.') {
        return vec![name.to_owned()];
    }
    let suffixes = settings.options.search.as_slice().iter();
    let suffixes = suffixes.filter(|suffix| !suffix.is_root());
    let mut names: Vec<String> = suffixes.map(|suffix| format!("{name}.{suffix}")).collect();
    let is_whole = name.matches('.').count() >= settings.options.ndots;
    names.insert(if is_whole { 0 } else { names.len() }, name.to_owned());
    names
}

async fn ask_all(settings: &ResolvConf, name: &str) -> Result<Vec<Record>, String> {
    let name = Name::from_str(name).map_err(|error| format!(": {error}"))?;
    let mut failure = String::new();
    for _ in 0..settings.options.attempts {
        for server in &settings.servers {
            match ask(settings, server, &name).await {
                // The name has no records. Don't ask the remaining name servers, because they would say the same.
                Ok(records) if records.is_empty() => {
                    return Err(format!(" on {}: no such host", server.addr));
                }
                Ok(records) => return Ok(records),
                Err(error) => failure = format!(" on {}: {error}", server.addr),
            }
        }
    }
    Err(failure)
}

/// Asks one server over UDP, and over TCP if the response does not fit in a datagram. The list is empty if there are no
/// records.
async fn ask(
    settings: &ResolvConf,
    server: &ServerConf,
    name: &Name<Vec<u8>>,
) -> Result<Vec<Record>, String> {
    let resolver = StubResolver::from_conf(ResolvConf {
        servers: vec![server.clone()],
        options: settings.options.clone(),
    });
    let response = resolver.query((name, Rtype::SRV)).await;
    let response = response.map_err(|error| error.to_string())?;
    match response.header().rcode() {
        Rcode::NOERROR | Rcode::NXDOMAIN => {}
        code => return Err(format!("the server responds {code}")),
    }
    let answer = response.answer().map_err(|error| error.to_string())?;
    let records = answer.limit_to_in::<Srv<_>>().map(|record| {
        let record = record.map_err(|error| error.to_string())?;
        let record = record.data();
        Ok(Record {
            target: format!("{}.", record.target()),
            port: record.port(),
            priority: record.priority(),
            weight: record.weight(),
        })
    });
    records.collect()
}

#[cfg(test)]
mod tests;
