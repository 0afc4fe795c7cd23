//! HTTP requests that the stages send to other members: requests forwarded to the leader, and hash requests for
//! corruption checks. Each of the peer's URLs is tried in turn until one gives a usable response.
//!
//! etcd: server/etcdserver/v3_server.go, LeaseRenew; corrupt.go, getPeerHashKVs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::url::Url;
use member::{LeaderRequest, LeaderResponse, PeerHashResponse, Router, ToApply};
use rafthttp::{Call, HttpResponse, Purpose};
use types::{MemberId, Revision};

use super::Driver;
use crate::peers::codec;

/// A function that decodes a response. It returns `None` if the response is unusable and the next URL should be tried.
type ReadResponse<T> = Arc<dyn Fn(&HttpResponse) -> Option<T> + Send + Sync>;

/// Called once with the usable response, or with `None`.
type Done<T> = Box<dyn FnOnce(Option<T>) + Send>;

/// Sends a request to the leader on behalf of a client of this member.
pub fn send_leader_request(
    driver: &Arc<Driver>,
    leader: MemberId,
    id: u64,
    request: LeaderRequest,
    auth_token: Option<String>,
    timeout: Duration,
) {
    let purpose = match request {
        LeaderRequest::Renew { .. } => Purpose::Renewal,
        LeaderRequest::TimeToLive { .. } | LeaderRequest::Promote { .. } => Purpose::ClientRequest,
    };
    let mut headers = vec![("content-type".to_owned(), "application/protobuf".to_owned())];
    headers.extend(auth_token.map(|token| ("authorization".to_owned(), token)));
    let call = Call {
        purpose,
        method: "POST",
        path: codec::leader_request_path(request),
        headers,
        body: codec::leader_request_body(request),
        timeout,
    };
    let read = move |response: &HttpResponse| {
        let response = codec::read_leader_response(request, response);
        (response != LeaderResponse::Silent).then_some(response)
    };
    let driver_of_done = driver.clone();
    let done = move |response: Option<LeaderResponse>| {
        let response = response.unwrap_or(LeaderResponse::Silent);
        driver_of_done.to_apply(ToApply::LeaderResponse { id, response });
        driver_of_done.run_stages();
    };
    send_to_first(
        driver,
        urls_of(driver, leader),
        call,
        Arc::new(read),
        Box::new(done),
    );
}

/// Requests the hash of another member's store.
pub fn send_hash_request(
    driver: &Arc<Driver>,
    cluster_id: u64,
    from: MemberId,
    revision: Revision,
    timeout: Duration,
) {
    let call = codec::hash_call(cluster_id, revision, timeout);
    let driver_of_done = driver.clone();
    let done = move |hash| {
        driver_of_done.to_apply(ToApply::PeerHash(PeerHashResponse { from, revision, hash }));
        driver_of_done.run_stages();
    };
    send_to_first(
        driver,
        urls_of(driver, from),
        call,
        Arc::new(codec::read_hash),
        Box::new(done),
    );
}

fn urls_of(driver: &Driver, id: MemberId) -> VecDeque<Url> {
    driver
        .transport()
        .map(|transport| transport.urls_of(id))
        .unwrap_or_default()
        .into()
}

fn send_to_first<T: Send + 'static>(
    driver: &Arc<Driver>,
    mut urls: VecDeque<Url>,
    call: Call,
    read: ReadResponse<T>,
    done: Done<T>,
) {
    let (Some(url), Some(transport)) = (urls.pop_front(), driver.transport()) else {
        return done(None);
    };
    let next = driver.clone();
    transport.call(url, call.clone(), move |response| {
        match response.ok().and_then(|response| read(&response)) {
            Some(found) => done(Some(found)),
            None => send_to_first(&next, urls, call, read, done),
        }
    });
}
