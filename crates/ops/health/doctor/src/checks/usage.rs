//! Checks of the load that clients put on the cluster, and of the service that they get.

use super::{Check, each, milliseconds};
use crate::finding::{Action, Finding, Severity};
use crate::metrics::{Metrics, Window};

/// With fewer calls than this, a percentage would be meaningless.
const CALLS_MIN: f64 = 1000.0;

/// Seconds since the member started.
pub(super) fn uptime(metrics: &Window) -> Option<f64> {
    Some(super::now() - metrics.after.started()?)
}

/// The number of finished calls.
fn calls(metrics: &Metrics) -> f64 {
    let samples = metrics.samples("grpc_server_handled_total").iter();
    samples.map(|(_, count)| count).sum()
}

pub(super) const SLOW_CALLS: Check = Check {
    name: "slow-calls",
    about: "Measures the current latency of puts, transactions and range reads, and reports a warning above 150 ms \
            (99th percentile). Older etcd releases don't provide this metric.",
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
                "{kind} requests to {} take {} (99th percentile), which is unusually slow.",
                member.label(),
                milliseconds(seconds)
            );
            Some(Finding::new(Severity::Warning, &member.name, text).control(
                Action::Log("took too long"),
                "on its machine, to see the slow requests. Also look for findings about disks or the network",
            ))
        })
    },
};

pub(super) const LEASES: Check = Check {
    name: "leases",
    about: "Reports a warning if there are more than 100,000 leases.",
    run: |cluster| {
        let leases = cluster.leases?;
        Some(match leases > 100_000 {
            true => {
                let text = format!(
                    "There are {leases} leases. A new leader takes a long time to take over that many, and a lot of \
                     them may expire at once."
                );
                vec![
                    Finding::new(Severity::Warning, "", text)
                        .run(
                            "etcdctl lease list",
                            "lists them. Use 'lease timetolive --keys' to see the keys attached to a lease",
                        )
                        .advise("Change your clients so that many keys share one lease."),
                ]
            }
            false => Vec::new(),
        })
    },
};

pub(super) const WATCHERS: Check = Check {
    name: "watchers",
    about: "Reports a note if a member serves more than 10,000 watches.",
    run: |cluster| {
        let known = cluster.measured().filter_map(|(member, metrics)| {
            Some((member, metrics.now("etcd_debugging_mvcc_watcher_total")?))
        });
        each(known, |(member, watchers)| {
            (watchers > 10_000.0).then(|| {
                let text = format!(
                    "{} is serving {watchers:.0} watches, and a single write may have to notify all of them.",
                    member.label()
                );
                Finding::new(Severity::Note, &member.name, text)
                .run(super::list_clients(member), "on its machine, to see its clients")
                .advise(
                    "Spread the clients across all members, or let them share watches through 'etcd grpc-proxy'.",
                )
            })
        })
    },
};

pub(super) const ONE_SIDED: Check = Check {
    name: "one-sided",
    about: "Reports a note if one member serves more than 80 % of all calls.",
    run: |cluster| {
        let known = cluster.measured().map(|(member, metrics)| {
            let grown = calls(&metrics.after) - calls(&metrics.before);
            (member, grown)
        });
        let counts: Vec<_> = known.collect();
        let all: f64 = counts.iter().map(|(_, calls)| calls).sum();
        if counts.is_empty() || counts.len() < cluster.members.len() {
            return None;
        }
        if counts.len() == 1 || all < CALLS_MIN {
            return Some(Vec::new());
        }
        let busy = counts.iter().filter(|(_, calls)| *calls > all * 0.8);
        let findings = busy.map(|(member, calls)| {
            let text = format!(
                "{} serves {:.0} % of all calls, so the load is unevenly spread.",
                member.label(),
                calls / all * 100.0
            );
            Finding::new(Severity::Note, &member.name, text)
                .run("etcdctl member list", "shows the client URLs")
                .advise("Give every client the URLs of all members, and vary their order between clients.")
        });
        Some(findings.collect())
    },
};
