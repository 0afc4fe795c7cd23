//! Applies lease grants, revocations and checkpoints. Revoking a lease also deletes its keys.

use api::error;
use api::etcdserverpb as pb;
use api::version::Version;
use mvcc::schema;
use types::LeaseId;

use super::{Answer, ApplyContext, Machine};
use crate::effect::Effect;
use crate::leases::LEASE_TTL_MAX;
use crate::storage;

impl Machine {
    pub(super) fn lease_grant(
        &mut self,
        context: &mut ApplyContext,
        grant: &pb::LeaseGrantRequest,
    ) -> Answer {
        let id = LeaseId(grant.id);
        if id == LeaseId::NONE {
            return Err(error::LEASE_NOT_FOUND.into());
        }
        if grant.ttl > LEASE_TTL_MAX {
            return Err(error::LEASE_TTL_TOO_LARGE.into());
        }
        if self.leases.contains(id) {
            return Err(error::LEASE_EXIST.into());
        }
        let ttl = grant.ttl.max(self.options.min_ttl);
        self.leases.insert(id, ttl, 0);
        storage::put_lease(self.store.backend(), id, ttl, 0);
        context.effects.push(Effect::LeaseGranted { id, ttl });
        let revision = self.store.revision();
        Ok(context.answer(|header| header.lease_grant_response(revision, id, ttl)))
    }

    /// Revokes a lease. Its keys are deleted in bytewise order in a single revision, and the lease itself is removed
    /// from the data file in the same commit.
    pub(super) fn lease_revoke(&mut self, context: &mut ApplyContext, id: LeaseId) -> Answer {
        let Some(lease) = self.leases.remove(id) else {
            return Err(error::LEASE_NOT_FOUND.into());
        };
        let mut txn = self.store.begin();
        for key in &lease.keys {
            txn.delete_range(key, &[]);
        }
        txn.end();
        schema::delete_lease(self.store.backend(), id);
        context.effects.push(Effect::LeaseRevoked { id });
        let revision = self.store.revision();
        Ok(context.answer(|header| header.response(revision)))
    }

    pub(super) fn lease_checkpoint(
        &mut self,
        context: &mut ApplyContext,
        request: &pb::LeaseCheckpointRequest,
    ) -> Answer {
        let version = self.shared.membership.version;
        let stored = self.options.checkpoint_persist || version >= Some(Version::new(3, 6, 0));
        for checkpoint in &request.checkpoints {
            let id = LeaseId(checkpoint.id);
            let remaining = checkpoint.remaining_ttl;
            let Some(lease) = self.leases.set_remaining(id, remaining) else {
                continue;
            };
            if stored {
                storage::put_lease(self.store.backend(), id, lease.ttl, remaining);
            }
            context.effects.push(Effect::LeaseCheckpointed { id, remaining });
        }
        let revision = self.store.revision();
        Ok(context.answer(|header| header.response(revision)))
    }
}
