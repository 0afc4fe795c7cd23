//! Checks for ports that are open to anyone, and for clusters that nobody backs up.

use super::{Check, each, is_remote};
use crate::facts::Member;
use crate::finding::{Action, Finding, Severity};

const DAY: f64 = 24.0 * 3600.0;

pub(super) const CLIENT_ACCESS: Check = Check {
    name: "client-access",
    about: "Reports a warning if other machines can read and change all keys without a certificate or a password.",
    run: |cluster| {
        let is_open = !cluster.needs_login?;
        each(cluster.members.iter(), |member| {
            let listening = member.host.as_ref().map(|host| &host.open_client_urls[..]);
            let url = open_url(listening, &member.client_urls).filter(|_| is_open)?;
            let text = format!(
                "Anyone who can reach {} at {url} can read and delete all keys.",
                member.label()
            );
            Some(
                Finding::new(Severity::Warning, &member.name, text)
                    .control(Action::Settings, "on its machine, to find its settings")
                    .advise(
                        "Require client certificates with TLS and --client-cert-auth, or enable authentication. See \
                         docs/guides/security.md.",
                    ),
            )
        })
    },
};

pub(super) const PEER_ACCESS: Check = Check {
    name: "peer-access",
    about: "Reports a warning if other machines can act as a cluster member without a certificate, or if a \
            client can do so with its own certificate and thereby get around its permissions.",
    run: |cluster| {
        let known = cluster
            .members
            .iter()
            .filter(|member| member.host.is_some() || !member.peer_urls.is_empty());
        each(known, |member| {
            let listening = member.host.as_ref().map(|host| &host.open_peer_urls[..]);
            let Some(url) = open_url(listening, &member.peer_urls) else {
                return open_to_clients(member).filter(|_| cluster.needs_login == Some(true));
            };
            let text = format!(
                "Anyone who can reach {} at {url} can pose as a member and change any data.",
                member.label()
            );
            Some(
                Finding::new(Severity::Warning, &member.name, text)
                    .control(Action::Settings, "on its machine, to find its settings")
                    .advise("Require peer certificates with TLS and --peer-client-cert-auth. See docs/guides/tls.md."),
            )
        })
    },
};

fn open_to_clients(member: &Member) -> Option<Finding> {
    let text = format!(
        "{} accepts any client's certificate on its peer port, so a client without permissions can join as a member and \
         copy all data.",
        member.label()
    );
    let finding = Finding::new(Severity::Warning, &member.name, text)
        .control(Action::Settings, "on its machine, to find its settings")
        .advise(
            "List the members' names in --peer-cert-allowed-cn, or issue the peer certificates from a CA of their own. \
             See docs/guides/tls.md.",
        );
    member.host.as_ref()?.takes_clients_for_peers.then_some(finding)
}

/// Finds a URL that other machines can use without a certificate. `listening` holds the URLs that, according to the
/// member's own report, need no certificate. If there is no such report, we fall back to the member's advertised URLs
/// and consider only those without TLS, because we can't tell whether the others require a certificate.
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
    about: "Reports a warning if the members have been running for more than a day without scheduled backups, and \
            nobody has saved a snapshot in that time.",
    run: |cluster| {
        if super::backup::is_scheduled(cluster) {
            return Some(Vec::new());
        }
        if cluster.measured().count() < cluster.members.len() {
            return None;
        }
        // A restart resets a member's snapshot counter, so we can only judge the time since the latest restart.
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
                    "No snapshot has been saved in the {:.0} days since the members started, so you may have no \
                     recent backup.",
                    (youngest / DAY).floor()
                );
                vec![Finding::new(Severity::Warning, "", text).run(
                    "etcdctl backup now --backup-target=file:///var/backups/etcd",
                    "makes a backup now. To schedule backups, set ETCD_BACKUP_TARGET on the members. See \
                     docs/guides/backups.md",
                )]
            }
            false => Vec::new(),
        })
    },
};
