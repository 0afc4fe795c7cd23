//! Tests what the model test cannot observe: counters, step limits, failed commits and schema rows.

use api::version::{ReleaseLine, Version};
use disk::mem::MemDisk;
use mvcc::{
    CompactionNext, HistoryLimits, RangeOptions, Record, Rev, RevKey, Store, StoreOptions, Wait, schema,
};
use types::{LeaseId, LogIndex, MemberId, Revision, Term};

fn open() -> (Store, MemDisk) {
    let disk = MemDisk::new();
    let db = bbolt::Db::open(&disk.shared(), "/db".as_ref(), bbolt::Options::default()).unwrap();
    let options = StoreOptions {
        compaction_batch: 100,
        ..StoreOptions::default()
    };
    let (mut store, _) = Store::open(db, options).unwrap();
    commit(&mut store);
    (store, disk)
}

fn commit(store: &mut Store) {
    let job = store.take_commit(false).unwrap();
    assert!(store.is_committing());
    store.committed(job.run()).unwrap();
    assert!(!store.is_committing());
}

/// Runs one transaction from a space-separated script, in which `a` puts the key `a`, `-a` deletes it, and `?` counts a
/// range read.
fn write(store: &mut Store, ops: &str) {
    let mut txn = store.begin();
    for op in ops.split(' ') {
        match op.strip_prefix('-') {
            Some(key) => drop(txn.delete_range(key.as_bytes(), b"")),
            None if op == "?" => txn.count_range(),
            None => drop(txn.put(op.as_bytes(), b"value", LeaseId::NONE)),
        }
    }
    txn.end();
}

fn with(txns: &[&str]) -> Store {
    let (mut store, _) = open();
    txns.iter().for_each(|ops| write(&mut store, ops));
    store
}

/// Compacts at the current revision. Returns whether each scan asked for an urgent commit.
fn compact(store: &mut Store) -> Vec<bool> {
    store.schedule_compaction(store.revision()).unwrap();
    let mut urgent = Vec::new();
    while store.is_compacting() {
        match store.compaction_next() {
            CompactionNext::Idle => panic!("the compaction is unfinished"),
            CompactionNext::Again => {}
            CompactionNext::Waits => commit(store),
            CompactionNext::Scan(mut scan) => {
                assert!(matches!(store.compaction_next(), CompactionNext::Waits) && !store.pending().urgent);
                scan.run().unwrap();
                store.compaction_scanned(*scan).unwrap();
                urgent.push(store.pending().urgent);
                if store.pending().urgent {
                    commit(store);
                }
            }
        }
    }
    urgent
}

#[test]
fn a_transaction_counts_as_one_only_with_several_operations() {
    let mut store = with(&[]);
    for (ops, txns) in [("a", 0), ("b c", 1), ("d -a", 2), ("? e", 3), ("-b", 3)] {
        write(&mut store, ops);
        assert_eq!(store.counts().txns, txns, "{ops}");
    }
    store.count_reads(1);
    let counts = store.counts();
    assert_eq!(
        [counts.ranges, counts.puts, counts.deletes, counts.put_bytes],
        [2, 5, 2, 30]
    );
    let view = store.publish().view;
    assert_eq!([store.keys(), view.keys()], [3, 3]);
    assert!(mvcc::KeyIndex::default().is_empty());
}

#[test]
fn the_changes_of_a_failed_commit_are_pending_again() {
    let (mut store, disk) = open();
    write(&mut store, &format!("a b {}", "c".repeat(100_000)));
    store.backend().put(schema::AUTH, b"row", b"1");
    store.schedule_compaction(Revision(2)).unwrap();
    while matches!(store.compaction_next(), CompactionNext::Again) {}
    let bytes = store.pending().bytes;
    disk.set_copy_on_write(true);
    disk.set_space(Some(0));
    for copies in [false, true] {
        let job = store.take_commit(false).unwrap();
        assert_eq!(job.ops(), 5);
        let mut done = if copies { job.copying_if_full() } else { job }.run();
        assert_eq!(done.take_copy().is_some(), copies);
        store.committed(done).unwrap_err();
        let pending = store.pending();
        assert_eq!((pending.ops, pending.bytes, pending.urgent), (5, bytes, true));
    }
    disk.set_space(None);
    commit(&mut store);
    assert_eq!(
        store
            .db()
            .snapshot()
            .get(b"auth", b"row", Wait::Block)
            .unwrap()
            .unwrap(),
        "1"
    );
}

#[test]
fn a_commit_writes_only_new_rows_and_no_unknown_index_or_term() {
    for (index, term, rows) in [(0, 3, 0), (2, 0, 1), (2, 3, 2)] {
        let mut store = with(&["a", "b"]);
        commit(&mut store);
        write(&mut store, "c");
        store.set_consistent(LogIndex(index), Term(term));
        assert_eq!(store.take_commit(false).unwrap().batch().len(), 1 + rows);
    }
}

#[test]
fn each_scan_that_deletes_rows_asks_for_a_commit() {
    assert_eq!(compact(&mut with(&["a"; 201])), [true, true, false]);
}

#[test]
fn the_previous_pair_of_an_event_is_from_before_its_transaction() {
    let published = with(&["a", "a a"]).publish();
    let modified = |kv: &[u8]| Record::decode(kv).unwrap().modified;
    let facts = published.events.events.iter().map(|event| {
        let previous = published.view.previous(event, Wait::Block).unwrap();
        (
            event.is_create(),
            modified(event.kv()),
            previous.as_deref().map(modified),
        )
    });
    assert_eq!(
        Vec::from_iter(facts),
        [(true, 2, None), (false, 3, Some(2)), (false, 3, Some(2))].map(|(created, main, before)| (
            created,
            Revision(main),
            before.map(Revision)
        ))
    );
    assert!(
        published
            .events
            .revisions()
            .map(|(main, events)| (main.0, events.len()))
            .eq([(2, 1), (3, 2)])
    );
}

#[test]
fn a_history_ends_after_the_revision_that_reaches_a_limit() {
    let view = with(&["a b", "c", "d"]).publish().view;
    for (bytes_max, rows_max, next) in [(999, 0, 3), (999, 1, 3), (999, 3, 4), (1, 99, 3), (999, 99, 5)] {
        let history = view
            .history(
                Revision(1),
                Revision(4),
                HistoryLimits { bytes_max, rows_max },
                &mut |_| true,
                Wait::Block,
            )
            .unwrap();
        assert_eq!(history.next, Revision(next), "{bytes_max} bytes, {rows_max} rows");
    }
    let mut rows = 0;
    view.rows(Rev::new(Revision(2), 1), Wait::Block, |_, _| {
        rows += 1;
        Ok(true)
    })
    .unwrap();
    assert_eq!(rows, 3);
}

#[test]
fn a_range_is_left_unread_only_above_its_limit() {
    let view = with(&["a b c"]).publish().view;
    let range = |bytes_max| {
        view.range(
            &RangeOptions {
                range_end: b"\0",
                bytes_max,
                ..Default::default()
            },
            Wait::Block,
        )
        .unwrap()
    };
    let bytes = range(None).kvs.concat().len();
    assert_eq!(
        [bytes, bytes - 1].map(|max| range(Some(max)).unread.len()),
        [0, 3]
    );
    let reader = view.reader();
    assert_eq!(
        [
            reader.visit_cost(b"a", b"z", 9),
            reader.count_cost(b"a", b"z", Revision(1), 9)
        ],
        [3, 3]
    );
}

#[test]
fn the_last_change_hides_deletions_before_the_compaction() {
    let mut store = with(&["a b c", "-a", "-b"]);
    store.schedule_compaction(Revision(4)).unwrap();
    let reader = store.reader();
    assert_eq!(reader.compact_revision(), Revision(4));
    assert_eq!(
        [b"a", b"b", b"c"].map(|key| reader.last_change(key, Revision(4)).map(|found| found.rev.main)),
        [None, Some(Revision(4)), Some(Revision(2))]
    );
}

#[test]
fn hashes_name_the_revisions_of_the_store_and_of_the_file() {
    let mut store = with(&["a b"]);
    commit(&mut store);
    write(&mut store, "c");
    let view = store.publish().view;
    assert_eq!(
        (
            view.hash().revision(),
            view.hash_kv(Revision(2)).unwrap().current_revision()
        ),
        (Revision(2), Revision(3))
    );
    assert_eq!(mvcc::status_of_file(&view.db).unwrap().rows, 2);
}

#[test]
fn keys_stay_intact_when_leaves_split_and_merge() {
    // In the last case, each key is long enough to fill a leaf by itself. The separator keys in the branches are then
    // very long too, which forces the branches to split.
    for (count, prefix_len, kept_each) in [(600, 0, 9), (600, 0, 1), (12, 70_000, 2)] {
        let keys = Vec::from_iter((0..count).map(|number| format!("{}{number:03}", "k".repeat(prefix_len))));
        let mut store = with(&[&keys.join(" "), &keys.join(" ")]);
        for (_, key) in keys.iter().enumerate().filter(|(at, _)| at % kept_each != 0) {
            write(&mut store, &format!("-{key}"));
        }
        compact(&mut store);
        let kept = Vec::from_iter(keys.iter().step_by(kept_each).cloned());
        write(&mut store, &kept.join(" "));
        commit(&mut store);
        let (reopened, _) = Store::open(store.db().clone(), StoreOptions::default()).unwrap();
        for store in [store, reopened] {
            let mut found = Vec::new();
            store.reader().visit(b"0", b"\0", store.revision() - 1, |key, _| {
                found.push(String::from_utf8(key.to_vec()).unwrap());
                true
            });
            assert!(found == kept, "{count} keys");
        }
    }
}

#[test]
fn a_migration_stores_the_version_from_3_6_on() {
    let (mut store, version) = (with(&[]), |minor| Version::new(3, minor, 0));
    for (from, to, stored) in [(5, 7, Some(7)), (7, 6, Some(6)), (6, 5, None)] {
        schema::migrate(store.backend(), version(from), version(to), ReleaseLine::V3_7).unwrap();
        assert_eq!(
            schema::stored_version(store.backend()).unwrap(),
            stored.map(version)
        );
    }
}

#[test]
fn a_deleted_member_is_recorded_as_removed() {
    let mut store = with(&[]);
    schema::delete_member(store.backend(), MemberId(7));
    assert_eq!(schema::removed_members(store.backend()).unwrap(), [MemberId(7)]);
}

#[test]
fn rare_bytes_have_the_meaning_that_go_gives_them() {
    let mut json = String::new();
    schema::push_go_string(&mut json, "\r\t\u{8}\u{c}");
    assert_eq!(json, r#""\r\t\b\f""#);
    assert!(Record::decode(&[0, 0]).is_none());
    assert!(RevKey::decode(&Rev::new(Revision::ZERO, 0).to_bytes()).is_ok());
}

#[test]
fn deleted_keys_are_read_at_an_earlier_revision() {
    let view = with(&["a b", "-a -b"]).publish().view;
    let options = RangeOptions {
        range_end: b"\0",
        revision: Revision(2),
        ..Default::default()
    };
    assert_eq!(view.range(&options, Wait::Block).unwrap().kvs.len(), 2);
}

#[test]
fn a_view_reads_the_newest_file_after_a_renewal() {
    let (mut store, mut batch) = (with(&[]), bbolt::Batch::new());
    batch.create_bucket(b"other");
    let txid = store.db().commit(&batch).unwrap().txid;
    store.renew_snapshot();
    assert_eq!(store.publish().view.db.txid(), txid);
}
