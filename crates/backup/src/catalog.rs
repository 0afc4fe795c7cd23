//! The list of a cluster's backups, as it was read from the target. Does no I/O.

use crate::error::Error;
use crate::manifest::Manifest;
use crate::name::BackupId;
use crate::retention::{Candidate, Policy, Reason};
use crate::schedule::DAY;

/// After this time, a snapshot without a manifest is no longer taken for a running upload.
const UNFINISHED_SECONDS_MAX: i64 = DAY;

/// The backups of one cluster.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The backups, oldest first.
    pub entries: Vec<Entry>,
}

/// The files with one backup ID.
#[derive(Debug)]
pub struct Entry {
    /// The ID in the file names.
    pub id: BackupId,
    /// The state according to the manifest and the sizes of the files.
    pub state: State,
    pub(crate) files: Vec<String>,
}

/// Whether the files of an entry are a backup.
#[derive(Debug)]
pub enum State {
    /// The manifest is valid, and the snapshot has the right size.
    Complete(Box<Manifest>),
    /// There is no manifest: the upload is running or was interrupted.
    Unfinished,
    /// The backup cannot be used, for this reason.
    Damaged(String),
}

impl Entry {
    /// The manifest of a complete backup.
    pub fn manifest(&self) -> Option<&Manifest> {
        match &self.state {
            State::Complete(manifest) => Some(manifest),
            State::Unfinished | State::Damaged(_) => None,
        }
    }

    /// The name that an operator has given to the backup.
    pub fn name(&self) -> Option<&str> {
        self.manifest()?.name.as_deref()
    }
}

impl Catalog {
    /// The complete backups, oldest first.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = (&Entry, &Manifest)> {
        self.entries
            .iter()
            .filter_map(|entry| Some((entry, entry.manifest()?)))
    }

    /// The settings of the member that has made the newest scheduled backup.
    pub fn policy(&self) -> Option<&Policy> {
        self.complete()
            .rev()
            .find_map(|(_, manifest)| manifest.policy.as_ref())
    }

    /// Finds a backup by its name, by its ID in the short or the long form, or as `latest`. The latest backup may be a
    /// damaged one: a command must not fall back to older data without the operator's knowledge.
    ///
    /// # Errors
    /// Unless exactly one backup matches.
    pub fn select(&self, wanted: &str) -> Result<&Entry, Error> {
        let is_wanted = |entry: &&Entry| match wanted {
            "latest" => !matches!(entry.state, State::Unfinished),
            _ => entry.name() == Some(wanted) || entry.id.short() == wanted || entry.id.to_string() == wanted,
        };
        let mut found = self.entries.iter().rev().filter(is_wanted);
        match (found.next(), found.next()) {
            (Some(one), Some(other)) if wanted != "latest" => Err(Error::Settings(format!(
                "several backups match {wanted:?}; use {} or {}",
                one.id, other.id
            ))),
            (Some(entry), _) => Ok(entry),
            (None, _) => Err(Error::Settings(format!(
                "there is no backup {wanted:?}; 'backup list' shows all"
            ))),
        }
    }

    /// Each entry with the reasons to keep it. An entry without a reason can be deleted.
    pub fn plan(&self, policy: &Policy, now: i64) -> Vec<(&Entry, Vec<Reason>)> {
        let candidate = |(entry, manifest): (&Entry, &Manifest)| Candidate {
            time: entry.id.time,
            is_named: manifest.name.is_some(),
            is_verified: manifest.comparison.verified,
        };
        let candidates: Vec<Candidate> = self.complete().map(candidate).collect();
        let mut reasons = policy.reasons(&candidates, now).into_iter();
        let is_replaced = |time| {
            candidates
                .iter()
                .any(|other| other.is_verified && other.time > time)
        };
        let reasons = self.entries.iter().map(|entry| match entry.state {
            State::Complete(_) => reasons.next().expect("each complete backup is a candidate"),
            State::Unfinished
                if now - entry.id.time > UNFINISHED_SECONDS_MAX && is_replaced(entry.id.time) =>
            {
                Vec::new()
            }
            State::Unfinished => vec!["unfinished"],
            // It may have a name or a newer format, so only an operator deletes it.
            State::Damaged(_) => vec!["damaged"],
        });
        self.entries.iter().zip(reasons).collect()
    }
}
