//! Stores the state for role-based access control (RBAC): users, roles, and whether authentication is on. It writes the
//! same rows to the data file as etcd (server/auth/store.go).
//!
//! Only password hashes arrive here. The proposing member hashes each password, because hashes are salted and every
//! member has to store the same one.
//!
//! `permissions` checks requests against this state. `ranges` and `go_sort` reproduce details of etcd's data structures
//! that affect the outcome.

mod go_sort;
mod permissions;
mod ranges;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use api::authpb::permission::Type;
use api::authpb::{Permission, Role, UserAddOptions};
use api::error::{self, Status};
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use mvcc::{Backend, Error, schema};
use prost::Message;

use crate::entry::AuthChange;
use crate::request::{
    RoleGrantPermission, RoleRevokePermission, User, UserAdd, UserChangePassword, UserGrantRole,
    UserRevokeRole,
};
use crate::storage;

/// The name of the user that must exist before authentication can be enabled, and of the role that permits everything.
const ROOT: &[u8] = b"root";

/// The reason why a change is refused.
pub(crate) enum Refusal {
    /// The request is invalid.
    Client(Status),
    /// The entry contains a plaintext password. Hashing it here would give each member a different hash.
    PlainPassword,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal::Client(status)
    }
}

/// The users and roles after a particular log entry was applied. Readers get them as part of a published view of the
/// store.
#[derive(Clone, Debug, Default)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: BTreeMap<Bytes, Arc<CachedUser>>,
    roles: BTreeMap<Bytes, Arc<Role>>,
    /// For each user that was added since the data file was opened, the auth revision just before.
    pub(crate) added_at: BTreeMap<Bytes, u64>,
}

/// A user, with a cache of the key ranges that its roles permit. The cache is filled on first use, and discarded when
/// the user or one of its roles changes.
#[derive(Debug)]
struct CachedUser {
    user: User,
    /// The cached ranges, once for each [`ranges::TieBreak`] variant, because etcd releases build their range trees
    /// differently.
    permitted: [OnceLock<permissions::PermittedRanges>; 2],
}

impl From<User> for Arc<CachedUser> {
    fn from(user: User) -> Arc<CachedUser> {
        Arc::new(CachedUser {
            user,
            permitted: Default::default(),
        })
    }
}

impl Auth {
    /// Loads the users and roles from the data file. If the file has no auth revision yet, writes the initial one.
    pub(crate) fn restore(backend: &mut Backend) -> Result<Auth, Error> {
        let mut auth = Auth {
            enabled: schema::auth_enabled(backend)?,
            revision: storage::read_auth_revision(backend)?,
            ..Auth::default()
        };
        for (name, row) in backend.scan(schema::AUTH_USERS)? {
            let user = User::decode(row).map_err(|error| damaged(schema::AUTH_USERS, &name, &error))?;
            auth.users.insert(user.name.clone(), user.into());
        }
        for (name, row) in backend.scan(schema::AUTH_ROLES)? {
            let role = Role::decode(row).map_err(|error| damaged(schema::AUTH_ROLES, &name, &error))?;
            auth.roles.insert(role.name.clone(), role.into());
        }
        if auth.revision == 0 {
            auth.changed(backend);
        }
        Ok(auth)
    }

    /// Stands in for users and roles that can't be read.
    pub(crate) fn admitting_nobody() -> Auth {
        Auth {
            enabled: true,
            ..Auth::default()
        }
    }

    /// Whether authentication is on.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which counts the changes of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The stored hash of a user's password. The error is the same for a missing user and a missing password, as in
    /// etcd, so that clients cannot guess names.
    pub fn password_hash(&self, user: &[u8]) -> Result<Bytes, Status> {
        if !self.enabled {
            return Err(error::AUTH_NOT_ENABLED);
        }
        let known = self.users.get(user).ok_or(error::AUTH_FAILED)?;
        match known.user.options {
            Some(UserAddOptions { no_password: true }) => Err(error::AUTH_FAILED),
            _ => Ok(known.user.password.clone()),
        }
    }

    /// Whether a login that was valid in this state would have outlasted the changes that have led to `later`.
    pub fn keeps_login(&self, user: &[u8], later: &Auth) -> bool {
        let password = |auth: &Auth| auth.users.get(user).map(|known| known.user.password.clone());
        // Hashes can differ without a change, because each member of etcd 3.4 chose its own salt.
        self.enabled == later.enabled
            && (self.revision == later.revision || password(self) == password(later))
    }

    /// Whether the caller's user is known to have been deleted since it was identified, and its name given to another.
    pub fn has_replaced(&self, caller: &crate::entry::Caller) -> bool {
        (self.added_at.get(&caller.user)).is_some_and(|added| *added >= caller.revision)
    }

    /// Whether a user exists and can log in only with a certificate.
    pub fn lacks_password(&self, user: &[u8]) -> bool {
        let known = self.users.get(user);
        known.is_some_and(|known| known.user.options.is_some_and(|options| options.no_password))
    }

    /// The sorted roles of a user.
    pub fn roles_of(&self, user: &[u8]) -> Result<&[Bytes], Status> {
        let known = self.users.get(user).ok_or(error::USER_NOT_FOUND)?;
        Ok(&known.user.roles)
    }

    /// The permissions of a role. The `root` role always has full access, regardless of the permissions stored for it.
    pub fn permissions_of(&self, role: &[u8]) -> Result<Vec<Permission>, Status> {
        let found = self.roles.get(role).ok_or(error::ROLE_NOT_FOUND)?;
        Ok(match role == ROOT {
            true => vec![Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }],
            false => found.key_permission.clone(),
        })
    }

    /// The sorted names of all users.
    pub fn user_names(&self) -> impl Iterator<Item = &Bytes> {
        self.users.keys()
    }

    /// The sorted names of all roles.
    pub fn role_names(&self) -> impl Iterator<Item = &Bytes> {
        self.roles.keys()
    }

    /// Applies a change, or returns why it is refused.
    pub(crate) fn change(&mut self, change: AuthChange, backend: &mut Backend) -> Result<(), Refusal> {
        match change {
            AuthChange::Enable => return Ok(self.enable(backend)?),
            AuthChange::Disable => {
                if !self.enabled {
                    return Ok(());
                }
                self.enabled = false;
                schema::put_auth_enabled(backend, false);
            }
            AuthChange::UserAdd(request) => self.add_user(request, backend)?,
            AuthChange::UserDelete(request) => self.delete_user(&request.name, backend)?,
            AuthChange::UserChangePassword(request) => self.change_password(&request, backend)?,
            AuthChange::UserGrantRole(request) => {
                if !self.grant_role(&request, backend)? {
                    return Ok(());
                }
            }
            AuthChange::UserRevokeRole(request) => self.revoke_role(&request, backend)?,
            AuthChange::RoleAdd(request) => self.add_role(request.name, backend)?,
            AuthChange::RoleDelete(request) => self.delete_role(&request.name, backend)?,
            AuthChange::RoleGrantPermission(request) => self.grant_permission(request, backend)?,
            AuthChange::RoleRevokePermission(request) => self.revoke_permission(&request, backend)?,
        }
        self.changed(backend);
        Ok(())
    }

    fn changed(&mut self, backend: &mut Backend) {
        self.revision += 1;
        storage::put_auth_revision(backend, self.revision);
    }

    /// Enables authentication. As in etcd, this doesn't change the auth revision.
    fn enable(&mut self, backend: &mut Backend) -> Result<(), Status> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(error::ROOT_USER_NOT_EXIST)?;
        if !permissions::is_root(&root.user) {
            return Err(error::ROOT_ROLE_NOT_EXIST);
        }
        self.enabled = true;
        schema::put_auth_enabled(backend, true);
        Ok(())
    }

    /// Rejects a user or role name that is too long to be a key in the data file. etcd exits when it applies such an
    /// entry.
    pub fn check_name(name: &[u8]) -> Result<(), Status> {
        // bbolt: bucket.go MaxKeySize.
        const NAME_BYTES_MAX: usize = 32 << 10;
        match name.len() > NAME_BYTES_MAX {
            true => Err(error::REQUEST_TOO_LARGE),
            false => Ok(()),
        }
    }

    fn add_user(&mut self, request: UserAdd, backend: &mut Backend) -> Result<(), Refusal> {
        if request.name.is_empty() {
            return Err(error::USER_EMPTY.into());
        }
        Auth::check_name(&request.name)?;
        if self.users.contains_key(&request.name) {
            return Err(error::USER_ALREADY_EXIST.into());
        }
        // If the request has no options, store an empty options message anyway, as etcd does.
        let options = request.options.unwrap_or_default();
        let password = match options.no_password {
            true => Vec::new(),
            false => hashed(&request.password, &request.hashed_password)?,
        };
        let user = User {
            name: request.name.clone(),
            password: password.into(),
            roles: Vec::new(),
            options: Some(options),
        };
        self.added_at.insert(request.name, self.revision);
        self.put_user(user, backend);
        Ok(())
    }

    fn delete_user(&mut self, name: &[u8], backend: &mut Backend) -> Result<(), Status> {
        if self.enabled && name == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        self.users.remove(name).ok_or(error::USER_NOT_FOUND)?;
        self.added_at.remove(name);
        backend.delete(schema::AUTH_USERS, name);
        Ok(())
    }

    fn change_password(
        &mut self,
        request: &UserChangePassword,
        backend: &mut Backend,
    ) -> Result<(), Refusal> {
        let mut user = self.user(&request.name)?;
        let without = user.options == Some(UserAddOptions { no_password: true });
        user.password = match without {
            true => Vec::new().into(),
            false => hashed(&request.password, &request.hashed_password)?.into(),
        };
        self.put_user(user, backend);
        Ok(())
    }

    /// Grants a role to a user. Returns false if the user already had it.
    fn grant_role(&mut self, request: &UserGrantRole, backend: &mut Backend) -> Result<bool, Status> {
        let mut user = self.user(&request.user)?;
        // The `root` role can be granted even if it was never created, because it is built in and permits everything.
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(error::ROLE_NOT_FOUND);
        }
        let Err(place) = user.roles.binary_search(&request.role) else {
            return Ok(false);
        };
        user.roles.insert(place, request.role.clone());
        self.put_user(user, backend);
        Ok(true)
    }

    fn revoke_role(&mut self, request: &UserRevokeRole, backend: &mut Backend) -> Result<(), Status> {
        if self.enabled && request.name == ROOT && request.role == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        let mut user = self.user(&request.name)?;
        if !take_role(&mut user, &request.role) {
            return Err(error::ROLE_NOT_GRANTED);
        }
        self.put_user(user, backend);
        Ok(())
    }

    fn add_role(&mut self, name: Bytes, backend: &mut Backend) -> Result<(), Status> {
        if name.is_empty() {
            return Err(error::ROLE_EMPTY);
        }
        Auth::check_name(&name)?;
        if self.roles.contains_key(&name) {
            return Err(error::ROLE_ALREADY_EXIST);
        }
        let role = Role {
            name,
            ..Role::default()
        };
        self.put_role(role, backend);
        Ok(())
    }

    fn delete_role(&mut self, name: &[u8], backend: &mut Backend) -> Result<(), Status> {
        if self.enabled && name == ROOT {
            return Err(error::INVALID_AUTH_MGMT);
        }
        self.roles.remove(name).ok_or(error::ROLE_NOT_FOUND)?;
        backend.delete(schema::AUTH_ROLES, name);
        for mut user in self.users_with(name) {
            take_role(&mut user, name);
            self.put_user(user, backend);
        }
        Ok(())
    }

    /// Grants a permission to a role. Like etcd, this only looks at the role's first permission with the same start
    /// key: it is updated if its range end matches too, and otherwise a new permission is added. The order of
    /// permissions with equal keys therefore matters.
    fn grant_permission(
        &mut self,
        request: RoleGrantPermission,
        backend: &mut Backend,
    ) -> Result<(), Status> {
        let granted = request.perm.ok_or(error::PERMISSION_NOT_GIVEN)?;
        if !permissions::is_range(&granted.key, &granted.range_end) {
            return Err(error::INVALID_AUTH_MGMT);
        }
        let mut role = self.role(&request.name)?;
        let permissions = &mut role.key_permission;
        let first = permissions.partition_point(|permission| permission.key < granted.key);
        match permissions.get_mut(first) {
            Some(there) if there.key == granted.key && there.range_end == granted.range_end => {
                there.perm_type = granted.perm_type;
            }
            _ => {
                permissions.push(granted);
                go_sort::sort(permissions, |one: &Permission, other| one.key < other.key);
            }
        }
        self.put_role(role, backend);
        Ok(())
    }

    fn revoke_permission(
        &mut self,
        request: &RoleRevokePermission,
        backend: &mut Backend,
    ) -> Result<(), Status> {
        let mut role = self.role(&request.role)?;
        let before = role.key_permission.len();
        let stays = |there: &Permission| there.key != request.key || there.range_end != request.range_end;
        role.key_permission.retain(stays);
        if role.key_permission.len() == before {
            return Err(error::PERMISSION_NOT_GRANTED);
        }
        self.put_role(role, backend);
        Ok(())
    }

    fn user(&self, name: &[u8]) -> Result<User, Status> {
        let known = self.users.get(name).ok_or(error::USER_NOT_FOUND)?;
        Ok(known.user.clone())
    }

    fn role(&self, name: &[u8]) -> Result<Role, Status> {
        let role = self.roles.get(name).ok_or(error::ROLE_NOT_FOUND)?;
        Ok(Role::clone(role))
    }

    fn users_with(&self, role: &[u8]) -> Vec<User> {
        let users = self.users.values().map(|known| &known.user);
        let with_role = users.filter(|user| user.roles.iter().any(|name| name == role));
        with_role.cloned().collect()
    }

    fn put_user(&mut self, user: User, backend: &mut Backend) {
        backend.put(schema::AUTH_USERS, &user.name, &user.encode_to_vec());
        self.users.insert(user.name.clone(), user.into());
    }

    fn put_role(&mut self, role: Role, backend: &mut Backend) {
        backend.put(schema::AUTH_ROLES, &role.name, &role.encode_to_vec());
        for user in self.users_with(&role.name) {
            self.users.insert(user.name.clone(), user.into());
        }
        self.roles.insert(role.name.clone(), role.into());
    }
}

/// Removes a role from a user, and returns whether the user had it.
fn take_role(user: &mut User, role: &[u8]) -> bool {
    let before = user.roles.len();
    user.roles.retain(|there| there != role);
    user.roles.len() < before
}

/// Matches Go's standard base64 encoding, which requires padding but ignores the unused bits after the last byte.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Decodes the base64 password hash in an entry. Entries written before etcd 3.5 contain the plaintext password
/// instead, and are refused.
fn hashed(password: &[u8], hashed: &[u8]) -> Result<Vec<u8>, Refusal> {
    if !password.is_empty() && hashed.is_empty() {
        return Err(Refusal::PlainPassword);
    }
    // Go's decoder ignores line breaks.
    let letters: Vec<u8> = hashed
        .iter()
        .copied()
        .filter(|byte| !b"\r\n".contains(byte))
        .collect();
    BASE64
        .decode(letters)
        .map_err(|_| Refusal::Client(error::AUTH_FAILED))
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn damaged(bucket: &'static str, name: &[u8], error: &prost::DecodeError) -> Error {
    Error::Corrupt {
        bucket,
        key: text(name),
        why: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_read_as_go_reads_it() {
        for (text, expected) in [
            ("", Some(&b""[..])),
            ("YQ==", Some(b"a")),
            ("YWI=", Some(b"ab")),
            ("YW\nJj\r\n", Some(b"abc")),
            ("YR==", Some(b"a")),
            ("JDJhJA==", Some(b"$2a$")),
            ("+/+/", Some(&[0xfb, 0xff, 0xbf])),
            ("YQ", None),
            ("YQ=", None),
            ("Y===", None),
            ("YQ==YQ==", None),
            ("YW-j", None),
        ] {
            let read = hashed(b"", text.as_bytes()).ok();
            assert_eq!(read.as_deref(), expected, "{text:?}");
        }
    }
}
