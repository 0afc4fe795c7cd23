//! Executes transactions in three phases, like etcd (etcdserver/txn/txn.go): evaluate all comparisons, check all
//! operations on the chosen branches, and then run them in order. Checking first makes a transaction atomic without any
//! need for rollback. Duplicate keys are rejected earlier, before a transaction is proposed.

use api::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use mvcc::{Reader, Wait};

use crate::compare::compare;
use crate::kv::{self, Stop, Writer};
use crate::leases::Leases;
use crate::read::check_range;
use crate::reply::Op;

/// The branches taken by a transaction and by the nested transactions that it reaches, in execution order. All of them
/// are decided against the state before the first write.
#[derive(Debug, Default)]
pub(crate) struct Path {
    succeeded: Vec<bool>,
}

impl Path {
    pub(crate) fn decide(reader: &Reader<'_>, txn: &TxnRequest, wait: Wait) -> Result<Path, mvcc::Error> {
        let mut path = Path::default();
        path.extend(reader, txn, wait)?;
        Ok(path)
    }

    fn extend(&mut self, reader: &Reader<'_>, txn: &TxnRequest, wait: Wait) -> Result<(), mvcc::Error> {
        let succeeded = compare(reader, txn, wait)?;
        self.succeeded.push(succeeded);
        for op in branch(txn, succeeded) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                self.extend(reader, nested, wait)?;
            }
        }
        Ok(())
    }

    fn steps(&self) -> std::slice::Iter<'_, bool> {
        self.succeeded.iter()
    }
}

fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn next_branch<'a>(txn: &'a TxnRequest, steps: &mut std::slice::Iter<'_, bool>) -> (bool, &'a [RequestOp]) {
    let succeeded = *steps
        .next()
        .expect("the path has a step for every txn of the branches taken");
    (succeeded, branch(txn, succeeded))
}

/// Removes the range operations from both branches of a transaction, but not from nested transactions. etcd 3.6 and
/// earlier do this before any check, unless a client is waiting for the response (etcd 3.6: removeNeedlessRangeReqs).
pub(crate) fn strip_ranges(txn: &mut TxnRequest) {
    let keep = |op: &RequestOp| !matches!(op.request, Some(Request::RequestRange(_)));
    txn.success.retain(keep);
    txn.failure.retain(keep);
}

/// Checks the operations in the branches that `path` selects, against the state before the transaction.
pub(crate) fn check(reader: &Reader<'_>, leases: &Leases, txn: &TxnRequest, path: &Path) -> Result<(), Stop> {
    check_ops(reader, leases, txn, &mut path.steps())
}

fn check_ops(
    reader: &Reader<'_>,
    leases: &Leases,
    txn: &TxnRequest,
    steps: &mut std::slice::Iter<'_, bool>,
) -> Result<(), Stop> {
    for op in next_branch(txn, steps).1 {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(reader, range)?,
            Some(Request::RequestPut(put)) => {
                kv::check_put(reader, leases, put)?;
            }
            Some(Request::RequestTxn(nested)) => check_ops(reader, leases, nested, steps)?,
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Executes the operations in the branches that `path` selects. The caller adds the response header.
pub(crate) fn execute(writer: &mut Writer<'_>, txn: &TxnRequest, path: &Path) -> Result<Op, Stop> {
    execute_ops(writer, txn, &mut path.steps())
}

fn execute_ops(
    writer: &mut Writer<'_>,
    txn: &TxnRequest,
    steps: &mut std::slice::Iter<'_, bool>,
) -> Result<Op, Stop> {
    let (succeeded, ops) = next_branch(txn, steps);
    let mut responses = Vec::with_capacity(if writer.answered { ops.len() } else { 0 });
    for op in ops {
        let response = match &op.request {
            Some(Request::RequestRange(range)) => writer.range(range)?,
            Some(Request::RequestPut(put)) => writer.put(put)?,
            Some(Request::RequestDeleteRange(delete)) => writer.delete_range(delete)?,
            Some(Request::RequestTxn(nested)) => execute_ops(writer, nested, steps)?,
            None => Op::Nothing,
        };
        if writer.answered {
            responses.push(response);
        } else {
            // Discard the responses so far, because either no client is waiting or the response has become too large.
            responses = Vec::new();
        }
    }
    Ok(Op::Txn { succeeded, responses })
}
