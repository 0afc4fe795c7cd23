//! Sends and installs the snapshots that a follower needs when the leader no longer has the entries it is missing.
//!
//! A snapshot is a copy of the data file. The leader commits first, so that the file matches the snapshot's index, and
//! hands the file to the peer transport. The follower waits for all work on its current file to end, moves the received
//! file into place in a background job, and then replaces its whole `Replica`.

use std::sync::Arc;
use std::time::Duration;

use api::version::Version;
use disk::Disk;
use failpoint::failpoint;
use gocompat::human_bytes;
use gocompat::log::LogLine;
use mvcc::{Store, ViewSource};
use state_machine::{Machine, ReplyAfter};
use types::LogIndex;
use wal::snapfile;

use super::commit_schedule::Waiting;
use super::data_file::log_space;
use super::repair::Repair;
use super::replica::Replica;
use super::scrubbing::Scrubbing;
use super::{ApplyStage, VersionWindow, checkpoints, comparison, scrubbing};
use crate::config::Config;
use crate::data_file_opening::{
    db_options, find_free_pages, make_way_for_snapshot, repair_received_membership, storage_version,
    store_options,
};
use crate::error::{ApplyError, Error, Fatal, invariant};
use crate::message::{JobDone, JobResult, SnapshotTransfer, ToApply, ToFront, ToPeer, ToRaft, ToWal};
use crate::router::{Job, JobKind, Router};
use crate::shared::ClusterInfo;

/// Sending a damaged file fails at the bad page, unless a write has replaced that page since. Raft asks again with each
/// heartbeat, which would flood the network and the log.
const DAMAGED_SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);

/// The progress of installing a snapshot from the leader.
pub(super) enum Installing {
    Idle,
    /// The snapshot is waiting for the jobs that still use the current data file to finish.
    Waiting(Box<raft::Snapshot>),
    /// A background job is opening the received store.
    Opening {
        snapshot: Box<raft::Snapshot>,
        /// A newer snapshot that arrived in the meantime. It is installed instead once the job ends.
        next: Option<Box<raft::Snapshot>>,
    },
}

impl ApplyStage {
    pub(super) fn send_snapshot(&mut self, message: Box<raft::Message>, router: &dyn Router) {
        let is_damaged = self.shared.counters.data_file_damaged.get() > 0;
        let is_in_doubt = self.shared.is_outvoted() || self.has_running_opponent();
        if is_in_doubt && self.now >= self.damaged_snapshot_at {
            self.damaged_snapshot_at = self.now + DAMAGED_SNAPSHOT_PAUSE;
            let text = "not sending a snapshot, because another voter has other data; run 'mainstay doctor'";
            router.log(LogLine::warn(text).with_id("to", message.to));
        }
        if self.stopping || is_in_doubt || (is_damaged && self.now < self.damaged_snapshot_at) {
            return router.to_raft(ToRaft::SnapshotSent {
                id: message.to,
                arrived: false,
            });
        }
        self.damaged_snapshot_at = self.now + DAMAGED_SNAPSHOT_PAUSE;
        self.commits.wait(Waiting::SendSnapshot(message));
    }

    /// Hands a snapshot to the transport. The data file must be committed at exactly the index in `message`.
    pub(super) fn send_filled_snapshot(&mut self, message: raft::Message, router: &dyn Router) {
        let index = message
            .snapshot
            .as_ref()
            .map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let db = self.replica.machine.store().db().snapshot();
        router.log(
            LogLine::info("sending merged snapshot")
                .with_id("from", self.shared.member_id)
                .with_id("to", message.to)
                .with("bytes", db.size())
                .with("size", human_bytes(db.size()))
                .with("snapshot-index", index),
        );
        router.to_peer(ToPeer::Snapshot(Box::new(SnapshotTransfer { message, db })));
    }

    pub(super) fn install(&mut self, snapshot: Box<raft::Snapshot>, router: &dyn Router) {
        // It is safe not to install the snapshot during shutdown. The next start finds its WAL record and the received
        // data file, and installs it then.
        if self.stopping {
            return;
        }
        router.log(
            LogLine::info("applying snapshot")
                .with(
                    "current-applied-index",
                    self.replica.machine.store().consistent().0,
                )
                .with("incoming-leader-snapshot-index", snapshot.index)
                .with("incoming-leader-snapshot-term", snapshot.term),
        );
        self.shared.counters.snapshots_applied_now.set(1);
        self.installing = match std::mem::replace(&mut self.installing, Installing::Idle) {
            // Install one snapshot at a time, because two jobs could rename their files in the wrong order.
            Installing::Opening { snapshot: older, .. } => Installing::Opening {
                snapshot: older,
                next: Some(snapshot),
            },
            Installing::Idle | Installing::Waiting(_) => Installing::Waiting(snapshot),
        };
        self.commits.freeze(true);
        self.step_install(router);
    }

    /// Whether a snapshot or a repair is about to replace the data file, so that no new work on it may begin.
    pub(super) fn is_file_leaving(&self) -> bool {
        !matches!(self.installing, Installing::Idle) || self.is_exchanging()
    }

    fn is_exchanging(&self) -> bool {
        self.repair.as_ref().is_some_and(Repair::is_exchanging)
    }

    /// Whether a commit or a background job is still using the current data file.
    pub(super) fn is_file_in_use(&mut self) -> bool {
        self.replica.machine.store().is_committing()
            || self.defrag.is_stepping()
            || self.scrubbing.is_stepping()
            || self.replica.compaction.is_scanning()
            || self.is_exchanging()
    }

    /// Starts opening the received data file, unless a job is still using the current data file.
    pub(super) fn step_install(&mut self, router: &dyn Router) {
        if self.is_file_in_use() || !matches!(self.installing, Installing::Waiting(_)) {
            return;
        }
        // Interrupt any paused defragmentation, because it would keep the old data file open.
        self.interrupt_defragment();
        if let Installing::Waiting(snapshot) = std::mem::replace(&mut self.installing, Installing::Idle) {
            self.open_received(snapshot, None, router);
        }
    }

    /// Starts the job that moves the received file into place and opens it. `overtaken` is the store of an older
    /// snapshot that this snapshot supersedes.
    fn open_received(
        &mut self,
        snapshot: Box<raft::Snapshot>,
        overtaken: Option<Box<Machine>>,
        router: &dyn Router,
    ) {
        let disk = self.disk.clone();
        let config = self.config.clone();
        let views = self.views.clone();
        let options = self.replica.machine.options().clone();
        let index = snapshot.index;
        let is_own_file = overtaken.is_none();
        let is_damaged = self.replica.machine.store().db().damage().is_some();
        let unix_ms = self.shared.unix_ms(self.now);
        router.job(Job::new(JobKind::Install, move |router: &dyn Router| {
            let make_way = || match is_own_file {
                true => make_way_for_snapshot(&disk, &config, is_damaged, unix_ms, router),
                false => Ok(()),
            };
            let machine =
                replace_data_file(&disk, &config, &views, options, index, overtaken, make_way).map(Box::new);
            router.to_apply(ToApply::JobDone(JobDone(JobResult::Installed(machine))));
        }));
        self.installing = Installing::Opening { snapshot, next: None };
    }

    pub(super) fn installed(
        &mut self,
        machine: Result<Box<Machine>, Error>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        let Installing::Opening { snapshot, next } =
            std::mem::replace(&mut self.installing, Installing::Idle)
        else {
            return Ok(());
        };
        let mut machine = machine.map_err(|error| Fatal::new("snapshot of the leader", &error))?;
        // The next entry to be applied is the one after the snapshot. If the file were older, the entries in between
        // would be lost without notice (etcd: server.go, verifySnapshotIndex).
        let index = machine.store().consistent().0;
        if index != snapshot.index {
            let reason = format!(
                "the data file that the leader sent is at index {index}, and should be at {}",
                snapshot.index
            );
            return Err(Fatal::new(&self.shared.data_file, &reason).into());
        }
        if let Some(next) = next {
            router.log(
                LogLine::info("a newer snapshot has come; it is applied instead of the previous one")
                    .with("overtaken-snapshot-index", snapshot.index)
                    .with("incoming-leader-snapshot-index", next.index),
            );
            self.open_received(next, Some(machine), router);
            return Ok(());
        }
        if self.shared.journal.is_none() {
            repair_received_membership(&mut machine, &snapshot, router);
        }
        router.log(LogLine::info("applySnapshot: opened snapshot backend").with("consistent-index", index));
        failpoint!("applyAfterOpenSnapshot");
        let db = machine.store().db().clone();
        let storage_version =
            storage_version(&db, &self.config).map_err(|error| Fatal::new(&self.shared.data_file, &error))?;
        let (applied, _) = self.replica.machine.store().consistent();
        invariant!(
            index > applied,
            "the published view must never go back, but a snapshot at {index} would replace the store at {applied}"
        );
        // No job may still be running on the old data file, because it would deliver its result to the new store.
        invariant!(
            !self.is_file_in_use(),
            "all work on a data file must end before a snapshot replaces it"
        );
        self.last_entry = (snapshot.index, snapshot.term);
        self.replace_replica(*machine, VersionWindow::default(), storage_version, router);
        router.job(find_free_pages(db, self.shared.clone()));
        if self.commits.replaced(snapshot.index) {
            log_space(router);
        }
        // We now have the leader's data, so our disputes are over.
        self.comparison.opponents.clear();
        self.serve_new_file(router);
        router.log(
            LogLine::info("applied snapshot")
                .with("current-snapshot-index", snapshot.index)
                .with("current-applied-index", index)
                .with("incoming-leader-snapshot-index", snapshot.index)
                .with("incoming-leader-snapshot-term", snapshot.term),
        );
        router.to_raft(ToRaft::Installed { index });
        router.to_wal(ToWal::Installed { index });
        self.shared.counters.snapshots_applied_now.set(0);
        self.shared.counters.snapshots_installed.add(1);
        Ok(())
    }

    /// Goes on with a state that has entries whose effects this stage hasn't seen.
    pub(super) fn replace_replica(
        &mut self,
        machine: Machine,
        window: VersionWindow,
        storage_version: Option<Version>,
        router: &dyn Router,
    ) {
        let auth_was_enabled = self.replica.auth_enabled;
        // Other tokens must stay, since a watch stream can't get a new one.
        let (old, new) = (self.replica.machine.auth(), machine.auth());
        for user in old.user_names().filter(|user| !old.keeps_login(user, new)) {
            self.shared.tokens.revoke(Some(user));
        }
        self.replica = Replica::new(
            machine,
            window,
            storage_version,
            &self.config,
            &self.shared,
            self.now,
        );
        router.measure(crate::Measure::Installed(self.position()));
        self.log_auth_change(auth_was_enabled, router);
        // Those entries may include the one that publishes this member.
        if !self.readiness.has_caught_up {
            self.publish_attributes(router);
        }
    }

    /// Publishes the store of a new data file, and restarts its checkpoints, scrubs and comparisons.
    pub(super) fn serve_new_file(&mut self, router: &dyn Router) {
        for task in [checkpoints::TASK, comparison::TASK, scrubbing::TASK] {
            self.shared.chores.forget(task);
        }
        self.checkpoints.replaced();
        self.quota_guard = Default::default();
        self.scrubbing = Scrubbing::new(&self.config, self.now);
        self.report_damage(router);
        let rows = self.replica.machine.store().db().snapshot();
        self.restart_comparison(&rows);
        self.versions.check_at(self.now);
        let machine = &mut self.replica.machine;
        self.shared
            .set_cluster_info(ClusterInfo::of(machine, self.replica.storage_version));
        let view = machine.publish().view;
        self.shared.set_applied(view.applied_index);
        for front in 0..self.shared.fronts {
            router.to_front(front, ToFront::Replaced { view: view.clone() });
        }
        if self.shared.is_sidelined() {
            self.end_sidelining(router);
        }
        // Send the replies that were held back, since the new data file has what they were waiting for. The exception
        // is replies to a compaction, which keep waiting if the new store is still compacting too.
        let is_compacting = self.replica.machine.store().is_compacting();
        self.release_held(
            |after| !(is_compacting && matches!(after, ReplyAfter::Compaction(_))),
            router,
        );
    }
}

/// Calls `make_way`, renames the received file over the current data file, and loads its store. Readers that have the old
/// file open can keep using it.
fn replace_data_file(
    disk: &Arc<dyn Disk>,
    config: &Config,
    views: &ViewSource,
    options: state_machine::Options,
    index: LogIndex,
    overtaken: Option<Box<Machine>>,
    make_way: impl FnOnce() -> Result<(), Error>,
) -> Result<Machine, Error> {
    let received = snapfile::db_path(&config.snap_dir(), index);
    let path = config.db_path();
    let damaged = |error: &dyn std::fmt::Display| Error::damaged(&received, error);
    failpoint!("applyBeforeOpenSnapshot");
    // Open and lock the file before renaming it, or another process could claim the data directory in between.
    let db =
        bbolt::Db::open_as(disk, &received, &path, db_options(config)).map_err(|error| damaged(&error))?;
    make_way()?;
    disk.rename(&received, &path)
        .and_then(|()| disk::sync_parent(&**disk, &path))
        .map_err(|error| Error::io(&path, error))?;
    // `overtaken`, the store of an older snapshot, had to stay open until now because it held the file lock. Drop it
    // before loading the new store, to free its memory.
    drop(overtaken);
    let (mut store, _) = Store::open(db, store_options(config)).map_err(|error| damaged(&error))?;
    store.take_over_readers(views);
    Machine::restore(store, options).map_err(|error| damaged(&error))
}
