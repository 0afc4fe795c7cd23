//! The data sources for a recovery besides the local member: a backup target or a snapshot file. A backup is restored
//! into an unnamed temporary file, so a run that ends before the confirmation leaves nothing behind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use backup::age::Identity;
use backup::{Archive, Inventory, Location, Moment, Point, Restored, Restorer, Snapshot, format_time};
use bbolt::Db;
use mvcc::schema;
use types::ClusterId;

use super::{Goal, Recovery};
use crate::error::Error;
use crate::local::Files;
use crate::new_cluster;
use crate::refusal::Refusal;
use crate::remains::Remains;
use crate::snapshot::SnapshotFile;

/// What we found in the backup target or snapshot file.
#[derive(Default)]
pub(super) struct Sources {
    is_read: bool,
    pub archive: Option<Archive>,
    /// The latest restorable point in the target.
    pub newest: Option<Point>,
    /// Whether the operator has accepted that the cluster went on without that point.
    pub is_newest_given_up: bool,
    /// Where the backups of each earlier replacement end, by its ID.
    pub replacement_ends: Vec<(ClusterId, Point)>,
    /// The records of the recoveries that have led to the restored cluster.
    pub earlier_records: BTreeSet<fence::Record>,
    /// The old cluster's last heartbeat, which stays the same for as long as that cluster doesn't run.
    heartbeat: Option<backup::Heartbeat>,
    /// The data that the target has, but that the cluster went on without.
    pub lost: Vec<super::losses::Lost>,
    /// The restored backup. `None` with `--snapshot`.
    pub snapshot: Option<Snapshot>,
    /// The file from `--snapshot`.
    pub file: Option<SnapshotFile>,
    /// The entries in a damaged member's WAL that come after the end of the restored backup.
    pub remains: Option<Remains>,
    /// A description of the backup or snapshot file, shown in the plan.
    pub description: String,
    /// Whether restoring this data would turn off authentication, which is on in the local data file.
    pub loses_authentication: bool,
}

/// Opens a backup target in such a way that a missing volume doesn't look empty.
fn open_target(url: &str, data_dir: &Path) -> Result<Location, Error> {
    let location = Location::open(url)?;
    Ok(backup::Guard::load(data_dir, &location).protect(location))
}

impl Recovery<'_> {
    pub(super) fn read_sources(&mut self) -> Result<(), Error> {
        if self.sources.is_read {
            return Ok(());
        }
        self.sources.is_read = true;
        let can_do_without = self.has_snapshot_file()
            || (self.seen.local.db.is_some()
                && self.seen.local.files != Files::Empty
                && !self.seen.backup_is_selected);
        if let Some(url) = self.options.backup_target.as_ref().filter(|_| can_do_without)
            && self.peek_at_target(url).is_none()
        {
            self.warn("The backup target is slow to answer. To go on without it, interrupt this command and add --no-backup.");
        }
        self.read_target().map_err(|error| match can_do_without {
            true => Error::OptionalTarget(Box::new(error)),
            false => error,
        })?;
        if let Goal::Snapshot(path) = &self.options.goal {
            self.read_snapshot_file(path)?;
        }
        if let Some(fence) = self.stored_fence()
            && self.restores_own_cluster()
        {
            self.seen.replacements.extend(fence.standing.replacements());
        }
        self.read_replacements_despite_no_backup();
        if self.seen.backup_is_selected && self.seen.backup.is_none() {
            return Err(Refusal::NoTarget.into());
        }
        Ok(())
    }

    fn read_snapshot_file(&mut self, path: &Path) -> Result<(), Error> {
        let options = bbolt::Options {
            read_only: true,
            ..bbolt::Options::default()
        };
        let file = SnapshotFile::open(path, &std::env::temp_dir())?;
        let db = Db::open(&self.dirs.disk, &file.path, options)?;
        let known = &self.seen.members;
        let is_known = |id| known.is_removed(id) || known.iter().any(|member| member.id == id);
        self.seen.is_file_foreign = !schema::members(&db.snapshot())?
            .iter()
            .any(|member| is_known(member.id));
        self.note_backup(&db.snapshot(), &path.to_string_lossy())?;
        let revision = new_cluster::revision_of(&db.snapshot())?;
        if let Some(end) = self.sources.newest.filter(|end| end.revision > revision) {
            self.warn(format!(
                "The backup target has newer data than this file, up to {end}. To use it, leave out --snapshot."
            ));
        }
        self.sources.file = Some(file);
        if let Some(text) = &self.options.backup_cluster {
            let id = u64::from_str_radix(text, 16)
                .map(ClusterId)
                .map_err(|_| Refusal::UnknownCluster)?;
            self.seen.restored_id = Some(id);
            self.seen.is_file_foreign = false;
            self.seen.cluster_id.get_or_insert(id);
        }
        Ok(())
    }

    /// Whether the new cluster's data comes from the cluster that this machine's member belongs to.
    pub(super) fn restores_own_cluster(&self) -> bool {
        let seen = &self.seen;
        !seen.is_file_foreign
            && seen
                .restored_id
                .is_none_or(|id| Some(id) == seen.local.cluster_id)
    }

    fn has_snapshot_file(&self) -> bool {
        matches!(self.options.goal, Goal::Snapshot(_))
    }

    pub(super) fn open_archive(&self) -> Result<Option<Archive>, Error> {
        let Some(url) = &self.options.backup_target else {
            return Ok(None);
        };
        let location = open_target(url, &self.dirs.data)?;
        let cluster_id = match (self.seen.local.cluster_id, self.options.backup_cluster.as_deref()) {
            (Some(own), None) => own.0,
            // Nothing connects a snapshot file with any cluster in the target.
            (None, None) if self.has_snapshot_file() => return Ok(None),
            _ if location.clusters()?.is_empty() => return Err(Refusal::EmptyTarget(location.url).into()),
            (_, wanted) => location.choose_cluster(wanted.unwrap_or_default())?,
        };
        Ok(Some(Archive { location, cluster_id }))
    }

    fn read_target(&mut self) -> Result<(), Error> {
        let Some(archive) = self.open_archive()? else {
            return Ok(());
        };
        let cluster_id = ClusterId(archive.cluster_id);
        // If the backup is from a different cluster than the local files, treat it as if the operator had selected it
        // explicitly. We couldn't tell which of the two is newer, because log indexes of different clusters can't be
        // compared.
        let own_id = *self.seen.cluster_id.get_or_insert(cluster_id);
        if own_id != cluster_id {
            self.seen.backup_is_selected = true;
        }
        let inventory = archive.inventory()?;
        self.sources.newest = inventory.newest();
        self.sources.is_newest_given_up = inventory.newest().is_some_and(|end| inventory.is_given_up(end));
        self.seen.backup_time = self.sources.newest.map_or(0, |newest| newest.time);
        if let Some(end) = inventory.stranded()
            && self.seen.needs_backup(end.index)
        {
            self.warn(format!(
                "The old cluster has reached {end}, but the target lacks files to restore that. 'mainstay backup list' shows the gap."
            ));
        }
        self.note_losses(&archive, &inventory);
        self.sources.heartbeat.clone_from(&inventory.heartbeat);
        self.seen.restored_id = Some(cluster_id);
        self.read_replacements(&archive)?;
        let may_be_ahead = self.may_target_be_ahead();
        let mut restored = Ok(());
        if (may_be_ahead || self.seen.backup_is_selected) && !self.has_snapshot_file() {
            restored = self
                .check_archived(cluster_id)
                .and_then(|()| self.restore(&archive, &inventory, may_be_ahead));
        }
        // Keep the archive even if the restore has failed, because the findings describe it.
        self.sources.archive = Some(archive);
        restored
    }

    /// Reads the records of earlier recoveries, and finds out how far the backups of each replacement go.
    fn read_replacements(&mut self, archive: &Archive) -> Result<(), Error> {
        let records = archive.location.replacements()?;
        self.seen.replacements = records
            .after(archive.cluster_id)
            .into_iter()
            .map(ClusterId)
            .collect();
        self.sources.earlier_records = records.leading_to(archive.cluster_id);
        for id in &self.seen.replacements {
            let end = archive.location.archive(id.0).inventory()?.newest();
            self.sources.replacement_ends.extend(end.map(|end| (*id, end)));
        }
        Ok(())
    }

    /// `--no-backup` rejects the target's data, but an earlier replacement must be replaced all the same. The target may
    /// well be down, so we don't insist.
    fn read_replacements_despite_no_backup(&mut self) {
        let (Some(settings), Some(own)) = (&self.installation.config.backup, self.seen.local.cluster_id)
        else {
            return;
        };
        let replaces =
            matches!(self.options.goal, Goal::Newest | Goal::Snapshot(_)) && !self.seen.wants_copy();
        if self.options.backup_target.is_some() || !replaces || !self.restores_own_cluster() {
            return;
        }
        match self.peek_at_target(&settings.target).and_then(Result::ok) {
            Some(records) => self.seen.replacements.extend(records.after(own.0).into_iter().map(ClusterId)),
            None => self.warn(
                "The backup target can't be read. If this cluster has been recovered before, stop that replacement yourself."
                    .to_owned(),
            ),
        }
    }

    /// Reads the records of replacements, or returns `None` if the target takes longer than a person would wait without a word.
    fn peek_at_target(&self, url: &str) -> Option<Result<backup::Replacements, Error>> {
        const PATIENCE: std::time::Duration = std::time::Duration::from_secs(5);
        let (url, data_dir) = (url.to_owned(), self.dirs.data.clone());
        let read = move || Ok(open_target(&url, &data_dir)?.replacements()?);
        doctor_host::MayHang::new().within(PATIENCE, read)
    }

    /// Whether the backups may continue this member's data.
    fn may_target_be_ahead(&self) -> bool {
        let Some(newest) = &self.sources.newest else {
            return false;
        };
        self.seen.needs_backup(newest.index) && !self.has_entry(newest) && !self.holds_lost_data()
    }

    /// Fails if the requested point in time may be later than the end of the log archive, and the local member has
    /// writes that were never archived. The restore would then miss those writes.
    pub(super) fn check_archived(&self, cluster_id: ClusterId) -> Result<(), Error> {
        let local = &self.seen.local;
        if local.cluster_id != Some(cluster_id) {
            return Ok(());
        }
        let Some(end) = self.sources.newest else {
            return Ok(());
        };
        let may_be_later = match self.options.goal {
            Goal::Moment(Moment::Time(time)) => time > end.time,
            Goal::Moment(Moment::Revision(revision) | Moment::Before(revision)) => revision > end.revision,
            Goal::Moment(Moment::BeforeChange(_)) => true,
            _ => false,
        };
        if !may_be_later || !local.has_writes_after(end.index, end.revision) {
            return Ok(());
        }
        Err(Refusal::NotArchived(end).into())
    }

    /// Whether the local WAL contains the archived log entry at `point`. We search for the entry itself instead of
    /// comparing commit indexes, because the commit index in the WAL often lags behind.
    pub(super) fn has_entry(&self, point: &Point) -> bool {
        let is_same = |entry: &wal::Entry| {
            entry.index == point.index && backup::fingerprint(entry) == point.fingerprint
        };
        self.seen
            .local
            .survivor()
            .is_some_and(|survivor| survivor.entries.iter().any(is_same))
    }

    fn restore(&mut self, archive: &Archive, inventory: &Inventory, may_be_ahead: bool) -> Result<(), Error> {
        if inventory.catalog.entries.is_empty() {
            return Err(Refusal::NoBackupOfCluster(ClusterId(archive.cluster_id)).into());
        }
        let identities = self.identities()?;
        let work_dir = self.work_dir();
        let observer = self.observer;
        let progress = |step, bytes, total| observer(super::Event::Progress { step, bytes, total });
        let restorer = Restorer {
            archive,
            inventory,
            identities: &identities,
            work_dir: &work_dir,
            progress: &progress,
        };
        let (snapshot, time) = if let Goal::Backup(name) = &self.options.goal {
            let entry = inventory
                .select(name)
                .map_err(|error| Refusal::NoSuchBackup(error.to_string()))?;
            if let Some(warning) = entry.warning() {
                self.warn(warning);
            }
            let snapshot = archive.fetch(entry, &identities, &work_dir, &progress)?;
            (snapshot, entry.id.time)
        } else {
            let restored = self.restore_moment(&restorer)?;
            (restored.snapshot, restored.time)
        };
        if may_be_ahead
            && inventory
                .newest()
                .is_some_and(|newest| newest.index > snapshot.content.index)
        {
            self.add_newest_members(&restorer)?;
        }
        self.note_backup(
            &snapshot.rows(),
            &format!("the backup as of {}", format_time(time)),
        )?;
        self.sources.snapshot = Some(snapshot);
        Ok(())
    }

    /// Restores the point in time that the operator has chosen, or else the latest one.
    fn restore_moment(&mut self, restorer: &Restorer<'_>) -> Result<Restored, Error> {
        let restored = match &self.options.goal {
            Goal::Moment(moment) => restorer.restore(moment)?,
            _ => restorer.restore(&Moment::Latest)?,
        };
        for note in &restored.notes {
            self.warn(note);
        }
        if !self.seen.backup_is_selected {
            self.find_remains(&restored)?;
            if restored.is_partial && self.sources.remains.is_none() {
                return Err(self.damaged_target(&restored.snapshot).into());
            }
        }
        Ok(restored)
    }

    /// The private keys for encrypted backups.
    pub(super) fn identities(&self) -> Result<Vec<Identity>, backup::Error> {
        self.options
            .key_file
            .as_deref()
            .map_or(Ok(Vec::new()), Identity::read_file)
    }

    /// The directory for the temporary files of a restore.
    pub(super) fn work_dir(&self) -> PathBuf {
        match &self.config().backup {
            Some(backup) if !backup.work_dir.is_empty() => PathBuf::from(&backup.work_dir),
            _ => doctor_host::existing_ancestor(&self.dirs.data),
        }
    }

    /// Looks for entries in the WAL of a damaged member that are newer than the backup.
    fn find_remains(&mut self, restored: &Restored) -> Result<(), Error> {
        let local = &self.seen.local;
        let backup = &restored.snapshot;
        if !matches!(local.files, Files::Damaged(_)) {
            return Ok(());
        }
        let end = (backup.content.index, backup.content.term);
        let Some(mut remains) = self.dirs.remains_after(end)? else {
            return Ok(());
        };
        if remains.contradicts(backup.content.index, restored.fingerprint, restored.time) {
            self.show(
                "Backup",
                "It has another history than the WAL, so the two can't be combined.",
            );
        } else if remains.is_linked {
            if local.has_damaged_data_file {
                remains.end = remains.end.max(local.applied());
            }
            self.seen.wal_continues_backup = true;
            self.seen
                .members
                .add_entries(&remains.entries, backup.content.index);
            self.sources.remains = Some(remains);
        }
        Ok(())
    }

    /// The refusal of a damaged target that can only be restored up to `restored`.
    fn damaged_target(&self, restored: &Snapshot) -> Refusal {
        let own = self.seen.local.survivor();
        Refusal::DamagedTarget {
            revision: restored.content.revision,
            has_all: own.is_some_and(|survivor| survivor.last_index() >= restored.content.index),
        }
    }

    /// Adds the members from the end of the archive, since some may have joined after the selected point in time.
    fn add_newest_members(&mut self, restorer: &Restorer<'_>) -> Result<(), Error> {
        match restorer.restore(&Moment::Latest) {
            Ok(latest) => self.seen.members.add_file(&latest.snapshot.rows())?,
            Err(error) => self.warn(format!("The newest member list cannot be read: {error}")),
        }
        Ok(())
    }

    fn note_backup(&mut self, rows: &bbolt::Snapshot, name: &str) -> Result<(), Error> {
        self.seen.members.add_file(rows)?;
        self.seen.backup = Some(schema::consistent_index(rows)?);
        let is_on = |rows: &bbolt::Snapshot| schema::auth_enabled(rows).unwrap_or(false);
        let local_db = self.seen.local.db.as_ref();
        self.sources.loses_authentication = !is_on(rows) && local_db.is_some_and(|db| is_on(&db.snapshot()));
        self.sources.description = format!("{name}, revision {}", new_cluster::revision_of(rows)?);
        Ok(())
    }

    /// Reads the backup target again, to see whether another recovery has been recorded or new data has been archived
    /// since we first looked. New data is an error, because it means that the old cluster is still running somewhere
    /// that this machine can't reach. That is fine if the operator has asked for a copy.
    pub(super) fn check_target_again(&mut self) -> Result<(), Error> {
        if self.seen.wants_copy() {
            return Ok(());
        }
        let Some(archive) = &self.sources.archive else {
            return Ok(());
        };
        let recorded = archive.location.replacements()?.after(archive.cluster_id);
        self.seen.replacements.extend(recorded.into_iter().map(ClusterId));
        let inventory = archive.inventory()?;
        match inventory.newest() == self.sources.newest && inventory.heartbeat == self.sources.heartbeat {
            true => Ok(()),
            false => Err(Refusal::StillWrites.into()),
        }
    }
}
