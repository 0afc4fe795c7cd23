//! The proxy's HTTP endpoints. `/metrics` and `/health` report on the members, while `/proxy/metrics` and
//! `/proxy/health` report on the proxy itself (grpcproxy/health.go, metrics.go).

use std::rc::Rc;
use std::time::Duration;

use api::error::{PERMISSION_DENIED, Status, USER_EMPTY};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest};
use bytes::Bytes;
use client::{Client, Config};
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use logging::Log;
use serde_json::json;
use tokio::time::Instant;

use crate::grpc::caller::Caller;
use crate::grpc::metrics::{self, Metrics, add};
use crate::grpc::reply::Reply;
use crate::grpc::store::Store;

/// How long a read may take in a health check.
const READ_MAX: Duration = Duration::from_secs(1);
/// How long a health check waits for its watch to be created.
const WATCH_MAX: Duration = Duration::from_secs(3);
/// How long a member may take to send its metrics.
const METRICS_MAX: Duration = Duration::from_secs(10);

/// The HTTP pages.
pub struct Pages {
    pub store: Rc<Store>,
    pub metrics: Rc<Metrics>,
    /// Connection settings for fetching the members' metrics.
    pub to_members: Config,
    /// Connection settings with which `/proxy/health` calls this proxy, or `None` if it has no address to call.
    pub to_proxy: Option<Config>,
    pub log: Log,
}

impl Pages {
    /// Responds to a request that is not gRPC.
    pub async fn respond<B>(&self, request: Request<B>) -> Response<Reply> {
        match request.uri().path() {
            "/metrics" => match self.member_metrics().await {
                Some(page) => text(StatusCode::OK, page),
                None => text(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error\n"),
            },
            "/proxy/metrics" => text(StatusCode::OK, metrics::page(&self.metrics)),
            "/health" | "/proxy/health" if request.method() != Method::GET => {
                let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
                response
                    .headers_mut()
                    .insert(ALLOW, HeaderValue::from_static("GET"));
                response
            }
            "/health" => self.health(self.check_members().await),
            "/proxy/health" => self.health(self.check_proxy().await),
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// Fetches the metrics page from the first member that responds.
    async fn member_metrics(&self) -> Option<String> {
        for endpoint in self.store.members.endpoints() {
            let config = Config {
                endpoints: vec![endpoint],
                ..self.to_members.clone()
            };
            let page = tokio::time::timeout(METRICS_MAX, client::page::get(&config, "/metrics"));
            if let Ok(Ok(page)) = page.await {
                return Some(page);
            }
        }
        None
    }

    fn health(&self, checked: Result<(), String>) -> Response<Reply> {
        add(&self.metrics.health[usize::from(checked.is_err())], 1);
        match checked {
            Ok(()) => text(StatusCode::OK, r#"{"health":"true","reason":""}"#),
            Err(reason) => {
                let reason = json!(reason);
                let page = format!(r#"{{"health":"false","reason":{reason}}}"#);
                self.log
                    .warn("/health error")
                    .text("output", &page)
                    .num("status-code", 503)
                    .emit();
                text(StatusCode::SERVICE_UNAVAILABLE, page + "\n")
            }
        }
    }

    async fn check_members(&self) -> Result<(), String> {
        let caller = Caller::proxy(READ_MAX);
        let method = api::method::Method::Range;
        let read: Result<RangeResponse, Status> = self.store.request(method, &probe(), &caller).await;
        read_succeeds(read.map(drop))
    }

    /// Checks the proxy's own health by making a read and opening a watch through its client address.
    async fn check_proxy(&self) -> Result<(), String> {
        let Some(config) = &self.to_proxy else {
            return Err("no connection to proxy".to_owned());
        };
        let client = Client::connect(config, Some(Instant::now() + READ_MAX)).await;
        let client = client.map_err(|error| format!("GET ERROR:{error}"))?;
        let path = api::method::Method::Range.path();
        let caller = Caller::proxy(READ_MAX);
        let read = caller.within(async { client.unary(path, &probe()).await.map(drop) });
        read_succeeds(read.await)?;
        let create = WatchCreateRequest {
            key: probe().key,
            ..WatchCreateRequest::default()
        };
        let watch = async {
            let mut stream = client.stream(api::method::Method::Watch.path(), &[]).await?;
            let union = Some(RequestUnion::CreateRequest(create));
            stream.send(&WatchRequest { request_union: union })?;
            stream.next().await
        };
        match tokio::time::timeout(WATCH_MAX, watch).await {
            Ok(_) => Ok(()),
            Err(_) => Err("WATCH TIMEOUT".to_owned()),
        }
    }
}

fn probe() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"a"),
        ..RangeRequest::default()
    }
}

/// Evaluates the read of a health check. A permission error counts as healthy, since the member did respond.
fn read_succeeds(result: Result<(), Status>) -> Result<(), String> {
    match result {
        Err(status) if status != PERMISSION_DENIED && status != USER_EMPTY => {
            Err(format!("GET ERROR:{}", status.message))
        }
        _ => Ok(()),
    }
}

fn text(code: StatusCode, page: impl Into<Bytes>) -> Response<Reply> {
    let mut response = Response::new(Reply::Page(Some(page.into())));
    *response.status_mut() = code;
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
