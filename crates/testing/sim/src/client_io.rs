//! The connections of clients and watchers: sends requests, delivers responses, and handles timeouts.

use std::time::Duration;

use api::method::Method;
use bytes::Bytes;
use member::frontend::{Context, Delivery, Outcome, Token};
use types::{LeaseId, LogIndex, MemberId, Revision};

use crate::actor::{Actor, Caller, Connection};
use crate::auth_checker;
use crate::auth_model::ROOT;
use crate::client::{Client, Op, PendingRequest, disarm};
use crate::coverage::Counter;
use crate::identity::Identity;
use crate::node::{FRONTS, FromFront};
use crate::simulation::{Event, Simulation};

/// For one in this many acknowledged writes, we inspect the members' disks to check that the write is durable.
const DURABILITY_CHECK_ONE_IN: u8 = 16;
/// Writes sent during load bursts get the durability check this many times less often than other writes. There are many
/// of them, and each check reads every member's WAL.
const BURST_SAMPLE_ONE_IN: u8 = 64;
/// When checking that a write is durable, we look back at most this many entries for a membership change, which may
/// have been committed in the same step as the write.
const COMMITTED_TOGETHER_MAX: usize = 16;

impl Simulation {
    pub(crate) fn reply(&mut self, node_index: usize, front: usize, token: Token, output: FromFront) {
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let Some(caller) = running.callers[front].get(&token).copied() else {
            return;
        };
        match output {
            FromFront::Wake => match caller {
                Caller::Actor(Actor::LeaseClient(client)) => {
                    self.read_renewals(client, node_index, front, token);
                }
                Caller::Actor(Actor::Watcher(watcher)) => self.read_watch(watcher, node_index, front, token),
                // Stream clients need no wake-up, because they poll for messages on their own schedule.
                _ => {}
            },
            // A streamed response has begun, so check the client's permission now, as the member just did. If we waited
            // for the last chunk, the users and roles might have changed.
            FromFront::Begun(outline) => {
                if let Caller::Actor(Actor::Client(client)) = caller
                    && let Some(pending) = &mut self.clients[client].pending
                    && pending.token == token
                {
                    pending.has_begun = true;
                    let pending = pending.clone();
                    self.check_response_auth(&pending, &outline);
                }
            }
            FromFront::Reply(result) => {
                running.callers[front].remove(&token);
                match caller {
                    Caller::Peer => self.peer_call_done(node_index, token, result),
                    Caller::Actor(Actor::LeaseClient(client)) => {
                        self.lease_granted(client, token, result.ok());
                    }
                    Caller::Actor(Actor::Client(client)) => {
                        let pending = &mut self.clients[client].pending;
                        if let Some(pending) = pending.take_if(|pending| pending.token == token) {
                            self.handle_response(client, pending, result);
                        }
                    }
                    Caller::Actor(_) => {}
                }
            }
        }
    }

    pub(crate) fn client_acts(&mut self, client: usize) {
        let mut again = self.clients[client].next_delay();
        if self.clients[client].sends_bursts {
            if self.settling {
                return self.give_up(client);
            }
            again += self.bursts.pause(self.now);
        }
        self.after(again, Event::Act(Actor::Client(client)));
        if self.settling {
            return self.operator_disarms(client);
        }
        if let Some(pending) = &self.clients[client].pending {
            if self.now - pending.since > pending.timeout {
                self.give_up(client);
            }
            return;
        }
        if self.clients[client].account.is_administrator || self.rng.u8(0..30) == 0 {
            self.clients[client].node_index = self.rng.usize(0..self.nodes.len());
            self.clients[client].front = self.rng.usize(0..FRONTS);
        }
        let op = self.clients[client].next_request(&self.state_checker, self.now);
        self.send_request(client, op);
    }

    /// After the faults have ended, the first client disarms the remaining alarms.
    fn operator_disarms(&mut self, client: usize) {
        let has_alarms = !self.state_checker.model.cluster.alarms.is_empty();
        if client == 0 && has_alarms && self.clients[client].pending.is_none() {
            let op = disarm(&self.state_checker, &mut self.rng);
            self.send_request(client, op);
        }
    }

    /// Records a request whose client will never learn whether it was applied.
    pub(crate) fn record_unknown(&mut self, pending: PendingRequest) {
        if let Op::Put(put) = &pending.op {
            self.unknown_writes.push((put.key.clone(), put.value.clone()));
        }
        if let Some(open) = pending.open
            && let Some(call) = pending.op.register_call(None)
        {
            self.histories.unknown(open, call);
        }
    }

    /// Records a refused write, so that we can later check that it was never applied. Writes from the run's final,
    /// fault-free phase are skipped, because that phase retries with the same values.
    fn record_refused(&mut self, op: &Op, counter: Counter) {
        if let Some(put) = op.first_put().filter(|_| !self.settling) {
            self.trace.count(counter);
            self.refused_writes.push((put.key.clone(), put.value.clone()));
        }
    }

    /// Collects the counters and violations from a process's write checkers.
    pub(crate) fn check_proposals(&mut self, node_index: usize) {
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let mut violation = running.late_writes.violation.take();
        for checker in &mut running.write_checkers {
            checker
                .counted
                .drain(..)
                .for_each(|counter| self.trace.count(counter));
            violation = violation.or(checker.violation.take());
        }
        if let Some(violation) = violation {
            self.fail(format!("m{node_index}: {violation}"));
        }
    }

    pub(crate) fn give_up(&mut self, client: usize) {
        let Client {
            node_index, front, ..
        } = self.clients[client];
        let Some(pending) = self.clients[client].pending.take() else {
            return;
        };
        self.trace.count(Counter::RequestsAbandoned);
        self.check_timeout(node_index, &pending);
        let (incarnation, token) = (pending.incarnation, pending.token);
        self.record_unknown(pending);
        let node = &mut self.nodes[node_index];
        if let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) {
            running.callers[front].remove(&token);
            running.fronts[front].cancel(token);
            running.write_checkers[front].end(token, Counter::QueuedWritesCancelled);
            running.drain_front(front);
            self.process_output(node_index);
        }
        // After a timeout, the client switches to a random member half of the time. Otherwise it stays with the
        // unresponsive member, even if that member is partitioned.
        if self.rng.bool() {
            self.clients[client].node_index = self.rng.usize(0..self.nodes.len());
        }
    }

    /// Sends a request. Returns `false` if the node has no running process.
    pub(crate) fn send_request(&mut self, client: usize, op: Op) -> bool {
        let Client {
            node_index, front, ..
        } = self.clients[client];
        // Membership and alarm requests come from an operator, who authenticates with root's certificate.
        let identity = match &op {
            Op::Members(..) | Op::Alarm(_) => Identity::certificate(ROOT),
            Op::Authenticate(_) => Identity::default(),
            _ if self.settling => Identity::certificate(ROOT),
            _ => self.clients[client].account.identity(),
        };
        let origin = self.origin(node_index, identity);
        let line = self.nodes[node_index].config.line;
        let is_mixed = self
            .nodes
            .iter()
            .any(|node| node.is_up() && node.config.line != line);
        let node = &mut self.nodes[node_index];
        let local = node.local(self.now);
        let incarnation = node.incarnation;
        let awake = node.paused_until <= self.now;
        let Some(running) = node.running.as_mut().filter(|_| awake) else {
            self.clients[client].node_index = self.rng.usize(0..self.nodes.len());
            return false;
        };
        let front = running.front(front);
        self.clients[client].front = front;
        self.trace.count(Counter::Requests);
        self.trace
            .count_many(Counter::MixedReleaseRequests, is_mixed.into());
        if let Op::Revoke(revoke) = &op {
            self.requested_revocations.insert(LeaseId(revoke.id));
        }
        let token = running.token(front, Caller::Actor(Actor::Client(client)));
        let open = op.register().map(|key| self.histories.begin(key.clone()));
        let mut deadline = match self.rng.u8(0..3) {
            0 => Duration::from_secs(8),
            _ => Duration::from_millis(self.rng.u64(100..3000)),
        };
        if self.clients[client].sends_bursts {
            deadline = self.overload.deadline(deadline);
        }
        let context = Context {
            connection: self.overload.connection(client),
            memory: running
                .memory
                .connection(front, token, self.overload.connection(client)),
            delivery: [Delivery::Either, Delivery::Pieces][client % 2],
            deadline: Some(local + deadline),
            ..origin.identity.context()
        };
        let pending = PendingRequest {
            timeout: deadline.mul_f64(0.8 + 0.4 * self.rng.f64()),
            token,
            incarnation,
            op,
            since: self.now,
            origin,
            floor: self.state_checker.floor,
            serializable_floor: self
                .serializable_revisions
                .get(&(node_index, incarnation))
                .copied()
                .unwrap_or_default(),
            open,
            has_begun: false,
        };
        let outcome = running.call(front, &pending, context, local);
        if outcome != Outcome::Pending {
            running.callers[front].remove(&token);
        }
        if let Err(violation) = self.check_limit(node_index, &pending, &outcome) {
            self.fail(format!("m{node_index} {violation}"));
        }
        match outcome {
            Outcome::Pending => self.clients[client].pending = Some(pending),
            Outcome::Done(result) => self.handle_response(client, pending, result),
        }
        self.process_output(node_index);
        true
    }

    /// Sends a request through the connection of any idle client.
    pub(crate) fn send_as_operator(&mut self, node_index: usize, op: Op) {
        let free = self.clients.iter().position(|client| client.pending.is_none());
        if let Some(client) = free {
            self.clients[client].node_index = node_index;
            self.clients[client].front = 0;
            self.send_request(client, op);
        }
    }

    pub(crate) fn handle_response(
        &mut self,
        client: usize,
        pending: PendingRequest,
        result: Result<Bytes, api::error::Status>,
    ) {
        match result {
            Ok(response) => {
                // Copy the response, because the checkers keep slices of it. Dropping the original releases the memory
                // that the member reserved for it, just as writing it to a socket would.
                let answer = Bytes::copy_from_slice(&response);
                drop(response);
                self.trace.count(Counter::Responses);
                if let Some(open) = pending.open.clone()
                    && let Some(call) = pending.op.register_call(Some(&answer))
                {
                    self.histories.end(open, call);
                }
                if !pending.has_begun {
                    self.check_response_auth(&pending, &answer);
                }
                let node_index = self.clients[client].node_index;
                if self.nodes[node_index].id().is_some_and(|id| id.is_replica()) {
                    self.trace.count(Counter::ReplicaResponses);
                }
                let serializable_revisions = self
                    .serializable_revisions
                    .entry((node_index, pending.incarnation))
                    .or_default();
                let result = self.clients[client].check_response(
                    &pending,
                    &answer,
                    &mut self.state_checker,
                    serializable_revisions,
                );
                match result {
                    Ok(written) => {
                        match pending.op {
                            Op::Members(method, _) => {
                                crate::faults::members_changed(self, method, &answer);
                            }
                            // Tokens must work on every member. Send the next request to the member that is furthest
                            // behind, since it is the most likely not to know the new token yet.
                            Op::Authenticate(_) => self.clients[client].node_index = self.least_advanced(),
                            _ => {}
                        }
                        if let Some(revision) = written
                            && (!self.clients[client].sends_bursts
                                || self.rng.u8(0..BURST_SAMPLE_ONE_IN) == 0)
                            && let Err(violation) = self.check_durable(revision)
                        {
                            self.fail(violation);
                        }
                    }
                    Err(violation) => self.fail(format!("m{node_index}: {violation}")),
                }
            }
            Err(status) => {
                self.trace.count(Counter::Errors);
                self.trace.hash(&status.message);
                if status == api::error::TIMEOUT {
                    self.trace.count(Counter::RequestTimeouts);
                }
                if [api::error::TIMEOUT, api::error::TIMEOUT_DUE_TO_LEADER_FAIL].contains(&status) {
                    self.check_timeout(self.clients[client].node_index, &pending);
                }
                match auth_checker::is_refusal(&status) {
                    true => {
                        self.clients[client].account.refused(&status);
                        self.check_refusal(&pending, &status);
                    }
                    false if status == api::error::REQUEST_TOO_MANY_REQUESTS => {
                        self.record_refused(&pending.op, Counter::WritesRefused)
                    }
                    false if crate::prefix_limits::is_refusal(&status) => {
                        self.record_refused(&pending.op, Counter::WritesOverLimit)
                    }
                    false => self.record_unknown(pending.clone()),
                }
                if let Op::Members(..) = pending.op {
                    self.trace
                        .log(self.now, format!("{}: {}", pending.op.describe(), status.message));
                }
                if self.rng.u8(0..3) == 0 {
                    self.clients[client].node_index = self.rng.usize(0..self.nodes.len());
                }
            }
        }
    }

    /// Checks that an acknowledged write would survive a power failure of all machines. Only a random sample of the
    /// writes is checked.
    fn check_durable(&mut self, revision: Revision) -> Result<(), String> {
        if self.rng.u8(0..DURABILITY_CHECK_ONE_IN) > 0 {
            return Ok(());
        }
        self.trace.count(Counter::DurabilityChecks);
        let index = self.state_checker.model.index_of(revision);
        let Some((term, _)) = self.state_checker.entry_terms(index) else {
            return Ok(());
        };
        let holders = |id: &MemberId| match self.node_of_member.get(id) {
            Some(&node_index) => {
                let node = &self.nodes[node_index];
                // Count a damaged disk as holding the entry. The write was durable if it reached a quorum, even if we
                // later damaged some of those disks.
                !node.health.is_healthy()
                    || crate::durability_checker::is_durable(&node.disk, &node.config, index, term)
            }
            // A removed member's disk no longer exists, so give it the benefit of the doubt.
            None => true,
        };
        // The write counts as durable if a quorum of voters holds it in any of three memberships: the one before this
        // entry, the one at this entry, or the current one. We accept all three because the membership can change
        // before an entry commits, and because the old members can commit a membership change together with the entries
        // that follow it.
        let model = &self.state_checker.model;
        let then = model.cluster_state_at(index).map(|cluster| &cluster.membership);
        let before = LogIndex(1)
            .until(index)
            .rev()
            .take(COMMITTED_TOGETHER_MAX)
            .find_map(|index| {
                let membership = &model.cluster_state_at(index)?.membership;
                (Some(membership) != then).then_some(membership)
            });
        let memberships = [before, then, Some(&model.cluster.membership)];
        let survives = memberships.into_iter().flatten().any(|membership| {
            let voters: Vec<MemberId> = membership.voters().collect();
            voters
                .iter()
                .filter(|id| holders(id))
                .nth(voters.len() / 2)
                .is_some()
        });
        match survives {
            true => Ok(()),
            false => Err(format!(
                "revision {revision} was acknowledged, but no quorum has entry {index} on disk"
            )),
        }
    }

    pub(crate) fn watcher_acts(&mut self, watcher: usize) {
        let again = Duration::from_millis(self.rng.u64(20..400));
        self.after(again, Event::Act(Actor::Watcher(watcher)));
        if self.watchers[watcher].stream.is_some() {
            if !self.settling && self.rng.u16(0..200) == 0 {
                self.close_watch(watcher);
            }
            return;
        }
        let (node_index, front) = (self.rng.usize(0..self.nodes.len()), self.rng.usize(0..FRONTS));
        // A watcher borrows the identity of a client. Once the faults have ended it uses root, so that it can catch up.
        let owner = watcher % self.clients.len();
        let identity = match self.settling {
            true => Identity::certificate(ROOT),
            false => self.clients[owner].account.identity(),
        };
        let origin = self.origin(node_index, identity);
        let node = &mut self.nodes[node_index];
        let (local, incarnation) = (node.local(self.now), node.incarnation);
        let Some(running) = &mut node.running else { return };
        let front = running.front(front);
        let token = running.token(front, Caller::Actor(Actor::Watcher(watcher)));
        // Watchers normally share one connection, but a small memory budget can't fit them all there. At the end of the
        // run every watcher must be able to catch up, so each then gets its own connection.
        let connection = if self.settling { 1000 + watcher as u64 } else { 1 };
        let context = Context {
            connection,
            memory: running.memory.connection(front, token, connection),
            ..origin.identity.context()
        };
        let opened = running.fronts[front].stream_open(token, Method::Watch, context, local);
        if opened.is_err() {
            running.callers[front].remove(&token);
            return;
        }
        if self.rng.u8(0..4) == 0 {
            self.watchers[watcher].restart_at_compaction(self.state_checker.model.compacted);
        }
        let request = self.watchers[watcher].request();
        running.fronts[front].stream_message(token, request, local);
        running.drain_front(front);
        self.watchers[watcher].stream = Some(Connection {
            node_index,
            front,
            incarnation,
            token,
        });
        self.watchers[watcher].origin = origin;
        self.process_output(node_index);
    }

    pub(crate) fn close_watch(&mut self, watcher: usize) {
        if let Some(stream) = self.watchers[watcher].stream.take() {
            self.close_stream(stream);
        }
    }

    /// Closes a stream, if its process still runs.
    pub(crate) fn close_stream(&mut self, stream: Connection) {
        let Connection {
            node_index,
            front,
            incarnation,
            token,
        } = stream;
        let node = &mut self.nodes[node_index];
        if let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) {
            running.callers[front].remove(&token);
            running.fronts[front].stream_close(token);
            running.drain_front(front);
            self.process_output(node_index);
        }
    }

    pub(crate) fn read_watch(&mut self, watcher: usize, node_index: usize, front: usize, token: Token) {
        loop {
            let node = &mut self.nodes[node_index];
            let local = node.local(self.now);
            let Some(running) = &mut node.running else { return };
            let poll = running.fronts[front].stream_poll(token, 16 << 10, local);
            for frame in &poll.frames {
                let taken = self.watchers[watcher].handle_message(frame, &self.state_checker);
                self.check_watcher(watcher);
                match taken {
                    Ok(true) => {}
                    Ok(false) => return self.close_watch(watcher),
                    Err(violation) => return self.fail(format!("m{node_index}: {violation}")),
                }
            }
            if poll.end.is_some() {
                self.watchers[watcher].stream = None;
                if let Some(running) = &mut self.nodes[node_index].running {
                    running.callers[front].remove(&token);
                }
                return;
            }
            if !poll.more {
                break;
            }
        }
        if let Some(running) = &mut self.nodes[node_index].running {
            running.drain_front(front);
        }
    }
}
