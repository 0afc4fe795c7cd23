//! Checks for `migrate check`: what must be true before Mainstay replaces the etcd members of a cluster.
//!
//! Mainstay applies log entries as the newest patch release of the cluster's release line does. An older patch release
//! applies a few entries differently, and if such an entry is committed in a mixed cluster, the members end up with
//! different data. Each of those differences has its own check, which only reports clusters where the entry can occur.
//! docs/reference/versions.md lists the differences, and docs/decisions/old-patch-releases.md says how we found them.

use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};

use super::{Check, quoted};
use crate::facts::{Cluster, LocalSettings, Member};
use crate::finding::{Action, Finding, Severity};

/// The first patch release of each release line that has a certain fix. Lines that aren't listed always had it.
type Fix = &'static [Version];

/// The oldest release whose source we have compared with the newest. kubeadm 1.30 installs it.
const OLDEST: Version = Version::new(3, 5, 12);
/// Permissions are checked in nested transactions, and for the `prev_kv` and `lease` of a put in a transaction
/// (CVE-2026-33343, CVE-2026-44283; etcd: etcdserver/apply/apply_auth.go).
const TXN_PERMISSIONS: Fix = &[Version::new(3, 5, 30), Version::new(3, 6, 11)];
/// Permissions are still checked while an alarm is raised (etcd 3.5: etcdserver/apply.go, `Alarm`).
const ALARM_PERMISSIONS: Fix = &[Version::new(3, 5, 36)];
/// A put in a nested transaction is refused during a NOSPACE alarm (etcd: storage/quota.go, `costTxnReq`).
const NESTED_PUTS: Fix = &[
    Version::new(3, 5, 33),
    Version::new(3, 6, 14),
    Version::new(3, 7, 1),
];
/// `member update` leaves a learner a learner (etcd issue 21694).
const LEARNER_UPDATE: Fix = &[Version::new(3, 5, 31), Version::new(3, 6, 12)];
/// Member lists, alarms, leases and compaction need a login (CVE-2026-33413).
const LOGIN_REQUIRED: Fix = &[Version::new(3, 5, 28), Version::new(3, 6, 9)];

/// Above this share of the quota, we assume that a NOSPACE alarm may be raised during the migration.
const NEARLY_FULL: f64 = 0.75;

/// The settings that Mainstay acts on and etcd 3.5 doesn't know, as variables and as keys of the configuration file
/// (etcd: embed/config.go). Those that only matter at a member's first start are left out.
const UNKNOWN_IN_3_5: [&str; 19] = [
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "experimental-warning-unary-request-duration",
    "feature-gates",
    "log-format",
    "max-learners",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

const SHOW_VERSIONS: &str = "etcdctl endpoint status --cluster -w table";

pub(super) const RELEASE: Check = Check {
    name: "etcd-release",
    about: "Reports an error if a member runs an etcd release that Mainstay can't replace: one before 3.5.12, or one \
            after 3.7.",
    run: |cluster| {
        let findings = releases(cluster)?.into_iter().filter_map(|(member, release)| {
            let (problem, advice) = match release {
                _ if release < ReleaseLine::V3_5.version() => (
                    "Mainstay would upgrade the cluster to 3.5, and you could not go back",
                    "Upgrade the cluster to the newest etcd 3.5 first, one minor release at a time.",
                ),
                _ if release < OLDEST => (
                    "We haven't verified that releases before 3.5.12 apply requests as Mainstay does",
                    "Upgrade all members to the newest etcd 3.5 first.",
                ),
                _ if release.minor_only() > ReleaseLine::V3_7.version() => (
                    "This version of Mainstay can only replace etcd 3.5 to 3.7",
                    "Use a newer Mainstay, or downgrade the cluster to etcd 3.7 first.",
                ),
                _ => return None,
            };
            let text = format!("{} runs etcd {release}. {problem}.", member.label());
            let finding = Finding::new(Severity::Error, &member.name, text).advise(advice);
            Some(finding.run(SHOW_VERSIONS, "shows the version of each member"))
        });
        Some(findings.collect())
    },
};

pub(super) const PERMISSIONS: Check = Check {
    name: "release-auth",
    about: "Reports an error if authentication is enabled in a cluster of several members, and one of them runs an \
            etcd before 3.5.30 or 3.6.11. Those releases apply some transactions that Mainstay refuses for lack of a \
            permission.",
    run: |cluster| {
        let old = diverging(cluster, TXN_PERMISSIONS)?;
        if old.is_empty() || !cluster.needs_login? {
            return Some(Vec::new());
        }
        let findings = old.into_iter().map(|(member, release)| {
            let text = format!(
                "{} runs etcd {release} with authentication enabled. That release skips some permission checks inside \
                 transactions (CVE-2026-44283), so it would store writes that Mainstay refuses, and the members would \
                 end up with different data.",
                member.label()
            );
            upgrade(Finding::new(Severity::Error, &member.name, text), release)
        });
        Some(findings.collect())
    },
};

pub(super) const NO_SPACE: Check = Check {
    name: "release-nospace",
    about: "Finds etcd releases that store certain writes during a NOSPACE alarm, which Mainstay refuses: puts in \
            nested transactions (before 3.5.33, 3.6.14 and 3.7.1), and writes without permission (before 3.5.36). This \
            is an error above 75 % of the quota, and a note below. Kubernetes sends no nested transactions.",
    run: |cluster| {
        let nests = !cluster.migration.as_ref()?.is_kubernetes_only;
        let shares = cluster.members.iter().filter_map(Member::used_share);
        // Without a quota, no member raises the alarm.
        let Some(share) = shares.max_by(f64::total_cmp) else {
            return Some(Vec::new());
        };
        let may_log_in = cluster.needs_login != Some(false);
        let hazards = [
            (NESTED_PUTS, nests, "puts inside nested transactions"),
            (
                ALARM_PERMISSIONS,
                may_log_in,
                "changes by users who lack the permission",
            ),
        ];
        let mut findings = Vec::new();
        for (fix, _, writes) in hazards.into_iter().filter(|(_, applies, _)| *applies) {
            for (member, release) in diverging(cluster, fix)? {
                let text = format!(
                    "{} runs etcd {release}, which still applies {writes} while a NOSPACE alarm is raised. Mainstay \
                     refuses them, so the data could diverge if the database fills up during the migration. It is now \
                     at {:.0}% of its quota.",
                    member.label(),
                    share * 100.0
                );
                let has_alarm = cluster.alarms.as_ref().is_some_and(|alarms| !alarms.is_empty());
                findings.push(match has_alarm || share > NEARLY_FULL {
                    true => upgrade(Finding::new(Severity::Error, &member.name, text), release).advise(
                        "You can avoid the upgrade if you bring the database below 75% of its quota.",
                    ),
                    false => Finding::new(Severity::Note, &member.name, text).advise(
                        "You don't need to upgrade etcd, as long as the database stays below its quota.",
                    ),
                });
            }
        }
        Some(findings)
    },
};

pub(super) const LEARNER: Check = Check {
    name: "release-learner",
    about: "Reports a warning if the cluster has a learner, and a member runs an etcd before 3.5.31 or 3.6.12. Those \
            releases list a learner as a voter after 'member update'.",
    run: |cluster| {
        let old = diverging(cluster, LEARNER_UPDATE)?;
        let learners = cluster.members.iter().filter(|member| member.awaits_promotion());
        let findings = learners.filter_map(|learner| {
            let text = format!(
                "{} is a learner. If you changed its peer URLs with 'member update', etcd {} would list it as a voter \
                 and Mainstay would not.",
                learner.label(),
                old.first()?.1
            );
            let finding = Finding::new(Severity::Warning, &learner.name, text)
                .advise("While it is a learner, leave its peer URLs as they are until the migration is complete.");
            let promote = format!("etcdctl member promote {:x}", learner.id);
            Some(finding.run(promote, "if it is meant to vote"))
        });
        Some(findings.collect())
    },
};

pub(super) const ANONYMOUS: Check = Check {
    name: "anonymous-calls",
    about: "Reports a warning if authentication is enabled and a member runs an etcd before 3.5.28 or 3.6.9, which \
            answers some calls without a login that Mainstay refuses.",
    run: |cluster| {
        let mut old = releases(cluster)?;
        old.retain(|(_, release)| lacks(*release, LOGIN_REQUIRED));
        if old.is_empty() || !cluster.needs_login? {
            return Some(Vec::new());
        }
        let text = format!(
            "etcd {} lets clients list members and alarms, use leases and compact without logging in. Mainstay requires \
             a login for those calls, as newer etcd releases do, and the root role for compaction.",
            old[0].1
        );
        Some(vec![
            Finding::new(Severity::Warning, "", text)
                .advise("Make sure that all clients log in. Upgrade Patroni first, because old releases such as 3.0.2 \
                    list the members without logging in.")
                .run("etcdctl user list", "shows the users that clients can log in as"),
        ])
    },
};

pub(super) const CLUSTER_VERSION: Check = Check {
    name: "cluster-version",
    about: "Reports an error if the cluster version, from which Mainstay learns which etcd release to behave like, is \
            undecided or doesn't match the members, or if --emulated-version names another release.",
    run: |cluster| {
        let facts = cluster.migration.as_ref()?;
        let version = facts.cluster_version.as_ref()?.parse::<Version>().ok();
        let error = |member: &str, text: String| Finding::new(Severity::Error, member, text);
        let Some(version) = version.filter(|version| *version > MIN_CLUSTER_VERSION) else {
            let text = "The cluster version is undecided, so Mainstay can't tell which etcd release to behave like. \
                        etcd only decides it once all members have been running at the same time.";
            return Some(vec![
                error("", text.to_owned())
                    .run("etcdctl member list -w table", "shows the members")
                    .advise("Start the members that are missing, or remove them, and wait a few seconds."),
            ]);
        };
        let line = format!("{}.{}", version.major, version.minor);
        let mut findings = Vec::new();
        for (member, release) in releases(cluster)? {
            let name = member.label();
            if release.minor_only() != version.minor_only() {
                let text = format!(
                    "{name} runs etcd {release}, but the cluster version is {line}. Release lines apply some \
                     transactions differently, so an upgrade or downgrade must not overlap with the migration."
                );
                findings.push(
                    error(&member.name, text)
                        .run(SHOW_VERSIONS, "shows the version of each member")
                        .advise("Finish the upgrade or downgrade with etcd first."),
                );
            }
            let emulated = facts.local.get(&member.id).and_then(|local| local.emulated);
            if emulated.is_some_and(|emulated| emulated != ReleaseLine::of(version)) {
                let text = format!(
                    "{name} has an --emulated-version other than {line}, so replacing it would also change its release \
                     line."
                );
                findings.push(
                    error(&member.name, text).control(Action::Settings, "to find the setting. Remove it"),
                );
            }
        }
        Some(findings)
    },
};

pub(super) const V2_API: Check = Check {
    name: "v2-api",
    about: "Reports an error if a member serves the v2 API, which Mainstay doesn't have.",
    run: |cluster| {
        let facts = cluster.migration.as_ref()?;
        let is_unknown = |(member, release): &(&Member, Version)| {
            ReleaseLine::of(*release) == ReleaseLine::V3_5 && !facts.serves_v2.contains_key(&member.id)
        };
        let mut members = (cluster.members.iter())
            .filter(|member| facts.serves_v2.get(&member.id) == Some(&true))
            .peekable();
        if members.peek().is_none() && releases(cluster)?.iter().any(is_unknown) {
            return None;
        }
        let findings = members.map(|member| {
            let text = format!(
                "{} serves the v2 API. Mainstay doesn't have it, and a single v2 write would stop every Mainstay member.",
                member.label()
            );
            Finding::new(Severity::Error, &member.name, text)
                .advise("Move your clients to the v3 API, and delete all v2 keys.")
                .control(Action::Settings, "on its machine, to find --enable-v2. Remove it")
                .advise("Restart each member once with --snapshot-count=1, so that old v2 writes leave its WAL.")
        });
        Some(findings.collect())
    },
};

pub(super) const SETTINGS: Check = Check {
    name: "etcd-settings",
    about: "Reads the settings of the etcd members on this machine. Reports settings that Mainstay refuses, and \
            variables or keys in the configuration file that the member's etcd release ignores but Mainstay acts on.",
    run: |cluster| {
        let facts = cluster.migration.as_ref()?;
        let refused = facts.refusals.iter().map(|reason| {
            let text = format!("Mainstay would refuse to start with the settings on this machine: {reason}.");
            Finding::new(Severity::Error, "", text)
                .advise("Correct the settings, and restart etcd with them.")
        });
        let mut findings: Vec<Finding> = refused.collect();
        for member in cluster.etcd_members() {
            if let (Some(local), Some(release)) = (facts.local.get(&member.id), member.release()) {
                findings.extend(dormant_settings(member, local, release));
            }
        }
        (!findings.is_empty() || !facts.local.is_empty()).then_some(findings)
    },
};

pub(super) const DOWNTIME: Check = Check {
    name: "downtime",
    about: "Reports a warning if the cluster has fewer than three voters, because it then loses its quorum while a \
            member is being replaced.",
    run: |cluster| {
        let is_small =
            cluster.voters().count() < 3 && cluster.etcd_members().any(|member| !member.is_learner);
        let text =
            "The cluster has fewer than three voters, so it will be unavailable while a member restarts.";
        let finding = Finding::new(Severity::Warning, "", text)
            .run("etcdctl member list -w table", "shows the voters")
            .advise("Choose a time when clients can tolerate a short outage.");
        (!cluster.may_lack_members).then(|| Vec::from_iter(is_small.then_some(finding)))
    },
};

/// Reports the settings that have no effect today, but would have one under Mainstay.
fn dormant_settings(member: &Member, local: &LocalSettings, release: Version) -> Vec<Finding> {
    let name = member.label();
    let line = ReleaseLine::of(release);
    let is_ignored = |setting: &str| match setting.split_once("-transport-security.") {
        Some((_, "crl-file")) => true,
        Some((_, "allowed-cn" | "allowed-hostname")) => release < Version::new(3, 5, 14),
        Some((_, key)) => key == "skip-client-san-verification" && line == ReleaseLine::V3_5,
        None => match (line, setting) {
            (_, "experimental-max-learners" | "experimental-set-member-localaddr") => true,
            (ReleaseLine::V3_5, "peer-skip-client-san-verification") => local.file.is_none(),
            (ReleaseLine::V3_5, _) => UNKNOWN_IN_3_5.contains(&setting),
            (ReleaseLine::V3_6, _) => false,
            (ReleaseLine::V3_7, _) => setting.starts_with("experimental-"),
        },
    };
    let dormant = local.names.iter().filter(|setting| is_ignored(setting));
    let findings = dormant.map(|setting| {
        let written = match &local.file {
            Some(file) => format!("{setting} in {file}"),
            None => format!("ETCD_{}", setting.to_uppercase().replace('-', "_")),
        };
        let text = format!("{name} has {written}, which etcd {release} ignores but Mainstay would act on.");
        // A TLS setting that suddenly takes effect can lock out clients and peers, or let strangers in.
        let severity =
            match setting.contains("-transport-security.") || setting.ends_with("-san-verification") {
                true => Severity::Error,
                false => Severity::Warning,
            };
        let finding = Finding::new(severity, &member.name, text);
        match &local.file {
            Some(_) => finding.advise("Remove it from the file, unless you want it to take effect."),
            None => finding.control(
                Action::Settings,
                "to find it. Remove it, unless you want it to take effect",
            ),
        }
    });
    let mut findings: Vec<Finding> = findings.collect();
    let has = |setting: &str| local.names.iter().any(|name| name == setting);
    if let Some(file) = &local.file
        && line == ReleaseLine::V3_5
        && has("auto-compaction-retention")
        && !has("auto-compaction-mode")
        && member.setting("auto-compaction-retention") != Some("0")
    {
        let text = format!(
            "{name} has auto-compaction-retention without auto-compaction-mode in {file}. etcd 3.5 ignores that, but \
             Mainstay would start to discard old revisions."
        );
        let keep = r#"'s/^auto-compaction-retention:.*/auto-compaction-retention: "0"/'"#;
        findings.push(
            Finding::new(Severity::Error, &member.name, text)
                .run(
                    format!("sed -i {keep} {}", quoted(file)),
                    "to keep all history, as etcd does now",
                )
                .advise(
                    "If you do want compaction, add 'auto-compaction-mode: periodic' to the file instead.",
                ),
        );
    }
    findings
}

/// The running etcd members with their releases. `None` if one of them reports a version that we can't parse.
fn releases(cluster: &Cluster) -> Option<Vec<(&Member, Version)>> {
    let running = cluster.etcd_members().filter(|member| member.status.is_some());
    running.map(|member| Some((member, member.release()?))).collect()
}

/// The etcd members whose data could diverge from a Mainstay member's because they lack `fix`. A cluster of one member
/// never runs both programs at once, and the check `etcd-release` deals with releases before [`OLDEST`].
fn diverging(cluster: &Cluster, fix: Fix) -> Option<Vec<(&Member, Version)>> {
    let is_single = cluster.members.len() == 1 && !cluster.may_lack_members;
    let mut members = releases(cluster)?;
    members.retain(|(_, release)| !is_single && *release >= OLDEST && lacks(*release, fix));
    Some(members)
}

fn lacks(release: Version, fix: Fix) -> bool {
    fix.iter()
        .any(|fixed| fixed.minor_only() == release.minor_only() && release < *fixed)
}

/// Advises an upgrade to the first patch release that has all fixes, so that one upgrade is enough.
fn upgrade(finding: Finding, release: Version) -> Finding {
    let fixes = [TXN_PERMISSIONS, ALARM_PERMISSIONS, NESTED_PUTS, LEARNER_UPDATE].concat();
    let of_line = fixes
        .into_iter()
        .filter(|fixed| fixed.minor_only() == release.minor_only());
    let target = of_line.max().unwrap_or(release);
    finding
        .advise(format!(
            "First upgrade the etcd members to {target} or a later patch release, one at a time."
        ))
        .run(SHOW_VERSIONS, "shows the version of each member")
}
