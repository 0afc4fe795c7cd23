//! The apply stage's side of committing to the data file.
//!
//! When `CommitSchedule` says that a commit is due, this module takes the pending batch from the store, waits until the
//! WAL is durable up to the batch's index, and hands it to the backend stage to write. Afterwards it resumes whatever
//! was waiting for the commit. A full disk is not fatal: the changes stay pending and the commit is retried.

use api::error;
use bytes::Bytes;
use gocompat::log::LogLine;
use state_machine::ReplyAfter;
use types::{LogIndex, Term};

use super::ApplyStage;
use super::commit_schedule::{Ended, Waiting};
use crate::convert::raft_conf_state;
use crate::error::{ApplyError, invariant};
use crate::measure::{Measure, Work};
use crate::message::{FrontendEvent, FullDisk, SnapshotFile, ToBackend, ToRaft, ToWal};
use crate::router::Router;
use crate::wal_stage::PLACE_CHECK_EVERY;

impl ApplyStage {
    /// Periodically checks for things that an idle member would otherwise miss. The data file may be damaged or
    /// removed, or a long-running reader may have finished, so that the pages it held no longer count against the
    /// quota.
    pub(super) fn watch_data_file(&mut self, router: &dyn Router) -> Result<(), ApplyError> {
        if self.now < self.file_check_at {
            return Ok(());
        }
        self.file_check_at = self.now + PLACE_CHECK_EVERY;
        self.report_damage(router);
        self.note_changed_voters();
        let store = self.replica.machine.store();
        if store.db().recount_held_pages() {
            store.renew_snapshot();
            self.replica.unpublished += 1;
        }
        self.check_data_file()
    }

    /// Fails if the data file has been removed or replaced, so that a restart would not find it. Skips the check while
    /// another thread may be changing the file.
    pub(super) fn check_data_file(&mut self) -> Result<(), ApplyError> {
        let is_leaving = self.is_file_leaving();
        let store = self.replica.machine.store();
        if store.is_committing() || self.defrag.is_stepping() || self.scrubbing.is_stepping() || is_leaving {
            return Ok(());
        }
        let checked = store.db().check_in_place(&self.config.db_path());
        checked.map_err(|error| mvcc::Error::Backend(error).into())
    }

    /// Begins a commit if one is due.
    pub(super) fn step_commits(&mut self, router: &dyn Router) -> Result<(), ApplyError> {
        let store = self.replica.machine.store();
        let (applied, term) = store.consistent();
        let pending = store.pending();
        let is_committing = store.is_committing();
        if let Some(overloaded) = self.commits.overload_change(pending) {
            router.to_raft(ToRaft::Overloaded(overloaded));
        }
        let Some(due) = self.commits.poll(applied, pending, is_committing, self.now) else {
            return Ok(());
        };
        // Check the data file before committing. If someone has copied another file over it, our commit would damage
        // that file.
        self.check_data_file()?;
        // Capture snapshots now, at exactly this index, because the state machine moves on during the commit.
        if due.with_snapshot {
            let membership = self.replica.machine.membership();
            router.measure(Measure::Begins(Work::MarshalSnapshot));
            let data = Bytes::from(state_machine::v2store::document(membership));
            router.measure(Measure::Ends(Work::MarshalSnapshot));
            self.commits.snapshot_taken(SnapshotFile {
                index: applied,
                term,
                conf_state: membership.conf_state(),
                data,
            });
        }
        self.fill_outgoing_snapshots(applied, term);
        match self.replica.machine.store().take_commit(due.force) {
            Some(job) => {
                self.shared.inflight_commit.set_bytes(pending.bytes);
                self.commits.gate(applied, job);
                self.send_gated_commit(router);
            }
            None => self.file_is_up_to_date(router),
        }
        Ok(())
    }

    /// Sends the commit to the backend stage if the WAL of this member is durable up to its index. A data file that is
    /// ahead of the WAL could not be opened after a crash.
    pub(super) fn send_gated_commit(&mut self, router: &dyn Router) {
        let shared = &self.shared;
        if let Some(job) = self.commits.take_gated(|index| shared.ask_durable(index)) {
            shared.inflight_commit.began();
            router.to_backend(ToBackend::Commit(job));
        }
    }

    fn fill_outgoing_snapshots(&mut self, index: LogIndex, term: Term) {
        let membership = self.replica.machine.membership();
        let mut content = None;
        for message in self.commits.outgoing_snapshots() {
            let snapshot = content.get_or_insert_with(|| raft::Snapshot {
                index,
                term,
                conf_state: raft_conf_state(&membership.conf_state()),
                data: Bytes::from(state_machine::v2store::document(membership)),
            });
            message.snapshot = Some(snapshot.clone());
        }
    }

    pub(super) fn file_committed(
        &mut self,
        mut done: mvcc::CommitDone,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        let copy = done.take_copy();
        match self.replica.machine.store().committed(done) {
            Ok(()) => {}
            Err(mvcc::Error::Backend(error)) if error.is_out_of_space() => {
                self.file_is_full(&error, copy, router);
                return Ok(());
            }
            Err(error) => {
                self.commits.failed();
                return Err(error.into());
            }
        }
        if self.commits.has_space() {
            log_space(router);
        }
        // From here on, readers take the committed rows from the file instead of from memory.
        self.replica.unpublished += 1;
        self.publish(router);
        self.file_is_up_to_date(router);
        self.replica.compaction.file_committed(self.now);
        Ok(())
    }

    fn file_is_full(&mut self, error: &bbolt::Error, copy: Option<bbolt::Stream>, router: &dyn Router) {
        if !self.commits.is_full() {
            router.log(
                LogLine::warn("no space for the data file; requests are refused until there is")
                    .with("error", error.to_string()),
            );
            router.to_raft(ToRaft::DiskFull(FullDisk::DataFile, true));
        }
        let ended = self.commits.refused(self.now);
        for waiting in ended.waiting {
            match waiting {
                Waiting::Pin(id) => {
                    let result = copy.clone().ok_or(error::NO_SPACE);
                    self.replies.push(id, FrontendEvent::Pinned(id, result));
                }
                Waiting::Defragment => self.defragment_ended(Err(error::NO_SPACE)),
                Waiting::SendSnapshot(message) => router.to_raft(ToRaft::SnapshotSent {
                    id: message.to,
                    arrived: false,
                }),
                Waiting::JournalSnapshot => self.pin_for_journal(false, router),
                Waiting::Compacted(revision) => self.replica.compaction.committed(revision),
                Waiting::Copy | Waiting::Stop => {}
            }
        }
        if ended.can_stop {
            router.to_wal(ToWal::Stop);
        }
        self.publish(router);
    }

    /// Resumes the work that waited for a commit, now that the file holds everything applied before the commit began.
    fn file_is_up_to_date(&mut self, router: &dyn Router) {
        let Ended {
            snapshot,
            waiting,
            can_stop,
        } = self.commits.committed();
        if let Some(file) = snapshot {
            // Saving the snapshot allows the WAL to be deleted up to the snapshot's index. The data file is then the
            // only copy of those entries, so it must already be at that index.
            let (in_file, _) = self.replica.machine.store().committed_consistent();
            invariant!(
                file.index == in_file,
                "a snapshot must be at the index of the data file, {in_file}, but is at {}",
                file.index
            );
            router.log(LogLine::info("triggering snapshot").with("local-member-applied-index", file.index));
            router.to_wal(ToWal::Snapshot(file));
        }
        for waiting in waiting {
            match waiting {
                Waiting::Pin(id) => {
                    let result = Ok(self.replica.machine.store().db().snapshot().stream());
                    self.replies.push(id, FrontendEvent::Pinned(id, result));
                }
                Waiting::Compacted(revision) => {
                    self.replica.compaction.committed(revision);
                    let ended =
                        |after: &ReplyAfter| matches!(after, ReplyAfter::Compaction(at) if *at <= revision);
                    self.release_held(ended, router);
                }
                Waiting::Defragment => self.start_defragment(router),
                Waiting::SendSnapshot(message) => self.send_filled_snapshot(*message, router),
                Waiting::JournalSnapshot => self.pin_for_journal(true, router),
                Waiting::Copy | Waiting::Stop => {}
            }
        }
        if can_stop {
            router.to_wal(ToWal::Stop);
        }
        self.publish(router);
    }

    pub(super) fn snapshot_saved(&mut self, index: LogIndex, saved: bool, router: &dyn Router) {
        let (check_at, can_stop) = self.commits.snapshot_saved(index, saved, self.now);
        self.versions.check_at(check_at);
        if can_stop {
            router.to_wal(ToWal::Stop);
        }
    }
}

/// Logs that the disk has space again after a failed commit, and tells the raft stage.
pub(super) fn log_space(router: &dyn Router) {
    router.log(LogLine::info("there is space for the data file again"));
    router.to_raft(ToRaft::DiskFull(FullDisk::DataFile, false));
}
