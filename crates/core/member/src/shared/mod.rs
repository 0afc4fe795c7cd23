//! The member state that every thread can read without asking a stage, such as IDs, raft status, membership and
//! versions.
//!
//! Front threads consult it on every request, so the frequently read values are atomics or atomically swapped pointers
//! that never block a reader.

pub(crate) mod availability;
pub(crate) mod chores;
pub mod counters;
pub(crate) mod inflight_commit;
pub(crate) mod interest;
pub(crate) mod journal_state;
pub(crate) mod password_sources;
pub(crate) mod raft_status;
pub(crate) mod request_failures;
pub(crate) mod tokens;
pub(crate) mod void_entries;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::auth::Secrets;
use api::clock::Instant;
use api::error::Status;
use api::etcdserverpb::{AlarmMember, AlarmType};
use api::version::{ReleaseLine, Version};
use arc_swap::ArcSwap;
use budget::Budget;
use mutex::lock;
use state_machine::Machine;
pub use state_machine::Member as MemberInfo;
use types::{LogIndex, MemberId, Term};

use crate::ids::{IdOrigin, IdSource, RequestIds};
use crate::policy::version_monitor;
use crate::shared::availability::Availability;
use crate::shared::chores::Chores;
use crate::shared::counters::{FrontCounters, StageCounters};
use crate::shared::inflight_commit::InflightCommit;
use crate::shared::interest::Interest;
use crate::shared::password_sources::PasswordSources;
use crate::shared::raft_status::RaftStatus;
use crate::shared::request_failures::RequestFailures;
use crate::shared::tokens::Tokens;
use crate::shared::void_entries::VoidEntries;

/// While a follower is receiving a snapshot, the leader keeps WAL segments for it. Their total size is limited to this
/// many bytes or twice the size of the data file, whichever is larger.
const FOLLOWER_HOLD_BYTES_MIN: u64 = 1 << 30;
/// Old WAL segments are purged after this many bytes of entries, as well as on a timer, because a restart has to read
/// every segment that is left.
pub(crate) const PURGE_EVERY_BYTES: u64 = 128 << 20;

/// The members, versions and alarms as of the latest applied entries. The apply stage updates this before it publishes
/// the matching view of the store. A reader that has waited for an index therefore always finds information that is at
/// least that new.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The members in ascending order of ID.
    pub members: Vec<MemberInfo>,
    /// The IDs of former members, ascending. They can never be used again.
    pub removed: Vec<MemberId>,
    /// `None` until the leader has set it.
    pub cluster_version: Option<Version>,
    /// The version in the data file. `None` before the first migration, and always for release line 3.5.
    pub storage_version: Option<Version>,
    /// The target of a downgrade that is under way.
    pub downgrade_target: Option<Version>,
    /// The raised alarms, sorted.
    pub alarms: Vec<AlarmMember>,
}

impl ClusterInfo {
    pub(crate) fn of(machine: &Machine, storage_version: Option<Version>) -> ClusterInfo {
        let membership = machine.membership();
        let alarms = machine.alarms().list(AlarmType::None as i32);
        ClusterInfo {
            members: membership.members.values().cloned().collect(),
            removed: membership.removed.iter().copied().collect(),
            cluster_version: membership.version,
            storage_version,
            downgrade_target: version_monitor::downgrade_target(membership),
            alarms: alarms.collect(),
        }
    }
}

/// The data of a member that all threads may read.
pub struct Shared {
    /// The release line that this member emulates.
    pub line: ReleaseLine,
    /// The path of the data file, for errors.
    pub(crate) data_file: String,
    pub(crate) inflight_commit: InflightCommit,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The ID of this member.
    pub member_id: MemberId,
    /// The members that `--force-new-cluster` has removed, as far as the log showed at the start.
    pub evicted: Vec<MemberId>,
    /// Term, leader and commit index.
    pub raft_status: Arc<RaftStatus>,
    /// The state of the journal, or `None` if the members keep the log themselves.
    pub journal: Option<crate::shared::journal_state::State>,
    /// The counters of the stages.
    pub counters: StageCounters,
    /// The counters of each front thread.
    pub front_counters: Vec<FrontCounters>,
    /// The budget for memory held on behalf of clients. Each connection gets a child of this budget.
    pub memory: Budget,
    /// Decides which writes are refused because their prefix is too large.
    pub limits: limits::Limits,
    /// The kinds of request that are failing.
    pub request_failures: RequestFailures,
    /// The background jobs that are failing.
    pub chores: Chores,
    /// This member's quota in bytes, if it has the quota guard on.
    pub own_guarded_quota: Option<u64>,
    /// The same for the other members, as they have last announced it.
    guarded_quotas: Mutex<BTreeMap<MemberId, Option<u64>>>,
    pub(crate) limits_report: ArcSwap<LimitsReport>,
    /// The number of front threads.
    pub fronts: usize,
    /// The simple tokens that were granted.
    pub tokens: Tokens,
    /// The clients that have sent passwords.
    pub(crate) password_sources: PasswordSources,
    pub(crate) secrets: Arc<dyn Secrets>,
    /// Whether tokens are signed instead of simple.
    pub(crate) signs_tokens: bool,
    ids: Arc<IdSource>,
    cluster_info: ArcSwap<ClusterInfo>,
    applied: AtomicU64,
    durable: AtomicU64,
    durable_wanted: AtomicU64,
    held_index: AtomicU64,
    held_bytes_max: AtomicU64,
    /// The applied entries that changed nothing, so that the log archive can leave out their content. `None` if no log
    /// archive is in use.
    void_entries: Mutex<Option<VoidEntries>>,
    /// The oldest entry that a follower needs from the WAL, or 0.
    follower_index: AtomicU64,
    /// See [`Shared::hold_wal_for_repair`]. It is 0 without a repair.
    repair_index: AtomicU64,
    fenced: AtomicBool,
    outvoted: AtomicBool,
    sidelined: AtomicBool,
    /// The last entry that the member has passed while it was sidelined.
    followed: Mutex<(LogIndex, Term)>,
    /// The Unix time in milliseconds at which the member's monotonic clock was zero.
    epoch_ms: AtomicU64,
    /// Set by whoever has come across damage in the WAL, which makes the WAL stage scrub it.
    pub wal_is_suspect: AtomicBool,
    ready: AtomicBool,
    readable: AtomicBool,
    serves_before_ready: AtomicBool,
    /// One for each front thread.
    pub(crate) interests: Vec<Arc<Interest>>,
    active: ArcSwap<BTreeMap<MemberId, Instant>>,
    /// Whether each peer knows read replicas, with the start of the connection on which it has answered.
    replica_support: Mutex<BTreeMap<MemberId, (Instant, bool)>>,
    /// The connected peers that have last reported a full disk.
    full_peers: Mutex<BTreeSet<MemberId>>,
}

/// The state of the limits, as of a moment ago.
#[derive(Clone, Debug, Default)]
pub struct LimitsReport {
    /// Those that need attention come first.
    pub rows: Arc<[limits::Row]>,
    /// Why the file isn't in force, if it isn't.
    pub problem: Option<String>,
}

impl Shared {
    /// When the current connection to member `id` was established, or `None` if there is no connection.
    pub fn active_since(&self, id: MemberId) -> Option<Instant> {
        self.active.load().get(&id).copied()
    }

    /// Like [`Shared::active_since`], but `None` for a member with a full disk, where etcd would have exited.
    pub(crate) fn working_since(&self, id: MemberId) -> Option<Instant> {
        (self.active_since(id)).filter(|_| !lock(&self.full_peers).contains(&id))
    }

    /// Records whether member `id` has a full disk.
    pub fn set_disk_full(&self, id: MemberId, is_full: bool) {
        match is_full {
            true => lock(&self.full_peers).insert(id),
            false => lock(&self.full_peers).remove(&id),
        };
    }

    /// Whether member `id` runs a program that knows read replicas. `None` unless it has answered on its current
    /// connection, because its binary may have been swapped since an earlier answer.
    pub fn knows_replicas(&self, id: MemberId) -> Option<bool> {
        if id == self.member_id {
            return Some(true);
        }
        let (since, knows) = *lock(&self.replica_support).get(&id)?;
        (Some(since) == self.active_since(id)).then_some(knows)
    }

    /// Records whether member `id` knows read replicas, as it has answered on the connection that began at `since`.
    pub fn set_knows_replicas(&self, id: MemberId, since: Instant, knows: bool) {
        let mut support = lock(&self.replica_support);
        support.retain(|id, (since, _)| Some(*since) == self.active_since(*id));
        support.insert(id, (since, knows));
    }

    /// Records the [`Shared::own_guarded_quota`] of member `id`. It is `None` for etcd.
    pub fn set_guarded_quota_of(&self, id: MemberId, quota: Option<u64>) {
        lock(&self.guarded_quotas).insert(id, quota);
    }

    pub(crate) fn guarded_quota_of(&self, id: MemberId) -> Option<u64> {
        *lock(&self.guarded_quotas).get(&id)?
    }

    /// Whether this member is a learner other than a read replica. Such a learner refuses most requests, as in etcd.
    pub fn awaits_promotion(&self) -> bool {
        self.raft_status.is_learner() && !self.member_id.is_replica()
    }

    /// The object that hashes and verifies passwords, and that creates and verifies auth tokens.
    pub fn secrets(&self) -> &dyn Secrets {
        &*self.secrets
    }

    /// Records which members are connected, and since when. Called by the transport.
    pub fn set_active(&self, since: BTreeMap<MemberId, Instant>) {
        // A member that returns may have another disk, or run etcd.
        lock(&self.full_peers).retain(|id| since.contains_key(id));
        self.active.store(Arc::new(since));
    }

    pub(crate) fn new(
        line: ReleaseLine,
        cluster_id: u64,
        member_id: MemberId,
        fronts: usize,
        ids: IdSource,
        secrets: Arc<dyn Secrets>,
        token_ttl: Duration,
    ) -> Shared {
        Shared {
            tokens: Tokens::new(token_ttl),
            password_sources: PasswordSources::default(),
            signs_tokens: secrets.token_prefix().is_none(),
            secrets,
            line,
            data_file: "data file".to_owned(),
            inflight_commit: InflightCommit::default(),
            cluster_id,
            member_id,
            raft_status: Arc::new(RaftStatus::default()),
            journal: None,
            counters: StageCounters::default(),
            memory: Budget::default(),
            limits: limits::Limits::default(),
            request_failures: RequestFailures::default(),
            chores: Chores::default(),
            own_guarded_quota: None,
            guarded_quotas: Mutex::default(),
            limits_report: ArcSwap::default(),
            front_counters: (0..fronts).map(|_| FrontCounters::default()).collect(),
            fronts,
            ids: Arc::new(ids),
            cluster_info: ArcSwap::from_pointee(ClusterInfo::default()),
            applied: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            durable_wanted: AtomicU64::new(0),
            held_index: AtomicU64::new(0),
            held_bytes_max: AtomicU64::new(0),
            void_entries: Mutex::default(),
            follower_index: AtomicU64::new(0),
            repair_index: AtomicU64::new(0),
            evicted: Vec::new(),
            fenced: AtomicBool::new(false),
            outvoted: AtomicBool::new(false),
            sidelined: AtomicBool::new(false),
            followed: Mutex::default(),
            epoch_ms: AtomicU64::new(0),
            wal_is_suspect: AtomicBool::new(false),
            ready: AtomicBool::new(false),
            readable: AtomicBool::new(false),
            serves_before_ready: AtomicBool::new(false),
            active: ArcSwap::default(),
            replica_support: Mutex::default(),
            full_peers: Mutex::default(),
            interests: (0..fronts).map(|_| Arc::default()).collect(),
        }
    }

    pub(crate) fn with_data_file(mut self, path: &Path) -> Shared {
        self.data_file = path.display().to_string();
        self
    }

    /// Returns a request ID generator for front thread number `thread`. For the member's own requests, pass
    /// `self.fronts`, which is one past the last front thread.
    pub fn ids(&self, thread: usize) -> RequestIds {
        RequestIds::new(self.ids.clone(), thread)
    }

    /// Whether this process generated the request ID `id`. Only then can one of our calls be waiting for the reply.
    pub fn is_local(&self, id: u64) -> bool {
        self.ids.origin(id).is_some()
    }

    /// Returns the front threads that may be waiting for the reply to request `id`. That is normally one thread, but
    /// all of them if we no longer remember which thread generated the ID.
    pub fn fronts_of(&self, id: u64) -> Range<usize> {
        match self.ids.origin(id) {
            Some(IdOrigin::Thread(thread)) if thread < self.fronts => thread..thread + 1,
            Some(IdOrigin::AnyThread) => 0..self.fronts,
            Some(IdOrigin::Thread(_)) | None => 0..0,
        }
    }

    /// Whether `id` may belong to a request that the member made on its own behalf.
    pub(crate) fn is_own(&self, id: u64) -> bool {
        match self.ids.origin(id) {
            Some(IdOrigin::Thread(thread)) => thread == self.fronts,
            Some(IdOrigin::AnyThread) => true,
            None => false,
        }
    }

    /// Records that the local WAL is durable up to `index`. Returns true if the apply stage is waiting for that index.
    pub(crate) fn set_durable(&self, index: LogIndex) -> bool {
        self.durable.store(index.0, Ordering::SeqCst);
        let wanted = self.durable_wanted.load(Ordering::SeqCst);
        wanted != 0 && LogIndex(wanted) <= index
    }

    /// Returns whether the local WAL is durable up to `index`. If it is not, the apply stage will be sent a
    /// [`crate::ToApply::Durable`] once it is. Even a committed entry may not be durable on this member, because the
    /// other members can commit it first.
    pub(crate) fn ask_durable(&self, index: LogIndex) -> bool {
        self.durable_wanted.store(index.0, Ordering::SeqCst);
        let is_durable = self.durable() >= index;
        if is_durable {
            self.durable_wanted.store(0, Ordering::SeqCst);
        }
        is_durable
    }

    /// Members, versions and alarms as of the newest applied entries.
    pub fn cluster_info(&self) -> Arc<ClusterInfo> {
        self.cluster_info.load_full()
    }

    /// The use of each limit. It is a few seconds old at most, unless there are thousands of tenants.
    pub fn limits_report(&self) -> Arc<LimitsReport> {
        self.limits_report.load_full()
    }

    /// The index up to which the WAL of this member is synced.
    pub fn durable(&self) -> LogIndex {
        LogIndex(self.durable.load(Ordering::SeqCst))
    }

    /// Keeps the WAL segments from entry `index` onwards for the log archive, up to a limit of `bytes_max`.
    pub fn hold_wal(&self, index: LogIndex, bytes_max: u64) {
        self.held_index.store(index.0, Ordering::SeqCst);
        self.held_bytes_max.store(bytes_max, Ordering::SeqCst);
        lock(&self.void_entries)
            .get_or_insert_default()
            .forget_before(index);
    }

    /// Returns the entries that changed nothing, such as refused writes, among those held for the log archive. The
    /// ranges are in ascending order. Entries applied before this process first called [`Shared::hold_wal`] are not
    /// tracked.
    pub fn void_entries(&self) -> Vec<Range<LogIndex>> {
        lock(&self.void_entries)
            .as_ref()
            .map_or_else(Vec::new, VoidEntries::runs)
    }

    pub(crate) fn note_void_entry(&self, index: LogIndex) {
        if let Some(entries) = &mut *lock(&self.void_entries) {
            entries.push(index);
        }
    }

    /// How many of the newest WAL segments must be kept to satisfy the last call to [`Shared::hold_wal`].
    pub fn held_segments(&self, segments: &wal::Segments) -> usize {
        let max = (self.held_bytes_max.load(Ordering::SeqCst) / wal::SEGMENT_BYTES) as usize;
        max.min(segments.since(LogIndex(self.held_index.load(Ordering::SeqCst))))
    }

    /// Keeps the WAL segments from this index on, for a follower that receives a snapshot.
    pub(crate) fn hold_wal_for_follower(&self, index: Option<LogIndex>) {
        self.follower_index
            .store(index.unwrap_or_default().0, Ordering::SeqCst);
    }

    /// Keeps the WAL segments from this index on, for the copy that will replace a damaged data file.
    pub fn hold_wal_for_repair(&self, index: Option<LogIndex>) {
        self.repair_index
            .store(index.unwrap_or_default().0, Ordering::SeqCst);
    }

    /// The number of WAL segments to keep for the log archive, for followers and for a repair. Returns 0 if a disk is full, or if the
    /// WAL's `free_bytes` may not last until the next purge, because a gap in the archive or an extra snapshot is better
    /// than refusing writes.
    pub(crate) fn needed_segments(
        &self,
        segments: &wal::Segments,
        data_file_bytes: u64,
        free_bytes: Option<u64>,
    ) -> usize {
        let reserve = PURGE_EVERY_BYTES + 2 * wal::SEGMENT_BYTES;
        if self.raft_status.a_disk_is_full() || free_bytes.is_some_and(|free| free < reserve) {
            return 0;
        }
        let max = FOLLOWER_HOLD_BYTES_MIN.max(2 * data_file_bytes) / wal::SEGMENT_BYTES;
        let held_for = |index: &AtomicU64| match index.load(Ordering::SeqCst) {
            0 => None,
            index => Some(segments.since(LogIndex(index))).filter(|count| *count as u64 <= max),
        };
        let for_copies = held_for(&self.follower_index).max(held_for(&self.repair_index));
        self.held_segments(segments).max(for_copies.unwrap_or(0))
    }

    /// The highest applied index, 0 before the first entry.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::SeqCst))
    }

    /// Whether the member has published its name and client URLs through raft. etcd logs this state as "ready to serve
    /// client requests".
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::SeqCst)
    }

    /// Whether clients may connect although the member is not ready. This happens when a restarted member has been
    /// unable to catch up for a while, for example because it has no leader or no disk space.
    pub fn is_readable(&self) -> bool {
        self.readable.load(Ordering::SeqCst)
    }

    /// Whether the member can accept writes at the moment.
    pub fn availability(&self) -> Availability {
        let raft = &self.raft_status;
        let journal = self.journal.as_ref().map(|it| it.status());
        let has_leader = !raft.is_leaderless();
        if journal.as_ref().is_some_and(|status| status.halt.is_some()) {
            Availability::JournalHalted
        } else if journal.is_some() && !has_leader {
            // The journal stage names a leader for exactly as long as the journal confirms its rounds.
            Availability::JournalUnreachable
        } else if journal.is_some_and(|status| status.write_problem.is_some()) {
            Availability::JournalReadOnly
        } else if raft.wal_is_stalled() {
            Availability::WalStalled
        } else if !has_leader && raft.wal_is_full() {
            Availability::WalFull
        } else if !has_leader {
            Availability::NoLeader
        } else if raft.a_disk_is_full() {
            Availability::DiskFull
        } else {
            Availability::Available
        }
    }

    /// Returns the error for clients if this member may only report its status.
    ///
    /// A member that has not caught up since it started may have missed `auth enable` or a revoked role, so it cannot
    /// tell who may see its data. The error has the code `Unavailable`, which makes client libraries try another
    /// endpoint.
    pub fn withholds_data(&self) -> Option<Status> {
        if let Some(refusal) = self.distrusts_data() {
            return Some(refusal);
        }
        if self.is_ready() || !self.is_readable() || self.serves_before_ready.load(Ordering::SeqCst) {
            return None;
        }
        Some(match self.raft_status.a_disk_is_full() {
            true => api::error::TOO_FULL_TO_CATCH_UP,
            false => api::error::NOT_CAUGHT_UP,
        })
    }

    /// Makes the member refuse or accept the requests that only the one true cluster may answer: writes, lease renewals
    /// and linearizable reads of keys. Raft carries on, and entries are applied as always.
    pub fn set_fenced(&self, is_fenced: bool) {
        self.fenced.store(is_fenced, Ordering::SeqCst);
    }

    /// Says what time it is, for the stamps in this member's entries. Call it regularly, in case the clock is set.
    pub fn set_wall_clock(&self, now: Instant, unix_ms: u64) {
        let epoch_ms = unix_ms.saturating_sub(now.since_start().as_millis() as u64);
        // Rounding makes the difference flicker, which would make consecutive stamps run backwards.
        if self.epoch_ms.load(Ordering::Relaxed).abs_diff(epoch_ms) > 2 {
            self.epoch_ms.store(epoch_ms, Ordering::Relaxed);
        }
    }

    pub(crate) fn unix_ms(&self, now: Instant) -> u64 {
        self.epoch_ms.load(Ordering::Relaxed) + now.since_start().as_millis() as u64
    }

    /// See [`Shared::set_fenced`].
    pub fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::SeqCst)
    }

    /// Whether most voters agree on other data than this member has. It then withholds its data.
    pub fn is_outvoted(&self) -> bool {
        self.outvoted.load(Ordering::SeqCst)
    }

    pub(crate) fn set_outvoted(&self, is_outvoted: bool) {
        self.outvoted.store(is_outvoted, Ordering::SeqCst);
    }

    /// Whether the member needs a damaged page in order to apply the log. It then only votes and stores entries, until
    /// it is repaired.
    pub fn is_sidelined(&self) -> bool {
        self.sidelined.load(Ordering::SeqCst)
    }

    pub(crate) fn set_sidelined(&self, is_sidelined: bool) {
        self.sidelined.store(is_sidelined, Ordering::SeqCst);
    }

    pub(crate) fn set_followed(&self, entry: (LogIndex, Term)) {
        *lock(&self.followed) = entry;
    }

    /// The newest committed entry that has reached the apply stage. It is the last one in `view`, unless the member is
    /// sidelined. The WAL may not have it yet.
    pub fn last_entry(&self, view: &mvcc::View) -> (LogIndex, Term) {
        lock(&self.followed).max((view.applied_index, view.applied_term))
    }

    /// The error for clients if the member is sidelined or outvoted.
    pub fn distrusts_data(&self) -> Option<Status> {
        match self.is_sidelined() {
            true => Some(api::error::SIDELINED),
            false => self.is_outvoted().then_some(api::error::OUTVOTED),
        }
    }

    /// Why no repair may copy this member's data file, which is `rows`, as of the last comparison.
    pub fn why_no_source(&self, rows: &bbolt::Snapshot) -> Option<&'static str> {
        let is_corrupt = self
            .cluster_info()
            .alarms
            .iter()
            .any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        if rows.damage().is_some() {
            Some("it is damaged too")
        } else if is_corrupt || self.is_outvoted() || self.counters.data_differs.get() > 0 || self.is_fenced()
        {
            Some("its data is in doubt")
        } else {
            (!rows.is_protected()).then_some("its data file isn't protected yet")
        }
    }

    pub(crate) fn check_fence(&self) -> Result<(), Status> {
        if self.is_fenced() {
            Err(api::error::FENCED)
        } else {
            Ok(())
        }
    }

    /// Sets whether a front thread receives [`crate::ToFront::Published`]. It needs those messages while it has
    /// watchers or reads that are waiting for an index.
    ///
    /// To avoid missing a view, call this before loading the current view. Then either the load returns the new view or
    /// the apply stage sees the flag.
    pub fn want_views(&self, front: usize, wanted: bool) {
        if let Some(interest) = self.interests.get(front) {
            interest.views.set(wanted);
        }
    }

    pub(crate) fn wants_views(&self, front: usize) -> bool {
        self.interests[front].views.is_set()
    }

    /// Whether a client of this front thread may be waiting for `batch`. If not, the thread needn't be woken for it, as
    /// long as it receives the batch before its next stream request, and within a tick.
    ///
    /// Call this *after* queueing the batch. A watcher that is created meanwhile is then either seen here, or finds the
    /// batch in the queue.
    pub fn is_awaited(&self, front: usize, batch: &mvcc::EventBatch) -> bool {
        self.interests[front].includes(batch)
    }

    pub(crate) fn set_cluster_info(&self, info: ClusterInfo) {
        self.cluster_info.store(Arc::new(info));
    }

    pub(crate) fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::SeqCst);
    }

    pub(crate) fn set_readable(&self, serves_data: bool) {
        self.serves_before_ready.store(serves_data, Ordering::SeqCst);
        self.readable.store(true, Ordering::SeqCst);
    }

    pub(crate) fn set_ready(&self) {
        self.ready.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::auth::NoSecrets;

    #[test]
    fn segments_are_held_within_their_limits_unless_a_disk_is_full() {
        let ids = IdSource::new(MemberId(1), 0, None, 0);
        let secrets = Arc::new(NoSecrets);
        let shared = Shared::new(ReleaseLine::V3_7, 0, MemberId(1), 1, ids, secrets, Duration::ZERO);
        let disk = disk::mem::MemDisk::new().shared();
        let dir = Path::new("/wal");
        disk.create_dir_all(dir).unwrap();
        for number in 0..20 {
            let name = format!("{number:016x}-{:016x}.wal", number * 100);
            disk.open(&dir.join(name), disk::Open::CreateNew).unwrap();
        }
        let segments = wal::Segments::list(&*disk, dir).unwrap();
        shared.hold_wal(LogIndex::ZERO, 3 * wal::SEGMENT_BYTES);
        for (follower, data_file_bytes, (is_wal_full, is_file_full), expected) in [
            (None, 0, (false, false), 3),
            (Some(1050), 0, (false, false), 10),
            (Some(50), 0, (false, false), 3),
            (Some(50), 1 << 30, (false, false), 20),
            (Some(1050), 0, (true, false), 0),
            (Some(1050), 0, (false, true), 0),
        ] {
            shared.hold_wal_for_follower(follower.map(LogIndex));
            shared.raft_status.set_full_disks(is_wal_full, is_file_full);
            let needed = |free_bytes| shared.needed_segments(&segments, data_file_bytes, free_bytes);
            assert_eq!(
                [None, Some(1 << 30), Some(200 << 20)].map(needed),
                [expected, expected, 0]
            );
        }
        shared.raft_status.set_full_disks(false, false);
        shared.hold_wal_for_repair(Some(LogIndex(850)));
        assert_eq!(shared.needed_segments(&segments, 0, None), 12);
    }
}
