//! Opens a data file: locks it, creates it if necessary, chooses the newest valid meta page and reads the stored
//! freelist.
//!
//! Commits are atomic, so there is no log to replay after a crash. The content of an existing file changes only if the
//! file is empty or a crash left it half initialised. However, the chosen meta page is rewritten with the same bytes
//! and synced, because the previous process may not have made it durable.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use disk::{Disk, File, Lock, Open};

use crate::allocator::{PageSet, Run};
use crate::buffers::PageBuffers;
use crate::cache::Cache;
use crate::error::is_out_of_space;
use crate::meta::{FRESH_PAGES, META_BYTES, Meta, USED_BYTES, fresh_file, page_size_is_valid};
use crate::page::{FREELIST, HEADER_BYTES, read_u16, read_u64};
use crate::pager::Pager;
use crate::{Error, Options, Wait};

/// An open file and its newest state.
pub(crate) struct Opened {
    pub(crate) pager: Pager,
    pub(crate) meta: Meta,
    pub(crate) stamp: Option<std::num::NonZeroU64>,
    pub(crate) file_bytes: u64,
    /// The free pages from the stored freelist, and the pages that hold this list.
    pub(crate) free: Vec<u64>,
    pub(crate) freelist_run: Option<Run>,
    /// The chosen meta page, if the disk was too full to make it durable.
    pub(crate) unsettled: Option<FoundMeta>,
}

/// The bytes of a meta page, and their offset in the file.
#[derive(PartialEq, Eq)]
pub(crate) struct FoundMeta {
    at: u64,
    bytes: Vec<u8>,
}

impl FoundMeta {
    pub(crate) fn read(file: &dyn File, at: u64) -> std::io::Result<FoundMeta> {
        let mut bytes = vec![0; META_BYTES];
        let read = file.read_at(&mut bytes, at)?;
        bytes.truncate(read);
        Ok(FoundMeta { at, bytes })
    }

    /// Writes the same bytes again, without a sync.
    pub(crate) fn rewrite(&self, file: &dyn File) -> std::io::Result<()> {
        file.write_at(&self.bytes, self.at)
    }
}

pub(crate) fn open(disk: &Arc<dyn Disk>, path: &Path, options: &Options) -> Result<Opened, Error> {
    let page_size = options.page_size.unwrap_or(4096);
    if !page_size_is_valid(page_size) {
        return Err(Error::PageSize(page_size));
    }
    let io = |action, source| Error::Io {
        file: path.to_path_buf(),
        action,
        source,
    };
    let how = if options.read_only {
        Open::Read
    } else {
        Open::WriteOrCreate
    };
    let file = disk.open(path, how).map_err(|source| io("open it", source))?;
    let kind = if options.read_only {
        Lock::Shared
    } else {
        Lock::Exclusive
    };
    if !file.try_lock(kind).map_err(|source| io("lock it", source))? {
        return Err(Error::Locked {
            file: path.to_path_buf(),
        });
    }
    let made = !options.read_only
        && initialise_if_new(&**disk, &*file, path, page_size).map_err(|source| io("make it", source))?;
    let file_bytes = file.len().map_err(|source| io("read its length", source))?;
    let (at, meta) = choose_meta(&*file, path, file_bytes)?;
    let page_size = meta.page_size;
    let mut stamped = [0; crate::meta::STAMPED_BYTES];
    file.read_at(&mut stamped, at)
        .map_err(|source| io("read it", source))?;
    let pager = Pager {
        file,
        path: path.to_path_buf(),
        page_size: page_size as usize,
        cache: Cache::new(options.cache_bytes_max),
        buffers: PageBuffers::new(page_size as usize),
        first_damage: OnceLock::new(),
    };
    let mut opened = Opened {
        pager,
        meta,
        stamp: crate::meta::read_stamp(&stamped),
        file_bytes,
        free: Vec::new(),
        freelist_run: None,
        unsettled: None,
    };
    check_meta(&opened)?;
    if let Some(id) = meta.freelist
        && !options.read_only
    {
        let (free, run) = read_freelist(&opened.pager, id, meta.high_water)?;
        (opened.free, opened.freelist_run) = (free, Some(run));
    }
    if options.sync && !options.read_only && !made {
        let file = &*opened.pager.file;
        opened.unsettled =
            make_durable(file, at).map_err(|source| io("make durable what was found in it", source))?;
    }
    Ok(opened)
}

/// Makes the chosen meta page durable by rewriting and syncing it. The pages that it refers to are already durable,
/// because they were synced before the meta page was written.
///
/// This is necessary because the previous process may have been killed before it synced the meta page, or its sync may
/// have failed. After a failed sync, the kernel can mark the page as clean although it never reached the disk, so
/// syncing without the rewrite would not be enough.
///
/// On a full copy-on-write file system the rewrite fails. In that case we still sync, which is enough if the previous
/// process was merely killed, and return the meta page so that the next commit can rewrite it first. The file can be
/// read meanwhile. But until the page is durable, no commit may build on this state, and the caller must keep
/// everything that is needed to rebuild the state.
fn make_durable(file: &dyn File, at: u64) -> std::io::Result<Option<FoundMeta>> {
    let found = FoundMeta::read(file, at)?;
    let unsettled = match found.rewrite(file) {
        Ok(()) => None,
        Err(error) if is_out_of_space(&error) => Some(found),
        Err(error) => return Err(error),
    };
    file.sync_data()?;
    Ok(unsettled)
}

/// Initialises the file if it is empty or if a crash interrupted its initialisation, and returns whether it did so. We
/// recognise an interrupted initialisation by the sectors: each holds either zeros or exactly what a new file has
/// there.
fn initialise_if_new(disk: &dyn Disk, file: &dyn File, path: &Path, page_size: u32) -> std::io::Result<bool> {
    const SECTOR_BYTES: usize = 512;
    let fresh = fresh_file(page_size);
    let length = file.len()?;
    if length > FRESH_PAGES * u64::from(page_size) {
        return Ok(false);
    }
    let mut there = vec![0; length as usize];
    let read = file.read_at(&mut there, 0)?;
    there.truncate(read);
    let is_rest = there
        .chunks(SECTOR_BYTES)
        .zip(fresh.chunks(SECTOR_BYTES))
        .all(|(there, fresh)| there == &fresh[..there.len()] || there.iter().all(|byte| *byte == 0));
    if !is_rest {
        return Ok(false);
    }
    file.write_at(&fresh, 0)?;
    file.sync_all()?;
    disk::sync_parent(disk, path)?;
    Ok(true)
}

/// Returns the offset and content of the valid meta page with the higher txid.
///
/// Finding the second meta page requires the page size, which we normally take from the first. If the first is invalid,
/// we try every possible page size (bbolt: db.go getPageSize).
fn choose_meta(file: &dyn File, path: &Path, file_bytes: u64) -> Result<(u64, Meta), Error> {
    let read = |offset: u64| -> Result<Vec<u8>, Error> {
        let mut bytes = [0; USED_BYTES];
        match file.read_at(&mut bytes, offset) {
            Ok(n) => Ok(bytes[..n].to_vec()),
            // We don't fall back to the other meta page, because this one may be newer and become readable again.
            Err(source) if disk::is_bad_sector(&source) => Err(Error::Corrupt {
                file: path.to_path_buf(),
                page: offset.min(1),
                what: crate::pager::UNREADABLE,
            }),
            Err(source) => Err(Error::Io {
                file: path.to_path_buf(),
                action: "read it",
                source,
            }),
        }
    };
    let decode = |bytes: &[u8]| match Meta::decode(bytes)? {
        meta if page_size_is_valid(meta.page_size) => Ok(meta),
        _ => Err("a page size that is not supported"),
    };
    let first = decode(&read(0)?);
    let mut second = Err("not found at any page size");
    match &first {
        Ok(meta) => second = decode(&read(u64::from(meta.page_size))?),
        Err(_) => {
            for page_size in (10..=16).map(|shift| 1u32 << shift) {
                if u64::from(page_size) + META_BYTES as u64 > file_bytes {
                    break;
                }
                let bytes = read(u64::from(page_size))?;
                match decode(&bytes) {
                    Ok(meta) if meta.page_size == page_size => {
                        second = Ok(meta);
                        break;
                    }
                    Err(what) if crate::meta::is_meta_page(&bytes) => second = Err(what),
                    _ => {}
                }
            }
        }
    }
    match (first, second) {
        (Ok(first), Ok(second)) if first.page_size == second.page_size && second.txid > first.txid => {
            Ok((u64::from(second.page_size), second))
        }
        (Ok(first), _) => Ok((0, first)),
        (Err(_), Ok(second)) => Ok((u64::from(second.page_size), second)),
        (Err(meta0), Err(meta1)) => Err(Error::BadMetas {
            file: path.to_path_buf(),
            meta0,
            meta1,
        }),
    }
}

/// Checks that the values in the meta page are plausible for this file. All later bounds checks rely on these values.
fn check_meta(opened: &Opened) -> Result<(), Error> {
    let Opened {
        pager,
        meta,
        file_bytes,
        ..
    } = opened;
    let corrupt = |what| Err(pager.corrupt(meta.txid % 2, what));
    let Some(needs) = meta.high_water.checked_mul(pager.page_size as u64) else {
        return corrupt("an impossible high-water mark");
    };
    if needs > *file_bytes {
        return Err(Error::Truncated {
            file: pager.path.clone(),
            needs,
            has: *file_bytes,
        });
    }
    if !(2..meta.high_water).contains(&meta.root.id) {
        return corrupt("the root page is beyond the high-water mark");
    }
    if meta
        .freelist
        .is_some_and(|id| !(2..meta.high_water).contains(&id))
    {
        return corrupt("the freelist is beyond the high-water mark");
    }
    // No real file has this many commits. Rejecting it keeps the txids of later commits from overflowing.
    if meta.txid > u64::MAX / 2 {
        return corrupt("an impossible txid");
    }
    Ok(())
}

/// Reads the stored freelist, and returns the free pages and the run that the list itself occupies.
///
/// The page numbers start at byte 16. With 65,535 or more entries the count doesn't fit in the page header, so it is
/// stored before the first entry (bbolt: internal/freelist/shared.go).
pub(crate) fn read_freelist(pager: &Pager, id: u64, high_water: u64) -> Result<(Vec<u64>, Run), Error> {
    let page = pager.run(id, high_water, Wait::Block)?;
    if read_u64(&page, 0) != id || read_u16(&page, 8) != FREELIST {
        return Err(pager.corrupt(id, "it is not the freelist that the meta page names"));
    }
    let mut count = u64::from(read_u16(&page, 10));
    let mut from = HEADER_BYTES;
    if count == 0xFFFF {
        (count, from) = (read_u64(&page, from), from + 8);
    }
    if count > ((page.len() - from) / 8) as u64 {
        return Err(pager.corrupt(id, "a freelist with more entries than fit"));
    }
    let run = (id, (page.len() / pager.page_size) as u64);
    let mut seen = PageSet::default();
    let mut free = Vec::with_capacity(count as usize);
    for at in 0..count as usize {
        let page_id = read_u64(&page, from + 8 * at);
        let in_list = (run.0..run.0 + run.1).contains(&page_id);
        if !(2..high_water).contains(&page_id) || in_list || !seen.insert(page_id) {
            return Err(pager.corrupt(id, "a freelist entry that is out of bounds or there twice"));
        }
        free.push(page_id);
    }
    Ok((free, run))
}
