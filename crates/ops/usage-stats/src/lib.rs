//! Figures that only the server can count: space and traffic by prefix, traffic by client, slow requests, watchers, and
//! the authors of revisions.
//!
//! ```text
//! front threads ── Recorder ──┐  every second
//! stages ───────── Timeline ──┼───────────────▶ Usage ──▶ console, metrics
//! views of the store ─────────┘
//! ```
//!
//! Requests never wait for [`Usage`]: a front thread counts in its own [`Recorder`], and the stages report once per
//! batch. Every table and every name has a limit, and together they stay below 16 MiB. The crate reads no clock and
//! starts no thread: it has a [`Host`] for that. The figures never influence what a member does.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
mod counts;
mod message;
mod origins;
pub mod prefix;
mod recorder;
mod slow;
mod space;
mod stages;
#[cfg(test)]
mod tests;
mod timeline;
mod top;
mod watchers;
mod windows;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use api::clock::Instant;
use mutex::lock;
use types::Revision;

pub use client::{Client, Connection, Sender, name};
pub use counts::Counts;
pub use message::KeyRange;
pub use origins::Origin;
pub use recorder::{Batch, Call, Path, Recorder};
pub use slow::SlowRequest;
pub use space::{Census, Period, RankedKey, Space, Tally};
pub use stages::{Latency, Stage, Stages};
pub use timeline::Timeline;
pub use watchers::{WatcherGroup, Watchers};
pub use windows::{Traffic, Window};

/// The time between two calls of [`Usage::tick`] without a count of the store in progress.
const TICK: Duration = Duration::from_secs(1);
/// The pause between two steps of a count.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// Readers collect the batches of the front threads at most this often.
const COLLECT_PAUSE: Duration = Duration::from_millis(250);

/// The server around [`Usage`].
pub trait Host: Send + Sync {
    /// The member's clock.
    fn now(&self) -> Instant;
    /// Converts a past time to Unix milliseconds.
    fn unix_ms(&self, at: Instant) -> u64;
    /// The newest view of the store.
    fn view(&self) -> Arc<mvcc::View>;
    /// [`Recorder::take`] of each front thread.
    fn batches(&self) -> Vec<Batch>;
    /// The watchers of each front thread: those of `key`, or all.
    fn watchers(&self, key: Option<&[u8]>) -> Vec<Watchers>;
}

/// The figures of a member. The methods may wait for the front threads, so a front thread must only call
/// [`Usage::metrics`].
pub struct Usage {
    host: Box<dyn Host>,
    timeline: Arc<Timeline>,
    tables: Mutex<Tables>,
    space: Mutex<space::Counter>,
    metrics: Mutex<Arc<Metrics>>,
}

#[derive(Default)]
struct Tables {
    collected_at: Instant,
    windows: windows::Windows,
    slow: slow::SlowRequests,
    origins: origins::Origins,
    latency: [Latency; 2],
    slow_requests: u64,
}

/// The figures for the metrics page, as of the last tick.
#[derive(Default)]
pub struct Metrics {
    /// Writes and reads since the start.
    pub latency: [Latency; 2],
    /// Slow or large requests since the start.
    pub slow_requests: u64,
    /// The last complete count of the store.
    pub census: Option<Arc<Census>>,
    /// The traffic of the last minute, if [`Usage::tick`] was asked for it.
    pub traffic: Option<Traffic>,
}

/// The growth of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Growth {
    /// Up to two path segments.
    pub prefix: Vec<u8>,
    /// Includes old revisions.
    pub bytes: u64,
    /// The start of the period in Unix milliseconds: about an hour ago, or the start of the member.
    pub since: u64,
    /// The last writer.
    pub by: Option<Client>,
}

impl Usage {
    /// Begins to count.
    pub fn new(host: Box<dyn Host>, timeline: Arc<Timeline>) -> Usage {
        Usage {
            space: Mutex::new(space::Counter::new(host.view().revision, host.now())),
            host,
            timeline,
            tables: Mutex::default(),
            metrics: Mutex::default(),
        }
    }

    /// Does the background work, and returns the pause until the next call.
    pub fn tick(&self, with_traffic: bool) -> Duration {
        let space = lock(&self.space).step(&self.host.view(), self.host.now(), false);
        let tables = self.collected();
        let metrics = Arc::new(Metrics {
            latency: tables.latency,
            slow_requests: tables.slow_requests,
            census: space.census,
            traffic: with_traffic.then(|| tables.windows.traffic(Window::Minute, tables.collected_at)),
        });
        // The old figures are freed outside of the lock, which front threads take.
        let _old = std::mem::replace(&mut *lock(&self.metrics), metrics);
        if space.progress.is_some() {
            STEP_PAUSE
        } else {
            TICK
        }
    }

    /// The tables, with the recent work of the front threads and the stages.
    fn collected(&self) -> MutexGuard<'_, Tables> {
        let mut tables = lock(&self.tables);
        tables.origins.add_applied(&self.timeline.take_authors());
        let (before, now) = (tables.collected_at, self.host.now());
        if now < before + COLLECT_PAUSE {
            return tables;
        }
        tables.collected_at = now;
        let batches = self.host.batches();
        tables.windows.add(&batches, before);
        tables.origins.add_written(&batches);
        for batch in batches {
            stages::add_latencies(&mut tables.latency, &batch.latency);
            tables.slow_requests += batch.slow_requests;
            for (_, request) in batch.slow {
                tables.slow.add(request, self.host.unix_ms(now));
            }
        }
        tables
    }

    /// The figures for the metrics page. Never waits.
    pub fn metrics(&self) -> Arc<Metrics> {
        lock(&self.metrics).clone()
    }

    /// The requests of this member's clients.
    pub fn traffic(&self, window: Window) -> Traffic {
        let tables = self.collected();
        tables.windows.traffic(window, tables.collected_at)
    }

    /// The mean time per stage of writes and of reads.
    pub fn latency(&self, window: Window) -> [Stages; 2] {
        self.traffic(window).latency
    }

    /// Slow or large requests, newest first.
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        self.collected().slow.newest_first()
    }

    /// The watchers on this member: those of `key`, or all.
    pub fn watchers(&self, key: Option<&[u8]>) -> Watchers {
        Watchers::merge(self.host.watchers(key))
    }

    /// The time, author and cause of a revision, as far as this member remembers them.
    pub fn origin(&self, revision: Revision) -> Origin {
        self.collected().origins.get(revision, |at| self.host.unix_ms(at))
    }

    /// The space by prefix. Brings it up to date if the budget allows that; a long count continues in the background.
    pub fn space(&self) -> Space {
        lock(&self.space).step(&self.host.view(), self.host.now(), true)
    }

    /// Converts a time of a [`Census`] to Unix milliseconds.
    pub fn unix_ms(&self, at: Instant) -> u64 {
        self.host.unix_ms(at)
    }

    /// The prefix that grew most in the last hour.
    pub fn grew_most(&self) -> Option<Growth> {
        let census = self.space().census?;
        let prefixes = census.by_two_segments().into_iter();
        let (prefix, tally) = prefixes.max_by_key(|(_, tally)| tally.growth(Period::Hour))?;
        Some(Growth {
            prefix: prefix.to_vec(),
            bytes: u64::try_from(tally.growth(Period::Hour))
                .ok()
                .filter(|bytes| *bytes > 0)?,
            since: self.unix_ms(census.since(Period::Hour)),
            by: self.origin(tally.last_revision).by,
        })
    }
}
