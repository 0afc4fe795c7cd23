//! Finds damage in the WAL of a running member, and gets rid of it.
//!
//! A member reads its WAL only when it starts, and then can't do anything about damage, because it doesn't know what it
//! has forgotten. While it is running, it still has all that in memory. It only needs to begin a new segment and take a
//! snapshot, after which no restart needs the damaged one.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::{Disk, Open};
use types::LogIndex;

use crate::error::At;
use crate::scan::{Records, Tail};
use crate::segment_name::{SegmentName, broken_path, segments};
use crate::{Error, Wal};

/// Reads the records that a WAL had at one moment, from the device and in steps. It takes no lock.
pub struct Scrub {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The first is being read by `records`.
    names: VecDeque<SegmentName>,
    records: Option<Records>,
    /// The checksum at the end of the previous segment, or zero if that has been purged.
    crc: u32,
    end: End,
}

/// The end of the records in the last segment, and the checksum there.
#[derive(Clone, Copy)]
struct End {
    offset: u64,
    crc: u32,
}

/// The result of [`Scrub::step`].
#[derive(Debug)]
pub enum Scrubbed {
    /// There is more to read.
    Paused,
    /// All records are intact.
    Intact,
    /// A restart would fail in this segment, or at the end of its predecessor. Pass it to [`Wal::discard`].
    Damaged(PathBuf, Error),
}

impl Scrub {
    /// Reads about `bytes` more.
    ///
    /// # Errors
    /// [`Error::Io`], if the error says nothing about the data. Start a new scrub later.
    pub fn step(&mut self, bytes: u64) -> Result<Scrubbed, Error> {
        let Some(path) = self.names.front().map(|name| self.dir.join(name.to_string())) else {
            return Ok(Scrubbed::Intact);
        };
        match self.read(&path, bytes) {
            Ok(()) if self.names.is_empty() => Ok(Scrubbed::Intact),
            Ok(()) => Ok(Scrubbed::Paused),
            Err(error)
                if error.is_damage()
                    || matches!(&error, Error::Io { source, .. } if disk::is_bad_sector(source)) =>
            {
                Ok(Scrubbed::Damaged(path, error))
            }
            Err(error) => Err(error),
        }
    }

    fn read(&mut self, path: &Path, bytes: u64) -> Result<(), Error> {
        let mut records = match self.records.take() {
            Some(records) => records,
            None => match self.disk.open(path, Open::Read) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    self.crc = 0;
                    self.names.pop_front();
                    return Ok(());
                }
                file => Records::from_device(path.to_owned(), file.at("open", path)?, self.crc)?,
            },
        };
        // In the last segment, we stop at `end`, because later records may be half written.
        let end = (self.names.len() == 1).then_some(self.end);
        let pause_at = records.offset().saturating_add(bytes);
        while end.is_none_or(|end| records.offset() < end.offset)
            && let Some(located) = records.next()?
        {
            // We only decode the record to see whether it is well-formed.
            located.record_after(LogIndex::ZERO)?;
            if records.offset() >= pause_at {
                self.records = Some(records);
                return Ok(());
            }
        }
        let offset = records.offset();
        let is_complete = match end {
            Some(end) => end.offset == offset && end.crc == records.crc(),
            None => records.tail() == Some(Tail::Clean(offset)) && offset > 0,
        };
        self.crc = records.crc();
        self.names.pop_front();
        if !is_complete {
            return Err(Error::Lost {
                path: path.to_owned(),
                offset,
            });
        }
        Ok(())
    }
}

impl Wal {
    /// Begins a scrub of all that has been written so far, including the segments that only wait to be purged. A start
    /// reads those too.
    pub fn scrub(&self) -> Result<Scrub, Error> {
        Ok(Scrub {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            names: segments(&*self.disk, &self.dir)?.into(),
            records: None,
            crc: 0,
            end: End {
                offset: self.offset,
                crc: self.crc,
            },
        })
    }

    /// Renames the `damaged` segment and all older ones to their [`broken_path`]. A start can't use those without it, but
    /// they may hold the last copy of a write, so a [`crate::CommittedReader`] goes on reading them.
    ///
    /// If a restart would still need that segment, this only makes sure that new records go elsewhere, and returns the
    /// index to [release to](Wal::release_to) before the next attempt.
    pub fn discard(&mut self, damaged: &Path) -> Result<Option<LogIndex>, Error> {
        if let Some(at) = self.segments.iter().position(|segment| segment.path == damaged) {
            if at + 1 == self.segments.len() {
                self.cut()?;
            }
            return Ok(Some(self.segments[at + 1].name.index.saturating_add(1)));
        }
        // Going from the oldest to the newest, a crash can't leave a gap.
        let paths = segments(&*self.disk, &self.dir)?
            .into_iter()
            .map(|name| self.dir.join(name.to_string()));
        for path in Vec::from_iter(paths.take_while(|path| path.as_path() <= damaged)) {
            match self.disk.rename(&path, &broken_path(&*self.disk, &path)?) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed.at("rename", &path)?,
            }
            self.sync_dir()?;
        }
        Ok(None)
    }
}
