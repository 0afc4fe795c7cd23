//! Checks for settings that are unsafe, or that differ between members.

use super::Check;
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Severity};

const QUOTA: &str = "quota-backend-bytes";
const LIMITS_FILE: &str = "limits-file";
const TIMING: &str = "Mismatched timeouts cause unnecessary elections.";
const LIMIT: &str = "A request that one member accepts may be refused by another.";
const HISTORY: &str = "How much history is kept depends on which member is the leader.";

/// The flags that should be equal on all members, each with the consequence of a mismatch.
const SHARED: [(&str, &str); 9] = [
    (
        QUOTA,
        "The member with the smallest quota will stop writes for the whole cluster.",
    ),
    ("heartbeat-interval", TIMING),
    ("election-timeout", TIMING),
    ("max-request-bytes", LIMIT),
    ("max-txn-ops", LIMIT),
    ("auto-compaction-retention", HISTORY),
    (LIMITS_FILE, LIMIT),
    ("quota-guard", "The guard only acts if all voters have it on."),
    (
        "feature-gates",
        "The cluster's behaviour depends on which member leads or responds.",
    ),
];

pub(super) const DIFFER: Check = Check {
    name: "settings-differ",
    about: "Reports a warning if the members have different quotas, timeouts, limits, automatic compaction or \
            feature gates. For members that run etcd, only the quota is compared.",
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
                .advise(remedy(flag))
            })
        });
        Some(findings.collect())
    },
};

fn remedy(flag: &str) -> &'static str {
    match flag {
        LIMITS_FILE => {
            "Copy the same file to all members. They reload it while they run, unless they were started without this flag."
        }
        _ => "Set the same value on all members, and restart them one at a time.",
    }
}

fn value(member: &Member, flag: &str) -> Option<String> {
    match flag {
        // A read replica enforces no quota.
        QUOTA if member.id.is_replica() => None,
        // If the quota is turned off, etcd reports the flag's value, which is negative, whereas Mainstay reports 0.
        // Treat both as 0.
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
    about: "Reports an error if a member runs with --unsafe-no-fsync, and so never syncs its files to disk.",
    run: |cluster| {
        let cost = "A power failure can lose acknowledged writes and damage its files.";
        harmful(cluster, Severity::Error, &[("unsafe-no-fsync", "true", cost)])
    },
};

pub(super) const FORCE_NEW: Check = Check {
    name: "force-new-cluster",
    about: "Reports an error if a member was started with --force-new-cluster, because the flag takes effect again at \
            every restart.",
    run: |cluster| {
        let cost = "Every restart with this flag removes all other members, which splits the cluster.";
        harmful(cluster, Severity::Error, &[("force-new-cluster", "true", cost)])
    },
};

pub(super) const CHECKS_OFF: Check = Check {
    name: "checks-off",
    about: "Reports a note if a member has --strict-reconfig-check or --pre-vote turned off.",
    run: |cluster| {
        let flags = [
            (
                "strict-reconfig-check",
                "false",
                "It will accept membership changes that cost the cluster its quorum.",
            ),
            (
                "pre-vote",
                "false",
                "It will force an election whenever it reconnects after a network failure.",
            ),
        ];
        harmful(cluster, Severity::Note, &flags)
    },
};

/// Finds members with a harmful setting. Each entry of `settings` is a flag, its harmful value and the consequence.
fn harmful(cluster: &Cluster, severity: Severity, settings: &[(&str, &str, &str)]) -> Option<Vec<Finding>> {
    let findings = cluster.members.iter().flat_map(|member| {
        let set = settings
            .iter()
            .filter(move |(flag, value, _)| member.setting(flag) == Some(value));
        set.map(move |(flag, value, cost)| {
            let text = format!("{} has --{flag}={value}. {cost}", member.label());
            Finding::new(severity, &member.name, text).control(
                Action::Settings,
                "on its machine, to find the setting. Remove it and restart the member",
            )
        })
    });
    // For a member that runs etcd, we only see the command line. Finding nothing there proves nothing, so the check
    // counts as skipped unless some member has reported its full settings.
    let findings: Vec<Finding> = findings.collect();
    (!findings.is_empty() || cluster.hosts().next().is_some()).then_some(findings)
}
