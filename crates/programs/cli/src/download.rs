//! Downloads a member's snapshot.

use std::fs::File;
use std::io::Write;

use api::etcdserverpb as pb;
use client::Client;
use recovery::snapshot::{DIGEST_BYTES, SECTOR_BYTES};
use sha2::{Digest, Sha256};

use crate::context::decode;
use crate::progress::Progress;
use crate::{EXIT_INTERRUPTED, Failure};

/// Asks a member for its snapshot.
pub(crate) async fn request(client: &Client) -> Result<client::Stream, Failure> {
    let mut stream = client.stream("/etcdserverpb.Maintenance/Snapshot", &[]).await?;
    stream.send(&pb::SnapshotRequest {})?;
    stream.finish()?;
    Ok(stream)
}

/// Writes the snapshot to `file`, and checks its hash. Returns its size, and the storage version in the response.
pub(crate) async fn fetch(
    client: &Client,
    file: &mut File,
    write_failure: impl Fn(std::io::Error) -> Failure,
) -> Result<(u64, String), Failure> {
    // The stream ends with a 32-byte hash of everything before it. We hold the latest 32 bytes back in `tail`, so that
    // this hash isn't fed into our own `digest`.
    let mut digest = Sha256::new();
    let mut tail = Vec::new();
    let mut stream = request(client).await?;
    let mut size = 0u64;
    let mut version = String::new();
    let mut progress = Progress::of_bytes("saving", 0);
    while let Some(answer) = stream.next().await? {
        let chunk: pb::SnapshotResponse = decode(&answer)?;
        file.write_all(&chunk.blob).map_err(&write_failure)?;
        tail.extend_from_slice(&chunk.blob);
        let content_bytes = tail.len().saturating_sub(DIGEST_BYTES as usize);
        digest.update(tail.drain(..content_bytes).as_slice());
        if size == 0 {
            version = chunk.version;
        }
        let length = chunk.blob.len() as u64;
        size += length;
        progress.set_total(size + chunk.remaining_bytes);
        progress.add(length);
    }
    drop(progress);
    // A data file consists of whole sectors, so the remainder must be the hash.
    if size % SECTOR_BYTES != DIGEST_BYTES {
        return Err(Failure::new(
            EXIT_INTERRUPTED,
            format!("sha256 checksum not found [bytes: {size}]"),
        ));
    }
    if digest.finalize()[..] != tail[..] {
        return Err(Failure::new(
            EXIT_INTERRUPTED,
            "the snapshot does not match its sha256 checksum",
        )
        .with_tip("it was damaged on its way, so try again or ask another member"));
    }
    Ok((size, version))
}
