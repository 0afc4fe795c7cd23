//! Streams a consistent copy of the whole file while commits continue. The meta pages are generated from the snapshot,
//! because those in the file may describe newer states by the time they are read.

use bytes::Bytes;

use crate::Error;
use crate::meta::Meta;
use crate::snapshot::{Snapshot, Wait};

const CHUNK_BYTES: u64 = 64 << 10;

/// Produces a copy of the file as of one snapshot, in chunks. Reading a chunk may wait for the disk.
///
/// As with bbolt's `Tx.WriteTo`, both meta pages in the copy describe the snapshot's state, but the txid in the second
/// meta page is lower by one.
#[derive(Clone)]
pub struct Stream {
    snapshot: Snapshot,
    meta: Meta,
    /// The pages of a commit that exists only in memory. They are streamed after the pages from the file.
    unwritten: Bytes,
    offset: u64,
}

impl Stream {
    pub(crate) fn new(snapshot: Snapshot) -> Stream {
        Stream {
            meta: snapshot.pin.state.meta,
            snapshot,
            unwritten: Bytes::new(),
            offset: 0,
        }
    }

    /// Streams the snapshot plus one further commit that exists only in memory. `unwritten` holds that commit's pages,
    /// which lie between the high-water marks of `snapshot` and `meta`.
    pub(crate) fn with_unwritten(snapshot: Snapshot, meta: Meta, unwritten: Bytes) -> Stream {
        Stream {
            meta,
            unwritten,
            ..Stream::new(snapshot)
        }
    }

    /// Whether everything in the stream has been committed to the file. This may not hold for a stream from
    /// [`crate::Db::stream_with`].
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.unwritten.is_empty()
    }

    /// Reads the snapshot's tree from the file, and returns its violations of the format. Unlike [`crate::Db::check`],
    /// this doesn't hold up commits.
    #[must_use]
    pub fn check(&self) -> Vec<crate::Violation> {
        let pin = &self.snapshot.pin;
        crate::check::Checker::new(&pin.inner.pager, pin.state.meta, &mut |_| ()).run_on_tree()
    }

    /// The total size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.snapshot.size() + self.unwritten.len() as u64
    }

    /// Converts the stream into an iterator over its remaining chunks, with errors wrapped in `std::io::Error`.
    pub fn into_chunks(mut self) -> impl Iterator<Item = std::io::Result<Bytes>> {
        std::iter::from_fn(move || self.next_chunk().map_err(std::io::Error::other).transpose())
    }

    /// The next chunk of at most 64 KiB, or `None` at the end.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let pager = &self.snapshot.pin.inner.pager;
        let meta = self.meta;
        let page_bytes = pager.page_size as u64;
        let chunk = match self.offset {
            0 => meta.encode(0),
            offset if offset == page_bytes => Meta {
                txid: meta.txid.wrapping_sub(1),
                ..meta
            }
            .encode(1),
            offset if offset >= self.snapshot.size() => {
                let from = (offset - self.snapshot.size()) as usize;
                let to = self.unwritten.len().min(from + CHUNK_BYTES as usize);
                self.offset += (to - from) as u64;
                return Ok((from < to).then(|| self.unwritten.slice(from..to)));
            }
            offset => {
                let mut chunk = vec![0; CHUNK_BYTES.min(self.snapshot.size() - offset) as usize];
                pager.read(&mut chunk, offset, Wait::Block)?;
                chunk
            }
        };
        self.offset += chunk.len() as u64;
        Ok(Some(Bytes::from(chunk)))
    }
}
