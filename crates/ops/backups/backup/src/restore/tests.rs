//! Generates random cluster histories, restores them to various points in time, and compares the results with a model
//! that shares no code with the state machine.

mod forks;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use api::etcdserverpb as pb;
use api::raftpb::{ConfChange, ConfChangeType};
use prost::Message;
use types::{LogIndex, Revision, Term};
use wal::EntryKind;

use crate::age::Identity;
use crate::schedule::DAY;
use crate::*;

const RULES: Rules = Rules {
    min_ttl: 9,
    checkpoint_persist: false,
    learners_max: 2,
};
const TOKEN: &str = "secret-token";
/// The term of the first leader. In term 1, the archiver would take a membership change for a founding entry.
const TERM: Term = Term(2);

#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    revision: i64,
    /// The value, the mod revision and the lease of each key.
    keys: BTreeMap<Vec<u8>, (Vec<u8>, i64, i64)>,
    ttls: BTreeMap<i64, i64>,
    users: BTreeSet<Vec<u8>>,
    learners: BTreeSet<u64>,
}

impl Model {
    /// Makes a random change, and returns its entry.
    fn step(&mut self, index: u64, random: &mut fastrand::Rng) -> (EntryKind, Vec<u8>) {
        let header = pb::RequestHeader {
            id: random.u64(1..),
            ..Default::default()
        };
        let mut request = pb::InternalRaftRequest {
            header: Some(header),
            ..Default::default()
        };
        let (key, id, keys) = (vec![random.u8(b'a'..b'h')], random.i64(1..4), self.keys.clone());
        match random.u8(..14) {
            0 => return (EntryKind::ConfChange, self.change_members(index, id == 1)),
            1 => {
                self.keys.remove(&key);
                request.delete_range = Some(pb::DeleteRangeRequest {
                    key: key.into(),
                    ..Default::default()
                });
            }
            2 | 3 => {
                self.ttls.entry(id).or_insert(RULES.min_ttl.max(id * 5));
                request.lease_grant = Some(pb::LeaseGrantRequest { id, ttl: id * 5 });
            }
            4 => {
                self.ttls.remove(&id);
                self.keys.retain(|_, (.., lease)| *lease != id);
                request.lease_revoke = Some(pb::LeaseRevokeRequest { id });
            }
            5 => {
                self.users.insert(index.to_string().into());
                request.auth_user_add = Some(pb::AuthUserAddRequest {
                    name: index.to_string(),
                    hashed_password: "eA==".into(),
                    ..Default::default()
                });
            }
            6 => {
                request.compaction = Some(pb::CompactionRequest {
                    revision: self.revision,
                    physical: false,
                })
            }
            7 => {
                request.authenticate = Some(pb::InternalAuthenticateRequest {
                    simple_token: TOKEN.into(),
                    ..Default::default()
                })
            }
            _ => {
                let (value, lease) = (random.u32(..).to_string().into_bytes(), id - 1);
                if lease == 0 || self.ttls.contains_key(&lease) {
                    self.keys
                        .insert(key.clone(), (value.clone(), self.revision + 1, lease));
                }
                request.put = Some(pb::PutRequest {
                    key: key.into(),
                    value: value.into(),
                    lease,
                    ..Default::default()
                });
            }
        }
        self.revision += i64::from(keys != self.keys);
        (EntryKind::Normal, request.encode_to_vec())
    }

    fn change_members(&mut self, new: u64, removes: bool) -> Vec<u8> {
        let (kind, id) = match removes {
            true => (
                ConfChangeType::ConfChangeRemoveNode,
                self.learners.pop_first().unwrap_or(new),
            ),
            false => (ConfChangeType::ConfChangeAddLearnerNode, new),
        };
        self.learners
            .extend((!removes && self.learners.len() < RULES.learners_max).then_some(id));
        let member = format!(r#"{{"id":{id},"peerURLs":["http://m{id}:1"],"isLearner":true}}"#);
        ConfChange {
            r#type: Some(kind.into()),
            node_id: Some(id),
            context: Some(member.into()),
            id: Some(new),
        }
        .encode_to_vec()
    }

    fn of(snapshot: Snapshot) -> Model {
        let revision = snapshot.content.revision;
        let pairs = snapshot.range((&[0], &[0]), revision).unwrap();
        let pairs = pairs
            .iter()
            .map(|pair| api::mvccpb::KeyValue::decode(&pair[..]).unwrap());
        let mut replayer = snapshot.into_replayer("".as_ref()).unwrap();
        let machine = replayer.machine();
        Model {
            revision: revision.0,
            keys: pairs
                .map(|kv| (kv.key.to_vec(), (kv.value.to_vec(), kv.mod_revision, kv.lease)))
                .collect(),
            ttls: machine
                .leases()
                .iter()
                .map(|(id, lease)| (id.0, lease.ttl))
                .collect(),
            users: machine.auth().user_names().map(|name| name.to_vec()).collect(),
            learners: machine.membership().members.keys().map(|id| id.0).collect(),
        }
    }
}

/// A simulated cluster and its backup target. The cluster's history is divided into steps, each of which has a few
/// entries and ends with a time sample.
struct Run {
    random: fastrand::Rng,
    member: RefCell<Replayer>,
    entries: Vec<wal::Entry>,
    steps: Vec<(Point, Model)>,
    step_seconds: i64,
    time: i64,
    folder: Folder,
    keys: Vec<Identity>,
    archive: Archive,
    dir: tempfile::TempDir,
}

impl Run {
    fn new(seed: u64) -> Run {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("db"), "").unwrap();
        Run {
            random: fastrand::Rng::with_seed(seed),
            member: RefCell::new(Replayer::open(&dir.path().join("db"), RULES).unwrap()),
            entries: Vec::new(),
            steps: Vec::new(),
            step_seconds: 2,
            time: 0,
            folder: Folder::parse("0001.00000000.000000").unwrap(),
            keys: (0..seed % 2).map(|_| Identity::generate()).collect(),
            archive: Archive {
                location: Location::open(dir.path().to_str().unwrap()).unwrap(),
                cluster_id: 7,
            },
            dir,
        }
    }

    /// The standard scenario, with backups at steps 0 and 15, and three log files that cover ten steps each.
    fn standard(seed: u64) -> (Run, [PathBuf; 2], [PathBuf; 3]) {
        let mut run = Run::new(seed);
        let backups = [0, 15].map(|step| run.back_up(step, true));
        let files = [0, 10, 20].map(|from| run.upload(from, from + 10));
        (run, backups, files)
    }

    fn advance(&mut self, step: usize) {
        while self.steps.len() <= step {
            let mut model = self.steps.last().map_or(
                Model {
                    revision: 1,
                    ..Model::default()
                },
                |(_, model)| model.clone(),
            );
            for _ in 0..self.random.u8(2..6) {
                let index = self.entries.len() as u64 + 1;
                let (kind, data) = model.step(index, &mut self.random);
                self.entries.push(wal::Entry {
                    kind,
                    term: TERM,
                    index: LogIndex(index),
                    data: data.into(),
                });
            }
            self.time += self.step_seconds;
            let last = self.entries.last().unwrap();
            let point = Point {
                index: last.index,
                revision: Revision(model.revision),
                time: self.time,
                fingerprint: fingerprint(last),
            };
            self.steps.push((point, model));
        }
    }

    fn recipients(&self) -> Vec<age::Recipient> {
        self.keys.iter().map(Identity::recipient).collect()
    }

    fn back_up(&mut self, step: usize, is_scheduled: bool) -> PathBuf {
        self.advance(step);
        let point = self.steps[step].0;
        self.member
            .get_mut()
            .apply(&self.entries[..point.index.0 as usize])
            .unwrap();
        let mut draft = Draft::take(self, self.dir.path(), &|_, _, _| {}).unwrap();
        (draft.time, draft.point, draft.comparison.verified) =
            (point.time, is_scheduled.then_some(point), true);
        let options = StoreOptions {
            recipients: self.recipients(),
            policy: is_scheduled.then(policy),
            ..Default::default()
        };
        let entry = self.archive.store(&draft, &options, &|_, _, _| {}).unwrap();
        self.archive.url(&entry.files[0])["file://".len()..].into()
    }

    fn upload(&mut self, from: usize, to: usize) -> PathBuf {
        self.advance(to);
        let sample = |&(
            Point {
                time,
                index,
                revision,
                ..
            },
            _,
        ): &(Point, Model)| TimeSample {
            time,
            index,
            revision,
            term: TERM,
            is_late: false,
        };
        let header = Header {
            from: self.steps[from].0,
            samples: self.steps[from + 1..=to].iter().map(sample).collect(),
            rules: RULES,
        };
        let mut entries = self.entries[header.from.index.0 as usize..self.steps[to].0.index.0 as usize]
            .iter()
            .cloned()
            .map(Ok);
        let file = self.archive.store_log(
            self.folder,
            &header,
            &mut entries,
            &self.recipients(),
            self.dir.path(),
        );
        self.dir.path().join(format!("{:016x}/log/{}", 7, file.unwrap()))
    }

    fn read<T>(&self, work: impl FnOnce(&Restorer<'_>) -> T) -> T {
        let inventory = &self.archive.inventory().unwrap();
        work(&Restorer {
            archive: &self.archive,
            inventory,
            identities: &self.keys,
            work_dir: self.dir.path(),
            progress: &|_, _, _| {},
        })
    }

    fn at(&self, step: usize) -> Moment {
        Moment::Time(self.steps[step].0.time)
    }

    /// Checks that restoring `moment` gives the state at `step`. Returns whether the result is partial, and its notes.
    #[track_caller]
    fn expect(&self, moment: &Moment, step: usize) -> (bool, String) {
        let restored = self.read(|restorer| restorer.restore(moment)).unwrap();
        assert_eq!(
            restored.point(),
            Point {
                fingerprint: 0,
                ..self.steps[step].0
            }
        );
        assert_eq!(Model::of(restored.snapshot), self.steps[step].1, "{moment:?}");
        (restored.is_partial, restored.notes.concat())
    }

    #[track_caller]
    fn refuses(&self, moment: &Moment, words: &str) {
        let error = self
            .read(|restorer| restorer.restore(moment))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains(words), "{error}");
    }

    fn verify(&self) -> Result<usize, Error> {
        self.read(|restorer| Ok(restorer.verify(&restorer.inventory.spans()[0], true)?.1))
    }

    fn gaps(&self) -> Vec<&'static str> {
        self.archive
            .inventory()
            .unwrap()
            .gaps()
            .iter()
            .map(|gap| gap.cause)
            .collect()
    }
}

impl Cluster for Run {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        write_snapshot(self.member.borrow_mut().flush().unwrap().stream(), to)
    }

    fn voters(&self) -> Vec<Voter> {
        Vec::new()
    }

    fn hash(&self, _: &Voter, _: Revision) -> Result<MemberHash, String> {
        unreachable!("there are no voters")
    }
}

fn policy() -> Policy {
    Policy::parse("30d", "monthly=3").unwrap()
}

fn alter(path: &PathBuf) {
    let mut bytes = fs::read(path).unwrap();
    bytes[70] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// For each seed, restores to 25 points in time and to 25 revisions. `cargo xtask verify long/archive` runs 40 seeds.
#[test]
fn random_moments_equal_the_model_despite_overlaps_and_failed_uploads() {
    for seed in 0..std::env::var("MAINSTAY_ARCHIVE_MINUTES").map_or(2, |_| 40) {
        let (mut run, mut random, mut end) = (Run::new(seed), fastrand::Rng::with_seed(seed), 0usize);
        for step in [0, 17, 25, 40] {
            run.back_up(step, step != 25);
        }
        while end < 60 {
            let (from, to) = (end.saturating_sub(random.usize(..4)), end + random.usize(1..9));
            let file = run.upload(from, to.min(60));
            match random.u8(..8) {
                0 => alter(&file),
                1 => fs::write(file, "cut").unwrap(),
                _ => end = to.min(60),
            }
            let found = run.archive.log_end(None).unwrap();
            assert_eq!(
                found.map_or(run.steps[0].0, |(file, _)| file.to),
                run.steps[end].0
            );
        }
        for _ in 0..25 {
            let step = random.usize(..=end);
            let (point, model) = &run.steps[step];
            run.expect(
                &Moment::Time(point.time + random.i64(0..2) * i64::from(step < end)),
                step,
            );
            let restored = run.read(|restorer| restorer.restore(&Moment::Revision(point.revision)));
            assert_eq!(
                Model::of(restored.unwrap().snapshot).keys,
                model.keys,
                "seed {seed}"
            );
        }
        assert_eq!(run.expect(&Moment::Latest, end), (false, String::new()));
        assert!(run.verify().is_ok() && run.gaps().is_empty());
    }
}

#[test]
fn damage_is_named_and_never_passes_for_a_complete_restore() {
    let (mut run, backups, files) = Run::standard(0);
    run.refuses(&Moment::Time(0), "no state of that time");
    run.refuses(&Moment::Revision(Revision(999)), "closest earlier one");
    alter(&backups[1]);
    assert!(
        matches!(run.expect(&Moment::Latest, 30), (false, notes) if notes.contains(".db.zst is damaged"))
    );

    alter(&files[1]);
    assert!(matches!(run.expect(&Moment::Latest, 10), (true, notes) if notes.contains(".log is damaged")));
    for step in [12, 25] {
        run.refuses(&run.at(step), &format!("--revision={}", run.steps[10].0.revision));
    }
    run.refuses(&Moment::BeforeChange("a".into()), "may hide");
    assert!(run.verify().unwrap_err().is_damage());

    fs::remove_file(&files[1]).unwrap();
    assert_eq!(run.gaps(), ["lost-file"]);
    assert!(run.expect(&Moment::Latest, 10).0);
    run.refuses(&run.at(25), "has a gap");
    run.back_up(25, true);
    assert!(!run.expect(&Moment::Latest, 30).0);

    alter(&files[2]);
    run.back_up(27, false);
    assert!(run.expect(&Moment::Latest, 27).0);
}

#[test]
fn a_replay_ends_at_a_revision_between_two_time_samples() {
    let (run, ..) = Run::standard(0);
    for revision in run.steps[1].0.revision.until(run.steps[12].0.revision) {
        let restored = run.read(|restorer| restorer.restore(&Moment::Revision(revision)));
        assert_eq!(restored.unwrap().snapshot.content.revision, revision);
    }
}

#[test]
fn two_histories_with_one_cluster_id_are_never_joined() {
    let (run, ..) = Run::standard(0);
    let mut fork = Run::new(0);
    fork.advance(20);
    fork.random.seed(2);
    fork.archive.location = run.archive.location.clone();
    fork.upload(22, 40);
    assert!(matches!(run.expect(&Moment::Latest, 30), (true, notes) if notes.contains("has forked")));

    // In this case, the backup contains entries that were never archived and that the cluster later lost.
    let mut run = Run::new(0);
    run.back_up(0, true);
    run.upload(0, 40);
    fork.archive.location = run.archive.location.clone();
    fork.back_up(25, true);
    assert!(run.expect(&Moment::Latest, 40).1.contains("another history"));
    run.expect(&run.at(25), 25);

    // In this case, the cluster lost its data and started over from scratch.
    let (mut run, ..) = Run::standard(0);
    run.back_up(32, false);
    let mut fork = Run::new(2);
    (fork.archive.location, fork.time) = (run.archive.location.clone(), 100);
    fork.folder = Folder::parse("0002.00000000.000000.fork").unwrap();
    fork.back_up(0, true);
    fork.folder.chain.root = fork.archive.catalog().unwrap().entries[3].id.nonce;
    fork.upload(0, 25);
    assert_eq!(run.gaps(), ["fork"]);
    run.refuses(&Moment::Latest, "the revision went back");
    run.refuses(&Moment::Time(80), "has forked");
    for step in [0, 3, 15, 20, 25] {
        run.expect(&run.at(step), step);
        fork.expect(&fork.at(step), step);
    }
    for entry in &run.archive.catalog().unwrap().entries[1..3] {
        run.archive.delete(entry).unwrap();
    }
    run.refuses(&Moment::Latest, "the revision went back");
}

#[test]
fn a_replay_with_another_result_than_the_cluster_is_refused() {
    assert_eq!(Run::standard(0).0.verify().unwrap(), 1);
    for (keeps_revisions, words) in [(true, "differs from the backup"), (false, "but the cluster had")] {
        let mut run = Run::new(0);
        run.back_up(0, true);
        run.back_up(15, true);
        for entry in run
            .entries
            .iter_mut()
            .filter(|entry| entry.kind == EntryKind::Normal)
        {
            let mut request = pb::InternalRaftRequest::decode(&entry.data[..]).unwrap();
            match &mut request.put {
                Some(put) if keeps_revisions => put.value.clear(),
                Some(put) => put.lease = 99,
                None => {}
            }
            entry.data = request.encode_to_vec().into();
        }
        run.upload(0, 15);
        assert!(run.verify().unwrap_err().to_string().contains(words));
    }
}

#[test]
fn find_lists_each_revision_with_its_second() {
    let (mut run, ..) = Run::standard(1);
    run.back_up(18, false);
    for first in [1, 15, 20] {
        let mut found = BTreeSet::new();
        let mut collect =
            |time, change: Change| assert!(found.insert((change.revision.unwrap(), time, change.key)));
        run.read(|restorer| restorer.find((&[0], &[0]), run.steps[first].0.time, &mut collect))
            .unwrap();
        let times: BTreeMap<Revision, i64> = found
            .iter()
            .map(|(revision, time, _)| (*revision, *time))
            .collect();
        let expected = run.steps[first - 1..].windows(2).flat_map(|pair| {
            (pair[0].0.revision + 1)
                .through(pair[1].0.revision)
                .map(|revision| (revision, pair[1].0.time))
        });
        assert_eq!(times, expected.collect());
    }
    for (key, (_, revision, _)) in &run.steps[30].1.keys {
        let restored = run.read(|restorer| restorer.restore(&Moment::BeforeChange(key.clone())));
        assert_eq!(restored.unwrap().point().revision, Revision(revision - 1));
    }
}

#[test]
fn log_files_have_no_tokens_and_any_bytes_in_them_cause_no_panic() {
    let (mut run, _, files) = Run::standard(0);
    let has_token = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(TOKEN);
    assert!(run.entries[6..].iter().any(|entry| has_token(&entry.data)));
    for file in files {
        let mut plain = Vec::new();
        log::format::unpack(Box::new(fs::File::open(file).unwrap()))
            .unwrap()
            .read_to_end(&mut plain)
            .unwrap();
        assert!(!has_token(&plain));
        for _ in 0..50 {
            let mut bytes = plain.clone();
            bytes[run.random.usize(..plain.len())] = run.random.u8(..);
            let gzip = flate2::read::GzEncoder::new(io::Cursor::new(bytes), flate2::Compression::none());
            let mut decoder = log::format::Decoder::new(Box::new(gzip));
            while let Ok(Ok(Some((entry, _)))) = decoder.as_mut().map(|decoder| decoder.next_entry()) {
                fingerprint(&entry);
            }
        }
    }
}

#[test]
fn pruning_for_a_year_keeps_exactly_the_log_files_that_the_retention_needs() {
    // Each step is three days, so the retention period covers ten steps. A log file covers two steps, and every sixth
    // step has a scheduled backup.
    let mut run = Run {
        step_seconds: 3 * DAY,
        ..Run::new(0)
    };
    run.back_up(0, true);
    let mut files = vec![(0, run.upload(0, 0))];
    let foreign = [
        files[0].1.with_extension("log.bak"),
        files[0].1.with_file_name("notes"),
    ];
    foreign.iter().for_each(|path| fs::write(path, "").unwrap());
    for step in (2..=122).step_by(2) {
        run.folder.part = step as u32 / 20;
        files.push((step, run.upload(step - 2, step)));
        run.back_up(step, step % 6 == 0);
        // Prune as if a random number of days had passed without a new backup. That must not cause any additional files
        // to be deleted.
        let (inventory, now) = (
            run.archive.inventory().unwrap(),
            run.time + run.random.i64(0..99) * DAY,
        );
        for (entry, _) in inventory
            .catalog
            .plan(&policy(), now)
            .iter()
            .filter(|(_, reasons)| reasons.is_empty())
        {
            run.archive.delete(entry).unwrap();
        }
        run.archive
            .delete_log(&inventory, &inventory.expired_log(&policy(), now))
            .unwrap();
        let oldest = step.saturating_sub(10);
        for (end, path) in &files {
            assert_eq!(path.exists(), *end >= oldest / 6 * 6, "{end} at {step}");
        }
        run.expect(&run.at(oldest + 1), oldest + 1);
        assert!(run.gaps().is_empty());
    }
    assert!(foreign.iter().all(|path| path.exists()) && !files[15].1.parent().unwrap().exists());
}

#[test]
fn a_cut_last_file_is_damage_until_it_is_uploaded_again() {
    let (mut run, _, files) = Run::standard(0);
    fs::write(&files[2], "cut").unwrap();
    assert_eq!(run.gaps(), ["lost-file"]);
    assert!(run.expect(&Moment::Latest, 20).0);
    run.upload(20, 30);
    let unfinished = run.upload(30, 35);
    let last = run.archive.log_end(None).unwrap().unwrap().0;
    run.archive.receipts().delete(&last.receipt()).unwrap();
    fs::rename(&unfinished, unfinished.with_extension("log.part")).unwrap();
    assert!(run.gaps().is_empty() && !run.expect(&Moment::Latest, 30).0);
}

#[test]
fn the_state_before_a_revision_has_all_earlier_entries() {
    let (run, ..) = Run::standard(0);
    let (other, mut last_indexes) = (Run::new(0), BTreeMap::new());
    for entry in run.entries.chunks(1) {
        other.member.borrow_mut().apply(entry).unwrap();
        let (index, _, revision) = other.member.borrow_mut().position();
        last_indexes.insert(revision, index);
    }
    for (revision, index) in last_indexes.range(run.steps[0].0.revision..) {
        let restored = run.read(|restorer| restorer.restore(&Moment::Before(*revision + 1)));
        assert_eq!(restored.unwrap().point().index, *index);
    }
}

#[test]
fn missing_last_log_files_are_damage() {
    for (kept, step) in [(2, 20), (0, 15)] {
        let (run, _, files) = Run::standard(0);
        let last = run.archive.log_end(None).unwrap().unwrap().0;
        run.archive.delete_receipts_before(&last).unwrap();
        files[kept..]
            .iter()
            .for_each(|file| fs::remove_file(file).unwrap());
        assert_eq!(run.gaps(), ["lost-file"]);
        assert!(run.expect(&Moment::Latest, step).0);
        run.refuses(&Moment::Time(run.time + 100), "has a gap");
    }
}

#[test]
fn missing_first_log_files_are_damage_unless_they_have_expired() {
    for (is_pruned, is_cut) in [(false, false), (false, true), (true, false)] {
        // Each step is three days, so the retention period covers ten steps.
        let mut run = Run {
            step_seconds: 3 * DAY,
            ..Run::new(0)
        };
        let mut files = Vec::new();
        for step in [0, 8, 16, 24] {
            run.back_up(step, true);
            files.push(run.upload(step.saturating_sub(8), step));
            let last = run.archive.log_end(None).unwrap().unwrap().0;
            run.archive.delete_receipts_before(&last).unwrap();
        }
        assert_eq!(run.archive.receipts().list(LogFile::of_receipt).unwrap().len(), 2);
        if is_pruned {
            let inventory = run.archive.inventory().unwrap();
            let expired = inventory.expired_log(&policy(), run.time);
            run.archive.delete_log(&inventory, &expired).unwrap();
            assert!(!files[0].exists() && files[1].exists());
        }
        assert!(run.gaps().is_empty());
        for file in &files[usize::from(is_pruned)..3] {
            match is_cut {
                true => fs::write(file, "cut").unwrap(),
                false => fs::remove_file(file).unwrap(),
            }
        }
        assert_eq!(run.gaps(), ["lost-file"]);
        run.refuses(&run.at(12), "has a gap");
        assert!(!run.expect(&Moment::Latest, 24).0);
    }
}

#[test]
fn a_time_after_the_end_needs_a_later_backup_that_shows_no_change() {
    let (mut run, ..) = Run::standard(0);
    let (end, later) = (run.time, Moment::Time(run.time + 1));
    run.refuses(&later, &format!("--at={} selects the end", format_time(end)));
    run.steps[30].0.time = end + 100;
    run.back_up(30, false);
    run.steps[30].0.time = end;
    run.expect(&later, 30);
    run.refuses(&Moment::Time(end + 101), "the target ends at");

    let (mut run, ..) = Run::standard(0);
    run.back_up(31, false);
    run.refuses(&later, "does not cover");
}

#[test]
fn retention_keeps_the_whole_history_from_before_a_start_without_data() {
    // In the cases with only one old backup, the backups alone don't show that the revision went back. Only the log
    // files do.
    for (old_backups, has_new_chain) in [(&[0, 15][..], false), (&[0], false), (&[0], true)] {
        let mut old = Run::new(0);
        for step in old_backups {
            old.back_up(*step, true);
        }
        old.upload(0, 30);
        let mut new = Run::new(2);
        (new.archive.location, new.time, new.step_seconds) = (old.archive.location.clone(), 100, 10 * DAY);
        let first = if has_new_chain { 35 } else { 3 };
        new.back_up(first, true);
        if has_new_chain {
            new.folder = Folder::parse("0002.00000000.000000.fork").unwrap();
            new.folder.chain.root = new.archive.catalog().unwrap().entries[1].id.nonce;
            new.upload(first, first);
        }
        for step in [40, 50, 60] {
            new.back_up(step, true);
            let (inventory, policy) = (
                new.archive.inventory().unwrap(),
                Policy::parse("0", "none").unwrap(),
            );
            for (entry, reasons) in inventory.plan(&policy, new.time) {
                if reasons.is_empty() {
                    new.archive.delete(entry).unwrap();
                }
            }
            new.archive
                .delete_log(&inventory, &inventory.expired_log(&policy, new.time))
                .unwrap();
        }
        assert_eq!(
            new.archive.catalog().unwrap().entries.len(),
            old_backups.len() + 2
        );
        for step in [0, 30] {
            old.expect(&old.at(step), step);
        }
    }
}

impl Run {
    /// Writes a heartbeat which says that the log archive ends at `step`, and that nothing changed for ten seconds.
    fn beat(&self, step: usize) {
        let end = self.steps[step].0;
        let beat = Heartbeat {
            number: step as u64,
            end: Some((self.folder.chain, end)),
            idle: Some(Point {
                time: end.time + 10,
                ..end
            }),
            interval: std::time::Duration::from_secs(1),
            nonce: 0,
        };
        self.archive.store_heartbeat(beat, true).unwrap();
    }
}

#[test]
fn a_heartbeat_tells_an_idle_cluster_from_a_lost_end() {
    for (kept, step) in [(2, 20), (0, 15)] {
        let (run, _, files) = Run::standard(0);
        run.beat(30);
        run.expect(&Moment::Time(run.time + 10), 30);
        run.refuses(&Moment::Time(run.time + 11), "the target ends at");
        fs::remove_dir_all(run.dir.path().join("0000000000000007/ends")).unwrap();
        files[kept..]
            .iter()
            .for_each(|file| fs::remove_file(file).unwrap());
        assert_eq!(run.gaps(), ["lost-file"]);
        assert!(run.expect(&Moment::Latest, step).0);
        run.refuses(&Moment::Time(run.time + 10), "has a gap");
    }
}

#[test]
fn a_recorded_loss_protects_a_history_that_has_been_overtaken() {
    let (mut old, mut new) = (Run::new(0), Run::new(2));
    old.back_up(10, true);
    let end = old.archive.inventory().unwrap().newest().unwrap();
    let loss = Loss {
        end,
        cluster_id: 7,
        was_emptied: true,
        is_accepted: false,
    };
    old.archive.record_loss(loss).unwrap();
    old.expect(&Moment::Latest, 10);
    new.archive.location = old.archive.location.clone();
    new.back_up(30, true);
    new.refuses(&Moment::Latest, "two histories");
    old.expect(&Moment::Time(end.time), 10);
    new.archive.record_loss(loss.accepted()).unwrap();
    new.expect(&Moment::Latest, 30);
    let inventory = new.archive.inventory().unwrap();
    let plan = inventory.plan(&Policy::parse("0", "none").unwrap(), DAY);
    assert_eq!(plan[0].1, ["before-reset"]);
    assert!(inventory.preserves_history(plan[0].0) && inventory.open_losses().is_empty());
}

#[test]
fn a_truncated_inventory_can_end_at_any_entry() {
    let (run, ..) = Run::standard(1);
    for entry in &run.entries[run.steps[0].0.index.0 as usize - 1..] {
        let mut inventory = run.archive.inventory().unwrap();
        inventory.truncate(entry.index);
        assert_eq!(inventory.newest().unwrap().index, entry.index);
        let restored = run.read(|restorer| {
            let inventory = &inventory;
            Restorer {
                inventory,
                ..*restorer
            }
            .restore(&Moment::Latest)
        });
        let restored = restored.unwrap();
        assert_eq!(
            (restored.point().index, restored.fingerprint),
            (entry.index, fingerprint(entry))
        );
        if let Some((_, model)) = run.steps.iter().find(|(point, _)| point.index == entry.index) {
            assert_eq!(&Model::of(restored.snapshot), model);
        }
    }
}

#[test]
fn a_lost_history_is_only_offered_while_it_has_a_backup() {
    let (mut old, mut new) = (Run::new(0), Run::new(2));
    old.back_up(10, true);
    let inventory = old.archive.inventory().unwrap();
    let loss = Loss {
        end: inventory.newest().unwrap(),
        cluster_id: 7,
        was_emptied: false,
        is_accepted: false,
    };
    old.archive.record_loss(loss).unwrap();
    new.archive.location = old.archive.location.clone();
    new.back_up(30, true);
    new.refuses(&Moment::Latest, "selects the earlier history");
    old.archive.delete(&inventory.catalog.entries[0]).unwrap();
    new.refuses(&Moment::Latest, "The backups of that data have been deleted");

    // The later history may have a backup with a lower index from about the same time.
    let later = old.archive.inventory().unwrap();
    let backup = later.catalog.entries[0].point();
    for (seconds, is_offered) in [(-1, false), (0, false), (1, false), (2, true)] {
        let end = Point {
            index: backup.index + 1,
            time: backup.time + seconds,
            ..backup
        };
        assert_eq!(later.flag_for_lost(end).is_some(), is_offered, "{seconds}");
    }
}

#[test]
fn a_history_that_was_lost_right_after_its_first_backup_is_offered() {
    let mut run = Run::new(0);
    run.step_seconds = 0;
    run.back_up(0, true);
    run.upload(0, 10);
    let inventory = run.archive.inventory().unwrap();
    assert!(inventory.flag_for_lost(inventory.newest().unwrap()).is_some());
}

impl Run {
    /// Takes a backup of `step` on a machine whose clock is `skew` seconds ahead.
    fn back_up_skewed(&mut self, step: usize, skew: i64, is_scheduled: bool) {
        self.advance(step);
        self.steps[step].0.time += skew;
        self.back_up(step, is_scheduled);
        self.steps[step].0.time -= skew;
    }
}

#[test]
fn the_latest_state_is_the_furthest_one_whatever_the_clocks_say() {
    for (backups, log_end, latest) in [
        (&[(10, 3600, false)][..], Some(12), 12),
        (&[(10, 3600, true)], Some(12), 12),
        (&[(14, -900, false)], Some(12), 14),
        (&[(13, 250, false), (14, 0, false)], Some(12), 14),
        (&[(13, 250, false), (14, 0, false)], None, 14),
    ] {
        let mut run = Run {
            step_seconds: 100,
            ..Run::new(0)
        };
        run.back_up(0, true);
        for &(step, skew, is_scheduled) in backups {
            run.back_up_skewed(step, skew, is_scheduled);
        }
        if let Some(end) = log_end {
            run.upload(0, end);
        }
        let (point, model) = &run.steps[latest];
        let inventory = run.archive.inventory().unwrap();
        assert!(log_end.is_some() || inventory.select("latest").unwrap().id.index == point.index);
        assert_eq!(inventory.newest().unwrap().index, point.index, "{backups:?}");
        let restored = run.read(|restorer| restorer.restore(&Moment::Latest)).unwrap();
        assert!(
            !restored.is_partial && Model::of(restored.snapshot) == *model,
            "{backups:?}"
        );
    }
}

#[test]
fn a_backup_from_a_clock_that_jumped_ahead_is_no_sign_of_lost_data() {
    let mut run = Run {
        step_seconds: 1000,
        ..Run::new(0)
    };
    run.back_up(0, true);
    run.back_up_skewed(2, crate::now(), true);
    run.back_up(14, true);
    let catalog = run.archive.inventory().unwrap().catalog;
    assert_eq!(catalog.before_resets().count(), 0);
}

#[test]
fn the_log_archive_puts_a_misdated_backup_in_its_place() {
    let mut run = Run::new(0);
    let first = run.back_up(0, true);
    run.upload(0, 6);
    run.upload(6, 14);
    // Its date has arrived by now, but it still has the older data.
    run.back_up_skewed(6, 3600, true);
    run.back_up(14, true);
    let inventory = run.archive.inventory().unwrap();
    assert_eq!(inventory.catalog.before_resets().count(), 0);
    assert!(inventory.in_log_order().is_sorted_by_key(|entry| entry.id.index));
    assert!(!inventory.catalog.entries.is_sorted_by_key(|entry| entry.id.index));
    std::fs::remove_file(first).unwrap();
    let inventory = run.archive.inventory().unwrap();
    assert_eq!(inventory.spans()[0].from.time, run.steps[14].0.time);
}

#[test]
fn a_backup_does_not_pass_for_the_beginning_of_its_second() {
    let mut run = Run::new(0);
    run.back_up(0, true);
    assert!(run.expect(&run.at(0), 0).1.contains("during that second"));
    run.upload(0, 5);
    run.back_up_skewed(6, -1, false);
    let id = run.archive.catalog().unwrap().entries[1].id;
    for time in [id.time, id.time + 1] {
        run.refuses(&Moment::Time(time), &format!("--revision={}", id.revision));
    }
    run.upload(5, 6);
    run.expect(&Moment::Time(id.time), 5);
}
