//! Checks the permissions of requests while authentication is on. Writes are checked when they are applied, with the
//! same result on all members. Reads are checked with the users and roles of the view that they read.
//!
//! etcd: server/etcdserver/apply/auth.go, server/auth/range_perm_cache.go.

use api::authpb::permission::Type;
use api::error::{self, Status};
use api::etcdserverpb::{self as pb, request_op};
use api::version::{ReleaseLine, Version};
use bytes::Bytes;
use types::LeaseId;

use super::ranges::{Ranges, Span, TieBreak};
use super::{Auth, CachedUser, ROOT};
use crate::entry::{Caller, Request};
use crate::leases::Leases;
use crate::request::User;

impl Auth {
    /// Checks that the caller has the role root. While authentication is off, every caller passes.
    pub fn check_root(&self, caller: &Caller) -> Result<(), Status> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(error::USER_EMPTY);
        }
        let known = self.users.get(&caller.user).ok_or(error::USER_NOT_FOUND)?;
        match is_root(&known.user) {
            true => Ok(()),
            false => Err(error::PERMISSION_DENIED),
        }
    }

    /// Checks that the caller has authenticated.
    pub fn check_user(&self, caller: &Caller) -> Result<(), Status> {
        match self.enabled && caller.revision == 0 {
            true => Err(error::USER_EMPTY),
            false => Ok(()),
        }
    }

    /// Checks that the caller may read a range. `key` and `range_end` have the same meaning as in a range request.
    pub fn check_read(&self, caller: &Caller, key: &Bytes, range_end: &Bytes) -> Result<(), Status> {
        self.checker(caller, None, TieBreak::ByEnd)
            .check(Type::Read, key, range_end)
    }

    /// Checks that the caller may write a key. The check that counts is the one when the write is applied.
    pub fn check_write(&self, caller: &Caller, key: &Bytes) -> Result<(), Status> {
        self.checker(caller, None, TieBreak::ByEnd)
            .check(Type::Write, key, &Bytes::new())
    }

    /// Checks that the caller may execute a read-only txn.
    pub fn check_read_txn(&self, caller: &Caller, txn: &pb::TxnRequest) -> Result<(), Status> {
        self.checker(caller, None, TieBreak::ByEnd).check_txn(txn)
    }

    /// Checks that the caller has the requested kind of access to every key that is attached to a lease. A caller with
    /// the root role always passes, even if its token predates the latest change to users or roles.
    pub fn check_lease_keys<'k>(
        &self,
        caller: &Caller,
        keys: impl IntoIterator<Item = &'k Bytes>,
        wanted: Type,
    ) -> Result<(), Status> {
        self.checker(caller, None, TieBreak::ByEnd)
            .check_lease_keys(keys, wanted)
    }

    /// Checks that the caller has the root role if the request needs it. This check runs before the alarm checks.
    ///
    /// `line` is the etcd release that this member emulates. It can differ between members, so it must only affect
    /// requests that change no state.
    pub(crate) fn check_admin(
        &self,
        request: &Request,
        caller: &Caller,
        line: ReleaseLine,
    ) -> Result<(), Status> {
        match request {
            Request::Auth(_) | Request::UserList | Request::RoleList => self.check_root(caller),
            Request::AuthStatus if line < ReleaseLine::V3_7 => self.check_root(caller),
            _ => Ok(()),
        }
    }

    /// Checks that the caller may access the request's keys. This check runs after the alarm checks. `rules` is the
    /// etcd version whose behaviour all members follow.
    pub(crate) fn check_keys(
        &self,
        request: &Request,
        caller: &Caller,
        leases: &Leases,
        rules: Version,
    ) -> Result<(), Status> {
        let tie_break = match rules < Version::new(3, 7, 0) {
            true => TieBreak::Right,
            false => TieBreak::ByEnd,
        };
        let checker = self.checker(caller, Some(leases), tie_break);
        match request {
            Request::Range(range) => checker.check(Type::Read, &range.key, &range.range_end),
            Request::Put(put) => checker.check_put(put),
            Request::DeleteRange(delete) => {
                checker.check(Type::Write, &delete.key, &delete.range_end)?;
                match delete.prev_kv {
                    true => checker.check(Type::Read, &delete.key, &delete.range_end),
                    false => Ok(()),
                }
            }
            Request::Txn(txn) => checker.check_txn(txn),
            Request::LeaseRevoke(revoke) => checker.check_lease_of(LeaseId(revoke.id)),
            // Users may look up their own account and their own roles without being root.
            Request::UserGet(user) => match caller.user == user.name {
                true => Ok(()),
                false => self.check_root(caller),
            },
            Request::RoleGet(role) => match self.roles_of(&caller.user) {
                Ok(roles) if roles.contains(&role.name) => Ok(()),
                _ => self.check_root(caller),
            },
            _ => Ok(()),
        }
    }

    fn checker<'a>(
        &'a self,
        caller: &'a Caller,
        leases: Option<&'a Leases>,
        tie_break: TieBreak,
    ) -> PermissionCheck<'a> {
        PermissionCheck {
            auth: self,
            caller,
            leases,
            tie_break,
        }
    }

    /// The ranges that the user's roles permit.
    fn permitted<'a>(&self, known: &'a CachedUser, tie_break: TieBreak) -> &'a PermittedRanges {
        known.permitted[tie_break as usize].get_or_init(|| PermittedRanges {
            read: self.ranges(&known.user, Type::Read, tie_break),
            write: self.ranges(&known.user, Type::Write, tie_break),
        })
    }

    /// The ranges that the user's roles permit for one kind of access.
    fn ranges(&self, user: &User, wanted: Type, tie_break: TieBreak) -> Ranges {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let permissions = roles.flat_map(|role| &role.key_permission);
        let allowing = permissions.filter(|permission| {
            let kind = Type::try_from(permission.perm_type);
            kind == Ok(wanted) || kind == Ok(Type::Readwrite)
        });
        let spans = allowing.map(|permission| Span::new(&permission.key, &permission.range_end));
        Ranges::new(spans, tie_break)
    }
}

/// The ranges that a user may read and write.
#[derive(Debug)]
pub(super) struct PermittedRanges {
    read: Ranges,
    write: Ranges,
}

/// Checks the operations of one request.
struct PermissionCheck<'a> {
    auth: &'a Auth,
    caller: &'a Caller,
    /// Needed only for requests that write.
    leases: Option<&'a Leases>,
    tie_break: TieBreak,
}

impl PermissionCheck<'_> {
    fn check(&self, wanted: Type, key: &Bytes, range_end: &Bytes) -> Result<(), Status> {
        if !self.auth.enabled {
            return Ok(());
        }
        if self.caller.revision == 0 {
            return Err(error::USER_EMPTY);
        }
        if self.caller.revision < self.auth.revision {
            return Err(error::AUTH_OLD_REVISION);
        }
        let known = self.auth.users.get(&self.caller.user);
        let known = known.ok_or(error::PERMISSION_DENIED)?;
        if is_root(&known.user) {
            return Ok(());
        }
        let permitted = self.auth.permitted(known, self.tie_break);
        let ranges = match wanted {
            Type::Write => &permitted.write,
            _ => &permitted.read,
        };
        let span = Span::new(key, range_end);
        let permitted = match range_end.is_empty() {
            true => ranges.intersects(&span),
            false => ranges.contains(&span),
        };
        match permitted {
            true => Ok(()),
            false => Err(error::PERMISSION_DENIED),
        }
    }

    fn check_put(&self, put: &pb::PutRequest) -> Result<(), Status> {
        self.check(Type::Write, &put.key, &Bytes::new())?;
        // A user may attach keys only to a lease that it may revoke.
        self.check_lease_of(LeaseId(put.lease))?;
        match put.prev_kv {
            true => self.check(Type::Read, &put.key, &Bytes::new()),
            false => Ok(()),
        }
    }

    fn check_lease_of(&self, id: LeaseId) -> Result<(), Status> {
        match self.leases.and_then(|leases| leases.get(id)) {
            Some(lease) => self.check_lease_keys(&lease.keys, Type::Write),
            None => Ok(()),
        }
    }

    fn check_lease_keys<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        wanted: Type,
    ) -> Result<(), Status> {
        if self.auth.check_root(self.caller).is_ok() {
            return Ok(());
        }
        let mut keys = keys.into_iter();
        keys.try_for_each(|key| self.check(wanted, key, &Bytes::new()))
    }

    fn check_txn(&self, txn: &pb::TxnRequest) -> Result<(), Status> {
        for compare in &txn.compare {
            self.check(Type::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.check(Type::Read, &range.key, &range.range_end)?;
                }
                Some(request_op::Request::RequestPut(put)) => self.check_put(put)?,
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    if delete.prev_kv {
                        self.check(Type::Read, &delete.key, &delete.range_end)?;
                    }
                    self.check(Type::Write, &delete.key, &delete.range_end)?;
                }
                Some(request_op::Request::RequestTxn(txn)) => self.check_txn(txn)?,
                None => {}
            }
        }
        Ok(())
    }
}

pub(super) fn is_root(user: &User) -> bool {
    user.roles.binary_search_by(|role| role[..].cmp(ROOT)).is_ok()
}

/// Whether `key` and `range_end` form a valid range for a permission.
pub(super) fn is_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end == [0] || key < range_end)
}
