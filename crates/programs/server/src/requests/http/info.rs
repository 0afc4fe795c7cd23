//! `/version`, `/doctor` and `/metrics`.

use std::io::Write;

use api::version::{ReleaseLine, Version};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use member::Shared;

use super::body::{Body, Inbound};
use super::{doctor_page, json_response, metrics_page, text_response};
use crate::requests::front_thread::Front;

pub fn version(front: &Front) -> Response<Body> {
    json_response(StatusCode::OK, version_text(&front.common.shared))
}

/// The versions of the member, the cluster and the data file as JSON.
pub fn version_text(shared: &Shared) -> String {
    let cluster_info = shared.cluster_info();
    let line = shared.line;
    let text = |version: Option<Version>, none: &str| {
        version.map_or(none.to_string(), |version| version.to_string())
    };
    let server = line.release();
    let cluster = text(cluster_info.cluster_version, "not_decided");
    let storage = text(cluster_info.storage_version, "unknown");
    // The fields are in etcd's order.
    match line {
        ReleaseLine::V3_5 => format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}"}}"#),
        ReleaseLine::V3_6 | ReleaseLine::V3_7 => {
            format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"}}"#)
        }
    }
}

/// Responds to `/doctor`. Findings don't affect the HTTP status code, because the page isn't meant as a health probe.
///
/// Details are shown only to clients that could list the members anyway. That excludes metrics URLs, which are often
/// open to more machines than the client URLs. We also withhold details until the member has caught up, because it may
/// not yet know that authentication was enabled.
pub async fn doctor(front: &Front, is_client_url: bool) -> Response<Body> {
    let config = &front.common.config;
    // On `--listen-client-http-urls`, a client can list the members only if the gateway is enabled.
    let lists_members =
        is_client_url && (config.listen_client_http_urls.is_empty() || config.enable_grpc_gateway);
    let has_details = lists_members && front.common.shared.is_ready() && !front.is_auth_enabled();
    match doctor_page::page(&front.common, has_details).await {
        Some(page) => json_response(StatusCode::OK, page),
        None => text_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the checks have not finished; the disk with the data or the certificates may hang",
        ),
    }
}

/// Responds to `/metrics`. Like Go's handler, it accepts every method.
pub async fn metrics(front: &Front, request: &Request<Inbound>) -> Response<Body> {
    // Rendering the page costs as much as a hundred gets, so let other connections run between two scrapes.
    let _turn = front.metrics_turn.lock().await;
    tokio::task::yield_now().await;
    let common = &front.common;
    let page = common.metrics.making_page(|| metrics_page::page(common));
    doctor_page::refresh_metric(common);
    let accepted = request
        .headers()
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok());
    let zipped = match accepted.is_some_and(accepts_gzip) {
        true => gzip(page.as_bytes()).ok(),
        false => None,
    };
    let is_zipped = zipped.is_some();
    let mut response = Response::new(Body::full(zipped.unwrap_or(page.into_bytes())));
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8; escaping=underscores"),
    );
    if is_zipped {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Whether `Accept-Encoding` allows gzip: it is listed, and its weight is not zero.
fn accepts_gzip(accepted: &str) -> bool {
    accepted.split(',').any(|item| {
        let mut parts = item.split(';').map(str::trim);
        let is_gzip = matches!(parts.next(), Some("gzip" | "*"));
        let refused = parts.any(|part| {
            part.strip_prefix("q=")
                .is_some_and(|weight| weight.parse::<f32>() == Ok(0.0))
        });
        is_gzip && !refused
    })
}

fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(listener::framing::GZIP_LEVEL));
    encoder.write_all(bytes)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn gzip_is_used_only_if_the_client_accepts_it() {
        for (accepted, expect) in [
            ("gzip", true),
            ("identity, gzip;q=0.5", true),
            ("*", true),
            ("gzip;q=0", false),
            ("identity", false),
            ("", false),
        ] {
            assert_eq!(accepts_gzip(accepted), expect, "{accepted}");
        }
        let mut text = String::new();
        let zipped = gzip(b"some text").unwrap();
        flate2::read::GzDecoder::new(&zipped[..])
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, "some text");
    }
}
