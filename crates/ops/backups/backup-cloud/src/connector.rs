//! Connects `object_store` to `reqwest`, and protects the member from a hostile endpoint.
//!
//! The connector that comes with `object_store` follows redirects, reads responses of any size into memory, and panics on
//! some URLs. Ours turns redirects off and checks each response before `object_store` parses it.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::CONTENT_LENGTH;
use http::{Method, Uri};
use http_body_util::{BodyExt, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use quick_xml::events::Event;
use reqwest::redirect::Policy;

use crate::VALUE_BYTES_MAX;

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// A request fails if no data is transferred for this long. There is no limit on its total duration.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The slowest upload speed that we allow for. The server is silent during an upload, so the read timeout has to grow
/// with the request's size.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The size limit for responses that `object_store` reads into memory: listings, tokens and errors.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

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

    async fn send(&self, mut request: HttpRequest) -> Result<reqwest::Response, BoxError> {
        let has_tls = request.uri().scheme_str() != Some("http");
        let is_local = is_loopback(request.uri());
        if !has_tls && !self.allows_http && !is_local {
            return Err("the URL has no TLS".into());
        }
        let bytes = request.body().content_length() as u64;
        if [Method::PUT, Method::POST].contains(request.method()) {
            // hyper omits `Content-Length: 0`, but some services require it.
            request
                .headers_mut()
                .entry(CONTENT_LENGTH)
                .or_insert(bytes.into());
        }
        // Build a new client for each request, so that we pick up a replaced CA file and can scale the timeout to the
        // size of the upload. Backups make too few requests to need a connection pool.
        let mut client = reqwest::Client::builder()
            .tls_backend_preconfigured((*self.tls.config()).clone())
            .redirect(Policy::none())
            .connect_timeout(CONNECT_MAX)
            .tcp_user_timeout(SILENCE_MAX)
            .read_timeout(SILENCE_MAX + Duration::from_secs(bytes / UPLOAD_BYTES_PER_SECOND_MIN));
        // A proxy must not see unencrypted credentials, such as those from a metadata service.
        if !has_tls || is_local {
            client = client.no_proxy();
        }
        let request = request.map(reqwest::Body::wrap).try_into()?;
        Ok(client
            .build()?
            .execute(request)
            .await
            .map_err(reqwest::Error::without_url)?)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // `object_store` allows plain HTTP for the metadata services that give a VM its credentials, as they have no
        // TLS.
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
            let uri = request.uri().clone();
            let is_streamed = request.extensions().get::<Streamed>().is_some();
            // `object_store` retries errors of this kind, which is safe because we never write different data to the
            // same name.
            let response = self
                .send(request)
                .await
                .map_err(|error| with_cause(HttpErrorKind::Request, &error))?;
            let interrupted = |error: BoxError| with_cause(HttpErrorKind::Interrupted, &error);
            let (head, body) = http::Response::from(response).into_parts();
            let body = if is_streamed && head.status.is_success() {
                HttpResponseBody::new(body.map_err(move |error| interrupted(error.into())))
            } else {
                let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
                let body = body.map_err(interrupted)?.to_bytes();
                if head.status.is_success() && longest_value(&body) > VALUE_BYTES_MAX {
                    let text = "the response has a value that is too long";
                    return Err(HttpError::new_boxed(HttpErrorKind::Decode, text.into()));
                }
                if head.status.is_success() && crate::tokens::is_malformed(uri.path(), &body) {
                    let text =
                        "the response has a malformed token; check the service that issues the credentials";
                    return Err(HttpError::new_boxed(HttpErrorKind::Decode, text.into()));
                }
                if head.status.is_success() && asks_for_listing(&uri) && !is_listing(&body) {
                    let text =
                        "the response is not a listing; check the endpoint, and any proxy in front of it";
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

fn asks_for_listing(uri: &Uri) -> bool {
    let mut pairs = uri.query().unwrap_or_default().split('&');
    pairs.any(|pair| ["list-type=2", "comp=list"].contains(&pair))
}

/// `object_store` would take any other XML, such as a proxy's maintenance page, for an empty bucket.
fn is_listing(body: &[u8]) -> bool {
    let mut reader = quick_xml::Reader::from_reader(body);
    loop {
        match reader.read_event() {
            // Imitations of S3 don't all call it `ListBucketResult`.
            Ok(Event::Start(root) | Event::Empty(root)) => {
                let name = root.local_name().into_inner();
                return name.starts_with("List") || name == "EnumerationResults";
            }
            Ok(Event::Eof) | Err(_) => return false,
            Ok(_) => {}
        }
    }
}

/// The size in bytes of the longest value in an XML body, measured between two tags. A body that is not XML counts as
/// one value.
fn longest_value(body: &[u8]) -> u64 {
    let mut reader = quick_xml::Reader::from_reader(body);
    let mut start = 0;
    let mut longest = 0;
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

/// Whether an Azure batch response refers to a part that we didn't send, which would make `object_store` panic. Our
/// delete batches only ever have part 0.
fn has_unknown_part(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body).to_ascii_lowercase();
    text.split("content-id:")
        .skip(1)
        .any(|rest| rest.split_whitespace().next() != Some("0"))
}

/// Puts the causes into the message, because `reqwest` itself only says "error sending request".
fn with_cause(kind: HttpErrorKind, error: &BoxError) -> HttpError {
    let causes = std::iter::successors(Some(&**error as &dyn Error), |&error| error.source());
    let texts: Vec<String> = causes.map(ToString::to_string).collect();
    HttpError::new_boxed(kind, texts.join(": ").into())
}

pub(crate) fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// Gets `path` from a server that sends `response`.
    async fn get(path: &str, response: String) -> Result<HttpResponse, HttpError> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let request = http::Request::get(format!("http://{}{path}", listener.local_addr().unwrap()));
        std::thread::spawn(move || {
            let mut socket = listener.accept()?.0;
            let _ = socket.read(&mut [0; 4096])?;
            socket.write_all(response.as_bytes())
        });
        let connector = Connector::new("", false).unwrap();
        connector.call(request.body(Vec::new().into()).unwrap()).await
    }

    #[tokio::test]
    async fn a_redirect_is_not_followed() {
        let response = "HTTP/1.1 307 \r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(get("/", response.to_owned()).await.unwrap().status(), 307);
    }

    #[tokio::test]
    async fn a_web_page_is_not_an_empty_listing() {
        for (path, body, is_valid) in [
            ("/b?list-type=2", "<ListBucketResult></ListBucketResult>", true),
            ("/b?list-type=2", "<html><body>Back soon</body></html>", false),
            (
                "/c?restype=container&comp=list",
                "\u{feff}<?xml version=\"1.0\"?><EnumerationResults/>",
                true,
            ),
            ("/c?restype=container&comp=list", "<html/>", false),
        ] {
            let response = get(path, format!("HTTP/1.1 200 \r\n\r\n{body}")).await;
            assert_eq!(response.is_ok(), is_valid, "{body}");
        }
    }

    #[test]
    fn a_batch_has_only_part_zero() {
        assert!(!has_unknown_part(b"Content-ID: 0\r\n\r\nHTTP/1.1 202"));
        assert!(has_unknown_part(b"Content-ID: 0\r\n--b\r\ncontent-id:01\r\n"));
    }
}
