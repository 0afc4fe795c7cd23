//! Brings the replacement for a damaged data file up to date, and checks the result against that file.
//!
//! A log doesn't always give the same result twice. Older releases of etcd accepted some requests that today's
//! permission checks refuse, `--max-learners` may have changed, and `--force-new-cluster` can raise the revision without
//! an entry. So we replay the WAL before we touch the damaged file, instead of leaving that to the next start.

use std::collections::BTreeSet;
use std::path::Path;

use api::raftpb::ConfChange;
use backup::{Replayer, Rules};
use mvcc::schema;
use prost::Message;
use types::{LogIndex, MemberId, Revision, Term};
use wal::{CommittedReader, Entry, EntryKind, SnapshotRecord};

use crate::error::Error;
use crate::exchange::Directories;

const BATCH_BYTES: usize = 4 << 20;

/// What a damaged data file says about the result of its log. A field is `None` if its page can't be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expected {
    /// The last entry in the file.
    pub applied: Option<LogIndex>,
    revision: Option<Revision>,
    /// Every member that the cluster has ever accepted.
    accepted: Option<BTreeSet<MemberId>>,
}

impl Expected {
    pub fn of(rows: &bbolt::Snapshot) -> Expected {
        let Ok((applied, _)) = schema::consistent_index(rows) else {
            return Expected::default();
        };
        let members = schema::members(rows).ok().zip(schema::removed_members(rows).ok());
        Expected {
            applied: Some(applied),
            revision: aside::revision_of(rows).ok().map(|found| found.max(Revision(1))),
            accepted: members.map(|(now, removed)| now.iter().map(|it| it.id).chain(removed).collect()),
        }
    }

    /// Whether the cluster has accepted the member that `entry` is about, if we can tell.
    fn has_accepted(&self, entry: &Entry) -> Option<bool> {
        let accepted = self
            .accepted
            .as_ref()
            .filter(|_| Some(entry.index) <= self.applied)?;
        let change = ConfChange::decode(entry.data.clone()).ok()?;
        Some(accepted.contains(&MemberId(change.node_id())))
    }
}

/// The part of a WAL that a start would read.
pub(crate) struct Log {
    pub snapshot: SnapshotRecord,
    pub commit: LogIndex,
    entries: Vec<(LogIndex, Term)>,
}

impl Log {
    pub fn read(dirs: &Directories) -> Result<Log, Error> {
        let (disk, dir) = (&*dirs.disk, dirs.wal_dir());
        let snapshot = wal::valid_snapshot_records(disk, &dir)?
            .0
            .pop()
            .unwrap_or_default();
        let log = wal::read(disk, &dir, &snapshot)?;
        Ok(Log {
            snapshot,
            commit: log.hard_state.commit,
            entries: log
                .entries
                .iter()
                .map(|entry| (entry.index, entry.term))
                .collect(),
        })
    }

    /// The last entry up to `index`, or else the snapshot.
    pub fn last_up_to(&self, index: LogIndex) -> (LogIndex, Term) {
        let entry = self.entries.iter().rfind(|entry| entry.0 <= index);
        entry.map_or((self.snapshot.index, self.snapshot.term), |entry| *entry)
    }
}

/// Applies the entries that the damaged file had to the copy at `path`, which ends with the entry `end`. For an `end` of
/// zero, the file must not exist yet. The copy must have the WAL's history, and is synced afterwards.
///
/// Returns an entry that we have refused, if the cluster may have accepted it and the damaged file can't tell.
///
/// # Errors
/// [`Error::Replay`] if the WAL lacks an entry, or gives another result than `expected`. Discard the copy after any error.
pub(crate) fn catch_up(
    dirs: &Directories,
    log: &Log,
    expected: &Expected,
    path: &Path,
    end: LogIndex,
) -> Result<Option<LogIndex>, Error> {
    let last = log.last_up_to(expected.applied.unwrap_or(log.commit));
    if end >= last.0 && end > LogIndex::ZERO {
        return Ok(None);
    }
    let failed = |text: String| Error::Replay(backup::Error::Replay(text));
    // The member applies its own minimum TTL when it starts.
    let rules = |learners_max| Rules {
        min_ttl: 0,
        learners_max,
        ..Rules::default()
    };
    let mut replayer = Replayer::open_on(&dirs.disk, path, rules(1)).map_err(Error::Replay)?;
    let entries = match end < last.0 {
        true => CommittedReader::new(dirs.disk.clone(), dirs.wal_dir()).read(end + 1, last)?,
        false => return replayer.finish().map(|()| None).map_err(Error::Replay),
    };
    let entries = entries.ok_or_else(|| failed(format!("the WAL doesn't continue after entry {end}")))?;
    let (mut batch, mut bytes) = (Vec::new(), 0);
    let (mut doubtful_request, mut doubtful_member) = (None, None);
    for entry in entries {
        let entry = entry?;
        let (index, is_change) = (entry.index, entry.kind == EntryKind::ConfChange);
        let is_accepted = is_change.then(|| expected.has_accepted(&entry)).flatten();
        bytes += entry.data.len() + size_of::<Entry>();
        batch.push(entry);
        if !is_change && bytes < BATCH_BYTES && index < last.0 && Some(index) != expected.applied {
            continue;
        }
        replayer.set_rules(rules(
            is_accepted.map_or(1, |yes| if yes { usize::MAX } else { 0 }),
        ));
        replayer
            .apply(&std::mem::take(&mut batch))
            .map_err(Error::Replay)?;
        bytes = 0;
        let refusals = replayer.take_refusals();
        doubtful_request = doubtful_request.or(refusals.denied);
        doubtful_member = doubtful_member.or(refusals.learner.filter(|_| is_accepted.is_none()));
        if let Some(wanted) = expected.revision.filter(|_| Some(index) == expected.applied) {
            let (_, _, revision) = replayer.position();
            if revision != wanted {
                let text = format!("it leads to revision {revision}, but the damaged file has {wanted}");
                return Err(failed(text));
            }
            doubtful_request = None;
        }
    }
    replayer.finish().map_err(Error::Replay)?;
    Ok(doubtful_request.or(doubtful_member))
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb as pb;

    use super::*;

    #[test]
    fn a_replay_must_lead_to_the_revision_of_the_damaged_file() {
        let dirs = Directories {
            disk: disk::mem::MemDisk::new().shared(),
            data: "/data".into(),
            wal: None,
        };
        dirs.create(&disk::parent(&dirs.data_file())).unwrap();
        let put = pb::InternalRaftRequest {
            id: 1,
            put: Some(pb::PutRequest {
                key: "a".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let entries = [1, 2].map(|index| Entry {
            index: LogIndex(index),
            term: Term(2),
            kind: EntryKind::Normal,
            data: put.encode_to_vec().into(),
        });
        let mut wal = wal::Wal::create(&dirs.disk, &dirs.wal_dir(), &[]).unwrap();
        wal.append(None, &entries).unwrap();
        wal.sync().unwrap();
        for revision in [2, 3, 4] {
            let expected = Expected {
                applied: Some(LogIndex(2)),
                revision: Some(Revision(revision)),
                accepted: None,
            };
            let (log, path) = (Log::read(&dirs).unwrap(), dirs.data.join(revision.to_string()));
            let replayed = catch_up(&dirs, &log, &expected, &path, LogIndex::ZERO);
            assert_eq!(replayed.is_ok(), revision == 3, "{replayed:?}");
        }
    }
}
