//! Detects and logs the conditions in which a member would otherwise stall silently: a hung disk or a missing leader.

use std::time::Duration;

use gocompat::log::LogLine;
use types::MemberId;

use super::RaftStage;
use crate::router::Router;

#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// Ticks without a leader.
    leaderless: u64,
}

impl RaftStage {
    /// Call this once per tick.
    pub(super) fn warn(&mut self, router: &dyn Router) {
        self.warn_of_stalled_disk(router);
        self.warn_of_stalled_data_file(router);
        self.warn_of_missing_leader(router);
    }

    /// Warns about a hung WAL sync. It would otherwise go unlogged, because a slow sync is only reported once it ends.
    fn warn_of_stalled_disk(&mut self, router: &dyn Router) {
        let stalled_ticks = self.inflight_writes.stalled_ticks();
        // Don't report a full disk as a stall. Its writes are being retried, and it has its own warning.
        let is_stalled = !self.wal_full && stalled_ticks > self.request_ticks;
        let raft_status = &self.shared.raft_status;
        if is_stalled == raft_status.wal_is_stalled() {
            return;
        }
        raft_status.set_wal_stalled(is_stalled);
        router.log(match is_stalled {
            true => LogLine::warn("the disk of the log does not answer; writes wait for it")
                .with("waited", self.span(stalled_ticks)),
            false => LogLine::info("the disk of the log answers again"),
        });
    }

    /// Warns about a hung data file commit. Clients don't wait for commits, so nobody would notice until memory ran
    /// out.
    fn warn_of_stalled_data_file(&self, router: &dyn Router) {
        let ticks = self.shared.inflight_commit.tick();
        let is_stalled =
            self.span(ticks.saturating_sub(self.request_ticks)) > self.shared.inflight_commit.write_time();
        if is_stalled == self.shared.raft_status.data_file_is_stalled() {
            return;
        }
        self.shared.raft_status.set_data_file_stalled(is_stalled);
        router.log(match is_stalled {
            true => LogLine::warn("the disk of the data file does not answer; changes wait in memory")
                .with("path", self.shared.data_file.clone())
                .with("waited", self.span(ticks)),
            false => LogLine::info("the disk of the data file answers again"),
        });
    }

    /// Warns periodically while there is no leader. Repeated failed elections don't change our role, so they log
    /// nothing.
    fn warn_of_missing_leader(&mut self, router: &dyn Router) {
        if self.raft.soft_state().leader != MemberId::NONE {
            self.warnings.leaderless = 0;
            return;
        }
        self.warnings.leaderless += 1;
        if !self.warnings.leaderless.is_multiple_of(self.request_ticks) {
            return;
        }
        let info = self.shared.cluster_info();
        let others = info.members.iter().filter(|member| member.id != self.raft.id());
        let (reached, unreached): (Vec<_>, Vec<_>) =
            others.partition(|member| self.shared.active_since(member.id).is_some());
        let names = |members: Vec<&crate::shared::MemberInfo>| -> Vec<String> {
            // A member that has never started has no name.
            let name = |member: &&crate::shared::MemberInfo| format!("{} ({:x})", member.name, member.id);
            members
                .iter()
                .map(|member| name(member).trim_start().to_owned())
                .collect()
        };
        router.log(
            LogLine::warn("there is no leader; requests that need one fail")
                .with("since", self.span(self.warnings.leaderless))
                .with("reachable-members", names(reached))
                .with("unreachable-members", names(unreached))
                .with("no-space-for-log", self.wal_full),
        );
    }

    fn span(&self, ticks: u64) -> Duration {
        self.tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }
}
