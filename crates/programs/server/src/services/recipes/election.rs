//! The election service: the client with the oldest key below the election's name is the leader, and the key's
//! value is its proclamation (client/v3/concurrency/election.go).

use api::error::{Code, Status};
use api::etcdserverpb::{ResponseHeader, TxnResponse, range_request::SortOrder, request_op::Request};
use api::method::Method;
use api::mvccpb::KeyValue;
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use bytes::Bytes;
use prost::Message;
use types::{LeaseId, Revision};

use super::client::{
    Client, QueueKey, delete, end_of, found, get, if_written_at, is_delete, key_of, put, under,
};
use super::{Outbox, unknown};

const MISSING_LEADER_KEY: Status = unknown("\"leader\" field must be provided");
const NOT_LEADER: Status = unknown("election: not leader");
const NO_LEADER: Status = unknown("election: no leader");

fn prefix_of(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Waits until the caller is the leader.
pub(super) async fn campaign(client: &Client, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let lease = client.session(LeaseId(request.lease)).await?;
    let prefix = prefix_of(&request.name);
    let key = key_of(&prefix, lease);
    let own = || Request::RequestRange(get(&key));
    let oldest = Request::RequestRange(under(&prefix, SortOrder::Ascend));
    let success = vec![own(), oldest, put(&key, request.value.clone(), lease)];
    // The key exists even if the caller disconnects before the response arrives.
    let new_key = QueueKey::for_new_lease(client, LeaseId(request.lease), &key);
    // The same lease may campaign again with another value. A transaction can be applied long after its call was
    // cancelled, so it writes only if the key is as this call has last seen it.
    let mut seen = Revision::ZERO;
    let entered = loop {
        let attempt = if_written_at(&key, seen, success.clone(), vec![own()]);
        let response: TxnResponse = client.call(Method::Txn, &attempt).await?;
        if response.succeeded {
            break response;
        }
        seen = found(&response, 0).map_or(Revision::ZERO, |kv| Revision(kv.mod_revision));
    };
    new_key.into_iter().for_each(QueueKey::keep);
    let now = Revision(entered.header.unwrap_or_default().revision);
    let revision = found(&entered, 0).map_or(now, |kv| Revision(kv.create_revision));
    // An earlier call may have won with a key that already leads, so only other keys are deleted if this call fails.
    let was_leader = found(&entered, 1).is_some_and(|kv| kv.key == key);
    let queue_key = (!was_leader).then(|| QueueKey::written_at(client, &key, now));
    client.wait_for_end(&prefix, revision - 1).await?;
    let won = client
        .claim(&key, revision, now, put(&key, request.value, lease))
        .await?;
    queue_key.into_iter().for_each(QueueKey::keep);
    // The lease may have expired during the wait.
    won.ok_or(NOT_LEADER)?;
    Ok(CampaignResponse {
        header: entered.header,
        leader: Some(LeaderKey {
            name: request.name,
            key,
            rev: revision.0,
            lease: lease.0,
        }),
    })
}

/// Changes the leader's value.
pub(super) async fn proclaim(client: &Client, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or(MISSING_LEADER_KEY)?;
    let lease = client.session(LeaseId(leader.lease)).await?;
    let success = vec![put(&leader.key, request.value, lease)];
    let written = client
        .if_created_at(&leader.key, Revision(leader.rev), success, Vec::new())
        .await?;
    match written.succeeded {
        true => Ok(ProclaimResponse {
            header: written.header,
        }),
        false => Err(NOT_LEADER),
    }
}

/// Ends the leadership, if the caller still has it.
pub(super) async fn resign(client: &Client, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or(MISSING_LEADER_KEY)?;
    client.session(LeaseId(leader.lease)).await?;
    let success = vec![delete(&leader.key)];
    let resigned = client
        .if_created_at(&leader.key, Revision(leader.rev), success, Vec::new())
        .await?;
    Ok(ResignResponse {
        header: resigned.header,
    })
}

/// Returns the leader.
pub(super) async fn leader(client: &Client, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let found = client
        .range(&under(&prefix_of(&request.name), SortOrder::Ascend))
        .await?;
    match found.kvs.into_iter().next() {
        None => Err(NO_LEADER),
        kv => Ok(LeaderResponse {
            header: found.header,
            kv,
        }),
    }
}

/// Reports the leader, each of its values and its successors, until the caller disconnects. If a watch ends, this
/// ends without an error: `observe` in election.go closes its channel.
pub(super) async fn observe(client: &Client, request: LeaderRequest, outbox: &Outbox) -> Result<(), Status> {
    let prefix = prefix_of(&request.name);
    loop {
        let found = match client.range(&under(&prefix, SortOrder::Ascend)).await {
            Ok(found) => found,
            // The refusals of a learner and of a member without a leader keep their codes: see `passed_on`.
            Err(status) if status.code != Code::Unknown => return Err(status),
            Err(_) => return Ok(()),
        };
        let header = found.header.unwrap_or_default();
        let (header, kv) = match found.kvs.into_iter().next() {
            Some(kv) => (header, kv),
            None => match first_put(client, &prefix, Revision(header.revision)).await {
                Some(put) => put,
                None => return Ok(()),
            },
        };
        let (key, revision) = (kv.key.clone(), Revision(header.revision));
        let elected = LeaderResponse {
            header: Some(header),
            kv: Some(kv),
        };
        outbox.send(elected.encode_to_vec()).await;
        let Ok(mut watch) = client.watch(key, Bytes::new(), revision + 1) else {
            return Ok(());
        };
        let mut is_leader = true;
        while is_leader {
            let Ok(Some(response)) = watch.next().await else {
                return Ok(());
            };
            for event in response.events {
                if is_delete(&event) {
                    is_leader = false;
                    break;
                }
                let written = LeaderResponse {
                    header: response.header,
                    kv: event.kv,
                };
                outbox.send(written.encode_to_vec()).await;
            }
        }
    }
}

/// Waits for the first key below a prefix. Returns `None` if the watch ends.
async fn first_put(
    client: &Client,
    prefix: &Bytes,
    revision: Revision,
) -> Option<(ResponseHeader, KeyValue)> {
    let mut watch = client.watch(prefix.clone(), end_of(prefix), revision).ok()?;
    loop {
        let response = watch.next().await.ok()??;
        let mut header = response.header.unwrap_or_default();
        let put = response.events.into_iter().find(|event| !is_delete(event));
        if let Some(kv) = put.and_then(|event| event.kv) {
            // A response may contain several revisions. Report that of the first put.
            header.revision = kv.mod_revision;
            return Some((header, kv));
        }
    }
}
