//! A model of users, roles and permissions, built by applying the raft log. It is kept as simple as possible and shares
//! no code with the members, so that it cannot share their bugs. The simulation uses only non-empty key ranges, which
//! all etcd releases treat alike.

use std::collections::{BTreeMap, BTreeSet};

use api::authpb::permission::Type;
use api::error::{self, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::request_op::Request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use types::{LeaseId, LogIndex};

use crate::model::ClusterState;

/// The user that must exist before authentication is enabled, and the role that permits everything.
pub const ROOT: &str = "root";

/// The user who sent a request, and the auth revision at which the member looked that user up. The default value
/// represents an anonymous request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub user: String,
    /// The auth revision at which the user was looked up, or 0 for an anonymous request.
    pub revision: u64,
}

/// A role's permissions, as a map from start key to permission type and range end. This works because no two ranges in
/// the simulation start at the same key.
type Permissions = BTreeMap<Bytes, (i32, Bytes)>;

#[derive(Clone, Debug, Default)]
pub struct Users {
    pub enabled: bool,
    changes: u64,
    /// The roles of each user.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, Permissions>,
    /// The base64 password of each user, as entries carry it.
    passwords: BTreeMap<String, String>,
    /// The user of each simple token.
    tokens: BTreeMap<String, String>,
}

impl Users {
    /// The auth revision. It starts at 1.
    pub fn revision(&self) -> u64 {
        self.changes + 1
    }

    pub fn password(&self, user: &str) -> Option<String> {
        String::from_utf8(STANDARD.decode(self.passwords.get(user)?).ok()?).ok()
    }

    /// Whether a simple token was granted to a user and not revoked since.
    pub fn has_token(&self, token: &str, user: &str) -> bool {
        self.tokens.get(token).is_some_and(|of| of == user)
    }

    /// Applies the log entry at `index`, which grants a simple token. The token's text ends with the index of the
    /// preceding entry.
    pub fn grant_token(&mut self, request: &pb::InternalAuthenticateRequest, index: LogIndex) {
        if self.enabled && self.users.contains_key(&request.name) && !request.simple_token.is_empty() {
            let token = format!("{}.{}", request.simple_token, index - 1);
            self.tokens.insert(token, request.name.clone());
        }
    }

    fn revoke_tokens(&mut self, user: &str) {
        self.tokens.retain(|_, of| of != user);
    }

    /// Applies a change to users, roles or permissions. Returns `false` if the request is of another kind.
    pub fn change(&mut self, request: &pb::InternalRaftRequest, caller: &Caller) -> Result<bool, Status> {
        let mut next = self.clone();
        let made = next.make(request);
        if made == Ok(None) {
            return Ok(false);
        }
        self.check_root(caller)?;
        next.changes += u64::from(made? == Some(true));
        *self = next;
        Ok(true)
    }

    /// Applies an auth change and returns whether it increments the auth revision. Returns `None` if the request isn't
    /// a change to users, roles or permissions.
    fn make(&mut self, request: &pb::InternalRaftRequest) -> Result<Option<bool>, Status> {
        let mut counts = true;
        if request.auth_enable.is_some() {
            let roles = self.users.get(ROOT).ok_or(error::ROOT_USER_NOT_EXIST)?;
            if !roles.contains(ROOT) {
                return Err(error::ROOT_ROLE_NOT_EXIST);
            }
            self.enabled = true;
            counts = false;
        } else if request.auth_disable.is_some() {
            self.tokens.clear();
            counts = std::mem::take(&mut self.enabled);
        } else if let Some(add) = &request.auth_user_add {
            if self.users.contains_key(&add.name) {
                return Err(error::USER_ALREADY_EXIST);
            }
            self.users.insert(add.name.clone(), BTreeSet::new());
            self.passwords
                .insert(add.name.clone(), add.hashed_password.clone());
        } else if let Some(delete) = &request.auth_user_delete {
            if self.enabled && delete.name == ROOT {
                return Err(error::INVALID_AUTH_MGMT);
            }
            self.users.remove(&delete.name).ok_or(error::USER_NOT_FOUND)?;
            self.passwords.remove(&delete.name);
            self.revoke_tokens(&delete.name);
        } else if let Some(change) = &request.auth_user_change_password {
            let password = self.passwords.get_mut(&change.name);
            *password.ok_or(error::USER_NOT_FOUND)? = change.hashed_password.clone();
            self.revoke_tokens(&change.name);
        } else if let Some(grant) = &request.auth_user_grant_role {
            let roles = self.users.get_mut(&grant.user).ok_or(error::USER_NOT_FOUND)?;
            if grant.role != ROOT && !self.roles.contains_key(&grant.role) {
                return Err(error::ROLE_NOT_FOUND);
            }
            counts = roles.insert(grant.role.clone());
        } else if let Some(revoke) = &request.auth_user_revoke_role {
            let roles = self.users.get_mut(&revoke.name).ok_or(error::USER_NOT_FOUND)?;
            if !roles.remove(&revoke.role) {
                return Err(error::ROLE_NOT_GRANTED);
            }
        } else if let Some(add) = &request.auth_role_add {
            if self.roles.contains_key(&add.name) {
                return Err(error::ROLE_ALREADY_EXIST);
            }
            self.roles.insert(add.name.clone(), Permissions::new());
        } else if let Some(delete) = &request.auth_role_delete {
            self.roles.remove(&delete.role).ok_or(error::ROLE_NOT_FOUND)?;
            for roles in self.users.values_mut() {
                roles.remove(&delete.role);
            }
        } else if let Some(grant) = &request.auth_role_grant_permission {
            let role = self.roles.get_mut(&grant.name).ok_or(error::ROLE_NOT_FOUND)?;
            let granted = grant.perm.clone().ok_or(error::PERMISSION_NOT_GIVEN)?;
            role.insert(granted.key, (granted.perm_type, granted.range_end));
        } else if let Some(revoke) = &request.auth_role_revoke_permission {
            let role = self.roles.get_mut(&revoke.role).ok_or(error::ROLE_NOT_FOUND)?;
            role.remove(&revoke.key).ok_or(error::PERMISSION_NOT_GRANTED)?;
        } else {
            return Ok(None);
        }
        Ok(Some(counts))
    }

    /// Fails unless the caller has the role root.
    pub fn check_root(&self, caller: &Caller) -> Result<(), Status> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(error::USER_EMPTY);
        }
        let roles = self.users.get(&caller.user).ok_or(error::USER_NOT_FOUND)?;
        match roles.contains(ROOT) {
            true => Ok(()),
            false => Err(error::PERMISSION_DENIED),
        }
    }

    /// Fails if authentication is enabled and the request has no user.
    pub fn check_user(&self, caller: &Caller) -> Result<(), Status> {
        match self.enabled && caller.revision == 0 {
            true => Err(error::USER_EMPTY),
            false => Ok(()),
        }
    }

    pub fn check_password(&self, request: &pb::AuthenticateRequest) -> Result<(), Status> {
        if !self.enabled {
            return Err(error::AUTH_NOT_ENABLED);
        }
        match self.password(&request.name).as_ref() == Some(&request.password) {
            true => Ok(()),
            false => Err(error::AUTH_FAILED),
        }
    }

    fn check_ranges(&self, caller: &Caller, ranges: &[Range]) -> Result<(), Status> {
        if ranges.is_empty() {
            return Ok(());
        }
        self.check_user(caller)?;
        if caller.revision < self.revision() {
            return Err(error::AUTH_OLD_REVISION);
        }
        let roles = self.users.get(&caller.user).ok_or(error::PERMISSION_DENIED)?;
        match roles.contains(ROOT) || ranges.iter().all(|range| self.permit(roles, range)) {
            true => Ok(()),
            false => Err(error::PERMISSION_DENIED),
        }
    }

    /// Whether the permissions of several roles together cover a range. Adjacent and overlapping permissions add up.
    fn permit(&self, roles: &BTreeSet<String>, requested: &Range) -> bool {
        let permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let granted = permissions
            .filter(|(_, (kind, _))| *kind == requested.kind as i32 || *kind == Type::Readwrite as i32);
        let granted = granted.map(|(key, (_, end))| Range::new(requested.kind, key, end));
        let granted: Vec<Range> = granted.collect();
        let mut at = &requested.from;
        while *at < requested.to {
            let going_on = granted.iter().filter(|range| range.from <= *at);
            match going_on.map(|range| &range.to).max() {
                Some(to) if to > at => at = to,
                _ => return false,
            }
        }
        true
    }

    /// Compares the users, roles, permissions and passwords of a member with the model.
    pub fn same(&self, auth: &state_machine::Auth) -> Result<(), String> {
        let has_user = |(user, roles): (&String, &BTreeSet<String>)| {
            let found = auth.roles_of(user.as_bytes()).unwrap_or_default();
            found.iter().eq(roles)
        };
        let has_role = |(role, permissions): (&String, &Permissions)| {
            let found = auth.permissions_of(role.as_bytes()).unwrap_or_default();
            let found = found.into_iter();
            let found = found.map(|one| (one.key, (one.perm_type, one.range_end)));
            found.collect::<Permissions>() == *permissions
        };
        let has_password = |user: &String| {
            !self.enabled || auth.password_hash(user.as_bytes()).ok() == self.password(user).map(Bytes::from)
        };
        let same = (auth.is_enabled(), auth.revision()) == (self.enabled, self.revision())
            && auth.user_names().eq(self.users.keys())
            && auth.role_names().eq(self.roles.keys())
            && self.users.iter().all(has_user)
            && self.roles.iter().all(has_role)
            && self.users.keys().all(has_password);
        match same {
            true => Ok(()),
            false => Err(format!("users {auth:?} instead of {self:?}")),
        }
    }
}

/// A range of keys that a request reads or writes. `to` is exclusive.
struct Range {
    kind: Type,
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Range {
    /// Builds a range from a request's key and range end. As in etcd, an empty `end` selects only `key`, and `\0`
    /// selects all keys from `key` onwards.
    fn new(kind: Type, key: &[u8], end: &[u8]) -> Range {
        let to = match end {
            [] => [key, &[0]].concat(),
            // `0xff` sorts after every key that the simulation uses, so it can stand for "no upper bound".
            [0] => vec![0xff],
            _ => end.to_vec(),
        };
        let from = key.to_vec();
        Range { kind, from, to }
    }
}

impl ClusterState {
    /// Fails if the caller lacks permission for any of the reads or writes in the request.
    pub fn check_keys(&self, request: &pb::InternalRaftRequest, caller: &Caller) -> Result<(), Status> {
        let may_all = || self.users.check_root(caller).is_ok();
        match !self.users.enabled || request.lease_revoke.is_some() && may_all() {
            true => Ok(()),
            false => self.users.check_ranges(caller, &self.ranges(request)),
        }
    }

    /// The ranges that a request needs permission for, including write permission for the keys attached to its leases.
    ///
    /// Some members skip a transaction's reads in the permission check (etcd issue 18667). That makes no difference
    /// here, because simulated transactions only read ranges that they also compare.
    fn ranges(&self, request: &pb::InternalRaftRequest) -> Vec<Range> {
        let txn = request.txn.clone().unwrap_or_default();
        let ops = txn.success.into_iter().chain(txn.failure);
        let put = request.put.clone().map(Request::RequestPut);
        let delete = request.delete_range.clone().map(Request::RequestDeleteRange);
        let range = request.range.clone().map(Request::RequestRange);
        let compares = txn.compare.iter();
        let compared = compares.map(|compare| Range::new(Type::Read, &compare.key, &compare.range_end));
        let mut ranges: Vec<Range> = compared.collect();
        let mut leases: Vec<i64> = request.lease_revoke.iter().map(|revoke| revoke.id).collect();
        for op in ops
            .filter_map(|op| op.request)
            .chain(put)
            .chain(delete)
            .chain(range)
        {
            ranges.push(match op {
                Request::RequestPut(put) => {
                    leases.push(put.lease);
                    Range::new(Type::Write, &put.key, b"")
                }
                Request::RequestDeleteRange(delete) => {
                    Range::new(Type::Write, &delete.key, &delete.range_end)
                }
                Request::RequestRange(range) => Range::new(Type::Read, &range.key, &range.range_end),
                Request::RequestTxn(_) => continue,
            });
        }
        let leases = leases.iter().filter_map(|id| self.leases.get(&LeaseId(*id)));
        let leased = leases.flat_map(|lease| &lease.keys);
        ranges.extend(leased.map(|key| Range::new(Type::Write, key, b"")));
        ranges
    }
}
