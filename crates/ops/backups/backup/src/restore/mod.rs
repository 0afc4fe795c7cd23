//! Point-in-time recovery: downloads a backup and replays the log files that follow it, up to the requested moment.
//!
//! If a backup is damaged, the replay starts from an older one and arrives at the same state. If the target doesn't
//! cover the moment at all, the restore fails and names the closest alternative, so that nobody silently gets older
//! data than they asked for.
//!
//! `replay` applies the log files. `find` uses it to search for the changes to a key, and `verify` to check the
//! archive.

mod find;
mod replay;
#[cfg(test)]
mod tests;
mod verify;

use std::path::Path;

use types::{LogIndex, Revision};

use crate::age::Identity;
use crate::archive::Archive;
use crate::catalog::{Entry, FUTURE_SECONDS_MAX, State};
use crate::checksum::OnProgress;
use crate::error::Error;
use crate::inventory::{Inventory, Span};
use crate::log::entries::Entries;
use crate::log::format::Decoder;
use crate::log::name::LogFile;
use crate::moment::Moment;
use crate::name::{BackupId, format_time};
use crate::point::Point;
use crate::snapshot::Snapshot;
use replay::Goal;

/// Restores past states of a cluster from a backup target.
pub struct Restorer<'a> {
    /// The target and the cluster.
    pub archive: &'a Archive,
    /// The result of [`Archive::inventory`].
    pub inventory: &'a Inventory,
    /// The private keys for encrypted files.
    pub identities: &'a [Identity],
    /// The directory for temporary files. It needs space for two copies of the data.
    pub work_dir: &'a Path,
    /// Receives the progress of downloads.
    pub progress: OnProgress<'a>,
}

/// A restored state.
pub struct Restored {
    /// The data, with its index, term and revision.
    pub snapshot: Snapshot,
    /// A time, in Unix seconds, by which the cluster had reached this state.
    pub time: i64,
    /// The [`crate::fingerprint`] of the last entry. It is 0 for a backup that a client has taken.
    pub fingerprint: u64,
    /// The backup at which the replay began.
    pub base: BackupId,
    /// Warnings that must be shown to the operator, for example that a damaged backup was skipped.
    pub notes: Vec<String>,
    /// Whether the restore stopped short because later data in the target is damaged. This only happens with
    /// [`Moment::Latest`].
    pub is_partial: bool,
    /// Whether later changes may be from before the requested [`Moment::Time`], because the member that archived them
    /// had been lagging.
    pub may_be_stale: bool,
}

/// Whether to stop at the first or the last state with a given revision. The two states can differ, because leases,
/// users and members can change without creating a revision.
#[derive(Clone, Copy)]
enum Stop {
    First,
    Last,
}

impl Inventory {
    /// The flag that selects `point`, which is a backup or the end of a span.
    pub fn flag_for(&self, point: Point) -> String {
        let spans = self.spans();
        let span = spans.iter().rfind(|span| span.from.time <= point.time);
        let ids = || self.catalog.complete().map(|(entry, _)| entry.id);
        let backup = ids().rfind(|id| (id.time, id.index) == (point.time, point.index));
        let Some(id) = backup.filter(|id| span.is_some_and(|span| span.to.index != id.index)) else {
            return format!("--at={}", format_time(point.time));
        };
        // Not every command has `--from`, so we prefer the revision if it leads to this backup.
        let is_unique = spans.iter().all(|span| span.to.revision < id.revision)
            && ids().rfind(|other| other.revision == id.revision) == Some(id);
        match is_unique {
            true => format!("--revision={}", id.revision),
            false => format!("--from={}", id.short()),
        }
    }

    /// The flag that selects `end`, the end of a lost history, or `None` if no backup of that history is left.
    ///
    /// That happens in a bucket whose lifecycle rule deletes old files. The record of the loss is younger than the
    /// backups, so it outlives them.
    pub fn flag_for_lost(&self, end: Point) -> Option<String> {
        // Times are rounded to seconds, so a backup from just before `end` may already belong to the later history. Such
        // a backup only counts if it holds the state at `end`, or if log files lead there from it.
        let is_older = |point: Point| point.leads_to(end) && point.time + 1 < end.time;
        let is_end =
            |point: Point| point.leads_to(end) && (point.index, point.revision) == (end.index, end.revision);
        let reaches_end =
            |span: &Span<'_>| span.from.index <= end.index && span.files.iter().any(|file| is_end(file.to));
        let mut backups = self.catalog.complete().map(|(entry, _)| entry.point());
        let has_backup =
            backups.any(|point| is_older(point) || is_end(point)) || self.spans().iter().any(reaches_end);
        has_backup.then(|| self.flag_for(end))
    }
}

impl Restorer<'_> {
    /// Restores the state that the cluster had at `moment`. If a backup is damaged, the replay begins at an older
    /// backup.
    ///
    /// # Errors
    /// Returns [`Error::Unreachable`] if the moment can't be restored, with the reason and the closest moment that can.
    pub fn restore(&self, moment: &Moment) -> Result<Restored, Error> {
        let spans = self.inventory.spans();
        let mut notes = Vec::new();
        let mut restored = match moment {
            Moment::Latest => self.latest(&spans, &mut notes),
            Moment::Time(time) => self.at_time(&spans, *time, &mut notes),
            Moment::Revision(revision) => self.at_revision(&spans, *revision, Stop::First, &mut notes),
            Moment::Before(revision) => {
                self.at_revision(&spans, revision.saturating_sub(1), Stop::Last, &mut notes)
            }
            Moment::BeforeChange(key) => {
                let (time, revision) = self.last_change(key)?;
                notes.push(format!(
                    "The last change of the key in the target is revision {revision}, before {}.",
                    format_time(time)
                ));
                // Ignore later spans, because a later history may have reused the revision number.
                let earlier = spans
                    .iter()
                    .rposition(|span| span.from.time <= time)
                    .map_or(0, |at| at + 1);
                self.at_revision(
                    &spans[..earlier],
                    revision.saturating_sub(1),
                    Stop::Last,
                    &mut notes,
                )
            }
        }?;
        restored.notes = notes;
        match moment {
            Moment::Latest => Ok(restored),
            _ => restored.complete(),
        }
    }

    fn latest(&self, spans: &[Span<'_>], notes: &mut Vec<String>) -> Result<Restored, Error> {
        let inventory = self.inventory;
        let mut spans = spans;
        if let Some((rival, newest)) = inventory.rival().zip(inventory.newest()) {
            if rival == newest {
                return Err(Error::Settings(format!(
                    "this cluster has two histories, because a member went on without the data of {rival}, and the \
                     target doesn't have the later one yet. If the cluster still works, save its data with 'mainstay \
                     backup now'. If it has lost its quorum, run 'mainstay recover --no-backup --dry-run' on a member \
                     that has the data. If none has, {} selects the earlier history",
                    self.inventory.flag_for(rival)
                )));
            }
            let accept = self.archive.location.command("accept-loss");
            let cluster_id = self.archive.cluster_id;
            let later = inventory.flag_for(newest);
            let choice = match inventory.flag_for_lost(rival) {
                Some(earlier) => format!("{earlier} selects the earlier history, and {later}"),
                None => format!("The backups of that data have been deleted. {later} selects"),
            };
            return Err(Error::Settings(format!(
                "this cluster has two histories, because a member went on without the data of {rival}. {choice} the \
                 later history, at revision {}. To always use the later one, run '{accept} --cluster-id={cluster_id:x}'",
                newest.revision
            )));
        }
        let newest = inventory.catalog.select("latest")?;
        // Also look for a drop in the revision across gaps in the log archive. Comparing backups alone would miss lost
        // data that exists only in log files.
        for gap in inventory
            .gaps()
            .iter()
            .filter(|gap| gap.cause == "fork" || gap.to.revision < gap.from.revision)
            .filter(|gap| !inventory.is_given_up(gap.from))
        {
            let event = if gap.to.revision < gap.from.revision {
                "revision went back"
            } else {
                "history forked"
            };
            let text = format!(
                "{event} after {}; --at={} selects that state",
                gap.from,
                format_time(gap.from.time)
            );
            if gap.to.revision.0 <= gap.from.revision.0 / 2 {
                return Err(Error::Settings(format!(
                    "the {text}, and {} the newest one",
                    self.inventory.flag_for(inventory.newest().unwrap_or(gap.to))
                )));
            }
            notes.push(format!("The {text}."));
        }
        if let State::Damaged(reason) = &newest.state {
            notes.push(format!("The backup {} is damaged: {reason}.", newest.id.short()));
        }
        let mut time = i64::MAX;
        let mut best = None::<Restored>;
        let mut has_failed = false;
        while best.is_none() {
            let backup = inventory.backup_after(spans.last().map(|span| span.to), time);
            let attempt = match (backup, spans.split_last()) {
                (Some(entry), _) => {
                    time = entry.id.time - 1;
                    self.of_backup(entry, notes)
                }
                (None, Some((span, older))) => {
                    spans = older;
                    self.of_span(span, Goal::index(span.to.index), notes)
                }
                (None, None) => break,
            };
            best = skip_damage(attempt, notes)?;
            has_failed |= best.is_none();
        }
        let mut best =
            best.ok_or_else(|| Error::Unreachable(format!("no backup is intact. {}", notes.join(" "))))?;
        // Damage stopped our replay early. A manual backup can't be the start of a replay, but it may hold a newer
        // state than the one we reached, so try it on its own.
        if best.is_partial
            && let Some(entry) = inventory.backup_after(Some(best.point()), time)
        {
            best = skip_damage(self.of_backup(entry, notes), notes)?.unwrap_or(best);
            has_failed = true;
        }
        let index = best.snapshot.content.index;
        if newest.id.time > best.time && newest.id.index < index {
            notes.push(format!(
                "The backup {} has a later date, but older data.",
                newest.id.short()
            ));
        }
        let stranded = inventory.stranded().filter(|end| end.index > index);
        notes.extend(stranded.map(|end| format!("A log file before {end} is missing or cut.")));
        best.is_partial |= stranded.is_some()
            || has_failed && inventory.newest().is_some_and(|newest| newest.index != index)
            || newest.manifest().is_none() && newest.id.index > index;
        Ok(best)
    }

    fn at_time(&self, spans: &[Span<'_>], time: i64, notes: &mut Vec<String>) -> Result<Restored, Error> {
        let span = spans.iter().rfind(|span| span.from.time <= time);
        if let Some(span) = span.filter(|span| time <= span.to.time) {
            // No change in this span can really be later than the start of the next one, or than the present. But if even
            // `time` seems to be in the future, it is our own clock that we can't trust.
            let later = spans.iter().filter(|other| other.chain > span.chain);
            let present = Some(crate::now()).filter(|now| time <= *now);
            let limits = later.map(|next| next.from.time).chain(present);
            let time_max = limits.min().map_or(i64::MAX, |limit| limit + FUTURE_SECONDS_MAX);
            let (index, may_be_stale) = self.index_at(span, time, time_max, notes)?;
            // After a clock was set back, two spans claim the same time. This one has nothing to show for it.
            let is_rival = |other: &&Span<'_>| {
                other.chain < span.chain
                    && other.to.index <= span.from.index
                    && (other.from.time..other.to.time - FUTURE_SECONDS_MAX).contains(&time)
            };
            if let Some(other) = spans.iter().find(is_rival).filter(|_| may_be_stale) {
                return Err(Error::Unreachable(format!(
                    "a wrong clock has dated changes both before and after revision {} to that time; --revision selects the \
                     state that you want, and 'mainstay history KEY' helps to find it",
                    other.to.revision
                )));
            }
            let restored = self.of_span(span, Goal::index(index), notes)?;
            return Ok(Restored {
                may_be_stale,
                ..restored
            });
        }
        let end = span.map(|span| span.to);
        let backup = self.inventory.backup_after(end, time);
        let Some(closest) = backup.map(Entry::point).or(end) else {
            return Err(Error::Unreachable(
                "the target has no state of that time; 'mainstay backup list' shows the oldest".to_owned(),
            ));
        };
        if closest.time < time {
            self.check_unchanged(closest, time)?;
            notes.push(format!("Nothing has changed between {closest} and that time."));
        } else if let Some(entry) = backup.filter(|entry| end.is_none_or(|end| end.index != entry.id.index)) {
            let id = entry.id.short();
            let doubt = format!("backup {id} was taken during that second, and may include its changes");
            // Without a log archive, the times of the backups are the only ones that anybody can ask for.
            if let Some(end) = end {
                return Err(Error::Unreachable(format!(
                    "the {doubt}. {} selects it anyway, and --at={} the last archived state before it. If the \
                     cluster is running, you can also try again after its next upload",
                    self.inventory.flag_for(closest),
                    format_time(end.time)
                )));
            }
            notes.push(format!("The {doubt}."));
        }
        match (backup, span) {
            (Some(entry), _) => self.of_backup(entry, notes),
            (None, span) => self.of_span(
                span.expect("the closest state is its end"),
                Goal::index(closest.index),
                notes,
            ),
        }
    }

    /// Checks that the cluster was idle between `closest`, the last known state, and `time`. We require a later heartbeat
    /// or backup with the same state as proof. The absence of log files proves nothing, because uploads may have failed.
    fn check_unchanged(&self, closest: Point, time: i64) -> Result<(), Error> {
        let inventory = self.inventory;
        // If the newest log files are lost, the resulting gap has no end, so it covers any time from its start onwards.
        let lost_end = inventory.stranded().filter(|end| end.index > closest.index);
        let gap = inventory.gaps().into_iter().find(|gap| {
            (gap.from.time..gap.to.time).contains(&time) || Some(gap.to) == lost_end && gap.from.time <= time
        });
        let next_backup = inventory
            .catalog
            .complete()
            .find(|(entry, _)| entry.id.time >= time);
        let flag = self.inventory.flag_for(closest);
        let reason = match (gap, next_backup) {
            (Some(gap), _) => format!("has a gap {gap}"),
            (None, _) if inventory.idle_until(closest) >= Some(time) => return Ok(()),
            (None, Some((entry, manifest)))
                if manifest.comparison.verified
                    && (entry.id.index, entry.id.revision) == (closest.index, closest.revision) =>
            {
                return Ok(());
            }
            (None, None)
                if inventory
                    .newest()
                    .is_some_and(|newest| newest.index == closest.index) =>
            {
                let until = format_time(inventory.idle_until(closest).unwrap_or(closest.time));
                return Err(Error::Unreachable(format!(
                    "the target ends at {closest}, and doesn't show what happened after {until}. {flag} \
                     selects the end of the target. If the cluster is running, you can also try again after its next \
                     upload, or after 'mainstay backup now'"
                )));
            }
            (None, _) => "does not cover that time".to_owned(),
        };
        Err(Error::Unreachable(format!(
            "the log archive {reason}; the closest earlier moment is {flag}"
        )))
    }

    /// The highest index that any member had applied before a time, and whether the next entries were applied late.
    /// Fails if those are dated after `time_max`, because we then don't know whether they were earlier too.
    fn index_at(
        &self,
        span: &Span<'_>,
        time: i64,
        time_max: i64,
        notes: &mut Vec<String>,
    ) -> Result<(LogIndex, bool), Error> {
        let ends = span
            .files
            .iter()
            .map(|file| file.to)
            .filter(|end| end.time <= time);
        let known = ends.fold(span.from, Point::max);
        let mut index = known.index;
        let mut next_samples = Vec::new();
        let mut damage = None;
        for file in span
            .files
            .iter()
            .filter(|file| (file.from.time..file.to.time).contains(&time))
        {
            match self.open(file) {
                Ok(decoder) => {
                    let (past, future): (Vec<_>, Vec<_>) = decoder
                        .header
                        .samples
                        .into_iter()
                        .partition(|sample| sample.time <= time);
                    index = past.last().map_or(index, |sample| sample.index.max(index));
                    next_samples.extend(future.first().copied());
                }
                Err(error) if error.is_damage() => damage = Some(error),
                Err(error) => return Err(error),
            }
        }
        let next = next_samples.iter().min_by_key(|sample| sample.is_late);
        match (next, damage) {
            (None, Some(error)) if known.time < time => {
                return Err(Error::Unreachable(format!("{error}; the closest earlier moment is --revision={}", known.revision)));
            }
            (Some(next), _) if next.time > time_max => {
                return Err(Error::Unreachable(format!(
                    "a wrong clock has dated the changes up to revision {} to {}, so they may be from before or after \
                     that time; --revision selects the state that you want",
                    next.revision,
                    format_time(next.time)
                )));
            }
            (Some(next), _) if next.is_late => notes.push(format!(
                "The exact times of the next changes, up to revision {}, are not known. Some may be older than {}; \
                 --revision selects them.", next.revision, format_time(time)
            )),
            _ => {}
        }
        Ok((index, next.is_some_and(|sample| sample.is_late)))
    }

    fn at_revision(
        &self,
        spans: &[Span<'_>],
        revision: Revision,
        stop: Stop,
        notes: &mut Vec<String>,
    ) -> Result<Restored, Error> {
        let mut fitting = spans
            .iter()
            .rev()
            .filter(|span| (span.from.revision..=span.to.revision).contains(&revision));
        let backups = || self.inventory.catalog.complete().map(|(entry, _)| entry);
        let exact = backups().rfind(|entry| entry.id.revision == revision);
        if let Some(span) = fitting.next() {
            notes.extend(fitting.map(|other| {
                format!(
                    "The history up to {} has this revision too; --at selects it.",
                    other.to
                )
            }));
            let replayed = match stop {
                Stop::First => self.of_span(
                    span,
                    Goal {
                        index: span.to.index,
                        revision,
                    },
                    notes,
                ),
                Stop::Last => self.last_of_revision(span, revision, notes),
            };
            let is_damaged = replayed
                .as_ref()
                .map_or_else(Error::is_damage, |restored| restored.is_partial);
            if !is_damaged || exact.is_none_or(|entry| entry.id < span.bases[0].1.id) {
                return replayed;
            }
        }
        if let Some(entry) = exact {
            return self.of_backup(entry, notes);
        }
        let known = backups()
            .map(|entry| entry.id.revision)
            .chain(spans.iter().map(|span| span.to.revision));
        let next = match known.filter(|found| *found < revision).max() {
            Some(earlier) => format!("the closest earlier one is --revision={earlier}"),
            None => "'mainstay backup list' shows the oldest".to_owned(),
        };
        Err(Error::Unreachable(format!(
            "the target does not have revision {revision}; {next}"
        )))
    }

    /// Restores the last state with this revision. Only applying an entry shows whether it creates a revision, so a
    /// first replay finds the entry that creates the next revision, and a second replay stops just before that entry.
    fn last_of_revision(
        &self,
        span: &Span<'_>,
        revision: Revision,
        notes: &mut Vec<String>,
    ) -> Result<Restored, Error> {
        let mut span = span.clone();
        let known_notes = notes.len();
        span.bases.retain(|(point, _)| point.revision <= revision);
        let next = Goal {
            index: span.to.index,
            revision: revision.saturating_add(1),
        };
        let found = self.of_span(&span, next, notes)?;
        let point = found.point();
        if point.revision <= revision {
            return Ok(found);
        }
        drop(found);
        notes.truncate(known_notes);
        self.of_span(&span, Goal::index(point.index - 1), notes)
    }

    fn of_span(&self, span: &Span<'_>, goal: Goal, notes: &mut Vec<String>) -> Result<Restored, Error> {
        let mut bases: Vec<_> = span
            .bases
            .iter()
            .rev()
            .filter(|(point, _)| point.index <= goal.index && point.revision <= goal.revision)
            .collect();
        // Try a backup last if it is unverified and some member reported a different hash for it.
        bases.sort_by_key(|(_, entry)| {
            entry
                .manifest()
                .is_some_and(|manifest| manifest.comparison.is_contradicted())
        });
        for (point, entry) in bases {
            // Check that the log files really continue this backup. After `--force-new-cluster`, the new history may
            // branch off at a point before the old history's last backup. That backup is then no valid starting point
            // for the new log files.
            match Entries::new(self.archive, &span.files, *point, |file| self.open(file)).next_entry() {
                Err(Error::Fork { .. }) => {
                    notes.push(format!(
                        "The backup {} has another history than the log files.",
                        entry.id.short()
                    ));
                    continue;
                }
                Err(error) if !error.is_damage() => return Err(error),
                _ => {}
            }
            let Some(mut restored) = skip_damage(self.of_backup(entry, notes), notes)? else {
                continue;
            };
            restored.time = point.time;
            if goal.is_reached(point) {
                return Ok(restored);
            }
            let mut replay = self.replay(span, *point, restored.snapshot, goal)?;
            match replay.run(goal, &mut |_, _, _| {}) {
                Ok(()) => {}
                Err(error @ (Error::Damaged { .. } | Error::Fork { .. })) => {
                    notes.push(format!("The replay has stopped early: {error}."));
                    restored.is_partial = true;
                }
                Err(error) => return Err(error),
            }
            (restored.time, restored.fingerprint) = (replay.reached.time, replay.fingerprint);
            restored.snapshot = Snapshot::of_replay(replay.replayer, self.work_dir)?;
            return Ok(restored);
        }
        Err(Error::Unreachable(format!(
            "no intact backup leads to that moment. {}",
            std::mem::take(notes).join(" ")
        )))
    }

    fn of_backup(&self, entry: &Entry, notes: &mut Vec<String>) -> Result<Restored, Error> {
        let snapshot = self.fetch(entry)?;
        notes.extend(entry.warning());
        Ok(Restored {
            snapshot,
            time: entry.id.time,
            fingerprint: (entry.manifest().and_then(|it| it.point)).map_or(0, |point| point.fingerprint),
            base: entry.id,
            notes: Vec::new(),
            is_partial: false,
            may_be_stale: false,
        })
    }

    fn fetch(&self, entry: &Entry) -> Result<Snapshot, Error> {
        self.archive
            .fetch(entry, self.identities, self.work_dir, self.progress)
    }

    fn open(&self, file: &LogFile) -> Result<Decoder, Error> {
        self.archive.open_log(file, self.identities, self.work_dir)
    }
}

impl Restored {
    /// Turns a partial result into an error that names the revision which can be restored.
    pub fn complete(self) -> Result<Restored, Error> {
        match self.is_partial {
            false => Ok(self),
            true => Err(Error::Unreachable(format!(
                "that moment cannot be restored. {} The closest earlier one is --revision={}, of {}",
                self.notes.join(" "),
                self.snapshot.content.revision,
                format_time(self.time)
            ))),
        }
    }

    /// The index, revision and time of the restored state.
    pub fn point(&self) -> Point {
        let content = &self.snapshot.content;
        Point {
            index: content.index,
            revision: content.revision,
            time: self.time,
            fingerprint: 0,
        }
    }
}

/// Skips a damaged file with a warning. Other errors propagate, because a transient storage failure must not cause a
/// fallback to older data.
fn skip_damage<T>(result: Result<T, Error>, notes: &mut Vec<String>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_damage() => {
            notes.push(format!("Skipped: {}.", error.to_string().trim_end_matches('.')));
            Ok(None)
        }
        result => result.map(Some),
    }
}
