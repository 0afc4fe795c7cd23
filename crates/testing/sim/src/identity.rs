//! The users that clients act as. A client authenticates with a certificate's common name, with a token issued by any
//! member, or not at all. An administrator client changes users, roles and permissions throughout the run, and
//! sometimes disables authentication.

use std::sync::Arc;
use std::time::Duration;

use api::authpb::Permission;
use api::error::{self, Status};
use api::etcdserverpb as pb;
use api::method::Method;
use member::frontend::{Context, Credentials};
use prost::Message;
use types::LogIndex;

use crate::auth_model::{Caller, ROOT, Users};
use crate::client::Op;
use crate::plan::Plan;
use crate::secrets;

/// How many user names and role names the simulation uses, not counting `root`.
const NAMES: u8 = 3;

/// The key ranges used in permissions. The model requires each to start at a different key.
const RANGES: [(&str, &str); 6] = [
    ("k", "l"),
    ("k00", "k06"),
    ("k05", ""),
    ("k06", "l"),
    ("l", "u"),
    ("r", "s"),
];

/// The number of tokens that a client keeps.
const TOKENS_MAX: usize = 3;

/// The user of a request, and how it authenticates.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// Empty for a client without a user.
    pub user: String,
    /// The client's auth token, or `None` if it authenticates with a certificate instead.
    pub token: Option<String>,
}

impl Identity {
    pub fn certificate(user: &str) -> Identity {
        Identity {
            user: user.to_owned(),
            token: None,
        }
    }

    pub fn context(&self) -> Context {
        let certificate = self.token.is_none().then(|| self.user.as_str().into());
        let credentials = Credentials {
            token: self.token.clone(),
            common_name: certificate,
        };
        Context {
            credentials: (!self.user.is_empty()).then(|| Arc::new(credentials)),
            ..Context::default()
        }
    }

    /// The index of the log entry that granted this identity's simple token, or 0 if it has no simple token.
    pub fn granted_at(&self) -> LogIndex {
        let token = self.token.as_deref().unwrap_or_default();
        let before = token.split_once('.').and_then(|(_, index)| index.parse().ok());
        LogIndex(before.map_or(0, |before: u64| before + 1))
    }

    /// Returns the user that a member should identify from these credentials, given the current `users`, or the error
    /// it should report.
    pub fn caller(&self, users: &Users) -> Result<Caller, Status> {
        if !users.enabled || self.user.is_empty() {
            return Ok(Caller::default());
        }
        let revision = match &self.token {
            None => users.revision(),
            Some(token) => match secrets::claims(token) {
                Some(claims) => claims.revision,
                None if users.has_token(token, &self.user) => users.revision(),
                None => return Err(error::INVALID_AUTH_TOKEN),
            },
        };
        let user = self.user.clone();
        Ok(Caller { user, revision })
    }
}

/// The user of a client, with its tokens.
pub struct Account {
    rng: fastrand::Rng,
    user: String,
    uses_tokens: bool,
    /// The tokens that the client has kept, oldest first.
    tokens: Vec<String>,
    /// Whether a member has rejected the newest token.
    is_refused: bool,
    /// Whether the client is the administrator.
    pub is_administrator: bool,
}

impl Account {
    pub fn new(client: usize, plan: &Plan) -> Account {
        let mut rng = plan.rng(&format!("account {client}"));
        let (user, uses_tokens) = match rng.u8(0..8) {
            0..3 => (ROOT.to_owned(), false),
            3 => (ROOT.to_owned(), true),
            4 => (user(&mut rng), false),
            5 | 6 => (user(&mut rng), true),
            _ => (String::new(), false),
        };
        Account {
            rng,
            user,
            uses_tokens,
            tokens: Vec::new(),
            is_refused: false,
            is_administrator: false,
        }
    }

    pub fn of_administrator(plan: &Plan) -> Account {
        Account {
            rng: plan.rng("administrator"),
            user: ROOT.to_owned(),
            uses_tokens: false,
            is_administrator: true,
            ..Account::new(0, plan)
        }
    }

    /// The time until the administrator's next change.
    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(self.rng.u64(10..600))
    }

    /// The identity of the next request. Some requests use an older token.
    pub fn identity(&mut self) -> Identity {
        if !self.uses_tokens {
            return Identity::certificate(&self.user);
        }
        let newest = self.tokens.last().cloned();
        let token = match self.rng.u8(0..8) {
            0 => self.rng.choice(self.tokens.iter().cloned()),
            _ => newest,
        };
        match token {
            Some(_) => Identity {
                user: self.user.clone(),
                token,
            },
            None => Identity::default(),
        }
    }

    /// The next request that concerns users or tokens, if there is one.
    pub fn next_request(&mut self, users: &Users) -> Option<Op> {
        if self.is_administrator {
            return Some(change(users, &mut self.rng));
        }
        if !users.enabled {
            return None;
        }
        if self.uses_tokens && (self.is_refused || self.tokens.is_empty()) && self.rng.bool() {
            self.is_refused = false;
            let password = users.password(&self.user).filter(|_| self.rng.u8(0..8) > 0);
            return Some(Op::Authenticate(pb::AuthenticateRequest {
                name: self.user.clone(),
                password: password.unwrap_or_else(|| "guessed".to_owned()),
            }));
        }
        // Most clients may not change users, so most of these requests are rejected.
        (self.rng.u8(0..60) == 0).then(|| change(users, &mut self.rng))
    }

    /// Stores a new token.
    pub fn granted(&mut self, token: String) {
        self.tokens.push(token);
        if self.tokens.len() > TOKENS_MAX {
            self.tokens.remove(0);
        }
    }

    /// Notes that a request was rejected. Like etcd's clients, the client gets a new token if that may help.
    pub fn refused(&mut self, status: &Status) {
        self.is_refused |= [error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION].contains(status);
    }
}

fn user(rng: &mut fastrand::Rng) -> String {
    format!("u{}", rng.u8(0..NAMES))
}

/// Builds the `Op` for an Auth request, along with the raft log entry that the request should produce.
macro_rules! op {
    ($method:ident, $field:ident, $request:expr) => {{
        let request = $request;
        let message = request.encode_to_vec().into();
        let mut entry = Box::<pb::InternalRaftRequest>::default();
        entry.$field = Some(request);
        Op::Users(Method::$method, message, entry)
    }};
}

/// Generates the next request that changes users or roles. The first requests set up the root user and enable
/// authentication.
fn change(users: &Users, rng: &mut fastrand::Rng) -> Op {
    let root = users.users.get(ROOT);
    let has_root = root.is_some_and(|roles| roles.contains(ROOT));
    let (name, role) = match has_root {
        true => (user(rng), format!("r{}", rng.u8(0..NAMES))),
        false => (ROOT.to_owned(), ROOT.to_owned()),
    };
    // Each password is used once, so a different hash always means a different password.
    let (password, hashed_password) = (format!("{:x}", rng.u64(..)), String::new());
    let (key, range_end) = RANGES[rng.usize(0..RANGES.len())];
    let (key, range_end) = (key.into(), range_end.into());
    match rng.u8(0..32) {
        0..9 if has_root && !users.enabled => op!(AuthEnable, auth_enable, pb::AuthEnableRequest {}),
        _ if !users.users.contains_key(&name) => {
            let added = pb::AuthUserAddRequest {
                name,
                password,
                hashed_password,
                options: None,
            };
            op!(UserAdd, auth_user_add, added)
        }
        _ if has_root && !users.roles.contains_key(&role) => {
            op!(RoleAdd, auth_role_add, pb::AuthRoleAddRequest { name: role })
        }
        kind if kind >= 24 || !has_root => {
            let granted = pb::AuthUserGrantRoleRequest { user: name, role };
            op!(UserGrantRole, auth_user_grant_role, granted)
        }
        0 => op!(AuthDisable, auth_disable, pb::AuthDisableRequest {}),
        1 => op!(UserDelete, auth_user_delete, pb::AuthUserDeleteRequest { name }),
        2 => op!(RoleDelete, auth_role_delete, pb::AuthRoleDeleteRequest { role }),
        3 | 4 => {
            let changed = pb::AuthUserChangePasswordRequest {
                name,
                password,
                hashed_password,
            };
            op!(UserChangePassword, auth_user_change_password, changed)
        }
        5..9 => {
            let revoked = pb::AuthUserRevokeRoleRequest { name, role };
            op!(UserRevokeRole, auth_user_revoke_role, revoked)
        }
        9..16 => {
            let revoked = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            op!(RoleRevokePermission, auth_role_revoke_permission, revoked)
        }
        _ => {
            let perm = Some(Permission {
                perm_type: rng.i32(0..3),
                key,
                range_end,
            });
            let granted = pb::AuthRoleGrantPermissionRequest { name: role, perm };
            op!(RoleGrantPermission, auth_role_grant_permission, granted)
        }
    }
}
