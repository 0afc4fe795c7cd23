//! Fuzz targets for the file formats. They compute valid checksums, so that inputs reach the parsing code beyond the
//! checksum test.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use backup::Manifest;
use backup::age::Identity;
use bbolt::raw::RawFile;
use bbolt::{Batch, Db, Wait};
use disk::Open;
use prost::Message;
use types::{LogIndex, MemberId, Term};
use wal::{HardState, SnapshotRecord, Wal, snapfile};

use crate::input::Input;
use crate::sample::disk_with;

/// Fuzzes the WAL. The input describes a sequence of records, raw bytes and segment boundaries. If the resulting WAL
/// opens, we append to it, and both the old content and the new write must be preserved.
pub fn wal(data: &[u8]) {
    let mut input = Input(data);
    let from = SnapshotRecord {
        index: LogIndex((input.byte() % 4).into()),
        ..SnapshotRecord::default()
    };
    let (mut segments, mut crc) = (vec![Vec::new()], 0);
    while input.has_more() {
        let segment = segments.last_mut().unwrap();
        let kind = input.byte() % 8;
        let data = match kind {
            1 => input.take(1).to_vec().into(),
            2 => input.message("raftpb.Entry"),
            3 => input.message("raftpb.HardState"),
            4 => bytes::Bytes::new(),
            5 => input.message("walpb.Snapshot"),
            6 => {
                segments.push(Vec::new());
                continue;
            }
            _ => {
                segment.extend(input.bytes());
                continue;
            }
        };
        crc = crc32c::crc32c_append(crc, &data);
        let record = api::walpb::Record {
            r#type: Some(kind.into()),
            crc: Some(crc),
            data: Some(data),
        };
        let (len, padding) = (record.encoded_len(), record.encoded_len().wrapping_neg() % 8);
        segment.extend((len as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
        segment.extend(record.encode_to_vec());
        segment.extend(&[0; 8][..padding]);
    }
    let names = (0..).map(|number| format!("/wal/{number:016x}-{number:016x}.wal"));
    let (disk, dir) = (disk_with(names.zip(segments)).shared(), Path::new("/wal"));
    let _ = wal::check(&*disk, dir);
    let _ = wal::valid_snapshot_records(&*disk, dir);
    let Ok((mut wal, before)) = Wal::open(&disk, dir, &from) else {
        return;
    };
    let state = HardState {
        term: Term::MAX,
        vote: MemberId(77),
        ..before.hard_state
    };
    wal.save(Some(&state), &[]).unwrap();
    wal.close().unwrap();
    let (_, after) = Wal::open(&disk, dir, &from).unwrap();
    assert_eq!((after.entries, after.hard_state), (before.entries, state));
}

/// The input is a whole snapshot file, its payload, or the v2 store inside the payload.
pub fn snap(data: &[u8]) {
    let mut input = Input(data);
    let file = match input.byte() % 3 {
        0 => input.0.to_vec(),
        1 => api::snappb::Snapshot {
            crc: Some(crc32c::crc32c(input.0)),
            data: Some(input.0.to_vec().into()),
        }
        .encode_to_vec(),
        _ => return drop(state_machine::v2store::parse(input.0)),
    };
    let _ = snapfile::read(&disk_with([("/snap", file)]), Path::new("/snap"));
}

/// Fuzzes the data file format. The input is a list of byte changes to a file that bbolt has written. If the changed
/// file is still valid, it must remain valid after a commit.
pub fn bbolt(data: &[u8]) {
    let mut input = Input(data);
    let mut bytes = input
        .choose(&[
            &include_bytes!("../../../../storage/bbolt/tests/golden/nested-1024-stored.db")[..],
            include_bytes!("../../../../storage/bbolt/tests/golden/etcd-1024-none.db"),
        ])
        .to_vec();
    while input.has_more() {
        let page = usize::from(input.byte()) * 1024 % bytes.len();
        // Most changes go to the beginning of a page, which has the lengths and page numbers.
        let at = page + input.choose(&[0, 0, 0, 0, 256, 512, 768]) + usize::from(input.byte());
        let (count, value) = (input.choose(&[1, 1, 2, 4, 8]), input.byte());
        bytes
            .iter_mut()
            .skip(at)
            .take(count)
            .for_each(|byte| *byte = value);
    }
    let (disk, path) = (disk_with([("/db", bytes)]).shared(), Path::new("/db"));
    if let Ok(raw) = RawFile::open(&*disk, path, Open::Write) {
        for id in 0..2 {
            if let Ok(mut meta) = raw.meta(id) {
                meta.checksum = meta.sum();
                let _ = raw.write_meta(id, &meta);
            }
        }
    }
    let options = bbolt::Options {
        find_free_pages_later: true,
        ..bbolt::Options::default()
    };
    let Ok(db) = Db::open(&disk, path, options) else {
        return;
    };
    let is_valid = db.find_free_pages().is_ok() & db.check().is_empty();
    let _ = db.snapshot().usage();
    if change_rows(&db).is_ok() && is_valid {
        assert_eq!(db.check(), []);
    }
}

fn change_rows(db: &Db) -> Result<(), bbolt::Error> {
    let (snapshot, mut batch) = (db.snapshot(), Batch::new());
    for name in snapshot.buckets(Wait::Block)? {
        let mut cursor = snapshot.cursor(&name, Wait::Block)?;
        if let Some((key, _)) = cursor.last()?.filter(|_| !cursor.is_at_bucket()) {
            snapshot.get(&name, &key, Wait::Block)?;
            batch.delete(&name, key);
        }
        cursor.prev()?;
        cursor.seek(b"")?;
        while cursor.next()?.is_some() {}
        batch.put(&name, "new key".into(), "value".into());
    }
    db.commit(&batch).map(drop)
}

/// The input is the manifest of a backup.
pub fn manifest(data: &[u8]) {
    let _ = Manifest::decode(data);
    if let Ok(manifest) = serde_json::from_slice::<Manifest>(data) {
        let _ = (manifest.file(), manifest.comparison.problems());
        let text = manifest.encode();
        if let Ok(decoded) = Manifest::decode(text.as_bytes()) {
            assert_eq!(decoded.encode(), text);
        }
    }
}

/// The input is the header of a file in the log archive, a newline, and the entries.
pub fn log_file(data: &[u8]) {
    // A gzip header, followed by the header of an uncompressed block of maximum length.
    const GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\0\0\x01\xff\xff\0\0";
    let header_bytes = data
        .iter()
        .position(|byte| *byte == b'\n')
        .map_or(0, |at| at as u32 + 1);
    let file = [GZIP, b"MSTYLOG1", &header_bytes.to_be_bytes(), data].concat();
    if let Ok(mut decoder) = backup::Decoder::new(Box::new(io::Cursor::new(file))) {
        while let Ok(Some((entry, sample))) = decoder.next_entry() {
            assert!(entry.index <= sample.index);
            backup::fingerprint(&entry);
        }
    }
}

/// The input is an encrypted file. This tests our limits on the header, and that the `age` crate never panics, which
/// would stop a member. There is no need to compute a valid MAC, because nothing is parsed after it.
pub fn age(data: &[u8]) {
    static IDENTITIES: LazyLock<Vec<Identity>> = LazyLock::new(|| {
        Identity::read_file(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../ops/backups/backup/tests/golden/test-key.txt"
        ))
        .unwrap()
    });
    if let Ok(Some(mut plain)) = backup::age::decrypt(data, &IDENTITIES) {
        let _ = io::copy(&mut plain, &mut io::sink());
    }
}
