//! The list of a cluster's full backups, as read from the target. Selects the backup that a command refers to and plans
//! which backups to keep, without doing any I/O.

use std::collections::BTreeSet;

use crate::error::Error;
use crate::manifest::Manifest;
use crate::name::BackupId;
use crate::point::Point;
use crate::retention::{Candidate, Policy, Reason};
use crate::schedule::DAY;

/// A snapshot that still has no manifest after this long is considered an abandoned upload.
const UNFINISHED_SECONDS_MAX: i64 = DAY;
/// A later backup can hold older data simply because it came from a lagging member. We accept that explanation if the
/// two backups are at most this far apart.
pub(crate) const OVERLAP_SECONDS_MAX: i64 = 300;

/// A backup or log file dated more than this far into the future is assumed to come from a wrong clock.
pub(crate) const FUTURE_SECONDS_MAX: i64 = 60;

/// The backups of one cluster.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The backups, oldest first.
    pub entries: Vec<Entry>,
    /// The backups from histories whose loss has been accepted. Only an inventory fills this in.
    pub(crate) given_up: BTreeSet<BackupId>,
    /// The backups that the log archive shows to be of one history. Only an inventory fills this in.
    pub(crate) linked: BTreeSet<BackupId>,
}

/// The files that share a backup ID. They may or may not make up a complete backup.
#[derive(Debug)]
pub struct Entry {
    /// The ID in the file names.
    pub id: BackupId,
    /// Whether the backup is usable, judging by its manifest and the sizes of its files.
    pub state: State,
    pub(crate) files: Vec<String>,
}

/// Whether an entry's files make up a usable backup.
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

    /// The backup's position in the Raft log according to its file name, which doesn't include the fingerprint.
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

    /// The warning to show when an unverified backup is used. `None` if the backup is verified or isn't complete.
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

    /// The retention policy recorded in the newest scheduled backup.
    pub fn policy(&self) -> Option<&Policy> {
        self.complete()
            .rev()
            .find_map(|(_, manifest)| manifest.policy.as_ref())
    }

    /// Finds the places where the revision went backwards between two backups, and returns the earlier backup of each
    /// such pair. This happens when a cluster restarts without its data: it keeps its ID, so its empty backups end up
    /// in the same folder as the good ones. A backup that is dated in the future has no known place in that order.
    pub(crate) fn before_resets(&self) -> impl Iterator<Item = BackupId> {
        let time_max = crate::now() + FUTURE_SECONDS_MAX;
        let ids = self
            .complete()
            .map(|(entry, _)| entry.id)
            .filter(move |id| id.time <= time_max);
        let ids = Vec::from_iter(ids);
        ids.clone()
            .into_iter()
            .zip(ids.into_iter().skip(1))
            .filter_map(|(before, after)| {
                let may_overlap = after.time - before.time <= OVERLAP_SECONDS_MAX
                    && after.revision.0 > before.revision.0 / 2;
                let are_linked = self.linked.contains(&before) && self.linked.contains(&after);
                (after.revision < before.revision && !may_overlap && !are_linked).then_some(before)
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

    /// Finds a backup by name, by short or long ID, or as `latest`. Note that `latest` may select a damaged backup,
    /// because a command must not silently fall back to older data.
    ///
    /// # Errors
    /// Fails unless exactly one backup matches. `latest` is also refused if the revision went backwards between two
    /// backups, until an operator has accepted that.
    pub fn select(&self, wanted: &str) -> Result<&Entry, Error> {
        let resets = self.before_resets().filter(|id| !self.given_up.contains(id));
        if let ("latest", Some(before)) = (wanted, resets.last()) {
            return Err(Error::Settings(format!(
                "the revision went back after the backup {0}, so later backups may lack its data; name a backup of \
                 'mainstay backup list', or run 'mainstay backup accept-loss' if the old data is no longer needed",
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

    /// The start of the retention period. The period ends at the time of the newest complete backup, rather than at
    /// `now`.
    pub(crate) fn retention_start(&self, policy: &Policy, now: i64) -> Option<i64> {
        let (newest, _) = self.complete().rfind(|(entry, _)| entry.id.time <= now)?;
        Some(newest.id.time - i64::from(policy.retention_seconds))
    }

    /// The last verified scheduled backup at or before `time`, which is where a replay to that time would start.
    pub(crate) fn log_base(&self, time: i64) -> Option<&Entry> {
        let (entry, _) = self.complete().rfind(|(entry, manifest)| {
            manifest.point.unwrap_or(entry.point()).time <= time
                && manifest.policy.is_some()
                && manifest.comparison.verified
        })?;
        Some(entry)
    }

    /// Pairs each entry with the reasons to keep it. An entry with no reasons can be deleted.
    pub fn plan(&self, policy: &Policy, now: i64) -> Vec<(&Entry, Vec<Reason>)> {
        let candidate = |(entry, manifest): (&Entry, &Manifest)| Candidate {
            time: entry.id.time,
            is_named: manifest.name.is_some(),
            is_verified: manifest.comparison.verified,
        };
        let candidates: Vec<Candidate> = self.complete().map(candidate).collect();
        let mut policy_reasons = policy.reasons(&candidates, now).into_iter();
        let before_resets: Vec<BackupId> = self.before_resets().collect();
        let log_base = self
            .retention_start(policy, now)
            .and_then(|start| self.log_base(start));
        let is_replaced = |time| {
            candidates
                .iter()
                .any(|other| other.is_verified && other.time > time)
        };
        let reasons_by_entry = self.entries.iter().map(|entry| match &entry.state {
            State::Complete(manifest) => {
                let mut reasons = policy_reasons
                    .next()
                    .expect("each complete backup is a candidate");
                if before_resets.contains(&entry.id) {
                    reasons.push("before-reset");
                }
                let is_base = manifest.point.is_some() && log_base.is_some_and(|base| base.id == entry.id);
                if is_base && reasons.is_empty() {
                    reasons.push("log-base");
                }
                reasons
            }
            State::Unfinished
                if now - entry.id.time > UNFINISHED_SECONDS_MAX && is_replaced(entry.id.time) =>
            {
                Vec::new()
            }
            State::Unfinished => vec!["unfinished"],
            // Leave it to an operator to delete this backup. It might have a name, which exempts it from retention, or
            // it might only look damaged because it has a newer format.
            State::Damaged(_) => vec!["damaged"],
        });
        self.entries.iter().zip(reasons_by_entry).collect()
    }
}

/// Refuses to store an unencrypted file after an encrypted one, unless `--backup-encrypt-to` is explicitly `none`. We
/// can't just reuse the keys from the last manifest, because an attacker with access to the target could have put their
/// own key there.
pub fn check_encryption(follows_encrypted: bool, encrypt_to: &str) -> Result<(), Error> {
    if follows_encrypted && encrypt_to.is_empty() {
        let text = "the latest backup in this target is encrypted, and this one would not be; \
                    set --backup-encrypt-to to your public key, or to none";
        return Err(Error::Settings(text.to_owned()));
    }
    Ok(())
}
