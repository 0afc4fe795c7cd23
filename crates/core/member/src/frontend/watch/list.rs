//! Lists a hub's watchers and their progress, for operators.

use bytes::Bytes;

use super::{Hub, WatcherState};
use crate::frontend::Token;

/// A watcher and its progress.
#[derive(Clone, Debug)]
pub struct WatcherInfo {
    /// The watch stream.
    pub stream: Token,
    /// The watched key, or the start of the watched range.
    pub key: Bytes,
    /// The end of the watched range, in the same form as in a watch request.
    pub range_end: Bytes,
    /// How many revisions the watcher lags behind, including those queued but not yet sent. A stalled stream delays all
    /// of its watchers.
    pub behind: i64,
    /// The number of events that are queued on the watcher's stream.
    pub queued_events: u64,
}

impl Hub {
    /// See [`crate::frontend::Frontend::watchers`].
    pub(in crate::frontend) fn list(
        &self,
        key: Option<&[u8]>,
        count_max: usize,
    ) -> (usize, Vec<WatcherInfo>) {
        let stalled = self.streams.values().filter(|stream| !stream.is_empty());
        let stalled = stalled
            .flat_map(|stream| stream.ids.values())
            .map(|id| &self.watchers[id]);
        let others = |is_synced: bool| {
            let matching = self
                .watchers
                .values()
                .filter(move |watcher| (watcher.state == WatcherState::Synced) == is_synced);
            matching.filter(|watcher| self.streams[&watcher.stream].is_empty())
        };
        let all = stalled.chain(others(false)).chain(others(true));
        let wanted = all.filter(|watcher| key.is_none_or(|key| watcher.span.contains(key)));
        let infos = wanted.take(count_max).map(|watcher| {
            let stream = &self.streams[&watcher.stream];
            let unread = (watcher.state != WatcherState::Synced).then_some(watcher.next);
            let next = unread.into_iter().chain(stream.oldest_revision()).min();
            let (key, range_end) = watcher.span.to_request();
            WatcherInfo {
                stream: watcher.stream,
                key,
                range_end,
                behind: next.map_or(0, |next| (self.revision + 1 - next).max(0)),
                queued_events: stream.queued_events,
            }
        });
        (self.watchers.len(), infos.collect())
    }
}
