//! The first half of taking a backup: copies a member's data to a local file, checks the copy, and compares its hash
//! with the voters' hashes.
//!
//! All of this happens before the upload begins. A slow target therefore can't pin pages of the live data file, and a
//! compaction during the upload can't prevent the comparison.

use std::io::{self, ErrorKind, Seek, Write};
use std::path::Path;
use std::time::Duration;

use types::{LogIndex, MemberId, Revision, Term};

use crate::checksum::{Hashing, OnProgress, copy_snapshot};
use crate::error::Error;
use crate::manifest::{Comparison, Content};
use crate::paced_file::PacedFile;
use crate::point::Point;
use crate::snapshot::Snapshot;

/// How many copies to try. A compaction between the copy and the comparison forces us to start over.
const COPIES_MAX: usize = 3;
/// How many times to ask a member that lags behind the snapshot for its hash, and the pause between requests.
const REQUESTS_MAX: usize = 20;
const REQUEST_PAUSE: Duration = Duration::from_millis(250);
/// A member's error message is cut to this length in the manifest.
const REASON_CHARS_MAX: usize = 300;

/// Substrings of etcd's error messages, which are the same for clients and peers (etcd: mvcc/kvstore.go).
const COMPACTED: &str = "has been compacted";
const FUTURE: &str = "is a future revision";

/// A running cluster, as a member or a client sees it.
pub trait Cluster {
    /// Writes a snapshot of one member. Errors that come from the member must have the kind [`ErrorKind::Other`].
    fn copy(&self, to: &mut dyn Write) -> io::Result<()>;

    /// All voters, with the leader last. They are asked in this order until a quorum agrees.
    fn voters(&self) -> Vec<Voter>;

    /// Calls `HashKV` on a voter, where revision 0 means the newest. On failure, returns the voter's error message.
    fn hash(&self, voter: &Voter, revision: Revision) -> Result<MemberHash, String>;

    /// The [`crate::fingerprint`] of a committed entry. The default implementation returns `None`, which suits clients
    /// because they can't read the Raft log.
    fn fingerprint(&self, _index: LogIndex, _term: Term) -> Option<u64> {
        None
    }

    /// The time in seconds since 1970.
    fn now(&self) -> i64 {
        crate::name::now()
    }
}

/// A voting member, whose hash counts towards the quorum that verifies a backup.
#[derive(Clone, Debug)]
pub struct Voter {
    /// The member ID.
    pub id: MemberId,
    /// The name, for the manifest.
    pub name: String,
    /// The URLs that [`Cluster::hash`] uses.
    pub urls: Vec<String>,
}

impl Voter {
    /// Creates a voter. A member that has never started has no name yet, so its ID is used instead.
    pub fn new(id: MemberId, name: &str, urls: &[String]) -> Voter {
        let name = if name.is_empty() {
            format!("{id:x}")
        } else {
            name.to_owned()
        };
        Voter {
            id,
            name,
            urls: urls.to_vec(),
        }
    }
}

/// The response to `HashKV`.
#[derive(Clone, Copy, Debug)]
pub struct MemberHash {
    /// The hash.
    pub hash: u32,
    /// The member's compact revision. Two hashes can only be compared if their compact revisions are equal.
    pub compact_revision: Revision,
    /// The newest revision of the member.
    pub current_revision: Revision,
}

/// A snapshot that is ready for the upload.
pub struct Draft {
    /// When the copy began.
    pub time: i64,
    /// The local copy.
    pub snapshot: Snapshot,
    /// The responses of the voters.
    pub comparison: Comparison,
    /// The place of the snapshot in the raft log, if [`Cluster::fingerprint`] knows it.
    pub point: Option<Point>,
}

impl Draft {
    /// Copies the data to a file in `work_dir`, checks the copy, and compares its hash with the voters' hashes.
    ///
    /// # Errors
    /// Fails if the copy can't be made or is invalid. A failed comparison isn't an error, because a cluster without a
    /// quorum is the one that most needs a backup.
    pub fn take(cluster: &dyn Cluster, work_dir: &Path, progress: OnProgress<'_>) -> Result<Draft, Error> {
        let mut copies = 0;
        loop {
            copies += 1;
            let time = cluster.now();
            let (snapshot, copied_at) =
                copy(cluster, work_dir, progress).map_err(|error| match error.kind() {
                    ErrorKind::Other | ErrorKind::InvalidData => Error::Source(error.to_string()),
                    _ => Error::work_dir(work_dir)(error),
                })?;
            let Content {
                index,
                term,
                revision,
                ..
            } = snapshot.content;
            let point = cluster.fingerprint(index, term).map(|fingerprint| Point {
                index,
                revision,
                time: copied_at,
                fingerprint,
            });
            let (comparison, is_outdated) = compare(cluster, &snapshot.content);
            if comparison.verified || !is_outdated || copies == COPIES_MAX {
                return Ok(Draft {
                    time,
                    snapshot,
                    comparison,
                    point,
                });
            }
        }
    }
}

/// Returns the snapshot, and a time before which all its entries were committed.
fn copy(cluster: &dyn Cluster, work_dir: &Path, progress: OnProgress<'_>) -> io::Result<(Snapshot, i64)> {
    let mut file = tempfile::tempfile_in(work_dir)?;
    cluster.copy(&mut PacedFile::new(&file))?;
    let copied_at = cluster.now() + 1;
    let total = file.stream_position()?;
    file.rewind()?;
    let on_bytes = |bytes| progress("checking", bytes, total);
    copy_snapshot(&mut Hashing::new(&file, &on_bytes), total, &mut io::sink())?;
    Ok((Snapshot::open(file).map_err(io::Error::other)?, copied_at))
}

/// Compares the snapshot's hash with the voters' hashes. The returned flag is set if a voter has already compacted the
/// snapshot's revision, in which case a fresh copy may succeed.
fn compare(cluster: &dyn Cluster, content: &Content) -> (Comparison, bool) {
    let mut is_outdated = false;
    let voters = cluster.voters();
    let mut comparison = Comparison::default();
    for voter in &voters {
        match comparable_hash(cluster, voter, content) {
            Ok(hash) if hash == content.hash => comparison.same.push(voter.name.clone()),
            Ok(_) => comparison.different.push(voter.name.clone()),
            Err(NoHash { reason, is_compacted }) => {
                is_outdated |= is_compacted;
                comparison
                    .unknown
                    .push(format!("{}: {reason:.REASON_CHARS_MAX$}", voter.name));
            }
        }
        if quorum::is_majority(comparison.same.len(), voters.len()) {
            comparison.verified = true;
            break;
        }
    }
    (comparison, is_outdated)
}

/// Why a voter has no hash to compare.
struct NoHash {
    reason: String,
    is_compacted: bool,
}

/// Asks a voter for a hash that covers the same revisions as the snapshot's hash.
fn comparable_hash(cluster: &dyn Cluster, voter: &Voter, content: &Content) -> Result<u32, NoHash> {
    let no_hash = |reason, is_compacted| Err(NoHash { reason, is_compacted });
    // If we ask a member for the hash at its compact revision, it returns the hash from before that compaction. Waiting
    // wouldn't help, because an idle cluster stays at this revision. In that case we ask for revision 0, meaning the
    // newest, which forces a fresh hash.
    let is_at_compaction = content.revision == content.compact_revision;
    let revision = if is_at_compaction {
        Revision::ZERO
    } else {
        content.revision
    };
    for _ in 0..REQUESTS_MAX {
        match cluster.hash(voter, revision) {
            Ok(found)
                if found.compact_revision > content.compact_revision
                    || is_at_compaction && found.current_revision > content.revision =>
            {
                return no_hash(format!("the revision of the snapshot {COMPACTED}"), true);
            }
            Ok(found) if found.compact_revision == content.compact_revision => return Ok(found.hash),
            Err(reason) if reason.contains(COMPACTED) => return no_hash(reason, true),
            Err(reason) if !reason.contains(FUTURE) => return no_hash(reason, false),
            _ => std::thread::sleep(REQUEST_PAUSE),
        }
    }
    no_hash("it is behind the snapshot".to_owned(), false)
}
