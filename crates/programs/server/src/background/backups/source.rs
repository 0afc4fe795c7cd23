//! Gives the backup code access to this member's data, and to the hashes of its peers for verifying a backup.
//!
//! Peers are only sent requests that etcd also answers, so verification works in a mixed cluster.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use backup::{Cluster, MemberHash, Observation, Point, Rules, Voter};
use disk::Disk;
use journal_protocol::{CompactionHash, MemberRow};
use member::Shared;
use rafthttp::{Call, Dialer, HttpResponse};
use types::{LogIndex, Lookup, MemberId, Revision, Term};

use crate::peers::call::send;
use crate::peers::codec;
use crate::peers::kinds::BACKUP_TARGET_HEADER;
use crate::requests::accept::OwnRequests;

/// The timeout for a peer's hash. It is generous because the peer has to read all its revisions.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a backup waits for the member to catch up with its cluster, and then for its data file.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);

pub struct Source {
    pub shared: Arc<Shared>,
    pub views: mvcc::ViewSource,
    pub rules: Rules,
    /// Set once the member can serve reads.
    pub(super) requests: OnceLock<OwnRequests>,
    dialer: Dialer,
    journal: Option<config::Journal>,
    disk: Arc<dyn Disk>,
    wal_dir: PathBuf,
}

impl Source {
    pub fn new(
        shared: &Arc<Shared>,
        views: &mvcc::ViewSource,
        dialer: &Dialer,
        disk: &Arc<dyn Disk>,
        config: &member::Config,
        journal: Option<config::Journal>,
    ) -> Source {
        Source {
            shared: shared.clone(),
            views: views.clone(),
            rules: Rules {
                min_ttl: member::lessor::min_ttl_seconds(config.election_ticks, config.tick),
                checkpoint_persist: config.lease_checkpoint_persist,
                learners_max: config.learners_max,
            },
            requests: OnceLock::new(),
            dialer: dialer.clone(),
            journal,
            disk: disk.clone(),
            wal_dir: config.wal_dir(),
        }
    }

    pub(super) fn wal(&self) -> wal::CommittedReader {
        wal::CommittedReader::new(self.disk.clone(), self.wal_dir.clone())
    }

    /// The total size of the completed WAL segments that we keep only because they haven't been archived yet.
    pub(super) fn held_bytes(&self) -> u64 {
        let segments = wal::Segments::list(&*self.disk, &self.wal_dir);
        let held = segments.map_or(0, |segments| self.shared.held_segments(&segments));
        held.saturating_sub(1) as u64 * wal::SEGMENT_BYTES
    }

    pub(super) fn observe(&self) -> Observation {
        let shared = &self.shared;
        // A member publishes its repaired store before it trusts that, so we have to look in the opposite order.
        let distrusts_data = shared.distrusts_data().is_some();
        let view = self.views.load();
        let info = self.shared.cluster_info();
        let others = info
            .members
            .iter()
            .map(|member| member.id)
            .filter(|id| *id != shared.member_id);
        Observation {
            applied: view.applied_index,
            applied_term: view.applied_term,
            revision: view.revision,
            applied_bytes: shared.counters.applied_bytes.get(),
            committed: shared.raft_status.committed_anywhere(),
            durable: shared.durable(),
            data_file_bytes: view.db.size(),
            // A backup of data that is in doubt would take the place of the last good one.
            is_ready: shared.is_ready() && !distrusts_data && shared.counters.data_differs.get() == 0,
            is_readable: shared.is_readable(),
            distrusts_data,
            is_stopped: shared.raft_status.is_stopped(),
            own: shared.member_id,
            // A fenced member must not add to the backups, which may by now be another cluster's.
            leader: if shared.is_fenced() {
                MemberId::NONE
            } else {
                shared.raft_status.leader()
            },
            running: others.filter(|id| shared.active_since(*id).is_some()).collect(),
            has_peers: info.members.len() > 1,
            election_timeout: shared.raft_status.election_timeout(),
        }
    }

    /// Tells the journal, if there is one, that the backup target with this digest has been used. Its members can't ask
    /// each other, and may all lose their caches at once.
    pub(super) fn record_target(&self, digest: &str) -> Result<(), journal_protocol::Error> {
        match &self.journal {
            Some(settings) => journal::Postgres::new(settings)?.add_backup_target(digest),
            None => Ok(()),
        }
    }

    /// Asks the journal or the other voters whether the backup target with this digest has been used.
    pub(super) fn find_user_of_target(&self, digest: &str) -> Lookup<()> {
        if let Some(settings) = &self.journal {
            let is_used =
                journal::Postgres::new(settings).and_then(|mut engine| engine.has_backup_target(digest));
            return is_used.map(|is_used| is_used.then_some(())).into();
        }
        if !wait_until(|| self.shared.is_ready()) {
            return Lookup::Unknown("this member hasn't caught up with its cluster yet".to_owned());
        }
        let mut answer = Lookup::Absent;
        for voter in self
            .voters()
            .iter()
            .filter(|voter| voter.id != self.shared.member_id)
        {
            match voter.urls.iter().find_map(|url| self.probe(url).ok()) {
                Some(response) if response.header(BACKUP_TARGET_HEADER) == Some(digest) => {
                    return Lookup::Found(());
                }
                Some(_) => {}
                None => answer = Lookup::Unknown(format!("the member {} doesn't respond", voter.name)),
            }
        }
        answer
    }

    /// Whether the WAL proves that `point` is part of this member's history. An empty entry proves nothing, because it
    /// has the same fingerprint in every history.
    pub(super) fn has_passed(&self, point: Point) -> bool {
        let applied = {
            let view = self.views.load();
            (view.applied_index, view.applied_term)
        };
        let entry = || self.wal().read(point.index, applied).ok()??.next()?.ok();
        point.index > LogIndex::ZERO
            && point.index <= applied.0
            && entry().is_some_and(|entry| {
                !entry.data.is_empty() && backup::fingerprint(&entry) == point.fingerprint
            })
    }

    /// Waits for a linearizable read. Returns false if none succeeds in time, or if the member stops.
    fn catch_up(&self) -> bool {
        let is_stopped = || self.shared.raft_status.is_stopped();
        let has_read = || self.requests.get().is_some_and(|it| it.read_barrier().is_ok());
        wait_until(|| is_stopped() || has_read()) && !is_stopped()
    }

    fn own_hash(&self, revision: Revision) -> Result<MemberHash, mvcc::Error> {
        let hash = self.views.load().hash_kv(revision)?;
        let current_revision = hash.current_revision();
        let found = hash.finish(mvcc::Wait::Block)?;
        Ok(MemberHash {
            hash: found.hash,
            compact_revision: found.compact_revision,
            current_revision,
        })
    }

    fn probe(&self, url: &str) -> Result<HttpResponse, String> {
        send(&self.dialer, url, Call::get("/version", VERSION_TIMEOUT))
    }

    fn peer_hash(&self, url: &str, revision: Revision) -> Result<MemberHash, String> {
        // A frozen peer still accepts connections, and would hold up the backup for the whole timeout of a hash.
        self.probe(url)?;
        let call = codec::hash_call(self.shared.cluster_id, revision, HASH_TIMEOUT);
        let response = send(&self.dialer, url, call)?;
        let found = codec::read_hash(&response);
        let found = found.ok_or_else(|| String::from_utf8_lossy(&response.body).trim().to_owned())?;
        Ok(MemberHash {
            hash: found.hash,
            compact_revision: found.compact_revision,
            current_revision: found.current_revision,
        })
    }
}

impl Cluster for Source {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        // A stale backup would look like a loss of data, and verification wouldn't catch it, because that compares hashes
        // at the backup's own revision. Our commit index is no help, since it is stale too after a pause or a partition.
        if !self.catch_up() {
            return Err(io::Error::other(
                "it could not catch up with its cluster; run 'mainstay doctor'",
            ));
        }
        let revision = self.views.load().revision;
        let is_in_data_file = || {
            let view = self.views.load();
            let has_index =
                mvcc::schema::consistent_index(&view.db).is_ok_and(|(index, _)| index > LogIndex::ZERO);
            has_index && view.hash().revision() >= revision
        };
        if !wait_until(is_in_data_file) {
            return Err(io::Error::other(
                "its data file is behind the raft log; check its disk",
            ));
        }
        let stream = self.views.load().db.stream();
        backup::write_snapshot(stream, to)
    }

    fn fingerprint(&self, index: LogIndex, term: Term) -> Option<u64> {
        let entry = self.wal().read(index, (index, term)).ok()??.next()?.ok()?;
        Some(backup::fingerprint(&entry))
    }

    fn voters(&self) -> Vec<Voter> {
        let info = self.shared.cluster_info();
        // A journal's members can't ask each other for hashes, so `hash` compares those in the journal instead.
        let is_reachable = |id| self.shared.journal.is_none() || id == self.shared.member_id;
        let voters = (info.members.iter()).filter(|member| !member.is_learner && is_reachable(member.id));
        let mut voters: Vec<Voter> = voters
            .map(|member| Voter::new(member.id, &member.name, &member.peer_urls))
            .collect();
        let leader = self.shared.raft_status.leader();
        voters.sort_by_key(|voter| (voter.id != self.shared.member_id, voter.id == leader));
        voters
    }

    fn hash(&self, voter: &Voter, revision: Revision) -> Result<MemberHash, String> {
        if voter.id == self.shared.member_id {
            if let Some(journal) = &self.shared.journal
                && let Some(other) = dissenter(&journal.status().members, voter.id)
            {
                return Err(format!(
                    "its data differed from that of {other} at the last compaction"
                ));
            }
            return self.own_hash(revision).map_err(|error| error.to_string());
        }
        let no_url = Err("it has no URL".to_owned());
        voter.urls.iter().fold(no_url, |found, url| {
            found.or_else(|_| self.peer_hash(url, revision))
        })
    }
}

/// The name of a member whose hash of the last compaction differs from that of member `own`.
fn dissenter(members: &[MemberRow], own: MemberId) -> Option<&str> {
    let ours = members.iter().find(|member| member.id == own)?.compaction?;
    let differs = |theirs: CompactionHash| {
        (theirs.revision, theirs.compact_revision) == (ours.revision, ours.compact_revision)
            && theirs.hash != ours.hash
    };
    let other = members
        .iter()
        .find(|member| member.compaction.is_some_and(differs))?;
    Some(&other.profile.name)
}

/// Returns false if [`CATCH_UP_MAX`] has passed first.
fn wait_until(is_reached: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !is_reached() {
        if start.elapsed() > CATCH_UP_MAX {
            return false;
        }
        std::thread::sleep(CATCH_UP_PAUSE);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_hash_of_the_same_compaction_is_dissent() {
        let row = |id: u64, revision, hash| MemberRow {
            id: MemberId(id),
            profile: journal_protocol::Profile {
                name: format!("m{id}"),
                client_urls: Vec::new(),
                version: api::version::Version::new(3, 7, 0),
            },
            heartbeat: 0,
            epoch: 0,
            applied: LogIndex::ZERO,
            compaction: Some(CompactionHash {
                revision: Revision(revision),
                compact_revision: Revision(1),
                hash,
            }),
            has_lost_rows: false,
        };
        let members = [row(1, 9, 7), row(2, 9, 7), row(3, 5, 8), row(4, 9, 8)];
        assert_eq!(dissenter(&members[..3], MemberId(1)), None);
        assert_eq!(dissenter(&members, MemberId(1)), Some("m4"));
    }
}
