//! A single request to another member, outside the connections that carry Raft messages.

use api::url;
use rafthttp::{Call, Dialer, HttpResponse, call_and_wait};

/// Sends a request to a peer URL, and waits for the response.
pub fn send(dialer: &Dialer, url: &str, call: Call) -> Result<HttpResponse, String> {
    let urls = url::parse_all([url])?;
    call_and_wait(dialer, &urls[0], call).map_err(|error| error.to_string())
}
