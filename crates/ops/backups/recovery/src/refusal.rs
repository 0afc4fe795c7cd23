//! Every reason for which `mainstay recover` declines to act. The advice for each depends on the circumstances, so it
//! comes from [`Recovery::advice`](crate::Recovery::advice).

use std::path::PathBuf;

use backup::Point;
use gocompat::format_size;
use types::{ClusterId, LogIndex, Revision};

/// Why the recovery is refused. The member's files are unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The error messages document the variants.
pub enum Refusal {
    // What speaks against a new cluster.
    #[error("the cluster has a leader")]
    HasLeader,
    #[error(
        "the running members have lost data: their leader is at entry {leader}, and this member has committed entry {local}"
    )]
    DataLost { local: LogIndex, leader: LogIndex },
    #[error("the running members have lost data: they have another history than this member")]
    OtherHistory,
    #[error("a quorum of the members runs, although it has no leader")]
    HasQuorum,
    #[error("these members still run: {0}")]
    Running(String),
    #[error("a member runs on the data directory")]
    InUse,
    #[error("a process listens at {0}, and it may be a member")]
    Unclear(String),
    #[error("another cluster responds at {0}")]
    OtherCluster(String),
    #[error("this member is the only voter of its cluster, and its files are intact")]
    OnlyVoter,
    #[error("this member is a read replica, which never becomes a voter")]
    Replica,
    #[error("the files of this member are damaged")]
    Damaged,
    #[error(
        "the backup has more entries than this member, but this member has newer ones, or was removed in it"
    )]
    Forked,
    #[error("there is neither data on this machine nor a backup")]
    NoData,
    #[error("an earlier recovery has made the cluster {0} from this one")]
    Recovered(String),
    #[error("it isn't stated whether the new cluster is a copy or a replacement")]
    NoPurpose,
    #[error("a snapshot file doesn't say which cluster it comes from")]
    UnknownCluster,
    #[error("the answer must name exactly the other members, and the ID of the cluster")]
    Unconfirmed,
    #[error("another recovery or a member has run since the question")]
    Changed,
    #[error("the old cluster still writes to the target")]
    StillWrites,

    // This machine and its settings.
    #[error("this member uses a journal, so it has no quorum to recover")]
    Journal,
    #[error("another recovery runs on {}", .0.display())]
    OtherRecovery(PathBuf),
    #[error("an earlier recovery was interrupted")]
    Interrupted,
    #[error("{} does not exist", .0.display())]
    NoWalDir(PathBuf),
    #[error("{} is a part of a data directory", .0.display())]
    InsideDataDir(PathBuf),
    #[error("the data of a member is in {}", .0.display())]
    AboveDataDir(PathBuf),
    #[error("--force-new-cluster would remove the other members at each start")]
    ForceNewCluster,
    #[error("--initial-advertise-peer-urls is not set")]
    NoPeerUrl,
    #[error("the files in {} can't be exchanged, because there is no room for new ones beside it on the same mount", .0.display())]
    MountPoint(PathBuf),
    #[error("the new files need {} in {path}, and {} are free", format_size(*needed), format_size(*free))]
    NoRoom { path: String, needed: u64, free: u64 },

    // The backup target.
    #[error("no target is given")]
    NoTarget,
    #[error("{0} has no backups, or is not mounted")]
    EmptyTarget(String),
    #[error("the target has no backup of the cluster {0:x}")]
    NoBackupOfCluster(ClusterId),
    #[error("{0}")]
    NoSuchBackup(String),
    #[error("the target ends at {0}, and this member has later writes")]
    NotArchived(Point),
    #[error("the target is damaged after revision {revision}{}", match has_all {
        true => ", and this member has all that can be restored from it".to_owned(),
        false => format!("; --revision={revision} accepts the loss of later changes"),
    })]
    DamagedTarget { revision: Revision, has_all: bool },
    /// `flags` select that state, unless its backups have been deleted.
    #[error("this member went on without the data that was backed up until {end}")]
    BackupAhead { end: Point, flags: Option<String> },

    // The data of the new member.
    #[error("the data is invalid at {0}")]
    InvalidData(String),
    #[error("this member has the alarm CORRUPT")]
    Corrupt,
    #[error("this member was outvoted, because most voters had other data")]
    Outvoted,
    #[error("this member and the backup have different histories, with revisions {staged} and {highest}")]
    DifferentHistories { staged: Revision, highest: Revision },
    #[error("a file claims the revision {0}, which no cluster can reach")]
    ImpossibleRevision(Revision),

    // The repair of one member.
    #[error("this member can be repaired without losing a write, so it needs no recovery")]
    Repairable,
    #[error("the data file can't be repaired: {0}")]
    NoRepair(String),
    #[error("there is no damaged data file or snapshot file to repair")]
    NothingToRepair,

    // The cluster to rejoin.
    #[error("no other member is known")]
    NobodyToJoin,
    #[error("{0} and {1} belong to separate clusters")]
    SeveralToJoin(String, String),
    #[error("{urls} {response}")]
    NoLeaderToJoin { urls: String, response: String },
    #[error("{0} has no quorum without this member, or refuses writes")]
    NoQuorumToJoin(String),
    #[error("giving up this member's data is not confirmed")]
    RejoinUnconfirmed,
}
