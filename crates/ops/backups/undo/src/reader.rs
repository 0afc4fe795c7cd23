//! The past of the store. It comes from the cluster's own history as far back as the last compaction, and from the
//! backups before that.
//!
//! Reading backups blocks for long, so each step opens a connection of its own instead of keeping one idle.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{COMPACTED, FUTURE_REV, PERMISSION_DENIED};
use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use backup::{KeyRange, Moment, Snapshot};
use bytes::Bytes;
use prost::Message;
use types::{LeaseId, Revision};

use crate::error::{Error, HostError, Searched};
use crate::host::{Backups, Connection, Host};
use crate::keys;
use crate::options::Options;
use crate::plan::Plan;
use crate::rules::{Skip, is_lock, is_same, obstacle};

const ALL_KEYS: KeyRange<'static> = (&[0], &[0]);
/// How many keys we compare to see whether a backup belongs to the cluster's past.
const SAMPLE_KEYS: usize = 50;

/// Selects some of the keys in a range.
pub(crate) type Filter<'a> = Option<&'a dyn Fn(&[u8]) -> bool>;

/// Reads keys at any revision. The modules `deletions` and `times` add the methods that choose a revision.
pub(crate) struct Reader<'a> {
    pub(crate) options: &'a Options,
    /// How far back the last search for a deletion went.
    pub(crate) searched: Searched,
    pub(crate) host: &'a dyn Host,
    pub cluster_id: u64,
    backups: Option<Box<dyn Backups + 'a>>,
    /// The state that was last loaded from the backups, which often has nearby revisions too.
    snapshot: Option<Snapshot>,
    /// Whether each lease that we have asked about still exists.
    leases: BTreeMap<LeaseId, bool>,
}

impl<'a> Reader<'a> {
    /// Fails if the cluster can't be reached, or if the user may not read the selected keys.
    pub(crate) fn open(host: &'a dyn Host, options: &'a Options) -> Result<Reader<'a>, Error> {
        let request = pb::RangeRequest {
            count_only: true,
            ..options.keys.now()
        };
        let member = host.connect(&options.endpoint).map_err(Error::Connect)?;
        Ok(Reader {
            options,
            searched: Searched::History,
            host,
            cluster_id: member.range(&request)?.header.unwrap_or_default().cluster_id,
            backups: None,
            snapshot: None,
            leases: BTreeMap::from([(LeaseId::NONE, true)]),
        })
    }

    pub(crate) fn has_read_backups(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(crate) fn has_opened_backups(&self) -> bool {
        self.backups.is_some()
    }

    pub(crate) fn connect(&self) -> Result<Connection<'a>, Error> {
        self.host.connect(&self.options.endpoint).map_err(Error::Connect)
    }

    /// The backups, which are opened on first use.
    pub(crate) fn backups(&mut self) -> Result<&dyn Backups, HostError> {
        let backups = match self.backups.take() {
            Some(backups) => backups,
            None => self.host.backups(self.cluster_id)?,
        };
        Ok(&**self.backups.insert(backups))
    }

    /// Reads a range from the cluster, at the request's revision. Unlike [`Reader::read`], this never uses the backups.
    pub(crate) fn present(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, Error> {
        self.live(request, None)
    }

    /// Reads those keys of a range from the cluster that `filter` selects.
    pub(crate) fn live(&self, request: pb::RangeRequest, filter: Filter<'_>) -> Result<Vec<KeyValue>, Error> {
        let member = self.connect()?;
        let Some(is_wanted) = filter else {
            return member.read(request);
        };
        // Find the runs of wanted keys by their names, so that we only fetch the values that we need.
        let mut runs = Vec::<std::ops::Range<Bytes>>::new();
        let mut is_in_run = false;
        let names = pb::RangeRequest {
            keys_only: true,
            ..request
        };
        let revision = member.scan(names, |kv| {
            if !is_wanted(&kv.key) {
                is_in_run = false;
                return;
            }
            match runs.last_mut() {
                Some(run) if is_in_run => run.end = keys::after(&kv.key),
                _ => runs.push(Bytes::copy_from_slice(&kv.key)..keys::after(&kv.key)),
            }
            is_in_run = true;
        })?;
        let mut kvs = Vec::new();
        for run in runs {
            kvs.extend(member.read(pb::RangeRequest {
                range_end: run.end,
                ..keys::only(&run.start, revision)
            })?);
        }
        Ok(kvs)
    }

    /// Reads a range as it was at the request's revision, from the cluster if it has that revision, or else from the backups.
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
    /// token keeps its ID and uses revisions a second time, so its target may hold a timeline that was abandoned.
    fn check_timeline(&self, snapshot: &Snapshot) -> Result<(), Error> {
        if self.options.is_foreign {
            return Ok(());
        }
        let member = self.connect()?;
        let content = &snapshot.content;
        // A key that hasn't changed since the state's revision must be in that state exactly as it is now. The most
        // recently written of these keys are the likeliest to be from after a restore.
        let mut newest = BTreeSet::new();
        let mut sample = |range: pb::RangeRequest| {
            let names = pb::RangeRequest {
                keys_only: true,
                ..range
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
        let revision = match sample(keys::under(&[], keys::NOW)) {
            Err(Error::Status(status)) if status == PERMISSION_DENIED => sample(self.options.keys.now())?,
            revision => revision?,
        };
        let mut live = Vec::new();
        for (_, key) in newest {
            live.extend(member.range(&keys::only(&key, revision))?.kvs);
        }
        let status = member.status();
        live.sort_by(|one, other| one.key.cmp(&other.key));
        let is_live = |key: &[u8]| live.iter().any(|kv| kv.key == key);
        let saved = read_saved(snapshot, ALL_KEYS, content.revision, &is_live)?;
        if content.revision.0 > revision || saved != live {
            return Err(Error::OtherTimeline(self.cluster_id));
        }
        // A restore also starts the Raft log afresh, but that doesn't tell us on which side of it the backup is.
        if status.is_some_and(|status| content.index.0 > status.raft_index) {
            self.host.note(
                "Warning: the cluster was restored after this backup was taken, so check the values in the preview.",
            );
        }
        Ok(())
    }

    /// Loads the state at a moment from the backups, and returns its revision.
    pub(crate) fn load_state_at(&mut self, moment: &Moment) -> Result<i64, Error> {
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
                .map(|kv| LeaseId(kv.lease)),
        )?;
        for old in past {
            let now = present.remove(&old.key);
            let skip = match (&now, obstacle(&old, now.as_ref())) {
                // `Plan::put` counts this key as unchanged.
                (Some(now), _) if is_same(&old, now) => None,
                (_, Some(skip)) => Some(skip),
                _ if !self.is_alive(LeaseId(old.lease)) => Some(Skip::LeaseEnded),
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

    /// Finds out which of these leases still exist, for [`Reader::is_alive`].
    pub(crate) fn check_leases(&mut self, ids: impl Iterator<Item = LeaseId>) -> Result<(), Error> {
        let unknown: BTreeSet<LeaseId> = ids.filter(|id| !self.leases.contains_key(id)).collect();
        if unknown.is_empty() {
            return Ok(());
        }
        let member = self.connect()?;
        for id in unknown {
            let request = pb::LeaseTimeToLiveRequest {
                id: id.0,
                keys: false,
            };
            let lease: pb::LeaseTimeToLiveResponse = member.call("Lease/LeaseTimeToLive", &request)?;
            self.leases.insert(id, lease.granted_ttl > 0 && lease.ttl >= 0);
        }
        Ok(())
    }

    pub(crate) fn is_alive(&self, lease: LeaseId) -> bool {
        self.leases.get(&lease) == Some(&true)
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
