//! The size of the data file.

use api::etcdserverpb::{AlarmType, StatusResponse};
use types::MemberId;

use super::{Check, each, megabytes};
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Severity};

/// etcd's quota if the member does not report it.
const QUOTA_DEFAULT: f64 = 2.0 * 1024.0 * 1024.0 * 1024.0;

/// A smaller file is not worth a defragmentation.
const FRAGMENTED_MIN: i64 = 100 << 20;

pub(super) const ALARM: Check = Check {
    name: "alarm",
    about: "The alarms, which stop all writes.",
    run: |cluster| {
        // Each member that refuses a write raises NOSPACE for the same full store, so the fullest one speaks for all.
        let share_of = |id: MemberId| {
            cluster
                .members
                .iter()
                .find(|member| member.id == id)
                .and_then(used_share)
                .unwrap_or(0.0)
        };
        let (full, others): (Vec<&(MemberId, AlarmType)>, Vec<_>) = cluster
            .alarms
            .as_ref()?
            .iter()
            .partition(|(_, alarm)| *alarm == AlarmType::Nospace);
        let fullest = full
            .into_iter()
            .max_by(|one, other| share_of(one.0).total_cmp(&share_of(other.0)));
        let findings = others.into_iter().chain(fullest).map(|(id, alarm)| {
            let member = cluster.members.iter().find(|member| member.id == *id);
            let name = match member {
                Some(member) => member.label(),
                None if *id == MemberId::NONE => "A member".to_owned(),
                None => format!("{id:x}"),
            };
            let mut finding = match alarm {
                AlarmType::Corrupt => Finding::new(
                    Severity::Error,
                    &name,
                    format!("{name} has the alarm CORRUPT, because the members' data differs. The cluster accepts no writes."),
                )
                .run("etcdctl endpoint hashkv --cluster", "shows which members differ. Disarm the alarm after the repair")
                .advise("The alarm can name a healthy member: unless a quorum agrees against the leader, the periodic check blames a follower.")
                .advise(super::members::CHOOSE_DATA),
                _ if member.is_none() && *id != MemberId::NONE && !cluster.may_lack_members => {
                    let text = format!("The former member {name} has left the alarm NOSPACE. The cluster accepts no writes.");
                    Finding::new(Severity::Error, &name, text).run("etcdctl alarm disarm", "writes continue if there is space")
                }
                _ => no_space(cluster, &name, member),
            };
            finding.alarm = Some(*alarm);
            if *id == MemberId::NONE {
                finding.member.clear();
            }
            finding
        });
        Some(findings.collect())
    },
};

/// The alarm can outlast its cause: members of etcd keep it until it is disarmed, even if the member that raised it is
/// down. `member` is the one that raised it.
fn no_space(cluster: &Cluster, name: &str, member: Option<&Member>) -> Finding {
    let finding = |why: &str| {
        let text = format!("{name} has raised the alarm NOSPACE{why}. The cluster accepts no writes.");
        Finding::new(Severity::Error, name, text)
    };
    let share_of = |member: &Member| used_share(member).unwrap_or(0.0);
    let (share, subject) = match member.filter(|member| member.status.is_some()) {
        Some(member) => (Some(share_of(member)), "and now"),
        None => {
            let shares = cluster.running().map(|(member, _)| share_of(member));
            (shares.max_by(f64::total_cmp), "but the fullest running member")
        }
    };
    if let Some(share) = share.filter(|share| *share < 0.9) {
        let why = format!(", {subject} uses only {:.0} % of its quota", share * 100.0);
        return with_contents(finding(&why), cluster)
            .run("etcdctl alarm disarm", "writes continue if there is space")
            .advise(
                "If the alarm returns at once, look for a stalled snapshot download or large read, and stop that client. The old \
                 pages that it holds count against the quota.",
            )
            .advise(PREVENT);
    }
    let headers = cluster.running().filter_map(|(_, status)| status.header.as_ref());
    let revision = headers.map(|header| header.revision).max().unwrap_or_default();
    let full = with_contents(finding(": its quota is used up"), cluster);
    let is_compacted = |(_, metrics): (_, &crate::Window)| {
        metrics.now("etcd_debugging_mvcc_compact_revision") == Some(revision as f64)
    };
    // A second compaction at the same revision would fail.
    let compacted = match cluster.measured().any(is_compacted) {
        true => full.advise("No old revisions are left. Delete keys, and run 'doctor' again."),
        false => full.run(
            format!("etcdctl compaction --physical {revision}"),
            "deletes old revisions. If that frees too little, delete keys, and run 'doctor' again",
        ),
    };
    let runs_etcd = cluster
        .members
        .iter()
        .any(|member| member.is_mainstay() != Some(true));
    let defragmented = match runs_etcd {
        true => compacted.run("etcdctl defrag --cluster", "gives the space back"),
        false => compacted,
    };
    defragmented
        .run("etcdctl alarm disarm", "after that")
        .advise(PREVENT)
}

const PREVENT: &str = "To prevent a repeat, set --auto-compaction-retention=1h on all members so that old revisions are removed, or raise \
    --quota-backend-bytes if the current keys need the space (at most 8 GiB are usual).";

/// Adds what fills the store.
fn with_contents(finding: Finding, cluster: &Cluster) -> Finding {
    let size = |bytes: u64| match bytes {
        ..0x10_0000 => format!("{} KiB", bytes.div_ceil(1024)),
        _ => megabytes(bytes as f64),
    };
    let Some(space) = cluster.space.as_ref().filter(|space| !space.prefixes.is_empty()) else {
        return match cluster
            .members
            .iter()
            .any(|member| member.is_mainstay() == Some(true))
        {
            true => finding.run(
                "mainstay ctl top space",
                "shows the prefixes with the most bytes, and what a compaction frees",
            ),
            false => finding,
        };
    };
    let largest: Vec<String> = space
        .prefixes
        .iter()
        .map(|(prefix, bytes)| format!("{prefix} ({})", size(*bytes)))
        .collect();
    finding.advise(format!(
        "The largest prefixes are {}. A compaction frees about {}.",
        largest.join(", "),
        size(space.old_bytes)
    ))
}

/// The quota of a member in bytes. `None` if it has no limit.
fn quota(member: &Member, status: &StatusResponse) -> Option<f64> {
    let reported = match status.db_size_quota {
        // Older releases report it only as a metric.
        0 => member
            .metrics
            .as_ref()
            .and_then(|metrics| metrics.now("etcd_server_quota_backend_bytes")),
        quota => Some(quota as f64),
    };
    match reported {
        Some(..0.0) => None,
        None | Some(0.0) => Some(QUOTA_DEFAULT),
        quota => quota,
    }
}

/// The share of its quota that a member uses. `None` if it has no limit or does not respond.
fn used_share(member: &Member) -> Option<f64> {
    let status = member.status.as_ref()?;
    // etcd compares the size of the file, Mainstay the part in use.
    let used = match member.is_mainstay() {
        Some(true) => status.db_size_in_use,
        _ => status.db_size,
    };
    Some(used as f64 / quota(member, status)?)
}

pub(super) const QUOTA: Check = Check {
    name: "quota",
    about: "The share of --quota-backend-bytes that is used. A note from 65 % on, a warning from 75 %, an error from 85 %. Writes end at 100 %.",
    run: |cluster| {
        // The fullest member stops the writes of all, and `alarm` already explains a store that is full.
        let share_of = |member: &Member| used_share(member).unwrap_or(0.0);
        let fullest = cluster
            .running()
            .max_by(|one, other| share_of(one.0).total_cmp(&share_of(other.0)));
        let has_alarm = cluster
            .alarms
            .iter()
            .flatten()
            .any(|(_, alarm)| *alarm == AlarmType::Nospace);
        each(fullest.into_iter(), |(member, status)| {
            let share = used_share(member).filter(|_| !has_alarm)?;
            let severity = Severity::above(share, [0.65, 0.75, 0.85])?;
            let text = format!(
                "{} uses {:.0} % of its quota of {}. At 100 %, the cluster accepts no more writes.",
                member.label(),
                share * 100.0,
                megabytes(quota(member, status)?),
            );
            let finding = Finding::new(severity, &member.name, text);
            let finding =
                match status.db_size_in_use < status.db_size / 2 && member.is_mainstay() != Some(true) {
                    true => finding.run(
                        defragment(member),
                        "frees more than half. The member does not respond during that",
                    ),
                    false => finding,
                };
            Some(
                with_contents(finding, cluster)
                    .run("etcdctl endpoint status -w table", "shows the sizes")
                    .advise(PREVENT),
            )
        })
    },
};

/// The time until a member reaches its quota. `None` if it has reached it, does not grow, or does not report its growth.
pub fn seconds_until_full(member: &Member) -> Option<f64> {
    let (status, growth) = (
        member.status.as_ref()?,
        member.host.as_ref()?.growth_bytes_per_second?,
    );
    let free = quota(member, status)? - status.db_size_in_use as f64;
    (growth > 0.0 && free > 0.0).then(|| free / growth)
}

pub(super) const FORECAST: Check = Check {
    name: "quota-forecast",
    about: "When the quota will be used up, by the growth in the last 18 minutes. A warning within 4 hours, an error within 1 hour. Only members \
            that run Mainstay with its console report their growth.",
    run: |cluster| {
        cluster.hosts().next()?;
        // All members grow alike, and the first full one stops the writes of all.
        let forecasts = cluster
            .members
            .iter()
            .filter_map(|member| Some((member, seconds_until_full(member)? / 60.0)));
        let first = forecasts.min_by(|one, other| one.1.total_cmp(&other.1));
        let finding = first.filter(|(_, minutes)| *minutes < 240.0).map(|(member, minutes)| {
            let severity = if minutes < 60.0 { Severity::Error } else { Severity::Warning };
            let text = format!("At its current growth, {} reaches its quota in about {:.0} min. Then the cluster accepts no more writes.", member.label(), minutes.ceil());
            Finding::new(severity, &member.name, text)
                .run("etcdctl console", "the pages Space and Traffic show the prefix that grows, and its writer")
                .advise("Stop the writer, delete keys that you do not need and compact, or raise --quota-backend-bytes.")
        });
        Some(finding.into_iter().collect())
    },
};

/// A variable works whether or not it is already set. `etcdctl` refuses a flag whose variable is set.
fn defragment(member: &Member) -> String {
    format!(
        "ETCDCTL_ENDPOINTS={} etcdctl defrag",
        super::quoted(&member.client_urls.join(","))
    )
}

pub(super) const FRAGMENTED: Check = Check {
    name: "fragmented",
    about: "Free space within the data file. A note if it is more than 45 % of a file of more than 100 MiB. Members that run Mainstay give it back \
            by themselves.",
    run: |cluster| {
        each(cluster.running(), |(member, status)| {
            let free = status.db_size - status.db_size_in_use;
            let is_large = status.db_size > FRAGMENTED_MIN && free as f64 > status.db_size as f64 * 0.45;
            (is_large && member.is_mainstay() != Some(true)).then(|| {
                let text = format!(
                    "{} of the {} in the data file of {} are free.",
                    megabytes(free as f64),
                    megabytes(status.db_size as f64),
                    member.label()
                );
                Finding::new(Severity::Note, &member.name, text).run(
                    defragment(member),
                    "at a quiet time, the leader last: the member does not respond during that",
                )
            })
        })
    },
};

pub(super) const COMPACTION: Check = Check {
    name: "compaction",
    about: "Old revisions. A warning if most of the data file are revisions that newer ones have replaced, and there was no compaction for an hour.",
    run: |cluster| {
        let now = super::now();
        let known = cluster.measured().filter_map(|(member, metrics)| {
            let kept = metrics.now("etcd_debugging_mvcc_current_revision")?
                - metrics.now("etcd_debugging_mvcc_compact_revision")?;
            let keys = metrics.now("etcd_debugging_mvcc_keys_total")?;
            let last = metrics.now("etcd_debugging_mvcc_db_compaction_last")?;
            // A member that restarts forgets the time of the last compaction.
            let started = metrics.now("process_start_time_seconds").unwrap_or(0.0);
            Some((member, kept, keys, now - last.max(started)))
        });
        let mut findings = each(known, |(member, kept, keys, age)| {
            (kept > 100_000.0 && kept > 2.0 * keys && age > 3600.0).then(|| {
                let text = format!("There are {kept:.0} revisions of {keys:.0} keys, and no compaction for an hour. They fill the data file.");
                Finding::new(Severity::Warning, &member.name, text)
                .control(Action::Settings, "on its machine, to find its settings")
                .advise(
                    "Set --auto-compaction-retention=1h on all members. In a Kubernetes cluster, the API server compacts every 5 minutes; check its \
                     --etcd-compaction-interval.",
                )
            })
        })?;
        // All members have the same revisions.
        findings.truncate(1);
        Some(findings)
    },
};
