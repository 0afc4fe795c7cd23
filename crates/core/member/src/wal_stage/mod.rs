//! The WAL stage, which makes raft's entries and hard state durable.
//!
//! All the batches that are waiting are appended and then synced together (group commit). Only after that sync does the
//! stage report them and send the peer messages that depend on them. It also writes snapshot files and starts new
//! segments.
//!
//! Writes that a full disk refuses are queued in order and retried. A sync that fails is fatal and never retried,
//! because the contents of the disk are then unknown.

mod scrubbing;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use disk::Disk;
use failpoint::failpoint;
use gocompat::log::{Level, LogLine};
use types::LogIndex;
use wal::{SnapshotRecord, SpareJob, Wal, snapfile};

use crate::error::{Fatal, invariant};
use crate::measure::{Measure, Work};
use crate::message::{FullDisk, SaveBatch, SnapshotFile, ToApply, ToRaft, ToWal};
use crate::peer;
use crate::router::{Job, JobKind, Router, fail};
use crate::shared::Shared;

/// How long to wait before retrying a write that failed because the disk was full.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// How long to wait before trying again after failing to create a segment or a spare segment.
const SPARE_RETRY: Duration = Duration::from_secs(1);

/// How often an idle member checks that its files are still in place. A busy one checks with every write.
pub(crate) const PLACE_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The WAL stage.
pub struct WalStage {
    disk: Arc<dyn Disk>,
    wal_dir: PathBuf,
    snap_dir: PathBuf,
    shared: Arc<Shared>,
    /// `None` once the stage has stopped or failed. From then on, no write is acknowledged.
    wal: Option<Wal>,
    /// Batches that a full disk has refused, in order.
    refused: VecDeque<SaveBatch>,
    /// When to retry the refused batches. `Some` only while the disk is full.
    retry_at: Option<Instant>,
    /// Set at shutdown: the deadline until which a leader keeps waiting for disk space so that it can transfer
    /// leadership.
    stopping: Option<Instant>,
    /// Whether a background job is currently creating a spare segment, which is a preallocated file for the next
    /// segment.
    spare_in_progress: bool,
    /// The earliest time at which we may create a spare segment.
    spare_at: Instant,
    /// The earliest time at which we may start a new WAL segment.
    segment_at: Instant,
    /// When to next check that the WAL's segment files haven't been moved or deleted. Each sync does this check too.
    check_at: Instant,
    scrubbing: scrubbing::Scrubbing,
    /// The sequence number of the last write that has been appended but not yet synced.
    unsynced: Option<u64>,
    /// Peer messages to send after the next sync.
    messages: Vec<raft::Message>,
    /// A snapshot from the leader, to be passed on for installation after the next sync.
    snapshot: Option<Box<raft::Snapshot>>,
    /// The index of the newest snapshot that the leader has sent.
    received: LogIndex,
}

/// See [`crate::Chores`].
const BEGIN_SEGMENT: &str = "begin a new WAL segment";
const PREALLOCATE: &str = "preallocate a WAL segment";
const SAVE_SNAPSHOT: &str = "save a snapshot file";

impl WalStage {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        wal_dir: PathBuf,
        snap_dir: PathBuf,
        shared: Arc<Shared>,
        wal: Wal,
    ) -> WalStage {
        WalStage {
            disk,
            wal_dir,
            snap_dir,
            shared,
            wal: Some(wal),
            refused: VecDeque::new(),
            retry_at: None,
            stopping: None,
            spare_in_progress: false,
            spare_at: Instant::default(),
            segment_at: Instant::default(),
            check_at: Instant::default(),
            scrubbing: scrubbing::Scrubbing::default(),
            unsynced: None,
            messages: Vec::new(),
            snapshot: None,
            received: LogIndex::ZERO,
        }
    }

    /// Drains `inputs`, writes them with one sync, and sends the resulting messages through `router`. Blocks on the
    /// disk.
    pub fn handle(&mut self, inputs: &mut Vec<ToWal>, now: Instant, router: &dyn Router) {
        if self.check_at <= now {
            self.check_in_place(now, router);
            self.write_sync_point(router);
        }
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry(now, router);
        }
        for input in inputs.drain(..) {
            match input {
                ToWal::Save(batch) => self.save(batch, now, router),
                ToWal::Snapshot(file) => {
                    self.sync(now, router);
                    self.save_snapshot(&file, router);
                }
                ToWal::Installed { index } => self.release(index, router),
                ToWal::Spare(done) => self.take_spare(done, now, router),
                ToWal::Scrubbed(scrub, result) => self.scrubbed(scrub, result, now, router),
                ToWal::Stopping { until } => {
                    self.stopping = Some(until);
                    if self.retry_at.is_some() {
                        self.retry(now, router);
                    }
                }
                ToWal::Stop => {
                    self.sync(now, router);
                    self.stop(router);
                }
            }
        }
        self.sync(now, router);
        if self.retry_at.is_some() && self.stopping.is_some_and(|until| self.gives_up(until, now)) {
            self.give_up(router);
        }
        self.step_scrubbing(now, router);
        self.grow(now, router);
    }

    /// When to call `handle` even if no message has come.
    pub fn next_wake(&self) -> Option<Instant> {
        let check_at = self.wal.as_ref().map(|_| self.check_at);
        self.retry_at.into_iter().chain(check_at).min()
    }

    /// Stops the member if its WAL segments have been moved or deleted, since a restart would not find them. Returns
    /// `false` in that case.
    fn check_in_place(&mut self, now: Instant, router: &dyn Router) -> bool {
        self.check_at = now + PLACE_CHECK_EVERY;
        let Some(Err(error)) = self.wal.as_mut().map(Wal::check_in_place) else {
            return true;
        };
        self.fail(&error, router);
        false
    }

    /// Records that the last writes of an idle member were synced. The sync point is optional, so most errors are too.
    fn write_sync_point(&mut self, router: &dyn Router) {
        if self.retry_at.is_none()
            && let Some(Err(error)) = self.wal.as_mut().map(Wal::write_sync_point)
            && error.is_poison()
        {
            self.fail(&error, router);
        }
    }

    /// Appends a batch. While the disk is full, the batch waits behind the others: the order must be kept.
    fn save(&mut self, batch: SaveBatch, now: Instant, router: &dyn Router) {
        invariant!(
            batch.write.is_some() || (batch.entries.is_empty() && batch.snapshot.is_none()),
            "a batch with entries or a snapshot must ask for a sync"
        );
        if self.retry_at.is_some() {
            self.refused.push_back(batch);
            return;
        }
        invariant!(
            self.refused.is_empty(),
            "no batch may overtake those that a full disk has refused"
        );
        if let Err(batch) = self.append(batch, router) {
            self.refused.push_back(batch);
            self.wait_for_space(now, router);
        }
    }

    fn wait_for_space(&mut self, now: Instant, router: &dyn Router) {
        if self.retry_at.replace(now + FULL_RETRY).is_none() {
            router.log(
                LogLine::warn("no space for the log; requests are refused until there is")
                    .with("path", self.wal_dir.display().to_string()),
            );
            router.to_raft(ToRaft::DiskFull(FullDisk::Wal, true));
        }
    }

    /// Whether a member that is shutting down should give up waiting for disk space. Only a leader that could hand over
    /// to another member keeps waiting, and only up to the time in `until`.
    fn gives_up(&self, until: Instant, now: Instant) -> bool {
        let leads = self.shared.raft_status.leader() == self.shared.member_id;
        let is_alone = self.shared.cluster_info().members.len() < 2;
        !leads || is_alone || now >= until
    }

    /// Closes the WAL and drops the batches that couldn't be written because the disk is full. They were never
    /// acknowledged, because they were not synced.
    fn give_up(&mut self, router: &dyn Router) {
        router.log(
            LogLine::warn("stopping without space for the log; the refused writes were never acknowledged")
                .with("path", self.wal_dir.display().to_string())
                .with("refused-writes", self.refused.len() as u64),
        );
        self.stop(router);
    }

    /// Appends a batch. If the disk is full or we are out of file descriptors, returns the batch as the error so that
    /// it can be retried.
    fn append(&mut self, mut batch: SaveBatch, router: &dyn Router) -> Result<(), SaveBatch> {
        if let Some(snapshot) = &batch.snapshot {
            match self.save_received(snapshot, batch.hard_state.as_ref()) {
                Ok(()) => {}
                Err(error) if error.is_no_space() || error.is_no_descriptor() => return Err(batch),
                Err(error) => {
                    self.fail(&error, router);
                    return Ok(());
                }
            }
        }
        let Some(wal) = &mut self.wal else { return Ok(()) };
        match wal.append(batch.hard_state.as_ref(), &batch.entries) {
            Ok(_) => {
                self.unsynced = batch.write.or(self.unsynced);
                self.messages.append(&mut batch.messages);
                self.snapshot = batch.snapshot.take().or(self.snapshot.take());
                Ok(())
            }
            Err(error) if error.is_no_space() => Err(batch),
            Err(error) => {
                self.fail(&error, router);
                Ok(())
            }
        }
    }

    fn retry(&mut self, now: Instant, router: &dyn Router) {
        self.retry_at = Some(now + FULL_RETRY);
        if !self.sync(now, router) {
            return;
        }
        while let Some(batch) = self.refused.pop_front() {
            if let Err(batch) = self.append(batch, router) {
                self.refused.push_front(batch);
                return;
            }
        }
        self.retry_at = None;
        router.log(LogLine::info("there is space for the log again"));
        router.to_raft(ToRaft::DiskFull(FullDisk::Wal, false));
    }

    /// Syncs the appended batches, and only then reports them. Returns `false` if the disk is full; then nothing is
    /// reported.
    fn sync(&mut self, now: Instant, router: &dyn Router) -> bool {
        if let (Some(write), Some(wal)) = (self.unsynced, &mut self.wal) {
            failpoint!("walBeforeSync");
            match wal.sync() {
                Ok(()) => failpoint!("walAfterSync"),
                Err(error) if error.is_no_space() => {
                    self.wait_for_space(now, router);
                    return false;
                }
                Err(error) => {
                    self.fail(&error, router);
                    return false;
                }
            }
            if !self.check_in_place(now, router) {
                return false;
            }
            self.unsynced = None;
            failpoint!("raftAfterSave");
            // Send the peer messages before reporting locally, because their round trip is on the critical path.
            self.send(router);
            router.to_raft(ToRaft::Persisted { write });
        } else {
            self.send(router);
        }
        if let Some(snapshot) = self.snapshot.take() {
            failpoint!("raftBeforeApplySnap");
            router.to_apply(ToApply::Install(snapshot));
            failpoint!("raftAfterApplySnap");
        }
        true
    }

    fn send(&mut self, router: &dyn Router) {
        failpoint!("raftBeforeFollowerSend" if !self.messages.is_empty());
        for message in self.messages.drain(..) {
            peer::send(message, router);
        }
    }

    /// Writes the snapshot file and WAL record for a snapshot from the leader, before any entries that follow it. The
    /// snapshot's data file is already on disk under a separate name, so a restart from this record can find it.
    fn save_received(
        &mut self,
        snapshot: &raft::Snapshot,
        hard_state: Option<&wal::HardState>,
    ) -> Result<(), wal::Error> {
        let Some(wal) = &mut self.wal else { return Ok(()) };
        let conf_state = api::raftpb::ConfState {
            voters: snapshot.conf_state.voters.iter().map(|id| id.0).collect(),
            learners: snapshot.conf_state.learners.iter().map(|id| id.0).collect(),
            auto_leave: Some(false),
            ..api::raftpb::ConfState::default()
        };
        let file = snapfile::Snapshot {
            index: snapshot.index,
            term: snapshot.term,
            conf_state: conf_state.clone(),
            data: snapshot.data.clone(),
        };
        failpoint!("raftBeforeSaveSnap");
        snapfile::write(&*self.disk, &self.snap_dir, &file)?;
        failpoint!("raftBeforeWALSaveSnaphot");
        self.received = snapshot.index;
        wal.save_snapshot_record(&SnapshotRecord {
            index: snapshot.index,
            term: snapshot.term,
            conf_state: Some(conf_state),
        })?;
        failpoint!("raftAfterSaveSnap");
        // Persist the hard state too, because it has the new commit index. A restart ignores a snapshot record that is
        // beyond the commit index. The entries after the snapshot would then seem to follow a gap, and the member would
        // refuse to start. Nor would it start with a commit index that covers entries which we have yet to write.
        let hard_state = hard_state.map(|state| wal::HardState {
            commit: state.commit.min(snapshot.index),
            ..*state
        });
        wal.append(hard_state.as_ref(), &[])?;
        wal.sync()
    }

    /// Starts a new segment if the current one is full, prepares the space for the next records, and preallocates the
    /// next segment in a background job.
    fn grow(&mut self, now: Instant, router: &dyn Router) {
        let Some(wal) = &mut self.wal else { return };
        let cut = match now < self.segment_at {
            true => Ok(false),
            false => wal.cut_if_full(),
        };
        match cut {
            Ok(false) => {}
            Ok(true) => {
                self.shared.chores.succeeded(BEGIN_SEGMENT, router);
                router.log(LogLine::info("created a new WAL segment"));
            }
            Err(error) if error.is_poison() => return self.fail(&error, router),
            // Keep appending to the old segment for now. We try to start a new segment again after a later batch.
            Err(error) => {
                self.segment_at = now + SPARE_RETRY;
                self.shared.chores.failed(BEGIN_SEGMENT, &error, router);
            }
        }
        let Some(wal) = &mut self.wal else { return };
        wal.fill_ahead();
        if self.spare_in_progress || now < self.spare_at {
            return;
        }
        if let Some(job) = wal.spare_job() {
            self.spare_in_progress = true;
            router.job(Job::new(JobKind::Spare, move |router: &dyn Router| {
                router.to_wal(ToWal::Spare(SpareJob::run(job)));
            }));
        }
    }

    fn take_spare(&mut self, made: Result<wal::Spare, wal::Error>, now: Instant, router: &dyn Router) {
        self.spare_in_progress = false;
        let Some(wal) = &mut self.wal else { return };
        match made {
            Ok(spare) => {
                self.shared.chores.succeeded(PREALLOCATE, router);
                wal.put_spare(spare);
            }
            Err(error) => {
                wal.spare_failed();
                self.spare_at = now + SPARE_RETRY;
                self.shared.chores.failed(PREALLOCATE, &error, router);
            }
        }
    }

    /// Writes the snapshot file and its WAL record, then releases older files, in the same order as etcd. The data file
    /// must already be committed up to the snapshot's index (etcd: `server/storage/storage.go`, `SaveSnap` and
    /// `Release`).
    fn save_snapshot(&mut self, file: &SnapshotFile, router: &dyn Router) {
        if self.wal.is_none() {
            return;
        }
        // Refuse a snapshot that a restart could not use, which can happen in two ways. If we have received a newer
        // snapshot, the WAL continues from that one, so replaying from this snapshot would hit a gap. And if a full
        // disk has kept the WAL's commit index below this snapshot, a restart would ignore the snapshot, even though we
        // had deleted the older files.
        let commit = self
            .wal
            .as_ref()
            .map_or(LogIndex::ZERO, |wal| wal.hard_state().commit);
        if file.index <= self.received || file.index > commit {
            return router.to_apply(ToApply::SnapshotSaved {
                index: file.index,
                saved: false,
            });
        }
        router.measure(Measure::Begins(Work::SaveSnapshot));
        let result = self.write_snapshot(file);
        router.measure(Measure::Ends(Work::SaveSnapshot));
        let saved = result.is_ok();
        match result {
            Ok(()) => {
                self.shared.chores.succeeded(SAVE_SNAPSHOT, router);
                router.log(LogLine::info("saved snapshot to disk").with("snapshot-index", file.index));
            }
            Err(error) if error.is_no_space() || error.is_no_descriptor() => {
                self.shared.chores.failed(SAVE_SNAPSHOT, &error, router);
            }
            Err(error) => return self.fail(&error, router),
        }
        router.to_apply(ToApply::SnapshotSaved {
            index: file.index,
            saved,
        });
    }

    fn write_snapshot(&mut self, file: &SnapshotFile) -> Result<(), wal::Error> {
        let Some(wal) = &mut self.wal else { return Ok(()) };
        let snapshot = snapfile::Snapshot {
            index: file.index,
            term: file.term,
            conf_state: file.conf_state.clone(),
            data: file.data.clone(),
        };
        snapfile::write(&*self.disk, &self.snap_dir, &snapshot)?;
        failpoint!("raftBeforeWALSaveSnaphot");
        wal.save_snapshot_record(&SnapshotRecord {
            index: file.index,
            term: file.term,
            conf_state: Some(file.conf_state.clone()),
        })?;
        wal.release_to(file.index);
        snapfile::release_db(&*self.disk, &self.snap_dir, file.index)?;
        Ok(())
    }

    /// Releases the files older than the snapshot at `index`. Called once that snapshot, received from the leader, has
    /// been installed, because the older files are then no longer needed.
    fn release(&mut self, index: LogIndex, router: &dyn Router) {
        let Some(wal) = &mut self.wal else { return };
        invariant!(
            index <= self.received,
            "the WAL must have a snapshot record at {index} before it releases older files"
        );
        wal.release_to(index);
        if let Err(error) = snapfile::release_db(&*self.disk, &self.snap_dir, index) {
            router.log(LogLine::warn("failed to remove files").with("error", error.to_string()));
        }
        failpoint!("raftAfterWALRelease");
    }

    fn stop(&mut self, router: &dyn Router) {
        // Drop everything that isn't synced. If the last sync failed on a full disk, the acknowledgements that were
        // waiting for it must never be sent.
        self.forget();
        let Some(wal) = self.wal.take() else { return };
        match wal.close() {
            Ok(()) => router.stopped(),
            // A full disk is harmless here. All that is left to write is a commit index, which is optional, or a copy
            // of a torn last record, which the next start removes.
            Err(error) if error.is_no_space() => {
                router.log(LogLine::warn("no space to close the WAL").with("error", error.to_string()));
                router.stopped();
            }
            Err(error) => self.fail(&error, router),
        }
    }

    /// Drops everything that is not synced. Nothing is written or reported any more.
    fn forget(&mut self) {
        self.refused.clear();
        self.retry_at = None;
        self.unsynced = None;
        self.messages.clear();
        self.snapshot = None;
    }

    fn fail(&mut self, error: &wal::Error, router: &dyn Router) {
        self.wal = None;
        self.forget();
        router.log(LogLine::new(Level::Error, "failed to write the WAL").with("error", error.to_string()));
        let fatal = Fatal::new(&self.wal_dir.display().to_string(), error).with_repair(error.is_damage());
        fail(&self.shared, router, fatal);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::{Cell, RefCell};
    use std::path::Path;

    use api::version::ReleaseLine;
    use disk::mem::MemDisk;

    use super::*;
    use crate::ids::IdSource;
    use crate::message::{ToBackend, ToFront, ToPeer};
    use api::auth::NoSecrets;
    use types::{MemberId, Term};

    /// A router that records the messages to the apply stage and to other members, the fatal errors, and the number of
    /// reported stops.
    #[derive(Default)]
    struct Kept {
        to_apply: RefCell<Vec<ToApply>>,
        to_peers: RefCell<Vec<ToPeer>>,
        errors: RefCell<Vec<Fatal>>,
        stops: Cell<usize>,
    }

    impl gocompat::log::Log for Kept {
        fn log(&self, _line: LogLine) {}
    }

    impl Router for Kept {
        fn to_raft(&self, _message: ToRaft) {}
        fn to_wal(&self, _message: ToWal) {}
        fn to_apply(&self, message: ToApply) {
            self.to_apply.borrow_mut().push(message);
        }
        fn to_backend(&self, _message: ToBackend) {}
        fn to_front(&self, _front: usize, _message: ToFront) {}
        fn to_peer(&self, message: ToPeer) {
            self.to_peers.borrow_mut().push(message);
        }
        fn job(&self, _job: Job) {}
        fn fatal(&self, fatal: Fatal) {
            self.errors.borrow_mut().push(fatal);
        }
        fn stopped(&self) {
            self.stops.set(self.stops.get() + 1);
        }
    }

    const WAL: &str = "/data/wal";

    fn entry(index: u64) -> wal::Entry {
        wal::Entry {
            kind: wal::EntryKind::Normal,
            term: Term(2),
            index: LogIndex(index),
            data: bytes::Bytes::new(),
        }
    }

    fn persist(disk: &MemDisk) -> WalStage {
        disk.shared().create_dir_all(Path::new("/data/snap")).unwrap();
        let wal = Wal::create(&disk.shared(), Path::new(WAL), b"").unwrap();
        disk.settle();
        let shared = Arc::new(Shared::new(
            ReleaseLine::V3_7,
            1,
            MemberId(1),
            1,
            IdSource::new(MemberId(1), 0, None, 0),
            Arc::new(NoSecrets),
            Duration::ZERO,
        ));
        WalStage::new(disk.shared(), WAL.into(), "/data/snap".into(), shared, wal)
    }

    fn received(index: u64) -> Option<Box<raft::Snapshot>> {
        Some(Box::new(raft::Snapshot {
            index: LogIndex(index),
            term: Term(2),
            conf_state: raft::ConfState::default(),
            data: bytes::Bytes::new(),
        }))
    }

    fn installed(messages: &[ToApply]) -> usize {
        let install = |messages: &&ToApply| matches!(messages, ToApply::Install(_));
        messages.iter().filter(install).count()
    }

    /// No matter which write hits the full disk, the data file must not be replaced until the WAL can restart from the
    /// snapshot.
    #[test]
    fn a_snapshot_is_installed_only_after_the_wal_can_start_from_it() {
        let mut refused = 0;
        // Try with and without a new term, because the WAL writes a new term at once but defers a new commit index
        // until the sync.
        for (term, step) in (1..20).flat_map(|step| [(0, step), (2, step)]) {
            let disk = MemDisk::new();
            let mut persist = persist(&disk);
            disk.fail_at(disk.steps() + step, 28);
            let batch = SaveBatch {
                write: Some(1),
                hard_state: Some(wal::HardState {
                    term: Term(term),
                    vote: MemberId::NONE,
                    commit: LogIndex(297),
                }),
                entries: Vec::new(),
                snapshot: received(297),
                messages: Vec::new(),
            };
            let router = Kept::default();
            let mut now = Instant::default();
            let mut inputs = vec![ToWal::Save(batch)];
            for _ in 0..3 {
                persist.handle(&mut inputs, now, &router);
                now = now + FULL_RETRY;
                if installed(&router.to_apply.borrow()) == 0 {
                    refused += 1;
                    continue;
                }
                let left = disk.crash(1, disk::mem::CrashMode::LoseUnsynced);
                let (snapshot_records, _) = wal::valid_snapshot_records(&left, Path::new(WAL)).unwrap();
                assert_eq!(
                    snapshot_records
                        .last()
                        .map(|snapshot_record| snapshot_record.index),
                    Some(LogIndex(297)),
                    "step {step}"
                );
            }
            // If the injected error hit a sync, the member must stop, because the content of the disk is then unknown.
            // Otherwise the snapshot must be installed.
            let ended = router.errors.borrow();
            assert!(ended.iter().all(|fatal| fatal.reason.contains("a sync failed")));
            assert_eq!(
                installed(&router.to_apply.borrow()) + ended.len(),
                1,
                "step {step}"
            );
        }
        assert!(refused > 3, "{refused} writes found the disk full");
    }

    fn batch(commit: u64, entries: Vec<wal::Entry>, snapshot: Option<Box<raft::Snapshot>>) -> ToWal {
        let batch = SaveBatch {
            write: Some(1),
            hard_state: Some(wal::HardState {
                term: Term(2),
                vote: MemberId::NONE,
                commit: LogIndex(commit),
            }),
            entries,
            snapshot,
            messages: Vec::new(),
        };
        ToWal::Save(batch)
    }

    #[test]
    fn messages_to_other_members_leave_in_their_order() {
        let mut persist = persist(&MemDisk::new());
        let router = Kept::default();
        let message = |index: u64| raft::Message {
            index: LogIndex(index),
            ..raft::Message::new(raft::MessageKind::Append, MemberId(2), MemberId(1), Term(2))
        };
        let save = |write: u64| {
            ToWal::Save(SaveBatch {
                write: Some(write),
                hard_state: None,
                entries: vec![entry(write)],
                snapshot: None,
                messages: (3 * write - 2..=3 * write).map(message).collect(),
            })
        };
        persist.handle(&mut vec![save(1), save(2)], Instant::default(), &router);
        let sent = router.to_peers.borrow();
        let index = |sent: &ToPeer| match sent {
            ToPeer::Message(message) => message.index.0,
            _ => 0,
        };
        assert_eq!(sent.iter().map(index).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6]);
    }

    /// Power fails while a snapshot and the first entries after it are written.
    #[test]
    fn the_wal_opens_after_a_power_failure_at_any_write_of_a_received_snapshot() {
        // Make the entries larger than one disk sector, so that a power failure can tear them.
        let large = |index| wal::Entry {
            data: vec![7; 700].into(),
            ..entry(index)
        };
        for (step, seed) in (1..24).flat_map(|step| (0..20).map(move |seed| (step, seed))) {
            let disk = MemDisk::new();
            let mut persist = persist(&disk);
            let router = Kept::default();
            let own = vec![entry(1), entry(2)];
            persist.handle(&mut vec![batch(2, own, None)], Instant::default(), &router);
            disk.stop_at(disk.steps() + step);
            let entries = (298..=300).map(large).collect();
            let mut inputs = match seed % 2 {
                0 => vec![batch(297, Vec::new(), received(297)), batch(300, entries, None)],
                _ => vec![batch(300, entries, received(297))],
            };
            persist.handle(&mut inputs, Instant::default(), &router);
            let left = disk.crash(seed, disk::mem::CrashMode::Any);
            let (snapshot_records, _) = wal::valid_snapshot_records(&left, Path::new(WAL)).unwrap();
            let snapshot_record = snapshot_records.into_iter().next_back().unwrap_or_default();
            let opened = Wal::open(&left.shared(), Path::new(WAL), &snapshot_record);
            let (_, found) = opened.unwrap_or_else(|error| panic!("step {step}, seed {seed}: {error}"));
            let last = found
                .entries
                .last()
                .map_or(snapshot_record.index, |entry| entry.index);
            assert!(found.hard_state.commit <= last, "step {step}, seed {seed}");
        }
    }

    /// The disk is full, so the new commit index has not reached the WAL when the snapshot arrives.
    #[test]
    fn a_snapshot_beyond_the_commit_index_of_the_wal_is_refused() {
        let disk = MemDisk::new();
        let mut persist = persist(&disk);
        let router = Kept::default();
        disk.fail_at(disk.steps() + 1, 28);
        let own = SnapshotFile {
            index: LogIndex(2),
            term: Term(2),
            conf_state: api::raftpb::ConfState::default(),
            data: bytes::Bytes::new(),
        };
        let mut inputs = vec![batch(2, vec![entry(1), entry(2)], None), ToWal::Snapshot(own)];
        persist.handle(&mut inputs, Instant::default(), &router);
        let messages = router.to_apply.borrow();
        assert!(matches!(
            messages[..],
            [ToApply::SnapshotSaved {
                index: LogIndex(2),
                saved: false
            }]
        ));
    }

    /// Returns a WAL stage that has written entries 1 and 2 before its disk filled up. Entries 3 and 4 were refused and
    /// are waiting, and 4 must not be written without 3.
    fn full(disk: &MemDisk, router: &Kept) -> WalStage {
        let mut persist = persist(disk);
        let own = vec![entry(1), entry(2)];
        persist.handle(&mut vec![batch(2, own, None)], Instant::default(), router);
        disk.set_copy_on_write(true);
        disk.set_space(Some(0));
        let mut inputs = vec![batch(2, vec![entry(3)], None), batch(2, vec![entry(4)], None)];
        persist.handle(&mut inputs, Instant::default(), router);
        assert!(persist.next_wake().is_some());
        persist
    }

    fn entries_left(disk: &MemDisk) -> usize {
        let left = disk.crash(0, disk::mem::CrashMode::LoseUnsynced);
        let (_, found) = Wal::open(&left.shared(), Path::new(WAL), &SnapshotRecord::default()).unwrap();
        found.entries.len()
    }

    #[test]
    fn a_stop_does_not_wait_for_a_full_disk() {
        for room in [false, true] {
            let disk = MemDisk::new();
            let router = Kept::default();
            let mut persist = full(&disk, &router);
            if room {
                disk.set_space(None);
            }
            let until = Instant::default();
            persist.handle(&mut vec![ToWal::Stopping { until }], until, &router);
            assert_eq!(persist.retry_at, None);
            assert_eq!(
                router.stops.get(),
                usize::from(!room),
                "with space it stops in order"
            );
            persist.handle(&mut vec![ToWal::Stop], until, &router);
            assert!(router.errors.borrow().is_empty());
            assert_eq!(router.stops.get(), 1);
            assert_eq!(entries_left(&disk), if room { 4 } else { 2 });
        }
    }

    /// A follower that is shutting down must acknowledge only entries that survive a power failure, no matter at which
    /// write the disk fills up.
    #[test]
    fn a_stop_on_a_full_disk_acknowledges_nothing_that_is_not_synced() {
        for room in 0..4 {
            let disk = MemDisk::new();
            let router = Kept::default();
            let mut persist = persist(&disk);
            (1..20).for_each(|step| disk.fail_at(disk.steps() + room + step, 28));
            let ToWal::Save(mut append) = batch(0, vec![entry(1)], None) else {
                unreachable!()
            };
            append.messages.push(raft::Message::new(
                raft::MessageKind::AppendResponse,
                MemberId(2),
                MemberId(1),
                Term(2),
            ));
            // The WAL defers writing the new commit index until the sync, so the sync includes a write that can find
            // the disk full.
            let mut inputs = vec![ToWal::Save(append), batch(1, Vec::new(), None), ToWal::Stop];
            persist.handle(&mut inputs, Instant::default(), &router);
            assert!(
                router.to_peers.borrow().len() <= entries_left(&disk),
                "room for {room} writes"
            );
            assert_eq!(router.stops.get() + router.errors.borrow().len(), 1);
        }
    }

    /// The disk becomes full after the stop has begun.
    #[test]
    fn a_stop_does_not_wait_for_a_disk_that_becomes_full() {
        let disk = MemDisk::new();
        let router = Kept::default();
        let mut persist = persist(&disk);
        let until = Instant::default();
        persist.handle(&mut vec![ToWal::Stopping { until }], until, &router);
        assert_eq!(router.stops.get(), 0);
        disk.fail_at(disk.steps() + 1, 28);
        persist.handle(&mut vec![batch(1, vec![entry(1)], None)], until, &router);
        assert_eq!(router.stops.get(), 1);
        assert_eq!(entries_left(&disk), 0);
    }

    #[test]
    fn a_stopping_leader_with_a_full_disk_has_time_to_transfer_leadership() {
        for hands_over in [false, true] {
            let disk = MemDisk::new();
            let router = Kept::default();
            let mut persist = full(&disk, &router);
            let member = |id| crate::shared::MemberInfo {
                id: MemberId(id),
                name: String::new(),
                peer_urls: Vec::new(),
                client_urls: Vec::new(),
                is_learner: false,
            };
            persist.shared.set_cluster_info(crate::shared::ClusterInfo {
                members: vec![member(1), member(2)],
                ..crate::shared::ClusterInfo::default()
            });
            persist.shared.raft_status.set_leader(Term(2), MemberId(1));
            let until = Instant::default() + FULL_RETRY * 3;
            persist.handle(&mut vec![ToWal::Stopping { until }], Instant::default(), &router);
            let mut waited = 0;
            while router.stops.get() == 0 {
                let now = persist.next_wake().unwrap();
                waited += 1;
                if hands_over && waited == 2 {
                    persist.shared.raft_status.set_leader(Term(3), MemberId(2));
                }
                persist.handle(&mut Vec::new(), now, &router);
            }
            assert_eq!(waited, if hands_over { 2 } else { 3 });
            assert_eq!(entries_left(&disk), 2);
        }
    }

    /// Covers the case where the member creates its own snapshot file while it is receiving a newer snapshot from the
    /// leader.
    #[test]
    fn a_snapshot_older_than_a_received_one_is_refused() {
        let disk = MemDisk::new();
        let mut persist = persist(&disk);
        let batch = SaveBatch {
            write: Some(1),
            hard_state: None,
            entries: vec![entry(298)],
            snapshot: received(297),
            messages: Vec::new(),
        };
        let own = SnapshotFile {
            index: LogIndex(222),
            term: Term(2),
            conf_state: api::raftpb::ConfState::default(),
            data: bytes::Bytes::new(),
        };
        let router = Kept::default();
        let mut inputs = vec![ToWal::Save(batch), ToWal::Snapshot(own), ToWal::Stop];
        persist.handle(&mut inputs, Instant::default(), &router);

        assert!(router.errors.borrow().is_empty());
        let messages = router.to_apply.into_inner();
        let refused = |messages: &ToApply| {
            matches!(
                messages,
                ToApply::SnapshotSaved {
                    index: LogIndex(222),
                    saved: false
                }
            )
        };
        assert!(messages.iter().any(refused));
        let snapshot_record = SnapshotRecord {
            index: LogIndex(297),
            term: Term(2),
            conf_state: None,
        };
        let (_, found) = Wal::open(&disk.shared(), Path::new(WAL), &snapshot_record).unwrap();
        assert!(found.snapshot_record_found);
        assert_eq!(found.entries, [entry(298)]);
    }
}
