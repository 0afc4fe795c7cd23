//! Finds the snapshot in the file that the user has named. Backup tools may compress, archive or encrypt a snapshot,
//! and we must never report the resulting file as damaged. Instead we unpack gzip ourselves, and explain how to unpack
//! the other formats.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use tempfile::NamedTempFile;

use crate::text::of_system;
use crate::{EXIT_ERROR, Failure};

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
const GZIP: &[u8] = b"\x1f\x8b\x08";

/// A regular, uncompressed file.
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    /// The unpacked copy, which is deleted when this value is dropped.
    _copy: Option<NamedTempFile>,
}

impl SnapshotFile {
    /// Opens `source`. If it is compressed with gzip, or is a pipe, its content is first written to a temporary file in
    /// `work_dir`.
    pub(crate) fn open(source: &Path, work_dir: &Path) -> Result<SnapshotFile, Failure> {
        let name = source.display();
        let failed = |text: String| Failure::new(EXIT_ERROR, text);
        let of_source = |error| Failure::of_file(source, &error);
        let mut file =
            File::open(source).map_err(|error| failed(format!("open {name}: {}", of_system(&error))))?;
        let kind = file.metadata().map_err(of_source)?.file_type();
        if kind.is_dir() {
            return Err(failed(format!("{name} is a directory")).with_tip(
                "name the snapshot file in it. In a data directory that is member/snap/db, which 'snapshot restore' \
                 accepts with --skip-hash-check, but which may lack the newest writes",
            ));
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
            let mut unpack = || {
                let mut to = tempfile::Builder::new().prefix("db.tmp.").tempfile_in(work_dir)?;
                io::copy(&mut content, &mut to)?;
                io::Result::Ok((start_of(&mut to.reopen()?)?, to))
            };
            let (unpacked_start, to) = unpack().map_err(|error| {
                failed(format!(
                    "cannot unpack {name} into {}: {}",
                    work_dir.display(),
                    of_system(&error)
                ))
                .with_tip("if that directory is the problem, unpack the file elsewhere with 'gzip -d'")
            })?;
            (start, copy) = (unpacked_start, Some(to));
        }
        let has =
            |at: usize, signature: &[u8]| start.get(at..).is_some_and(|rest| rest.starts_with(signature));
        if let Some((_, _, format, advice)) = FORMATS.iter().find(|(at, signature, ..)| has(*at, signature)) {
            return Err(failed(format!("{name} is {format}"))
                .with_tip(format!("{advice}, and run this command on the result")));
        }
        // A snapshot that was piped through `ssh` or `kubectl exec` can begin with a banner or a log line.
        if let Some(offset @ 1..) = start.windows(META_START_BYTES).position(bbolt::is_meta_page) {
            return Err(failed(format!(
                "{name} has {offset} bytes of other output before the snapshot"
            ))
            .with_tip(format!(
                "remove them with 'tail -c +{}', and run this command on the result",
                offset + 1
            )));
        }
        Ok(SnapshotFile {
            path: copy.as_ref().map_or(source, NamedTempFile::path).to_owned(),
            _copy: copy,
        })
    }
}

fn start_of(file: &mut File) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    file.take(4096).read_to_end(&mut start)?;
    Ok(start)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn gzip_is_unpacked_and_other_formats_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let open = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            let file = SnapshotFile::open(&path, dir.path()).map_err(|failure| failure.text)?;
            Ok::<_, String>(std::fs::read(&file.path).unwrap())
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
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
