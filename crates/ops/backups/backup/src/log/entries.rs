//! Reads the entries of possibly overlapping log files in order, yielding each entry once. Fingerprints are compared at
//! every change of file, so entries from different histories are never joined.

use types::LogIndex;
use wal::Entry;

use super::format::{Decoder, TimeSample, fingerprint};
use super::name::LogFile;
use crate::archive::Archive;
use crate::error::Error;
use crate::point::Point;
use crate::replayer::Rules;

/// An archived entry.
pub(crate) struct Archived {
    pub(crate) entry: Entry,
    /// The first time sample at or after the entry. The entry was applied no later than this sample's time.
    pub(crate) sample: TimeSample,
    pub(crate) rules: Rules,
}

/// A cursor over the log files of one chain.
pub(crate) struct Entries<'a, Open> {
    archive: &'a Archive,
    open: Open,
    /// The files not yet opened, in descending order of their first index.
    files: Vec<&'a LogFile>,
    current: Option<(&'a LogFile, Decoder)>,
    index: LogIndex,
    /// The fingerprint of the current file's last entry. The next file must have the same fingerprint at that index.
    fingerprint: u64,
}

impl<'a, Open: Fn(&LogFile) -> Result<Decoder, Error>> Entries<'a, Open> {
    /// Creates a cursor positioned after `start`. The files must be sorted by first index, with no gaps between them.
    pub(crate) fn new(archive: &'a Archive, files: &[&'a LogFile], start: Point, open: Open) -> Self {
        let files = files.iter().rev().copied().collect();
        Entries {
            archive,
            open,
            files,
            current: None,
            index: start.index,
            fingerprint: start.fingerprint,
        }
    }

    pub(crate) fn next_entry(&mut self) -> Result<Option<Archived>, Error> {
        if self
            .current
            .as_ref()
            .is_none_or(|(file, _)| file.to.index == self.index)
        {
            self.current = self.next_file()?;
        }
        let Some((file, decoder)) = &mut self.current else {
            return Ok(None);
        };
        let next = decoder
            .next_entry()
            .map_err(|error| self.archive.damaged_log(file, error))?;
        self.index = decoder.index;
        Ok(next.map(|(entry, sample)| {
            if entry.index == file.to.index {
                self.fingerprint = fingerprint(&entry);
            }
            Archived {
                entry,
                sample,
                rules: decoder.header.rules,
            }
        }))
    }

    /// Of the files that contain the next entry, opens the one that reaches furthest. If it is damaged, tries the
    /// others.
    fn next_file(&mut self) -> Result<Option<(&'a LogFile, Decoder)>, Error> {
        let later = self.files.partition_point(|file| file.from.index > self.index);
        let mut candidates = self.files.split_off(later);
        candidates.retain(|file| file.to.index > self.index);
        candidates.sort_by_key(|file| file.to.index);
        let mut outcome = Ok(None);
        while let Some(file) = candidates.pop() {
            match self.open_at_index(file) {
                Ok(decoder) => return Ok(Some((file, decoder))),
                Err(error) if error.is_damage() => outcome = outcome.and(Err(error)),
                Err(error) => return Err(error),
            }
            // Put the damaged file back, so that a later call reports it if no other file covers its remaining entries.
            self.files.push(file);
        }
        outcome
    }

    fn open_at_index(&self, file: &LogFile) -> Result<Decoder, Error> {
        let mut decoder = (self.open)(file)?;
        let mut last = None;
        for _ in file.from.index.until(self.index) {
            last = decoder
                .next_entry()
                .map_err(|error| self.archive.damaged_log(file, error))?;
        }
        let found = last.map_or(file.from.fingerprint, |(entry, _)| fingerprint(&entry));
        match found == self.fingerprint {
            true => Ok(decoder),
            false => Err(Error::Fork {
                index: self.index,
                file: file.to_string(),
            }),
        }
    }
}
