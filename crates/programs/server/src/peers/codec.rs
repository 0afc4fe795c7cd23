//! Encodes and decodes the HTTP requests and responses between members, except for raft messages. The peer may be etcd,
//! so we write exactly what etcd writes, and are tolerant in what we read.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error;
use api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest};
use api::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use api::version::Version;
use bytes::Bytes;
use member::frontend::LeaseInfo;
use member::{LeaderRequest, LeaderResponse, MemberInfo, PeerHash};
use prost::Message;
use rafthttp::{Call, HttpResponse, Purpose};
use serde_json::{Value, json};
use types::{MemberId, Revision};

/// The path at which members with `--auto-cluster` question each other. etcd responds to it with 404.
pub const AUTO_CLUSTER_PATH: &str = "/mainstay/auto-cluster";
/// The size limit for those questions and their replies.
pub const AUTO_CLUSTER_BYTES_MAX: usize = 256 << 10;

/// The path at which a member asks for help with its damaged data file.
pub const REPAIR_PATH: &str = "/mainstay/repair";
/// The term of a snapshot message that carries the copy for a repair. No leader has this term.
pub const COPY_TERM: types::Term = types::Term(1);

/// The path of a request to the leader.
pub fn leader_request_path(request: LeaderRequest) -> String {
    match request {
        LeaderRequest::Renew { .. } => "/leases".to_owned(),
        LeaderRequest::TimeToLive { .. } => "/leases/internal".to_owned(),
        LeaderRequest::Promote { member } => format!("/members/promote/{}", member.0),
    }
}

/// The body of a request to the leader.
pub fn leader_request_body(request: LeaderRequest) -> Bytes {
    match request {
        LeaderRequest::Renew { lease } => LeaseKeepAliveRequest { id: lease.0 }.encode_to_vec().into(),
        LeaderRequest::TimeToLive { lease, keys } => {
            let request = LeaseInternalRequest {
                lease_time_to_live_request: Some(LeaseTimeToLiveRequest { id: lease.0, keys }),
            };
            request.encode_to_vec().into()
        }
        LeaderRequest::Promote { .. } => Bytes::new(),
    }
}

/// Decodes the leader's response (etcd: lease/leasehttp/http.go, etcdserver/cluster_util.go promoteMemberHTTP). If the
/// response means that the request can be retried, this returns [`LeaderResponse::Silent`].
pub fn read_leader_response(request: LeaderRequest, http: &HttpResponse) -> LeaderResponse {
    match (request, http.status) {
        (LeaderRequest::Renew { lease }, 200) => {
            let response = LeaseKeepAliveResponse::decode(http.body.clone()).ok();
            let response = response.filter(|response| response.id == lease.0);
            response.map_or(LeaderResponse::Silent, |response| {
                LeaderResponse::Renewed(response.ttl)
            })
        }
        (LeaderRequest::TimeToLive { .. }, 200) => {
            let response = LeaseInternalResponse::decode(http.body.clone()).ok();
            let found = response.and_then(|response| response.lease_time_to_live_response);
            found.map_or(LeaderResponse::Silent, |found| {
                LeaderResponse::Lease(LeaseInfo {
                    remaining_seconds: found.ttl,
                    granted_seconds: found.granted_ttl,
                    keys: found.keys,
                })
            })
        }
        (LeaderRequest::Renew { .. } | LeaderRequest::TimeToLive { .. }, 404) => LeaderResponse::NoLease,
        (LeaderRequest::Promote { .. }, 200) => {
            read_members(&http.body).map_or(LeaderResponse::Silent, LeaderResponse::Promoted)
        }
        (LeaderRequest::Promote { .. }, 404) => LeaderResponse::Refused(error::MEMBER_NOT_FOUND),
        (LeaderRequest::Promote { .. }, 412) if has_error(http, &error::LEARNER_NOT_READY) => {
            LeaderResponse::Refused(error::LEARNER_NOT_READY)
        }
        (LeaderRequest::Promote { .. }, 412) if has_error(http, &error::MEMBER_NOT_LEARNER) => {
            LeaderResponse::Refused(error::MEMBER_NOT_LEARNER)
        }
        _ => LeaderResponse::Silent,
    }
}

/// Whether the body contains the message of `status`. The `etcdserver:` prefix is ignored, because etcd may omit or
/// change it in responses to peers.
pub fn has_error(response: &HttpResponse, status: &error::Status) -> bool {
    String::from_utf8_lossy(&response.body).contains(status.message.trim_start_matches("etcdserver: "))
}

/// The request for a member's hash.
pub fn hash_call(cluster_id: u64, revision: Revision, timeout: Duration) -> Call {
    let header = |name: &str, value: String| (name.to_owned(), value);
    Call {
        purpose: Purpose::Internal,
        method: "GET",
        path: "/members/hashkv".to_owned(),
        headers: vec![
            header("content-type", "application/json".to_owned()),
            header("x-etcd-cluster-id", format!("{cluster_id:x}")),
        ],
        body: hash_request(revision),
        timeout,
    }
}

fn hash_request(revision: Revision) -> Bytes {
    let body = match revision {
        Revision::ZERO => "{}".to_owned(),
        _ => json!({ "revision": revision }).to_string(),
    };
    body.into()
}

/// The revision in a request for a hash, or `None` if the request is invalid.
pub fn hash_revision(body: &[u8]) -> Option<Revision> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let object = value.as_object()?;
    // Names are case-insensitive in Go's decoder.
    let found = object
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("revision"));
    match found {
        None | Some((_, Value::Null)) => Some(Revision::ZERO),
        Some((_, value)) => value.as_i64().map(Revision),
    }
}

/// Decodes the response to a request for a hash.
pub fn read_hash(response: &HttpResponse) -> Option<PeerHash> {
    if response.status != 200 {
        return None;
    }
    let value: Value = serde_json::from_slice(&response.body).ok()?;
    // etcd leaves out fields that are zero.
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    Some(PeerHash {
        current_revision: Revision(number(
            value.get("header")?.get("revision").unwrap_or(&Value::Null),
        )),
        compact_revision: Revision(number(&value["compact_revision"])),
        hash: u32::try_from(number(&value["hash"])).ok()?,
    })
}

/// Encodes members like etcd: membership/member.go.
pub fn write_members(members: &[MemberInfo]) -> Bytes {
    let members: Vec<String> = members.iter().map(write_member).collect();
    format!("[{}]\n", members.join(",")).into()
}

fn write_member(member: &MemberInfo) -> String {
    let mut text = format!(r#"{{"id":{},"peerURLs":{}"#, member.id.0, json!(member.peer_urls));
    if member.is_learner {
        text.push_str(r#","isLearner":true"#);
    }
    if !member.name.is_empty() {
        text.push_str(&format!(r#","name":{}"#, json!(member.name)));
    }
    if !member.client_urls.is_empty() {
        text.push_str(&format!(r#","clientURLs":{}"#, json!(member.client_urls)));
    }
    text.push('}');
    text
}

/// Decodes a list of members. Returns `None` if the list is invalid or contains a duplicate ID.
pub fn read_members(body: &[u8]) -> Option<Vec<MemberInfo>> {
    let list: Value = serde_json::from_slice(body).ok()?;
    let members: Vec<MemberInfo> = list.as_array()?.iter().map(read_member).collect::<Option<_>>()?;
    let ids: BTreeSet<MemberId> = members.iter().map(|member| member.id).collect();
    (ids.len() == members.len()).then_some(members)
}

fn read_member(value: &Value) -> Option<MemberInfo> {
    let texts = |name: &str| match value.get(name) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(list) => {
            let texts = list
                .as_array()?
                .iter()
                .map(|text| text.as_str().map(str::to_owned));
            texts.collect::<Option<Vec<String>>>()
        }
    };
    Some(MemberInfo {
        id: MemberId(value.get("id")?.as_u64()?),
        name: value
            .get("name")
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned(),
        peer_urls: texts("peerURLs")?,
        client_urls: texts("clientURLs")?,
        is_learner: value.get("isLearner").and_then(Value::as_bool).unwrap_or(false),
    })
}

/// Decodes a response of `/version`: the server version, and the cluster version if it is set.
pub fn read_versions(body: &[u8]) -> Option<(Option<Version>, Option<Version>)> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let version = |name: &str| value.get(name)?.as_str()?.parse::<Version>().ok();
    value
        .is_object()
        .then(|| (version("etcdserver"), version("etcdcluster")))
}

#[cfg(test)]
mod tests {
    use types::LeaseId;

    use super::*;

    fn http(status: u16, body: impl Into<Bytes>) -> HttpResponse {
        HttpResponse {
            status,
            headers: Vec::new(),
            body: body.into(),
        }
    }

    #[test]
    fn members_are_encoded_like_in_etcd_and_decoded_again() {
        let members = vec![
            MemberInfo {
                id: MemberId(u64::MAX),
                name: "a\"b".into(),
                peer_urls: vec!["http://x:1".into()],
                client_urls: vec!["http://y:2".into()],
                is_learner: false,
            },
            MemberInfo {
                id: MemberId(7),
                is_learner: true,
                peer_urls: vec!["http://z:3".into()],
                ..MemberInfo::default()
            },
        ];
        let text = write_members(&members);
        let wanted = "[{\"id\":18446744073709551615,\"peerURLs\":[\"http://x:1\"],\"name\":\"a\\\"b\",\
                      \"clientURLs\":[\"http://y:2\"]},{\"id\":7,\"peerURLs\":[\"http://z:3\"],\
                      \"isLearner\":true}]\n";
        assert_eq!(text, wanted);
        assert_eq!(read_members(&text), Some(members));
        for broken in ["", "{}", "[1]", r#"[{"id":-1}]"#, r#"[{"id":1},{"id":1}]"#] {
            assert_eq!(read_members(broken.as_bytes()), None, "{broken}");
        }
    }

    #[test]
    fn hash_requests_and_responses_are_decoded() {
        assert_eq!(hash_revision(&hash_request(Revision(5))), Some(Revision(5)));
        assert_eq!(hash_revision(&hash_request(Revision::ZERO)), Some(Revision(0)));
        assert_eq!(hash_revision(b"{\"Revision\":3}"), Some(Revision(3)));
        for broken in ["", "3", "{\"revision\":\"3\"}", "{\"revision\":1.5}"] {
            assert_eq!(hash_revision(broken.as_bytes()), None, "{broken}");
        }
        let text = r#"{"header":{"revision":9},"hash":4294967295,"compact_revision":-1}"#;
        let hash = PeerHash {
            current_revision: Revision(9),
            compact_revision: Revision(-1),
            hash: u32::MAX,
        };
        assert_eq!(read_hash(&http(200, text)), Some(hash));
        assert_eq!(read_hash(&http(400, text)), None);
        assert_eq!(read_hash(&http(200, r#"{"hash":4294967296,"header":{}}"#)), None);
    }

    #[test]
    fn only_final_decisions_of_the_leader_count_as_a_response() {
        let renew = LeaderRequest::Renew { lease: LeaseId(5) };
        let renewed = |id| {
            LeaseKeepAliveResponse {
                id,
                ttl: 9,
                header: None,
            }
            .encode_to_vec()
        };
        assert_eq!(
            read_leader_response(renew, &http(200, renewed(5))),
            LeaderResponse::Renewed(9)
        );
        assert_eq!(
            read_leader_response(renew, &http(200, renewed(6))),
            LeaderResponse::Silent
        );
        assert_eq!(
            read_leader_response(renew, &http(200, "\u{ff}")),
            LeaderResponse::Silent
        );
        assert_eq!(
            read_leader_response(renew, &http(404, "lease not found\n")),
            LeaderResponse::NoLease
        );
        for status in [400, 408, 500, 503] {
            assert_eq!(
                read_leader_response(renew, &http(status, "")),
                LeaderResponse::Silent,
                "{status}"
            );
        }
        let promote = LeaderRequest::Promote { member: MemberId(5) };
        let refused = |status: u16, text: &'static str| read_leader_response(promote, &http(status, text));
        assert_eq!(refused(404, ""), LeaderResponse::Refused(error::MEMBER_NOT_FOUND));
        assert_eq!(
            refused(
                412,
                "etcdserver: can only promote a learner member which is in sync with leader\n"
            ),
            LeaderResponse::Refused(error::LEARNER_NOT_READY)
        );
        assert_eq!(
            refused(412, "membership: can only promote a learner member\n"),
            LeaderResponse::Refused(error::MEMBER_NOT_LEARNER)
        );
        assert_eq!(refused(500, "{}"), LeaderResponse::Silent);
        assert_eq!(refused(200, "[]\n"), LeaderResponse::Promoted(vec![]));
    }
}
