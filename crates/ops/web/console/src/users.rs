//! The API call behind the Users page, which lists users, roles and permissions. As in etcd's API, only root may see
//! them. Password hashes are never read here.

use api::authpb::Permission;
use api::authpb::permission::Type;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use usage_stats::KeyRange;

use crate::context::Context;
use crate::error::Error;
use crate::figures::names;
use crate::wire::escape;

/// The number of users, and of roles, in one response. The others can be found with a filter.
const ROWS_MAX: usize = 200;
/// The number of roles that are listed for a user, and of users and permissions that are listed for a role.
const ITEMS_MAX: usize = 50;
/// Longer user and role names are truncated.
const NAME_BYTES_MAX: usize = 256;

#[derive(Deserialize)]
pub(crate) struct UsersRequest {
    /// Selects the users and roles whose names contain this text, ignoring the case of ASCII letters.
    filter: Option<String>,
}

pub(crate) fn users(context: &Context<'_>, request: UsersRequest) -> Result<Value, Error> {
    let auth = &context.auth;
    let filter = request.filter.unwrap_or_default().to_ascii_lowercase();
    let matches = |name: &&Bytes| {
        String::from_utf8_lossy(name)
            .to_ascii_lowercase()
            .contains(&filter)
    };
    let roles_of = |user: &Bytes| auth.roles_of(user).unwrap_or_default();
    let user = |user: &Bytes| {
        json!({
            "name": name(user),
            "has_password": !auth.lacks_password(user),
            "roles": first(roles_of(user).iter(), ITEMS_MAX, name),
        })
    };
    let role = |role: &Bytes| {
        let holders = auth.user_names().filter(|user| roles_of(user).contains(role));
        let permissions = auth.permissions_of(role).unwrap_or_default();
        json!({
            "name": name(role),
            "users": first(holders, ITEMS_MAX, name),
            "permissions": first(permissions.iter(), ITEMS_MAX, permission),
        })
    };
    Ok(json!({
        "is_enabled": auth.is_enabled(),
        "users": first(auth.user_names().filter(matches), ROWS_MAX, user),
        "roles": first(auth.role_names().filter(matches), ROWS_MAX, role),
    }))
}

/// Describes the first `rows_max` items, and counts all of them.
fn first<T>(mut items: impl Iterator<Item = T>, rows_max: usize, describe: impl Fn(T) -> Value) -> Value {
    let rows: Vec<Value> = items.by_ref().take(rows_max).map(describe).collect();
    json!({"count": rows.len() + items.count(), "rows": rows})
}

fn name(name: &Bytes) -> Value {
    match name
        .get(..NAME_BYTES_MAX)
        .filter(|start| start.len() < name.len())
    {
        Some(start) => json!(escape(start) + "…"),
        None => json!(escape(name)),
    }
}

fn permission(permission: &Permission) -> Value {
    let access = match Type::try_from(permission.perm_type) {
        Ok(Type::Read) => "read",
        Ok(Type::Write) => "write",
        Ok(Type::Readwrite) => "read and write",
        Err(_) => "none",
    };
    let range = match KeyRange::new(&permission.key, &permission.range_end) {
        KeyRange::From(key) if key.is_empty() => KeyRange::Prefix(key),
        range => range,
    };
    json!({"access": access, "range": names::range(&range)})
}
