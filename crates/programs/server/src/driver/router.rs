//! Implements `member::Router`, through which the stages send messages and start jobs.
//!
//! Sending a message only queues it, and never runs the receiving stage. That happens afterwards, when the sending
//! thread calls `Driver::run_stages`.

use gocompat::log::LogLine;
use member::{
    Fatal, Job, JobKind, Measure, Router, ToApply, ToBackend, ToFront, ToJournal, ToPeer, ToRaft, ToWal,
};

use super::{Driver, Event, peer_requests};

impl gocompat::log::Log for Driver {
    fn log(&self, line: LogLine) {
        self.options.log.log(line);
    }
}

impl Router for Driver {
    fn to_raft(&self, message: ToRaft) {
        if let (ToRaft::Persisted { .. }, Some(timeline)) = (&message, self.timeline()) {
            timeline.sync_ends(self.options.clock.now());
        }
        self.raft.push(message, true);
    }

    fn to_wal(&self, message: ToWal) {
        let urgent = match &message {
            ToWal::Save(batch) => batch.is_urgent(),
            ToWal::Snapshot(_)
            | ToWal::Installed { .. }
            | ToWal::Spare(_)
            | ToWal::Scrubbed(..)
            | ToWal::Stopping { .. }
            | ToWal::Stop => true,
        };
        self.wal.push(message, urgent);
    }

    fn to_apply(&self, message: ToApply) {
        if let (ToApply::Committed(batch), Some(timeline)) = (&message, self.timeline())
            && let Some(last) = batch.entries().last()
        {
            timeline.committed(last.index, self.options.clock.now());
        }
        self.apply.push(message, true);
    }

    fn to_backend(&self, message: ToBackend) {
        self.backend.push(message, true);
    }

    fn to_front(&self, front: usize, message: ToFront) {
        if let Some(mailbox) = self.fronts.get(front) {
            mailbox.put_from_stage(message, &self.shared, front);
        }
    }

    fn to_peer(&self, message: ToPeer) {
        match (message, self.transport.get()) {
            (ToPeer::Message(message), Some(transport)) => transport.send(message),
            (ToPeer::Snapshot(transfer), Some(transport)) => {
                let chunks = Box::new(transfer.db.stream().into_chunks());
                transport.send_snapshot(Box::new(rafthttp::SnapshotTransfer {
                    chunks: match transfer.message.to.is_replica() {
                        true => self.replica_downloads.register(chunks),
                        false => chunks,
                    },
                    message: transfer.message,
                    size: transfer.db.size(),
                }))
            }
            (ToPeer::Message(message), None) => self.to_raft(ToRaft::Unreachable { id: message.to }),
            (ToPeer::Snapshot(transfer), None) => self.to_raft(ToRaft::SnapshotSent {
                id: transfer.message.to,
                arrived: false,
            }),
            (
                ToPeer::LeaderRequest {
                    to,
                    id,
                    request,
                    auth_token,
                },
                _,
            ) => {
                if let Some(driver) = self.myself.upgrade() {
                    peer_requests::send_leader_request(
                        &driver,
                        to,
                        id,
                        request,
                        auth_token,
                        self.options.request_timeout,
                    );
                }
            }
            (
                ToPeer::HashRequest {
                    to,
                    revision,
                    timeout,
                },
                _,
            ) => {
                if let Some(driver) = self.myself.upgrade() {
                    peer_requests::send_hash_request(&driver, self.shared.cluster_id, to, revision, timeout);
                }
            }
        }
    }

    fn to_journal(&self, message: ToJournal) {
        if let Some(link) = &*mutex::lock(&self.journal) {
            link.send(message);
        }
    }

    fn job(&self, job: Job) {
        let pool = match job.kind {
            JobKind::Read | JobKind::CatchUpRead | JobKind::Spare => &self.options.reads,
            JobKind::LargeRead => &self.options.large_reads,
            JobKind::Repair | JobKind::Exchange => &self.options.repairs,
            JobKind::Password => &self.options.passwords,
            JobKind::Compact
            | JobKind::Hash
            | JobKind::SnapshotStream
            | JobKind::Defragment
            | JobKind::Scrub
            | JobKind::Checkpoint
            | JobKind::Install
            | JobKind::Purge => &self.options.long,
        };
        let myself = self.myself.clone();
        pool.run(Box::new(move || {
            if let Some(driver) = myself.upgrade() {
                if job.kind == JobKind::Exchange {
                    driver.options.auditor.before_commit(&driver.shared().chores);
                }
                job.run(&*driver);
                driver.run_stages();
            }
        }));
    }

    fn measure(&self, measure: Measure<'_>) {
        match &measure {
            Measure::Changed(change) => return self.options.auditor.applied(change),
            Measure::Installed(at) => return self.options.auditor.installed(at.index, at.revision),
            _ => {}
        }
        let metrics = &self.options.metrics;
        let now = self.options.clock.now();
        if let (Measure::AppliedBatch(batch), Some(timeline)) = (&measure, self.timeline()) {
            timeline.applied(batch, now);
        }
        metrics.stages.measure(
            measure,
            now,
            &metrics.disk,
            &self.options.log,
            self.options.warning_apply_duration,
        );
    }

    fn fatal(&self, fatal: Fatal) {
        // Sending can only fail while the process is exiting, so ignore the result.
        let _ = self.options.events.send(Event::Fatal(fatal));
    }

    fn damaged(&self) {
        let _ = self.options.events.send(Event::Damaged);
    }

    fn repair_ended(&self, result: Result<(), String>) {
        if let Some(waiter) = mutex::lock(&self.repair_waiter).take() {
            let _ = waiter.send(result);
        }
    }

    fn removed(&self) {
        let _ = self.options.events.send(Event::Removed);
    }

    fn stopped(&self) {
        let _ = self.options.events.send(Event::Stopped);
    }
}
