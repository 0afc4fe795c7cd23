//! Repairs a member whose data file or `.snap` file is damaged but whose WAL is usable. The member keeps its identity
//! and stays in its cluster, so `--confirm` is needed only when the repair would lose entries, or can't be verified.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use types::{LogIndex, Term};

use super::{Recovery, staging};
use crate::error::Error;
use crate::local::Files;
use crate::refusal::Refusal;
use crate::replay::{self, Log};

/// A plan to rebuild the data file.
#[derive(Debug)]
pub struct Rebuild {
    /// Describes what the file is rebuilt from.
    pub source: String,
    /// The entries that are lost because the WAL is damaged too. The operator has to confirm that.
    pub lost: Option<RangeInclusive<LogIndex>>,
    pub(super) base: Base,
}

/// The starting point for the rebuilt data file, on top of which we replay the WAL.
#[derive(Debug)]
pub(super) enum Base {
    Empty,
    Received(PathBuf),
    Backup,
}

impl Recovery<'_> {
    /// Plans to rebuild a damaged data file. Returns `None` if that is unnecessary or impossible, or if the operator
    /// selected a backup instead.
    pub(super) fn plan_rebuild(&mut self) -> Result<Option<Rebuild>, Error> {
        if !self.seen.local.has_damaged_data_file || self.seen.backup_is_selected {
            return Ok(None);
        }
        // Look for running members first. If a new cluster has replaced the one that this member belonged to, the
        // member must never start again, so we must not rebuild it.
        self.probe();
        if matches!(self.seen.check_stopped(), Err(Refusal::OtherCluster(_))) {
            return Ok(None);
        }
        let Some(base) = self.find_base()? else {
            self.show(
                "Here",
                "The WAL does not reach back to any other copy of the data file.",
            );
            return Ok(None);
        };
        self.dirs.add_members_in_wal(&mut self.seen.members)?;
        let others = || {
            self.seen
                .members
                .iter()
                .filter(|member| Some(member.id) != self.seen.local.member_id)
        };
        let (is_alone, is_only_voter) = (others().count() == 0, others().all(|member| member.is_learner));
        let applied = (self.seen.local.db.as_ref()).and_then(|db| replay::applied_in(&db.snapshot()));
        let hidden = self.dirs.lost_entries(applied, || match is_only_voter {
            true => self
                .archived_index()
                .map_err(|error| Error::OptionalTarget(Box::new(error))),
            false => Ok(LogIndex::ZERO),
        })?;
        if let Some(lost) = &hidden {
            self.show(
                "Here",
                format!(
                    "The WAL is damaged too: it breaks off before entry {}.",
                    lost.start()
                ),
            );
            // After the rebuild, this member would be missing log entries, so we only continue if it is the cluster's
            // only member. In a larger cluster, it could vote for a leader that lacks those entries.
            if !is_alone {
                return Ok(None);
            }
            // Don't rebuild if there is a backup, because the backup may have the entries that the damaged WAL has
            // lost.
            self.read_sources()?;
            if self.seen.backup.is_some() {
                return Ok(None);
            }
        }
        let source = match &base {
            Base::Empty => "the WAL, which has every entry since the cluster began".to_owned(),
            Base::Received(path) => format!("{} and the later entries in the WAL", path.display()),
            Base::Backup => format!("{}, and the later entries in the WAL", self.sources.description),
        };
        Ok(Some(Rebuild {
            source,
            lost: hidden,
            base,
        }))
    }

    /// The last entry in this cluster's backups, or zero.
    fn archived_index(&self) -> Result<LogIndex, Error> {
        let own =
            (self.open_archive()?).filter(|archive| Some(archive.cluster_id) == self.seen.local.cluster_id);
        let inventory = own.map(|archive| archive.inventory()).transpose()?;
        Ok((inventory.and_then(|it| it.newest())).map_or(LogIndex::ZERO, |end| end.index))
    }

    /// Rebuilds the data file, and returns where the damaged one is now.
    pub(super) fn rebuild(&mut self, plan: &Rebuild) -> Result<Option<PathBuf>, Error> {
        if plan.lost.is_some() && !self.is_confirmed() {
            return Err(Refusal::LossUnconfirmed.into());
        }
        self.with_staging(|this| {
            let staged = this.dirs.staged_snap_dir().join("db");
            this.build_data_file(plan, &staged)?;
            this.set_owner(&staged)?;
            std::fs::File::open(&staged)
                .and_then(|file| file.sync_all())
                .map_err(Error::at(&staged))?;
            this.seen.local.db = None;
            this.dirs
                .replace_data_file(&staged, aside::Reason::Rebuild, staging::unix_ms())
        })
    }

    /// The damaged `.snap` files, if moving them out of the way is the only repair that the member needs.
    pub(super) fn snapshot_files_to_repair(&self) -> Result<Vec<PathBuf>, Error> {
        let only_needs_start = matches!(
            self.seen.plan(),
            Err(Refusal::OnlyVoter | Refusal::HasLeader | Refusal::HasQuorum)
        );
        if !only_needs_start
            || self.seen.backup_is_selected
            || !matches!(self.seen.local.files, Files::Intact(_))
        {
            return Ok(Vec::new());
        }
        self.dirs.damaged_snapshot_files()
    }

    fn find_base(&mut self) -> Result<Option<Base>, Error> {
        match self.dirs.wal_continues((LogIndex::ZERO, Term::ZERO)) {
            Ok(true) => return Ok(Some(Base::Empty)),
            Ok(false) => {}
            Err(error) => {
                self.show("Here", format!("The WAL is damaged too: {error}"));
                return Ok(None);
            }
        }
        if let Some(path) = self.dirs.received_base()? {
            return Ok(Some(Base::Received(path)));
        }
        self.read_sources()?;
        // Only a backup of this member's own cluster can be the base for the rebuild. If the backup is from another
        // cluster, `read_sources` has set `backup_is_selected`.
        let own_backup = self
            .seen
            .backup
            .filter(|_| !self.seen.backup_is_selected && !self.sources.has_other_history);
        Ok(match own_backup {
            Some(end) if self.seen.replacements.is_empty() && self.dirs.wal_continues(end)? => {
                Some(Base::Backup)
            }
            _ => None,
        })
    }

    /// Writes the rebuilt data file to `staged`, and checks it against what is left of the damaged one.
    pub(super) fn build_data_file(&mut self, plan: &Rebuild, staged: &Path) -> Result<(), Error> {
        let base = &plan.base;
        match (base, self.sources.snapshot.take()) {
            (Base::Received(path), _) => self.copy(path, staged)?,
            (Base::Backup, Some(snapshot)) => {
                self.check_room(snapshot.content.bytes)?;
                snapshot.save_data_file(staged).map_err(Error::at(staged))?;
            }
            _ => {}
        }
        let (end, _) = match base {
            Base::Empty => Default::default(),
            _ => self.dirs.end_if_intact(staged).ok_or(Refusal::InvalidCopy)?,
        };
        // A WAL that has lost its end can't lead to the damaged file's revision, and the operator has accepted that.
        let rows = self.seen.local.db.as_ref().filter(|_| plan.lost.is_none());
        let (log, rows) = (Log::read(&self.dirs)?, rows.map(bbolt::Db::snapshot));
        let learners_max = usize::try_from(self.config().max_learners).unwrap_or(0);
        let doubtful = replay::catch_up(&self.dirs, &log, rows.as_ref(), staged, end, learners_max)?;
        match doubtful.filter(|_| !self.is_confirmed()) {
            Some(index) => Err(Refusal::DoubtfulReplay(index).into()),
            None => Ok(()),
        }
    }
}
