//! The operations that backups need from a directory or a bucket.

use std::io::{self, Read};

/// The folder of the records which say that one cluster replaces another.
pub(crate) const RECORDS_FOLDER: &str = "decisions/";

/// Storage for backup files. Paths are relative and separated by `/`. Implementations must report a missing file as
/// [`io::ErrorKind::NotFound`], and a refused request as [`io::ErrorKind::PermissionDenied`].
pub trait Target: Send + Sync {
    /// Stores a file durably. The file appears under its path only when it is complete.
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()>;

    /// Opens a file.
    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>>;

    /// The content of a folder, in any order. The top folder is `""`. A missing folder is empty, but if the whole
    /// target is missing, every request must fail with another error than [`io::ErrorKind::NotFound`].
    fn list(&self, folder: &str) -> io::Result<Listing>;

    /// Deletes a file.
    fn delete(&self, path: &str) -> io::Result<()>;

    /// Deletes a folder if it is empty. The default does nothing, which suits buckets because they have no real
    /// folders.
    fn delete_empty_folder(&self, _folder: &str) {}
}

/// The content of one folder.
#[derive(Debug, Default)]
pub struct Listing {
    /// The name and the size in bytes of each file.
    pub files: Vec<(String, u64)>,
    /// The names of the subfolders.
    pub folders: Vec<String>,
}
