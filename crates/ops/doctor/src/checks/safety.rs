//! Access and backups.

use super::{Check, each, is_remote};
use crate::finding::{Action, Finding, Severity};

const DAY: f64 = 24.0 * 3600.0;

pub(super) const CLIENT_ACCESS: Check = Check {
    name: "client-access",
    about: "Whether other machines can read and change all keys without a certificate and without a password.",
    run: |cluster| {
        let is_open = !cluster.needs_login?;
        each(cluster.members.iter(), |member| {
            let listening = member.host.as_ref().map(|host| &host.open_client_urls[..]);
            let url = open_url(listening, &member.client_urls).filter(|_| is_open)?;
            let text = format!(
                "Every machine that reaches {} at {url} can read and delete all keys.",
                member.label()
            );
            Some(
                Finding::new(Severity::Warning, &member.name, text)
                    .control(Action::Settings, "on its machine, to find its settings")
                    .advise(
                        "Use TLS with --client-cert-auth, or turn on authentication: see docs/guides/security.md.",
                    ),
            )
        })
    },
};

pub(super) const PEER_ACCESS: Check = Check {
    name: "peer-access",
    about: "Whether other machines can take part in the cluster without a certificate.",
    run: |cluster| {
        let known = cluster
            .members
            .iter()
            .filter(|member| member.host.is_some() || !member.peer_urls.is_empty());
        each(known, |member| {
            let listening = member.host.as_ref().map(|host| &host.open_peer_urls[..]);
            let url = open_url(listening, &member.peer_urls)?;
            let text = format!(
                "Every machine that reaches {} at {url} can act as a member, and change all data.",
                member.label()
            );
            Some(
                Finding::new(Severity::Warning, &member.name, text)
                    .control(Action::Settings, "on its machine, to find its settings")
                    .advise("Use TLS with --peer-client-cert-auth: see docs/guides/tls.md."),
            )
        })
    },
};

/// A URL that other machines can use without a certificate. If the member does not report its listeners, only an advertised URL
/// without TLS is known to be one.
fn open_url<'a>(listening: Option<&'a [String]>, advertised: &'a [String]) -> Option<&'a String> {
    match listening {
        Some(urls) => urls.iter().find(|url| is_remote(url)),
        None => advertised
            .iter()
            .find(|url| url.starts_with("http://") && is_remote(url)),
    }
}

pub(super) const BACKUP: Check = Check {
    name: "backup",
    about: "Whether a snapshot was saved since the members started. A warning if they have run for more than a day.",
    run: |cluster| {
        if super::backup::is_scheduled(cluster) {
            return Some(Vec::new());
        }
        if cluster.measured().count() < cluster.members.len() {
            return None;
        }
        // A member that restarts forgets the number of its snapshots.
        let mut youngest = f64::INFINITY;
        let mut saved = 0.0;
        for (_, metrics) in cluster.measured() {
            youngest = super::usage::uptime(metrics)?.min(youngest);
            let handled = metrics.after.samples("grpc_server_handled_total").iter();
            let snapshots = handled.filter(|(labels, _)| {
                labels.contains("grpc_method=\"Snapshot\"") && labels.contains("grpc_code=\"OK\"")
            });
            saved += snapshots.map(|(_, count)| count).sum::<f64>();
        }
        Some(match youngest.is_finite() && youngest > DAY && saved == 0.0 {
            true => {
                let text = format!(
                    "No snapshot was saved in the {:.0} days since the members started.",
                    (youngest / DAY).floor()
                );
                vec![Finding::new(Severity::Warning, "", text).run(
                    "etcdctl backup now --backup-target=file:///var/backups/etcd",
                    "saves one. Members with ETCD_BACKUP_TARGET do it by themselves: see docs/guides/backups.md",
                )]
            }
            false => Vec::new(),
        })
    },
};
