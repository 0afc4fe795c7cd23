//! Finds keys and revisions in encoded requests and responses, without allocation. Never returns a value or a password.

use api::keys::prefix_end;
use api::method::Method;
use serde::{Deserialize, Serialize};
use state_machine::author::fields;
use types::Revision;

use crate::client::cut;

/// Keys are truncated to this length when we keep them in the statistics.
pub(crate) const KEY_BYTES_MAX: usize = 256;
/// How many levels of nested transactions we search for an operation.
const DEPTH_MAX: usize = 3;
/// We don't count the keys in responses larger than this, because doing so would delay other requests.
const COUNTED_BYTES_MAX: usize = 64 << 20;

// Field numbers in requests.
const KEY: u64 = 1;
const RANGE_END: u64 = 2;
const TXN_SUCCESS: u64 = 2;
const TXN_FAILURE: u64 = 3;
// Field numbers in responses.
const HEADER: u64 = 1;
const HEADER_REVISION: u64 = 3;
const RANGE_KVS: u64 = 2;
const DELETED_COUNT: u64 = 2;
const TXN_RESPONSES: u64 = 3;

/// The keys that a request or a watcher covers. Long keys are truncated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum KeyRange {
    /// One key.
    Key(Vec<u8>),
    /// All keys with a prefix, which may be empty.
    Prefix(Vec<u8>),
    /// All keys from this one on.
    From(Vec<u8>),
    /// A half-open range, from the first key up to but excluding the second.
    Between(Vec<u8>, Vec<u8>),
}

impl KeyRange {
    /// Interprets the `key` and `range_end` of a request. Very long keys are truncated.
    pub fn new(key: &[u8], range_end: &[u8]) -> KeyRange {
        let key = cut(key, KEY_BYTES_MAX).to_vec();
        match range_end {
            [] => KeyRange::Key(key),
            [0] if key == [0] => KeyRange::Prefix(Vec::new()),
            [0] => KeyRange::From(key),
            end if end == prefix_end(&key) => KeyRange::Prefix(key),
            end => KeyRange::Between(key, cut(end, KEY_BYTES_MAX).to_vec()),
        }
    }
}

fn bytes(message: &[u8], wanted: u64) -> &[u8] {
    fields(message)
        .find(|(field, ..)| *field == wanted)
        .map_or(&[], |(_, _, bytes)| bytes)
}

fn number(message: &[u8], wanted: u64) -> u64 {
    fields(message)
        .find(|(field, ..)| *field == wanted)
        .map_or(0, |(_, number, _)| number)
}

/// The operations in a transaction or its response. `lists` gives the numbers of the fields that hold them.
fn operations<const N: usize>(txn: &[u8], lists: [u64; N]) -> impl Iterator<Item = (Method, &[u8])> {
    let listed = fields(txn).filter(move |(field, ..)| lists.contains(field));
    listed.filter_map(|(_, _, operation)| match fields(operation).next()? {
        (1, _, message) => Some((Method::Range, message)),
        (2, _, message) => Some((Method::Put, message)),
        (3, _, message) => Some((Method::DeleteRange, message)),
        (4, _, message) => Some((Method::Txn, message)),
        _ => None,
    })
}

/// The operation under which a request is counted. For a transaction, it is the first write, or else the first read.
#[derive(Clone, Copy)]
pub(crate) struct Operation<'a> {
    method: Method,
    request: &'a [u8],
}

impl<'a> Operation<'a> {
    pub(crate) fn of(method: Method, request: &'a [u8], depth: usize) -> Operation<'a> {
        let mut first = None;
        if method == Method::Txn && depth < DEPTH_MAX {
            for (method, request) in operations(request, [TXN_SUCCESS, TXN_FAILURE]) {
                let operation = Operation::of(method, request, depth + 1);
                if operation.is_write() {
                    return operation;
                }
                first.get_or_insert(operation);
            }
        }
        first.unwrap_or(Operation { method, request })
    }

    pub(crate) fn is_write(self) -> bool {
        use Method::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put};
        matches!(
            self.method,
            Put | DeleteRange | Compact | LeaseGrant | LeaseRevoke
        )
    }

    pub(crate) fn key(self) -> Option<&'a [u8]> {
        use Method::{DeleteRange, Put, Range, RangeStream};
        matches!(self.method, Range | RangeStream | Put | DeleteRange).then(|| bytes(self.request, KEY))
    }

    pub(crate) fn range(self) -> Option<KeyRange> {
        // A put has no `range_end`. Its field 2 is the value, which we must not read.
        let range_end = if self.method == Method::Put {
            &[]
        } else {
            bytes(self.request, RANGE_END)
        };
        Some(KeyRange::new(self.key()?, range_end))
    }
}

/// The revision in the header of a response.
pub(crate) fn revision(response: &[u8]) -> Revision {
    Revision(number(bytes(response, HEADER), HEADER_REVISION) as i64)
}

/// Whether the request changed the store, meaning that the revision in its response header is one that it created.
pub(crate) fn has_written(method: Method, response: &[u8], depth: usize) -> bool {
    match method {
        Method::Put => true,
        Method::DeleteRange => number(response, DELETED_COUNT) > 0,
        Method::Txn if depth < DEPTH_MAX => operations(response, [TXN_RESPONSES])
            .any(|(method, response)| has_written(method, response, depth + 1)),
        _ => false,
    }
}

/// The number of keys that a request has returned or deleted.
pub(crate) fn keys(method: Method, response: &[u8]) -> Option<u64> {
    match method {
        Method::Range if response.len() <= COUNTED_BYTES_MAX => {
            Some(fields(response).filter(|(field, ..)| *field == RANGE_KVS).count() as u64)
        }
        Method::DeleteRange => Some(number(response, DELETED_COUNT)),
        _ => None,
    }
}
