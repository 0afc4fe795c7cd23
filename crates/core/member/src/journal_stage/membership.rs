//! Joins and leaves the cluster, takes over from a leader that is down, and removes members that are gone.
//!
//! A member is *listed* in the engine from its first resume, and has *joined* once the log has the entry that adds it.
//! It disappears in the same order, so a member that has joined but isn't listed is gone for good.

use std::time::Duration;

use api::clock::Instant;
use api::raftpb::{ConfChange, ConfChangeType};
use bytes::Bytes;
use gocompat::log::LogLine;
use journal_protocol::{Append, Overview};
use prost::Message;
use state_machine::ChangeContext;
use types::{LogIndex, MemberId};
use wal::EntryKind;

use super::JournalStage;
use super::outbox::Proposal;
use crate::ids::unused_id;
use crate::message::{FrontendEvent, Leadership, ToApply};
use crate::router::Router;
use crate::shared::{ClusterInfo, MemberInfo};

/// How long a leader with a bad disk keeps the leadership when that comes back to it, because all disks are bad.
const HANDOVER_PAUSE: Duration = Duration::from_secs(10);

impl JournalStage {
    pub(super) fn leads(&self) -> bool {
        self.announced.leader == self.shared.member_id
    }

    /// The member's first batch, which also removes its predecessor on this data directory.
    pub(super) fn join(&mut self) -> Append {
        let member = MemberInfo {
            id: self.shared.member_id,
            name: self.profile.name.clone(),
            client_urls: self.profile.client_urls.clone(),
            ..MemberInfo::default()
        };
        let context = ChangeContext {
            member,
            is_promote: false,
        };
        let addition = ConfChange {
            r#type: Some(ConfChangeType::ConfChangeAddNode as i32),
            context: Some(context.to_json().into()),
            ..self.change_of(self.shared.member_id)
        };
        let removal = self.predecessor.map(|id| self.removal_of(id));
        self.outbox
            .send_changes(removal.into_iter().chain([addition.encode_to_vec().into()]))
    }

    pub(super) fn removal_of(&self, id: MemberId) -> Bytes {
        let removal = ConfChange {
            r#type: Some(ConfChangeType::ConfChangeRemoveNode as i32),
            ..self.change_of(id)
        };
        removal.encode_to_vec().into()
    }

    fn change_of(&self, id: MemberId) -> ConfChange {
        ConfChange {
            id: Some(unused_id(self.shared.member_id)),
            node_id: Some(id.0),
            ..ConfChange::default()
        }
    }

    /// The members that could lead instead of this one, each after its applied index.
    fn candidates(&self) -> impl Iterator<Item = (LogIndex, MemberId)> {
        let info = self.shared.cluster_info();
        self.roster
            .living()
            .filter(move |(_, id)| info.members.iter().any(|member| member.id == *id))
    }

    /// The member to which we should hand over, because we can't do the leader's duties.
    fn deputy(&mut self, now: Instant) -> Option<MemberId> {
        let best = self.candidates().max();
        if let Some((_, best)) =
            best.filter(|(applied, _)| self.lags(now) && *applied > self.shared.applied())
        {
            return Some(best);
        }
        let has_bad_disk =
            self.file_full || self.shared.raft_status.data_file_is_stalled() || self.snapshots.keep_failing();
        if !has_bad_disk || self.handed_over_at.is_some_and(|at| now < at + HANDOVER_PAUSE) {
            return None;
        }
        // We know nothing of the others' disks, so the leadership goes round in the order of IDs until it finds a good one.
        let ids = self.candidates().map(|(_, id)| id);
        let next = ids.min_by_key(|id| id.0.wrapping_sub(self.shared.member_id.0))?;
        (self.handed_over_at, self.snapshots.failures) = (Some(now), 0);
        Some(next)
    }

    /// The member to which a leader hands over when it stops. The roster is up to a second old, so if it has no
    /// candidate, a member that has joined since then will do.
    pub(super) fn heir(&self) -> Option<MemberId> {
        let info = self.shared.cluster_info();
        let mut ids = info.members.iter().map(|member| member.id);
        let newcomer = ids.find(|id| *id != self.shared.member_id && !self.roster.is_listed(*id));
        self.candidates().max().map(|(_, id)| id).or(newcomer)
    }

    /// Acts on a new list of members. `joined` is the membership from before the list was requested.
    pub(super) fn review_members(
        &mut self,
        overview: Overview,
        joined: &ClusterInfo,
        now: Instant,
        router: &dyn Router,
    ) {
        let own = self.shared.member_id;
        self.roster.update(&overview.members, own, now);
        self.shared.set_active(self.roster.active());
        self.state().update(|status| {
            (status.members, status.snapshot_bytes) = (overview.members, overview.snapshot_bytes);
        });
        if self.stop_by.is_some() || !self.has_joined {
            return;
        }
        router.to_apply(ToApply::PeerVersions(self.roster.versions()));
        let leader = self.last.leader;
        if leader != own {
            if !self.roster.can_lead(leader) && !self.lags(now) {
                self.election = Some((self.last.term, own));
            }
            return;
        }
        if let Some(deputy) = self.deputy(now) {
            self.election = Some((self.last.term, deputy));
        }
        let ids = joined.members.iter().map(|member| member.id);
        let gone: Vec<MemberId> = ids
            .filter(|id| *id != own && !self.roster.is_listed(*id))
            .collect();
        for id in gone {
            self.outbox.push(Proposal {
                id: unused_id(own),
                kind: EntryKind::ConfChange,
                data: self.removal_of(id),
                until: now + self.config.request_timeout(),
                term: None,
                expiry: None,
            });
        }
    }

    /// Tells the rest of the member who leads. Nobody does, as far as this member is concerned, until it has joined and
    /// while it is out of touch with the journal.
    pub(super) fn announce_leader(&mut self, is_in_touch: bool, router: &dyn Router) -> bool {
        let leadership = Leadership {
            term: self.position.term,
            leader: match is_in_touch && self.has_joined {
                true => self.position.leader,
                false => MemberId::NONE,
            },
        };
        let before = std::mem::replace(&mut self.announced, leadership);
        if before == leadership {
            return false;
        }
        let Leadership { term, leader } = leadership;
        self.shared.raft_status.set_leader(term, leader);
        if leader != before.leader && leader != MemberId::NONE {
            self.shared.counters.leader_changes.add(1);
            router.log(
                LogLine::info("the journal has a leader")
                    .with_id("local-member-id", self.shared.member_id)
                    .with_id("leader-id", leader)
                    .with("term", term),
            );
        }
        router.to_apply(ToApply::Leadership(leadership));
        self.tell_fronts(&FrontendEvent::LeaderChanged, router);
        true
    }
}
