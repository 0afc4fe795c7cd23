//! Checks the Host header of HTTP/1.1 requests, which RFC 9112 demands.

use http::header::HOST;
use http::{Method, Request, Version};

/// The reason to refuse a request for its Host header, to be added to "400 Bad Request". `None` means that it is valid.
pub fn host_refusal<B>(request: &Request<B>) -> Option<&'static str> {
    let mut hosts = request.headers().get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => Some(""),
        (Some(host), None) if host.as_bytes().iter().all(|byte| is_of_host(*byte)) => None,
        (Some(_), None) => Some(": malformed Host header"),
        // HTTP/1.0 has no such header, and CONNECT names the host in place of a path.
        (None, _) if request.version() < Version::HTTP_11 || request.method() == Method::CONNECT => None,
        (None, _) => Some(": missing required Host header"),
    }
}

/// The characters of names, addresses and ports in RFC 3986.
fn is_of_host(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!$%&'()*+,-.:;=[]_~".contains(&byte)
}
