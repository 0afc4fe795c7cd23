//! Compares the index with a simple model of etcd's key_index, which keeps generations in vectors.

use std::collections::BTreeMap;

use types::Revision;

use super::*;

#[derive(Clone, Debug, Default)]
struct Generation {
    version: i64,
    create: Revision,
    revs: Vec<Rev>,
}

/// A model of one key in etcd's index. Each generation holds the revisions from a creation of the key to its deletion,
/// and a deleted key ends with an empty generation.
#[derive(Clone, Debug)]
struct ModelKey(Vec<Generation>);

impl ModelKey {
    fn put(&mut self, rev: Rev) {
        let last = self.0.last_mut().unwrap();
        if last.revs.is_empty() {
            last.create = rev.main;
        }
        last.revs.push(rev);
        last.version += 1;
    }

    fn delete(&mut self, rev: Rev) -> bool {
        if self.0.last().unwrap().revs.is_empty() {
            return false;
        }
        self.put(rev);
        self.0.push(Generation::default());
        true
    }

    fn get(&self, at: Revision) -> Option<(Rev, Revision, i64)> {
        for (position, generation) in self.0.iter().enumerate().rev() {
            let Some(first) = generation.revs.first() else {
                continue;
            };
            if position + 1 != self.0.len() && generation.revs.last().unwrap().main <= at {
                return None;
            }
            if first.main <= at {
                let found = generation.revs.iter().rposition(|rev| rev.main <= at).unwrap();
                let later = (generation.revs.len() - found - 1) as i64;
                return Some((
                    generation.revs[found],
                    generation.create,
                    generation.version - later,
                ));
            }
        }
        None
    }

    /// The first generation that a compaction keeps, and the position of the first kept revision in it.
    fn cut(&self, at: Revision) -> (usize, Option<usize>) {
        let mut position = 0;
        while position + 1 < self.0.len() && self.0[position].revs.last().unwrap().main < at {
            position += 1;
        }
        (
            position,
            self.0[position].revs.iter().rposition(|rev| rev.main <= at),
        )
    }

    /// Returns the newest revision at or before `at` that survives a compaction at `at`, in two forms. The first is the
    /// revision that the compaction keeps. The second is the revision that the hash treats as kept, which is the same
    /// except that it is `None` for a tombstone.
    fn kept(&self, at: Revision) -> (Option<Rev>, Option<Rev>) {
        let (generation, found) = self.cut(at);
        let revs = &self.0[generation].revs;
        let compact = found.map(|position| revs[position]);
        let is_tombstone =
            found.is_some_and(|position| position + 1 == revs.len()) && generation + 1 != self.0.len();
        (compact, compact.filter(|_| !is_tombstone))
    }

    fn newest(&self) -> Rev {
        let revs = self.0.iter().rev().find_map(|generation| generation.revs.last());
        *revs.unwrap()
    }

    /// Returns `false` if no revision is left.
    fn compact(&mut self, at: Revision) -> bool {
        let (generation, found) = self.cut(at);
        self.0.drain(..generation);
        if let Some(found) = found {
            self.0[0].revs.drain(..found);
        }
        self.0.len() > 1 || !self.0[0].revs.is_empty()
    }
}

#[derive(Clone, Default)]
struct Model(BTreeMap<Vec<u8>, ModelKey>);

impl Model {
    fn get(&self, key: &[u8], at: Revision) -> Option<(Rev, Revision, i64)> {
        self.0.get(key)?.get(at)
    }

    fn range(&self, start: &[u8], end: &[u8], at: Revision) -> Vec<(Vec<u8>, Rev, Revision, i64)> {
        let covered = self.0.iter().filter(|(key, _)| crate::covers(start, end, key));
        covered
            .filter_map(|(key, model)| {
                model
                    .get(at)
                    .map(|(rev, create, version)| (key.clone(), rev, create, version))
            })
            .collect()
    }
}

fn flat(info: Option<KeyInfo>) -> Option<(Rev, Revision, i64)> {
    info.map(|info| (info.modified, info.create, info.version))
}

fn range(index: &KeyIndex, start: &[u8], end: &[u8], at: Revision) -> Vec<(Vec<u8>, Rev, Revision, i64)> {
    let mut found = Vec::new();
    index.visit(KeyRange::new(start, end), at, |key, info| {
        found.push((key.to_vec(), info.modified, info.create, info.version));
        true
    });
    assert_eq!(
        index.count(KeyRange::new(start, end), at),
        found.len() as u64,
        "count of {start:?}..{end:?} at {at}"
    );
    found
}

fn kept(index: &KeyIndex, at: Revision, step: usize) -> (Vec<Rev>, Vec<Rev>) {
    let (mut compact, mut hash) = (Vec::new(), Vec::new());
    let mut from = Some(Vec::new());
    while let Some(start) = from {
        from = index.visit_kept(&start, at, step, |rev, tombstone| {
            compact.push(rev);
            if !tombstone {
                hash.push(rev);
            }
        });
    }
    (compact, hash)
}

fn key_of(random: &mut fastrand::Rng, keys: u32) -> Vec<u8> {
    let number = random.u32(0..keys);
    match number % 17 {
        0 => vec![b'x'; 300 + number as usize % 700],
        1 => format!("k{number}").into_bytes(),
        _ => format!("/registry/pods/{:03}/{number}", number % 13).into_bytes(),
    }
}

/// Gives a put a size that the model can derive from its revision.
fn sized(main: Revision) -> Newest {
    Newest {
        leased: false,
        bytes: (main.0 as u32).wrapping_mul(7919) % 1000,
    }
}

fn compare_sizes(index: &KeyIndex, model: &Model, end: &[u8]) {
    let size_before = |end: Option<&[u8]>| {
        let keys = model
            .0
            .iter()
            .filter(|(key, _)| end.is_none_or(|end| &key[..] < end));
        let puts = keys.filter_map(|(_, key)| key.get(Revision::MAX));
        puts.fold(Size::default(), |sum, (rev, ..)| {
            sum + Size {
                keys: 1,
                bytes: sized(rev.main).bytes.into(),
            }
        })
    };
    assert_eq!(index.size_before(Some(end)), size_before(Some(end)));
    assert_eq!(index.size_before(None), size_before(None));
}

/// Compares the results of all queries for random keys and revisions.
fn compare(
    index: &KeyIndex,
    model: &Model,
    random: &mut fastrand::Rng,
    oldest: Revision,
    newest: Revision,
    keys: u32,
) {
    compare_sizes(index, model, &key_of(random, keys));
    for _ in 0..12 {
        let at = Revision(random.i64(oldest.0.max(0)..=newest.0 + 1));
        let (start, end) = (key_of(random, keys), key_of(random, keys));
        assert_eq!(
            flat(index.get(&start, at)),
            model.get(&start, at),
            "{start:?} at {at}"
        );
        for end in [&end[..], b"", b"\0", b"/registry/pods0"] {
            assert_eq!(
                range(index, &start, end, at),
                model.range(&start, end, at),
                "{start:?}..{end:?} at {at}"
            );
            let walked = |newer_than, max| index.walk_len(KeyRange::new(&start, end), newer_than, max);
            if !end.is_empty() {
                let covered = |key: &&Vec<u8>| crate::covers(&start, end, key);
                let all = model.0.keys().filter(covered).count();
                let newer = model.0.iter().filter(|(_, key)| key.newest().main > at);
                let newer = newer.map(|(key, _)| key).filter(covered).count();
                assert_eq!(walked(Revision(i64::MIN), usize::MAX), all, "{start:?}..{end:?}");
                assert_eq!(walked(Revision(i64::MIN), 5), all.min(5), "{start:?}..{end:?}");
                let walked_keys = walked(at, usize::MAX);
                assert!(
                    (newer..=all).contains(&walked_keys) && (newer > 0 || at < newest || walked_keys == 0),
                    "{walked_keys} of {start:?}..{end:?} after {at}, where {newer} are newer"
                );
            }
        }
        let (compact, hash) = kept(index, at, random.usize(1..200));
        let theirs: Vec<_> = model.0.values().map(|key| key.kept(at)).collect();
        assert_eq!(
            compact,
            theirs.iter().filter_map(|kept| kept.0).collect::<Vec<_>>(),
            "kept at {at}"
        );
        assert_eq!(
            hash,
            theirs.iter().filter_map(|kept| kept.1).collect::<Vec<_>>(),
            "kept for the hash at {at}"
        );
    }
    for (key, model) in &model.0 {
        let leaf = index.leaf_of(key);
        let ours: Vec<Rev> = leaf
            .revisions(leaf.find(key).unwrap())
            .iter()
            .map(|revision| revision.rev())
            .collect();
        let theirs: Vec<Rev> = model
            .0
            .iter()
            .flat_map(|generation| generation.revs.clone())
            .collect();
        assert_eq!(ours, theirs, "revisions of {key:?}");
    }
    assert_eq!(range(index, b"", b"\0", newest), model.range(b"", b"\0", newest));
    assert_eq!(index.len(), model.range(b"", b"\0", newest).len() as u64);
}

fn run(seed: u64, operations: usize, keys: u32) {
    let mut random = fastrand::Rng::with_seed(seed);
    let (mut index, mut model) = (KeyIndex::default(), Model::default());
    let (mut main, mut compacted) = (Revision(1), Revision::ZERO);
    let mut snapshots: Vec<(KeyIndex, Model, Revision, Revision)> = Vec::new();
    for turn in 0..operations {
        main += 1;
        for sub in 0..random.u32(1..4) {
            let key = key_of(&mut random, keys);
            let rev = Rev::new(main, i64::from(sub));
            let before = model.get(&key, main);
            if random.u8(0..4) == 0 {
                let deleted = model.0.get_mut(&key).is_some_and(|model| model.delete(rev));
                assert_eq!(index.delete(&key, (main, sub)).is_some(), deleted);
            } else if model
                .0
                .get(&key)
                .is_none_or(|model| model.0.iter().flat_map(|g| &g.revs).all(|r| r.main < main))
            {
                // Put only keys that this transaction hasn't touched. We deliberately differ from etcd when a
                // transaction deletes a key and puts it again (see the documentation of the `index` module).
                model
                    .0
                    .entry(key.clone())
                    .or_insert_with(|| ModelKey(vec![Generation::default()]))
                    .put(rev);
                let newest = Newest {
                    leased: sub == 1,
                    ..sized(main)
                };
                assert_eq!(flat(index.put(&key, (main, sub), newest)), before);
                assert_eq!(index.get(&key, main).unwrap().leased, sub == 1);
            }
        }
        if random.u16(0..200) == 0 {
            compacted = Revision(random.i64(compacted.0..=main.0));
            model.0.retain(|_, key| key.compact(compacted));
            let mut from = Some(Vec::new());
            while let Some(start) = from {
                from = index.compact(&start, compacted, random.usize(1..300));
            }
        }
        if random.u16(0..100) == 0 {
            snapshots.push((index.clone(), model.clone(), compacted, main));
        }
        if random.u16(0..250) == 0 || turn + 1 == operations {
            compare(&index, &model, &mut random, compacted, main, keys);
        }
        if snapshots.len() > 5 {
            let (index, model, compacted, main) = snapshots.swap_remove(random.usize(0..5));
            compare(&index, &model, &mut random, compacted, main, keys);
        }
    }
}

#[test]
fn the_index_agrees_with_the_model_of_etcds_index() {
    run(1, 3000, 20);
    run(2, 4000, 400);
    run(3, 6000, 4000);
}

#[test]
fn an_index_from_the_builder_equals_one_from_single_changes() {
    let mut random = fastrand::Rng::with_seed(5);
    for keys in [0, 1, 5, 500, 5000] {
        let (mut built, mut single, mut model) =
            (IndexBuilder::default(), KeyIndex::default(), Model::default());
        let newest = Revision(i64::from(keys) * 2);
        for main in Revision(2).until(newest) {
            let key = key_of(&mut random, keys);
            let tombstone = random.u8(0..5) == 0 && model.get(&key, main).is_some();
            let rev = Rev::new(main, 0);
            if tombstone {
                model.0.get_mut(&key).unwrap().delete(rev);
                single.delete(&key, (main, 0));
            } else {
                model
                    .0
                    .entry(key.clone())
                    .or_insert_with(|| ModelKey(vec![Generation::default()]))
                    .put(rev);
                single.put(&key, (main, 0), sized(main));
            }
            let (_, create, version) = model.get(&key, main).unwrap_or_default();
            built.push(
                &key,
                Row {
                    main,
                    sub: 0,
                    create,
                    version,
                    newest: sized(main),
                    tombstone,
                },
            );
        }
        let mut built = built.finish();
        compare(&built, &model, &mut random, Revision::ZERO, newest, keys.max(1));
        compare(&single, &model, &mut random, Revision::ZERO, newest, keys.max(1));
        for main in (newest + 1).until(newest + 300) {
            let key = key_of(&mut random, keys.max(1));
            built.put(&key, (main, 0), sized(main));
            model
                .0
                .entry(key)
                .or_insert_with(|| ModelKey(vec![Generation::default()]))
                .put(Rev::new(main, 0));
        }
        compare(
            &built,
            &model,
            &mut random,
            Revision::ZERO,
            newest + 300,
            keys.max(1),
        );
    }
}

#[test]
fn the_builder_accepts_keys_whose_first_revisions_are_compacted() {
    let mut built = IndexBuilder::default();
    let row = |main, create, version, tombstone| Row {
        main: Revision(main),
        sub: 0,
        create: Revision(create),
        version,
        newest: Newest::default(),
        tombstone,
    };
    built.push(b"a", row(10, 4, 7, false));
    built.push(b"gone", row(11, 0, 0, true));
    built.push(b"a", row(12, 4, 8, false));
    built.push(b"gone", row(13, 0, 0, true));
    built.push(b"gone", row(14, 14, 1, false));
    let index = built.finish();
    assert_eq!(
        flat(index.get(b"a", Revision(11))),
        Some((Rev::new(Revision(10), 0), Revision(4), 7))
    );
    assert_eq!(
        flat(index.get(b"a", Revision(12))),
        Some((Rev::new(Revision(12), 0), Revision(4), 8))
    );
    assert_eq!(index.get(b"gone", Revision(13)), None);
    assert_eq!(
        flat(index.get(b"gone", Revision(14))),
        Some((Rev::new(Revision(14), 0), Revision(14), 1))
    );
    let leaf = index.leaf_of(b"gone");
    let mains: Vec<Revision> = leaf
        .revisions(leaf.find(b"gone").unwrap())
        .iter()
        .map(|revision| revision.main)
        .collect();
    assert_eq!(mains, [11, 14].map(Revision));
}

#[test]
fn keys_that_arrive_in_order_fill_the_leaves() {
    let mut index = KeyIndex::default();
    for number in 0..100_000u32 {
        index.put(
            format!("key-{number:08}").as_bytes(),
            (Revision(i64::from(number) + 2), 0),
            Newest::default(),
        );
    }
    let bytes = index.heap_bytes() / 100_000;
    assert!(bytes < 60, "{bytes} bytes a key");
    assert_eq!(index.len(), 100_000);
}

#[test]
fn a_compaction_frees_memory() {
    let mut index = KeyIndex::default();
    for number in 0..20_000u32 {
        index.put(
            format!("key-{number:08}").as_bytes(),
            (Revision(i64::from(number) + 2), 0),
            Newest::default(),
        );
    }
    let full = index.heap_bytes();
    for number in (0..20_000u32).filter(|number| number % 100 != 0) {
        index.delete(
            format!("key-{number:08}").as_bytes(),
            (Revision(i64::from(number) + 30_000), 0),
        );
    }
    let mut from = Some(Vec::new());
    while let Some(start) = from {
        from = index.compact(&start, Revision(60_000), 1000);
    }
    assert_eq!(
        (index.len(), range(&index, b"", b"\0", Revision(60_000)).len()),
        (200, 200)
    );
    assert!(index.heap_bytes() < full / 10, "{} of {full}", index.heap_bytes());
}
