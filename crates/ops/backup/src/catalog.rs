//! The list of a cluster's backups, as it was read from the target. Does no I/O.

use crate::error::Error;
use crate::manifest::Manifest;
use crate::name::BackupId;
use crate::point::Point;
use crate::retention::{Candidate, Policy, Reason};
use crate::schedule::DAY;

/// After this time, a snapshot without a manifest is no longer taken for a running upload.
const UNFINISHED_SECONDS_MAX: i64 = DAY;
/// Of two backups within this time, the later one may come from a member that is a little behind.
pub(crate) const OVERLAP_SECONDS_MAX: i64 = 300;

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

    /// The state according to the file names.
    pub(crate) fn point(&self) -> Point {
        let BackupId {
            index,
            revision,
            time,
            ..
        } = self.id;
        Point {
            index,
            revision,
            time,
            fingerprint: 0,
        }
    }

    /// A sentence for the user of a backup that is not verified.
    pub fn warning(&self) -> Option<String> {
        let comparison = &self.manifest()?.comparison;
        (!comparison.verified).then(|| {
            format!(
                "The backup {} is not verified: {}.",
                self.id.short(),
                comparison.problems()
            )
        })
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

    /// The backups after which the revision went back. A cluster that loses all its data and starts again keeps its ID,
    /// so its empty backups follow the good ones.
    pub(crate) fn before_resets(&self) -> impl Iterator<Item = BackupId> {
        let ids = || self.complete().map(|(entry, _)| entry.id);
        ids().zip(ids().skip(1)).filter_map(|(before, after)| {
            let may_overlap =
                after.time - before.time <= OVERLAP_SECONDS_MAX && after.revision.0 > before.revision.0 / 2;
            (after.revision < before.revision && !may_overlap).then_some(before)
        })
    }

    /// Applies [`check_encryption`] to the newest backup.
    pub fn check_encryption(&self, encrypt_to: &str) -> Result<(), Error> {
        let newest = self.complete().next_back();
        check_encryption(
            newest.is_some_and(|(_, newest)| !newest.recipients.is_empty()),
            encrypt_to,
        )
    }

    /// Finds a backup by its name, by its ID in the short or the long form, or as `latest`. The latest backup may be a
    /// damaged one: a command must not fall back to older data without the operator's knowledge.
    ///
    /// # Errors
    /// Unless exactly one backup matches. `latest` is also refused if the revision went back between two backups.
    pub fn select(&self, wanted: &str) -> Result<&Entry, Error> {
        if let ("latest", Some(before)) = (wanted, self.before_resets().last()) {
            return Err(Error::Settings(format!(
                "the revision went back after the backup {0}, so later backups may lack its data; name a backup of \
                 'mainstay backup list', or run 'mainstay backup delete {0}' if the old data is no longer needed",
                before.short()
            )));
        }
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
                "there is no backup {wanted:?}; 'mainstay backup list' shows all"
            ))),
        }
    }

    /// The beginning of the retention, which counts back from the newest backup.
    pub(crate) fn retention_start(&self, policy: &Policy, now: i64) -> Option<i64> {
        let (newest, _) = self.complete().rfind(|(entry, _)| entry.id.time <= now)?;
        Some(newest.id.time - i64::from(policy.retention_seconds))
    }

    /// The last verified, scheduled backup before a time. The replay of the seconds after that time begins there.
    pub(crate) fn log_base(&self, time: i64) -> Option<&Entry> {
        let (entry, _) = self.complete().rfind(|(entry, manifest)| {
            manifest.point.unwrap_or(entry.point()).time <= time
                && manifest.policy.is_some()
                && manifest.comparison.verified
        })?;
        Some(entry)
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
        let before_resets: Vec<BackupId> = self.before_resets().collect();
        let log_base = self
            .retention_start(policy, now)
            .and_then(|start| self.log_base(start));
        let is_replaced = |time| {
            candidates
                .iter()
                .any(|other| other.is_verified && other.time > time)
        };
        let reasons = self.entries.iter().map(|entry| match &entry.state {
            State::Complete(manifest) => {
                let mut reasons = reasons.next().expect("each complete backup is a candidate");
                reasons.extend(before_resets.contains(&entry.id).then_some("before-reset"));
                let is_base = manifest.point.is_some() && log_base.is_some_and(|base| base.id == entry.id);
                reasons.extend((is_base && reasons.is_empty()).then_some("log-base"));
                reasons
            }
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

/// Refuses a file without encryption after an encrypted one, unless `--backup-encrypt-to` is `none`. The keys in a
/// manifest cannot be used, because an attacker with access to the target could put a key there.
pub fn check_encryption(follows_encrypted: bool, encrypt_to: &str) -> Result<(), Error> {
    if follows_encrypted && encrypt_to.is_empty() {
        let text = "the latest backup in this target is encrypted, and this one would not be; \
                    set --backup-encrypt-to to your public key, or to none";
        return Err(Error::Settings(text.to_owned()));
    }
    Ok(())
}
