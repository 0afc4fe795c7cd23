//! Checks for slow, stalled and full disks, and for a shortage of file descriptors.

use super::{Check, each, milliseconds};
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Impact, Severity};

pub(super) const SYNC: Check = Check {
    name: "disk-sync",
    about: "Measures how long it takes to sync the WAL, which every write has to wait for. Reports a note above 10 ms \
            (99th percentile), a warning above 100 ms and an error above 500 ms.",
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
            "Move the member to a local SSD, or give the WAL its own disk with --wal-dir.",
            |member, took, when| {
                format!(
                    "{member} takes {took} to sync its WAL (99th percentile {when}). Every write waits for this sync, \
                     so it should take less than 10 ms."
                )
            },
        )
    },
};

pub(super) const COMMIT: Check = Check {
    name: "disk-commit",
    about: "Measures how long it takes to commit changes to the data file. Reports a note above 25 ms (99th \
            percentile) and a warning above 250 ms.",
    run: |cluster| {
        let limits = [0.025, 0.25, f64::INFINITY];
        slow(
            percentiles(cluster, "etcd_disk_backend_commit_duration_seconds"),
            limits,
            "Move the data directory to a local SSD, or move other workloads off its disk.",
            |member, took, when| {
                format!(
                    "{member} takes {took} to commit changes to its data file (99th percentile {when}). A healthy \
                     disk needs less than 25 ms."
                )
            },
        )
    },
};

/// Returns each member's 99th percentile for a histogram, in seconds. A phrase such as "since startup" says which
/// period was measured.
fn percentiles<'a>(cluster: &'a Cluster, histogram: &str) -> impl Iterator<Item = Timed<'a>> {
    cluster.measured().map(move |(member, metrics)| {
        let found = metrics.p99(histogram, "")?;
        Some((
            member,
            found.seconds,
            if found.is_recent {
                "right now"
            } else {
                "since startup"
            },
        ))
    })
}

/// A member, its 99th percentile latency in seconds, and a description of the period that was measured. `None` if the
/// member has too few samples.
type Timed<'a> = Option<(&'a Member, f64, &'static str)>;

fn slow<'a>(
    times: impl Iterator<Item = Timed<'a>>,
    limits: [f64; 3],
    advice: &str,
    text: impl Fn(&str, &str, &str) -> String,
) -> Option<Vec<Finding>> {
    each(times, |timed| {
        let (member, seconds, when) = timed?;
        let severity = Severity::above(seconds, limits)?;
        let text = text(&member.label(), &milliseconds(seconds), when);
        Some(
            Finding::new(severity, &member.name, text)
                .run("iostat -x 1 10", "on its machine, to see how busy the disk is")
                .advise(advice),
        )
    })
}

pub(super) const STALLED: Check = Check {
    name: "disk-stalled",
    about: "Reports an error if a write to the WAL or the data file is hanging. Only works for members that run \
            Mainstay.",
    run: |cluster| {
        let known = cluster
            .members
            .iter()
            .filter(|member| member.host.is_some() || member.is_mainstay() == Some(true));
        each(known, |member| {
            let (disk, effect) = match member.wal_is_stalled() {
                true => ("WAL", "can't confirm any writes"),
                false => ("data", "has to keep new changes in memory"),
            };
            let text = format!(
                "The {disk} disk of {} is not responding, so the member {effect}.",
                member.label()
            );
            let summary = format!("A disk of {} doesn't respond.", member.label());
            let finding = Finding::new(Severity::Error, &member.name, text).causes(Impact::Reduced, summary);
            (member.wal_is_stalled() || member.data_file_is_stalled()).then(|| {
                finding.run(
                    "dmesg --level=err,warn",
                    "on its machine, to look for disk errors",
                )
            })
        })
    },
};

pub(super) const FULL: Check = Check {
    name: "disk-full",
    about: "Reports an error if a member's disk is full. Only works for members that run Mainstay.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            (metrics.now("mainstay_disk_full")? > 0.0).then(|| {
                let text = format!(
                    "The disk of {} is full, so the member is refusing writes.",
                    member.label()
                );
                Finding::new(Severity::Error, &member.name, &text)
                    .causes(Impact::Reduced, text)
                    .run(
                        member
                            .host
                            .iter()
                            .flat_map(|host| &host.file_systems)
                            .fold("df -h".to_owned(), |command, system| {
                                format!("{command} {}", super::quoted(&system.path))
                            }),
                        "on its machine. Free up some space there, and writes will resume automatically",
                    )
            })
        })
    },
};

pub(super) const OPEN_FILES: Check = Check {
    name: "open-files",
    about: "Reports a warning if a member is using more than 80 % of its file descriptors.",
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
                    "{} is using {used} of {limit} file descriptors, and will refuse new clients when they run out.",
                    member.label()
                );
                Finding::new(Severity::Warning, &member.name, text)
                .run(super::list_clients(member), "on its machine, to see its clients")
                .advise("Raise LimitNOFILE in its systemd unit, and look for clients that open a new connection for \
                    every request.")
            })
        })
    },
};
