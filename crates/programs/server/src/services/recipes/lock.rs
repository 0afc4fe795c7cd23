//! The lock service: the client with the oldest key below the lock's name holds the lock
//! (client/v3/concurrency/mutex.go).

use api::error::Status;
use api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, range_request::SortOrder, request_op::Request,
};
use api::method::Method;
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use bytes::Bytes;
use types::{LeaseId, Revision};

use super::client::{Client, QueueKey, found, get, key_of, put, touch, under};
use super::unknown;

const SESSION_EXPIRED: Status = unknown("mutex: session is expired");

/// Waits until the caller holds the lock.
pub(super) async fn lock(client: &Client, request: LockRequest) -> Result<LockResponse, Status> {
    let lease = client.session(LeaseId(request.lease)).await?;
    let prefix = Bytes::from([&request.name[..], b"/"].concat());
    let key = key_of(&prefix, lease);
    let owner = || Request::RequestRange(under(&prefix, SortOrder::Ascend));
    let success = vec![put(&key, Bytes::new(), lease), owner()];
    // The lease may already have a key, if the same caller asks again.
    let failure = vec![Request::RequestRange(get(&key)), owner(), touch(&key, lease)];
    // The key exists even if the caller disconnects before the response arrives.
    let new_key = QueueKey::for_new_lease(client, LeaseId(request.lease), &key);
    let entered = client
        .if_created_at(&key, Revision::ZERO, success, failure)
        .await?;
    new_key.into_iter().for_each(QueueKey::keep);
    let now = Revision(entered.header.unwrap_or_default().revision);
    let own_revision = match entered.succeeded {
        true => now,
        false => found(&entered, 0).map_or(now, |kv| Revision(kv.create_revision)),
    };
    let owner_revision = found(&entered, 1).map_or(own_revision, |kv| Revision(kv.create_revision));
    if owner_revision == own_revision {
        return Ok(LockResponse {
            header: entered.header,
            key,
        });
    }
    let queue_key = QueueKey::written_at(client, &key, now);
    client.wait_for_end(&prefix, own_revision - 1).await?;
    // The lease may have expired during the wait, which deletes the key. Another call may have created it again.
    let header = client.claim(&key, own_revision, now, touch(&key, lease)).await?;
    queue_key.keep();
    Ok(LockResponse {
        header: Some(header.ok_or(SESSION_EXPIRED)?),
        key,
    })
}

/// Releases a lock, given the key that `lock` returned.
pub(super) async fn unlock(client: &Client, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = DeleteRangeRequest {
        key: request.key,
        ..Default::default()
    };
    let deleted: DeleteRangeResponse = client.call(Method::DeleteRange, &delete).await?;
    Ok(UnlockResponse {
        header: deleted.header,
    })
}
