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
    match page.status_line.split(' ').nth(1) {
        Some("200") => Ok(page.body),
        _ => Err(Error::Failed(page.status_line)),
    }
}

/// A response with any status.
#[derive(Debug)]
pub struct Page {
    status_line: String,
    /// The `Date` header: the time of the server, rounded down to a second.
    pub date: Option<SystemTime>,
    /// The body.
    pub body: String,
}

/// The response of the first endpoint.
///
/// # Errors
/// The reason why there is no connection or no response.
pub async fn fetch(config: &Config, path: &str) -> Result<Page, Error> {
    let mut stream = open(config).await?;
    let page = request(&mut stream.io, &stream.authority, path).await;
    page.map_err(|error| Error::Failed(error.to_string()))
}

async fn request<S>(stream: &mut S, host: &str, path: &str) -> io::Result<Page>
where
    S: AsyncRead + AsyncWrite + Unpin + ?Sized,
{
    // HTTP/1.0 has no chunked encoding.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n");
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
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}
