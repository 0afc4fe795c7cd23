//! Founds a journal on a data file. The last step is one transaction, and no data changes before it, so these
//! commands can be killed at any point and run again.

use std::time::Duration;

use backup::Rules;
use journal_protocol::{Description, Download, Engine, ErrorKind, Founding, Position, Snapshot, Upload};
use sha2::{Digest, Sha256};
use types::{ClusterId, Revision};

use crate::data::{FirstSnapshot, Scratch};
use crate::error::Error;
use crate::host::{Host, Progress};

/// How often `create` tries. Commands that run at the same time, as in the init containers of several pods, cancel each
/// other's uploads until one of them gets through.
const CREATE_ATTEMPTS: u64 = 10;

/// The journal that is in place after a command.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Its cluster ID.
    pub cluster_id: ClusterId,
    /// False if it was there before.
    pub is_new: bool,
}

/// The journal, or `None` if the engine can't find one. Other misconfigurations look the same, which is safe: the
/// engine never overwrites a journal that we haven't asked it to replace.
///
/// # Errors
/// If the database fails.
pub fn existing(engine: &mut dyn Engine) -> Result<Option<Description>, journal_protocol::Error> {
    match engine.describe() {
        Err(error) if error.kind == ErrorKind::Misconfigured => Ok(None),
        described => described.map(Some),
    }
}

/// Creates an empty journal, unless there is a journal already.
///
/// # Errors
/// If the database fails.
pub fn create(engine: &mut dyn Engine, host: &dyn Host) -> Result<Outcome, Error> {
    let mut attempt = 0;
    loop {
        if let Some(description) = existing(engine)? {
            return keep(engine, &description);
        }
        attempt += 1;
        let data = FirstSnapshot::prepare(Scratch::empty_cluster()?, 0, Revision::ZERO, host)?;
        let (cluster_id, upload) = begin(engine, &data)?;
        let failure = match stage(engine, &data, cluster_id, upload, None, host) {
            Ok(founding) if engine.found(&founding)? => return Ok(founded(engine, &founding)),
            Ok(_) => Error::Overtaken,
            Err(failure) => failure,
        };
        if attempt == CREATE_ATTEMPTS || failure.is_engine_timeout() {
            return Err(failure);
        }
        std::thread::sleep(Duration::from_millis(fastrand::u64(..50 * attempt)));
    }
}

/// Creates a journal from `data`. The only journal that it may discard is `replaced`. `last_check` runs when everything
/// is stored and verified, and can still call the import off.
pub(crate) fn import(
    engine: &mut dyn Engine,
    data: &FirstSnapshot,
    replaced: Option<&Description>,
    last_check: &mut dyn FnMut(&mut dyn Engine) -> Result<(), Error>,
    host: &dyn Host,
) -> Result<Outcome, Error> {
    if let Some(current) = existing(engine)? {
        // An earlier run may have been killed after its last step. A replacement is only done if nothing has happened
        // since, because its purpose may be to undo later writes.
        let could_be_done = current.halt.is_none() && (replaced.is_none() || current.last.row == 0);
        if could_be_done && begins_with(&current, data)? {
            return keep(engine, &current);
        }
        if replaced.is_none() {
            return Err(Error::Occupied(current.cluster_id));
        }
    }
    let (cluster_id, upload) = begin(engine, data)?;
    let founding = stage(
        engine,
        data,
        cluster_id,
        upload,
        replaced.map(|old| old.cluster_id),
        host,
    )?;
    last_check(engine)?;
    match engine.found(&founding) {
        Ok(true) => Ok(founded(engine, &founding)),
        Ok(false) => Err(Error::Overtaken),
        Err(error) => Err(Error::Unconfirmed(error, cluster_id)),
    }
}

/// Whether the journal was founded on exactly this data.
fn begins_with(journal: &Description, data: &FirstSnapshot) -> Result<bool, Error> {
    let Some(first) = journal.snapshots.iter().find(|first| first.position.row == 0) else {
        return Ok(false);
    };
    let mut hasher = Sha256::new();
    for chunk in data.db.snapshot().stream().into_chunks() {
        hasher.update(chunk?);
    }
    Ok(hasher.finalize()[..] == first.sha256)
}

/// Accepts a journal that is already there. If no member has written to it, its creator may have been killed while it
/// waited for a standby, so we make a synchronous commit of our own before we report success.
fn keep(engine: &mut dyn Engine, journal: &Description) -> Result<Outcome, Error> {
    if journal.last.row == 0 && engine.rows(&journal.last)?.is_none() {
        return Err(Error::Overtaken);
    }
    Ok(Outcome {
        cluster_id: journal.cluster_id,
        is_new: false,
    })
}

/// Chooses the new cluster ID, and cancels any other upload in favour of ours.
fn begin(
    engine: &mut dyn Engine,
    data: &FirstSnapshot,
) -> Result<(ClusterId, Upload), journal_protocol::Error> {
    let cluster_id = ClusterId(fastrand::u64(1..));
    let position = Position::first(cluster_id, data.index, data.term);
    Ok((cluster_id, Upload::begin(engine, fastrand::u64(1..), position)?))
}

/// Uploads the data and reads it back. `expected` is the ID of the cluster that is in the schema now, if any.
fn stage(
    engine: &mut dyn Engine,
    data: &FirstSnapshot,
    cluster_id: ClusterId,
    mut upload: Upload,
    expected: Option<ClusterId>,
    host: &dyn Host,
) -> Result<Founding, Error> {
    // Anyone who founds a journal after this check has cancelled our upload, so we can't replace theirs by accident.
    if existing(engine)?.map(|journal| journal.cluster_id) != expected {
        return Err(Error::Overtaken);
    }
    let stream = data.db.snapshot().stream();
    let mut progress = Progress::new(host, "uploading", stream.size());
    let mut buffer = Vec::new();
    for chunk in stream.into_chunks() {
        buffer.extend_from_slice(&chunk?);
        let whole = buffer.len() - buffer.len() % journal_protocol::CHUNK_BYTES;
        upload.put(engine, buffer.drain(..whole).as_slice())?;
        progress.add(whole as u64);
    }
    upload.put(engine, &buffer)?;
    drop(progress);
    let snapshot = upload.snapshot();
    verify(engine, snapshot, host)?;
    Ok(Founding {
        cluster_id,
        min_ttl: Rules::default().min_ttl,
        snapshot,
        replaces: expected.is_some(),
    })
}

fn verify(
    engine: &mut dyn Engine,
    snapshot: Snapshot,
    host: &dyn Host,
) -> Result<(), journal_protocol::Error> {
    let mut progress = Progress::new(host, "verifying", snapshot.size);
    let mut download = Download::new(snapshot);
    while let Some(chunk) = download.next_chunk(engine)? {
        progress.add(chunk.len() as u64);
    }
    Ok(())
}

/// Deletes what a replaced journal or an interrupted import has left. If that fails, the members will do it later.
fn founded(engine: &mut dyn Engine, founding: &Founding) -> Outcome {
    while engine.trim() == Ok(true) {}
    Outcome {
        cluster_id: founding.cluster_id,
        is_new: true,
    }
}
