//! Simulates the calls that a follower forwards to the leader: lease renewals, TTL queries and learner promotions. As
//! in the server's transport, a call to an unreachable leader times out.

use std::collections::BTreeMap;
use std::time::Duration;

use api::error::{self, Status};
use api::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveResponse, MemberPromoteResponse};
use bytes::Bytes;
use member::frontend::{Context, LeaseInfo, Outcome, PeerRequest, Token};
use member::{LeaderRequest, LeaderResponse, MemberInfo, ToApply};
use prost::Message;
use types::MemberId;

use crate::actor::Caller;
use crate::coverage::Counter;
use crate::simulation::{Event, Simulation};

/// The index of the front thread that handles calls forwarded by other members.
const FRONT: usize = 0;

/// The time until an unanswered call fails.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the leader, or the response.
pub(crate) struct LeaderCall {
    /// The sender's node index and process incarnation.
    pub(crate) from: (usize, u64),
    /// The node that receives the request. `None` if the simulator does not know the member.
    pub(crate) to: Option<usize>,
    pub(crate) id: u64,
    pub(crate) request: LeaderRequest,
    pub(crate) response: Option<LeaderResponse>,
}

impl Simulation {
    pub(crate) fn send_leader_call(&mut self, call: LeaderCall) {
        let arrival = call.to.and_then(|to| {
            let arrivals = self.network.arrivals(call.from.0, to, &mut self.rng);
            arrivals.first().copied()
        });
        match arrival {
            Some(delay) => self.after(delay, Event::LeaderCall(Box::new(call))),
            None => self.no_answer(call),
        }
    }

    /// A request or a response arrives.
    pub(crate) fn deliver_leader_call(&mut self, mut call: LeaderCall) {
        if let Some(response) = call.response.take() {
            let (node_index, incarnation) = call.from;
            self.trace.count(Counter::LeaderCalls);
            return self.apply(
                node_index,
                incarnation,
                ToApply::LeaderResponse {
                    id: call.id,
                    response,
                },
            );
        }
        let to = call.to.unwrap_or(call.from.0);
        let node = &mut self.nodes[to];
        let (local, incarnation) = (node.local(self.now), node.incarnation);
        let awake = node.paused_until <= self.now;
        let Some(running) = node.running.as_mut().filter(|_| awake) else {
            return self.no_answer(call);
        };
        let request = PeerRequest::Leader(call.request);
        let token = running.token(FRONT, Caller::Peer);
        let context = Context {
            deadline: Some(local + TIMEOUT),
            ..Context::default()
        };
        let outcome = running.fronts[FRONT].peer_call(token, request, &context, local);
        running.drain_front(FRONT);
        if let Outcome::Done(result) = outcome {
            running.callers[FRONT].remove(&token);
            self.send_back(call, result);
        } else {
            self.peer_calls.insert((to, incarnation, token), call);
        }
        self.process_output(to);
    }

    /// Sends the leader's response back to the member that forwarded the call.
    pub(crate) fn peer_call_done(&mut self, node_index: usize, token: Token, result: Result<Bytes, Status>) {
        let incarnation = self.nodes[node_index].incarnation;
        if let Some(call) = self.peer_calls.remove(&(node_index, incarnation, token)) {
            self.send_back(call, result);
        }
    }

    /// Fails the forwarded calls that a node was still handling when its process ended.
    pub(crate) fn end_peer_calls(&mut self, node_index: usize) {
        let (dead, living) = std::mem::take(&mut self.peer_calls)
            .into_iter()
            .partition(|((to, _, _), _)| *to == node_index);
        self.peer_calls = living;
        let dead: BTreeMap<_, LeaderCall> = dead;
        for call in dead.into_values() {
            self.no_answer(call);
        }
    }

    fn send_back(&mut self, mut call: LeaderCall, result: Result<Bytes, Status>) {
        let to = call.to.unwrap_or(call.from.0);
        match self.network.arrivals(to, call.from.0, &mut self.rng).first() {
            Some(delay) => {
                call.response = Some(response(call.request, result));
                self.after(*delay, Event::LeaderCall(Box::new(call)));
            }
            None => self.no_answer(call),
        }
    }

    fn no_answer(&mut self, mut call: LeaderCall) {
        call.response = Some(LeaderResponse::Silent);
        self.after(TIMEOUT, Event::LeaderCall(Box::new(call)));
    }
}

/// Converts a response as the server's transport does.
fn response(request: LeaderRequest, result: Result<Bytes, Status>) -> LeaderResponse {
    let final_refusals = [
        error::LEARNER_NOT_READY,
        error::MEMBER_NOT_FOUND,
        error::MEMBER_NOT_LEARNER,
    ];
    let bytes = match (request, result) {
        (_, Ok(bytes)) => bytes,
        (LeaderRequest::Promote { .. }, Err(status)) if final_refusals.contains(&status) => {
            return LeaderResponse::Refused(status);
        }
        (_, Err(status)) if status == error::LEASE_NOT_FOUND => return LeaderResponse::NoLease,
        (_, Err(_)) => return LeaderResponse::Silent,
    };
    match request {
        LeaderRequest::Renew { .. } => match LeaseKeepAliveResponse::decode(bytes) {
            Ok(response) => LeaderResponse::Renewed(response.ttl),
            Err(_) => LeaderResponse::Silent,
        },
        LeaderRequest::TimeToLive { .. } => match LeaseTimeToLiveResponse::decode(bytes) {
            Ok(response) => LeaderResponse::Lease(LeaseInfo {
                remaining_seconds: response.ttl,
                granted_seconds: response.granted_ttl,
                keys: response.keys,
            }),
            Err(_) => LeaderResponse::Silent,
        },
        LeaderRequest::Promote { .. } => match MemberPromoteResponse::decode(bytes) {
            Ok(response) => LeaderResponse::Promoted(response.members.into_iter().map(member).collect()),
            Err(_) => LeaderResponse::Silent,
        },
    }
}

fn member(wire: api::etcdserverpb::Member) -> MemberInfo {
    MemberInfo {
        id: MemberId(wire.id),
        name: wire.name,
        peer_urls: wire.peer_ur_ls,
        client_urls: wire.client_ur_ls,
        is_learner: wire.is_learner,
    }
}
