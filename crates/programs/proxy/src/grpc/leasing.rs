//! Implements `--experimental-leasing-prefix`, which serves linearizable reads from memory (client/v3/leasing).
//!
//! A cached value is only safe for linearizable reads if nobody can change the key unnoticed. A proxy therefore takes
//! *ownership* of a key by creating a *leasing key* (the prefix followed by the key) that is attached to its lease.
//! Every writer must follow two rules:
//!
//! - Wrap each write in a transaction that checks that nobody else owns the keys.
//! - If a key has an owner, set the leasing key to `REVOKE`, and wait until the owner has deleted it.
//!
//! As a result, all writes to an owned key pass through its owner. A write clears the cached value, and the next read
//! fetches it again. The proxy uses cached values only while it is certain that its lease hasn't expired.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use api::error::{Code, LEASE_NOT_FOUND, NO_SPACE, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::method::Method;
use api::mvccpb::KeyValue;
use api::mvccpb::event::EventType;
use bytes::{Buf, Bytes};
use client::prefix_end;
use logging::Log;
use tokio::sync::Notify;
use tokio::time::Instant;
use types::{LeaseId, Revision};

use crate::grpc::cache::overlap;
use crate::grpc::caller::Caller;
use crate::grpc::namespace::Namespace;
use crate::grpc::session::Session;
use crate::grpc::store::{Store, Watching};

/// The TTL of the proxy's own lease (etcd: concurrency/session.go).
const TTL_SECONDS: i64 = 60;
/// The value that another client writes to a leasing key (our ownership marker) to ask us to give up the key that it
/// marks.
const REVOKE: &[u8] = b"REVOKE";
/// After giving up a key at another client's request, the proxy waits this long before acquiring the key again
/// (leasing/cache.go).
const REVOKED_PAUSE: Duration = Duration::from_secs(2);
/// While a write waits for another client to give up a key, it retries at this interval, even if our watch hasn't
/// reported that the key is free.
const OWNER_PAUSE: Duration = Duration::from_millis(500);
/// How long to wait before requesting a new lease, after the last one failed or was lost.
const SESSION_PAUSE: Duration = Duration::from_secs(1);
/// The timeout for background requests, which have no client deadline.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);
/// The maximum number of keys that this proxy owns at a time.
const OWNED_MAX: usize = 10_000;

/// The keys that this proxy owns, and their values.
pub struct Leasing {
    store: Rc<Store>,
    /// Turns a key into its leasing key (the key that records its owner) by adding the leasing prefix.
    prefix: Namespace,
    first: Bytes,
    state: RefCell<State>,
    /// Notified whenever an owner gives up a key by deleting its leasing key. This wakes the writes that are waiting
    /// for a key to become free.
    deleted: Notify,
    log: Log,
}

#[derive(Default)]
struct State {
    session: Option<Rc<Session>>,
    owned: HashMap<Bytes, Owned>,
    /// The keys that we gave up at another client's request, and when we did so.
    revoked: HashMap<Bytes, Instant>,
    /// How many keys we have given up so far. If this count changes while a read is acquiring a key, we may have given
    /// up that same key, so the read must not assume that we own it.
    released: u64,
}

struct Owned {
    /// The create revision of the leasing key.
    created: Revision,
    /// The cached response to a read of the key, or `None` if it has to be fetched.
    value: Option<pb::RangeResponse>,
    /// The number of writes to the key that are in flight.
    writes: usize,
    /// The number of writes to the key that have finished. If this changes during a read, the read may have returned
    /// the old value.
    written: u64,
}

impl State {
    fn lease(&self) -> Option<LeaseId> {
        let session = self.session.as_ref().filter(|session| session.is_valid());
        session.map(|session| session.lease)
    }

    fn may_acquire(&mut self, key: &Bytes) -> bool {
        self.revoked.retain(|_, at| at.elapsed() < REVOKED_PAUSE);
        self.owned.len() < OWNED_MAX && !self.revoked.contains_key(key)
    }
}

/// A guard that marks owned keys as being written, so that no concurrent read caches an old value.
struct Writing<'a> {
    state: &'a RefCell<State>,
    /// The keys being written, each with the revision at which we acquired it ([`Owned::created`]). If that revision
    /// has changed when the write ends, the key was released and acquired again, and its new counters don't include
    /// this write.
    keys: Vec<(Bytes, Revision)>,
    /// Whether the member has responded to the write. If it hasn't, the write may still be applied at any time, so we
    /// give up ownership of the keys.
    is_answered: bool,
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        for (key, created) in &self.keys {
            if !self.is_answered {
                state.owned.remove(key);
            } else if let Some(owned) = state.owned.get_mut(key)
                && owned.created == *created
            {
                owned.writes = owned.writes.saturating_sub(1);
                owned.written += 1;
            }
        }
    }
}

impl Leasing {
    pub fn new(store: Rc<Store>, prefix: &str, log: Log) -> Rc<Leasing> {
        let first = Bytes::copy_from_slice(prefix.as_bytes());
        Rc::new(Leasing {
            store,
            prefix: Namespace::new(first.clone()),
            first,
            state: RefCell::default(),
            deleted: Notify::new(),
            log,
        })
    }

    /// Serves a single-key read, from memory if we own the key, and otherwise tries to acquire the key. Returns `None`
    /// if the caller should forward the read to a member instead.
    pub async fn read(
        &self,
        request: &pb::RangeRequest,
        caller: &Caller,
    ) -> Result<Option<pb::RangeResponse>, Status> {
        // Reads with an auth token are always forwarded, because only the member can check permissions.
        let is_simple = request.range_end.is_empty() && request.revision == 0 && !request.key.is_empty();
        if !is_simple || caller.token.is_some() || self.state.borrow().lease().is_none() {
            return Ok(None);
        }
        let key = &request.key;
        let written = match self.state.borrow().owned.get(key) {
            Some(Owned {
                value: Some(value),
                writes: 0,
                ..
            }) => return Ok(Some(select(value, request))),
            Some(owned) => Some((owned.created, owned.written)),
            None => None,
        };
        if request.serializable {
            return Ok(None);
        }
        let Some(written) = written else {
            if !self.state.borrow_mut().may_acquire(key) {
                return Ok(None);
            }
            return match self.acquire(request, caller).await {
                // These errors come from creating the leasing key, so a plain read can still succeed.
                Err(status) if [LEASE_NOT_FOUND, NO_SPACE].contains(&status) => Ok(None),
                result => result.map(Some),
            };
        };
        let value: pb::RangeResponse = self.store.request(Method::Range, &only(key), caller).await?;
        let selected = select(&value, request);
        let mut state = self.state.borrow_mut();
        if let Some(owned) = state.owned.get_mut(key)
            && owned.writes == 0
            && (owned.created, owned.written) == written
            && !expires(&value)
        {
            owned.value = Some(value);
        }
        Ok(Some(selected))
    }

    /// Reads a key, and in the same transaction takes ownership of it by creating its leasing key, unless it already
    /// has an owner.
    async fn acquire(
        &self,
        request: &pb::RangeRequest,
        caller: &Caller,
    ) -> Result<pb::RangeResponse, Status> {
        let key = &request.key;
        let leasing_key = self.leasing_range(key, &Bytes::new()).0;
        let lease = self.state.borrow().lease().unwrap_or(LeaseId::NONE);
        let released = self.state.borrow().released;
        let read = || op(Request::RequestRange(only(key)));
        let put = pb::PutRequest {
            key: leasing_key.clone(),
            lease: lease.0,
            ..pb::PutRequest::default()
        };
        let txn = pb::TxnRequest {
            compare: vec![
                created_before(&leasing_key, &Bytes::new(), Revision(1)),
                pb::Compare {
                    target: CompareTarget::Lease.into(),
                    target_union: Some(TargetUnion::Lease(0)),
                    key: key.clone(),
                    ..pb::Compare::default()
                },
            ],
            success: vec![read(), op(Request::RequestPut(put))],
            failure: vec![read()],
        };
        let response: pb::TxnResponse = self.store.request(Method::Txn, &txn, caller).await?;
        let header = response.header;
        let mut value = match response.responses.into_iter().next().and_then(|op| op.response) {
            Some(Response::ResponseRange(range)) => range,
            _ => return Err(UNEXPECTED),
        };
        value.header = header;
        let selected = select(&value, request);
        let created = Revision(header.map_or(0, |header| header.revision));
        let is_released = self.state.borrow().released != released;
        if response.succeeded && is_released {
            // We gave up a key while this request was in flight, and it may have been this one. To be safe, we delete
            // the leasing key that we just created. If that fails, the next writer will ask us to delete it.
            let _ = self.delete(key, created, caller).await;
            return Ok(selected);
        }
        let mut state = self.state.borrow_mut();
        // Take ownership only if we still hold the lease that we attached the leasing key to. If not, the leasing key
        // will disappear when that lease expires.
        if response.succeeded && state.lease() == Some(lease) {
            let owned = Owned {
                created,
                value: Some(value),
                writes: 0,
                written: 0,
            };
            state.owned.insert(key.clone(), owned);
        }
        Ok(selected)
    }

    /// Runs a write in a transaction that checks that no other client owns its keys. The write is retried only when
    /// that check failed, so it can't be applied twice.
    pub async fn write(&self, request: Request, caller: &Caller) -> Result<Response, Status> {
        let mut ranges = Vec::new();
        written_ranges(&request, &mut ranges);
        loop {
            let deleted = self.deleted.notified();
            for (key, range_end) in ranges.iter().filter(|(_, range_end)| !range_end.is_empty()) {
                self.release_range(key, range_end, caller).await?;
            }
            // Mark our keys as being written on every attempt, because a read may have acquired more of them since the
            // last one. The comparisons below are built without an `await` in between, so they cover exactly the keys
            // that we marked.
            let mut writing = self.begin_write(&ranges);
            let mut compare = Vec::new();
            let mut failure = Vec::new();
            for (key, range_end) in &ranges {
                let own = self
                    .state
                    .borrow()
                    .owned
                    .get(key)
                    .map_or(Revision::ZERO, |owned| owned.created);
                let own = if range_end.is_empty() { own } else { Revision::ZERO };
                let (key, range_end) = self.leasing_range(key, range_end);
                compare.push(created_before(&key, &range_end, own + 1));
                failure.push(op(Request::RequestRange(pb::RangeRequest {
                    key,
                    range_end,
                    ..pb::RangeRequest::default()
                })));
            }
            let txn = pb::TxnRequest {
                compare,
                success: vec![op(request.clone())],
                failure,
            };
            let response: pb::TxnResponse = self.store.request(Method::Txn, &txn, caller).await?;
            writing.is_answered = true;
            drop(writing);
            if response.succeeded {
                let inner = response.responses.into_iter().next().and_then(|op| op.response);
                return with_header(inner, response.header).ok_or(UNEXPECTED);
            }
            for found in response.responses {
                if let Some(Response::ResponseRange(range)) = found.response {
                    for kv in range.kvs {
                        self.revoke(kv, caller).await?;
                    }
                }
            }
            tokio::select! {
                () = deleted => {}
                () = tokio::time::sleep(OWNER_PAUSE) => {}
            }
        }
    }

    fn begin_write(&self, ranges: &[(Bytes, Bytes)]) -> Writing<'_> {
        let mut state = self.state.borrow_mut();
        let mut keys = Vec::new();
        for (key, owned) in &mut state.owned {
            let is_written = |(start, end): &(Bytes, Bytes)| overlap((start, end), (key, &Bytes::new()));
            if ranges.iter().any(is_written) {
                owned.value = None;
                owned.writes += 1;
                keys.push((key.clone(), owned.created));
            }
        }
        drop(state);
        Writing {
            state: &self.state,
            keys,
            is_answered: false,
        }
    }

    /// Gives up all keys that we own in a range. A write to a range checks for owners with a single comparison, which
    /// can't tell our own leasing keys from those of other clients.
    async fn release_range(&self, key: &Bytes, range_end: &Bytes, caller: &Caller) -> Result<(), Status> {
        let mut released = Vec::new();
        self.state.borrow_mut().owned.retain(|owned_key, owned| {
            let is_inside = overlap((key, range_end), (owned_key, &Bytes::new()));
            if is_inside {
                released.push((owned_key.clone(), owned.created));
            }
            !is_inside
        });
        for (key, created) in released {
            self.delete(&key, created, caller).await?;
        }
        Ok(())
    }

    /// Deletes the leasing key (ownership marker) of `key`, unless it was recreated after revision `created`.
    async fn delete(&self, key: &Bytes, created: Revision, caller: &Caller) -> Result<(), Status> {
        let key = self.leasing_range(key, &Bytes::new()).0;
        let txn = pb::TxnRequest {
            compare: vec![created_before(&key, &Bytes::new(), created + 1)],
            success: vec![op(Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key,
                ..pb::DeleteRangeRequest::default()
            }))],
            failure: Vec::new(),
        };
        let deleted: Result<pb::TxnResponse, Status> = self.store.request(Method::Txn, &txn, caller).await;
        deleted.map(drop)
    }

    /// Asks the owner of a leasing key to delete it.
    async fn revoke(&self, kv: KeyValue, caller: &Caller) -> Result<(), Status> {
        let is_own = self.state.borrow().lease() == Some(LeaseId(kv.lease));
        if is_own {
            let mut key = kv.key;
            self.prefix.remove(&mut key);
            {
                let mut state = self.state.borrow_mut();
                state.owned.remove(&key);
                state.released += 1;
            }
            return self.delete(&key, Revision(kv.create_revision), caller).await;
        }
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare {
                target: CompareTarget::Create.into(),
                target_union: Some(TargetUnion::CreateRevision(kv.create_revision)),
                key: kv.key.clone(),
                ..pb::Compare::default()
            }],
            success: vec![op(Request::RequestPut(pb::PutRequest {
                key: kv.key,
                value: Bytes::from_static(REVOKE),
                ignore_lease: true,
                ..pb::PutRequest::default()
            }))],
            failure: Vec::new(),
        };
        let asked: Result<pb::TxnResponse, Status> = self.store.request(Method::Txn, &txn, caller).await;
        asked.map(drop)
    }

    fn leasing_range(&self, key: &Bytes, range_end: &Bytes) -> (Bytes, Bytes) {
        let mut key = key.clone();
        let mut range_end = range_end.clone();
        self.prefix.add_to_range(&mut key, &mut range_end);
        (key, range_end)
    }

    /// Holds a lease for the proxy, replacing it whenever it is lost, and gives up keys when other clients ask for
    /// them. Never returns.
    pub async fn run(self: Rc<Self>) {
        loop {
            match Session::grant(&self.store.members, TTL_SECONDS).await {
                Ok(session) => {
                    let session = Rc::new(session);
                    self.state.borrow_mut().session = Some(session.clone());
                    let result = tokio::select! {
                        () = session.keep(&self.store.members) => Ok(()),
                        result = self.follow_owners() => result,
                    };
                    if let Err(status) = result {
                        self.log
                            .warn("the leasing session ends")
                            .error(&status.message)
                            .emit();
                    }
                }
                Err(status) => {
                    let line = self.log.warn("failed to create a leasing session");
                    line.error(&status.message).emit();
                }
            }
            self.state.borrow_mut().owned.clear();
            let session = self.state.borrow_mut().session.take();
            if let Some(session) = session {
                // Revoke the lease, which deletes our leasing keys. Otherwise other writers would be blocked until it
                // expires.
                session.revoke(&self.store.members).await;
            }
            tokio::time::sleep(SESSION_PAUSE).await;
        }
    }

    /// Watches all leasing keys. Returns only if it has missed events.
    async fn follow_owners(&self) -> Result<(), Status> {
        let caller = Caller::default();
        let range = pb::RangeRequest {
            key: self.first.clone(),
            range_end: prefix_end(&self.first).into(),
            limit: 1,
            ..pb::RangeRequest::default()
        };
        let current: pb::RangeResponse = self.store.request(Method::Range, &range, &caller).await?;
        let mut next = Revision(current.header.map_or(0, |header| header.revision)) + 1;
        loop {
            let request = pb::WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: next.0,
                ..pb::WatchCreateRequest::default()
            };
            if let Ok(mut watching) = self.store.watch(request, &caller).await {
                self.follow(&mut watching, &mut next).await?;
            }
            tokio::time::sleep(SESSION_PAUSE).await;
        }
    }

    /// Handles changes to leasing keys until the watch's connection ends.
    async fn follow(&self, watching: &mut Watching, next: &mut Revision) -> Result<(), Status> {
        while let Ok(response) = watching.next().await {
            if response.canceled {
                return Err(Status::with(Code::Unknown, response.cancel_reason));
            }
            for event in response.events {
                let is_delete = event.r#type() == EventType::Delete;
                let Some(mut kv) = event.kv else { continue };
                *next = Revision(kv.mod_revision) + 1;
                kv.key.advance(self.first.len().min(kv.key.len()));
                self.handle(kv, is_delete).await;
            }
        }
        Ok(())
    }

    async fn handle(&self, kv: KeyValue, is_delete: bool) {
        if is_delete {
            let mut state = self.state.borrow_mut();
            let is_old = |owned: &Owned| owned.created < Revision(kv.mod_revision);
            if state.owned.get(&kv.key).is_some_and(is_old) {
                state.owned.remove(&kv.key);
            }
            self.deleted.notify_waiters();
            return;
        }
        let is_own =
            self.state.borrow().session.as_ref().map(|session| session.lease) == Some(LeaseId(kv.lease));
        if is_own && *kv.value == *REVOKE {
            {
                let mut state = self.state.borrow_mut();
                state.owned.remove(&kv.key);
                state.released += 1;
                state.revoked.insert(kv.key.clone(), Instant::now());
            }
            // We can ignore a failed deletion, because the client that wants the key will ask for it again.
            let caller = Caller::proxy(ATTEMPT_MAX);
            let _ = self.delete(&kv.key, Revision(kv.create_revision), &caller).await;
        }
    }
}

const UNEXPECTED: Status = Status::new(
    Code::Internal,
    "a member sent an unexpected response to a transaction",
);

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

fn only(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.clone(),
        ..pb::RangeRequest::default()
    }
}

/// Builds a comparison that succeeds if every existing key in the range was created before `revision`.
fn created_before(key: &Bytes, range_end: &Bytes, revision: Revision) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision.0)),
        key: key.clone(),
        range_end: range_end.clone(),
    }
}

/// Collects the key ranges that `request` may modify, and appends them to `ranges`.
pub fn written_ranges(request: &Request, ranges: &mut Vec<(Bytes, Bytes)>) {
    match request {
        Request::RequestRange(_) => {}
        Request::RequestPut(put) => ranges.push((put.key.clone(), Bytes::new())),
        Request::RequestDeleteRange(delete) => ranges.push((delete.key.clone(), delete.range_end.clone())),
        Request::RequestTxn(txn) => {
            let ops = txn.success.iter().chain(&txn.failure);
            ops.filter_map(|op| op.request.as_ref())
                .for_each(|request| written_ranges(request, ranges));
        }
    }
}

/// Whether the key is attached to a lease. Such a value can't be cached, since we wouldn't notice its expiry.
fn expires(value: &pb::RangeResponse) -> bool {
    value.kvs.iter().any(|kv| kv.lease != 0)
}

/// Applies the options of `request`, such as its revision filters, to the cached response `value`.
fn select(value: &pb::RangeResponse, request: &pb::RangeRequest) -> pb::RangeResponse {
    let mut selected = value.clone();
    let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
    selected.kvs.retain(|kv| {
        !request.count_only
            && within(
                kv.mod_revision,
                request.min_mod_revision,
                request.max_mod_revision,
            )
            && within(
                kv.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    });
    if request.keys_only {
        selected.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    selected
}

/// Moves the header of the outer transaction into the response of the inner request.
fn with_header(response: Option<Response>, header: Option<pb::ResponseHeader>) -> Option<Response> {
    let mut response = response?;
    match &mut response {
        Response::ResponseRange(range) => range.header = header,
        Response::ResponsePut(put) => put.header = header,
        Response::ResponseDeleteRange(delete) => delete.header = header,
        Response::ResponseTxn(txn) => txn.header = header,
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_responses_are_filtered_like_in_a_member() {
        let kv = KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: 3,
            mod_revision: 5,
            ..KeyValue::default()
        };
        let value = pb::RangeResponse {
            kvs: vec![kv],
            count: 1,
            ..pb::RangeResponse::default()
        };
        type Change = fn(&mut pb::RangeRequest);
        let filters: [(Change, usize); 6] = [
            (|_| {}, 1),
            (|request| request.count_only = true, 0),
            (|request| request.min_mod_revision = 6, 0),
            (|request| request.max_mod_revision = 5, 1),
            (|request| request.max_create_revision = 2, 0),
            (|request| request.min_create_revision = 3, 1),
        ];
        for (number, (filter, expect)) in filters.into_iter().enumerate() {
            let mut request = only(&"k".into());
            filter(&mut request);
            let selected = select(&value, &request);
            assert_eq!((selected.kvs.len(), selected.count), (expect, 1), "{number}");
        }
        let keys_only = pb::RangeRequest {
            keys_only: true,
            ..only(&"k".into())
        };
        assert!(select(&value, &keys_only).kvs[0].value.is_empty());
    }

    #[test]
    fn the_end_of_a_write_does_not_count_for_a_later_ownership_of_its_key() {
        let state = RefCell::new(State::default());
        let owned = Owned {
            created: Revision(9),
            value: None,
            writes: 1,
            written: 1,
        };
        state.borrow_mut().owned.insert("k".into(), owned);
        for (created, writes_left) in [(5, 1), (9, 0)] {
            drop(Writing {
                state: &state,
                keys: vec![("k".into(), Revision(created))],
                is_answered: true,
            });
            assert_eq!(state.borrow().owned[&b"k"[..]].writes, writes_left);
        }
    }
}
