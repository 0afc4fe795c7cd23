//! Reads the memory and CPU limits of this process from cgroup v1 or v2 (Linux:
//! Documentation/admin-guide/cgroup-v2.rst).
//!
//! In all functions, `root` is the cgroup mount point and `groups` is the content of `/proc/self/cgroup`, so that tests
//! can supply their own.

use std::fs;
use std::path::{Path, PathBuf};

use doctor::Share;

/// cgroup v1 reports "no limit" as a huge number, which is above this value.
const LIMIT_BYTES_MAX: u64 = 1 << 62;

/// The memory use and limit of our cgroup or one of its ancestors, whichever is closest to its limit. Cached files
/// don't count, because the kernel can reclaim them.
pub(crate) fn memory_bytes(root: &Path, groups: &str) -> Option<Share> {
    largest(root, groups, "memory", |dir| {
        let total = own_memory_limit(dir)?;
        let stat = read(dir, "memory.stat")?;
        let either = |v1, v2| field(&stat, v1).or_else(|| field(&stat, v2));
        let shared = either("total_shmem", "shmem").unwrap_or(0);
        let part = either("total_rss", "anon")?.saturating_add(shared);
        Some(Share { part, total })
    })
}

/// The lowest memory limit of the cgroup and its ancestors.
pub(crate) fn memory_limit(root: &Path, groups: &str) -> Option<u64> {
    hierarchy(root, groups, "memory")
        .iter()
        .filter_map(|dir| own_memory_limit(dir))
        .min()
}

fn own_memory_limit(dir: &Path) -> Option<u64> {
    let limit = read(dir, "memory.max").or_else(|| read(dir, "memory.limit_in_bytes"))?;
    limit.trim().parse().ok().filter(|limit| *limit < LIMIT_BYTES_MAX)
}

/// The share of CPU scheduling periods in which a cgroup was throttled. Returns the highest share among our cgroup and
/// its ancestors.
pub(crate) fn throttled_periods(root: &Path, groups: &str) -> Option<Share> {
    largest(root, groups, "cpu", |dir| {
        // The counters survive the removal of a limit, so skip cgroups whose limit is now `max` or -1.
        let limit = read(dir, "cpu.max").or_else(|| read(dir, "cpu.cfs_quota_us"))?;
        limit.split_whitespace().next()?.parse::<u64>().ok()?;
        let stat = read(dir, "cpu.stat")?;
        Some(Share {
            part: field(&stat, "nr_throttled")?,
            total: field(&stat, "nr_periods")?,
        })
    })
}

/// The largest `share` among our cgroup and its ancestors.
fn largest(
    root: &Path,
    groups: &str,
    controller: &str,
    share: impl Fn(&Path) -> Option<Share>,
) -> Option<Share> {
    let dirs = hierarchy(root, groups, controller);
    let shares = dirs.iter().filter_map(|dir| share(dir));
    shares.max_by_key(|share| share.percent().map(|percent| percent as u64))
}

/// The directories of our cgroup and all its ancestors, any of which may set a limit. In a container, the mount point
/// may be the only one of them that exists.
fn hierarchy(root: &Path, groups: &str, controller: &str) -> Vec<PathBuf> {
    let own = directory(root, groups, controller).or_else(|| directory(root, groups, ""));
    let ancestors = own.iter().flat_map(|own| own.ancestors());
    ancestors
        .take_while(|dir| dir.starts_with(root))
        .map(Path::to_path_buf)
        .collect()
}

/// The directory of our cgroup for one controller. Pass an empty controller for cgroup v2, whose line names none.
fn directory(root: &Path, groups: &str, controller: &str) -> Option<PathBuf> {
    groups.lines().find_map(|line| {
        // A line looks like `4:cpu,cpuacct:/path` in v1, and `0::/path` in v2.
        let (_hierarchy_id, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(":/")?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then(|| root.join(controller).join(path))
    })
}

fn read(dir: &Path, file: &str) -> Option<String> {
    fs::read_to_string(dir.join(file)).ok()
}

fn field(stat: &str, name: &str) -> Option<u64> {
    stat.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CPU: &str = "nr_periods 50\nnr_throttled 5\n";

    fn mounted(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    /// Returns the percentage of the memory limit that is in use, and the percentage of CPU periods that were
    /// throttled.
    fn percentages(groups: &str, files: &[(&str, &str)]) -> [Option<f64>; 2] {
        let root = mounted(files);
        [memory_bytes, throttled_periods].map(|read| read(root.path(), groups)?.percent())
    }

    #[test]
    fn the_fullest_ancestor_counts_in_version_2() {
        let files = [
            ("a/b/memory.max", "1000\n"),
            ("a/b/memory.stat", "anon 100\n"),
            ("a/memory.max", "2000\n"),
            ("a/memory.stat", "anon_thp 1\nanon 900\nfile 1000\nshmem 100\n"),
            ("a/b/cpu.max", "5000 100000\n"),
            ("a/b/cpu.stat", CPU),
        ];
        assert_eq!(percentages("0::/a/b\n", &files), [Some(50.0), Some(10.0)]);
    }

    #[test]
    fn a_container_sees_its_cgroup_at_the_mount_point_in_version_1() {
        let files = [
            ("memory/memory.limit_in_bytes", "1000\n"),
            ("memory/memory.stat", "rss 1\ntotal_rss 900\n"),
            ("cpu/cpu.cfs_quota_us", "5000\n"),
            ("cpu/cpu.stat", CPU),
        ];
        let groups = "4:memory:/docker/x\n3:cpuset:/\n2:cpu,cpuacct:/docker/x\n0::/\n";
        assert_eq!(percentages(groups, &files), [Some(90.0), Some(10.0)]);
    }

    #[test]
    fn the_lowest_memory_limit_of_the_hierarchy_applies() {
        let root = mounted(&[
            ("a/memory.max", "2000\n"),
            ("a/b/memory.max", "3000\n"),
            ("a/b/c/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/x/memory.limit_in_bytes", "1000\n"),
        ]);
        for (groups, limit) in [
            ("0::/a/b/c\n", Some(2000)),
            ("0::/\n", None),
            ("4:memory:/x/y\n0::/\n", Some(1000)),
            ("4:memory:/\n", None),
        ] {
            assert_eq!(memory_limit(root.path(), groups), limit, "{groups}");
        }
    }

    #[test]
    fn a_cgroup_without_limits_has_no_shares() {
        let files = [
            ("memory.max", "max\n"),
            ("memory.stat", "anon 1\n"),
            ("cpu.max", "max 100000\n"),
            ("cpu.stat", CPU),
        ];
        assert_eq!(percentages("0::/\n", &files), [None, None]);
        assert_eq!(percentages("garbage", &[]), [None, None]);
    }
}
