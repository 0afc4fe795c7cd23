//! `--namespace`: adds a prefix to the keys in requests, and removes it from the keys in responses (client/v3/namespace).
//! Without a prefix, messages pass unchanged.

use api::error::{Code, EMPTY_KEY, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::method::Method;
use api::mvccpb::KeyValue;
use bytes::{Buf, Bytes, BytesMut};
use client::prefix_end;
use prost::Message;

use crate::grpc::members::decode;

/// The error that grpc-go returns for a request that it can't decode.
const UNDECODABLE: Status = Status::new(
    Code::Internal,
    "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data",
);

const NO_SNAPSHOT: Status = Status::new(
    Code::PermissionDenied,
    "mainstay: a snapshot would contain keys outside the --namespace of this proxy. Save it from a member instead",
);

/// The prefix of all keys.
#[derive(Clone, Debug, Default)]
pub struct Namespace {
    prefix: Bytes,
}

impl Namespace {
    pub fn new(prefix: impl Into<Bytes>) -> Namespace {
        Namespace {
            prefix: prefix.into(),
        }
    }

    /// Adds the prefix to a key range.
    pub fn add_to_range(&self, key: &mut Bytes, range_end: &mut Bytes) {
        *key = self.join(key);
        if **range_end == *b"\0" {
            *range_end = prefix_end(&self.prefix).into();
        } else if !range_end.is_empty() {
            *range_end = self.join(range_end);
        }
    }

    fn join(&self, key: &Bytes) -> Bytes {
        let mut joined = BytesMut::with_capacity(self.prefix.len() + key.len());
        joined.extend_from_slice(&self.prefix);
        joined.extend_from_slice(key);
        joined.freeze()
    }

    /// Removes the prefix from a key, if the key has it.
    pub fn remove(&self, key: &mut Bytes) {
        if key.starts_with(&self.prefix) {
            key.advance(self.prefix.len());
        }
    }

    /// Adds the prefix to the keys of a request.
    pub fn add(&self, method: Method, message: Bytes) -> Result<Bytes, Status> {
        if self.prefix.is_empty() {
            return Ok(message);
        }
        match method {
            Method::Range | Method::RangeStream => self.change(message, |request: &mut pb::RangeRequest| {
                self.add_to_existing(&mut request.key, &mut request.range_end)
            }),
            Method::Put => self.change(message, |request: &mut pb::PutRequest| {
                self.add_to_existing(&mut request.key, &mut Bytes::new())
            }),
            Method::DeleteRange => self.change(message, |request: &mut pb::DeleteRangeRequest| {
                self.add_to_existing(&mut request.key, &mut request.range_end)
            }),
            Method::Txn => self.change(message, |request| self.add_to_txn(request)),
            Method::Snapshot => Err(NO_SNAPSHOT),
            _ => Ok(message),
        }
    }

    fn change<M: Message + Default>(
        &self,
        message: Bytes,
        change: impl FnOnce(&mut M) -> Result<(), Status>,
    ) -> Result<Bytes, Status> {
        // Never forward a message that we can't decode. etcd's decoder accepts some of them, and would apply the
        // request without the prefix, outside the namespace.
        let mut decoded = M::decode(message).map_err(|_| UNDECODABLE)?;
        change(&mut decoded)?;
        Ok(decoded.encode_to_vec().into())
    }

    /// Adds the prefix to a key that must not be empty. We have to reject an empty key here, because with the prefix
    /// added it would look valid to the member.
    fn add_to_existing(&self, key: &mut Bytes, range_end: &mut Bytes) -> Result<(), Status> {
        if key.is_empty() {
            return Err(EMPTY_KEY);
        }
        self.add_to_range(key, range_end);
        Ok(())
    }

    fn add_to_txn(&self, request: &mut pb::TxnRequest) -> Result<(), Status> {
        for compare in &mut request.compare {
            self.add_to_existing(&mut compare.key, &mut compare.range_end)?;
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => {
                    self.add_to_existing(&mut range.key, &mut range.range_end)?;
                }
                Some(Request::RequestPut(put)) => self.add_to_existing(&mut put.key, &mut Bytes::new())?,
                Some(Request::RequestDeleteRange(delete)) => {
                    self.add_to_existing(&mut delete.key, &mut delete.range_end)?;
                }
                Some(Request::RequestTxn(txn)) => self.add_to_txn(txn)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Removes the prefix from the keys of a response.
    pub fn remove_from(&self, method: Method, message: Bytes) -> Result<Bytes, Status> {
        if self.prefix.is_empty() {
            return Ok(message);
        }
        Ok(match method {
            Method::Range => {
                let mut response: pb::RangeResponse = decode(message)?;
                self.remove_from_all(&mut response.kvs);
                response.encode_to_vec().into()
            }
            Method::RangeStream => {
                let mut response: pb::RangeStreamResponse = decode(message)?;
                if let Some(part) = &mut response.range_response {
                    self.remove_from_all(&mut part.kvs);
                }
                response.encode_to_vec().into()
            }
            Method::Put => {
                let mut response: pb::PutResponse = decode(message)?;
                self.remove_from_all(&mut response.prev_kv);
                response.encode_to_vec().into()
            }
            Method::DeleteRange => {
                let mut response: pb::DeleteRangeResponse = decode(message)?;
                self.remove_from_all(&mut response.prev_kvs);
                response.encode_to_vec().into()
            }
            Method::Txn => {
                let mut response: pb::TxnResponse = decode(message)?;
                self.remove_from_txn(&mut response);
                response.encode_to_vec().into()
            }
            // A lease may also have keys from other namespaces attached, which this client must not see.
            Method::LeaseTimeToLive => {
                let mut response: pb::LeaseTimeToLiveResponse = decode(message)?;
                response.keys.retain(|key| key.starts_with(&self.prefix));
                response.keys.iter_mut().for_each(|key| self.remove(key));
                response.encode_to_vec().into()
            }
            _ => message,
        })
    }

    fn remove_from_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        kvs.into_iter().for_each(|kv| self.remove(&mut kv.key));
    }

    fn remove_from_txn(&self, response: &mut pb::TxnResponse) {
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.remove_from_all(&mut range.kvs),
                Some(Response::ResponsePut(put)) => self.remove_from_all(&mut put.prev_kv),
                Some(Response::ResponseDeleteRange(delete)) => self.remove_from_all(&mut delete.prev_kvs),
                Some(Response::ResponseTxn(txn)) => self.remove_from_txn(txn),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_within_the_namespace() {
        let bytes = |text: &[u8]| Bytes::copy_from_slice(text);
        for (prefix, key, end, expect) in [
            ("p/", &b"a"[..], &b""[..], (&b"p/a"[..], &b""[..])),
            ("p/", b"a", b"b", (b"p/a", b"p/b")),
            ("p/", b"a", b"\0", (b"p/a", b"p0")),
            ("p/", b"", b"\0", (b"p/", b"p0")),
        ] {
            let mut key = bytes(key);
            let mut end = bytes(end);
            Namespace::new(prefix).add_to_range(&mut key, &mut end);
            assert_eq!((&*key, &*end), expect);
        }
        let mut key = bytes(b"a");
        let mut end = bytes(b"\0");
        Namespace::new(&b"p\xff"[..]).add_to_range(&mut key, &mut end);
        assert_eq!(end, "q");
    }

    #[test]
    fn all_keys_of_a_transaction_have_the_prefix() {
        let put = |key: &'static str| pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest {
                key: key.into(),
                ..pb::PutRequest::default()
            })),
        };
        let txn = |key| pb::TxnRequest {
            compare: vec![pb::Compare {
                key: "c".into(),
                ..pb::Compare::default()
            }],
            success: vec![pb::RequestOp {
                request: Some(Request::RequestTxn(pb::TxnRequest {
                    success: vec![put(key)],
                    ..pb::TxnRequest::default()
                })),
            }],
            failure: vec![put("f")],
        };
        let namespace = Namespace::new("p/");
        let add = |key| namespace.add(Method::Txn, txn(key).encode_to_vec().into());
        let text = format!("{:?}", pb::TxnRequest::decode(add("s").unwrap()).unwrap());
        for key in ["p/c", "p/s", "p/f"] {
            assert!(text.contains(key), "{text}");
        }
        assert_eq!(add(""), Err(EMPTY_KEY));
        assert_eq!(Namespace::default().add(Method::Txn, "x".into()), Ok("x".into()));
    }

    /// The request's `limit` field has the wrong wire type. We can't decode it, but etcd would skip it as an unknown
    /// field.
    #[test]
    fn a_request_that_cannot_be_decoded_is_not_forwarded() {
        let range = Bytes::from_static(b"\x0a\x03q/a\x1a\x01x");
        assert_eq!(Namespace::new("p/").add(Method::Range, range), Err(UNDECODABLE));
    }

    #[test]
    fn a_namespace_gives_no_snapshot() {
        let ask = |prefix| Namespace::new(prefix).add(Method::Snapshot, Bytes::new());
        assert_eq!([ask("p/"), ask("")], [Err(NO_SNAPSHOT), Ok(Bytes::new())]);
    }

    #[test]
    fn a_lease_shows_only_keys_of_the_namespace() {
        let response = pb::LeaseTimeToLiveResponse {
            keys: vec!["p/a".into(), "q/b".into(), "p".into()],
            ..pb::LeaseTimeToLiveResponse::default()
        };
        let message = response.encode_to_vec().into();
        let removed = Namespace::new("p/").remove_from(Method::LeaseTimeToLive, message);
        let keys = pb::LeaseTimeToLiveResponse::decode(removed.unwrap())
            .unwrap()
            .keys;
        assert_eq!(keys, ["a"]);
    }
}
