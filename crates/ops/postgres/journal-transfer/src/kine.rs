//! `snapshot save --from-kine`. kine has no snapshots, so we list its keys at one revision and write a data file in
//! which every key has its old revisions. We only ever send range requests.
//!
//! The facts about kine come from `pkg/server` and `pkg/drivers/generic` of its versions 0.13 to 0.17.

use std::collections::{BTreeSet, HashSet};

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::KeyValue;
use bbolt::{Batch, Db};
use bytes::Bytes;
use client::Client;
use mvcc::{Rev, schema};
use prost::Message;
use types::Revision;

use crate::data::Scratch;
use crate::error::Error;
use crate::host::{Host, Output, Progress};

/// kine can't list all keys at once, because it passes the bounds to SQL as text. Before 0.16 it also derives a prefix
/// from the end of a range, so the keys that begin with a slash need a range of their own.
const RANGES: [(&str, &str); 3] = [("/", "0"), ("\x01", "/"), ("0", "\x7f")];

/// The keys that don't begin with an ASCII character. Some databases reject these bounds.
const OTHER_KEYS: (&str, &str) = ("\x7f", "\u{10ffff}");

/// Since version 0.17, kine counts this range without comparing any keys. It can't list it page by page.
const ALL_KEYS: (&str, &str) = ("\0", "\0");

/// The key that kine creates whenever it starts.
const HEALTH_KEY: &str = "/registry/health";

/// As in the lists of Kubernetes.
const PAGE_KEYS: i64 = 500;

/// We commit when this many bytes have been listed. The keys arrive in no order of revision, so small commits would
/// rewrite the same pages again and again.
const BATCH_BYTES: usize = 32 << 20;

/// The longest TTL that etcd grants, in seconds (etcd: server/lease/lessor.go, MaxLeaseTTL).
const TTL_MAX: i64 = 9_000_000_000;

/// Sends a range request to kine.
pub(crate) trait Kine {
    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Error>;
}

impl Kine for &Client {
    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let response = self.unary("/etcdserverpb.KV/Range", &request).await;
        let response = response.map_err(|status| match api::error::from_message(&status.message) {
            Some(known) if known == api::error::COMPACTED => Error::KineCompacted,
            _ => status.into(),
        });
        Ok(RangeResponse::decode(response?)?)
    }
}

/// Writes a snapshot with the keys of the kine that `client` is connected to. The caller finishes `output`.
///
/// # Errors
/// If the server isn't kine, or if its lists may be incomplete.
pub async fn save(mut client: &Client, output: &mut dyn Output, host: &dyn Host) -> Result<(), Error> {
    let scratch = Scratch::empty_cluster()?;
    let copied = copy(&mut client, &scratch, host).await?;
    scratch.save(output)?;
    host.note(&format!(
        "Read {} key{} from kine at revision {}.",
        copied.keys,
        if copied.keys == 1 { "" } else { "s" },
        copied.revision
    ));
    if copied.latest != copied.revision {
        host.note(&format!(
            "Warning: kine has moved on to revision {}, and the snapshot lacks those changes. Before you \
             migrate, stop kine's clients and save it again.",
            copied.latest
        ));
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Copied {
    pub(crate) keys: usize,
    /// The revision at which the keys were listed.
    pub(crate) revision: i64,
    /// kine's revision after that.
    pub(crate) latest: i64,
}

/// Copies all keys into `scratch`, which holds an empty cluster.
pub(crate) async fn copy(kine: &mut impl Kine, scratch: &Scratch, host: &dyn Host) -> Result<Copied, Error> {
    let header = kine.range(count(RANGES[0], 0)).await?.header.unwrap_or_default();
    // We take lease IDs for TTLs below, which would be badly wrong for any other server.
    if header.cluster_id != 0 {
        return Err(Error::NotKine);
    }
    if !(1..mvcc::REVISION_MAX.0).contains(&header.revision) {
        return Err(Error::KineMisbehaved(format!(
            "kine reports the invalid revision {}",
            header.revision
        )));
    }
    let mut writer = Writer {
        scratch,
        db: scratch.open()?,
        revision: header.revision,
        batch: Batch::new(),
        batch_bytes: 0,
        listed: HashSet::new(),
        has_client_keys: false,
        written: HashSet::new(),
        ttls: BTreeSet::new(),
        progress: Progress::new(host, "saving", 0),
    };
    for range in RANGES {
        let expected = kine.range(count(range, header.revision)).await?.count;
        list(kine, range, expected, &mut writer).await?;
    }
    match kine.range(count(OTHER_KEYS, header.revision)).await {
        Ok(counted) => list(kine, OTHER_KEYS, counted.count, &mut writer).await?,
        Err(failure) => host.note(&format!(
            "Warning: kine can't list keys that begin with a non-ASCII character, so any such keys are left out. \
             Kubernetes has none. ({failure})")),
    }
    check_complete(kine, &writer, host).await?;
    let latest = kine.range(count(RANGES[0], 0)).await?.header.unwrap_or_default();
    Ok(Copied {
        keys: writer.finish()?,
        revision: header.revision,
        latest: latest.revision,
    })
}

/// Looks for keys that the lists have missed. If the database doesn't sort keys by their bytes, a range can skip keys,
/// and its count then agrees with it. So we also ask in ways that don't depend on any order.
async fn check_complete(kine: &mut impl Kine, writer: &Writer<'_>, host: &dyn Host) -> Result<(), Error> {
    let listed = writer.listed.len() as i64;
    match kine.range(count(ALL_KEYS, writer.revision)).await {
        Ok(all) if all.count > listed => {
            return Err(Error::KineHidesKeys(format!(
                "kine has {} keys, but lists only {listed}",
                all.count
            )));
        }
        Ok(all) if all.count == listed => {}
        _ => host.note(
            "Warning: this kine can't count all of its keys, so compare the number below with its database, or \
             use kine 0.17 or newer."),
    }
    let get = RangeRequest {
        key: HEALTH_KEY.into(),
        ..Default::default()
    };
    let is_missed =
        |pair: &KeyValue| pair.mod_revision <= writer.revision && !writer.listed.contains(&pair.mod_revision);
    if kine.range(get).await?.kvs.iter().any(is_missed) {
        return Err(Error::KineHidesKeys(format!(
            "kine has the key {HEALTH_KEY}, but doesn't list it"
        )));
    }
    match writer.has_client_keys {
        true => Ok(()),
        false => Err(Error::KineEmpty),
    }
}

fn count((start, end): (&'static str, &'static str), revision: i64) -> RangeRequest {
    RangeRequest {
        key: start.into(),
        range_end: end.into(),
        revision,
        count_only: true,
        ..Default::default()
    }
}

/// Lists one range. If its database fails in the middle of a list, kine returns the first part as if it were
/// everything, so we compare the number of keys with `expected`.
async fn list(
    kine: &mut impl Kine,
    range: (&'static str, &'static str),
    expected: i64,
    writer: &mut Writer<'_>,
) -> Result<(), Error> {
    let mut request = RangeRequest {
        limit: PAGE_KEYS,
        count_only: false,
        ..count(range, writer.revision)
    };
    // Every change has its own revision in kine, so that identifies a key even if kine renames it.
    let mut seen = HashSet::new();
    loop {
        let page = kine.range(request.clone()).await?;
        let before = seen.len();
        for pair in page.kvs {
            // Continue at the last key itself. The usual way is to append a zero byte, but kine replaces that byte for
            // some databases, and would then skip keys.
            request.key = pair.key.clone();
            if seen.insert(pair.mod_revision) {
                writer.put(pair)?;
            }
        }
        if !page.more || seen.len() == before || seen.len() as i64 > expected {
            break;
        }
    }
    match seen.len() as i64 == expected {
        true => Ok(()),
        false => Err(Error::KineListCutOff {
            counted: expected,
            listed: seen.len(),
        }),
    }
}

struct Writer<'a> {
    scratch: &'a Scratch,
    db: Db,
    revision: i64,
    batch: Batch,
    batch_bytes: usize,
    /// The revisions of all keys that kine has listed.
    listed: HashSet<i64>,
    has_client_keys: bool,
    /// The revisions of the keys that we have copied.
    written: HashSet<i64>,
    ttls: BTreeSet<i64>,
    progress: Progress,
}

impl Writer<'_> {
    fn put(&mut self, mut pair: KeyValue) -> Result<(), Error> {
        self.listed.insert(pair.mod_revision);
        self.has_client_keys |= pair.key != HEALTH_KEY && !pair.key.starts_with(b"compact_rev_key");
        // kine's own note of its last compaction. The API server's key of the same name has a version.
        if pair.key == "compact_rev_key" && pair.version == 0 {
            return Ok(());
        }
        if pair.key.is_empty() || !(1..=self.revision).contains(&pair.mod_revision) {
            let key = gocompat::quote(&pair.key);
            return Err(Error::KineMisbehaved(format!(
                "kine listed the key {key} with revision {} in a list at revision {}",
                pair.mod_revision, self.revision
            )));
        }
        if !(1..=pair.mod_revision).contains(&pair.create_revision) {
            pair.create_revision = pair.mod_revision;
        }
        // kine doesn't count versions, but in etcd a version of 0 means that the key doesn't exist.
        if pair.version < 1 {
            pair.version = if pair.create_revision == pair.mod_revision {
                1
            } else {
                2
            };
        }
        // What kine calls a lease ID is the key's TTL.
        pair.lease = pair.lease.max(0);
        self.ttls.extend(Some(pair.lease).filter(|ttl| *ttl > 0));
        self.written.insert(pair.mod_revision);
        self.batch_bytes += pair.encoded_len();
        self.batch.put(
            schema::KEY.as_bytes(),
            row(pair.mod_revision),
            pair.encode_to_vec().into(),
        );
        self.progress.add(pair.encoded_len() as u64);
        if self.batch_bytes >= BATCH_BYTES {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.batch_bytes = 0;
        let committed = self.db.commit(&std::mem::take(&mut self.batch));
        committed.map(drop).map_err(|error| self.scratch.failed(error))
    }

    /// Adds the leases, and marks the history as compacted. Returns the number of keys.
    fn finish(mut self) -> Result<usize, Error> {
        for id in &self.ttls {
            let lease = api::leasepb::Lease {
                id: *id,
                ttl: TTL_MAX.min(*id),
                remaining_ttl: 0,
            };
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            self.batch
                .put(schema::LEASE.as_bytes(), key, lease.encode_to_vec().into());
        }
        // A watch may start at the compacted revision itself. If kine's last change was a deletion, we don't have that
        // event, so we go one revision further. Such a watch then fails instead of missing the deletion.
        let compacted = self.revision + i64::from(!self.written.contains(&self.revision));
        for key in ["scheduledCompactRev", "finishedCompactRev"] {
            self.batch
                .put(schema::META.as_bytes(), key.into(), row(compacted));
        }
        self.commit()?;
        Ok(self.written.len())
    }
}

fn row(revision: i64) -> Bytes {
    Bytes::copy_from_slice(&Rev::new(Revision(revision), 0).to_bytes())
}
