//! Creates or opens the WAL at startup.
//!
//! A new member gets its IDs from the configuration or from the cluster it joins. An existing WAL is first read without
//! changes and checked against the data file. Only then is it locked and repaired, so a refused start leaves it
//! untouched.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::etcdserverpb::Metadata;
use api::raftpb;
use api::version::{MIN_CLUSTER_VERSION, ReleaseLine};
use bbolt::Db;
use bytes::Bytes;
use disk::Disk;
use gocompat::log::{Log, LogLine};
use mvcc::schema;
use prost::Message;
use raft::Restored;
use state_machine::{Membership, MembershipRepair};
use types::{LogIndex, MemberId, Term};
use wal::{HardState, Record, Records, SnapshotRecord, Tail, Wal};

use super::membership::{self, KnownMembers, read_members};
use super::snapshot_records::earlier_snapshot_record;
use crate::apply::VersionWindow;
use crate::config::{Config, InitialMember, Join};
use crate::convert::{raft_entry, raft_hard_state, state_kind};
use crate::error::{Error, REPAIR};
use crate::ids::{self, IdSource};

/// An open WAL and the state that was read from it.
pub(super) struct OpenedWal {
    pub(super) wal: Wal,
    pub(super) cluster_id: u64,
    pub(super) member_id: MemberId,
    pub(super) restored: Restored,
    /// The members to store in the data file, if it doesn't list any yet.
    pub(super) seed: Option<Membership>,
    /// Whether the WAL begins with the snapshot record that a restore writes, which has term 1.
    pub(super) is_restored: bool,
    /// The changes needed to make the data file's members match raft.
    pub(super) repair: MembershipRepair,
    pub(super) window: VersionWindow,
    /// The index of the newest snapshot record. Reading the WAL may have started at an older snapshot record.
    pub(super) snapshot_index: LogIndex,
    /// The total size of the entries that follow the newest snapshot record and are already applied to the data file.
    pub(super) applied_bytes: u64,
    /// The newest request ID in the WAL that this member generated.
    pub(super) newest_id: Option<u64>,
    /// See [`crate::Shared::evicted`].
    pub(super) evicted: Vec<MemberId>,
}

/// The identity of a member that has no WAL yet.
pub(super) struct NewMember {
    cluster_id: u64,
    member_id: MemberId,
    /// The members of a new cluster in the order of their IDs. Empty for a member that joins a cluster, because it
    /// receives the raft log from the others.
    first: Vec<state_machine::Member>,
}

/// Determines the identity of a new member, or refuses to create one. Writes nothing.
pub(super) fn plan_new(config: &Config) -> Result<NewMember, Error> {
    if config.force_new_cluster {
        return Err(Error::Refused(format!(
            "--force-new-cluster needs a directory with data, but there is no WAL in {}",
            config.wal_dir().display()
        )));
    }
    if let (Some(join), Some(member_id)) = (&config.join, config.assigned_id) {
        let mut first = join.members.clone();
        first.sort_by_key(|member| member.id);
        return Ok(NewMember {
            cluster_id: join.cluster_id,
            member_id,
            first: if config.new_cluster { first } else { Vec::new() },
        });
    }
    if let Some(join) = &config.join {
        return plan_join(config, join);
    }
    if !config.new_cluster {
        return Err(Error::Refused(
            "--initial-cluster-state=existing: nothing is known of the cluster that is to be joined"
                .to_owned(),
        ));
    }
    let own = own_member(config)?;
    check_advertised(config, own)?;
    check_urls(config)?;
    let mut first: Vec<state_machine::Member> = config
        .initial_cluster
        .iter()
        .map(|member| state_machine::Member {
            id: state_machine::member_id(&member.peer_urls, &config.initial_cluster_token, None),
            peer_urls: sorted(&member.peer_urls),
            name: member.name.clone(),
            ..state_machine::Member::default()
        })
        .collect();
    first.sort_by_key(|member| member.id);
    let twice = first.windows(2).find(|pair| pair[0].id == pair[1].id);
    if let Some(pair) = twice {
        return Err(Error::Refused(format!(
            "member exists with identical ID: --initial-cluster names {} and {} with the same URLs",
            pair[0].name, pair[1].name
        )));
    }
    Ok(NewMember {
        cluster_id: state_machine::cluster_id(first.iter().map(|member| member.id)),
        member_id: state_machine::member_id(&own.peer_urls, &config.initial_cluster_token, None),
        first,
    })
}

/// Finds our own entry among the running cluster's members, by matching peer URLs (etcd: `membership/cluster.go`,
/// `ValidateClusterAndAssignIDs`).
fn plan_join(config: &Config, join: &Join) -> Result<NewMember, Error> {
    let own = own_member(config)?;
    check_urls(config)?;
    let urls = sorted(&own.peer_urls);
    let found = join
        .members
        .iter()
        .find(|member| sorted(&member.peer_urls) == urls);
    let member = found.ok_or_else(|| {
        Error::Refused(format!(
            "error validating peerURLs: unmatched member while checking PeerURLs: \
             no member of the running cluster has {}; add it first (etcdctl member add)",
            urls.join(",")
        ))
    })?;
    Ok(NewMember {
        cluster_id: join.cluster_id,
        member_id: member.id,
        first: Vec::new(),
    })
}

fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort_unstable();
    urls
}

/// The entry of this member in `--initial-cluster` (etcd: server/config/config.go, hasLocalMember).
fn own_member(config: &Config) -> Result<&InitialMember, Error> {
    config
        .initial_cluster
        .iter()
        .find(|member| member.name == config.name)
        .ok_or_else(|| {
            Error::Refused(format!(
                "couldn't find local name {:?} in the initial cluster configuration",
                config.name
            ))
        })
}

/// Each URL may occur only once (etcd: CheckDuplicateURL).
fn check_urls(config: &Config) -> Result<(), Error> {
    let members = config.initial_cluster.iter();
    let mut pairs: Vec<(&str, &str)> = members
        .flat_map(|member| {
            member
                .peer_urls
                .iter()
                .map(|url| (member.name.as_str(), url.as_str()))
        })
        .collect();
    let mut urls: Vec<&str> = pairs.iter().map(|(_, url)| *url).collect();
    urls.sort_unstable();
    if urls.windows(2).all(|pair| pair[0] != pair[1]) {
        return Ok(());
    }
    pairs.sort_unstable();
    let cluster: Vec<String> = pairs.iter().map(|(name, url)| format!("{name}={url}")).collect();
    Err(Error::Refused(format!(
        "initial cluster {} has duplicate url",
        cluster.join(",")
    )))
}

/// The advertised URLs of a new member must match those in `--initial-cluster` (etcd: advertiseMatchesCluster).
fn check_advertised(config: &Config, own: &InitialMember) -> Result<(), Error> {
    if !config.advertised_urls_match && sorted(&own.peer_urls) != sorted(&config.advertise_peer_urls) {
        return Err(Error::Refused(format!(
            "--initial-cluster has {}={} but missing from --initial-advertise-peer-urls={}",
            own.name,
            own.peer_urls.join(","),
            config.advertise_peer_urls.join(",")
        )));
    }
    Ok(())
}

/// Creates the WAL of a new member. In a new cluster, the first entries add the members.
pub(super) fn create(
    disk: &Arc<dyn Disk>,
    config: &Config,
    new: NewMember,
    log: &dyn Log,
) -> Result<OpenedWal, Error> {
    let metadata = Metadata {
        node_id: Some(new.member_id.0),
        cluster_id: Some(new.cluster_id),
    };
    let entries: Vec<wal::Entry> = (1..)
        .zip(&new.first)
        .map(|(index, member)| first_entry(config, LogIndex(index), member))
        .collect();
    let hard_state = match entries.len() {
        0 => HardState::default(),
        count => HardState {
            term: Term(1),
            vote: MemberId::NONE,
            commit: LogIndex(count as u64),
        },
    };
    let mut wal = Wal::create_with(
        disk,
        &config.wal_dir(),
        &metadata.encode_to_vec(),
        Some(&hard_state).filter(|state| state.commit > LogIndex::ZERO),
        &entries,
    )?;
    set_up(&mut wal, config);
    log.log(
        LogLine::info("starting local member")
            .with_id("local-member-id", new.member_id)
            .with_id("cluster-id", new.cluster_id),
    );
    Ok(OpenedWal {
        wal,
        cluster_id: new.cluster_id,
        member_id: new.member_id,
        restored: Restored {
            hard_state: raft_hard_state(&hard_state),
            entries: entries.into_iter().map(raft_entry).collect(),
            ..Restored::default()
        },
        seed: None,
        is_restored: false,
        repair: MembershipRepair::default(),
        window: VersionWindow::default(),
        snapshot_index: LogIndex::ZERO,
        applied_bytes: 0,
        newest_id: None,
        evicted: Vec::new(),
    })
}

fn first_entry(config: &Config, index: LogIndex, member: &state_machine::Member) -> wal::Entry {
    let change = raftpb::ConfChange {
        // etcd releases before 3.7 encode the `id` field even if it is 0.
        id: (config.line < ReleaseLine::V3_7).then_some(0),
        r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(member.id.0),
        context: Some(Bytes::from(member.to_json())),
    };
    wal::Entry {
        kind: wal::EntryKind::ConfChange,
        term: Term(1),
        index,
        data: Bytes::from(change.encode_to_vec()),
    }
}

/// Opens the WAL of a member that has run before.
pub(super) fn open(
    disk: &Arc<dyn Disk>,
    config: &Config,
    db: &Db,
    newest: &SnapshotRecord,
    log: &dyn Log,
) -> Result<OpenedWal, Error> {
    let dir = config.wal_dir();
    let path = config.db_path();
    let rows = db.snapshot();
    let damaged = |error: mvcc::Error| Error::damaged(&path, error);
    let (applied, _) = schema::consistent_index(&rows).map_err(damaged)?;
    let start = earlier_snapshot_record(&**disk, config, newest, applied)?.unwrap_or_else(|| newest.clone());
    let mut known = read_members(&**disk, config, db, &start)?;
    let WalContent {
        member_id,
        cluster_id,
        entries: seen,
        committed,
        newest_id,
        overlap,
        end,
    } = read_wal(&**disk, config, &start)?;
    check_data_file(&end, &start, &seen, &known, config)?;
    if config.force_new_cluster && member_id.is_replica() {
        return Err(Error::Refused(format!(
            "{} belongs to a read replica, which never becomes a voter; use --force-new-cluster on a voter, or see \
             docs/guides/read-replicas.md if no voter has survived",
            config.data_dir.display()
        )));
    }
    // Detect a restored data file next to an old WAL. Term 1 only adds members, so a data file that has keys at term 1
    // must have been restored. A restore also writes a snapshot record, so a WAL without such a record is from before
    // the restore and does not belong with this file.
    let is_restored_alone = known.applied_term == Term(1)
        && newest.index == LogIndex::ZERO
        && crate::leader_check::has_revisions(&rows).map_err(damaged)?;
    let is_foreign = is_restored_alone
        || applied > LogIndex::ZERO && wal::has_other_members(&start, &seen, &known.conf_state.voters);
    known.repair(&seen, config);
    // `--force-new-cluster` normally skips the following checks. We still run them if the data file is behind the WAL's
    // newest snapshot record, because the file might then belong to another cluster.
    if !config.force_new_cluster || start != *newest {
        // Consider only committed entries, because the others may still be replaced.
        let sure = seen.partition_point(|entry| entry.index <= committed.max(known.applied));
        known.check_member(member_id, &seen[..sure], &start, config)?;
        if is_foreign {
            return Err(Error::Refused(format!(
                "{} belongs to another cluster than the WAL in {}; bring the right files together if you can. {REPAIR}",
                path.display(),
                dir.display()
            )));
        }
    }
    let (mut wal, recovered) = Wal::open(disk, &dir, &start)?;
    set_up(&mut wal, config);
    let copy = recovered.repaired.or(recovered.erased_copy);
    let copy = copy.map_or("none: the disk is full".to_owned(), |copy| {
        copy.display().to_string()
    });
    if recovered.torn {
        log.log(
            LogLine::warn("repaired WAL: its end was never written completely")
                .with("path", dir.display().to_string())
                .with("copy", copy),
        );
    } else if recovered.erased {
        log.log(
            LogLine::warn(
                "erased bytes behind the end of the WAL: a write that was never synced, or a damaged disk",
            )
            .with("path", dir.display().to_string())
            .with("copy", copy),
        );
    }
    let mut entries = recovered.entries;
    let mut hard_state = recovered.hard_state;
    // Every entry in the data file was committed, but the commit index stored in the WAL can lag behind. Raise that
    // index now, because a restart ignores any snapshot record beyond it, including those we write later.
    hard_state.commit = hard_state.commit.max(known.applied).max(newest.index);
    let written_commit = hard_state.commit;
    // The term must be at least that of the last entry. It need not be higher, because this member has neither voted
    // nor written in any later term.
    hard_state.term = hard_state
        .term
        .max(entries.last().map_or(start.term, |entry| entry.term));
    // Entries beyond the recorded commit index may already have been acknowledged to clients, so `--force-new-cluster`
    // commits them all. A sole voter commits its entries here too. It would normally do so by winning an election, but
    // on a full disk it might never win one.
    hard_state.commit = match (config.force_new_cluster, entries.last()) {
        (true, Some(last)) => last.index.max(hard_state.commit),
        _ => known.committed_alone(member_id, &entries, hard_state.commit),
    };
    wal.append(Some(&hard_state), &[])?;
    if config.force_new_cluster {
        let changed = drop_own_removals(member_id, &mut entries, written_commit);
        wal.append(None, &entries[changed..])?;
        let forced = known.force_single(member_id, &mut hard_state, &entries);
        wal.append(Some(&hard_state), &forced)?;
        wal.sync()?;
        entries.extend(forced);
        log.log(
            LogLine::info("forcing restart member")
                .with_id("cluster-id", cluster_id)
                .with_id("local-member-id", member_id)
                .with("commit-index", hard_state.commit),
        );
    } else {
        log.log(
            LogLine::info("restarting local member")
                .with_id("cluster-id", cluster_id)
                .with_id("local-member-id", member_id)
                .with("commit-index", hard_state.commit),
        );
    }
    let mut window = VersionWindow::default();
    for entry in &entries {
        window.observe(entry.index, state_kind(entry.kind), &entry.data);
    }
    let is_applied = |entry: &&wal::Entry| entry.index > newest.index && entry.index <= known.deliver_after;
    let applied = entries.iter().filter(is_applied);
    let applied_bytes = applied.map(|entry| entry.data.len() as u64).sum();
    // `overlap` holds the entries just before the snapshot, starting with the last entry that carries data. Keep them
    // in memory, because followers ask each new leader for that entry to check its history (see `history`). A leader
    // that lacked the entry would have to send every follower a full snapshot.
    let base = start.index - overlap.len() as u64;
    Ok(OpenedWal {
        wal,
        cluster_id,
        member_id,
        evicted: super::membership::evicted(&entries),
        restored: Restored {
            hard_state: raft_hard_state(&hard_state),
            conf_state: known.conf_state,
            snapshot_index: base,
            snapshot_term: start.term,
            entries: overlap.into_iter().chain(entries).map(raft_entry).collect(),
            applied: known.deliver_after,
        },
        seed: known.seed,
        is_restored: start.index > LogIndex::ZERO && start.term == Term(1),
        repair: known.repair,
        window,
        snapshot_index: newest.index,
        applied_bytes,
        newest_id,
    })
}

/// For `--force-new-cluster`: blanks out the uncommitted entries that remove this member, and returns the position of
/// the first such entry. Applying the removal would ban our ID forever. We can't truncate the log there instead,
/// because that could lose acknowledged entries that follow.
fn drop_own_removals(member_id: MemberId, entries: &mut [wal::Entry], committed: LogIndex) -> usize {
    let mut first = entries.len();
    for (position, entry) in entries.iter_mut().enumerate().rev() {
        if entry.index > committed && membership::removes(entry, member_id) {
            entry.kind = wal::EntryKind::Normal;
            entry.data = match state_machine::published_attributes(&entry.data) {
                // Make a copy, so that the entry doesn't keep the whole read buffer alive.
                Some(_) => Bytes::copy_from_slice(&entry.data),
                None => Bytes::new(),
            };
            first = position;
        }
    }
    first
}

/// The content of the WAL.
pub(super) struct WalContent {
    /// The member to which the WAL belongs.
    member_id: MemberId,
    cluster_id: u64,
    /// The entries after the snapshot record. The data of normal entries is dropped to save memory.
    entries: Vec<wal::Entry>,
    /// The commit index in the WAL.
    committed: LogIndex,
    /// The newest request ID of this member in any entry.
    newest_id: Option<u64>,
    /// The entries from the last one that carries data up to the snapshot record's index. Followers compare them with
    /// their own entries (see `history`). All of them, and the entry just before them, must have the same term as the
    /// record, which proves that they are the committed versions. Otherwise this list is empty.
    overlap: Vec<wal::Entry>,
    end: End,
}

/// The end of the WAL.
struct End {
    segment: PathBuf,
    /// The offset of an incomplete record at the end.
    torn_at: Option<u64>,
}

impl End {
    fn of(disk: &dyn Disk, dir: &Path, tail: Option<Tail>) -> Result<End, Error> {
        let names = disk.list(dir).map_err(|error| Error::io(dir, error))?;
        let last = names.into_iter().rfind(|entry| entry.name.ends_with(".wal"));
        Ok(End {
            segment: last.map_or_else(|| dir.to_path_buf(), |entry| dir.join(entry.name)),
            torn_at: match tail {
                Some(Tail::Torn(offset)) => Some(offset),
                Some(Tail::Clean(_)) | None => None,
            },
        })
    }
}

/// Reads the WAL from `start` without modifying it, ignoring a torn tail. The data of normal entries is dropped,
/// unless they publish a member's name and URLs.
pub(super) fn read_wal(
    disk: &dyn Disk,
    config: &Config,
    start: &SnapshotRecord,
) -> Result<WalContent, Error> {
    let (member_id, cluster_id) = identity(disk, &config.wal_dir())?;
    let mut newest_id: Option<u64> = None;
    let mut records = Records::open_from(disk, &config.wal_dir(), start.index)?;
    let mut entries: Vec<wal::Entry> = Vec::new();
    // The newest entry that sets the cluster version.
    let mut version_set = None;
    let mut overlap: Vec<wal::Entry> = Vec::new();
    // The indexes and terms of writes through the v2 API.
    let mut v2_writes = Vec::new();
    let mut previous = None;
    let mut snapshot_record_found = false;
    let mut term_at_start = None;
    let mut committed = start.index;
    while let Some(located) = records.next()? {
        let mut entry = match located.record()? {
            Record::Entry(entry) => entry,
            Record::Snapshot(found) if found.index == start.index && !snapshot_record_found => {
                snapshot_record_found = true;
                // Mirror `Wal::open`: a snapshot received from the leader supersedes the entries written before it.
                if term_at_start.is_some_and(|term| term != start.term) {
                    entries.clear();
                    version_set = None;
                }
                continue;
            }
            Record::State(state) => {
                committed = committed.max(state.commit);
                continue;
            }
            _ => continue,
        };
        if entry.kind == wal::EntryKind::Normal
            && let Some(id) =
                state_machine::request_id(&entry.data).filter(|id| IdSource::is_of(member_id, *id))
        {
            newest_id = Some(newest_id.map_or(id, |newest| ids::later(newest, id)));
        }
        if entry.index <= start.index {
            entries.clear();
            version_set = None;
            term_at_start = (entry.index == start.index).then_some(entry.term);
            // Collect the last entries before the snapshot in `overlap`, so that followers can compare them with their
            // own (see `history`). Entries of term 1 are never compared, because each member writes those itself.
            let follows = start.term > Term(1)
                && entry.term == start.term
                && previous == Some((entry.index.saturating_sub(1), start.term));
            previous = Some((entry.index, entry.term));
            if !follows || !entry.data.is_empty() {
                overlap.clear();
            }
            if follows && !(entry.data.is_empty() && overlap.is_empty()) {
                overlap.push(entry);
            }
            continue;
        }
        // An entry that appears later in the WAL replaces any earlier entry with the same index, and all entries after
        // that one.
        let kept = entries.partition_point(|before| before.index < entry.index);
        entries.truncate(kept);
        version_set = version_set.filter(|(index, _)| *index < entry.index);
        if entry.kind == wal::EntryKind::Normal {
            if let Some(version) = state_machine::cluster_version(&entry.data) {
                version_set = Some((entry.index, version));
            }
            if state_machine::is_v2_write(&entry.data) {
                v2_writes.push((entry.index, entry.term));
            }
            entry.data = match state_machine::published_attributes(&entry.data) {
                // Make a copy, so that the entry doesn't keep the whole read buffer alive.
                Some(_) => Bytes::copy_from_slice(&entry.data),
                None => Bytes::new(),
            };
        }
        entries.push(entry);
    }
    // Refuse a WAL that has writes from the v2 API, because our next snapshot file would lose their keys. Entries that
    // a later leader overwrote don't count.
    let remains = |write| {
        entries
            .binary_search_by_key(write, |entry| (entry.index, entry.term))
            .is_ok()
    };
    if v2_writes.iter().any(remains) {
        return Err(Error::v2_data(&config.wal_dir(), "WAL"));
    }
    // Uncommitted version changes count too, because they may be committed soon after the start.
    if let Some((_, cluster)) = version_set
        && cluster.minor_only() > config.line.version()
    {
        return Err(Error::BelowCluster {
            path: config.wal_dir(),
            server: config.line.release(),
            cluster,
        });
    }
    if term_at_start != Some(start.term) {
        overlap.clear();
    }
    Ok(WalContent {
        member_id,
        cluster_id,
        entries,
        committed,
        newest_id,
        overlap,
        end: End::of(disk, &config.wal_dir(), records.tail())?,
    })
}

/// Detects the release line from the last cluster version in the WAL. This covers a member that was killed before the
/// version reached its data file. The search stops quietly at any damage, which opening the member will report.
pub fn release_line_in_wal(disk: &dyn Disk, dir: &Path) -> Option<ReleaseLine> {
    let mut records = Records::open(disk, dir).ok()?;
    let mut version = None;
    while let Ok(Some(located)) = records.next() {
        if let Ok(Record::Entry(entry)) = located.record()
            && entry.kind == wal::EntryKind::Normal
        {
            version = state_machine::cluster_version(&entry.data).or(version);
        }
    }
    version
        .filter(|version| *version > MIN_CLUSTER_VERSION)
        .map(ReleaseLine::of)
}

/// Checks that the WAL and the data file belong together, and that the WAL does not end too early.
fn check_data_file(
    end: &End,
    start: &SnapshotRecord,
    entries: &[wal::Entry],
    known: &KnownMembers,
    config: &Config,
) -> Result<(), Error> {
    let last = entries.last().map_or(start.index, |entry| entry.index);
    if known.applied > last {
        let db = config.db_path().display().to_string();
        let torn = end.torn_at.map_or_else(String::new, |offset| {
            format!(" (the record at byte {offset} is incomplete)")
        });
        return Err(Error::Damaged {
            path: end.segment.clone(),
            // Both phrases about the commit index are etcd's (`etcdserver/bootstrap.go`), so scripts may look for them.
            reason: format!(
                "adjusted commit index {} exceeds the last WAL entry index {last}{torn}: {db} has newer data than the \
                 WAL. When the adjusted commit index is ahead of the last WAL entry, the WAL was cut short, or belongs \
                 to another member. Restore the missing segments if you can",
                known.applied
            ),
        });
    }
    let at = entries.iter().find(|entry| entry.index == known.applied);
    let term = match at {
        Some(entry) => entry.term,
        None if known.applied == start.index => start.term,
        None => known.applied_term,
    };
    if known.applied > LogIndex::ZERO && known.applied_term > Term::ZERO && term != known.applied_term {
        return Err(Error::Damaged {
            path: end.segment.clone(),
            reason: format!(
                "entry {} has term {term} in the WAL and term {} in {}: they belong to different members; \
                 bring the right files together if you can",
                known.applied,
                known.applied_term,
                config.db_path().display()
            ),
        });
    }
    Ok(())
}

fn set_up(wal: &mut Wal, config: &Config) {
    wal.set_segment_bytes(config.segment_bytes);
    wal.enable_sync_points();
    if config.unsafe_no_fsync {
        wal.set_unsafe_no_sync();
    }
}

/// The member ID and the cluster ID in the first record.
fn identity(disk: &dyn Disk, dir: &Path) -> Result<(MemberId, u64), Error> {
    let damaged = |reason: &str| Error::Damaged {
        path: dir.to_path_buf(),
        reason: reason.to_owned(),
    };
    let mut records = Records::open(disk, dir)?;
    while let Some(located) = records.next()? {
        if let Record::Metadata(metadata) = located.record()? {
            let metadata = Metadata::decode(metadata)
                .map_err(|_| damaged("the metadata of the WAL cannot be decoded"))?;
            return match metadata.node_id() {
                0 => Err(damaged("the WAL names no member")),
                id => Ok((MemberId(id), metadata.cluster_id())),
            };
        }
    }
    Err(damaged("the WAL does not begin with readable metadata"))
}
