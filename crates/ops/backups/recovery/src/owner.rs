//! Hands the files that a command makes as root to the member's user.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::error::Error;

/// Copies a file's owner when we run as root, so that the unprivileged member can use the files we create.
pub(crate) fn copy_owner(from: &Path, to: &Path) -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    disk::Owner::of(from)
        .and_then(|owner| owner.give_path(to))
        .map_err(Error::at(to))
}

/// Like [`copy_owner`], for a directory that we have made and all that root owns in it.
pub(crate) fn copy_to_tree(from: &Path, to: &Path) -> Result<(), Error> {
    let found = to.symlink_metadata().map_err(Error::at(to))?;
    if found.uid() != 0 {
        return Ok(());
    }
    // A directory comes last, so that its new owner can't put a link in our way.
    if found.is_dir() {
        for entry in to.read_dir().map_err(Error::at(to))? {
            copy_to_tree(from, &entry.map_err(Error::at(to))?.path())?;
        }
    }
    copy_owner(from, to)
}

/// The outermost directory that has to be made on the way to `dir`, or else `dir` itself.
pub(crate) fn first_missing(dir: &Path) -> &Path {
    let missing = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.is_dir());
    missing.last().unwrap_or(dir)
}
