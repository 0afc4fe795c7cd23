//! Facts that only a process on the member's own machine can collect. The crate `doctor-host` fills in most of them.
//!
//! These facts end up in support bundles, so they must never contain keys, values or credentials. Every field has a
//! default, because the member that sends them may run a different version of Mainstay.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{LogIndex, MemberId};

/// The machine, the files and the settings of a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// The kernel's boot ID, which shows whether two members share a machine. Empty if unknown.
    pub boot_id: String,
    /// The file systems of the data directory and of the WAL.
    pub file_systems: Vec<FileSystem>,
    /// The paths of any private keys and data directories that every user of the machine can read.
    pub exposed_paths: Vec<String>,
    /// The data that has been set aside in the data directory.
    pub set_aside: Vec<SetAside>,
    /// The memory that the kernel can't reclaim, as a share of the cgroup's limit. `None` if there is no limit.
    pub memory_bytes: Option<Share>,
    /// The share of scheduling periods in which the cgroup was throttled. `None` if there is no CPU limit.
    pub throttled_periods: Option<Share>,
    /// The sustained growth rate of the used part of the data file. `None` shortly after startup, and with
    /// `--console=off`.
    pub growth_bytes_per_second: Option<f64>,
    /// Whether a WAL write or sync has been hanging for longer than the request timeout.
    pub wal_is_stalled: bool,
    /// Whether a commit of the data file has been hanging for longer than the request timeout.
    pub data_file_is_stalled: bool,
    /// The members that `--force-new-cluster` has removed from the member's cluster.
    pub evicted: Vec<MemberId>,
    /// Why the member is fenced, if it is.
    pub fenced_for: Option<fence::Reason>,
    /// What `--auto-cluster` has last found out, if the member uses it.
    pub roster: Option<Roster>,
    /// The certificate files in the settings.
    pub certificates: Vec<CertificateFile>,
    /// The URLs on which the member accepts clients without a certificate.
    pub open_client_urls: Vec<String>,
    /// The URLs on which the member accepts peers without a certificate.
    pub open_peer_urls: Vec<String>,
    /// Whether a certificate that is meant for a client is good enough for the peer port too.
    pub takes_clients_for_peers: bool,
    /// Selected settings, by the names of their flags.
    pub settings: BTreeMap<String, String>,
    /// The background jobs that are failing, with their errors. Each completes the sentence "It fails to ...".
    pub failing_jobs: BTreeMap<String, String>,
    /// `--doctor-ignore`.
    pub ignored: Vec<String>,
    /// What starts and stops the member.
    pub kind: Option<installation::Kind>,
    /// `--initial-advertise-peer-urls`.
    pub advertised_peer_urls: Vec<String>,
    /// `--listen-peer-urls`.
    pub listen_peer_urls: Vec<String>,
    /// The value of `--backup-target`, and the cluster ID under which the backups are stored in that target. The value
    /// is safe to share because it can't contain credentials.
    pub backup_target: Option<(String, u64)>,
    /// The file system that holds the backup target, if the target is a directory.
    pub backup_file_system: Option<FileSystem>,
    /// The path of a marker file which shows that the member used to make backups. It is only set if the member no
    /// longer makes them.
    pub backup_marker: Option<String>,
    /// What the backup target held when the member started. It is empty until the member has caught up and listed the target.
    pub earlier_data: Vec<EarlierData>,
    /// The member's journal. `None` in Raft mode, and before the member has started.
    pub journal: Option<Journal>,
}

/// The `--auto-cluster` list, as one member has last found it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The members that the cluster should have.
    pub listed: Vec<RosterEntry>,
    /// What the member is waiting for before it changes the membership, or empty.
    pub note: String,
    /// The members of separate clusters that it has met.
    pub rivals: Vec<fence::Rival>,
}

impl Host {
    pub(crate) fn rivals(&self) -> &[fence::Rival] {
        self.roster.as_ref().map_or(&[], |roster| &roster.rivals)
    }
}

/// A name in the `--auto-cluster` list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterEntry {
    /// The name.
    pub name: String,
    /// Its peer URL.
    pub url: String,
    /// Whether a server without data is waiting there.
    pub is_waiting: bool,
    /// Why nothing has answered there, if so.
    pub error: Option<String>,
}

/// A copy of old data that only the operator may delete.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SetAside {
    /// The absolute path of its folder or file.
    pub path: String,
    /// The absolute path of its WAL, if that is elsewhere.
    pub wal_dir: Option<String>,
    /// Completes the sentence "It was set aside because ...".
    pub reason: String,
    /// Whether the cluster has certainly lost some of its writes, without anybody having agreed to that.
    pub has_lost_writes: bool,
    /// When it was set aside, if that is known.
    pub time: Option<String>,
    /// Its last entry, if that is known.
    pub index: Option<LogIndex>,
    /// The revision of its data file, if that is known.
    pub revision: Option<types::Revision>,
}

/// A journal, as one of its members sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// `--journal`, without any password.
    pub url: String,
    /// `--journal-schema`.
    pub schema: String,
    /// The absolute path of the member's cache.
    pub data_dir: String,
    /// Whether `--journal-durability` is `standby`.
    pub needs_standby: bool,
    /// Whether `--auth-token` selects simple tokens.
    pub has_simple_tokens: bool,
    /// The size of the log since the newest snapshot.
    pub log_bytes: u64,
    /// `--journal-snapshot-bytes`.
    pub snapshot_after_bytes: u64,
    /// The members that the journal lists.
    pub members: Vec<JournalMember>,
    /// Why the member's last request to the journal failed, if it did.
    pub problem: Option<String>,
    /// Why the journal is halted, if it is.
    pub halt: Option<JournalHalt>,
    /// The primary server. `None` if it hasn't answered.
    pub database: Option<Database>,
}

/// A member, as the journal lists it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JournalMember {
    /// The member ID.
    pub id: MemberId,
    /// `--name`.
    pub name: String,
    /// The applied index from its last heartbeat, which may be a second old.
    pub applied: LogIndex,
    /// Whether its heartbeats are arriving.
    pub is_up: bool,
}

/// Why a journal accepts no more writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalHalt {
    /// The database has lost confirmed writes.
    LostWrites {
        /// The name of the member with the lost writes. Empty if it is unknown.
        name: String,
        /// A client URL of that member. Empty unless that member is the one that reports the halt, and is undamaged.
        url: String,
    },
    /// An export has sealed the journal.
    Sealed,
}

/// The primary PostgreSQL server of a journal.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Database {
    /// Its host and port.
    pub host: String,
    /// The version of PostgreSQL.
    pub version: String,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The setting of that name.
    pub synchronous_standby_names: String,
    /// The names of the connected standbys.
    pub standbys: Vec<String>,
    /// The size of the journal's tables.
    pub table_bytes: u64,
    /// The number of snapshots in the journal.
    pub snapshots: usize,
    /// Problems with the server's setup, each with what to do about it.
    pub warnings: Vec<String>,
    /// Like `warnings`, for problems that endanger the data or are about to stop all writes.
    pub errors: Vec<String>,
}

/// The newest state that the backup target held before the member started.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EarlierData {
    /// The revision of that state.
    pub revision: i64,
    /// Whether the target also has a later backup of an empty store.
    pub was_emptied: bool,
    /// Whether this process founded a new single-member cluster, in which case the store can't contain the earlier
    /// data.
    pub is_refounded: bool,
    /// Whether the target has a record of this loss, which nobody has accepted yet.
    pub is_recorded: bool,
    /// The cluster that the data belongs to, if its ID differs from ours.
    pub other_cluster: Option<OtherCluster>,
}

/// Another cluster that uses the same backup target. It may really be this cluster, because the cluster ID changes when
/// a cluster is founded again with other peer URLs or another token.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherCluster {
    /// Its cluster ID.
    pub id: u64,
    /// Whether it had a member with this member's name.
    pub has_namesake: bool,
}

/// An amount together with the total that it is a part of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The part.
    pub part: u64,
    /// The whole amount.
    pub total: u64,
}

impl Share {
    /// The part as a percentage of the total, or `None` if the total is 0.
    pub fn percent(self) -> Option<f64> {
        (self.total > 0).then(|| self.part as f64 * 100.0 / self.total as f64)
    }
}

/// The file system of a directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSystem {
    /// The directory.
    pub path: String,
    /// `f_type` of statfs(2).
    pub magic: u32,
    /// Whether the directory is on an `emptyDir` volume of Kubernetes.
    pub is_empty_dir: bool,
    /// The bytes that an unprivileged user can still write, as a share of the file system's size.
    pub free_bytes: Share,
    /// The size of the data file. It is 0 if the file is on another file system.
    pub data_file_bytes: u64,
}

/// A file that holds a certificate chain or CA certificates.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateFile {
    /// The flag that names the file, without dashes.
    pub flag: String,
    /// The file.
    pub path: String,
    /// When it expires, in seconds since 1970. `None` if it cannot be used.
    pub expiry: Option<i64>,
    /// Whether it comes from `mainstay certs`, which can then renew it.
    pub is_issued_by_mainstay: bool,
    /// Whether one of its certificates has an ML-DSA key or signature.
    pub uses_ml_dsa: bool,
    /// Why the file or its private key cannot be used.
    pub error: Option<String>,
    /// Why Mainstay would reject a certificate in this file, although the file itself is readable.
    pub refusal: Option<String>,
    /// The advertised URLs whose host is not in the certificate.
    pub uncovered_urls: Vec<String>,
}

/// The results of trying out a member's settings before it starts. In each pair, the first string is the URL or path
/// that was tried, and the second is the error.
#[derive(Debug, Clone, Default)]
pub struct Preflight {
    /// Settings that contradict each other or cannot work, each as a sentence.
    pub contradictions: Vec<String>,
    /// The process that is still running this member, such as the etcd that is about to be replaced.
    pub predecessor: Option<String>,
    /// The URLs on which the member cannot listen.
    pub unusable_urls: Vec<(String, String)>,
    /// The URLs whose host has no address.
    pub unresolved_urls: Vec<(String, String)>,
    /// The directories in which the member cannot write.
    pub unusable_directories: Vec<(String, String)>,
    /// The peer URLs that do not respond.
    pub unreachable_peers: Vec<(String, String)>,
    /// Whether the member joins a running cluster.
    pub joins: bool,
    /// The 99th percentile of the sync latency, in seconds, measured in a test of the WAL disk.
    pub sync_seconds: Option<f64>,
}

/// The result of reading all files of a stopped member. Each text is a sentence for the operator.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// Damage that keeps the member from starting, or from serving correct data.
    pub problems: Vec<String>,
    /// Problems with files that aren't damaged: either the files must not be replaced, or Mainstay refuses to start
    /// with them. Each text includes its own advice.
    pub refusals: Vec<String>,
    /// Observations that need no repair.
    pub notes: Vec<String>,
}

/// What fills the store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// The largest prefixes in descending order, each with its size in bytes. Sizes include old revisions.
    pub prefixes: Vec<(String, u64)>,
    /// The bytes that a compaction would free.
    pub old_bytes: u64,
}
