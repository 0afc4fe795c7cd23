//! Works out which time spans a target can restore, where the gaps are, and which files have expired.
//!
//! A [`Span`] is an unbroken run of log files, together with the backups from which it can be replayed. Spans are
//! computed from file names and manifests alone, so nothing large is downloaded and no private key is needed. A target
//! may hold several histories of one cluster, for example after it was started without its data. Their indexes and
//! revisions aren't comparable, and retention must never let a newer history displace an older one.

use std::collections::BTreeSet;
use std::fmt;

use types::LogIndex;

use crate::archive::Archive;
use crate::catalog::{Catalog, Entry, FUTURE_SECONDS_MAX, OVERLAP_SECONDS_MAX};
use crate::error::Error;
use crate::heartbeat::Heartbeat;
use crate::log::name::{Chain, LogFile};
use crate::loss::Loss;
use crate::name::BackupId;
use crate::point::Point;
use crate::retention::{Policy, Reason};

/// The backups and the log files of one cluster.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The backups.
    pub catalog: Catalog,
    /// The log files, sorted by chain and then by first index.
    pub(crate) files: Vec<LogFile>,
    /// The log files that are missing or truncated, although a receipt in the target shows that they were stored.
    lost: Vec<LogFile>,
    /// The cluster's last heartbeat.
    pub heartbeat: Option<Heartbeat>,
    /// The result of [`Archive::losses`].
    pub losses: Vec<Loss>,
    cluster_id: u64,
    /// The entry at which [`Inventory::truncate`] has cut the target off.
    last: Option<LogIndex>,
}

/// A restorable stretch of history: a run of log files without a gap, and the backups from which they can be replayed.
#[derive(Clone, Debug)]
pub struct Span<'a> {
    /// The oldest state that can be restored.
    pub from: Point,
    /// The newest state that can be restored.
    pub to: Point,
    /// The files, ascending by their first index.
    pub files: Vec<&'a LogFile>,
    pub(crate) chain: Chain,
    /// The backups from which a replay can start, in ascending order. Never empty.
    pub(crate) bases: Vec<(Point, &'a Entry)>,
}

/// A period that the log archive doesn't cover, so only full backups taken within it can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The last state before it.
    pub from: Point,
    /// The first state after it.
    pub to: Point,
    /// Why there is a gap: `lost-file`, `not-archived` or `fork`.
    pub cause: &'static str,
}

/// Complete log files of one chain, without a gap. A run is a [`Span`] if there is a backup to replay it from.
struct Run<'a> {
    chain: Chain,
    end: Point,
    files: Vec<&'a LogFile>,
}

impl Archive {
    /// Lists the backups and the log files.
    pub fn inventory(&self) -> Result<Inventory, Error> {
        // A heartbeat is written after the log file that it names, so we have to look for it first.
        let heartbeat = self.last_heartbeat()?;
        let mut lost = self.receipts().list(LogFile::of_receipt)?;
        let mut files = Vec::new();
        for folder in self.log_folders()? {
            files.extend(self.log_files_in(folder)?);
        }
        let as_receipt = |file: &LogFile| LogFile {
            listed_bytes: 0,
            ..file.clone()
        };
        for file in files.iter().filter(|file| file.is_complete()) {
            lost.remove(&as_receipt(file));
        }
        if !lost.is_empty() {
            // These files have a receipt but weren't listed, so they look lost. But a member may have pruned both the
            // files and their receipts since we listed the receipts, so list the receipts again.
            lost = &lost & &self.receipts().list(LogFile::of_receipt)?;
        }
        let mut missing = lost.clone();
        for file in &files {
            missing.remove(&as_receipt(file));
        }
        // Treat a missing file as if it had been truncated to zero bytes.
        files.extend(missing);
        files.sort_by_key(|file| (file.folder.chain, file.from.index, file.to.index));
        // List the backups after the log files. A chain of log files is always created after the backup at which it
        // starts, so in this order we never see a chain without that backup.
        let mut inventory = Inventory {
            catalog: self.catalog()?,
            files,
            lost: lost.into_iter().collect(),
            heartbeat,
            losses: self.losses()?,
            cluster_id: self.cluster_id,
            last: None,
        };
        let given_up = inventory
            .catalog
            .entries
            .iter()
            .filter(|entry| inventory.is_given_up(entry.point()));
        inventory.catalog.given_up = given_up.map(|entry| entry.id).collect();
        inventory.catalog.linked = inventory.linked();
        Ok(inventory)
    }

    /// Deletes log files in the given order, along with any folders that become empty. When files are deleted from a
    /// chain, we write a receipt for its first remaining file, to record where the chain now begins.
    pub fn delete_log(&self, inventory: &Inventory, files: &[&LogFile]) -> Result<(), Error> {
        if files.is_empty() {
            return Ok(());
        }
        let receipts = self.receipts().list(|name| Some(name.to_owned()))?;
        for name in files
            .iter()
            .map(|file| file.receipt())
            .filter(|name| receipts.contains(name))
        {
            self.receipts().delete(&name)?;
        }
        let deleted: BTreeSet<&LogFile> = files.iter().copied().collect();
        for chain in inventory.files.chunk_by(|a, b| a.folder.chain == b.folder.chain) {
            let first = chain
                .iter()
                .find(|file| file.is_complete() && !deleted.contains(file));
            if let Some(name) = first.map(LogFile::receipt)
                && chain.iter().any(|file| deleted.contains(file))
                && !receipts.contains(&name)
            {
                self.receipts().write(&name)?;
            }
        }
        for group in files.chunk_by(|a, b| a.folder == b.folder) {
            for file in group {
                self.delete_file(&self.log_path(file))?;
            }
            self.location
                .target
                .delete_empty_folder(&self.log_path(group[0].folder));
        }
        Ok(())
    }
}

impl Inventory {
    /// Forgets everything after the entry `last`. The target itself isn't changed.
    ///
    /// A span may then end in the middle of a log file. Its end has no fingerprint in that case, and the revision and the
    /// time are only upper bounds, because all three come from the file's name.
    pub fn truncate(&mut self, last: LogIndex) {
        let is_needed = |file: &LogFile| file.from.index < last || file.to.index <= last;
        self.catalog.entries.retain(|entry| entry.id.index <= last);
        self.files.retain(is_needed);
        self.lost.retain(is_needed);
        self.last = Some(last);
    }

    /// The spans, oldest first.
    pub fn spans(&self) -> Vec<Span<'_>> {
        self.runs()
            .into_iter()
            .filter_map(|run| self.span(run.end, run.files))
            .collect()
    }

    /// The backups that lie on the log archive, if all of that is one history. Their dates may be in any order, because a
    /// clock may have been wrong.
    fn linked(&self) -> BTreeSet<BackupId> {
        let spans = self.spans();
        let continues = |before: &Span<'_>, after: &Span<'_>| {
            let is_fork = after.chain != before.chain && after.chain.is_fork;
            !is_fork && after.from.index >= before.to.index && after.from.revision >= before.to.revision
        };
        if !spans.is_sorted_by(continues) {
            return BTreeSet::new();
        }
        let mut linked = BTreeSet::new();
        for span in &spans {
            for (_, base) in &span.bases {
                // The first entries of an empty cluster look the same in every history.
                let has_writes = base.id.revision.0 > 1;
                if has_writes || base.id.nonce == span.chain.root {
                    linked.insert(base.id);
                }
            }
        }
        linked
    }

    /// The backups by date, except that those on the log archive are in the order of the log.
    pub(crate) fn in_log_order(&self) -> Vec<&Entry> {
        let is_linked = |entry: &Entry| self.catalog.linked.contains(&entry.id);
        let mut linked = Vec::from_iter(self.catalog.entries.iter().filter(|entry| is_linked(entry)));
        linked.sort_by_key(|entry| entry.id.index);
        // The linked backups trade places among themselves, and the others stay where they are.
        let mut linked = linked.into_iter();
        let entries = self.catalog.entries.iter();
        entries
            .filter_map(|entry| {
                if is_linked(entry) {
                    linked.next()
                } else {
                    Some(entry)
                }
            })
            .collect()
    }

    /// Groups the complete log files into unbroken runs.
    fn runs(&self) -> Vec<Run<'_>> {
        let mut runs: Vec<Run<'_>> = Vec::new();
        for file in self.files.iter().filter(|file| file.is_complete()) {
            match runs.last_mut() {
                Some(run) if run.chain == file.folder.chain && file.from.index <= run.end.index => {
                    run.end = file.to.max(run.end);
                    run.files.push(file);
                }
                _ => runs.push(Run {
                    chain: file.folder.chain,
                    end: file.to,
                    files: vec![file],
                }),
            }
        }
        runs
    }

    /// The span of these consecutive files, which end at `to`, or `None` if there is no backup to replay them from.
    fn span<'a>(&'a self, to: Point, files: Vec<&'a LogFile>) -> Option<Span<'a>> {
        let chain = files[0].folder.chain;
        // Backups from other histories may have the same indexes. We therefore only consider the backups from the one
        // at which this chain starts (its root) up to the next fork.
        let root = self.root_of(chain);
        let mut chains = self.files.iter().map(|file| file.folder.chain);
        let next_fork = chains.find(|later| forks_after(*later, chain));
        let fork_root = next_fork.and_then(|fork| self.root_of(fork));
        let is_in_history = |id: BackupId| {
            let is_after_root = root.is_none_or(|root| id > root);
            let is_before_fork = fork_root.is_none_or(|fork_root| id < fork_root);
            Some(id) == root || (is_after_root && is_before_fork)
        };
        let mut bases: Vec<(Point, &Entry)> = Vec::new();
        for (entry, manifest) in self.catalog.complete() {
            let Some(point) = manifest.point else { continue };
            let when_copied = Point {
                time: entry.id.time,
                ..point
            };
            if is_in_history(entry.id) && files.iter().any(|file| may_contain(file, &when_copied)) {
                bases.push((point, entry));
            }
        }
        // A backup can't be younger than the entries that follow it, whatever its clock has said.
        for (point, _) in &mut bases {
            let next = files.iter().find(|file| file.to.index > point.index);
            if let Some(next) = next.filter(|next| point.time > next.to.time + FUTURE_SECONDS_MAX) {
                point.time = next.to.time;
            }
        }
        bases.sort_by_key(|(point, _)| *point);
        let to = match self.last {
            Some(index) if index < to.index => Point {
                index,
                fingerprint: 0,
                ..to
            },
            _ => to,
        };
        Some(Span {
            from: bases.first()?.0,
            to: to.max(bases.last()?.0),
            chain,
            files,
            bases,
        })
    }

    /// The backup at which `chain` starts, unless it is missing or incomplete.
    fn root_of(&self, chain: Chain) -> Option<BackupId> {
        let mut ids = self.catalog.complete().map(|(entry, _)| entry.id);
        ids.find(|id| id.nonce == chain.root)
    }

    /// Whether `backup` is the only backup from which the end of the log archive can be restored.
    pub fn depends_on(&self, backup: &Entry) -> bool {
        let newest = self.spans().pop();
        newest.is_some_and(|span| span.bases.iter().all(|(_, base)| base.id == backup.id))
    }

    /// The gaps, oldest first. If no span can be restored, all the log files together count as one gap.
    pub fn gaps(&self) -> Vec<Gap> {
        let spans = self.spans();
        let mut gaps = Vec::new();
        let Some(mut before) = spans.first() else {
            let from = self
                .files
                .first()
                .map(|file| file.from)
                .or_else(|| Some(self.catalog.entries.last()?.point()));
            if let (Some(from), Some(to)) = (from, self.stranded()) {
                gaps.push(Gap {
                    from,
                    to,
                    cause: "lost-file",
                });
            }
            return gaps;
        };
        gaps.extend(self.lost_beginning(None, before));
        for after in &spans[1..] {
            let cause = match after.chain == before.chain {
                true => Some("lost-file"),
                false if forks_after(after.chain, before.chain) => Some("fork"),
                // Two members may start a chain at the same time, so a new chain doesn't always mean a gap.
                false => (after.from.index > before.to.index).then_some("not-archived"),
            };
            gaps.extend(cause.map(|cause| Gap {
                from: before.to,
                to: after.from,
                cause,
            }));
            gaps.extend(self.lost_beginning(Some(before.chain), after));
            before = after;
        }
        gaps.extend(self.stranded().map(|to| Gap {
            from: before.to,
            to,
            cause: "lost-file",
        }));
        gaps
    }

    /// Returns the gap before `span` that lost files have left, if there is one. Either the span's chain has lost its
    /// first files, or a whole chain is missing after `previous`, which is the chain of the preceding span.
    ///
    /// Files deleted by retention don't count as lost, because retention also deletes the receipts that record them.
    fn lost_beginning(&self, previous: Option<Chain>, span: &Span<'_>) -> Option<Gap> {
        let is_before = |from: &Point, chain: Chain| match chain == span.chain {
            true => from.index < span.from.index,
            // A lost file from another chain isn't always a gap. Two members may begin a chain at the same time, and
            // one of these chains is then never continued.
            false => from.index < span.from.index || forks_after(span.chain, chain),
        };
        let from = self
            .lost
            .iter()
            .filter(|file| previous.is_none_or(|previous| previous < file.folder.chain))
            .filter(|file| file.folder.chain <= span.chain)
            .filter_map(|file| self.span(file.to, vec![file]))
            .find(|lost| is_before(&lost.from, lost.chain))?
            .from;
        Some(Gap {
            from,
            to: span.from,
            cause: "lost-file",
        })
    }

    /// Returns the end point of the newest log files if they can't be replayed, because they are truncated or missing
    /// or because no backup leads to them. In that case the cluster needs a new backup.
    pub fn stranded(&self) -> Option<Point> {
        let last_run = self.runs().pop();
        // Ignore a failed upload if other files already cover its entries.
        let is_after_last_run = |chain: Chain, to: Point| {
            last_run.as_ref().is_none_or(|run| {
                (chain >= run.chain && to.index > run.end.index) || forks_after(chain, run.chain)
            })
        };
        let truncated = self
            .files
            .iter()
            .filter(|file| !file.is_unfinished && !file.is_complete())
            .filter(|file| last_run.is_some() || file.to.index > file.from.index);
        let lost_end = truncated
            .map(|file| (file.folder.chain, file.to))
            .chain(self.announced_end())
            .filter(|(chain, to)| is_after_last_run(*chain, *to))
            .map(|(_, to)| to)
            .max();
        lost_end.or_else(|| {
            let Run { end, files, .. } = last_run?;
            let lacks_backup = self.span(end, files).is_none();
            lacks_backup.then_some(end)
        })
    }

    /// Where the log archive ends according to the last heartbeat, unless the newest backup has got as far. Without any
    /// backup, the cluster's folder was moved away, and the heartbeat is only a leftover.
    fn announced_end(&self) -> Option<(Chain, Point)> {
        let (newest, _) = self.catalog.complete().next_back()?;
        self.heartbeat
            .as_ref()?
            .end
            .filter(|(_, end)| end.index > newest.id.index)
    }

    /// The last time at which the cluster is known to have still been at `point`, according to its heartbeats.
    pub fn idle_until(&self, point: Point) -> Option<i64> {
        let idle = self.heartbeat.as_ref()?.idle?;
        ((idle.index, idle.revision) == (point.index, point.revision) && idle.time > point.time)
            .then_some(idle.time)
    }

    /// Whether the log archive leads from `point` to the newest state.
    pub fn continues(&self, point: Point) -> bool {
        let ends_there = |file: &&LogFile| {
            (file.to.index, file.to.revision, file.to.fingerprint)
                == (point.index, point.revision, point.fingerprint)
        };
        let is_newest = |span: &Span<'_>| Some(span.to) == self.newest() && span.to.index > point.index;
        (self.spans().iter()).any(|span| is_newest(span) && span.files.iter().any(ends_there))
    }

    /// Whether `point` belongs to a history whose loss has been accepted.
    pub fn is_given_up(&self, point: Point) -> bool {
        self.losses
            .iter()
            .any(|loss| loss.excuses(self.cluster_id, point))
    }

    /// The losses that nobody has accepted yet, including those that no member has recorded.
    pub fn open_losses(&self) -> Vec<Loss> {
        let mut open: Vec<Loss> = self
            .losses
            .iter()
            .copied()
            .filter(|loss| !loss.is_accepted)
            .collect();
        let gaps = self
            .gaps()
            .into_iter()
            .filter(|gap| gap.cause == "fork" || gap.to.revision < gap.from.revision);
        let resets: Vec<BackupId> = self.catalog.before_resets().collect();
        let backups = self
            .catalog
            .entries
            .iter()
            .filter(|entry| resets.contains(&entry.id));
        for end in gaps.map(|gap| gap.from).chain(backups.map(Entry::point)) {
            // A loss includes `end` if accepting the loss would excuse it.
            let is_listed = open
                .iter()
                .any(|loss| loss.accepted().excuses(self.cluster_id, end));
            if !self.is_given_up(end) && !is_listed {
                open.push(Loss {
                    end,
                    cluster_id: self.cluster_id,
                    was_emptied: false,
                    is_accepted: false,
                });
            }
        }
        open
    }

    /// The end of a history that competes with the newest one: its loss is recorded but not accepted, and the newest
    /// state isn't known to include it.
    ///
    /// Returns the newest state itself if the cluster went on without it, and hasn't saved its own history yet. A start
    /// without any data is taken for an accident, so that only counts once it has been accepted.
    pub(crate) fn rival(&self) -> Option<Point> {
        let newest = self.newest()?;
        let span = self.spans().pop().filter(|span| span.to == newest);
        let is_included = |end: &Point| {
            *end == newest
                || span
                    .iter()
                    .flat_map(|span| &span.files)
                    .any(|file| file.to == *end)
        };
        let is_left_behind = self.own_losses().any(|loss| {
            loss.end.index == newest.index
                && is_included(&loss.end)
                && (loss.is_accepted || !loss.was_emptied)
        });
        if is_left_behind {
            return Some(newest);
        }
        self.own_losses()
            .filter(|loss| !loss.is_accepted)
            .map(|loss| loss.end)
            .find(|end| !is_included(end))
    }

    fn own_losses(&self) -> impl Iterator<Item = &Loss> {
        self.losses
            .iter()
            .filter(|loss| loss.cluster_id == self.cluster_id)
    }

    /// Whether `backup` belongs to an earlier history, or is the evidence that makes retention keep such a history.
    pub fn preserves_history(&self, backup: &Entry) -> bool {
        backup.manifest().is_some() && self.first_after_reset().is_some_and(|first| backup.id <= first)
    }

    /// The newest state that can be restored from the backup target, whether from the log archive or from a full
    /// backup.
    pub fn newest(&self) -> Option<Point> {
        let end = self.spans().last().map(|span| span.to);
        let point = |entry: &Entry| Point {
            fingerprint: entry
                .manifest()
                .and_then(|manifest| manifest.point)
                .map_or(0, |point| point.fingerprint),
            ..entry.point()
        };
        self.backup_after(end, i64::MAX).map(point).or(end)
    }

    /// Finds a backup to read, as [`Catalog::select`] does, except that `latest` goes by the data instead of the date.
    pub fn select(&self, wanted: &str) -> Result<&Entry, Error> {
        let entry = self.catalog.select(wanted)?;
        Ok(match (wanted, entry.manifest()) {
            ("latest", Some(_)) => self.backup_after(None, i64::MAX).unwrap_or(entry),
            _ => entry,
        })
    }

    /// Of the complete backups taken at or before `time`, returns the one with the latest state, unless that state is no
    /// later than `point`.
    ///
    /// Within one history the index decides, because a backup may come from a stale member or be dated by a wrong clock.
    /// Times only decide between histories.
    pub(crate) fn backup_after(&self, point: Option<Point>, time: i64) -> Option<&Entry> {
        let starts = self.history_starts();
        // Whether the state with the earlier date is nevertheless further along in the same history.
        let is_ahead = |early: Point, late: Point| {
            early.index > late.index
                && early.revision >= late.revision
                && !starts
                    .iter()
                    .any(|start| early.time < *start && *start <= late.time)
        };
        let backups = self.catalog.complete().map(|(entry, _)| entry);
        let entry = backups
            .filter(|entry| entry.id.time <= time)
            .reduce(|best, next| {
                if is_ahead(best.point(), next.point()) {
                    best
                } else {
                    next
                }
            })?;
        let own = entry.point();
        let is_later = |point: Point| {
            if (own.index, own.revision) == (point.index, point.revision) {
                own.time - point.time > OVERLAP_SECONDS_MAX
            } else if own.time < point.time {
                is_ahead(own, point)
            } else {
                !is_ahead(point, own)
            }
        };
        point.is_none_or(is_later).then_some(entry)
    }

    /// The times at which the cluster is known to have begun another history.
    fn history_starts(&self) -> Vec<i64> {
        let forks = self.gaps().into_iter().filter(|gap| gap.cause == "fork");
        let losses = self.own_losses().map(|loss| loss.end.time + 1);
        // A lower revision proves nothing unless a quorum has confirmed it, or an operator has accepted it.
        let resets = self.catalog.before_resets().filter_map(|before| {
            let (next, manifest) = self.catalog.complete().find(|(entry, _)| entry.id > before)?;
            (manifest.comparison.verified || self.catalog.given_up.contains(&before)).then_some(next.id.time)
        });
        forks.map(|gap| gap.to.time).chain(losses).chain(resets).collect()
    }

    /// The first backup of the current history, if the target also has backups from an earlier history. A target ends
    /// up with both when a cluster restarts with no data or with old data, because the cluster keeps its ID.
    fn first_after_reset(&self) -> Option<BackupId> {
        let ids = || self.catalog.complete().map(|(entry, _)| entry.id);
        let last_before = self.catalog.before_resets().last();
        let is_root_of_fork = |id: BackupId| {
            let mut chains = self.files.iter().map(|file| file.folder.chain);
            chains.any(|chain| chain.is_fork && chain.root == id.nonce)
        };
        // A backup also shows a reset if its state is older than that of a log file that was written before it. We need
        // this second test because the lost changes may exist only in log files, and no new chain may have been started
        // yet to record the fork.
        let falls_behind_log = |before: BackupId, id: BackupId| {
            let mut ends = self.files.iter().map(|file| file.to);
            ends.any(|end| {
                let may_overlap =
                    id.time - end.time <= OVERLAP_SECONDS_MAX && id.revision.0 > end.revision.0 / 2;
                (before.time..id.time).contains(&end.time) && end.revision > id.revision && !may_overlap
            })
        };
        let follows_loss = |before: BackupId, id: BackupId| {
            self.own_losses().any(|loss| {
                // A fork's first backup may be dated in the old history's last second.
                let is_new_root = before.time == loss.end.time && is_root_of_fork(before);
                (before.time..id.time).contains(&loss.end.time) && !is_new_root
            })
        };
        let pairs = ids().zip(ids().skip(1));
        let resets = pairs.filter(|&(before, id)| {
            Some(before) == last_before
                || is_root_of_fork(id)
                || (falls_behind_log(before, id) && !self.catalog.linked.contains(&id))
                || follows_loss(before, id)
        });
        resets.last().map(|(_, id)| id)
    }

    /// Pairs each backup with the reasons to keep it. A backup with no reasons can be deleted. Backups from an earlier
    /// history may be the only copy of lost data, so they are kept until an operator deletes them.
    pub fn plan(&self, policy: &Policy, now: i64) -> Vec<(&Entry, Vec<Reason>)> {
        let mut plan = self.catalog.plan(policy, now);
        let first = self.first_after_reset();
        // Always keep the backup from which the end of the log archive is replayed. A backup with a later timestamp
        // isn't necessarily a substitute, because that timestamp could be wrong.
        let last_base = self
            .spans()
            .last()
            .and_then(|span| span.bases.last())
            .map(|(_, base)| base.id);
        for (entry, reasons) in plan.iter_mut().filter(|(_, reasons)| reasons.is_empty()) {
            match first {
                Some(first) if entry.id < first && entry.manifest().is_some() => reasons.push("before-reset"),
                // Keep the first backup after a reset. Once the new history's revision has overtaken the old one's,
                // this backup is the only evidence that the revision went back.
                Some(first) if entry.id == first => reasons.push("after-reset"),
                _ if Some(entry.id) == last_base => reasons.push("log-base"),
                _ => {}
            }
        }
        plan
    }

    /// The log files that aren't needed to restore any time in the retention period, oldest first.
    pub fn expired_log(&self, policy: &Policy, now: i64) -> Vec<&LogFile> {
        let Some(start) = self.catalog.retention_start(policy, now) else {
            return Vec::new();
        };
        let base = self.catalog.log_base(start);
        let spans = self.spans();
        let first_needed = |span: &Span<'_>| {
            let is_kept =
                |entry: &Entry| entry.id.time > start || base.is_none_or(|base| entry.id >= base.id);
            let (point, _) = span.bases.iter().find(|(_, entry)| is_kept(entry))?;
            Some((span.chain, point.index))
        };
        let mut needed: Vec<(Chain, LogIndex)> = spans.iter().filter_map(first_needed).collect();
        // The end of the log archive must always be restorable.
        if let Some(span) = spans.last()
            && let Some((last_base, _)) = span.bases.last()
        {
            needed.push((span.chain, last_base.index));
        }
        // Also keep the file that ends exactly at a backup, because an idle cluster continues the chain from it.
        let is_needed = |file: &LogFile| {
            needed
                .iter()
                .any(|(chain, index)| file.folder.chain == *chain && file.to.index >= *index)
        };
        let first = self.first_after_reset();
        let fork = self
            .files
            .iter()
            .map(|file| file.folder.chain)
            .rfind(|chain| chain.is_fork && first.is_some_and(|first| first.nonce == chain.root));
        let mut expired = Vec::new();
        for mut files in self.files.chunk_by(|a, b| a.folder.chain == b.folder.chain) {
            let chain = files[0].folder.chain;
            let is_old_history = fork.is_some_and(|fork| chain < fork)
                || first.is_some_and(|first| {
                    chain.root != first.nonce && files.iter().all(|file| file.from.time <= first.time)
                });
            if is_old_history {
                continue;
            }
            if Some(chain) == fork {
                // This chain began with a fork, which is recorded only in the names of its folders. Keep its last file,
                // so that one of those folders remains.
                files = &files[..files.len() - 1];
            }
            expired.extend(
                files
                    .iter()
                    .filter(|file| file.to.time < start && !is_needed(file)),
            );
        }
        expired
    }
}

/// Whether `chain` comes after `earlier`, and begins another history.
fn forks_after(chain: Chain, earlier: Chain) -> bool {
    chain.is_fork && chain.number > earlier.number
}

/// Whether `point` could lie within the file, judging by the file's name. Only a replay can check the fingerprint of an
/// entry in the middle of a file.
fn may_contain(file: &LogFile, point: &Point) -> bool {
    let from = &file.from;
    let to = &file.to;
    match [from, to].into_iter().find(|end| end.index == point.index) {
        Some(end) => end.fingerprint == point.fingerprint,
        None => {
            (from.index..to.index).contains(&point.index)
                && (from.revision..=to.revision).contains(&point.revision)
                && (from.time - OVERLAP_SECONDS_MAX..to.time + OVERLAP_SECONDS_MAX).contains(&point.time)
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            "fork" => "the history has forked, as after --force-new-cluster or a start without the data",
            "lost-file" => "a file in the target is missing or has the wrong size",
            _ => "the members no longer had the entries when they could upload again",
        };
        write!(f, "from {} to {}: {cause}", self.from, self.to)
    }
}
