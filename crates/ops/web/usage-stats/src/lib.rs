//! Usage statistics for the console and the metrics: space and traffic by key prefix, traffic by client, slow requests,
//! and watchers.
//!
//! ```text
//! front threads ── Recorder ──┐  every second
//! stages ───────── Timeline ──┼───────────────▶ Usage ──▶ console, metrics
//! views of the store ─────────┘
//! ```
//!
//! Collecting statistics must not slow down requests, so requests never wait for [`Usage`]. Each front thread (a thread
//! that serves clients) counts into its own [`Recorder`], and the write pipeline's stages report to the [`Timeline`]
//! once per batch. Every table and name has a size limit, and together they stay below 16 MiB. The statistics never
//! influence what a member does.
//!
//! The crate reads no clock and starts no thread, and relies on a [`Host`] for both.
//!
//! `recorder` counts requests, using `message`, `client` and `prefix` to classify them. `timeline` and `stages` break
//! down their latency. `windows` and `slow` hold the collected results. `space` scans the store in the
//! background, and `watchers` lists watchers on demand.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
mod counts;
mod message;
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
pub use recorder::{Batch, Call, Path, Recorder};
pub use slow::SlowRequest;
pub use space::{Census, Period, RankedKey, Space, Tally};
pub use stages::{Latency, Stage, Stages};
pub use timeline::Timeline;
pub use watchers::{WatcherGroup, Watchers};
pub use windows::{Traffic, Window};

/// The interval between calls to [`Usage::tick`] while no scan of the store is in progress.
const TICK: Duration = Duration::from_secs(1);
/// The pause between two steps of a scan.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// The minimum interval between collections from the front threads, however often the statistics are queried.
const COLLECT_PAUSE: Duration = Duration::from_millis(250);

/// What [`Usage`] needs from the server.
pub trait Host: Send + Sync {
    /// The member's clock.
    fn now(&self) -> Instant;
    /// Converts a past time to Unix milliseconds.
    fn unix_ms(&self, at: Instant) -> u64;
    /// The newest view of the store.
    fn view(&self) -> Arc<mvcc::View>;
    /// Calls [`Recorder::take`] on each front thread.
    fn batches(&self) -> Vec<Batch>;
    /// Lists each front thread's watchers, limited to those that watch `key` if it is given.
    fn watchers(&self, key: Option<&[u8]>) -> Vec<Watchers>;
}

/// A member's usage statistics. Most methods may wait for the front threads, which are the threads that serve clients.
/// To avoid a deadlock, those threads must not call any method except [`Usage::metrics`].
pub struct Usage {
    host: Box<dyn Host>,
    tables: Mutex<Tables>,
    space: Mutex<space::Counter>,
    metrics: Mutex<Arc<Metrics>>,
}

#[derive(Default)]
struct Tables {
    collected_at: Instant,
    windows: windows::Windows,
    slow: slow::SlowRequests,
    latency: [Latency; 2],
    slow_requests: u64,
}

/// The figures for the metrics page, as of the last tick.
#[derive(Default)]
pub struct Metrics {
    /// The latency of writes and of reads, in that order, since the member started.
    pub latency: [Latency; 2],
    /// Slow or large requests since the start.
    pub slow_requests: u64,
    /// The result of the last complete scan of the store.
    pub census: Option<Arc<Census>>,
    /// The traffic of the last minute. `None` unless [`Usage::tick`] was called with `with_traffic` set.
    pub traffic: Option<Traffic>,
}

/// The growth of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The prefix, which has up to two path segments.
    pub prefix: Vec<u8>,
    /// The growth in bytes, including old revisions.
    pub bytes: u64,
    /// When the period began, in Unix milliseconds. That is about an hour ago, or when the member started if that is
    /// later.
    pub since: u64,
    /// The revision of the last write.
    pub last_revision: Revision,
}

impl Usage {
    /// Starts collecting statistics.
    pub fn new(host: Box<dyn Host>) -> Usage {
        Usage {
            space: Mutex::new(space::Counter::new(host.view().revision, host.now())),
            host,
            tables: Mutex::default(),
            metrics: Mutex::default(),
        }
    }

    /// Does the background work, and returns how long to wait before the next call.
    pub fn tick(&self, with_traffic: bool) -> Duration {
        let space = lock(&self.space).step(&self.host.view(), self.host.now(), false);
        let tables = self.collected();
        let metrics = Arc::new(Metrics {
            latency: tables.latency,
            slow_requests: tables.slow_requests,
            census: space.census,
            traffic: with_traffic.then(|| tables.windows.traffic(Window::Minute, tables.collected_at)),
        });
        // Keep the old metrics in `_old`, so that they are freed after the lock is released. Threads that serve clients
        // take this lock too, and shouldn't have to wait for that.
        let _old = std::mem::replace(&mut *lock(&self.metrics), metrics);
        if space.progress.is_some() {
            STEP_PAUSE
        } else {
            TICK
        }
    }

    /// Locks the tables, after merging in the latest reports from the front threads.
    fn collected(&self) -> MutexGuard<'_, Tables> {
        let mut tables = lock(&self.tables);
        let before = tables.collected_at;
        let now = self.host.now();
        if now < before + COLLECT_PAUSE {
            return tables;
        }
        tables.collected_at = now;
        let batches = self.host.batches();
        tables.windows.add(&batches, before);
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

    /// Statistics on the requests that this member's clients sent during `window`.
    pub fn traffic(&self, window: Window) -> Traffic {
        let tables = self.collected();
        tables.windows.traffic(window, tables.collected_at)
    }

    /// The totals of [`Window::Seconds`] as rates per second. This is cheaper than [`Usage::traffic`], and may be a
    /// second older.
    pub fn rates(&self) -> Counts<f64> {
        let tables = lock(&self.tables);
        tables.windows.rates(tables.collected_at)
    }

    /// The mean time that requests spent in each stage. The first element is for writes, and the second for reads.
    pub fn latency(&self, window: Window) -> [Stages; 2] {
        self.traffic(window).latency
    }

    /// Slow or large requests, newest first.
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        self.collected().slow.newest_first()
    }

    /// Lists this member's watchers, limited to those that watch `key` if it is given.
    pub fn watchers(&self, key: Option<&[u8]>) -> Watchers {
        Watchers::merge(self.host.watchers(key))
    }

    /// Returns the space used by each prefix, refreshing it first if the CPU budget allows. A long scan continues in
    /// the background.
    pub fn space(&self) -> Space {
        lock(&self.space).step(&self.host.view(), self.host.now(), true)
    }

    /// Converts an `Instant`, such as those in a [`Census`], to Unix milliseconds.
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
            last_revision: tally.last_revision,
        })
    }
}
