//! Restores a machine from the data file: leases and their keys, alarms, users, and the membership.

use std::sync::Arc;

use mvcc::{Store, schema};

use crate::auth::Auth;
use crate::error::Error;
use crate::kv::RESPONSE_BYTES_MAX;
use crate::leases::Leases;
use crate::machine::{Machine, Options, Shared};
use crate::membership::Membership;
use crate::membership_repair::MembershipRepair;
use crate::storage;

impl Machine {
    /// Builds a machine on top of `store` by loading the leases, alarms, users and membership. Fails if the cluster
    /// version is newer than this member's. Call [`Machine::publish`] before readers use the view.
    pub fn restore(mut store: Store, options: Options) -> Result<Machine, Error> {
        let mut leases = storage::read_leases(store.backend(), options.min_ttl)?;
        for (id, key) in store.take_attached() {
            leases.attach(&key, id);
        }
        let auth = Auth::restore(store.backend())?;
        Machine::restore_with(store, options, leases, auth)
    }

    /// Like [`Machine::restore`], but for a damaged file, and only good for [`Machine::apply_to_members`].
    pub fn restore_members(mut store: Store, options: Options) -> Result<Machine, Error> {
        let auth = Auth::restore(store.backend()).unwrap_or_else(|_| Auth::admitting_nobody());
        Machine::restore_with(store, options, Leases::default(), auth)
    }

    fn restore_with(
        mut store: Store,
        mut options: Options,
        leases: Leases,
        auth: Auth,
    ) -> Result<Machine, Error> {
        let backend = store.backend();
        let alarms = storage::read_alarms(backend)?;
        let mut membership = Membership::read(backend)?;
        let seed = options.seed.take().filter(|_| membership.members.is_empty());
        let rebuilds_membership = seed.is_some();
        if let Some(seed) = seed {
            membership = Membership {
                downgrade: membership.downgrade,
                version: membership.version.or(seed.version),
                ..seed
            };
            for member in membership.members.values() {
                storage::put_member(backend, member);
            }
            for id in &membership.removed {
                schema::delete_member(backend, *id);
            }
        }
        let machine = Machine {
            store,
            options,
            leases,
            shared: Shared {
                membership: Arc::new(membership),
                alarms: Arc::new(alarms),
                auth: Arc::new(auth),
            },
            rebuilds_membership,
            forgets_removed: false,
            shared_changed: true,
            response_bytes_max: RESPONSE_BYTES_MAX,
        };
        if let Some(version) = machine.shared.membership.version {
            machine.refuse_version(version)?;
        }
        Ok(machine)
    }

    /// Makes these changes to the membership, in memory and in the data file.
    pub fn repair_membership(&mut self, repair: &MembershipRepair) {
        if repair.is_empty() {
            return;
        }
        for member in &repair.outdated {
            self.cluster_mut().members.insert(member.id, member.clone());
            storage::put_member(self.store.backend(), member);
        }
        for id in &repair.promoted {
            let Some(member) = self.cluster_mut().members.get_mut(id) else {
                continue;
            };
            member.is_learner = false;
            let member = member.clone();
            storage::put_member(self.store.backend(), &member);
        }
        for id in &repair.zombies {
            let cluster = self.cluster_mut();
            cluster.members.remove(id);
            cluster.removed.insert(*id);
            schema::delete_member(self.store.backend(), *id);
        }
        let state = self.shared.membership.conf_state();
        storage::put_conf_state(self.store.backend(), &state);
    }
}
