//! `mainstay repair`, which runs a member's [self-repair](crate::repair) by hand. Only a server can copy the data of
//! another member, so the sources are the WAL and the backups.

use std::path::PathBuf;

use backup::Archive;
use state_machine::Member;
use types::{ClusterId, LogIndex};

use super::{Outcome, Recovery, staging};
use crate::error::Error;
use crate::local::Files;
use crate::refusal::Refusal;
use crate::repair::{self, GoodCopy, Obstacle, Operator, Repair, Sources, Witness};

impl Recovery<'_> {
    /// Replaces a damaged data file, and sets damaged `.snap` files aside. The member keeps its identity, and loses no
    /// write unless the operator has accepted that.
    pub fn repair(&mut self) -> Result<Outcome, Error> {
        if self.examine()?.is_some() {
            return Err(Refusal::Interrupted.into());
        }
        let snapshot_files = match self.seen.local.files {
            Files::InUse => return Err(Refusal::InUse.into()),
            Files::Empty => Vec::new(),
            _ => self.dirs.damaged_snapshot_files()?,
        };
        let mut outcome = Outcome::default();
        if self.seen.local.has_damaged_data_file {
            let GoodCopy { source, path: copy } = self
                .find_copy()
                .map_err(|obstacle| Refusal::NoRepair(obstacle.to_string()))?;
            self.show("Repair", format!("The data comes from {source}."));
            self.set_owner(&copy)?;
            // Close the damaged file before it is replaced.
            self.seen.local.db = None;
            outcome.damaged_file =
                repair::install(&self.dirs, &copy, aside::Reason::Rebuild, staging::unix_ms())?;
            if let Some(file) = &outcome.damaged_file {
                self.hand_over(file);
            }
        } else if snapshot_files.is_empty() {
            return Err(Refusal::NothingToRepair.into());
        }
        for path in &snapshot_files {
            self.dirs.set_aside(path)?;
        }
        outcome.next_steps = self.steps_after_repair();
        Ok(outcome)
    }

    /// Refuses to make a new cluster from a damaged data file that can be repaired, since a repair loses nothing.
    pub(super) fn prefer_repair(&mut self) -> Result<(), Refusal> {
        if !self.seen.local.has_damaged_data_file || self.seen.backup_is_selected {
            return Ok(());
        }
        // A member whose cluster has made way for another has to rejoin instead.
        self.probe();
        if matches!(self.seen.check_stopped(), Err(Refusal::OtherCluster(_))) {
            return Ok(());
        }
        match self.find_copy() {
            Ok(copy) => {
                repair::discard(&self.dirs, &copy.path);
                Err(Refusal::Repairable)
            }
            Err(obstacle) => {
                self.show("Here", format!("'mainstay repair' would fail: {obstacle}"));
                Ok(())
            }
        }
    }

    /// Whether damaged `.snap` files are all that keeps this member from its cluster.
    pub(super) fn only_needs_snapshot_files_repaired(&self) -> Result<bool, Error> {
        let only_needs_start = matches!(
            self.seen.plan(),
            Err(Refusal::OnlyVoter | Refusal::HasLeader | Refusal::HasQuorum)
        );
        Ok(only_needs_start
            && !self.seen.backup_is_selected
            && matches!(self.seen.local.files, Files::Intact(_))
            && !self.dirs.damaged_snapshot_files()?.is_empty())
    }

    fn find_copy(&self) -> Result<GoodCopy, Obstacle> {
        let operator = Operator {
            accepts_loss: self.options.accepts_loss,
        };
        let rules = backup::Rules {
            checkpoint_persist: self.config().gates.is_on("LeaseCheckpointPersist"),
            learners_max: usize::try_from(self.config().max_learners).unwrap_or(0),
            ..backup::Rules::default()
        };
        Repair::by_hand(&self.dirs, rules, operator)?.find_copy(&mut Backups(self))
    }
}

/// The only source that a command can reach.
struct Backups<'a>(&'a Recovery<'a>);

impl Backups<'_> {
    fn archive(&self) -> Result<Option<Archive>, Obstacle> {
        let own_id = self.0.seen.local.cluster_id;
        let archive = self.0.open_archive()?;
        Ok(archive.filter(|archive| Some(ClusterId(archive.cluster_id)) == own_id))
    }
}

impl Sources for Backups<'_> {
    fn ask(&mut self, _: &Member, _: LogIndex) -> Result<Witness, Obstacle> {
        Err(Obstacle::lasting("only a server can copy its data"))
    }

    fn fetch(&mut self, _: &Member) -> Result<PathBuf, Obstacle> {
        unreachable!("no member has made an offer")
    }

    fn newest_backup(&mut self, last: LogIndex) -> Result<Option<LogIndex>, Obstacle> {
        match self.archive()? {
            Some(archive) => repair::newest_backup(&archive, last),
            None => Ok(None),
        }
    }

    fn restore(&mut self, last: LogIndex) -> Result<(PathBuf, Witness), Obstacle> {
        let recovery = self.0;
        let Some(archive) = self.archive()? else {
            return Err(Obstacle::lasting("there are none"));
        };
        let path = recovery.dirs.data_file().with_extension("tmp.restored");
        let observer = recovery.observer;
        let progress = |step, bytes, total| observer(super::Event::Progress { step, bytes, total });
        let identities = recovery.identities()?;
        let work_dir = recovery.work_dir();
        let end = repair::restore_backup(&archive, last, &identities, &work_dir, &progress, &path)?;
        Ok((path, end))
    }
}
