//! Implements [`Target`] for a directory. Each file is written under a temporary name, synced, and then renamed. Files
//! get mode 0600, and new directories 0700.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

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
        let (mut part, path) = (self.0.join(format!("{path}{PART}")), self.0.join(path));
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
        let _ = fchown(&file, owner(&dir), None);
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
    let Some(parent) = dir.parent().filter(|_| dir != root && !dir.is_dir()) else {
        return Ok(());
    };
    create_dir(parent, root)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => drop(lchown(dir, owner(parent), None)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    File::open(parent)?.sync_all()
}

/// The directory's owner, to whom we hand new files. Otherwise `sudo mainstay backup now` would leave files that belong
/// to root, which the member couldn't read. Only root can change a file's owner, so callers ignore failures.
fn owner(dir: &Path) -> Option<u32> {
    fs::metadata(dir).ok().map(|found| found.uid())
}
