//! Works out what a request would add to the store, without waiting for the disk.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, TxnRequest};
use mvcc::{Reader, Size, View, Wait};
use smallvec::SmallVec;
use types::Revision;

/// How many bytes of cached values a transaction's comparisons may read before we treat their outcome as unknown.
const COMPARED_BYTES_MAX: usize = 64 << 10;

/// A request that can add data.
#[derive(Clone, Copy)]
pub enum Write<'a> {
    /// A put.
    Put(&'a PutRequest),
    /// A transaction.
    Txn(&'a TxnRequest),
}

/// Whether a put will be executed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Chance {
    /// It would be on the current view, or we can't tell.
    Likely,
    /// Only if another write changes the outcome of a comparison first.
    IfRaced,
    Never,
}

impl<'a> Write<'a> {
    /// The puts in all branches. Without a view, which is cheaper, all of them count as likely.
    pub(crate) fn puts(self, view: Option<&View>) -> SmallVec<[(&'a PutRequest, Chance); 2]> {
        let mut puts = SmallVec::new();
        match self {
            Write::Put(put) => puts.push((put, Chance::Likely)),
            Write::Txn(txn) => {
                let reader = view.map(|view| view.reader().with_file_budget(COMPARED_BYTES_MAX));
                visit(txn, reader.as_ref(), Chance::Likely, &mut |put, chance| {
                    puts.push((put, chance))
                });
            }
        }
        puts
    }
}

fn visit<'a>(
    txn: &'a TxnRequest,
    reader: Option<&Reader<'_>>,
    outer: Chance,
    found: &mut dyn FnMut(&'a PutRequest, Chance),
) {
    let is_cheap = txn.compare.iter().all(|compare| compare.range_end.is_empty());
    let holds = (reader.filter(|_| is_cheap))
        .and_then(|reader| state_machine::read::compare(reader, txn, Wait::Refuse).ok());
    for (ops, is_success) in [(&txn.success, true), (&txn.failure, false)] {
        let chance = if holds == Some(!is_success) {
            outer.max(Chance::IfRaced)
        } else {
            outer
        };
        for op in ops {
            match &op.request {
                Some(Request::RequestPut(put)) => {
                    let is_void = is_success && reader.is_some_and(|reader| misses_its_key(txn, put, reader));
                    found(put, if is_void { Chance::Never } else { chance });
                }
                Some(Request::RequestTxn(nested)) => visit(nested, reader, chance, found),
                _ => {}
            }
        }
    }
}

/// Whether `put` updates a revision of its key that is gone for good, or a key that we haven't seen yet. Kubernetes sends
/// such updates, and they must not be mistaken for the creation of an object.
fn misses_its_key(txn: &TxnRequest, put: &PutRequest, reader: &Reader<'_>) -> bool {
    txn.compare.iter().any(|compare| {
        let Some(TargetUnion::ModRevision(wanted @ 1..)) = compare.target_union else {
            return false;
        };
        let is_guard = (compare.target, compare.result)
            == (CompareTarget::Mod as i32, CompareResult::Equal as i32)
            && compare.key == put.key
            && compare.range_end.is_empty();
        is_guard
            && (reader.info(&put.key, reader.revision()))
                .is_none_or(|info| info.modified.main > Revision(wanted))
    })
}

/// The most that a put can add.
pub(crate) fn size(put: &PutRequest) -> Size {
    let bytes = (put.key.len() + put.value.len()) as u64;
    Size { keys: 1, bytes }
}

/// What a put would add now. A value that shrinks earns no credit, because it may never be written.
pub(crate) fn growth(put: &PutRequest, reader: &Reader<'_>) -> Size {
    match reader.info(&put.key, reader.revision()) {
        _ if put.ignore_value => Size::default(),
        Some(old) => Size {
            keys: 0,
            bytes: size(put).bytes.saturating_sub(old.bytes.into()),
        },
        None => size(put),
    }
}
