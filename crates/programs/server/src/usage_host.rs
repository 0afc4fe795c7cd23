//! Gives the `usage-stats` crate access to the clock, the store and the front threads, and runs its background threads.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use api::clock::Instant;
use member::{RaftRequest, Router, ToRaft};
use mutex::lock;
use usage_stats::{Batch, Check, Timeline, Usage, Watchers};

use crate::clock::{Clock, unix_ms};
use crate::driver::{Driver, FromMember, Mailbox};

/// How long to wait for the front threads.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a check waits for the member to catch up.
const CHECK_MAX: Duration = Duration::from_millis(1900);
/// How often we look whether it has.
const LAG_POLL: Duration = Duration::from_millis(10);
/// The time between two checks in milliseconds, with Raft and on a journal, where a check only reads memory.
const RAFT_CHECK_MS: u64 = 1000;
const JOURNAL_CHECK_MS: u64 = 200;

struct Host {
    clock: Clock,
    views: mvcc::ViewSource,
    fronts: Vec<Arc<Mailbox>>,
    /// The channel on which front threads return their statistics. It is reused for every collection, so a batch that
    /// arrives too late is included in the next one.
    batches: (Sender<Batch>, Mutex<Receiver<Batch>>),
}

/// Starts the usage statistics threads, which end when the returned value is dropped. If `with_traffic` is set, they
/// also compute the traffic per key prefix and per user for the metrics page.
pub fn start(
    driver: &Arc<Driver>,
    timeline: Arc<Timeline>,
    clock: Clock,
    views: &mvcc::ViewSource,
    fronts: &[Arc<Mailbox>],
    with_traffic: bool,
) -> std::io::Result<Arc<Usage>> {
    let (sender, receiver) = channel();
    let host = Host {
        clock,
        views: views.clone(),
        fronts: fronts.to_vec(),
        batches: (sender, Mutex::new(receiver)),
    };
    let usage = Arc::new(Usage::new(Box::new(host), timeline));
    let weak = Arc::downgrade(&usage);
    thread::Builder::new().name("usage".into()).spawn(move || {
        while let Some(pause) = weak.upgrade().map(|usage| usage.tick(with_traffic)) {
            thread::sleep(pause);
        }
    })?;
    let mut ids = driver.shared().ids(fronts.len());
    let interval = match driver.shared().journal {
        Some(_) => JOURNAL_CHECK_MS,
        None => RAFT_CHECK_MS,
    };
    let (weak, driver, views) = (Arc::downgrade(&usage), Arc::downgrade(driver), views.clone());
    thread::Builder::new().name("lag-check".into()).spawn(move || {
        loop {
            thread::sleep(Duration::from_millis(interval - unix_ms() % interval));
            let Some((usage, driver)) = weak.upgrade().zip(driver.upgrade()) else {
                return;
            };
            if let Some(check) = check_lag(&driver, clock, &views, ids.next_id()) {
                usage.checked(check);
            }
        }
    })?;
    Ok(usage)
}

/// Waits, as a linearizable read would, until the member has everything that was acknowledged before a recent time.
///
/// A journal's last round serves as the read index, so the database sees no extra request. Raft's request bypasses the
/// front threads, so that it never holds up a client's read, and isn't logged if it is lost.
fn check_lag(driver: &Driver, clock: Clock, views: &mvcc::ViewSource, id: u64) -> Option<Check> {
    let shared = driver.shared();
    let timeline = driver
        .timeline()
        .filter(|_| shared.is_ready() && !shared.raft_status.is_stopped())?;
    let is_alone = shared.journal.is_none() && shared.raft_status.read_index().is_some();
    let (now_ms, now) = (unix_ms(), clock.now());
    let (start, known) = match &shared.journal {
        Some(journal) => journal
            .last_round()
            .map(|(sent_at, index)| (sent_at, Some(index)))?,
        None => (now, is_alone.then(|| shared.applied())),
    };
    if known.is_none() {
        timeline.expect_read(id);
        driver.to_raft(ToRaft::Requests(vec![RaftRequest::ReadIndex { id }]));
        driver.run_stages();
    }
    while clock.now() < start + CHECK_MAX {
        if known
            .or_else(|| timeline.read_index())
            .is_some_and(|index| index <= shared.applied())
        {
            return Some(Check {
                revision: views.load().revision,
                start_ms: now_ms.saturating_sub(now.saturating_since(start).as_millis() as u64),
                end_ms: unix_ms(),
                is_alone,
            });
        }
        thread::sleep(LAG_POLL);
    }
    None
}

impl Host {
    fn ask<T>(&self, question: impl Fn() -> FromMember, answers: &Receiver<T>) -> Vec<T> {
        let mut all: Vec<T> = answers.try_iter().collect();
        self.fronts.iter().for_each(|front| front.put(question()));
        let end = self.clock.now() + WAIT_MAX;
        let next = |_| answers.recv_timeout(end.saturating_since(self.clock.now())).ok();
        all.extend(self.fronts.iter().map_while(next));
        all
    }
}

impl usage_stats::Host for Host {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn unix_ms(&self, at: Instant) -> u64 {
        unix_ms().saturating_sub(self.clock.now().saturating_since(at).as_millis() as u64)
    }

    fn view(&self) -> Arc<mvcc::View> {
        self.views.load()
    }

    fn batches(&self) -> Vec<Batch> {
        let (sender, receiver) = &self.batches;
        self.ask(|| FromMember::TakeUsage(sender.clone()), &lock(receiver))
    }

    fn watchers(&self, key: Option<&[u8]>) -> Vec<Watchers> {
        let (sender, receiver) = channel();
        self.ask(
            || FromMember::ListWatchers(key.map(Box::from), sender.clone()),
            &receiver,
        )
    }
}
