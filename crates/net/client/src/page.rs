//! Reads a page from a member over HTTP/1.1. Each page gets a new connection, and redirects are not followed. Only the
//! connection attempt has a timeout here, so callers must set their own for the response.

use std::time::SystemTime;

use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::{Request, StatusCode, Version};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;

use crate::dial::{refusal, report_first_read};
use crate::{BoxFuture, Config, Error, Io, open};

/// How a server without data begins its explanation of why it serves no requests.
pub const WAITING: &str = "this member has no data, and is waiting for its cluster";

/// The same for the member of a journal that can't serve yet.
pub const WAITING_FOR_JOURNAL: &str = "this member is starting, and is waiting for its journal";

/// The same for a member that is replacing its damaged data file.
pub const REPAIRING: &str = "this member is repairing its damaged data file";

/// The maximum size of a response body.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Fetches `path` from the first endpoint and returns the body.
///
/// # Errors
/// Fails if the request gets no response, or a response with a status other than 200.
pub async fn get(config: &Config, path: &str) -> Result<String, Error> {
    let page = fetch(config, path).await?;
    match page.is_ok() {
        true => Ok(page.body),
        false => Err(Error::Failed(format!("{:?} {}", page.version, page.status))),
    }
}

/// A response with any status.
#[derive(Debug)]
pub struct Page {
    version: Version,
    status: StatusCode,
    /// The `Date` header: the time of the server, rounded down to a second.
    pub date: Option<SystemTime>,
    /// The cluster ID from the `X-Etcd-Cluster-ID` header, which some responses on peer URLs include.
    pub cluster_id: Option<u64>,
    /// The body.
    pub body: String,
    /// The name and the value in the `Set-Cookie` header.
    pub cookie: Option<String>,
}

impl Page {
    /// Whether the status is 200.
    pub fn is_ok(&self) -> bool {
        self.status == StatusCode::OK
    }

    /// Whether the page comes from a server that is still waiting for its cluster, its journal or its repair.
    pub fn is_from_waiting_server(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
            && [WAITING, WAITING_FOR_JOURNAL, REPAIRING]
                .iter()
                .any(|it| self.body.starts_with(it))
            || (["\nmainstay_journal_connected 0", "\nmainstay_data_file_damaged 1"].iter())
                .any(|it| self.body.contains(it))
                && !self.body.contains("\netcd_server_id{")
            || self.body.contains("\nmainstay_auto_cluster_waiting 1")
    }
}

/// Sends a GET request to the first endpoint and returns the response, whatever its status.
///
/// # Errors
/// Fails if the endpoint can't be reached or doesn't send a complete response.
pub async fn fetch(config: &Config, path: &str) -> Result<Page, Error> {
    send(config, Request::get(path), Bytes::new()).await
}

/// Sends a POST request to the first endpoint and returns the response, whatever its status.
///
/// # Errors
/// Fails if the endpoint can't be reached or doesn't send a complete response.
pub async fn post(config: &Config, path: &str, headers: &[(&str, &str)], body: &str) -> Result<Page, Error> {
    let request = (headers.iter()).fold(Request::post(path), |request, (name, value)| {
        request.header(*name, *value)
    });
    send(config, request, body.to_owned().into()).await
}

fn send(config: &Config, request: http::request::Builder, body: Bytes) -> BoxFuture<'_, Result<Page, Error>> {
    Box::pin(async move {
        let opened = open(config).await?;
        let request = request.header(HOST, opened.authority).header(CONNECTION, "close");
        let (reporter, mut first_read) = oneshot::channel();
        let io = report_first_read(opened.io, reporter);
        exchange(io, request, body).await.map_err(|error| {
            if let Ok(Err(error)) = first_read.try_recv() {
                let alert = error.get_ref().and_then(|inner| inner.downcast_ref());
                return Error::Failed(alert.map_or_else(|| error.to_string(), refusal));
            }
            // The innermost error is the useful one, since hyper's own is often just "connection error".
            let mut cause: &dyn std::error::Error = &*error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            Error::Failed(cause.to_string())
        })
    })
}

async fn exchange(
    io: Box<dyn Io>,
    request: http::request::Builder,
    body: Bytes,
) -> Result<Page, Box<dyn std::error::Error + Send + Sync>> {
    let request = request.body(Full::new(body))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
    // This task drives the connection. It ends once the response is complete, or the caller has given up on the
    // request.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await?.to_bytes();
    let header = |name: &str| head.headers.get(name)?.to_str().ok();
    Ok(Page {
        version: head.version,
        status: head.status,
        date: header("date").and_then(|date| httpdate::parse_http_date(date).ok()),
        cookie: header("set-cookie")
            .and_then(|cookie| cookie.split(';').next())
            .map(str::to_owned),
        cluster_id: header("x-etcd-cluster-id").and_then(|id| u64::from_str_radix(id, 16).ok()),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Reads a page from a server that announces `length` bytes, sends `body`, and closes the connection.
    async fn read(length: usize, body: &str) -> Result<String, String> {
        let (client, mut server) = tokio::io::duplex(64 << 10);
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
        tokio::spawn(async move {
            server.read_u8().await?;
            server.write_all(response.as_bytes()).await
        });
        let page = exchange(Box::new(client), Request::get("/"), Bytes::new()).await;
        page.map(|page| page.body).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_body_shorter_than_its_content_length_is_an_error() {
        assert_eq!(read(4, "true").await.unwrap(), "true");
        assert!(read(5, "true").await.is_err());
    }

    #[tokio::test]
    async fn a_body_above_the_limit_is_an_error() {
        let body = "a".repeat(PAGE_BYTES_MAX + 1);
        assert!(read(body.len(), &body).await.is_err());
    }
}
