//! Page-by-page access to a file that may be damaged, for inspection and repair tools.
//!
//! [`Db`](crate::Db) rejects invalid pages, which are exactly the pages that such tools need to see. The types here
//! check only what is needed to stay within bounds, so any page can be read, displayed and replaced.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use disk::{Disk, File, Open};

use crate::free_pages;
use crate::meta::{META_BYTES, Meta, STAMPED_BYTES, USED_BYTES, fnv1a, page_size_is_valid};
use crate::open::open;
use crate::page::{
    BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, FREELIST, HEADER_BYTES, LEAF, META, read_u16, read_u32,
    read_u64, write_header,
};
use crate::{Error, Options};

/// Why a single page cannot be read, shown or changed.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// The operating system reported an error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is too short to have this page.
    #[error("the file ends before page {0}")]
    PastEnd(u64),
    /// The page header contains a different page number. Pages that were never used contain 0.
    #[error("error: invalid value due to unexpected Page id: {found} != {id}")]
    OtherId {
        /// The page number.
        id: u64,
        /// The number in the page.
        found: u64,
    },
    /// The page claims to have overflow pages beyond the end of the file.
    #[error(
        "error: invalid value, Page claims to have {overflow} overflow pages (>=hwm={pages}). Interrupting to avoid \
         risky OOM"
    )]
    Overflow {
        /// The number of pages after the first one.
        overflow: u32,
        /// The number of pages in the file.
        pages: u64,
    },
    /// The page's header or offsets refer to data that lies outside the page.
    #[error("{0} is outside of the page")]
    Outside(String),
    /// Elements can only be cleared from branch and leaf pages.
    #[error("can't clear elements in {0:?} page")]
    NotClearable(String),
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

impl fmt::Display for PageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PageKind::Branch => f.write_str("branch"),
            PageKind::Leaf => f.write_str("leaf"),
            PageKind::Meta => f.write_str("meta"),
            PageKind::Freelist => f.write_str("freelist"),
            PageKind::Unknown(flags) => write!(f, "unknown<{flags:02x}>"),
        }
    }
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

/// An element of a branch or leaf page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element<'a> {
    /// The key.
    pub key: &'a [u8],
    /// What the key refers to: a value, a bucket or a child page.
    pub content: Content<'a>,
}

/// What the key of a page element refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content<'a> {
    /// The child page that a branch element points to.
    Child(u64),
    /// The value of a key.
    Value(&'a [u8]),
    /// A bucket.
    Bucket {
        /// The root page, or 0 for an inline bucket.
        root: u64,
        /// The sequence number.
        sequence: u64,
        /// The whole value: the root, the sequence number, and the page of an inline bucket.
        value: &'a [u8],
    },
}

/// A page with its overflow pages.
#[derive(Clone, Debug)]
pub struct RawPage {
    bytes: Vec<u8>,
}

impl RawPage {
    /// The header.
    #[must_use]
    pub fn header(&self) -> PageHeader {
        PageHeader::of(&self.bytes)
    }

    /// The page itself.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Changes the page number in the header.
    pub fn set_id(&mut self, id: u64) {
        self.bytes[..8].copy_from_slice(&id.to_le_bytes());
    }

    /// Interprets this page as a meta page, without validating it.
    #[must_use]
    pub fn meta(&self) -> RawMeta {
        RawMeta::of(&self.bytes)
    }

    /// An element of a branch or leaf page.
    pub fn element(&self, at: usize) -> Result<Element<'_>, PageError> {
        let outside = || PageError::Outside(format!("element {at}"));
        let from = HEADER_BYTES + ELEMENT_BYTES * at;
        if from + ELEMENT_BYTES > self.bytes.len() {
            return Err(outside());
        }
        let field = |offset: usize| read_u32(&self.bytes, from + offset) as usize;
        let part = |start: usize, length: usize| {
            let range = start..start.checked_add(length).ok_or_else(outside)?;
            self.bytes.get(range).ok_or_else(outside)
        };
        if self.header().kind == PageKind::Branch {
            return Ok(Element {
                key: part(from + field(0), field(4))?,
                content: Content::Child(read_u64(&self.bytes, from + 8)),
            });
        }
        let key = part(from + field(4), field(8))?;
        let value = part(from + field(4) + key.len(), field(12))?;
        let content = match field(0) as u32 & BUCKET {
            0 => Content::Value(value),
            _ if value.len() < BUCKET_BYTES => return Err(outside()),
            _ => Content::Bucket {
                root: read_u64(value, 0),
                sequence: read_u64(value, 8),
                value,
            },
        };
        Ok(Element { key, content })
    }

    /// The page numbers in a freelist page.
    pub fn free_pages(&self) -> Result<Vec<u64>, PageError> {
        let mut count = u64::from(self.header().count);
        let mut from = HEADER_BYTES;
        if count == 0xFFFF {
            (count, from) = (read_u64(&self.bytes, from), from + 8);
        }
        if count > ((self.bytes.len() - from) / 8) as u64 {
            return Err(PageError::Outside("a part of the freelist".to_owned()));
        }
        Ok((0..count as usize)
            .map(|at| read_u64(&self.bytes, from + 8 * at))
            .collect())
    }

    /// Returns a copy of the page without the elements in `range`, dropping any overflow pages that are no longer
    /// needed. A branch that loses all its elements becomes an empty leaf, because an empty branch would be unreadable.
    pub fn without(&self, range: Range<usize>, page_size: usize) -> Result<RawPage, PageError> {
        let header = self.header();
        let flags = match header.kind {
            PageKind::Branch if range.len() < usize::from(header.count) => BRANCH,
            PageKind::Branch | PageKind::Leaf => LEAF,
            other => return Err(PageError::NotClearable(other.to_string())),
        };
        let kept: Vec<usize> = (0..usize::from(header.count))
            .filter(|at| !range.contains(at))
            .collect();
        let mut bytes = vec![0; HEADER_BYTES + ELEMENT_BYTES * kept.len()];
        for (to, at) in kept.iter().enumerate() {
            let element = self.element(*at)?;
            let from = HEADER_BYTES + ELEMENT_BYTES * at;
            let to = HEADER_BYTES + ELEMENT_BYTES * to;
            let position = (bytes.len() - to) as u32;
            // Copy the element header as it is, and then update only the offset of the element's data.
            bytes[to..to + ELEMENT_BYTES].copy_from_slice(&self.bytes[from..from + ELEMENT_BYTES]);
            let position_at = if flags == BRANCH { to } else { to + 4 };
            bytes[position_at..position_at + 4].copy_from_slice(&position.to_le_bytes());
            bytes.extend_from_slice(element.key);
            if let Content::Value(value) | Content::Bucket { value, .. } = element.content {
                bytes.extend_from_slice(value);
            }
            // In a damaged page, elements may overlap, so copying them one by one can produce more bytes than the page
            // had.
            if bytes.len() > self.bytes.len() {
                return Err(PageError::Outside(format!("element {at}")));
            }
        }
        let pages = bytes.len().div_ceil(page_size);
        bytes.resize(pages * page_size, 0);
        write_header(&mut bytes, header.id, flags, kept.len(), pages - 1);
        Ok(RawPage { bytes })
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

    /// Why the meta page is invalid, in bbolt's own wording, or `None` if it is valid.
    #[must_use]
    pub fn defect(&self) -> Option<&'static str> {
        if self.magic != RawMeta::MAGIC {
            Some("invalid database")
        } else if self.version != RawMeta::VERSION {
            Some("version mismatch")
        } else if self.checksum != self.sum() {
            Some("checksum error")
        } else {
            None
        }
    }

    /// The magic number of a valid meta page.
    pub const MAGIC: u32 = crate::meta::MAGIC;
    /// The version of a valid meta page.
    pub const VERSION: u32 = crate::meta::VERSION;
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
        let mut page_size = first
            .filter(|meta| meta.defect().is_none())
            .map(|meta| meta.page_size);
        for candidate in (10..=16).map(|shift| 1 << shift) {
            if page_size.is_none()
                && let Some(meta) = read(u64::from(candidate))?
                && meta.defect().is_none()
                && meta.page_size == candidate
            {
                page_size = Some(candidate);
            }
        }
        // If neither meta page is valid, use the page size from the first meta page anyway, provided that its magic
        // number is right.
        let begun = first.filter(|meta| meta.magic == RawMeta::MAGIC);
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
            if meta.defect().is_none() && is_newer {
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

    /// A page with its overflow pages.
    pub fn page(&self, id: u64) -> Result<RawPage, PageError> {
        let mut bytes = self.first(id)?;
        let header = PageHeader::of(&bytes);
        if header.id != id {
            return Err(PageError::OtherId { id, found: header.id });
        }
        if u64::from(header.overflow) >= self.pages - id {
            return Err(PageError::Overflow {
                overflow: header.overflow,
                pages: self.pages,
            });
        }
        if header.overflow > 0 {
            bytes.resize((header.overflow as usize + 1) * self.page_size(), 0);
            self.fill(&mut bytes, id)?;
        }
        Ok(RawPage { bytes })
    }

    /// Writes a page at the position given by the page number in its header, and syncs the file. The page must not
    /// extend beyond the end of the file.
    pub fn write(&self, page: &RawPage) -> Result<(), PageError> {
        let id = page.header().id;
        let pages = page.bytes.len() as u64 / self.page_size;
        if id >= self.pages || pages > self.pages - id {
            return Err(PageError::PastEnd(id.saturating_add(pages)));
        }
        self.file.write_at(&page.bytes, id * self.page_size)?;
        self.drop_checksums()
    }

    fn fill(&self, bytes: &mut [u8], id: u64) -> Result<(), PageError> {
        if self.file.read_at(bytes, id * self.page_size)? < bytes.len() {
            return Err(PageError::PastEnd(id));
        }
        Ok(())
    }
}

/// Finds the free pages of a file and stores them as a freelist after all other pages. The file must not already have a
/// stored freelist.
pub fn store_freelist(disk: &Arc<dyn Disk>, path: &Path) -> Result<(), Error> {
    let opened = open(disk, path, &Options::default())?;
    let pager = &opened.pager;
    let before = opened.meta;
    let reached = free_pages::reached(pager, &before)?;
    let free: Vec<u64> = (2..before.high_water)
        .filter(|id| !reached.contains(*id))
        .collect();
    let mut page = vec![0; HEADER_BYTES];
    if free.len() >= 0xFFFF {
        page.extend((free.len() as u64).to_le_bytes());
    }
    free.iter().for_each(|id| page.extend(id.to_le_bytes()));
    let pages = page.len().div_ceil(pager.page_size);
    page.resize(pages * pager.page_size, 0);
    let id = before.high_water;
    write_header(&mut page, id, FREELIST, free.len().min(0xFFFF), pages - 1);
    let meta = Meta {
        freelist: Some(id),
        high_water: id + pages as u64,
        txid: before.txid + 1,
        ..before
    };
    let slot = meta.txid % 2;
    let write = |bytes: &[u8], id: u64| {
        let written = pager.file.write_at(bytes, id * pager.page_size as u64);
        written
            .and_then(|()| pager.file.sync_all())
            .map_err(|source| pager.io("write its freelist", source))
    };
    write(&page, id)?;
    write(&meta.encode(slot), slot)
}

#[cfg(test)]
mod tests {
    use disk::mem::MemDisk;

    use super::*;
    use crate::{Batch, Db};

    const PATH: &str = "/db";

    /// Creates a file that contains a branch page, leaf pages (one of them with overflow pages) and free pages.
    fn filled() -> Arc<dyn Disk> {
        let disk = MemDisk::new().shared();
        let db = Db::open(&disk, Path::new(PATH), Options::default()).unwrap();
        for round in 0..2u8 {
            let mut batch = Batch::new();
            batch.create_bucket(b"b");
            for n in 0..400u32 {
                let length = if n == 7 { 9000 } else { 30 };
                batch.put(b"b", n.to_be_bytes().to_vec().into(), vec![round; length].into());
            }
            db.commit(&batch).unwrap();
        }
        disk
    }

    fn raw(disk: &Arc<dyn Disk>) -> RawFile {
        RawFile::open(&**disk, Path::new(PATH), Open::Write).unwrap()
    }

    fn first_of(file: &RawFile, kind: PageKind, overflow: bool) -> RawPage {
        let pages = (2..file.newest_meta().unwrap().unwrap().1.high_water).rev();
        let found = pages.filter_map(|id| file.page(id).ok());
        let mut wanted = found.filter(|page| {
            let header = page.header();
            header.kind == kind && (header.overflow > 0) == overflow && header.count > 1
        });
        wanted.next().unwrap()
    }

    #[test]
    fn a_page_keeps_the_elements_that_are_not_cleared() {
        let disk = filled();
        let file = raw(&disk);
        for page in [
            first_of(&file, PageKind::Leaf, false),
            first_of(&file, PageKind::Leaf, true),
            first_of(&file, PageKind::Branch, false),
        ] {
            let count = usize::from(page.header().count);
            let left = page.without(1..count - 1, file.page_size()).unwrap();
            assert_eq!(left.header().count, 2);
            assert_eq!(left.element(0).unwrap(), page.element(0).unwrap());
            assert_eq!(left.element(1).unwrap(), page.element(count - 1).unwrap());
            let empty = page.without(0..count, file.page_size()).unwrap();
            assert_eq!((empty.header().count, empty.header().overflow), (0, 0));
            assert_eq!(empty.header().kind, PageKind::Leaf);
        }
    }

    #[test]
    fn a_cleared_leaf_can_be_read_by_the_database() {
        let disk = filled();
        let file = raw(&disk);
        let leaf = first_of(&file, PageKind::Leaf, false);
        let gone = leaf.element(0).unwrap().key.to_vec();
        let stays = leaf.element(1).unwrap().key.to_vec();
        file.write(&leaf.without(0..1, file.page_size()).unwrap())
            .unwrap();
        let db = Db::open(&disk, Path::new(PATH), Options::default()).unwrap();
        assert_eq!(db.check(), []);
        let get = |key: &[u8]| db.snapshot().get(b"b", key, crate::Wait::Block).unwrap();
        assert_eq!((get(&gone).is_some(), get(&stays).is_some()), (false, true));
    }

    #[test]
    fn a_stored_freelist_has_all_free_pages() {
        let disk = filled();
        let free = |disk| {
            let db = Db::open(disk, Path::new(PATH), Options::default()).unwrap();
            assert_eq!(db.check(), []);
            db.size() - db.size_in_use()
        };
        let before = free(&disk);
        store_freelist(&disk, Path::new(PATH)).unwrap();
        let file = raw(&disk);
        let (_, meta) = file.newest_meta().unwrap().unwrap();
        let list = file.page(meta.freelist).unwrap().free_pages().unwrap();
        assert!(before > 0);
        assert_eq!(list.len() as u64 * file.page_size, before);
        assert_eq!(free(&disk), before);
    }

    /// Writes random bytes over the file. Reading its pages must never panic, or allocate more memory than the size of
    /// the file.
    #[test]
    fn no_page_is_trusted() {
        let disk = filled();
        let mut seed = 1u64;
        let mut random = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            seed >> 33
        };
        let pages = raw(&disk).pages.min(40);
        for _ in 0..2000 {
            let file = raw(&disk);
            let id = 2 + random() % (pages - 2);
            let offset = id * file.page_size + random() % 64;
            let byte = [random() as u8];
            file.file.write_at(&byte, offset).unwrap();
            let Ok(page) = file.page(id) else {
                file.file
                    .write_at(&id.to_le_bytes(), id * file.page_size)
                    .unwrap();
                file.file.write_at(&[0; 4], id * file.page_size + 12).unwrap();
                continue;
            };
            assert!(page.bytes().len() as u64 <= file.pages * file.page_size);
            for at in 0..usize::from(page.header().count) {
                let _ = page.element(at);
            }
            let _ = page.free_pages();
            let _ = page.without(0..1, file.page_size());
        }
    }
}
