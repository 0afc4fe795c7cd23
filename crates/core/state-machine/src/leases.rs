//! The replicated state of leases: their TTLs and the keys attached to them. Expiry depends on a clock, so it is
//! decided by the leader and arrives here as a revocation entry.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use types::LeaseId;

/// The longest TTL of a lease, in seconds.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// The state of a lease after the last applied entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The TTL that was granted, in seconds.
    pub ttl: i64,
    /// The remaining TTL at the last checkpoint, in seconds; 0 if there is none.
    pub remaining: i64,
    /// The keys that are deleted with the lease.
    pub keys: BTreeSet<Bytes>,
}

/// All leases, and the lease of each key.
#[derive(Debug, Default)]
pub struct Leases {
    by_id: BTreeMap<LeaseId, Lease>,
    // The lease of each key. A `HashMap` is safe here because we never iterate over it, so its random order can't make
    // members diverge.
    by_key: HashMap<Bytes, LeaseId>,
}

impl Leases {
    /// The lease with this ID.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Whether a lease with this ID exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// All leases, ordered by ID.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.by_id.iter().map(|(&id, lease)| (id, lease))
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The lease that a key is attached to; 0 if there is none.
    pub fn of_key(&self, key: &[u8]) -> LeaseId {
        self.by_key.get(key).copied().unwrap_or(LeaseId::NONE)
    }

    /// The lease of every key that has one.
    pub fn by_key(&self) -> &HashMap<Bytes, LeaseId> {
        &self.by_key
    }

    pub(crate) fn insert(&mut self, id: LeaseId, ttl: i64, remaining: i64) {
        let keys = BTreeSet::new();
        self.by_id.insert(id, Lease { ttl, remaining, keys });
    }

    /// Removes a lease and detaches its keys.
    pub(crate) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.by_id.remove(&id)?;
        for key in &lease.keys {
            self.by_key.remove(key);
        }
        Some(lease)
    }

    pub(crate) fn set_remaining(&mut self, id: LeaseId, remaining: i64) -> Option<&Lease> {
        let lease = self.by_id.get_mut(&id)?;
        lease.remaining = remaining;
        Some(lease)
    }

    /// Attaches a key to a lease, or to none if `id` is 0, and detaches it from its previous lease. An unknown lease is
    /// treated like 0, because a key loaded after a restart may still refer to a revoked lease.
    pub(crate) fn attach(&mut self, key: &[u8], id: LeaseId) {
        if id == LeaseId::NONE && self.by_key.is_empty() {
            return;
        }
        let before = self.of_key(key);
        if before == id {
            return;
        }
        if before != LeaseId::NONE {
            self.detach_from(key, before);
        }
        if let Some(lease) = self.by_id.get_mut(&id) {
            // Copy the key, so that the lease does not keep the whole request in memory.
            let key = Bytes::copy_from_slice(key);
            lease.keys.insert(key.clone());
            self.by_key.insert(key, id);
        }
    }

    /// Detaches a deleted key from its lease.
    pub(crate) fn detach(&mut self, key: &[u8]) {
        self.attach(key, LeaseId::NONE);
    }

    fn detach_from(&mut self, key: &[u8], id: LeaseId) {
        self.by_key.remove(key);
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.keys.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(leases: &Leases, id: i64) -> Vec<&[u8]> {
        leases
            .get(LeaseId(id))
            .unwrap()
            .keys
            .iter()
            .map(|key| key.as_ref())
            .collect()
    }

    #[test]
    fn a_key_is_attached_to_one_lease_at_a_time() {
        let mut leases = Leases::default();
        leases.insert(LeaseId(7), 10, 0);
        leases.insert(LeaseId(8), 10, 0);
        leases.attach(b"b", LeaseId(7));
        leases.attach(b"a", LeaseId(7));
        leases.attach(b"b", LeaseId(8));
        assert_eq!(keys(&leases, 7), [b"a"]);
        assert_eq!(keys(&leases, 8), [b"b"]);
        leases.attach(b"b", LeaseId::NONE);
        leases.detach(b"never attached");
        assert!(keys(&leases, 8).is_empty());
        assert_eq!(leases.of_key(b"b"), LeaseId::NONE);
        leases.attach(b"c", LeaseId(99));
        assert_eq!(leases.of_key(b"c"), LeaseId::NONE);
        assert_eq!(leases.remove(LeaseId(7)).unwrap().keys.len(), 1);
        assert_eq!(leases.of_key(b"a"), LeaseId::NONE);
        assert!(leases.remove(LeaseId(7)).is_none());
    }
}
