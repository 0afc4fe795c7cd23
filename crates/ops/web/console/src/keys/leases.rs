//! Leases, and the locks and elections that their keys form.
//!
//! We find a lease's keys by scanning the local store. Asking the leader for them would produce a response of unlimited
//! size, and would hold up its apply stage.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::etcdserverpb as pb;
use api::method::Method;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use types::{LeaseId, MemberId, Revision};

use super::parts;
use super::store::{Change, SENT_BYTE_COST, Span, Store};
use crate::context::Context;
use crate::error::Error;
use crate::wire::{Id, Key, escape};

const ROWS_MAX: usize = 100;
const LEASE_KEYS_MAX: usize = 5;
const WAITERS_MAX: usize = 20;
/// Limits on asking the leader how long leases have left. One API call sends at most `LIFETIME_REQUESTS_MAX` requests,
/// and stops sending after `LIFETIME_DURATION_MAX`.
const LIFETIME_REQUESTS_MAX: usize = 300;
const LIFETIME_DURATION_MAX: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
pub(crate) struct LeasesRequest {
    cursor: Option<Id>,
}

/// Asks the leader for the remaining time of leases.
pub(super) struct Lifetimes<'a> {
    context: &'a Context<'a>,
    started: Option<Instant>,
    requests: usize,
    has_failed: bool,
}

/// A lease's granted and remaining time in seconds, if the leader has reported them.
#[derive(Serialize)]
pub(super) struct Lifetime {
    id: Id,
    ttl: Option<i64>,
    remaining: Option<i64>,
}

impl<'a> Lifetimes<'a> {
    pub fn new(context: &'a Context<'a>) -> Lifetimes<'a> {
        let has_failed = context.member.shared().raft_status.leader() == MemberId::NONE;
        Lifetimes {
            context,
            started: None,
            requests: 0,
            has_failed,
        }
    }

    pub fn of(&mut self, id: LeaseId) -> Lifetime {
        let elapsed = self.started.get_or_insert_with(Instant::now).elapsed();
        let mut response: Option<pb::LeaseTimeToLiveResponse> = None;
        if !self.has_failed && self.requests < LIFETIME_REQUESTS_MAX && elapsed < LIFETIME_DURATION_MAX {
            let request = pb::LeaseTimeToLiveRequest {
                id: id.0,
                keys: false,
            };
            response = self.context.call(Method::LeaseTimeToLive, &request).ok();
            self.requests += 1;
            self.has_failed = response.is_none();
        }
        Lifetime {
            id: id.into(),
            ttl: response
                .as_ref()
                .map(|lease| lease.granted_ttl)
                .filter(|ttl| *ttl > 0),
            remaining: response.map(|lease| lease.ttl.max(0)),
        }
    }
}

/// Lists, in order of ID, the leases attached to keys that the user may read. Root also sees leases without keys.
pub(crate) fn leases(context: &Context<'_>, request: LeasesRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let mut lifetimes = Lifetimes::new(context);
    let first = request.cursor.unwrap_or_default();
    // Collect the number of keys and the first few keys of each lease on this page. We collect one lease more than fits
    // on the page, and use it as the cursor for the next page.
    let mut page: BTreeMap<Id, (usize, Vec<Key>)> = BTreeMap::new();
    let mut add = |lease: LeaseId, key: Option<&[u8]>| {
        if Id::from(lease) >= first {
            let (count, keys) = page.entry(lease.into()).or_default();
            if let Some(key) = key {
                *count += 1;
                if *count <= LEASE_KEYS_MAX {
                    keys.push(parts::key(key));
                }
            }
        }
        if page.len() > ROWS_MAX + 1 {
            page.pop_last();
        }
    };
    let all: Option<pb::LeaseLeasesResponse> = if context.is_root() {
        context.call(Method::LeaseLeases, &pb::LeaseLeasesRequest {}).ok()
    } else {
        None
    };
    for lease in all.iter().flat_map(|all| &all.leases) {
        add(LeaseId(lease.id), None);
    }
    let unread = store.visit(&Span::of(b""), store.revision(), |entry| {
        if entry.info.leased {
            store.spend(entry.key.len());
            add(entry.read()?.lease, Some(entry.key));
        }
        Ok(true)
    })?;
    let rows = page.iter().take(ROWS_MAX).map(|(id, (count, keys))| {
        let Lifetime { ttl, remaining, .. } = lifetimes.of(LeaseId(id.0 as i64));
        let note = match unread {
            Some(_) => Some("may have more keys"),
            None => (*count == 0).then_some("no keys"),
        };
        json!({"id": id, "ttl": ttl, "remaining": remaining, "count": count, "keys": keys, "note": note})
    });
    let rows: Vec<Json> = rows.collect();
    Ok(json!({
        "count": all.map(|all| all.leases.len()),
        "uncertain": lifetimes.has_failed,
        "cut": unread.is_some(),
        "rows": rows,
        "cursor": page.keys().nth(ROWS_MAX),
    }))
}

/// The keys of one lock or election.
#[derive(Default)]
struct Queue {
    /// The first few clients in the queue, ordered by the create revision of their keys. The first client holds the
    /// lock.
    parties: Vec<Party>,
    length: usize,
}

struct Party {
    key: Key,
    created: Revision,
    lease: LeaseId,
    /// The candidate's name in an election, taken from the start of the key's value with any secrets hidden. `None` for
    /// a lock, whose keys have empty values.
    name: Option<String>,
}

/// Lists the locks and elections of etcd's clients, along with Patroni's leader keys and Kubernetes' Lease objects.
pub(crate) fn locks(context: &Context<'_>, _: IgnoredAny) -> Result<Json, Error> {
    let store = Store::new(context);
    let mut rows = Vec::new();
    let mut is_cut = false;
    for root in console_values::KUBERNETES_ROOTS {
        // Kubernetes nodes use Lease objects as heartbeats instead of locks, so we leave those out.
        let heartbeats = format!("{root}leases/kube-node-lease/");
        let unread = store.visit(
            &Span::of(format!("{root}leases/").as_bytes()),
            store.revision(),
            |entry| {
                if !entry.key.starts_with(heartbeats.as_bytes()) {
                    rows.extend(kubernetes_row(context, &store, &entry.read()?));
                }
                Ok(rows.len() < ROWS_MAX)
            },
        )?;
        is_cut |= unread.is_some();
    }
    let mut lifetimes = Lifetimes::new(context);
    for (name, queue) in queues(context, &store, &mut is_cut)? {
        let kind = match queue.parties.first() {
            Some(holder) if holder.key.0 == name => "patroni",
            Some(holder) if holder.name.is_some() => "election",
            _ => "lock",
        };
        let mut parties = queue.parties.into_iter().map(|party| {
            let Lifetime { id, ttl, remaining } = lifetimes.of(party.lease);
            let origin = parts::origin(context, party.created);
            let who = party.name.as_deref().or(origin["by"].as_str());
            json!({"key": party.key, "who": who, "since": origin["time"], "lease": id, "ttl": ttl, "remaining": remaining})
        });
        rows.push(json!({
            "kind": kind,
            "name": escape(name.strip_suffix(b"/").unwrap_or(&name)),
            "holder": parties.next(),
            "waiters": parties.collect::<Vec<_>>(),
            "waiting": queue.length - 1,
        }));
    }
    Ok(json!({"uncertain": lifetimes.has_failed, "cut": is_cut, "rows": rows}))
}

/// Finds the queue of clients for each lock or election, indexed by its prefix. A client joins a queue by creating the
/// key `PREFIX/LEASE` (etcd: client/v3/concurrency/mutex.go). The lease ID is in hexadecimal, except in the elections
/// of the Node.js library, where it is in decimal (etcd3: src/election.ts).
///
/// Patroni has just the key `PREFIX/leader`, which becomes a queue of one that is indexed by the whole key.
fn queues(
    context: &Context<'_>,
    store: &Store<'_>,
    is_cut: &mut bool,
) -> Result<BTreeMap<Vec<u8>, Queue>, Error> {
    let mut queues: BTreeMap<Vec<u8>, Queue> = BTreeMap::new();
    let unread = store.visit(&Span::of(b""), store.revision(), |entry| {
        if !entry.info.leased {
            return Ok(true);
        }
        let Some(slash) = entry.key.iter().rposition(|byte| *byte == b'/') else {
            return Ok(true);
        };
        let (prefix, last) = entry.key.split_at(slash + 1);
        let leases_in_key = [16, 10].map(|radix| {
            i64::from_str_radix(str::from_utf8(last).ok()?, radix)
                .ok()
                .map(LeaseId)
        });
        let is_patroni = last == b"leader"
            && store.count(&Span::of(&[prefix, b"members/"].concat()), store.revision()) > 0;
        if leases_in_key == [None; 2] && !is_patroni {
            return Ok(true);
        }
        let put = entry.read()?;
        if is_patroni || leases_in_key.contains(&Some(put.lease)) {
            store.spend(entry.key.len() * SENT_BYTE_COST);
            let name = (put.bytes() != Some(0))
                .then(|| console_values::shorten(&store.value(&put).text().replace('\n', " "), 80));
            let queue_name = if is_patroni { entry.key } else { prefix };
            let queue = queues.entry(queue_name.to_vec()).or_default();
            queue.length += 1;
            queue.parties.push(Party {
                key: Key(put.key),
                created: put.created,
                lease: put.lease,
                name,
            });
            queue.parties.sort_by_key(|party| party.created);
            queue.parties.truncate(1 + WAITERS_MAX);
        }
        Ok(queues.len() <= ROWS_MAX)
    })?;
    *is_cut |= unread.is_some();
    // Drop queues that we have only seen in part, because they could show a waiter as the holder.
    queues.retain(|prefix, _| {
        let is_patroni = !prefix.ends_with(b"/");
        if is_patroni {
            return true;
        }
        let is_readable = context
            .check_read(&prefix.clone().into(), &client::prefix_end(prefix).into())
            .is_ok();
        let has_unread_keys = unread.as_ref().is_some_and(|key| key.starts_with(prefix));
        is_readable && !has_unread_keys
    });
    Ok(queues)
}

/// The row for a Lease object, unless nobody holds it.
fn kubernetes_row(context: &Context<'_>, store: &Store<'_>, put: &Change) -> Option<Json> {
    let value = store.value(put);
    let spec = |name| value.field(&["spec", name]);
    let seconds = |name| {
        Some(
            OffsetDateTime::parse(&spec(name)?, &Rfc3339)
                .ok()?
                .unix_timestamp(),
        )
    };
    let ttl = spec("leaseDurationSeconds")
        .and_then(|ttl| ttl.parse::<u32>().ok())
        .map(i64::from);
    let age = seconds("renewTime").map(|renewed| (context.now_ms / 1000) as i64 - renewed);
    let who = spec("holderIdentity").filter(|holder| !holder.is_empty())?;
    let holder = json!({
        "key": parts::key(&put.key),
        "who": who,
        "since": seconds("acquireTime").map(|acquired| acquired * 1000),
        "lease": null,
        "ttl": ttl,
        "remaining": ttl.zip(age).map(|(ttl, age)| (ttl - age).clamp(0, ttl)),
    });
    let name = console_values::title(&put.key)?;
    Some(
        json!({"kind": "kubernetes", "name": name.strip_prefix("Lease "), "holder": holder, "waiters": [], "waiting": 0}),
    )
}
