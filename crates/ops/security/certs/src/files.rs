//! Reads and writes PEM files. A file appears under its name only when it is complete and synced.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use disk::Owner;
use tempfile::NamedTempFile;

use crate::error::Error;

/// The size limit of a PEM file, which is the same as a member's.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// What a new file holds, which decides who may read it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Everyone may read it.
    Certificate,
    /// Only the directory's owner may read it.
    Key,
    /// Only its creator may read it. Otherwise, whoever took over a member could issue certificates.
    AuthorityKey,
}

/// Adds a path to an I/O error.
pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::File(path.to_owned(), error)
}

/// Reads a file, or returns `None` if it doesn't exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, Error> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(at(path)(error)),
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err(at(path)(ErrorKind::FileTooLarge.into())),
        Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
    }
}

/// Creates a directory, and syncs its parent so that a crash can't lose the keys in it.
pub(crate) fn create_directory(path: &Path) -> Result<(), Error> {
    if path.is_dir() || path.as_os_str().is_empty() {
        return Ok(());
    }
    create_directory(parent(path))?;
    fs::create_dir_all(path).map_err(at(path))?;
    let _ = inherited_owner(path).and_then(|owner| owner.give_path(path));
    sync_parent(path).map_err(at(path))
}

/// Writes a new file. Fails rather than overwrite an existing one.
pub(crate) fn create(path: &Path, text: &str, content: Content) -> Result<(), Error> {
    let mode = if content == Content::Certificate {
        0o644
    } else {
        0o600
    };
    let write = || {
        let file = stage(path, text, mode)?;
        if content != Content::AuthorityKey {
            let _ = inherited_owner(path)?.give(file.as_file());
        }
        file.persist_noclobber(path)?;
        sync_parent(path)
    };
    write().map_err(at(path))
}

/// Replaces a file atomically. It keeps its owner and mode, so that a member that runs as another user can still read
/// it. If `path` is a symbolic link, its target is replaced.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), Error> {
    let write = || {
        let target = fs::canonicalize(path)?;
        let old = fs::metadata(&target)?;
        let file = stage(&target, text, old.mode() & 0o777)?;
        // Only root may give a file away. That doesn't matter if everyone can read it.
        if let Err(error) = Owner::of(&target)?.give(file.as_file())
            && old.mode() & 0o004 == 0
        {
            return Err(error);
        }
        file.persist(&target)?;
        sync_parent(&target)
    };
    write().map_err(at(path))
}

/// A new file or folder goes to the user who owns its parent, so that a member can read what root has created. Callers
/// ignore a failure to give it away, because only root may do that.
fn inherited_owner(path: &Path) -> io::Result<Owner> {
    Ok(Owner {
        gid: None,
        ..Owner::of(parent(path))?
    })
}

fn stage(path: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    // A temporary file starts with the mode 0600, so a key is never readable by others.
    let mut file = NamedTempFile::new_in(parent(path))?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
