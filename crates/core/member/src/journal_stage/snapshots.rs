//! Decides when to store a snapshot in the journal, and loads one when this member has fallen behind the log.

use std::time::Duration;

use api::clock::Instant;
use api::version::Version;
use gocompat::log::LogLine;
use journal_protocol::{ErrorKind, Position};
use types::LogIndex;

use super::JournalStage;
use crate::error::Error;
use crate::journal_stage::snapshot_transfer;
use crate::message::{Event, ToApply};
use crate::router::{Router, ToJournal};

/// The pause after a failed attempt to store a snapshot, or to load one for another reason than a lost connection.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Snapshots {
    /// The earliest time for the next snapshot. `None` while one is being stored.
    store_at: Option<Instant>,
    /// The cluster version, and our position's [`Position::bytes`] when we saw it change.
    version: (Option<Version>, u64),
    /// The ID of the next upload.
    next_id: u64,
    /// The earliest time for loading one.
    load_at: Instant,
    /// How many attempts in a row have failed to store one.
    pub(super) failures: u32,
    /// Whether a snapshot is being loaded or installed.
    pub(super) is_loading: bool,
}

impl Snapshots {
    pub(super) fn new(version: Option<Version>, seed: u64, now: Instant) -> Snapshots {
        Snapshots {
            store_at: Some(now),
            version: (version, 0),
            next_id: seed,
            load_at: now,
            failures: 0,
            is_loading: false,
        }
    }

    /// Whether another member should try to store them, since our data file may be unreadable.
    pub(super) fn keep_failing(&self) -> bool {
        self.failures >= 3
    }
}

impl JournalStage {
    /// Begins a snapshot if the log since the newest one, which ends at `stored_bytes`, has outgrown the data file.
    /// `asked_at` is when we asked for that figure.
    pub(super) fn consider_snapshot(&mut self, stored_bytes: u64, asked_at: Instant, router: &dyn Router) {
        let version = self.shared.cluster_info().cluster_version;
        if version != self.snapshots.version.0 {
            self.snapshots.version = (version, self.position.bytes);
        }
        let limit = (self.config.journal_snapshot_bytes).max(self.views.peek().db.size_in_use());
        // New members take their release line from the snapshot, and can't replay an entry that sets a higher one.
        let is_due = self.position.bytes.saturating_sub(stored_bytes) > limit
            || stored_bytes < self.snapshots.version.1;
        if is_due && self.leads() && self.snapshots.store_at.take_if(|at| *at < asked_at).is_some() {
            super::tell_apply(Event::Pin, router);
        }
    }

    pub(super) fn pinned(
        &mut self,
        file: Option<(LogIndex, bbolt::Stream)>,
        now: Instant,
        router: &dyn Router,
    ) {
        let Some((index, file)) = file else {
            return self.stored(Err("the disk of the data file is full".to_owned()), now, router);
        };
        self.snapshots.next_id = self.snapshots.next_id.wrapping_add(1);
        let transfer = snapshot_transfer::store(self.snapshots.next_id, self.position, index, file);
        router.to_journal(ToJournal::Transfer(Box::new(transfer)));
    }

    pub(super) fn stored(&mut self, result: Result<Position, String>, now: Instant, router: &dyn Router) {
        self.snapshots.failures = if result.is_ok() {
            0
        } else {
            self.snapshots.failures.saturating_add(1)
        };
        let counters = &self.state().counters;
        match result {
            Ok(position) => {
                counters.snapshots_stored.add(1);
                router.log(
                    LogLine::info("stored a snapshot in the journal").with("snapshot-index", position.index),
                );
                self.snapshots.store_at = Some(now);
            }
            Err(error) => {
                counters.snapshots_failed.add(1);
                router.log(
                    LogLine::warn(
                        "failed to store a snapshot in the journal, whose log grows until one succeeds",
                    )
                    .with("error", error),
                );
                self.snapshots.store_at = Some(now + RETRY_PAUSE);
            }
        }
    }

    pub(super) fn load_snapshot(&mut self, now: Instant, router: &dyn Router) {
        if self.snapshots.load_at <= now && !std::mem::replace(&mut self.snapshots.is_loading, true) {
            let disk = self.disk.clone();
            let config = self.config.clone();
            let views = self.views.clone();
            let unix_ms = self.started.1 + now.saturating_since(self.started.0).as_millis() as u64;
            let transfer = snapshot_transfer::load(
                disk,
                config,
                views,
                self.shared.cluster_id,
                self.position,
                unix_ms,
            );
            router.to_journal(ToJournal::Transfer(Box::new(transfer)));
        }
    }

    pub(super) fn loaded(&mut self, result: Result<Position, Error>, now: Instant, router: &dyn Router) {
        let position = match result {
            Ok(position) => position,
            Err(Error::ForeignSnapshot) => {
                let reason = "the journal's snapshot contradicts this member's data, so the database must have lost \
                              writes while the member was away. Start it again, and it will keep its data file under \
                              another name and load the journal's data";
                return self.fail(reason, router);
            }
            Err(Error::NoRoomForBoth) => return self.fail(&Error::NoRoomForBoth.to_string(), router),
            Err(error) => {
                // The next resume will find that we still need a snapshot.
                self.snapshots.is_loading = false;
                if !matches!(&error, Error::Journal(error) if error.kind != ErrorKind::Damaged) {
                    self.snapshots.load_at = now + RETRY_PAUSE;
                }
                return self.note_problem(error.to_string(), now, router);
            }
        };
        let has_entries = position.index > self.position.index;
        (self.position, self.last) = (position, position);
        self.publish_position(router);
        match has_entries {
            true => router.to_apply(ToApply::Install(Box::new(raft::Snapshot {
                index: position.index,
                term: position.term,
                ..raft::Snapshot::default()
            }))),
            false => {
                super::tell_apply(Event::MissedRenewals, router);
                self.installed(now);
            }
        }
    }

    pub(super) fn installed(&mut self, now: Instant) {
        self.snapshots.is_loading = false;
        self.session.wait_until(now);
    }
}
