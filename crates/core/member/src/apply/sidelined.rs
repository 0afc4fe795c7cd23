//! What is left of the apply stage once it has needed a damaged page.
//!
//! The member can't know the outcome of that entry, so it applies and serves no more data. But its cluster may depend on its
//! vote, so it is only *sidelined*: Raft goes on, and we keep track of the members for it, in memory. Nothing is published or
//! committed any more, so the data file stays at an entry from which a repair can continue the WAL. That repair, or a snapshot from
//! the leader, brings the member back.

use gocompat::log::{Level, LogLine};

use super::ApplyStage;
use crate::convert::committed;
use crate::error::ApplyError;
use crate::message::{FrontendEvent, ToApply, ToRaft, ToWal};
use crate::router::Router;
use crate::shared::ClusterInfo;

impl ApplyStage {
    /// Sidelines the member if `error` is about a damaged page, and returns any other error. The member of a journal has
    /// no vote, so it may as well stop.
    pub(super) fn sideline_for(&mut self, error: ApplyError, router: &dyn Router) -> Result<(), ApplyError> {
        let is_damage =
            matches!(&error, ApplyError::State(state_machine::Error::Store(it)) if it.is_damaged_page());
        if !is_damage || self.shared.journal.is_some() {
            return Err(error);
        }
        if !self.shared.is_sidelined() {
            self.shared.set_sidelined(true);
            self.announce_sidelining(router);
            if self.stopping {
                router.to_wal(ToWal::Stop);
            }
        }
        Ok(())
    }

    pub(crate) fn announce_sidelining(&mut self, router: &dyn Router) {
        self.report_damage(router);
        let text =
            "this member needs a damaged page, so it serves no data until it is repaired; it still votes";
        router.log(LogLine::new(Level::Error, text));
        self.shared.set_readable(false);
        // The earlier replies are true, and no later read can miss their writes, because we serve none.
        self.replies.push_all(&FrontendEvent::Sidelined);
        self.replies.send(router);
        // There will be no more commits, so Raft mustn't wait for one.
        router.to_raft(ToRaft::Overloaded(false));
        self.report_position(router);
    }

    pub(super) fn take_sidelined(&mut self, input: ToApply, router: &dyn Router) -> Result<(), ApplyError> {
        match input {
            _ if self.stopping => {}
            ToApply::Committed(batch) => self.follow_members(batch.entries, router)?,
            ToApply::SendSnapshot(message) => router.to_raft(ToRaft::SnapshotSent {
                id: message.to,
                arrived: false,
            }),
            ToApply::Stop => {
                self.stopping = true;
                router.to_wal(ToWal::Stop);
            }
            // The front threads have failed all their requests.
            ToApply::Requests(_) => {}
            // The work from before has to end, and we need to know the leader once we are back. No timer starts new work.
            input => self.take(input, router)?,
        }
        Ok(())
    }

    /// Serves clients again, now that a sound store has been published.
    pub(super) fn end_sidelining(&mut self, router: &dyn Router) {
        // We haven't seen which tokens were revoked meanwhile. No stream has lasted, and clients log in again by themselves.
        self.shared.tokens.revoke(None);
        self.shared.set_readable(self.config.serves_before_ready);
        self.shared.set_sidelined(false);
        router.log(LogLine::info("this member serves data again"));
        if self.is_leader() && self.leadership.term == self.last_entry.1 {
            self.begin_to_lead(router);
        }
    }

    /// Applies the membership changes among `entries`, and lets Raft drop them all from its memory.
    pub(super) fn follow_members(
        &mut self,
        entries: impl IntoIterator<Item = raft::Entry>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        for entry in entries {
            let entry = committed(entry);
            self.last_entry = (entry.index, entry.term);
            self.commits.entry_applied(entry.data.len());
            self.replica.window.observe(entry.index, entry.kind, &entry.data);
            for effect in self.replica.machine.apply_to_members(&entry)? {
                self.take_effect(entry.index, effect, router);
            }
        }
        self.report_position(router);
        Ok(())
    }

    fn report_position(&mut self, router: &dyn Router) {
        let replica = &mut self.replica;
        if std::mem::take(&mut replica.cluster_info_changed) {
            self.shared
                .set_cluster_info(ClusterInfo::of(&replica.machine, replica.storage_version));
        }
        self.shared.set_followed(self.last_entry);
        router.to_raft(ToRaft::Applied {
            index: self.last_entry.0,
        });
    }
}
