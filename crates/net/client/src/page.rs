//! Reads a page from a member over HTTP/1. Does not follow redirects, and opens a connection for each page.

use std::io;
use std::time::SystemTime;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::{Config, Error, open};

/// The longest page that is read.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// The body of a page from the first endpoint.
///
/// # Errors
/// The reason why there is no connection, or the status line of a response other than 200.
pub async fn get(config: &Config, path: &str) -> Result<String, Error> {
    let page = fetch(config, path).await?;
    match page.is_ok() {
        true => Ok(page.body),
        false => Err(Error::Failed(page.status_line)),
    }
}

/// A response with any status.
#[derive(Debug)]
pub struct Page {
    status_line: String,
    /// The `Date` header: the time of the server, rounded down to a second.
    pub date: Option<SystemTime>,
    /// The cluster ID, which some pages of a peer URL have in a header.
    pub cluster_id: Option<u64>,
    /// The body.
    pub body: String,
    /// The name and the value in the `Set-Cookie` header.
    pub cookie: Option<String>,
}

impl Page {
    /// Whether the status is 200.
    pub fn is_ok(&self) -> bool {
        self.status_line.split(' ').nth(1) == Some("200")
    }
}

/// The response of the first endpoint.
///
/// # Errors
/// The reason why there is no connection or no response.
pub async fn fetch(config: &Config, path: &str) -> Result<Page, Error> {
    send(config, &format!("GET {path}"), "\r\n").await
}

/// Sends a body to the first endpoint.
///
/// # Errors
/// The reason why there is no connection or no response.
pub async fn post(config: &Config, path: &str, headers: &[(&str, &str)], body: &str) -> Result<Page, Error> {
    let headers: String = headers
        .iter()
        .flat_map(|(name, value)| [*name, ": ", value, "\r\n"])
        .collect();
    let rest = format!("{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    send(config, &format!("POST {path}"), &rest).await
}

/// `rest` is the request after its `Host` header.
async fn send(config: &Config, target: &str, rest: &str) -> Result<Page, Error> {
    let mut stream = open(config).await?;
    // HTTP/1.0 has no chunked encoding.
    let text = format!("{target} HTTP/1.0\r\nHost: {}\r\n{rest}", stream.authority);
    let page = request(&mut stream.io, &text).await;
    page.map_err(|error| Error::Failed(error.to_string()))
}

async fn request<S>(stream: &mut S, request: &str) -> io::Result<Page>
where
    S: AsyncRead + AsyncWrite + Unpin + ?Sized,
{
    stream.write_all(request.as_bytes()).await?;
    let mut response = BufReader::new(stream.take(PAGE_BYTES_MAX));
    let (mut head, mut body) = (Vec::new(), Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        if response.read_until(b'\n', &mut head).await? == 0 {
            return Err(io::Error::other("no response in HTTP"));
        }
    }
    let head = String::from_utf8_lossy(&head);
    let header = |wanted: &str| {
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        headers.find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then(|| value.trim()))
    };
    // The peer port of etcd may keep the connection open for seconds after the response.
    let length = header("content-length").and_then(|length| length.parse().ok());
    response
        .take(length.unwrap_or(PAGE_BYTES_MAX))
        .read_to_end(&mut body)
        .await?;
    Ok(Page {
        status_line: head.lines().next().unwrap_or_default().to_owned(),
        date: header("date").and_then(|date| httpdate::parse_http_date(date).ok()),
        cookie: header("set-cookie")
            .and_then(|cookie| cookie.split(';').next())
            .map(str::to_owned),
        cluster_id: header("x-etcd-cluster-id").and_then(|id| u64::from_str_radix(id, 16).ok()),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}
