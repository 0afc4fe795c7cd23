//! Protects the console from other websites that the operator has open in the same browser.
//!
//! [`check_host`] stops DNS rebinding, [`check_origin`] stops cross-site request forgery, and the headers that
//! [`protect`] adds forbid framing and injected scripts.

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{AsHeaderName, CONTENT_TYPE, COOKIE, HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Response};

use crate::error::{Error, Kind};
use crate::source::Member;

/// The security headers of every response. HSTS is left out on purpose, because it would apply to all ports of the
/// host.
const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Adds the security headers in `HEADERS` to a response, except for those that it already has.
pub(crate) fn protect(mut response: Response<Bytes>) -> Response<Bytes> {
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

pub(crate) fn json(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The complete response for an error.
pub fn refusal(error: &Error) -> Response<Bytes> {
    let mut response = json(serde_json::json!({ "error": error }).to_string());
    *response.status_mut() = error.kind.status();
    protect(response)
}

/// The value of a header, if it is present. A value that is not ASCII is returned as an empty string.
pub(crate) fn header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    Some(headers.get(name)?.to_str().unwrap_or_default())
}

/// Returns the value of the cookie `name`. The header is split as raw bytes, because other servers on the same host may
/// have added cookies that are not ASCII.
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(COOKIE).into_iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .find_map(|pair| {
            str::from_utf8(pair)
                .ok()?
                .trim()
                .strip_prefix(name)?
                .strip_prefix('=')
        })
}

fn authority(request: &Parts) -> &str {
    let of_http2 = request.uri.authority().map(Authority::as_str);
    of_http2
        .or_else(|| header(&request.headers, HOST))
        .unwrap_or_default()
}

/// Prevents DNS rebinding by accepting only IP addresses and the host names that this member is known by. The default
/// value of `--host-whitelist`, `*`, is ignored here.
pub(crate) fn check_host(member: &dyn Member, request: &Parts) -> Result<(), Error> {
    let authority = authority(request).parse::<Authority>();
    let host = authority
        .as_ref()
        .map_or("", Authority::host)
        .trim_matches(['[', ']']);
    let config = member.config();
    let urls = [
        &config.advertise_client_urls,
        &config.initial_advertise_peer_urls,
        &config.listen_client_urls,
        &config.listen_client_http_urls,
    ];
    let listed = config
        .host_whitelist
        .iter()
        .map(String::as_str)
        .filter(|name| !matches!(*name, "" | "*"));
    let mut names = urls
        .into_iter()
        .flatten()
        .map(|url| url.host())
        .chain(listed)
        .chain(["localhost"]);
    if host.parse::<IpAddr>().is_ok()
        || names.any(|name| name.eq_ignore_ascii_case(host))
        || member.has_certificate_for(host)
    {
        return Ok(());
    }
    let message = "This member does not recognize the host name in the address. Use its IP address, or add the name to \
         --host-whitelist.";
    Err(Error::new(Kind::Denied, message))
}

/// Checks that a call of the API comes from the console's own page, or from a program that is not a browser.
///
/// # Errors
/// If another website could have sent the request. Credentials prove nothing here, because a browser attaches cookies
/// and client certificates to cross-site requests too.
pub fn check_origin(request: &Parts, tls: bool) -> Result<(), Error> {
    let headers = &request.headers;
    let is_own = |origin: &str| {
        // A proxy in front of a plain listener may have terminated TLS, so an HTTPS origin is fine there too.
        let host = origin
            .strip_prefix("https://")
            .or(origin.strip_prefix("http://").filter(|_| !tls));
        host.is_some_and(|host| host.eq_ignore_ascii_case(authority(request)))
    };
    if !header(headers, ORIGIN).is_none_or(is_own)
        || header(headers, "sec-fetch-site").is_some_and(|site| site != "same-origin")
    {
        let message = "The request appears to come from another website. If the console is behind a proxy, make sure \
            that the proxy preserves the Host header.";
        return Err(Error::new(Kind::Denied, message));
    }
    let media_type = header(headers, CONTENT_TYPE).and_then(|value| value.split(';').next());
    if request.method != Method::POST
        || media_type != Some("application/json")
        || header(headers, "x-mainstay-console") != Some("1")
    {
        let message = "Use POST with the headers Content-Type: application/json and X-Mainstay-Console: 1.";
        return Err(Error::new(Kind::Denied, message));
    }
    Ok(())
}
