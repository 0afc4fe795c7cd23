//! Tells other threads which changes a front thread is waiting for, so that they don't wake it for the others.
//!
//! Every front thread with a watcher receives every batch of events. Under a light load, that would wake all of them for
//! each write. The filter of watched prefixes only decides *when* a thread looks at a batch, so a mistake in it can delay
//! an event but never lose one.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst, fence};

use mvcc::EventBatch;

/// Longer prefixes are cut to this many bytes.
const PREFIX_BYTES_MAX: usize = 63;
const BUCKETS: usize = 1024;
/// A larger batch means that the member is busy. It then isn't worth examining, since the thread is probably awake.
const EVENTS_MAX: usize = 16;

/// A flag with which a front thread asks for new views, without missing one that is published at the same moment.
///
/// The front thread sets the flag and then loads the current view. The apply stage publishes a view and then tests the
/// flag. The two fences ensure that at least one of them sees the other's store.
#[derive(Debug, Default)]
pub(crate) struct Subscription(AtomicBool);

impl Subscription {
    /// Only the front thread may call this.
    pub(crate) fn set(&self, is_set: bool) {
        if self.0.load(SeqCst) != is_set {
            self.0.store(is_set, SeqCst);
            fence(SeqCst);
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        fence(SeqCst);
        self.0.load(SeqCst)
    }
}

/// What one front thread is waiting for. The watched prefixes are kept in a counting filter, which has false positives
/// but no false negatives.
#[derive(Debug)]
pub(crate) struct Interest {
    /// Set while the thread has watchers or waiting reads, and so needs to be sent each new view.
    pub(crate) views: Subscription,
    /// The number of prefixes of each length.
    lengths: [AtomicU32; PREFIX_BYTES_MAX + 1],
    /// The number of prefixes with each hash.
    buckets: [AtomicU32; BUCKETS],
    /// Set while a read waits for an index to be applied, which any batch may do.
    pub(crate) reads: Subscription,
}

impl Default for Interest {
    fn default() -> Interest {
        Interest {
            lengths: [const { AtomicU32::new(0) }; _],
            buckets: [const { AtomicU32::new(0) }; _],
            views: Subscription::default(),
            reads: Subscription::default(),
        }
    }
}

impl Interest {
    /// Registers a watcher whose keys all begin with `prefix`.
    pub(crate) fn add(&self, prefix: &[u8]) {
        for counter in self.counters(prefix) {
            counter.fetch_add(1, SeqCst);
        }
    }

    /// Undoes one call of [`Interest::add`].
    pub(crate) fn remove(&self, prefix: &[u8]) {
        for counter in self.counters(prefix) {
            counter.fetch_sub(1, SeqCst);
        }
    }

    /// Whether a read or a watcher may be waiting for this batch.
    pub(crate) fn includes(&self, batch: &EventBatch) -> bool {
        self.reads.is_set()
            || batch.events.len() > EVENTS_MAX
            || batch.events.iter().any(|event| self.covers(event.key()))
    }

    fn covers(&self, key: &[u8]) -> bool {
        buckets(key)
            .any(|(len, bucket)| self.lengths[len].load(SeqCst) > 0 && self.buckets[bucket].load(SeqCst) > 0)
    }

    fn counters(&self, prefix: &[u8]) -> [&AtomicU32; 2] {
        let (len, bucket) = buckets(prefix).last().unwrap_or_default();
        [&self.lengths[len], &self.buckets[bucket]]
    }
}

/// The length and the bucket of each prefix of `key`, starting with the empty one. A client that provokes collisions
/// only causes needless wake-ups, so a simple rolling hash will do.
fn buckets(key: &[u8]) -> impl Iterator<Item = (usize, usize)> {
    let hashes = key.iter().take(PREFIX_BYTES_MAX).scan(1, |hash: &mut u32, byte| {
        *hash = (*hash ^ u32::from(*byte)).wrapping_mul(0x9e37_79b1);
        Some((*hash >> (u32::BITS - BUCKETS.ilog2())) as usize)
    });
    std::iter::once(0).chain(hashes).enumerate()
}
