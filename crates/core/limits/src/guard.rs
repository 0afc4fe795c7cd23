//! The rule of the *quota guard*, which keeps a Kubernetes store from filling up. It depends on nothing but current sizes.

use mvcc::Reader;

use crate::kubernetes;
use crate::write::SMALL_GROWTH_BYTES;

/// Large resources stop growing once the current objects need this percentage of the quota. It is below the 90% at which a
/// NOSPACE alarm is cleared.
const STOP_GROWTH_PERCENT: u64 = 85;
/// History is discarded once this percentage is in use.
const COMPACT_PERCENT: u64 = 95;
/// Beyond this percentage, only small writes are accepted, so that no client can outrun a compaction.
const SMALL_ONLY_PERCENT: u64 = 98;
const SMALL_WRITE_BYTES: u64 = 4 << 10;
/// Kubernetes begins most deletions with an update, which adds a timestamp, a grace period and perhaps a finalizer.
const DELETION_MARK_BYTES: u64 = 128;
/// A resource with less than this fraction of the quota is never large.
const TINY_DIVISOR: u64 = 500;

/// How full a store is, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Fullness {
    /// The smallest quota among the voters.
    pub quota: u64,
    /// The part of the data file that is in use.
    pub used: u64,
    /// What would be left of that without any history.
    pub needed: u64,
}

impl Fullness {
    fn percent(self, percent: u64) -> u64 {
        self.quota / 100 * percent
    }

    /// The same store after a write of new data.
    pub(crate) fn plus(self, bytes: u64) -> Fullness {
        Fullness {
            used: self.used + bytes,
            needed: self.needed + bytes,
            ..self
        }
    }

    /// Whether history has to go. A NOSPACE alarm only clears if we free more than usual.
    pub fn must_compact(self, has_alarm: bool) -> bool {
        let threshold = if has_alarm {
            STOP_GROWTH_PERCENT
        } else {
            COMPACT_PERCENT
        };
        self.used >= self.percent(threshold)
    }

    /// Whether large resources may no longer grow.
    pub(crate) fn stops_growth(self) -> bool {
        self.needed >= self.percent(STOP_GROWTH_PERCENT)
    }

    /// The prefix of the resource of `key`, if it may no longer grow. A resource is large if it holds more than the room that
    /// is left, so no number of them can use that room up.
    pub(crate) fn stopped_resource<'k>(self, key: &'k [u8], reader: &Reader<'_>) -> Option<&'k [u8]> {
        if !self.stops_growth() || kubernetes::is_node_lease(key) {
            return None;
        }
        let prefix = kubernetes::prefix_of(key)?;
        let large = self.room().max(self.quota / TINY_DIVISOR);
        (reader.size(prefix).stored_bytes() >= large).then_some(prefix)
    }

    /// How many bytes an update may add to an object of such a resource. It shrinks with the room, so that updates can
    /// hardly use that up either.
    pub(crate) fn growth_bytes_max(self) -> u64 {
        let room_at_first = self.percent(COMPACT_PERCENT - STOP_GROWTH_PERCENT).max(1);
        DELETION_MARK_BYTES.max(SMALL_GROWTH_BYTES.saturating_mul(self.room()) / room_at_first)
    }

    /// How much the current objects can grow until they alone reach [`COMPACT_PERCENT`].
    fn room(self) -> u64 {
        self.percent(COMPACT_PERCENT).saturating_sub(self.needed)
    }

    /// Whether a write of this size fits. None is refused unless a compaction is due and has something to free, because
    /// nothing would make room for it.
    pub(crate) fn has_room_for(self, bytes: u64) -> bool {
        bytes <= SMALL_WRITE_BYTES
            || self.used < self.percent(COMPACT_PERCENT)
            || self.used < self.needed + self.quota / TINY_DIVISOR
            || self.used + bytes <= self.percent(SMALL_ONLY_PERCENT)
    }
}
