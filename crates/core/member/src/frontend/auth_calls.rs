//! Handles calls to the Auth service, which manages users and roles and issues tokens.
//!
//! Users and roles are part of the replicated state, so most calls simply become proposals. The frontend hashes or
//! checks any password first, so that plaintext passwords never reach the raft log. Password hashing is deliberately
//! slow, so it runs in jobs on a pool thread, one job at a time for each front thread.
//! [`password_queue`](super::password_queue) decides the order of these jobs.

use std::net::IpAddr;
use std::sync::Arc;

use api::auth::{Claims, Secrets};
use api::error::{self, Status};
use api::etcdserverpb as pb;
use api::method::Method;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message;
use state_machine::Caller;

use super::calls::{Answer, decode};
use super::identity::{auth_of, binding};
use super::linearizable::Read;
use super::{Context, Frontend, Outcome, Token, WaitFor};
use crate::router::JobKind;
use crate::shared::password_sources::Source;

/// bcrypt ignores all bytes after the 72nd.
const PASSWORD_CHARS_MAX: usize = 72;

/// Field numbers in an `InternalRaftRequest`.
pub(super) mod field {
    pub(super) const AUTH_ENABLE: u32 = 1000;
    pub(super) const AUTH_DISABLE: u32 = 1011;
    pub(crate) const AUTHENTICATE: u32 = 1012;
    pub(super) const AUTH_STATUS: u32 = 1013;
    pub(super) const USER_ADD: u32 = 1100;
    pub(super) const USER_DELETE: u32 = 1101;
    pub(super) const USER_GET: u32 = 1102;
    pub(super) const USER_CHANGE_PASSWORD: u32 = 1103;
    pub(super) const USER_GRANT_ROLE: u32 = 1104;
    pub(super) const USER_REVOKE_ROLE: u32 = 1105;
    pub(super) const USER_LIST: u32 = 1106;
    pub(super) const ROLE_LIST: u32 = 1107;
    pub(super) const ROLE_ADD: u32 = 1200;
    pub(super) const ROLE_DELETE: u32 = 1201;
    pub(super) const ROLE_GET: u32 = 1202;
    pub(super) const ROLE_GRANT_PERMISSION: u32 = 1203;
    pub(super) const ROLE_REVOKE_PERMISSION: u32 = 1204;
}

/// An operation on a password or a token, which runs as a background job.
pub(super) enum Secret {
    /// Hashes a password.
    Hash { password: String },
    /// Compares a password with its hash. If the user doesn't exist, `hash` is `None` and the job hashes an empty
    /// password instead. That takes just as long, so response times don't reveal which users exist.
    Check { password: String, hash: Option<Bytes> },
    /// Signs a token.
    Sign(Claims),
}

/// The result of a [`Secret`].
enum SecretResult {
    /// The new password hash.
    Hashed(Result<String, Status>),
    /// The result of a password check, which is `None` if the password is wrong. Otherwise it is the prefix for a
    /// simple token, or an empty string if the member issues signed tokens.
    Checked(Option<String>),
    /// The signed token.
    Signed(Result<String, Status>),
}

impl Secret {
    fn run(self, secrets: &dyn Secrets) -> SecretResult {
        match self {
            Secret::Hash { password } => SecretResult::Hashed(secrets.hash_password(&password)),
            Secret::Check { password, hash } => {
                let is_right = match hash {
                    Some(hash) => secrets.is_password(&password, &hash),
                    None => {
                        // Hash an empty password instead of the client's. An overlong password would be rejected
                        // immediately, and the quick response would reveal that the user doesn't exist.
                        let _ = secrets.hash_password("");
                        false
                    }
                };
                SecretResult::Checked(is_right.then(|| secrets.token_prefix().unwrap_or_default()))
            }
            Secret::Sign(claims) => SecretResult::Signed(secrets.sign(&claims)),
        }
    }
}

/// A request that is waiting for a job to hash a password, check a password or sign a token.
#[derive(Debug)]
pub(super) enum PasswordRequest {
    /// UserAdd.
    Add(pb::AuthUserAddRequest, Caller),
    /// UserChangePassword.
    Change(pb::AuthUserChangePasswordRequest, Caller),
    /// Authenticate: checks the password.
    Check(LoginAttempt),
    /// See [`Context::only_checks_password`].
    OnlyCheck(LoginAttempt),
    /// An `Authenticate` call that is waiting for its token to be signed. Holds the response, which is complete except
    /// for the token.
    Sign(pb::AuthenticateResponse),
}

/// A login in progress: the user name that the client gave, and the stored hash that its password is checked against.
#[derive(Clone, Debug)]
pub(super) struct LoginAttempt {
    /// The budget of the connection, which stops counting as anonymous once the password is right.
    memory: budget::Budget,
    name: String,
    hash: Bytes,
    source: Source,
}

impl Frontend {
    /// Handles a call to the Auth service.
    pub(super) fn auth_call(
        &mut self,
        token: Token,
        method: Method,
        raw: Bytes,
        context: &Context,
    ) -> Answer {
        macro_rules! propose {
            ($field:ident, $request:ident) => {
                self.propose(token, field::$field, &decode::<pb::$request>(raw)?, context)
            };
        }
        match method {
            Method::AuthEnable => propose!(AUTH_ENABLE, AuthEnableRequest),
            Method::AuthDisable => propose!(AUTH_DISABLE, AuthDisableRequest),
            Method::AuthStatus => propose!(AUTH_STATUS, AuthStatusRequest),
            Method::UserDelete => propose!(USER_DELETE, AuthUserDeleteRequest),
            Method::UserGet => propose!(USER_GET, AuthUserGetRequest),
            Method::UserList => propose!(USER_LIST, AuthUserListRequest),
            Method::UserGrantRole => propose!(USER_GRANT_ROLE, AuthUserGrantRoleRequest),
            Method::UserRevokeRole => propose!(USER_REVOKE_ROLE, AuthUserRevokeRoleRequest),
            Method::RoleAdd => {
                let request: pb::AuthRoleAddRequest = decode(raw)?;
                state_machine::Auth::check_name(request.name.as_bytes())?;
                self.propose(token, field::ROLE_ADD, &request, context)
            }
            Method::RoleDelete => propose!(ROLE_DELETE, AuthRoleDeleteRequest),
            Method::RoleGet => propose!(ROLE_GET, AuthRoleGetRequest),
            Method::RoleList => propose!(ROLE_LIST, AuthRoleListRequest),
            Method::RoleGrantPermission => propose!(ROLE_GRANT_PERMISSION, AuthRoleGrantPermissionRequest),
            Method::RoleRevokePermission => propose!(ROLE_REVOKE_PERMISSION, AuthRoleRevokePermissionRequest),
            Method::Authenticate => {
                let request: pb::AuthenticateRequest = decode(raw)?;
                if context.only_checks_password {
                    let (attempt, secret) = self.attempt(request, context.client, context.memory.clone())?;
                    let source = attempt.source.clone();
                    let what = WaitFor::PasswordRequest(Box::new(PasswordRequest::OnlyCheck(attempt)));
                    let id = self.wait(token, what, self.consensus_deadline(context));
                    self.queue_password(&source, id, secret);
                    return Ok(Outcome::Pending);
                }
                let read = Read::Authenticate(Box::new(request), context.client, context.memory.clone());
                Ok(self.read_linearizable(token, read, context))
            }
            Method::UserAdd => {
                let mut request: pb::AuthUserAddRequest = decode(raw)?;
                state_machine::Auth::check_name(request.name.as_bytes())?;
                if request.options.is_some_and(|options| options.no_password) {
                    request.password.clear();
                    return self.propose(token, field::USER_ADD, &request, context);
                }
                let password = std::mem::take(&mut request.password);
                let login = PasswordRequest::Add(request, context.caller.clone());
                self.hash(token, password, login, context)
            }
            Method::UserChangePassword => {
                let mut request: pb::AuthUserChangePasswordRequest = decode(raw)?;
                let password = std::mem::take(&mut request.password);
                if password.is_empty() {
                    return self.propose(token, field::USER_CHANGE_PASSWORD, &request, context);
                }
                let login = PasswordRequest::Change(request, context.caller.clone());
                self.hash(token, password, login, context)
            }
            _ => Err(super::calls::not_implemented(method)),
        }
    }

    /// Queues a job to hash a new password, provided that the caller may manage users. The permission is checked again
    /// when the entry is applied.
    fn hash(&mut self, token: Token, password: String, login: PasswordRequest, context: &Context) -> Answer {
        auth_of(&self.views.peek())?.check_root(&context.caller)?;
        let user = String::from_utf8_lossy(&context.caller.user).into_owned();
        let deadline = self.consensus_deadline(context);
        let id = self.wait(token, WaitFor::PasswordRequest(Box::new(login)), deadline);
        self.queue_password(&Source::new(context.client, user), id, Secret::Hash { password });
        Ok(Outcome::Pending)
    }

    fn queue_password(&mut self, source: &Source, id: u64, secret: Secret) {
        let sources = &self.shared.password_sources;
        if let Some(refused) = self.passwords.push(sources, source, id, secret) {
            self.finish(refused, Err(error::REQUEST_TOO_MANY_REQUESTS));
        }
        self.next_password();
    }

    /// Queues the password check for a pending `Authenticate` call. The call has already waited like a linearizable
    /// read, so this member knows every user that existed when the call arrived.
    pub(super) fn check_password(
        &mut self,
        id: u64,
        request: pb::AuthenticateRequest,
        client: Option<IpAddr>,
        memory: budget::Budget,
    ) -> Result<(), Status> {
        let (attempt, secret) = self.attempt(request, client, memory)?;
        let source = attempt.source.clone();
        if let Some(waiting) = self.waiting.get_mut(&id) {
            waiting.what = WaitFor::PasswordRequest(Box::new(PasswordRequest::Check(attempt)));
        }
        self.queue_password(&source, id, secret);
        Ok(())
    }

    fn attempt(
        &self,
        request: pb::AuthenticateRequest,
        client: Option<IpAddr>,
        memory: budget::Budget,
    ) -> Result<(LoginAttempt, Secret), Status> {
        let view = self.views.peek();
        let auth = auth_of(&view)?;
        let found = auth.password_hash(request.name.as_bytes());
        if found == Err(error::AUTH_NOT_ENABLED) {
            return Err(error::AUTH_NOT_ENABLED);
        }
        // Only root gets this specific error, which etcdctl relies on to warn about a lockout. It doesn't reveal
        // whether a user exists, because root always exists while authentication is on.
        if request.name == "root" && auth.lacks_password(b"root") {
            return Err(error::NO_PASSWORD_USER);
        }
        let hash = found.ok();
        let user = match &hash {
            Some(_) => request.name.clone(),
            None => String::new(),
        };
        let attempt = LoginAttempt {
            name: request.name,
            hash: hash.clone().unwrap_or_default(),
            source: Source::new(client, user),
            memory,
        };
        // Truncate the password to bound memory use, because it stays in the queue even after its call has ended.
        let password = request.password.chars().take(PASSWORD_CHARS_MAX).collect();
        Ok((attempt, Secret::Check { password, hash }))
    }

    /// Starts the next password job unless one is already running, skipping requests whose clients have gone.
    fn next_password(&mut self) {
        while self.passwords.running.is_none()
            && let Some((id, secret)) = self.passwords.pop()
        {
            if self.waiting.contains_key(&id) {
                self.passwords.running = Some(id);
                self.push_secret(id, secret);
            }
        }
    }

    fn push_secret(&mut self, id: u64, secret: Secret) {
        let secrets = Arc::clone(&self.shared.secrets);
        self.push_job(JobKind::Password, move || {
            let done = secret.run(&*secrets);
            move |frontend: &mut Frontend| frontend.secret_done(id, done)
        });
    }

    /// Continues a request after its password or token job has finished.
    fn secret_done(&mut self, id: u64, done: SecretResult) {
        if self.passwords.running == Some(id) {
            self.passwords.running = None;
            self.next_password();
        }
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return;
        };
        let WaitFor::PasswordRequest(login) = std::mem::replace(&mut waiting.what, WaitFor::Done) else {
            return;
        };
        let proposed = match (*login, done) {
            (PasswordRequest::Add(mut request, caller), SecretResult::Hashed(Ok(hash))) => {
                request.hashed_password = STANDARD.encode(hash);
                self.propose_waiting(id, field::USER_ADD, &request, &caller)
            }
            (PasswordRequest::Change(mut request, caller), SecretResult::Hashed(Ok(hash))) => {
                request.hashed_password = STANDARD.encode(hash);
                self.propose_waiting(id, field::USER_CHANGE_PASSWORD, &request, &caller)
            }
            (PasswordRequest::Check(attempt), SecretResult::Checked(Some(simple_token))) => {
                self.shared.password_sources.succeeded(&attempt.source);
                attempt.memory.log_in();
                let request = pb::InternalAuthenticateRequest {
                    name: attempt.name.clone(),
                    simple_token,
                    ..pb::InternalAuthenticateRequest::default()
                };
                waiting.what = WaitFor::Granted(Box::new(attempt));
                self.propose_waiting(id, field::AUTHENTICATE, &request, &Caller::default())
            }
            (PasswordRequest::OnlyCheck(attempt), SecretResult::Checked(Some(_))) => {
                self.shared.password_sources.succeeded(&attempt.source);
                return self.finish(id, Ok(attempt.hash));
            }
            (PasswordRequest::Sign(mut answer), SecretResult::Signed(Ok(token))) => {
                answer.token = token;
                return self.finish(id, Ok(answer.encode_to_vec().into()));
            }
            (_, SecretResult::Hashed(Err(status)) | SecretResult::Signed(Err(status))) => Err(status),
            _ => Err(error::AUTH_FAILED),
        };
        if let Err(status) = proposed {
            self.finish(id, Err(status));
        }
    }

    /// Continues a login after its `Authenticate` entry has been applied. A simple token is already in the response,
    /// whereas a signed token needs another job.
    pub(super) fn token_granted(&mut self, id: u64, attempt: &LoginAttempt, result: Result<Bytes, Status>) {
        let result = result.and_then(|answer| {
            let view = self.views.load();
            let auth = auth_of(&view)?;
            // Reject the login if the password has changed since we checked it.
            if auth.password_hash(attempt.name.as_bytes())? != attempt.hash {
                return Err(error::AUTH_FAILED);
            }
            Ok((answer, auth.revision()))
        });
        let (answer, revision) = match result {
            Ok(granted) => granted,
            Err(status) => return self.finish_as(id, Err(status), true),
        };
        if !self.shared.signs_tokens {
            return self.finish_as(id, Ok(answer), true);
        }
        let Ok(answer) = pb::AuthenticateResponse::decode(answer) else {
            return self.finish_as(id, Err(error::AUTH_FAILED), true);
        };
        let claims = Claims {
            user: attempt.name.clone(),
            revision,
            binding: Some(binding(self.config.cluster_id, &attempt.hash)),
        };
        if let Some(waiting) = self.waiting.get_mut(&id) {
            waiting.what = WaitFor::PasswordRequest(Box::new(PasswordRequest::Sign(answer)));
            self.push_secret(id, Secret::Sign(claims));
        }
    }
}
