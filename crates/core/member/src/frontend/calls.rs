//! Handles unary calls from clients.
//!
//! Each call is checked in the same order as in etcd, so that a request with several faults gets the same error. It
//! then becomes a read, a raft proposal, or a request to the raft or apply stage.

use std::net::IpAddr;

use api::authpb::permission::Type;
use api::clock::Instant;
use api::error::{self, Code, Status, undecodable};
use api::etcdserverpb::{
    AlarmRequest, AlarmType, HashKvRequest, LeaseGrantRequest, LeaseLeasesResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use api::etcdserverpb::{CompactionRequest, alarm_request::AlarmAction};
use api::etcdserverpb::{DeleteRangeRequest, DowngradeRequest, LeaseRevokeRequest};
use api::method::{Method, Shape};
use api::version::ReleaseLine;
use budget::Purpose;
use bytes::Bytes;
use prost::Message;
use state_machine::Caller;
use state_machine::author::Stamp;
use types::{LeaseId, MemberId, Revision};

use super::identity::{Identity, Waited, auth_of};
use super::linearizable::Read;
use super::write_queue::{Write, operations_of};
use super::{
    ApplyRequest, Context, Frontend, LeaderRequest, LeaseInfo, Origin, Outcome, Token, WaitFor, encode,
    member_calls, validate,
};

/// Proposals are refused while the commit index is this far ahead of the applied index (etcd: v3_server.go,
/// maxGapBetweenApplyAndCommitIndex).
const APPLY_LAG_MAX: u64 = 5_000;

/// If a request fails authentication, we still validate it in order to return the same error as etcd, but only if it
/// has at most this many bytes. This limits the work that a client without a login can cause.
const FIRST_ERROR_BYTES_MAX: usize = 64 << 10;

/// Field numbers in an `InternalRaftRequest`.
mod field {
    pub(super) const PUT: u32 = 4;
    pub(super) const DELETE_RANGE: u32 = 5;
    pub(super) const TXN: u32 = 6;
    pub(super) const COMPACTION: u32 = 7;
    pub(super) const LEASE_GRANT: u32 = 8;
    pub(super) const LEASE_REVOKE: u32 = 9;
    pub(super) const ALARM: u32 = 10;
}

/// Decodes a request. The errors have the texts of grpc-go.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| {
        let text = error.to_string();
        // Only transactions can nest deeply enough to hit the decoder's limit, so report too many operations.
        if text.contains("recursion limit") {
            return error::TOO_MANY_OPS;
        }
        undecodable(Shape::Unary, &text)
    })
}

pub(super) type Answer = Result<Outcome, Status>;

fn done(message: &impl Message) -> Answer {
    Ok(Outcome::Done(Ok(message.encode_to_vec().into())))
}

impl Frontend {
    /// Starts a unary call, where `message` is the encoded request. `token` identifies the call, and must not belong to
    /// another open call or stream.
    pub fn call(
        &mut self,
        token: Token,
        method: Method,
        message: Bytes,
        context: Context,
        now: Instant,
    ) -> Outcome {
        self.begin(now);
        self.take_call(token, method, message, context, Waited::No)
    }

    pub(super) fn take_call(
        &mut self,
        token: Token,
        method: Method,
        message: Bytes,
        mut context: Context,
        waited: Waited,
    ) -> Outcome {
        // These requests are only proposed once their password has been hashed.
        let has_password = matches!(
            method,
            Method::Authenticate | Method::UserAdd | Method::UserChangePassword
        );
        let source = has_password.then(|| Box::new((context.client, context.source().1.map(Into::into))));
        if method == Method::Authenticate {
            // Ignore the credentials, because clients keep sending their old token while they ask for a new one.
            context.credentials = None;
        }
        let checked = self.check_context(method, &message, &context);
        let answer = match checked.and_then(|()| self.identify(&context, waited != Waited::No)) {
            Ok(Identity::NotKnownYet) => {
                return self.postpone_call(token, method, message, context);
            }
            Ok(Identity::Known(caller)) => {
                self.attribute_to(token, &caller);
                context.caller = caller;
                let answer = match self.authorize(method, &message, &context.caller) {
                    Ok(()) if member_calls::changes_members(method) && self.shared.journal.is_some() => {
                        Err(error::MEMBERS_OF_JOURNAL)
                    }
                    Ok(())
                        if waited != Waited::ForUsers
                            && self.needs_current_users(method, &message, &context.caller) =>
                    {
                        self.check_member_change(method, &message)
                            .map(|()| self.confirm_users(token, method, message, context.clone()))
                    }
                    Ok(()) if self.is_large_and_anonymous(method, &message, &context.caller) => {
                        Err(self.first_error(method, &message).unwrap_or(error::USER_EMPTY))
                    }
                    Ok(()) => self.dispatch(token, method, message, &context),
                    Err(status) => Err(self.first_error(method, &message).unwrap_or(status)),
                };
                if let Ok(Outcome::Pending) = answer
                    && let Some(waiting) = self.waiting.get_mut(&self.last_wait)
                    && waiting.caller == token
                {
                    (waiting.memory, waiting.source) = (context.memory, source);
                }
                answer
            }
            Err(status) => Err(self.first_error(method, &message).unwrap_or(status)),
        };
        answer.unwrap_or_else(|status| Outcome::Done(Err(status)))
    }

    /// Runs the validation that etcd does before it checks the user. If it finds an error, that error takes precedence
    /// over an authentication error (etcd: v3rpc/{key,member}.go).
    pub(super) fn first_error(&self, method: Method, message: &Bytes) -> Option<Status> {
        if message.len() > FIRST_ERROR_BYTES_MAX {
            return None;
        }
        let raw = message.clone();
        let checked = match method {
            Method::Range => decode(raw).and_then(|request| validate::check_range(&request)),
            Method::RangeStream => decode(raw).and_then(|request| validate::check_range_stream(&request)),
            Method::Put => decode(raw).and_then(|request| validate::check_put(&request)),
            Method::DeleteRange => decode(raw).and_then(|request| validate::check_delete(&request)),
            Method::Txn => {
                decode(raw).and_then(|request| validate::check_txn(&request, self.config.txn_ops_max))
            }
            Method::MemberAdd => decode(raw).and_then(|request| member_calls::peer_urls(&request).map(drop)),
            _ => Ok(()),
        };
        checked.err()
    }

    /// The checks that apply to all methods (etcd: v3rpc/interceptor.go).
    fn check_context(&self, method: Method, message: &Bytes, context: &Context) -> Result<(), Status> {
        if context.only_checks_password && method == Method::Authenticate {
            return Ok(());
        }
        if self.shared.awaits_promotion() && !context.is_health_check && !serves_as_learner(method, message) {
            return Err(self.unmet_precondition(error::NOT_SUPPORTED_FOR_LEARNER));
        }
        let withheld = self.shared.withholds_data().filter(|_| !context.is_health_check);
        // With any other error, etcd's client wouldn't try another member.
        if withheld.is_some()
            && matches!(
                method,
                Method::Put | Method::DeleteRange | Method::Txn | Method::Compact
            )
        {
            return Err(error::NO_CONNECTION);
        }
        self.check_leader_required(context)?;
        if member_calls::changes_members(method) {
            self.shared.check_fence()?;
        }
        // The operator needs these to compare an outvoted member with the others.
        let compares = [
            Method::HashKv,
            Method::MemberList,
            Method::Alarm,
            Method::Authenticate,
        ];
        let is_comparing = compares.contains(&method) || method == Method::Range && context.is_comparing;
        match withheld {
            Some(_) if self.shared.is_ready() && !self.shared.is_sidelined() && is_comparing => Ok(()),
            Some(refusal) if method != Method::Status => Err(refusal),
            _ => Ok(()),
        }
    }

    /// Gives a precondition error the status code of the emulated release. etcd 3.5 uses `Unavailable`, and its clients
    /// only fail over to another endpoint when they see that code.
    pub(super) fn unmet_precondition(&self, status: Status) -> Status {
        match self.config.line {
            ReleaseLine::V3_5 => Status::with(error::Code::Unavailable, status.message),
            ReleaseLine::V3_6 | ReleaseLine::V3_7 => status,
        }
    }

    pub(super) fn check_leader_required(&self, context: &Context) -> Result<(), Status> {
        if context.require_leader && self.shared.raft_status.is_leaderless() {
            return Err(error::NO_LEADER);
        }
        if context.require_leader {
            self.shared.check_fence()?;
        }
        Ok(())
    }

    fn dispatch(&mut self, token: Token, method: Method, raw: Bytes, context: &Context) -> Answer {
        match method {
            Method::Range => self.range(token, raw, context),
            Method::Put => self.put(token, raw, context),
            Method::DeleteRange => {
                let request: DeleteRangeRequest = decode(raw)?;
                validate::check_delete(&request)?;
                self.write(token, field::DELETE_RANGE, &request, 1, context)
            }
            Method::Txn => self.txn(token, raw, context),
            Method::Compact => self.compact(token, raw, context),
            Method::LeaseGrant => self.lease_grant(token, raw, context),
            Method::LeaseRevoke => {
                let request: LeaseRevokeRequest = decode(raw)?;
                self.write(token, field::LEASE_REVOKE, &request, 1, context)
            }
            Method::LeaseTimeToLive => self.lease_time_to_live(token, raw, context),
            Method::LeaseLeases => {
                let deadline = self.consensus_deadline(context);
                let id = self.wait(token, WaitFor::Leases, deadline);
                let caller = context.caller.clone();
                self.to_apply.push(ApplyRequest::Leases { id, caller });
                Ok(Outcome::Pending)
            }
            Method::MemberList => match decode::<MemberListRequest>(raw)?.linearizable {
                true => Ok(self.read_linearizable(token, Read::Members, context)),
                false => Ok(Outcome::Done(Ok(self.members()))),
            },
            Method::MemberAdd => self.member_add(token, raw, context),
            Method::MemberRemove => self.member_remove(token, raw, context),
            Method::MemberUpdate => self.member_update(token, raw, context),
            Method::MemberPromote => self.member_promote(token, raw, context),
            Method::Alarm => {
                let request: AlarmRequest = decode(raw)?;
                // etcd sends even a request to list alarms through the raft log. We serve it as a linearizable read
                // instead, so that it still works when the disk is full.
                if request.action == AlarmAction::Get as i32 {
                    return Ok(self.read_linearizable(token, Read::Alarms(request.alarm), context));
                }
                self.propose(token, field::ALARM, &request, context)
            }
            Method::Status => done(&self.status()),
            Method::Defragment => {
                let id = self.wait(token, WaitFor::Done, Frontend::client_deadline(context));
                self.to_apply.push(ApplyRequest::Defragment { id });
                Ok(Outcome::Pending)
            }
            Method::Hash => {
                let what = WaitFor::PinnedForHash(context.caller.clone());
                let id = self.wait(token, what, Frontend::client_deadline(context));
                self.to_apply.push(ApplyRequest::Pin { id });
                Ok(Outcome::Pending)
            }
            Method::HashKv if context.is_comparing => {
                let id = self.wait(token, WaitFor::Done, Frontend::client_deadline(context));
                self.to_apply.push(ApplyRequest::Compare { id });
                Ok(Outcome::Pending)
            }
            Method::HashKv => {
                let request: HashKvRequest = decode(raw)?;
                self.hash_kv(token, Revision(request.revision), context)
            }
            Method::MoveLeader => {
                let request: MoveLeaderRequest = decode(raw)?;
                self.move_leader(token, MemberId(request.target_id), context)
            }
            Method::Downgrade => self.downgrade(token, decode::<DowngradeRequest>(raw)?, context),
            _ if method.shape() != Shape::Unary => {
                Err(Status::new(Code::Internal, "mainstay: not a unary method"))
            }
            _ => self.auth_call(token, method, raw, context),
        }
    }

    fn range(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: RangeRequest = decode(raw)?;
        validate::check_range(&request)?;
        let serializable = request.serializable;
        let read = Read::Range(Box::new(request));
        Ok(match serializable {
            true => self.read_now(token, read, context),
            false => self.read_linearizable(token, read, context),
        })
    }

    fn put(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: PutRequest = decode(raw)?;
        let validity = validate::check_put(&request);
        self.if_room(token, limits::Write::Put(&request), validity, context, |this| {
            this.write(token, field::PUT, &request, 1, context)
        })
    }

    fn txn(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: TxnRequest = decode(raw)?;
        let validity = validate::check_txn(&request, self.config.txn_ops_max);
        if validity.is_err() || !validate::is_read_only(&request) {
            return self.if_room(token, limits::Write::Txn(&request), validity, context, |this| {
                this.write(token, field::TXN, &request, operations_of(&request), context)
            });
        }
        let serializable = validate::is_serializable(&request);
        // Charge the memory budget for the decoded operations, which take far more memory than their few bytes on the
        // wire.
        let operations = request.compare.len() + request.success.len() + request.failure.len();
        let decoded = context
            .memory
            .try_reserve(Purpose::Requests, operations * size_of::<RequestOp>())
            .map_err(|_| error::REQUEST_TOO_MANY_REQUESTS)?;
        let read = Read::Txn(Box::new(request), decoded);
        Ok(match serializable {
            true => self.read_now(token, read, context),
            false => self.read_linearizable(token, read, context),
        })
    }

    fn compact(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: CompactionRequest = decode(raw)?;
        let what = match request.physical {
            true => WaitFor::Compacted {
                given_up: Frontend::client_deadline(context),
            },
            false => WaitFor::Done,
        };
        self.propose_for(token, field::COMPACTION, &request, what, context)
    }

    /// Called once the entry of a physical compaction has been applied. The reply is only sent when all of the
    /// compaction's deletions are committed, so from here on the client's deadline replaces the member's own timeout
    /// (etcd: v3_server.go, Compact).
    pub(super) fn compacting(&mut self, id: u64) {
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return;
        };
        let WaitFor::Compacted { given_up } = &mut waiting.what else {
            return;
        };
        let given_up = given_up.take();
        let was_proposed = waiting.proposal.take().is_some();
        self.set_deadline(id, given_up);
        if was_proposed {
            self.counters().proposals_pending.sub(1);
        }
    }

    fn lease_grant(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let mut request: LeaseGrantRequest = decode(raw)?;
        if !self.has_space(state_machine::lease_cost()) {
            return self.raise_no_space(token, context);
        }
        while request.id == 0 {
            request.id = (self.ids.next_id() & i64::MAX as u64) as i64;
        }
        self.write(token, field::LEASE_GRANT, &request, 1, context)
    }

    fn lease_time_to_live(&mut self, token: Token, raw: Bytes, context: &Context) -> Answer {
        let request: LeaseTimeToLiveRequest = decode(raw)?;
        let lease = LeaseId(request.id);
        let deadline = self.consensus_deadline(context);
        let keys_for = request.keys.then(|| context.caller.clone());
        let id = self.wait(token, WaitFor::Lease { lease, keys_for }, deadline);
        self.to_apply.push(ApplyRequest::Leader {
            id,
            request: LeaderRequest::TimeToLive {
                lease,
                keys: request.keys,
            },
            origin: Origin::Client,
            caller: Caller::default(),
            auth_token: None,
        });
        Ok(Outcome::Pending)
    }

    pub(super) fn lease_known(&mut self, id: u64, result: Result<Option<LeaseInfo>, Status>) {
        let lease = match self.waiting.get(&id).map(|waiting| &waiting.what) {
            Some(WaitFor::Lease { lease, keys_for }) => {
                // Check permissions on the keys that the leader returned, which may differ from the keys this member
                // knew about when the request arrived.
                let permitted = result
                    .as_ref()
                    .map_or(Ok(()), |info| self.check_keys_of(info, keys_for));
                if let Err(status) = permitted {
                    return self.finish(id, Err(status));
                }
                *lease
            }
            Some(WaitFor::LeaseForPeer { lease }) => return self.lease_known_for_peer(id, *lease, result),
            _ => return,
        };
        let header = self.header().with_revision(self.views.peek().revision);
        let result = result.map(|info| {
            let mut response = LeaseTimeToLiveResponse {
                header: Some(header.to_message()),
                id: lease.0,
                ttl: -1,
                ..LeaseTimeToLiveResponse::default()
            };
            if let Some(info) = info {
                response.ttl = info.remaining_seconds;
                response.granted_ttl = info.granted_seconds;
                response.keys = info.keys;
            }
            response.encode_to_vec().into()
        });
        self.finish(id, result);
    }

    /// Whether the caller may read each key in the response.
    fn check_keys_of(&self, info: &Option<LeaseInfo>, keys_for: &Option<Caller>) -> Result<(), Status> {
        let (Some(info), Some(caller)) = (info, keys_for) else {
            return Ok(());
        };
        let view = self.views.peek();
        let auth = auth_of(&view)?;
        auth.check_user(caller)?;
        auth.check_lease_keys(caller, &info.keys, Type::Read)
    }

    pub(super) fn leases_known(&mut self, id: u64, result: Result<Vec<LeaseId>, Status>) {
        let header = self.header().with_revision(self.views.peek().revision);
        let result = result.map(|leases| {
            let response = LeaseLeasesResponse {
                header: Some(header.to_message()),
                leases: leases.iter().map(|id| LeaseStatus { id: id.0 }).collect(),
            };
            response.encode_to_vec().into()
        });
        self.finish(id, result);
    }

    /// Calls `propose` if a write is valid and fits, and holds its room under the limits while it is pending. A write that a
    /// limit refuses raises no alarm. An invalid one does, as in etcd.
    fn if_room(
        &mut self,
        token: Token,
        write: limits::Write<'_>,
        validity: Result<(), Status>,
        context: &Context,
        propose: impl FnOnce(&mut Frontend) -> Answer,
    ) -> Answer {
        let is_limited = validity.is_ok() && self.shared.limits.is_active();
        let charge = is_limited.then(|| self.admit(write, context)).transpose()?;
        let cost = match write {
            limits::Write::Put(put) => state_machine::put_cost(put),
            limits::Write::Txn(txn) => state_machine::txn_cost(txn),
        };
        if !self.has_space(cost) {
            return self.raise_no_space(token, context);
        }
        validity?;
        let outcome = propose(self)?;
        if let Some(charge) = charge
            && let Some(waiting) = self.waiting.get_mut(&self.last_wait)
        {
            waiting.charge = charge;
        }
        Ok(outcome)
    }

    fn admit(&mut self, write: limits::Write<'_>, context: &Context) -> Result<limits::Charge, Status> {
        self.writes.forget_lost(self.now);
        let view = self.views.peek();
        let caller = &context.caller;
        let auth = auth_of(&view)?;
        let client = limits::Client {
            user: &caller.user,
            address: context.client,
            may_write: &|key| auth.check_write(caller, key).is_ok(),
            may_read: &|key| auth.check_read(caller, key, &Bytes::new()).is_ok(),
        };
        self.shared.limits.admit(write, &client, &self.views, self.now)
    }

    /// Old pages that readers still hold don't count, because we would rather end those readers than stop all writes.
    fn has_space(&self, cost: u64) -> bool {
        let occupied = self.views.peek().db.size_of_data();
        occupied.is_none_or(|size| self.quota.available(size, cost))
            || self.shared.counters.is_compacting_backlog.get() > 0
    }

    /// Proposes a NOSPACE alarm for this member. Called each time a request is refused for lack of space (etcd:
    /// v3rpc/quota.go).
    fn raise_no_space(&mut self, token: Token, context: &Context) -> Answer {
        // The alarm blocks writes across the cluster, so a client without a login must not be able to raise it.
        auth_of(&self.views.peek())?.check_user(&context.caller)?;
        if self.may_have_old_users() || self.shared.counters.is_compacting.get() > 0 {
            return Err(error::NO_SPACE);
        }
        let alarm = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: self.config.member_id.0,
            alarm: AlarmType::Nospace as i32,
        };
        self.propose_for(token, field::ALARM, &alarm, WaitFor::NoSpaceAlarm, context)
            .map_err(|_| error::NO_SPACE)
    }

    /// Proposes a request that changes keys or leases. If the member is overloaded, the request waits in the write
    /// queue first.
    fn write(
        &mut self,
        token: Token,
        field: u32,
        request: &impl Message,
        operations: usize,
        context: &Context,
    ) -> Answer {
        if context.skips_queue {
            return self.propose(token, field, request, context);
        }
        let id = self.ids.next_id();
        let entry = self.proposal(field, request, id, &context.caller, Some(context.source()))?;
        let write = Write {
            id,
            connection: context.connection,
            operations,
            entry: entry.clone(),
        };
        let admission = self
            .writes
            .push(write, &context.memory, self.now, &mut self.to_raft)?;
        let waiting = self.wait_as(id, token, WaitFor::Done, self.consensus_deadline(context));
        waiting.admission = Some(admission);
        self.note_proposed(id, entry);
        Ok(Outcome::Pending)
    }

    pub(super) fn propose(
        &mut self,
        token: Token,
        field: u32,
        request: &impl Message,
        context: &Context,
    ) -> Answer {
        self.propose_for(token, field, request, WaitFor::Done, context)
    }

    fn propose_for(
        &mut self,
        token: Token,
        field: u32,
        request: &impl Message,
        what: WaitFor,
        context: &Context,
    ) -> Answer {
        let deadline = self.consensus_deadline(context);
        let id = self.ids.next_id();
        // The client has only asked for a write. The alarm is our own idea.
        let source = (!matches!(what, WaitFor::NoSpaceAlarm)).then(|| context.source());
        let data = self.proposal(field, request, id, &context.caller, source)?;
        self.wait_as(id, token, what, deadline);
        self.send_proposal(id, data);
        Ok(Outcome::Pending)
    }

    /// Proposes an entry for a request that is already pending, and shortens its deadline to the proposal timeout if
    /// necessary.
    pub(super) fn propose_waiting(
        &mut self,
        id: u64,
        field: u32,
        request: &impl Message,
        caller: &Caller,
    ) -> Result<(), Status> {
        let (address, certificate) = self
            .waiting
            .get(&id)
            .and_then(|it| it.source.as_deref().cloned())
            .unwrap_or_default();
        let data = self.proposal(
            field,
            request,
            id,
            caller,
            Some((address, certificate.as_deref())),
        )?;
        let own = self.now + self.config.request_timeout;
        let before = self
            .waiting
            .get(&id)
            .and_then(|waiting| waiting.deadline.as_ref());
        if before.is_none_or(|(at, _)| *at > own) {
            self.set_deadline(id, Some((own, error::TIMEOUT)));
        }
        self.send_proposal(id, data);
        Ok(())
    }

    /// Encodes a request as a raft entry. Fails if the member has stopped, the apply stage is too far behind, or the
    /// entry is too large (etcd: v3_server.go, processInternalRaftRequestOnce). `source` is [`Context::source`], or `None` if
    /// no client has asked for the entry.
    pub(super) fn proposal(
        &self,
        field: u32,
        request: &impl Message,
        id: u64,
        caller: &Caller,
        source: Option<(Option<IpAddr>, Option<&str>)>,
    ) -> Result<Bytes, Status> {
        if self.stopped || self.shared.raft_status.is_stopped() {
            return Err(error::STOPPED);
        }
        // An operator has to log in to save a snapshot of a fenced member.
        if field != super::auth_calls::field::AUTHENTICATE {
            self.shared.check_fence()?;
        }
        if self.shared.raft_status.committed() > self.shared.applied() + APPLY_LAG_MAX {
            return Err(error::REQUEST_TOO_MANY_REQUESTS);
        }
        let (address, certificate) = source.unwrap_or_default();
        let stamp = Stamp {
            unix_ms: self.shared.unix_ms(self.now),
            address,
            certificate: certificate
                .map(str::as_bytes)
                .filter(|name| *name != caller.user)
                .unwrap_or_default(),
            is_internal: source.is_none(),
        };
        let (data, unstamped_len) = encode::internal_request(field, request, id, caller, &stamp);
        if unstamped_len > self.config.request_bytes_max {
            return Err(error::REQUEST_TOO_LARGE);
        }
        Ok(data)
    }
}

/// Whether a learner may answer this request. Learners only serve requests that need no consensus.
fn serves_as_learner(method: Method, message: &Bytes) -> bool {
    match method {
        Method::Status => true,
        Method::Range => RangeRequest::decode(message.clone()).is_ok_and(|request| request.serializable),
        _ => false,
    }
}

/// The error for a method that is not implemented.
pub(super) fn not_implemented(method: Method) -> Status {
    Status::with(
        Code::Unimplemented,
        format!("mainstay: {} is not supported yet", method.path()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an encoded transaction that is nested `depth` levels deep. We write the bytes directly, because prost's
    /// encoder would recurse once for each level.
    fn nested(depth: usize) -> Bytes {
        let mut inner = Vec::new();
        for _ in 0..depth {
            for tag in [0x22, 0x12] {
                let mut outer = vec![tag];
                prost::encoding::encode_varint(inner.len() as u64, &mut outer);
                outer.extend_from_slice(&inner);
                inner = outer;
            }
        }
        inner.into()
    }

    #[test]
    fn a_deeply_nested_txn_has_too_many_operations() {
        assert!(decode::<TxnRequest>(nested(40)).is_ok());
        for depth in [60, 200, 10_000] {
            assert_eq!(
                decode::<TxnRequest>(nested(depth)),
                Err(error::TOO_MANY_OPS),
                "{depth}"
            );
        }
        let broken = decode::<TxnRequest>(Bytes::from_static(b"\xff"));
        assert_eq!(broken.map_err(|status| status.code), Err(Code::Internal));
    }
}
