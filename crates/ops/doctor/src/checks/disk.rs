//! Disks and file descriptors.

use super::{Check, each, milliseconds};
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Severity};

pub(super) const SYNC: Check = Check {
    name: "disk-sync",
    about: "The time of a WAL sync, which each write waits for. A note from 10 ms on (99th percentile), a warning from 100 ms, an error from \
            500 ms.",
    run: |cluster| {
        let tested = cluster
            .preflight
            .as_ref()
            .and_then(|preflight| preflight.sync_seconds);
        let tested = cluster
            .members
            .first()
            .zip(tested)
            .map(|(member, seconds)| Some((member, seconds, "in a test")));
        slow(
            percentiles(cluster, "etcd_disk_wal_fsync_duration_seconds").chain(tested),
            [0.01, 0.1, 0.5],
            |member, took, when| {
                format!(
                    "{member} takes {took} to sync its WAL (99th percentile {when}). Below 10 ms is good, and each write waits for it."
                )
            },
        )
    },
};

pub(super) const COMMIT: Check = Check {
    name: "disk-commit",
    about: "The time of a write to the data file. A note from 25 ms on (99th percentile), a warning from 250 ms.",
    run: |cluster| {
        let limits = [0.025, 0.25, f64::INFINITY];
        slow(
            percentiles(cluster, "etcd_disk_backend_commit_duration_seconds"),
            limits,
            |member, took, when| {
                format!(
                    "{member} takes {took} to write to its data file (99th percentile {when}). Below 25 ms is good."
                )
            },
        )
    },
};

/// For each member, the 99th percentile of a histogram in seconds and the time that it covers.
fn percentiles<'a>(cluster: &'a Cluster, histogram: &str) -> impl Iterator<Item = Timed<'a>> {
    cluster.measured().map(move |(member, metrics)| {
        let found = metrics.p99(histogram, "")?;
        Some((
            member,
            found.seconds,
            if found.is_recent { "now" } else { "since its start" },
        ))
    })
}

/// `None` if the member has too few samples.
type Timed<'a> = Option<(&'a Member, f64, &'static str)>;

fn slow<'a>(
    times: impl Iterator<Item = Timed<'a>>,
    limits: [f64; 3],
    text: impl Fn(&str, &str, &str) -> String,
) -> Option<Vec<Finding>> {
    each(times, |timed| {
        let (member, seconds, when) = timed?;
        let severity = Severity::above(seconds, limits)?;
        let text = text(&member.label(), &milliseconds(seconds), when);
        Some(
            Finding::new(severity, &member.name, text)
                .run("iostat -x 1 10", "on its machine. It shows how busy the disk is")
                .advise("Give the member a local SSD, or the WAL a disk of its own (--wal-dir)."),
        )
    })
}

pub(super) const STALLED: Check = Check {
    name: "disk-stalled",
    about: "Whether a write to the WAL or the data file does not return. An error. Only members that run Mainstay report it.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let (disk, effect) = match host.wal_is_stalled {
                true => ("WAL", "confirms no writes"),
                false => ("data", "keeps new changes in memory"),
            };
            let text = format!(
                "The {disk} disk of {} does not respond. The member {effect}.",
                member.label()
            );
            let finding = Finding::new(Severity::Error, &member.name, text);
            (host.wal_is_stalled || host.data_file_is_stalled).then(|| {
                finding.run(
                    "dmesg --level=err,warn",
                    "on its machine, shows errors of the disk",
                )
            })
        })
    },
};

pub(super) const FULL: Check = Check {
    name: "disk-full",
    about: "Whether the disk of a member is full. Only members that run Mainstay report it.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            (metrics.now("mainstay_disk_full")? > 0.0).then(|| {
                let text = format!("The disk of {} is full. It accepts no writes.", member.label());
                Finding::new(Severity::Error, &member.name, text).run(
                    member
                        .host
                        .iter()
                        .flat_map(|host| &host.file_systems)
                        .fold("df -h".to_owned(), |command, system| {
                            format!("{command} {}", super::quoted(&system.path))
                        }),
                    "on its machine. Free space there; writes continue by themselves",
                )
            })
        })
    },
};

pub(super) const OPEN_FILES: Check = Check {
    name: "open-files",
    about: "The share of the file descriptors that a member uses. A warning from 80 % on.",
    run: |cluster| {
        let known = cluster.measured().filter_map(|(member, metrics)| {
            let used = metrics
                .now("process_open_fds")
                .or_else(|| metrics.now("os_fd_used"))?;
            let limit = metrics
                .now("process_max_fds")
                .or_else(|| metrics.now("os_fd_limit"))?;
            Some((member, used, limit))
        });
        each(known, |(member, used, limit)| {
            (used > limit * 0.8).then(|| {
                let text = format!(
                    "{} uses {used} of {limit} file descriptors. It refuses new clients when it has none left.",
                    member.label()
                );
                Finding::new(Severity::Warning, &member.name, text)
                .run(super::list_clients(member), "on its machine, to see its clients")
                .advise("Raise LimitNOFILE in its systemd unit, and look for clients that open a connection for each request.")
            })
        })
    },
};
