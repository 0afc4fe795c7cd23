//! The queue behind locks and elections (etcd: client/v3/concurrency).
//!
//! Each client creates a key under a common prefix and attaches it to its own lease, so a client that dies leaves the
//! queue when its lease expires. The oldest key holds the lock. Every other client watches the key just ahead of its
//! own, so nobody has to poll.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{
    self as pb, compare,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    watch_request::RequestUnion,
};
use api::mvccpb::{Event, KeyValue, event::EventType};
use bytes::Bytes;
use prost::Message;

use super::connection::{CallError, Connection};
use super::lease;
use super::watch::next_revision;
use crate::context::decode;
use crate::{EXIT_ERROR, Failure};
use client::prefix_end;
use client::{Client, Stream};
use types::{LeaseId, Revision};

/// A lease that this process keeps alive.
pub(super) struct Session {
    pub(super) lease: LeaseId,
    pub(super) ttl: Duration,
}

impl Session {
    /// Grants a lease with this TTL.
    pub(super) async fn begin(connection: &Connection<'_>, seconds: i64) -> Result<Session, Failure> {
        let request = pb::LeaseGrantRequest { ttl: seconds, id: 0 };
        // A retry may leave an extra lease behind, which is harmless because it has no keys and will expire.
        let granted: pb::LeaseGrantResponse = connection.call("Lease/LeaseGrant", &request).await?;
        Ok(Session {
            lease: LeaseId(granted.id),
            ttl: Duration::from_secs(u64::try_from(granted.ttl).unwrap_or(1)),
        })
    }

    /// Renews the lease. Returns when the lease is gone or can no longer be renewed.
    pub(super) async fn keep(&self, connection: &Connection<'_>) {
        // Ignore why the renewals ended. Whatever the reason, the lease expires and takes our key in the queue with it.
        drop(lease::keep(connection, self.lease, self.ttl, |_, _| Ok(())).await);
    }
}

/// This client's key in the queue for a lock or an election.
pub(super) struct QueueEntry {
    prefix: Vec<u8>,
    pub(super) key: Bytes,
    /// The revision that created the key.
    pub(super) revision: Revision,
}

impl QueueEntry {
    /// Joins the queue for the lock or election `name`, by creating a key under its prefix.
    pub(super) async fn join(
        client: &Client,
        session: &Session,
        name: &str,
        value: &str,
    ) -> Result<QueueEntry, Failure> {
        let prefix = prefix_of(name);
        let key = Bytes::from([&prefix[..], format!("{:x}", session.lease).as_bytes()].concat());
        let put = Request::RequestPut(pb::PutRequest {
            key: key.clone(),
            value: Bytes::copy_from_slice(value.as_bytes()),
            lease: session.lease.0,
            ..Default::default()
        });
        // Don't retry this request after a lost connection. The first attempt may have succeeded, and the retry would
        // then mistake our own key for another client's.
        let taken = match if_created_at(client, &key, Revision::ZERO, put).await {
            Ok(taken) => taken,
            Err(CallError::Connection(status)) => return Err(status.into()),
            Err(CallError::Final(failure)) => return Err(failure),
        };
        if !taken.succeeded {
            return Err(Failure::new(EXIT_ERROR, "the lease is already in the queue"));
        }
        let revision = Revision(taken.header.unwrap_or_default().revision);
        Ok(QueueEntry {
            prefix,
            key,
            revision,
        })
    }

    /// The key at the head of the queue, unless that is ours or can't be read.
    pub(super) async fn holder(&self, connection: &Connection<'_>) -> Option<KeyValue> {
        let found = range(connection, &first(&self.prefix, SortOrder::Ascend))
            .await
            .ok()?;
        found.kvs.into_iter().find(|kv| kv.key != self.key)
    }

    /// Waits until all keys ahead of ours in the queue have been deleted. Returns whether we had to wait for any.
    pub(super) async fn wait(&self, connection: &Connection<'_>) -> Result<bool, Failure> {
        let mut waited = false;
        loop {
            let mut request = first(&self.prefix, SortOrder::Descend);
            request.max_create_revision = (self.revision - 1).0;
            let found = range(connection, &request).await?;
            let Some(before) = found.kvs.into_iter().next() else {
                return Ok(waited);
            };
            waited = true;
            let seen = Revision(found.header.unwrap_or_default().revision);
            let mut watch = Watch::new(connection, before.key, Bytes::new(), seen).await;
            loop {
                match watch.next().await {
                    Ok((_, events)) if events.iter().any(is_delete) => break,
                    Ok(_) => {}
                    // After a failover, the watch may try to resume at a revision that has been compacted. In that
                    // case, start over by reading the queue again.
                    Err(failure) if failure.is(&api::error::COMPACTED) => break,
                    Err(failure) => return Err(failure),
                }
            }
        }
    }

    /// Reads our own key in the queue. If the key has been deleted and created again, it has lost its place in the
    /// queue, so we treat it as missing.
    pub(super) async fn read(&self, connection: &Connection<'_>) -> Result<pb::RangeResponse, Failure> {
        let request = pb::RangeRequest {
            key: self.key.clone(),
            ..Default::default()
        };
        let mut found = range(connection, &request).await?;
        found
            .kvs
            .retain(|kv| Revision(kv.create_revision) == self.revision);
        Ok(found)
    }

    /// Returns once our key has been deleted, given that it existed at the revision `seen`.
    pub(super) async fn until_deleted(&self, connection: &Connection<'_>, mut seen: Revision) {
        loop {
            let mut watch = Watch::new(connection, self.key.clone(), Bytes::new(), seen + 1).await;
            while let Ok((_, events)) = watch.next().await {
                if events.iter().any(is_delete) {
                    return;
                }
            }
            // The watch has failed, probably because it had to resume at a compacted revision.
            match self.read(connection).await {
                Ok(own) if own.kvs.is_empty() => return,
                Ok(own) => seen = Revision(own.header.unwrap_or_default().revision),
                Err(_) => {}
            }
            tokio::time::sleep(crate::context::RECONNECT_PAUSE).await;
        }
    }

    /// Deletes the key.
    pub(super) async fn leave(&self, connection: &Connection<'_>) -> Result<(), Failure> {
        let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: self.key.clone(),
            ..Default::default()
        });
        let left = connection
            .retry(async |client| if_created_at(client, &self.key, self.revision, delete.clone()).await);
        left.await.map(drop)
    }
}

/// Follows an election. Calls `see` with the current leader's key (the oldest under `name`), and again whenever that
/// key changes or another key takes over. Returns only on an error.
pub(super) async fn observe(
    connection: &Connection<'_>,
    name: &str,
    mut see: impl FnMut(pb::RangeResponse) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let prefix = prefix_of(name);
    loop {
        let mut found = range(connection, &first(&prefix, SortOrder::Ascend)).await?;
        if found.kvs.is_empty() {
            let seen = Revision(found.header.unwrap_or_default().revision);
            let key = prefix.clone().into();
            let end = prefix_end(&prefix).into();
            let mut watch = Watch::new(connection, key, end, seen).await;
            while found.kvs.is_empty() {
                let (_, events) = watch.next().await?;
                let put = events.into_iter().find(|event| !is_delete(event));
                found.kvs.extend(put.and_then(|event| event.kv));
            }
            let revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
            found.header = found
                .header
                .map(|header| pb::ResponseHeader { revision, ..header });
        }
        let key = found.kvs.first().map(|kv| kv.key.clone()).unwrap_or_default();
        let seen = Revision(found.header.unwrap_or_default().revision);
        see(found)?;
        let mut watch = Watch::new(connection, key, Bytes::new(), seen + 1).await;
        let mut is_first = true;
        while is_first {
            let (header, events) = watch.next().await?;
            for event in events {
                if is_delete(&event) {
                    is_first = false;
                    break;
                }
                see(pb::RangeResponse {
                    header,
                    kvs: event.kv.into_iter().collect(),
                    ..Default::default()
                })?;
            }
        }
    }
}

fn prefix_of(name: &str) -> Vec<u8> {
    format!("{name}/").into_bytes()
}

/// A request for the oldest or the newest key below `prefix`.
fn first(prefix: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

async fn range(
    connection: &Connection<'_>,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, Failure> {
    connection.call("KV/Range", request).await
}

async fn if_created_at(
    client: &Client,
    key: &Bytes,
    revision: Revision,
    success: Request,
) -> Result<pb::TxnResponse, CallError> {
    let request = pb::TxnRequest {
        compare: vec![pb::Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Create.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(compare::TargetUnion::CreateRevision(revision.0)),
        }],
        success: vec![pb::RequestOp {
            request: Some(success),
        }],
        failure: Vec::new(),
    };
    Ok(decode(&client.unary("/etcdserverpb.KV/Txn", &request).await?)?)
}

type Seen = (Option<pb::ResponseHeader>, Vec<Event>);

/// A watch that resumes on another member if the connection to its current member is lost.
struct Watch<'a> {
    connection: &'a Connection<'a>,
    client: Arc<Client>,
    create: pb::WatchCreateRequest,
    stream: Option<Stream>,
}

impl<'a> Watch<'a> {
    async fn new(
        connection: &'a Connection<'a>,
        key: Bytes,
        range_end: Bytes,
        start_revision: Revision,
    ) -> Watch<'a> {
        Watch {
            connection,
            client: connection.client().await,
            create: pb::WatchCreateRequest {
                key,
                range_end,
                start_revision: start_revision.0,
                ..Default::default()
            },
            stream: None,
        }
    }

    async fn next(&mut self) -> Result<Seen, Failure> {
        loop {
            let connection = self.connection;
            let client = self.client.clone();
            let received = tokio::select! {
                received = self.receive() => received,
                () = connection.until_replaced(&client) => Err(CallError::Connection(api::error::TIMEOUT)),
            };
            match received {
                Ok(seen) => return Ok(seen),
                Err(CallError::Final(failure)) => return Err(failure),
                Err(CallError::Connection(_)) => {
                    self.stream = None;
                    self.client = self.connection.replace(&self.client).await;
                }
            }
        }
    }

    /// Returns the next events, and remembers the revision at which to resume after a failover.
    async fn receive(&mut self) -> Result<Seen, CallError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => {
                let mut stream = self.client.stream("/etcdserverpb.Watch/Watch", &[]).await?;
                let request = pb::WatchRequest {
                    request_union: Some(RequestUnion::CreateRequest(self.create.clone())),
                };
                stream.send(&request)?;
                none.insert(stream)
            }
        };
        let lost = || Failure::new(EXIT_ERROR, "lost watcher waiting for delete");
        let answer = stream.next().await?.ok_or_else(lost)?;
        let response = pb::WatchResponse::decode(answer).map_err(|_| lost())?;
        if response.compact_revision != 0 {
            return Err(Failure::from(api::error::COMPACTED).into());
        }
        if response.canceled {
            return Err(Failure::new(EXIT_ERROR, response.cancel_reason).into());
        }
        if let Some(next) = next_revision(Revision(self.create.start_revision), &response) {
            self.create.start_revision = next.0;
        }
        Ok((response.header, response.events))
    }
}

fn is_delete(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}
