//! A member's settings as plain data. Parsing flags and configuration files is left to the caller.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::auth::{NoSecrets, Secrets};
use api::version::ReleaseLine;
use types::MemberId;

/// One member of `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// Its `--name`.
    pub name: String,
    /// Its advertised peer URLs, formatted the way etcd's Go code formats them.
    pub peer_urls: Vec<String>,
}

/// What a running cluster tells a member that is joining it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The members, including the new one.
    pub members: Vec<state_machine::Member>,
}

/// `--auto-compaction-mode` and `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction, which is what a retention of 0 means.
    #[default]
    Off,
    /// Keep the history for this length of time.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// The settings of one member. `Default` gives the defaults of the flags.
#[derive(Clone, Debug)]
pub struct Config {
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`; `None` for `member/wal` in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// `--emulated-version`.
    pub line: ReleaseLine,
    /// `--initial-cluster`, used only for a new cluster.
    pub initial_cluster: Vec<InitialMember>,
    /// `--initial-cluster-token`.
    pub initial_cluster_token: String,
    /// `--initial-cluster-state=new`; false for `existing`.
    pub new_cluster: bool,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<String>,
    /// `--advertise-client-urls`.
    pub advertise_client_urls: Vec<String>,
    /// `--force-new-cluster`.
    pub force_new_cluster: bool,
    /// `--heartbeat-interval`: the length of a tick.
    pub tick: Duration,
    /// `--election-timeout` in ticks.
    pub election_ticks: u32,
    /// `--detect-silent-leader`: whether followers may replace a silent leader before the election timeout.
    pub notices_silence: bool,
    /// `--initial-election-tick-advance`.
    pub initial_election_tick_advance: bool,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// `--snapshot-count`.
    pub snapshot_count: u64,
    /// `--snapshot-catchup-entries`.
    pub snapshot_catchup_entries: u64,
    /// `--max-snapshots`; 0 keeps all.
    pub snapshots_max: usize,
    /// `--max-wals`; 0 keeps all.
    pub wals_max: usize,
    /// `--quota-backend-bytes`. 0 means the default of 2 GiB; a negative value means no quota.
    pub quota_backend_bytes: i64,
    /// `--backend-batch-interval`; 0 is the default.
    pub backend_batch_interval: Duration,
    /// `--backend-batch-limit`; 0 is the default.
    pub backend_batch_limit: usize,
    /// `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// Whether the advertised peer URLs resolve to the same addresses as those in `--initial-cluster`, even if they are
    /// spelled differently.
    pub advertised_urls_match: bool,
    /// With `--initial-cluster-state=existing`, the cluster ID and members that the running cluster has reported.
    /// Ignored if this member already has a WAL.
    pub join: Option<Join>,
    /// With `--auto-cluster`, which of the members in `join` this one is. If `new_cluster` is also set, those members
    /// are forming the cluster. Ignored if this member already has a WAL.
    pub assigned_id: Option<MemberId>,
    /// `--strict-reconfig-check`.
    pub strict_reconfig_check: bool,
    /// Whether `--auto-cluster` is set.
    pub has_auto_cluster: bool,
    /// `--max-learners`.
    pub learners_max: usize,
    /// `--compaction-batch-limit`.
    pub compaction_batch_limit: usize,
    /// `--compaction-sleep-interval`; 0 pauses for a third of the time that the last batch took.
    pub compaction_sleep_interval: Duration,
    /// `--auto-compaction-mode` with its retention.
    pub auto_compaction: AutoCompaction,
    /// `--warning-apply-duration`.
    pub warning_apply_duration: Duration,
    /// Feature gate `LeaseCheckpoint`.
    pub lease_checkpoint: bool,
    /// Feature gate `LeaseCheckpointPersist`.
    pub lease_checkpoint_persist: bool,
    /// `--corrupt-check-time`: the interval at which the leader compares the stores of the members; 0 means never.
    pub corrupt_check_time: Duration,
    /// `--compact-hash-check-time`, if the feature gate `CompactHashCheck` is on: the interval at which the leader
    /// compares the hashes of compactions; 0 means never.
    pub compact_hash_check_time: Duration,
    /// `--data-check-interval`: how often the member scrubs its data file and compares its data; 0 means never.
    pub data_check_interval: Duration,
    /// Whether the data file is known to be damaged, and couldn't be repaired. If the member can't load its keys, it then
    /// starts [sidelined](crate::Shared::is_sidelined), provided that other voters can use its vote.
    pub expects_damage: bool,
    /// Whether a serving journal has turned this member away, which a restart of the database must not undo.
    pub is_stranger_to_journal: bool,
    /// `--downgrade-check-time`.
    pub downgrade_check_time: Duration,
    /// `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// `--auto-disarm`: whether this member removes alarms whose cause is gone.
    pub auto_disarm: bool,
    /// `--quota-guard`: whether a Kubernetes store is kept from filling up.
    pub quota_guard: bool,
    /// `--limits-file`.
    pub limits_file: Option<PathBuf>,
    /// `--bootstrap-defrag-threshold-megabytes`; 0 means that the member never defragments at the start.
    pub bootstrap_defrag_threshold_megabytes: u64,
    /// `--serve-before-ready`: whether a member that can't catch up with the cluster after starting serves clients
    /// anyway, from the data that it has.
    pub serves_before_ready: bool,
    /// `--unsafe-no-fsync`.
    pub unsafe_no_fsync: bool,
    /// The size limit, in bytes, of the in-memory cache of data file pages.
    pub page_cache_bytes_max: usize,
    /// `--client-memory-limit`: the total memory, in bytes, that the member may hold on behalf of clients.
    pub client_memory_bytes: usize,
    /// `--journal-poll-interval`.
    pub journal_poll_interval: Duration,
    /// `--journal-snapshot-bytes`: the least log, in bytes, between two snapshots in the journal.
    pub journal_snapshot_bytes: u64,
    /// The WAL segment size in bytes. Only tests and the simulator use a value other than etcd's.
    pub segment_bytes: u64,
    /// The size of the data file from which the member keeps a checkpoint of its key index, and the least amount of
    /// writes between two checkpoints. Only tests and the simulator change it.
    pub index_checkpoint_bytes: u64,
    /// The number of front threads, which serve client requests.
    pub fronts: usize,
    /// Makes and checks passwords and tokens (`--auth-token`, `--bcrypt-cost`).
    pub secrets: Arc<dyn Secrets>,
    /// `--auth-token-ttl`: how long a simple token lives after its last use; 0 means the default of 300 s.
    pub auth_token_ttl: Duration,
}

impl Config {
    pub(crate) fn auth_token_ttl(&self) -> Duration {
        match self.auth_token_ttl.is_zero() {
            true => Duration::from_secs(300),
            false => self.auth_token_ttl,
        }
    }

    /// How long after its start the member first scrubs and compares its data file. That is ten minutes by default, so that
    /// a member is checked even if it never runs for a whole day.
    pub(crate) fn first_data_check(&self) -> Option<Duration> {
        Some(self.data_check_interval / 144).filter(|after| !after.is_zero())
    }

    /// `member` in the data directory.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// The directory of the WAL segments.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir
            .clone()
            .unwrap_or_else(|| self.member_dir().join("wal"))
    }

    /// The directory of the snapshot files and the data file.
    pub fn snap_dir(&self) -> PathBuf {
        self.member_dir().join("snap")
    }

    /// The data file.
    pub fn db_path(&self) -> PathBuf {
        self.snap_dir().join("db")
    }

    /// The election timeout.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.election_ticks
    }

    /// How long a request may wait for consensus: 5 s and two election timeouts (etcd: server/config/config.go,
    /// ReqTimeout).
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout()
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            name: "default".to_owned(),
            data_dir: PathBuf::from("default.etcd"),
            wal_dir: None,
            line: ReleaseLine::default(),
            initial_cluster: vec![InitialMember {
                name: "default".to_owned(),
                peer_urls: vec!["http://localhost:2380".to_owned()],
            }],
            initial_cluster_token: "etcd-cluster".to_owned(),
            new_cluster: true,
            advertise_peer_urls: vec!["http://localhost:2380".to_owned()],
            advertise_client_urls: vec!["http://localhost:2379".to_owned()],
            force_new_cluster: false,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            notices_silence: false,
            initial_election_tick_advance: true,
            pre_vote: true,
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5_000,
            snapshots_max: 5,
            wals_max: 5,
            quota_backend_bytes: 0,
            backend_batch_interval: Duration::ZERO,
            backend_batch_limit: 10_000,
            request_bytes_max: 1_572_864,
            txn_ops_max: 128,
            advertised_urls_match: false,
            join: None,
            assigned_id: None,
            strict_reconfig_check: true,
            has_auto_cluster: false,
            learners_max: 1,
            compaction_batch_limit: 1_000,
            compaction_sleep_interval: Duration::ZERO,
            auto_compaction: AutoCompaction::Off,
            warning_apply_duration: Duration::from_millis(100),
            lease_checkpoint: false,
            lease_checkpoint_persist: false,
            corrupt_check_time: Duration::ZERO,
            compact_hash_check_time: Duration::ZERO,
            expects_damage: false,
            is_stranger_to_journal: false,
            data_check_interval: Duration::from_secs(24 * 3600),
            downgrade_check_time: Duration::from_secs(5),
            watch_progress_interval: Duration::from_secs(600),
            auto_disarm: true,
            quota_guard: true,
            limits_file: None,
            bootstrap_defrag_threshold_megabytes: 0,
            serves_before_ready: false,
            unsafe_no_fsync: false,
            page_cache_bytes_max: 16 << 20,
            client_memory_bytes: 1 << 30,
            journal_poll_interval: Duration::from_secs(1),
            journal_snapshot_bytes: 64 << 20,
            segment_bytes: wal::SEGMENT_BYTES,
            index_checkpoint_bytes: 64 << 20,
            fronts: 1,
            secrets: Arc::new(NoSecrets),
            auth_token_ttl: Duration::from_secs(300),
        }
    }
}
