//! Guards `journal import --replace`. It compares the import with what the journal and its members have, names the
//! writes that would be discarded, and saves the journal's data to a file. Compaction can hide a difference, so the
//! comparison only decides what we say and whether we refuse.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::path::PathBuf;

use aside::{Comparison, History};
use gocompat::quote;
use journal_protocol::{Description, Engine, Halt};
use mvcc::schema;
use types::Revision;

use crate::data::FirstSnapshot;
use crate::error::Error;
use crate::export::{self, Exported};
use crate::host::Host;

/// The value of `--save-old` with which the operator gives up the journal's data.
const NOWHERE: &str = "/dev/null";

/// The lowest revision to which `bump` may be added. After an earlier bump, the journal is far ahead of its old backups,
/// and its revisions may have been handed out as fencing tokens.
pub(crate) fn revision_floor(
    engine: &mut dyn Engine,
    replaced: Option<&Description>,
    bump: i64,
    host: &dyn Host,
) -> Revision {
    let journal = match replaced {
        Some(journal) if bump > 0 => journal,
        _ => return Revision::ZERO,
    };
    match export::revision_bound(engine, host) {
        // No member has used this journal, so it is enough to reach its revision. A repeated import then changes nothing.
        Ok(revision) if journal.last.row == 0 && journal.halt.is_none() => {
            Revision(revision.0.saturating_sub(bump))
        }
        Ok(revision) => revision,
        Err(failure) => {
            host.note(&format!(
                "Warning: the journal's revision is unknown, so the bump is added to the file's: {failure}."
            ));
            Revision::ZERO
        }
    }
}

/// What an import would cost.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// The journal's writes that the import lacks.
    in_journal: Option<String>,
    /// The writes that the journal has lost, and the import doesn't bring back.
    on_member: Option<String>,
    /// Losses that we can neither show nor rule out, and other surprises. They are no reason to refuse a rescue.
    pub(crate) warnings: Vec<String>,
}

impl Losses {
    fn is_empty(&self) -> bool {
        self.in_journal.is_none() && self.on_member.is_none() && self.warnings.is_empty()
    }
}

/// What the operator has asked for.
pub(crate) struct Replacement<'a> {
    pub(crate) data: &'a FirstSnapshot,
    /// `--discard-writes`.
    pub(crate) may_discard: bool,
    /// `--save-old`, or its default.
    pub(crate) save_to: PathBuf,
}

impl Replacement<'_> {
    /// Call this just before the journal is replaced. `confirm` runs once the losses have been named, and is the last
    /// chance to leave the journal as it is. Returns whether the old data was saved.
    pub(crate) fn secure(
        &self,
        engine: &mut dyn Engine,
        confirm: &mut dyn FnMut() -> Result<(), Error>,
        host: &dyn Host,
    ) -> Result<bool, Error> {
        let before_read = engine.describe()?;
        let old = self.read_old_data(engine, &before_read, host)?;
        let after_read = engine.describe()?;
        let losses = self.losses(&after_read, old.as_ref())?;
        self.announce(&losses, &after_read, host)?;
        confirm()?;
        // Somebody else may have replaced the journal while we were asking, and we must not seal theirs.
        let now = export::describe(engine, before_read.cluster_id).map_err(|error| match error {
            Error::Replaced => Error::Overtaken,
            error => error,
        })?;
        let has_new_rows = now.last != before_read.last;
        let may_get_rows = now.halt.is_none() && !now.members.is_empty();
        let is_in_use = has_new_rows || may_get_rows;
        if !self.saves() {
            return Ok(false);
        }
        let Some(mut old) = old else {
            return Ok(false);
        };
        let not_saved = |error: Error| Error::OldDataNotSaved(error.into());
        let mut output = match host.create_file(&self.save_to) {
            Ok(output) => output,
            // A read-only working directory shouldn't hold up an import that has everything.
            Err(failure) if !is_in_use && losses.is_empty() => {
                host.note(&format!(
                    "Warning: the journal's old data is not saved: {failure}."
                ));
                return Ok(false);
            }
            Err(failure) => return Err(not_saved(failure.into())),
        };
        if is_in_use {
            // Seal the journal and export it again. Otherwise, a write that is acknowledged after our first export
            // would be in no file.
            host.note("Sealing the old journal. If this command fails and leaves it halted, run it again.");
            drop(old);
            old = export::export(engine, true, host)?;
        }
        old.scratch.save(&mut *output).map_err(not_saved)?;
        output.finish().map_err(|error| not_saved(error.into()))?;
        Ok(true)
    }

    fn saves(&self) -> bool {
        self.save_to.as_os_str() != NOWHERE
    }

    /// Rebuilds the journal's data. Returns `None` if that fails, and we can do without it.
    fn read_old_data(
        &self,
        engine: &mut dyn Engine,
        journal: &Description,
        host: &dyn Host,
    ) -> Result<Option<Exported>, Error> {
        match export::export(engine, false, host) {
            Ok(old) => Ok(Some(old)),
            // A damaged journal is repaired from a member that has reached its end.
            Err(failure) if !self.saves() || self.ends_like(journal) => {
                host.note(&format!(
                    "Warning: the journal's data can't be compared or saved: {failure}."
                ));
                Ok(None)
            }
            Err(failure) => Err(Error::OldDataUnreadable {
                why: failure.into(),
                journal: journal.last.index,
                import: self.data.index,
            }),
        }
    }

    /// Names the losses, or refuses if they need `--discard-writes`.
    fn announce(&self, losses: &Losses, journal: &Description, host: &dyn Host) -> Result<(), Error> {
        let certain: Vec<&str> = losses
            .in_journal
            .iter()
            .chain(&losses.on_member)
            .map(String::as_str)
            .collect();
        if !certain.is_empty() {
            let writes = certain.join(", and ");
            // Going back to a backup is meant to discard writes, but a rescue is meant to keep them.
            if export::lost_writes(journal).is_some() && !self.may_discard {
                return Err(Error::WouldDiscard {
                    writes,
                    on_member: losses.on_member.is_some(),
                });
            }
            host.note(&format!("Warning: this import would discard {writes}."));
        }
        for warning in &losses.warnings {
            host.note(&format!("Warning: {warning}."));
        }
        Ok(())
    }

    /// Whether the import ends with the same entry as a journal that has lost nothing.
    fn ends_like(&self, journal: &Description) -> bool {
        export::lost_writes(journal).is_none()
            && (self.data.index, self.data.term) == (journal.last.index, journal.last.term)
    }

    /// Compares the import with `old`, the journal's data, and with what the members have reported.
    pub(crate) fn losses(&self, journal: &Description, old: Option<&Exported>) -> Result<Losses, Error> {
        let mut losses = Losses::default();
        let data = self.data;
        let Some(old) = old else {
            let is_bumped = data.revision != data.source_revision;
            if !is_bumped && !self.ends_like(journal) {
                let warning =
                    "revisions and fencing tokens may repeat. A large --bump-revision prevents that";
                losses.warnings.push(warning.to_owned());
            }
            self.check_members(journal, None, &mut losses);
            return Ok(losses);
        };
        let db = old.scratch.open()?;
        let old_rows = db.snapshot();
        let rows = data.db.snapshot();
        let current = History::of(&old_rows).map_err(Error::data)?;
        let imported = History {
            rows: &rows,
            revision: data.source_revision,
            compacted: data.source_compacted,
        };
        let revisions = format!(
            "the journal is at revision {}, and the import at {}",
            old.revision, data.source_revision
        );
        match aside::compare(current, imported).map_err(Error::data)? {
            Comparison::Included => {}
            Comparison::Lacks { changes, key } => {
                let key = quote(&key);
                losses.in_journal = Some(format!("{changes} of the journal's writes, beginning with the key {key} ({revisions})"));
            }
            Comparison::Differs => {
                losses.in_journal = Some(format!("changes to keys or authentication that only the journal has ({revisions})"));
            }
            Comparison::Superseded => losses.warnings.push(
                "the import agrees with the journal, but compaction hides part of its history".to_owned(),
            ),
            Comparison::Unknown(what) => losses.warnings.push(format!(
                "this import discards the journal's version of {what}, and perhaps others. That is expected if clients \
                 changed or deleted it later"
            )),
        }
        if schema::auth_enabled(&old_rows).map_err(Error::data)?
            && !schema::auth_enabled(&rows).map_err(Error::data)?
        {
            losses
                .warnings
                .push("this import turns authentication off, until you run 'etcdctl auth enable'".to_owned());
        }
        if data.revision < old.revision {
            losses.warnings.push(format!(
                "the revision goes back from {} to {}, so fencing tokens will repeat. A large --bump-revision prevents that",
                old.revision, data.revision
            ));
        }
        if export::lost_writes(journal).is_some() {
            // Now compare in the other direction: which of the import's writes does the journal lack?
            let found = aside::compare(imported, current).map_err(Error::data)?;
            self.check_members(journal, Some(found), &mut losses);
        }
        Ok(losses)
    }

    /// Adds to `losses` the writes that the journal has lost, a member still has, and the import may lack.
    ///
    /// Members only report an index, which another history can reach too. So we also use `found`, the result of looking
    /// for the import's writes in the journal: a file that brings lost writes back must have some that the journal lacks.
    fn check_members(&self, journal: &Description, found: Option<Comparison>, losses: &mut Losses) {
        let (member_name, member_index) = match (Halt::member_with_most_data(&journal.members), journal.halt)
        {
            (Some(member), _) => (member.profile.name.as_str(), member.applied),
            (
                None,
                Some(Halt::LostRows {
                    member: (_, index), ..
                }),
            ) => ("the member that halted it", index),
            (None, _) => return,
        };
        let adds_writes = matches!(found, Some(Comparison::Lacks { .. } | Comparison::Differs));
        let is_beyond_journal = adds_writes || member_index > journal.last.index;
        // Lease renewals take rows but no entries. If nothing else was lost, even the right file adds nothing.
        let may_be_renewals = match journal.halt {
            Some(Halt::LostRows {
                member: (member_row, _),
                journal: (last_row, last_index),
            }) => member_row > last_row && last_index == member_index,
            _ => false,
        };
        let is_lacking = match self.data.index.cmp(&member_index) {
            Ordering::Less => true,
            Ordering::Equal => found == Some(Comparison::Included) && !is_beyond_journal && !may_be_renewals,
            Ordering::Greater => !adds_writes,
        };
        if is_lacking {
            let why = match self.data.index == member_index {
                true => "the import has nothing that the journal lacks".to_owned(),
                false => format!(
                    "that member is at entry {member_index}, and the import at entry {}",
                    self.data.index
                ),
            };
            let holders = Halt::holders(&journal.members)
                .map_or(member_name.to_owned(), |names| names.replace(" and ", " or "));
            losses.on_member = Some(format!(
                "the writes that the journal has lost and {holders} still has ({why})"
            ));
        }
        // A listed member that hasn't reported a loss may only be down.
        let names = BTreeSet::from_iter(journal.members.iter().map(|member| member.profile.name.as_str()));
        let names = Vec::from_iter(names);
        if names.len() > 1 || self.data.index != member_index || !is_beyond_journal {
            losses.warnings.push(format!(
                "this import may discard lost writes on {}, whose data it can't read. A member with such writes sets its \
                 data file aside when it restarts, so delete no data directory or pod until you have run 'mainstay doctor'",
                if names.is_empty() { member_name.to_owned() } else { names.join(" or ") }
            ));
        }
    }
}
