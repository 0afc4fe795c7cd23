//! The `console` command, a local HTTP proxy that lets a browser without a client certificate use a member's web
//! console.
//!
//! The proxy connects with the operator's credentials, and other users of the machine can reach its port. It therefore
//! serves only the browser that opened its one-time link, and forwards only console requests. The member's session
//! cookie stays in this process.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ::console::{Error, Kind as Refusal, cookie, random_token, refusal};
use bytes::Bytes;
use client::{Config, Identity};
use http::header::{CONTENT_TYPE, COOKIE, HOST, LOCATION, SET_COOKIE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use crate::context::Context;
use crate::flags::{Command, Kind, command, flag};
use crate::{EXIT_ERROR, Failure};

pub(crate) const CONSOLE: Command = command(
    &["console"],
    "[options]",
    "Makes a member's web console available on this machine, using your certificate or login",
)
.flags(&[flag(
    "port",
    Kind::Int,
    "0",
    "Port to listen on at 127.0.0.1 (default: any free port)",
)]);

const BODY_BYTES_MAX: usize = 64 << 20;
const RESPONSE_MAX: Duration = Duration::from_secs(60);
const CONNECTIONS_MAX: usize = 128;
const COOKIE_NAME: &str = "mainstay-proxy";
/// The only request headers that reach the member.
const FORWARDED: [&str; 6] = [
    "accept-encoding",
    "content-type",
    "if-none-match",
    "x-mainstay-console",
    "x-mainstay-editing",
    "x-mainstay-idle",
];

struct Proxy {
    member: Upstream,
    /// The token in the one-time link, or `None` once it has been used.
    link: Mutex<Option<String>>,
    /// The value of the browser's cookie.
    secret: String,
    /// A random path prefix for all of the proxy's URLs. Browsers send a cookie to every port of a host, so we restrict
    /// our cookie to this path to keep it from reaching other servers on this machine.
    prefix: String,
}

/// The member that the proxy forwards to, and the cookie of our console session there.
struct Upstream {
    config: Config,
    cookie: Mutex<Option<HeaderValue>>,
}

pub(crate) async fn console(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args(
            "console takes no arguments; name the member with --endpoints",
        ));
    }
    let port = u16::try_from(context.parsed.int("port"))
        .map_err(|_| Failure::bad_args("--port must be between 0 and 65535"))?;
    let member = choose_member(context).await?;
    match &context.identity {
        Some(Identity::User(user, password)) => {
            let signed_in = member
                .call("sign-in", json!({"user": user, "password": password}))
                .await;
            signed_in.map_err(|text| Failure::new(EXIT_ERROR, text))?;
        }
        Some(Identity::Token(_)) => {
            return Err(Failure::bad_args(
                "the console accepts no tokens; use --user or --cert",
            ));
        }
        None => {}
    }
    let listener = TcpListener::bind(("127.0.0.1", port)).await;
    let listener = listener
        .map_err(|error| Failure::new(EXIT_ERROR, format!("port {port}: {error}; choose another --port")))?;
    let link = random_token();
    if crate::screen::Stream::Error.is_terminal() {
        note!(
            "Open this link for the console of {}. It works once. Ctrl-C ends the access.",
            member.config.endpoints.concat()
        );
    }
    say!("http://{}/?token={link}", listener.local_addr()?);
    let proxy = Arc::new(Proxy {
        member,
        link: Mutex::new(Some(link)),
        secret: random_token(),
        prefix: format!("/{}", random_token()),
    });
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await;
        let proxy = proxy.clone();
        let (socket, _) = listener.accept().await?;
        tokio::spawn(async move {
            let service = service_fn(|request| async {
                let response = proxy
                    .respond(request)
                    .await
                    .unwrap_or_else(|error| refusal(&error));
                Ok::<_, Infallible>(response.map(Full::new))
            });
            let mut server = hyper::server::conn::http1::Builder::new();
            // An error means that the browser has gone.
            let _ = server
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(socket), service)
                .await;
            drop(permit);
        });
    }
}

/// Finds the first endpoint that serves a console. This works even if the cluster has no leader.
async fn choose_member(context: &Context) -> Result<Upstream, Failure> {
    let mut errors = Vec::new();
    for endpoint in context.endpoints() {
        let member = Upstream {
            config: context.config(vec![endpoint.clone()]),
            cookie: Mutex::default(),
        };
        match timeout(context.timeout(), member.call("session", json!({}))).await {
            Ok(Ok(())) => return Ok(member),
            Ok(Err(error)) => errors.push(format!("{endpoint}: {error}")),
            Err(_) => errors.push(format!("{endpoint}: no response within --command-timeout")),
        }
    }
    Err(Failure::new(EXIT_ERROR, errors.join("\n")))
}

impl Proxy {
    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Bytes>, Error> {
        let (head, body) = request.into_parts();
        if let Some(response) = self.redeem(&head).await {
            return Ok(response);
        }
        let has_cookie = cookie(&head.headers, COOKIE_NAME).is_some_and(|given| is_same(given, &self.secret));
        let path = has_cookie
            .then(|| head.uri.path().strip_prefix(&self.prefix))
            .flatten();
        // Forward only console paths. That excludes paths with `..`, because version 1.2 would resolve them, and the
        // browser could then reach its other HTTP endpoints.
        let Some(path) = path.filter(|path| ::console::is_console(path) && !path.contains("..")) else {
            return Err(Error::new(
                Refusal::Denied,
                "The link works only once. Run 'mainstay ctl console' again for a new one.",
            ));
        };
        if head.method != Method::GET {
            ::console::check_origin(&head, false)?;
        }
        let mut request = Request::builder().method(&head.method).uri(path);
        for (name, value) in head
            .headers
            .iter()
            .filter(|(name, _)| FORWARDED.contains(&name.as_str()))
        {
            request = request.header(name, value);
        }
        let sent = async { self.member.send(request, read(body).await?).await };
        sent.await.map_err(|text| {
            Error::new(Refusal::Unavailable, "The member does not respond.").with_detail(text)
        })
    }

    /// If the request carries the token from the one-time link, invalidates that token and responds with a cookie that
    /// authorizes the browser.
    async fn redeem(&self, request: &Parts) -> Option<Response<Bytes>> {
        let given = request.uri.query()?.strip_prefix("token=")?;
        self.link.lock().await.take_if(|link| is_same(given, link))?;
        let Proxy { secret, prefix, .. } = self;
        // We can't use `SameSite=Strict`. If the link is clicked in a web-based terminal, the browser would then not
        // send the cookie when it follows this redirect.
        Response::builder()
            .status(StatusCode::SEE_OTHER)
            .header(
                SET_COOKIE,
                format!("{COOKIE_NAME}={secret}; Path={prefix}/; HttpOnly; SameSite=Lax"),
            )
            .header(LOCATION, format!("{prefix}/console/"))
            .body(Bytes::new())
            .ok()
    }
}

impl Upstream {
    async fn call(&self, name: &str, body: Value) -> Result<(), String> {
        let request = Request::post(format!("/console/api/{name}"))
            .header(CONTENT_TYPE, "application/json")
            .header("x-mainstay-console", "1");
        let response = self.send(request, body.to_string().into()).await?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        match body["error"]["message"].as_str() {
            Some(message) => Err(message.to_owned()),
            None if response.status() == StatusCode::OK => Ok(()),
            None => Err(format!(
                "no console ({}); the member runs etcd, or has --console=off",
                response.status()
            )),
        }
    }

    /// Sends a request on a new connection, so that the proxy keeps working after the member restarts.
    async fn send(
        &self,
        mut request: http::request::Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, String> {
        if let Some(cookie) = &*self.cookie.lock().await {
            request = request.header(COOKIE, cookie);
        }
        let exchange = async {
            let opened = client::open(&self.config)
                .await
                .map_err(|error| error.to_string())?;
            let request = request
                .header(HOST, opened.authority)
                .body(Full::new(body))
                .map_err(|error| error.to_string())?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(opened.io))
                .await
                .map_err(explain)?;
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request).await.map_err(explain)?.into_parts();
            Ok::<_, String>(Response::from_parts(head, read(body).await?))
        };
        let mut response = timeout(RESPONSE_MAX, exchange)
            .await
            .map_err(|_| "no response in time")??;
        if let Some(line) = response.headers_mut().remove(SET_COOKIE) {
            *self.cookie.lock().await = line
                .to_str()
                .ok()
                .and_then(|line| line.split(';').next()?.parse().ok());
        }
        Ok(response)
    }
}

/// Adds a hint about TLS to an HTTP error. With TLS 1.3, a rejected client certificate only shows up after the
/// handshake, and so looks like a failed request.
fn explain(error: hyper::Error) -> String {
    let reason = std::error::Error::source(&error).unwrap_or(&error);
    format!(
        "{reason}; check the scheme, --cert and --key. If the member has --listen-client-http-urls, use that URL"
    )
}

async fn read(body: Incoming) -> Result<Bytes, String> {
    let whole = Limited::new(body, BODY_BYTES_MAX).collect().await;
    whole
        .map(|whole| whole.to_bytes())
        .map_err(|error| error.to_string())
}

/// Compares a secret by its hash, to avoid a timing side channel.
fn is_same(given: &str, secret: &str) -> bool {
    Sha256::digest(given) == Sha256::digest(secret)
}
