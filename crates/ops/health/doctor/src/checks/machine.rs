//! Checks of a member's machine: its file systems, resource limits and clock.

use gocompat::format_size;

use super::{Check, each, on_hosts, quoted};
use crate::facts::Member;
use crate::finding::{Action, Finding, Severity};
use crate::host::FileSystem;

/// The least free space that a member needs, which is enough for two WAL segments.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// When we compute the share of free space, larger disks are treated as if they had this size, because 2 % of a huge
/// disk is still plenty.
const DISK_BYTES_MAX: u64 = 100 << 30;

/// We only judge CPU throttling after this many cgroup scheduling periods, which is one minute's worth. With fewer, the
/// burst of work at startup could cause a finding.
const PERIODS_MIN: u64 = 600;

// The file system type numbers come from Linux's include/uapi/linux/magic.h.
const NFS: u32 = 0x6969;
const SMB: u32 = 0x517b;
const CIFS: u32 = 0xff53_4d42;
const SMB2: u32 = 0xfe53_4d42;
const V9FS: u32 = 0x0102_1997;
const FUSE: u32 = 0x6573_5546;
const TMPFS: u32 = 0x0102_1994;
const RAMFS: u32 = 0x8584_58f6;
const OVERLAYFS: u32 = 0x794c_7630;

pub(super) const FREE: Check = Check {
    name: "disk-free",
    about: "Checks the free space for the data file and the WAL. Reports a warning below 10 % of the disk, or if a \
            snapshot from the leader (the size of the data file) wouldn't fit, and an error below 2 % or 128 MiB. \
            Disks larger than 100 GiB count as 100 GiB.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            let sized = host
                .file_systems
                .iter()
                .filter(|system| system.free_bytes.total > 0);
            sized.filter_map(|system| low_space(member, system))
        })
    },
};

fn low_space(member: &Member, system: &FileSystem) -> Option<Finding> {
    let free = system.free_bytes.part;
    let size = system.free_bytes.total.min(DISK_BYTES_MAX);
    let needed = (size / 50).max(FREE_BYTES_MIN);
    let wanted = (size / 10).max(system.data_file_bytes).max(needed);
    if free >= wanted {
        return None;
    }
    let severity = if free < needed {
        Severity::Error
    } else {
        Severity::Warning
    };
    let text = format!(
        "{} has only {} free in {}, and will refuse writes when the disk is full.",
        member.label(),
        format_size(free),
        system.path
    );
    let finding = Finding::new(severity, &member.name, text);
    let held = member.metric("mainstay_backup_log_held_bytes");
    let finding = match held.filter(|bytes| *bytes > 0.0) {
        Some(bytes) => finding.advise(format!(
            "{} of WAL segments are waiting to be archived. To free that space, repair the backup \
             target or lower --backup-log-hold.",
            format_size(bytes as u64)
        )),
        None => finding,
    };
    Some(finding.run(
        format!("df -h {}", quoted(&system.path)),
        format!(
            "on its machine. Free up {} by deleting files outside the data directory",
            format_size(wanted - free)
        ),
    ))
}

pub(super) const KIND: Check = Check {
    name: "disk-kind",
    about: "Reports a warning if data is stored on a file system that may lose synced writes: NFS, SMB, 9p, FUSE, \
            overlay, emptyDir or RAM.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.file_systems.iter().filter_map(|system| {
                let place = match system.magic {
                    NFS | SMB | CIFS | SMB2 | V9FS => "on a network file system, which may lose synced writes and locks",
                    FUSE => "on a FUSE file system, which may lose synced writes",
                    _ => volatile(system)?,
                };
                let text = format!("The directory {} of {} is {place}.", system.path, member.label());
                Some(Finding::new(Severity::Warning, &member.name, text).run(
                    format!("findmnt -T {}", quoted(&system.path)),
                    "on its machine. Stop the member, and move the directory to ext4 or XFS on a block device",
                ))
            })
        })
    },
};

/// Describes a file system that doesn't outlive its container or a reboot.
pub fn volatile(system: &FileSystem) -> Option<&'static str> {
    match system.magic {
        _ if system.is_empty_dir => Some("on an emptyDir volume, so it will be deleted along with the pod"),
        TMPFS | RAMFS => Some("in RAM, so it will not survive a reboot"),
        OVERLAYFS => Some("on an overlay file system, so it will be deleted along with the container"),
        _ => None,
    }
}

pub(super) const MEMORY: Check = Check {
    name: "memory-limit",
    about: "Compares the memory use of the member's cgroup, not counting cached files, with its limit. Reports a \
            warning above 80 % and an error above 95 %.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let memory = host.memory_bytes?;
            let severity = Severity::above(memory.percent()?, [80.0, 80.0, 95.0])?;
            let text = format!(
                "{}'s cgroup is using {} of its {} memory limit. The kernel will kill the member if it reaches the \
                 limit.",
                member.label(),
                format_size(memory.part),
                format_size(memory.total)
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
    about: "Reports a warning if the member's cgroup has been throttled in more than 5 % of the scheduling periods \
            since it was created.",
    run: |cluster| {
        each(cluster.hosts(), |(member, host)| {
            let periods = host
                .throttled_periods
                .filter(|periods| periods.total >= PERIODS_MIN)?;
            let percent = periods.percent().filter(|percent| *percent > 5.0)?;
            let text = format!(
                "The CPU limit has throttled {} in {percent:.0} % of the scheduling periods, which delays requests \
                 and heartbeats.",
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
    about: "Reports a warning if every user on the machine can read a private key or the member's data.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.exposed_paths.iter().map(|path| {
                let text = format!("Every user on {}'s machine can read {path}.", member.label());
                Finding::new(Severity::Warning, &member.name, text).run(
                    format!("chmod o-rwx {}", quoted(path)),
                    "on its machine, after making sure that the member's user or group owns it",
                )
            })
        })
    },
};

pub(super) const SET_ASIDE: Check = Check {
    name: "set-aside",
    about: "Reports a note for each copy of old data that was set aside instead of being deleted, or a warning if it \
            has writes that a journal has lost.",
    run: |cluster| {
        on_hosts(cluster, |member, host| {
            host.set_aside.iter().map(|copy| {
                let mut text = format!("{} keeps old data in {}", member.label(), copy.path);
                text.extend(copy.wal_dir.iter().map(|dir| format!(" and {dir}")));
                text += ". It was set aside";
                text.extend(copy.time.iter().map(|time| format!(" at {time}")));
                text += &format!(" because {}.", copy.reason);
                if let (Some(index), Some(revision)) = (copy.index, copy.revision) {
                    text += &format!(" It reaches at least entry {index} and revision {revision}.");
                }
                let mut command = format!("mainstay utl inspect {}", quoted(&copy.path));
                command.extend(
                    copy.wal_dir
                        .iter()
                        .map(|dir| format!(" --wal-dir={}", quoted(dir))),
                );
                let severity = if copy.has_lost_writes {
                    Severity::Warning
                } else {
                    Severity::Note
                };
                Finding::new(severity, &member.name, text)
                    .run(command, "on its machine, to see what it holds")
                    .advise(
                        "It may be the only copy of some writes, so it stays until you move or delete it.",
                    )
            })
        })
    },
};

pub(super) const SAME_HOST: Check = Check {
    name: "same-host",
    about: "Reports a warning if several voters run on the same machine, even in different containers. Members on \
            loopback addresses are exempt.",
    run: |cluster| {
        cluster.hosts().next()?;
        let is_remote_voter =
            |member: &Member| !member.is_learner && member.peer_urls.iter().any(|url| super::is_remote(url));
        let mut voters: Vec<_> = cluster
            .hosts()
            .filter(|(member, host)| is_remote_voter(member) && !host.boot_id.is_empty())
            .collect();
        voters.sort_by_key(|(_, host)| &host.boot_id);
        let machines = voters.chunk_by(|(_, one), (_, other)| one.boot_id == other.boot_id);
        let findings = machines.filter(|voters| voters.len() > 1).map(|voters| {
            let names: Vec<String> = voters.iter().map(|(member, _)| member.label()).collect();
            let text = format!(
                "{} run on the same machine, so a single failure would take them down together.",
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
    about: "Compares the members' clocks. Reports a note if two of them differ by more than 0.5 s, and a warning \
            above 1 s.",
    run: |cluster| {
        let clocks = || {
            cluster
                .members
                .iter()
                .filter_map(|member| Some((member, member.clock?)))
        };
        if clocks().count() < 2 {
            // A lone member has no clock to disagree with. In a larger cluster, we skip the check.
            let is_alone = cluster.members.len() == 1 && !cluster.may_lack_members;
            return is_alone.then(Vec::new);
        }
        // Each offset is only known within bounds, so we take the largest difference that is certain.
        let (ahead, latest) = clocks().max_by(|a, b| a.1.seconds_min.total_cmp(&b.1.seconds_min))?;
        let (behind, earliest) = clocks().min_by(|a, b| a.1.seconds_max.total_cmp(&b.1.seconds_max))?;
        let seconds = latest.seconds_min - earliest.seconds_max;
        let finding = Severity::above(seconds, [0.5, 1.0, f64::INFINITY]).map(|severity| {
            let text = format!(
                "{}'s clock is at least {seconds:.1} s ahead of {}'s, so they disagree about when tokens and \
                 certificates are valid.",
                ahead.label(),
                behind.label()
            );
            Finding::new(severity, "", text).run(
                "timedatectl",
                "on both machines, to see whether their clocks are \
                synchronized",
            )
        });
        Some(finding.into_iter().collect())
    },
};
