//! The running cluster behind `journal import --from-endpoints`. We take its snapshot, and check just before the journal
//! is founded that no write would be left behind.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::mvccpb::{Event, event::EventType};
use client::Client;
use prost::Message;
use recovery::snapshot::DIGEST_BYTES;
use tokio::runtime::Runtime;
use types::Revision;

use crate::data::{FirstSnapshot, Scratch};
use crate::error::{Error, HostError};
use crate::host::Host;

/// How long we watch for lease renewals. Clients are stopped meanwhile, so we can't wait for long leases.
const WATCH_SECONDS: u8 = 4;
/// The longest TTL for which that wait is worthwhile. It is the default for sessions in etcd's client.
const WATCHED_TTL_MAX: i64 = 60;
const WATCHED_LEASES_MAX: usize = 100;

type Download<'a> = &'a dyn Fn(&Client, &mut File) -> Result<u64, HostError>;

/// The way to a running cluster.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    /// The runtime of the clients.
    pub runtime: &'a Runtime,
    /// How long one request may take.
    pub timeout: Duration,
    /// Connects to one of the members, and logs in.
    pub connect: &'a dyn Fn() -> Result<Client, HostError>,
    /// Writes that member's snapshot to a file, checks its hash, and returns its size.
    pub download: Download<'a>,
}

/// A connection with blocking calls.
struct Member<'a> {
    cluster: Cluster<'a>,
    client: Client,
}

impl<'a> Member<'a> {
    fn connect(cluster: Cluster<'a>) -> Result<Member<'a>, Error> {
        let client = (cluster.connect)()?;
        Ok(Member { cluster, client })
    }

    fn wait<T>(&self, request: impl Future<Output = Result<T, api::error::Status>>) -> Result<T, Error> {
        let timeout = self.cluster.timeout;
        let response = self
            .cluster
            .runtime
            .block_on(async { tokio::time::timeout(timeout, request).await });
        let authority = self.client.authority().to_owned();
        let response = response.map_err(|_| Error::TimedOut { authority, timeout })?;
        Ok(response?)
    }

    fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Error> {
        let method = format!("/etcdserverpb.{method}");
        let response = self.wait(async { self.client.unary(&method, request).await })?;
        Ok(R::decode(response)?)
    }
}

/// A cluster whose snapshot we have taken.
pub(crate) struct Source<'a> {
    cluster: Cluster<'a>,
    /// The state of authentication just before the snapshot.
    auth: Auth,
}

#[derive(PartialEq, Eq)]
struct Auth {
    is_enabled: bool,
    revision: u64,
}

impl<'a> Source<'a> {
    /// Downloads a snapshot, and cuts off the digest at its end.
    pub(crate) fn fetch(cluster: Cluster<'a>) -> Result<(Scratch, Source<'a>), Error> {
        let member = Member::connect(cluster)?;
        // This read is linearizable, so the member has caught up before it takes the snapshot.
        if header(&member)?.cluster_id == 0 {
            return Err(Error::SourceIsKine);
        }
        let auth = auth(&member)?;
        let mut scratch = Scratch::new()?;
        let size = (cluster.download)(&member.client, &mut scratch.file)?;
        scratch
            .file
            .set_len(size - DIGEST_BYTES)
            .map_err(Error::Scratch)?;
        Ok((scratch, Source { cluster, auth }))
    }

    /// Fails if the source has changed since `data` was taken from it.
    ///
    /// Leases that have ended don't count, since they keep expiring when all clients are stopped, and a large import
    /// could then never succeed. They are in the snapshot, and will expire again.
    pub(crate) fn check_unchanged(&self, data: &FirstSnapshot, host: &dyn Host) -> Result<(), Error> {
        let member = Member::connect(self.cluster)?;
        check_renewals(&member, data)?;
        let revision = Revision(header(&member)?.revision);
        let listed: pb::LeaseLeasesResponse = member.call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {})?;
        let leases: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        let imported: BTreeSet<i64> = data.leases.iter().map(|(id, _)| id.0).collect();
        check_only_expiries(&member, data.source_revision + 1, revision, &leases)?;
        if !leases.is_subset(&imported) {
            return Err(changed("it has granted a lease"));
        }
        if auth(&member)? != self.auth {
            return Err(changed("its users or roles have changed"));
        }
        if !leases.is_empty() {
            host.note(&format!(
                "Warning: the source still has live leases ({}). Stop it before clients use the journal, because \
                 a client that goes on renewing a lease there would keep a lock that the journal gives to \
                 somebody else.",
                leases.len()));
        }
        Ok(())
    }
}

/// Fails if the revisions `first..=last` have any change besides the expiry of a lease. `leases` are those that still live.
fn check_only_expiries(
    member: &Member<'_>,
    first: Revision,
    last: Revision,
    leases: &BTreeSet<i64>,
) -> Result<(), Error> {
    if first > last {
        return Ok(());
    }
    let mut stream = member.wait(async { member.client.stream("/etcdserverpb.Watch/Watch", &[]).await })?;
    let all_keys = pb::WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: first.0,
        prev_kv: true,
        ..Default::default()
    };
    stream.send(&pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(all_keys)),
    })?;
    let mut next = first;
    while next <= last {
        let message = member.wait(stream.next())?;
        let events = match message.map(pb::WatchResponse::decode).transpose()? {
            Some(response) if !response.canceled => response.events,
            _ => return Err(changed("its keys have changed")),
        };
        for event in &events {
            let pair = event.kv.clone().unwrap_or_default();
            if !is_expiry(event, leases) {
                let key = gocompat::quote(&pair.key);
                return Err(changed(&format!("the key {key} has changed")));
            }
            next = Revision(pair.mod_revision).saturating_add(1);
        }
    }
    Ok(())
}

/// Fails if a client renews one of the shortest leases. The holder of a lock may do nothing else that we could notice.
fn check_renewals(member: &Member<'_>, data: &FirstSnapshot) -> Result<(), Error> {
    let mut short: Vec<_> = data
        .leases
        .iter()
        .filter(|(_, ttl)| *ttl <= WATCHED_TTL_MAX)
        .collect();
    short.sort_by_key(|(_, ttl)| *ttl);
    let mut watched = Vec::new();
    for (id, _) in short.into_iter().take(WATCHED_LEASES_MAX) {
        watched.push((id.0, seconds_left(member, id.0)?));
    }
    // Skip the leases that have already ended.
    watched.retain(|(_, left)| *left >= 0);
    if !watched.is_empty() {
        // The connection stays alive only while the runtime runs.
        let wait = async { tokio::time::sleep(Duration::from_secs(WATCH_SECONDS.into())).await };
        member.cluster.runtime.block_on(wait);
    }
    for (id, before) in watched {
        if was_renewed(before, seconds_left(member, id)?) {
            return Err(changed(&format!("the lease {id:x} has been renewed")));
        }
    }
    Ok(())
}

/// Judges a lease by its remaining seconds before and after the wait. We allow one second for rounding and clock drift.
pub(crate) fn was_renewed(before: i64, after: i64) -> bool {
    after > 0 && after - 1 > before - i64::from(WATCH_SECONDS)
}

/// Returns -1 for a lease that has ended.
fn seconds_left(member: &Member<'_>, id: i64) -> Result<i64, Error> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let response: pb::LeaseTimeToLiveResponse = member.call("Lease/LeaseTimeToLive", &request)?;
    Ok(response.ttl)
}

/// Whether a key was deleted, and its lease is no longer among `leases`.
fn is_expiry(event: &Event, leases: &BTreeSet<i64>) -> bool {
    let lease = event.prev_kv.as_ref().map_or(0, |pair| pair.lease);
    event.r#type == EventType::Delete as i32 && lease != 0 && !leases.contains(&lease)
}

fn changed(what: &str) -> Error {
    Error::SourceInUse(what.to_owned())
}

fn header(member: &Member<'_>) -> Result<pb::ResponseHeader, Error> {
    let request = pb::RangeRequest {
        key: "/".into(),
        count_only: true,
        ..Default::default()
    };
    let response: pb::RangeResponse = member.call("KV/Range", &request)?;
    Ok(response.header.unwrap_or_default())
}

fn auth(member: &Member<'_>) -> Result<Auth, Error> {
    let response: pb::AuthStatusResponse = member.call("Auth/AuthStatus", &pb::AuthStatusRequest {})?;
    Ok(Auth {
        is_enabled: response.enabled,
        revision: response.auth_revision,
    })
}
