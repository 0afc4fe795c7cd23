//! Keeps the end of the quota from a Kubernetes resource that would otherwise fill the store.

use mvcc::Reader;

use crate::kubernetes;

/// From this share of the quota on, we watch the largest resource. Below it, all objects are accepted again.
const WATCH_FROM: f64 = 0.80;
/// From this share on, we refuse. That leaves room for history, and stays below the 90% at which a NOSPACE alarm is cleared.
const REFUSE_FROM: f64 = 0.85;
/// At [`REFUSE_FROM`], a resource counts as growing if it has gained this share of the quota. The requirement falls to
/// nothing at [`ANY_GROWTH_FROM`], because each restart makes us forget the growth so far.
const GROWTH_MIN: f64 = 0.01;
const ANY_GROWTH_FROM: f64 = 0.90;

/// Decides which resource, if any, may get no new objects.
#[derive(Debug, Default)]
pub struct Reserve {
    /// The resource that holds most of the data, and the smallest size at which we have seen it.
    watched: Option<(Vec<u8>, mvcc::Size)>,
    is_refusing: bool,
}

impl Reserve {
    /// Looks at the store, and returns the prefix of the resource to refuse. `needed_bytes` is what the data file would
    /// use after a compaction of all history.
    pub fn check(&mut self, reader: &Reader<'_>, needed_bytes: u64, quota_bytes: u64) -> Option<&[u8]> {
        let share = |bytes: u64| bytes as f64 / quota_bytes as f64;
        let largest = (share(needed_bytes) >= WATCH_FROM)
            .then(|| largest_resource(reader))
            .flatten();
        let Some((prefix, size)) = largest else {
            *self = Reserve::default();
            return None;
        };
        if self
            .watched
            .as_ref()
            .is_none_or(|(watched, _)| *watched != prefix)
        {
            *self = Reserve::default();
        }
        let (prefix, least) = self.watched.get_or_insert((prefix, size));
        (least.keys, least.bytes) = (least.keys.min(size.keys), least.bytes.min(size.bytes));
        let headroom = (ANY_GROWTH_FROM - share(needed_bytes)) / (ANY_GROWTH_FROM - REFUSE_FROM);
        let is_growing =
            size.keys > least.keys && share((size - *least).stored_bytes()) >= GROWTH_MIN * headroom;
        self.is_refusing |= is_growing && share(needed_bytes) >= REFUSE_FROM;
        self.is_refusing.then_some(prefix)
    }
}

/// The resource with more than half of the data, unless it is the Leases, on which every node and controller depends.
fn largest_resource(reader: &Reader<'_>) -> Option<(Vec<u8>, mvcc::Size)> {
    reader.info(kubernetes::COMPACTION_KEY, reader.revision())?;
    let mut prefix = reader.middle_key()?;
    // Kubernetes limits the names of groups and resources, and so do we, because errors quote them.
    prefix.truncate(400);
    let resource = kubernetes::resource(&prefix).filter(|range| &prefix[range.clone()] != b"leases/")?;
    prefix.truncate(resource.end);
    let size = reader.size(&prefix);
    (2 * size.stored_bytes() > reader.size(b"").stored_bytes()).then_some((prefix, size))
}
