//! The gRPC methods that etcd doesn't have. Their arguments are metadata, and their responses are JSON.

use std::rc::Rc;

use base64::Engine;
use console::{Connection, Kind, Lane};
use doctor::Access;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use serde_json::{Value, json};
use types::Revision;

use super::{Body, doctor_page};
use crate::requests::console::{login, run};
use crate::requests::front_thread::Front;

pub const PATHS: [&str; 4] = [
    doctor::EXAMINE_METHOD,
    doctor::TIMES_METHOD,
    doctor::UNFENCE_METHOD,
    audit::changes::METHOD,
];

/// The most revisions whose times one call can ask for.
const TIMES_MAX: usize = 16;
const BUSY: &str = "the member has too many requests; try again";

/// Responds to a call of one of the [`PATHS`].
pub async fn respond(
    front: &Rc<Front>,
    path: &str,
    headers: &HeaderMap,
    mut connection: Connection,
) -> Response<Body> {
    connection.login = login::of_headers(front, &connection, headers).await;
    grpc_response(&match path {
        doctor::TIMES_METHOD => times(front, headers, connection).await,
        audit::changes::METHOD => history(front, headers, connection).await,
        doctor::UNFENCE_METHOD => unfence(front, connection).await,
        _ => doctor_page::call(front, headers, connection).await,
    })
}

/// Looks up the time of each of the `revisions`, and the revision at the time `at`. Times are Unix seconds.
async fn times(front: &Rc<Front>, headers: &HeaderMap, connection: Connection) -> Value {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let at: Option<u64> = text("at").and_then(|at| at.parse().ok());
    let listed = text("revisions").unwrap_or_default().split(',').take(TIMES_MAX);
    let revisions: Vec<Revision> = listed.map_while(|text| text.parse().ok()).map(Revision).collect();
    let page = run(front, Lane::Data, None, move |local| {
        let access = local.common.console.access(local, &connection).ok()?;
        let authors = &local.common.driver.auditor().authors;
        if access == Access::Anonymous {
            return None;
        }
        let time = |revision: &Revision| authors.origin(*revision).unix_ms.map(|ms| ms / 1000);
        let cut = at.and_then(|at| authors.cut(at.saturating_mul(1000), local.common.views.load().revision));
        Some(json!({
            "revision": cut.map(|cut| cut.revision),
            "is_approximate": cut.is_some_and(|cut| cut.is_approximate),
            "times": revisions.iter().map(time).collect::<Vec<_>>(),
        }))
    });
    page.await.flatten().unwrap_or_else(|| json!({}))
}

async fn history(front: &Rc<Front>, headers: &HeaderMap, connection: Connection) -> Value {
    let query = (headers.get("query")).and_then(|query| base64::prelude::BASE64_STANDARD.decode(query).ok());
    let Some(query) = query.and_then(|query| prost::Message::decode(&query[..]).ok()) else {
        return json!({"error": "the query is malformed"});
    };
    let page = run(front, Lane::Data, None, move |local| {
        local.common.console.history(local, &connection, &query)
    });
    match page.await {
        Some(Ok(page)) => json!(page),
        Some(Err(error)) => json!({"error": error.message}),
        None => json!({"error": BUSY}),
    }
}

async fn unfence(front: &Rc<Front>, connection: Connection) -> Value {
    let lifted = run(front, Lane::Quick, None, move |local| {
        let permitted = local.common.console.permit(local, &connection, "Unfence");
        permitted.map(|()| local.common.fencing.lift())
    });
    match lifted.await {
        Some(Ok(reason)) => json!({"was_fenced": reason.is_some()}),
        Some(Err(error)) if error.kind != Kind::Busy => {
            json!({"refusal": "this needs the root role; give --user=root and its password"})
        }
        _ => json!({"refusal": BUSY}),
    }
}

fn grpc_response(page: &Value) -> Response<Body> {
    const UNCOMPRESSED: u8 = 0;
    let page = page.to_string();
    let length = u32::try_from(page.len()).unwrap_or(u32::MAX).to_be_bytes();
    let frame = [&[UNCOMPRESSED][..], &length, page.as_bytes()].concat();
    let mut response = Response::new(Body::full(frame));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc+json"));
    response
}
