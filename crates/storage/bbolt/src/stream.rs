//! Streams a consistent copy of the whole file while commits continue. The meta pages are generated from the snapshot,
//! because those in the file may describe newer states by the time they are read.

use bytes::Bytes;

use crate::Error;
use crate::audit::Audit;
use crate::meta::Meta;
use crate::snapshot::{Snapshot, Wait};

const CHUNK_BYTES: u64 = 64 << 10;
const UNSYNCED_CHUNKS_MAX: usize = 32;

/// Produces a copy of the file as of one snapshot, in chunks. Reading a chunk may wait for the disk.
///
/// If a page that has a checksum is damaged, the stream fails before it ends, though not necessarily before that page.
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
    /// The bytes from `offset` on that have been read already.
    ready: Bytes,
    /// `None` until the first pages are read.
    audit: Option<Box<Audit>>,
}

impl Stream {
    pub(crate) fn new(snapshot: Snapshot) -> Stream {
        Stream {
            meta: snapshot.pin.state.meta,
            snapshot,
            unwritten: Bytes::new(),
            offset: 0,
            ready: Bytes::new(),
            audit: None,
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

    /// Writes the remaining chunks to the empty `file`, and syncs it. It also syncs on the way, because a WAL sync may
    /// have to wait for other files' unsynced data.
    pub fn save(self, file: &dyn disk::File) -> std::io::Result<()> {
        let mut offset = 0;
        for (number, chunk) in (1..).zip(self.into_chunks()) {
            let chunk = chunk?;
            file.write_at(&chunk, offset)?;
            offset += chunk.len() as u64;
            if number % UNSYNCED_CHUNKS_MAX == 0 {
                file.sync_data()?;
            }
        }
        file.sync_all()
    }

    /// The next chunk of at most 64 KiB, or `None` at the end.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let meta = self.meta;
        let page_bytes = u64::from(self.meta.page_size);
        let chunk: Bytes = match self.offset {
            0 => meta.encode(0).into(),
            offset if offset == page_bytes => {
                let txid = meta.txid.wrapping_sub(1);
                Meta { txid, ..meta }.encode(1).into()
            }
            offset if offset >= self.snapshot.size() => {
                let from = (offset - self.snapshot.size()) as usize;
                let to = self.unwritten.len().min(from + CHUNK_BYTES as usize);
                self.offset += (to - from) as u64;
                return Ok((from < to).then(|| self.unwritten.slice(from..to)));
            }
            _ => {
                if self.ready.is_empty() {
                    self.ready = self.read_pages()?;
                }
                self.ready.split_to(self.ready.len().min(CHUNK_BYTES as usize))
            }
        };
        self.offset += chunk.len() as u64;
        Ok(Some(chunk))
    }

    /// Reads a chunk from the file, and more if it would end in the middle of a run that has to be verified.
    fn read_pages(&mut self) -> Result<Bytes, Error> {
        let snapshot = &self.snapshot;
        let offset = self.offset;
        let pager = &snapshot.pin.inner.pager;
        let high_water = snapshot.pin.state.meta.high_water;
        let audit = match &mut self.audit {
            Some(audit) => audit,
            none => none.insert(Box::new(Audit::new(snapshot)?)),
        };
        let mut bytes = vec![0; CHUNK_BYTES.min(snapshot.size() - offset) as usize];
        pager.read(&mut bytes, offset, Wait::Block)?;
        let mut runs = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let id = (offset + at as u64) / pager.page_size as u64;
            let from = at;
            at += pager.page_size;
            if audit.expects(id) {
                at = from + pager.pages_in_run(id, &bytes[from..], high_water)? as usize * pager.page_size;
                runs.push((id, from..at));
            }
        }
        let read = bytes.len();
        if at > read {
            bytes.resize(at, 0);
            pager.read(&mut bytes[read..], offset + read as u64, Wait::Block)?;
        }
        let bytes = Bytes::from(bytes);
        for (id, run) in runs {
            audit.add(snapshot, id, bytes.slice(run))?;
        }
        if offset + at as u64 == snapshot.size() {
            audit.finish(snapshot)?;
        }
        Ok(bytes)
    }
}
