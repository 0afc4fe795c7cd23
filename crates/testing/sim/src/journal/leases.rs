//! Clients that hold leases, and the promise that they rely on: once a grant or a renewal has succeeded, the lease
//! lives for its TTL from the moment the request was *sent*.
//!
//! Each holder reuses one lease ID, so that a late expiry can hit the next lease with that ID. Each request goes to a
//! random member.

use std::collections::BTreeSet;
use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb as pb;
use api::method::Method;
use bytes::Bytes;
use journal_protocol::{Batch, Request, Round};
use member::frontend::{Context, Outcome, Token};
use member::{Shared, ToJournal};
use prost::Message;
use types::{LeaseId, MemberId, Term};

use super::World;
use crate::actor::{Actor, Caller};
use crate::coverage::Counter;
use crate::model::Effect;
use crate::node::FromFront;

/// The holder that renews its lease all the time and never revokes it. The others are careless.
const FAITHFUL: usize = 0;
const HOLDERS: usize = 4;
pub const TTL: Duration = Duration::from_secs(3);
const FRONT: usize = 0;

#[derive(Default)]
pub struct Leases {
    holders: [Holder; HOLDERS],
    calls: Vec<Call>,
    /// The entries in which a member has revoked a lease of its own accord.
    expiries: BTreeSet<Bytes>,
}

#[derive(Clone, Copy, Default)]
struct Holder {
    /// Since when the lease has been in the model.
    granted_at: Option<Instant>,
    /// When it expired, unless it has been granted again since.
    expired_at: Option<Instant>,
    promised_until: Instant,
}

#[derive(Clone, Copy)]
struct Call {
    holder: usize,
    method: Method,
    sent_at: Instant,
    /// What the holder had been promised by then.
    promised_until: Instant,
    /// The term and the leader that the member knew of then.
    leadership: Option<(Term, MemberId)>,
}

fn id_of(holder: usize) -> LeaseId {
    LeaseId(holder as i64 + 1)
}

fn holder_of(id: LeaseId) -> Option<usize> {
    (0..HOLDERS).find(|holder| id_of(*holder) == id)
}

impl Leases {
    /// Records the revocations in a request that no client has asked for.
    pub fn note_expiries(&mut self, message: &ToJournal, author: &Shared) {
        if let ToJournal::Request(request, _) = message
            && let Request::Round(Round {
                append: Some(append), ..
            }) = &**request
            && let Some(batch) = Batch::decode(append.data.clone())
        {
            let is_expiry = |request: pb::InternalRaftRequest| {
                request.lease_revoke.is_some()
                    && author.fronts_of(request.header.unwrap_or_default().id).is_empty()
            };
            let entries = batch.entries.into_iter().map(|(_, data)| data);
            (self.expiries).extend(entries.filter(|data| Message::decode(data.clone()).is_ok_and(is_expiry)));
        }
    }

    pub fn are_all_gone(&self) -> bool {
        self.holders.iter().all(|holder| holder.granted_at.is_none())
    }
}

impl World {
    pub(super) fn begin_leases(&mut self) {
        self.state.reused_leases = (0..HOLDERS).map(id_of).collect();
        (0..HOLDERS).for_each(|holder| self.holder_acts(holder));
    }

    fn holder_acts(&mut self, holder: usize) {
        let pause = if holder == FAITHFUL { 100..400 } else { 100..6000 };
        self.within(pause, move |world| world.holder_acts(holder));
        match self.leases.holders[holder].granted_at {
            _ if !self.is_working => {}
            None => self.call_lease(holder, Method::LeaseGrant),
            Some(_) => {
                self.call_lease(holder, Method::LeaseKeepAlive);
                if self.rng.u8(..3) == 0 {
                    self.within(0..3000, move |world| {
                        world.call_lease(holder, Method::LeaseTimeToLive)
                    });
                }
            }
        }
    }

    /// The leader is sending the expiries of `leases`. Their holders may try to save them at the last moment, and this
    /// returns how long the leader's request is held up for that.
    pub(super) fn contest(&mut self, leases: &[LeaseId]) -> Duration {
        if !self.is_working || self.rng.bool() {
            return Duration::ZERO;
        }
        for holder in leases.iter().filter_map(|id| holder_of(*id)) {
            if holder == FAITHFUL || self.rng.bool() {
                self.within(0..5, move |world| {
                    world.call_lease(holder, Method::LeaseKeepAlive)
                });
            } else {
                self.within(0..5, move |world| world.call_lease(holder, Method::LeaseRevoke));
                self.within(5..40, move |world| world.call_lease(holder, Method::LeaseGrant));
            }
        }
        self.millis(0..100)
    }

    fn call_lease(&mut self, holder: usize, method: Method) {
        let node_index = match method {
            Method::LeaseTimeToLive => self.any_node(),
            _ => self.any_writer(),
        };
        let (id, ttl, call) = (id_of(holder).0, TTL.as_secs() as i64, self.leases.calls.len());
        self.leases.calls.push(Call {
            holder,
            method,
            sent_at: self.now,
            promised_until: self.leases.holders[holder].promised_until,
            leadership: self.leadership_on(node_index),
        });
        let Some((running, local)) = self.serving(node_index) else {
            return;
        };
        let message = Bytes::from(match method {
            Method::LeaseGrant => pb::LeaseGrantRequest { id, ttl }.encode_to_vec(),
            Method::LeaseRevoke => pb::LeaseRevokeRequest { id }.encode_to_vec(),
            Method::LeaseKeepAlive => pb::LeaseKeepAliveRequest { id }.encode_to_vec(),
            _ => pb::LeaseTimeToLiveRequest { id, keys: false }.encode_to_vec(),
        });
        let token = running.token(FRONT, Caller::Actor(Actor::LeaseClient(call)));
        let (front, context) = (&mut running.fronts[FRONT], Context::default());
        if method == Method::LeaseKeepAlive {
            if front.stream_open(token, method, context, local).is_ok() {
                front.stream_message(token, message, local);
            }
        } else if let Outcome::Done(result) = front.call(token, method, message, context, local) {
            running.replies.push((FRONT, token, FromFront::Reply(result)));
        }
        running.drain_front(FRONT);
        self.process_output(node_index);
    }

    fn leadership_on(&self, node_index: usize) -> Option<(Term, MemberId)> {
        let status = &self.nodes[node_index].running.as_ref()?.member.shared.raft_status;
        Some((status.term(), status.leader())).filter(|(_, leader)| *leader != MemberId::NONE)
    }

    pub(super) fn lease_call_answered(
        &mut self,
        call: usize,
        node_index: usize,
        token: Token,
        output: FromFront,
    ) {
        let Call {
            holder,
            method,
            sent_at,
            promised_until,
            leadership,
        } = self.leases.calls[call];
        let leadership = leadership.filter(|then| Some(*then) == self.leadership_on(node_index));
        let leads = leadership.map(|(_, leader)| Some(leader) == self.nodes[node_index].id());
        match (method, output) {
            (Method::LeaseGrant, FromFront::Reply(Ok(_))) => self.promise(holder, sent_at + TTL),
            (Method::LeaseTimeToLive, FromFront::Reply(Ok(answer))) => {
                let left = pb::LeaseTimeToLiveResponse::decode(answer).map_or(-1, |answer| answer.ttl);
                let promised = promised_until.saturating_since(self.now);
                // A follower may understate the time that is left, but the lease must last as long as it says.
                if leads == Some(false) && left > 0 {
                    self.promise(holder, sent_at + Duration::from_secs(left.unsigned_abs()));
                } else if leads == Some(true)
                    && holder == FAITHFUL
                    && !promised.is_zero()
                    && left < promised.as_secs() as i64
                {
                    self.fail(format!(
                        "m{node_index} gives a lease {left} s, but it was promised {promised:?}"
                    ));
                }
            }
            (Method::LeaseKeepAlive, FromFront::Wake) => {
                self.read_renewal(holder, sent_at, node_index, token)
            }
            _ => {}
        }
    }

    fn read_renewal(&mut self, holder: usize, sent_at: Instant, node_index: usize, token: Token) {
        let node = &mut self.nodes[node_index];
        let local = node.local(self.now);
        let running = node.running.as_mut().expect("the stream is open");
        let poll = running.fronts[FRONT].stream_poll(token, 16 << 10, local);
        if let Some(frame) = poll.frames.first() {
            let message: Vec<u8> = frame.parts.iter().flat_map(|part| part.iter().copied()).collect();
            if pb::LeaseKeepAliveResponse::decode(&message[..]).is_ok_and(|answer| answer.ttl > 0) {
                self.count(Counter::JournalRenewals);
                self.promise(holder, sent_at + TTL);
            } else if self.leases.holders[holder]
                .granted_at
                .is_some_and(|at| at < sent_at)
            {
                self.fail(format!(
                    "m{node_index} reports {:?} as gone, but it exists",
                    id_of(holder)
                ));
            }
        }
        if !poll.frames.is_empty() || poll.end.is_some() {
            self.close_stream(node_index, FRONT, token);
        }
    }

    fn promise(&mut self, holder: usize, until: Instant) {
        let promised_until = &mut self.leases.holders[holder].promised_until;
        *promised_until = until.max(*promised_until);
        self.check_promise(holder);
    }

    fn check_promise(&mut self, holder: usize) {
        let Holder {
            expired_at,
            promised_until,
            ..
        } = self.leases.holders[holder];
        if let Some(at) = expired_at.filter(|at| *at < promised_until) {
            self.fail(format!(
                "{:?} has expired {:?} too early",
                id_of(holder),
                promised_until - at
            ));
        }
    }

    /// Follows a newly committed entry.
    pub(super) fn check_lease_effect(&mut self, entry: &raft::Entry, effect: &Effect) {
        if let Some(holder) = effect.granted.and_then(|(id, _)| holder_of(id)) {
            let holder = &mut self.leases.holders[holder];
            (holder.granted_at, holder.expired_at) = (Some(self.now), None);
        }
        let Some(holder) = effect.revoked.and_then(holder_of) else {
            return;
        };
        self.leases.holders[holder].granted_at = None;
        if self.leases.expiries.contains(&entry.data) {
            self.count(Counter::JournalLeasesExpired);
            self.log(format!("{:?} expires", id_of(holder)));
            self.leases.holders[holder].expired_at = Some(self.now);
            self.check_promise(holder);
            if holder == FAITHFUL && self.injects_faults && self.spares_members {
                self.fail("a fault of the database has ended a lease that was being renewed".to_owned());
            }
        }
    }
}
