//! Handles signing in and out, and enabling editing for a session. Passwords are checked against this member's own copy
//! of the user database, so that an operator can sign in without a quorum.

use std::time::{Duration, Instant};

use api::auth::Claims;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use config::ConsoleMode;
use doctor::Access;
use gocompat::log::LogLine;
use mutex::lock;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::commands::Ctl;
use crate::context::{Context, cookie_name};
use crate::error::{Error, Kind};
use crate::sessions::{EDITING_MAX, Grant, SESSION_MAX};
use crate::wire::{Id, escape};

#[derive(Deserialize)]
pub(crate) struct SignIn {
    user: String,
    password: String,
}

#[derive(Deserialize)]
pub(crate) struct Editing {
    on: bool,
}

pub(crate) fn session(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    Ok(describe(
        context,
        context.session.as_ref(),
        context.editing().as_ref(),
    ))
}

pub(crate) fn sign_in(context: &Context<'_>, request: SignIn) -> Result<Value, Error> {
    if !context.auth.is_enabled() {
        return Ok(describe(context, None, None));
    }
    if !is_password_allowed(context) {
        return Err(Error::new(
            Kind::Denied,
            "This connection is not encrypted, so it is not safe for a password. Use HTTPS or an SSH tunnel, or start \
             the member with --console-insecure-sign-in.",
        ));
    }
    let (hash, sessions) = (check_password(context, &request)?, &context.state.sessions);
    let name = request.user.as_str();
    let (mut sessions, now) = (lock(sessions), Instant::now());
    sessions.signed_in.revoke(context.session_token);
    let token = sessions
        .signed_in
        .grant(Some(name.into()), hash, SESSION_MAX, now);
    set_cookie(context, &token);
    Ok(describe(
        context,
        sessions.signed_in.find(&token, false, now).as_ref(),
        None,
    ))
}

/// Determines how much a client of `mainstay doctor` may see. `authorization` is the value of the `Authorization`
/// header. It holds a user name and password, or a signed token, or is empty.
pub(crate) fn access(context: &Context<'_>, authorization: &str) -> Result<Access, Error> {
    let caller = caller(context, authorization)?;
    Ok(
        match (context.auth.check_root(&caller), context.auth.check_user(&caller)) {
            (Ok(()), _) => Access::Root,
            (_, Ok(())) => Access::User,
            _ => Access::Anonymous,
        },
    )
}

/// The user behind an `Authorization` header, or else behind the connection's certificate.
pub(crate) fn caller(context: &Context<'_>, authorization: &str) -> Result<::state_machine::Caller, Error> {
    let mut caller = context.caller.clone();
    if context.auth.is_enabled() {
        if let Some(encoded) = authorization.strip_prefix("Basic ") {
            let pair = String::from_utf8(STANDARD.decode(encoded).unwrap_or_default()).unwrap_or_default();
            let (user, password) = pair.split_once(':').unwrap_or_default();
            check_password(
                context,
                &SignIn {
                    user: user.to_owned(),
                    password: password.to_owned(),
                },
            )?;
            caller = context.caller_of(Some(user));
        } else if let Some(token) = authorization.strip_prefix("Bearer ") {
            let claims = context.member.shared().secrets().verify(token);
            let current = claims.filter(|claims| claims.revision >= context.auth.revision());
            caller = context.caller_of(current.as_ref().map(|claims| claims.user.as_str()));
        }
    }
    Ok(caller)
}

/// Checks a password, with a limit on failed attempts, and returns its stored hash.
fn check_password(context: &Context<'_>, request: &SignIn) -> Result<Bytes, Error> {
    let (sessions, address) = (&context.state.sessions, context.connection.address);
    if !lock(sessions)
        .attempts
        .admit(address, &request.user, Instant::now())
    {
        let outcome = audit::Outcome::Refused("too many failed attempts");
        context.audit("ConsoleSignIn", api::method::Method::Authenticate, &(), outcome);
        return Err(Error::new(
            Kind::Busy,
            "Too many failed sign-in attempts. Try again in a minute.",
        ));
    }
    // Don't log an unknown user name, because it may be a password that was typed into the wrong field.
    let name = context
        .auth
        .roles_of(request.user.as_bytes())
        .map_or("", |_| &request.user);
    let log = |line: LogLine| {
        context
            .member
            .log(line.with("user", name).with("remote-addr", context.address()))
    };
    let audit = |outcome| {
        let login = api::etcdserverpb::AuthenticateRequest {
            name: name.to_owned(),
            ..Default::default()
        };
        context.audit(
            "ConsoleSignIn",
            api::method::Method::Authenticate,
            &login,
            outcome,
        );
    };
    let Some(hash) = verify(context, request) else {
        log(LogLine::warn("console sign-in failed"));
        audit(audit::Outcome::Refused("incorrect user name or password"));
        return Err(Error::new(Kind::SignIn, "Incorrect user name or password."));
    };
    log(LogLine::info("console sign-in"));
    audit(audit::Outcome::Done);
    lock(sessions).attempts.succeeded(address, name);
    Ok(hash)
}

/// Returns the user's stored password hash if the `Authenticate` RPC would accept the password.
fn verify(context: &Context<'_>, request: &SignIn) -> Option<Bytes> {
    let secrets = context.member.shared().secrets();
    let Ok(hash) = context.auth.password_hash(request.user.as_bytes()) else {
        // Take as long as a real comparison would, so that the response time doesn't reveal which users exist.
        let _ = secrets.hash_password("");
        return None;
    };
    // Like `Authenticate`, refuse every password if this member's `--auth-token` can't issue tokens.
    let claims = Claims {
        user: request.user.clone(),
        revision: context.auth.revision(),
        binding: None,
    };
    let makes_tokens = || secrets.token_prefix().is_some() || secrets.sign(&claims).is_ok();
    (secrets.is_password(&request.password, &hash) && makes_tokens()).then_some(hash)
}

pub(crate) fn sign_out(context: &Context<'_>, _: IgnoredAny) -> Result<Value, Error> {
    let mut sessions = lock(&context.state.sessions);
    sessions.signed_in.revoke(context.session_token);
    sessions.editing.revoke(context.editing_token);
    set_cookie(context, "");
    Ok(describe(context, None, None))
}

pub(crate) fn editing(context: &Context<'_>, request: Editing) -> Result<Value, Error> {
    let tokens = &mut lock(&context.state.sessions).editing;
    tokens.revoke(context.editing_token);
    if !request.on {
        return Ok(json!({"token": null, "until_ms": null}));
    }
    context.check_writable()?;
    let session = context.session_token.to_owned().into();
    let token = tokens.grant(context.user(), session, EDITING_MAX, Instant::now());
    Ok(json!({"token": token, "until_ms": after(context, EDITING_MAX)}))
}

fn is_password_allowed(context: &Context<'_>) -> bool {
    context.connection.is_private() || context.settings.insecure_sign_in
}

/// Sets the session cookie to `token`, or deletes the cookie if `token` is empty.
fn set_cookie(context: &Context<'_>, token: &str) {
    let name = cookie_name(context.member, context.connection);
    // The `__Host-` prefix requires `Path=/`. Over plain HTTP we omit the path, so that the browser sends the cookie
    // only to the console's API.
    let scope = if context.connection.tls {
        "; Secure; Path=/"
    } else {
        ""
    };
    let age = if token.is_empty() { "; Max-Age=0" } else { "" };
    let _ = context
        .new_cookie
        .set(format!("{name}={token}; HttpOnly; SameSite=Strict{scope}{age}"));
}

fn after(context: &Context<'_>, span: Duration) -> u64 {
    context.now_ms + span.as_millis() as u64
}

fn describe(context: &Context<'_>, session: Option<&Grant>, editing: Option<&Grant>) -> Value {
    let (settings, shared) = (context.settings, context.member.shared());
    let user = context.user_of(session);
    let caller = context.caller_of(user.as_deref());
    let end_ms = |grant: &Grant| after(context, grant.remaining(Instant::now()));
    let signed_in = context.auth.check_user(&caller).is_ok();
    let name = match signed_in {
        true => context.member.config().name.clone(),
        false => format!("{:x}", shared.member_id),
    };
    json!({
        "signed_in": signed_in,
        "ctl": signed_in.then(|| Ctl::new(context, session).start()),
        "auth_enabled": context.auth.is_enabled(),
        "user": user.as_ref().map(|user| escape(user.as_bytes())),
        "via": user.map(|_| if session.is_some() { "password" } else { "certificate" }),
        "root": context.auth.check_root(&caller).is_ok(),
        "expires_ms": session.map(end_ms),
        "password_allowed": is_password_allowed(context),
        "mode": if settings.mode == ConsoleMode::ReadWrite { "read-write" } else { "read-only" },
        "reveal": settings.reveal,
        "editing_until_ms": editing.map(end_ms),
        "label": settings.label,
        "color": settings.color,
        "now_ms": context.now_ms,
        "member": {"id": Id(shared.member_id.0), "name": name},
        "cluster_id": Id(shared.cluster_id),
        "has_journal": shared.journal.is_some(),
        "version": env!("CARGO_PKG_VERSION"),
    })
}
