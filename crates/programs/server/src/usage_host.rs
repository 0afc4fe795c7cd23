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
/// How early in a second the member must have caught up, for it to count as up to date in that second.
const LAG_MAX_MS: u64 = 250;
/// How often we look whether it has.
const LAG_POLL: Duration = Duration::from_millis(10);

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
    let (weak, driver, views) = (Arc::downgrade(&usage), Arc::downgrade(driver), views.clone());
    thread::Builder::new().name("lag-check".into()).spawn(move || {
        loop {
            thread::sleep(Duration::from_millis(1000 - unix_ms() % 1000));
            let Some((usage, driver)) = weak.upgrade().zip(driver.upgrade()) else {
                return;
            };
            if let Some(check) = check_lag(&driver, &views, ids.next_id()) {
                usage.checked(check);
            }
        }
    })?;
    Ok(usage)
}

/// Finds out, as a linearizable read would, whether the member has everything that was acknowledged before this second.
/// The request bypasses the front threads, so that it never holds up a client's read, and isn't logged if it is lost.
fn check_lag(driver: &Driver, views: &mvcc::ViewSource, id: u64) -> Option<Check> {
    let (shared, second) = (driver.shared(), unix_ms() / 1000);
    let timeline = driver
        .timeline()
        .filter(|_| shared.is_ready() && !shared.raft_status.is_stopped())?;
    let is_alone = shared.raft_status.read_index().is_some();
    let mut is_current = is_alone;
    if !is_alone {
        timeline.expect_read(id);
        driver.to_raft(ToRaft::Requests(vec![RaftRequest::ReadIndex { id }]));
        driver.run_stages();
    }
    while !is_current {
        thread::sleep(LAG_POLL);
        is_current = timeline
            .read_index()
            .is_some_and(|index| index <= shared.applied());
        if unix_ms().abs_diff(second * 1000) > LAG_MAX_MS {
            return None;
        }
    }
    Some(Check {
        second,
        revision: views.load().revision,
        is_alone,
    })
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
