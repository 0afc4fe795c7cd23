//! Implements [`Target`] for a directory. Each file is written under a temporary name, synced, and then renamed. Files
//! get mode 0600, and new directories 0700, unless root has to share them with the members' group.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use crate::checksum::copy;
use crate::name::PART;
use crate::paced_file::PacedFile;
use crate::target::{Listing, Target};

pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    /// Keeps a missing target from looking like a missing file.
    fn explain(&self, error: io::Error) -> io::Error {
        match error.kind() == ErrorKind::NotFound && !self.0.is_dir() {
            true => io::Error::other(format!(
                "{} is not a directory; check the path, and that its volume is mounted",
                self.0.display()
            )),
            false => error,
        }
    }
}

impl Target for Directory {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        let mut part = self.0.join(format!("{path}{PART}"));
        let path = self.0.join(path);
        let dir = disk::parent(&path);
        create_dir(&dir, &self.0).map_err(|error| self.explain(error))?;
        if part.exists() {
            // An earlier upload of the same file hangs or was interrupted, and must not block this one.
            part.set_extension(format!("{:08x}{PART}", fastrand::u32(..)));
        }
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&part)
            .map_err(|error| self.explain(error))?;
        let _ = hand_over(&file, &dir);
        let written = copy(content, &mut PacedFile::new(&file)).and_then(|_| file.sync_all());
        if let Err(error) = written.and_then(|()| fs::rename(&part, &path)) {
            let _ = fs::remove_file(&part);
            return Err(error);
        }
        // Evict the file from the page cache, so that reading it back checks what is on the device.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        File::open(dir)?.sync_all()
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(
            File::open(self.0.join(path)).map_err(|error| self.explain(error))?,
        ))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        let mut listing = Listing::default();
        let entries = match fs::read_dir(self.0.join(folder)).map_err(|error| self.explain(error)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(listing),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match fs::metadata(entry.path()) {
                Ok(found) if found.is_dir() => listing.folders.push(name),
                Ok(found) if found.is_file() => listing.files.push((name, found.len())),
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                // Skip pipes, devices, and files that another process has just deleted.
                _ => {}
            }
        }
        Ok(listing)
    }

    fn delete_empty_folder(&self, folder: &str) {
        let _ = fs::remove_dir(self.0.join(folder));
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let path = self.0.join(path);
        fs::remove_file(&path).map_err(|error| self.explain(error))?;
        File::open(disk::parent(&path))?.sync_all()
    }
}

/// Creates a directory and its parents durably, but never `root` itself.
pub(crate) fn create_dir(dir: &Path, root: &Path) -> io::Result<()> {
    if dir == root || dir.is_dir() {
        return Ok(());
    }
    let Some(parent) = dir.parent() else {
        return Ok(());
    };
    create_dir(parent, root)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => {
            let _ = grant_access(dir, parent, root);
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    File::open(parent)?.sync_all()
}

/// Lets the members use `dir`, which we have just created.
fn grant_access(dir: &Path, parent: &Path, root: &Path) -> io::Result<()> {
    let new = open_new_dir(dir)?;
    // Records hold no secret, and must reach every member that can use the target, whoever has written them.
    if dir == root.join(crate::target::RECORDS_FOLDER) {
        new.set_permissions(fs::metadata(root)?.permissions())?;
    }
    hand_over(&new, parent)
}

fn open_new_dir(dir: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(dir, OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?.into())
}

/// Hands a new file or directory to the owner of its parent, `dir`. Otherwise `sudo mainstay recover` would leave files
/// that the members can't read. If `dir` belongs to root, but another group may write to it, then that group must be how
/// the members get in. Only root can change a file's owner, so callers ignore failures.
fn hand_over(new: &File, dir: &Path) -> io::Result<()> {
    let dir = fs::metadata(dir)?;
    let group_may_write = dir.mode() & 0o020 != 0;
    let is_shared = dir.uid() == 0 && dir.gid() != 0 && group_may_write;
    let gid = is_shared.then(|| dir.gid());
    disk::Owner { uid: dir.uid(), gid }.give(new)?;
    if is_shared {
        let owner_bits = new.metadata()?.mode() & 0o700;
        let group_bits = owner_bits >> 3;
        new.set_permissions(Permissions::from_mode(owner_bits | group_bits))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn root_leaves_files_that_the_members_can_read() {
        for ((uid, gid, mode), expected) in [
            ((990, 990, 0o700), (990, 0, 0o600)),
            ((0, 990, 0o770), (0, 990, 0o660)),
            ((0, 990, 0o750), (0, 0, 0o600)),
            ((0, 0, 0o1777), (0, 0, 0o600)),
        ] {
            let root = tempfile::tempdir().unwrap();
            std::os::unix::fs::chown(root.path(), Some(uid), Some(gid)).unwrap();
            fs::set_permissions(root.path(), Permissions::from_mode(mode)).unwrap();
            Directory(root.path().to_owned())
                .write("folder/file", &mut io::empty())
                .unwrap();
            let file = fs::metadata(root.path().join("folder/file")).unwrap();
            assert_eq!((file.uid(), file.gid(), file.mode() & 0o777), expected);
            let target = Directory(root.path().to_owned());
            target.write("decisions/record", &mut io::empty()).unwrap();
            let folder = fs::metadata(root.path().join("decisions")).unwrap();
            assert_eq!(folder.mode() & 0o707, mode & 0o707);
        }
    }
}
