//! The handlers' only access to keys.
//!
//! [`Store`] wraps the local store for one request. It hides the keys that the user may not read, masks secrets in
//! values, and charges all work to a budget, so that no single call can tie up the member. A value never leaves this
//! file unmasked, except through [`Store::reveal`].

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use api::etcdserverpb::{self as pb, compare, request_op, response_op};
use api::method::Method;
use bytes::Bytes;
use console_values::{Mask, SECRET_NAME_PREFIXES, Value};
pub(super) use mvcc::Rev;
use mvcc::{HistoryLimits, KeyInfo, Record, RevKey, Wait};
use types::{LeaseId, Revision};

use crate::context::Context;
use crate::error::{Error, Kind};
use crate::wire::escape;

/// How many units of work one API call may do. A unit is one step in the key index or one decoded byte, and takes some
/// tens of nanoseconds.
const BUDGET: usize = 3_000_000;
/// How many units of a call's work budget we charge for each byte of a key in the response. This keeps responses to
/// about 1 MiB.
pub(super) const SENT_BYTE_COST: usize = 12;
/// How much history one call may read.
const HISTORY_LIMITS: HistoryLimits = HistoryLimits {
    bytes_max: 4 << 20,
    rows_max: 50_000,
};

/// The local store, as the user of a request may see it.
pub(super) struct Store<'a> {
    context: &'a Context<'a>,
    reader: mvcc::Reader<'a>,
    mask: Mask,
    /// The key ranges that the user may read, sorted and disjoint.
    readable: Vec<Span>,
    spent: Cell<usize>,
}

/// A put or a deletion of a key.
pub(super) struct Change {
    pub key: Bytes,
    pub revision: Revision,
    pub created: Revision,
    /// The key's version after this change, or 0 for a deletion.
    pub version: i64,
    pub lease: LeaseId,
    value: Bytes,
}

/// A value that the user has edited. It may contain secrets that the user hasn't seen.
pub(super) struct Edited(Bytes);

/// A change that the user asks for.
#[derive(Clone, Copy)]
pub(super) enum Write<'a> {
    Text(&'a Edited),
    Again(&'a Change),
    Delete,
}

/// The result of [`Store::write`].
pub(super) enum Written {
    At(Revision),
    /// Nothing was written. Holds the key's last change, if it is known.
    Conflict(Option<Change>),
}

impl<'a> Store<'a> {
    pub fn new(context: &'a Context<'a>) -> Store<'a> {
        // Keys whose names are secrets are hidden entirely. If we only masked them, a user could guess the names from
        // prefixes, cursors and counts.
        let mut public = Vec::new();
        // The empty key is only the row with which a recovery has raised the revision.
        let mut start = vec![0];
        for prefix in SECRET_NAME_PREFIXES {
            public.push(Span {
                start,
                end: Some(prefix.into()),
            });
            start = client::prefix_end(prefix.as_bytes());
        }
        public.push(Span { start, end: None });
        let mut readable = Vec::new();
        for (start, end) in context.readable() {
            let permitted = Span {
                start: start.into(),
                end: end.map(Vec::from),
            };
            readable.extend(public.iter().filter_map(|span| span.intersect(&permitted)));
        }
        Store {
            context,
            reader: context.view.reader(),
            mask: Mask::new(&context.settings.mask_prefixes, &context.settings.mask_fields),
            readable,
            spent: Cell::new(0),
        }
    }

    pub fn spend(&self, units: usize) {
        self.spent.set(self.spent.get().saturating_add(units));
    }

    /// Whether the budget is used up. Handlers check this only between steps, so every call makes some progress.
    pub fn is_exhausted(&self) -> bool {
        self.spent.get() >= BUDGET
    }

    pub fn revision(&self) -> Revision {
        self.reader.revision()
    }

    /// The revision of the last compaction, or -1.
    pub fn compact_revision(&self) -> Revision {
        self.reader.compact_revision()
    }

    /// The revision that a request asks for. `None` and 0 mean the current one.
    pub fn resolve(&self, revision: Option<Revision>) -> Result<Revision, Error> {
        self.reader
            .check_revision(revision.unwrap_or(Revision::ZERO))
            .map_err(|error| match error {
                mvcc::Error::Compacted => self.compacted(),
                other => other.into(),
            })
    }

    fn compacted(&self) -> Error {
        let oldest = self.compact_revision();
        Error::new(
            Kind::Compacted,
            format!(
                "This revision has been removed by a compaction. The oldest remaining revision is {oldest}."
            ),
        )
    }

    fn may_read(&self, key: &[u8]) -> bool {
        let after = self.readable.partition_point(|span| span.start.as_slice() <= key);
        self.readable[..after]
            .last()
            .is_some_and(|span| span.contains(key))
    }

    fn note_read(&self, key: &[u8]) {
        self.context.note_read(key, Some(&[key, &[0]].concat()));
    }

    pub fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        if key.is_empty() {
            return Err(Error::new(Kind::Invalid, "Enter a name for the key."));
        }
        self.note_read(key);
        if self.may_read(key) {
            return Ok(());
        }
        self.context
            .check_read(&Bytes::copy_from_slice(key), &Bytes::new())?;
        Err(Error::new(
            Kind::Denied,
            "The console does not show this key, because its name is a secret token.",
        ))
    }

    fn readable_parts(&self, span: &Span) -> impl Iterator<Item = Span> {
        self.spend(self.readable.len());
        self.context.note_read(&span.start, span.end.as_deref());
        self.readable
            .iter()
            .filter_map(|readable| readable.intersect(span))
    }

    /// The number of readable keys at revision `at`.
    pub fn count(&self, span: &Span, at: Revision) -> i64 {
        let counts = self.readable_parts(span).map(|part| {
            self.spend(self.reader.count_cost(&part.start, part.range_end(), at, BUDGET));
            self.reader.count(&part.start, part.range_end(), at)
        });
        counts.sum()
    }

    /// Calls `found` for each readable key at revision `at`, until it returns `false` or the budget is used up. If keys
    /// remain, returns the position at which to continue. That position is as short as possible, because the next
    /// request has to carry it as a cursor.
    pub fn visit(
        &self,
        span: &Span,
        at: Revision,
        mut found: impl FnMut(&Entry<'_>) -> Result<bool, Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut wants_more = Ok(true);
        let mut next = None;
        let mut last = Vec::new();
        for part in self.readable_parts(span) {
            self.reader.visit(&part.start, part.range_end(), at, |key, info| {
                if matches!(wants_more, Ok(true)) {
                    self.spend(1);
                    wants_more = found(&Entry {
                        key,
                        info,
                        store: self,
                    })
                    .map(|more| more && !self.is_exhausted());
                    if matches!(wants_more, Ok(false)) {
                        last = key.to_vec();
                    }
                } else {
                    next = Some(shortest_after(&last, key));
                }
                next.is_none()
            });
            if next.is_some() {
                break;
            }
        }
        wants_more.map(|_| next)
    }

    /// The last change of a key at or before `revision`, where `None` and 0 mean the current revision.
    ///
    /// This also works for a compacted revision, provided that the change itself has survived the compaction.
    pub fn change(&self, key: &[u8], revision: Option<Revision>) -> Result<Option<Change>, Error> {
        self.check_key(key)?;
        let wanted = revision
            .filter(|revision| *revision > Revision::ZERO)
            .unwrap_or(self.revision());
        let at = self.resolve(Some(wanted.max(self.compact_revision())))?;
        match self
            .reader
            .last_change(key, at)
            .filter(|found| found.rev.main <= wanted)
        {
            None if wanted < at => Err(self.compacted()),
            None => Ok(None),
            Some(found) if found.tombstone => Change::decode(
                &Record {
                    key,
                    modified: found.rev.main,
                    ..Record::default()
                }
                .to_bytes(),
            )
            .map(Some),
            Some(found) => self.read(found.rev).map(Some),
        }
    }

    fn read(&self, rev: Rev) -> Result<Change, Error> {
        let record = self.reader.record(rev, Wait::Block)?;
        self.spend(64 + record.len() / 32);
        Change::decode(&record)
    }

    /// The last `limit` changes of the readable keys in a span among `revs`, newest first. Both a key's page and
    /// `mainstay history` list their changes with this.
    pub fn newest_changes(
        &self,
        span: &Span,
        revs: Range<Rev>,
        only_deletions: bool,
        limit: usize,
    ) -> Vec<RevKey> {
        let mut newest = BinaryHeap::new();
        let mut add = |change: RevKey| {
            let is_newer =
                newest.len() < limit || newest.peek().is_some_and(|Reverse((rev, _))| *rev < change.rev);
            if is_newer && revs.contains(&change.rev) && (change.tombstone || !only_deletions) {
                newest.push(Reverse((change.rev, change.tombstone)));
                if newest.len() > limit {
                    newest.pop();
                }
            }
        };
        let compacted = self.compact_revision();
        for part in self.readable_parts(span) {
            let key = &part.start;
            let end = part.range_end();
            self.reader
                .visit_changes(key, end, compacted.max(revs.start.main - 1), &mut add);
            // A compaction keeps the last put of each key.
            if revs.start.main <= compacted && !only_deletions {
                self.reader.visit(key, end, compacted, |_, info| {
                    add(RevKey {
                        rev: info.modified,
                        tombstone: false,
                    });
                    true
                });
            }
        }
        let sorted = newest.into_sorted_vec().into_iter();
        sorted
            .map(|Reverse((rev, tombstone))| RevKey { rev, tombstone })
            .collect()
    }

    /// Reads one of [`Store::newest_changes`].
    pub fn read_change(&self, change: RevKey) -> Result<Change, Error> {
        let record = self.reader.change(change, Wait::Block)?;
        self.spend(64 + record.len() / 32);
        let revision = change.rev.main;
        Ok(Change {
            revision,
            ..Change::decode(&record)?
        })
    }

    /// The revision of the key's previous change, if it is still stored.
    pub fn older(&self, change: &Change) -> Option<Revision> {
        let before = Some(change.revision - 1).filter(|before| *before >= self.compact_revision())?;
        Some(self.reader.last_change(&change.key, before)?.rev.main)
    }

    /// The put that a change has overwritten or deleted, if there was one and it is still stored.
    pub fn replaced_by(&self, change: &Change) -> Result<Option<Change>, Error> {
        match self.older(change) {
            Some(older) if change.version != 1 => self.change(&change.key, Some(older)),
            _ => Ok(None),
        }
    }

    /// The revision of the key's next change.
    pub fn newer(&self, change: &Change) -> Option<Revision> {
        let up_to = |at| {
            Some(self.reader.last_change(&change.key, at)?.rev.main).filter(|main| *main > change.revision)
        };
        let mut low = change.revision.max(self.compact_revision());
        let mut high = up_to(self.revision())?;
        while high - low > 1 {
            let middle = Revision(low.0.midpoint(high.0));
            match up_to(middle) {
                Some(found) => high = found,
                None => low = middle,
            }
        }
        Some(high)
    }

    /// Reads the changes in the revisions `from..=to`, for the keys that the user may read and that `wanted` accepts.
    /// It may stop early, so it also returns the first revision that it did not read.
    pub fn changes(
        &self,
        from: Revision,
        to: Revision,
        mut wanted: impl FnMut(&[u8]) -> bool,
    ) -> Result<(Vec<Change>, Revision), Error> {
        let mut wanted = |key: &[u8]| self.may_read(key) && wanted(key);
        let history = self
            .context
            .view
            .history(from, to, HISTORY_LIMITS, &mut wanted, Wait::Block)?;
        history
            .events
            .iter()
            .for_each(|event| self.note_read(event.key()));
        let changes = history.events.iter().map(|event| Change::decode(event.kv()));
        Ok((changes.collect::<Result<_, _>>()?, history.next))
    }

    /// The masked value of a change. It is empty for a deletion.
    pub fn value(&self, change: &Change) -> Value {
        self.decode(&change.key, &change.value)
    }

    /// Decodes `bytes` and masks the secrets in them, as if they were the value of `key`.
    pub fn decode(&self, key: &[u8], bytes: &[u8]) -> Value {
        let value = Value::new(&self.mask, key, bytes);
        self.spend(64 + key.len() + value.cost());
        value
    }

    /// When a change was made, in Unix milliseconds, if this member knows that.
    pub fn time_of(&self, change: &Change) -> Option<u64> {
        self.context.member.authors().origin(change.revision).unix_ms
    }

    /// Turns the text from the editor into the value to store. `base` is the put that the user has edited, whose
    /// secrets replace the placeholders in the text.
    pub fn complete(&self, key: &[u8], base: Option<&Change>, text: &str) -> Result<Edited, Error> {
        let stored = base.map_or(&[][..], |base| &base.value);
        let value = console_values::complete_edit(&self.mask, key, stored, text);
        Ok(Edited(
            value.map_err(|why| Error::new(Kind::Invalid, why))?.into(),
        ))
    }

    /// The masked form of an edited value, and its size.
    pub fn edited(&self, key: &[u8], edited: &Edited) -> (Value, usize) {
        (self.decode(key, &edited.0), edited.0.len())
    }

    /// Returns the value with its secrets unmasked, if the member's settings allow that, and records this in the server
    /// log.
    pub fn reveal(&self, change: &Change) -> Result<Value, Error> {
        if !self.context.settings.reveal {
            return Err(Error::new(
                Kind::Denied,
                "Revealing secrets is disabled on this member. To allow it, start the member with --console-reveal.",
            ));
        }
        self.context
            .record("revealed", &escape(&change.key), change.revision);
        Ok(Value::revealed(&change.key, &change.value))
    }

    /// Changes a key if its mod revision is `expected`. An `expected` of 0 requires that the key doesn't exist. An
    /// edited key keeps its lease, while `Write::Again` brings back the old lease along with the old value.
    pub fn write(&self, key: &Bytes, expected: Revision, write: Write<'_>) -> Result<Written, Error> {
        self.check_key(key)?;
        let put = |value, lease: Option<LeaseId>| {
            request_op::Request::RequestPut(pb::PutRequest {
                key: key.clone(),
                value,
                lease: lease.map_or(0, |lease| lease.0),
                ignore_lease: lease.is_none() && expected != Revision::ZERO,
                ..Default::default()
            })
        };
        let (action, operation) = match write {
            Write::Text(edited) => ("saved", put(edited.0.clone(), None)),
            Write::Again(old) => ("put back", put(old.value.clone(), Some(old.lease))),
            Write::Delete => {
                let delete = pb::DeleteRangeRequest {
                    key: key.clone(),
                    ..Default::default()
                };
                ("deleted", request_op::Request::RequestDeleteRange(delete))
            }
        };
        let request = compare_and_swap(key, expected, operation);
        let response: pb::TxnResponse = self.context.call(Method::Txn, &request).inspect_err(|error| {
            if error.kind == Kind::Unavailable {
                self.context
                    .record(&format!("may have {action}"), &escape(key), self.revision());
            }
        })?;
        if response.succeeded {
            let revision = Revision(response.header.map_or(0, |header| header.revision));
            self.context.record(action, &escape(key), revision);
            return Ok(Written::At(revision));
        }
        let current = response
            .responses
            .into_iter()
            .find_map(|operation| match operation.response? {
                response_op::Response::ResponseRange(mut range) => range.kvs.pop(),
                _ => None,
            });
        Ok(Written::Conflict(match current {
            Some(pair) => Some(Change::decode(&prost::Message::encode_to_vec(&pair).into())?),
            None => self.change(key, None)?.filter(|change| !change.is_put()),
        }))
    }
}

/// The shortest prefix of `next` that is greater than `last`, which must be less than `next`.
pub(super) fn shortest_after(last: &[u8], next: &[u8]) -> Vec<u8> {
    let common = last.iter().zip(next).take_while(|(a, b)| a == b).count();
    next.iter().take(common + 1).copied().collect()
}

/// A transaction that runs `operation` if the key has the expected mod revision, and reads the key otherwise.
fn compare_and_swap(key: &Bytes, expected: Revision, operation: request_op::Request) -> pb::TxnRequest {
    let read = pb::RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    let only = |request| {
        vec![pb::RequestOp {
            request: Some(request),
        }]
    };
    pb::TxnRequest {
        compare: vec![pb::Compare {
            key: key.clone(),
            target: compare::CompareTarget::Mod.into(),
            target_union: Some(compare::TargetUnion::ModRevision(expected.0)),
            ..Default::default()
        }],
        success: only(operation),
        failure: only(request_op::Request::RequestRange(read)),
    }
}

impl Change {
    fn decode(encoded: &Bytes) -> Result<Change, Error> {
        let damaged = || {
            Error::new(
                Kind::Internal,
                "A record in the data file is damaged. Replace this member, as docs/runbooks/corruption.md describes.",
            )
        };
        let record = Record::decode(encoded).ok_or_else(damaged)?;
        Ok(Change {
            key: Bytes::copy_from_slice(record.key),
            revision: record.modified,
            created: record.create,
            version: record.version,
            lease: record.lease,
            value: encoded.slice_ref(record.value),
        })
    }

    /// Why this put must not be repeated over the `current` one, by the rules of `mainstay undo`.
    pub fn obstacle(&self, current: Option<&Change>) -> Option<undo::Skip> {
        let pair = |put: &Change| api::mvccpb::KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease.0,
            ..Default::default()
        };
        undo::obstacle(&pair(self), current.map(pair).as_ref())
    }

    pub fn is_put(&self) -> bool {
        self.version != 0
    }

    /// The size of the value. `None` for a deletion.
    pub fn bytes(&self) -> Option<usize> {
        self.is_put().then_some(self.value.len())
    }
}

/// A key in the index that the user is allowed to read.
pub(super) struct Entry<'a> {
    pub key: &'a [u8],
    pub info: &'a KeyInfo,
    store: &'a Store<'a>,
}

impl Entry<'_> {
    /// Reads the put that stored this key's value, which may require a disk read.
    pub fn read(&self) -> Result<Change, Error> {
        self.store.read(self.info.modified)
    }
}

/// A range of keys that includes `start` and excludes `end`.
pub(super) struct Span {
    pub start: Vec<u8>,
    /// `None` if there is no end.
    pub end: Option<Vec<u8>>,
}

impl Span {
    /// All keys with a prefix.
    pub fn of(prefix: &[u8]) -> Span {
        Span {
            start: prefix.to_vec(),
            end: Some(client::prefix_end(prefix)).filter(|end| *end != [0]),
        }
    }

    /// The keys that a range request selects. An empty `range_end` stands for the single key.
    pub fn of_range(key: &[u8], range_end: &[u8]) -> Span {
        let end = match range_end {
            [] => Some([key, &[0]].concat()),
            [0] => None,
            end => Some(end.to_vec()),
        };
        Span {
            start: key.to_vec(),
            end,
        }
    }

    /// Leaves out the keys before `start`.
    pub fn starting_at(self, start: Vec<u8>) -> Span {
        Span {
            start: start.max(self.start),
            end: self.end,
        }
    }

    /// The span's end as a range request's `range_end`, in which a single zero byte means that there is no upper bound.
    pub fn range_end(&self) -> &[u8] {
        self.end.as_deref().unwrap_or(&[0])
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }

    fn intersect(&self, other: &Span) -> Option<Span> {
        let start = (&self.start).max(&other.start);
        (self.contains(start) && other.contains(start)).then(|| Span {
            start: start.clone(),
            end: self.end.iter().chain(&other.end).min().cloned(),
        })
    }
}
