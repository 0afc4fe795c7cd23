//! Inspects the file systems and permissions of a member's directories.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use doctor::{FileSystem, Host, SetAside, Share};

/// Collects facts about a member's data and WAL directories. The directories need not exist yet.
pub fn of_directories(data_dir: &Path, wal_dir: Option<&Path>) -> Host {
    let data_file = data_dir.join("member/snap/db");
    // A directory that can't be listed has its own findings.
    let copies = aside::list(&disk::RealDisk::shared(), data_dir, wal_dir).unwrap_or_default();
    let wal_dir = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
    let mut host = Host::default();
    host.set_aside.extend(copies.into_iter().map(|copy| SetAside {
        path: absolute(&copy.path),
        wal_dir: copy.wal.as_deref().map(absolute),
        reason: copy.reason.text().to_owned(),
        has_lost_writes: copy.reason == aside::Reason::LostWrites,
        time: copy.time,
        index: copy.extent.index,
        revision: copy.extent.revision,
    }));
    let data_file_bytes = fs::metadata(&data_file).map_or(0, |file| file.len());
    host.file_systems.extend(file_system(data_dir, data_file_bytes));
    let device = |dir| fs::metadata(existing_ancestor(dir)).ok().map(|found| found.dev());
    if device(&wal_dir) != device(data_dir) {
        host.file_systems.extend(file_system(&wal_dir, 0));
    }
    if is_exposed(&data_file) {
        host.exposed_paths.push(absolute(data_dir));
    }
    let mut segments = fs::read_dir(&wal_dir).into_iter().flatten().flatten();
    if segments.any(|segment| is_exposed(&segment.path())) {
        host.exposed_paths.push(absolute(&wal_dir));
    }
    host
}

/// The absolute form of `path` if it exists, otherwise its nearest ancestor that does.
pub fn existing_ancestor(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.ancestors()
        .find(|dir| dir.exists())
        .unwrap_or(&path)
        .to_owned()
}

/// A path that is valid in any working directory.
pub(crate) fn absolute(path: &Path) -> String {
    std::path::absolute(path)
        .as_deref()
        .unwrap_or(path)
        .display()
        .to_string()
}

pub(crate) fn file_system(dir: &Path, data_file_bytes: u64) -> Option<FileSystem> {
    let dir = existing_ancestor(dir);
    let space = rustix::fs::statvfs(&dir).ok()?;
    Some(FileSystem {
        path: dir.display().to_string(),
        magic: rustix::fs::statfs(&dir).ok()?.f_type as u32,
        is_empty_dir: is_empty_dir(
            &fs::read_to_string("/proc/self/mountinfo").unwrap_or_default(),
            &dir.canonicalize().ok()?,
        ),
        free_bytes: Share {
            part: space.f_bavail.saturating_mul(space.f_frsize),
            total: space.f_blocks.saturating_mul(space.f_frsize),
        },
        data_file_bytes,
    })
}

/// Whether a directory is on an `emptyDir` volume. The kubelet bind-mounts those from a directory with a telltale name,
/// which is the fourth field of a line in /proc/self/mountinfo. The fifth field is the mount point.
fn is_empty_dir(mountinfo: &str, dir: &Path) -> bool {
    let mounts = mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        Some((fields.next()?, fields.next()?.replace(r"\040", " ")))
    });
    let innermost = mounts
        .filter(|(_, point)| dir.starts_with(point))
        .max_by_key(|(_, point)| point.len());
    innermost.is_some_and(|(source, _)| source.contains("/kubernetes.io~empty-dir/"))
}

/// Whether every user may read a file, and may enter all directories above it.
pub(crate) fn is_exposed(file: &Path) -> bool {
    const OTHERS_READ: u32 = 0o004;
    const OTHERS_ENTER: u32 = 0o001;
    let allows = |path: &Path, bit: u32| fs::metadata(path).is_ok_and(|found| found.mode() & bit != 0);
    allows(file, OTHERS_READ)
        && file
            .canonicalize()
            .is_ok_and(|file| file.ancestors().skip(1).all(|dir| allows(dir, OTHERS_ENTER)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_exposed_only_if_its_directories_are_open_too() {
        // Use /tmp instead of TMPDIR, because other users may not be allowed to enter TMPDIR.
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let file = dir.path().join("key");
        fs::write(&file, "").unwrap();
        for (of_dir, of_file, expected) in
            [(0o711, 0o644, true), (0o750, 0o644, false), (0o755, 0o640, false)]
        {
            fs::set_permissions(&dir, fs::Permissions::from_mode(of_dir)).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(of_file)).unwrap();
            assert_eq!(is_exposed(&file), expected, "{of_dir:o} {of_file:o}");
        }
        assert!(!is_exposed(Path::new("")));
    }

    #[test]
    fn only_the_innermost_mount_decides_whether_a_directory_is_an_empty_dir() {
        let mountinfo = "1 0 0:50 / / rw - overlay overlay rw\n\
            2 1 8:1 /var/lib/kubelet/pods/7f/volumes/kubernetes.io~empty-dir/tmp /backups rw - ext4 /dev/sda1 rw\n\
            3 2 8:2 / /backups/kept rw - ext4 /dev/sdb rw\n";
        for (dir, expected) in [
            ("/backups", true),
            ("/backups/a", true),
            ("/backups/kept/a", false),
            ("/backups2", false),
        ] {
            assert_eq!(is_empty_dir(mountinfo, Path::new(dir)), expected, "{dir}");
        }
    }

    #[test]
    fn each_file_system_is_listed_once_also_for_missing_directories() {
        let dir = tempfile::tempdir().unwrap();
        let systems = |wal_dir| of_directories(&dir.path().join("a/b"), wal_dir).file_systems;
        assert_eq!(systems(None).len(), 1);
        let both = systems(Some(Path::new("/proc/missing")));
        assert!(both[0].free_bytes.part > 0);
        assert_eq!((both[1].path.as_str(), both[1].magic), ("/proc", 0x9fa0));
    }
}
