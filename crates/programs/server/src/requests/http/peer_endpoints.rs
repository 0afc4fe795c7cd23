//! The HTTP endpoints on the peer port: the member list, versions, hashes, and requests that other members forward to
//! the leader. Raft's own paths are served by `rafthttp`.
//!
//! etcd: server/etcdserver/api/etcdhttp/peer.go, server/lease/leasehttp/http.go,
//! server/etcdserver/corrupt.go.

use std::rc::Rc;

use api::error;
use api::etcdserverpb::{
    HashKvResponse, LeaseKeepAliveRequest, LeaseTimeToLiveResponse, MemberPromoteResponse,
};
use api::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use bytes::Bytes;
use member::LeaderRequest;
use member::frontend::{Context, Credentials, PeerRequest};
use prost::Message;
use rafthttp::{HttpRequest, HttpResponse, Responder};
use types::{LeaseId, MemberId};

use super::info::version_text;
use crate::peers::codec;
use crate::requests::front_thread::{Front, call};

/// The size limit for a forwarded lease request (etcd: leasehttp/http.go, maxLeaseHTTPRequestSize).
const LEASE_BYTES_MAX: usize = 64 << 10;

const PROMOTE: &str = "/members/promote/";
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";

/// Responds to a request from another member. If the request would make etcd's handler panic, we close the connection
/// without a response, because that is what the peer would see from etcd.
pub async fn respond(front: Rc<Front>, request: HttpRequest, responder: Responder) {
    let path = request.path.as_str();
    let response = match path {
        "/version" => only("GET", &request, || {
            if let Some(standing) = request.header(crate::background::fencing::STANDING_HEADER) {
                front.common.fencing.hear(standing);
            }
            let target = front
                .common
                .backups
                .as_ref()
                .and_then(|status| mutex::lock(status).guard.digest_if_used());
            let quota = front
                .common
                .shared
                .own_guarded_quota
                .map(|bytes| bytes.to_string());
            typed(JSON, version_text(&front.common.shared))
                .with(
                    crate::peers::kinds::QUOTA_GUARD_HEADER,
                    quota.as_deref().unwrap_or("off"),
                )
                .with(crate::peers::kinds::LOCK_RULES_HEADER, "1")
                .with(crate::peers::kinds::REPLICAS_HEADER, "1")
                .with(
                    crate::background::fencing::STANDING_HEADER,
                    &front.common.fencing.header(),
                )
                .with(
                    crate::peers::kinds::BACKUP_TARGET_HEADER,
                    target.as_deref().unwrap_or("none"),
                )
        }),
        "/members" => only("GET", &request, || {
            typed(
                JSON,
                codec::write_members(&front.common.shared.cluster_info().members),
            )
        })
        .with_cluster(&front),
        "/members/hashkv" => hash(&front, &request).await,
        "/downgrade/enabled" => downgrade_enabled(&front, &request).await.with_cluster(&front),
        "/leases" | "/leases/internal" => match lease(&front, &request).await {
            Some(response) => response,
            None => return,
        },
        codec::REPAIR_PATH => {
            return super::repair_source::respond(&front.common, &request.body, responder);
        }
        codec::AUTO_CLUSTER_PATH => match &front.common.auto_cluster {
            Some(respond) => respond(&request.body),
            None => HttpResponse::error(404, "404 page not found"),
        },
        _ if path.starts_with(PROMOTE) => promote(&front, &request).await.with_cluster(&front),
        _ => super::console_page::report(&front, &request)
            .await
            .unwrap_or_else(|| HttpResponse::error(404, "404 page not found")),
    };
    responder.send(response);
}

trait WithCluster {
    fn with_cluster(self, front: &Front) -> HttpResponse;
}

impl WithCluster for HttpResponse {
    /// Adds the cluster ID header. As in etcd, it is left out of "405 Method Not Allowed" responses.
    fn with_cluster(self, front: &Front) -> HttpResponse {
        match self.status {
            405 => self,
            _ => self.with(
                "X-Etcd-Cluster-ID",
                &format!("{:x}", front.common.shared.cluster_id),
            ),
        }
    }
}

fn typed(kind: &str, body: impl Into<Bytes>) -> HttpResponse {
    HttpResponse {
        status: 200,
        headers: vec![("content-type".to_owned(), kind.to_owned())],
        body: body.into(),
    }
}

fn wrong_method(allowed: &str) -> HttpResponse {
    HttpResponse::error(405, "Method Not Allowed").with("Allow", allowed)
}

fn only(method: &str, request: &HttpRequest, respond: impl FnOnce() -> HttpResponse) -> HttpResponse {
    match request.method == method {
        true => respond(),
        false => wrong_method(method),
    }
}

async fn hash(front: &Front, request: &HttpRequest) -> HttpResponse {
    if request.method != "GET" {
        return wrong_method("GET");
    }
    let own = format!("{:x}", front.common.shared.cluster_id);
    if request
        .header("x-etcd-cluster-id")
        .is_some_and(|id| !id.is_empty() && id != own)
    {
        return HttpResponse::error(412, "cluster ID mismatch");
    }
    let Some(revision) = codec::hash_revision(&request.body) else {
        return HttpResponse::error(400, "error unmarshalling request");
    };
    let found = call::peer(front, PeerRequest::HashKv { revision }, Context::default()).await;
    match found.map(HashKvResponse::decode) {
        Ok(Ok(response)) => {
            let mut body = format!(
                r#"{{"header":{{"revision":{}}}"#,
                response.header.map_or(0, |header| header.revision)
            );
            for (name, number) in [
                ("hash", i64::from(response.hash)),
                ("compact_revision", response.compact_revision),
                ("hash_revision", response.hash_revision),
            ] {
                if number != 0 {
                    body.push_str(&format!(r#","{name}":{number}"#));
                }
            }
            body.push('}');
            typed(JSON, body).with_cluster(front)
        }
        Ok(Err(error)) => HttpResponse::error(500, &error.to_string()),
        Err(status) if status == error::COMPACTED => {
            HttpResponse::error(400, "mvcc: required revision has been compacted")
        }
        Err(status) if status == error::FUTURE_REV => {
            HttpResponse::error(400, "mvcc: required revision is a future revision")
        }
        Err(status) => HttpResponse::error(400, &status.message),
    }
}

async fn downgrade_enabled(front: &Front, request: &HttpRequest) -> HttpResponse {
    if request.method != "GET" {
        return wrong_method("GET");
    }
    match call::peer(front, PeerRequest::DowngradeEnabled, Context::default()).await {
        Ok(text) => HttpResponse {
            status: 200,
            headers: vec![("content-type".to_owned(), "text/plain".to_owned())],
            body: text,
        },
        Err(status) => HttpResponse::error(500, &format!("failed linearized read: {}", status.message)),
    }
}

async fn lease(front: &Front, request: &HttpRequest) -> Option<HttpResponse> {
    if request.method != "POST" {
        return Some(HttpResponse::error(405, "Method Not Allowed"));
    }
    if request.body.len() > LEASE_BYTES_MAX {
        return Some(HttpResponse::error(413, "request body too large"));
    }
    let unreadable = Some(HttpResponse::error(400, "error unmarshalling request"));
    let is_renewal = request.path == "/leases";
    let leader_request = if is_renewal {
        let Ok(renewal) = LeaseKeepAliveRequest::decode(request.body.clone()) else {
            return unreadable;
        };
        LeaderRequest::Renew {
            lease: LeaseId(renewal.id),
        }
    } else {
        let Ok(query) = LeaseInternalRequest::decode(request.body.clone()) else {
            return unreadable;
        };
        // etcd's handler panics if this field is missing, which closes the connection.
        let query = query.lease_time_to_live_request?;
        LeaderRequest::TimeToLive {
            lease: LeaseId(query.id),
            keys: query.keys,
        }
    };
    // etcd gives up after a second (leasehttp/http.go, applyTimeout). We allow the usual request timeout, because we also wait
    // for a quorum.
    let found = call::peer(front, PeerRequest::Leader(leader_request), Context::default()).await;
    Some(match found {
        Ok(bytes) if is_renewal => typed(PROTOBUF, bytes),
        Ok(bytes) => {
            let response = LeaseInternalResponse {
                lease_time_to_live_response: LeaseTimeToLiveResponse::decode(bytes).ok(),
            };
            typed(PROTOBUF, response.encode_to_vec())
        }
        Err(status) if status == error::LEASE_NOT_FOUND => HttpResponse::error(404, "lease not found"),
        Err(status) if status == error::TIMEOUT => {
            let text = "waiting for node to catch up its applied index has timed out";
            HttpResponse::error(408, text)
        }
        Err(_) => HttpResponse::error(400, "not a primary lessor"),
    })
}

async fn promote(front: &Front, request: &HttpRequest) -> HttpResponse {
    if request.method != "POST" {
        return wrong_method("POST");
    }
    let id = &request.path[PROMOTE.len()..];
    let Ok(member) = id.parse().map(MemberId) else {
        return HttpResponse::error(404, &format!("member {id} not found in cluster"));
    };
    let token = request.header("authorization");
    let credentials = Credentials {
        token: token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).to_owned()),
        common_name: None,
    };
    let context = Context {
        credentials: Some(credentials.into()),
        ..Context::default()
    };
    let promotion = PeerRequest::Leader(LeaderRequest::Promote { member });
    match call::peer(front, promotion, context).await {
        Ok(bytes) => {
            let members = MemberPromoteResponse::decode(bytes).unwrap_or_default().members;
            let members: Vec<member::MemberInfo> = members
                .into_iter()
                .map(|member| member::MemberInfo {
                    id: MemberId(member.id),
                    name: member.name,
                    peer_urls: member.peer_ur_ls,
                    client_urls: member.client_ur_ls,
                    is_learner: member.is_learner,
                })
                .collect();
            typed(JSON, codec::write_members(&members))
        }
        Err(status) => {
            let log = &front.common.log;
            log.warn("failed to promote a member")
                .text("member-id", format!("{member:x}"))
                .error(&status.message)
                .emit();
            if status == error::MEMBER_NOT_FOUND {
                HttpResponse::error(404, "membership: ID not found")
            } else if status == error::MEMBER_NOT_LEARNER || member.is_replica() {
                HttpResponse::error(412, "membership: can only promote a learner member")
            } else if status == error::LEARNER_NOT_READY {
                HttpResponse::error(412, &status.message)
            } else {
                internal_error()
            }
        }
    }
}

/// The generic response for errors that have no specific one (etcd: etcdhttp/utils.go, writeError).
fn internal_error() -> HttpResponse {
    let mut response = typed(JSON, r#"{"message":"Internal Server Error"}"#);
    response.status = 500;
    response
}
