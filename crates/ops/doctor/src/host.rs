//! The facts that only a process on the machine of a member can collect. They end up in support bundles, so they never contain
//! keys, values or credentials. Missing fields have defaults, because the page may come from another version.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The machine, the files and the settings of a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// The same for all processes of one running kernel. Empty if it is not known.
    pub boot_id: String,
    /// The file systems of the data directory and of the WAL.
    pub file_systems: Vec<FileSystem>,
    /// Private keys and directories with data that every user of the machine can read.
    pub exposed_paths: Vec<String>,
    /// The bytes that the kernel cannot reclaim, of the limit of the cgroup. `None` without a limit.
    pub memory_bytes: Option<Share>,
    /// The scheduling periods in which the cgroup has reached its CPU limit, of all periods. `None` without a limit.
    pub throttled_periods: Option<Share>,
    /// The lasting growth of the used part of the data file. `None` soon after the start, and with `--console=off`.
    pub growth_bytes_per_second: Option<f64>,
    /// Whether a write or sync of the WAL has not returned for longer than a request may take.
    pub wal_is_stalled: bool,
    /// The same for a commit of the data file.
    pub data_file_is_stalled: bool,
    /// The certificate files in the settings.
    pub certificates: Vec<CertificateFile>,
    /// The URLs on which the member accepts clients without a certificate.
    pub open_client_urls: Vec<String>,
    /// The URLs on which the member accepts peers without a certificate.
    pub open_peer_urls: Vec<String>,
    /// Selected settings, by the names of their flags.
    pub settings: BTreeMap<String, String>,
    /// `--doctor-ignore`.
    pub ignored: Vec<String>,
    /// What starts and stops the member.
    pub kind: Option<installation::Kind>,
    /// `--initial-advertise-peer-urls`.
    pub advertised_peer_urls: Vec<String>,
    /// `--listen-peer-urls`.
    pub listen_peer_urls: Vec<String>,
    /// `--backup-target`, which can't hold credentials, and the cluster ID under which the backups are filed there.
    pub backup_target: Option<(String, u64)>,
    /// The file system of a backup target that is a directory.
    pub backup_file_system: Option<FileSystem>,
    /// The file that records that the member used to make backups. It is only set while the member makes none.
    pub backup_marker: Option<String>,
    /// What the backup target held when the member started. It is empty until the member has caught up and listed the target.
    pub earlier_data: Vec<EarlierData>,
}

/// The newest state that the backup target held before the member started.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EarlierData {
    /// Its revision.
    pub revision: i64,
    /// Whether the target also has a later backup of an empty store.
    pub was_emptied: bool,
    /// Whether this process has founded the cluster as its only member, so that none of that data can be in the store.
    pub is_refounded: bool,
    /// The cluster whose data it is, if that is another one.
    pub other_cluster: Option<OtherCluster>,
}

/// A cluster in the same backup target. It may be this cluster under the ID that it had with other peer URLs or another token.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherCluster {
    /// Its cluster ID.
    pub id: u64,
    /// Whether it had a member with this member's name.
    pub has_namesake: bool,
}

/// A part of an amount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The part.
    pub part: u64,
    /// The whole amount.
    pub total: u64,
}

impl Share {
    /// `None` if the total is 0.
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
    /// The bytes that a user without privileges can still write, of the size.
    pub free_bytes: Share,
    /// The size of the data file. It is 0 if the file is on another file system.
    pub data_file_bytes: u64,
}

/// A file with a certificate chain, or with authorities.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateFile {
    /// The flag that names the file, without dashes.
    pub flag: String,
    /// The file.
    pub path: String,
    /// When it expires, in seconds since 1970. `None` if it cannot be used.
    pub expiry: Option<i64>,
    /// Why the file or its private key cannot be used.
    pub error: Option<String>,
    /// Why Mainstay refuses certificates of a file that it can read.
    pub refusal: Option<String>,
    /// The advertised URLs whose host is not in the certificate.
    pub uncovered_urls: Vec<String>,
}

/// The results of trying out the settings of a member before its start. Each pair is a subject and its error.
#[derive(Debug, Clone, Default)]
pub struct Preflight {
    /// Settings that contradict each other or cannot work, each as a sentence.
    pub contradictions: Vec<String>,
    /// The process that still runs this member, as it does before a swap.
    pub predecessor: Option<String>,
    /// The release of that process, if it is an etcd that applies some requests differently from Mainstay.
    pub outdated_release: Option<String>,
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
    /// The 99th percentile of the syncs in a test of the WAL disk, in seconds.
    pub sync_seconds: Option<f64>,
}

/// The result of reading all files of a stopped member. Each text is a sentence for the operator.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// They keep the member from starting, or from serving the right data.
    pub problems: Vec<String>,
    /// Intact files that must not be replaced or that Mainstay won't start with. Each text includes its advice.
    pub refusals: Vec<String>,
    /// They need no repair.
    pub notes: Vec<String>,
}

/// What fills the store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// The largest prefixes with their bytes, including old revisions, the largest first.
    pub prefixes: Vec<(String, u64)>,
    /// The bytes that a compaction would free.
    pub old_bytes: u64,
}
