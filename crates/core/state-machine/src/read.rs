//! The read logic that is shared between applying entries and serving reads from a published view: range options,
//! transaction comparisons and error conversion.

use api::error::{self, Status};
use api::etcdserverpb::{
    RangeRequest,
    range_request::{SortOrder, SortTarget},
};
use mvcc::{RangeOptions, Reader};
use types::Revision;

pub use crate::compare::compare;

/// Converts a store error into the status to return to the client. Returns `None` if the request isn't at fault, for
/// example because the store itself has failed or would have had to wait for the disk.
pub fn refusal(error: &mvcc::Error) -> Option<Status> {
    match error {
        mvcc::Error::Compacted => Some(error::COMPACTED),
        mvcc::Error::FutureRevision => Some(error::FUTURE_REV),
        _ => None,
    }
}

/// Converts a range request into the store's `RangeOptions`.
pub fn range_options(range: &RangeRequest) -> RangeOptions<'_> {
    RangeOptions {
        key: &range.key,
        range_end: &range.range_end,
        limit: range.limit,
        revision: Revision(range.revision),
        sort_order: match range.sort_order() {
            SortOrder::None => mvcc::SortOrder::None,
            SortOrder::Ascend => mvcc::SortOrder::Ascend,
            SortOrder::Descend => mvcc::SortOrder::Descend,
        },
        sort_target: match range.sort_target() {
            SortTarget::Key => mvcc::SortTarget::Key,
            SortTarget::Version => mvcc::SortTarget::Version,
            SortTarget::Create => mvcc::SortTarget::Create,
            SortTarget::Mod => mvcc::SortTarget::Mod,
            SortTarget::Value => mvcc::SortTarget::Value,
        },
        min_mod_revision: Revision(range.min_mod_revision),
        max_mod_revision: Revision(range.max_mod_revision),
        min_create_revision: Revision(range.min_create_revision),
        max_create_revision: Revision(range.max_create_revision),
        keys_only: range.keys_only,
        count_only: range.count_only,
        skip_total: false,
        bytes_max: None,
    }
}

/// Checks the revision of a range operation inside a transaction. A negative revision is reported as compacted here,
/// although a standalone range request accepts it (etcd: txn/range.go, checkRange).
pub fn check_range(reader: &Reader<'_>, range: &RangeRequest) -> Result<(), mvcc::Error> {
    match Revision(range.revision) {
        Revision::ZERO => Ok(()),
        revision if revision > reader.revision() => Err(mvcc::Error::FutureRevision),
        revision if revision < reader.compact_revision() => Err(mvcc::Error::Compacted),
        _ => Ok(()),
    }
}
