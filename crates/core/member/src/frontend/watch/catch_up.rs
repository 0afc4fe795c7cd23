//! Reads past events from the store for watchers that are behind.
//!
//! Scanning the history separately for each watcher would be too slow when thousands reconnect at once, so all of them
//! share the same scans. A *sweep* runs from the oldest revision that any watcher needs up to the present, and then
//! starts over for watchers that have arrived in the meantime. It proceeds in short *steps*, so that the front thread
//! can serve other requests in between. A step that needs the disk runs as a job on a pool thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use failpoint::failpoint;
use mvcc::{Event, History, HistoryLimits, View, Wait};
use types::Revision;

use super::index::{Span, WatcherId};
use super::{Hub, WatchHead, WatcherState};
use crate::frontend::Token;

/// The bytes and rows that one scan may read on a front thread. The limits are low because other requests have to wait
/// while the scan runs.
const SCAN_LIMITS: HistoryLimits = HistoryLimits {
    bytes_max: 256 * 1024,
    rows_max: 2_000,
};

/// The bytes and rows that one scan may read when it runs as a job on a pool thread.
const JOB_LIMITS: HistoryLimits = HistoryLimits {
    bytes_max: 1024 * 1024,
    rows_max: 10_000,
};

/// The target number of matches (pairs of an event and a watcher) per step. With many watchers behind, the target is
/// [`WATCHER_MATCHES`] per watcher instead.
const STEP_MATCHES: usize = 1_000;
/// The target number of matches per watcher. Every step visits all watchers that are behind, so it has to deliver
/// enough events to justify that cost.
const WATCHER_MATCHES: usize = 4;
/// A hard limit on the matches (pairs of an event and a watcher) in one catch-up step. The step stops early after this
/// many, or after four times its target number of matches if that is more. We need the limit because we can only
/// estimate how many revisions to scan to reach the target, and a scan that runs in a job ignores the target.
const STEP_MATCHES_MAX: usize = 100_000;

/// The most streams that one step resumes after they have waited for room on their connection.
const STEP_STREAMS_MAX: usize = 16;

/// A job normally reads only the events for its watchers' keys. With more watchers than this, it reads the events of
/// all keys instead.
const JOB_SPANS_MAX: usize = 64;

/// The progress of the sweep, which is the pass over the history that all lagging watchers share.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// A logical clock that ticks when a scan starts or a watcher falls behind. A scan only serves the watchers that
    /// were already behind when it started.
    clock: u64,
    /// The revision at which the sweep continues.
    cursor: Revision,
    /// The revision at which the current sweep through the history ends. If watchers are waiting for older events by
    /// then, a new sweep starts.
    sweep_end: Revision,
    /// If a job is running, the `clock` value at which its scan started.
    job: Option<u64>,
    /// `None` if no watcher was behind after the last step.
    last_step: Option<LastStep>,
}

/// Statistics of the previous step, which are used to size the next one.
#[derive(Clone, Copy, Debug)]
struct LastStep {
    /// The number of revisions scanned.
    revisions: usize,
    /// The number of (event, watcher) matches found.
    matches: usize,
    /// The hub's revision when the step ran.
    hub_revision: Revision,
}

impl CatchUp {
    pub(super) fn arrival(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }
}

/// The result of one step.
pub(in crate::frontend) enum Step {
    /// There is nothing to do now.
    Idle,
    /// Call again soon.
    More,
    /// The scan needs pages from the disk.
    Job(HistoryJob),
    /// These streams need a damaged page, and have to end, so that their clients resume on another member.
    Damaged(Vec<Token>),
    /// The store cannot be read.
    Failed(mvcc::Error),
}

/// A scan for a pool thread.
pub(in crate::frontend) struct HistoryJob {
    view: Arc<View>,
    from: Revision,
    to: Revision,
    began: u64,
    /// The keys to look for; `None` means all keys.
    spans: Option<Vec<Span>>,
    /// Whether previous values are needed.
    prev_kv: bool,
}

/// What a [`HistoryJob`] has read.
pub(in crate::frontend) struct Scanned {
    history: History,
    /// The positions of the events whose previous value is on a damaged page.
    damaged: Vec<usize>,
}

impl HistoryJob {
    /// Reads the job's events from the store, blocking on the disk if necessary.
    pub(in crate::frontend) fn run(&self) -> Result<Scanned, mvcc::Error> {
        let view = &self.view;
        let spans = &self.spans;
        let contains = |spans: &Vec<Span>, key: &[u8]| spans.iter().any(|span| span.contains(key));
        let mut wanted = |key: &[u8]| spans.as_ref().is_none_or(|spans| contains(spans, key));
        let history = view.history(self.from, self.to, JOB_LIMITS, &mut wanted, Wait::Block)?;
        // Load the previous values while we are on a pool thread. Each event caches its previous value, so the front
        // thread won't need the disk to send it.
        let mut damaged = Vec::new();
        let events = history.events.iter().enumerate();
        for (at, event) in events.filter(|(_, event)| self.prev_kv && !event.is_create()) {
            match event.encoded_with_previous(|| view.previous(event, Wait::Block)) {
                Ok(_) => {}
                Err(error) if error.is_damaged_page() => damaged.push(at),
                Err(error) => return Err(error),
            }
        }
        Ok(Scanned { history, damaged })
    }
}

impl Span {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Span::Key(only) => only[..] == *key,
            Span::Range(start, end) => start[..] <= *key && end.as_ref().is_none_or(|end| *key < end[..]),
        }
    }
}

impl Hub {
    /// Whether `catch_up` has something to do.
    pub(in crate::frontend) fn is_behind(&self) -> bool {
        self.catch_up.job.is_none() && (!self.waiting.is_empty() || self.backlogs.has_next())
    }

    /// Does one bounded step of the work of bringing lagging watchers up to date. `view` is the newest view of the
    /// store.
    pub(in crate::frontend) fn catch_up(&mut self, view: &Arc<View>) -> Step {
        if self.catch_up.job.is_some() {
            return Step::Idle;
        }
        for _ in 0..STEP_STREAMS_MAX {
            let Some(token) = self.backlogs.take_next() else {
                break;
            };
            if let Some(stream) = self.streams.get_mut(&token) {
                stream.share.resume();
            }
            self.unpark_all(token);
        }
        self.cancel_compacted(view);
        let Some(from) = self.next_scan() else {
            self.catch_up.last_step = None;
            return Step::Idle;
        };
        if from > self.revision {
            self.catch_up.last_step = None;
            self.advance(from, from);
            return Step::More;
        }
        failpoint!("beforeSyncWatchers");
        let began = self.catch_up.arrival();
        let to = self.revision.min(from + self.step_revisions() as i64 - 1);
        let behind = &self.behind;
        let mut wanted = |key: &[u8]| {
            let mut any = false;
            behind.for_each(key, |_| any = true);
            any
        };
        match view.history(from, to, SCAN_LIMITS, &mut wanted, Wait::Refuse) {
            Ok(history) => self.deliver(view, from, began, &history),
            Err(mvcc::Error::WouldBlock) => self.start_job(view, from, began),
            Err(error) => self.scan_failed(from, error),
        }
    }

    /// Damage only concerns the watchers at the start of the scan, since later ones may be past the bad page.
    fn scan_failed(&self, from: Revision, error: mvcc::Error) -> Step {
        let first = self.waiting.range((from, 0)..(from + 1, 0));
        match error.is_damaged_page() {
            true => Step::Damaged(first.map(|(_, id)| self.watchers[id].stream).collect()),
            false => Step::Failed(error),
        }
    }

    /// How many revisions the next step scans, so that it delays other requests only briefly.
    fn step_revisions(&self) -> usize {
        let wanted_matches = STEP_MATCHES.max(WATCHER_MATCHES * self.waiting.len());
        let Some(last) = self.catch_up.last_step else {
            return wanted_matches / self.waiting.len().max(1);
        };
        let fitting = (last.revisions * wanted_matches / last.matches.max(1)).min(2 * last.revisions);
        fitting.max(self.revisions_min())
    }

    /// The minimum number of revisions that a step scans, which is twice the number published since the last step.
    /// Watchers would never catch up if steps didn't outpace the writes.
    fn revisions_min(&self) -> usize {
        let published = self
            .catch_up
            .last_step
            .map_or(0, |last| self.revision - last.hub_revision);
        (2 * published as usize).max(1)
    }

    /// Delivers the result of a scan that ran on a pool thread.
    pub(in crate::frontend) fn history_done(
        &mut self,
        job: &HistoryJob,
        result: Result<Scanned, mvcc::Error>,
    ) -> Step {
        self.catch_up.job = None;
        let Scanned { history, damaged } = match result {
            Ok(scanned) => scanned,
            Err(error) => return self.scan_failed(job.from, error),
        };
        // A damaged value only concerns the watchers that need it.
        let mut streams = BTreeSet::new();
        for event in damaged.into_iter().map(|at| &history.events[at]) {
            self.behind.for_each(event.key(), |id| {
                let behind = &self.watchers[&id];
                if behind.prev_kv && behind.wants(event.kind) && behind.next <= event.rev.main {
                    streams.insert(behind.stream);
                }
            });
        }
        match streams.is_empty() {
            true => self.deliver(&job.view, job.from, job.began, &history),
            false => Step::Damaged(streams.into_iter().collect()),
        }
    }

    /// Cancels the watchers whose next revision has been compacted, even if they have already received events (etcd
    /// issue 17529). The compaction revision itself can still be watched.
    fn cancel_compacted(&mut self, view: &View) {
        while let Some((next, id)) = self.waiting.first().copied() {
            if next >= view.compact_revision {
                return;
            }
            let watcher = &self.watchers[&id];
            let token = watcher.stream;
            let watch_id = watcher.watch_id;
            self.forget(id);
            if let Some(stream) = self.streams.get_mut(&token) {
                stream.ids.remove(&watch_id);
            }
            // As in etcd, this response has revision 0 and no reason. Clients look at the compact revision
            // (v3rpc/watch.go, sendLoop).
            let head = WatchHead {
                canceled: true,
                compact_revision: view.compact_revision,
                ..WatchHead::new(Revision::ZERO, watch_id)
            };
            self.send(token, head);
        }
    }

    /// Returns the revision at which the next scan starts. This is the oldest revision that a watcher needs at or after
    /// the cursor. When the sweep starts over, it is the oldest revision that any watcher needs.
    fn next_scan(&mut self) -> Option<Revision> {
        let oldest = self.waiting.first()?.0;
        let CatchUp {
            cursor, sweep_end, ..
        } = self.catch_up;
        let ahead = self.waiting.range((cursor, 0)..).next();
        match ahead {
            Some((next, _)) if cursor > Revision::ZERO && (cursor <= sweep_end || oldest >= cursor) => {
                Some(*next)
            }
            _ => {
                self.catch_up.sweep_end = self.revision;
                Some(oldest)
            }
        }
    }

    fn start_job(&mut self, view: &Arc<View>, from: Revision, began: u64) -> Step {
        let mut spans = Vec::new();
        let mut prev_kv = false;
        for (_, id) in self.waiting.range((from, 0)..) {
            let watcher = &self.watchers[id];
            prev_kv |= watcher.prev_kv;
            if spans.len() <= JOB_SPANS_MAX {
                spans.push(watcher.span.clone());
            }
        }
        self.catch_up.job = Some(began);
        Step::Job(HistoryJob {
            view: Arc::clone(view),
            from,
            to: self.revision,
            began,
            spans: (spans.len() <= JOB_SPANS_MAX).then_some(spans),
            prev_kv,
        })
    }

    /// Passes the result of a scan on to the watchers that it serves, and advances them.
    fn deliver(&mut self, view: &Arc<View>, from: Revision, began: u64, history: &History) -> Step {
        let mut stuck = false;
        let mut matches = 0;
        let mut next = history.next;
        let matches_max = STEP_MATCHES_MAX.max(4 * WATCHER_MATCHES * self.waiting.len());
        let revisions_min = self.revisions_min() as i64;
        for events in history.events.chunk_by(|a, b| a.rev.main == b.rev.main) {
            let revision = events[0].rev.main;
            if matches > matches_max && revision - from >= revisions_min {
                next = revision;
                break;
            }
            let (found, left) = self.deliver_revision(view, from, began, events);
            matches += found;
            for id in left {
                self.fall_behind(id, revision);
                // A watcher misses events either because its stream is full, which parks it, or because a page isn't in
                // memory, which leaves it `Behind`. Either way, this scan continues without the watcher.
                stuck |= self.watchers[&id].state == WatcherState::Behind;
            }
        }
        self.advance_scanned(from, next, began);
        self.catch_up.cursor = next;
        if next > self.revision {
            self.catch_up.cursor = Revision::ZERO;
        }
        self.catch_up.last_step = (!self.waiting.is_empty()).then_some(LastStep {
            revisions: (next - from) as usize,
            matches,
            hub_revision: self.revision,
        });
        match (stuck, self.waiting.first()) {
            // A watcher needs a previous value from a page that is not in memory, so scan again in a job that may wait
            // for the disk.
            (true, Some((next, _))) => {
                let from = *next;
                let began = self.catch_up.arrival();
                self.start_job(view, from, began)
            }
            (_, Some(_)) => Step::More,
            (_, None) => Step::Idle,
        }
    }

    /// Queues the events of one revision for the watchers that a scan serves. Returns the number of matches, and the
    /// watchers that could not receive their events.
    fn deliver_revision(
        &mut self,
        view: &View,
        from: Revision,
        began: u64,
        events: &[Event],
    ) -> (usize, Vec<WatcherId>) {
        let revision = events[0].rev.main;
        let header = self.revision;
        let mut found: Vec<(WatcherId, usize)> = Vec::new();
        for (at, event) in events.iter().enumerate() {
            let watchers = &self.watchers;
            self.behind.for_each(event.key(), |id| {
                let w = &watchers[&id];
                if w.behind_since < began && (from..=revision).contains(&w.next) {
                    found.push((id, at));
                }
            });
            if self.are_too_many(found.len(), events) {
                let served = self.served(from, revision + 1, began).map(|(_, id)| id).collect();
                let (queued, left) = self.queue_shared_events(served, events, view, header);
                return (found.len() + queued, left);
            }
        }
        found.sort_unstable();
        let mut left = Vec::new();
        for group in found.chunk_by(|a, b| a.0 == b.0) {
            let id = group[0].0;
            let picked = group.iter().map(|(_, at)| &events[*at]);
            if !self.queue_events(id, picked, view, header) {
                left.push(id);
            }
        }
        (found.len(), left)
    }

    /// The watchers that a scan of the revisions `from..end` serves, each with its next revision.
    fn served(
        &self,
        from: Revision,
        end: Revision,
        began: u64,
    ) -> impl Iterator<Item = (Revision, WatcherId)> {
        let waiting = self.waiting.range((from, 0)..(end, 0)).copied();
        waiting.filter(move |(_, id)| self.watchers[id].behind_since < began)
    }

    /// Advances the watchers served by this scan, which have now received everything before `next`.
    fn advance_scanned(&mut self, from: Revision, next: Revision, began: u64) {
        let served: Vec<(Revision, WatcherId)> = self.served(from, next, began).collect();
        for (old, id) in served {
            self.waiting.remove(&(old, id));
            self.watcher_mut(id).next = next;
            self.waiting.insert((next, id));
        }
        self.advance(next, next);
    }

    /// If `last` is beyond the hub's revision, marks the watchers waiting at `first` or later as synced, because they
    /// only need future events.
    fn advance(&mut self, first: Revision, last: Revision) {
        if last <= self.revision {
            return;
        }
        let arrived: Vec<WatcherId> = self.waiting.range((first, 0)..).map(|(_, id)| *id).collect();
        for id in arrived {
            self.remove_from_index(id);
            self.add_synced(id);
        }
    }
}
