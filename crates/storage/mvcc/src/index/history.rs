//! Compact storage for the older revisions of one key.
//!
//! Most keys have no older revisions, many have one or two, and a few have thousands. A history therefore stores its
//! newest revision inline and the rest in a linked list of small chunks. Clones share the chunks, so adding a revision
//! copies at most one chunk.
//!
//! Within a chunk, each revision is delta-encoded as varints in one of the two forms below. The short form, typically
//! two to four bytes, is for a put that follows another put, whose create revision and version can be derived:
//!
//! ```text
//! | main - previous main | sub * 2 + 0 |
//! | main - previous main | sub * 2 + 1 | main - create | version * 2 + tombstone |
//! ```

use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use types::Revision;

use super::KeyInfo;
use crate::Rev;

/// The number of bytes that a chunk has for encoded revisions. One encoded revision takes at most 35 bytes.
const CHUNK_BYTES: usize = 55;

/// One revision of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeyRevision {
    /// The main revision.
    pub main: Revision,
    /// The main revision of the put that created the key.
    pub create: Revision,
    /// The key's version multiplied by two. The lowest bit is set if this revision is a tombstone.
    version: u64,
    /// The sub revision.
    pub sub: u32,
}

impl KeyRevision {
    pub(super) fn new(rev: (Revision, u32), create: Revision, version: i64, tombstone: bool) -> KeyRevision {
        KeyRevision {
            main: rev.0,
            sub: rev.1,
            create,
            version: (version as u64) << 1 | u64::from(tombstone),
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.version & 1 == 1
    }

    pub(super) fn rev(&self) -> Rev {
        Rev::new(self.main, i64::from(self.sub))
    }

    /// The state of the key at this revision, or `None` for a tombstone.
    pub(super) fn info(&self) -> Option<KeyInfo> {
        let info = KeyInfo {
            modified: self.rev(),
            create: self.create,
            version: (self.version >> 1) as i64,
            leased: false,
            bytes: 0,
        };
        (!self.is_tombstone()).then_some(info)
    }

    /// Whether this revision survives a compaction at revision `at`. Only call this for the key's newest revision at or
    /// below `at`.
    pub(super) fn is_kept_at(&self, at: Revision) -> bool {
        // Since 3.5.16, etcd keeps a tombstone at exactly the compact revision (server/storage/mvcc/key_index.go).
        !self.is_tombstone() || self.main == at
    }
}

/// The revisions of a key other than its latest one. A `History` always holds at least one revision.
#[derive(Clone, Debug)]
pub(super) struct History {
    newest: KeyRevision,
    older: Option<Arc<Chunk>>,
}

#[derive(Clone, Debug)]
struct Chunk {
    /// The main revision of the oldest entry in this chunk.
    first_main: Revision,
    bytes: [u8; CHUNK_BYTES],
    len: u8,
    older: Option<Arc<Chunk>>,
}

impl History {
    pub(super) fn new(revision: KeyRevision) -> History {
        History {
            newest: revision,
            older: None,
        }
    }

    /// Adds a revision, which must be newer than all others.
    pub(super) fn push(&mut self, revision: KeyRevision) {
        let pushed = std::mem::replace(&mut self.newest, revision);
        Chunk::append(&mut self.older, pushed);
    }

    /// The newest revision at or below `at`.
    pub(super) fn find(&self, at: Revision) -> Option<KeyRevision> {
        if self.newest.main <= at {
            return Some(self.newest);
        }
        let mut next = &self.older;
        while let Some(chunk) = next {
            if chunk.first_main <= at {
                return chunk
                    .revisions()
                    .take_while(|revision| revision.main <= at)
                    .last();
            }
            next = &chunk.older;
        }
        None
    }

    /// Drops the revisions that a compaction at `at` discards. Returns `false` if none are left.
    pub(super) fn compact(&mut self, at: Revision) -> bool {
        if self.newest.main <= at {
            self.older = None;
            return self.newest.is_kept_at(at);
        }
        let mut next = &mut self.older;
        // Walk past the chunks that hold only revisions newer than `at`. Any that are shared with a clone of the index
        // have to be copied, because we are about to change the list that they link to.
        while next.as_ref().is_some_and(|chunk| chunk.first_main > at) {
            let chunk = next.as_mut().expect("the loop condition found a chunk");
            next = &mut Arc::make_mut(chunk).older;
        }
        let Some(chunk) = next.take() else { return true };
        let mut revisions = chunk.revisions().peekable();
        while let Some(revision) = revisions.next() {
            let is_replaced = revisions.peek().is_some_and(|newer| newer.main <= at);
            if revision.main > at || (!is_replaced && revision.is_kept_at(at)) {
                Chunk::append(next, revision);
            }
        }
        true
    }

    /// All revisions, oldest first.
    pub(super) fn to_vec(&self) -> Vec<KeyRevision> {
        let mut revisions = vec![self.newest];
        let mut next = &self.older;
        while let Some(chunk) = next {
            revisions.extend(chunk.revisions().collect::<Vec<_>>().into_iter().rev());
            next = &chunk.older;
        }
        revisions.reverse();
        revisions
    }
}

impl Chunk {
    /// Adds a revision to the newest chunk of a list, or to a new one if that is full.
    fn append(list: &mut Option<Arc<Chunk>>, revision: KeyRevision) {
        if list
            .as_mut()
            .is_some_and(|chunk| Arc::make_mut(chunk).try_push(revision))
        {
            return;
        }
        let mut chunk = Chunk {
            first_main: revision.main,
            bytes: [0; CHUNK_BYTES],
            len: 0,
            older: list.take(),
        };
        assert!(
            chunk.try_push(revision),
            "an empty chunk has space for any revision"
        );
        *list = Some(Arc::new(chunk));
    }

    fn try_push(&mut self, revision: KeyRevision) -> bool {
        let previous = self.revisions().last().unwrap_or(self.origin());
        let follows = revision.create == previous.create && revision.version == previous.version + 2;
        // Use wrapping arithmetic, because a damaged data file can contain any create revision.
        let numbers = [
            revision.main.0.wrapping_sub(previous.main.0) as u64,
            u64::from(revision.sub) * 2 + u64::from(!follows),
            revision.main.0.wrapping_sub(revision.create.0) as u64,
            revision.version,
        ];
        let numbers = &numbers[..if follows { 2 } else { 4 }];
        let len: usize = numbers.iter().map(|number| encoded_len_varint(*number)).sum();
        let Some(mut space) = self.bytes[usize::from(self.len)..].get_mut(..len) else {
            return false;
        };
        numbers
            .iter()
            .for_each(|number| encode_varint(*number, &mut space));
        self.len += len as u8;
        true
    }

    /// The revisions in ascending order.
    fn revisions(&self) -> impl Iterator<Item = KeyRevision> {
        let mut rest = &self.bytes[..usize::from(self.len)];
        let mut revision = self.origin();
        std::iter::from_fn(move || {
            // Check for the end explicitly instead of letting the decoder fail, because prost allocates for every
            // error.
            if rest.is_empty() {
                return None;
            }
            revision.main = Revision(
                revision
                    .main
                    .0
                    .wrapping_add(decode_varint(&mut rest).ok()? as i64),
            );
            let sub = decode_varint(&mut rest).ok()?;
            revision.sub = (sub / 2) as u32;
            revision.version += 2;
            if sub % 2 == 1 {
                revision.create = Revision(
                    revision
                        .main
                        .0
                        .wrapping_sub(decode_varint(&mut rest).ok()? as i64),
                );
                revision.version = decode_varint(&mut rest).ok()?;
            }
            Some(revision)
        })
    }

    /// The base from which the chunk's first revision is delta-encoded.
    fn origin(&self) -> KeyRevision {
        KeyRevision::new((self.first_main, 0), self.first_main, 0, false)
    }
}

impl Drop for Chunk {
    /// Drops the chunks in a loop. Recursion over a million chunks would overflow the stack.
    fn drop(&mut self) {
        let mut next = self.older.take();
        while let Some(mut chunk) = next.and_then(Arc::into_inner) {
            next = chunk.older.take();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(mains: std::ops::Range<i64>) -> History {
        let mut history = History::new(KeyRevision::new(
            (Revision(mains.start), 0),
            Revision(1),
            1,
            false,
        ));
        for main in mains.skip(1) {
            history.push(KeyRevision::new((Revision(main), 0), Revision(1), main, false));
        }
        history
    }

    #[test]
    fn a_clone_does_not_change() {
        let mut all = history(1..100);
        let before = all.clone();
        all.push(KeyRevision::new((Revision(200), 0), Revision(1), 1, false));
        all.compact(Revision(150));
        assert_eq!(before.to_vec().len(), 99);
        assert_eq!(
            before.find(Revision(40)).map(|revision| revision.main),
            Some(Revision(40))
        );
        assert_eq!(
            all.to_vec()
                .iter()
                .map(|revision| revision.main)
                .collect::<Vec<_>>(),
            [99, 200].map(Revision)
        );
    }

    #[test]
    fn the_newest_revision_up_to_any_other_is_found_and_kept() {
        for at in 0..140 {
            let mut all = history(10..120);
            assert_eq!(
                all.find(Revision(at)).map(|revision| revision.main),
                (at >= 10).then_some(Revision(at.min(119)))
            );
            assert!(all.compact(Revision(at)));
            let left: Vec<i64> = all.to_vec().iter().map(|revision| revision.main.0).collect();
            assert_eq!(left, (at.clamp(10, 119)..120).collect::<Vec<_>>(), "at {at}");
        }
    }

    #[test]
    fn numbers_of_any_size_survive_chunks_and_compactions() {
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut all = vec![KeyRevision::new((Revision(1), 0), Revision(1), 1, false)];
            let mut history = History::new(all[0]);
            for _ in 0..60 {
                let last = all[all.len() - 1];
                let main = last.main + (random.i64(0..1 << 56) >> random.u32(..60));
                let sub = random.u32(..) >> random.u32(..32);
                all.push(match random.bool() {
                    true => KeyRevision {
                        main,
                        sub,
                        version: last.version + 2,
                        ..last
                    },
                    false => KeyRevision::new(
                        (main, sub),
                        Revision(random.i64(..)),
                        random.i64(1..1 << 54),
                        random.bool(),
                    ),
                });
                history.push(all[all.len() - 1]);
            }
            assert_eq!(history.to_vec(), all, "seed {seed}");
            let at = all[random.usize(..50)].main + random.i64(0..2);
            let newest = all.partition_point(|revision| revision.main <= at) - 1;
            assert_eq!(history.find(at), Some(all[newest]), "seed {seed}");
            assert!(history.compact(at));
            let first_kept = newest + usize::from(!all[newest].is_kept_at(at));
            assert_eq!(history.to_vec(), all[first_kept..], "seed {seed}");
        }
    }

    #[test]
    fn a_revision_of_a_busy_key_takes_less_than_four_bytes() {
        let history = history(1..10_000);
        let chunks = std::iter::successors(history.older.as_ref(), |chunk| chunk.older.as_ref());
        assert!(chunks.count() * size_of::<Chunk>() < 4 * 10_000);
    }

    #[test]
    fn a_long_history_is_dropped_without_recursion() {
        drop(history(0..3_000_000));
    }
}
