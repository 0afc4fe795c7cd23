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
/// From this share on, the resource's objects may no longer grow much either.
const FREEZE_FROM: f64 = 0.88;

/// Decides which resource, if any, may get no new objects.
#[derive(Debug, Default)]
pub struct Reserve {
    watched: Option<Watched>,
    is_refusing: bool,
}

/// The resource that holds most of the data.
#[derive(Debug)]
struct Watched {
    prefix: Vec<u8>,
    /// The fewest bytes that we have seen in it, and in all other keys.
    least: [u64; 2],
}

/// The decision of a [`Reserve`].
#[derive(Clone, Copy, Debug)]
pub struct Refusal<'a> {
    /// The resource that gets no new objects.
    pub prefix: &'a [u8],
    /// Whether updates that make its objects much larger are refused too.
    pub is_frozen: bool,
}

impl Reserve {
    /// Looks at the store, and decides what to refuse. `needed_bytes` is what the data file would use after a compaction
    /// of all history.
    pub fn check(&mut self, reader: &Reader<'_>, needed_bytes: u64, quota_bytes: u64) -> Option<Refusal<'_>> {
        let share = |bytes: u64| bytes as f64 / quota_bytes as f64;
        let largest = (share(needed_bytes) >= WATCH_FROM)
            .then(|| largest_resource(reader))
            .flatten();
        if self.watched.as_ref().map(|watched| &watched.prefix) != largest.as_ref().map(|(prefix, _)| prefix)
        {
            *self = Reserve::default();
        }
        let (prefix, size) = largest?;
        let now = [size.stored_bytes(), (reader.size(b"") - size).stored_bytes()];
        let Watched { prefix, least } = self.watched.get_or_insert(Watched { prefix, least: now });
        *least = [0, 1].map(|at| least[at].min(now[at]));
        let [own, others] = [0, 1].map(|at| now[at] - least[at]);
        let headroom = (ANY_GROWTH_FROM - share(needed_bytes)) / (ANY_GROWTH_FROM - REFUSE_FROM);
        // A large resource isn't to blame if it's mainly something else that grows.
        let is_growing = own > others && share(own) >= GROWTH_MIN * headroom;
        self.is_refusing |= is_growing && share(needed_bytes) >= REFUSE_FROM;
        let is_frozen = share(needed_bytes) >= FREEZE_FROM;
        self.is_refusing.then_some(Refusal { prefix, is_frozen })
    }
}

/// The resource with more than half of the data, unless it is the Leases, on which every node and controller depends.
fn largest_resource(reader: &Reader<'_>) -> Option<(Vec<u8>, mvcc::Size)> {
    let mut prefix = reader.middle_key().filter(|_| kubernetes::uses(reader))?;
    // Kubernetes limits the names of groups and resources, and so do we, because errors quote them.
    prefix.truncate(400);
    let resource = kubernetes::resource(&prefix).filter(|range| &prefix[range.clone()] != b"leases/")?;
    prefix.truncate(resource.end);
    let size = reader.size(&prefix);
    (2 * size.stored_bytes() > reader.size(b"").stored_bytes()).then_some((prefix, size))
}
