//! Finds members by the SRV records of a domain, as etcd's clients and gateways do (client/pkg/srv/srv.go). All lookups
//! in this module are blocking.

use crate::dns;

pub use crate::dns::Record;

/// The client endpoints that a domain's SRV records advertise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// `scheme://host:port`, one for each record.
    pub endpoints: Vec<String>,
    /// The records.
    pub records: Vec<Record>,
}

/// Looks up `_service._tcp.domain`. The records are sorted by priority, with a weighted shuffle among equal priorities.
///
/// # Errors
/// If there are no records, or if no name server responds.
pub fn lookup(service: &str, domain: &str) -> Result<Vec<Record>, String> {
    let settings = dns::settings(&std::fs::read("/etc/resolv.conf").unwrap_or_default());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let mut records = runtime.block_on(dns::srv(&settings, &format!("_{service}._tcp.{domain}")))?;
    put_in_order(&mut records);
    Ok(records)
}

/// Sorts records by priority, and shuffles records of equal priority so that each one's chance of coming first is
/// proportional to its weight (RFC 2782).
///
/// For the shuffle, each record draws a random number from an exponential distribution whose rate is the record's
/// weight. The records are then sorted by those numbers.
fn put_in_order(records: &mut Vec<Record>) {
    let draw = |record: &Record| -fastrand::f64().ln() / f64::from(record.weight);
    let mut drawn: Vec<(f64, Record)> = records.drain(..).map(|record| (draw(&record), record)).collect();
    drawn.sort_by(|(a, one), (b, other)| one.priority.cmp(&other.priority).then(a.total_cmp(b)));
    records.extend(drawn.into_iter().map(|(_, record)| record));
}

/// Looks up the client endpoints that `domain` advertises, listing HTTPS endpoints before HTTP ones.
///
/// # Errors
/// If there are no records of either kind.
pub fn clients(domain: &str, suffix: &str) -> Result<Found, String> {
    clients_by(&|service| lookup(service, domain), suffix)
}

fn clients_by(lookup: &dyn Fn(&str) -> Result<Vec<Record>, String>, suffix: &str) -> Result<Found, String> {
    let mut found = Found::default();
    let mut errors = Vec::new();
    for scheme in ["https", "http"] {
        match lookup(&service("etcd-client", suffix, scheme)) {
            Err(error) => errors.push(error),
            Ok(records) => {
                let urls = records
                    .iter()
                    .map(|record| format!("{scheme}://{}", record.address()));
                found.endpoints.extend(urls);
                found.records.extend(records);
            }
        }
    }
    match errors.as_slice() {
        [secure, plain] => Err(format!("dns lookup errors: {secure} and {plain}")),
        _ => Ok(found),
    }
}

/// Builds the SRV service name, such as `etcd-client-ssl-foo`. `suffix` is the value of `--discovery-srv-name`.
pub fn service(service: &str, suffix: &str, scheme: &str) -> String {
    let secure = if scheme == "https" { "-ssl" } else { "" };
    match suffix {
        "" => format!("{service}{secure}"),
        suffix => format!("{service}{secure}-{suffix}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_have_the_names_of_etcd() {
        for (suffix, scheme, expect) in [
            ("", "http", "etcd-client"),
            ("", "https", "etcd-client-ssl"),
            ("foo", "http", "etcd-client-foo"),
            ("foo", "https", "etcd-client-ssl-foo"),
        ] {
            assert_eq!(service("etcd-client", suffix, scheme), expect);
        }
    }

    #[test]
    fn records_are_sorted_by_priority_and_drawn_by_weight() {
        let record = |port, priority, weight| Record {
            target: "a.".to_owned(),
            port,
            priority,
            weight,
        };
        let mut first = [0; 4];
        for _ in 0..1000 {
            let mut records = vec![
                record(0, 1, 100),
                record(1, 0, 0),
                record(2, 0, 10),
                record(3, 0, 90),
            ];
            put_in_order(&mut records);
            let ports: Vec<u16> = records.iter().map(|record| record.port).collect();
            assert!(ports[2..] == [1, 0], "{ports:?}");
            first[usize::from(ports[0])] += 1;
        }
        assert!(first[3] > first[2] && first[2] > 0, "{first:?}");
    }

    #[test]
    fn records_for_one_scheme_are_enough() {
        let record = |target: &str, port| Record {
            target: target.to_owned(),
            port,
            priority: 0,
            weight: 0,
        };
        let none = |service: &str| format!("lookup {service}: no such host");
        let plain = |service: &str| match service {
            "etcd-client" => Ok(vec![record("a.", 1), record("b.", 2)]),
            other => Err(none(other)),
        };
        let found = clients_by(&plain, "").unwrap();
        assert_eq!(found.endpoints, ["http://a.:1", "http://b.:2"]);
        assert_eq!(found.records.len(), 2);
        let both = |service: &str| match service {
            "etcd-client" => Ok(vec![record("a.", 1)]),
            _ => Ok(vec![record("b.", 2)]),
        };
        assert_eq!(
            clients_by(&both, "").unwrap().endpoints,
            ["https://b.:2", "http://a.:1"]
        );
        let neither = |service: &str| Err(none(service));
        assert_eq!(
            clients_by(&neither, "x").unwrap_err(),
            "dns lookup errors: lookup etcd-client-ssl-x: no such host and lookup etcd-client-x: no such host"
        );
    }
}
