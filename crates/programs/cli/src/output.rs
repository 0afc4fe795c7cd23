//! The file that a command writes, which only appears under its final name once it is complete.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, IsTerminal};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::text::of_system;
use crate::{EXIT_INTERRUPTED, Failure};

/// The maximum number of symbolic links to follow, the same as in Linux.
const LINKS_MAX: usize = 40;

/// Where the snapshot is written. Normally that is a temporary file, which is renamed to the destination once it is
/// complete. If the destination is a pipe or a device, we write to it directly, because the rename would replace it.
pub(crate) struct Output {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    /// The path to which the temporary file at `path` will be renamed, or `None` if we write directly to a stream.
    destination: Option<PathBuf>,
}

impl Output {
    pub(crate) fn open(given: &Path) -> Result<Output, Failure> {
        let destination = file_to_replace(given);
        if destination.as_deref().is_some_and(is_data_file_in_use) {
            let text = format!("{} is the data file of a running member", given.display());
            return Err(Failure::new(EXIT_INTERRUPTED, text).with_tip("choose another file name"));
        }
        let path = match &destination {
            None => given.to_owned(),
            Some(resolved) => PathBuf::from(format!("{}.part", resolved.display())),
        };
        let name = path.display();
        let file = match destination {
            None => open_stream(&path),
            Some(_) => create_private(&path),
        };
        let file = file.map_err(|error| {
            let text = format!("could not open {name} (open {name}: {})", of_system(&error));
            Failure::new(EXIT_INTERRUPTED, text)
        })?;
        if file.is_terminal() {
            let text = format!("{name} is a terminal, which would garble the snapshot");
            return Err(Failure::new(EXIT_INTERRUPTED, text).with_tip(
                "redirect the output to a file, and leave out -t if you use ssh, docker or kubectl",
            ));
        }
        Ok(Output {
            file,
            path,
            destination,
        })
    }

    /// Like [`Output::open`], but refuses to replace a file.
    pub(crate) fn open_new(given: &Path) -> Result<Output, Failure> {
        let output = Output::open(given)?;
        if output.destination.as_deref().is_some_and(Path::exists) {
            let text = format!(
                "{} exists, and may have data that this snapshot lacks",
                given.display()
            );
            return Err(Failure::new(crate::EXIT_ERROR, text).with_tip("choose another file name"));
        }
        Ok(output)
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.destination.is_none()
    }

    /// Makes the snapshot durable under its final name.
    pub(crate) fn finish(mut self) -> Result<(), Failure> {
        match self.file.sync_all() {
            // Pipes and character devices have nothing to sync.
            Err(error) if self.destination.is_none() && error.kind() == ErrorKind::InvalidInput => {}
            synced => synced.map_err(|error| Failure::of_file(&self.path, &error))?,
        }
        let Some(destination) = self.destination.clone() else {
            return Ok(());
        };
        let failed = |error| Failure::of_file(&destination, &error);
        std::fs::rename(&self.path, &destination).map_err(failed)?;
        // The temporary file is gone, so `drop` has nothing to remove.
        self.destination = None;
        sync_name(&destination).map_err(failed)
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if self.destination.is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn is_data_file_in_use(path: &Path) -> bool {
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    path.ends_with("db") && File::open(path).is_ok_and(is_locked)
}

/// Syncs the directory of `path` if possible. It may be write-only, or its file system may not support that.
fn sync_name(path: &Path) -> std::io::Result<()> {
    let tolerated = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput];
    match disk::sync_parent(&disk::RealDisk, &std::path::absolute(path)?) {
        Err(error) if tolerated.contains(&error.kind()) => Ok(()),
        synced => synced,
    }
}

/// The file that output to `given` replaces, or `None` for a stream: a pipe, a device, or a file that is already open.
pub(crate) fn file_to_replace(given: &Path) -> Option<PathBuf> {
    let mut is_stream = given.metadata().is_ok_and(|found| !found.is_file());
    // Follow symbolic links, so that we replace the file that a link points to and leave the link itself in place.
    let mut resolved = given.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = resolved.read_link() else { break };
        // Stop at a link that the kernel refuses to follow, such as one that another user planted in `/tmp`.
        if resolved
            .metadata()
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        {
            break;
        }
        // A link through `/proc`, such as `/dev/stdout`, leads to an open file that may not have a name, so treat
        // it as a stream.
        is_stream |= disk::parent(&resolved)
            .canonicalize()
            .is_ok_and(|dir| dir.starts_with("/proc"));
        // A relative target starts from the link's directory, and an absolute target replaces the whole path.
        resolved.set_file_name("");
        resolved.push(target);
    }
    (!is_stream).then_some(resolved)
}

/// Opens a stream without losing what has been written to it.
pub(crate) fn open_stream(path: &Path) -> std::io::Result<File> {
    let wanted = path.metadata()?;
    // Share the position of our standard streams. Otherwise, later output to them would overwrite ours.
    for standard in [std::io::stdout().as_fd(), std::io::stderr().as_fd()] {
        let file = File::from(standard.try_clone_to_owned()?);
        if file
            .metadata()
            .is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()))
        {
            if standard.as_raw_fd() == std::io::stdout().as_raw_fd() {
                crate::screen::give_up_stdout();
            }
            return Ok(file);
        }
    }
    OpenOptions::new().write(true).append(wanted.is_file()).open(path)
}

/// Creates and locks a new file that only its owner can read. An existing file at `path` is removed first, because it
/// may be readable by others, or be a link that somebody has planted in a shared directory such as `/tmp`.
fn create_private(path: &Path) -> std::io::Result<File> {
    if let Ok(found) = path.symlink_metadata() {
        // Hold the old file's lock while we remove it, to be sure that nobody is still writing to it.
        let _locked = if found.is_file()
            && let Ok(old) = OpenOptions::new().write(true).open(path)
        {
            Some(lock(old)?)
        } else {
            None
        };
        std::fs::remove_file(path)?;
    }
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    lock(file)
}

/// Only fails if another process has the lock, since some file systems have no locks at all.
fn lock(file: File) -> std::io::Result<File> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(std::io::Error::other("another 'snapshot save' is writing to it"))
        }
        _ => Ok(file),
    }
}
