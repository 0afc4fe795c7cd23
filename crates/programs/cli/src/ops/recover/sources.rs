//! The data sources for a recovery besides the local member: a backup target or a snapshot file. A backup is restored
//! into an unnamed temporary file, so a run that ends before the confirmation leaves nothing behind.

use std::path::{Path, PathBuf};

use backup::age::Identity;
use backup::{Archive, Inventory, Location, Moment, Point, Restorer, Snapshot, Successor, format_time};
use bbolt::Db;
use mvcc::schema;
use recovery::snapshot::SnapshotFile;
use recovery::{Files, Remains, new_cluster};

use super::Recovery;
use crate::flags::Parsed;
use crate::ops::backup::{CLUSTER_ID, IDENTITY, TARGET, choose_cluster, failed, progress, setting};
use crate::{Failure, moment};

const OTHER_CLUSTER: &str =
    "--cluster-id selects the cluster from before an earlier recovery; 'mainstay backup list' shows it";

/// What we found in the backup target or snapshot file.
#[derive(Default)]
pub(super) struct Sources {
    is_read: bool,
    pub archive: Option<Archive>,
    /// The latest restorable point in the target.
    pub newest: Option<Point>,
    pub successors: Vec<Successor>,
    /// The IDs of the successors that aren't copies.
    pub heirs: Vec<u64>,
    /// See [`Archive::last_active`].
    pub last_active: backup::LastActive,
    /// The restored backup. `None` with `--snapshot`.
    pub snapshot: Option<Snapshot>,
    /// The entries in a damaged member's WAL that come after the end of the restored backup.
    pub remains: Option<Remains>,
    /// A description of the backup or snapshot file, shown in the plan.
    pub description: String,
    /// Whether restoring this data would turn off authentication, which is on in the local data file.
    pub loses_authentication: bool,
}

/// Whether the flags say where to recover from: a point in time, a backup, a snapshot file or a cluster to join. Fails
/// if the flags conflict with each other.
pub(super) fn is_selected(parsed: &Parsed) -> Result<bool, Failure> {
    let flags = [
        moment::parse(parsed)?.is_some(),
        parsed.given("from"),
        parsed.given("snapshot"),
        parsed.given("join"),
    ];
    if parsed.is("no-backup") && (flags[0] || flags[1]) {
        return Err(Failure::bad_args(
            "a moment or --from needs the backup target, so it cannot be combined with --no-backup",
        ));
    }
    match flags.iter().filter(|given| **given).count() {
        count @ (0 | 1) => Ok(count == 1),
        _ => Err(Failure::bad_args(
            "give only one of a moment, --from, --snapshot and --join",
        )),
    }
}

impl Recovery<'_> {
    pub(super) fn read_sources(&mut self) -> Result<(), Failure> {
        if std::mem::replace(&mut self.sources.is_read, true) {
            return Ok(());
        }
        let parsed = &self.context.parsed;
        let can_do_without =
            parsed.given("snapshot") || (self.seen.local.db.is_some() && !self.seen.backup_is_selected);
        self.read_target().map_err(|failure| match can_do_without {
            true => self.offer_no_backup(failure),
            false => failure,
        })?;
        if parsed.given("snapshot") {
            let path = parsed.text("snapshot");
            let options = bbolt::Options {
                read_only: true,
                ..bbolt::Options::default()
            };
            let file = SnapshotFile::open(Path::new(path), &std::env::temp_dir())?;
            let db = Db::open(&self.dirs.disk, &file.path, options).map_err(failed)?;
            self.note_backup(&db.snapshot(), path)?;
        }
        if self.seen.backup_is_selected && self.seen.backup.is_none() {
            return Err(failed("no target is given").with_tip("set --backup-target or ETCD_BACKUP_TARGET"));
        }
        Ok(())
    }

    /// Extends a failure's tip to suggest `--no-backup`, and says what data that would give up.
    fn offer_no_backup(&self, failure: Failure) -> Failure {
        let own = self.seen.local.survivor().map(|survivor| survivor.last().0);
        let offer = match (self.sources.newest, own) {
            (Some(newest), Some(own)) if newest.index > own => format!(
                "the target has newer data; if you cannot correct this, add --no-backup, which gives up the entries {} to {}",
                own + 1,
                newest.index
            ),
            _ => "the target may have newer data; if you cannot correct this, add --no-backup".to_owned(),
        };
        let tip = match failure.tip.as_str() {
            "" => offer,
            first => format!("{first}. Note that {offer}"),
        };
        failure.with_tip(tip)
    }

    fn open_archive(&self) -> Result<Option<Archive>, Failure> {
        let parsed = &self.context.parsed;
        let url = match &self.config.backup {
            Some(backup) if !parsed.given(TARGET.name) => backup.target.clone(),
            _ => setting(self.context, TARGET.name),
        };
        if url.is_empty() || parsed.is("no-backup") {
            return Ok(None);
        }
        let location = Location::open(&url)?;
        let location = backup::Guard::load(&self.config.data_dir, &location).protect(location);
        let cluster_id = match self.seen.local.cluster_id {
            Some(own) if !parsed.given(CLUSTER_ID.name) => own,
            _ if location.clusters()?.is_empty() => {
                return Err(
                    failed(format!("{} has no backups, or is not mounted", location.url))
                        .with_tip("check the URL and the mount; --backup-target names another target"),
                );
            }
            _ => choose_cluster(self.context, &location)?,
        };
        Ok(Some(Archive { location, cluster_id }))
    }

    fn read_target(&mut self) -> Result<(), Failure> {
        let Some(archive) = self.open_archive()? else {
            return Ok(());
        };
        // If the backup is from a different cluster than the local files, treat it as if the operator had selected it
        // explicitly. We couldn't tell which of the two is newer, because log indexes of different clusters can't be
        // compared.
        self.seen.backup_is_selected |=
            *self.seen.cluster_id.get_or_insert(archive.cluster_id) != archive.cluster_id;
        let inventory = archive.inventory()?;
        self.sources.newest = inventory.newest();
        self.seen.is_new_to_target = backup::Guard::load(&self.config.data_dir, &archive.location)
            .digest_if_used()
            .is_none();
        let mut names = inventory
            .catalog
            .complete()
            .flat_map(|(_, manifest)| manifest.comparison.same.iter().chain([&manifest.member]));
        self.seen.is_unconnected = self.context.parsed.given("snapshot")
            && self.seen.local.cluster_id.is_none()
            && !names.any(|name| *name == self.config.name);
        if let Some((_, newest)) = inventory.catalog.complete().next_back() {
            self.seen.backed_up_urls.clone_from(&newest.peer_urls);
        }
        self.seen.backup_time = self.sources.newest.map_or(0, |newest| newest.time);
        if let Some(end) = inventory
            .stranded()
            .filter(|end| self.seen.needs_backup(end.index))
        {
            note!(
                "The old cluster has reached {end}, but the target lacks files to restore that. 'mainstay backup list' shows the gap."
            );
        }
        for gap in inventory
            .gaps()
            .iter()
            .filter(|gap| gap.to.revision < gap.from.revision)
        {
            self.show_row(
                "Warning",
                format!("The cluster has lost data after {}.", gap.from),
            );
        }
        self.sources.last_active = archive.last_active()?;
        self.sources.heirs = archive.heirs()?.iter().map(|heir| heir.cluster_id).collect();
        self.sources.successors = archive.successors()?;
        self.sources
            .successors
            .retain(|found| Some(found.cluster_id) != self.seen.local.abandoned_id);
        self.seen.successors = self
            .sources
            .successors
            .iter()
            .map(|found| found.cluster_id)
            .collect();
        let may_be_ahead = self
            .sources
            .newest
            .as_ref()
            .is_some_and(|newest| self.seen.needs_backup(newest.index) && !self.has_entry(newest));
        let mut restored = Ok(());
        if (may_be_ahead || self.seen.backup_is_selected) && !self.context.parsed.given("snapshot") {
            restored = self
                .check_archived(archive.cluster_id)
                .and_then(|()| self.restore(&archive, &inventory, may_be_ahead));
        }
        self.sources.archive = Some(archive);
        restored
    }

    /// Fails if the requested point in time may be later than the end of the log archive, and the local member has
    /// writes that were never archived. The restore would then miss those writes.
    fn check_archived(&self, cluster_id: u64) -> Result<(), Failure> {
        let local = &self.seen.local;
        let Some(end) = self
            .sources
            .newest
            .filter(|_| local.cluster_id == Some(cluster_id))
        else {
            return Ok(());
        };
        let may_be_later = match moment::parse(&self.context.parsed)? {
            None | Some(Moment::Latest) => false,
            Some(Moment::Time(time)) => time > end.time,
            Some(Moment::Revision(revision) | Moment::Before(revision)) => revision > end.revision,
            Some(Moment::BeforeChange(_)) => true,
        };
        if !may_be_later || !local.has_writes_after(end.index, end.revision) {
            return Ok(());
        }
        Err(failed(format!(
            "the target ends at {end}, and this member has later writes; nothing was changed"
        ))
        .with_tip(format!(
            "start the members without clients, and wait until 'mainstay backup list' shows their revision. \
             Or give --revision={} or an earlier one; 'mainstay backup find KEY' shows the archived changes",
            end.revision
        )))
    }

    /// Adds advice to a restore error. For example, if the requested point in time can't be found, it may date from
    /// before an earlier recovery, and so be stored under the previous cluster's ID.
    fn not_restored(&self, error: backup::Error) -> Failure {
        let may_be_older = self.seen.backup_is_selected && !self.context.parsed.given(CLUSTER_ID.name);
        match error {
            backup::Error::Unreachable(_) if may_be_older => failed(error).with_tip(OTHER_CLUSTER),
            backup::Error::NoKey(_) => failed(error).with_tip(match self.context.parsed.given(IDENTITY.name) {
                true => "this is no sign of damage: the backup was encrypted for another key. The file may hold several keys, such as those from before and after a key change",
                false => "this is no sign of damage. Add --identity=FILE, with the file that 'mainstay backup keygen' wrote",
            }),
            _ => error.into(),
        }
    }

    /// Whether the local WAL contains the archived log entry at `point`. We search for the entry itself instead of
    /// comparing commit indexes, because the commit index in the WAL often lags behind.
    fn has_entry(&self, point: &Point) -> bool {
        let is_same = |entry: &wal::Entry| {
            entry.index == point.index && backup::fingerprint(entry) == point.fingerprint
        };
        self.seen
            .local
            .survivor()
            .is_some_and(|survivor| survivor.entries.iter().any(is_same))
    }

    fn restore(
        &mut self,
        archive: &Archive,
        inventory: &Inventory,
        may_be_ahead: bool,
    ) -> Result<(), Failure> {
        let parsed = &self.context.parsed;
        if inventory.catalog.entries.is_empty() {
            return Err(failed(format!(
                "the target has no backup of the cluster {:x}",
                archive.cluster_id
            ))
            .with_tip(OTHER_CLUSTER));
        }
        let identities = match parsed.text(IDENTITY.name) {
            "" => Vec::new(),
            path => Identity::read_file(path)?,
        };
        let work_dir = match self.config.backup.as_ref().map_or("", |backup| &backup.work_dir) {
            "" => doctor_host::existing_ancestor(&self.dirs.data),
            dir => PathBuf::from(dir),
        };
        let progress = progress();
        let restorer = Restorer {
            archive,
            inventory,
            identities: &identities,
            work_dir: &work_dir,
            progress: &progress,
        };
        let moment = moment::parse(parsed)?.unwrap_or(Moment::Latest);
        let (snapshot, time) = if parsed.given("from") {
            let entry = inventory
                .select(parsed.text("from"))
                .map_err(|error| failed(error).with_tip(OTHER_CLUSTER))?;
            entry.warning().inspect(|warning| note!("{warning}"));
            (
                archive
                    .fetch(entry, &identities, &work_dir, &progress)
                    .map_err(|error| self.not_restored(error))?,
                entry.id.time,
            )
        } else {
            let restored = restorer
                .restore(&moment)
                .map_err(|error| self.not_restored(error))?;
            restored.notes.iter().for_each(|note| note!("{note}"));
            if !self.seen.backup_is_selected {
                self.find_remains(&restored.snapshot)?;
                if restored.is_partial && self.sources.remains.is_none() {
                    return Err(self.damaged_target(&restored.snapshot));
                }
            }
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

    /// Looks for entries in the WAL of a damaged member that are newer than the backup.
    fn find_remains(&mut self, backup: &Snapshot) -> Result<(), Failure> {
        let local = &self.seen.local;
        if !matches!(local.files, Files::Damaged(_)) {
            return Ok(());
        }
        let remains = self
            .dirs
            .remains_after((backup.content.index, backup.content.term))?;
        if let Some(mut remains) = remains.filter(|remains| remains.is_linked) {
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

    /// The error for a damaged target that can only be restored up to `restored`.
    fn damaged_target(&self, restored: &Snapshot) -> Failure {
        let (revision, own) = (restored.content.revision, self.seen.local.survivor());
        failed(
            match own.is_some_and(|survivor| survivor.last().0 >= restored.content.index) {
                true => format!(
                    "the target is damaged after revision {revision}, and this member has all that can be restored from it"
                ),
                false => format!(
                    "the target is damaged after revision {revision}; --revision={revision} accepts the loss of later changes"
                ),
            },
        )
    }

    /// Adds the members from the end of the archive, since some may have joined after the selected point in time.
    fn add_newest_members(&mut self, restorer: &Restorer<'_>) -> Result<(), Failure> {
        match restorer.restore(&Moment::Latest) {
            Ok(latest) => self
                .seen
                .members
                .add_file(&latest.snapshot.rows())
                .map_err(failed)?,
            Err(error) => note!("The newest member list cannot be read: {error}"),
        }
        Ok(())
    }

    fn note_backup(&mut self, rows: &bbolt::Snapshot, name: &str) -> Result<(), Failure> {
        self.seen.members.add_file(rows).map_err(failed)?;
        self.seen.backup = Some(schema::consistent_index(rows).map_err(failed)?);
        let is_on = |rows: &bbolt::Snapshot| schema::auth_enabled(rows).unwrap_or(false);
        self.sources.loses_authentication = !is_on(rows)
            && self
                .seen
                .local
                .db
                .as_ref()
                .is_some_and(|db| is_on(&db.snapshot()));
        self.sources.description = format!("{name}, revision {}", new_cluster::revision_of(rows)?);
        Ok(())
    }

    /// Reads the backup target again, to see whether another recovery has been recorded or new data has been archived
    /// since we first looked. New data is an error, because it means that the old cluster is still running somewhere
    /// that this machine can't reach. That is fine if the operator has asked for a copy.
    pub(super) fn check_target_again(&mut self, new_id: u64, is_copy: bool) -> Result<(), Failure> {
        let Some(archive) = &self.sources.archive else {
            return Ok(());
        };
        let successors = archive.successors()?.into_iter().map(|found| found.cluster_id);
        self.seen.successors = successors
            .filter(|id| *id != new_id && Some(*id) != self.seen.local.abandoned_id)
            .collect();
        if archive.last_active()? != self.sources.last_active && !is_copy {
            return Err(
                failed("the old cluster still writes to the target; nothing was changed")
                    .with_tip("check the network between this machine and the other members"),
            );
        }
        Ok(())
    }
}
