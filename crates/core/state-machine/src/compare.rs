//! Evaluates the comparisons of a transaction. Versions and revisions come from the in-memory index, so stored pairs
//! are only read to compare values or leases.

use std::cmp::Ordering;

use api::etcdserverpb::{
    Compare, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
};
use mvcc::{KeyInfo, Reader, Record, Rev, Wait};

/// The number of stored pairs that a comparison over a range reads at once.
const BATCH: usize = 1024;

/// Whether all comparisons of a txn are true.
pub fn compare(reader: &Reader<'_>, txn: &TxnRequest, wait: Wait) -> Result<bool, mvcc::Error> {
    for compare in &txn.compare {
        if !holds(reader, compare, wait)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a comparison holds for every key in its range. If the range contains no keys, a value comparison is false,
/// and a numeric comparison treats the missing key's number as 0.
fn holds(reader: &Reader<'_>, compare: &Compare, wait: Wait) -> Result<bool, mvcc::Error> {
    let target = CompareTarget::try_from(compare.target).ok();
    let now = reader.revision();
    let mut found = false;
    let mut held = true;
    let mut stored: Vec<Rev> = Vec::new();
    reader.visit(&compare.key, &compare.range_end, now, |_, info| {
        found = true;
        match target {
            Some(CompareTarget::Value) => stored.push(info.modified),
            Some(CompareTarget::Lease) if info.leased => stored.push(info.modified),
            _ => held = number_holds(compare, target, info),
        }
        held
    });
    if !found {
        return Ok(
            target != Some(CompareTarget::Value) && accepts(compare, compare_to_number(0, compare, target))
        );
    }
    if !held {
        return Ok(false);
    }
    for revs in stored.chunks(BATCH) {
        for pair in reader.records(revs, wait)? {
            let record = Record::decode(&pair).ok_or_else(|| mvcc::Error::Corrupt {
                bucket: mvcc::schema::KEY,
                key: String::from_utf8_lossy(&compare.key).chars().take(64).collect(),
                why: "the stored pair does not decode".to_string(),
            })?;
            if !record_holds(compare, target, &record) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn number_holds(compare: &Compare, target: Option<CompareTarget>, info: &KeyInfo) -> bool {
    let number = match target {
        Some(CompareTarget::Version) => info.version,
        Some(CompareTarget::Create) => info.create.0,
        Some(CompareTarget::Mod) => info.modified.main.0,
        _ => 0,
    };
    accepts(compare, compare_to_number(number, compare, target))
}

fn record_holds(compare: &Compare, target: Option<CompareTarget>, record: &Record<'_>) -> bool {
    let order = match (target, &compare.target_union) {
        (Some(CompareTarget::Value), Some(TargetUnion::Value(value))) => record.value.cmp(value),
        (Some(CompareTarget::Value), _) => record.value.cmp(&[]),
        _ => compare_to_number(record.lease.0, compare, target),
    };
    accepts(compare, order)
}

/// Compares a key's version, revision or lease ID with the operand in the request. An operand of the wrong type counts
/// as 0, and an unknown target compares as equal.
fn compare_to_number(number: i64, compare: &Compare, target: Option<CompareTarget>) -> Ordering {
    let wanted = match (target, &compare.target_union) {
        (Some(CompareTarget::Version), Some(TargetUnion::Version(wanted))) => *wanted,
        (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(wanted))) => *wanted,
        (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(wanted))) => *wanted,
        (Some(CompareTarget::Lease), Some(TargetUnion::Lease(wanted))) => *wanted,
        (None, _) => return Ordering::Equal,
        _ => 0,
    };
    number.cmp(&wanted)
}

fn accepts(compare: &Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        // In etcd, an unknown operator is always true.
        Err(_) => true,
    }
}
