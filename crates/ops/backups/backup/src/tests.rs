//! Backups of real stores in a directory, with members that disagree and with damaged files.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use mvcc::{CompactionNext, Store, Wait};
use types::{LeaseId, MemberId, Revision, Term};

use crate::age::Identity;
use crate::checksum::sha256;
use crate::schedule::DAY;
use crate::*;

const QUIET: fn(&'static str, u64, u64) = |_, _, _| {};
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
const ALL: KeyRange<'_> = (&[0], &[0]);

/// A test cluster, with one store for each voter and a backup target. Backups are taken from the first store.
struct Fixture {
    stores: Vec<Option<RefCell<Store>>>,
    /// A script to apply to all stores right after the next copy is taken.
    after_copy: Cell<&'static str>,
    /// Whether backups are turned into the uncompressed format, which version 1.2 wrote too.
    is_plain: bool,
    archive: Archive,
    dir: tempfile::TempDir,
}

/// Runs a script of commands such as `key=value`, `-key` and `compact`.
fn apply(store: &mut Store, script: &str) {
    let commit = |store: &mut Store| {
        store.publish();
        if let Some(job) = store.take_commit(true) {
            store.committed(job.run()).unwrap();
        }
    };
    for word in script.split_whitespace() {
        let mut txn = store.begin();
        if let Some((key, value)) = word.split_once('=') {
            txn.put(key.as_bytes(), value.as_bytes(), LeaseId::NONE);
        } else if let Some(key) = word.strip_prefix('-') {
            txn.delete_range(key.as_bytes(), &[]);
        }
        if !txn.end() {
            store.schedule_compaction(store.revision()).unwrap();
        }
        store.set_consistent(store.consistent().0 + 1, Term(1));
        commit(store);
        while store.is_compacting() {
            if let CompactionNext::Scan(mut scan) = store.compaction_next() {
                scan.run().unwrap();
                store.compaction_scanned(*scan).unwrap();
            }
            commit(store);
        }
    }
}

impl Fixture {
    /// Creates one voter for each script, and fills its store by running the script. The script `down` stands for a
    /// voter that does not respond.
    fn new(scripts: &[&str]) -> Fixture {
        let store = |script: &&str| {
            let disk = disk::mem::MemDisk::new().shared();
            let db = bbolt::Db::open(&disk, Path::new("/db"), Default::default()).unwrap();
            let (mut store, _) = Store::open(db, Default::default()).unwrap();
            apply(&mut store, script);
            RefCell::new(store)
        };
        let dir = tempfile::tempdir().unwrap();
        Fixture {
            stores: scripts
                .iter()
                .map(|script| (*script != "down").then(|| store(script)))
                .collect(),
            after_copy: Cell::new(""),
            is_plain: false,
            archive: Archive {
                location: Location::open(dir.path().to_str().unwrap()).unwrap(),
                cluster_id: 7,
            },
            dir,
        }
    }

    fn apply(&self, script: &str) {
        self.stores
            .iter()
            .flatten()
            .for_each(|store| apply(&mut store.borrow_mut(), script));
    }

    fn draft(&self) -> Draft {
        Draft::take(self, self.dir.path(), &QUIET).unwrap()
    }

    fn back_up(&self, time: i64, keys: &[Identity]) -> Files {
        let options = StoreOptions {
            recipients: keys.iter().map(Identity::recipient).collect(),
            ..Default::default()
        };
        let entry = self
            .archive
            .store(&Draft { time, ..self.draft() }, &options, &QUIET)
            .unwrap();
        let path = |at: usize| PathBuf::from(&self.archive.url(&entry.files[at])["file://".len()..]);
        let mut files = Files {
            snapshot: path(0),
            manifest: path(1),
        };
        if self.is_plain {
            edit(&files.snapshot, |bytes| {
                *bytes = zstd::decode_all(&bytes[..]).unwrap()
            });
            files.forge(|manifest| manifest.format = 1);
            files.snapshot.set_extension("");
            fs::rename(path(0), &files.snapshot).unwrap();
        }
        files
    }

    fn fetch(&self, keys: &[Identity]) -> Result<Snapshot, Error> {
        self.archive
            .fetch(&self.archive.catalog()?.entries[0], keys, self.dir.path(), &QUIET)
    }
}

impl Cluster for Fixture {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        write_snapshot(
            self.stores[0].as_ref().unwrap().borrow().db().snapshot().stream(),
            to,
        )?;
        self.apply(self.after_copy.take());
        Ok(())
    }

    fn voters(&self) -> Vec<Voter> {
        (0..self.stores.len() as u64)
            .map(|id| Voter::new(MemberId(id), "", &[]))
            .collect()
    }

    fn hash(&self, voter: &Voter, revision: Revision) -> Result<MemberHash, String> {
        let view = self.stores[voter.id.0 as usize]
            .as_ref()
            .ok_or("down")?
            .borrow_mut()
            .publish()
            .view;
        let found = view
            .hash_kv(revision)
            .and_then(|hash| hash.finish(Wait::Block))
            .map_err(|error| error.to_string())?;
        Ok(MemberHash {
            hash: found.hash,
            compact_revision: found.compact_revision,
            current_revision: view.revision,
        })
    }
}

struct Files {
    snapshot: PathBuf,
    manifest: PathBuf,
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn replace(path: &Path, from: &str, to: &str) {
    edit(path, |bytes| {
        while let Some(at) = bytes.windows(from.len()).position(|part| part == from.as_bytes()) {
            bytes.splice(at..at + from.len(), to.bytes());
        }
    });
}

impl Files {
    /// Changes the manifest and fixes up its checksums, so that only the later checks can detect the damage.
    fn forge(&self, change: fn(&mut Manifest)) {
        let snapshot = fs::read(&self.snapshot).unwrap();
        let mut manifest = Manifest::decode(&fs::read(&self.manifest).unwrap()).unwrap();
        (manifest.stored_bytes, manifest.stored_sha256) = (snapshot.len() as u64, sha256(&snapshot));
        change(&mut manifest);
        fs::write(&self.manifest, manifest.encode()).unwrap();
    }

    /// Like `forge`, but also fixes up the checksum at the end of the snapshot.
    /// Also drops the checksums of the pages, which a backup by etcd doesn't have.
    fn unprotect(&self) {
        let file = bbolt::raw::RawFile::open(&disk::RealDisk, &self.snapshot, disk::Open::Write);
        file.unwrap().drop_checksums().unwrap();
        self.forge_all();
    }

    fn forge_all(&self) {
        edit(&self.snapshot, |bytes| {
            let (data, end) = bytes.split_last_chunk_mut::<32>().unwrap();
            end.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, data).as_ref());
        });
        self.forge(|_| {});
    }
}

#[test]
fn a_backup_is_verified_only_if_a_quorum_has_its_hash() {
    let cases: &[(&[&str], &str, bool, &str)] = &[
        (&["a=1"], "", true, ""),
        (&["a=1", "a=1", "down"], "a=2 -a", true, ""),
        (&["a=1", "a=2", "a=1"], "", true, "1: its data differs"),
        (
            &["a=2", "a=1", "a=1"],
            "",
            false,
            "1: its data differs; 2: its data differs",
        ),
        (&["a=1", "down"], "", false, "1: down"),
        (&["a=1 a=2 compact"; 3], "", true, ""),
        (&["a=1 a=2 compact"; 3], "b=1", true, ""),
        (&["a=1 a=2"; 3], "compact", true, ""),
        (&["a=1 b=1 compact a=2 -b"; 3], "compact", true, ""),
        (&["a=1 a=2"; 3], "a=3 compact a=4", true, ""),
    ];
    for (scripts, after_copy, verified, problems) in cases {
        let fixture = Fixture::new(scripts);
        fixture.after_copy.set(after_copy);
        let found = fixture.draft().comparison;
        assert_eq!(
            (found.verified, &*found.problems()),
            (*verified, *problems),
            "{scripts:?} {after_copy}"
        );
    }
}

/// Text that the error message must contain, and a function that causes the damage.
type Damage = (&'static str, fn(&Files));

#[rustfmt::skip]
const DAMAGES: &[Damage] = &[
    ("snapshot is missing", |f| fs::remove_file(&f.snapshot).unwrap()),
    ("snapshot is missing", |f| fs::remove_file(&f.snapshot).and_then(|()| fs::create_dir(&f.snapshot)).unwrap()),
    ("has 0 bytes", |f| edit(&f.snapshot, Vec::clear)),
    ("bytes instead of", |f| edit(&f.snapshot, |b| b.truncate(b.len() - 32))),
    ("bytes instead of", |f| edit(&f.snapshot, |b| b.push(0))),
    ("SHA-256", |f| edit(&f.snapshot, |b| b[40] ^= 1)),
    ("SHA-256", |f| edit(&f.snapshot, |b| *b.last_mut().unwrap() ^= 1)),
    ("SHA-256", |f| edit(&f.snapshot, |b| b.fill(0))),
    ("SHA-256", |f| edit(&f.snapshot, |b| b.rotate_left(100))),
    ("manifest is missing", |f| fs::remove_file(&f.manifest).unwrap()),
    ("manifest is invalid", |f| edit(&f.manifest, Vec::clear)),
    ("manifest is invalid", |f| edit(&f.manifest, |b| b.truncate(200))),
    ("manifest is invalid", |f| edit(&f.manifest, |b| *b = vec![b'['; 1 << 20])),
    ("its checksum", |f| replace(&f.manifest, "true", "false")),
    ("newer Mainstay", |f| f.forge(|m| m.format = 3)),
    ("another cluster", |f| f.forge(|m| m.cluster_id = "8".into())),
    ("another backup", |f| f.forge(|m| m.id = "../../other".into())),
    ("another backup", |f| f.forge(|m| m.content.revision += 1)),
    ("checksum at its end", |f| f.forge(|m| m.content.bytes = u64::MAX)),
    ("differ from the manifest", |f| f.forge(|m| m.content.hash ^= 1)),
];

#[rustfmt::skip]
const PLAIN_DAMAGES: &[Damage] = &[
    ("checksum at its end", |f| { replace(&f.snapshot, "secret", "public"); f.forge(|_| {}) }),
    ("its checksum is wrong", |f| { replace(&f.snapshot, "secret", "public"); f.forge_all() }),
    ("differ from the manifest", |f| { replace(&f.snapshot, "secret", "public"); f.unprotect() }),
    ("not a key-value pair", |f| { replace(&f.snapshot, "\x06secret", "\x7fsecret"); f.unprotect() }),
    ("page", |f| { edit(&f.snapshot, |b| b[8192..].fill(1)); f.forge_all() }),
];

#[rustfmt::skip]
const COMPRESSED_DAMAGES: &[Damage] = &[
    ("the manifest are missing", |f| fs::remove_file(&f.manifest).and_then(|()| fs::remove_file(&f.snapshot)).unwrap()),
    ("incomplete", |f| { edit(&f.snapshot, |b| b.truncate(b.len() - 2)); f.forge(|_| {}) }),
    ("checksum", |f| { edit(&f.snapshot, |b| *b.last_mut().unwrap() ^= 1); f.forge(|_| {}) }),
    ("checksum at its end", |f| { edit(&f.snapshot, |b| *b = endless_zeros()); f.forge(|_| {}) }),
];

/// A zstd frame of 4 MB that expands to 128 GB. Each of its blocks repeats one byte.
fn endless_zeros() -> Vec<u8> {
    [
        &[0x28, 0xb5, 0x2f, 0xfd, 0, 0x58][..],
        &[2, 0, 0x10, 0].repeat(1_000_000),
    ]
    .concat()
}

#[rustfmt::skip]
const ENCRYPTED_DAMAGES: &[Damage] = &[
    ("changed or cut off", |f| { edit(&f.snapshot, |b| b.truncate(b.len() - 100)); f.forge(|_| {}) }),
    ("header", |f| { replace(&f.snapshot, "org/v1", "org/v2"); f.forge(|_| {}) }),
];

#[test]
fn each_damage_is_found_and_named() {
    let key = [Identity::generate()];
    for (is_plain, keys, more) in [
        (true, &key[..0], PLAIN_DAMAGES),
        (false, &key[..0], COMPRESSED_DAMAGES),
        (false, &key[..], ENCRYPTED_DAMAGES),
    ] {
        for (number, (words, damage)) in DAMAGES.iter().chain(more).enumerate() {
            let fixture = Fixture {
                is_plain,
                ..Fixture::new(&["a=secret"])
            };
            let files = fixture.back_up(0, keys);
            assert!(fixture.fetch(keys).is_ok());
            damage(&files);
            match fixture.fetch(keys).err() {
                Some(Error::Damaged { reason, .. }) if reason.contains(words) => {}
                other => panic!(
                    "damage {number} with {} keys, plain {is_plain}: {other:?}",
                    keys.len()
                ),
            }
        }
    }
}

/// A target with a backup of an empty store, and two puts in the log archive. There is one for each
/// format that version 1.2 could write.
fn golden_archive(name: &str) -> Archive {
    Archive {
        location: Location::open(&format!("{GOLDEN}/{name}")).unwrap(),
        cluster_id: 0xcdf8_1819_4e3a_8c32,
    }
}

#[test]
fn the_backups_and_logs_of_earlier_versions_are_restored() {
    for archive in ["format-1", "format-2"].map(golden_archive) {
        let restorer = Restorer {
            archive: &archive,
            inventory: &archive.inventory().unwrap(),
            identities: &Identity::read_file(&format!("{GOLDEN}/test-key.txt")).unwrap(),
            work_dir: &std::env::temp_dir(),
            progress: &QUIET,
        };
        let restored = restorer.restore(&Moment::Latest).unwrap();
        assert_eq!(
            (restored.base.revision, restored.snapshot.content.revision),
            (Revision(1), Revision(3))
        );
    }
}

#[test]
#[ignore = "needs the age and zstd programs"]
fn real_age_reads_our_backups_and_we_read_its_files() {
    let key_file = format!("{GOLDEN}/test-key.txt");
    let keys = Identity::read_file(&key_file).unwrap();
    let run_age = |arguments: [&str; 3], file: &Path| {
        let output = Command::new("age").args(arguments).arg(file).output();
        let output = output.expect("the age program is on PATH");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    // The value makes the snapshot longer than one chunk.
    let mut fixture = Fixture::new(&[&format!("a={}", "x".repeat(100_000))]);
    let compressed = fixture.back_up(0, &keys).snapshot;
    fixture.is_plain = true;
    let plain = fixture.back_up(1, &[]).snapshot;
    let expected = fs::read(&plain).unwrap();
    let mut pipeline = Command::new("sh");
    pipeline
        .args(["-c", r#"age -d -i "$0" "$1" | zstd -d"#, &key_file])
        .arg(compressed);
    assert!(pipeline.output().unwrap().stdout == expected);

    let theirs = run_age(
        ["--encrypt", "--recipient", &keys[0].recipient().to_string()],
        &plain,
    );
    let (mut reader, mut ours) = (
        crate::age::decrypt(&theirs[..], &keys).unwrap().unwrap(),
        Vec::new(),
    );
    io::copy(&mut reader, &mut ours).unwrap();
    assert!(ours == expected);
}

#[test]
fn backups_of_a_cluster_that_lost_its_data_do_not_replace_the_last_good_one() {
    let mut fixture = Fixture::new(&["a=1 b=2 c=3"]);
    fixture.back_up(DAY, &[]);
    fixture.stores = Fixture::new(&["x=1"]).stores;
    fixture.back_up(2 * DAY, &[]);
    let catalog = fixture.archive.catalog().unwrap();
    let plan = catalog.plan(&Policy::parse("0", "none").unwrap(), 3 * DAY);
    assert_eq!(plan[0].1, ["before-reset"]);
    let refusal = catalog.select("latest").unwrap_err().to_string();
    assert!(refusal.contains(&plan[0].0.id.short()), "{refusal}");
}

#[test]
fn pruning_keeps_foreign_damaged_and_new_unfinished_files() {
    let fixture = Fixture::new(&["a=1"]);
    let [expired, abandoned, running, intact, damaged] =
        [1, 2, 8, 9, 10].map(|day| fixture.back_up(day * DAY / 4, &[]));
    let foreign = [
        expired.snapshot.with_extension("db.bak"),
        expired.snapshot.with_file_name("mine.db"),
    ];
    foreign.iter().for_each(|path| fs::write(path, "").unwrap());
    fs::remove_dir_all(fixture.dir.path().join("0000000000000007/ends")).unwrap();
    for path in [&abandoned.manifest, &running.manifest, &damaged.snapshot] {
        fs::remove_file(path).unwrap();
    }
    let catalog = fixture.archive.catalog().unwrap();
    for (entry, reasons) in catalog.plan(&Policy::parse("0", "none").unwrap(), 11 * DAY / 4) {
        if reasons.is_empty() {
            fixture.archive.delete(entry).unwrap();
        }
    }
    for path in foreign.iter().chain([
        &running.snapshot,
        &intact.snapshot,
        &intact.manifest,
        &damaged.manifest,
    ]) {
        assert!(path.exists(), "{path:?}");
    }
    assert_eq!(fs::read_dir(disk::parent(&intact.snapshot)).unwrap().count(), 6);
    assert!(matches!(
        catalog.select("latest").unwrap().state,
        State::Damaged(_)
    ));
}

#[test]
fn each_change_names_a_revision_with_its_value_also_after_compactions() {
    let fixture = Fixture::new(&[""]);
    let (mut tracker, mut snapshots, mut found) = (ChangeTracker::default(), Vec::new(), Vec::new());
    for script in ["a=1 b=2 c=3 d=4", "", "-a d=5 -b compact c=6 -c"] {
        fixture.apply(script);
        snapshots.push(fixture.draft().snapshot);
        for change in tracker.advance(snapshots.last().unwrap(), ALL).unwrap() {
            let read = |snapshot: &Snapshot| snapshot.range((&change.key, &[]), change.readable_at?).ok();
            let pairs = snapshots.iter().find_map(read).unwrap();
            let value = mvcc::Record::decode(&pairs[0]).unwrap().value;
            let sign = if change.kind == ChangeKind::Delete {
                "-"
            } else {
                ""
            };
            found.push(format!(
                "{sign}{}={}",
                change.key.escape_ascii(),
                value.escape_ascii()
            ));
        }
    }
    assert_eq!(found.join(" "), "a=1 b=2 c=3 d=4 -a=1 d=5 -b=2 c=6 -c=6");
}

/// A target that corrupts files with the given suffix as it stores them, and fails to delete them.
struct Faulty(Arc<dyn Target>, &'static str);

impl Target for Faulty {
    fn write(&self, path: &str, content: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        if path.ends_with(self.1) {
            bytes[40] ^= 1;
        }
        self.0.write(path, &mut &bytes[..])
    }
    fn read(&self, path: &str) -> io::Result<Box<dyn io::Read + '_>> {
        self.0.read(path)
    }
    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.0.list(folder)
    }
    fn delete(&self, path: &str) -> io::Result<()> {
        match path.ends_with(self.1) {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => self.0.delete(path),
        }
    }
}

#[test]
fn a_backup_fails_if_the_target_changes_one_of_its_files() {
    for ending in [".db.zst", name::MANIFEST] {
        let mut fixture = Fixture::new(&["a=1"]);
        fixture.archive.location.target = Arc::new(Faulty(fixture.archive.location.target, ending));
        let stored = fixture
            .archive
            .store(&fixture.draft(), &StoreOptions::default(), &QUIET);
        assert!(matches!(stored, Err(Error::Damaged { .. })), "{ending}");
    }
}

#[test]
fn an_interrupted_deletion_leaves_no_manifest_without_its_snapshot() {
    let mut fixture = Fixture::new(&["a=1"]);
    fixture.back_up(0, &[]);
    let archive = &mut fixture.archive;
    archive.location.target = Arc::new(Faulty(archive.location.target.clone(), name::MANIFEST));
    assert!(archive.delete(&archive.catalog().unwrap().entries[0]).is_err());
    assert!(fixture.fetch(&[]).is_ok());
}
