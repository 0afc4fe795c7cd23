//! Rebuilds a journal's data without a member: loads a snapshot, and replays the rows after it.

use std::io::Write;

use backup::{Replayer, Rules};
use journal_protocol::{Description, Download, Engine, ErrorKind, Halt, Position};
use recovery::new_cluster;
use types::{ClusterId, Revision};

use crate::data::Scratch;
use crate::error::Error;
use crate::host::{Host, Progress};

/// How often we start over because the members have trimmed the snapshot or the rows that we were reading.
const ATTEMPTS: usize = 3;

/// A data file with all writes that were acknowledged before the export began, or before the journal was sealed.
pub struct Exported {
    /// The data.
    pub scratch: Scratch,
    /// The journal's cluster ID.
    pub cluster_id: ClusterId,
    /// The revision of the data.
    pub revision: Revision,
}

/// Rebuilds the journal's data. If `seals` is set, it also halts the journal, so that no later write can be missing.
///
/// # Errors
/// If the journal can't be read, or if it is to be sealed but has lost writes.
pub fn export(engine: &mut dyn Engine, seals: bool, host: &dyn Host) -> Result<Exported, Error> {
    let mut journal = engine.describe()?;
    let cluster_id = journal.cluster_id;
    for _ in 0..ATTEMPTS {
        if let Some(text) = lost_writes(&journal).filter(|_| seals) {
            return Err(Error::LostWrites(text));
        }
        // Seal as late as possible. Clients are then stopped only briefly, and not at all if the export can't succeed.
        if let Some(mut replay) = Replay::load(engine, &journal, host)?
            && replay.catch_up(engine, host)?
        {
            let is_complete = !seals || seal(engine, &mut replay, host).map_err(still_sealed)?;
            if is_complete {
                return replay
                    .finish()
                    .map_err(|failure| if seals { still_sealed(failure) } else { failure });
            }
        }
        journal = describe(engine, cluster_id)?;
    }
    Err(Error::Trimmed)
}

/// The journal's revision. If the log can't be replayed, each of its entries counts as one more write.
pub(crate) fn revision_bound(engine: &mut dyn Engine, host: &dyn Host) -> Result<Revision, Error> {
    let journal = engine.describe()?;
    let mut replay = Replay::load(engine, &journal, host)?.ok_or(Error::Trimmed)?;
    let start = replay.position.index;
    let unread = match replay.catch_up(engine, host) {
        Ok(true) => 0,
        Ok(false) | Err(_) => journal.last.index.0.saturating_sub(start.0),
    };
    Ok(Revision(
        replay.finish()?.revision.0.saturating_add_unsigned(unread),
    ))
}

fn still_sealed(failure: Error) -> Error {
    Error::MaybeSealed(failure.into())
}

/// Seals the journal and replays its last rows. Returns false if the export has to start over.
fn seal(engine: &mut dyn Engine, replay: &mut Replay, host: &dyn Host) -> Result<bool, Error> {
    describe(engine, replay.cluster_id)?;
    engine.seal()?;
    let has_caught_up = replay.catch_up(engine, host)?;
    let journal = describe(engine, replay.cluster_id)?;
    if let Some(text) = lost_writes(&journal) {
        return Err(Error::LostWrites(text));
    }
    Ok(has_caught_up && journal.halt.is_some() && journal.last == replay.position)
}

pub(crate) fn describe(engine: &mut dyn Engine, cluster_id: ClusterId) -> Result<Description, Error> {
    let journal = engine.describe()?;
    match journal.cluster_id == cluster_id {
        true => Ok(journal),
        false => Err(Error::Replaced),
    }
}

/// Explains that a member has writes which the journal lacks, if that is so.
pub fn lost_writes(journal: &Description) -> Option<String> {
    if let Some(halt @ Halt::LostRows { .. }) = journal.halt {
        return Some(halt.explain(&journal.members));
    }
    // A journal keeps its first reason for a halt, so a loss that is noticed after sealing only shows in the members.
    let member = Halt::member_with_most_data(&journal.members)?;
    Some(format!(
        "the database has lost writes that it had confirmed. The lost writes are on {}, so take a snapshot there with \
         `mainstay snapshot save`",
        member.profile.name
    ))
}

/// A data file that follows the journal.
struct Replay {
    cluster_id: ClusterId,
    scratch: Scratch,
    replayer: Replayer,
    position: Position,
}

impl Replay {
    /// Loads the newest snapshot that is intact. Returns `None` if the snapshots have changed in the meantime.
    fn load(
        engine: &mut dyn Engine,
        journal: &Description,
        host: &dyn Host,
    ) -> Result<Option<Replay>, Error> {
        'snapshots: for snapshot in &journal.snapshots {
            let mut scratch = Scratch::new()?;
            let mut progress = Progress::new(host, "downloading", snapshot.size);
            let mut download = Download::new(*snapshot);
            loop {
                let chunk = match download.next_chunk(engine) {
                    Ok(Some(chunk)) => chunk,
                    Ok(None) => break,
                    Err(error) if error.kind != ErrorKind::Damaged => return Err(error.into()),
                    Err(_) if !engine.describe()?.snapshots.contains(snapshot) => return Ok(None),
                    Err(error) => {
                        host.note(&format!("Warning: {error}."));
                        continue 'snapshots;
                    }
                };
                scratch.file.write_all(&chunk).map_err(Error::Scratch)?;
                progress.add(chunk.len() as u64);
            }
            let rules = Rules {
                min_ttl: journal.min_ttl,
                ..Rules::default()
            };
            return Ok(Some(Replay {
                cluster_id: journal.cluster_id,
                replayer: Replayer::open(&scratch.path(), rules).map_err(|error| scratch.failed(error))?,
                scratch,
                position: snapshot.position,
            }));
        }
        Err(Error::NoIntactSnapshot)
    }

    /// Applies at least the rows that are in the journal now. Returns false if our position is no longer in the log.
    fn catch_up(&mut self, engine: &mut dyn Engine, host: &dyn Host) -> Result<bool, Error> {
        let mut progress = Progress::new(host, "replaying", 0);
        let mut end = None;
        let start = self.position.bytes;
        loop {
            let Some(read) = engine.rows(&self.position)? else {
                return Ok(false);
            };
            let end = *end.get_or_insert(read.last);
            progress.total = end.bytes.saturating_sub(start);
            let before = self.position.bytes;
            let mut entries = Vec::new();
            for row in &read.rows {
                let batch = self.position.advance(row);
                let batch = batch.map_err(|damage| Error::DamagedRow(damage.to_string()))?;
                entries.extend(batch.entries_at(&self.position));
            }
            self.replayer
                .apply(&entries)
                .map_err(|error| self.scratch.failed(error))?;
            progress.add(self.position.bytes - before);
            if self.position.row >= end.row || read.rows.is_empty() {
                return Ok(self.position.row >= end.row);
            }
        }
    }

    fn finish(self) -> Result<Exported, Error> {
        let Replay {
            cluster_id,
            scratch,
            replayer,
            ..
        } = self;
        replayer.finish().map_err(|error| scratch.failed(error))?;
        let revision =
            new_cluster::revision_of(&scratch.open()?.snapshot()).map_err(|error| scratch.failed(error))?;
        Ok(Exported {
            scratch,
            cluster_id,
            revision: revision.max(Revision(1)),
        })
    }
}
