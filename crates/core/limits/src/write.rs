//! Works out the most that a request can add to the store, without waiting for the disk.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use mvcc::{Reader, Size};
use smallvec::SmallVec;
use types::Revision;

/// An update that adds at most this many bytes may be part of a clean-up, because Kubernetes marks an object before it
/// deletes it.
pub(crate) const SMALL_GROWTH_BYTES: u64 = 1 << 10;

/// A request that can add data.
#[derive(Clone, Copy)]
pub enum Write<'a> {
    /// A put.
    Put(&'a PutRequest),
    /// A transaction.
    Txn(&'a TxnRequest),
}

/// A put that a request may execute.
#[derive(Clone, Copy)]
pub(crate) struct Put<'a> {
    pub request: &'a PutRequest,
    branch: Branch,
    /// The revision that its key must have. Kubernetes sends its updates like that, and they can't create the key.
    required_revision: Option<Revision>,
}

/// A branch of the outermost transaction. A put by itself counts as `Success`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Branch {
    Success,
    Failure,
}

type Puts<'a> = SmallVec<Put<'a>, 2>;

impl<'a> Write<'a> {
    /// The puts in all branches. `may_read` says whether the client may learn the revision of a key.
    pub(crate) fn puts(self, may_read: &dyn Fn(&Bytes) -> bool) -> Puts<'a> {
        let mut puts = Puts::new();
        match self {
            Write::Put(request) => puts.push(Put {
                request,
                branch: Branch::Success,
                required_revision: None,
            }),
            Write::Txn(txn) => {
                collect(&txn.success, &txn.compare, Branch::Success, &mut puts);
                collect(&txn.failure, &[], Branch::Failure, &mut puts);
            }
        }
        // A put that requires an outdated revision adds nothing, so whether we admit it would reveal the key's revision.
        for put in &mut puts {
            if put.required_revision.is_some() && !may_read(&put.request.key) {
                put.required_revision = None;
            }
        }
        puts
    }
}

/// Adds the puts of a branch that only runs if all `conditions` hold.
fn collect<'a>(ops: &'a [RequestOp], conditions: &[Compare], branch: Branch, puts: &mut Puts<'a>) {
    for op in ops {
        match &op.request {
            Some(Request::RequestPut(request)) => puts.push(Put {
                request,
                branch,
                required_revision: conditions
                    .iter()
                    .find_map(|it| required_revision(it, &request.key)),
            }),
            Some(Request::RequestTxn(nested)) => {
                collect(&nested.success, &nested.compare, branch, puts);
                collect(&nested.failure, &[], branch, puts);
            }
            _ => {}
        }
    }
}

/// The revision that `condition` requires of `key`, unless that is 0, which stands for a missing key.
fn required_revision(condition: &Compare, key: &[u8]) -> Option<Revision> {
    let Some(TargetUnion::ModRevision(revision @ 1..)) = condition.target_union else {
        return None;
    };
    let is_required = condition.target == CompareTarget::Mod as i32
        && condition.result == CompareResult::Equal as i32
        && condition.key == key
        && condition.range_end.is_empty();
    is_required.then_some(Revision(revision))
}

impl Put<'_> {
    /// The size of the key and its new value.
    pub fn size(&self) -> Size {
        let bytes = (self.request.key.len() + self.request.value.len()) as u64;
        Size { keys: 1, bytes }
    }

    /// What it would add to the current keys. A value that shrinks earns no credit, because it may never be written.
    pub fn growth(&self, reader: &Reader<'_>) -> Size {
        let old = reader.info(&self.request.key, reader.revision());
        let is_outdated = self.required_revision.is_some_and(|required| {
            required <= reader.revision() && old.is_none_or(|old| old.modified.main != required)
        });
        if is_outdated || self.request.ignore_value {
            return Size::default();
        }
        let creates_key = old.is_none() && self.required_revision.is_none();
        let old_bytes: u64 = old.map_or(0, |old| old.bytes.into());
        Size {
            keys: u64::from(creates_key),
            bytes: self.size().bytes.saturating_sub(old_bytes),
        }
    }
}

/// Adds up the puts of each branch, and returns the larger sum. We don't predict which branch will run, because a client can
/// change that with another write.
pub(crate) fn larger_branch(puts: &[Put<'_>], measure: impl Fn(&Put<'_>) -> Size) -> Size {
    let mut success = Size::default();
    let mut failure = Size::default();
    for put in puts {
        match put.branch {
            Branch::Success => success = success + measure(put),
            Branch::Failure => failure = failure + measure(put),
        }
    }
    Size {
        keys: success.keys.max(failure.keys),
        bytes: success.bytes.max(failure.bytes),
    }
}
