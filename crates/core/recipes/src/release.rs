//! Implements `Unlock` and `Resign`.
//!
//! A client whose release has timed out may acquire the same key again while the deletion is still in flight. To keep
//! that late deletion from releasing the new lock, we read the key first and delete it only if it hasn't been written
//! since. This works because every call that wins also writes its key.
//!
//! The read doesn't ask the leader, so that the deletion is on its way at once, as it would be in etcd. Otherwise a call that
//! timed out during a short stall would leave the lock held. If the read was stale, the deletion fails and returns the key.
//! `Unlock` then tries once more. If that fails too, a `Lock` call has won the key since this call began, and must keep it.

use api::error;
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{RangeRequest, ResponseHeader, TxnResponse};
use api::method::Method;
use api::v3electionpb::{LeaderKey, ResignResponse};
use api::v3lockpb::UnlockResponse;
use bytes::Bytes;
use types::{LeaseId, Revision};

use crate::requests::{delete, found, get, txn, written_at};
use crate::step::{Cluster, Input, Next, Recipe, Step, decode};

pub(crate) struct Release {
    key: Bytes,
    /// The create revision of the key to delete, or `None` for `Unlock`, whose request doesn't include it.
    created: Option<Revision>,
    /// How many deletions this call has sent.
    deletions: u64,
}

impl Release {
    pub(crate) fn unlock(key: Bytes) -> Release {
        Release {
            key,
            created: None,
            deletions: 0,
        }
    }

    pub(crate) fn resign(leader: LeaderKey) -> Release {
        Release {
            key: leader.key,
            created: Some(Revision(leader.rev)),
            deletions: 0,
        }
    }

    fn is_lock(&self) -> bool {
        self.created.is_none()
    }

    fn read(&self) -> Vec<Op> {
        vec![Op::RequestRange(get(&self.key))]
    }

    fn delete(&mut self, written: Option<Revision>) -> Step {
        self.deletions += 1;
        let request = match written {
            Some(written) => txn(
                Some(written_at(&self.key, written)),
                vec![delete(&self.key)],
                self.read(),
            ),
            None => txn(None, vec![delete(&self.key)], Vec::new()),
        };
        Step::request(Method::Txn, &request)
    }

    fn released(&self, header: Option<ResponseHeader>) -> Step {
        match self.is_lock() {
            true => Step::success(&UnlockResponse { header }),
            false => Step::success(&ResignResponse { header }),
        }
    }
}

impl Recipe for Release {
    fn start(&mut self, _: Option<LeaseId>) -> Step {
        let read = RangeRequest {
            serializable: true,
            ..get(&self.key)
        };
        Step::request(Method::Txn, &txn(None, vec![Op::RequestRange(read)], Vec::new()))
    }

    fn step(&mut self, input: Input, _: Cluster) -> Step {
        let Input::Response(response) = input else {
            return Next::Done.into();
        };
        let response: TxnResponse = match decode(response) {
            Ok(response) => response,
            // etcd's `Unlock` only needs write permission, so if the caller may not read the key, delete it
            // unconditionally.
            Err(status) if status == error::PERMISSION_DENIED && self.is_lock() && self.deletions == 0 => {
                return self.delete(None);
            }
            Err(status) => return Step::failure(status),
        };
        let wanted = found(&response).next().flatten().filter(|kv| match self.created {
            Some(created) => created == Revision(kv.create_revision),
            None => self.deletions < 2,
        });
        match wanted {
            Some(kv) => self.delete(Some(Revision(kv.mod_revision))),
            None if self.deletions > 0 => self.released(response.header),
            // There seems to be no key to release. A deletion whose condition can't match any key confirms that, and gives
            // a caller without write permission an error, as etcd would.
            None => self.delete(Some(Revision::ZERO)),
        }
    }
}
