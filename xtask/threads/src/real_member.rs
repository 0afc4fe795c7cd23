//! Concurrency tests that run a real member, to check the store views and flags that its threads share.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use api::etcdserverpb as pb;
use api::method::Method;
use bytes::Bytes;
use gocompat::log::{Log, LogLine};
use member::frontend::{Context, Frontend, Outcome, Output, Token};
use member::{
    Config, Fatal, FrontendParts, InitialMember, Job, Router, ToApply, ToBackend, ToFront, ToPeer, ToRaft,
    ToWal,
};
use prost::Message;
use types::{LogIndex, Term};

use crate::clock::Clock;
use crate::mailbox::FromMember;
use crate::surroundings::{Driver, in_parallel};

/// The revision after the two puts of [`views`].
const LAST_REVISION: i64 = 3;

/// Three front threads write, read and watch. No read may return an older revision than any thread has already seen.
pub fn views() {
    let (driver, fronts) = start(Config::default());
    let (fronts, seen, shared) = (Mutex::new(fronts), AtomicI64::new(0), driver.clone());
    in_parallel(3, move |_| {
        let parts = fronts.lock().unwrap().remove(0);
        let mut front = Front {
            number: parts.front,
            frontend: Frontend::new(parts.config, parts.shared, parts.views),
            driver: &shared,
        };
        if front.number == 0 {
            return front.watch(&seen);
        }
        // We use the range request and response types for the put as well. That works because in both methods the
        // request's first field is the key and the response's first field is the header.
        let request = pb::RangeRequest {
            key: "key".into(),
            ..Default::default()
        };
        for method in [Method::Range, Method::Put, Method::Range, Method::Range] {
            let before = seen.load(Ordering::SeqCst);
            let response = pb::RangeResponse::decode(front.call(method, &request)).unwrap();
            let revision = response.header.unwrap().revision;
            assert!(revision >= before, "a stale read");
            seen.fetch_max(revision, Ordering::SeqCst);
        }
    });
    driver.workers.close();
}

/// A follower applies a committed entry while it is still syncing that entry to its WAL. It must not commit the data
/// file until it has both applied and synced the entry.
pub fn durable_index() {
    let member = |name: &str| InitialMember {
        name: name.to_owned(),
        peer_urls: vec![format!("http://{name}:2380")],
    };
    let (driver, fronts) = start(Config {
        name: "a".to_owned(),
        initial_cluster: ["a", "b", "c"].map(member).into(),
        advertise_peer_urls: member("a").peer_urls,
        backend_batch_limit: 1,
        ..Config::default()
    });
    let (shared, (committed, wait)) = (fronts[0].shared.clone(), mpsc::channel());
    let cluster = shared.cluster_info();
    let leader = cluster
        .members
        .iter()
        .find(|member| member.id != shared.member_id);
    let mut append = raft::Message::new(
        raft::MessageKind::Append,
        shared.member_id,
        leader.unwrap().id,
        Term(2),
    );
    let request = pb::InternalRaftRequest {
        header: Some(Default::default()),
        put: Some(pb::PutRequest {
            key: "key".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    (append.index, append.log_term, append.commit) = (LogIndex(3), Term(1), LogIndex(4));
    append.entries.push(raft::Entry {
        index: LogIndex(4),
        term: Term(2),
        data: request.encode_to_vec().into(),
        ..Default::default()
    });
    driver
        .backend
        .install(Box::new(move |_, _| _ = committed.send(shared.durable())));
    driver.to_raft(ToRaft::Peer(Box::new(append)));
    driver.run_stages();
    assert_eq!(wait.recv(), Ok(LogIndex(4)));
    driver.workers.close();
}

/// The views of a member without keys.
pub fn empty_views() -> mvcc::ViewSource {
    let (driver, mut fronts) = start(Config::default());
    driver.workers.close();
    fronts.remove(0).views
}

/// Runs a new member on this thread until it is idle, and then starts its workers.
fn start(mut config: Config) -> (Arc<Driver>, Vec<FrontendParts>) {
    let (driver, disk, now) = (Driver::new(), disk::mem::MemDisk::new().shared(), Clock.now());
    (config.data_dir, config.fronts, config.segment_bytes) = ("/data".into(), driver.fronts.len(), 16 << 10);
    let mut member = member::open(&disk, &config, now, 1, 1, &*driver).unwrap();
    driver.shared.get_or_init(|| member.shared.clone());
    member.start(now, &*driver);
    driver.raft.install(Box::new(move |batch, driver| {
        member.raft.handle(batch, now, driver)
    }));
    driver.wal.install(Box::new(move |batch, driver| {
        member.wal.handle(batch, now, driver)
    }));
    driver.apply.install(Box::new(move |batch, driver| {
        member.apply.handle(batch, now, driver)
    }));
    driver.backend.install(Box::new(move |batch, driver| {
        member.backend.handle(batch, driver)
    }));
    while driver.run_wal() || driver.run_apply() || driver.run_backend() {}
    driver.start_workers();
    (driver, member.fronts)
}

/// A front thread with one client.
struct Front<'a> {
    number: usize,
    frontend: Frontend,
    driver: &'a Driver,
}

impl Front<'_> {
    fn call(&mut self, method: Method, request: &impl Message) -> Bytes {
        let request = request.encode_to_vec().into();
        match self
            .frontend
            .call(Token(1), method, request, Context::default(), Clock.now())
        {
            Outcome::Done(result) => result.unwrap(),
            Outcome::Pending => match self.wait() {
                Output::Reply { result, .. } => result.unwrap(),
                _ => panic!("the call has no reply"),
            },
        }
    }

    /// Creates a watcher, and checks that it receives every later revision exactly once and in order.
    fn watch(&mut self, seen: &AtomicI64) {
        let create = pb::WatchCreateRequest {
            key: "key".into(),
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        // Without this delay, almost all schedules would create the watcher before the first put is applied.
        for _ in 0..shuttle::rand::Rng::gen_range(&mut shuttle::rand::thread_rng(), 0..300) {
            seen.load(Ordering::SeqCst);
        }
        let (token, now) = (Token(1), Clock.now());
        self.frontend
            .stream_open(token, Method::Watch, Context::default(), now)
            .unwrap();
        self.frontend
            .stream_message(token, request.encode_to_vec().into(), now);
        // Like the server, wake the thread after a stream message, so that it takes the views that are already queued.
        self.driver.fronts[self.number].notify();
        let mut revision = 0;
        while revision < LAST_REVISION {
            self.wait();
            for frame in self.frontend.stream_poll(token, usize::MAX, now).frames {
                let response = pb::WatchResponse::decode(&frame.parts.concat()[..]).unwrap();
                if response.created {
                    revision = response.header.unwrap().revision;
                }
                for event in response.events {
                    revision += 1;
                    assert_eq!(event.kv.unwrap().mod_revision, revision);
                }
            }
            seen.fetch_max(revision, Ordering::SeqCst);
        }
    }

    /// Serves the frontend until it has an output for the client.
    fn wait(&mut self) -> Output {
        let now = Clock.now();
        loop {
            match self.frontend.poll() {
                Some(Output::Raft(requests)) => {
                    self.driver.to_raft(ToRaft::Requests(requests));
                    self.driver.run_stages();
                }
                Some(Output::Job(job)) => self.frontend.job_done(job.run(), now),
                Some(output) => return output,
                None if self.frontend.next_tick().is_some_and(|at| at <= now) => self.frontend.tick(now),
                None => self.receive(),
            }
        }
    }

    fn receive(&mut self) {
        let (mailbox, mut messages) = (&self.driver.fronts[self.number], Vec::new());
        shuttle::future::block_on(mailbox.notified());
        mailbox.take(&mut messages);
        for message in messages {
            match message {
                FromMember::Stage(ToFront::Published { view, events, .. }) => {
                    self.frontend.published(&view, events.as_ref(), Clock.now());
                }
                FromMember::Stage(ToFront::Events(events)) => {
                    events
                        .into_iter()
                        .for_each(|event| self.frontend.handle(event, Clock.now()));
                }
                _ => unreachable!("no scenario sends other messages"),
            }
        }
    }
}

impl Log for Driver {
    fn log(&self, _: LogLine) {}
}

impl Router for Driver {
    fn to_raft(&self, message: ToRaft) {
        self.raft.push(message, true);
    }
    fn to_wal(&self, message: ToWal) {
        self.wal.push(message, true);
    }
    fn to_apply(&self, message: ToApply) {
        self.apply.push(message, true);
    }
    fn to_backend(&self, message: ToBackend) {
        self.backend.push(message, true);
    }
    fn to_front(&self, front: usize, message: ToFront) {
        self.fronts[front].put_from_stage(message, self.shared.get().unwrap(), front);
    }
    fn to_peer(&self, _: ToPeer) {}
    fn job(&self, job: Job) {
        job.run(self);
    }
    fn fatal(&self, fatal: Fatal) {
        panic!("{fatal}");
    }
    fn stopped(&self) {}
}
