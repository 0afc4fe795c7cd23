//! Produces the messages of a `Snapshot` stream: the data file in chunks, followed by its SHA-256 (etcd:
//! v3rpc/maintenance.go, Snapshot). It reads a pinned version of the file, so writes can continue meanwhile.

use api::etcdserverpb::SnapshotResponse;
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

/// The approximate number of bytes that one job reads.
const JOB_BYTES_MAX: usize = 512 * 1024;

/// Reads the pinned data file.
pub(super) struct SnapshotReader {
    stream: bbolt::Stream,
    hash: Sha256,
    remaining: u64,
    version: String,
    finished: bool,
}

impl SnapshotReader {
    /// `version` is the storage version to report. It is empty if the emulated etcd release doesn't report one.
    pub(super) fn new(stream: bbolt::Stream, version: String) -> SnapshotReader {
        SnapshotReader {
            hash: Sha256::new(),
            remaining: stream.size(),
            stream,
            version,
            finished: false,
        }
    }

    /// Whether the last message was read.
    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    /// The next messages, encoded.
    pub(super) fn read(&mut self) -> Result<Vec<Bytes>, mvcc::Error> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        while bytes < JOB_BYTES_MAX && !self.finished {
            let blob = match self.stream.next_chunk()? {
                Some(chunk) => {
                    self.hash.update(&chunk);
                    self.remaining = self.remaining.saturating_sub(chunk.len() as u64);
                    chunk
                }
                None => {
                    self.finished = true;
                    Bytes::copy_from_slice(&self.hash.finalize_reset())
                }
            };
            bytes += blob.len();
            let message = SnapshotResponse {
                header: None,
                remaining_bytes: self.remaining,
                blob,
                version: self.version.clone(),
            };
            messages.push(message.encode_to_vec().into());
        }
        Ok(messages)
    }
}
