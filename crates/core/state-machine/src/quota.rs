//! Estimates how much space each request needs, and checks it against the quota of the data file (etcd:
//! storage/quota.go).

use api::etcdserverpb::{self as pb, request_op::Request as Op};

/// The default quota, in bytes.
pub const QUOTA_DEFAULT_BYTES: u64 = 2 * 1024 * 1024 * 1024;

/// The number of bytes that each put is charged against the quota, on top of the size of its key and value.
const KEY_OVERHEAD: u64 = 256;
const LEASE_COST: u64 = 64;

/// The maximum size of the data in the file. Free pages do not count, because later writes use them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    bytes_max: Option<u64>,
}

impl Quota {
    /// Lets every request fit.
    pub const UNLIMITED: Quota = Quota { bytes_max: None };

    /// Converts the configured number: 0 stands for the default, and a negative number switches the quota off.
    pub fn from_config(bytes: i64) -> Quota {
        let bytes_max = match bytes {
            0 => Some(QUOTA_DEFAULT_BYTES),
            _ => u64::try_from(bytes).ok(),
        };
        Quota { bytes_max }
    }

    /// The quota that the member `id` enforces. A read replica leaves that to the voters, because its NOSPACE alarm
    /// would stop the writes of the whole cluster.
    pub fn of_member(id: types::MemberId, bytes: i64) -> Quota {
        Quota::from_config(if id.is_replica() { -1 } else { bytes })
    }

    /// The quota in bytes, or `None` if there is no limit.
    pub fn bytes_max(self) -> Option<u64> {
        self.bytes_max
    }

    /// Whether a request with this cost fits within the quota while `size` bytes of the file are in use. A request with
    /// a cost of 0 always fits.
    pub fn available(self, size: u64, cost: u64) -> bool {
        match self.bytes_max {
            Some(bytes_max) if cost > 0 => size.saturating_add(cost) < bytes_max,
            _ => true,
        }
    }
}

/// The cost of a put: its key and value, and a fixed overhead.
pub fn put_cost(put: &pb::PutRequest) -> u64 {
    KEY_OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}

/// The quota cost of a transaction, which is the cost of its more expensive branch, including any nested transactions.
pub fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(op_cost).sum::<u64>();
    branch(&txn.success).max(branch(&txn.failure))
}

/// The quota cost of granting a lease. It is the same for every lease.
pub fn lease_cost() -> u64 {
    LEASE_COST
}

fn op_cost(op: &pb::RequestOp) -> u64 {
    match &op.request {
        Some(Op::RequestPut(put)) => put_cost(put),
        Some(Op::RequestTxn(txn)) => txn_cost(txn),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> pb::RequestOp {
        let put = pb::PutRequest {
            key: key.to_string().into(),
            value: value.to_string().into(),
            ..Default::default()
        };
        pb::RequestOp {
            request: Some(Op::RequestPut(put)),
        }
    }

    #[test]
    fn a_txn_costs_as_much_as_its_more_expensive_branch() {
        let range = pb::RequestOp {
            request: Some(Op::RequestRange(pb::RangeRequest::default())),
        };
        let nested = pb::TxnRequest {
            failure: vec![put("abc", "d"), range.clone()],
            ..Default::default()
        };
        let nested = pb::RequestOp {
            request: Some(Op::RequestTxn(nested)),
        };
        let txn = pb::TxnRequest {
            success: vec![put("a", "b")],
            failure: vec![nested, put("", "12345")],
            ..Default::default()
        };
        assert_eq!(txn_cost(&txn), 256 + 4 + 256 + 5);
        assert_eq!(
            txn_cost(&pb::TxnRequest {
                success: vec![range],
                ..Default::default()
            }),
            0
        );
    }

    #[test]
    fn the_quota_is_strict_and_can_be_off() {
        let quota = Quota::from_config(1000);
        assert!(quota.available(900, 99));
        assert!(!quota.available(900, 100));
        assert!(quota.available(5000, 0));
        assert!(Quota::from_config(-1).available(u64::MAX, u64::MAX));
        assert_eq!(Quota::from_config(0).bytes_max(), Some(QUOTA_DEFAULT_BYTES));
    }
}
