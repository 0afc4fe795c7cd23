//! Passes applied membership changes on to raft, and logs them.

use api::raftpb::{ConfChange, ConfChangeType};
use gocompat::log::LogLine;
use types::{LogIndex, MemberId};

use super::ApplyStage;
use crate::message::ToRaft;
use crate::router::Router;

impl ApplyStage {
    /// Reports an applied membership change to raft. A rejected change has the node ID `MemberId::NONE`.
    pub(super) fn conf_change_applied(&mut self, index: LogIndex, change: &ConfChange, router: &dyn Router) {
        let node_id = MemberId(change.node_id());
        if node_id != MemberId::NONE {
            self.log_change(change, router);
            let info = self.shared.cluster_info();
            let mut learners = info.members.iter().filter(|member| member.is_learner);
            let is_promotion = change.r#type() == ConfChangeType::ConfChangeAddNode
                && learners.any(|member| member.id == node_id);
            // Only the leader proposes promotions, and etcd's metric counts them on the proposing member (server.go,
            // promoteMember).
            if is_promotion && self.is_leader() {
                self.shared.counters.learners_promoted.add(1);
            }
        }
        let kind = u64::try_from(change.r#type.unwrap_or_default()).unwrap_or_default();
        router.to_raft(ToRaft::ConfApplied {
            index,
            change: raft::ConfChange {
                kind: raft::ConfChangeKind::from_wire(kind).unwrap_or_default(),
                node_id,
            },
        });
    }

    /// Logs a membership change with the same messages as etcd's `membership/cluster.go`.
    fn log_change(&self, change: &ConfChange, router: &dyn Router) {
        let id = MemberId(change.node_id());
        let line = |msg: &'static str| {
            LogLine::info(msg)
                .with_id("cluster-id", self.shared.cluster_id)
                .with_id("local-member-id", self.shared.member_id)
        };
        let kind = change.r#type();
        let now = self.replica.machine.membership().members.get(&id);
        // `cluster_info` is only updated after the current batch of entries, so it still shows the members from before
        // the change.
        let info = self.shared.cluster_info();
        let before = info.members.iter().find(|member| member.id == id);
        let hex = format!("{id:x}");
        router.log(match (kind, now, before) {
            (ConfChangeType::ConfChangeRemoveNode, _, before) => {
                let urls = before.map(|member| member.peer_urls.clone()).unwrap_or_default();
                line("removed member")
                    .with("removed-remote-peer-id", hex)
                    .with("removed-remote-peer-urls", urls)
                    .with(
                        "removed-remote-peer-is-learner",
                        before.is_some_and(|member| member.is_learner),
                    )
            }
            (ConfChangeType::ConfChangeUpdateNode, now, _) => line("updated member")
                .with("updated-remote-peer-id", hex)
                .with(
                    "updated-remote-peer-urls",
                    now.map(|member| member.peer_urls.clone()).unwrap_or_default(),
                )
                .with(
                    "updated-remote-peer-is-learner",
                    now.is_some_and(|member| member.is_learner),
                ),
            (ConfChangeType::ConfChangeAddNode, _, Some(_)) => {
                line("promote member").with("promoted-member-id", hex)
            }
            (_, now, _) => line("added member")
                .with("added-peer-id", hex)
                .with(
                    "added-peer-peer-urls",
                    now.map(|member| member.peer_urls.clone()).unwrap_or_default(),
                )
                .with(
                    "added-peer-is-learner",
                    now.is_some_and(|member| member.is_learner),
                ),
        });
    }
}
