//! Hands the files that a command makes as root to the member's user, who couldn't open them otherwise.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, fchown, lchown};
use std::path::Path;

/// Who should own a file. Only root may give a file to another user.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The group ID, or `None` to leave the group as it is.
    pub gid: Option<u32>,
}

impl Owner {
    /// The user and the group that own `path`.
    pub fn of(path: &Path) -> io::Result<Owner> {
        let found = path.metadata()?;
        Ok(Owner {
            uid: found.uid(),
            gid: Some(found.gid()),
        })
    }

    /// Gives an open file to this owner. Prefer this to a path, which the directory's owner could redirect.
    pub fn give(self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.uid), self.gid)
    }

    /// Gives `path` to this owner. If it is a symbolic link, its target is left alone.
    pub fn give_path(self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.uid), self.gid)
    }
}
