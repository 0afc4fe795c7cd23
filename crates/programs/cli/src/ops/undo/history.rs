//! The past of the store. It comes from the cluster's own history as far back as the last compaction, and from the
//! backups before that.
//!
//! Reading backups blocks for long, so each step opens a connection of its own instead of keeping one idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::{COMPACTED, FUTURE_REV, PERMISSION_DENIED};
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use api::mvccpb::KeyValue;
use backup::{ChangeKind, Moment, Snapshot};
use bytes::Bytes;
use client::Client;
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};
use types::Revision;

use crate::Failure;
use crate::context::{Context, decode};
use crate::ops::backup::{Backups, CLUSTER_ID, failed};
use crate::ops::keys;
use crate::ops::locks::is_lock;
use crate::progress::Progress;
use crate::terminal::shown;

/// How many revisions the search for a deletion covers at first. Each further round goes back ten times as far.
const FIRST_WINDOW: i64 = 10_000;
/// How often we ask whether a watch has caught up. etcd ignores the question until it has.
const PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// How long a watch may stay silent while the member searches its history.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How many keys we compare to see whether a backup belongs to the cluster's past.
const SAMPLE_KEYS: usize = 50;

/// Selects some of the keys in a range.
pub(super) type Filter<'a> = Option<&'a dyn Fn(&[u8]) -> bool>;

/// Keys that were deleted together.
pub(super) struct Deletion {
    /// The last known revision at which the keys existed.
    pub(super) before: i64,
    /// The keys, each with its lease.
    pub(super) keys: Vec<(Bytes, i64)>,
    /// The last revision that wrote one of the keys, or 0 if we don't know it.
    pub(super) written: i64,
    /// When the keys were gone, in Unix seconds, according to the backups.
    time: Option<i64>,
}

pub(super) struct History<'a> {
    pub(super) context: &'a Context,
    /// The one endpoint through which we read and write keys.
    pub(super) member: Context,
    runtime: &'a Runtime,
    cluster_id: u64,
    /// What all the keys that we read begin with.
    prefix: Vec<u8>,
    backups: Option<Backups<'a>>,
    /// The state that was last loaded from the backups, which often has nearby revisions too.
    snapshot: Option<Snapshot>,
    /// Whether each lease that we have asked about still exists.
    leases: BTreeMap<i64, bool>,
    /// Why the last search couldn't go further back, as the end of a sentence.
    limits: String,
}

impl<'a> History<'a> {
    /// Fails if the cluster can't be reached, or if the user may not read the keys under `prefix`.
    pub(super) fn open(
        context: &'a Context,
        runtime: &'a Runtime,
        prefix: &[u8],
    ) -> Result<History<'a>, Failure> {
        let request = pb::RangeRequest {
            count_only: true,
            ..keys::under(prefix, 0)
        };
        let (response, member) = runtime.block_on(async {
            let client = context.connect().await?;
            Ok::<_, Failure>((
                keys::range(context, &client, &request).await?,
                context.pinned_to(&client),
            ))
        })?;
        Ok(History {
            context,
            member,
            runtime,
            cluster_id: response.header.unwrap_or_default().cluster_id,
            prefix: prefix.to_vec(),
            backups: None,
            snapshot: None,
            leases: BTreeMap::from([(0, true)]),
            limits: String::new(),
        })
    }

    pub(super) fn has_read_backups(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(super) fn limits(&self) -> &str {
        &self.limits
    }

    /// Whether the user wants the past of another cluster, to which this cluster's revisions don't apply.
    pub(super) fn is_foreign(&self) -> bool {
        self.context.parsed.given(CLUSTER_ID.name)
    }

    fn ask<T>(&self, work: impl AsyncFnOnce(&Client) -> Result<T, Failure>) -> Result<T, Failure> {
        self.runtime
            .block_on(async { work(&self.member.connect().await?).await })
    }

    fn backups(&mut self) -> Result<&Backups<'a>, Failure> {
        let backups = match self.backups.take() {
            Some(backups) => backups,
            None => Backups::of_cluster(self.context, self.cluster_id)?,
        };
        Ok(self.backups.insert(backups))
    }

    /// Reads a range from the cluster.
    pub(super) fn present(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, Failure> {
        self.live(request, None)
    }

    pub(super) fn live(
        &self,
        request: pb::RangeRequest,
        filter: Filter<'_>,
    ) -> Result<Vec<KeyValue>, Failure> {
        let context = self.context;
        self.ask(async |client| {
            let Some(is_wanted) = filter else {
                return keys::read(context, client, request).await;
            };
            // Find the runs of wanted keys by their names, so that we only fetch the values that we need.
            let (mut runs, mut is_in_run) = (Vec::<(Bytes, Bytes)>::new(), false);
            let names = pb::RangeRequest {
                keys_only: true,
                ..request
            };
            let revision = keys::scan(context, client, names, |kv| {
                let was_in_run = std::mem::replace(&mut is_in_run, is_wanted(&kv.key));
                match runs.last_mut().filter(|_| was_in_run) {
                    _ if !is_in_run => {}
                    Some(run) => run.1 = keys::after(&kv.key),
                    None => runs.push((Bytes::copy_from_slice(&kv.key), keys::after(&kv.key))),
                }
            })
            .await?;
            let mut kvs = Vec::new();
            for (first, range_end) in runs {
                let run = pb::RangeRequest {
                    range_end,
                    ..keys::only(&first, revision)
                };
                kvs.extend(keys::read(context, client, run).await?);
            }
            Ok(kvs)
        })
    }

    /// Reads a range as it was at the request's revision.
    pub(super) fn read(
        &mut self,
        request: pb::RangeRequest,
        filter: Filter<'_>,
    ) -> Result<Vec<KeyValue>, Failure> {
        let revision = Revision(request.revision);
        let has_revision = |snapshot: &Snapshot| {
            (snapshot.content.compact_revision..=snapshot.content.revision).contains(&revision)
        };
        if !self.is_foreign() {
            match self.live(request.clone(), filter) {
                Err(failure) if failure.is(&COMPACTED) => {}
                Err(failure) if failure.is(&FUTURE_REV) => {
                    return Err(failed(format!("the cluster hasn't reached revision {revision}"))
                        .with_tip("'mainstay status' shows the current revision"));
                }
                result => return result,
            }
        }
        let snapshot = match self.snapshot.take().filter(has_revision) {
            Some(snapshot) => snapshot,
            None => {
                let snapshot = self.backups().and_then(|backups| backups.state_with(revision));
                let preface = format!("revision {revision} is not in the cluster's history or its backups: ");
                let snapshot = snapshot.map_err(|failure| failure.wrapped(&preface, ""))?;
                self.check_timeline(&snapshot)?;
                snapshot
            }
        };
        let (snapshot, range) = (
            self.snapshot.insert(snapshot),
            (&*request.key, &*request.range_end),
        );
        let pairs = snapshot.range_where(range, revision, filter.unwrap_or(&|_| true));
        pairs.map_err(failed)?.iter().map(|pair| decode(pair)).collect()
    }

    /// Fails if a state from the backups can't be part of this cluster's past. A cluster that was restored with its old
    /// token keeps its ID and uses revisions a second time, so its target may hold a history that was abandoned.
    fn check_timeline(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        if self.is_foreign() {
            return Ok(());
        }
        let (context, content) = (self.context, &snapshot.content);
        // A key that hasn't changed since the state's revision must be in that state exactly as it is now. The most
        // recently written of these keys are the likeliest to be from after a restore.
        let (revision, mut live, status) = self.ask(async |client| {
            let mut newest = BTreeSet::new();
            let mut sample = async |prefix| {
                let names = pb::RangeRequest {
                    keys_only: true,
                    ..keys::under(prefix, 0)
                };
                keys::scan(context, client, names, |kv| {
                    if kv.mod_revision <= content.revision.0 {
                        newest.insert((kv.mod_revision, kv.key));
                    }
                    if newest.len() > SAMPLE_KEYS {
                        newest.pop_first();
                    }
                })
                .await
            };
            let revision = match sample(&[]).await {
                Err(failure) if failure.is(&PERMISSION_DENIED) => sample(&self.prefix).await?,
                revision => revision?,
            };
            let mut live = Vec::new();
            for (_, key) in newest {
                live.extend(
                    keys::range(context, client, &keys::only(&key, revision))
                        .await?
                        .kvs,
                );
            }
            Ok((
                revision,
                live,
                context
                    .call(client, "Maintenance/Status", &pb::StatusRequest {})
                    .await,
            ))
        })?;
        live.sort_by(|one, other| one.key.cmp(&other.key));
        let is_live = |key: &[u8]| live.iter().any(|kv| kv.key == key);
        let saved = snapshot
            .range_where((&[0], &[0]), content.revision, &is_live)
            .map_err(failed)?;
        let saved: Vec<KeyValue> = saved.iter().map(|pair| decode(pair)).collect::<Result<_, _>>()?;
        if content.revision.0 > revision || saved != live {
            let text = "the backups don't match the cluster's data, probably because it was restored from a snapshot since";
            return Err(failed(text).with_tip(format!(
                "to use them anyway, add --cluster-id={:016x}, and check the values in the preview",
                self.cluster_id
            )));
        }
        // A restore also starts the Raft log afresh, but that doesn't tell us on which side of it the backup is.
        let status = status.and_then(|status| decode::<pb::StatusResponse>(&status));
        if status.is_ok_and(|status| content.index.0 > status.raft_index) {
            note!(
                "Warning: the cluster was restored after this backup was taken, so check the values in the preview."
            );
        }
        Ok(())
    }

    /// The revision at a time. A Mainstay member knows it if it was running and up to date. Version 1.1.0 also answers
    /// for a time at which it lagged, so the highest answer counts.
    pub(super) fn revision_at(&mut self, moment: &Moment) -> Result<i64, Failure> {
        if let (Moment::Time(time), false) = (moment, self.is_foreign())
            && let Some(revision) = self
                .times("at", *time, |response| response["revision"].as_i64())
                .max()
        {
            return Ok(revision);
        }
        let restored = self.backups().and_then(|backups| backups.restore(moment));
        let restored = restored.map_err(|failure| match moment {
            Moment::Time(_) => failure
                .wrapped("no member knows the revision at that time, and the backups can't tell: ", "")
                .with_tip("a member only knows the times at which it was running and up to date, and etcd knows none. List all members in --endpoints, and give a whole minute if the time is hours ago. Or give --revision, or leave out --at to undo the last deletion"),
            _ => failure,
        })?;
        note!("The backups have the state of {}.", restored.point());
        self.check_timeline(&restored.snapshot)?;
        if restored.may_be_stale {
            let revision = restored.point().revision;
            let tip = format!("to use that state anyway, give --revision={revision} in place of --at");
            return Err(failed("the backups may not show the keys as they were at that time").with_tip(tip));
        }
        Ok(self.snapshot.insert(restored.snapshot).content.revision.0)
    }

    /// When a deletion happened, in Unix seconds.
    pub(super) fn time_of(&self, deletion: &Deletion) -> Option<i64> {
        match self.backups {
            Some(_) => deletion.time,
            None => self
                .times("revisions", deletion.before + 1, |response| {
                    response["times"][0].as_i64()
                })
                .next(),
        }
    }

    /// Calls [`doctor::TIMES_METHOD`] at each endpoint in our member's cluster, and yields what `pick` finds in the
    /// responses.
    fn times(
        &self,
        name: &str,
        number: i64,
        pick: fn(&serde_json::Value) -> Option<i64>,
    ) -> impl Iterator<Item = i64> {
        let number = number.to_string();
        self.context.endpoints.iter().filter_map(move |endpoint| {
            let metadata = [(name, number.as_str())];
            let call = self
                .context
                .call_extension(endpoint, doctor::TIMES_METHOD, &metadata);
            pick(&self.runtime.block_on(call)?).filter(|_| self.shares_history(endpoint))
        })
    }

    /// Whether `endpoint` is known to be our member, or another one under the same leader. The cluster ID alone would
    /// also match a restored or forced copy.
    fn shares_history(&self, endpoint: &str) -> bool {
        let identify = |endpoint| {
            let call = self
                .context
                .ask_at(endpoint, "Maintenance/Status", &pb::StatusRequest {});
            let status: pb::StatusResponse = decode(&self.runtime.block_on(call).ok()?).ok()?;
            let header = status.header.filter(|_| status.leader != 0)?;
            Some((
                header.member_id,
                (header.cluster_id, status.leader, status.raft_term),
            ))
        };
        let own = self.member.endpoints[0].as_str();
        endpoint == own
            || (identify(own).zip(identify(endpoint)))
                .is_some_and(|((id, reign), (other, theirs))| id != other && reign == theirs)
    }

    /// Finds out which of these leases still exist, for [`History::is_alive`].
    pub(super) fn check_leases(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), Failure> {
        let mut unknown: BTreeMap<_, _> = ids
            .filter(|id| !self.leases.contains_key(id))
            .map(|id| (id, false))
            .collect();
        if !unknown.is_empty() {
            self.ask(async |client| {
                for (id, is_alive) in &mut unknown {
                    let request = pb::LeaseTimeToLiveRequest { id: *id, keys: false };
                    let response = self
                        .context
                        .call(client, "Lease/LeaseTimeToLive", &request)
                        .await?;
                    let lease: pb::LeaseTimeToLiveResponse = decode(&response)?;
                    *is_alive = lease.granted_ttl > 0 && lease.ttl >= 0;
                }
                Ok(())
            })?;
        }
        self.leases.append(&mut unknown);
        Ok(())
    }

    pub(super) fn is_alive(&self, lease: i64) -> bool {
        self.leases.get(&lease) == Some(&true)
    }

    pub(super) fn last_deletion_of(&mut self, key: &[u8]) -> Result<Deletion, Failure> {
        let last = self.deletions(&keys::only(key, 0))?.pop();
        last.ok_or_else(|| failed(format!("found no deletion of {}{}", shown(key), self.limits)))
    }

    /// Returns recent deletions in a range, oldest first. The list ends with the last one that removed a key which can
    /// be restored, because leases expire and locks are released all the time. If there is no such deletion, it ends
    /// with the very last one.
    pub(super) fn deletions(&mut self, range: &pb::RangeRequest) -> Result<Vec<Deletion>, Failure> {
        let (mut recent, mut compacted) = (Vec::new(), 0);
        if !self.is_foreign() {
            for window in std::iter::successors(Some(FIRST_WINDOW), |window| window.checked_mul(10)) {
                let is_all;
                (recent, is_all) = self
                    .ask(async |client| replay(self.context, client, range, window, &mut compacted).await)?;
                if self.end_with_restorable(&mut recent)? {
                    return Ok(recent);
                } else if is_all {
                    break;
                }
            }
            if compacted == 0 {
                return Ok(recent);
            }
        }
        let gone = format!(" since the compaction at revision {compacted}");
        if let Err(failure) = self.backups() {
            self.limits = format!("{gone}, and there are no backups to search: {}", failure.text);
            return if self.is_foreign() {
                Err(failure)
            } else {
                Ok(recent)
            };
        }
        self.limits = " in the cluster's history or in its backups".to_owned();
        let mut older = Vec::from_iter(self.lost_since_backups(range, compacted)?);
        for age in [3600, 86_400, i64::MAX] {
            if self.end_with_restorable(&mut older)? {
                return Ok(older);
            }
            older = self.archived(range, backup::now() - age)?;
        }
        Ok(if self.end_with_restorable(&mut older)? || recent.is_empty() {
            older
        } else {
            recent
        })
    }

    /// Drops the deletions after the last one with a key that can be restored. Returns false if there is none.
    fn end_with_restorable(&mut self, deletions: &mut Vec<Deletion>) -> Result<bool, Failure> {
        let is_plain = |deletion: &Deletion| {
            deletion
                .keys
                .iter()
                .any(|(key, lease)| *lease == 0 && !is_lock(key, 0))
        };
        let from = deletions.iter().rposition(is_plain).unwrap_or(0);
        let leases = |deletion: &Deletion| -> Vec<i64> {
            let keys = deletion.keys.iter().filter(|(key, lease)| !is_lock(key, *lease));
            keys.map(|(_, lease)| *lease).collect()
        };
        self.check_leases(deletions[from..].iter().flat_map(leases))?;
        let last =
            (deletions.iter()).rposition(|deletion| leases(deletion).iter().any(|id| self.is_alive(*id)));
        deletions.truncate(last.map_or(usize::MAX, |last| last + 1));
        Ok(last.is_some())
    }

    /// The keys that disappeared between the newest state in the backups and the start of the cluster's history.
    fn lost_since_backups(
        &mut self,
        range: &pb::RangeRequest,
        compacted: i64,
    ) -> Result<Option<Deletion>, Failure> {
        let newest = self.backups()?.newest_revision().map(|revision| revision.0);
        let Some(before) = newest.filter(|newest| *newest < compacted) else {
            return Ok(None);
        };
        let at = |revision| pb::RangeRequest {
            revision,
            ..range.clone()
        };
        let (old, kept) = (self.read(at(before), None)?, self.present(at(compacted))?);
        let lost =
            (old.into_iter()).filter(|kv| kept.binary_search_by(|other| other.key.cmp(&kv.key)).is_err());
        let keys: Vec<_> = lost.map(|kv| (kv.key, kv.lease)).collect();
        if !keys.is_empty() {
            note!("The deletion came after the last backup, so any changes between the two are lost.");
        }
        Ok((!keys.is_empty()).then_some(Deletion {
            before,
            keys,
            written: 0,
            time: None,
        }))
    }

    /// The deletions that the backups record since a Unix time.
    fn archived(&mut self, range: &pb::RangeRequest, since: i64) -> Result<Vec<Deletion>, Failure> {
        let mut deletions = Vec::new();
        let damage = self.backups()?.with_restorer(|restorer| {
            restorer.find((&range.key, &range.range_end), since, &mut |time, change| {
                if let (ChangeKind::Delete, Some(before)) = (change.kind, change.readable_at) {
                    let last = KeyValue {
                        key: change.key.into(),
                        lease: change.lease.0,
                        ..Default::default()
                    };
                    record(&mut deletions, before.0, &last, Some(time));
                }
            })
        })?;
        if !damage.is_empty() {
            let text = format!(
                "the last deletion may be in a part of the backups that we can't read. {}",
                damage.join(" ")
            );
            return Err(failed(text).with_tip("give --at or --revision. 'mainstay backup find --help' shows how to list the deletions that are readable"));
        }
        Ok(deletions)
    }
}

/// Adds a key that existed as `last` at the revision `before`, and was then deleted.
fn record(deletions: &mut Vec<Deletion>, before: i64, last: &KeyValue, time: Option<i64>) {
    let mut deletion = deletions
        .pop_if(|deletion| deletion.before == before)
        .unwrap_or(Deletion {
            before,
            keys: Vec::new(),
            written: 0,
            time,
        });
    // Copy the key, so that it doesn't keep the response with all its values in memory.
    deletion
        .keys
        .push((Bytes::copy_from_slice(&last.key), last.lease));
    deletion.written = deletion.written.max(last.mod_revision);
    deletions.push(deletion);
}

/// Watches the last `window` revisions of a range for deletions. Also returns whether that was all the history there is.
/// If the history has been compacted, sets `compacted` to the revision of the compaction.
async fn replay(
    context: &Context,
    client: &Client,
    range: &pb::RangeRequest,
    window: i64,
    compacted: &mut i64,
) -> Result<(Vec<Deletion>, bool), Failure> {
    let probe = pb::RangeRequest {
        limit: 1,
        keys_only: true,
        ..range.clone()
    };
    let newest = keys::range(context, client, &probe)
        .await?
        .header
        .unwrap_or_default()
        .revision;
    let mut progress = Progress::of_keys("searching the history");
    'watch: loop {
        // A deletion at the revision of the compaction is of no use, since the state before it is gone.
        let start = (newest - window).max(*compacted) + 1;
        let (mut deletions, is_all) = (Vec::new(), start == *compacted + 1);
        if start > newest {
            return Ok((deletions, is_all));
        }
        let request = |request| pb::WatchRequest {
            request_union: Some(request),
        };
        let mut stream = client.stream("/etcdserverpb.Watch/Watch", &[]).await?;
        stream.send(&request(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            start_revision: start,
            filters: vec![FilterType::Noput.into()],
            prev_kv: true,
            fragment: true,
            ..Default::default()
        })))?;
        let mut heard = Instant::now();
        loop {
            let Ok(message) = timeout(PROGRESS_EVERY, stream.next()).await else {
                if heard.elapsed() > SILENCE_MAX.max(context.timeout()) {
                    return Err(failed("the member didn't finish searching its history")
                        .with_tip("give --at or --revision"));
                }
                stream.send(&request(RequestUnion::ProgressRequest(
                    pb::WatchProgressRequest {},
                )))?;
                continue;
            };
            heard = Instant::now();
            let message = message?.ok_or_else(|| failed("the member stopped while searching its history"))?;
            let response: pb::WatchResponse = decode(&message)?;
            if response.compact_revision > *compacted {
                *compacted = response.compact_revision;
                continue 'watch;
            } else if response.canceled {
                return Err(failed(format!(
                    "can't search the history: {}",
                    response.cancel_reason
                )));
            }
            let is_progress = response.events.is_empty() && !response.created;
            if is_progress && response.header.is_some_and(|header| header.revision >= newest) {
                return Ok((deletions, is_all));
            }
            progress.add(response.events.len() as u64);
            for event in response.events {
                let kv = event.kv.unwrap_or_default();
                if kv.mod_revision > newest {
                    return Ok((deletions, is_all));
                }
                record(
                    &mut deletions,
                    kv.mod_revision - 1,
                    event.prev_kv.as_ref().unwrap_or(&kv),
                    None,
                );
            }
        }
    }
}
