//! Works out what a request would add to the store, without waiting for the disk.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, TxnRequest};
use bytes::Bytes;
use mvcc::{Reader, Size, View, Wait};
use smallvec::SmallVec;
use types::Revision;

/// How many bytes of cached values a transaction's comparisons may read before we treat their outcome as unknown.
const COMPARED_BYTES_MAX: usize = 64 << 10;
/// The same for the number of keys in a comparison's range.
const COMPARED_KEYS_MAX: usize = 2000;

/// A request that can add data.
#[derive(Clone, Copy)]
pub enum Write<'a> {
    /// A put.
    Put(&'a PutRequest),
    /// A transaction.
    Txn(&'a TxnRequest),
}

/// Whether the client may read a key or a range.
pub(crate) type MayRead<'a> = &'a dyn Fn(&Bytes, &Bytes) -> bool;

/// Whether a put will be executed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Chance {
    /// It would be on the current view, or we can't tell.
    Likely,
    /// We can't tell, but it is in the other branch of the outermost transaction than all likely puts.
    Otherwise,
    /// Only if another write changes the outcome of a comparison first.
    IfRaced,
    Never,
}

impl<'a> Write<'a> {
    /// The puts in all branches. Without a view, which is cheaper, we can't tell which would run.
    pub(crate) fn puts(self, view: Option<(&View, MayRead<'_>)>) -> SmallVec<[(&'a PutRequest, Chance); 2]> {
        let mut puts = SmallVec::new();
        match self {
            Write::Put(put) => puts.push((put, Chance::Likely)),
            Write::Txn(txn) => {
                let reader = view
                    .map(|(view, may_read)| (view.reader().with_file_budget(COMPARED_BYTES_MAX), may_read));
                visit(txn, reader.as_ref(), None, &mut |put, chance| {
                    puts.push((put, chance))
                });
            }
        }
        puts
    }
}

fn visit<'a>(
    txn: &'a TxnRequest,
    source: Option<&(Reader<'_>, MayRead<'_>)>,
    outer: Option<Chance>,
    found: &mut dyn FnMut(&'a PutRequest, Chance),
) {
    // If a refusal depended on a key that the client may not read, the client could guess its value bit by bit.
    let reader = source.and_then(|(reader, may_read)| {
        (txn.compare
            .iter()
            .all(|compare| may_read(&compare.key, &compare.range_end)))
        .then_some(reader)
    });
    let is_cheap = |reader: &&Reader<'_>| {
        let ranges = txn.compare.iter().filter(|compare| !compare.range_end.is_empty());
        let costs =
            ranges.map(|compare| reader.visit_cost(&compare.key, &compare.range_end, COMPARED_KEYS_MAX));
        costs.sum::<usize>() < if outer.is_none() { COMPARED_KEYS_MAX } else { 1 }
    };
    let holds = (reader.filter(is_cheap))
        .and_then(|reader| state_machine::read::compare(reader, txn, Wait::Refuse).ok());
    for (ops, is_success) in [(&txn.success, true), (&txn.failure, false)] {
        let chance = match (holds, outer) {
            (Some(holds), _) if holds != is_success => outer.max(Some(Chance::IfRaced)),
            (None, None) if !is_success => Some(Chance::Otherwise),
            _ => outer,
        };
        let chance = chance.unwrap_or(Chance::Likely);
        for op in ops {
            match &op.request {
                Some(Request::RequestPut(put)) => {
                    let is_void = is_success && reader.is_some_and(|reader| misses_its_key(txn, put, reader));
                    found(put, if is_void { Chance::Never } else { chance });
                }
                Some(Request::RequestTxn(nested)) => visit(nested, source, Some(chance), found),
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
