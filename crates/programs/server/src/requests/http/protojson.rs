//! Converts between JSON and protobuf like etcd's grpc-gateway. Fields have the names of the .proto files; requests may
//! also use camel case. 64-bit numbers are strings, bytes are base64, and responses leave out default values.

use std::sync::LazyLock;

use api::error::{Code, Status};
use api::version::ReleaseLine;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use listener::route::Route;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::json;

/// The maximum number of objects, lists and commas in one JSON request. Each can take up to 700 bytes of memory during
/// parsing, so this limits the parser's memory to 50 MB per request. For comparison, a transaction with 10,000
/// operations has about 40,000 of them.
const VALUES_MAX: usize = 1 << 16;

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(api::DESCRIPTORS).expect("the build has compiled the descriptors")
});

fn descriptor(route: Route) -> MethodDescriptor {
    let (service, name) = route.names();
    let service = POOL.get_service_by_name(service);
    let found = service.and_then(|service| service.methods().find(|method| method.name() == name));
    found.expect("a test looks up every route of the gateway")
}

/// Removes the line breaks that `base64` puts into long keys and values, since Go ignores them. Returns `None` if there are none.
fn unwrap_base64(json: &[u8]) -> Option<Vec<u8>> {
    fn unwrap(field: &str, value: &mut serde_json::Value) {
        use serde_json::Value::{Array, Object, String};
        match value {
            String(text) if matches!(field, "key" | "value" | "range_end" | "rangeEnd") => {
                text.retain(|it| !matches!(it, '\r' | '\n'));
            }
            Array(items) => items.iter_mut().for_each(|item| unwrap(field, item)),
            Object(fields) => fields.iter_mut().for_each(|(field, value)| unwrap(field, value)),
            _ => {}
        }
    }
    let text = str::from_utf8(json).ok().filter(|text| text.contains("\\n"))?;
    let mut request = serde_json::from_str(text).ok()?;
    unwrap("", &mut request);
    serde_json::to_vec(&request).ok()
}

/// Parses the requests of a body, which may arrive in pieces.
pub struct Requests {
    descriptor: MessageDescriptor,
    buffer: BytesMut,
    scan: Scan,
}

/// The state of the search for the end of a JSON request. It is kept between pieces, so each byte is examined only
/// once, however small the pieces are.
#[derive(Default)]
struct Scan {
    at: usize,
    depth: usize,
    values: usize,
    in_string: bool,
    after_backslash: bool,
}

impl Requests {
    pub fn new(route: Route) -> Requests {
        Requests {
            descriptor: descriptor(route).input(),
            buffer: BytesMut::new(),
            scan: Scan::default(),
        }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The number of bytes that are not parsed yet.
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The next request, encoded as protobuf. `None` means that more bytes are needed or, if the body has `ended`,
    /// that there are no more requests.
    pub fn next(&mut self, ended: bool) -> Result<Option<Bytes>, Status> {
        let end = match self.end()? {
            Some(end) => end,
            None if ended && !self.buffer.trim_ascii().is_empty() => self.buffer.len(),
            None => return Ok(None),
        };
        self.scan = Scan::default();
        let json = self.buffer.split_to(end);
        let unwrapped = unwrap_base64(&json);
        let mut parser = serde_json::Deserializer::from_slice(unwrapped.as_deref().unwrap_or(&json));
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let name = self.descriptor.name();
        DynamicMessage::deserialize_with_options(self.descriptor.clone(), &mut parser, &options)
            .map(|message| Some(message.encode_to_vec().into()))
            .map_err(|error| invalid(format!("the body is not a valid {name}: {error}")))
    }

    /// Returns the offset at which the first JSON request in the buffer ends, or `None` if it is incomplete. This
    /// doesn't check that the request is valid.
    fn end(&mut self) -> Result<Option<usize>, Status> {
        let scan = &mut self.scan;
        while let Some(&byte) = self.buffer.get(scan.at) {
            scan.at += 1;
            match byte {
                // A request must be a JSON object, and this isn't one. Hand the whole buffer to the parser, which will
                // report the error.
                _ if scan.depth == 0 && byte != b'{' && !byte.is_ascii_whitespace() => {
                    return Ok(Some(self.buffer.len()));
                }
                _ if scan.after_backslash => scan.after_backslash = false,
                b'\\' if scan.in_string => scan.after_backslash = true,
                b'"' => scan.in_string = !scan.in_string,
                _ if scan.in_string => {}
                b',' => scan.values += 1,
                b'{' | b'[' => {
                    scan.values += 1;
                    scan.depth += 1;
                }
                b'}' | b']' => {
                    scan.depth -= 1;
                    if scan.depth == 0 {
                        return Ok(Some(scan.at));
                    }
                }
                _ => {}
            }
            if scan.values > VALUES_MAX {
                return Err(invalid(format!(
                    "the body has more than {VALUES_MAX} JSON values"
                )));
            }
        }
        Ok(None)
    }
}

fn invalid(message: String) -> Status {
    Status::with(Code::InvalidArgument, message)
}

/// Converts a protobuf response to JSON.
pub fn response(route: Route, message: Bytes) -> Result<String, Status> {
    let internal = |error: String| Status::with(Code::Internal, error);
    let message = DynamicMessage::decode(descriptor(route).output(), message);
    let message = message.map_err(|error| internal(error.to_string()))?;
    let mut json = serde_json::Serializer::new(Vec::new());
    message
        .serialize_with_options(&mut json, &SerializeOptions::new().use_proto_field_name(true))
        .map_err(|error| internal(error.to_string()))?;
    String::from_utf8(json.into_inner()).map_err(|error| internal(error.to_string()))
}

/// Converts an error to JSON. 3.5 uses grpc-gateway v1, which includes the message twice.
pub fn error(status: &Status, line: ReleaseLine) -> String {
    let code = status.code.number();
    let message = &status.message;
    let json = match line {
        ReleaseLine::V3_5 => json!({"code": code, "error": message, "message": message}),
        ReleaseLine::V3_6 | ReleaseLine::V3_7 => json!({"code": code, "message": message}),
    };
    json.to_string()
}

/// Converts the error at the end of a stream to JSON.
pub fn stream_error(status: &Status, line: ReleaseLine) -> String {
    let code = status.code.number();
    let message = &status.message;
    let error = match line {
        ReleaseLine::V3_5 => {
            let http = http_status(status.code);
            json!({
                "grpc_code": code,
                "http_code": http.as_u16(),
                "http_status": http.canonical_reason().unwrap_or_default(),
                "message": message,
            })
        }
        ReleaseLine::V3_6 | ReleaseLine::V3_7 => json!({"code": code, "message": message}),
    };
    json!({"error": error}).to_string()
}

/// Maps a gRPC status code to an HTTP status (grpc-gateway: runtime/errors.go HTTPStatusFromCode).
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Canceled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::etcdserverpb as pb;
    use api::method::Method;

    use listener::route::Recipe;

    #[test]
    fn every_route_has_a_descriptor() {
        let methods = Method::ALL.iter().map(|method| Route::Member(*method));
        let recipes = Recipe::ALL.iter().map(|recipe| Route::Recipe(*recipe));
        for route in methods.chain(recipes) {
            assert_eq!(descriptor(route).name(), route.names().1);
        }
    }

    /// All requests of a body that arrives in pieces of `piece` bytes.
    fn requests(method: Method, body: &str, piece: usize) -> Result<Vec<Bytes>, Status> {
        let mut requests = Requests::new(Route::Member(method));
        let mut parsed = Vec::new();
        for piece in body.as_bytes().chunks(piece) {
            requests.push(piece);
            while let Some(request) = requests.next(false)? {
                parsed.push(request);
            }
        }
        parsed.extend(requests.next(true)?);
        Ok(parsed)
    }

    #[test]
    fn every_spelling_that_clients_use_is_the_same_request() {
        let request = pb::RangeRequest {
            key: b"\xff\xefa".as_slice().into(),
            limit: 3,
            sort_order: 2,
            keys_only: true,
            ..Default::default()
        };
        for body in [
            r#"{"key":"/+9h","limit":"3","sort_order":"DESCEND","keys_only":true}"#,
            r#"{"key":"_-9h","limit":3,"sortOrder":2,"keysOnly":true}"#,
            r#"{"key":"\u002f+9h","limit":3.0,"sort_order":2,"keys_only":true,"revision":null}"#,
            " {\n\t\"keys_only\" : true, \"nope\": {\"}\": [1, \"\\\"]\"]},\n\"sort_order\":\"DESCEND\",\"limit\":3,\"key\":\"/+9h\"}\n",
        ] {
            for piece in [1, 7, 1000] {
                let parsed = requests(Method::Range, body, piece).unwrap();
                let parsed: Vec<_> = parsed
                    .into_iter()
                    .map(|one| pb::RangeRequest::decode(one).unwrap())
                    .collect();
                assert_eq!(parsed, std::slice::from_ref(&request), "{body}");
            }
        }
        for base64 in ["YQ==", "YQ", "Y\\nQ==\\n"] {
            let parsed = requests(Method::Range, &format!("{{\"key\":\"{base64}\"}}"), 9).unwrap();
            let parsed = pb::RangeRequest::decode(parsed[0].clone()).unwrap();
            assert_eq!(parsed.key, "a", "{base64}");
        }
    }

    #[test]
    fn a_body_has_any_number_of_requests() {
        for (body, ids) in [
            ("", &[][..]),
            (" \n", &[]),
            (r#"{"ID":7}{"ID":"8"}"#, &[7, 8]),
            ("{\"ID\":7}\n{\"ID\":8}\n{}", &[7, 8, 0]),
        ] {
            for piece in [1, 5, 1000] {
                let parsed = requests(Method::LeaseKeepAlive, body, piece).unwrap();
                let parsed = parsed
                    .into_iter()
                    .map(|one| pb::LeaseKeepAliveRequest::decode(one).unwrap().id);
                assert_eq!(parsed.collect::<Vec<_>>(), ids, "{body}");
            }
        }
    }

    #[test]
    fn an_invalid_body_is_refused_with_the_reason() {
        let deep = r#"{"success":[{"request_txn":"#.repeat(5000);
        for (body, reason) in [
            ("xx", "expected value at line 1 column 1"),
            ("[]", "invalid type: sequence"),
            ("null", "invalid type: null"),
            (r#"{"success":"#, "EOF while parsing"),
            (r#"{"success":]"#, "expected value"),
            (
                r#"{"success":[{"request_range":{"key":5}}]}"#,
                "invalid type: integer `5`",
            ),
            (r#"{"success":[{"request_range":{"key":"!"}}]}"#, "invalid base64"),
            (
                r#"{"success":[{"request_range":{"limit":"x"}}]}"#,
                "invalid digit",
            ),
            (
                r#"{"success":[{"request_range":{},"request_put":{}}]}"#,
                "multiple fields",
            ),
            (&deep, "recursion limit exceeded"),
        ] {
            let refusal = requests(Method::Txn, body, 1000).unwrap_err();
            assert_eq!(refusal.code, Code::InvalidArgument);
            let text = refusal.message;
            let has_reason =
                text.starts_with("the body is not a valid TxnRequest: ") && text.contains(reason);
            assert!(has_reason, "{text}");
        }
    }

    /// A parsed value takes several hundred times the memory of its JSON.
    #[test]
    fn a_body_with_too_many_values_is_refused_before_it_is_parsed() {
        let list = |item: &str, count: usize| {
            let items = vec![item; count].join(",");
            requests(Method::Txn, &format!("{{\"compare\":[{items}]}}"), 16 << 10)
        };
        // Opening brackets and commas count towards `VALUES_MAX`. Each item adds two (its `{` and a comma), and the
        // enclosing body has two brackets of its own.
        assert!(list("{}", VALUES_MAX / 2 - 1).is_ok());
        let text = format!("the body has more than {VALUES_MAX} JSON values");
        for item in ["{}", "0", "[]", r#"{"key":""}"#] {
            assert_eq!(
                list(item, VALUES_MAX).unwrap_err(),
                invalid(text.clone()),
                "{item}"
            );
        }
    }

    /// The expected texts are those of etcd 3.7.1, without the spaces that Go's protojson adds at random.
    #[test]
    fn responses_have_the_json_of_etcd() {
        let header = Some(pb::ResponseHeader {
            cluster_id: 15_118_495_548_433_857_066,
            member_id: 13_668_033_151_171_901_709,
            revision: 5,
            raft_term: 2,
        });
        let check = |method, message: Vec<u8>, expect: &str| {
            let text = response(Route::Member(method), message.into()).unwrap();
            assert_eq!(text, expect, "{method:?}");
        };
        let kv = api::mvccpb::KeyValue {
            key: "foo".into(),
            create_revision: 4,
            mod_revision: 5,
            version: 2,
            value: "bar".into(),
            lease: 0,
        };
        check(
            Method::Range,
            pb::RangeResponse {
                header,
                kvs: vec![kv],
                more: false,
                count: 1,
            }
            .encode_to_vec(),
            r#"{"header":{"cluster_id":"15118495548433857066","member_id":"13668033151171901709","revision":"5","raft_term":"2"},"kvs":[{"key":"Zm9v","create_revision":"4","mod_revision":"5","version":"2","value":"YmFy"}],"count":"1"}"#,
        );
        check(
            Method::LeaseTimeToLive,
            pb::LeaseTimeToLiveResponse {
                header: None,
                id: 7,
                ttl: 99,
                granted_ttl: 100,
                keys: vec![],
            }
            .encode_to_vec(),
            r#"{"ID":"7","TTL":"99","grantedTTL":"100"}"#,
        );
        check(
            Method::Status,
            pb::StatusResponse {
                version: "3.7.1".into(),
                db_size: 20_480,
                leader: 1,
                downgrade_info: Some(pb::DowngradeInfo::default()),
                ..Default::default()
            }
            .encode_to_vec(),
            r#"{"version":"3.7.1","dbSize":"20480","leader":"1","downgradeInfo":{}}"#,
        );
    }

    #[test]
    fn errors_have_the_json_of_the_emulated_version() {
        let status = api::error::EMPTY_KEY;
        assert_eq!(
            error(&status, ReleaseLine::V3_7),
            r#"{"code":3,"message":"etcdserver: key is not provided"}"#
        );
        assert_eq!(
            error(&status, ReleaseLine::V3_5),
            r#"{"code":3,"error":"etcdserver: key is not provided","message":"etcdserver: key is not provided"}"#
        );
        assert_eq!(
            stream_error(&status, ReleaseLine::V3_7),
            r#"{"error":{"code":3,"message":"etcdserver: key is not provided"}}"#
        );
        assert_eq!(
            stream_error(&status, ReleaseLine::V3_5),
            r#"{"error":{"grpc_code":3,"http_code":400,"http_status":"Bad Request","message":"etcdserver: key is not provided"}}"#
        );
        assert_eq!(http_status(Code::OutOfRange), 400);
    }

    #[test]
    fn arbitrary_bodies_do_not_panic() {
        let mut random = fastrand::Rng::with_seed(11);
        let parts = [
            r#"{"compare":["#,
            r#"{"key":"#,
            "{",
            "}",
            "[",
            "]",
            ":",
            ",",
            r#""Zg==""#,
            "1",
            "null",
            "\"",
            "\\",
        ];
        for _ in 0..2000 {
            let body: String = (0..random.usize(..20))
                .map(|_| parts[random.usize(..parts.len())])
                .collect();
            let _ = requests(Method::Txn, &body, 3);
        }
    }
}
