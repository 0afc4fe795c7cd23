//! Helpers for the tests of the data file.

use std::collections::BTreeMap;
use std::path::Path;

use bbolt::{Db, Options, Snapshot, Wait};

/// The expected content of a file: a map from bucket names to their keys and values.
pub type Model = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

pub fn open(path: &Path, options: Options) -> Db {
    Db::open(&disk::RealDisk::shared(), path, options).unwrap()
}

pub fn key(n: u64) -> Vec<u8> {
    // Vary the key length with `n`, so that the elements in a page differ in size.
    let mut key = format!("{n:08}").into_bytes();
    key.extend(std::iter::repeat_n(b'k', (n * 7 % 23) as usize));
    key
}

pub fn dump(snapshot: &Snapshot) -> Model {
    try_dump(snapshot).unwrap()
}

pub fn try_dump(snapshot: &Snapshot) -> Result<Model, bbolt::Error> {
    let mut model = Model::new();
    for name in snapshot.buckets(Wait::Block)? {
        let mut rows = BTreeMap::new();
        let mut cursor = snapshot.cursor(&name, Wait::Block)?;
        let mut row = cursor.first()?;
        while let Some((key, value)) = row {
            assert!(rows.insert(key.to_vec(), value.to_vec()).is_none());
            row = cursor.next()?;
        }
        model.insert(name.to_vec(), rows);
    }
    Ok(model)
}

pub fn assert_sound(db: &Db, context: &str) {
    let violations = db.check();
    assert!(violations.is_empty(), "{context}: {violations:?}");
    assert!(db.size_in_use() <= db.size());
}

pub fn stream(snapshot: &Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut stream = snapshot.stream();
    while let Some(chunk) = stream.next_chunk().unwrap() {
        assert!(chunk.len() <= 64 << 10);
        bytes.extend_from_slice(&chunk);
    }
    assert_eq!(bytes.len() as u64, snapshot.size());
    bytes
}

/// `before` holds the bytes from streaming `snapshot` earlier. Streams `snapshot` again, and asserts that both results
/// are valid files with the same content. Their free pages may differ.
pub fn assert_reachable_unchanged(snapshot: &Snapshot, before: &[u8]) {
    let dir = tempfile::tempdir().unwrap();
    let mut dumps = Vec::new();
    for (name, bytes) in [("before", before), ("after", &stream(snapshot)[..])] {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let db = open(&path, Options::default());
        assert_sound(&db, name);
        assert_eq!(db.snapshot().txid(), snapshot.txid());
        dumps.push(dump(&db.snapshot()));
    }
    assert!(dumps[0] == dumps[1]);
}

/// Runs a command of the real bbolt tool on a copy of the file, because this process may hold the lock of the original.
/// Returns the output. Only tests marked `#[ignore]` may call this.
pub fn go_bbolt(command: &str, path: &Path, args: &[&str]) -> String {
    let tool = std::env::var_os("MAINSTAY_BBOLT")
        .expect("MAINSTAY_BBOLT is set: run `cargo xtask verify tests/formats`");
    let copy = path.with_extension("checked");
    std::fs::copy(path, &copy).unwrap();
    let out = std::process::Command::new(tool)
        .arg(command)
        .arg(&copy)
        .args(args)
        .output()
        .unwrap();
    std::fs::remove_file(copy).unwrap();
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "bbolt {command}: {text} {}",
        String::from_utf8_lossy(&out.stderr)
    );
    text
}
