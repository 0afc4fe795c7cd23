//! What is left of the apply stage once it has needed a damaged page.
//!
//! The member can't know the outcome of that entry, so it applies and serves no more data. But its cluster may depend on its
//! vote, so it is only *sidelined*: Raft goes on, and we keep track of the members for it, in memory. Nothing is published or
//! committed any more, so the data file stays at an entry from which a repair can continue the WAL.

use gocompat::log::{Level, LogLine};

use super::{ApplyStage, Installing};
use crate::convert::committed;
use crate::error::{ApplyError, Fatal};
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
        self.shared.set_sidelined();
        self.announce_sidelining(router);
        if self.stopping {
            router.to_wal(ToWal::Stop);
        }
        match self.installing {
            Installing::Idle => Ok(()),
            _ => Err(self.snapshot_needs_restart()),
        }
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
            ToApply::Committed(batch) => self.follow_members(batch.entries, router)?,
            ToApply::SendSnapshot(message) => router.to_raft(ToRaft::SnapshotSent {
                id: message.to,
                arrived: false,
            }),
            ToApply::Install(_) if !self.stopping => return Err(self.snapshot_needs_restart()),
            ToApply::Stop => {
                self.stopping = true;
                router.to_wal(ToWal::Stop);
            }
            // The front threads have failed all their requests.
            _ => {}
        }
        Ok(())
    }

    /// Applies the membership changes among `entries`, and lets Raft drop them all from its memory.
    pub(super) fn follow_members(
        &mut self,
        entries: impl IntoIterator<Item = raft::Entry>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        for entry in entries {
            let index = entry.index;
            self.next_index = index + 1;
            for effect in self.replica.machine.apply_to_members(&committed(entry))? {
                self.take_effect(index, effect, router);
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
        router.to_raft(ToRaft::Applied {
            index: self.next_index - 1,
        });
    }

    /// A start installs the snapshot as a repair, which keeps the damaged file.
    fn snapshot_needs_restart(&self) -> ApplyError {
        let reason = "it is damaged, and the leader has sent a new one, which the next start installs";
        Fatal::new(&self.shared.data_file, &reason).into()
    }
}
