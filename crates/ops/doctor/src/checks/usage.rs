//! How clients use the cluster.

use super::{Check, each, milliseconds};
use crate::finding::{Action, Finding, Severity};
use crate::metrics::{Metrics, Window, value_of};

/// Fewer calls say nothing about a share.
const CALLS_MIN: f64 = 100.0;

/// Seconds since the member started.
pub(super) fn uptime(metrics: &Window) -> Option<f64> {
    Some(super::now() - metrics.now("process_start_time_seconds")?)
}

/// The number of calls with one of these status codes, or of all calls.
fn calls(metrics: &Metrics, codes: Option<&[&str]>) -> f64 {
    let samples = metrics.samples("grpc_server_handled_total").iter();
    let counted = samples.filter(|(labels, _)| {
        let code = value_of(labels, "grpc_code").unwrap_or_default();
        codes.is_none_or(|codes| codes.contains(&code))
    });
    counted.map(|(_, count)| count).sum()
}

pub(super) const FAILED_CALLS: Check = Check {
    name: "failed-calls",
    about: "Calls that fail now because of the server. A warning from 1 % on, an error from 5 % on.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            // The other codes tell of wrong or canceled requests.
            let codes = [
                "Unknown",
                "DeadlineExceeded",
                "ResourceExhausted",
                "Internal",
                "Unavailable",
                "DataLoss",
            ];
            let grown = |codes| calls(&metrics.after, codes) - calls(&metrics.before, codes);
            let (all, failed) = (grown(None), grown(Some(&codes)));
            let severity = Severity::above(failed / all, [0.01, 0.01, 0.05]).filter(|_| all >= CALLS_MIN)?;
            let text = format!(
                "{:.0} % of the calls to {} fail because of the server.",
                failed / all * 100.0,
                member.label()
            );
            Some(
                Finding::new(severity, &member.name, text)
                    .control(Action::Log("warn|error"), "on its machine")
                    .advise("The server log has the reasons. Another finding may explain them."),
            )
        })
    },
};

pub(super) const SLOW_CALLS: Check = Check {
    name: "slow-calls",
    about: "The time of puts, transactions and range reads now. A warning from 150 ms on (99th percentile). Older releases of etcd do not report it.",
    run: |cluster| {
        const HISTOGRAM: &str = "etcd_server_request_duration_seconds";
        let known = cluster
            .measured()
            .filter(|(_, metrics)| metrics.now(&format!("{HISTOGRAM}_bucket")).is_some());
        each(known, |(member, metrics)| {
            let times = ["Put", "Txn", "Range"].into_iter().filter_map(|kind| {
                let found = metrics.p99(HISTOGRAM, &format!("type=\"{kind}\""))?;
                (found.is_recent && found.seconds > 0.15).then_some((kind, found.seconds))
            });
            let (kind, seconds) = times.max_by(|a, b| a.1.total_cmp(&b.1))?;
            let text = format!(
                "{kind} requests to {} take {} (99th percentile).",
                member.label(),
                milliseconds(seconds)
            );
            Some(Finding::new(Severity::Warning, &member.name, text).control(Action::Log("took too long"),
                "on its machine, to see the slow requests. A finding about disks or the network may explain them",
            ))
        })
    },
};

pub(super) const LEASES: Check = Check {
    name: "leases",
    about: "The number of leases. A warning from 100,000 on.",
    run: |cluster| {
        let leases = cluster.leases?;
        Some(match leases > 100_000 {
            true => {
                let text = format!(
                    "There are {leases} leases. A new leader needs long for them, and many may expire together."
                );
                vec![
                    Finding::new(Severity::Warning, "", text)
                        .run(
                            "etcdctl lease list",
                            "lists them. 'lease timetolive --keys' shows the keys of one",
                        )
                        .advise("Clients should use one lease for many keys."),
                ]
            }
            false => Vec::new(),
        })
    },
};

pub(super) const WATCHERS: Check = Check {
    name: "watchers",
    about: "The number of watches at one member. A note from 10,000 on.",
    run: |cluster| {
        let known = cluster.measured().filter_map(|(member, metrics)| {
            Some((member, metrics.now("etcd_debugging_mvcc_watcher_total")?))
        });
        each(known, |(member, watchers)| {
            (watchers > 10_000.0).then(|| {
                let text = format!(
                    "{} serves {watchers:.0} watches. Each write may have to reach all of them.",
                    member.label()
                );
                Finding::new(Severity::Note, &member.name, text)
                .run(super::list_clients(member), "on its machine, to see its clients")
                .advise(
                    "Spread the clients over all members, or let them share watches by 'etcd grpc-proxy'.",
                )
            })
        })
    },
};

pub(super) const ONE_SIDED: Check = Check {
    name: "one-sided",
    about: "Whether one member serves more than 80 % of the calls. A note.",
    run: |cluster| {
        let known = cluster.measured().map(|(member, metrics)| {
            let grown = calls(&metrics.after, None) - calls(&metrics.before, None);
            (member, grown)
        });
        let shares: Vec<_> = known.collect();
        let all: f64 = shares.iter().map(|(_, calls)| calls).sum();
        if shares.is_empty() || shares.len() < cluster.members.len() {
            return None;
        }
        let busy = shares
            .iter()
            .filter(|(_, calls)| shares.len() > 1 && all >= 10.0 * CALLS_MIN && *calls > all * 0.8);
        let findings = busy.map(|(member, calls)| {
            let text = format!(
                "{} serves {:.0} % of all calls.",
                member.label(),
                calls / all * 100.0
            );
            Finding::new(Severity::Note, &member.name, text)
                .run("etcdctl member list", "shows the client URLs")
                .advise("Give clients the URLs of all members, in different orders.")
        });
        Some(findings.collect())
    },
};
