//! Immutable views of the store for readers.
//!
//! A view bundles a clone of the key index, the recent revisions and a snapshot of the data file. All three are cheap
//! to clone, so the store can publish a new view whenever it has applied entries. Readers get the latest view from a
//! [`ViewSource`] without locking, and see a consistent state for as long as they hold it.

use std::any::Any;
use std::sync::Arc;

use arc_swap::ArcSwap;
use types::{LogIndex, Revision, Term};

use crate::index::KeyIndex;
use crate::recent::RecentRevisions;
use crate::{
    Error, Event, Hash, HashKv, History, HistoryLimits, KeyValueHash, RangeOptions, RangeResult, Reader, Rev,
    RevKey, Wait, events,
};

/// Data that an upper layer publishes together with a view, such as leases and members.
pub type Extra = Arc<dyn Any + Send + Sync>;

/// The state of the store at one applied index. Don't hold a view for longer than necessary, because it keeps the data
/// file from reusing the pages of its snapshot.
pub struct View {
    /// The main revision of the last change.
    pub revision: Revision,
    /// The revision of the last compaction, or -1.
    pub compact_revision: Revision,
    /// The raft index of the last applied entry.
    pub applied_index: LogIndex,
    /// The raft term of the last applied entry.
    pub applied_term: Term,
    /// The data file after the last commit. Later revisions are in memory.
    pub db: bbolt::Snapshot,
    /// The data of the upper layer ([`crate::Store::set_extra`]).
    pub extra: Extra,
    /// The store hashes computed by the last ten compactions, oldest first.
    pub hashes: Arc<Vec<KeyValueHash>>,
    pub(crate) index: KeyIndex,
    pub(crate) recent: RecentRevisions,
    /// The newest revision that is in the data file snapshot `db`.
    pub(crate) committed_revision: Revision,
}

impl View {
    /// Reads this state.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            index: &self.index,
            recent: &self.recent,
            db: &self.db,
            revision: self.revision,
            compact_revision: self.compact_revision,
            file_budget: Default::default(),
        }
    }

    /// The number of keys.
    pub fn keys(&self) -> u64 {
        self.index.len()
    }

    /// Runs a range request. See [`Reader::range`].
    pub fn range(&self, options: &RangeOptions<'_>, wait: Wait) -> Result<RangeResult, Error> {
        self.reader().range(options, wait)
    }

    /// Returns the events in revisions `from..=to` whose keys `wanted` accepts, in revision order. It stops early when
    /// it reaches one of the `limits`, but never in the middle of a revision. Fails with [`Error::Compacted`] if `from`
    /// has been compacted.
    pub fn history(
        &self,
        from: Revision,
        to: Revision,
        limits: HistoryLimits,
        wanted: &mut dyn FnMut(&[u8]) -> bool,
        wait: Wait,
    ) -> Result<History, Error> {
        events::history(self, from, to, limits, wanted, wait)
    }

    /// Calls `found` with each stored row from `start` on, in revision order, until it returns `false`. This includes
    /// rows that a compaction has not deleted yet.
    pub fn rows(
        &self,
        start: Rev,
        wait: Wait,
        mut found: impl FnMut(RevKey, &bytes::Bytes) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        // The writer goes on adding revisions to the blocks that this view shares with it.
        events::rows(self, start, wait, |at, value| {
            Ok(at.rev.main <= self.revision && found(at, value)?)
        })
    }

    /// Returns the encoded key-value pair that an event replaced (`prev_kv`), or `None` if there was none or it has
    /// been compacted.
    pub fn previous(&self, event: &Event, wait: Wait) -> Result<Option<bytes::Bytes>, Error> {
        events::previous(self, event, wait)
    }

    /// Starts computing the `Maintenance.HashKV` hash over all revisions up to `revision`, where 0 means the current
    /// revision.
    pub fn hash_kv(&self, revision: Revision) -> Result<HashKv, Error> {
        HashKv::new(self, revision)
    }

    /// Starts computing the `Maintenance.Hash` hash over the whole data file. It covers only committed data, so the
    /// caller should commit pending changes first.
    pub fn hash(&self) -> Hash {
        Hash::new(self)
    }
}

/// Gives readers the current view, without a lock.
#[derive(Clone)]
pub struct ViewSource {
    current: Arc<ArcSwap<View>>,
}

impl ViewSource {
    /// The current view.
    pub fn load(&self) -> Arc<View> {
        self.current.load_full()
    }

    /// The current view, for short use in one function. This is cheaper than [`ViewSource::load`].
    pub fn peek(&self) -> arc_swap::Guard<Arc<View>> {
        self.current.load()
    }

    /// A source with this view.
    pub fn new(view: Arc<View>) -> ViewSource {
        ViewSource {
            current: Arc::new(ArcSwap::new(view)),
        }
    }

    /// Replaces the current view. The store calls this whenever it publishes a new view.
    pub fn swap(&self, view: Arc<View>) {
        self.current.store(view);
    }
}
