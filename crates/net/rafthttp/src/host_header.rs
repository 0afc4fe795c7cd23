//! Validates the `Host` header of HTTP/1.1 requests, as RFC 9112 requires.

use http::header::HOST;
use http::{Method, Request, Version};

/// Returns `None` if the request's `Host` header is valid, and otherwise the text to append to "400 Bad Request".
pub fn host_refusal<B>(request: &Request<B>) -> Option<&'static str> {
    let mut hosts = request.headers().get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => Some(""),
        (Some(host), None) if host.as_bytes().iter().all(|byte| is_of_host(*byte)) => None,
        (Some(_), None) => Some(": malformed Host header"),
        // The `Host` header may be missing in HTTP/1.0, which doesn't require it, and in a CONNECT request, which names
        // the host in place of a path.
        (None, _) if request.version() < Version::HTTP_11 || request.method() == Method::CONNECT => None,
        (None, _) => Some(": missing required Host header"),
    }
}

/// Whether RFC 3986 allows this byte in a host name, address or port.
fn is_of_host(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!$%&'()*+,-.:;=[]_~".contains(&byte)
}
