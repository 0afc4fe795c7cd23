//! Has the frontend check the credentials for the console and for our own methods, just as it does for the etcd API.

use std::sync::Arc;

use ::console::{Connection, Login};
use api::etcdserverpb::AuthenticateRequest;
use api::method::Method;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use member::frontend::Context;
use prost::Message;

use super::AGENT;
use crate::requests::front_thread::{Front, call};
use crate::requests::services::auth::Bearer;

/// Checks the password or the token in the metadata of a call. Returns `None` if there is neither.
pub async fn of_headers(front: &Front, connection: &Connection, headers: &HeaderMap) -> Option<Login> {
    let text = |name| headers.get(name)?.to_str().ok().filter(|text| !text.is_empty());
    let authorization = text(AUTHORIZATION.as_str());
    if let Some(encoded) = authorization.and_then(|text| text.strip_prefix("Basic ")) {
        let pair = String::from_utf8(BASE64_STANDARD.decode(encoded).unwrap_or_default()).unwrap_or_default();
        let (name, password) = pair.split_once(':').unwrap_or_default();
        let request = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        return Some(of_password(front, connection, request).await);
    }
    let context = Context {
        credentials: Some(Bearer::default().credentials(text("token"), authorization)?),
        ..Context::default()
    };
    Some(Login::Token(front.caller_of(&context).unwrap_or_default()))
}

/// Checks a password against this member's own copy of the users, so that an operator gets in without a quorum.
pub async fn of_password(front: &Front, connection: &Connection, request: AuthenticateRequest) -> Login {
    let context = Context {
        only_checks_password: true,
        memory: connection.memory.clone(),
        client: connection.address,
        certificate: connection.common_name.clone(),
        agent: Some(AGENT.into()),
        ..Context::default()
    };
    Login::Password {
        hash: call::unary(
            front,
            Method::Authenticate,
            request.encode_to_vec().into(),
            context,
        )
        .await,
        user: Arc::from(request.name),
    }
}
