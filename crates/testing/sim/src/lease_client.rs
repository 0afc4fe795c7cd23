//! Clients that keep a lease alive for a while and then crash. A lease must not expire while its client renews it on
//! time, and must expire after the client has crashed.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb as pb;
use api::method::Method;
use bytes::Bytes;
use member::frontend::{Context, Outcome, Token};
use prost::Message;
use types::{LeaseId, Term};

use crate::actor::{Actor, Caller, Connection};
use crate::coverage::Counter;
use crate::identity::Identity;
use crate::node::FRONTS;
use crate::plan::Plan;
use crate::simulation::{Event, Simulation};

/// The user for lease clients. It needs no permissions, because its leases have no keys.
const USER: &str = "lessee";

#[derive(Clone, Copy, Debug)]
pub struct HeldLease {
    id: LeaseId,
    ttl: Duration,
    /// When the client sent its last acknowledged renewal. The lease must last for at least its TTL from this time.
    pub since: Instant,
    /// How many clock jumps the run had injected when that renewal was sent.
    jumps: u64,
    /// The newest term that had a leader when the lease was last renewed.
    term: Term,
    client_died: bool,
}

pub struct LeaseClient {
    name: usize,
    rng: fastrand::Rng,
    held: Option<HeldLease>,
    grants: i64,
    /// A grant request that is still waiting for its response.
    pending_grant: Option<(Connection, HeldLease)>,
    stream: Option<Connection>,
    /// For each unanswered renewal, when it was sent and how many clock jumps had happened by then.
    renewals: VecDeque<(Instant, u64)>,
}

impl LeaseClient {
    pub fn new(name: usize, plan: &Plan) -> LeaseClient {
        LeaseClient {
            name,
            rng: plan.rng(&format!("lessee {name}")),
            held: None,
            grants: 0,
            pending_grant: None,
            stream: None,
            renewals: VecDeque::new(),
        }
    }

    /// Drops the connections to a node whose process has ended.
    pub fn forget(&mut self, node_index: usize) {
        self.pending_grant.take_if(|(at, _)| at.node_index == node_index);
        if self.stream.take_if(|at| at.node_index == node_index).is_some() {
            self.renewals.clear();
        }
    }

    /// If this client has crashed while holding a lease, returns the lease ID and the time by which it must have
    /// expired.
    pub fn overdue(&self, since: Instant, timeout: Duration) -> Option<(LeaseId, Instant)> {
        let held = self.held.filter(|held| held.client_died)?;
        Some((held.id, since.max(held.since) + held.ttl + timeout))
    }
}

impl Simulation {
    fn clock_jumps(&self) -> u64 {
        self.trace.counted(Counter::ClockJumps)
    }

    fn newest_term(&self) -> Term {
        self.state_checker
            .leaders
            .last_key_value()
            .map_or(Term::ZERO, |(term, _)| *term)
    }

    /// The node that believes it is the leader in the newest term, or a random node if there is none.
    pub(crate) fn leader_node(&mut self) -> usize {
        let leads = |node_index: &usize| {
            let running = self.nodes[*node_index].running.as_ref();
            running.and_then(|running| {
                let shared = &running.member.shared;
                (shared.raft_status.leader() == shared.member_id).then(|| shared.raft_status.term())
            })
        };
        let newest = (0..self.nodes.len())
            .filter(|node_index| leads(node_index).is_some())
            .max_by_key(leads);
        match newest {
            Some(node_index) => node_index,
            None => self.rng.usize(0..self.nodes.len()),
        }
    }

    pub(crate) fn lease_client_acts(&mut self, lease_client: usize) {
        let again = Duration::from_millis(self.lease_clients[lease_client].rng.u64(30..150));
        self.after(again, Event::Act(Actor::LeaseClient(lease_client)));
        match self.lease_clients[lease_client].held {
            None if self.settling || self.lease_clients[lease_client].pending_grant.is_some() => {}
            None => self.take_lease(lease_client),
            Some(held) if held.client_died => self.end_renewals(lease_client),
            Some(held) => {
                let waits = self.now - held.since >= held.ttl / 3;
                let sent = self.lease_clients[lease_client].renewals.back().copied();
                let is_due = sent.is_none_or(|(sent, _)| self.now - sent >= held.ttl / 4);
                if waits && is_due {
                    self.renew_lease(lease_client, held);
                }
            }
        }
    }

    fn take_lease(&mut self, lease_client: usize) {
        let node_index = self.rng.usize(0..self.nodes.len());
        let actor = &mut self.lease_clients[lease_client];
        let front = actor.rng.usize(0..FRONTS);
        let ttl = actor.rng.i64(2..7);
        actor.grants += 1;
        let id = LeaseId(1_000_000 * (actor.name as i64 + 1) + actor.grants);
        let held = HeldLease {
            id,
            ttl: Duration::from_secs(ttl.unsigned_abs()),
            since: self.now,
            jumps: self.clock_jumps(),
            term: self.newest_term(),
            client_died: false,
        };
        let request = pb::LeaseGrantRequest { ttl, id: id.0 };
        let Some((at, local)) = self.connect(node_index, front, Actor::LeaseClient(lease_client)) else {
            return;
        };
        let front = at.front;
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let context = Context {
            deadline: Some(local + Duration::from_secs(6)),
            ..Identity::certificate(USER).context()
        };
        let message: Bytes = request.encode_to_vec().into();
        let outcome = running.fronts[front].call(at.token, Method::LeaseGrant, message, context, local);
        running.drain_front(front);
        if outcome == Outcome::Pending {
            self.lease_clients[lease_client].pending_grant = Some((at, held));
        } else {
            running.callers[front].remove(&at.token);
        }
        self.process_output(node_index);
    }

    /// Opens a connection to a node, if its process runs and is not paused. Also returns the local time of the process.
    pub(crate) fn connect(
        &mut self,
        node_index: usize,
        front: usize,
        actor: Actor,
    ) -> Option<(Connection, Instant)> {
        let node = &mut self.nodes[node_index];
        let (local, incarnation) = (node.local(self.now), node.incarnation);
        let awake = node.paused_until <= self.now;
        let running = node.running.as_mut().filter(|_| awake)?;
        let front = running.front(front);
        let token = running.token(front, Caller::Actor(actor));
        let connection = Connection {
            node_index,
            front,
            incarnation,
            token,
        };
        Some((connection, local))
    }

    pub(crate) fn lease_granted(&mut self, lease_client: usize, token: Token, answer: Option<Bytes>) {
        let actor = &mut self.lease_clients[lease_client];
        let sent = actor.pending_grant.take_if(|(at, _)| at.token == token);
        let Some((Connection { node_index, .. }, held)) = sent else {
            return;
        };
        let Some(answer) = answer else { return };
        let id = LeaseId(pb::LeaseGrantResponse::decode(answer).map_or(0, |answer| answer.id));
        if id != held.id {
            return self.fail(format!(
                "m{node_index} grants lease {id:?} instead of {:?}",
                held.id
            ));
        }
        if self.state_checker.model.cluster.leases.contains_key(&id) {
            actor.held = Some(held);
            self.trace.count(Counter::LeasesGranted);
        }
    }

    fn end_renewals(&mut self, lease_client: usize) {
        self.lease_clients[lease_client].renewals.clear();
        if let Some(stream) = self.lease_clients[lease_client].stream.take() {
            self.close_stream(stream);
        }
    }

    fn renew_lease(&mut self, lease_client: usize, held: HeldLease) {
        if self.lease_clients[lease_client].rng.u8(0..40) == 0 {
            self.trace.count(Counter::LeaseClientsCrashed);
            if let Some(held) = &mut self.lease_clients[lease_client].held {
                held.client_died = true;
            }
            return;
        }
        // If a renewal has gone unanswered for half the TTL, the client abandons its stream and tries another member.
        let oldest = self.lease_clients[lease_client].renewals.front().copied();
        if oldest.is_some_and(|(sent, _)| self.now - sent > held.ttl / 2) {
            self.end_renewals(lease_client);
        }
        if self.lease_clients[lease_client].stream.is_none() {
            self.open_stream(lease_client);
        }
        let Some(Connection {
            node_index,
            front,
            incarnation,
            token,
        }) = self.lease_clients[lease_client].stream
        else {
            return;
        };
        let jumps = self.clock_jumps();
        let node = &mut self.nodes[node_index];
        let local = node.local(self.now);
        let awake = node.paused_until <= self.now;
        let Some(running) = node
            .running
            .as_mut()
            .filter(|_| node.incarnation == incarnation && awake)
        else {
            return self.end_renewals(lease_client);
        };
        let request = pb::LeaseKeepAliveRequest { id: held.id.0 };
        let sent = (self.now, jumps);
        self.lease_clients[lease_client].renewals.push_back(sent);
        running.fronts[front].stream_message(token, request.encode_to_vec().into(), local);
        running.drain_front(front);
        self.process_output(node_index);
    }

    fn open_stream(&mut self, lease_client: usize) {
        // Use followers too, to exercise forwarding of renewals to the leader.
        let node_index = match self.lease_clients[lease_client].rng.bool() {
            true => self.leader_node(),
            false => self.rng.usize(0..self.nodes.len()),
        };
        let front = self.lease_clients[lease_client].rng.usize(0..FRONTS);
        let Some((at, local)) = self.connect(node_index, front, Actor::LeaseClient(lease_client)) else {
            return;
        };
        let front = at.front;
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let context = Identity::certificate(USER).context();
        let opened = running.fronts[front].stream_open(at.token, Method::LeaseKeepAlive, context, local);
        match opened {
            Ok(()) => self.lease_clients[lease_client].stream = Some(at),
            Err(_) => {
                running.callers[front].remove(&at.token);
            }
        }
    }

    pub(crate) fn read_renewals(
        &mut self,
        lease_client: usize,
        node_index: usize,
        front: usize,
        token: Token,
    ) {
        let node = &mut self.nodes[node_index];
        let local = node.local(self.now);
        let Some(running) = &mut node.running else { return };
        let poll = running.fronts[front].stream_poll(token, 16 << 10, local);
        running.drain_front(front);
        if poll.end.is_some() {
            running.callers[front].remove(&token);
        }
        for frame in &poll.frames {
            let message: Vec<u8> = frame.parts.iter().flat_map(|part| part.iter().copied()).collect();
            if let Ok(answer) = pb::LeaseKeepAliveResponse::decode(message.as_slice()) {
                self.renewed(lease_client, node_index, &answer);
            }
        }
        let actor = &mut self.lease_clients[lease_client];
        if poll.end.is_some()
            && actor
                .stream
                .is_some_and(|at| at.token == token && at.node_index == node_index)
        {
            actor.stream = None;
            actor.renewals.clear();
        }
    }

    /// Handles the response to a renewal.
    fn renewed(&mut self, lease_client: usize, node_index: usize, answer: &pb::LeaseKeepAliveResponse) {
        let term = self.newest_term();
        let actor = &mut self.lease_clients[lease_client];
        let (Some((since, jumps)), Some(held)) = (actor.renewals.pop_front(), &mut actor.held) else {
            return;
        };
        if LeaseId(answer.id) != held.id {
            return;
        }
        let id = held.id;
        if answer.ttl > 0 {
            held.since = held.since.max(since);
            held.jumps = jumps;
            let kept_over = std::mem::replace(&mut held.term, term) < term;
            self.trace.count(Counter::Renewals);
            if kept_over {
                self.trace.count(Counter::LeasesKeptOverLeaderChange);
            }
            return;
        }
        if self.state_checker.model.cluster.leases.contains_key(&id) {
            self.fail(format!(
                "m{node_index} reports lease {id:?} as expired, but it still exists"
            ));
        }
    }

    /// Lets the clients renew their leases for `span` at a leader that is cut off, after which they reach nobody.
    pub(crate) fn renew_without_quorum(&mut self, span: Duration) {
        for held in self
            .lease_clients
            .iter_mut()
            .filter_map(|client| client.held.as_mut())
        {
            if !held.client_died && self.now < held.since + held.ttl {
                (held.since, held.client_died) = (self.now + span, true);
                self.trace.count(Counter::RenewalsWithoutQuorum);
            }
        }
    }

    /// Checks that a lease did not expire too early.
    pub(crate) fn lease_ended(&mut self, id: LeaseId) {
        let fastest = self.nodes.iter().map(|node| node.rate.max(node.rate_before));
        let fastest = fastest.fold(1.0, f64::max);
        let (now, jumps) = (self.now, self.clock_jumps());
        let owner = self
            .lease_clients
            .iter_mut()
            .find(|lease_client| lease_client.held.is_some_and(|held| held.id == id));
        let Some(held) = owner.and_then(|lease_client| lease_client.held.take()) else {
            return;
        };
        let had = now.saturating_since(held.since);
        // An early expiry is only a bug if it can't be explained by a fast clock or by a clock jump.
        if had < held.ttl.div_f64(fastest) && held.jumps == jumps {
            return self.fail(format!(
                "lease {id:?} with a TTL of {:?} expired {had:?} after a successful renewal",
                held.ttl
            ));
        }
        self.trace.count(match held.client_died {
            true => Counter::LeasesOfDeadClientsExpired,
            false => Counter::LeasesNotRenewed,
        });
    }
}
