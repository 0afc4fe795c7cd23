//! The machine of a member: file systems, limits and the clock.

use super::{Check, each, megabytes, on_hosts, quoted};
use crate::facts::Member;
use crate::finding::{Action, Finding, Severity};
use crate::host::FileSystem;

/// A member needs space for two WAL segments.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// The shares of free space refer to at most this size, because 2 % of a large disk is still enough.
const DISK_BYTES_MAX: u64 = 100 << 30;

/// A minute of scheduling periods. The start of a member alone must not cause a finding.
const PERIODS_MIN: u64 = 600;

pub(super) const FREE: Check = Check {
    name: "disk-free",
    about: "The free space for the data file and the WAL. A warning below 10 % of the disk or below the size of the data file, which a snapshot \
            from the leader needs. An error below 2 % or 128 MiB. A disk counts as 100 GiB at most.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            let sized = host
                .file_systems
                .iter()
                .filter(|system| system.free_bytes.total > 0);
            sized.filter_map(|system| {
                let (free, size) = (
                    system.free_bytes.part,
                    system.free_bytes.total.min(DISK_BYTES_MAX),
                );
                let needed = (size / 50).max(FREE_BYTES_MIN);
                let wanted = (size / 10).max(system.data_file_bytes).max(needed);
                let severity = if free < needed {
                    Severity::Error
                } else {
                    Severity::Warning
                };
                (free < wanted).then(|| {
                    let text = format!(
                        "{} has {} free in {}. It refuses writes when the disk is full.",
                        member.label(),
                        megabytes(free as f64),
                        system.path
                    );
                    let finding = Finding::new(severity, &member.name, text);
                    let held = member.metrics.as_ref().and_then(|metrics| metrics.now("mainstay_backup_log_held_bytes"));
                    let finding = match held.filter(|bytes| *bytes > 0.0) {
                        Some(bytes) => finding.advise(format!(
                            "{} of WAL segments wait for the log archive. Repair the backup target, or lower --backup-log-hold, to free them.",
                            megabytes(bytes)
                        )),
                        None => finding,
                    };
                    finding.run(
                        format!("df -h {}", quoted(&system.path)),
                        format!(
                            "on its machine. Free {} outside the data directory",
                            megabytes((wanted - free) as f64)
                        ),
                    )
                })
            })
        })
    },
};

pub(super) const KIND: Check = Check {
    name: "disk-kind",
    about: "Data on a file system that may lose synced writes: NFS, SMB, 9p, FUSE, overlay, emptyDir or RAM. A warning.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.file_systems.iter().filter_map(|system| {
                // The numbers are in Linux's include/uapi/linux/magic.h.
                let place = match system.magic {
                    0x6969 | 0x517b | 0xff53_4d42 | 0xfe53_4d42 | 0x0102_1997 => "on a network file system, which may lose synced writes and locks",
                    0x6573_5546 => "on a FUSE file system, which may lose synced writes",
                    _ => volatile(system)?,
                };
                let text = format!("The directory {} of {} is {place}.", system.path, member.label());
                Some(Finding::new(Severity::Warning, &member.name, text).run(
                    format!("findmnt -T {}", quoted(&system.path)),
                    "on its machine. Move the directory to ext4 or XFS on a block device while the member is stopped",
                ))
            })
        })
    },
};

/// Describes a file system that doesn't outlive its container or a reboot.
pub(super) fn volatile(system: &FileSystem) -> Option<&'static str> {
    match system.magic {
        _ if system.is_empty_dir => Some("on an emptyDir volume. It is deleted together with the pod"),
        0x0102_1994 | 0x8584_58f6 => Some("in RAM. A reboot deletes it"),
        0x794c_7630 => Some("on an overlay file system. It is deleted together with the container"),
        _ => None,
    }
}

pub(super) const MEMORY: Check = Check {
    name: "memory-limit",
    about: "The memory of the member's cgroup, without cached files. A warning from 80 % of its limit on, an error from 95 %.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let memory = host.memory_bytes?;
            let severity = Severity::above(memory.percent()?, [80.0, 80.0, 95.0])?;
            let (used, limit) = (memory.part as f64, memory.total as f64);
            let text = format!(
                "The cgroup of {} uses {} of its memory limit of {}. At the limit, the kernel kills the member.",
                member.label(),
                megabytes(used),
                megabytes(limit)
            );
            Some(Finding::new(severity, &member.name, text).control(
                Action::Limit(format!("MemoryMax={}M", (memory.part >> 20) * 2)),
                "on its machine. In Kubernetes, raise resources.limits.memory",
            ))
        })
    },
};

pub(super) const CPU: Check = Check {
    name: "cpu-throttled",
    about: "How often the member's cgroup has reached its CPU limit since it was created. A warning from 5 % of the scheduling periods on.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let periods = host
                .throttled_periods
                .filter(|periods| periods.total >= PERIODS_MIN)?;
            let percent = periods.percent().filter(|percent| *percent > 5.0)?;
            let text = format!(
                "The CPU limit has paused {} in {percent:.0} % of the scheduling periods. Requests and heartbeats are late.",
                member.label()
            );
            Some(Finding::new(Severity::Warning, &member.name, text).control(
                Action::Limit("CPUQuota=".to_owned()),
                "on its machine. In Kubernetes, remove resources.limits.cpu",
            ))
        })
    },
};

pub(super) const RIGHTS: Check = Check {
    name: "file-rights",
    about: "Private keys and data that every user of the machine can read. A warning.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.exposed_paths.iter().map(|path| {
                let text = format!("Every user on the machine of {} can read {path}.", member.label());
                Finding::new(Severity::Warning, &member.name, text).run(
                    format!("chmod o-rwx {}", quoted(path)),
                    "on its machine. The user or the group of the member must own it",
                )
            })
        })
    },
};

pub(super) const SAME_HOST: Check = Check {
    name: "same-host",
    about: "Voters that run on the same kernel, also in different containers. A warning, except for a cluster on loopback addresses.",
    run: |cluster| {
        cluster.hosts().next()?;
        let counts =
            |member: &Member| !member.is_learner && member.peer_urls.iter().any(|url| super::is_remote(url));
        let mut voters: Vec<_> = cluster
            .hosts()
            .filter(|(member, host)| counts(member) && !host.boot_id.is_empty())
            .collect();
        voters.sort_by_key(|(_, host)| &host.boot_id);
        let machines = voters.chunk_by(|(_, one), (_, other)| one.boot_id == other.boot_id);
        let findings = machines.filter(|voters| voters.len() > 1).map(|voters| {
            let names: Vec<String> = voters.iter().map(|(member, _)| member.label()).collect();
            let text = format!(
                "{} run on the same machine, so they fail together.",
                names.join(" and ")
            );
            Finding::new(Severity::Warning, "", text)
                .run("etcdctl member replace --help", "explains how to move a member")
                .advise("Give each voter its own machine. In Kubernetes, use podAntiAffinity.")
        });
        Some(findings.collect())
    },
};

pub(super) const CLOCK: Check = Check {
    name: "clock",
    about: "The largest difference between the clocks of two members. A note from 0.5 s on, a warning from 1 s.",
    run: |cluster| {
        let clocks = || {
            cluster
                .members
                .iter()
                .filter_map(|member| Some((member, member.clock?)))
        };
        if clocks().count() < 2 {
            return (cluster.members.len() == 1 && !cluster.may_lack_members).then(Vec::new);
        }
        let (ahead, latest) = clocks().max_by(|a, b| a.1.seconds_min.total_cmp(&b.1.seconds_min))?;
        let (behind, earliest) = clocks().min_by(|a, b| a.1.seconds_max.total_cmp(&b.1.seconds_max))?;
        let seconds = latest.seconds_min - earliest.seconds_max;
        let finding = Severity::above(seconds, [0.5, 1.0, f64::INFINITY]).map(|severity| {
            let text = format!(
                "The clock of {} is at least {seconds:.1} s ahead of the clock of {}. They disagree on when tokens and certificates are valid.",
                ahead.label(), behind.label());
            Finding::new(severity, "", text).run("timedatectl", "on both machines. It shows whether the clock is synchronized")
        });
        Some(finding.into_iter().collect())
    },
};
