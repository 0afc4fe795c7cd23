//! The consistency check, which reads every page in use as of one commit and reports violations of the file format.
//!
//! In addition to the checks in bbolt's tx_check.go, it looks for elements that are out of bounds, leaves at different
//! depths, empty leaves and wrong checksums. It bypasses the cache in order to see what is really in the file, and it never writes.

use bytes::Bytes;

use crate::allocator::{PageSet, Run};
use crate::meta::Meta;
use crate::open::read_freelist;
use crate::page::{BucketRoot, Page};
use crate::pager::Pager;
use crate::seal::Link;
use crate::tree::DEPTH_MAX;
use crate::{Error, Violation, Wait};

/// The maximum number of violations to report. A longer list would not tell the user anything more.
const VIOLATIONS_MAX: usize = 1000;

/// Runs a consistency check on the file as of one commit, and collects the violations.
pub(crate) struct Checker<'a> {
    pager: &'a Pager,
    meta: Meta,
    reached: PageSet,
    /// The roots of buckets that still have to be checked. We use a work list because a damaged file can nest buckets
    /// deeply enough for recursion to overflow the stack.
    roots: Vec<Link>,
    violations: Vec<Violation>,
    /// Called with the size in bytes of each page that has been read.
    progress: &'a mut dyn FnMut(u64),
}

/// The bounds for the keys of a subtree, as its parent branches give them.
struct KeyBounds<'a> {
    /// A lower bound for all keys.
    from: Option<&'a [u8]>,
    /// All keys must be below this one.
    to: Option<&'a [u8]>,
    depth: usize,
    leaf_depth: &'a mut Option<usize>,
}

impl<'a> Checker<'a> {
    pub(crate) fn new(pager: &'a Pager, meta: Meta, progress: &'a mut dyn FnMut(u64)) -> Checker<'a> {
        Checker {
            pager,
            meta,
            reached: PageSet::default(),
            roots: vec![meta.root],
            violations: Vec::new(),
            progress,
        }
    }

    /// Checks the whole file.
    ///
    /// `unreached` holds the pages that the writer considers free or about to become free. If it is `None`, as for a
    /// read-only file, we use the freelist stored in the file instead, provided that there is one. `freelist` gives the
    /// pages that the stored freelist itself occupies.
    pub(crate) fn run(mut self, unreached: Option<PageSet>, freelist: Option<Run>) -> Vec<Violation> {
        self.stored_meta();
        let stored = match (unreached, self.meta.freelist) {
            (Some(unreached), _) => Some((unreached, freelist)),
            (None, Some(id)) => match read_freelist(self.pager, id, self.meta.high_water) {
                Ok((free, run)) => {
                    let mut set = PageSet::default();
                    free.into_iter().for_each(|id| {
                        set.insert(id);
                    });
                    Some((set, Some(run)))
                }
                Err(error) => {
                    self.report_error(id, &error);
                    None
                }
            },
            (None, None) => None,
        };
        if let Some(run) = stored.as_ref().and_then(|(_, run)| *run) {
            self.reached.insert_run(run);
        }
        self.walk();
        if let Some((free, _)) = stored {
            self.account(&free);
        }
        self.violations
    }

    /// Checks only the pages that the root leads to, which commits leave alone for as long as a snapshot has them.
    pub(crate) fn run_on_tree(mut self) -> Vec<Violation> {
        self.walk();
        self.violations
    }

    fn walk(&mut self) {
        while let Some(root) = self.roots.pop() {
            let mut leaf_depth = None;
            self.node(
                root,
                KeyBounds {
                    from: None,
                    to: None,
                    depth: 0,
                    leaf_depth: &mut leaf_depth,
                },
            );
        }
    }

    /// Checks that one of the two meta pages in the file matches the metadata that we have in memory.
    fn stored_meta(&mut self) {
        let mut bytes = [0; crate::meta::USED_BYTES];
        let mut stored = Vec::new();
        for slot in 0..2 {
            let offset = slot * self.pager.page_size as u64;
            if self.pager.read(&mut bytes, offset, Wait::Block).is_ok() {
                stored.extend(Meta::decode(&bytes));
            }
        }
        if !stored.contains(&self.meta) {
            self.report(self.meta.txid % 2, "no meta page says the state that is open");
        }
    }

    /// Checks that no page is both reachable and free, and that none has leaked by being neither.
    fn account(&mut self, free: &PageSet) {
        for id in 2..self.meta.high_water {
            match (self.reached.contains(id), free.contains(id)) {
                (true, true) => self.report(id, "reachable freed"),
                (false, false) => self.report(id, "unreachable unfreed"),
                _ => {}
            }
        }
    }

    /// Checks a subtree and returns its greatest key.
    fn node(&mut self, link: Link, mut within: KeyBounds) -> Option<Bytes> {
        let id = link.id;
        if within.depth > DEPTH_MAX {
            self.report(id, "deeper than a tree can be");
            return None;
        }
        let page = match self.pager.page_from_file(link, self.meta.high_water, Wait::Block) {
            Ok(page) => page,
            Err(error) => {
                self.report_error(id, &error);
                return None;
            }
        };
        (self.progress)(page.byte_len() as u64);
        let pages = (page.byte_len() / self.pager.page_size) as u64;
        if !self.reached.insert_run((id, pages)) {
            // We have seen this page before and already checked its subtree, so only report the duplicate reference.
            self.report(id, "multiple references");
            return None;
        }
        if page.len() > 0 {
            if within.from.is_some_and(|from| *page.key(0) < *from) {
                self.report(
                    id,
                    "first key below the one in the ancestor, or below the sibling's last",
                );
            }
            if within.to.is_some_and(|to| *page.key(page.len() - 1) >= *to) {
                self.report(id, "last key not below the next one in the ancestor");
            }
        }
        if page.is_leaf() {
            self.leaf(id, &page, &mut within);
            return page.len().checked_sub(1).map(|last| page.key_shared(last));
        }
        let mut greatest: Option<Bytes> = None;
        for at in 0..page.len() {
            if greatest
                .as_ref()
                .is_some_and(|greatest| *greatest >= page.key(at))
            {
                self.report(id, "a key not above all keys of the child before");
            }
            let last = at + 1 == page.len();
            let below = KeyBounds {
                from: Some(page.key(at)),
                to: if last { within.to } else { Some(page.key(at + 1)) },
                depth: within.depth + 1,
                leaf_depth: &mut *within.leaf_depth,
            };
            greatest = self.node(page.child(at), below).or(greatest);
        }
        greatest
    }

    fn leaf(&mut self, id: u64, page: &Page, within: &mut KeyBounds) {
        if page.len() == 0 && within.depth > 0 {
            self.report(id, "an empty leaf that is no root");
        }
        if *within.leaf_depth.get_or_insert(within.depth) != within.depth {
            self.report(id, "a leaf that is not as deep as the others");
        }
        for at in (0..page.len()).filter(|at| page.is_bucket(*at)) {
            match page.bucket(at, self.meta.high_water) {
                Ok((BucketRoot::Tree(root), _)) => self.roots.push(root),
                Ok((BucketRoot::Inline(inner), _)) => {
                    if (0..inner.len()).any(|at| inner.is_bucket(at)) {
                        self.report(id, "an inline bucket that holds buckets");
                    }
                }
                Err(what) => self.report(id, what),
            }
        }
    }

    fn report(&mut self, page: u64, what: &str) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation {
                page,
                what: what.to_owned(),
            });
        }
    }

    fn report_error(&mut self, page: u64, error: &Error) {
        match error {
            Error::Corrupt { page, what, .. } => self.report(*page, what),
            other => self.report(page, &other.to_string()),
        }
    }
}
