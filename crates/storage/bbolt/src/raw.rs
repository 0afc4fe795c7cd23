//! Unchecked access to a file's page headers and meta pages, with which tests, the simulator and the fuzzer damage it.
//!
//! [`Db`](crate::Db) rejects invalid pages. The types here check only what is needed to stay within bounds.

use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::{Disk, File, Open};

use crate::meta::{MAGIC, META_BYTES, STAMPED_BYTES, USED_BYTES, VERSION, fnv1a, page_size_is_valid};
use crate::page::{BRANCH, FREELIST, HEADER_BYTES, LEAF, META, read_u16, read_u32, read_u64};

/// Why a single page cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// The operating system reported an error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is too short to have this page.
    #[error("the file ends before page {0}")]
    PastEnd(u64),
}

/// The kind of a page, as its header says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageKind {
    /// An inner page of a tree, whose elements point to child pages.
    Branch,
    /// Keys with their values.
    Leaf,
    /// One of the first two pages.
    Meta,
    /// The stored list of free pages.
    Freelist,
    /// A page whose type flags we don't recognise.
    Unknown(u16),
}

/// The header of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHeader {
    /// The page number in the header.
    pub id: u64,
    /// The kind of the page.
    pub kind: PageKind,
    /// The number of elements.
    pub count: u16,
    /// The number of overflow pages that follow this page.
    pub overflow: u32,
}

impl PageHeader {
    fn of(bytes: &[u8]) -> PageHeader {
        PageHeader {
            id: read_u64(bytes, 0),
            kind: match read_u16(bytes, 8) {
                BRANCH => PageKind::Branch,
                LEAF => PageKind::Leaf,
                META => PageKind::Meta,
                FREELIST => PageKind::Freelist,
                flags => PageKind::Unknown(flags),
            },
            count: read_u16(bytes, 10),
            overflow: read_u32(bytes, 12),
        }
    }
}

/// The fields of a meta page, which have not been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawMeta {
    /// The magic number that identifies a bbolt file.
    pub magic: u32,
    /// The version of the format.
    pub version: u32,
    /// The page size in bytes.
    pub page_size: u32,
    /// Unused. bbolt's `surgery meta update` writes 4.
    pub flags: u32,
    /// The root page of the top-level tree, which maps bucket names to buckets.
    pub root: u64,
    /// Unused.
    pub sequence: u64,
    /// The freelist page, or [`RawMeta::NO_FREELIST`].
    pub freelist: u64,
    /// The first page that was never used.
    pub high_water: u64,
    /// The number of the commit.
    pub txid: u64,
    /// The checksum of the preceding fields.
    pub checksum: u64,
}

impl RawMeta {
    /// The value of `freelist` in a file without a stored freelist.
    pub const NO_FREELIST: u64 = u64::MAX;

    fn of(page: &[u8]) -> RawMeta {
        RawMeta {
            magic: read_u32(page, 16),
            version: read_u32(page, 20),
            page_size: read_u32(page, 24),
            flags: read_u32(page, 28),
            root: read_u64(page, 32),
            sequence: read_u64(page, 40),
            freelist: read_u64(page, 48),
            high_water: read_u64(page, 56),
            txid: read_u64(page, 64),
            checksum: read_u64(page, 72),
        }
    }

    /// Encodes the fields as they appear in a meta page, starting at byte 16.
    fn encode(&self) -> [u8; META_BYTES - HEADER_BYTES] {
        let mut bytes = [0; META_BYTES - HEADER_BYTES];
        let words = [self.magic, self.version, self.page_size, self.flags];
        for (at, word) in words.into_iter().enumerate() {
            bytes[4 * at..4 * at + 4].copy_from_slice(&word.to_le_bytes());
        }
        let longs = [
            self.root,
            self.sequence,
            self.freelist,
            self.high_water,
            self.txid,
            self.checksum,
        ];
        for (at, long) in longs.into_iter().enumerate() {
            bytes[16 + 8 * at..24 + 8 * at].copy_from_slice(&long.to_le_bytes());
        }
        bytes
    }

    /// Computes the correct value of `checksum` from the other fields.
    #[must_use]
    pub fn sum(&self) -> u64 {
        let bytes = self.encode();
        fnv1a(&bytes[..bytes.len() - 8])
    }

    fn is_valid(&self) -> bool {
        self.magic == MAGIC && self.version == VERSION && self.checksum == self.sum()
    }
}

/// A data file whose pages are read and written one by one. Takes no lock. Any write voids the checksums.
pub struct RawFile {
    file: Arc<dyn File>,
    page_size: u64,
    /// The number of complete pages in the file.
    pages: u64,
}

impl RawFile {
    /// Opens a file for reading or, with [`Open::Write`], for writing too. The page size is taken from the meta pages,
    /// and is assumed to be 4,096 bytes if neither provides it.
    pub fn open(disk: &dyn Disk, path: &Path, how: Open) -> Result<RawFile, PageError> {
        let file = disk.open(path, how)?;
        let length = file.len()?;
        let read = |offset: u64| -> Result<Option<RawMeta>, PageError> {
            let mut bytes = [0; META_BYTES];
            let complete = file.read_at(&mut bytes, offset)? == META_BYTES;
            Ok(complete.then(|| RawMeta::of(&bytes)))
        };
        let first = read(0)?;
        let mut page_size = first.filter(|meta| meta.is_valid()).map(|meta| meta.page_size);
        for candidate in (10..=16).map(|shift| 1 << shift) {
            if page_size.is_none()
                && let Some(meta) = read(u64::from(candidate))?
                && meta.is_valid()
                && meta.page_size == candidate
            {
                page_size = Some(candidate);
            }
        }
        // If neither meta page is valid, use the page size from the first meta page anyway, provided that its magic
        // number is right.
        let begun = first.filter(|meta| meta.magic == MAGIC);
        let page_size = page_size.or(begun.map(|meta| meta.page_size));
        let page_size = page_size.filter(|size| page_size_is_valid(*size));
        let page_size = u64::from(page_size.unwrap_or(4096));
        Ok(RawFile {
            pages: length / page_size,
            file,
            page_size,
        })
    }

    /// The page size in bytes.
    #[must_use]
    pub fn page_size(&self) -> usize {
        self.page_size as usize
    }

    /// The number of complete pages in the file.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// The valid meta page with the higher txid, and its page number.
    pub fn newest_meta(&self) -> Result<Option<(u64, RawMeta)>, PageError> {
        let mut newest: Option<(u64, RawMeta)> = None;
        for id in 0..2 {
            let meta = self.meta(id)?;
            let is_newer = newest.is_none_or(|(_, found)| meta.txid > found.txid);
            if meta.is_valid() && is_newer {
                newest = Some((id, meta));
            }
        }
        Ok(newest)
    }

    /// The meta page with the number 0 or 1.
    pub fn meta(&self, id: u64) -> Result<RawMeta, PageError> {
        Ok(RawMeta::of(&self.first(id)?))
    }

    /// Replaces the fields of a meta page.
    pub fn write_meta(&self, id: u64, meta: &RawMeta) -> Result<(), PageError> {
        let offset = id * self.page_size + HEADER_BYTES as u64;
        self.file.write_at(&meta.encode(), offset)?;
        self.drop_checksums()
    }

    /// Voids the checksums, so that the pages are taken as they are, and syncs the file.
    pub fn drop_checksums(&self) -> Result<(), PageError> {
        for id in 0..self.pages.min(2) {
            let offset = id * self.page_size + STAMPED_BYTES as u64;
            self.file.write_at(&[0; USED_BYTES - STAMPED_BYTES], offset)?;
        }
        Ok(self.file.sync_all()?)
    }

    /// Reads the header of a page, without checking that the page is valid.
    pub fn header(&self, id: u64) -> Result<PageHeader, PageError> {
        if id >= self.pages {
            return Err(PageError::PastEnd(id));
        }
        let mut header = [0; HEADER_BYTES];
        self.fill(&mut header, id)?;
        Ok(PageHeader::of(&header))
    }

    /// Reads a page without its overflow pages. Does not check that the page is valid.
    pub fn first(&self, id: u64) -> Result<Vec<u8>, PageError> {
        if id >= self.pages {
            return Err(PageError::PastEnd(id));
        }
        let mut bytes = vec![0; self.page_size()];
        self.fill(&mut bytes, id)?;
        Ok(bytes)
    }

    fn fill(&self, bytes: &mut [u8], id: u64) -> Result<(), PageError> {
        if self.file.read_at(bytes, id * self.page_size)? < bytes.len() {
            return Err(PageError::PastEnd(id));
        }
        Ok(())
    }
}
