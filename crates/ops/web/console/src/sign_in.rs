//! Handles signing in and out, and enabling editing for a session. Passwords are checked against this member's own copy
//! of the user database, so that an operator can sign in without a quorum.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::auth::Claims;
use api::error::Code;
use api::etcdserverpb::AuthenticateRequest;
use bytes::Bytes;
use config::ConsoleMode;
use gocompat::log::LogLine;
use mutex::lock;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::commands::Ctl;
use crate::context::{Context, cookie_name};
use crate::error::{Error, Kind};
use crate::sessions::{EDITING_MAX, Grant, SESSION_MAX};
use crate::source::Login;
use crate::wire::{Id, escape};

#[derive(Deserialize)]
pub(crate) struct SignIn {
    pub user: String,
    pub password: String,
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

pub(crate) fn sign_in(context: &Context<'_>, _: SignIn) -> Result<Value, Error> {
    if !context.auth.is_enabled() {
        return Ok(describe(context, None, None));
    }
    if !is_password_allowed(context) {
        // A wrong password is in the audit log already.
        if let Some(Login::Password { user, hash: Ok(_) }) = &context.connection.login {
            audit_sign_in(
                context,
                user,
                audit::Outcome::Refused("the connection is not encrypted"),
            );
        }
        return Err(Error::new(
            Kind::Denied,
            "This connection is not encrypted, so it is not safe for a password. Use HTTPS or an SSH tunnel, or start \
             the member with --console-insecure-sign-in.",
        ));
    }
    let (user, hash) = accept_password(context)?;
    let mut sessions = lock(&context.state.sessions);
    let now = Instant::now();
    sessions.signed_in.revoke(context.session_token);
    let token = sessions.signed_in.grant(Some(user), hash, SESSION_MAX, now);
    set_cookie(context, &token);
    Ok(describe(
        context,
        sessions.signed_in.find(&token, false, now).as_ref(),
        None,
    ))
}

/// The caller of one of our own methods: the user behind its password or token, or else behind its certificate.
pub(crate) fn caller(context: &Context<'_>) -> Result<::state_machine::Caller, Error> {
    match context
        .connection
        .login
        .as_ref()
        .filter(|_| context.auth.is_enabled())
    {
        None => Ok(context.caller.clone()),
        Some(Login::Password { .. }) => Ok(context.caller_of(Some(&accept_password(context)?.0))),
        // As for a range request, the token must be as new as the users and roles.
        Some(Login::Token(caller)) => {
            let is_current =
                caller.revision >= context.auth.revision() && context.auth.roles_of(&caller.user).is_ok();
            if !is_current {
                let refusal = api::error::INVALID_AUTH_TOKEN;
                context.audit(
                    "Console",
                    api::method::Method::Status,
                    &(),
                    audit::Outcome::Refused(&refusal.message),
                );
            }
            Ok(if is_current {
                caller.clone()
            } else {
                Default::default()
            })
        }
    }
}

/// Returns the user and the stored hash if the request has come with the right password, and logs the attempt.
fn accept_password(context: &Context<'_>) -> Result<(Arc<str>, Bytes), Error> {
    let incorrect = || Error::new(Kind::SignIn, "Incorrect user name or password.");
    let Some(Login::Password { user, hash }) = &context.connection.login else {
        return Err(incorrect());
    };
    // Don't log an unknown user name, because it may be a password that was typed into the wrong field.
    let name = context.auth.roles_of(user.as_bytes()).map_or("", |_| user);
    let log = |line: LogLine| {
        context
            .member
            .log(line.with("user", name).with("remote-addr", context.address()))
    };
    match hash {
        Err(status) if matches!(status.code, Code::ResourceExhausted | Code::Unavailable) => Err(Error::new(
            Kind::Busy,
            "The member has too many passwords to check. Try again later.",
        )),
        Ok(hash)
            if context.auth.password_hash(user.as_bytes()).as_ref() == Ok(hash) && issues_tokens(context) =>
        {
            log(LogLine::info("console sign-in"));
            audit_sign_in(context, name, audit::Outcome::Done(&[]));
            Ok((user.clone(), hash.clone()))
        }
        _ => {
            log(LogLine::warn("console sign-in failed"));
            Err(incorrect())
        }
    }
}

fn audit_sign_in(context: &Context<'_>, name: &str, outcome: audit::Outcome<'_>) {
    let login = AuthenticateRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    context.audit(
        "ConsoleSignIn",
        api::method::Method::Authenticate,
        &login,
        outcome,
    );
}

/// `Authenticate` refuses every password if this member's `--auth-token` can't issue tokens.
fn issues_tokens(context: &Context<'_>) -> bool {
    let secrets = context.member.shared().secrets();
    let claims = Claims {
        user: String::new(),
        revision: 0,
        binding: None,
    };
    secrets.token_prefix().is_some() || secrets.sign(&claims).is_ok()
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
    let settings = context.settings;
    let shared = context.member.shared();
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
        "now_ms": context.now_ms,
        "member": {"id": Id(shared.member_id.0), "name": name},
        "cluster_id": Id(shared.cluster_id),
        "has_journal": shared.journal.is_some(),
        "version": env!("CARGO_PKG_VERSION"),
    })
}
