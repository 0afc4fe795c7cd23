//! Scheduled backups, by the metrics of the members that have `--backup-target`. Never reads the target.

use super::{Check, each, now};
use crate::facts::Cluster;
use crate::finding::{Action, Finding, Severity};
use crate::metrics::value_of;

const INTERVAL: &str = "mainstay_backup_interval_seconds";
const LAST: &str = "mainstay_backup_last_timestamp_seconds";

pub(super) const STARTED_EMPTY: Check = Check {
    name: "backup-ahead",
    about: "Whether the backup target has newer data than the cluster. An error if the cluster has started empty, as it does when a volume \
            isn't mounted. Otherwise a warning, because an older backup may have been restored on purpose.",
    run: |cluster| {
        cluster.hosts().next()?;
        let candidates = cluster
            .hosts()
            .flat_map(|(member, host)| host.earlier_data.iter().map(move |earlier| (member, earlier)));
        let findings = candidates.filter(|(_, earlier)| earlier.revision > 1).filter_map(|(member, earlier)| {
            let revision = member.status.as_ref()?.header.as_ref()?.revision;
            if revision >= earlier.revision && !earlier.is_refounded {
                return None;
            }
            let (mut severity, event) = match earlier.is_refounded || earlier.was_emptied || revision <= 1 {
                true => (Severity::Error, "has started without its data"),
                false => (Severity::Warning, "has gone back to older data"),
            };
            let mut text = format!(
                "The cluster {event}. It is at revision {revision}, and its backup target had reached revision {} before {} started.",
                earlier.revision,
                member.label()
            );
            match earlier.other_cluster {
                Some(other) if other.has_namesake => {
                    text += &format!(" Those backups have the cluster ID {:x}, so a peer URL or the cluster token has changed too.", other.id);
                }
                // Several clusters may share a target, so this is only a suspicion.
                Some(other) if severity == Severity::Error => {
                    severity = Severity::Warning;
                    text = format!(
                        "The cluster has started empty, and its backup target holds revision {} of the cluster {:x}. If this cluster is \
                         meant to continue that one, it lacks its data.",
                        earlier.revision, other.id
                    );
                }
                Some(_) => return None,
                None => {}
            }
            Some(Finding::new(severity, &member.name, text)
                .advise("Stop the clients and the members, and check that the volume of the data directory is mounted.")
                .advise("If the data is gone, restore the last backup from before the loss: see docs/guides/backups.md.")
                .run("mainstay ctl doctor --ignore=backup-ahead", "if you have discarded the data on purpose"))
        });
        let worst = findings.min_by_key(|finding| std::cmp::Reverse(finding.severity));
        Some(worst.into_iter().collect())
    },
};

pub(super) const STOPPED: Check = Check {
    name: "backup-stopped",
    about: "Members that used to make backups and have lost --backup-target, as when kubeadm rewrites a manifest. An error if no member is left \
            that makes backups, otherwise a warning.",
    run: |cluster| {
        let is_last = !is_scheduled(cluster) && cluster.measured().count() == cluster.members.len();
        each(cluster.hosts(), |(member, host)| {
            let marker = super::quoted(host.backup_marker.as_ref()?);
            let text = format!(
                "{} used to make backups, but was started without --backup-target.",
                member.label()
            );
            Some(Finding::new(if is_last { Severity::Error } else { Severity::Warning }, &member.name, text)
                .advise("Put the backup settings back. With kubeadm, keep them in a patch, because an upgrade rewrites the manifest.")
                .run(format!("rm {marker}"), "on its machine, if you have turned its backups off on purpose"))
        })
    },
};

pub(super) const VOLATILE: Check = Check {
    name: "backup-volatile",
    about: "Backup directories in RAM, on an emptyDir volume or in a container's own layer. An error, or a warning if the data itself is on such a file system.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let target = host.backup_file_system.as_ref()?;
            let place = super::machine::volatile(target)?;
            // Such a member is a trial, and `disk-kind` reports it.
            let is_trial = host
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
                .run(format!("findmnt -T {}", super::quoted(&target.path)), "where the member runs, shows the file system"))
        })
    },
};

pub(super) const FAILING: Check = Check {
    name: "backup-failing",
    about: "Whether the last attempt of a member to make or prune backups has failed.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            let (labels, _) = metrics.after.samples("mainstay_backup_failing").first()?;
            let cause = match value_of(labels, "cause")? {
                "denied" => "the target refuses its credentials, or a permission is missing",
                "read-back" => "the target does not return the bytes that it has received",
                "work-dir" => "it cannot write its local copy; free some space, or set --backup-work-dir",
                "settings" => "a setting is missing or malformed",
                "data" => "its data file cannot be copied",
                _ => "the target is unreachable, full or failing",
            };
            let text = format!("The backups of {} fail: {cause}.", member.label());
            Some(with_log_search(Finding::new(
                Severity::Warning,
                &member.name,
                text,
            )))
        })
    },
};

pub(super) const OLD: Check = Check {
    name: "backup-old",
    about: "The age of the newest backup. A warning after two intervals of --backup-interval, an error after four.",
    run: |cluster| {
        once(cluster, || {
            let (interval, last) = (highest(cluster, INTERVAL)?, highest(cluster, LAST)?);
            let scheduled = cluster
                .measured()
                .filter(|(_, metrics)| metrics.now(INTERVAL).is_some());
            let age = match last > 0.0 {
                true => now() - last,
                false => scheduled
                    .filter_map(|(_, metrics)| super::usage::uptime(metrics))
                    .reduce(f64::max)?,
            };
            let severity = Severity::above(age / interval, [2.0, 2.0, 4.0])?;
            let text = format!(
                "No backup was saved for {}, and one is due every {}.",
                span(age),
                span(interval)
            );
            Some(with_log_search(Finding::new(severity, "", text)).run(
                command(cluster, "now"),
                "on a member's machine, with its other ETCD_BACKUP_ variables",
            ))
        })
    },
};

pub(super) const UNVERIFIED: Check = Check {
    name: "backup-unverified",
    about: "Whether a quorum has confirmed the hash of the newest backup.",
    run: |cluster| {
        once(cluster, || {
            let verified = highest(cluster, "mainstay_backup_last_verified_timestamp_seconds")?;
            let text = "The newest backup is not verified, so its data may differ from that of the cluster.";
            (verified < highest(cluster, LAST)?).then(|| {
                Finding::new(Severity::Warning, "", text)
                    .run(command(cluster, "list"), "shows the reason")
                    .run(
                        "mainstay ctl doctor --compare-data",
                        "finds a member with other data",
                    )
            })
        })
    },
};

pub(super) const DAMAGED: Check = Check {
    name: "backup-damaged",
    about: "Whether a backup has an invalid manifest, or a snapshot that is missing or has another size.",
    run: |cluster| {
        once(cluster, || {
            let count = highest(cluster, "mainstay_backup_damaged").filter(|count| *count > 0.0)?;
            Some(
                Finding::new(
                    Severity::Warning,
                    "",
                    format!("{count} of the backups cannot be restored."),
                )
                .run(command(cluster, "verify --all"), "names the damage")
                .advise(
                    "Remove each damaged backup with 'backup delete'. The members notice it within an hour.",
                ),
            )
        })
    },
};

pub(super) const PLAIN: Check = Check {
    name: "backup-plain",
    about: "Whether backups are sent to a bucket without encryption.",
    run: |cluster| {
        once(cluster, || {
            let mut settings = cluster
                .measured()
                .flat_map(|(_, metrics)| metrics.after.samples("mainstay_backup_info"));
            settings.find(|(labels, _)| {
                value_of(labels, "kind") == Some("bucket") && value_of(labels, "encrypted") == Some("false")
            })?;
            let text = "Backups are not encrypted, so each reader of the bucket can read all keys.";
            Some(Finding::new(Severity::Note, "", text).run(
                "mainstay ctl backup keygen backup.key",
                "then set ETCD_BACKUP_ENCRYPT_TO on all members",
            ))
        })
    },
};

pub(super) const GAP: Check = Check {
    name: "backup-gap",
    about: "Whether the log archive has a gap that has ended within the last day.",
    run: |cluster| {
        once(cluster, || {
            let age = now() - highest(cluster, "mainstay_backup_log_gap_timestamp_seconds")?;
            let text = format!(
                "The log archive has a gap that ended {} ago. Its seconds cannot be restored.",
                span(age.max(0.0))
            );
            (age < 86_400.0).then(|| {
                Finding::new(Severity::Warning, "", text)
                    .run(command(cluster, "list"), "shows its times and its cause")
            })
        })
    },
};

pub(super) const LOG_LATE: Check = Check {
    name: "log-late",
    about: "The age of the oldest change that is not in the log archive. A warning after three intervals of --backup-log-interval and five minutes.",
    run: |cluster| {
        once(cluster, || {
            let limit = 3.0 * highest(cluster, "mainstay_backup_log_interval_seconds")? + 300.0;
            // One member that reaches the target is enough.
            let lags = cluster
                .measured()
                .filter_map(|(_, metrics)| metrics.now("mainstay_backup_log_lag_seconds"));
            let lag = lags.reduce(f64::min).filter(|lag| *lag > limit)?;
            let text = format!(
                "The changes of the last {} are not in the log archive, so a restore could lose them.",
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
    about: "The WAL segments that wait for the log archive. A warning from 40 % of --backup-log-hold.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            let held = metrics.now("mainstay_backup_log_held_bytes")?;
            let limit = metrics
                .now("mainstay_backup_log_hold_limit_bytes")
                .filter(|limit| held > 0.4 * limit)?;
            let text = format!(
                "{} keeps {:.0} MB of its WAL for the log archive. Above {:.0} MB, the log archive gets a gap: repair the \
                 target. These segments take space on the WAL disk, so raise --backup-log-hold only if it has room.",
                member.label(),
                held / 1e6,
                limit / 1e6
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

/// Runs a check that has one result for the cluster. `None` if no metrics are known.
fn once(cluster: &Cluster, check: impl Fn() -> Option<Finding>) -> Option<Vec<Finding>> {
    each(cluster.measured().take(1), |_| check())
}

/// The highest value among the members. Only the member that has made a backup knows of it at once.
fn highest(cluster: &Cluster, metric: &str) -> Option<f64> {
    cluster
        .measured()
        .filter_map(|(_, metrics)| metrics.now(metric))
        .reduce(f64::max)
}

/// A backup command with the members' target, which the operator's shell doesn't know.
fn command(cluster: &Cluster, words: &str) -> String {
    let mut command = format!("mainstay ctl backup {words}");
    if let Some((target, id)) = cluster.hosts().find_map(|(_, host)| host.backup_target.as_ref()) {
        command += &format!(" --backup-target={}", super::quoted(target));
        // A new backup gets its cluster ID from the member.
        if words != "now" {
            command += &format!(" --cluster-id={id:x}");
        }
    }
    command
}

fn with_log_search(finding: Finding) -> Finding {
    finding.control(
        Action::Log("backup failed"),
        "on the member's machine, shows the error",
    )
}

fn span(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}
