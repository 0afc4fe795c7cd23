//! The connections between members.

use super::{Check, milliseconds, quoted};
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Severity};
use crate::metrics::{Window, value_of};

/// The default of `--election-timeout`, for members that do not report it.
const ELECTION_MS: f64 = 1000.0;

/// Fewer lost messages are normal, for example after a restart.
const FAILURES_MIN: f64 = 10.0;

pub(super) const ROUND_TRIP: Check = Check {
    name: "round-trip",
    about: "The time of a message to another member and back. A warning from a tenth of the election timeout on (99th percentile), by default 100 ms.",
    run: |cluster| {
        pairs(cluster, |from, metrics, to| {
            let label = format!("To=\"{:x}\"", to.id);
            let took = metrics
                .p99("etcd_network_peer_round_trip_time_seconds", &label)?
                .seconds;
            let election_ms = from.setting("election-timeout").and_then(|ms| ms.parse().ok());
            (took * 1000.0 > election_ms.unwrap_or(ELECTION_MS) / 10.0).then(|| {
                let text = format!(
                    "A message from {} to {} and back takes {} (99th percentile). Each write takes longer, and elections become likelier.",
                    from.label(),
                    to.label(),
                    milliseconds(took)
                );
                Finding::new(Severity::Warning, &from.name, text)
                .run(ping(to), format!("on the machine of {}, measures the network alone", from.label()))
                .advise(format!(
                    "If the distance is the reason, set --heartbeat-interval={:.0} and --election-timeout={:.0} on all members.",
                    took * 1000.0,
                    took * 10_000.0
                ))
            })
        })
    },
};

pub(super) const UNSTEADY: Check = Check {
    name: "unsteady",
    about: "Messages to other members that fail now, although both run.",
    run: |cluster| {
        pairs(cluster, |from, metrics, to| {
            let failures = |metrics: &crate::Metrics| -> f64 {
                let samples = metrics.samples("etcd_network_peer_sent_failures_total").iter();
                let to_member =
                    samples.filter(|(labels, _)| value_of(labels, "To") == Some(&format!("{:x}", to.id)));
                to_member.map(|(_, count)| count).sum()
            };
            let failed = failures(&metrics.after) - failures(&metrics.before);
            (failed >= FAILURES_MIN && to.is_up()).then(|| {
                let text = format!(
                    "{failed:.0} messages from {} to {} have just failed, although both run.",
                    from.label(),
                    to.label()
                );
                Finding::new(Severity::Warning, &from.name, text).run(
                    ping(to),
                    format!("on the machine of {}, shows lost packets", from.label()),
                )
            })
        })
    },
};

/// Runs a check on the connections of each measured member to each other one.
fn pairs(
    cluster: &Cluster,
    check: impl Fn(&Member, &Window, &Member) -> Option<Finding>,
) -> Option<Vec<Finding>> {
    let mut measured = cluster.measured().peekable();
    measured.peek()?;
    let findings = measured.flat_map(|(from, metrics)| {
        let others = cluster.members.iter().filter(|to| to.id != from.id);
        others
            .filter_map(|to| check(from, metrics, to))
            .collect::<Vec<_>>()
    });
    Some(findings.collect())
}

/// A request to the peer URL would need the peer certificate and its private key.
fn ping(member: &Member) -> String {
    let urls = api::url::parse_list(&member.peer_urls.join(",")).unwrap_or_default();
    let host = urls.first().map_or("", |url| url.host().trim_matches(['[', ']']));
    format!("ping -c 20 {}", quoted(host))
}
