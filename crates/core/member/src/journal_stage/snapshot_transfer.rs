//! Stores the data file in the journal as a snapshot, and loads one from there.
//!
//! Both take many calls of the engine, on a connection of their own. They are written as steps of one call each, so
//! that the server can pace them and the simulator can interrupt them anywhere.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use aside::{Comparison, Folder, History, Reason};
use disk::{Disk, File, Open};
use gocompat::human_bytes;
use gocompat::log::{Log, LogLine};
use journal_protocol::{CHUNK_BYTES, Download, Engine, ErrorKind, Located, Position, Snapshot, Upload};
use mvcc::ViewSource;
use types::{LogIndex, Lookup};

use crate::config::Config;
use crate::data_file_opening::{log_kept, open_read_only};
use crate::error::Error;
use crate::message::{JournalTask, Task, ToRaft};
use crate::router::{Router, Transfer};

type Failure = Box<dyn std::error::Error>;

enum Storing {
    Locating,
    Beginning(Position),
    /// Deleting the chunks of uploads that were abandoned, so that repeated failures can't fill the database.
    Cleaning(Upload),
    Sending(Upload),
    Verifying(Download),
    Committing(Snapshot),
    Trimming(Position),
    Done(Position),
}

struct Store {
    id: u64,
    confirmed: Position,
    index: LogIndex,
    file: Option<bbolt::Stream>,
}

/// Stores `file`, which holds the entries up to `index`, under the random `id`, and then trims the log. `confirmed` is
/// any position at or after `index`. The result is a [`Task::Stored`].
pub(crate) fn store(id: u64, confirmed: Position, index: LogIndex, file: bbolt::Stream) -> Transfer {
    let file = Some(file);
    let mut store = Store {
        id,
        confirmed,
        index,
        file,
    };
    let mut state = Some(Storing::Locating);
    Transfer::new(false, move |engine, router| {
        let Some(before) = state.take() else { return false };
        // Two snapshots of a damaged cache would push the last good ones out of the journal.
        if let (Storing::Locating, Some(file)) = (&before, &store.file)
            && let Some(violation) = file.check().first()
        {
            router.to_raft(ToRaft::ForJournal(JournalTask(Task::Damaged(
                violation.to_string(),
            ))));
            return false;
        }
        let result = match store.step(before, engine) {
            Ok(Storing::Done(position)) => Ok(position),
            Ok(next) => {
                state = Some(next);
                return true;
            }
            Err(error) => Err(error.to_string()),
        };
        router.to_raft(ToRaft::ForJournal(JournalTask(Task::Stored(result))));
        false
    })
}

impl Store {
    fn step(&mut self, state: Storing, engine: &mut dyn Engine) -> Result<Storing, Failure> {
        Ok(match state {
            Storing::Locating => match engine.locate(&self.confirmed, self.index)? {
                Located::At(position) => Storing::Beginning(position),
                Located::Trimmed | Located::Missing => Err("the server doesn't have the snapshot's row")?,
            },
            Storing::Beginning(position) => Storing::Cleaning(Upload::begin(engine, self.id, position)?),
            Storing::Cleaning(upload) if engine.trim()? => Storing::Cleaning(upload),
            Storing::Cleaning(upload) => Storing::Sending(upload),
            Storing::Sending(mut upload) => {
                let chunk = self.next_chunk()?;
                upload.put(engine, &chunk)?;
                match self.file {
                    Some(_) => Storing::Sending(upload),
                    None => Storing::Verifying(Download::new(upload.snapshot())),
                }
            }
            Storing::Verifying(mut download) => match download.next_chunk(engine)? {
                Some(_) => Storing::Verifying(download),
                None => Storing::Committing(*download.snapshot()),
            },
            Storing::Committing(snapshot) => match engine.commit_snapshot(&snapshot)? {
                true => Storing::Trimming(snapshot.position),
                false => Err("another member has begun to store a snapshot, or the server has changed")?,
            },
            Storing::Trimming(position) if engine.trim()? => Storing::Trimming(position),
            Storing::Trimming(position) | Storing::Done(position) => Storing::Done(position),
        })
    }

    /// Reads up to one chunk. At the end of the file it lets go of it, so that the store can reuse its pages.
    fn next_chunk(&mut self) -> Result<Vec<u8>, bbolt::Error> {
        const PART_BYTES_MAX: usize = 64 << 10;
        let mut chunk = Vec::new();
        while chunk.len() + PART_BYTES_MAX <= CHUNK_BYTES
            && let Some(file) = &mut self.file
        {
            match file.next_chunk()? {
                Some(part) => chunk.extend_from_slice(&part),
                None => self.file = None,
            }
        }
        Ok(chunk)
    }
}

/// Copies the newest intact snapshot into a temporary file.
pub(crate) struct Loader {
    disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    /// The snapshots that haven't been tried, newest last.
    untried: Vec<Snapshot>,
    current: Option<(Download, Arc<dyn File>, u64)>,
    last_tried: Option<Position>,
}

impl Loader {
    /// `snapshots` are the candidates, newest first.
    pub(crate) fn new(disk: &Arc<dyn Disk>, config: &Config, mut snapshots: Vec<Snapshot>) -> Loader {
        snapshots.reverse();
        Loader {
            disk: disk.clone(),
            path: config.snap_dir().join("tmp-journal"),
            untried: snapshots,
            current: None,
            last_tried: None,
        }
    }

    /// Makes at most one call of the engine. Returns the snapshot's position once the file at `path` is complete,
    /// synced and checked. `own` is the store that it must be a continuation of.
    pub(crate) fn step(
        &mut self,
        engine: &mut dyn Engine,
        own: Option<&ViewSource>,
        log: &dyn Log,
    ) -> Result<Option<Position>, Error> {
        let reason = match self.copy_chunk(engine, own, log) {
            Err(Error::Journal(error)) if error.kind == ErrorKind::Damaged => error.message,
            Err(Error::Damaged { reason, .. }) => reason,
            Err(error) => return Err(self.abandon(error)),
            Ok(position) => return Ok(position),
        };
        self.current = None;
        if self.untried.is_empty() {
            return Err(self.abandon(unusable(&reason)));
        }
        log.log(
            LogLine::warn("can't use a snapshot of the journal; trying the older one").with("error", reason),
        );
        Ok(None)
    }

    /// Whether `error` says that the disk is full, and the snapshot that we were loading provably has all writes up to
    /// `confirmed`, so that a data file which ends there may make room for it.
    pub(crate) fn may_replace_cache(
        &self,
        error: &Error,
        engine: &mut dyn Engine,
        confirmed: &Position,
    ) -> bool {
        matches!(error, Error::Io { source, .. } if aside::lacks_room(source))
            && self.last_tried.is_some_and(|snapshot| {
                confirmed.row <= snapshot.row
                    && matches!(engine.shares_log(confirmed, &snapshot), Ok(Lookup::Found(())))
            })
    }

    fn abandon(&self, error: Error) -> Error {
        // If the file can't be removed now, the next attempt overwrites it.
        drop(self.disk.remove_file(&self.path));
        error
    }

    fn copy_chunk(
        &mut self,
        engine: &mut dyn Engine,
        own: Option<&ViewSource>,
        log: &dyn Log,
    ) -> Result<Option<Position>, Error> {
        let failed = |error| Error::io(&self.path, error);
        let (download, file, offset) = match &mut self.current {
            Some(current) => current,
            current => {
                let snapshot = self.untried.pop().ok_or_else(|| unusable("there is none"))?;
                self.last_tried = Some(snapshot.position);
                log.log(
                    LogLine::info("loading a snapshot from the journal")
                        .with("snapshot-index", snapshot.position.index)
                        .with("size", human_bytes(snapshot.size)),
                );
                let file = self.disk.open(&self.path, Open::Truncate).map_err(failed)?;
                current.insert((Download::new(snapshot), file, 0))
            }
        };
        if let Some(chunk) = download.next_chunk(engine).map_err(Error::Journal)? {
            file.write_at(&chunk, *offset).map_err(failed)?;
            *offset += chunk.len() as u64;
            return Ok(None);
        }
        file.sync_all().map_err(failed)?;
        let position = download.snapshot().position;
        crate::peer::look_at(&self.disk, &self.path, position.index, own)?;
        Ok(Some(position))
    }
}

fn unusable(reason: &str) -> Error {
    let message = format!(
        "no snapshot of the journal can be loaded ({reason}). If this persists, take one from a running member with \
         `mainstay snapshot save`, or from your backups, and run \
         `mainstay journal import --replace --bump-revision 1000000000` with it"
    );
    Error::Journal(journal_protocol::Error::new(ErrorKind::Damaged, message))
}

/// Loads a snapshot for a member at `confirmed`, whose next row has been trimmed, and puts it where the apply stage
/// expects it. The result is a [`Task::Loaded`].
pub(crate) fn load(
    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    own: ViewSource,
    cluster_id: u64,
    confirmed: Position,
    unix_ms: u64,
) -> Transfer {
    let mut loader: Option<Loader> = None;
    let mut step = move |engine: &mut dyn Engine, router: &dyn Router| {
        let Some(loader) = &mut loader else {
            let journal = engine.describe().map_err(Error::Journal)?;
            let mut snapshots = journal.snapshots;
            snapshots.retain(|snapshot| {
                journal.cluster_id.0 == cluster_id && snapshot.position.row > confirmed.row
            });
            if snapshots
                .iter()
                .any(|later| later.position.index < confirmed.index)
            {
                return Err(Error::ForeignSnapshot);
            }
            // If the trimmed rows have only renewed leases, the store is up to date as it is.
            if let Some(same) = snapshots
                .iter()
                .find(|later| later.position.index == confirmed.index)
            {
                return match (same.position.term, same.position.leader) == (confirmed.term, confirmed.leader)
                {
                    true => Ok(Some(same.position)),
                    false => Err(Error::ForeignSnapshot),
                };
            }
            loader = Some(Loader::new(&disk, &config, snapshots));
            return Ok(None);
        };
        let position = match loader.step(engine, Some(&own), router) {
            Ok(Some(position)) => position,
            Err(error) if loader.may_replace_cache(&error, engine, &confirmed) => {
                return Err(Error::NoRoomForBoth);
            }
            other => return other,
        };
        let history = engine.shares_log(&confirmed, &position).map_err(Error::Journal);
        let rows = &own.load().db;
        history
            .and_then(|history| {
                keep_unless_included(&disk, &config, rows, &loader.path, &history, unix_ms, router)
            })
            .map_err(|error| loader.abandon(error))?;
        let path = wal::snapfile::db_path(&config.snap_dir(), position.index);
        let renamed = disk.rename(&loader.path, &path);
        renamed
            .map(|()| Some(position))
            .map_err(|error| Error::io(&path, error))
    };
    Transfer::new(true, move |engine, router| {
        let Some(result) = step(engine, router).transpose() else {
            return true;
        };
        router.to_raft(ToRaft::ForJournal(JournalTask(Task::Loaded(result))));
        false
    })
}

/// Makes sure that nothing is lost when the snapshot at `loaded` replaces `own`, the data file of a running member.
fn keep_unless_included(
    disk: &Arc<dyn Disk>,
    config: &Config,
    own: &bbolt::Snapshot,
    loaded: &Path,
    history: &Lookup<()>,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<(), Error> {
    let reason = match compare(disk, own, loaded).map(|comparison| judge(&comparison, history)) {
        Ok(None) => return Ok(()),
        Ok(Some(Reason::LostWrites)) => return Err(Error::ForeignSnapshot),
        Ok(Some(reason)) => reason,
        Err(Error::Damaged { .. }) => Reason::Damaged,
        Err(error) => return Err(error),
    };
    let dir = &config.data_dir;
    let failed = |error| {
        Error::Refused(format!(
            "cannot keep a copy of the old data file in {}: {error}",
            dir.display()
        ))
    };
    let folder = Folder::unused(&**disk, dir, None, reason, unix_ms).map_err(failed)?;
    folder.copy_data_file(&**disk, own).map_err(failed)?;
    log_kept(&folder, log);
    Ok(())
}

/// Says why a data file must be kept when a later snapshot replaces it, or returns `None` if the snapshot provably has
/// its writes. `history` comes from [`Engine::shares_log`], and decides wherever compaction has hidden them.
pub(crate) fn judge(comparison: &Comparison, history: &Lookup<()>) -> Option<Reason> {
    match (comparison, history) {
        (Comparison::Included, _) => None,
        (Comparison::Lacks { .. } | Comparison::Differs, _) | (_, Lookup::Absent) => Some(Reason::LostWrites),
        (_, Lookup::Found(())) => None,
        (_, Lookup::Unknown(_)) => Some(Reason::Unverified),
    }
}

/// Looks for the writes of our data file in the snapshot at `loaded`.
pub(crate) fn compare(
    disk: &Arc<dyn Disk>,
    own: &bbolt::Snapshot,
    loaded: &Path,
) -> Result<Comparison, Error> {
    let compare = || {
        let db = open_read_only(disk, loaded)?;
        aside::compare(History::of(own)?, History::of(&db.snapshot())?)
    };
    compare().map_err(|error| match error.is_damage() {
        true => Error::damaged(loaded, error),
        false => Error::io(loaded, std::io::Error::other(error)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_is_only_deleted_with_proof() {
        let lost = Some(Reason::LostWrites);
        let unverified = Some(Reason::Unverified);
        let histories = [Lookup::Found(()), Lookup::Absent, Lookup::Unknown(String::new())];
        for (comparison, expected) in [
            (Comparison::Included, [None; 3]),
            (Comparison::Superseded, [None, lost, unverified]),
            (Comparison::Unknown(String::new()), [None, lost, unverified]),
            (Comparison::Differs, [lost; 3]),
        ] {
            let reasons = histories.each_ref().map(|history| judge(&comparison, history));
            assert_eq!(reasons, expected, "{comparison:?}");
        }
    }
}
