//! Rebuilds a journal's data without a member: loads a snapshot, and replays the rows after it.

use std::io::Write;

use backup::{Replayer, Rules};
use journal_protocol::{Description, Download, Engine, ErrorKind, Halt, Position};
use recovery::new_cluster;
use types::Revision;

use super::data::{Scratch, of_scratch};
use crate::Failure;
use crate::ops::backup::failed;
use crate::progress::Progress;

/// How often we start over because the members have trimmed the snapshot or the rows that we were reading.
const ATTEMPTS: usize = 3;

pub(super) const STILL_SEALED: &str = "the journal may be sealed already, but it keeps all its data. Run the same command again to finish the export";

const FROM_A_MEMBER: &str =
    "a running member has its own copy of the data, which 'mainstay snapshot save' can save";

/// A data file with all writes that were acknowledged before the export began, or before the journal was sealed.
pub(super) struct Exported {
    pub(super) scratch: Scratch,
    pub(super) cluster_id: u64,
    pub(super) revision: Revision,
}

pub(super) fn export(engine: &mut dyn Engine, seals: bool) -> Result<Exported, Failure> {
    let mut journal = engine.describe()?;
    let cluster_id = journal.cluster_id;
    for _ in 0..ATTEMPTS {
        if let Some(text) = lost_writes(&journal).filter(|_| seals) {
            return Err(failed(text));
        }
        // Seal as late as possible. Clients are then stopped only briefly, and not at all if the export can't succeed.
        if let Some(mut replay) = Replay::load(engine, &journal)?
            && replay.catch_up(engine)?
        {
            let is_complete = !seals || seal(engine, &mut replay).map_err(still_sealed)?;
            if is_complete {
                return replay
                    .finish()
                    .map_err(|failure| if seals { still_sealed(failure) } else { failure });
            }
        }
        journal = describe(engine, cluster_id)?;
    }
    Err(failed("the members trimmed the journal faster than it could be read").with_tip(FROM_A_MEMBER))
}

/// The journal's revision. If the log can't be replayed, each of its entries counts as one more write.
pub(super) fn revision_bound(engine: &mut dyn Engine) -> Result<Revision, Failure> {
    let journal = engine.describe()?;
    let mut replay = Replay::load(engine, &journal)?.ok_or_else(|| failed("its snapshots have changed"))?;
    let start = replay.position.index;
    let unread = match replay.catch_up(engine) {
        Ok(true) => 0,
        Ok(false) | Err(_) => journal.last.index.0.saturating_sub(start.0),
    };
    Ok(Revision(
        replay.finish()?.revision.0.saturating_add_unsigned(unread),
    ))
}

fn still_sealed(failure: Failure) -> Failure {
    failure.with_tip(STILL_SEALED)
}

/// Seals the journal and replays its last rows. Returns false if the export has to start over.
fn seal(engine: &mut dyn Engine, replay: &mut Replay) -> Result<bool, Failure> {
    describe(engine, replay.cluster_id)?;
    engine.seal()?;
    let has_caught_up = replay.catch_up(engine)?;
    let journal = describe(engine, replay.cluster_id)?;
    if let Some(text) = lost_writes(&journal) {
        return Err(failed(text));
    }
    Ok(has_caught_up && journal.halt.is_some() && journal.last == replay.position)
}

fn describe(engine: &mut dyn Engine, cluster_id: u64) -> Result<Description, Failure> {
    let journal = engine.describe()?;
    match journal.cluster_id == cluster_id {
        true => Ok(journal),
        false => Err(failed("the journal was replaced during the export")),
    }
}

/// Explains that a member has writes which the journal lacks, if that is so.
pub(super) fn lost_writes(journal: &Description) -> Option<String> {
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
    cluster_id: u64,
    scratch: Scratch,
    replayer: Replayer,
    position: Position,
}

impl Replay {
    /// Loads the newest snapshot that is intact. Returns `None` if the snapshots have changed in the meantime.
    fn load(engine: &mut dyn Engine, journal: &Description) -> Result<Option<Replay>, Failure> {
        'snapshots: for snapshot in &journal.snapshots {
            let mut scratch = Scratch::new()?;
            let mut progress = Progress::of_bytes("downloading", snapshot.size);
            let mut download = Download::new(*snapshot);
            loop {
                let chunk = match download.next_chunk(engine) {
                    Ok(Some(chunk)) => chunk,
                    Ok(None) => break,
                    Err(error) if error.kind != ErrorKind::Damaged => return Err(error.into()),
                    Err(_) if !engine.describe()?.snapshots.contains(snapshot) => return Ok(None),
                    Err(error) => {
                        note!("Warning: {error}.");
                        continue 'snapshots;
                    }
                };
                scratch.file.write_all(&chunk).map_err(of_scratch)?;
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
        Err(failed("the journal has no intact snapshot").with_tip(FROM_A_MEMBER))
    }

    /// Applies at least the rows that are in the journal now. Returns false if our position is no longer in the log.
    fn catch_up(&mut self, engine: &mut dyn Engine) -> Result<bool, Failure> {
        let (mut progress, mut end) = (Progress::of_bytes("replaying", 0), None);
        let start = self.position.bytes;
        loop {
            let Some(read) = engine.rows(&self.position)? else {
                return Ok(false);
            };
            let end = *end.get_or_insert(read.last);
            progress.set_total(end.bytes.saturating_sub(start));
            let (before, mut entries) = (self.position.bytes, Vec::new());
            for row in &read.rows {
                let batch = self.position.advance(row);
                let batch = batch.map_err(|damage| failed(damage).with_tip(FROM_A_MEMBER))?;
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

    fn finish(self) -> Result<Exported, Failure> {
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
