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
use backup::{ChangeKind, KeyRange, Moment, Snapshot};
use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, timeout};
use types::Revision;

use crate::error::{Error, HostError, Searched};
use crate::host::{Backups, Connection, Host};
use crate::keys;
use crate::options::{Deleted, Options};
use crate::plan::Plan;
use crate::rules::{Skip, is_lock, is_same, obstacle};

/// How many revisions the search for a deletion covers at first. Each further round goes back ten times as far.
const FIRST_WINDOW: i64 = 10_000;
/// How often we ask whether a watch has caught up. etcd ignores the question until it has.
const PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// How long a watch may stay silent while the member searches its history.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How many keys we compare to see whether a backup belongs to the cluster's past.
const SAMPLE_KEYS: usize = 50;

/// Selects some of the keys in a range.
pub(crate) type Filter<'a> = Option<&'a dyn Fn(&[u8]) -> bool>;

/// Keys that were deleted together.
pub(crate) struct Deletion {
    /// The last known revision at which the keys existed.
    pub(crate) before: i64,
    /// The keys, each with its lease.
    pub(crate) keys: Vec<(Bytes, i64)>,
    /// The last revision that wrote one of the keys, or 0 if we don't know it.
    pub(crate) written: i64,
    /// When the keys were gone, in Unix seconds, according to the backups.
    time: Option<i64>,
    /// Who deleted them, according to the backups.
    author: Option<String>,
}

pub(crate) struct History<'a> {
    pub(crate) options: &'a Options,
    /// How far back the last search for a deletion went.
    pub(crate) searched: Searched,
    host: &'a dyn Host,
    pub cluster_id: u64,
    backups: Option<Box<dyn Backups + 'a>>,
    /// The state that was last loaded from the backups, which often has nearby revisions too.
    snapshot: Option<Snapshot>,
    /// Whether each lease that we have asked about still exists.
    leases: BTreeMap<i64, bool>,
}

impl<'a> History<'a> {
    /// Fails if the cluster can't be reached, or if the user may not read the keys under the prefix.
    pub(crate) fn open(host: &'a dyn Host, options: &'a Options) -> Result<History<'a>, Error> {
        let request = pb::RangeRequest {
            count_only: true,
            ..keys::under(options.prefix.as_bytes(), 0)
        };
        let member = host.connect(&options.endpoint).map_err(Error::Connect)?;
        Ok(History {
            options,
            searched: Searched::History,
            host,
            cluster_id: member.range(&request)?.header.unwrap_or_default().cluster_id,
            backups: None,
            snapshot: None,
            leases: BTreeMap::from([(0, true)]),
        })
    }

    pub(crate) fn has_read_backups(&self) -> bool {
        self.snapshot.is_some()
    }

    fn connect(&self) -> Result<Connection<'a>, Error> {
        self.host.connect(&self.options.endpoint).map_err(Error::Connect)
    }

    fn backups(&mut self) -> Result<&dyn Backups, HostError> {
        let backups = match self.backups.take() {
            Some(backups) => backups,
            None => self.host.backups(self.cluster_id)?,
        };
        Ok(&**self.backups.insert(backups))
    }

    /// Reads a range from the cluster.
    pub(crate) fn present(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, Error> {
        self.live(request, None)
    }

    pub(crate) fn live(&self, request: pb::RangeRequest, filter: Filter<'_>) -> Result<Vec<KeyValue>, Error> {
        let member = self.connect()?;
        let Some(is_wanted) = filter else {
            return member.read(request);
        };
        // Find the runs of wanted keys by their names, so that we only fetch the values that we need.
        let mut runs = Vec::<(Bytes, Bytes)>::new();
        let mut is_in_run = false;
        let names = pb::RangeRequest {
            keys_only: true,
            ..request
        };
        let revision = member.scan(names, |kv| {
            let was_in_run = std::mem::replace(&mut is_in_run, is_wanted(&kv.key));
            match runs.last_mut().filter(|_| was_in_run) {
                _ if !is_in_run => {}
                Some(run) => run.1 = keys::after(&kv.key),
                None => runs.push((Bytes::copy_from_slice(&kv.key), keys::after(&kv.key))),
            }
        })?;
        let mut kvs = Vec::new();
        for (first, range_end) in runs {
            kvs.extend(member.read(pb::RangeRequest {
                range_end,
                ..keys::only(&first, revision)
            })?);
        }
        Ok(kvs)
    }

    /// Reads a range as it was at the request's revision.
    pub(crate) fn read(
        &mut self,
        request: pb::RangeRequest,
        filter: Filter<'_>,
    ) -> Result<Vec<KeyValue>, Error> {
        let revision = Revision(request.revision);
        let has_revision = |snapshot: &Snapshot| {
            (snapshot.content.compact_revision..=snapshot.content.revision).contains(&revision)
        };
        if !self.options.is_foreign {
            match self.live(request.clone(), filter) {
                Err(Error::Status(status)) if status == COMPACTED => {}
                Err(Error::Status(status)) if status == FUTURE_REV => {
                    return Err(Error::FutureRevision(revision));
                }
                result => return result,
            }
        }
        let snapshot = match self.snapshot.take().filter(has_revision) {
            Some(snapshot) => snapshot,
            None => {
                let snapshot = self.backups().and_then(|backups| backups.state_with(revision));
                let snapshot = snapshot.map_err(|error| Error::NotRecorded(revision, error))?;
                self.check_timeline(&snapshot)?;
                snapshot
            }
        };
        let range = (&*request.key, &*request.range_end);
        read_saved(
            self.snapshot.insert(snapshot),
            range,
            revision,
            filter.unwrap_or(&|_| true),
        )
    }

    /// Fails if a state from the backups can't be part of this cluster's past. A cluster that was restored with its old
    /// token keeps its ID and uses revisions a second time, so its target may hold a history that was abandoned.
    fn check_timeline(&self, snapshot: &Snapshot) -> Result<(), Error> {
        if self.options.is_foreign {
            return Ok(());
        }
        let member = self.connect()?;
        let content = &snapshot.content;
        // A key that hasn't changed since the state's revision must be in that state exactly as it is now. The most
        // recently written of these keys are the likeliest to be from after a restore.
        let mut newest = BTreeSet::new();
        let mut sample = |prefix| {
            let names = pb::RangeRequest {
                keys_only: true,
                ..keys::under(prefix, 0)
            };
            member.scan(names, |kv| {
                if kv.mod_revision <= content.revision.0 {
                    newest.insert((kv.mod_revision, kv.key));
                }
                if newest.len() > SAMPLE_KEYS {
                    newest.pop_first();
                }
            })
        };
        let revision = match sample(&[]) {
            Err(Error::Status(status)) if status == PERMISSION_DENIED => {
                sample(self.options.prefix.as_bytes())?
            }
            revision => revision?,
        };
        let mut live = Vec::new();
        for (_, key) in newest {
            live.extend(member.range(&keys::only(&key, revision))?.kvs);
        }
        let status = status(&member);
        live.sort_by(|one, other| one.key.cmp(&other.key));
        let is_live = |key: &[u8]| live.iter().any(|kv| kv.key == key);
        let saved = read_saved(snapshot, (&[0], &[0]), content.revision, &is_live)?;
        if content.revision.0 > revision || saved != live {
            return Err(Error::OtherHistory(self.cluster_id));
        }
        // A restore also starts the Raft log afresh, but that doesn't tell us on which side of it the backup is.
        if status.is_some_and(|status| content.index.0 > status.raft_index) {
            self.host.note(
                "Warning: the cluster was restored after this backup was taken, so check the values in the preview.",
            );
        }
        Ok(())
    }

    /// The revision at a time, according to the times in the log. If the members disagree, the highest counts.
    pub(crate) fn revision_at(&mut self, moment: &Moment) -> Result<i64, Error> {
        let answer = |response: &serde_json::Value| {
            Some((response["revision"].as_i64()?, response["is_approximate"] == true))
        };
        if let (Moment::Time(time), false) = (moment, self.options.is_foreign)
            && let Some((revision, is_approximate)) =
                (self.times(&self.options.endpoints, "at", *time, answer).max())
                    .or_else(|| self.times(&self.other_members(), "at", *time, answer).next())
        {
            if is_approximate {
                self.host
                    .note("The writes around that time went through etcd, so their times are approximate.");
            }
            return Ok(revision);
        }
        let restored = self.backups().and_then(|backups| backups.state_at(moment));
        let restored = restored.map_err(|error| match moment {
            Moment::Time(_) => Error::UnknownTime(error),
            _ => Error::Backups(error),
        })?;
        self.host
            .note(&format!("The backups have the state of {}.", restored.point()));
        self.check_timeline(&restored.snapshot)?;
        if restored.may_be_stale {
            return Err(Error::MayBeStale(restored.point().revision));
        }
        Ok(self.snapshot.insert(restored.snapshot).content.revision.0)
    }

    /// Finds out when a deletion happened.
    pub(crate) fn describe(&self, deletion: &Deletion) -> Deleted {
        let time = match self.backups {
            Some(_) => deletion.time,
            None => self
                .times(
                    &self.options.endpoints,
                    "revisions",
                    deletion.before + 1,
                    |response| response["times"][0].as_i64(),
                )
                .next(),
        };
        Deleted {
            keys: deletion.keys.len(),
            time,
            author: deletion.author.clone(),
        }
    }

    /// The client URLs of the cluster's other members, as far as they are as secure as our endpoint.
    fn other_members(&self) -> Vec<String> {
        let list = |member: Connection<'_>| {
            member
                .call("Cluster/MemberList", &pb::MemberListRequest::default())
                .ok()
        };
        let list: pb::MemberListResponse = self.connect().ok().and_then(list).unwrap_or_default();
        let urls = list
            .members
            .into_iter()
            .filter_map(|member| member.client_ur_ls.into_iter().next());
        let is_secure =
            |url: &String| url.starts_with("https:") || !self.options.endpoint.starts_with("https:");
        Vec::from_iter(urls.filter(|url| is_secure(url) && !self.options.endpoints.contains(url)))
    }

    /// Calls [`Host::ask_times`] for those `endpoints` that are in our member's cluster, and yields what `pick` finds in
    /// the responses.
    fn times<T>(
        &self,
        endpoints: &[String],
        name: &str,
        number: i64,
        pick: fn(&serde_json::Value) -> Option<T>,
    ) -> impl Iterator<Item = T> {
        endpoints.iter().filter_map(move |endpoint| {
            // This read makes the member catch up.
            newest_revision(
                &self.host.connect(endpoint).ok()?,
                &keys::under(self.options.prefix.as_bytes(), 0),
            )
            .ok()?;
            pick(&self.host.ask_times(endpoint, name, number)?).filter(|_| self.shares_history(endpoint))
        })
    }

    /// Whether `endpoint` is known to be our member, or another one under the same leader. The cluster ID alone would
    /// also match a restored or forced copy.
    fn shares_history(&self, endpoint: &str) -> bool {
        let identify = |endpoint| {
            let status = status(&self.host.connect(endpoint).ok()?)?;
            let header = status.header.filter(|_| status.leader != 0)?;
            Some((
                header.member_id,
                (header.cluster_id, status.leader, status.raft_term),
            ))
        };
        let own = self.options.endpoint.as_str();
        endpoint == own
            || (identify(own).zip(identify(endpoint)))
                .is_some_and(|((id, reign), (other, theirs))| id != other && reign == theirs)
    }

    /// Adds what it takes to get from the `present` keys to the `past` ones, in the order of `past`.
    pub(crate) fn add_steps(
        &mut self,
        plan: &mut Plan,
        past: Vec<KeyValue>,
        mut present: BTreeMap<Bytes, KeyValue>,
        overwrites: bool,
    ) -> Result<(), Error> {
        self.check_leases(
            past.iter()
                .filter(|kv| !is_lock(&kv.key, kv.lease))
                .map(|kv| kv.lease),
        )?;
        for old in past {
            let now = present.remove(&old.key);
            let skip = match (&now, obstacle(&old, now.as_ref())) {
                (Some(now), _) if is_same(&old, now) => None,
                (_, Some(skip)) => Some(skip),
                _ if !self.is_alive(old.lease) => Some(Skip::LeaseEnded),
                (Some(now), _) if !overwrites && now.value == old.value => Some(Skip::LeaseChanged),
                (Some(_), _) if !overwrites => Some(Skip::NewerValue),
                _ => None,
            };
            match skip {
                Some(skip) => plan.skipped.push((old.key, skip)),
                None => plan.put(old, now),
            }
        }
        Ok(())
    }

    /// Finds out which of these leases still exist, for [`History::is_alive`].
    fn check_leases(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), Error> {
        let mut unknown: BTreeMap<_, _> = ids
            .filter(|id| !self.leases.contains_key(id))
            .map(|id| (id, false))
            .collect();
        if !unknown.is_empty() {
            let member = self.connect()?;
            for (id, is_alive) in &mut unknown {
                let request = pb::LeaseTimeToLiveRequest { id: *id, keys: false };
                let lease: pb::LeaseTimeToLiveResponse = member.call("Lease/LeaseTimeToLive", &request)?;
                *is_alive = lease.granted_ttl > 0 && lease.ttl >= 0;
            }
        }
        self.leases.append(&mut unknown);
        Ok(())
    }

    fn is_alive(&self, lease: i64) -> bool {
        self.leases.get(&lease) == Some(&true)
    }

    pub(crate) fn last_deletion_of(&mut self, key: &[u8]) -> Result<Deletion, Error> {
        let last = self.deletions(&keys::only(key, 0))?.pop();
        last.ok_or_else(|| Error::NoDeletionOf(Bytes::copy_from_slice(key), self.searched.clone()))
    }

    /// Returns recent deletions in a range, oldest first. The list ends with the last one that removed a key which can
    /// be restored, because leases expire and locks are released all the time. If there is no such deletion, it ends
    /// with the very last one.
    pub(crate) fn deletions(&mut self, range: &pb::RangeRequest) -> Result<Vec<Deletion>, Error> {
        let mut recent = Vec::new();
        let mut compacted = 0;
        if !self.options.is_foreign {
            for window in std::iter::successors(Some(FIRST_WINDOW), |window| window.checked_mul(10)) {
                let member = self.connect()?;
                let is_all;
                (recent, is_all) = member.runtime.block_on(replay(
                    &member,
                    range,
                    newest_revision(&member, range)?,
                    window,
                    &mut compacted,
                ))?;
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
        match (
            self.backups()
                .map(|backups| backups.blind_spots(Revision(compacted))),
            self.options.is_foreign,
        ) {
            (Ok(blind_spots), _) => {
                blind_spots.iter().for_each(|text| self.host.note(text));
                self.searched = Searched::Backups {
                    is_complete: blind_spots.is_empty(),
                };
            }
            (Err(error), true) => return Err(Error::Backups(error)),
            (Err(error), false) => {
                self.searched = Searched::SinceCompaction {
                    revision: compacted,
                    reason: error.to_string(),
                };
                return Ok(recent);
            }
        }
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
    fn end_with_restorable(&mut self, deletions: &mut Vec<Deletion>) -> Result<bool, Error> {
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
    ) -> Result<Option<Deletion>, Error> {
        let newest = self
            .backups()
            .map_err(Error::Backups)?
            .newest_revision()
            .map(|revision| revision.0);
        let Some(before) = newest.filter(|newest| *newest < compacted) else {
            return Ok(None);
        };
        let at = |revision| pb::RangeRequest {
            revision,
            ..range.clone()
        };
        let old = self.read(at(before), None)?;
        let kept = self.present(at(compacted))?;
        let lost =
            (old.into_iter()).filter(|kv| kept.binary_search_by(|other| other.key.cmp(&kv.key)).is_err());
        let keys: Vec<_> = lost.map(|kv| (kv.key, kv.lease)).collect();
        if !keys.is_empty() {
            self.host
                .note("The deletion came after the last backup, so any changes between the two are lost.");
        }
        Ok((!keys.is_empty()).then_some(Deletion {
            before,
            keys,
            written: 0,
            time: None,
            author: None,
        }))
    }

    /// The deletions that the backups record since a Unix time.
    fn archived(&mut self, range: &pb::RangeRequest, since: i64) -> Result<Vec<Deletion>, Error> {
        let mut deletions = Vec::new();
        let backups = self.backups().map_err(Error::Backups)?;
        let damage = backups.find((&range.key, &range.range_end), since, &mut |time, change| {
            if let (ChangeKind::Delete, Some(before)) = (change.kind, change.readable_at) {
                let last = KeyValue {
                    key: change.key.into(),
                    lease: change.lease.0,
                    ..Default::default()
                };
                // An inferred change only has the time of the backup that shows it.
                let stamped = change.origin.unix_ms.map(|ms| (ms / 1000) as i64);
                let time = stamped.or((!change.is_inferred).then_some(time));
                record(&mut deletions, before.0, &last, time);
                deletions
                    .last_mut()
                    .into_iter()
                    .for_each(|it| it.author = change.origin.author());
            }
        });
        match damage.map_err(Error::Backups)? {
            damage if damage.is_empty() => Ok(deletions),
            damage => Err(Error::Damaged(damage)),
        }
    }
}

pub(crate) fn by_key(kvs: Vec<KeyValue>) -> BTreeMap<Bytes, KeyValue> {
    kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
}

/// Reads the wanted keys of a range from a backup.
fn read_saved(
    snapshot: &Snapshot,
    range: KeyRange<'_>,
    revision: Revision,
    is_wanted: &dyn Fn(&[u8]) -> bool,
) -> Result<Vec<KeyValue>, Error> {
    let pairs = snapshot.range_where(range, revision, is_wanted);
    let pairs = pairs.map_err(|error| Error::Backups(error.into()))?;
    pairs
        .iter()
        .map(|pair| Ok(KeyValue::decode(&pair[..])?))
        .collect()
}

fn status(member: &Connection<'_>) -> Option<pb::StatusResponse> {
    member.call("Maintenance/Status", &pb::StatusRequest {}).ok()
}

/// The cluster's revision. We ask for `range`, because the user may not be allowed to read anything else.
fn newest_revision(member: &Connection<'_>, range: &pb::RangeRequest) -> Result<i64, Error> {
    let probe = pb::RangeRequest {
        limit: 1,
        keys_only: true,
        ..range.clone()
    };
    Ok(member.range(&probe)?.header.unwrap_or_default().revision)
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
            author: None,
        });
    // Copy the key, so that it doesn't keep the response with all its values in memory.
    deletion
        .keys
        .push((Bytes::copy_from_slice(&last.key), last.lease));
    deletion.written = deletion.written.max(last.mod_revision);
    deletions.push(deletion);
}

/// Watches the `window` revisions up to `newest` for deletions in a range. Also returns whether that was all the history
/// there is. If the history has been compacted, sets `compacted` to the revision of the compaction.
async fn replay(
    member: &Connection<'_>,
    range: &pb::RangeRequest,
    newest: i64,
    window: i64,
    compacted: &mut i64,
) -> Result<(Vec<Deletion>, bool), Error> {
    let mut progress = (member.progress)("searching the history", 0);
    'watch: loop {
        // A deletion at the revision of the compaction is of no use, since the state before it is gone.
        let start = (newest - window).max(*compacted) + 1;
        let mut deletions = Vec::new();
        let is_all = start == *compacted + 1;
        if start > newest {
            return Ok((deletions, is_all));
        }
        let request = |request| pb::WatchRequest {
            request_union: Some(request),
        };
        let mut stream = member.client.stream("/etcdserverpb.Watch/Watch", &[]).await?;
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
                if heard.elapsed() > SILENCE_MAX.max(member.timeout) {
                    return Err(Error::SearchHangs);
                }
                stream.send(&request(RequestUnion::ProgressRequest(
                    pb::WatchProgressRequest {},
                )))?;
                continue;
            };
            heard = Instant::now();
            let message = message?.ok_or_else(|| Error::SearchEnded("the member stopped".to_owned()))?;
            let response = pb::WatchResponse::decode(message)?;
            if response.compact_revision > *compacted {
                *compacted = response.compact_revision;
                continue 'watch;
            } else if response.canceled {
                return Err(Error::SearchEnded(response.cancel_reason));
            }
            let is_progress = response.events.is_empty() && !response.created;
            if is_progress && response.header.is_some_and(|header| header.revision >= newest) {
                return Ok((deletions, is_all));
            }
            progress(response.events.len() as u64);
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
