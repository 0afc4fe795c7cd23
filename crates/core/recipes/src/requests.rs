//! Builds the keys of a lock or election queue, and the requests and comparisons that operate on them.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use api::mvccpb::{Event, KeyValue, event::EventType};
use bytes::Bytes;
use types::{LeaseId, Revision};

pub(crate) fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

pub(crate) fn end_of(prefix: &Bytes) -> Bytes {
    api::keys::prefix_end(prefix).into()
}

/// Builds the lock or election key for the holder of `lease`: the prefix followed by the lease ID in hexadecimal. As in
/// Go, the ID is formatted as a signed number.
pub(crate) fn key_of(prefix: &Bytes, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let digits = format!("{sign}{:x}", lease.0.unsigned_abs());
    [prefix, digits.as_bytes()].concat().into()
}

pub(crate) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

pub(crate) fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..get(prefix)
    }
}

/// Builds a request for the newest key under `prefix` that was created before revision `created`.
pub(crate) fn predecessor(prefix: &Bytes, created: Revision) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: (created - 1).0,
        ..oldest(prefix)
    }
}

pub(crate) fn delete(key: &Bytes) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..Default::default()
    })
}

/// Builds a request to watch `key` for changes made after the revision `after`.
pub(crate) fn changes(key: &Bytes, after: Revision) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.clone(),
        start_revision: (after + 1).0,
        ..Default::default()
    }
}

/// Builds a comparison that succeeds if `key` was last written at `revision`. Revision 0 stands for a key that does not
/// exist.
pub(crate) fn written_at(key: &Bytes, revision: Revision) -> Compare {
    Compare {
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision.0)),
        ..created_at(key, revision)
    }
}

pub(crate) fn created_at(key: &Bytes, revision: Revision) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision.0)),
    }
}

/// Builds a comparison that succeeds if no key in the queue was created before revision `created`.
pub(crate) fn none_older(prefix: &Bytes, created: Revision) -> Compare {
    Compare {
        result: CompareResult::Greater.into(),
        range_end: end_of(prefix),
        ..created_at(prefix, created - 1)
    }
}

pub(crate) fn txn(compare: Option<Compare>, success: Vec<Op>, failure: Vec<Op>) -> TxnRequest {
    let ops = |ops: Vec<Op>| {
        ops.into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect()
    };
    TxnRequest {
        compare: compare.into_iter().collect(),
        success: ops(success),
        failure: ops(failure),
    }
}

/// The first key-value pair, if any, of each range response in a transaction's response.
pub(crate) fn found(response: &TxnResponse) -> impl Iterator<Item = Option<KeyValue>> {
    response.responses.iter().filter_map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some(range.kvs.first().cloned()),
        _ => None,
    })
}

pub(crate) fn is_delete(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_keys_and_range_ends_match_go() {
        let key = |lease| key_of(&prefix_of(b"a"), LeaseId(lease));
        assert_eq!(key(7_587_895_283_904_021_000), "a/694d9e8eedf60208");
        assert_eq!([key(10), key(-3)], ["a/a", "a/-3"]);
        assert_eq!(end_of(&prefix_of(b"a")), "a0");
    }
}
