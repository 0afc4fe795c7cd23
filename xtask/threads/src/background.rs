//! Scenarios for the console, `/doctor` and the usage figures.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use api::clock::Instant;
use api::method::Method;
use bytes::Bytes;
use member::MemberInfo;
use shuttle::future::block_on;
use shuttle::sync::Barrier;
use usage_stats::{Batch, Recorder, Timeline, Usage, Watchers, Window};

use crate::cache::Cache;
use crate::peers::Peers;
use crate::pool::LazyPool;
use crate::single_run::SingleRun;
use crate::source::{Member, PeerState};
use crate::surroundings::in_parallel;

/// Three front threads race to be the first to use one of the console pool's single-threaded queues (a lane), and all
/// must get the same worker thread. If a worker outlives the pool, the test reports a deadlock.
pub fn console_pool() {
    let pool = LazyPool::default();
    let threads = in_parallel(3, move |_| {
        let (done, wait) = mpsc::channel();
        let job = move || done.send(thread::current().id()).unwrap();
        pool.get("console", 1).unwrap().run(Box::new(job));
        wait.recv().unwrap()
    });
    assert_eq!(threads, [threads[0]; 3]);
}

pub fn console_cache() {
    let cache = Cache::default();
    in_parallel(4, move |number| {
        let user = ["root", "guest"][usize::from(number % 2)];
        let caller = state_machine::Caller {
            user: user.into(),
            revision: 1,
        };
        let response = cache.get(&caller, &"space", || user.into());
        assert_eq!(serde_json::to_value(response).unwrap(), user);
    });
}

/// A peer that responds only when two requests are in flight. It returns the request's sequence number.
struct SlowPeer(Barrier, AtomicU64);

impl Member for SlowPeer {
    fn ask_peer(&self, _: &MemberInfo, _: &str) -> Result<Bytes, PeerState> {
        self.0.wait();
        Ok(self.1.fetch_add(1, SeqCst).to_string().into())
    }
}

/// Four consoles ask for two different reports. Each report must be fetched once, and the two fetches must overlap.
pub fn console_reports() {
    let (peers, member) = (Peers::default(), SlowPeer(Barrier::new(2), AtomicU64::new(0)));
    let values: Vec<u64> = in_parallel(4, move |number| {
        peers.ask(&member, ["status", "traffic"][usize::from(number % 2)])[0]
            .value
            .unwrap()
    });
    assert!(values == [0, 1, 0, 1] || values == [1, 0, 1, 0]);
}

pub fn doctor() {
    let (checks, results) = (SingleRun::default(), tokio::sync::watch::Sender::new(()));
    let is_running = Arc::new(AtomicBool::new(false));
    in_parallel(3, move |_| {
        let (mut result, is_running) = (results.subscribe(), is_running.clone());
        checks.start("doctor", &results, move || {
            assert!(!is_running.swap(true, SeqCst));
            is_running.store(false, SeqCst);
        });
        block_on(result.changed()).unwrap();
    });
}

/// A fake server with one front thread. Its clock advances by a second each time it is read, so the usage statistics
/// always look stale and every reader fetches a new batch from the front thread.
struct Host {
    seconds: AtomicU64,
    views: mvcc::ViewSource,
    front: mpsc::Sender<mpsc::Sender<Batch>>,
}

impl usage_stats::Host for Host {
    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_secs(self.seconds.fetch_add(1, SeqCst)))
    }
    fn unix_ms(&self, _: Instant) -> u64 {
        0
    }
    fn view(&self) -> Arc<mvcc::View> {
        self.views.load()
    }
    fn batches(&self) -> Vec<Batch> {
        let (reply, batch) = mpsc::channel();
        self.front.send(reply).unwrap();
        vec![batch.recv().unwrap()]
    }
    fn watchers(&self, _: Option<&[u8]>) -> Vec<Watchers> {
        Vec::new()
    }
}

/// Checks the usage statistics for a deadlock. Readers hold the lock on the usage tables while they wait for the front
/// thread. Before the front thread answers them, it counts a write and reads the metrics, so neither may need that
/// lock.
pub fn usage() {
    const COLLECTIONS: u64 = 4;
    let ((front, questions), timeline) = (mpsc::channel(), Arc::<Timeline>::default());
    let host = Host {
        seconds: AtomicU64::new(0),
        views: crate::real_member::empty_views(),
        front,
    };
    let usage = Arc::new(Usage::new(Box::new(host)));
    let (of_front, of_readers) = (usage.clone(), usage.clone());
    thread::spawn(move || {
        let mut recorder = Recorder::new(timeline, 1, Duration::from_secs(1));
        let call = usage_stats::Call {
            method: Method::Put,
            request: &[],
            result: Ok(&[]),
            bytes_out: 0,
            start: Instant::default(),
            end: Instant::default(),
            path: usage_stats::Path::Applied,
        };
        for reply in questions.iter().take(COLLECTIONS as usize) {
            recorder.call(&usage_stats::Connection::new(None, "", "").sender(b""), &call);
            of_front.metrics();
            reply.send(recorder.take()).unwrap();
        }
    });
    in_parallel(3, move |number| match number {
        0 => _ = of_readers.tick(true),
        _ => _ = (of_readers.space(), of_readers.slow_requests()),
    });
    assert_eq!(usage.traffic(Window::Minute).total.writes, COLLECTIONS);
}
