//! Guards `journal import --replace`. It compares the import with what the journal and its members have, names the
//! writes that would be discarded, and saves the journal's data to a file unless the import includes all of it.

use std::path::PathBuf;

use aside::Comparison;
use journal_protocol::{Description, Engine, Halt};

use super::data::FirstSnapshot;
use super::export::{self, Exported};
use crate::Failure;
use crate::ctl::snapshot::Output;
use crate::ops::backup::failed;
use crate::text::quote;

/// The value of `--save-old` with which the operator gives up the journal's data.
const NOWHERE: &str = "/dev/null";

/// What the operator has asked for.
pub(super) struct Replacement<'a> {
    pub(super) data: &'a FirstSnapshot,
    /// `--discard-writes`.
    pub(super) may_discard: bool,
    /// `--save-old`, or its default.
    pub(super) save_to: PathBuf,
}

impl Replacement<'_> {
    /// Call this just before the journal is replaced. `confirm` runs once the losses have been named, and is the last
    /// chance to leave the journal as it is. Returns whether the old data was saved.
    pub(super) fn secure(
        &self,
        engine: &mut dyn Engine,
        confirm: &mut dyn FnMut() -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let journal = engine.describe()?;
        let saves = self.save_to.as_os_str() != NOWHERE;
        let old = match export::export(engine, false) {
            Ok(old) => Some(old),
            // A damaged journal is repaired from a member that has reached its end.
            Err(failure) if !saves || self.ends_like(&journal) => {
                note!(
                    "Warning: the journal's data can't be compared or saved: {}.",
                    failure.text
                );
                None
            }
            Err(failure) => {
                return Err(failed(format!(
                    "the journal's data can't be saved, so nothing was changed: {}. The journal ends at entry {}, and \
                     the import at entry {}",
                    failure.text, journal.last.index, self.data.index
                ))
                .with_tip("if the journal is damaged, keep a pg_dump of its schema, and add --save-old=/dev/null"));
            }
        };
        let loss = old
            .as_ref()
            .map(|old| self.loss_in_journal(old))
            .transpose()?
            .flatten();
        let now = engine.describe()?;
        let of_member = self.loss_on_member(&now, old.as_ref())?;
        let losses: Vec<&str> = loss.iter().chain(&of_member).map(String::as_str).collect();
        if !losses.is_empty() {
            let text = format!("this import would discard {}", losses.join(", and "));
            // Going back to a backup is meant to discard writes, but a rescue is meant to keep them.
            if export::lost_writes(&now).is_some() && !self.may_discard {
                return Err(failed(format!("{text}. Nothing was changed")).with_tip(match of_member {
                    Some(_) => "start that member if it has stopped, and import its data as 'mainstay journal status' explains. \
                                To go on without those writes, add --discard-writes",
                    None => "only one history can go on. To choose this file's, add --discard-writes, which first saves \
                             the journal's data to a file. To choose the journal's, run 'mainstay journal export \
                             journal.db', and import that file with --discard-writes. See docs/runbooks/journal.md",
                }));
            }
            note!("Warning: {text}.");
        }
        confirm()?;
        let now = engine.describe()?;
        let is_in_use = now.last != journal.last || (now.halt.is_none() && !now.members.is_empty());
        match old {
            Some(old) if saves && (is_in_use || loss.is_some()) => self.save(engine, old, is_in_use),
            _ => Ok(false),
        }
    }

    fn save(&self, engine: &mut dyn Engine, mut old: Exported, is_in_use: bool) -> Result<bool, Failure> {
        let elsewhere = "choose another place for the journal's old data with --save-old=FILE";
        let mut output = Output::open_new(&self.save_to).map_err(|failure| failure.with_tip(elsewhere))?;
        if is_in_use {
            // Otherwise, a write that is acknowledged from now on would be in no file.
            note!("Sealing the old journal. If this command fails now, run it again.");
            drop(old);
            old = export::export(engine, true)?;
            if self.loss_in_journal(&old)?.is_none() {
                return Ok(false);
            }
        }
        let saved = old.scratch.save(&mut output).and_then(|_| output.finish());
        saved.map_err(|failure| failure.with_tip(elsewhere))?;
        Ok(true)
    }

    fn ends_like(&self, journal: &Description) -> bool {
        export::lost_writes(journal).is_none()
            && (self.data.index, self.data.term) == (journal.last.index, journal.last.term)
    }

    /// Describes the journal's writes that the import lacks, or can't be shown to have.
    fn loss_in_journal(&self, old: &Exported) -> Result<Option<String>, Failure> {
        let (db, data) = (old.scratch.open()?, self.data);
        let what = match aside::compare(&db.snapshot(), &data.db.snapshot(), data.source_compacted)
            .map_err(failed)?
        {
            Comparison::Included => return Ok(None),
            Comparison::Lacks { changes, key } => format!(
                "{changes} of the journal's writes, beginning with the key {}",
                quote(&key)
            ),
            Comparison::Differs => "changes to keys, users or roles that only the journal has".to_owned(),
            Comparison::Superseded | Comparison::Unknown(_) => {
                "any writes that only the journal has, which compaction keeps us from ruling out".to_owned()
            }
        };
        Ok(Some(format!(
            "{what} (the journal is at revision {}, and the import at {})",
            old.revision, data.source_revision
        )))
    }

    /// Describes the writes that the journal has lost, unless the import brings them back.
    fn loss_on_member(
        &self,
        journal: &Description,
        old: Option<&Exported>,
    ) -> Result<Option<String>, Failure> {
        let (name, index) = match (Halt::member_with_most_data(&journal.members), journal.halt) {
            (Some(member), _) => (member.profile.name.as_str(), member.applied),
            (None, Some(Halt::LostRows { member, .. })) => ("the member that halted it", member.1),
            (None, _) => return Ok(None),
        };
        let is_lacking = match old {
            // The journal may have passed the member's index since the loss, so a higher index proves nothing.
            Some(old) if self.data.index > index => {
                let db = old.scratch.open()?;
                let compacted = aside::compacted(&db.snapshot()).map_err(failed)?;
                let found = aside::compare(&self.data.db.snapshot(), &db.snapshot(), compacted);
                !matches!(found.map_err(failed)?, Comparison::Lacks { .. })
            }
            _ => self.data.index != index,
        };
        Ok(is_lacking.then(|| {
            format!(
                "the writes that the journal has lost and {name} still has (that member is at entry {index}, and the \
                 import at entry {})",
                self.data.index
            )
        }))
    }
}
