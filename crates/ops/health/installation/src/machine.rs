//! Read access to the machine's files, below a root directory that tests can replace.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use types::Lookup;

use crate::error::Error;

#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    pub root: &'a Path,
    pub default_host: &'a dyn Fn() -> Option<String>,
}

impl Machine<'_> {
    /// Maps one of the machine's paths to its location below `root`. Mapping a path twice changes nothing.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        match path.starts_with(self.root) {
            true => path.to_owned(),
            false => self.root.join(path.strip_prefix("/").unwrap_or(path)),
        }
    }

    /// The text of a file, or `None` if it doesn't exist.
    pub fn read(&self, path: impl AsRef<Path>) -> Result<Option<String>, Error> {
        let path = self.path(path);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(Error::Unreadable(path, error)),
        }
    }

    /// The sorted entries of a directory, or none if it doesn't exist.
    pub fn list(&self, dir: impl AsRef<Path>) -> Result<Vec<PathBuf>, Error> {
        let dir = self.path(dir);
        let mut paths: Vec<PathBuf> = match fs::read_dir(&dir) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Vec::new()
            }
            Err(error) => return Err(Error::Unreadable(dir, error)),
        };
        paths.sort();
        Ok(paths)
    }

    pub fn hostname(&self) -> Option<String> {
        let files = ["/proc/sys/kernel/hostname", "/etc/hostname"];
        let text = files.iter().find_map(|path| self.read(path).ok()?)?;
        Some(text.trim().to_owned())
    }
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Whether both paths lead to the same file, also through links and bind mounts.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    one == other || matches!(identify(one), found @ Lookup::Found(_) if found == identify(other))
}

/// Looks up a file's device and inode. We read the settings of every server on the machine, and any of them may name a
/// network mount that hangs, which is just when the operator needs our commands. So we don't wait for long.
pub(crate) fn identify(path: &Path) -> Lookup<(u64, u64)> {
    const PATIENCE: Duration = Duration::from_millis(500);
    let path = path.to_owned();
    let (sender, receiver) = mpsc::channel();
    let _ = thread::Builder::new().spawn(move || drop(sender.send(path.metadata())));
    match receiver.recv_timeout(PATIENCE) {
        Ok(Ok(file)) => Lookup::Found((file.dev(), file.ino())),
        Ok(Err(_)) => Lookup::Absent,
        Err(error) => Lookup::Unknown(error.to_string()),
    }
}
