//! Writes, lists and reads log files. Every upload is read back and checked against the checksum in its name. Files are
//! never overwritten, and files whose names don't follow our pattern are left alone.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, Cursor, ErrorKind, Read, Seek};
use std::path::Path;

use wal::Entry;

use super::format::{Decoder, Header, fingerprint, pack, write_entry};
use super::name::{CHECKSUM_DIGITS, Folder, LogFile};
use crate::age::{self, Identity, Recipient};
use crate::archive::Archive;
use crate::checksum::{Hashing, copy};
use crate::error::Error;
use crate::paced_file::{PacedFile, RESERVE_BYTES};

/// The number of log files per folder, chosen so that a full folder fits into one page of a bucket listing.
const FOLDER_FILES_MAX: usize = 500;
/// How much of a log file is buffered in memory. The rest spills to the work directory.
const MEMORY_BYTES_MAX: u64 = 8 << 20;
/// The disk space that we leave free while writing a log file that covers a single second. This is less than the usual
/// reserve, because such a file can't be split any further, and uploading it is the only way to release the WAL
/// segments that are filling the disk.
const SECOND_RESERVE_BYTES: u64 = 8 << 20;
const ENCODE_BYTES: usize = 64 << 10;

impl Archive {
    /// Uploads one log file with the entries after `header.from`, up to the last time sample in `header`. Then reads the
    /// file back to verify it.
    pub fn store_log(
        &self,
        folder: Folder,
        header: &Header,
        entries: &mut dyn Iterator<Item = Result<Entry, wal::Error>>,
        recipients: &[Recipient],
        work_dir: &Path,
    ) -> Result<LogFile, Error> {
        let mut encoder = Encoder {
            entries,
            buffer: header.encode().into(),
            last: None,
        };
        let reserve_bytes = if header.samples.len() > 1 {
            RESERVE_BYTES
        } else {
            SECOND_RESERVE_BYTES
        };
        let mut encode = || {
            let mut stream = pack(&mut encoder)?;
            if !recipients.is_empty() {
                stream = Box::new(age::encrypt(stream, recipients)?);
            }
            let mut stream = Hashing::new(stream, &|_| {});
            io::Result::Ok((
                spool(&mut stream, work_dir, reserve_bytes)?,
                stream.bytes,
                stream.sha256(),
            ))
        };
        let (mut content, bytes, sha256) = encode().map_err(|error| match error.kind() {
            ErrorKind::Other => Error::Source(error.to_string()),
            _ => Error::work_dir(work_dir)(error),
        })?;
        let file = LogFile {
            folder,
            from: header.from,
            to: header.end(encoder.last.as_ref().map_or(0, fingerprint)),
            bytes,
            is_encrypted: !recipients.is_empty(),
            checksum: sha256[..CHECKSUM_DIGITS].to_owned(),
            listed_bytes: bytes,
            is_unfinished: false,
        };
        let path = self.log_path(&file);
        let written = self.location.target.write(&path, &mut content);
        written.map_err(self.location.failed("write", &path))?;
        let checked = self.check_log(&file);
        // Delete the uploaded file only if it looked damaged and a second check fails too. In all other cases the file
        // has to stay, because another member may already have uploaded the next file after it.
        if matches!(checked, Err(Error::Damaged { .. })) && self.check_log(&file).is_err() {
            let _ = self.location.target.delete(&path);
        }
        checked?;
        self.receipts().write(&file.receipt())?;
        Ok(file)
    }

    /// Deletes the receipts that are no longer needed now that `file` is stored. A receipt is an empty file that
    /// records that a log file exists.
    ///
    /// We keep the first receipt of each chain. We also keep the receipts of log files after `file`, because they may
    /// be the only evidence that the target has lost those files.
    pub(crate) fn delete_receipts_before(&self, file: &LogFile) -> Result<(), Error> {
        let place = |file: &LogFile| (file.folder.chain, file.to.index);
        let begins_chain = file.from == file.to;
        let mut previous_chain = None;
        for other in self.receipts().list(LogFile::of_receipt)? {
            let is_first = previous_chain.replace(other.folder.chain) != Some(other.folder.chain);
            if !is_first && place(&other) < place(file)
                || begins_chain && other.folder.chain.number > file.folder.chain.number
            {
                self.receipts().delete(&other.receipt())?;
            }
        }
        Ok(())
    }

    /// Returns the last intact file of the newest chain, and the folder for the next file. Unless that last file equals
    /// `known`, we download and check it, because its writer may have died before reading it back.
    pub fn log_end(&self, known: Option<&LogFile>) -> Result<Option<(LogFile, Folder)>, Error> {
        for mut folder in self.log_folders()?.into_iter().rev() {
            let files = self.log_files_in(folder)?;
            folder.part = folder
                .part
                .saturating_add((files.len() >= FOLDER_FILES_MAX).into());
            for file in files.into_iter().rev().filter(LogFile::is_complete) {
                match (Some(&file) != known).then(|| self.check_log(&file)) {
                    None | Some(Ok(())) => return Ok(Some((file, folder))),
                    Some(Err(Error::Damaged { .. })) => {}
                    Some(Err(error)) => return Err(error),
                }
            }
        }
        Ok(None)
    }

    pub(crate) fn log_folders(&self) -> Result<BTreeSet<Folder>, Error> {
        let listing = self.location.list(&self.log_path(""))?;
        Ok(listing
            .folders
            .iter()
            .filter_map(|name| Folder::parse(name))
            .collect())
    }

    pub(crate) fn log_files_in(&self, folder: Folder) -> Result<BTreeSet<LogFile>, Error> {
        let listing = self.location.list(&self.log_path(folder))?;
        Ok(listing
            .files
            .iter()
            .filter_map(|(name, bytes)| LogFile::parse(folder, name, *bytes))
            .collect())
    }

    /// Downloads a log file and compares it with its checksum. Needs no private key.
    pub fn check_log(&self, file: &LogFile) -> Result<(), Error> {
        self.download_log(file, Path::new(""), |stored| {
            copy(stored, &mut io::sink()).map(drop)
        })
    }

    /// Opens a log file for decoding. The whole file is downloaded and checked first, so that no entry from a damaged
    /// file is ever applied.
    pub(crate) fn open_log(
        &self,
        file: &LogFile,
        identities: &[Identity],
        work_dir: &Path,
    ) -> Result<Decoder, Error> {
        let damaged = |error| self.damaged_log(file, error);
        let mut content =
            self.download_log(file, work_dir, |stored| spool(stored, work_dir, RESERVE_BYTES))?;
        if file.is_encrypted {
            let no_key = || Error::NoKey(vec![format!("the log file that ends at {}", file.to)]);
            content = Box::new(
                age::decrypt(content, identities)
                    .map_err(damaged)?
                    .ok_or_else(no_key)?,
            );
        }
        let decoder = Decoder::new(content).map_err(damaged)?;
        match (decoder.header.from, decoder.header.end(file.to.fingerprint)) == (file.from, file.to) {
            true => Ok(decoder),
            false => Err(self.damaged_log(file, "its content does not belong to its name")),
        }
    }

    fn download_log<T>(
        &self,
        file: &LogFile,
        work_dir: &Path,
        keep: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> Result<T, Error> {
        let path = self.log_path(file);
        let unreadable = |error: io::Error| match error.kind() {
            ErrorKind::NotFound => self.damaged_log(file, "the file is missing"),
            _ => self.location.failed("read", &path)(error),
        };
        let stored = self.location.target.read(&path).map_err(unreadable)?;
        let mut stored = Hashing::new(stored.take(file.bytes.saturating_add(1)), &|_| {});
        let kept = keep(&mut stored).map_err(|error| match stored.has_failed {
            true => unreadable(error),
            false => Error::work_dir(work_dir)(error),
        })?;
        match stored.sha256().starts_with(&file.checksum) {
            true => Ok(kept),
            false => Err(self.damaged_log(file, "its SHA-256 differs from that of the uploaded file")),
        }
    }

    pub(crate) fn damaged_log(&self, file: &LogFile, reason: impl ToString) -> Error {
        Error::Damaged {
            path: format!("{}/{}", self.location.url, self.log_path(file)),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn log_path(&self, name: impl std::fmt::Display) -> String {
        format!("{:016x}/log/{name}", self.cluster_id)
    }
}

/// The uncompressed content of a log file, as a stream.
struct Encoder<'a> {
    entries: &'a mut dyn Iterator<Item = Result<Entry, wal::Error>>,
    buffer: VecDeque<u8>,
    last: Option<Entry>,
}

impl Read for Encoder<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.buffer.len() < ENCODE_BYTES
            && let Some(entry) = self.entries.next()
        {
            write_entry(
                self.last.insert(entry.map_err(io::Error::other)?),
                &mut self.buffer,
            )?;
        }
        self.buffer.read(to)
    }
}

/// Reads a stream to its end, and returns a local copy.
fn spool(from: &mut dyn Read, work_dir: &Path, reserve_bytes: u64) -> io::Result<Box<dyn Read>> {
    let mut head = Vec::new();
    if ((&mut *from).take(MEMORY_BYTES_MAX).read_to_end(&mut head)? as u64) < MEMORY_BYTES_MAX {
        return Ok(Box::new(Cursor::new(head)));
    }
    let mut rest = tempfile::tempfile_in(work_dir)?;
    copy(from, &mut PacedFile::with_reserve(&rest, reserve_bytes))?;
    rest.rewind()?;
    Ok(Box::new(Cursor::new(head).chain(rest)))
}
