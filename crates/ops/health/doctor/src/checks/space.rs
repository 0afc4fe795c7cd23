//! Checks of the data file's size: alarms, the quota, fragmentation and missing compactions.

use api::etcdserverpb::AlarmType;
use gocompat::format_size;
use types::MemberId;

use super::{Check, each};
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Impact, Severity};

/// Files below this size in bytes aren't worth defragmenting.
const FRAGMENTED_MIN: i64 = 100 << 20;

pub(super) const ALARM: Check = Check {
    name: "alarm",
    about: "Reports an error if a NOSPACE or CORRUPT alarm is active, because either alarm stops all writes.",
    run: |cluster| {
        // Every member that refuses a write raises its own NOSPACE alarm. They all have the same cause, so we report
        // only the fullest member.
        let share_of = |id: MemberId| {
            let member = cluster.members.iter().find(|member| member.id == id);
            member.map_or(0.0, quota_share)
        };
        let (full, others): (Vec<&(MemberId, AlarmType)>, Vec<_>) = cluster
            .alarms
            .as_ref()?
            .iter()
            .partition(|(_, alarm)| *alarm == AlarmType::Nospace);
        let fullest = full
            .into_iter()
            .max_by(|one, other| share_of(one.0).total_cmp(&share_of(other.0)));
        let reported = others.into_iter().chain(fullest);
        let findings = reported.map(|(id, alarm)| active_alarm(cluster, *id, *alarm));
        Some(findings.collect())
    },
};

/// The share of its quota that a member uses, or 0 if it has no quota or doesn't respond.
fn quota_share(member: &Member) -> f64 {
    member.used_share().unwrap_or(0.0)
}

/// The finding for an alarm of the member `id`, which is `MemberId::NONE` if we don't know whose alarm it is.
fn active_alarm(cluster: &Cluster, id: MemberId, alarm: AlarmType) -> Finding {
    let member = cluster.members.iter().find(|member| member.id == id);
    let name = match member {
        Some(member) => member.label(),
        None if id == MemberId::NONE => "A member".to_owned(),
        None => format!("{id:x}"),
    };
    let is_former_member = member.is_none() && id != MemberId::NONE && !cluster.may_lack_members;
    let finding = match alarm {
        AlarmType::Corrupt => corrupt(&name),
        _ if is_former_member => {
            let text = format!(
                "The former member {name} left a NOSPACE alarm behind, so the cluster is refusing writes."
            );
            Finding::new(Severity::Error, &name, text).run(
                "etcdctl alarm disarm",
                "lets writes resume if there is enough space",
            )
        }
        _ => no_space(cluster, &name, member),
    };
    let summary = match alarm {
        AlarmType::Corrupt => "A member's data is corrupt (alarm CORRUPT), so writes are refused.",
        _ => "The database is full (alarm NOSPACE), so writes are refused.",
    };
    let mut finding = finding.causes(Impact::Outage, summary);
    finding.alarm = Some(alarm);
    if id == MemberId::NONE {
        finding.member.clear();
    }
    finding
}

fn corrupt(name: &str) -> Finding {
    let text = format!(
        "{name} has a CORRUPT alarm because the members' data differs. The cluster is refusing writes."
    );
    Finding::new(Severity::Error, name, text)
        .run(
            "etcdctl endpoint hashkv --cluster",
            "shows which members differ. Disarm the alarm only after the repair",
        )
        .advise(
            "If the leader runs etcd, the alarm may name a healthy member, because etcd always blames a \
             follower.",
        )
        .advise(super::members::CHOOSE_DATA)
}

/// The finding for a NOSPACE alarm that `member` has raised. The store may no longer be full, because etcd keeps the
/// alarm until someone disarms it, even if the member that raised it is down.
fn no_space(cluster: &Cluster, name: &str, member: Option<&Member>) -> Finding {
    let finding = |why: &str| {
        let text = format!("{name} has raised a NOSPACE alarm{why}. The cluster is refusing writes.");
        Finding::new(Severity::Error, name, text)
    };
    let (share, subject) = match member.filter(|member| member.status.is_some()) {
        Some(member) => (Some(quota_share(member)), "but now"),
        None => {
            let shares = cluster.running().map(|(member, _)| quota_share(member));
            (shares.max_by(f64::total_cmp), "but the fullest running member")
        }
    };
    if let Some(share) = share.filter(|share| *share < 0.9) {
        let why = format!(", {subject} uses only {:.0} % of its quota", share * 100.0);
        return with_contents(finding(&why), cluster)
            .run("etcdctl alarm disarm", "lets writes resume if there is enough space")
            .advise(
                "If the alarm comes straight back, look for a stalled snapshot download or large read and stop that \
                 client, because the old pages that it holds count against the quota.",
            )
            .advise(PREVENT);
    }
    let headers = cluster.running().filter_map(|(_, status)| status.header.as_ref());
    let revision = headers.map(|header| header.revision).max().unwrap_or_default();
    let full = with_contents(finding(" because its quota is used up"), cluster);
    let is_compacted = |(_, metrics): (_, &crate::Window)| {
        metrics.now("etcd_debugging_mvcc_compact_revision") == Some(revision as f64)
    };
    // If the store is already compacted at its current revision, don't suggest another compaction, because it would
    // fail.
    let compacted = match cluster.measured().any(is_compacted) {
        true => full.advise(
            "There are no old revisions left to compact. Delete some keys, and then run 'doctor' \
            again.",
        ),
        false => full.run(
            format!("etcdctl compaction --physical {revision}"),
            "discards old revisions. If that doesn't free enough, delete some keys and run 'doctor' again",
        ),
    };
    compacted
        .run("etcdctl defrag --cluster", "shrinks the data files")
        .run("etcdctl alarm disarm", "once there is space again")
        .advise(PREVENT)
}

const PREVENT: &str = "To keep the database from filling up, set --auto-compaction-retention=1h on all members. If \
    your current keys need the space, raise --quota-backend-bytes (up to 8 GiB is common). See \
    docs/runbooks/full-database.md.";

/// Adds a step that names the largest prefixes, or a command that shows them if we don't know them.
fn with_contents(finding: Finding, cluster: &Cluster) -> Finding {
    let Some(space) = cluster.space.as_ref().filter(|space| !space.prefixes.is_empty()) else {
        return match cluster
            .members
            .iter()
            .any(|member| member.is_mainstay() == Some(true))
        {
            true => finding.run(
                "mainstay ctl top space",
                "shows the largest prefixes, and how much a compaction would free",
            ),
            false => finding,
        };
    };
    let largest: Vec<String> = space
        .prefixes
        .iter()
        .map(|(prefix, bytes)| format!("{prefix} ({})", format_size(*bytes)))
        .collect();
    finding.advise(format!(
        "The largest prefixes are {}. A compaction frees about {}.",
        largest.join(", "),
        format_size(space.old_bytes)
    ))
}

pub(super) const QUOTA: Check = Check {
    name: "quota",
    about: "Checks how much of --quota-backend-bytes is in use. Reports a note above 65 %, a warning above 75 % and \
            an error above 85 %. At 100 %, the cluster refuses writes.",
    run: |cluster| {
        // Only the fullest member matters, because reaching its quota stops writes for the whole cluster. Once writes
        // have stopped, the `alarm` check reports the problem instead.
        let fullest = cluster
            .running()
            // A damaged member leaves the quota to the others.
            .filter(|(member, _)| !member.has_gauge(super::damage::DAMAGED_GAUGE))
            .max_by(|(one, _), (other, _)| quota_share(one).total_cmp(&quota_share(other)));
        let has_alarm = cluster
            .alarms
            .iter()
            .flatten()
            .any(|(_, alarm)| *alarm == AlarmType::Nospace);
        each(fullest.into_iter(), |(member, status)| {
            if has_alarm {
                return None;
            }
            let share = member.used_share()?;
            let severity = Severity::above(share, [0.65, 0.75, 0.85])?;
            let text = format!(
                "{} uses {:.0} % of its {} quota. At 100 %, the cluster will refuse writes.",
                member.label(),
                share * 100.0,
                format_size(member.usage()?.quota_bytes?),
            );
            let mut finding = Finding::new(severity, &member.name, text);
            if severity == Severity::Error {
                finding = finding.causes(Impact::Risk, "The database is nearly full.");
            }
            if status.db_size_in_use < status.db_size / 2 && member.is_mainstay() != Some(true) {
                finding = finding.run(
                    defragment(member),
                    "frees more than half of the file, but the member won't respond while it runs",
                );
            }
            Some(
                with_contents(finding, cluster)
                    .run("etcdctl endpoint status -w table", "shows the database sizes")
                    .advise(PREVENT),
            )
        })
    },
};

/// The time until a member reaches its quota. Returns `None` if the member has already reached it, isn't growing, or
/// doesn't report its growth.
pub fn seconds_until_full(member: &Member) -> Option<f64> {
    let status = member.status.as_ref()?;
    let growth = member.host.as_ref()?.growth_bytes_per_second?;
    let free = member.usage()?.quota_bytes? as f64 - status.db_size_in_use as f64;
    (growth > 0.0 && free > 0.0).then(|| free / growth)
}

pub(super) const FORECAST: Check = Check {
    name: "quota-forecast",
    about: "Predicts when the quota will be used up, based on the growth in the last 18 minutes. Reports a warning if \
            that is less than 4 hours away, and an error below 1 hour. Only works for members that run Mainstay with \
            the console enabled.",
    run: |cluster| {
        cluster.hosts().next()?;
        // All members grow at the same rate, and the first to fill up stops writes for everyone.
        let forecasts = cluster
            .members
            .iter()
            .filter_map(|member| Some((member, seconds_until_full(member)? / 60.0)));
        let first = forecasts.min_by(|one, other| one.1.total_cmp(&other.1));
        let finding = first.filter(|(_, minutes)| *minutes < 240.0).map(|(member, minutes)| {
            let severity = if minutes < 60.0 { Severity::Error } else { Severity::Warning };
            let text = format!("At its current growth rate, {} will reach its quota in about {:.0} min, and the \
                cluster will then refuse writes.", member.label(), minutes.ceil());
            Finding::new(severity, &member.name, text)
                .run("etcdctl console", "opens the console, whose Space and Traffic pages show which prefix is \
                    growing and who writes to it")
                .advise("Stop that client, delete unneeded keys and compact, or raise --quota-backend-bytes. See \
                    docs/runbooks/full-database.md.")
        });
        Some(finding.into_iter().collect())
    },
};

/// The command that defragments one member. It passes the endpoint as a variable, because `etcdctl` would refuse
/// `--endpoints` if the operator's shell already has `ETCDCTL_ENDPOINTS` set.
fn defragment(member: &Member) -> String {
    format!(
        "ETCDCTL_ENDPOINTS={} etcdctl defrag",
        super::quoted(&member.client_urls.join(","))
    )
}

pub(super) const FRAGMENTED: Check = Check {
    name: "fragmented",
    about: "Reports a note if more than 45 % of a data file larger than 100 MiB is unused. Only applies to members \
            that run etcd, because Mainstay shrinks its file automatically.",
    run: |cluster| {
        each(cluster.running(), |(member, status)| {
            let free = status.db_size - status.db_size_in_use;
            let is_large = status.db_size > FRAGMENTED_MIN && free as f64 > status.db_size as f64 * 0.45;
            (is_large && member.is_mainstay() != Some(true)).then(|| {
                let text = format!(
                    "{} of the {} in {}'s data file are unused, and a defragmentation would free them.",
                    format_size(free.unsigned_abs()),
                    format_size(status.db_size.unsigned_abs()),
                    member.label()
                );
                Finding::new(Severity::Note, &member.name, text).run(
                    defragment(member),
                    "at a quiet time, because the member won't respond while it runs. Do the leader last",
                )
            })
        })
    },
};

pub(super) const COMPACTION: Check = Check {
    name: "compaction",
    about: "Reports a warning if the data file consists mostly of outdated revisions and there has been no compaction \
            for an hour.",
    run: |cluster| {
        let now = super::now();
        let known = cluster.measured().filter_map(|(member, metrics)| {
            let kept = metrics.now("etcd_debugging_mvcc_current_revision")?
                - metrics.now("etcd_debugging_mvcc_compact_revision")?;
            let keys = metrics.now("etcd_debugging_mvcc_keys_total")?;
            let last = metrics.now("etcd_debugging_mvcc_db_compaction_last")?;
            // A restart makes a member forget when it last compacted, so we count from its start if that is later.
            let started = metrics.now("process_start_time_seconds").unwrap_or(0.0);
            Some((member, kept, keys, now - last.max(started)))
        });
        let mut findings = each(known, |(member, kept, keys, age)| {
            (kept > 100_000.0 && kept > 2.0 * keys && age > 3600.0).then(|| {
                let text = format!("The data file is filling up with history: it holds {kept:.0} revisions of \
                    {keys:.0} keys, and nothing has been compacted for an hour.");
                Finding::new(Severity::Warning, &member.name, text)
                .control(Action::Settings, "on its machine, to find its settings")
                .advise(
                    "Set --auto-compaction-retention=1h on all members. In Kubernetes, the API server should compact \
                     every 5 minutes, so check its --etcd-compaction-interval.",
                )
            })
        })?;
        // All members have the same revisions, so one finding is enough.
        findings.truncate(1);
        Some(findings)
    },
};
