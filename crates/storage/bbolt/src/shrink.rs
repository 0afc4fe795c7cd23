//! Online defragmentation, which makes the file smaller while it is in use.
//!
//! A pass over the file moves pages from the end into free pages nearer the start, merges partly empty leaves, and then
//! truncates the file. Passes repeat for as long as they save enough space. Finally, the remaining free pages are
//! zeroed so that deleted values don't linger in them.
//!
//! Each step that moves pages is an ordinary commit that leaves all keys and values unchanged. As a result, a crash at
//! any moment leaves a valid file, readers keep their snapshots, and other commits can run between steps. Zeroing
//! happens outside any commit, so its last step syncs the file explicitly.

use std::collections::HashSet;

use bytes::Bytes;

use crate::Error;
use crate::allocator::Space;
use crate::db::{Db, build_top};
use crate::node::Op;
use crate::page::{BucketRoot, ELEMENT_BYTES, HEADER_BYTES, Page};
use crate::pager::Dirty;
use crate::seal::Link;
use crate::snapshot::{Snapshot, Wait};
use crate::tree::{DEPTH_MAX, Edit};

/// Adjacent leaves are merged only if that saves at least `1 / MERGE_FREES_ONE_OF` of the pages that they occupy.
const MERGE_FREES_ONE_OF: usize = 10;
/// We make another pass over the file if the previous pass freed more than `1 / PASS_FREES_ONE_OF` of its size.
const PASS_FREES_ONE_OF: u64 = 50;
/// A reader keeps the pages that we replace, and they count towards the quota. So we wait for readers whenever we have
/// moved `1 / HELD_ONE_OF` of the file, or `HELD_PAGES_MIN` if that is more.
const HELD_ONE_OF: u64 = 50;
const HELD_PAGES_MIN: u64 = 128;
/// How many pages a step may read for each page that it may write.
const READS_PER_WRITE: u64 = 4;
/// The number of extra commits that we make after each pass over the file, so that its end can be truncated.
///
/// The pages that a pass has replaced become free only in a later commit, and only if no reader uses them any more. In
/// addition, neither of the two meta pages may still refer to the end of the file, and each commit replaces just one
/// meta page.
const LAST_COMMITS: u32 = 4;

/// An online defragmentation in progress. Call [`Shrink::step`] until [`Shrink::is_done`] returns `true`.
pub struct Shrink {
    db: Db,
    stage: Stage,
    has_begun: bool,
    /// The size of the file when the current pass began.
    size_before: u64,
    in_use_before: u64,
    /// The next step should wait for readers of commits before this txid, because it can't free the pages that they hold.
    /// We advance it several times during a pass, and again at the end.
    barrier: u64,
    /// How many pages the steps since the barrier may have replaced.
    moved_pages: u64,
}

enum Stage {
    /// Moving and merging leaves. The next step resumes at `key` in `bucket`.
    Pass {
        bucket: Bytes,
        key: Bytes,
    },
    /// The leaves have been moved, and further commits are releasing the pages at the end of the file.
    Cut {
        commits_left: u32,
    },
    /// Overwriting free pages with zeros. The next step resumes at `page`.
    Erase {
        page: u64,
    },
    Done,
}

impl Shrink {
    /// Prepares to shrink `db`. Nothing is written until the first step.
    #[must_use]
    pub fn new(db: &Db) -> Shrink {
        Shrink {
            db: db.clone(),
            stage: Stage::first(),
            has_begun: false,
            size_before: db.size(),
            in_use_before: db.size_in_use(),
            barrier: db.snapshot().txid(),
            moved_pages: 0,
        }
    }

    /// Whether a step was taken.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Whether further steps would not make the file smaller.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    /// Whether a reader still holds pages that the next step should free. It is safe to take the step anyway, but the
    /// file may then fail to shrink and may keep deleted values.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.db.has_reader_before(self.barrier)
    }

    /// Performs one step, which writes about `pages_max` pages. If it fails because the disk is full
    /// ([`Error::is_out_of_space`]), it can be retried.
    pub fn step(&mut self, pages_max: u64) -> Result<(), Error> {
        if self.is_done() {
            return Ok(());
        }
        self.has_begun = true;
        if let Stage::Erase { page } = self.stage {
            self.stage = self.erase(page, pages_max)?;
            return Ok(());
        }
        self.db.find_free_pages()?;
        let held_max = (self.size_before / u64::from(self.db.page_size()) / HELD_ONE_OF).max(HELD_PAGES_MIN);
        let pages_max = pages_max.min(held_max);
        let inner = &*self.db.inner;
        let mut writer = inner.writer()?;
        let snapshot = self.db.snapshot();
        let mut next = Stage::Done;
        inner.write_state(&mut writer, &snapshot, |space| {
            space.trim();
            let mut step = Step::new(&snapshot, space, pages_max);
            let (plan, stage) = match &self.stage {
                Stage::Pass { bucket, key } => step.plan(bucket, key)?,
                Stage::Cut { commits_left } => {
                    let commits_left = commits_left - 1;
                    (Plan::new(), Stage::Cut { commits_left })
                }
                Stage::Erase { .. } | Stage::Done => (Plan::new(), Stage::Done),
            };
            next = stage;
            step.rewrite(&plan)
        })?;
        inner.truncate(&mut writer, &snapshot.pin.state.meta);
        drop(writer);
        self.moved_pages += pages_max;
        let is_due = self.moved_pages >= held_max || matches!(next, Stage::Cut { .. });
        if is_due && matches!(self.stage, Stage::Pass { .. }) {
            (self.barrier, self.moved_pages) = (self.db.snapshot().txid(), 0);
        }
        self.stage = match next {
            Stage::Cut { commits_left: 0 } => self.after_pass(),
            next => next,
        };
        Ok(())
    }

    fn after_pass(&mut self) -> Stage {
        let size = self.db.size();
        let freed = self.size_before.saturating_sub(size);
        self.size_before = size;
        // Pages that this pass has emptied by packing can only be cut off by the next.
        let in_use = self.db.size_in_use();
        let packed = std::mem::replace(&mut self.in_use_before, in_use).saturating_sub(in_use);
        match freed.max(packed) > size / PASS_FREES_ONE_OF {
            true => Stage::first(),
            false => Stage::Erase { page: 0 },
        }
    }

    /// Zeroes up to `pages_max` free pages and returns the next stage. etcd's defragmentation leaves no deleted values
    /// in the file, so ours shouldn't either.
    fn erase(&self, from: u64, pages_max: u64) -> Result<Stage, Error> {
        let writer = self.db.inner.writer()?;
        let pager = &self.db.inner.pager;
        let page_bytes = pager.page_size as u64;
        let mut free = (from..writer.file_bytes / page_bytes).filter(|id| writer.space.is_reusable(*id));
        let zeros = vec![0; pager.page_size];
        let mut content = vec![0; pager.page_size];
        for id in free.by_ref().take(pages_max.max(1) as usize) {
            if !pager.try_read(&mut content, id * page_bytes) || content != zeros {
                let written = pager.file.write_at(&zeros, id * page_bytes);
                written.map_err(|source| pager.io("erase a free page", source))?;
            }
        }
        match free.next() {
            Some(page) => Ok(Stage::Erase { page }),
            None => self.db.inner.sync_or_poison().map(|()| Stage::Done),
        }
    }
}

impl Stage {
    fn first() -> Stage {
        Stage::Pass {
            bucket: Bytes::new(),
            key: Bytes::new(),
        }
    }
}

/// The leaves that one defragmentation step will rewrite, grouped by bucket name. Each leaf is identified by a key that
/// falls into it.
type Plan = Vec<(Bytes, Vec<Bytes>)>;

/// Plans and builds the commit for one step.
struct Step<'a> {
    snapshot: &'a Snapshot,
    space: &'a mut Space,
    /// The number of pages that the file would have if none were free. We try to move all data to page numbers below
    /// this limit.
    limit: u64,
    /// The number of free pages below `limit`.
    room: u64,
    /// The number of pages that the leaves chosen so far will take.
    planned: u64,
    writes_left: u64,
    reads_left: u64,
    /// The branch pages that lie beyond `limit` and that this step will move.
    branches: HashSet<u64>,
}

/// Adjacent leaves under one branch.
struct Group {
    leaves: Vec<Leaf>,
    /// The branches from the root down to the leaves, each as a range of page numbers with an exclusive end.
    path: Vec<(u64, u64)>,
    /// The key at which the next group begins. `None` at the end of the bucket.
    next: Option<Bytes>,
}

struct Leaf {
    /// A key in the range of the leaf.
    key: Bytes,
    id: u64,
    pages: u64,
    page: Page,
}

impl<'a> Step<'a> {
    fn new(snapshot: &'a Snapshot, space: &'a mut Space, pages_max: u64) -> Step<'a> {
        let limit = space.high_water() - space.free_pages();
        Step {
            snapshot,
            limit,
            room: space.reusable_below(limit),
            planned: 0,
            space,
            writes_left: pages_max,
            reads_left: pages_max.saturating_mul(READS_PER_WRITE),
            branches: HashSet::new(),
        }
    }

    /// Chooses the leaves to rewrite, starting at `key` in `bucket`. Also returns the stage that follows this step.
    fn plan(&mut self, bucket: &Bytes, key: &Bytes) -> Result<(Plan, Stage), Error> {
        let mut plan = Plan::new();
        for name in self.snapshot.buckets(Wait::Block)? {
            if name < *bucket {
                continue;
            }
            let Some((BucketRoot::Tree(root), _)) = self.snapshot.bucket(&name, Wait::Block)? else {
                continue;
            };
            let mut keys = Vec::new();
            let mut next = Some(if name == *bucket {
                key.clone()
            } else {
                Bytes::new()
            });
            while let Some(key) = next {
                if self.writes_left == 0 || self.reads_left == 0 {
                    plan.push((name.clone(), keys));
                    return Ok((plan, Stage::Pass { bucket: name, key }));
                }
                let group = self.group(root, &key)?;
                self.choose(&group, &mut keys);
                next = group.next;
            }
            plan.push((name, keys));
        }
        let commits_left = LAST_COMMITS;
        Ok((plan, Stage::Cut { commits_left }))
    }

    /// Reads the leaf that covers `key`, and the leaves that follow it under the same branch page. Stops early if the
    /// step's read or write budget runs out.
    fn group(&mut self, root: Link, key: &Bytes) -> Result<Group, Error> {
        let mut group = Group {
            leaves: Vec::new(),
            path: Vec::new(),
            next: None,
        };
        let mut id = root.id;
        let mut page = self.snapshot.page(root, Wait::Block)?;
        if page.is_leaf() {
            let key = if page.len() > 0 {
                page.key_shared(0)
            } else {
                Bytes::new()
            };
            group.leaves.push(self.leaf(key, root.id, page));
            return Ok(group);
        }
        loop {
            if group.path.len() > DEPTH_MAX {
                return Err(self.snapshot.too_deep(id));
            }
            group.path.push((id, id + self.pages(&page)));
            let at = page.child_for(key);
            let child = self.snapshot.child(&page, at, Wait::Block)?;
            if child.is_leaf() {
                self.siblings(&page, at, &mut group)?;
                return Ok(group);
            }
            if at + 1 < page.len() {
                group.next = Some(page.key_shared(at + 1));
            }
            (id, page) = (page.child(at).id, child);
        }
    }

    /// Adds the child leaves of `branch` to `group`, starting with child `at`. Stops early if the step's read or write
    /// budget runs out.
    fn siblings(&mut self, branch: &Page, at: usize, group: &mut Group) -> Result<(), Error> {
        let pager = &self.snapshot.pin.inner.pager;
        let high_water = self.snapshot.pin.state.meta.high_water;
        let mut pages = 0;
        for at in at..branch.len() {
            if pages >= self.writes_left || self.reads_left == 0 {
                group.next = Some(branch.key_shared(at));
                break;
            }
            let link = branch.child(at);
            let page = pager.peek(link, high_water)?;
            let leaf = self.leaf(branch.key_shared(at), link.id, page);
            pages += leaf.pages;
            group.leaves.push(leaf);
        }
        Ok(())
    }

    fn leaf(&mut self, key: Bytes, id: u64, page: Page) -> Leaf {
        let pages = self.pages(&page);
        self.reads_left = self.reads_left.saturating_sub(pages);
        Leaf { key, id, pages, page }
    }

    fn pages(&self, page: &Page) -> u64 {
        (page.byte_len() / self.snapshot.pin.inner.pager.page_size) as u64
    }

    /// Decides which leaves of the group to move or merge, and adds a key from each of them to `keys`.
    fn choose(&mut self, group: &Group, keys: &mut Vec<Bytes>) {
        let before = keys.len();
        let merged = self.merged_pages(group);
        let single = group.leaves.iter().filter(|leaf| leaf.pages == 1).count();
        let merge = merged + single.div_ceil(MERGE_FREES_ONE_OF) <= single;
        for leaf in &group.leaves {
            // The last leaves may not fit below the limit, but must still leave the end of the file.
            let needed = self.planned + leaf.pages;
            let is_high = leaf.id + leaf.pages > self.limit
                && self.space.has_run_below(leaf.pages, leaf.id)
                && (self.room >= needed || self.space.reusable_below(leaf.id) >= needed);
            if is_high || (merge && leaf.pages == 1) {
                self.planned = needed;
                self.writes_left = self.writes_left.saturating_sub(leaf.pages);
                keys.push(leaf.key.clone());
            }
        }
        // We also want to move the branch pages that lie beyond `limit`. A branch only moves when one of its leaves is
        // rewritten, so make sure that we pick at least one leaf under such a branch.
        let high = group.path.iter().filter(|(_, end)| *end > self.limit);
        let mut is_new = false;
        for (id, _) in high {
            is_new |= self.branches.insert(*id);
        }
        if is_new && keys.len() == before {
            keys.extend(group.leaves.first().map(|leaf| leaf.key.clone()));
        }
    }

    /// The number of pages that the group's single-page leaves would occupy after merging.
    fn merged_pages(&self, group: &Group) -> usize {
        let page_bytes = self.snapshot.pin.inner.pager.page_size;
        let mut pages = 0;
        let mut free = 0;
        for leaf in group.leaves.iter().filter(|leaf| leaf.pages == 1) {
            for at in 0..leaf.page.len() {
                let (key, value) = leaf.page.sizes(at);
                let bytes = ELEMENT_BYTES + key + value;
                if bytes > free {
                    pages += 1;
                    free = page_bytes - HEADER_BYTES;
                }
                free -= bytes;
            }
        }
        pages
    }

    /// Rewrites the leaves of the plan, and all branches above them. Returns the new root and the new pages.
    fn rewrite(self, plan: &Plan) -> Result<(Link, Vec<Dirty>), Error> {
        let before = self.snapshot.pin.state.meta;
        let mut edit = Edit::new(&self.snapshot.pin.inner.pager, before.high_water, self.space);
        let mut headers = Vec::new();
        for (name, keys) in plan {
            let ops: Vec<Op> = keys.iter().map(Op::rewrite).collect();
            let Some((root, sequence)) = self.snapshot.bucket(name, Wait::Block)? else {
                continue;
            };
            if let Some(header) = edit.bucket(Some(&root), sequence, &ops)? {
                headers.push((name, Some(header)));
            }
        }
        if headers.is_empty() && before.root.id >= self.limit {
            let root = edit.top(before.root, &[Op::rewrite(&Bytes::new())])?;
            return Ok((root, edit.dirty));
        }
        build_top(edit, before.root, &headers)
    }
}
