//! Builds the list of watchers only when someone asks for it, so that sending events involves no bookkeeping.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use member::frontend::{Frontend, Token};
use serde::{Deserialize, Serialize};

use crate::client::{Client, Sender};
use crate::message::KeyRange;

/// The maximum number of watchers that one front thread lists. The thread serves no client requests while it builds the
/// list, and the limit keeps that delay to a few milliseconds.
const VISITED_MAX: usize = 10_000;
/// The maximum number of groups in one list.
const GROUPS_MAX: usize = 200;
/// The maximum number of groups in the lists of all front threads together.
const GATHERED_MAX: usize = 1024;

/// Watchers, grouped by client and range.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Watchers {
    /// The groups, with those that are furthest behind first. Among groups that are equally far behind, the one with
    /// the most watchers comes first.
    pub groups: Vec<WatcherGroup>,
    /// The total number of watchers on the member, including those that are not listed in `groups`.
    pub total: u64,
}

/// The watchers of one client on one range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WatcherGroup {
    /// The client.
    pub client: Client,
    /// The watched keys.
    pub range: KeyRange,
    /// The number of watchers.
    pub count: u64,
    /// How many revisions the slowest watcher is behind.
    pub behind: i64,
    /// The length of the longest event queue among the watchers' streams.
    pub waiting: u64,
}

impl WatcherGroup {
    fn add(&mut self, count: u64, behind: i64, waiting: u64) {
        self.count += count;
        self.behind = self.behind.max(behind);
        self.waiting = self.waiting.max(waiting);
    }
}

impl Watchers {
    /// Lists a front thread's watchers, limited to those that watch `key` if it is given. `sender` looks up a stream's
    /// client.
    pub fn of(
        frontend: &Frontend,
        key: Option<&[u8]>,
        sender: impl Fn(Token) -> Option<Rc<Sender>>,
    ) -> Watchers {
        let mut groups = BTreeMap::new();
        let (total, watchers) = frontend.watchers(key, VISITED_MAX);
        for watcher in watchers {
            let Some(sender) = sender(watcher.stream) else {
                continue;
            };
            let id = (
                KeyRange::new(&watcher.key, &watcher.range_end),
                sender.client.clone(),
            );
            if groups.len() * frontend.shared().fronts < GATHERED_MAX || groups.contains_key(&id) {
                let group = groups
                    .entry(id)
                    .or_insert_with_key(|(range, client)| WatcherGroup {
                        client: Client::clone(client),
                        range: range.clone(),
                        count: 0,
                        behind: 0,
                        waiting: 0,
                    });
                group.add(1, watcher.behind, watcher.queued_events);
            }
        }
        Watchers {
            groups: groups.into_values().collect(),
            total: total as u64,
        }
    }

    pub(crate) fn merge(fronts: Vec<Watchers>) -> Watchers {
        let total = fronts.iter().map(|front| front.total).sum();
        let mut groups: Vec<_> = fronts.into_iter().flat_map(|front| front.groups).collect();
        groups.sort_by(|a, b| (&a.range, &a.client).cmp(&(&b.range, &b.client)));
        groups.dedup_by(|next, kept| {
            let is_same = (&next.range, &next.client) == (&kept.range, &kept.client);
            if is_same {
                kept.add(next.count, next.behind, next.waiting);
            }
            is_same
        });
        groups.sort_by_key(|group| Reverse((group.behind, group.count)));
        groups.truncate(GROUPS_MAX);
        Watchers { groups, total }
    }
}
