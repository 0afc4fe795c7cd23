//! Why there is no plan, or why writing one has stopped.

use std::fmt;
use std::time::Duration;

use api::error::{Code, Status};
use bytes::Bytes;
use console_values::shown;
use types::Revision;

use crate::keys::Selection;

/// An error of the [`Host`](crate::Host), which we hand back as it is.
pub type HostError = Box<dyn std::error::Error>;

/// A failed request, or a refusal to guess. [`Error::tip`] has the next step.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The member can't be reached, or doesn't let us log in.
    #[error("{0}")]
    Connect(HostError),
    /// The member has responded with an error.
    #[error("{0}")]
    Status(#[from] Status),
    /// The member hasn't responded.
    #[error("{authority} did not respond within {timeout:?}")]
    TimedOut {
        /// Its address.
        authority: String,
        /// How long we waited.
        timeout: Duration,
    },
    /// The member at this address isn't in the cluster that the preview was about.
    #[error("{0} leads to another cluster than during the preview")]
    OtherCluster(String),
    /// A response, or a key in a backup, is malformed.
    #[error("the answer cannot be decoded: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The backups can't be opened or read.
    #[error("{0}")]
    Backups(HostError),
    /// The watch that searches the history has gone silent.
    #[error("the member didn't finish searching its history")]
    SearchHangs,
    /// That watch has ended early, for this reason.
    #[error("can't search the history: {0}")]
    SearchEnded(String),
    /// The keys would fill the store, which is at this revision.
    #[error("the quota may not have room for these keys beside the history that they come from")]
    NoRoom(Revision),
    /// The revision is in the future.
    #[error("the cluster hasn't reached revision {0}")]
    FutureRevision(Revision),
    /// The revision is compacted, and the backups have failed to supply it.
    #[error("revision {0} is not in the cluster's history or its backups: {1}")]
    NotRecorded(Revision, HostError),
    /// No member knows the revision at a time, and the backups have failed to supply it.
    #[error("no member knows the revision at that time, and the backups can't tell: {0}")]
    UnknownTime(HostError),
    /// The backups offer this revision for a time, but may have missed later writes.
    #[error("the backups may not show the keys as they were at that time")]
    MayBeStale(Revision),
    /// The backups have this cluster's ID, but are from a timeline that a restore has abandoned.
    #[error(
        "the backups don't match the cluster's data, probably because it was restored from a snapshot since"
    )]
    OtherTimeline(u64),
    /// These parts of the backups can't be searched.
    #[error("the last deletion may be in a part of the backups that we can't read. {}", .0.join(" "))]
    Damaged(Vec<String>),
    /// None of the selected keys was deleted.
    #[error("found no deletion {}{searched}", keys.place())]
    NoDeletion {
        /// The keys.
        keys: Selection,
        /// Where we have looked.
        searched: Searched,
        /// The key that was overwritten last, and the revision of that change.
        overwritten: Option<(Bytes, i64)>,
    },
    /// This key wasn't deleted.
    #[error("found no deletion of {}{}", shown(.0), .1)]
    NoDeletionOf(Bytes, Searched),
    /// This prefix was empty at this revision.
    #[error("there were no keys {} at revision {}", .0.place(), .1)]
    NoKeys(Selection, i64),
    /// This key didn't exist at this revision.
    #[error("there was no key {} at revision {}", shown(.0), .1)]
    NoKey(Bytes, i64),
    /// The name of the namespace is empty or has a slash.
    #[error("--namespace needs the name of a namespace")]
    InvalidNamespace,
    /// A namespace wasn't deleted.
    #[error("found no deletion of {}{searched}", shown(key))]
    NamespaceNotDeleted {
        /// Its key.
        key: Bytes,
        /// Where we have looked.
        searched: Searched,
        /// Whether it exists now.
        exists: bool,
    },
    /// Kubernetes is still deleting this namespace.
    #[error("the namespace {0} is still terminating, so Kubernetes would delete anything that we restore")]
    StillTerminating(String),
    /// There was no such namespace at this revision.
    #[error("the namespace didn't exist at revision {0}")]
    NoNamespace(i64),
    /// An encrypted namespace has left no trace of its termination: this key wasn't deleted.
    #[error(
        "the namespace is encrypted, so we can't see when its termination began, and we found no deletion of {}{}",
        shown(.0), .1
    )]
    UnknownTermination(Bytes, Searched),
}

impl Error {
    /// What the user can do about it, in terms of the flags of `mainstay undo`.
    pub fn tip(&self) -> Option<String> {
        let advice = self.advice()?;
        if self.may_lack_prefix_flag() {
            return Some(format!(
                "for all keys that begin with this name, add --prefix. Otherwise, {advice}"
            ));
        }
        Some(advice)
    }

    /// Whether the user has named a single key, for which we have found nothing to undo.
    fn may_lack_prefix_flag(&self) -> bool {
        match self {
            Error::NoDeletion {
                keys: Selection::Key(_),
                overwritten,
                ..
            } => overwritten.is_none(),
            Error::NoKey(..) => true,
            _ => false,
        }
    }

    fn advice(&self) -> Option<String> {
        Some(match self {
            Error::NoDeletion { searched, .. }
            | Error::NoDeletionOf(_, searched)
            | Error::NamespaceNotDeleted { searched, exists: false, .. }
                if matches!(searched, Searched::Backups { is_complete: false }) => "see the notes above. If the backups \
                are only behind, try again after the next upload, which normally comes within a minute".into(),
            Error::Connect(_)
            | Error::Status(_)
            | Error::TimedOut { .. }
            | Error::Malformed(_)
            | Error::Backups(_)
            | Error::SearchEnded(_)
            | Error::NotRecorded(..)
            | Error::NoDeletionOf(..) => return None,
            Error::OtherCluster(_) => "nothing was changed. Check where that address leads, and run the command again".into(),
            Error::NoRoom(revision) => format!(
                "save the history at once with 'mainstay backup now --backup-target=file://$PWD/rescue'. Once that has \
                 succeeded, make room with 'mainstay ctl compaction --physical {revision}', and repeat this command with \
                 the same --backup-target"
            ),
            Error::SearchHangs => "give --at or --revision".into(),
            Error::FutureRevision(_) => "'mainstay status' shows the current revision".into(),
            Error::UnknownTime(_) => "a member only knows the times at which it was running and up to date, and etcd \
                knows none. List all members in --endpoints, and give a whole minute if the time is hours ago. Or give \
                --revision, or leave out --at to undo the last deletion".into(),
            Error::MayBeStale(revision) => format!("to use that state anyway, give --revision={revision} in place of --at"),
            Error::OtherTimeline(id) => format!(
                "to use them anyway, add --cluster-id={id:016x}, and check the values in the preview"
            ),
            Error::Damaged(_) => "give --at or --revision. 'mainstay history --help' shows how to list the deletions \
                that are readable".into(),
            Error::NoDeletion { searched: Searched::SinceCompaction { .. }, .. } => "if you have a backup from before \
                the deletion, give its location with --backup-target. To undo an overwrite, add --before-change=KEY".into(),
            Error::NoDeletion { overwritten: Some((key, revision)), .. } => format!(
                "to undo the last change, which was to {}, add --before={revision}. You can also give a time, as in \
                 --at=\"10m ago\"",
                shown(key)
            ),
            Error::NoDeletion { .. } => "check the spelling, including a leading slash. 'mainstay undo \
                \"\" --prefix' finds the last deletion anywhere".into(),
            Error::NoKeys(..) | Error::NoKey(..) => "leave out the time or revision to go back to before the last deletion".into(),
            Error::InvalidNamespace => "for example, write --namespace=shop".into(),
            Error::NamespaceNotDeleted { exists: true, .. } => "the namespace exists. To bring back objects that were \
                deleted from it, add a time, as in --at=\"10m ago\"".into(),
            Error::NamespaceNotDeleted { .. } => "check the name. If the API server has another --etcd-prefix than \
                /registry, give that as an argument".into(),
            Error::StillTerminating(name) => format!(
                "wait with 'kubectl wait --for=delete namespace/{name}'. If that takes long, run 'mainstay backup now' so \
                 that the history isn't lost, and see what 'kubectl describe namespace {name}' is waiting for"
            ),
            Error::NoNamespace(_) => "leave out the time or revision to go back to before its deletion".into(),
            Error::UnknownTermination(..) => "give a time before the deletion, as in --at=\"10m ago\"".into(),
        })
    }

    /// Whether we got no answer from the cluster, which says nothing about what its history holds.
    pub(crate) fn is_silence(&self) -> bool {
        match self {
            Error::Connect(_) | Error::TimedOut { .. } | Error::SearchHangs | Error::SearchEnded(_) => true,
            Error::Status(status) => status.code == Code::Unavailable,
            _ => false,
        }
    }
}

/// How far back a search for a deletion has gone. It is displayed as the end of a sentence.
#[derive(Clone, Debug)]
pub enum Searched {
    /// As far as necessary in the cluster's history.
    History,
    /// Only to the last compaction.
    SinceCompaction {
        /// The revision of the compaction.
        revision: i64,
        /// Why there are no backups.
        reason: String,
    },
    /// Through the history and the backups.
    Backups {
        /// Whether the backups have all changes that the history has lost, as far back as they go.
        is_complete: bool,
    },
}

impl fmt::Display for Searched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Searched::History => Ok(()),
            Searched::SinceCompaction { revision, reason } => write!(
                f,
                " since the compaction at revision {revision}, and there are no backups to search: {reason}"
            ),
            Searched::Backups { is_complete: true } => {
                f.write_str(" in the cluster's history or in its backups")
            }
            Searched::Backups { is_complete: false } => {
                f.write_str(" in the cluster's history or in its backups, but the backups lack some changes")
            }
        }
    }
}
