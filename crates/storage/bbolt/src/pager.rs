//! Page-level I/O between the tree code and the file. Reads validate each page and normally go through the cache, while
//! writes combine adjacent pages into fewer system calls.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use disk::File;

use crate::buffers::{PageBuffer, PageBuffers};
use crate::cache::Cache;
use crate::page::{HEADER_BYTES, Page, read_u32};
use crate::seal::Link;
use crate::{Error, Wait};

/// The maximum number of bytes in a write that combines adjacent pages.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// What is wrong with a page that has a bad sector.
pub(crate) const UNREADABLE: &str = "the disk can't read it";

/// Reads and writes the pages of an open file, and caches them.
pub(crate) struct Pager {
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    pub(crate) page_size: usize,
    pub(crate) cache: Cache,
    pub(crate) buffers: Arc<PageBuffers>,
    /// The first page that was found to be damaged, and what is wrong with it.
    pub(crate) first_damage: OnceLock<(u64, &'static str)>,
}

/// New pages that are not written yet. `id` is the number of the first one.
pub(crate) struct Dirty {
    pub(crate) id: u64,
    pub(crate) bytes: PageBuffer,
    pub(crate) sum: u32,
}

impl Pager {
    /// Reads a branch or leaf page with its overflow pages.
    pub(crate) fn page(&self, link: Link, high_water: u64, wait: Wait) -> Result<Page, Error> {
        if let Some(page) = self.cache.get(link.id) {
            return self.verified(page, link);
        }
        let page = self.page_from_file(link, high_water, wait)?;
        self.cache.insert(link.id, page.clone());
        Ok(page)
    }

    /// Like `page`, but does not add the page to the cache. Commits use it for the pages that they replace.
    pub(crate) fn peek(&self, link: Link, high_water: u64) -> Result<Page, Error> {
        match self.cache.get(link.id) {
            Some(page) => self.verified(page, link),
            None => self.page_from_file(link, high_water, Wait::Block),
        }
    }

    /// Reads child `at` of `branch`, and checks that its keys lie in the range that the branch assigns to it.
    pub(crate) fn child(&self, branch: &Page, at: usize, high_water: u64, wait: Wait) -> Result<Page, Error> {
        let page = self.page(branch.child(at), high_water, wait)?;
        self.check_child(branch, at, &page, high_water, wait)?;
        Ok(page)
    }

    /// Checks that the keys in `page`, which is child `at` of `branch`, lie in the range
    /// `branch.key(at)..branch.key(at + 1)`.
    ///
    /// Normally `branch.key(at)` equals the child's first key (bbolt: node.go spill), although bbolt accepts any key
    /// that separates the children. If the two keys differ, the key in the branch may be damaged, so we also check that
    /// it is above all keys of the previous child.
    pub(crate) fn check_child(
        &self,
        branch: &Page,
        at: usize,
        page: &Page,
        high_water: u64,
        wait: Wait,
    ) -> Result<(), Error> {
        let Some(last) = page.len().checked_sub(1) else {
            return Ok(());
        };
        let key = branch.key(at);
        if at + 1 < branch.len() && page.key(last) >= branch.key(at + 1) {
            return Err(self.corrupt(branch.child(at).id, "keys that belong to the page after it"));
        }
        if page.key(0) == key {
            return Ok(());
        }
        if page.key(0) < key {
            return Err(self.corrupt(branch.child(at).id, "keys that belong to the page before it"));
        }
        if at > 0 {
            let before = self.page(branch.child(at - 1), high_water, wait)?;
            if before.len() > 0 && before.key(before.len() - 1) >= key {
                return Err(self.corrupt(branch.child(at - 1).id, "keys that belong to the page after it"));
            }
        }
        Ok(())
    }

    /// Like `page`, but neither reads nor fills the cache. Scans of the whole file use it.
    pub(crate) fn page_from_file(&self, link: Link, high_water: u64, wait: Wait) -> Result<Page, Error> {
        self.parse(self.run(link.id, high_water, wait)?, link, high_water)
    }

    /// Like `page_from_file`, but also bypasses the kernel's cache.
    pub(crate) fn page_from_device(&self, link: Link, high_water: u64) -> Result<Page, Error> {
        let run = self.run_from(link.id, high_water, |buf, offset| {
            let read = self.file.read_from_device(buf, offset);
            self.filled(read.map(Some), buf.len(), offset)
        });
        self.parse(run?, link, high_water)
    }

    /// Validates and verifies the page that `link` points to.
    pub(crate) fn parse(&self, run: Bytes, link: Link, high_water: u64) -> Result<Page, Error> {
        let page = Page::parse(run, link.id, high_water).map_err(|what| self.corrupt(link.id, what))?;
        self.verified(page, link)
    }

    fn verified(&self, page: Page, link: Link) -> Result<Page, Error> {
        page.verified(link.seal)
            .map_err(|what| self.corrupt(link.id, what))
    }

    /// Reads several pages with ascending, nearby numbers in a single call, bypassing the cache, and returns them in
    /// reverse order.
    ///
    /// Stops without an error at the first page that is damaged or extends beyond the bytes read. Any damage is
    /// reported when the caller goes on to read that page by itself.
    pub(crate) fn pages_from_file(&self, links: &[Link], high_water: u64) -> Vec<(u64, Page)> {
        let (Some(Link { id: first, .. }), Some(Link { id: last, .. })) = (links.first(), links.last())
        else {
            return Vec::new();
        };
        let mut window = vec![0; (last - first + 1) as usize * self.page_size];
        if !self.try_read(&mut window, first * self.page_size as u64) {
            return Vec::new();
        }
        let window = Bytes::from(window);
        let mut pages = Vec::with_capacity(links.len());
        for Link { id, seal } in links {
            let from = (id - first) as usize * self.page_size;
            let overflow = read_u32(&window[from..], 12) as usize;
            let Some(run) = window.get(from..from + (overflow + 1) * self.page_size) else {
                break;
            };
            match Page::parse(window.slice_ref(run), *id, high_water).and_then(|page| page.verified(*seal)) {
                Ok(page) => pages.push((*id, page)),
                Err(_) => break,
            }
        }
        pages.reverse();
        pages
    }

    /// Reads a page with its overflow pages, without validation.
    pub(crate) fn run(&self, id: u64, high_water: u64, wait: Wait) -> Result<Bytes, Error> {
        self.run_from(id, high_water, |buf, offset| self.read(buf, offset, wait))
    }

    fn run_from(
        &self,
        id: u64,
        high_water: u64,
        read: impl Fn(&mut [u8], u64) -> Result<(), Error>,
    ) -> Result<Bytes, Error> {
        if !(2..high_water).contains(&id) {
            return Err(self.corrupt(id, "beyond the high-water mark"));
        }
        let offset = id * self.page_size as u64;
        let mut first = self.buffers.take(1);
        read(&mut first, offset)?;
        let pages = self.pages_in_run(id, &first, high_water)?;
        if pages == 1 {
            return Ok(first.freeze());
        }
        let mut all = self.buffers.take(pages as usize);
        all[..self.page_size].copy_from_slice(&first);
        read(&mut all[self.page_size..], offset + self.page_size as u64)?;
        Ok(all.freeze())
    }

    /// How many pages page `id` has together with its overflow pages. `first` must begin with its header.
    pub(crate) fn pages_in_run(&self, id: u64, first: &[u8], high_water: u64) -> Result<u64, Error> {
        match u64::from(read_u32(&first[..HEADER_BYTES], 12)) + 1 {
            pages if pages <= high_water - id => Ok(pages),
            _ => Err(self.corrupt(id, "overflow beyond the high-water mark")),
        }
    }

    /// Fills `buf` from a part of the file that may include free pages, and returns whether that has worked. A failure
    /// doesn't count as damage, because nobody needs the content of a free page.
    pub(crate) fn try_read(&self, buf: &mut [u8], offset: u64) -> bool {
        (self.file.read_at(buf, offset)).is_ok_and(|read| read == buf.len())
    }

    /// Fills `buf` from the file. A bad sector counts as damage.
    pub(crate) fn read(&self, buf: &mut [u8], offset: u64, wait: Wait) -> Result<(), Error> {
        let read = match wait {
            Wait::Block => self.file.read_at(buf, offset).map(Some),
            Wait::Refuse => self.file.try_read_at(buf, offset),
        };
        self.filled(read, buf.len(), offset)
    }

    /// Fails unless `read` has returned all of the `wanted` bytes.
    fn filled(&self, read: io::Result<Option<usize>>, wanted: usize, offset: u64) -> Result<(), Error> {
        let failed = |source| {
            let page = offset / self.page_size as u64;
            match disk::is_bad_sector(&source) {
                true if wanted <= self.page_size => self.corrupt(page, UNREADABLE),
                true => self.corrupt(page, "the disk can't read it, or one of the next pages"),
                false => self.io("read it", source),
            }
        };
        match read.map_err(failed)? {
            None => Err(Error::WouldBlock),
            Some(n) if n < wanted => Err(Error::Truncated {
                file: self.path.clone(),
                needs: offset + wanted as u64,
                has: offset + n as u64,
            }),
            Some(_) => Ok(()),
        }
    }

    /// Writes all runs in file order, combining adjacent runs into a single write.
    pub(crate) fn write(&self, dirty: &mut [Dirty]) -> Result<(), Error> {
        dirty.sort_unstable_by_key(|run| run.id);
        let mut from = 0;
        let mut together = Vec::new();
        while from < dirty.len() {
            let offset = dirty[from].id * self.page_size as u64;
            let mut end = offset;
            let mut to = from;
            while to < dirty.len()
                && dirty[to].id * self.page_size as u64 == end
                && (to == from || (end - offset) as usize + dirty[to].bytes.len() <= WRITE_BYTES_MAX)
            {
                end += dirty[to].bytes.len() as u64;
                to += 1;
            }
            let result = if to == from + 1 {
                self.file.write_at(&dirty[from].bytes, offset)
            } else {
                together.clear();
                dirty[from..to]
                    .iter()
                    .for_each(|run| together.extend_from_slice(&run.bytes));
                self.file.write_at(&together, offset)
            };
            result.map_err(|source| self.io("write it", source))?;
            from = to;
        }
        Ok(())
    }

    /// The first error that [`Pager::corrupt`] has made.
    pub(crate) fn damage(&self) -> Option<Error> {
        self.first_damage
            .get()
            .map(|(page, what)| self.corrupt(*page, what))
    }

    pub(crate) fn corrupt(&self, page: u64, what: &'static str) -> Error {
        self.first_damage.get_or_init(|| (page, what));
        Error::Corrupt {
            file: self.path.clone(),
            page,
            what,
        }
    }

    pub(crate) fn incompatible(&self, name: &[u8]) -> Error {
        Error::Incompatible {
            file: self.path.clone(),
            name: name.to_vec(),
        }
    }

    pub(crate) fn io(&self, action: &'static str, source: io::Error) -> Error {
        Error::Io {
            file: self.path.clone(),
            action,
            source,
        }
    }
}
