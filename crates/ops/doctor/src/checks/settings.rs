//! Settings that are unsafe, or that differ between members.

use super::Check;
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Severity};

const QUOTA: &str = "quota-backend-bytes";
const TIMING: &str = "Members with different timeouts cause needless elections.";
const LIMIT: &str = "One member refuses requests that another one accepts.";
const HISTORY: &str = "The length of the history depends on which member leads.";

/// The flags that must be equal on all members, and the cost of a difference.
const SHARED: [(&str, &str); 8] = [
    (
        QUOTA,
        "The member with the smallest quota stops the writes of all.",
    ),
    ("heartbeat-interval", TIMING),
    ("election-timeout", TIMING),
    ("max-request-bytes", LIMIT),
    ("max-txn-ops", LIMIT),
    ("auto-compaction-retention", HISTORY),
    ("auto-compaction-guard", HISTORY),
    (
        "feature-gates",
        "The behaviour of the cluster depends on which member leads or responds.",
    ),
];

pub(super) const DIFFER: Check = Check {
    name: "settings-differ",
    about: "Whether all members have the same quota, timeouts, request limits, automatic compaction and feature gates. A warning. Members of \
            etcd report only their quota.",
    run: |cluster| {
        cluster.measured().next()?;
        let findings = SHARED.iter().filter_map(|(flag, cost)| {
            let known = cluster
                .members
                .iter()
                .filter_map(|member| Some((member.label(), value(member, flag)?)));
            let values: Vec<(String, String)> = known.collect();
            values.windows(2).any(|pair| pair[0].1 != pair[1].1).then(|| {
                let list: Vec<String> = values
                    .iter()
                    .map(|(name, value)| format!("{name} has {value}"))
                    .collect();
                Finding::new(
                    Severity::Warning,
                    "",
                    format!("--{flag} differs: {}. {cost}", list.join(", ")),
                )
                .control(Action::Settings, "on each machine, to find the setting")
                .advise("Set the same value on all members, and restart one after the other.")
            })
        });
        Some(findings.collect())
    },
};

fn value(member: &Member, flag: &str) -> Option<String> {
    match flag {
        // Without a quota, etcd reports the negative value of the flag, and Mainstay reports 0.
        QUOTA => Some(
            member
                .metrics
                .as_ref()?
                .now("etcd_server_quota_backend_bytes")?
                .max(0.0)
                .to_string(),
        ),
        _ => member.setting(flag).map(str::to_owned),
    }
}

pub(super) const NO_FSYNC: Check = Check {
    name: "unsafe-no-fsync",
    about: "Members that never sync their files. An error.",
    run: |cluster| {
        let cost = "A power failure loses acknowledged writes, and may damage its files.";
        harmful(cluster, Severity::Error, &[("unsafe-no-fsync", "true", cost)])
    },
};

pub(super) const FORCE_NEW: Check = Check {
    name: "force-new-cluster",
    about: "Members that were started with --force-new-cluster. An error, because the flag acts again at each start.",
    run: |cluster| {
        let cost = "Each start with this flag removes all other members, and so splits the cluster.";
        harmful(cluster, Severity::Error, &[("force-new-cluster", "true", cost)])
    },
};

pub(super) const CHECKS_OFF: Check = Check {
    name: "checks-off",
    about: "Members without --strict-reconfig-check or --pre-vote. A note.",
    run: |cluster| {
        let flags = [
            (
                "strict-reconfig-check",
                "false",
                "It accepts membership changes that leave no quorum.",
            ),
            (
                "pre-vote",
                "false",
                "It causes an election whenever it returns from a network failure.",
            ),
        ];
        harmful(cluster, Severity::Note, &flags)
    },
};

/// Finds members with one of these settings: a flag, its value, and the cost.
fn harmful(cluster: &Cluster, severity: Severity, settings: &[(&str, &str, &str)]) -> Option<Vec<Finding>> {
    let findings = cluster.members.iter().flat_map(|member| {
        let set = settings
            .iter()
            .filter(move |(flag, value, _)| member.setting(flag) == Some(value));
        set.map(move |(flag, value, cost)| {
            let text = format!("{} has --{flag}={value}. {cost}", member.label());
            Finding::new(severity, &member.name, text).control(
                Action::Settings,
                "on its machine, to find the setting. Remove it, and then restart the member",
            )
        })
    });
    // A harmless command line proves nothing about a member of etcd, because it has other sources of settings.
    let findings: Vec<Finding> = findings.collect();
    (!findings.is_empty() || cluster.hosts().next().is_some()).then_some(findings)
}
