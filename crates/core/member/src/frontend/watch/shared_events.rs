//! Delivers revisions in which many watchers match many events, such as the deletion of a large prefix.
//!
//! Normally the hub lists every (watcher, event) pair of a revision. For these revisions, that list would be huge, and
//! mostly wasted on streams that are blocked. Instead we sort the events by key, and each watcher looks up the events
//! that match it.

use mvcc::{Event, EventKind, View};
use types::Revision;

use super::Hub;
use super::index::{Span, WatcherId};

/// The keys of the events of one kind, in ascending order, each with the position of its event.
struct SortedKeys<'a>(Vec<(&'a [u8], usize)>);

impl<'a> SortedKeys<'a> {
    fn new(events: &'a [Event], kind: EventKind) -> SortedKeys<'a> {
        let of_kind = events.iter().enumerate().filter(|(_, event)| event.kind == kind);
        let mut keys: Vec<_> = of_kind.map(|(at, event)| (event.key(), at)).collect();
        keys.sort_unstable();
        SortedKeys(keys)
    }

    fn within(&self, span: &Span) -> &[(&'a [u8], usize)] {
        let (Span::Key(start) | Span::Range(start, _)) = span;
        let rest = &self.0[self.0.partition_point(|(key, _)| *key < &start[..])..];
        &rest[..rest.partition_point(|(key, _)| span.contains(key))]
    }
}

impl Hub {
    /// Whether the list of (watcher, event) pairs has grown so long that [`Hub::queue_shared_events`] is cheaper.
    pub(super) fn are_too_many(&self, pairs: usize, events: &[Event]) -> bool {
        pairs > 2 * (self.watchers.len() + events.len())
    }

    /// Queues the events of one revision for these watchers. Returns the number of queued events, and the watchers that
    /// could not receive theirs.
    pub(super) fn queue_shared_events(
        &mut self,
        mut ids: Vec<WatcherId>,
        events: &[Event],
        view: &View,
        header: Revision,
    ) -> (usize, Vec<WatcherId>) {
        let kinds = [EventKind::Put, EventKind::Delete].map(|kind| (kind, SortedKeys::new(events, kind)));
        let mut queued = 0;
        ids.sort_unstable();
        ids.retain(|id| {
            let watcher = &self.watchers[id];
            let [puts, deletions] = kinds.each_ref().map(|(kind, keys)| match watcher.wants(*kind) {
                true => keys.within(&watcher.span),
                false => &[],
            });
            if puts.is_empty() && deletions.is_empty() {
                return false;
            }
            if self.streams[&watcher.stream].is_blocked(&self.backlogs) {
                return true;
            }
            let mut positions: Vec<usize> = puts.iter().chain(deletions).map(|(_, at)| *at).collect();
            positions.sort_unstable();
            queued += positions.len();
            !self.queue_events(*id, positions.iter().map(|at| &events[*at]), view, header)
        });
        (queued, ids)
    }
}
