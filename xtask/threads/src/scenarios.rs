//! The scenarios. Each runs a few threads on one shared structure.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::thread;
use std::time::Duration;

use bbolt::{Batch, Db, Shrink, Wait};
use member::{IdOrigin, IdSource, RequestIds, ToFront, ToRaft};
use mvcc::{Rev, RevKey};
use raft::{Message, MessageKind};
use shuttle::future::block_on;
use types::{MemberId, Revision, Term};

use crate::mailbox::{FromMember, Mailbox};
use crate::peer_queue_budget::PeerQueueBudget;
use crate::pool::Pool;
use crate::recent::RecentWriter;
use crate::send_queue::{PipelineQueue, Pushed, StreamQueue, Taken};
use crate::stage::Stage;
use crate::surroundings::{Driver, in_parallel};
use crate::tokens::Tokens;
use crate::worker_parker::WorkerParker;
use crate::{background, connections, real_member, timer};

/// Each scenario, as (property checked, number of schedules, function).
pub const ALL: &[(&str, usize, fn())] = &[
    ("a stage handles each message once and in order", 10_000, stage),
    ("parked workers wake up for each message", 10_000, workers),
    ("a blocked stage delays no other stage", 50_000, hand_over),
    ("reads and watchers miss no write", 10_000, real_member::views),
    (
        "the data file follows the WAL of a follower",
        1000,
        real_member::durable_index,
    ),
    (
        "a new stream continues the messages of the old one",
        10_000,
        stream_queue,
    ),
    (
        "a pipeline sends each accepted message and ends",
        10_000,
        pipeline_queue,
    ),
    (
        "the budget of peer messages holds and is freed",
        1000,
        peer_budget,
    ),
    ("a revoked token stays invalid", 1000, tokens),
    ("a pool runs jobs at the same time", 10_000, pool),
    ("a front thread wakes up for each message", 10_000, mailbox),
    ("the timer wakes up for each alarm", 10_000, alarms),
    ("request IDs are unique and name their thread", 1000, request_ids),
    (
        "readers keep their pages during commits and defragmentation",
        1000,
        pins,
    ),
    (
        "a member replaces its remote in the table of peers",
        10_000,
        connections::peer_table,
    ),
    (
        "a late remote does not stop its member",
        1000,
        connections::peer_tasks,
    ),
    (
        "a connection wakes up for each ready call",
        10_000,
        connections::ready_calls,
    ),
    (
        "reads for a follower leave no WAL file open",
        1000,
        crate::catch_up::positions,
    ),
    (
        "connections share the look-up of a name",
        1000,
        connections::host_names,
    ),
    (
        "the limits of connections hold and are freed",
        1000,
        connections::descriptors,
    ),
    (
        "a lane of the console starts once and ends",
        1000,
        background::console_pool,
    ),
    (
        "the cache of the console keeps users apart",
        1000,
        background::console_cache,
    ),
    (
        "consoles share the reports of peers",
        1000,
        background::console_reports,
    ),
    ("each request for /doctor gets a result", 1000, background::doctor),
    ("usage figures count each request once", 1000, background::usage),
    (
        "readers find the recent revisions of their view",
        1000,
        recent_revisions,
    ),
];

fn forward<M>(handled: &mut mpsc::Sender<M>, batch: &mut Vec<M>) {
    batch.drain(..).for_each(|message| handled.send(message).unwrap());
}

fn stage() {
    let (stage, (sender, handled)) = (Stage::empty(), mpsc::channel());
    stage.install(sender);
    in_parallel(3, move |number| {
        stage.push((number, 'a'), false);
        stage.push((number, 'b'), true);
        stage.run_ready(forward);
    });
    let mut handled: Vec<_> = handled.try_iter().collect();
    handled.sort_by_key(|(number, _)| *number);
    assert_eq!(
        handled,
        [0, 1, 2].map(|number| [(number, 'a'), (number, 'b')]).concat()
    );
}

/// Two client threads send messages to a stage while two workers run it and park when idle, as in the server's driver.
/// A lost wake-up shows up as a deadlock.
fn workers() {
    let shared = Arc::new((Stage::<(), mpsc::Sender<()>>::empty(), WorkerParker::default()));
    shared.0.install(());
    for shared in [shared.clone(), shared.clone()] {
        thread::spawn(move || {
            let (stage, parker) = &*shared;
            while stage.run_ready(|(), batch| batch.iter().for_each(|done| done.send(()).unwrap()))
                || parker.park_unless(|| stage.is_runnable())
            {}
        });
    }
    let of_clients = shared.clone();
    in_parallel(2, move |_| {
        let ((stage, parker), (done, wait)) = (&*of_clients, mpsc::channel());
        for _ in 0..2 {
            stage.push(done.clone(), true);
            if stage.is_runnable() {
                parker.wake_one();
            }
            wait.recv().unwrap();
        }
    });
    shared.1.close();
}

/// The first job blocks until the second job has run, so the test deadlocks unless both pool threads wake up.
fn pool() {
    let pool = Pool::start("pool", 2).unwrap();
    let ((to_first, from_second), (done, wait)) = (mpsc::channel(), mpsc::channel());
    pool.run(Box::new(move || done.send(from_second.recv()).unwrap()));
    pool.run(Box::new(move || to_first.send(()).unwrap()));
    assert_eq!(wait.recv(), Ok(Ok(())));
    let (done, wait) = mpsc::channel();
    pool.run(Box::new(move || done.send(()).unwrap()));
    pool.close();
    wait.recv().expect("a closed pool finishes its queue");
}

fn mailbox() {
    let mailbox = Mailbox::default();
    in_parallel(4, move |number| {
        if number > 0 {
            return mailbox.put(FromMember::Stage(ToFront::Events(Vec::new())));
        }
        let mut missing = 3usize;
        while missing > 0 {
            block_on(mailbox.notified());
            let mut messages = Vec::new();
            mailbox.take(&mut messages);
            missing -= messages.len();
        }
    });
}

/// Checks that one blocked stage doesn't hold up the others. After two client requests, the raft stage hands work to
/// the other three stages. Each of them blocks, as if on a frozen disk, until all three are running, so the test
/// deadlocks unless they run in parallel.
fn hand_over() {
    let (driver, (done, wait)) = (Driver::new(), mpsc::channel());
    let (all_run, mut requests) = (Arc::new(shuttle::sync::Barrier::new(3)), 0);
    let has_work = Arc::new(AtomicBool::new(false));
    let is_passed_on = has_work.clone();
    driver.raft.install(Box::new(move |batch, driver| {
        requests += batch.len();
        if requests == 2 && !is_passed_on.swap(true, Ordering::SeqCst) {
            driver.wal.make_ready();
            driver.apply.make_ready();
            driver.backend.make_ready();
        }
    }));
    let mut done = Some(done);
    let mut wal = move || {
        if let Some(done) = done.take_if(|_| has_work.load(Ordering::SeqCst)) {
            all_run.wait();
            done.send(()).unwrap();
        }
    };
    let (mut apply, mut backend) = (wal.clone(), wal.clone());
    driver.wal.install(Box::new(move |_, _| wal()));
    driver.apply.install(Box::new(move |_, _| apply()));
    driver.backend.install(Box::new(move |_, _| backend()));
    driver.start_workers();
    let shared = driver.clone();
    in_parallel(2, move |number| {
        // Start with some other work, so that workers are already awake when the requests arrive.
        match number {
            0 => shared.wal.make_ready(),
            _ => shared.backend.make_ready(),
        }
        shared.run_stages();
        shared.raft.push(ToRaft::Tick, true);
        shared.run_stages();
    });
    (0..3).for_each(|_| wait.recv().unwrap());
    driver.workers.close();
}

fn alarms() {
    let driver = Driver::new();
    driver.start_workers();
    timer::start(driver.clone()).unwrap();
    let shared = driver.clone();
    in_parallel(2, move |number| {
        let (ran, wait) = mpsc::channel();
        match number {
            0 => shared.wal.install(Box::new(move |_, _| _ = ran.send(()))),
            _ => shared.apply.install(Box::new(move |_, _| _ = ran.send(()))),
        }
        let alarm = [&shared.wal_wake, &shared.apply_wake][usize::from(number)];
        for _ in 0..2 {
            shared.wake_timer_before(alarm.set(Some(shared.options.clock.now())));
            wait.recv().unwrap();
        }
    });
    driver.closed.store(true, Ordering::SeqCst);
    driver.workers.close();
    driver.timer.get().unwrap().unpark();
}

/// Builds a raft message. The tests use `term` as an ID to tell messages apart.
fn message(term: u64) -> Box<Message> {
    Box::new(Message::new(
        MessageKind::Propose,
        MemberId(1),
        MemberId(2),
        Term(term),
    ))
}

/// A peer's message stream is replaced by a new stream while messages are being queued for it.
fn stream_queue() {
    let queue = Arc::new(StreamQueue::new(3));
    let (sent, wait) = mpsc::channel();
    let stream = |id| {
        let (queue, sent) = (queue.clone(), sent.clone());
        queue.attach(id);
        shuttle::future::spawn(std::future::poll_fn(move |context| {
            loop {
                match queue.poll_take(id, 0, context) {
                    Taken::Messages(taken) => sent.send((id, taken[0].term)).unwrap(),
                    Taken::Empty => return Poll::Pending,
                    Taken::Replaced => return Poll::Ready(queue.detach(id)),
                }
            }
        }))
    };
    let (old, shared) = (stream(1), queue.clone());
    thread::spawn(move || (1..=3).for_each(|term| _ = shared.push(message(term))));
    let new = stream(2);
    assert!(!block_on(old).unwrap());
    let mut taken = [(); 3].map(|()| wait.recv().unwrap());
    taken.sort_by_key(|(id, _)| *id);
    assert_eq!(taken.map(|(_, term)| term.0), [1, 2, 3]);
    queue.close();
    block_on(new).unwrap();
}

/// Three connections empty the queue while one thread fills it and another one closes it.
fn pipeline_queue() {
    let queue = PipelineQueue::new(2);
    let terms: Vec<Vec<u64>> = in_parallel(5, move |number| match number {
        0 => (1..=3)
            .filter(|&term| matches!(queue.push(message(term)), Pushed::Queued))
            .collect(),
        1 => {
            queue.close();
            Vec::new()
        }
        _ => std::iter::from_fn(|| Some(block_on(queue.next())?.term.0)).collect(),
    });
    let mut sent = terms[1..].concat();
    sent.sort_unstable();
    assert_eq!(sent, terms[0]);
}

/// Three threads race to reserve memory for a large message. The budget only fits one such message, so two reservations
/// must never overlap.
fn peer_budget() {
    let mut large = message(1);
    large.context = vec![0; 100 << 20].into();
    let shared = Arc::new((PeerQueueBudget::default(), AtomicBool::new(false), large));
    let of_peers = shared.clone();
    in_parallel(3, move |_| {
        let (budget, is_queued, large) = &*of_peers;
        if budget.try_reserve(large) {
            assert!(!is_queued.swap(true, Ordering::SeqCst));
            is_queued.store(false, Ordering::SeqCst);
            budget.release(&[ToRaft::Peer(large.clone())]);
        }
    });
    assert!(shared.0.try_reserve(&shared.2));
}

/// Using a token extends its lifetime, but a use that races with a revocation must not revive the token.
fn tokens() {
    let (tokens, now) = (Tokens::new(Duration::from_secs(1)), crate::clock::Clock.now());
    let is_revoked = AtomicBool::new(false);
    for user in ["revoked", "other"] {
        tokens.grant(user.into(), user.into(), now);
    }
    in_parallel(3, move |number| {
        if number == 0 {
            tokens.revoke(Some(&"revoked".into()));
            is_revoked.store(true, Ordering::SeqCst);
        }
        let was_revoked = is_revoked.load(Ordering::SeqCst);
        assert!(tokens.use_token("revoked", now).is_none() || !was_revoked);
        assert_eq!(tokens.use_token("other", now), Some("other".into()));
    });
}

fn request_ids() {
    let source = Arc::new(IdSource::new(MemberId(1), 1, None, 1));
    let ids = in_parallel(2, move |number| {
        let id = RequestIds::new(source.clone(), number.into()).next_id();
        assert_eq!(source.origin(id), Some(IdOrigin::Thread(number.into())));
        id
    });
    assert_ne!(ids[0], ids[1]);
}

/// Readers search the in-memory blocks of recent revisions without a lock, while the writer appends revisions, adds
/// blocks and drops old blocks.
fn recent_revisions() {
    /// Use 1 MiB records, so that the writer needs a new block after every two.
    static RECORD: [u8; 1 << 20] = [0; 1 << 20];
    let mut writer = RecentWriter::new(Revision::ZERO);
    for newest in (1..=6).map(Revision) {
        let key = RevKey {
            rev: Rev::new(newest, 0),
            tombstone: false,
        };
        writer.push(key, RECORD[..].into());
        let committed = (newest - 2).max(Revision::ZERO);
        writer.trim(committed, 0);
        let reader = writer.reader().clone();
        thread::spawn(move || {
            let needed = (committed + 1).through(newest);
            assert!(needed.clone().all(|main| reader.get(Rev::new(main, 0)).is_some()));
            let found = reader
                .iter_from(Rev::new(committed + 1, 0))
                .map(|recent| recent.key.rev.main);
            assert!(found.take_while(|main| *main <= newest).eq(needed));
        });
    }
}

/// Checks that pages aren't reused while a reader still needs them. Each commit sets all keys to one value, so if a
/// page were reused too early, the reader would see mixed values or an invalid page.
fn pins() {
    const KEYS: u8 = 6;
    const COMMITS: u8 = 4;
    let write = |db: &Db, version: u8| {
        let mut batch = Batch::new();
        batch.create_bucket(b"b");
        for key in 0..KEYS {
            batch.put(b"b", vec![key].into(), vec![version; 1500].into());
        }
        db.commit(&batch).unwrap();
    };
    let read = |db: &Db| {
        let snapshot = db.snapshot();
        let versions: Vec<u8> = (0..KEYS)
            .map(|key| snapshot.get(b"b", &[key], Wait::Block).unwrap().unwrap()[0])
            .collect();
        assert_eq!(versions, [versions[0]; KEYS as usize]);
        versions[0]
    };
    let options = bbolt::Options {
        growth_bytes: 4096,
        ..bbolt::Options::default()
    };
    let db = Db::open(&disk::mem::MemDisk::new().shared(), "/db".as_ref(), options).unwrap();
    write(&db, 0);
    let shared = db.clone();
    in_parallel(4, move |number| match number {
        0 => (1..=COMMITS).for_each(|version| write(&shared, version)),
        1 => {
            let mut shrink = Shrink::new(&shared);
            while !shrink.is_done() {
                shrink.step(4).unwrap();
            }
        }
        _ => assert!([read(&shared), read(&shared)].is_sorted()),
    });
    assert_eq!(read(&db), COMMITS);
    assert!(db.check().is_empty());
}
