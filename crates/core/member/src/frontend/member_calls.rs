//! Handles the calls that list, add, remove, update and promote cluster members.
//!
//! Changes that could cost the cluster its quorum are refused here, before they are proposed. Changes that conflict
//! with the current membership, such as adding a member twice, are refused later, when they are applied.

use std::time::Duration;

use api::error::{self, Code, Status};
use api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberUpdateRequest,
};
use api::method::Method;
use api::raftpb::{ConfChange, ConfChangeType};
use bytes::Bytes;
use prost::Message;
use state_machine::{Caller, ChangeContext, wire_member};
use types::MemberId;

use super::calls::{Answer, decode};
use super::{ApplyRequest, Context, Frontend, LeaderRequest, Origin, Outcome, RaftRequest, Token, WaitFor};
use crate::shared::{self, ClusterInfo};

/// A member counts as healthy after it has been connected for this long (etcd: server.go, HealthInterval).
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// A membership change that the member's own process asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reconfiguration {
    /// Adds a learner. Unlike a client, the caller chooses its ID.
    AddLearner {
        /// The new member's ID.
        id: MemberId,
        /// Its name.
        name: String,
        /// Its peer URLs.
        peer_urls: Vec<String>,
    },
    /// Promotes a learner. Only the leader accepts this.
    Promote(MemberId),
    /// Replaces a member's peer URLs.
    Update(MemberId, Vec<String>),
    /// Transfers leadership to a voter. Only the leader accepts this.
    TransferLeadership(MemberId),
    /// Removes a member.
    Remove(MemberId),
}

/// A promotion whose result is not known yet.
#[derive(Clone, Debug)]
pub(super) struct Promotion {
    learner: MemberId,
    origin: Origin,
    auth_token: Option<String>,
}

/// Whether the request is for a read replica.
fn adds_replica(request: &MemberAddRequest) -> bool {
    let first = request.peer_ur_ls.first();
    request.is_learner && first.is_some_and(|url| url == api::url::REPLICA_MARKER)
}

/// The peer URLs of a new member in the form in which they are stored.
pub(super) fn peer_urls(request: &MemberAddRequest) -> Result<Vec<String>, Status> {
    let urls = &request.peer_ur_ls[usize::from(adds_replica(request))..];
    let urls = api::url::parse_all(urls.iter().map(String::as_str));
    let urls = urls.map_err(|_| error::MEMBER_BAD_URLS)?;
    Ok(urls.iter().map(ToString::to_string).collect())
}

pub(super) fn changes_members(method: Method) -> bool {
    use Method::{MemberAdd, MemberPromote, MemberRemove, MemberUpdate};
    matches!(method, MemberAdd | MemberRemove | MemberUpdate | MemberPromote)
}

impl Frontend {
    /// The member list. Its header has no revision (etcd: v3rpc/member.go).
    pub(super) fn members(&self) -> Bytes {
        let members = self
            .shared
            .cluster_info()
            .members
            .iter()
            .map(wire_member)
            .collect();
        let response = MemberListResponse {
            header: Some(self.header().to_message()),
            members,
        };
        response.encode_to_vec().into()
    }

    pub(super) fn member_add(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: MemberAddRequest = decode(raw)?;
        let peer_urls = peer_urls(&request)?;
        let is_learner = request.is_learner;
        self.check_addition(&request)?;
        let member = state_machine::Member {
            id: new_member_id(
                &peer_urls,
                self.unix_seconds(),
                &self.shared.cluster_info().members,
                adds_replica(&request),
            ),
            peer_urls: peer_urls.clone(),
            is_learner,
            ..state_machine::Member::default()
        };
        let kind = match is_learner {
            true => ConfChangeType::ConfChangeAddLearnerNode,
            false => ConfChangeType::ConfChangeAddNode,
        };
        let change = change(kind, &member, false);
        let wants = WaitFor::Added {
            member: Box::new(Member {
                id: member.id.0,
                peer_ur_ls: peer_urls,
                is_learner,
                ..Member::default()
            }),
        };
        Ok(self.propose_change(token, change, wants, context))
    }

    pub(super) fn member_remove(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let id = MemberId(decode::<MemberRemoveRequest>(raw)?.id);
        self.check_removal(id)?;
        let change = ConfChange {
            r#type: Some(ConfChangeType::ConfChangeRemoveNode as i32),
            node_id: Some(id.0),
            ..ConfChange::default()
        };
        Ok(self.propose_change(token, change, WaitFor::Done, context))
    }

    pub(super) fn reconfigure(&mut self, token: Token, wanted: Reconfiguration, context: &Context) -> Answer {
        match wanted {
            // A learner can't endanger the quorum, so we skip the health check that etcd's API makes.
            Reconfiguration::AddLearner { id, name, peer_urls } => {
                self.check_learner_count_is_agreed()?;
                let request = MemberAddRequest {
                    peer_ur_ls: peer_urls,
                    is_learner: true,
                };
                let member = state_machine::Member {
                    id,
                    name,
                    peer_urls: self::peer_urls(&request)?,
                    is_learner: true,
                    ..state_machine::Member::default()
                };
                let change = change(ConfChangeType::ConfChangeAddLearnerNode, &member, false);
                Ok(self.propose_change(token, change, WaitFor::Done, context))
            }
            Reconfiguration::Promote(id) => Ok(self.promote(token, id, Origin::Peer, context)),
            Reconfiguration::Update(MemberId(id), peer_ur_ls) => {
                let request = MemberUpdateRequest { id, peer_ur_ls };
                self.member_update(token, request.encode_to_vec().into(), context)
            }
            Reconfiguration::TransferLeadership(id) => self.move_leader(token, id, context),
            Reconfiguration::Remove(MemberId(id)) => {
                self.member_remove(token, MemberRemoveRequest { id }.encode_to_vec().into(), context)
            }
        }
    }

    /// Refuses a membership change that could leave the cluster without a quorum. Clients get the error at once, even
    /// if there is no leader.
    pub(super) fn check_member_change(&self, method: Method, raw: &Bytes) -> Result<(), Status> {
        match method {
            Method::MemberAdd => {
                let request: MemberAddRequest = decode(raw.clone())?;
                peer_urls(&request)?;
                self.check_addition(&request)
            }
            Method::MemberRemove => {
                self.check_removal(MemberId(decode::<MemberRemoveRequest>(raw.clone())?.id))
            }
            _ => Ok(()),
        }
    }

    /// Whether a call adds a voter, or removes a member that isn't known to be a learner.
    pub(super) fn changes_voters(&self, method: Method, raw: &Bytes) -> bool {
        let is_learner = |id| {
            let info = self.shared.cluster_info();
            info.members
                .iter()
                .any(|member| member.id == MemberId(id) && member.is_learner)
        };
        match method {
            Method::MemberAdd => decode(raw.clone()).is_ok_and(|it: MemberAddRequest| !it.is_learner),
            Method::MemberRemove => {
                decode(raw.clone()).is_ok_and(|it: MemberRemoveRequest| !is_learner(it.id))
            }
            _ => false,
        }
    }

    fn check_addition(&self, request: &MemberAddRequest) -> Result<(), Status> {
        let is_learner = request.is_learner;
        if adds_replica(request) {
            return self.check_replicas_are_known();
        }
        if is_learner {
            self.check_learner_count_is_agreed()?;
        } else if self.config.has_auto_cluster && count(&self.shared.cluster_info(), None).0 == 1 {
            // The new process would wait for a leader to admit it, and there can't be one without its vote.
            let text = "mainstay: with --auto-cluster, a second voter that is added by hand would stop the cluster; \
                        add it to the list and start it instead";
            return Err(Status::with(Code::FailedPrecondition, text));
        }
        if self.config.strict_reconfig_check && !is_learner && !may_add_voter(&self.shared.cluster_info()) {
            return Err(error::MEMBER_NOT_ENOUGH_STARTED);
        }
        if self.config.strict_reconfig_check && !self.may_add() {
            return Err(error::UNHEALTHY);
        }
        Ok(())
    }

    /// Refuses a new read replica unless every member is known to support it. The existing replicas are not asked, so
    /// that a dead one doesn't block the next.
    fn check_replicas_are_known(&self) -> Result<(), Status> {
        let info = self.shared.cluster_info();
        if let Some(old) = self.member_without_replicas(&info) {
            let text = format!(
                "mainstay: read replicas need Mainstay on every member, but {} runs etcd; \
                 upgrade it first",
                label(old)
            );
            return Err(Status::with(Code::FailedPrecondition, text));
        }
        let mut asked = info.members.iter().filter(|member| !member.id.is_replica());
        match asked.find(|member| self.shared.knows_replicas(member.id).is_none()) {
            Some(silent) => Err(Status::with(
                Code::Unavailable,
                format!(
                    "mainstay: cannot tell whether {} supports read replicas, because it has not answered; start it or \
                     remove it",
                    label(silent)
                ),
            )),
            None => Ok(()),
        }
    }

    /// Refuses a learner if some member would count the read replicas against its learner limit. That member could
    /// reject an entry that all others apply.
    fn check_learner_count_is_agreed(&self) -> Result<(), Status> {
        let info = self.shared.cluster_info();
        let has_replicas = info.members.iter().any(|member| member.id.is_replica());
        match self.member_without_replicas(&info).filter(|_| has_replicas) {
            Some(old) => Err(Status::with(
                Code::FailedPrecondition,
                format!(
                    "mainstay: cannot add a learner, because the cluster has read replicas and {} runs etcd; \
                     upgrade that member or remove the replicas",
                    label(old)
                ),
            )),
            None => Ok(()),
        }
    }

    /// A member that is known to run a program without read replicas.
    fn member_without_replicas<'a>(&self, info: &'a ClusterInfo) -> Option<&'a shared::MemberInfo> {
        let mut members = info.members.iter();
        members.find(|member| self.shared.knows_replicas(member.id) == Some(false))
    }

    fn check_removal(&self, id: MemberId) -> Result<(), Status> {
        let info = self.shared.cluster_info();
        if self.config.strict_reconfig_check && !may_remove(&info, id) {
            return Err(error::MEMBER_NOT_ENOUGH_STARTED);
        }
        if self.config.strict_reconfig_check && !self.may_do_without(&info, id) {
            return Err(error::UNHEALTHY);
        }
        // Never remove the last voter. etcd accepts such a request, but then panics when it applies the entry, and
        // again at every restart.
        let mut voters = info.members.iter().filter(|member| !member.is_learner);
        if voters.next().is_some_and(|member| member.id == id) && voters.next().is_none() {
            return Err(error::MEMBER_NOT_ENOUGH_STARTED);
        }
        Ok(())
    }

    /// The number of healthy voters. This member always counts as healthy.
    fn connected(&self, info: &ClusterInfo) -> usize {
        let connected = |id: MemberId| {
            let since = self.shared.working_since(id);
            id == self.config.member_id || since.is_some_and(|since| since + HEALTH_INTERVAL < self.now)
        };
        let voters = info.members.iter().filter(|member| !member.is_learner);
        voters.filter(|member| connected(member.id)).count()
    }

    /// Whether the healthy voters would still form a quorum after adding a voter that hasn't started yet (etcd:
    /// util.go, isConnectedToQuorumAfterAddingNewMemberSince).
    fn may_add(&self) -> bool {
        let info = self.shared.cluster_info();
        let (voters, _) = count(&info, None);
        voters == 1 || self.connected(&info) >= quorum(voters + 1)
    }

    /// Whether member `id` can be removed safely: it is a learner, it is disconnected anyway, or the other healthy
    /// voters form a quorum (etcd: server.go, mayRemoveMember).
    fn may_do_without(&self, info: &ClusterInfo, id: MemberId) -> bool {
        let mut learners = info.members.iter().filter(|member| member.is_learner);
        if learners.any(|member| member.id == id)
            || id != self.config.member_id && self.shared.active_since(id).is_none()
        {
            return true;
        }
        let (voters, _) = count(info, None);
        // A member with a full disk isn't among the healthy ones, but the quorum may still depend on it.
        let is_counted = id == self.config.member_id || self.shared.working_since(id).is_some();
        self.connected(info) >= quorum(voters.saturating_sub(1)) + usize::from(is_counted)
    }

    pub(super) fn member_update(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: MemberUpdateRequest = decode(raw)?;
        let id = MemberId(request.id);
        // Refuse invalid URLs. etcd accepts them here, but then panics when it applies the entry, and again at every
        // restart.
        if api::url::parse_all(request.peer_ur_ls.iter().map(String::as_str)).is_err() {
            let info = self.shared.cluster_info();
            return Err(match info.members.iter().any(|member| member.id == id) {
                true => error::MEMBER_BAD_URLS,
                false => error::MEMBER_NOT_FOUND,
            });
        }
        let member = state_machine::Member {
            id,
            peer_urls: request.peer_ur_ls,
            ..state_machine::Member::default()
        };
        let change = change(ConfChangeType::ConfChangeUpdateNode, &member, false);
        Ok(self.propose_change(token, change, WaitFor::Done, context))
    }

    pub(super) fn member_promote(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let learner = MemberId(decode::<MemberPromoteRequest>(raw)?.id);
        Ok(self.promote(token, learner, Origin::Client, context))
    }

    /// Starts promoting a learner. The request goes to the local raft stage first, which refuses it if another member
    /// is the leader.
    pub(super) fn promote(
        &mut self,
        token: Token,
        learner: MemberId,
        origin: Origin,
        context: &Context,
    ) -> Outcome {
        if learner.is_replica() {
            return Outcome::Done(Err(Status::new(
                Code::FailedPrecondition,
                "mainstay: a read replica is never promoted; to make it a voter, remove it, empty its data directory \
                 and start it again without --replica",
            )));
        }
        let credentials = context.credentials.as_deref();
        let promotion = Promotion {
            learner,
            origin,
            auth_token: credentials.and_then(|credentials| credentials.token.clone()),
        };
        let id = self.wait(
            token,
            WaitFor::Promoted(promotion),
            self.consensus_deadline(context),
        );
        self.propose_promotion(id, learner);
        Outcome::Pending
    }

    fn propose_promotion(&mut self, id: u64, learner: MemberId) {
        let allowed = !self.config.strict_reconfig_check || may_promote(&self.shared.cluster_info());
        let refusal = (!allowed).then_some(error::MEMBER_NOT_ENOUGH_STARTED);
        let member = state_machine::Member {
            id: learner,
            ..state_machine::Member::default()
        };
        let mut change = change(ConfChangeType::ConfChangeAddNode, &member, true);
        change.id = Some(id);
        self.to_raft.push(RaftRequest::Promote { id, change, refusal });
    }

    /// Handles the local result of a promotion. If this member isn't the leader, a client's request is forwarded,
    /// because only the leader knows whether the learner has caught up (etcd: server.go, PromoteMember).
    pub(super) fn promotion_done(&mut self, id: u64, promotion: Promotion, result: Result<Bytes, Status>) {
        match result {
            Err(status) if status == error::NOT_LEADER && promotion.origin == Origin::Client => {
                self.to_apply.push(ApplyRequest::Leader {
                    id,
                    request: LeaderRequest::Promote {
                        member: promotion.learner,
                    },
                    origin: Origin::Client,
                    caller: Caller::default(),
                    auth_token: promotion.auth_token,
                });
            }
            result => self.finish_as(id, result, true),
        }
    }

    /// Handles the leader's reply to a forwarded promotion.
    pub(super) fn promoted(&mut self, id: u64, result: Result<Vec<shared::MemberInfo>, Status>) {
        let Some(WaitFor::Promoted(promotion)) = self.waiting.get(&id).map(|waiting| &waiting.what) else {
            return;
        };
        let member = promotion.learner;
        match result {
            // This member has become the leader in the meantime, so propose the promotion here.
            Err(status) if status == error::NOT_LEADER => self.propose_promotion(id, member),
            Err(status) => self.finish(id, Err(status)),
            Ok(members) => {
                let response = MemberPromoteResponse {
                    header: Some(
                        self.header()
                            .with_revision(self.views.peek().revision)
                            .to_message(),
                    ),
                    members: members.iter().map(wire_member).collect(),
                };
                self.finish_as(id, Ok(response.encode_to_vec().into()), true);
            }
        }
    }

    fn propose_change(
        &mut self,
        token: Token,
        mut change: ConfChange,
        wants: WaitFor,
        context: &Context,
    ) -> Outcome {
        let id = self.ids.next_id();
        change.id = Some(id);
        let waiting = self.wait_as(id, token, wants, self.consensus_deadline(context));
        waiting.is_change = true;
        self.to_raft.push(RaftRequest::ProposeConfChange { id, change });
        Outcome::Pending
    }

    /// The approximate wall-clock time, which is only used to make new member IDs unique.
    fn unix_seconds(&self) -> i64 {
        let millis = u128::from(self.config.start_unix_ms) + self.now.since_start().as_millis();
        i64::try_from(millis / 1000).unwrap_or(i64::MAX)
    }
}

/// Derives the ID of a new member from its peer URLs and the current time.
///
/// A member uses the low 15 bits of its ID as the prefix of its lease IDs, and the low 16 bits as the prefix of its
/// request IDs. If an existing member has the same low bits, we try later timestamps to avoid collisions.
fn new_member_id(
    peer_urls: &[String],
    seconds: i64,
    members: &[shared::MemberInfo],
    is_replica: bool,
) -> MemberId {
    const LOW: u64 = (1 << 15) - 1;
    const LATER_MAX: i64 = 64;
    // Replicas hash a token of their own. Otherwise a replica and the ordinary member that replaces it within the same
    // second would have different IDs with the same low bits, and so could generate the same request IDs.
    let token = if is_replica { "replica" } else { "" };
    let at = |later| {
        let id = state_machine::member_id(peer_urls, token, Some(seconds.saturating_add(later)));
        if is_replica { id.to_replica() } else { id }
    };
    // A member with exactly this ID doesn't count as a collision. It means that the same member is being added twice
    // within a second, and keeping the ID lets the apply stage refuse the duplicate with etcd's error.
    let is_free = |id: &MemberId| {
        let mut others = members.iter().filter(|member| member.id != *id);
        others.all(|member| (member.id.0 ^ id.0) & LOW != 0)
    };
    (0..LATER_MAX).map(at).find(is_free).unwrap_or_else(|| at(0))
}

/// Builds a membership change that carries `member` in its `context` field. For a promotion, the context contains only
/// the member's ID.
fn change(kind: ConfChangeType, member: &state_machine::Member, is_promote: bool) -> ConfChange {
    let context = ChangeContext {
        member: member.clone(),
        is_promote,
    };
    ConfChange {
        r#type: Some(kind as i32),
        node_id: Some(member.id.0),
        context: Some(context.to_json().into()),
        ..ConfChange::default()
    }
}

/// Makes a MemberAddResponse from the member list.
pub(super) fn added_answer(member: &Member, members: Bytes) -> Bytes {
    let list = MemberListResponse::decode(members).unwrap_or_default();
    let response = MemberAddResponse {
        header: list.header,
        member: Some(member.clone()),
        members: list.members,
    };
    response.encode_to_vec().into()
}

/// Returns the number of voters and the number of voters that have started, not counting `except`.
fn count(info: &ClusterInfo, except: Option<MemberId>) -> (usize, usize) {
    let voters = info
        .members
        .iter()
        .filter(|member| !member.is_learner && Some(member.id) != except);
    let started = voters.clone().filter(|member| !member.name.is_empty()).count();
    (voters.count(), started)
}

/// The name and ID of a member, for an error message.
fn label(member: &shared::MemberInfo) -> String {
    match member.name.as_str() {
        "" => format!("member {:x}", member.id),
        name => format!("{name} ({:x})", member.id),
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether enough voters have started to add another one (etcd: membership/cluster.go, IsReadyToAddVotingMember). A
/// cluster of one member always accepts a second one.
fn may_add_voter(info: &ClusterInfo) -> bool {
    let (voters, started) = count(info, None);
    (voters, started) == (1, 1) || started >= quorum(voters + 1)
}

/// Whether enough voters have started to form a quorum without member `id` (etcd: IsReadyToRemoveVotingMember). A
/// learner can always be removed.
fn may_remove(info: &ClusterInfo, id: MemberId) -> bool {
    let (voters, started) = count(info, Some(id));
    let mut learners = info.members.iter().filter(|member| member.is_learner);
    learners.any(|member| member.id == id) || started >= quorum(voters)
}

/// Whether enough voters have started to promote a learner (etcd: IsReadyToPromoteMember).
fn may_promote(info: &ClusterInfo) -> bool {
    let (voters, started) = count(info, None);
    started + 1 >= quorum(voters + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a cluster with one member per letter, with IDs from 1. `V` is a voter that has started, `v` is a voter
    /// that has not, and `l` is a learner.
    fn info(members: &str) -> ClusterInfo {
        let members = members.bytes().zip(1..).map(|(kind, id)| shared::MemberInfo {
            id: MemberId(id),
            name: if kind == b'V' { "x".into() } else { String::new() },
            is_learner: kind == b'l',
            ..shared::MemberInfo::default()
        });
        ClusterInfo {
            members: members.collect(),
            ..ClusterInfo::default()
        }
    }

    #[test]
    fn a_new_member_id_has_unique_low_bits() {
        let urls = ["http://10.0.0.4:2380".to_owned()];
        let id_at = |seconds| state_machine::member_id(&urls, "", Some(seconds));
        let mut members = info("VV").members;
        assert_eq!(new_member_id(&urls, 5, &members, false), id_at(5));
        members[0].id = MemberId(id_at(5).0 ^ 1 << 60);
        assert_eq!(new_member_id(&urls, 5, &members, false), id_at(6));
        members[1].id = MemberId(id_at(6).0 ^ 1 << 15);
        assert_eq!(new_member_id(&urls, 5, &members, false), id_at(7));
        // The same member is added twice within a second.
        members[1].id = id_at(7);
        assert_eq!(new_member_id(&urls, 7, &members, false), id_at(7));
        // A replica and its successor are never members at the same time.
        assert_ne!(new_member_id(&urls, 5, &[], true).0 as u16, id_at(5).0 as u16);
    }

    #[test]
    fn changes_that_could_cost_the_quorum_are_found() {
        for (members, add, remove_first, promote) in [
            ("V", true, false, true),
            ("v", false, false, false),
            ("Vl", true, false, true),
            ("VV", true, true, true),
            ("Vv", false, false, true),
            ("VVV", true, true, true),
            ("VVv", false, false, true),
            ("Vvv", false, false, false),
            ("lV", true, true, true),
        ] {
            let info = info(members);
            assert_eq!(may_add_voter(&info), add, "add to {members}");
            assert_eq!(
                may_remove(&info, MemberId(1)),
                remove_first,
                "remove the first of {members}"
            );
            assert_eq!(may_promote(&info), promote, "promote in {members}");
        }
    }
}
