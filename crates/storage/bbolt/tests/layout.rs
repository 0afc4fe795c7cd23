//! Tests at the level of single pages, using hand-built files and inspecting the pages that commits produce.

use bbolt::raw::{PageKind, RawFile, RawMeta};
use bbolt::{Batch, BucketUsage, Db, Error, Options, Shrink, Wait};
use disk::mem::MemDisk;
use disk::{Disk, Open};

use crate::common;

const PATH: &str = "/db";
const EIO: i32 = 5;
const ENOSPC: i32 = 28;

fn open(disk: &MemDisk) -> Result<Db, Error> {
    let options = Options {
        page_size: Some(1024),
        growth_bytes: 0,
        find_free_pages_later: true,
        ..Options::default()
    };
    Db::open(&disk.shared(), PATH.as_ref(), options)
}

fn raw(disk: &MemDisk) -> RawFile {
    RawFile::open(disk, PATH.as_ref(), Open::Write).unwrap()
}

/// Builds a page, apart from its number, from a short description:
///
/// - `leaf a b=5` is a leaf with the key `a` and a bucket `b` whose root is page 5.
/// - `branch a=4` is a branch whose key `a` points to page 4.
/// - `free 2 6 7` is a freelist with a count of 2 and the entries 6 and 7.
fn page(text: &str) -> Vec<u8> {
    let words: Vec<&str> = text.split(' ').collect();
    let number = |word: &str| word.parse::<u64>().unwrap();
    if words[0] == "free" {
        let entries = words[2..].iter().map(|word| number(word));
        return [0x10 | number(words[1]) << 16]
            .into_iter()
            .chain(entries)
            .flat_map(u64::to_le_bytes)
            .collect();
    }
    let (is_leaf, count) = (words[0] == "leaf", words.len() - 1);
    let (mut fields, mut data) = (vec![(1 + usize::from(is_leaf)) | count << 16, 0], Vec::new());
    for (at, word) in words[1..].iter().enumerate() {
        let (key, id) = word
            .split_once('=')
            .map_or((*word, 0), |(key, id)| (key, number(id) as usize));
        let position = 16 * (count - at) + data.len();
        data.extend(key.bytes());
        if is_leaf {
            fields.extend([usize::from(id > 0), position, key.len(), 16]);
            data.extend((id as u128).to_le_bytes());
        } else {
            fields.extend([position, key.len(), id, 0]);
        }
    }
    fields
        .into_iter()
        .flat_map(|field| (field as u32).to_le_bytes())
        .chain(data)
        .collect()
}

/// Builds a file from comma-separated page descriptions, numbered from 3. Page 3 is the root of the bucket `b`.
fn file(pages: &str) -> MemDisk {
    let disk = MemDisk::new();
    drop(open(&disk).unwrap());
    let mut meta = RawMeta {
        root: 2,
        freelist: RawMeta::NO_FREELIST,
        txid: 5,
        ..raw(&disk).meta(1).unwrap()
    };
    let file = disk.open(PATH.as_ref(), Open::Write).unwrap();
    for (id, text) in (2_u64..).zip(["leaf b=3"].into_iter().chain(pages.split(", "))) {
        let mut bytes = [id.to_le_bytes().to_vec(), page(text)].concat();
        bytes.resize(1024, 0);
        file.write_at(&bytes, id * 1024).unwrap();
        meta.high_water = id + 1;
        if text.starts_with("free") {
            meta.freelist = id;
        }
    }
    meta.checksum = meta.sum();
    raw(&disk).write_meta(1, &meta).unwrap();
    disk
}

fn put(key: &'static str) -> Batch {
    let mut batch = Batch::new();
    batch.put(b"b", key.into(), "v".into());
    batch
}

/// Commits 100-byte keys with values of `len` bytes, or deletes the keys if `len` is `None`. Returns the bucket's
/// usage.
fn write(db: &Db, keys: impl IntoIterator<Item = u32>, len: Option<usize>) -> BucketUsage {
    let mut batch = Batch::new();
    batch.create_bucket(b"b");
    for key in keys.into_iter().map(|key| format!("{key:0100}").into()) {
        match len {
            Some(len) => batch.put(b"b", key, vec![1; len].into()),
            None => batch.delete(b"b", key),
        }
    }
    db.commit(&batch).unwrap();
    db.snapshot().usage().unwrap().remove(1)
}

#[test]
fn the_check_names_each_kind_of_damage() {
    for (pages, expected) in [
        ("leaf a, free 1 3", "page 3: reachable freed"),
        ("leaf a, leaf b, free 0", "page 4: unreachable unfreed"),
        ("branch b=4 d=5, leaf a, leaf d", "page 4: first key below"),
        ("branch a=4 d=5, leaf a e, leaf d", "page 4: last key not below"),
        ("branch a=4 d=5, leaf a, leaf", "page 5: an empty leaf"),
        (
            "branch a=4 d=5, leaf a, branch d=6, leaf d",
            "page 6: a leaf that is not as deep",
        ),
    ] {
        let found = open(&file(pages)).unwrap().check();
        assert!(found[0].to_string().starts_with(expected), "{pages}: {found:?}");
    }
    let disk = file("leaf a, free 0");
    let db = open(&disk).unwrap();
    assert_eq!(db.check(), []);
    disk.flip(PATH.as_ref(), 1024 + 72, 1).unwrap();
    assert_eq!(db.check()[0].page, 1);
}

#[test]
fn reads_and_commits_refuse_a_key_in_the_wrong_leaf() {
    let corrupt_page = |error| match error {
        Error::Corrupt { page, .. } => page,
        other => panic!("{other}"),
    };
    let db = open(&file("branch a=4 d=5 x=6, leaf a d, leaf e, leaf x")).unwrap();
    for key in [b"a", b"e"] {
        assert_eq!(
            corrupt_page(db.snapshot().get(b"b", key, Wait::Block).unwrap_err()),
            4
        );
    }
    let db = open(&file("branch a=4 d=5, leaf a, leaf c")).unwrap();
    assert_eq!(corrupt_page(db.commit(&put("c")).unwrap_err()), 5);
}

#[test]
fn reads_skip_an_empty_leaf() {
    let snapshot = open(&file("branch a=4 c=5 d=6, leaf a, leaf, leaf e"))
        .unwrap()
        .snapshot();
    assert_eq!(common::dump(&snapshot)[&b"b"[..]].len(), 2);
}

#[test]
fn the_depths_of_trees_and_buckets_have_limits() {
    let chain = |kind: &str, count: u64| {
        let pages: String = (0..count).map(|at| format!("{kind} a={}, ", at + 4)).collect();
        open(&file(&(pages + "leaf a"))).unwrap()
    };
    for (excess, is_ok) in [(0, true), (1, false)] {
        let db = chain("branch", 64 + excess);
        assert_eq!(db.check().is_empty(), is_ok);
        assert_eq!(db.snapshot().get(b"b", b"a", Wait::Block).is_ok(), is_ok);
        assert_eq!(db.commit(&put("a")).is_ok(), is_ok);
        assert_eq!(chain("leaf", 99 + excess).snapshot().usage().is_ok(), is_ok);
    }
}

#[test]
fn a_freelist_is_read_in_both_forms_up_to_a_full_page() {
    let entries = |count: u64| (5..5 + count).map(|id| format!(" {id}")).collect::<String>();
    let with = |head, count| {
        file(&format!(
            "leaf a, free {head}{}{}",
            entries(count),
            ", leaf".repeat(127)
        ))
    };
    for (head, count) in [("126", 126), ("65535 125", 125)] {
        let (disk, expected) = (with(head, count), Vec::from_iter(5..5 + count));
        assert_eq!(open(&disk).unwrap().snapshot().free_pages().unwrap(), expected);
    }
    let misplaced = with("0", 0);
    misplaced.flip(PATH.as_ref(), 4 * 1024, 1).unwrap();
    for disk in [with("127", 126), with("1 4", 0), with("2 5", 1), misplaced] {
        assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
    }
}

#[test]
fn the_usage_counts_the_pages_of_each_bucket() {
    let db = open(&file("branch a=4 d=5, leaf a c, leaf d=6, leaf x, leaf")).unwrap();
    db.find_free_pages().unwrap();
    let snapshot = db.snapshot();
    let usage = snapshot.usage().unwrap();
    let facts = |b: &BucketUsage| {
        [
            b.keys,
            b.buckets,
            b.levels,
            b.branches.pages,
            b.branches.bytes,
            b.leaves.pages,
            b.leaves.overflow,
        ]
    };
    assert_eq!(facts(&usage[1]), [2, 1, 2, 1, 50, 2, 0]);
    assert_eq!((&usage[2].name[..], usage[2].parent), (&b"d"[..], Some(1)));
    assert_eq!(snapshot.free_pages().unwrap(), [7]);
    assert_eq!(
        (snapshot.size_in_use(), snapshot.size_occupied(), db.page_size()),
        (7168, Some(7168), 1024)
    );
    assert_eq!(
        write(&open(&MemDisk::new()).unwrap(), [1], Some(2500))
            .leaves
            .overflow,
        2
    );
    assert!(
        open(&file("leaf a=4 b=4, leaf"))
            .unwrap()
            .snapshot()
            .usage()
            .is_err()
    );
}

#[test]
fn raw_pages_show_their_kind_and_stay_within_the_file() {
    let disk = file("branch a=4, leaf a");
    let file = raw(&disk);
    assert_eq!(file.pages(), 5);
    assert_eq!(file.header(3).unwrap().kind, PageKind::Branch);
    assert_eq!(file.header(4).unwrap().kind, PageKind::Leaf);
    assert!(file.header(5).is_err());
    let meta = file.first(0).unwrap();
    let leaf = file.first(4).unwrap();
    assert_eq!(
        [&meta[..], &meta[..19], &leaf[..]].map(bbolt::is_meta_page),
        [true, false, false]
    );
}

#[test]
fn the_page_size_is_found_in_a_file_with_damaged_meta_pages() {
    for offsets in [[16, 25], [72, 1024 + 72]] {
        let disk = file("leaf a");
        for offset in offsets {
            disk.flip(PATH.as_ref(), offset, 1).unwrap();
        }
        assert_eq!(raw(&disk).page_size(), 1024);
    }
}

#[test]
fn a_copy_with_a_batch_is_the_next_commit_of_a_file_with_a_stored_freelist() {
    let disk = file("leaf a, free 0");
    let db = open(&disk).unwrap();
    assert!(db.snapshot().stream().is_written());
    let (mut stream, copy) = (db.stream_with(&put("c")).unwrap(), MemDisk::new());
    let bytes = Vec::from_iter(std::iter::from_fn(|| stream.next_chunk().unwrap())).concat();
    copy.open(PATH.as_ref(), Open::Truncate)
        .unwrap()
        .write_at(&bytes, 0)
        .unwrap();
    let copy = open(&copy).unwrap();
    common::assert_sound(&copy, "the copy");
    assert_eq!([db, copy].map(|db| db.snapshot().txid()), [5, 6]);
}

#[test]
fn an_io_error_is_never_taken_for_a_full_disk() {
    let run = |disk: &MemDisk| open(disk)?.commit(&put("c"));
    let disk = file("leaf a");
    let before = disk.steps();
    assert_eq!(run(&disk).unwrap().bytes_written, 1024);
    // The file has one page more than it uses, because bbolt requires a spare page at the end.
    assert_eq!(raw(&disk).pages(), 6);
    for step in before + 1..=disk.steps() {
        let disk = file("leaf a");
        disk.fail_at(step, EIO);
        assert!(!run(&disk).unwrap_err().is_out_of_space(), "step {step}");
    }
}

#[test]
fn a_failed_write_of_the_meta_page_stops_all_commits() {
    let [trial, disk] = ["leaf a"; 2].map(file);
    open(&trial).unwrap().commit(&put("c")).unwrap();
    // Fail the second-to-last step, which writes the meta page.
    disk.fail_at(trial.steps() - 1, EIO);
    let db = open(&disk).unwrap();
    assert!(db.commit(&put("c")).is_err() && db.commit(&put("d")).is_err());
}

#[test]
fn a_file_grows_by_less_than_a_step_on_a_nearly_full_disk() {
    let disk = file("leaf a");
    disk.set_space(Some(64 << 10));
    let options = Options {
        growth_bytes: 1 << 20,
        ..Options::default()
    };
    Db::open(&disk.shared(), PATH.as_ref(), options)
        .unwrap()
        .commit(&put("c"))
        .unwrap();
}

#[test]
fn appends_fill_pages_and_deletions_merge_them() {
    let db = open(&MemDisk::new()).unwrap();
    let shape = |usage: BucketUsage| (usage.levels, usage.leaves.pages, usage.branches.overflow);
    write(&db, 0..350, Some(0));
    // Appending fills each leaf to 90%, which is seven keys here, so 700 keys take 100 leaves.
    assert_eq!(shape(write(&db, 350..700, Some(0))), (4, 100, 0));
    let (_, leaves, _) = shape(write(&db, (0..700).filter(|key| key % 7 != 0), None));
    assert!(leaves <= 34, "{leaves} leaves for 100 keys");
    let mut shrink = Shrink::new(&db);
    assert!(!shrink.has_begun());
    while !shrink.is_done() {
        shrink.step(1000).unwrap();
    }
    assert!(shrink.has_begun() && write(&db, [], None).leaves.pages < leaves);
}

#[test]
fn a_merged_batch_creates_the_bucket_and_finds_its_keys() {
    let (mut batch, db) = (Batch::new(), open(&MemDisk::new()).unwrap());
    batch.create_bucket(b"b");
    assert!(!batch.is_empty());
    batch.merge(put("a"));
    assert_eq!(batch.get(b"b", b"a"), Some(Some(&"v".into())));
    db.commit(&batch).unwrap();
}

#[test]
fn a_root_with_one_child_is_replaced_by_that_child() {
    for (keys, levels) in [("a b", 2), ("a b c", 1), ("a", 2)] {
        let db = open(&file(
            "branch a=4 c=5, branch a=6 b=7, branch c=8 d=9, leaf a, leaf b, leaf c, leaf d",
        ))
        .unwrap();
        let mut batch = Batch::new();
        keys.split(' ').for_each(|key| batch.delete(b"b", key.into()));
        db.commit(&batch).unwrap();
        common::assert_sound(&db, keys);
        let usage = write(&db, [], None);
        assert_eq!(
            (usage.levels, usage.keys),
            (levels, 4 - batch.len() as u64),
            "{keys}"
        );
    }
}

#[test]
fn a_value_may_be_longer_than_one_write() {
    let db = open(&MemDisk::new()).unwrap();
    assert_eq!(write(&db, [1], Some(1 << 20)).leaves.overflow, 1024);
}

#[test]
fn overflow_pages_must_be_needed_and_below_the_high_water_mark() {
    let long = format!("leaf {}, leaf", "a".repeat(600));
    for pages in ["leaf a", &long] {
        let disk = file(pages);
        disk.flip(PATH.as_ref(), 3 * 1024 + 12, 1).unwrap();
        let db = open(&disk).unwrap();
        assert!(matches!(
            db.snapshot().get(b"b", b"a", Wait::Block),
            Err(Error::Corrupt { .. })
        ));
        assert!(pages == long || db.find_free_pages().is_err());
    }
}

#[test]
fn a_key_at_the_top_level_is_no_bucket() {
    let disk = file("leaf a");
    disk.flip(PATH.as_ref(), 2 * 1024 + 16, 1).unwrap();
    assert!(
        open(&disk)
            .unwrap()
            .snapshot()
            .get(b"b", b"a", Wait::Block)
            .is_err()
    );
}

#[test]
fn a_commit_can_be_repeated_if_a_full_disk_has_refused_its_meta_page() {
    let [trial, disk] = ["leaf a"; 2].map(file);
    open(&trial).unwrap().commit(&put("c")).unwrap();
    disk.refuse_at(trial.steps() - 1, ENOSPC);
    let db = open(&disk).unwrap();
    assert!(db.commit(&put("c")).unwrap_err().is_out_of_space());
    db.commit(&put("c")).unwrap();
}

#[test]
fn a_defragmentation_handles_an_empty_root_and_a_file_of_several_buckets() {
    let db = open(&file("leaf")).unwrap();
    for rows in [0, 200_u8] {
        let mut batch = Batch::new();
        for bucket in [b"c", b"d"] {
            batch.create_bucket(bucket);
            (0..rows).for_each(|key| batch.put(bucket, vec![key].into(), vec![key; 90].into()));
        }
        db.commit(&batch).unwrap();
        let (expected, mut shrink) = (common::dump(&db.snapshot()), Shrink::new(&db));
        while !shrink.is_done() {
            shrink.step(2).unwrap();
        }
        assert!(common::dump(&db.snapshot()) == expected);
    }
}
