//! Notices that the cluster went on without data that its backups still have, usually after a start on an empty volume.
//! The member's files are then intact and newer than the backups, but they are hardly what the operator wants to save.

use backup::{Archive, Inventory, Loss, Point};
use types::{ClusterId, Revision};

use super::{Goal, Recovery};
use crate::decision::{Plan, Source};
use crate::new_cluster;
use crate::refusal::Refusal;

/// The revision of a store to which nothing has been written.
const EMPTY_REVISION: Revision = Revision(1);

/// Data that only the backup target may still have.
pub(super) struct Lost {
    loss: Loss,
    /// The flags that select its end, unless its backups have been deleted.
    flags: Option<String>,
}

/// How the WAL's entry at some index compares with the archived entry.
#[derive(PartialEq)]
enum WalEntry {
    Same,
    Different,
}

impl Recovery<'_> {
    /// Shows and remembers the losses that nobody has accepted. `inventory` is that of `archive`.
    pub(super) fn note_losses(&mut self, archive: &Archive, inventory: &Inventory) {
        let mut losses = inventory.open_losses();
        if losses.is_empty() {
            losses.extend(self.unrecorded_loss(ClusterId(archive.cluster_id), inventory));
        }
        for loss in losses
            .into_iter()
            .filter(|loss| loss.end.revision > EMPTY_REVISION && !inventory.continues(loss.end))
        {
            let flags = if loss.cluster_id == archive.cluster_id {
                inventory.flag_for_lost(loss.end)
            } else {
                let other = archive.location.archive(loss.cluster_id).inventory();
                let is_deleted = other.is_ok_and(|other| other.flag_for_lost(loss.end).is_none());
                (!is_deleted).then(|| format!("--cluster-id={:x} --at=latest", loss.cluster_id))
            };
            let remedy = match &flags {
                _ if self.has_end_of(&loss) => {
                    "This member still has that data, and perhaps more.".to_owned()
                }
                Some(flags) => format!("{flags} restores that state."),
                None => "The backups of that data have been deleted.".to_owned(),
            };
            self.show(
                "Warning",
                format!("The cluster has lost data after {}. {remedy}", loss.end),
            );
            self.sources.lost.push(Lost { loss, flags });
        }
    }

    /// Finds the loss of a member that stopped again before it could record it. Such a member has reached the last entry
    /// of the backups, but not their revision.
    fn unrecorded_loss(&self, cluster_id: ClusterId, inventory: &Inventory) -> Option<Loss> {
        let local = &self.seen.local;
        let end = inventory.newest()?;
        if local.cluster_id != Some(cluster_id) || local.applied() < end.index {
            return None;
        }
        if self.local_revision()?.max(EMPTY_REVISION) >= end.revision || inventory.is_given_up(end) {
            return None;
        }
        Some(Loss {
            end,
            cluster_id: cluster_id.0,
            was_emptied: false,
            is_accepted: false,
        })
    }

    /// Shows the losses of a cluster that is still running. The target only adds a warning here, so we don't wait for it
    /// except in a dry run, and ignore its errors.
    pub(super) fn look_for_losses(&mut self) {
        if self.options.is_dry_run
            && self.options.goal == Goal::Newest
            && self.sources.archive.is_none()
            && let Ok(Some(archive)) = self.open_archive()
            && let Ok(inventory) = archive.inventory()
        {
            self.note_losses(&archive, &inventory);
        }
    }

    /// Refuses to build a new cluster from a member that started without its data, and refuses to call such a member's
    /// next start the solution. A cluster may have been rolled back on purpose, so that doesn't hold up its recovery.
    pub(super) fn check_losses(&self, planned: &Result<Plan, Refusal>) -> Result<(), Refusal> {
        let matters = |lost: &&Lost| match planned {
            Ok(plan) => plan.source == Source::Survivor && lost.loss.was_emptied,
            Err(refusal) => *refusal == Refusal::OnlyVoter,
        };
        let lacking = self
            .sources
            .lost
            .iter()
            .filter(matters)
            .filter(|lost| self.lacks(&lost.loss));
        match lacking.max_by_key(|lost| lost.loss.end.revision) {
            Some(lost) => Err(Refusal::BackupAhead {
                end: lost.loss.end,
                flags: lost.flags.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Whether this member certainly lacks the lost data. It may instead be the last member that has it, and then has
    /// more than the backup.
    fn lacks(&self, loss: &Loss) -> bool {
        let local = &self.seen.local;
        let end = loss.end;
        let Some(survivor) = local.survivor() else {
            return false;
        };
        if local.cluster_id != Some(ClusterId(loss.cluster_id)) {
            return true;
        }
        if survivor.met_other_history {
            return false;
        }
        let is_behind =
            !self.has_entry(&end) && !local.has_writes_after(end.index, end.revision.saturating_sub(1));
        is_behind || self.compare_wal_entry(end) == Some(WalEntry::Different)
    }

    /// Whether this member still has data that its cluster has lost. The newer backups then come from the members
    /// that lost it.
    pub(super) fn holds_lost_data(&self) -> bool {
        self.sources.lost.iter().any(|lost| self.has_end_of(&lost.loss))
    }

    /// Whether this member certainly has the last entry of the lost data.
    fn has_end_of(&self, loss: &Loss) -> bool {
        let has_end = self.has_entry(&loss.end) || self.compare_wal_entry(loss.end) == Some(WalEntry::Same);
        self.seen.local.cluster_id == Some(ClusterId(loss.cluster_id)) && has_end
    }

    /// Compares `point` with the WAL's entry at the same index. Returns `None` if we can't find out.
    fn compare_wal_entry(&self, point: Point) -> Option<WalEntry> {
        let disk = &*self.dirs.disk;
        let dir = self.dirs.wal_dir();
        let start = wal::snapshot_record_before(disk, &dir, point.index).ok()??;
        let entries = wal::read(disk, &dir, &start).ok()?.entries;
        let own = entries.iter().find(|entry| entry.index == point.index)?;
        match point.fingerprint {
            0 => None,
            archived if archived == backup::fingerprint(own) => Some(WalEntry::Same),
            _ => Some(WalEntry::Different),
        }
    }

    pub(super) fn local_revision(&self) -> Option<Revision> {
        new_cluster::revision_of(&self.seen.local.db.as_ref()?.snapshot()).ok()
    }
}
