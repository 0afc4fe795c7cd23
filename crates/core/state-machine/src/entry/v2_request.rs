//! Converts the v2 requests that etcd 3.5 still writes internally, to publish member attributes and to set the cluster
//! version. They become the equivalent v3 requests, as in etcd 3.6 (etcdserver/apply_v2.go).

use api::{etcdserverpb as pb, membershippb};
use bytes::Bytes;
use prost::Message;
use types::{LogIndex, MemberId};

use super::{Caller, Decoded, Request};
use crate::error::Error;
use crate::gojson::Object;
use crate::wire::{Fields, Payload};

/// The method names of v2 requests, which we use to tell two encodings apart. If the entry is itself a v2 request,
/// field 2 holds one of these names. If it is an `InternalRaftRequest`, field 2 holds a nested v2 request.
const METHODS: [&[u8]; 6] = [b"PUT", b"POST", b"DELETE", b"GET", b"QGET", b"SYNC"];

/// The encoded v2 request in an entry, if it has one.
pub(crate) fn find(data: &Bytes) -> Option<Bytes> {
    for field in Fields::of(data) {
        if let (2, Payload::Bytes(bytes)) = field.ok()? {
            let bare = METHODS.contains(&bytes);
            return Some(if bare { data.clone() } else { data.slice_ref(bytes) });
        }
    }
    None
}

/// Converts a v2 request to the request that 3.6 and later releases write instead.
pub(crate) fn convert(index: LogIndex, data: Bytes) -> Result<Decoded, Error> {
    let undecodable = |reason: String| Error::Undecodable { index, reason };
    let legacy = pb::Request::decode(data).map_err(|error| undecodable(error.to_string()))?;
    let id = legacy.id();
    // With --enable-v2, each health check of etcd 3.5 proposes this read. It changes nothing.
    if legacy.method() == "QGET" {
        return Ok(Decoded {
            id,
            caller: Caller::default(),
            request: Request::Range(pb::RangeRequest::default()),
        });
    }
    if legacy.method() != "PUT" {
        return Err(refused(index, &legacy));
    }
    if legacy.path() == "/0/version" {
        let ver = legacy.val.unwrap_or_default();
        let request = Request::ClusterVersionSet(membershippb::ClusterVersionSetRequest { ver });
        return Ok(Decoded {
            id,
            caller: Caller::default(),
            request,
        });
    }
    let Some(member_id) = attributes_path(legacy.path()) else {
        return Err(refused(index, &legacy));
    };
    let mut value = Object::parse(legacy.val().as_bytes()).map_err(undecodable)?;
    let attributes = membershippb::Attributes {
        name: value.string("name").map_err(undecodable)?,
        client_urls: value.strings("clientURLs").map_err(undecodable)?,
    };
    let request = Request::ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest {
        member_id: member_id.0,
        member_attributes: Some(attributes),
    });
    Ok(Decoded {
        id,
        caller: Caller::default(),
        request,
    })
}

fn refused(index: LogIndex, legacy: &pb::Request) -> Error {
    Error::V2Request {
        index,
        method: legacy.method().to_string(),
        path: legacy.path().to_string(),
    }
}

/// Extracts the member ID from a path of the form `/0/members/ID/attributes`.
fn attributes_path(path: &str) -> Option<MemberId> {
    let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
    let hex = (1..=16).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_hexdigit());
    hex.then(|| u64::from_str_radix(id, 16).ok().map(MemberId))
        .flatten()
}

#[cfg(test)]
mod tests {
    use super::super::decode;
    use super::*;

    /// Encodes a v2 request the way etcd 3.5.33 does, which writes every number and string field even if it is zero or
    /// empty.
    fn logged(id: u8, method: &str, path: &str, val: &str) -> Bytes {
        let mut data = vec![0x08, id];
        for (key, text) in [(0x12, method), (0x1a, path), (0x22, val)] {
            data.push(key);
            data.push(text.len() as u8);
            data.extend_from_slice(text.as_bytes());
        }
        data.extend_from_slice(&[0x28, 0, 0x32, 0, 0x38, 0, 0x48, 0, 0x50, 0, 0x58, 0, 0x60, 0]);
        data.extend_from_slice(&[0x68, 0, 0x70, 0, 0x78, 0, 0x80, 1, 0]);
        data.into()
    }

    #[test]
    fn attributes_and_cluster_versions_are_converted() {
        let version = logged(7, "PUT", "/0/version", "3.5.0");
        let decoded = decode(LogIndex(3), &version).unwrap();
        let ver = "3.5.0".to_string();
        let expected = Request::ClusterVersionSet(membershippb::ClusterVersionSetRequest { ver });
        assert_eq!((decoded.id, decoded.request), (7, expected));

        let val = r#"{"name":"n1","clientURLs":["http://c:1"]}"#;
        let attributes = logged(8, "PUT", "/0/members/8e9e05c52164694d/attributes", val);
        let expected = Request::ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest {
            member_id: 0x8e9e_05c5_2164_694d,
            member_attributes: Some(membershippb::Attributes {
                name: "n1".into(),
                client_urls: vec!["http://c:1".into()],
            }),
        });
        assert_eq!(decode(LogIndex(3), &attributes).unwrap().request, expected);
    }

    #[test]
    fn a_wrapped_request_is_converted() {
        let inner = logged(7, "PUT", "/0/version", "3.5.0");
        let mut data = vec![0x12, inner.len() as u8];
        data.extend_from_slice(&inner);
        let data = Bytes::from(data);
        assert_eq!(
            decode(LogIndex(3), &data).unwrap(),
            decode(LogIndex(3), &inner).unwrap()
        );
    }

    #[test]
    fn other_requests_are_refused() {
        for (method, path) in [
            ("SYNC", ""),
            ("GET", "/0/version"),
            ("PUT", "/1/user"),
            ("PUT", "/0/members/xyz/attributes"),
            ("PUT", "/0/members//attributes"),
        ] {
            let data = logged(7, method, path, "");
            assert!(
                matches!(
                    decode(LogIndex(3), &data),
                    Err(Error::V2Request {
                        index: LogIndex(3),
                        ..
                    })
                ),
                "{method} {path}"
            );
        }
        let unparsable = logged(7, "PUT", "/0/members/1/attributes", "{");
        assert!(matches!(
            decode(LogIndex(3), &unparsable),
            Err(Error::Undecodable { .. })
        ));
    }

    #[test]
    fn current_requests_are_not_taken_for_v2_requests() {
        let put = pb::InternalRaftRequest {
            header: Some(pb::RequestHeader {
                id: 1,
                ..Default::default()
            }),
            put: Some(pb::PutRequest {
                key: "PUT".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(find(&put.encode_to_vec().into()), None);
    }

    #[test]
    fn the_read_of_a_health_check_is_accepted() {
        let read = pb::Request {
            id: Some(7),
            method: Some("QGET".into()),
            ..pb::Request::default()
        };
        let decoded = decode(LogIndex(3), &read.encode_to_vec().into()).unwrap();
        assert!(matches!(decoded.request, Request::Range(_)));
    }
}
