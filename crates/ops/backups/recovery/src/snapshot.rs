//! Finds the snapshot in the file that the user has named, and verifies and copies it.
//!
//! Backup tools may compress, archive or encrypt a snapshot, and we must never report the resulting file as damaged.
//! Instead we unpack gzip ourselves, and explain how to unpack the other formats.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bbolt::{Db, Options};
use disk::RealDisk;
use flate2::read::MultiGzDecoder;
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use crate::error::Error;

/// Called during a long task with the number of bytes that are done, and their total.
pub type OnProgress<'a> = &'a mut dyn FnMut(u64, u64);

/// The length of the SHA-256 digest at the end of a snapshot.
pub const DIGEST_BYTES: u64 = 32;
/// The length of a data file is a multiple of this.
pub const SECTOR_BYTES: u64 = 512;
const COPY_BYTES: usize = 1 << 20;

/// The file formats that we recognise. Each entry has the offset of the format's signature, the signature itself, a
/// description of the format, and advice on how to unpack it.
#[rustfmt::skip]
const FORMATS: [(usize, &[u8], &str, &str); 12] = [
    (0, b"PK\x03\x04", "a zip archive", "unpack it with 'unzip'"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "unpack it with 'zstd -d'"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "unpack it with 'xz -d'"),
    (0, b"BZh", "compressed with bzip2", "unpack it with 'bzip2 -d'"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "unpack it with 'lz4 -d'"),
    (0, GZIP, "compressed twice with gzip", "unpack it with 'gzip -d'"),
    (257, b"ustar", "a tar archive", "unpack it with 'tar -xf'"),
    (0, b"age-encryption.org/", "encrypted with age", "decrypt it with 'age -d -i KEY_FILE'"),
    (0, b"-----BEGIN AGE", "encrypted with age", "decrypt it with 'age -d -i KEY_FILE'"),
    (0, b"Salted__", "encrypted with OpenSSL", "decrypt it with 'openssl enc -d'"),
    // These two signatures are the base64 encodings of the start of a data file and of the start of a gzip file.
    (0, b"AAAAAAAAAAAEAAAAAAAAAO3a", "encoded in base64", "decode it with 'base64 -d'"),
    (0, b"H4sI", "encoded in base64", "decode it with 'base64 -d'"),
];
/// How many bytes we need to recognise the first page of a data file. They hold the page header and the magic number.
const META_START_BYTES: usize = 20;
/// How much of a file we search for a signature, or for the first page of a data file.
const START_BYTES: u64 = 4096;
const GZIP: &[u8] = b"\x1f\x8b\x08";

/// A regular, uncompressed file.
pub struct SnapshotFile {
    /// The named file, or its unpacked copy.
    pub path: PathBuf,
    /// The unpacked copy, which is deleted when this value is dropped.
    _copy: Option<NamedTempFile>,
    /// The state of `path` when we opened it.
    opened: Option<Version>,
}

/// What changes when a file is replaced or written to.
#[derive(PartialEq, Eq)]
struct Version {
    inode: u64,
    bytes: u64,
    modified: SystemTime,
}

fn version(path: &Path) -> Option<Version> {
    let file = path.metadata().ok()?;
    Some(Version {
        inode: file.ino(),
        bytes: file.len(),
        modified: file.modified().ok()?,
    })
}

impl SnapshotFile {
    /// Opens `source`. If it is compressed with gzip, or is a pipe, its content is first written to a temporary file in
    /// `work_dir`.
    pub fn open(source: &Path, work_dir: &Path) -> Result<SnapshotFile, Error> {
        let of_source = Error::at(source);
        let mut file = File::open(source).map_err(|error| Error::Open(source.to_owned(), error))?;
        let kind = file.metadata().map_err(&of_source)?.file_type();
        if kind.is_dir() {
            return Err(Error::IsDirectory(source.to_owned()));
        }
        let mut start = start_of(&mut file).map_err(of_source)?;
        let is_gzip = start.starts_with(GZIP);
        let mut copy = None;
        if is_gzip || !kind.is_file() {
            let whole = io::Cursor::new(start).chain(file);
            let mut content: Box<dyn Read> = match is_gzip {
                true => Box::new(MultiGzDecoder::new(whole)),
                false => Box::new(whole),
            };
            let failed = |error| Error::Unpack(source.to_owned(), work_dir.to_owned(), error);
            let mut unpacked = NamedTempFile::with_prefix_in("db.tmp.", work_dir).map_err(failed)?;
            io::copy(&mut content, &mut unpacked).map_err(failed)?;
            let mut reopened = unpacked.reopen().map_err(failed)?;
            start = start_of(&mut reopened).map_err(failed)?;
            copy = Some(unpacked);
        }
        check_format(source, &start)?;
        let path = copy.as_ref().map_or(source, NamedTempFile::path).to_owned();
        Ok(SnapshotFile {
            opened: version(&path),
            path,
            _copy: copy,
        })
    }

    /// Fails if the file has been replaced or written to since it was opened, for example by a cron job.
    pub(crate) fn check_unchanged(&self) -> Result<(), Error> {
        match version(&self.path) == self.opened {
            true => Ok(()),
            false => Err(Error::FileChanged(self.path.clone())),
        }
    }
}

/// Refuses a file whose `start` shows that the snapshot is wrapped in something else.
fn check_format(source: &Path, start: &[u8]) -> Result<(), Error> {
    for (offset, signature, format, remedy) in FORMATS {
        if start
            .get(offset..)
            .is_some_and(|rest| rest.starts_with(signature))
        {
            return Err(Error::Packed {
                path: source.to_owned(),
                format,
                remedy,
            });
        }
    }
    // A snapshot that was piped through `ssh` or `kubectl exec` can begin with a banner or a log line.
    if let Some(offset @ 1..) = start.windows(META_START_BYTES).position(bbolt::is_meta_page) {
        return Err(Error::Preamble(source.to_owned(), offset));
    }
    Ok(())
}

fn start_of(file: &mut File) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    file.take(START_BYTES).read_to_end(&mut start)?;
    Ok(start)
}

/// Whether a file of this size ends with a digest. A data file always consists of whole sectors, so a snapshot has a
/// digest if exactly `DIGEST_BYTES` are left over.
pub fn has_digest(bytes: u64) -> bool {
    bytes % SECTOR_BYTES == DIGEST_BYTES
}

/// Copies a snapshot without its trailing digest, and verifies the digest unless `skip_check` is set.
pub fn copy_verified(
    source: &Path,
    target: &Path,
    skip_check: bool,
    progress: OnProgress<'_>,
) -> Result<(), Error> {
    let file = SnapshotFile::open(source, target.parent().unwrap_or(target))?;
    let of_source = &Error::at(source);
    let mut from = File::open(&file.path).map_err(of_source)?;
    let of_target = &Error::at(target);
    let size = from.metadata().map_err(of_source)?.len();
    if size == 0 {
        return Err(Error::EmptyFile(source.to_owned()));
    }
    let has_digest = has_digest(size);
    if !has_digest && !skip_check {
        let mut start = [0; META_START_BYTES];
        let is_data_file = from.read_exact(&mut start).is_ok() && bbolt::is_meta_page(&start);
        let missing = |why| Error::MissingHash(Box::new(why));
        return Err(match is_data_file {
            // A file that consists of whole sectors is a plain copy of a data file, which never has a digest.
            true if size % SECTOR_BYTES == 0 => missing(Error::PlainDataFile(source.to_owned())),
            true => missing(without_digest(source, &file)),
            false => Error::NotASnapshot(source.to_owned()),
        });
    }
    let mut to = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(target)
        .map_err(of_target)?;
    copy_content(source, &mut from, skip_check, progress, |bytes| {
        to.write_all(bytes).map_err(of_target)
    })?;
    to.sync_all().map_err(of_target)
}

/// Checks that a snapshot is complete and matches its digest. A plain copy of a data file has no digest, so it always
/// passes this check.
pub fn verify(source: &Path, file: &SnapshotFile, progress: OnProgress<'_>) -> Result<(), Error> {
    let of_source = &Error::at(source);
    let mut from = File::open(&file.path).map_err(of_source)?;
    match from.metadata().map_err(of_source)?.len() % SECTOR_BYTES {
        0 => Ok(()),
        DIGEST_BYTES => copy_content(source, &mut from, false, progress, |_| Ok(())),
        _ => Err(without_digest(source, file)),
    }
}

/// Builds the error for a snapshot that doesn't end with a digest. The message says whether the data itself is still
/// complete. That is often the case, for example when a script has appended some text to the file.
fn without_digest(source: &Path, file: &SnapshotFile) -> Error {
    let options = Options {
        read_only: true,
        ..Options::default()
    };
    match Db::open(&RealDisk::shared(), &file.path, options) {
        Ok(_) => Error::HashCutOff(source.to_owned()),
        Err(_) => Error::Incomplete(source.to_owned()),
    }
}

/// Passes the content of a file to `write`. If the file ends with a SHA-256 digest, verifies the content against that
/// digest, unless `skip_check` is set.
pub fn copy_content<E: From<Error>>(
    source: &Path,
    from: &mut File,
    skip_check: bool,
    progress: OnProgress<'_>,
    mut write: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let of_source = &Error::at(source);
    let size = from.metadata().map_err(of_source)?.len();
    let has_digest = has_digest(size);
    let content_bytes = if has_digest { size - DIGEST_BYTES } else { size };
    let mut digest = Sha256::new();
    let mut buffer = vec![0; COPY_BYTES];
    let mut left = content_bytes;
    while left > 0 {
        let want = usize::try_from(left).unwrap_or(COPY_BYTES).min(COPY_BYTES);
        from.read_exact(&mut buffer[..want]).map_err(of_source)?;
        write(&buffer[..want])?;
        if !skip_check {
            digest.update(&buffer[..want]);
        }
        left -= want as u64;
        progress(content_bytes - left, content_bytes);
    }
    if has_digest && !skip_check {
        let mut expected = [0; DIGEST_BYTES as usize];
        from.read_exact(&mut expected).map_err(of_source)?;
        let found: [u8; 32] = digest.finalize().into();
        if found != expected {
            return Err(Error::WrongHash { expected, found }.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn gzip_is_unpacked_and_other_formats_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let open = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            let file = SnapshotFile::open(&path, dir.path()).map_err(|error| error.to_string())?;
            Ok::<_, String>(fs::read(&file.path).unwrap())
        };
        let gzip = |content: &[u8]| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            encoder.write_all(content).unwrap();
            encoder.finish().unwrap()
        };
        assert_eq!(open(&gzip(b"pages")).unwrap(), b"pages");
        for (content, expected) in [
            (gzip(b"pages")[..15].to_vec(), "cannot unpack"),
            (gzip(&[&[b'x'; 257][..], b"ustar"].concat()), "tar archive"),
            (b"PK\x03\x04...".to_vec(), "zip archive"),
        ] {
            assert!(open(&content).unwrap_err().contains(expected), "{expected}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_snapshot_with_all_its_pages_is_not_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let copy = dir.path().join("copy");
        let open = |path: &Path| Db::open(&RealDisk::shared(), path, Options::default());
        drop(open(&path).unwrap());
        let pages = fs::read(&path).unwrap();
        let whole = [&pages[..], &Sha256::digest(&pages)[..]].concat();
        for (content, expected) in [
            ([&whole[..], b"Snapshot saved\n"].concat(), "--skip-hash-check"),
            (whole[..whole.len() - 5].to_vec(), "--skip-hash-check"),
            ([&b"Welcome!\n"[..], &whole[..]].concat(), "tail -c +10"),
            (whole[..5000].to_vec(), "use another backup"),
        ] {
            fs::write(&path, content).unwrap();
            let tip = copy_verified(&path, &copy, false, &mut |_, _| ())
                .unwrap_err()
                .advice()
                .unwrap();
            assert!(tip.contains(expected), "{expected}: {tip}");
            if expected == "--skip-hash-check" {
                copy_verified(&path, &copy, true, &mut |_, _| ()).unwrap();
                drop(open(&copy).unwrap());
                fs::remove_file(&copy).unwrap();
            }
        }
    }
}
