//! Finds the keys and ranges that a transaction has touched.

use std::collections::BTreeSet;

use api::etcdserverpb::TxnRequest;
use api::etcdserverpb::request_op::Request;
use prost::Message;
use prost::bytes::Bytes;

/// A key or a range, as a request names it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Touched {
    pub key: Bytes,
    /// Empty for a single key.
    pub range_end: Bytes,
}

/// The fields of a `TxnResponse` that say which branches have run. Decoding them copies no keys or values.
#[derive(Clone, PartialEq, Message)]
struct Branches {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<Nested>,
}

#[derive(Clone, PartialEq, Message)]
struct Nested {
    #[prost(message, optional, tag = "4")]
    response_txn: Option<Branches>,
}

/// The keys and ranges in the branches that have run. Without a response, any branch may have.
pub(crate) fn touched(request: &[u8], response: Option<&[u8]>) -> BTreeSet<Touched> {
    let branches = response.and_then(|response| Branches::decode(response).ok());
    let mut found = BTreeSet::new();
    collect(
        TxnRequest::decode(request).unwrap_or_default(),
        branches.as_ref(),
        &mut found,
    );
    found
}

fn collect(txn: TxnRequest, branches: Option<&Branches>, found: &mut BTreeSet<Touched>) {
    for compare in txn.compare {
        add(found, compare.key, compare.range_end);
    }
    let operations = match branches.map(|branches| branches.succeeded) {
        Some(true) => txn.success,
        Some(false) => txn.failure,
        None => txn.success.into_iter().chain(txn.failure).collect(),
    };
    for (at, operation) in operations.into_iter().enumerate() {
        match operation.request {
            Some(Request::RequestRange(range)) => add(found, range.key, range.range_end),
            Some(Request::RequestDeleteRange(delete)) => add(found, delete.key, delete.range_end),
            Some(Request::RequestPut(put)) => add(found, put.key, Bytes::new()),
            Some(Request::RequestTxn(nested)) => {
                let inner = branches.and_then(|branches| branches.responses.get(at)?.response_txn.as_ref());
                collect(nested, inner, found);
            }
            None => {}
        }
    }
}

fn add(found: &mut BTreeSet<Touched>, key: Bytes, range_end: Bytes) {
    found.insert(Touched { key, range_end });
}
