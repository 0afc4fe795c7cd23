//! Checks for slow and broken connections between members.

use super::{Check, milliseconds, quoted};
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Severity};
use crate::metrics::{Metrics, Window, value_of};

/// The default of `--election-timeout`, for members that do not report it.
const ELECTION_MS: f64 = 1000.0;

/// A few failed messages are normal, for example after a restart, so we only report this many or more.
const FAILURES_MIN: f64 = 10.0;

/// How often the connection to a member may break while it restarts.
const BREAKS_MAX: f64 = 2.0;

/// How long two members may take to connect after one of them has started.
const CONNECT_SECONDS: f64 = 10.0;

pub(super) const ROUND_TRIP: Check = Check {
    name: "round-trip",
    about: "Measures the round-trip time between members. Reports a warning if the 99th percentile exceeds a tenth of \
            the election timeout, which is 100 ms by default.",
    run: |cluster| {
        pairs(cluster, |from, metrics, to| {
            let label = format!("To=\"{:x}\"", to.id);
            let took = metrics
                .p99("etcd_network_peer_round_trip_time_seconds", &label)?
                .seconds;
            let election_ms = from.setting("election-timeout").and_then(|ms| ms.parse().ok());
            (took * 1000.0 > election_ms.unwrap_or(ELECTION_MS) / 10.0).then(|| {
                let text = format!(
                    "A round trip from {} to {} takes {} (99th percentile), which slows down writes and makes \
                     elections more likely.",
                    from.label(),
                    to.label(),
                    milliseconds(took)
                );
                Finding::new(Severity::Warning, &from.name, text)
                .run(ping(to), format!("on {}'s machine, to measure the network alone", from.label()))
                .advise(format!(
                    "If the members are simply far apart, set --heartbeat-interval={:.0} and --election-timeout={:.0} \
                     on all of them.",
                    took * 1000.0,
                    took * 10_000.0
                ))
            })
        })
    },
};

pub(super) const UNSTEADY: Check = Check {
    name: "unsteady",
    about: "Reports a warning if two running members can't reach each other's peer URLs, or if messages between them \
            are failing.",
    run: |cluster| {
        pairs(cluster, |from, metrics, to| {
            if is_cut_off(metrics, to) {
                let text = format!(
                    "{} cannot reach {} at {}, although both are running. The next election or snapshot transfer may \
                     fail.",
                    from.label(),
                    to.label(),
                    to.peer_urls.join(",")
                );
                let advice = format!(
                    "Check the firewall, the peer certificates, and the --listen-peer-urls of {}.",
                    to.label()
                );
                return Some(
                    Finding::new(Severity::Warning, &from.name, text)
                        .run(
                            ping(to),
                            format!("on {}'s machine, to test the network alone", from.label()),
                        )
                        .advise(advice),
                );
            }
            let failed = increase(metrics, "etcd_network_peer_sent_failures_total", "To", to);
            (failed >= FAILURES_MIN && to.is_up() && !may_have_restarted(metrics, to)).then(|| {
                let text = format!(
                    "{failed:.0} messages from {} to {} have just failed, although both members are running. The \
                     network may be unreliable.",
                    from.label(),
                    to.label()
                );
                Finding::new(Severity::Warning, &from.name, text).run(
                    ping(to),
                    format!("on {}'s machine, to look for packet loss", from.label()),
                )
            })
        })
    },
};

/// Whether the member with these metrics had no connection to the running peer `to` in either of the two readings.
///
/// Counting failed messages wouldn't be enough to detect this. Followers send each other no messages, and a peer that
/// can still open outgoing connections keeps receiving entries.
fn is_cut_off(metrics: &Window, to: &Member) -> bool {
    let has_settled = |metrics: &Window| super::usage::uptime(metrics).is_some_and(|up| up > CONNECT_SECONDS);
    has_settled(metrics)
        && to.metrics.as_ref().is_some_and(has_settled)
        && is_disconnected(&metrics.before, to)
        && is_disconnected(&metrics.after, to)
}

fn is_disconnected(metrics: &Metrics, peer: &Member) -> bool {
    metrics.known_peers().any(|id| id == peer.id) && metrics.active_peers().all(|id| id != peer.id)
}

/// Whether `peer` was away for a part of the window, as it is during a restart. A connection that keeps breaking is no
/// restart.
fn may_have_restarted(metrics: &Window, peer: &Member) -> bool {
    let breaks = increase(metrics, "etcd_network_disconnected_peers_total", "Remote", peer);
    breaks <= BREAKS_MAX
        && (breaks > 0.0 || is_disconnected(&metrics.before, peer) || is_disconnected(&metrics.after, peer))
}

/// How much the series of a counter that name `peer` in `label` have grown during the window.
fn increase(metrics: &Window, counter: &str, label: &str, peer: &Member) -> f64 {
    let id = format!("{:x}", peer.id);
    let total = |metrics: &Metrics| -> f64 {
        let samples = metrics.samples(counter).iter();
        samples
            .filter(|(labels, _)| value_of(labels, label) == Some(&id))
            .map(|(_, count)| count)
            .sum()
    };
    total(&metrics.after) - total(&metrics.before)
}

/// Runs a check on every ordered pair of members, provided that we have the metrics of the first.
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

/// A command that pings a member's host. We don't suggest a request to the peer URL, because that would need the peer
/// certificate and its private key.
fn ping(member: &Member) -> String {
    let urls = api::url::parse_list(&member.peer_urls.join(",")).unwrap_or_default();
    let host = urls.first().map_or("", |url| url.host().trim_matches(['[', ']']));
    format!("ping -c 20 {}", quoted(host))
}
