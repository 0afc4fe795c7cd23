//! Checks for scheduled backups. They rely on what the members with `--backup-target` report, and never read the target
//! themselves.

use super::{Check, each, now};
use crate::facts::{Cluster, Member};
use crate::finding::{Action, Finding, Impact, Severity};
use crate::host::EarlierData;
use crate::metrics::value_of;

const INTERVAL: &str = "mainstay_backup_interval_seconds";
const LAST_BACKUP_TIME: &str = "mainstay_backup_last_timestamp_seconds";
/// The revision of a store that has never been written to.
const EMPTY_REVISION: i64 = 1;

pub(super) const STARTED_EMPTY: Check = Check {
    name: "backup-ahead",
    about: "Checks whether the backup target holds data that the cluster has lost. This is an error if the cluster \
            started empty, which happens when a volume isn't mounted. Otherwise it is a warning, because you may have \
            restored an older backup on purpose. The finding stays until you run 'mainstay backup accept-loss'.",
    run: |cluster| {
        cluster.hosts().next()?;
        let candidates = cluster
            .hosts()
            .flat_map(|(member, host)| host.earlier_data.iter().map(move |earlier| (member, earlier)));
        let findings = candidates.filter_map(|(member, earlier)| lost_data(cluster, member, earlier));
        // Of equally severe findings, this picks the first, whereas `max_by_key` would pick the last.
        let worst = findings.min_by_key(|finding| std::cmp::Reverse(finding.severity));
        Some(worst.into_iter().collect())
    },
};

/// The finding for a member whose cluster lacks the `earlier` data from its backup target.
fn lost_data(cluster: &Cluster, member: &Member, earlier: &EarlierData) -> Option<Finding> {
    if earlier.revision <= EMPTY_REVISION {
        return None;
    }
    let revision = member.status.as_ref()?.header.as_ref()?.revision;
    if revision >= earlier.revision && !earlier.is_refounded && !earlier.is_recorded {
        return None;
    }
    let has_started_empty = earlier.is_refounded || earlier.was_emptied || revision <= EMPTY_REVISION;
    let (mut severity, event) = match has_started_empty {
        true => (Severity::Error, "has started without its data"),
        false => (Severity::Warning, "has gone back to older data"),
    };
    let mut text = format!(
        "The cluster {event}, and is now at revision {revision}. Before that, its backups had reached revision {}.",
        earlier.revision
    );
    match earlier.other_cluster {
        Some(other) if other.has_namesake && cluster.has_journal => {
            text += &format!(
                " Those backups have the cluster ID {:x}, so they come from another journal.",
                other.id
            );
        }
        Some(other) if other.has_namesake => {
            text += &format!(
                " Those backups have the cluster ID {:x}, so a peer URL or the cluster token has changed too.",
                other.id
            );
        }
        // The data belongs to another cluster ID. That could be this cluster's former ID, but several clusters
        // may also share a target, so we only warn.
        Some(other) if has_started_empty => {
            severity = Severity::Warning;
            text = format!(
                "The cluster has started empty, but its backup target holds revision {} of the cluster {:x}. \
                 If this cluster is meant to be the same one, its data is missing.",
                earlier.revision, other.id
            );
        }
        Some(_) => return None,
        None => {}
    }
    let mut all_earlier = cluster.hosts().flat_map(|(_, host)| &host.earlier_data);
    let dismissal = match all_earlier.any(|data| data.is_recorded) {
        true => command(cluster, "accept-loss"),
        false => "mainstay ctl doctor --ignore=backup-ahead".to_owned(),
    };
    Some(
        Finding::new(severity, &member.name, text)
            .advise(match cluster.has_journal {
                true => {
                    "Stop the clients, and check that --journal and --journal-schema name the right journal."
                }
                false => {
                    "Stop the clients and the members, and check that the volume with the data directory is \
                     mounted."
                }
            })
            .advise(
                "If the data is gone, restore the last backup from before the loss. See \
                 docs/guides/restore.md.",
            )
            .run(dismissal, "if you discarded the data on purpose"),
    )
}

pub(super) const STOPPED: Check = Check {
    name: "backup-stopped",
    about: "Finds members that used to make backups but no longer have --backup-target, which can happen when kubeadm \
            rewrites a manifest. This is an error if no member makes backups any more, and a warning otherwise.",
    run: |cluster| {
        let have_all_stopped = !is_scheduled(cluster) && cluster.measured().count() == cluster.members.len();
        let severity = if have_all_stopped {
            Severity::Error
        } else {
            Severity::Warning
        };
        each(cluster.hosts(), |(member, host)| {
            let marker = super::quoted(host.backup_marker.as_ref()?);
            let text = format!(
                "{} used to make backups, but was started without --backup-target.",
                member.label()
            );
            Some(
                Finding::new(
                    severity,
                    &member.name,
                    text,
                )
                .advise(
                    "Restore the backup settings. With kubeadm, keep them in a patch, because every upgrade \
                    rewrites the manifest.",
                )
                .run(
                    format!("rm {marker}"),
                    "on its machine, if you turned its backups off on purpose",
                ),
            )
        })
    },
};

pub(super) const VOLATILE: Check = Check {
    name: "backup-volatile",
    about: "Reports an error if backups are written to RAM, an emptyDir volume or a container's writable layer. It is \
            only a warning if the data directory is on the same kind of file system.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let target = host.backup_file_system.as_ref()?;
            let place = super::machine::volatile(target)?;
            // If the data directory is on the same kind of volatile storage as the backups, someone is only trying
            // Mainstay out. The `disk-kind` check already reports that. A journal's cache is meant to be volatile.
            let is_trial = !cluster.has_journal
                && host
                    .file_systems
                    .iter()
                    .any(|system| super::machine::volatile(system) == Some(place));
            let text = format!(
                "{} keeps its backups in {}, which is {place}.",
                member.label(),
                target.path
            );
            Some(Finding::new(if is_trial { Severity::Warning } else { Severity::Error }, &member.name, text)
                .advise("Mount a volume at that directory (a hostPath for a static pod), or set --backup-target to a bucket.")
                .run(format!("findmnt -T {}", super::quoted(&target.path)), "where the member runs, to see the file system"))
        })
    },
};

pub(super) const FAILING: Check = Check {
    name: "backup-failing",
    about: "Reports a warning if a member's last attempt to make or prune backups failed.",
    run: |cluster| {
        let findings = each(cluster.measured(), |(member, metrics)| {
            let (labels, _) = metrics.after.samples("mainstay_backup_failing").first()?;
            let cause = match value_of(labels, "cause")? {
                "unmarked" => return Some(unmarked(member)),
                "denied" => "the target refuses its credentials, or they lack a permission",
                "read-back" => "the target returns different bytes than were uploaded",
                "work-dir" => "it cannot write its local copy. Free up some space, or set --backup-work-dir",
                "settings" => "a setting is missing or malformed",
                "data" => "its data file cannot be copied",
                _ => "the target is unreachable, full or failing",
            };
            let text = format!("Backups on {} are failing because {cause}.", member.label());
            Some(with_log_search(Finding::new(
                Severity::Warning,
                &member.name,
                text,
            )))
        })?;
        let at_risk = |finding: Finding| finding.causes(Impact::Risk, "Backups are failing.");
        Some(findings.into_iter().map(at_risk).collect())
    },
};

fn unmarked(member: &Member) -> Finding {
    let text = format!(
        "Backups on {} are failing because its target is missing, or isn't the one that was used before.",
        member.label()
    );
    let command = match member.host.as_ref().and_then(|host| host.backup_target.as_ref()) {
        Some((target, _)) => format!(
            "mainstay ctl backup mark --backup-target={}",
            super::quoted(target)
        ),
        None => "mainstay ctl backup mark".to_owned(),
    };
    Finding::new(Severity::Warning, &member.name, text)
        .advise("Mount the volume that holds the backups. The member will then continue by itself.")
        .run(
            command,
            "on its machine, but only if the target is meant to be empty or was replaced on purpose",
        )
}

pub(super) const OLD: Check = Check {
    name: "backup-old",
    about: "Checks the age of the newest backup. Reports a warning after twice the --backup-interval, and an error \
            after four times the interval.",
    run: |cluster| {
        once(cluster, || {
            let interval = highest(cluster, INTERVAL)?;
            let last = highest(cluster, LAST_BACKUP_TIME)?;
            let scheduled = cluster
                .measured()
                .filter(|(_, metrics)| metrics.now(INTERVAL).is_some());
            let age = match last > 0.0 {
                true => now() - last,
                // There is no backup yet, so count from the start of the member that has run the longest.
                false => scheduled
                    .filter_map(|(_, metrics)| super::usage::uptime(metrics))
                    .reduce(f64::max)?,
            };
            let severity = Severity::above(age / interval, [2.0, 2.0, 4.0])?;
            let text = format!(
                "No backup has been saved for {}, although one is due every {}. A restore could lose recent changes.",
                span(age),
                span(interval)
            );
            Some(with_log_search(Finding::new(severity, "", text)).run(
                command(cluster, "now"),
                "to make one now. Run it on a member's machine, with that member's other ETCD_BACKUP_ variables",
            ))
        })
    },
};

pub(super) const UNVERIFIED: Check = Check {
    name: "backup-unverified",
    about: "Reports a warning if no quorum has confirmed the hash of the newest backup.",
    run: |cluster| {
        once(cluster, || {
            let verified = highest(cluster, "mainstay_backup_last_verified_timestamp_seconds")?;
            let text =
                "The newest backup is not verified, so its contents may differ from the cluster's data.";
            (verified < highest(cluster, LAST_BACKUP_TIME)?).then(|| {
                Finding::new(Severity::Warning, "", text)
                    .run(command(cluster, "list"), "shows the reason")
                    .run(
                        "mainstay ctl doctor --compare-data",
                        "checks whether all members have the same data",
                    )
            })
        })
    },
};

pub(super) const DAMAGED: Check = Check {
    name: "backup-damaged",
    about: "Reports a warning if a backup has an invalid manifest, or if its snapshot is missing or has the wrong \
            size.",
    run: |cluster| {
        once(cluster, || {
            let count = highest(cluster, "mainstay_backup_damaged").filter(|count| *count > 0.0)?;
            Some(
                Finding::new(
                    Severity::Warning,
                    "",
                    format!("Damage was found in {count} of the backups, which cannot be restored."),
                )
                .run(command(cluster, "verify --all"), "shows what is damaged")
                .advise(
                    "Remove each damaged backup with 'backup delete'. This finding will clear within an hour.",
                ),
            )
        })
    },
};

pub(super) const PLAIN: Check = Check {
    name: "backup-plain",
    about: "Reports a note if backups are uploaded to a bucket without encryption.",
    run: |cluster| {
        once(cluster, || {
            let mut settings = cluster
                .measured()
                .flat_map(|(_, metrics)| metrics.after.samples("mainstay_backup_info"));
            settings.find(|(labels, _)| {
                value_of(labels, "kind") == Some("bucket") && value_of(labels, "encrypted") == Some("false")
            })?;
            let text = "Backups are not encrypted, so anyone who can read the bucket can read all your data.";
            Some(Finding::new(Severity::Note, "", text).run(
                "mainstay ctl backup keygen backup.key",
                "creates a key. Then set ETCD_BACKUP_ENCRYPT_TO on all members, as docs/guides/backups.md describes",
            ))
        })
    },
};

pub(super) const GAP: Check = Check {
    name: "backup-gap",
    about: "Reports a warning if the log archive has a gap that ended within the last day.",
    run: |cluster| {
        once(cluster, || {
            let age = now() - highest(cluster, "mainstay_backup_log_gap_timestamp_seconds")?;
            let text = format!(
                "The log archive has a gap that ended {} ago. You cannot restore to a point in time inside that gap.",
                span(age.max(0.0))
            );
            (age < 86_400.0).then(|| {
                Finding::new(Severity::Warning, "", text)
                    .run(command(cluster, "list"), "shows when the gap occurred, and why")
            })
        })
    },
};

pub(super) const LOG_LATE: Check = Check {
    name: "log-late",
    about: "Reports a warning if the oldest change that is missing from the log archive is older than three times the \
            --backup-log-interval plus five minutes.",
    run: |cluster| {
        once(cluster, || {
            let limit = 3.0 * highest(cluster, "mainstay_backup_log_interval_seconds")? + 300.0;
            // The archive is up to date as long as any one member can reach the backup target, so we use the smallest
            // lag.
            let lags = cluster
                .measured()
                .filter_map(|(_, metrics)| metrics.now("mainstay_backup_log_lag_seconds"));
            let lag = lags.reduce(f64::min).filter(|lag| *lag > limit)?;
            let text = format!(
                "Changes from the last {} have not reached the log archive, so a restore could lose them.",
                span(lag)
            );
            Some(
                with_log_search(Finding::new(Severity::Warning, "", text))
                    .run(command(cluster, "list"), "shows where the log archive ends"),
            )
        })
    },
};

pub(super) const LOG_HELD: Check = Check {
    name: "log-held",
    about: "Reports a warning if the WAL segments that are waiting to be archived take up more than 40 % of \
            --backup-log-hold.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            let held = metrics.now("mainstay_backup_log_held_bytes")?;
            let limit = metrics
                .now("mainstay_backup_log_hold_limit_bytes")
                .filter(|limit| held > 0.4 * limit)?;
            let text = format!(
                "{} is holding {} of WAL that it has not archived yet, and the log archive will get a gap at \
                 {}. Repair the backup target, or raise --backup-log-hold if the WAL disk has room.",
                member.label(),
                gocompat::format_size(held as u64),
                gocompat::format_size(limit as u64)
            );
            Some(with_log_search(Finding::new(
                Severity::Warning,
                &member.name,
                text,
            )))
        })
    },
};

/// Whether any member makes scheduled backups.
pub(super) fn is_scheduled(cluster: &Cluster) -> bool {
    highest(cluster, INTERVAL).is_some()
}

/// Runs a check once for the whole cluster, instead of once per member. Returns `None` if we have no member's metrics.
fn once(cluster: &Cluster, check: impl Fn() -> Option<Finding>) -> Option<Vec<Finding>> {
    each(cluster.measured().take(1), |_| check())
}

/// The highest value of a metric among the members. They can disagree, because only the member that made a backup knows
/// about it right away.
fn highest(cluster: &Cluster, metric: &str) -> Option<f64> {
    cluster
        .measured()
        .filter_map(|(_, metrics)| metrics.now(metric))
        .reduce(f64::max)
}

/// Builds a `backup` command for the operator to run. It includes the backup target that the members use, because the
/// operator's shell doesn't have that setting.
fn command(cluster: &Cluster, words: &str) -> String {
    let mut command = format!("mainstay ctl backup {words}");
    if let Some((target, id)) = cluster.hosts().find_map(|(_, host)| host.backup_target.as_ref()) {
        command += &format!(" --backup-target={}", super::quoted(target));
        // `backup now` learns the cluster ID from the member that it copies, so only the other commands need the flag.
        if words != "now" {
            command += &format!(" --cluster-id={id:x}");
        }
    }
    command
}

fn with_log_search(finding: Finding) -> Finding {
    finding.control(
        Action::Log("backup failed"),
        "on the member's machine, to see the error",
    )
}

fn span(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}
