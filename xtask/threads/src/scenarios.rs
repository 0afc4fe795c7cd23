//! The scenarios. Each runs a few threads on one shared structure.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;

use bbolt::{Batch, Db, Shrink, Wait};

use crate::ids::{IdOrigin, IdSource, RequestIds};
use crate::mailbox::{FromMember, Mailbox};
use crate::pool::Pool;
use crate::stage::Stage;
use crate::surroundings::Driver;
use crate::timer;
use crate::worker_parker::WorkerParker;

/// The rule of each scenario, and its number of schedules.
pub const ALL: &[(&str, usize, fn())] = &[
    ("a stage handles each message once and in order", 10_000, stage),
    ("parked workers wake up for each message", 10_000, workers),
    ("a pool runs jobs at the same time", 10_000, pool),
    ("a front thread wakes up for each message", 10_000, mailbox),
    ("the timer wakes up for each alarm", 10_000, alarms),
    ("request IDs are unique and name their thread", 1000, request_ids),
    (
        "readers keep their pages during commits and defragmentation",
        1000,
        pins,
    ),
];

/// Runs `work` on several threads with the number of the thread, and returns the results.
fn in_parallel<T: Send + 'static>(threads: u8, work: impl Fn(u8) -> T + Send + Sync + 'static) -> Vec<T> {
    let work = Arc::new(work);
    let spawn = |number| {
        let work = work.clone();
        thread::spawn(move || work(number))
    };
    let handles: Vec<_> = (0..threads).map(spawn).collect();
    handles.into_iter().map(|handle| handle.join().unwrap()).collect()
}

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

/// Two workers and two clients use a stage and the parker as the driver does.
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

/// The first job waits for the second, so both threads must wake up.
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
            return mailbox.put(FromMember::Stage(number));
        }
        let mut missing = 3usize;
        while missing > 0 {
            shuttle::future::block_on(mailbox.notified());
            let mut messages = Vec::new();
            mailbox.take(&mut messages);
            missing -= messages.len();
        }
    });
}

fn alarms() {
    let driver = Arc::new(Driver::new());
    timer::start(driver.clone()).unwrap();
    let shared = driver.clone();
    in_parallel(2, move |number| {
        let (stage, alarm) = [
            (&shared.wal, &shared.wal_wake),
            (&shared.apply, &shared.apply_wake),
        ][usize::from(number)];
        let (ran, wait) = mpsc::channel();
        stage.install(ran);
        for _ in 0..2 {
            shared.wake_timer_before(alarm.set(Some(shared.options.clock.now())));
            wait.recv().unwrap();
        }
    });
    driver.closed.store(true, Ordering::SeqCst);
    driver.timer.get().unwrap().unpark();
}

fn request_ids() {
    let source = Arc::new(IdSource::new(1, 1, None, 1));
    let ids = in_parallel(2, move |number| {
        let id = RequestIds::new(source.clone(), number.into()).next_id();
        assert_eq!(source.origin(id), Some(IdOrigin::Thread(number.into())));
        id
    });
    assert_ne!(ids[0], ids[1]);
}

/// Each commit gives all keys the same value. A page that is reused too early shows another one, or is invalid.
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
