//! Tests [`Usage`] with a real store, one recorder and a manually advanced clock.

use std::collections::BTreeMap;

use api::etcdserverpb as pb;
use api::method::Method;
use member::AppliedBatch;
use mvcc::{CompactionNext, Store, StoreOptions, ViewSource};
use prost::Message;
use types::{LeaseId, LogIndex, Revision};

use super::*;

struct TestHost {
    now: Mutex<Instant>,
    views: ViewSource,
    recorder: Mutex<Recorder>,
}

impl Host for Arc<TestHost> {
    fn now(&self) -> Instant {
        *lock(&self.now)
    }

    fn unix_ms(&self, at: Instant) -> u64 {
        at.since_start().as_millis() as u64
    }

    fn view(&self) -> Arc<mvcc::View> {
        self.views.load()
    }

    fn batches(&self) -> Vec<Batch> {
        vec![lock(&self.recorder).take()]
    }

    fn watchers(&self, _key: Option<&[u8]>) -> Vec<Watchers> {
        Vec::new()
    }
}

struct Rig {
    store: Store,
    host: Arc<TestHost>,
    usage: Usage,
    timeline: Arc<Timeline>,
}

impl Rig {
    fn new() -> Rig {
        let disk = disk::mem::MemDisk::new().shared();
        let db = bbolt::Db::open(&disk, "/db".as_ref(), bbolt::Options::default()).unwrap();
        let (store, views) = Store::open(db, StoreOptions::default()).unwrap();
        let timeline = Arc::<Timeline>::default();
        let host = Arc::new(TestHost {
            now: Mutex::default(),
            views,
            recorder: Recorder::new(timeline.clone(), 1, Duration::from_millis(100)).into(),
        });
        let usage = Usage::new(Box::new(host.clone()));
        Rig {
            store,
            host,
            usage,
            timeline,
        }
    }

    fn wait(&self, seconds: u64) {
        let later = self.host.now() + Duration::from_secs(seconds);
        *lock(&self.host.now) = later;
        while self.usage.tick(true) != TICK {}
    }

    fn census(&mut self, after_seconds: u64) -> Arc<Census> {
        self.store.publish();
        self.wait(after_seconds);
        self.usage.space().census.unwrap()
    }

    /// Puts the keys in one transaction.
    fn fill(&mut self, keys: impl IntoIterator<Item = String>, bytes: usize) {
        let mut txn = self.store.begin();
        for key in keys {
            txn.put(key.as_bytes(), &vec![0; bytes], LeaseId::NONE);
        }
        txn.end();
        self.store.publish();
    }

    fn commit(&mut self) {
        if let Some(job) = self.store.take_commit(true) {
            self.store.committed(job.run()).unwrap();
        }
    }

    fn call(&self, from: &Connection, method: Method, request: &[u8], response: &[u8], took_ms: u64) {
        let call = Call {
            method,
            request,
            result: Ok(response),
            bytes_out: response.len(),
            start: at(0),
            end: at(took_ms),
            path: Path::Applied,
        };
        lock(&self.host.recorder).call(&from.sender(b"alice"), &call);
    }

    fn applied(&self, revision: i64, now: Instant) {
        let (index, revision) = (LogIndex(revision as u64), Revision(revision));
        self.timeline.applied(&AppliedBatch { index, revision }, now);
    }
}

fn at(ms: u64) -> Instant {
    Instant::from_start(Duration::from_millis(ms))
}

fn connection(agent: &str) -> Connection {
    Connection::new(Some([10, 0, 0, 1].into()), agent, "")
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: "SECRET".into(),
        ..Default::default()
    }
}

/// The response to a put, or to a transaction without operations.
fn response(revision: i64) -> Vec<u8> {
    let header = Some(pb::ResponseHeader {
        revision,
        ..Default::default()
    });
    pb::PutResponse {
        header,
        prev_kv: None,
    }
    .encode_to_vec()
}

#[test]
fn hostile_clients_cannot_exceed_the_memory_budget_or_hide_a_busy_client() {
    let long_key = |n: i64| format!("/{n:0126}/{}", "k".repeat(1000));
    let mut rig = Rig::new();
    rig.fill((0..6000).map(long_key), 1);
    rig.fill((0..200).map(long_key), 1);
    let (busy, mut revision) = (connection("busy"), 0);
    let memory = allocation_counter::measure(|| {
        // Choose the pauses between rounds so that every interval of every time window gets two rounds.
        for seconds in [8640, 360, 6, 1].into_iter().flat_map(|seconds| [seconds; 10]) {
            for n in 0..4200 {
                revision += 2;
                let name = format!("{revision:<200}");
                rig.applied(revision, rig.host.now());
                if n % 2 == 0 {
                    rig.call(
                        &busy,
                        Method::Put,
                        &put("/busy/key").encode_to_vec(),
                        &response(revision),
                        1,
                    );
                    continue;
                }
                let call = Call {
                    method: Method::DeleteRange,
                    request: &put(&long_key(revision)).encode_to_vec(),
                    result: Ok(&[response(revision), vec![0x10, 1]].concat()),
                    bytes_out: 0,
                    start: at(0),
                    end: at(1000),
                    path: Path::Applied,
                };
                lock(&rig.host.recorder).call(&connection(&name).sender(name.as_bytes()), &call);
            }
            rig.wait(seconds);
        }
    });
    // Stay under 12 MiB, which leaves the rest of the 16 MiB for allocator overhead and the console's response cache.
    assert!((4 << 20..12 << 20).contains(&memory.bytes_max), "{memory:?}");
    let traffic = rig.usage.traffic(Window::Day);
    let (client, prefix, counts) = traffic.pairs.iter().max_by_key(|pair| pair.2.writes).unwrap();
    assert_eq!((&client.agent[..], &prefix[..]), ("busy", &b"/busy/"[..]));
    assert_eq!(2 * counts.writes, traffic.total.writes);
    assert_eq!(rig.census(0).total().keys, 6000);
}

#[test]
fn requests_to_known_prefixes_do_not_allocate() {
    let (rig, client) = (Rig::new(), connection(""));
    let calls: Vec<_> = (0..1000)
        .map(|n| (put(&format!("/app/{}/{n}", n % 3)).encode_to_vec(), response(n)))
        .collect();
    let send =
        |(request, response): &(Vec<u8>, Vec<u8>)| rig.call(&client, Method::Put, request, response, 1);
    calls[..3].iter().for_each(send);
    assert_eq!(
        allocation_counter::measure(|| calls[3..].iter().for_each(send)).count_total,
        0
    );
}

#[test]
fn each_window_has_the_exact_rate_and_forgets_old_requests() {
    let (rig, client) = (Rig::new(), connection(""));
    for _ in 0..99 {
        (0..500).for_each(|_| rig.call(&client, Method::Put, &put("/a/b").encode_to_vec(), &[], 1));
        rig.wait(1);
    }
    for (window, seconds) in [(Window::Seconds, 9), (Window::Minute, 51), (Window::Day, 99)] {
        let traffic = rig.usage.traffic(window);
        assert_eq!(
            (traffic.period.as_secs(), traffic.prefixes[0].1.writes),
            (seconds, 500 * seconds)
        );
    }
    (0..10).for_each(|_| rig.wait(1));
    assert_eq!(rig.usage.traffic(Window::Seconds).total, Counts::default());
}

#[test]
fn a_slow_write_names_the_stage_that_delayed_it() {
    // The times at which the previous sync, the write's own sync, the commit and the apply finish.
    for (times, expected) in [
        ([1, 900, 901, 902], Stage::Wal),
        ([900, 901, 902, 903], Stage::Wal),
        ([1, 2, 900, 901], Stage::Replication),
        ([1, 990, 900, 901], Stage::Replication),
        ([1, 2, 3, 900], Stage::Apply),
        ([1, 2, 3, 4], Stage::Respond),
    ] {
        let (rig, [before, synced, committed, applied]) = (Rig::new(), times.map(at));
        for (index, start, end) in [(6, at(0), before), (7, before, synced)] {
            rig.timeline.sync_begins(LogIndex(index), start);
            rig.timeline.sync_ends(end);
        }
        for (revision, committed, applied) in [
            (6, before, before),
            (7, committed, applied),
            (8, at(999), at(999)),
        ] {
            rig.timeline.committed(LogIndex(revision as u64), committed);
            rig.applied(revision, applied);
        }
        rig.call(
            &connection(""),
            Method::Put,
            &put("k").encode_to_vec(),
            &response(7),
            1000,
        );
        rig.wait(1);
        let slow = &rig.usage.slow_requests()[0];
        assert_eq!(slow.range, Some(KeyRange::Key(b"k".to_vec())));
        assert_eq!(slow.stages.total(), Duration::from_secs(1));
        assert_eq!(
            slow.stages.iter().max_by_key(|stage| stage.1).unwrap().0,
            expected,
            "{times:?}"
        );
    }
}

#[test]
fn malformed_requests_are_counted() {
    let (rig, client, mut rng) = (Rig::new(), connection(""), fastrand::Rng::with_seed(1));
    for _ in 0..20_000 {
        let request: Vec<u8> = (0..rng.usize(..24))
            .map(|_| *rng.choice(b"\0\x02\x04\x06\x0a\x12\x1a\x22/\xff").unwrap())
            .collect();
        let method = rng.choice([Method::Put, Method::Txn, Method::Range]).unwrap();
        rig.call(&client, method, &request, &[], 1000);
    }
    rig.wait(1);
    let total = rig.usage.traffic(Window::Day).total;
    assert_eq!(total.reads + total.writes, 20_000);
}

/// The stored revisions of each key: revision, size, and whether it is a put.
type Model = BTreeMap<String, Vec<(Revision, u64, bool)>>;

fn change_at_random(rig: &mut Rig, model: &mut Model, rng: &mut fastrand::Rng) {
    let key = format!("/{}/{}", rng.u8(..4), rng.u8(..50));
    let (mut txn, rows) = (rig.store.begin(), model.entry(key.clone()).or_default());
    let steps: [&[bool]; 5] = [&[true], &[true], &[false], &[false, true], &[true, false]];
    for is_put in rng.choice(steps).unwrap() {
        if *is_put {
            let put = txn.put(key.as_bytes(), &vec![0; rng.usize(..300)], LeaseId::NONE);
            rows.push((put.revision, put.record.len() as u64, true));
        } else if txn.delete_range(key.as_bytes(), b"").count > 0 {
            rows.push((txn.revision(), key.len() as u64 + 2, false));
        }
    }
    txn.end();
}

#[test]
fn continued_and_new_counts_agree_with_a_model() {
    let (mut rig, mut model, mut rng) = (Rig::new(), Model::new(), fastrand::Rng::with_seed(2));
    for round in 1..400 {
        (0..rng.u8(1..30)).for_each(|_| change_at_random(&mut rig, &mut model, &mut rng));
        if rng.bool() {
            rig.commit();
        }
        if round % 40 == 0 {
            let compacted = rig.store.revision() - rng.i64(0..50);
            rig.store.schedule_compaction(compacted).unwrap();
            for rows in model.values_mut() {
                let old = rows.partition_point(|row| row.0 <= compacted);
                rows.drain(..old - usize::from(old > 0 && rows[old - 1].2));
            }
        } else if let CompactionNext::Scan(mut scan) = rig.store.compaction_next() {
            scan.run().unwrap();
            rig.store.compaction_scanned(*scan).unwrap();
        }
        let (mut expected, mut sizes) = (BTreeMap::<&[u8], [u64; 4]>::new(), Vec::new());
        for (key, rows) in &model {
            for (position, (_, bytes, is_put)) in rows.iter().enumerate() {
                let is_live = *is_put && position + 1 == rows.len();
                let sums =
                    &mut expected.entry(&key.as_bytes()[..3]).or_default()[if is_live { 0 } else { 2 }..];
                (sums[0], sums[1]) = (sums[0] + 1, sums[1] + bytes);
                sizes.extend(is_live.then_some(*bytes));
            }
        }
        let census = rig.census(1);
        let found = census
            .prefixes()
            .map(|(prefix, t)| (prefix, [t.keys, t.bytes, t.old_revisions, t.old_bytes]));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "round {round}");
        sizes.sort_unstable();
        assert!(
            census
                .largest()
                .iter()
                .map(|key| &key.value)
                .eq(sizes.iter().rev().take(50)),
            "round {round}"
        );
    }
}

#[test]
fn a_count_in_steps_folds_prefixes_and_ignores_later_writes() {
    let mut rig = Rig::new();
    rig.fill(
        (0..30_000)
            .map(|n| format!("/users/{n}/name"))
            .chain(["/z/a/b".to_owned()]),
        1,
    );
    rig.commit();
    // Publish a view with the file's new size before the scan starts. Otherwise the file would seem to grow during the
    // scan, so the scan would count as outdated and be repeated at once.
    rig.store.publish();
    assert!(rig.usage.space().progress.is_some());
    rig.fill(["/z/a/b".to_owned(), "/z/a/c".to_owned()], 1);
    rig.commit();
    for (seconds, keys) in [(0, 1), (1, 2)] {
        let census = rig.census(seconds);
        let rows: Vec<_> = census
            .prefixes()
            .map(|(prefix, tally)| (prefix, tally.keys))
            .collect();
        assert_eq!(rows, [(&b"/users/"[..], 30_000), (b"/z/a/", keys)]);
    }
    assert_eq!(rig.census(0).most_revised()[0].value, 2);
}

#[test]
fn a_reader_cannot_exceed_the_budget() {
    let mut rig = Rig::new();
    rig.fill((0..40_000).map(|n| format!("/a/{n}")), 1);
    let mut counts = 0;
    for _ in 0..30 {
        rig.fill(["/b".to_owned()], 1);
        rig.store.schedule_compaction(rig.store.revision()).unwrap();
        rig.store.publish();
        counts += usize::from(rig.usage.space().progress.is_some());
        rig.wait(1);
    }
    assert_eq!(counts, 6);
}

#[test]
fn growth_leaves_out_the_keys_from_before_the_start_and_before_the_period() {
    let mut rig = Rig::new();
    rig.fill(["/old/key".to_owned()], 100_000);
    rig.usage = Usage::new(Box::new(rig.host.clone()));
    rig.fill(["/new/key".to_owned()], 1000);
    for minutes in 0..80 {
        let growth = rig
            .usage
            .grew_most()
            .map(|growth| (growth.prefix, growth.bytes / 100));
        assert_eq!(
            growth,
            (minutes < 75).then(|| (b"/new/".to_vec(), 10)),
            "{minutes}"
        );
        rig.wait(60);
    }
    assert_eq!(rig.census(0).total().growth(Period::Day) / 100, 10);
}
