//! Defragments by copying a snapshot into a new file through ordinary commits, leaving the source unchanged. The
//! `shrink` module is the alternative that works in place.

use crate::snapshot::{Snapshot, Wait};
use crate::{Batch, Db, Error};

/// The copy is committed whenever it reaches one of these limits. etcd's defragmentation also commits every 10,000
/// keys.
const KEYS_MAX: usize = 10_000;
const BYTES_MAX: usize = 16 << 20;

/// Copies all buckets and keys of `src` into `dst`, which should be a new file. Memory use is bounded, and the pages of
/// the copy are nearly full. Fails if `src` has nested buckets, which etcd never creates. For each commit except the
/// last, calls `progress` with that commit's size in bytes.
pub fn compact(src: &Snapshot, dst: &Db, progress: &mut dyn FnMut(u64)) -> Result<(), Error> {
    dst.inner.writer()?.may_vouch &= src.has_checksums();
    dst.inner
        .confirms
        .fetch_and(src.is_protected(), std::sync::atomic::Ordering::SeqCst);
    let mut batch = Batch::new();
    let mut bytes = 0;
    for name in src.buckets(Wait::Block)? {
        batch.create_bucket(&name);
        if let Some((_, sequence)) = src.bucket(&name, Wait::Block)?
            && sequence != 0
        {
            batch.set_sequence(&name, sequence);
        }
        let mut cursor = src.cursor(&name, Wait::Block)?;
        let mut row = cursor.first()?;
        while let Some((key, value)) = row {
            if cursor.is_at_bucket() {
                return Err(src.pin.inner.pager.incompatible(&key));
            }
            bytes += key.len() + value.len();
            batch.put(&name, key, value);
            if batch.len() >= KEYS_MAX || bytes >= BYTES_MAX {
                dst.commit(&batch)?;
                progress(bytes as u64);
                (batch, bytes) = (Batch::new(), 0);
            }
            row = cursor.next()?;
        }
    }
    dst.commit(&batch)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use disk::mem::MemDisk;

    use super::*;
    use crate::Options;

    #[test]
    fn a_commit_and_a_copy_keep_the_sequence_number_of_a_bucket() {
        let disk = MemDisk::new().shared();
        let open = |path| Db::open(&disk, Path::new(path), Options::default()).unwrap();
        let db = open("/a");
        let mut batch = Batch::new();
        batch.create_bucket(b"b");
        batch.set_sequence(b"b", 77);
        db.commit(&batch).unwrap();
        let mut batch = Batch::new();
        for n in 0..2000u32 {
            batch.put(
                b"b",
                Bytes::copy_from_slice(&n.to_be_bytes()),
                Bytes::from_static(b"value"),
            );
        }
        db.commit(&batch).unwrap();
        let copy = open("/b");
        compact(&db.snapshot(), &copy, &mut |_| ()).unwrap();
        for db in [&db, &copy] {
            assert_eq!(db.snapshot().bucket(b"b", Wait::Block).unwrap().unwrap().1, 77);
        }
    }
}
