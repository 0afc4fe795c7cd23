//! Executes range requests with etcd's rules for filtering, sorting, limits and counts.
//!
//! As much as possible is done on the in-memory index, and values are fetched last, for only those keys that end up in
//! the response. The exception is sorting by value, which has to read every candidate.

use bytes::Bytes;
use types::Revision;

use crate::record::strip_value;
use crate::schema::KEY;
use crate::{Error, KeyInfo, Reader, Record, Rev, Wait};

/// The field by which the pairs are sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    /// The key. This is the order of the index.
    #[default]
    Key,
    /// The version.
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value, byte by byte.
    Value,
}

/// The direction in which the pairs are sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    /// No explicit order. Results are in key order, or in ascending order of the sort target if that is not the key.
    #[default]
    None,
    /// The smallest is first.
    Ascend,
    /// The largest is first.
    Descend,
}

/// A range request. If only `key` is set, it reads that key's current value.
#[derive(Clone, Copy, Debug, Default)]
pub struct RangeOptions<'a> {
    /// The first key.
    pub key: &'a [u8],
    /// The exclusive end of the range. An empty end selects only `key`, and a single zero byte selects all keys from
    /// `key` onwards.
    pub range_end: &'a [u8],
    /// The maximum number of pairs. 0 or less means no limit.
    pub limit: i64,
    /// The revision to read. 0 or less means the current one.
    pub revision: Revision,
    /// The direction of the order.
    pub sort_order: SortOrder,
    /// The field that determines the order.
    pub sort_target: SortTarget,
    /// If not 0, leaves out pairs with a lower mod revision.
    pub min_mod_revision: Revision,
    /// If not 0, leaves out pairs with a higher mod revision.
    pub max_mod_revision: Revision,
    /// If not 0, leaves out pairs with a lower create revision.
    pub min_create_revision: Revision,
    /// If not 0, leaves out pairs with a higher create revision.
    pub max_create_revision: Revision,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
    /// Stops counting at the limit instead of counting the whole range. This is used for the chunks of a range stream.
    pub skip_total: bool,
    /// A size limit for the result. If we estimate that the key-value pairs exceed it, we return only their revisions,
    /// in [`RangeResult::unread`].
    ///
    /// A result that consists of one key with its value is returned whatever its size, unless `bytes_max` is 0.
    pub bytes_max: Option<usize>,
}

impl RangeOptions<'_> {
    /// Whether the request sets no sort order, or asks for ascending keys, which is the order of the key index (etcd:
    /// server/etcdserver/txn/range.go).
    pub fn is_default_order(&self) -> bool {
        self.sort_order == SortOrder::None
            || self.sort_target == SortTarget::Key && self.sort_order == SortOrder::Ascend
    }

    /// Whether the request filters key-value pairs by their create or mod revision.
    pub fn has_filters(&self) -> bool {
        [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ] != [Revision::ZERO; 4]
    }

    /// How many keys to fetch from the index. Where the limit can be applied early, we fetch one extra key to find out
    /// whether there are more.
    fn fetch_max(&self) -> usize {
        // We can only stop early if the results stay in key order and aren't filtered. A request with a sort target but
        // no sort order can stop early too, because etcd applies its limit before sorting.
        if self.limit <= 0 || !self.is_default_order() || self.has_filters() {
            return usize::MAX;
        }
        usize::try_from(self.limit.saturating_add(1)).unwrap_or(usize::MAX)
    }

    fn order(&self) -> SortOrder {
        match self.sort_order {
            SortOrder::None if self.sort_target != SortTarget::Key => SortOrder::Ascend,
            order => order,
        }
    }

    fn filters_out(&self, create: Revision, modified: Revision) -> bool {
        let out = |min: Revision, max: Revision, is: Revision| {
            min != Revision::ZERO && is < min || max != Revision::ZERO && is > max
        };
        out(self.min_mod_revision, self.max_mod_revision, modified)
            || out(self.min_create_revision, self.max_create_revision, create)
    }
}

/// The result of a range request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The encoded `mvccpb.KeyValue` messages. A response can embed them.
    pub kvs: Vec<Bytes>,
    /// The revisions of the matching pairs if they were too large to read ([`RangeOptions::bytes_max`]). In that case,
    /// `kvs` is empty.
    pub unread: Vec<Rev>,
    /// The number of keys in the range, regardless of filters and limit.
    pub count: i64,
    /// Whether the limit has left out some pairs.
    pub more: bool,
    /// The store's current revision, for the response header, even if the request read an older revision.
    pub revision: Revision,
}

/// The first key that sorts after all keys with this prefix, or `None` if there is no such key.
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < 0xff)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// Whether `key` is in the range from `start` to `range_end`, as [`RangeOptions::range_end`] defines it.
pub fn covers(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

/// A key found in the index.
struct Found {
    /// The key's position in the shared key buffer.
    key: std::ops::Range<usize>,
    info: KeyInfo,
}

/// Runs a range request.
pub(crate) fn execute(
    reader: &Reader<'_>,
    options: &RangeOptions<'_>,
    wait: Wait,
) -> Result<RangeResult, Error> {
    let at = reader.check_revision(options.revision)?;
    let mut result = RangeResult {
        revision: reader.revision(),
        ..RangeResult::default()
    };
    if options.count_only {
        result.count = reader.count(options.key, options.range_end, at);
        return Ok(result);
    }
    // The keys are copied only if they are needed to sort.
    let keep_keys = options.sort_target == SortTarget::Key && !options.is_default_order();
    let mut keys = Vec::new();
    let mut found = Vec::new();
    let fetch_max = options.fetch_max();
    reader.visit(options.key, options.range_end, at, |key, info| {
        let start = keys.len();
        if keep_keys {
            keys.extend_from_slice(key);
        }
        found.push(Found {
            key: start..keys.len(),
            info: *info,
        });
        found.len() < fetch_max
    });
    result.count = if found.len() < fetch_max || options.skip_total {
        found.len() as i64
    } else {
        reader.count(options.key, options.range_end, at)
    };
    if options.has_filters() {
        found.retain(|found| !options.filters_out(found.info.create, found.info.modified.main));
    }
    let limit = usize::try_from(options.limit).ok().filter(|&limit| limit > 0);
    result.more = limit.is_some_and(|limit| found.len() > limit);
    let limit = limit.unwrap_or(usize::MAX);
    match (options.order(), options.sort_target) {
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {}
        (order, SortTarget::Value) => found = sort_by_value(reader, found, order, wait)?,
        (order, target) => sort(&mut found, &keys, order, target),
    }
    found.truncate(limit);
    match read(reader, &found, options, wait)? {
        Some(kvs) => result.kvs = kvs,
        None => result.unread = revisions(&found),
    }
    Ok(result)
}

/// Reads the pairs. Returns `None` if they are too large.
fn read(
    reader: &Reader<'_>,
    found: &[Found],
    options: &RangeOptions<'_>,
    wait: Wait,
) -> Result<Option<Vec<Bytes>>, Error> {
    /// Once we have read `bytes_max / SAMPLE_DIVISOR` bytes, we start estimating the total size from the values read so
    /// far. This lets us give up early on a result that will be too large.
    const SAMPLE_DIVISOR: usize = 16;
    let bytes_max = options.bytes_max.unwrap_or(usize::MAX);
    if let ([one], false, 1..) = (found, options.keys_only, bytes_max) {
        return Ok(Some(vec![reader.record(one.info.modified, wait)?]));
    }
    let mut kvs = vec![Bytes::new(); found.len()];
    let mut count = 0;
    let mut bytes = 0;
    let fits = reader.visit_records(&revisions(found), options.keys_only, wait, |position, kv| {
        count += 1;
        bytes += kv.len();
        kvs[position] = kv;
        bytes <= bytes_max / SAMPLE_DIVISOR
            || bytes.saturating_mul(found.len()) <= bytes_max.saturating_mul(count)
    })?;
    Ok(fits.then_some(kvs))
}

fn revisions(found: &[Found]) -> Vec<Rev> {
    found.iter().map(|found| found.info.modified).collect()
}

pub(crate) fn without_value(kv: &Bytes) -> Result<Bytes, Error> {
    strip_value(kv).ok_or_else(|| undecodable(kv))
}

/// Sorts the found keys. Ties stay in ascending key order, even in a descending sort. etcd's sort is not stable, but
/// gives the same result for up to twelve pairs.
fn sort(found: &mut [Found], keys: &[u8], order: SortOrder, target: SortTarget) {
    let by = |found: &Found| match target {
        SortTarget::Version => found.info.version,
        SortTarget::Create => found.info.create.0,
        _ => found.info.modified.main.0,
    };
    match (target, order) {
        (SortTarget::Key, SortOrder::Descend) => {
            found.sort_by(|a, b| keys[b.key.clone()].cmp(&keys[a.key.clone()]))
        }
        (SortTarget::Key, _) => {}
        (_, SortOrder::Descend) => found.sort_by_key(|found| std::cmp::Reverse(by(found))),
        _ => found.sort_by_key(by),
    }
}

fn sort_by_value(
    reader: &Reader<'_>,
    found: Vec<Found>,
    order: SortOrder,
    wait: Wait,
) -> Result<Vec<Found>, Error> {
    let records = reader.records(&revisions(&found), wait)?;
    let mut pairs = Vec::with_capacity(records.len());
    for (record, found) in records.iter().zip(found) {
        pairs.push((
            Record::decode(record).ok_or_else(|| undecodable(record))?.value,
            found,
        ));
    }
    match order {
        SortOrder::Descend => pairs.sort_by(|a, b| b.0.cmp(a.0)),
        _ => pairs.sort_by(|a, b| a.0.cmp(b.0)),
    }
    Ok(pairs.into_iter().map(|(_, found)| found).collect())
}

fn undecodable(record: &[u8]) -> Error {
    let shown: String = record.iter().take(32).map(|byte| format!("{byte:02x}")).collect();
    Error::corrupt(KEY, &[], format!("a value is not a key-value pair: {shown}"))
}
