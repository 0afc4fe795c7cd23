//! The running cluster behind `journal import --from-endpoints`. We take its snapshot, and check just before the journal
//! is founded that no write would be left behind.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::mvccpb::{Event, event::EventType};
use client::Client;
use recovery::snapshot::DIGEST_BYTES;

use super::data::{FirstSnapshot, Scratch, of_scratch};
use crate::Failure;
use crate::context::{Context, decode, within};
use crate::download;
use crate::ops::backup::failed;

/// How long we watch for lease renewals. Clients are stopped meanwhile, so we can't wait for long leases.
const WATCH_SECONDS: u8 = 4;
/// The longest TTL for which that wait is worthwhile. It is the default for sessions in etcd's client.
const WATCHED_TTL_MAX: i64 = 60;
const WATCHED_LEASES_MAX: usize = 100;

pub(super) struct Source {
    endpoints: Vec<String>,
    /// The state of authentication just before the snapshot.
    auth: (bool, u64),
}

impl Source {
    pub(super) async fn fetch(
        context: &Context,
        endpoints: Vec<String>,
    ) -> Result<(Scratch, Source), Failure> {
        let client = context.connect_to(endpoints.clone()).await?;
        // This read is linearizable, so the member has caught up before it takes the snapshot.
        if header(context, &client).await?.cluster_id == 0 {
            return Err(failed("the source looks like kine, which has no snapshots of its own").with_tip(
                "save its data with 'mainstay snapshot save --from-kine --endpoints=URL kine.db', and import that file",
            ));
        }
        let auth = auth(context, &client).await?;
        let mut scratch = Scratch::new()?;
        let (size, _) = download::fetch(&client, &mut scratch.file, of_scratch).await?;
        scratch.file.set_len(size - DIGEST_BYTES).map_err(of_scratch)?;
        Ok((scratch, Source { endpoints, auth }))
    }

    /// Fails if the source has changed since `data` was taken from it.
    ///
    /// Leases that have ended don't count, since they keep expiring when all clients are stopped, and a large import
    /// could then never succeed. They are in the snapshot, and will expire again.
    pub(super) async fn check_unchanged(
        &self,
        context: &Context,
        data: &FirstSnapshot,
    ) -> Result<(), Failure> {
        let client = context.connect_to(self.endpoints.clone()).await?;
        check_renewals(context, &client, data).await?;
        let revision = header(context, &client).await?.revision;
        let listed = context
            .call(&client, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {})
            .await?;
        let listed: pb::LeaseLeasesResponse = decode(&listed)?;
        let leases: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        let imported: BTreeSet<i64> = data.leases.iter().map(|(id, _)| id.0).collect();
        let mut next = data.source_revision.0 + 1;
        if next <= revision {
            let mut stream = client.stream("/etcdserverpb.Watch/Watch", &[]).await?;
            let create = pb::WatchCreateRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                start_revision: next,
                prev_kv: true,
                ..Default::default()
            };
            stream.send(&pb::WatchRequest {
                request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
            })?;
            while next <= revision {
                let answer = within(context.timeout(), async { Ok(stream.next().await?) }).await?;
                let answer: Option<pb::WatchResponse> = answer.map(|answer| decode(&answer)).transpose()?;
                let answer = answer
                    .filter(|answer| !answer.canceled)
                    .ok_or_else(|| changed("its keys have changed"))?;
                for event in &answer.events {
                    let pair = event.kv.clone().unwrap_or_default();
                    if !is_expiry(event, &leases) {
                        return Err(changed(&format!(
                            "the key {} has changed",
                            crate::text::quote(&pair.key)
                        )));
                    }
                    next = pair.mod_revision.saturating_add(1);
                }
            }
        }
        if !leases.is_subset(&imported) {
            return Err(changed("it has granted a lease"));
        }
        if auth(context, &client).await? != self.auth {
            return Err(changed("its users or roles have changed"));
        }
        if !leases.is_empty() {
            note!(
                "Warning: the source still has live leases ({}). Stop it before clients use the journal, because a \
                 client that goes on renewing a lease there would keep a lock that the journal gives to somebody else.",
                leases.len()
            );
        }
        Ok(())
    }
}

/// Fails if a client renews one of the shortest leases. The holder of a lock may do nothing else that we could notice.
async fn check_renewals(context: &Context, client: &Client, data: &FirstSnapshot) -> Result<(), Failure> {
    let mut short: Vec<_> = data
        .leases
        .iter()
        .filter(|(_, ttl)| *ttl <= WATCHED_TTL_MAX)
        .collect();
    short.sort_by_key(|(_, ttl)| *ttl);
    let mut watched = Vec::new();
    for (id, _) in short.into_iter().take(WATCHED_LEASES_MAX) {
        watched.push((id.0, seconds_left(context, client, id.0).await?));
    }
    watched.retain(|(_, left)| *left >= 0);
    if !watched.is_empty() {
        tokio::time::sleep(Duration::from_secs(WATCH_SECONDS.into())).await;
    }
    for (id, before) in watched {
        if was_renewed(before, seconds_left(context, client, id).await?) {
            return Err(changed(&format!("the lease {id:x} has been renewed")));
        }
    }
    Ok(())
}

/// Judges a lease by its remaining seconds before and after the wait. We allow one second for rounding and clock drift.
pub(super) fn was_renewed(before: i64, after: i64) -> bool {
    after > 0 && after - 1 > before - i64::from(WATCH_SECONDS)
}

/// Returns -1 for a lease that has ended.
async fn seconds_left(context: &Context, client: &Client, id: i64) -> Result<i64, Failure> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let response: pb::LeaseTimeToLiveResponse =
        decode(&context.call(client, "Lease/LeaseTimeToLive", &request).await?)?;
    Ok(response.ttl)
}

/// Whether a key was deleted, and its lease is no longer among `leases`.
fn is_expiry(event: &Event, leases: &BTreeSet<i64>) -> bool {
    let lease = event.prev_kv.as_ref().map_or(0, |pair| pair.lease);
    event.r#type == EventType::Delete as i32 && lease != 0 && !leases.contains(&lease)
}

fn changed(what: &str) -> Failure {
    failed(format!(
        "the source is still in use: {what} since the snapshot. Nothing was imported"
    ))
    .with_tip("stop all of its clients, and run the command again")
}

async fn header(context: &Context, client: &Client) -> Result<pb::ResponseHeader, Failure> {
    let request = pb::RangeRequest {
        key: "/".into(),
        count_only: true,
        ..Default::default()
    };
    let response: pb::RangeResponse = decode(&context.call(client, "KV/Range", &request).await?)?;
    Ok(response.header.unwrap_or_default())
}

async fn auth(context: &Context, client: &Client) -> Result<(bool, u64), Failure> {
    let response = context
        .call(client, "Auth/AuthStatus", &pb::AuthStatusRequest {})
        .await?;
    let response: pb::AuthStatusResponse = decode(&response)?;
    Ok((response.enabled, response.auth_revision))
}
