//! Clients: they choose requests and check the responses against the model.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb as pb;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::method::Method;
use bytes::Bytes;
use member::frontend::Token;
use prost::Message;
use types::{LeaseId, Revision};

use crate::auth_checker::RequestOrigin;
use crate::identity::Account;
use crate::linearizability::{Call, OpenCall};
use crate::plan::Plan;
use crate::range_checker;
use crate::state_checker::{StateChecker, text};

/// The number of keys that clients use.
const KEYS: u8 = 12;

/// An upper bound on the number of clients that use leases, so that each client can have its own TTL values.
const CLIENTS_MAX: i64 = 8;

/// The prefix of keys whose histories are checked for linearizability.
const REGISTER: &str = "r";

/// A client with one request at a time.
pub struct Client {
    pub node_index: usize,
    pub front: usize,
    pub pending: Option<PendingRequest>,
    pub account: Account,
    /// Whether the client is only active around the time of a fault. A client of this kind only reads and writes keys.
    pub sends_bursts: bool,
    name: usize,
    values: u64,
    leases: Vec<LeaseId>,
    rng: fastrand::Rng,
}

/// A request that is still waiting for its response.
#[derive(Clone)]
pub struct PendingRequest {
    /// How long the client waits for a response.
    pub timeout: Duration,
    pub token: Token,
    /// The process that received the request.
    pub incarnation: u64,
    pub op: Op,
    /// When the client sent the request.
    pub since: Instant,
    pub origin: RequestOrigin,
    /// The newest revision that any client had seen when the request was sent. The response's revision must not be
    /// lower.
    pub floor: Revision,
    /// The lowest revision allowed in the response if this is a serializable read. At the time that the request was
    /// sent, this was the highest revision that the same process had returned for any serializable read.
    pub serializable_floor: Revision,
    /// This request's entry in the key's linearizability history, or `None` if the key isn't checked for
    /// linearizability.
    pub open: Option<OpenCall>,
    /// Whether the first chunk of a streamed response has arrived. If so, we have already checked the client's
    /// permission.
    pub has_begun: bool,
}

/// A request.
#[derive(Clone, Debug)]
pub enum Op {
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    /// A compare-and-swap transaction. It writes two keys if the first key has the expected revision, and otherwise
    /// reads that key.
    Txn(pb::TxnRequest),
    Read(pb::RangeRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    Defragment,
    /// A call of the Cluster service.
    Members(Method, Bytes),
    Alarm(pb::AlarmRequest),
    Hash(pb::HashKvRequest),
    Authenticate(pb::AuthenticateRequest),
    /// A call that changes users and roles, with the request as it appears in the entry.
    Users(Method, Bytes, Box<pb::InternalRaftRequest>),
}

impl Op {
    pub fn call(&self) -> (Method, Bytes) {
        match self {
            Op::Put(request) => (Method::Put, request.encode_to_vec().into()),
            Op::Delete(request) => (Method::DeleteRange, request.encode_to_vec().into()),
            Op::Txn(request) => (Method::Txn, request.encode_to_vec().into()),
            Op::Read(request) => (Method::Range, request.encode_to_vec().into()),
            Op::Compact(request) => (Method::Compact, request.encode_to_vec().into()),
            Op::Grant(request) => (Method::LeaseGrant, request.encode_to_vec().into()),
            Op::Revoke(request) => (Method::LeaseRevoke, request.encode_to_vec().into()),
            Op::Defragment => (Method::Defragment, Bytes::new()),
            Op::Members(method, request) | Op::Users(method, request, _) => (*method, request.clone()),
            Op::Authenticate(request) => (Method::Authenticate, request.encode_to_vec().into()),
            Op::Alarm(request) => (Method::Alarm, request.encode_to_vec().into()),
            Op::Hash(request) => (Method::HashKv, request.encode_to_vec().into()),
        }
    }

    /// The request's put, or the first put of a transaction.
    pub fn first_put(&self) -> Option<&pb::PutRequest> {
        match self {
            Op::Put(put) => Some(put),
            Op::Txn(txn) => match &txn.success.first()?.request {
                Some(Request::RequestPut(put)) => Some(put),
                _ => None,
            },
            _ => None,
        }
    }

    /// The key that this request accesses, if it is one of the keys that are checked for linearizability.
    pub fn register(&self) -> Option<&Bytes> {
        let key = match self {
            Op::Put(put) => &put.key,
            Op::Delete(delete) => &delete.key,
            Op::Read(read) if !read.serializable => &read.key,
            _ => return None,
        };
        key.starts_with(REGISTER.as_bytes()).then_some(key)
    }

    /// This request as a call in the key's linearizability history. `answer` is `None` if there was no response.
    pub fn register_call(&self, answer: Option<&Bytes>) -> Option<Call> {
        match (self, answer) {
            (Op::Put(put), _) => Some(Call::Write(Some(put.value.clone()))),
            (Op::Delete(_), _) => Some(Call::Write(None)),
            (Op::Read(_), Some(answer)) => {
                let response = pb::RangeResponse::decode(answer.clone()).ok()?;
                Some(Call::Read(response.kvs.into_iter().next().map(|kv| kv.value)))
            }
            _ => None,
        }
    }

    /// A description for the timeline.
    pub fn describe(&self) -> String {
        match self {
            Op::Put(put) => format!("put {}={} lease {}", text(&put.key), text(&put.value), put.lease),
            Op::Delete(delete) => format!("delete {} to {}", text(&delete.key), text(&delete.range_end)),
            Op::Txn(_) => "swap".to_owned(),
            Op::Read(read) => format!(
                "{} read {} to {}",
                if read.serializable {
                    "serializable"
                } else {
                    "linearizable"
                },
                text(&read.key),
                text(&read.range_end)
            ),
            Op::Compact(compact) => format!("compact {}", compact.revision),
            Op::Grant(grant) => format!("grant a lease with a TTL of {} s", grant.ttl),
            Op::Revoke(revoke) => format!("revoke lease {}", revoke.id),
            Op::Defragment => "defragment".to_owned(),
            Op::Members(method, _) | Op::Users(method, ..) => format!("{method:?}"),
            Op::Authenticate(request) => format!("authenticate as {}", request.name),
            Op::Alarm(alarm) => format!("{:?} an alarm", alarm.action()),
            Op::Hash(hash) => format!("hash up to {}", hash.revision),
        }
    }
}

fn key(rng: &mut fastrand::Rng) -> Bytes {
    format!("k{:02}", rng.u8(0..KEYS)).into_bytes().into()
}

/// Draws an occasional operator request: either an alarm, or a member update that keeps the member's URLs. The update
/// changes nothing, but raft still treats it as a membership change.
fn operator(state_checker: &StateChecker, rng: &mut fastrand::Rng) -> Op {
    let members = &state_checker.model.cluster.membership.members;
    let Some((id, member)) = rng.choice(members.iter()) else {
        return Op::Defragment;
    };
    if rng.u8(0..4) > 0 {
        let request = pb::MemberUpdateRequest {
            id: id.0,
            peer_ur_ls: member.peer_urls.clone(),
        };
        return Op::Members(Method::MemberUpdate, request.encode_to_vec().into());
    }
    Op::Alarm(pb::AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: id.0,
        alarm: pb::AlarmType::Nospace as i32,
    })
}

/// Disarms one of the active alarms.
pub fn disarm(state_checker: &StateChecker, rng: &mut fastrand::Rng) -> Op {
    let alarm = rng.choice(state_checker.model.cluster.alarms.iter().copied());
    let (alarm, member_id) = alarm.unwrap_or_default();
    Op::Alarm(pb::AlarmRequest {
        action: AlarmAction::Deactivate as i32,
        member_id: member_id.0,
        alarm,
    })
}

impl Client {
    pub fn new(name: usize, node_index: usize, front: usize, plan: &Plan) -> Client {
        Client {
            node_index,
            front,
            pending: None,
            account: Account::new(name, plan),
            sends_bursts: false,
            name,
            values: 0,
            leases: Vec::new(),
            rng: plan.rng(&format!("client {name}")),
        }
    }

    /// The time until the client acts again.
    pub fn next_delay(&mut self) -> Duration {
        if self.account.is_administrator {
            return self.account.pause();
        }
        if self.sends_bursts {
            return Duration::from_micros(self.rng.u64(50..600));
        }
        Duration::from_millis(self.rng.u64(1..80))
    }

    fn value(&mut self, rng: &mut fastrand::Rng) -> Bytes {
        self.values += 1;
        let mut value = format!("c{}-{}", self.name, self.values);
        if rng.u8(0..5) == 0 && !self.sends_bursts {
            value.push_str(&"x".repeat(rng.usize(0..6000)));
        }
        value.into_bytes().into()
    }

    fn span(rng: &mut fastrand::Rng) -> (Bytes, Bytes) {
        match rng.u8(0..4) {
            0 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            1 => (key(rng), Bytes::from_static(b"l")),
            _ => (key(rng), Bytes::new()),
        }
    }

    pub fn next_request(&mut self, state_checker: &StateChecker, now: Instant) -> Op {
        if let Some(op) = self.account.next_request(&state_checker.model.cluster.users) {
            return op;
        }
        let mut rng = self.rng.clone();
        let op = match rng.u8(0..10) {
            0 if !self.sends_bursts => self.draw_register(now, &mut rng),
            _ => self.draw(state_checker, &mut rng),
        };
        self.rng = rng;
        op
    }

    /// Draws a request for the linearizability check. Each key is used for only two seconds, which keeps its history
    /// short enough to search.
    fn draw_register(&mut self, now: Instant, rng: &mut fastrand::Rng) -> Op {
        let epoch = now.since_start().as_secs() / 2;
        let key = Bytes::from(format!("{REGISTER}{epoch:04}-{}", rng.u8(0..2)));
        match rng.u8(0..8) {
            0..3 => Op::Put(pb::PutRequest {
                key,
                value: self.value(rng),
                ..pb::PutRequest::default()
            }),
            3 => Op::Delete(pb::DeleteRangeRequest {
                key,
                ..pb::DeleteRangeRequest::default()
            }),
            _ => Op::Read(pb::RangeRequest {
                key,
                ..pb::RangeRequest::default()
            }),
        }
    }

    fn draw(&mut self, state_checker: &StateChecker, rng: &mut fastrand::Rng) -> Op {
        let cluster = &state_checker.model.cluster;
        if !cluster.alarms.is_empty() && rng.u8(0..8) == 0 {
            return disarm(state_checker, rng);
        }
        match rng.u8(0..if self.sends_bursts { 90 } else { 104 }) {
            0..40 => {
                let lease = match self.leases.is_empty() || rng.u8(0..4) > 0 {
                    true => 0,
                    false => self.leases[rng.usize(0..self.leases.len())].0,
                };
                Op::Put(pb::PutRequest {
                    key: key(rng),
                    value: self.value(rng),
                    lease,
                    ..pb::PutRequest::default()
                })
            }
            40..46 => {
                let (key, range_end) = Client::span(rng);
                Op::Delete(pb::DeleteRangeRequest {
                    key,
                    range_end,
                    ..pb::DeleteRangeRequest::default()
                })
            }
            46..60 => self.txn(state_checker, rng),
            60..90 => {
                let (key, range_end) = Client::span(rng);
                let mut read = pb::RangeRequest {
                    key,
                    range_end,
                    serializable: rng.u8(0..3) == 0,
                    ..pb::RangeRequest::default()
                };
                if rng.bool() {
                    range_checker::add_random_options(&mut read, state_checker, rng);
                }
                Op::Read(read)
            }
            90..93 => Op::Compact(pb::CompactionRequest {
                revision: match state_checker.model.newest_deletion() {
                    Some(deleted) if rng.u8(0..3) == 0 => deleted.0,
                    _ => (state_checker.model.revision.0 - rng.i64(0..60)).max(1),
                },
                physical: rng.bool(),
            }),
            93..97 => Op::Grant(pb::LeaseGrantRequest {
                // Give each client its own TTL values, so that the checker can tell from a lease's TTL which client
                // requested it.
                ttl: 2 + self.name as i64 + CLIENTS_MAX * rng.i64(0..3),
                id: 0,
            }),
            97..99 => match self.leases.pop() {
                Some(id) => Op::Revoke(pb::LeaseRevokeRequest { id: id.0 }),
                None => self.txn(state_checker, rng),
            },
            99 => Op::Defragment,
            100..103 => Op::Hash(pb::HashKvRequest {
                revision: (state_checker.model.revision.0 - rng.i64(0..30)).max(0),
            }),
            _ => operator(state_checker, rng),
        }
    }

    fn txn(&mut self, state_checker: &StateChecker, rng: &mut fastrand::Rng) -> Op {
        let key = key(rng);
        let seen = state_checker.model.range(&key, b"", Revision::MAX);
        let revision = seen
            .first()
            .map_or(Revision::ZERO, |(_, version)| version.revision);
        let revision = if rng.u8(0..5) == 0 { revision + 1 } else { revision };
        let request = |request| pb::RequestOp {
            request: Some(request),
        };
        let second = match rng.u8(0..KEYS) {
            // The quota guard only acts in a store with this key.
            0 => Bytes::from_static(limits::kubernetes::COMPACTION_KEY),
            number => Bytes::from(format!("t{number:02}")),
        };
        Op::Txn(pb::TxnRequest {
            compare: vec![pb::Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(revision.0)),
                ..pb::Compare::default()
            }],
            success: vec![
                request(Request::RequestPut(pb::PutRequest {
                    key: key.clone(),
                    value: self.value(rng),
                    ..pb::PutRequest::default()
                })),
                request(Request::RequestPut(pb::PutRequest {
                    key: second,
                    value: self.value(rng),
                    ..pb::PutRequest::default()
                })),
            ],
            failure: vec![request(Request::RequestRange(pb::RangeRequest {
                key,
                ..pb::RangeRequest::default()
            }))],
        })
    }

    /// Checks a successful response, and returns its revision if the request was a write. `serializable_revisions`
    /// tracks the newest revision that the process has returned for a serializable read.
    pub fn check_response(
        &mut self,
        pending: &PendingRequest,
        answer: &Bytes,
        state_checker: &mut StateChecker,
        serializable_revisions: &mut Revision,
    ) -> Result<Option<Revision>, String> {
        let mut written = None;
        let in_context =
            |violation: String| format!("client {}: {}: {violation}", self.name, pending.op.describe());
        let bad = |error: prost::DecodeError| error.to_string();
        let newer = |revision: Revision, changed: bool| match revision > pending.floor
            || (!changed && revision == pending.floor)
        {
            true => Ok(()),
            false => Err(in_context(format!(
                "the response has revision {revision}, but a client had seen {} before the request",
                pending.floor
            ))),
        };
        match &pending.op {
            Op::Put(put) => {
                let response = pb::PutResponse::decode(answer.clone()).map_err(bad)?;
                let revision = revision_of(response.header);
                newer(revision, true)?;
                made(state_checker, put, revision).map_err(in_context)?;
                state_checker.floor = state_checker.floor.max(revision);
                written = Some(revision);
            }
            Op::Delete(delete) => {
                let response = pb::DeleteRangeResponse::decode(answer.clone()).map_err(bad)?;
                let revision = revision_of(response.header);
                newer(revision, response.deleted > 0)?;
                let events = match response.deleted {
                    0 => Vec::new(),
                    _ => state_checker
                        .model
                        .events(&delete.key, &delete.range_end, revision, revision),
                };
                let left = state_checker
                    .model
                    .range(&delete.key, &delete.range_end, revision);
                if events.len() as i64 != response.deleted || !left.is_empty() {
                    return Err(in_context(format!(
                        "the response says that {} keys were deleted, the model {}",
                        response.deleted,
                        events.len()
                    )));
                }
                state_checker.floor = state_checker.floor.max(revision);
                written = (response.deleted > 0).then_some(revision);
            }
            Op::Txn(txn) => {
                let response = pb::TxnResponse::decode(answer.clone()).map_err(bad)?;
                let revision = revision_of(response.header);
                newer(revision, response.succeeded)?;
                self.check_txn(txn, &response, revision, state_checker)
                    .map_err(in_context)?;
                state_checker.floor = state_checker.floor.max(revision);
                written = response.succeeded.then_some(revision);
            }
            Op::Read(read) => {
                let response = pb::RangeResponse::decode(answer.clone()).map_err(bad)?;
                let revision = revision_of(response.header);
                if read.serializable {
                    if revision < pending.serializable_floor {
                        return Err(in_context(format!(
                            "the response has revision {revision}, an earlier one of the same member had {}",
                            pending.serializable_floor
                        )));
                    }
                    // Keep the maximum, because two concurrent reads may be answered in either order.
                    *serializable_revisions = revision.max(*serializable_revisions);
                } else {
                    newer(revision, false)?;
                    state_checker.floor = state_checker.floor.max(revision);
                }
                range_checker::check(state_checker, read, &response, revision).map_err(in_context)?;
            }
            Op::Grant(grant) => {
                let response = pb::LeaseGrantResponse::decode(answer.clone()).map_err(bad)?;
                state_checker
                    .check_granted_lease(LeaseId(response.id), grant.ttl)
                    .map_err(in_context)?;
                self.leases.push(LeaseId(response.id));
                if self.leases.len() > 4 {
                    self.leases.remove(0);
                }
            }
            Op::Hash(hash) => {
                let response = pb::HashKvResponse::decode(answer.clone()).map_err(bad)?;
                state_checker
                    .check_hash(Revision(hash.revision), &response)
                    .map_err(in_context)?;
            }
            Op::Authenticate(_) => {
                let response = pb::AuthenticateResponse::decode(answer.clone()).map_err(bad)?;
                self.account.granted(response.token);
            }
            Op::Compact(_) | Op::Revoke(_) | Op::Defragment => {}
            Op::Members(..) | Op::Alarm(_) | Op::Users(..) => {}
        }
        Ok(written)
    }

    fn check_txn(
        &self,
        txn: &pb::TxnRequest,
        response: &pb::TxnResponse,
        revision: Revision,
        state_checker: &StateChecker,
    ) -> Result<(), String> {
        let compare = &txn.compare[0];
        let Some(TargetUnion::ModRevision(expected)) = compare.target_union else {
            return Ok(());
        };
        let expected = Revision(expected);
        if response.succeeded {
            for op in &txn.success {
                if let Some(Request::RequestPut(put)) = &op.request {
                    made(state_checker, put, revision)?;
                }
            }
            let before = state_checker.model.before(&compare.key, revision);
            let was = before.map_or(Revision::ZERO, |version| version.revision);
            return match was == expected {
                true => Ok(()),
                false => Err(format!(
                    "the txn succeeded for mod revision {expected}, but the key had {was}"
                )),
            };
        }
        let found = state_checker.model.range(&compare.key, b"", revision);
        let is = found
            .first()
            .map_or(Revision::ZERO, |(_, version)| version.revision);
        if is == expected {
            return Err(format!(
                "the txn failed, although the mod revision was {expected}"
            ));
        }
        let Some(pb::ResponseOp {
            response: Some(pb::response_op::Response::ResponseRange(range)),
        }) = response.responses.first()
        else {
            return Err("the txn failed, but its response has no range".to_owned());
        };
        state_checker.same_keys(&range.kvs, &compare.key, b"", revision)
    }
}

fn revision_of(header: Option<pb::ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision))
}

/// Checks that the model also has this put's value at `revision`, the revision reported in the put's response.
fn made(state_checker: &StateChecker, put: &pb::PutRequest, revision: Revision) -> Result<(), String> {
    let found = state_checker.model.version_at(&put.key, revision);
    match found.and_then(|version| version.value.as_deref()) == Some(put.value.as_ref()) {
        true => Ok(()),
        false => Err(format!(
            "the put was acknowledged with revision {revision}, at which the model has {found:?}"
        )),
    }
}
