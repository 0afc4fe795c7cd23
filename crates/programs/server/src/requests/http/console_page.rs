//! Serves `/console/` on client URLs. On peer URLs, it serves the reports that other members' consoles ask for. This
//! module only reads the request and enforces size limits. Routing and access control are in the `console` crate.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use ::console::{Connection, Console, Error, Kind, Lane, PeerState, refusal};
use budget::{Purpose, Reservation};
use config::ConsoleMode;
use http::header::ACCEPT;
use http::{Method, Request, Response};
use rafthttp::{HttpRequest, HttpResponse};

use super::{Body, Inbound, doctor_page};
use crate::requests::console::{REPORT_PATH, login, run};
use crate::requests::front_thread::Front;

/// How long a client may take to send a body.
const BODY_MAX: Duration = Duration::from_secs(30);
/// The size limit for request headers, which stay in memory while the request waits for a console thread.
const HEAD_BYTES_MAX: usize = 32 << 10;

pub async fn respond(
    front: &Rc<Front>,
    request: Request<Inbound>,
    mut connection: Connection,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let result = async {
        let headers = head
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if headers.sum::<usize>() > HEAD_BYTES_MAX {
            return Err(Error::new(
                Kind::TooLarge,
                "The headers are too large. Delete the cookies of this host.",
            ));
        }
        let bytes_max = front.common.console.body_bytes_max(&front.common.config, &head);
        let mut memory = connection.memory.reserve(Purpose::Requests, 0);
        let body = tokio::time::timeout(BODY_MAX, read(body, bytes_max, &mut memory))
            .await
            .map_err(incomplete)??;
        if let Some(password) = Console::password(&connection, &head, &body) {
            connection.login = Some(login::of_password(front, &connection, password).await);
        }
        let lane = Console::lane(&head);
        if lane == Lane::Status {
            doctor_page::refresh_console(&front.common).await;
        }
        let response = run(front, lane, connection.address, move |local| {
            local.common.console.respond(local, &connection, &head, &body)
        });
        response.await.ok_or_else(busy)
    };
    result
        .await
        .unwrap_or_else(|error| refusal(&error))
        .map(Body::full)
}

/// Whether a browser is asking for the root page. etcd answers 404 there, and other clients must still get that answer.
///
/// We look for XHTML in the `Accept` header, which all browsers list when they load a page. HTML alone is no proof,
/// because Java's HTTP client accepts it by default.
pub fn is_browser_at_root(request: &Request<Inbound>) -> bool {
    let accepted = request
        .headers()
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok());
    request.method() == Method::GET
        && request.uri().path() == "/"
        && accepted.is_some_and(|types| types.contains("application/xhtml+xml"))
}

async fn read(mut body: Inbound, bytes_max: usize, memory: &mut Reservation) -> Result<Vec<u8>, Error> {
    let mut whole = Vec::new();
    while let Some(piece) = poll_fn(|cx| body.poll_next(cx)).await {
        let piece = piece.map_err(incomplete)?;
        if whole.len() + piece.len() > bytes_max {
            return Err(Error::new(
                Kind::TooLarge,
                format!("The request has more than {bytes_max} bytes."),
            ));
        }
        whole.extend_from_slice(&piece);
        memory.try_set(whole.len()).map_err(|_| busy())?;
    }
    Ok(whole)
}

fn busy() -> Error {
    Error::new(Kind::Busy, "The console has too many requests. Try again later.")
}

fn incomplete(error: impl ToString) -> Error {
    Error::new(Kind::Invalid, "The request did not arrive completely. Try again.").with_detail(error)
}

/// Serves a report that another member's console has requested. Returns `None` if the request isn't for a known report.
pub async fn report(front: &Rc<Front>, request: &HttpRequest) -> Option<HttpResponse> {
    let name = request.path.strip_prefix(REPORT_PATH)?.to_owned();
    let is_peer = request.header("x-etcd-cluster-id")? == format!("{:x}", front.common.shared.cluster_id);
    if !is_peer || front.common.config.console.mode == ConsoleMode::Off {
        return None;
    }
    if name == ::console::STATUS_REPORT {
        doctor_page::refresh_console(&front.common).await;
    }
    let report = run(front, Lane::Quick, None, move |local| {
        local.common.console.report(local, &name)
    });
    Some(match report.await {
        Some(Err(PeerState::Refused)) => HttpResponse::error(403, "this report needs peer certificates"),
        Some(body) => HttpResponse {
            status: 200,
            headers: Vec::new(),
            body: body.ok()?,
        }
        .with("Content-Type", "application/json"),
        None => HttpResponse::error(503, "too many requests"),
    })
}
