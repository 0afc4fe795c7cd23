//! Gives the `usage-stats` crate access to the clock, the store and the front threads, and runs its background thread.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use api::clock::Instant;
use mutex::lock;
use usage_stats::{Batch, Usage, Watchers};

use crate::clock::{Clock, unix_ms};
use crate::driver::{FromMember, Mailbox};

/// How long to wait for the front threads.
const WAIT_MAX: Duration = Duration::from_millis(500);

struct Host {
    clock: Clock,
    views: mvcc::ViewSource,
    fronts: Vec<Arc<Mailbox>>,
    /// The channel on which front threads return their statistics. It is reused for every collection, so a batch that
    /// arrives too late is included in the next one.
    batches: (Sender<Batch>, Mutex<Receiver<Batch>>),
}

/// Starts the usage statistics thread, which ends when the returned value is dropped. If `with_traffic` is set, it
/// also computes the traffic per key prefix and per user for the metrics page.
pub fn start(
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
    let usage = Arc::new(Usage::new(Box::new(host)));
    let weak = Arc::downgrade(&usage);
    thread::Builder::new().name("usage".into()).spawn(move || {
        while let Some(pause) = weak.upgrade().map(|usage| usage.tick(with_traffic)) {
            thread::sleep(pause);
        }
    })?;
    Ok(usage)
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
