//! Works out which user sent a request, from its auth token or from the client certificate of its connection.
//!
//! A client may log in at one member and use the token at another, which may not have applied the login's entry yet.
//! Instead of rejecting such a token straight away, we postpone the request until this member has applied all that was
//! committed when it arrived. Privileged requests use the same mechanism to wait for up-to-date users and roles.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Code, Status};
use api::method::Method;
use bytes::Bytes;
use mvcc::View;
use sha2::{Digest, Sha256};
use state_machine::{Auth, Caller};
use types::LogIndex;

use super::preliminary_read::PreliminaryRead;
use super::{Attribution, Context, Ending, Frontend, Outcome, Output, Token, WaitFor};

/// The credentials of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The auth token from the gRPC metadata: either `token`, or `authorization` without its `Bearer` prefix.
    pub token: Option<String>,
    /// The common name of the client certificate, if `--client-cert-auth` demands one. Ignored if there is a token.
    pub common_name: Option<Arc<str>>,
}

/// At most this many verified tokens are remembered.
const SIGNED_MAX: usize = 1024;

/// A cache of signed tokens that were already verified. It is cleared every second, so each signature is checked about
/// once per second. It is also cleared when the auth revision changes.
#[derive(Debug, Default)]
pub(super) struct VerifiedTokens {
    second: u64,
    /// The auth revision at which the cached tokens were verified.
    revision: u64,
    callers: HashMap<String, Verified>,
}

#[derive(Clone, Debug)]
struct Verified {
    caller: Caller,
    /// Whether the token was issued for another password hash than the one that this member has.
    has_other_hash: bool,
}

/// Computes the claim that ties a signed token to this cluster and to the user's current password. The password hash
/// contains a random salt, so the claim doesn't help anyone guess the password.
pub(super) fn binding(cluster_id: u64, password_hash: &[u8]) -> String {
    format!(
        "{cluster_id:x}.{}",
        gocompat::hex(&Sha256::digest(password_hash)[..16])
    )
}

/// The same claim as Mainstay 1.2 computes it.
pub(super) fn old_binding(cluster_id: u64, password_hash: &[u8]) -> String {
    gocompat::hex(&Sha256::digest([&cluster_id.to_be_bytes(), password_hash].concat())[..16])
}

/// The user of a request.
pub(super) enum Identity {
    Known(Caller),
    /// The request's token may come from a member that is ahead of this one.
    NotKnownYet,
}

/// The reason, if any, for which a call has already been postponed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    No,
    ForToken,
    ForUsers,
}

/// A request that is waiting either for the entry that grants its token, or for up-to-date users and roles.
#[derive(Debug)]
pub(super) struct Postponed {
    /// The method and context of a unary call, or `None` if the postponed request is a stream message.
    call: Option<(Method, Context)>,
    message: Bytes,
}

impl Postponed {
    /// When the client of a unary call gives up. Its write must not be proposed after that.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.call.as_ref()?.1.deadline
    }
}

/// The users and roles in a view.
pub(super) fn auth_of(view: &View) -> Result<&Auth, Status> {
    const MISSING: Status = Status::new(Code::Internal, "mainstay: users are not known yet");
    let shared = state_machine::Shared::of(view).ok_or(MISSING)?;
    Ok(&shared.auth)
}

impl Frontend {
    /// Identifies the user of a request. A client without credentials gets an empty user name, and later checks decide
    /// whether that is allowed. `waited` is true if the request has already waited for the entry that grants its token.
    pub(super) fn identify(&mut self, context: &Context, waited: bool) -> Result<Identity, Status> {
        if context.credentials.is_none() {
            return Ok(Identity::Known(Caller::default()));
        }
        let view = self.views.load();
        self.identify_in(&view, context.credentials.as_deref(), waited)
    }

    /// Like `identify`, but uses the users and roles in `view`.
    pub(super) fn identify_in(
        &mut self,
        view: &View,
        credentials: Option<&Credentials>,
        waited: bool,
    ) -> Result<Identity, Status> {
        let Some(credentials) = credentials else {
            return Ok(Identity::Known(Caller::default()));
        };
        let auth = auth_of(view)?;
        if !auth.is_enabled() {
            return Ok(Identity::Known(Caller::default()));
        }
        let revision = auth.revision();
        let Some(token) = &credentials.token else {
            let user = match &credentials.common_name {
                // An empty common name is harmless, because no user can have an empty name.
                Some(name) => Bytes::copy_from_slice(name.as_bytes()),
                None => return Ok(Identity::Known(Caller::default())),
            };
            return Ok(Identity::Known(Caller { user, revision }));
        };
        if self.shared.signs_tokens {
            return self.identify_signed(token, view, waited);
        }
        if let Some(user) = self.shared.tokens.use_token(token, self.now) {
            // Refuse user names that aren't UTF-8. etcd 3.7 members can't decode an entry containing one, and exit.
            if std::str::from_utf8(&user).is_err() {
                return Err(self.refuse_token(token));
            }
            return Ok(Identity::Known(Caller { user, revision }));
        }
        let before = token.split_once('.').and_then(|(_, index)| index.parse().ok());
        match before.map(LogIndex) {
            Some(before) if !waited && view.applied_index <= before => Ok(Identity::NotKnownYet),
            _ => Err(self.refuse_token(token)),
        }
    }

    /// Marks the connection's memory budget as logged in if the credentials are valid or authentication is off. Call
    /// this as soon as the request headers arrive, so that a user's request body isn't read under the limits for
    /// anonymous clients.
    pub fn note_login(&self, context: &Context, now: Instant) {
        if !context.memory.is_anonymous() {
            return;
        }
        let is_valid = |credentials: &Arc<Credentials>| match &credentials.token {
            None => credentials.common_name.is_some(),
            Some(token) if self.shared.signs_tokens => self.shared.secrets.verify(token).is_some(),
            Some(token) => self.shared.tokens.use_token(token, now).is_some(),
        };
        if !self.is_auth_enabled() || context.credentials.as_ref().is_some_and(is_valid) {
            context.memory.log_in();
        }
    }

    fn refuse_token(&self, token: &str) -> Status {
        self.shared.secrets.on_refused(token);
        error::INVALID_AUTH_TOKEN
    }

    /// Identifies the user of a signed token.
    ///
    /// A token that was issued by another cluster, or that has an auth revision from the future, has to be refused
    /// here, before anything is proposed. The apply stage can't refuse it, because it must apply entries exactly as
    /// etcd does, and etcd accepts any token that isn't too old.
    fn identify_signed(&mut self, token: &str, view: &View, waited: bool) -> Result<Identity, Status> {
        let auth = auth_of(view)?;
        let Verified {
            caller,
            has_other_hash,
        } = self.verify(token, auth)?;
        match caller.revision.cmp(&auth.revision()) {
            Ordering::Greater if !waited => Ok(Identity::NotKnownYet),
            Ordering::Greater => Err(error::AUTH_OLD_REVISION),
            // We only compare hashes if the users have changed since the login. Under etcd 3.4 each member chose its own
            // salt, so one password can have several hashes.
            Ordering::Less if has_other_hash => Err(error::AUTH_OLD_REVISION),
            Ordering::Less | Ordering::Equal => Ok(Identity::Known(caller)),
        }
    }

    fn verify(&mut self, token: &str, auth: &Auth) -> Result<Verified, Status> {
        let second = self.now.since_start().as_secs();
        let is_outdated = self.verified.second != second || self.verified.revision != auth.revision();
        if is_outdated || self.verified.callers.len() >= SIGNED_MAX {
            (self.verified.second, self.verified.revision) = (second, auth.revision());
            self.verified.callers.clear();
        }
        if let Some(verified) = self.verified.callers.get(token) {
            return Ok(verified.clone());
        }
        let claims = self.shared.secrets.verify(token);
        let claims = claims.ok_or_else(|| self.refuse_token(token))?;
        let cluster_id = self.config.cluster_id;
        let hash = auth.password_hash(claims.user.as_bytes()).ok();
        let has_other_hash = match claims.binding {
            Some(claimed) if claimed.starts_with(&format!("{cluster_id:x}.")) => {
                hash.is_none_or(|hash| binding(cluster_id, &hash) != claimed)
            }
            Some(claimed) if hash.is_none_or(|hash| old_binding(cluster_id, &hash) != claimed) => {
                return Err(self.refuse_token(token));
            }
            _ => false,
        };
        let caller = Caller {
            user: claims.user.into(),
            revision: claims.revision,
        };
        let verified = Verified {
            caller,
            has_other_hash,
        };
        self.verified.callers.insert(token.to_owned(), verified.clone());
        Ok(verified)
    }

    pub(super) fn attribute_to(&mut self, token: Token, caller: &Caller) {
        if !caller.user.is_empty() {
            self.attribute(|| Attribution::User(token, caller.user.clone()));
        }
    }

    /// The caller that a request would run as, unless its token is refused.
    pub fn caller_of(&mut self, context: &Context, now: Instant) -> Option<Caller> {
        self.set_time(now);
        match self.identify(context, true) {
            Ok(Identity::Known(caller)) => Some(caller),
            _ => None,
        }
    }

    /// The name of the user whose valid token a request carries, if authentication is on.
    pub fn user_of(&mut self, context: &Context) -> Option<Arc<str>> {
        match self.identify(context, true) {
            Ok(Identity::Known(caller)) if !caller.user.is_empty() => {
                str::from_utf8(&caller.user).ok().map(Arc::from)
            }
            _ => None,
        }
    }

    /// Postpones a call until this member has applied everything that was committed when the call arrived. The call is
    /// then authorized again, against users and roles that are known to be up to date.
    pub(super) fn confirm_users(
        &mut self,
        token: Token,
        method: Method,
        message: Bytes,
        context: Context,
    ) -> Outcome {
        let deadline = self.consensus_deadline(&context);
        let patience = if self.changes_voters(method, &message) {
            // A leader that has just died still counts as healthy when we check that the quorum will hold.
            Duration::ZERO
        } else {
            self.config.election_timeout
        };
        let read = PreliminaryRead::begin(&self.shared.raft_status, self.now, patience);
        let call = Some((method, context));
        let what = WaitFor::CurrentUsers(Box::new(Postponed { call, message }), read);
        let id = self.wait(token, what, deadline);
        self.wait_for_commits(id);
        self.resume();
        Outcome::Pending
    }

    /// Postpones a call until this member knows whether its token is valid.
    pub(super) fn postpone_call(
        &mut self,
        token: Token,
        method: Method,
        message: Bytes,
        context: Context,
    ) -> Outcome {
        let call = Some((method, context));
        self.postpone(token, Postponed { call, message });
        Outcome::Pending
    }

    /// Postpones a stream message until this member knows whether its token is valid. The stream accepts no other
    /// messages in the meantime.
    pub(super) fn postpone_message(&mut self, token: Token, message: Bytes) {
        self.postpone(token, Postponed { call: None, message });
    }

    fn postpone(&mut self, token: Token, postponed: Postponed) {
        let until = self.read_deadline(postponed.deadline());
        let id = self.wait(token, WaitFor::Grant(Box::new(postponed)), Some(until));
        self.wait_for_commits(id);
        self.resume();
    }

    /// Continues the postponed requests whose entry has been applied or whose wait has timed out.
    pub(super) fn resume(&mut self) {
        while let Some(id) = self.granted.pop() {
            if let Some(WaitFor::CurrentUsers(_, read)) = self.waiting.get(&id).map(|it| &it.what)
                && let Err(status) = read.check(&self.shared.raft_status, self.now)
            {
                self.finish(id, Err(status));
            }
            let Some(waiting) = self.forget(id) else { continue };
            let token = waiting.caller;
            let (postponed, waited) = match waiting.what {
                WaitFor::Grant(postponed) => (postponed, Waited::ForToken),
                WaitFor::CurrentUsers(postponed, _) => (postponed, Waited::ForUsers),
                _ => continue,
            };
            let Postponed { call, message } = *postponed;
            let Some((method, context)) = call else {
                self.take_message(token, message, true);
                self.outputs.push_back(Output::Wake(token));
                continue;
            };
            if let Outcome::Done(result) = self.take_call(token, method, message, context, waited) {
                self.outputs.push_back(Output::Reply {
                    token,
                    result,
                    ending: Ending::Other,
                });
            }
        }
    }
}
