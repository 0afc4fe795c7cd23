//! Identifies the user behind a request and checks their permissions.
//!
//! Every handler receives a [`Context`], which is its only way to reach the member. The only way to get a context is
//! [`Context::authorize`], so a handler can't forget the check that its route requires.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use ::state_machine::{Auth, Caller};
use api::authpb::permission::Type;
use api::method::Method;
use bytes::Bytes;
use config::{ConsoleMode, ConsoleSettings};
use doctor::Severity;
use gocompat::log::LogLine;
use http::HeaderMap;
use mutex::lock;
use prost::Message;
use serde::de::DeserializeOwned;
use types::{MemberId, Revision};

use crate::error::{Error, Kind};
use crate::events::EventKind;
use crate::guard::{cookie, header};
use crate::peers::PeerReport;
use crate::sessions::Grant;
use crate::source::{Connection, Member};
use crate::state::State;
use crate::wire::escape;

/// The header that carries the editing token. Unlike a cookie, which all tabs share, it enables editing in only one
/// tab.
pub(crate) const EDITING_HEADER: &str = "x-mainstay-editing";

/// What a route requires of the client. While authentication is off, every client counts as a signed-in root user, just
/// as in gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// No requirement. This is for the routes that a client needs in order to sign in.
    Nothing,
    /// Any user. The handler checks the permissions on keys.
    SignedIn,
    /// The root role.
    Root,
    /// A user who has switched editing on. Permissions on keys are checked by the member when it runs the call.
    Editing,
}

/// Everything that a handler needs to serve one request.
pub(crate) struct Context<'a> {
    pub member: &'a dyn Member,
    pub settings: &'a ConsoleSettings,
    pub state: &'a State,
    pub connection: &'a Connection,
    pub view: Arc<mvcc::View>,
    /// The users and roles in `view`.
    pub auth: Arc<Auth>,
    pub caller: Caller,
    pub now_ms: u64,
    pub session: Option<Grant>,
    /// The client's session token, or an empty string if it has no session.
    pub session_token: &'a str,
    /// The editing token as the client sent it. It has not been validated.
    pub editing_token: &'a str,
    /// The `Set-Cookie` header of the response.
    pub new_cookie: OnceLock<String>,
    right: Right,
    /// The smallest range with all the keys that the handler has looked at. Its end is as in [`Context::readable`].
    read: Mutex<Option<KeyRange>>,
}

type KeyRange = (Vec<u8>, Option<Vec<u8>>);

impl<'a> Context<'a> {
    /// Identifies the user, and fails unless the user has `right`. This is the only way to create a context.
    pub fn authorize(
        state: &'a State,
        member: &'a dyn Member,
        connection: &'a Connection,
        headers: &'a HeaderMap,
        right: Right,
    ) -> Result<Context<'a>, Error> {
        let view = member.view();
        let auth = ::state_machine::Shared::of(&view).map(|shared| shared.auth.clone());
        let auth = auth.ok_or_else(|| {
            Error::new(
                Kind::Unavailable,
                "The member is still starting. Try again in a \
            moment.",
            )
        })?;
        let session_token = cookie(headers, &cookie_name(member, connection)).unwrap_or_default();
        let extends = !headers.contains_key("x-mainstay-idle");
        let session = lock(&state.sessions)
            .signed_in
            .find(session_token, extends, Instant::now());
        // A session ends when the user's password hash changes. Every hash has a fresh salt, so this also catches a
        // user who was deleted and added again with the same password.
        let session = session.filter(|session| {
            let user = session.user.as_deref().unwrap_or_default();
            auth.password_hash(user.as_bytes())
                .is_ok_and(|hash| hash == session.basis)
        });
        let mut context = Context {
            member,
            settings: &member.config().console,
            state,
            connection,
            view,
            auth,
            caller: Caller::default(),
            now_ms: member.now_ms(),
            session_token: if session.is_some() { session_token } else { "" },
            session,
            editing_token: header(headers, EDITING_HEADER).unwrap_or_default(),
            new_cookie: OnceLock::new(),
            read: Mutex::default(),
            right,
        };
        context.caller = context.caller_of(context.user().as_deref());
        context.checked()
    }

    fn check_right(&self) -> Result<(), Error> {
        if let Some(refusal) = self.member.shared().withholds_data()
            && self.right != Right::Nothing
        {
            let why = match self.member.shared().distrusts_data().is_some() {
                true => "can't trust its data file, so it serves no data",
                false => "has not caught up since it started, so it cannot check permissions yet",
            };
            let text = format!("This member {why}. Use another member, or run 'mainstay doctor'.");
            return Err(Error::new(Kind::Unavailable, text).with_detail(refusal.message));
        }
        match self.right {
            Right::Nothing => Ok(()),
            _ if self.auth.check_user(&self.caller).is_err() => {
                Err(Error::new(Kind::SignIn, "Sign in to continue."))
            }
            Right::SignedIn => Ok(()),
            Right::Root if self.is_root() => Ok(()),
            Right::Root => Err(self.denied("does not have the root role")),
            Right::Editing => {
                self.check_writable()?;
                let off = || {
                    Error::new(
                        Kind::ReadOnly,
                        "Editing is off in this tab. Turn it on and try again.",
                    )
                };
                self.editing().map(drop).ok_or_else(off)
            }
        }
    }

    /// Checks that there is memory for a large response. Status pages and edits don't ask, as they must work under any load.
    pub fn check_memory(&self) -> Result<(), Error> {
        let text = "The member is short of memory for large responses right now. Try again later.";
        self.connection
            .memory
            .has_room()
            .then_some(())
            .ok_or_else(|| Error::new(Kind::Busy, text))
    }

    /// Checks that the settings and the state of the cluster allow editing.
    pub fn check_writable(&self) -> Result<(), Error> {
        if self.settings.mode != ConsoleMode::ReadWrite {
            return Err(Error::new(
                Kind::ReadOnly,
                "The console is read-only. To allow editing, start the member with --console=read-write.",
            ));
        }
        if self.member.shared().raft_status.leader() == MemberId::NONE {
            return Err(Error::new(
                Kind::Unavailable,
                "The console is read-only until this member has a leader again. See the Overview page for details.",
            ));
        }
        Ok(())
    }

    /// Looks up the request's editing token. Returns its grant only if it was issued to this user in this session.
    pub fn editing(&self) -> Option<Grant> {
        let grant = lock(&self.state.sessions)
            .editing
            .find(self.editing_token, false, Instant::now());
        grant.filter(|grant| grant.user == self.user() && grant.basis == self.session_token)
    }

    /// The name of the signed-in user. `None` if the client is not signed in, or if authentication is off.
    pub fn user(&self) -> Option<Arc<str>> {
        self.user_of(self.session.as_ref())
    }

    /// The user of a request. A session takes precedence over the client certificate, just as a token does in gRPC.
    pub fn user_of(&self, session: Option<&Grant>) -> Option<Arc<str>> {
        let certificate = (self.connection.common_name.clone()).filter(|_| !self.connection.may_be_proxy);
        let name = session.map_or(certificate, |session| session.user.clone());
        name.filter(|name| self.auth.is_enabled() && self.auth.roles_of(name.as_bytes()).is_ok())
    }

    pub fn caller_of(&self, user: Option<&str>) -> Caller {
        user.map_or_else(Caller::default, |user| Caller {
            user: user.to_owned().into(),
            revision: self.auth.revision(),
        })
    }

    /// Adds a line to the audit log, as if the user had called `method` with `request`.
    pub fn audit(&self, name: &str, method: Method, request: &impl Message, outcome: audit::Outcome<'_>) {
        let is_wanted = |log: &&audit::Log| {
            method != Method::Range || matches!(outcome, audit::Outcome::Refused(_)) || log.wants(method)
        };
        if let Some(log) = self.member.audit_log().filter(is_wanted) {
            let certificate = self
                .connection
                .common_name
                .as_deref()
                .filter(|_| self.caller.user.is_empty());
            log.call(&audit::Call {
                name: Some(name),
                method,
                request: &request.encode_to_vec(),
                user: certificate.unwrap_or(&String::from_utf8_lossy(&self.caller.user)),
                address: self.connection.address,
                outcome,
            });
        }
    }

    /// Notes that the handler looks at the keys from `start` up to `end`, or to the last one.
    pub fn note_read(&self, start: &[u8], end: Option<&[u8]>) {
        let mut read = lock(&self.read);
        let (start, end) = match &*read {
            Some((first, last)) => (
                start.min(first),
                end.zip(last.as_deref()).map(|(one, other)| one.max(other)),
            ),
            None => (start, end),
        };
        *read = Some((start.to_vec(), end.map(<[u8]>::to_vec)));
    }

    /// Records in the audit log which keys the user has read, or has tried to.
    pub fn audit_read<T>(&self, name: &str, result: &Result<T, Error>) {
        let outcome = match result {
            Ok(_) => audit::Outcome::Done(&[]),
            Err(error) if matches!(error.kind, Kind::Denied | Kind::SignIn) => {
                audit::Outcome::Refused(&error.message)
            }
            Err(_) => audit::Outcome::Failed("the request has failed"),
        };
        let (key, range_end) = match lock(&self.read).take() {
            Some((key, Some(end))) if end.strip_suffix(&[0]) == Some(&key) => (key, Vec::new()),
            Some((key, end)) => (key, end.unwrap_or(vec![0])),
            None => Default::default(),
        };
        let request = api::etcdserverpb::RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        self.audit(name, Method::Range, &request, outcome);
    }

    /// The same context for another user, who must have `right`.
    pub fn with_caller(self, caller: Caller, right: Right) -> Result<Context<'a>, Error> {
        let context = Context {
            caller,
            right,
            ..self
        };
        context.checked()
    }

    fn checked(self) -> Result<Context<'a>, Error> {
        if !self.caller.user.is_empty() {
            self.connection.memory.log_in();
        }
        let checked = self.check_right();
        if checked.is_err() {
            self.audit_read("Console", &checked);
        }
        checked.map(|()| self)
    }

    pub fn is_root(&self) -> bool {
        self.auth.check_root(&self.caller).is_ok()
    }

    fn denied(&self, reason: &str) -> Error {
        Error::new(
            Kind::Denied,
            format!("The user {} {reason}.", escape(&self.caller.user)),
        )
    }

    /// Checks that the user may read a range, given as in a range request.
    pub fn check_read(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Error> {
        // For us, an empty key means the start of the key space, but the permission check would treat it as the
        // greatest possible key. We therefore pass the smallest real key instead. gRPC never has this problem, because
        // it rejects empty keys earlier.
        let key = if key.is_empty() {
            &Bytes::from_static(&[0])
        } else {
            key
        };
        let checked = self.auth.check_read(&self.caller, key, range_end);
        checked.map_err(|status| {
            self.denied("does not have permission to read this")
                .with_detail(status.message)
        })
    }

    /// The key ranges that the user may read, sorted and disjoint. The end of a range is exclusive, and `None` means
    /// that the range is unbounded.
    pub fn readable(&self) -> Vec<(Bytes, Option<Bytes>)> {
        if self.is_root() {
            return vec![(Bytes::new(), None)];
        }
        let roles = self.auth.roles_of(&self.caller.user).unwrap_or_default();
        let permissions = roles
            .iter()
            .flat_map(|role| self.auth.permissions_of(role).unwrap_or_default());
        let ranges = permissions
            .filter(|permission| {
                matches!(
                    Type::try_from(permission.perm_type),
                    Ok(Type::Read | Type::Readwrite)
                )
            })
            // Old etcd releases could store permissions with an empty key. They grant nothing.
            .filter(|permission| !permission.key.is_empty())
            .map(|permission| {
                let end = match &permission.range_end[..] {
                    [] => Some([&permission.key[..], &[0]].concat().into()),
                    [0] => None,
                    _ => Some(permission.range_end),
                };
                (permission.key, end)
            });
        merge(ranges.collect())
    }

    /// Runs a unary call as the user. Only a route with [`Right::Editing`] can change anything.
    pub fn call<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, Error> {
        let only_reads = matches!(
            method,
            Method::Range | Method::LeaseTimeToLive | Method::LeaseLeases
        );
        if !only_reads && self.right != Right::Editing {
            return Err(Error::new(
                Kind::ReadOnly,
                "This request is not allowed to change anything.",
            ));
        }
        // Without authentication, the name only goes into the history and the audit log.
        let name = match self.auth.is_enabled() {
            true => self.user(),
            false => self.connection.common_name.clone(),
        };
        let response = self.member.call(name, method, request.encode_to_vec().into())?;
        R::decode(response)
            .map_err(|error| Error::new(Kind::Internal, "The response is malformed.").with_detail(error))
    }

    /// The address of the client, for the server log.
    pub fn address(&self) -> String {
        self.connection
            .address
            .map_or("a unix socket".to_owned(), |address| address.to_string())
    }

    /// Records a user's action, such as "saved", in the server log and the event timeline. `subject` must never contain
    /// a stored value.
    pub fn record(&self, action: &str, subject: &str, revision: Revision) {
        let user = escape(&self.caller.user);
        let address = self.address();
        let line = LogLine::info("console action")
            .with("action", action)
            .with("subject", subject);
        self.member.log(
            line.with("revision", revision)
                .with("user", &*user)
                .with("remote-addr", &*address),
        );
        let actor = if user.is_empty() { "A client" } else { &user };
        let text = format!("{actor} {action} {subject} at revision {revision}.");
        let cause = format!("The request came from {address} through the console.");
        lock(&self.state.events).add(self.now_ms, EventKind::Console, Severity::Note, &text, &cause);
    }

    /// Fetches the named report from every other member.
    pub fn ask_peers<R: DeserializeOwned>(&self, name: &'static str) -> Vec<PeerReport<R>> {
        self.state.peers.ask(self.member, name)
    }
}

/// The name of the session cookie. It includes the member ID because browsers share cookies between all ports of a
/// host.
pub(crate) fn cookie_name(member: &dyn Member, connection: &Connection) -> String {
    let prefix = if connection.tls { "__Host-" } else { "" };
    format!("{prefix}mainstay-{:x}", member.shared().member_id)
}

fn merge(mut ranges: Vec<(Bytes, Option<Bytes>)>) -> Vec<(Bytes, Option<Bytes>)> {
    ranges.retain(|(start, end)| end.as_ref().is_none_or(|end| start < end));
    ranges.sort();
    ranges.dedup_by(|(start, end), (_, last_end)| {
        let touches = last_end.as_ref().is_none_or(|last_end| *start <= *last_end);
        if touches {
            *last_end = last_end.take().zip(end.take()).map(|(one, other)| one.max(other));
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_ranges_cover_the_same_keys() {
        let ranges = |text: &'static str| -> Vec<(Bytes, Option<Bytes>)> {
            let pairs = text.split(' ').map(|range| range.split_at(1));
            pairs
                .map(|(start, end)| (start.into(), (!end.is_empty()).then(|| end.into())))
                .collect()
        };
        assert_eq!(merge(ranges("de bc ad fg kh xy r ps")), ranges("ae fg p"));
    }
}
