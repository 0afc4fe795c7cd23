//! Imports and exports with an engine in memory. The black-box tests in `journal_commands.rs` use PostgreSQL and kine.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use journal_protocol::{
    Append, Batch, Caller, Description, Engine, Error, ErrorKind, Founding, Halt, Located, Position, Profile,
    Resume, Rows, Snapshot, Tables, Upload,
};
use mvcc::schema::{self, Rows as _};
use prost::Message;
use types::{LogIndex, Lookup, MemberId, Revision};

use crate::data::{FirstSnapshot, Scratch};
use crate::error::{Error as Failure, HostError};
use crate::export::{self, Exported};
use crate::host::{Host, Output};
use crate::replace::{Replacement, revision_floor};
use crate::{import, kine, source};

struct Quiet;

impl Host for Quiet {
    fn note(&self, _: &str) {}

    fn progress(&self, _: &'static str) -> Box<dyn FnMut(u64, u64)> {
        Box::new(|_, _| {})
    }

    fn create_file(&self, path: &Path) -> Result<Box<dyn Output>, HostError> {
        Ok(Box::new(File::create_new(path)?))
    }
}

impl Output for File {
    fn file(&mut self) -> (&mut File, &Path) {
        (self, Path::new("file"))
    }

    fn finish(self: Box<Self>) -> Result<(), HostError> {
        Ok(())
    }
}

/// Calls `hook` before each request with the method's name, and again afterwards with the name `"reply"`. An error
/// from the hook takes the place of the response.
struct Hooked<'a, F>(&'a mut Tables, F);

macro_rules! hooked {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        impl<F: FnMut(&str, &mut Tables) -> Result<(), Error>> Engine for Hooked<'_, F> {
            $(fn $name(&mut self, $($arg: $type),*) -> Result<$result, Error> {
                (self.1)(stringify!($name), self.0)?;
                let result = self.0.$name($($arg),*);
                (self.1)("reply", self.0).and(result)
            })*
        }
    };
}

hooked! {
    describe() -> Description;
    locate(position: &Position, index: LogIndex) -> Located;
    shares_log(own: &Position, snapshot: &Position) -> Lookup<()>;
    rows(position: &Position) -> Option<Rows>;
    begin_upload(id: u64) -> ();
    put_chunk(id: u64, number: u32, data: &[u8]) -> bool;
    chunk(id: u64, number: u32) -> Option<Bytes>;
    commit_snapshot(snapshot: &Snapshot) -> bool;
    trim() -> bool;
    found(founding: &Founding) -> bool;
    seal() -> ();
}

/// An engine that runs `act` just before the first call of `method`.
fn interrupted<'a>(
    tables: &'a mut Tables,
    method: &'a str,
    act: impl FnOnce(&mut Tables) + 'a,
) -> impl Engine + 'a {
    let mut act = Some(act);
    Hooked(tables, move |name: &str, tables: &mut Tables| {
        if let Some(act) = act.take_if(|_| name == method) {
            act(tables);
        }
        Ok(())
    })
}

/// Lists a member at `position`, and returns it.
fn join(tables: &mut Tables, id: u64, position: Position) -> Caller {
    let journal = tables.describe().unwrap();
    let caller = Caller {
        cluster_id: journal.cluster_id,
        member: MemberId(id),
        epoch: journal.last.row + 1,
        position,
    };
    let profile = Profile {
        name: format!("m{id}"),
        client_urls: vec![format!("http://m{id}:2379")],
        version: api::version::ReleaseLine::V3_7.version(),
    };
    let resume = Resume {
        caller,
        profile,
        is_new: true,
        replaces: None,
        opens_gate: true,
    };
    tables.resume(&resume).unwrap();
    caller
}

fn append(tables: &mut Tables, request: pb::InternalRaftRequest) {
    let last = tables.describe().unwrap().last;
    let caller = join(tables, 1, last);
    let header = Some(pb::RequestHeader {
        id: last.row + 1,
        ..Default::default()
    });
    let entry = pb::InternalRaftRequest { header, ..request }.encode_to_vec();
    let data = Batch {
        entries: vec![(wal::EntryKind::Normal, entry.into())],
        ..Batch::default()
    }
    .encode();
    let append = Append {
        digest: Batch::digest(&data),
        data,
        entries: 1,
        leases: Vec::new(),
        term: None,
        new_leader: None,
        expiries: None,
    };
    tables.append(&caller, &append).unwrap();
}

fn put(tables: &mut Tables, key: &'static str) {
    let put = Some(pb::PutRequest {
        key: key.into(),
        ..Default::default()
    });
    append(
        tables,
        pb::InternalRaftRequest {
            put,
            ..Default::default()
        },
    );
}

fn journal_with(keys: &[&'static str]) -> Tables {
    let mut tables = Tables::default();
    assert!(import::create(&mut tables, &Quiet).unwrap().is_new);
    keys.iter().for_each(|key| put(&mut tables, key));
    tables
}

/// Stores a snapshot of the whole log, and trims, as a leader does.
fn store_snapshot(tables: &mut Tables) {
    let (exported, last) = (
        export::export(tables, false, &Quiet).unwrap(),
        tables.describe().unwrap().last,
    );
    let mut upload = Upload::begin(tables, last.row, last).unwrap();
    for chunk in exported.scratch.open().unwrap().snapshot().stream().into_chunks() {
        upload.put(tables, &chunk.unwrap()).unwrap();
    }
    assert!(tables.commit_snapshot(&upload.snapshot()).unwrap());
    tables.trim().unwrap();
}

fn pairs(scratch: &Scratch) -> Vec<KeyValue> {
    let rows = scratch.open().unwrap().snapshot().rows(schema::KEY).unwrap();
    rows.into_iter()
        .map(|(_, pair)| KeyValue::decode(pair).unwrap())
        .collect()
}

/// The keys of all revisions, run together.
fn keys(exported: Result<Exported, Failure>) -> String {
    let pairs = pairs(&exported.unwrap().scratch);
    pairs
        .iter()
        .map(|pair| String::from_utf8_lossy(&pair.key))
        .collect()
}

fn data_of(tables: &mut Tables, bump: i64) -> FirstSnapshot {
    FirstSnapshot::prepare(
        export::export(tables, false, &Quiet).unwrap().scratch,
        bump,
        Revision::ZERO,
        &Quiet,
    )
    .unwrap()
}

#[test]
fn creating_twice_or_at_the_same_time_gives_one_journal() {
    for method in ["begin_upload", "put_chunk", "chunk", "found"] {
        let (mut tables, mut winner) = (Tables::default(), None);
        let rival = |tables: &mut Tables| {
            winner = import::create(tables, &Quiet).ok();
            put(tables, "a");
        };
        let loser = import::create(&mut interrupted(&mut tables, method, rival), &Quiet).unwrap();
        assert_eq!(
            (loser.cluster_id, loser.is_new),
            (winner.unwrap().cluster_id, false),
            "{method}"
        );
        assert_eq!(import::create(&mut tables, &Quiet).unwrap(), loser);
        assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "a");
    }
}

#[test]
fn an_import_that_dies_at_any_step_can_be_repeated() {
    let mut source = journal_with(&["n"]);
    for before in [Tables::default(), journal_with(&["o"])] {
        // The second run prepares its own copy, as a new process would.
        let (first, second) = (data_of(&mut source, 0), data_of(&mut source, 0));
        for steps in 0.. {
            let (mut tables, mut left) = (before.clone(), 0..steps);
            let old = import::existing(&mut tables).unwrap();
            let dying = |_: &str, _: &mut Tables| {
                left.next()
                    .map(drop)
                    .ok_or(Error::new(ErrorKind::TimedOut, "killed"))
            };
            let result = import::import(
                &mut Hooked(&mut tables, dying),
                &first,
                old.as_ref(),
                &mut |_: &mut dyn Engine| Ok(()),
                &Quiet,
            );
            let found = import::existing(&mut tables).unwrap();
            let is_done = found != old;
            let replaced = found.as_ref().filter(|_| old.is_some());
            let outcome = import::import(
                &mut tables,
                &second,
                replaced,
                &mut |_: &mut dyn Engine| Ok(()),
                &Quiet,
            )
            .unwrap();
            assert_eq!(outcome.is_new, !is_done, "after {steps} steps");
            assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "n");
            if result.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn an_import_only_discards_the_journal_that_it_was_told_to() {
    let (data, mut tables) = (data_of(&mut journal_with(&["n"]), 0), journal_with(&["o"]));
    let (old, go_on) = (tables.describe().unwrap(), &mut |_: &mut dyn Engine| Ok(()));
    assert!(matches!(
        import::import(&mut tables, &data, None, go_on, &Quiet),
        Err(Failure::Occupied(_))
    ));
    assert!(
        import::import(
            &mut tables,
            &data,
            Some(&old),
            &mut |_: &mut dyn Engine| Err(Failure::SourceInUse(String::new())),
            &Quiet
        )
        .is_err()
    );
    assert_eq!(tables.describe().unwrap(), old);
    for method in ["begin_upload", "found"] {
        let mut tables = tables.clone();
        let rival = |tables: &mut Tables| {
            let data = data_of(&mut journal_with(&["r"]), 0);
            import::import(
                tables,
                &data,
                Some(&old),
                &mut |_: &mut dyn Engine| Ok(()),
                &Quiet,
            )
            .unwrap();
        };
        assert!(
            import::import(
                &mut interrupted(&mut tables, method, rival),
                &data,
                Some(&old),
                go_on,
                &Quiet
            )
            .is_err()
        );
        assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "r", "{method}");
    }
    // Replacing a journal with the file that it began with undoes the writes since then.
    for _ in 0..2 {
        let old = tables.describe().unwrap();
        assert!(
            import::import(&mut tables, &data, Some(&old), go_on, &Quiet)
                .unwrap()
                .is_new
        );
        assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "n");
        put(&mut tables, "x");
    }
}

#[test]
fn a_first_snapshot_has_no_members_or_alarms_and_can_have_a_higher_revision() {
    let mut tables = journal_with(&["a", "b"]);
    let alarm = Some(pb::AlarmRequest {
        action: 1,
        member_id: 7,
        alarm: 1,
    });
    append(
        &mut tables,
        pb::InternalRaftRequest {
            alarm,
            ..Default::default()
        },
    );
    let scratch = export::export(&mut tables, false, &Quiet).unwrap().scratch;
    let mut batch = bbolt::Batch::new();
    let member = state_machine::Member {
        id: MemberId(7),
        ..Default::default()
    };
    batch.put(schema::MEMBERS.as_bytes(), "7".into(), member.to_json().into());
    scratch.open().unwrap().commit(&batch).unwrap();
    assert_eq!(
        schema::alarms(&scratch.open().unwrap().snapshot()).unwrap().len(),
        1
    );

    let data = FirstSnapshot::prepare(scratch, 100, Revision::ZERO, &Quiet).unwrap();
    assert_eq!(
        (data.index, data.source_revision, data.revision),
        (LogIndex(4), Revision(3), Revision(103))
    );
    let rows = data.db.snapshot();
    assert!(schema::members(&rows).unwrap().is_empty() && schema::alarms(&rows).unwrap().is_empty());
    assert_eq!(schema::compactions(&rows).unwrap().scheduled, Some(Revision(103)));
}

#[test]
fn only_intact_files_are_imported() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    let mut output = File::create(&path).unwrap();
    export::export(&mut journal_with(&["a"]), false, &Quiet)
        .unwrap()
        .scratch
        .save(&mut output)
        .unwrap();
    let whole = std::fs::read(&path).unwrap();
    let (pages, mut flipped) = (&whole[..whole.len() - 32], whole.clone());
    flipped[9000] ^= 1;
    for (content, expected) in [
        (&whole[..], Ok(Revision(2))),
        (pages, Ok(Revision(2))),
        (&[], Err("is not a snapshot")),
        (&[0; 16384], Err("is not a snapshot")),
        (&whole[..whole.len() - 1], Err("is incomplete")),
        (&whole[..8192], Err("the temporary copy")),
        (&flipped, Err("doesn't match its checksum")),
    ] {
        std::fs::write(&path, content).unwrap();
        // A halted member holds the lock on its data file.
        let member = std::fs::File::open(&path).unwrap();
        member.lock().unwrap();
        match (
            Scratch::copy_of(&path, &Quiet)
                .and_then(|copy| FirstSnapshot::prepare(copy, 0, Revision::ZERO, &Quiet)),
            expected,
        ) {
            (Ok(data), Ok(revision)) => assert_eq!(data.revision, revision),
            (Err(failure), Err(text)) => assert!(failure.to_string().contains(text), "{text}: {failure:?}"),
            (result, _) => panic!("expected {expected:?}, got {:?}", result.err()),
        }
    }
    // Without a checksum, damage can only be found by reading the data as a member would.
    let scratch = Scratch::new().unwrap();
    scratch.file.write_all_at(pages, 0).unwrap();
    let mut batch = bbolt::Batch::new();
    batch.put(
        schema::KEY.as_bytes(),
        mvcc::Rev::new(Revision(2), 0).to_bytes().to_vec().into(),
        "junk".into(),
    );
    scratch.open().unwrap().commit(&batch).unwrap();
    assert!(FirstSnapshot::prepare(scratch, 0, Revision::ZERO, &Quiet).is_err());
}

#[test]
fn an_export_survives_a_damaged_snapshot_and_trimming() {
    let mut tables = journal_with(&["a"]);
    store_snapshot(&mut tables);
    put(&mut tables, "b");
    for method in ["chunk", "rows"] {
        let leader = |tables: &mut Tables| {
            for key in ["c", "d"] {
                put(tables, key);
                store_snapshot(tables);
            }
        };
        assert_eq!(
            keys(export::export(
                &mut interrupted(&mut tables.clone(), method, leader),
                false,
                &Quiet
            )),
            "abcd"
        );
    }
    tables.damage(1, true);
    assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "ab");
    assert_eq!(tables.describe().unwrap().halt, None);
}

#[test]
fn a_sealed_export_has_the_very_last_write() {
    let mut tables = journal_with(&["a"]);
    let exported = export::export(
        &mut interrupted(&mut tables, "seal", |tables| put(tables, "b")),
        true,
        &Quiet,
    );
    assert_eq!(keys(exported), "ab");
    assert_eq!(tables.describe().unwrap().halt, Some(Halt::Sealed));
    assert_eq!(keys(export::export(&mut tables, true, &Quiet)), "ab");
}

#[test]
fn an_export_that_cannot_succeed_does_not_seal_the_journal() {
    for (row, in_snapshot, expected) in [
        (2, false, "row 2 of the journal is damaged"),
        (0, true, "no intact snapshot"),
    ] {
        let mut tables = journal_with(&["a", "b"]);
        tables.damage(row, in_snapshot);
        let failure = export::export(&mut tables, true, &Quiet).err().unwrap();
        assert!(failure.to_string().contains(expected), "{failure:?}");
        assert_eq!(tables.describe().unwrap().halt, None);
    }
}

#[test]
fn lost_writes_fail_a_sealed_export() {
    for was_sealed in [false, true] {
        let mut tables = journal_with(&["a"]);
        let mut old_primary = tables.clone();
        put(&mut old_primary, "lost");
        if was_sealed {
            tables.seal().unwrap();
        }
        join(&mut tables, 2, old_primary.describe().unwrap().last);
        assert!(
            export::export(&mut tables, true, &Quiet)
                .err()
                .unwrap()
                .to_string()
                .contains("The lost writes are on m2")
        );
        assert_eq!(keys(export::export(&mut tables, false, &Quiet)), "a");
        assert!(export::lost_writes(&tables.describe().unwrap()).is_some());
    }
}

/// Prepares to replace a journal with the data of `source`. Returns the keys that were saved to a file, if any.
fn secure(engine: &mut dyn Engine, source: &Tables, may_discard: bool) -> Result<Option<String>, String> {
    let dir = tempfile::tempdir().unwrap();
    let replacement = Replacement {
        data: &data_of(&mut source.clone(), 1000),
        may_discard,
        save_to: dir.path().join("old.db"),
    };
    let is_saved = replacement
        .secure(engine, &mut || Ok(()), &Quiet)
        .map_err(|failure| failure.to_string())?;
    Ok(is_saved.then(|| {
        let pairs = pairs(&Scratch::copy_of(&replacement.save_to, &Quiet).unwrap());
        pairs
            .iter()
            .map(|pair| String::from_utf8_lossy(&pair.key))
            .collect()
    }))
}

#[test]
fn a_rescue_discards_no_write_unless_it_is_told_to() {
    // The member has the lost writes `l` and `m`. Each case has the journal's writes since that loss.
    for (later, is_from_member, refusal, saved) in [
        (&[][..], true, None, Some("a")),
        (&["x"], true, Some("1 of the journal's writes"), Some("ax")),
        (
            &["x", "y", "z"],
            true,
            Some("3 of the journal's writes"),
            Some("axyz"),
        ),
        (&[], false, Some("m2 still has"), Some("a")),
        (&["x", "y"], false, Some("m2 still has"), Some("axy")),
        (&["x", "y", "z"], false, Some("m2 still has"), Some("axyz")),
    ] {
        let mut tables = journal_with(&["a"]);
        let mut member = tables.clone();
        ["l", "m"].iter().for_each(|key| put(&mut member, key));
        later.iter().for_each(|key| put(&mut tables, key));
        join(&mut tables, 2, member.describe().unwrap().last);
        let source = if is_from_member { member } else { tables.clone() };
        match (secure(&mut tables, &source, false), refusal) {
            (Ok(Some(_)), None) => {}
            (Err(text), Some(expected)) if text.contains(expected) => {}
            other => panic!("{later:?}: {other:?}"),
        }
        assert_eq!(secure(&mut tables, &source, true).unwrap().as_deref(), saved);
    }
}

#[test]
fn a_rescue_goes_ahead_but_names_what_it_cannot_rule_out() {
    for (in_journal, on_other_member, expected) in [
        (&[][..], None, "compaction hides"),
        (&["x", "s"], None, "the key \"x\""),
        (&[], Some("y"), "m2 or m3"),
        (&[], None, "on m1 or m2"),
    ] {
        let mut tables = journal_with(&["a"]);
        let (mut member, mut other) = (tables.clone(), tables.clone());
        ["a", "s", "a"].iter().for_each(|key| put(&mut member, key));
        let mut compact = pb::InternalRaftRequest::default();
        compact.compaction.get_or_insert_default().revision = 5;
        append(&mut member, compact);
        in_journal.iter().for_each(|key| put(&mut tables, key));
        join(&mut tables, 2, member.describe().unwrap().last);
        if let Some(key) = on_other_member {
            put(&mut other, key);
            join(&mut tables, 3, other.describe().unwrap().last);
        }
        let replacement = Replacement {
            data: &data_of(&mut member, 1000),
            may_discard: false,
            save_to: "unused".into(),
        };
        let old = export::export(&mut tables, false, &Quiet).unwrap();
        let losses = replacement
            .losses(&tables.describe().unwrap(), Some(&old))
            .unwrap();
        assert!(losses.warnings.concat().contains(expected), "{losses:?}");
        assert_eq!(secure(&mut tables, &member, false), Ok(Some(keys(Ok(old)))));
    }
}

#[test]
fn a_second_restore_of_a_backup_continues_above_the_journal() {
    let (mut backup, mut tables) = (journal_with(&["a"]), journal_with(&["a", "b"]));
    let mut restore = |tables: &mut Tables| {
        let old = tables.describe().unwrap();
        let floor = revision_floor(tables, Some(&old), 100, &Quiet);
        let file = export::export(&mut backup, false, &Quiet).unwrap().scratch;
        let data = FirstSnapshot::prepare(file, 100, floor, &Quiet).unwrap();
        let outcome = import::import(
            tables,
            &data,
            Some(&old),
            &mut |_: &mut dyn Engine| Ok(()),
            &Quiet,
        );
        (data.revision.0, outcome.unwrap().is_new)
    };
    assert_eq!(restore(&mut tables), (103, true));
    assert_eq!(restore(&mut tables), (103, false));
    put(&mut tables, "c");
    assert_eq!(restore(&mut tables), (204, true));
    put(&mut tables, "d");
    tables.damage(1, false);
    assert_eq!(restore(&mut tables), (305, true));
}

#[test]
fn a_lease_that_does_not_run_down_has_been_renewed() {
    for (before, after, expected) in [
        (2, 2, true),
        (9, 7, true),
        (9, 5, false),
        (2, 0, false),
        (2, -1, false),
    ] {
        assert_eq!(
            source::was_renewed(before, after),
            expected,
            "{before} to {after}"
        );
    }
}

#[test]
fn going_back_to_a_backup_saves_the_very_last_write_or_fails() {
    let (backup, mut tables) = (journal_with(&["a"]), journal_with(&["a", "b"]));
    let mut damaged = tables.clone();
    damaged.damage(2, false);
    assert!(
        secure(&mut damaged, &backup, true)
            .unwrap_err()
            .contains("can't be saved")
    );
    assert_eq!(secure(&mut damaged, &tables, false), Ok(None));
    let mut busy = interrupted(&mut tables, "seal", |tables| put(tables, "c"));
    assert_eq!(secure(&mut busy, &backup, false).unwrap().unwrap(), "abc");
}

#[test]
fn a_journal_that_is_replaced_at_the_prompt_is_not_sealed() {
    let (mut tables, has_asked) = (journal_with(&["a"]), std::cell::Cell::new(false));
    let dir = tempfile::tempdir().unwrap();
    let replacement = Replacement {
        data: &data_of(&mut journal_with(&["a"]), 1000),
        may_discard: true,
        save_to: dir.path().join("old.db"),
    };
    let mut engine = Hooked(&mut tables, |_: &str, tables: &mut Tables| {
        if has_asked.take() {
            *tables = journal_with(&["b", "c"]);
        }
        Ok(())
    });
    let mut confirm = || {
        has_asked.set(true);
        Ok(())
    };
    let result = replacement.secure(&mut engine, &mut confirm, &Quiet);
    assert!(matches!(result, Err(Failure::Overtaken)), "{result:?}");
    assert_eq!(tables.describe().unwrap().halt, None);
}

/// Answers as kine does. Its keys are sorted.
#[derive(Clone, Default)]
struct FakeKine {
    pairs: Vec<KeyValue>,
    header: pb::ResponseHeader,
    /// Whether lists end early without saying so.
    truncates: bool,
    /// The prefix of the keys that no range covers, as with a collation that ignores punctuation.
    hides: Option<&'static str>,
}

impl kine::Kine for FakeKine {
    async fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
        let range = request.key..request.range_end;
        let mut kvs: Vec<KeyValue> = self
            .pairs
            .iter()
            .filter(|pair| {
                let is_hidden = self
                    .hides
                    .is_some_and(|prefix| pair.key.starts_with(prefix.as_bytes()));
                range.end == "\0" || (range.contains(&pair.key) && !is_hidden)
            })
            .cloned()
            .collect();
        let count = kvs.len() as i64;
        kvs.truncate(request.limit as usize);
        Ok(pb::RangeResponse {
            header: Some(self.header),
            more: count > request.limit && !self.truncates,
            kvs,
            count,
        })
    }
}

#[test]
fn a_copy_of_kine_has_every_key_with_its_revisions() {
    let pair = |key: &str, create_revision, mod_revision, version, lease| KeyValue {
        key: key.to_owned().into(),
        value: key.to_owned().into(),
        create_revision,
        mod_revision,
        version,
        lease,
    };
    let mut fake = FakeKine::default();
    fake.pairs
        .extend((100..1300).map(|at| pair(&format!("/registry/{at:04}"), at, at, 0, 0)));
    fake.pairs.extend([
        pair("compact_rev_key", 0, 1, 0, 0),
        pair("compact_rev_key", 2, 3, 9, 0),
        pair("event", 4, 5, 0, 3600),
        pair("é", 6, 6, 0, -1),
    ]);
    let copy = |fake: &FakeKine| {
        let (scratch, runtime) = (
            Scratch::empty_cluster().unwrap(),
            tokio::runtime::Builder::new_current_thread().build(),
        );
        let copied = runtime
            .unwrap()
            .block_on(kine::copy(&mut fake.clone(), &scratch, &Quiet));
        copied.map(|_| scratch).map_err(|failure| failure.to_string())
    };
    // If kine's last change was no put, it may have been a deletion, which no watch may skip.
    for (revision, compacted) in [(1299, 1299), (1300, 1301)] {
        fake.header.revision = revision;
        let scratch = copy(&fake).unwrap();
        let pairs = pairs(&scratch);
        assert_eq!(pairs.len(), 1203);
        let expected = [
            pair("compact_rev_key", 2, 3, 9, 0),
            pair("event", 4, 5, 2, 3600),
            pair("é", 6, 6, 1, 0),
            pair("/registry/0100", 100, 100, 1, 0),
        ];
        assert_eq!(pairs[..4], expected);
        let data = FirstSnapshot::prepare(scratch, 0, Revision::ZERO, &Quiet).unwrap();
        let leases = schema::leases(&data.db.snapshot()).unwrap();
        assert_eq!(
            leases
                .iter()
                .map(|lease| (lease.id.0, lease.ttl))
                .collect::<Vec<_>>(),
            [(3600, 3600)]
        );
        assert_eq!(
            schema::compactions(&data.db.snapshot()).unwrap().finished,
            Some(Revision(compacted))
        );
    }
    for (prefix, expected) in [("/", "lists only 4,"), ("/registry/0777", "lists only 1203,")] {
        let hiding = FakeKine {
            hides: Some(prefix),
            ..fake.clone()
        };
        assert!(copy(&hiding).err().unwrap().contains(expected), "{prefix}");
    }
    let empty = FakeKine {
        pairs: vec![pair("/registry/health", 2, 2, 0, 0)],
        ..fake.clone()
    };
    assert!(copy(&empty).err().unwrap().contains("no keys except its own"));
    fake.truncates = true;
    assert_eq!(
        copy(&fake).err().unwrap(),
        "kine counted 1200 keys, but listed 500"
    );
    fake.header.cluster_id = 1;
    assert!(copy(&fake).err().unwrap().contains("not kine"));
}
