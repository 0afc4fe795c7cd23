//! The names of log files and their folders. A name carries everything that listing and retention need, so both work
//! without downloading or decrypting the file.

use std::fmt;

use crate::name::PART;
use crate::point::Point;

/// Identifies a chain of log files. Members always continue the chain that sorts last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chain {
    /// The chain's sequence number, which is one more than the previous chain's.
    pub number: u32,
    /// The short ID of the backup at which the chain starts.
    pub root: u32,
    /// Whether the previous chain has entries that aren't part of this chain's history.
    pub is_fork: bool,
}

/// A folder of log files. Chains are split across many folders, so that a member can find the end of the archive with
/// two short listings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Folder {
    /// The chain to which all files in this folder belong.
    pub chain: Chain,
    /// The folder's number within the chain, starting at 0.
    pub part: u32,
}

/// A log file in a backup target. Files sort by their folder, and then by the point at which they end (`to`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogFile {
    /// The folder.
    pub folder: Folder,
    /// The state after the last entry.
    pub to: Point,
    /// The state before the file's first entry. For the first file of a chain, which has no entries, this equals `to`.
    pub from: Point,
    /// The size that was uploaded.
    pub bytes: u64,
    /// Whether the file is encrypted.
    pub is_encrypted: bool,
    /// The first [`CHECKSUM_DIGITS`] of the SHA-256 of the stored bytes.
    pub(crate) checksum: String,
    pub(crate) listed_bytes: u64,
    pub(crate) is_unfinished: bool,
}

pub(crate) const CHECKSUM_DIGITS: usize = 32;

impl LogFile {
    /// Parses a file name. Returns `None` unless the name is exactly as this crate would write it.
    pub(crate) fn parse(folder: Folder, name: &str, listed_bytes: u64) -> Option<LogFile> {
        let mut parts = name.split('_');
        let file = LogFile {
            folder,
            from: Point::parse(parts.next()?)?,
            to: Point::parse(parts.next()?)?,
            bytes: parts.next()?.parse().ok()?,
            checksum: parts.next()?.get(..CHECKSUM_DIGITS)?.to_owned(),
            is_encrypted: name.contains(".age"),
            is_unfinished: name.ends_with(PART),
            listed_bytes,
        };
        let is_valid =
            file.from.index <= file.to.index && file.checksum.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_valid && file.to_string() == format!("{folder}/{name}")).then_some(file)
    }

    pub(crate) fn receipt(&self) -> String {
        self.to_string().replace('/', "_")
    }

    /// Parses the name of a receipt (an empty file that records that a log file was stored), and returns that log file.
    /// Its `listed_bytes` is 0, so it does not count as a complete file.
    pub(crate) fn of_receipt(name: &str) -> Option<LogFile> {
        let (folder, name) = name.split_once('_')?;
        LogFile::parse(Folder::parse(folder)?, name, 0)
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.is_unfinished && self.listed_bytes == self.bytes
    }
}

impl fmt::Display for LogFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogFile {
            folder,
            bytes,
            checksum,
            ..
        } = self;
        let from = self.from.name();
        let to = self.to.name();
        let age = if self.is_encrypted { ".age" } else { "" };
        let part = if self.is_unfinished { PART } else { "" };
        write!(f, "{folder}/{from}_{to}_{bytes}_{checksum}.log{age}{part}")
    }
}

impl Folder {
    pub(crate) fn parse(name: &str) -> Option<Folder> {
        let mut parts = name.split('.');
        let folder = Folder {
            chain: Chain {
                number: parts.next()?.parse().ok()?,
                root: u32::from_str_radix(parts.next()?, 16).ok()?,
                is_fork: name.ends_with(".fork"),
            },
            part: parts.next()?.parse().ok()?,
        };
        (folder.to_string() == name).then_some(folder)
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fork = if self.chain.is_fork { ".fork" } else { "" };
        write!(
            f,
            "{:04}.{:08x}.{:06}{fork}",
            self.chain.number, self.chain.root, self.part
        )
    }
}
