//! HTTP/1.1 for `object_store`, on the hyper and the TLS of this workspace. Opens a connection for each request, because
//! backups need few. Never follows a redirect, and uses no proxy.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderValue, Method, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use quick_xml::events::Event;
use tls::rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutStream;

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// A request fails if no byte moves for this time. Its total time has no limit.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// A server sends nothing during an upload, so the wait for its response grows with the size of the request.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The limit of responses that `object_store` reads into memory: listings, tokens and errors.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// `object_store` puts upload IDs and continuation tokens into URLs, where a byte may become three, and panics if a URL
/// exceeds 64 KiB. Without this limit, a server could stop all members.
const VALUE_BYTES_MAX: u64 = 16 << 10;

/// Marks a request whose response is read as a stream, and may have any size.
#[derive(Clone)]
pub(crate) struct Streamed;

#[derive(Clone, Debug)]
pub(crate) struct Connector {
    tls: Arc<tls::ClientSide>,
    allows_http: bool,
}

impl Connector {
    /// An empty `ca_file` selects the certificate authorities of this machine.
    pub(crate) fn new(ca_file: &str, allows_http: bool) -> Result<Connector, String> {
        let info = tls::Info {
            trusted_ca_file: ca_file.to_owned(),
            ..tls::Info::default()
        };
        let tls = tls::ClientSide::new(&info, &["http/1.1"]).map_err(|error| error.to_string())?;
        Ok(Connector {
            tls: Arc::new(tls),
            allows_http,
        })
    }

    async fn send(&self, mut request: HttpRequest) -> io::Result<http::Response<Incoming>> {
        let uri = request.uri().clone();
        let has_tls = uri.scheme_str() != Some("http");
        if !has_tls && !self.allows_http && !is_loopback(&uri) {
            return Err(io::Error::other("the URL has no TLS"));
        }
        let bytes = request.body().content_length() as u64;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let authority = HeaderValue::from_str(authority).map_err(io::Error::other)?;
        request.headers_mut().entry(HOST).or_insert(authority);
        if [Method::PUT, Method::POST].contains(request.method()) {
            // hyper leaves out a length of zero, and some services demand it.
            request
                .headers_mut()
                .entry(CONTENT_LENGTH)
                .or_insert(bytes.into());
        }
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        *request.uri_mut() = format!("{}{query}", uri.path())
            .parse()
            .map_err(io::Error::other)?;

        let port = uri.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let socket = tokio::time::timeout(CONNECT_MAX, TcpStream::connect((host(&uri), port))).await??;
        socket.set_nodelay(true)?;
        let mut socket = TimeoutStream::new(socket);
        socket.set_write_timeout(Some(SILENCE_MAX));
        socket.set_read_timeout(Some(
            SILENCE_MAX + Duration::from_secs(bytes / UPLOAD_BYTES_PER_SECOND_MIN),
        ));
        let mut socket: Box<dyn Socket> = Box::new(Box::pin(socket));
        if has_tls {
            let name = ServerName::try_from(host(&uri).to_owned()).map_err(io::Error::other)?;
            socket = Box::new(
                tokio_rustls::TlsConnector::from(self.tls.config())
                    .connect(name, socket)
                    .await?,
            );
        }
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket))
            .await
            .map_err(with_cause)?;
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(with_cause)
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The metadata services that give credentials to a virtual machine have no TLS.
        let allowed = options.get_config_value(&ClientConfigKey::AllowHttp);
        let allows_http = self.allows_http || allowed.as_deref() == Some("true");
        Ok(HttpClient::new(Connector {
            allows_http,
            ..self.clone()
        }))
    }
}

impl HttpService for Connector {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let is_batch = request
                .uri()
                .query()
                .is_some_and(|query| query.contains("comp=batch"));
            let is_streamed = request.extensions().get::<Streamed>().is_some();
            // `object_store` repeats a request after an error of this kind. That is safe, as each name is written once.
            let response = self
                .send(request)
                .await
                .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
            let interrupted = |error| HttpError::new_boxed(HttpErrorKind::Interrupted, error);
            let (head, body) = response.into_parts();
            let body = if is_streamed && head.status.is_success() {
                HttpResponseBody::new(body.map_err(move |error| interrupted(with_cause(error).into())))
            } else {
                let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
                let body = body.map_err(interrupted)?.to_bytes();
                if head.status.is_success() && longest_value(&body) > VALUE_BYTES_MAX {
                    let text = "the response has a value that is too long";
                    return Err(HttpError::new_boxed(HttpErrorKind::Decode, text.into()));
                }
                if is_batch && (body.len() as u64 > VALUE_BYTES_MAX || has_unknown_part(&body)) {
                    let text = "the response belongs to another request";
                    return Err(HttpError::new_boxed(HttpErrorKind::Decode, text.into()));
                }
                body.into()
            };
            Ok(HttpResponse::from_parts(head, body))
        })
    }
}

/// The largest distance in bytes between two tags. A body that is not XML counts as one value.
fn longest_value(body: &[u8]) -> u64 {
    let mut reader = quick_xml::Reader::from_reader(body);
    let (mut start, mut longest) = (0, 0);
    loop {
        match reader.read_event() {
            Ok(Event::Start(_) | Event::End(_)) => {
                longest = (reader.buffer_position() - start).max(longest);
                start = reader.buffer_position();
            }
            Ok(Event::Eof) | Err(_) => return (body.len() as u64).saturating_sub(start).max(longest),
            Ok(_) => {}
        }
    }
}

/// Azure deletes objects in batches, and ours have one part. `object_store` panics if the response numbers another one.
fn has_unknown_part(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body).to_ascii_lowercase();
    text.split("content-id:")
        .skip(1)
        .any(|rest| rest.split_whitespace().next() != Some("0"))
}

fn with_cause(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error) {
        Some(cause) => io::Error::other(format!("{error}: {cause}")),
        None => io::Error::other(error),
    }
}

fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn is_loopback(uri: &Uri) -> bool {
    host(uri) == "localhost"
        || host(uri)
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_batch_has_only_part_zero() {
        assert!(!super::has_unknown_part(b"Content-ID: 0\r\n\r\nHTTP/1.1 202"));
        assert!(super::has_unknown_part(
            b"Content-ID: 0\r\n--b\r\ncontent-id:01\r\n"
        ));
    }
}
