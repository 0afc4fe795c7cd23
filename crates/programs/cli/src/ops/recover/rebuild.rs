//! Repairs a member whose data file or `.snap` file is damaged but whose WAL is usable. The member keeps its identity
//! and stays in its cluster, so `--confirm` is needed only when the repair would lose entries.

use std::path::PathBuf;

use recovery::{Error, Files, Refusal};
use serde_json::json;
use types::{LogIndex, Term};

use super::{Recovery, staging};
use crate::Failure;
use crate::ops::backup::failed;

/// The starting point for the rebuilt data file, on top of which the member replays its WAL.
enum Base {
    Empty,
    Received(PathBuf),
    Backup,
}

impl Recovery<'_> {
    /// Rebuilds a damaged data file. Returns `false` if that is unnecessary or impossible, or if the operator selected
    /// a backup instead.
    pub(super) fn rebuild(&mut self) -> Result<bool, Failure> {
        if !self.seen.local.has_damaged_data_file || self.seen.backup_is_selected {
            return Ok(false);
        }
        // Look for running members first. If a new cluster has replaced the one that this member belonged to, the
        // member must never start again, so we must not rebuild it.
        self.probe();
        if matches!(self.seen.check_stopped(), Err(Refusal::OtherCluster(_))) {
            return Ok(false);
        }
        let Some(base) = self.find_base()? else {
            self.show_row(
                "Here",
                "The WAL does not reach back to any other copy of the data file.",
            );
            return Ok(false);
        };
        let hidden = self.dirs.hidden_entries(self.seen.local.applied())?;
        if let Some(lost) = &hidden {
            self.show_row(
                "Here",
                format!(
                    "The WAL is damaged too: it breaks off before entry {}.",
                    lost.start()
                ),
            );
            // After the rebuild, this member would be missing log entries, so we only continue if it is the cluster's
            // only member. In a larger cluster, it could vote for a leader that lacks those entries.
            self.dirs.add_members_in_wal(&mut self.seen.members)?;
            if self
                .seen
                .members
                .iter()
                .any(|member| Some(member.id) != self.seen.local.member_id)
            {
                return Ok(false);
            }
            // Don't rebuild if there is a backup, because the backup may have the entries that the damaged WAL has
            // lost.
            self.read_sources()?;
            if self.seen.backup.is_some() {
                return Ok(false);
            }
        }
        let source = match &base {
            Base::Empty => "the WAL, which has every entry since the cluster began".to_owned(),
            Base::Received(path) => format!("{} and the later entries in the WAL", path.display()),
            Base::Backup => format!("{}, and the later entries in the WAL", self.sources.description),
        };
        self.show(format!("\nThe plan is to rebuild the data file from {source}."));
        let id = format!("{:x}", self.seen.cluster_id.unwrap_or_default());
        match &hidden {
            None => self.show("No write is lost, and the member stays in its cluster."),
            Some(lost) => self.show(format!(
                "The writes in the entries {} to {} would be lost. To accept that, add --confirm={id}",
                lost.start(),
                lost.end()
            )),
        }
        let mut report = json!({"source": "rebuild"});
        if self.context.parsed.is("plan") {
            self.show("To carry out the plan, run the same command without --plan.");
        } else if hidden.is_some() && self.context.parsed.text("confirm") != id {
            return Err(failed("the loss is not confirmed; nothing was changed"));
        } else {
            let kept = self.with_staging(|this| this.install(&base))?;
            if let Some(path) = &kept {
                self.show(format!(
                    "The damaged file is now {}. Delete it when the member is healthy.",
                    path.display()
                ));
            }
            report["damaged_file"] = json!(kept);
            self.show(format!("Start this member:  {}", self.installation.start()));
            self.show("It replays its WAL as it starts. If its cluster has lost the quorum for good, run this command again afterwards.");
        }
        self.report(&report);
        Ok(true)
    }

    /// Moves damaged `.snap` files out of the way, if that is the only repair that the member needs. Returns whether
    /// there were any such files.
    pub(super) fn repair_snapshot_files(&self) -> Result<bool, Failure> {
        let only_needs_start = matches!(
            self.seen.plan(),
            Err(Refusal::OnlyVoter | Refusal::HasLeader | Refusal::HasQuorum)
        );
        if !only_needs_start
            || self.seen.backup_is_selected
            || !matches!(self.seen.local.files, Files::Intact(_))
        {
            return Ok(false);
        }
        let damaged = self.dirs.damaged_snapshot_files()?;
        if damaged.is_empty() {
            return Ok(false);
        }
        self.show("The plan is to set the damaged snapshot files aside. No write is lost, and the member stays in its cluster.");
        if self.context.parsed.is("plan") {
            self.show("To carry out the plan, run the same command without --plan.");
        } else {
            damaged.iter().try_for_each(|path| self.dirs.set_aside(path))?;
            self.show(format!("Start this member:  {}", self.installation.start()));
        }
        self.report(&json!({"source": "rebuild", "damaged_snapshot_files": damaged}));
        Ok(true)
    }

    fn find_base(&mut self) -> Result<Option<Base>, Failure> {
        match self.dirs.wal_continues((LogIndex::ZERO, Term::ZERO)) {
            Ok(true) => return Ok(Some(Base::Empty)),
            Ok(false) => {}
            Err(error) => {
                self.show_row("Here", format!("The WAL is damaged too: {error}"));
                return Ok(None);
            }
        }
        if let Some(path) = self.dirs.received_base()? {
            return Ok(Some(Base::Received(path)));
        }
        self.read_sources()?;
        // Only a backup of this member's own cluster can be the base for the rebuild. If the backup is from another
        // cluster, `read_sources` has set `backup_is_selected`.
        let own_backup = self.seen.backup.filter(|_| !self.seen.backup_is_selected);
        Ok(match own_backup {
            Some(end) if self.seen.successors.is_empty() && self.dirs.wal_continues(end)? => {
                Some(Base::Backup)
            }
            _ => None,
        })
    }

    fn install(&mut self, base: &Base) -> Result<Option<PathBuf>, Failure> {
        let staged = self.dirs.staged_snap_dir().join("db");
        match (base, self.sources.snapshot.take()) {
            (Base::Received(path), _) => self.copy(path, &staged)?,
            (Base::Backup, Some(snapshot)) => {
                self.check_room(snapshot.content.bytes)?;
                snapshot.save_data_file(&staged).map_err(failed)?;
            }
            _ => {}
        }
        let staged = (!matches!(base, Base::Empty)).then_some(staged.as_path());
        if let Some(path) = staged {
            if self.dirs.end_if_intact(path).is_none() {
                return Err(failed("the copy of the data is invalid; nothing was changed")
                    .with_tip(self.other_sources()));
            }
            self.set_owner(path)?;
            std::fs::File::open(path)
                .and_then(|file| file.sync_all())
                .map_err(Error::at(path))?;
        }
        self.seen.local.db = None;
        Ok(self.dirs.replace_data_file(staged, staging::unix_ms())?)
    }
}
