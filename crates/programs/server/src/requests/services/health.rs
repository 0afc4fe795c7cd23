//! The standard gRPC health service, `grpc.health.v1.Health`. As in etcd, the only known service name is the empty
//! string, which stands for the whole server (server/etcdserver/api/v3rpc/health.go).

use api::error::{Code, Status, undecodable};
use api::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use api::method::Shape;
use bytes::Bytes;
use listener::route::HealthMethod;
use prost::Message;

/// Responds to one request message.
pub fn respond(method: HealthMethod, message: Bytes, serving: bool) -> Result<Bytes, Status> {
    let request = HealthCheckRequest::decode(message).map_err(|error| {
        let shape = match method {
            HealthMethod::Watch => Shape::ServerStream,
            HealthMethod::Check | HealthMethod::List => Shape::Unary,
        };
        undecodable(shape, &error.to_string())
    })?;
    let status = if serving {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    match (method, request.service.is_empty()) {
        (HealthMethod::List, _) => Ok(list(status)),
        (_, true) => Ok(encode(status)),
        (HealthMethod::Check, false) => Err(Status::new(Code::NotFound, "unknown service")),
        (HealthMethod::Watch, false) => Ok(encode(ServingStatus::ServiceUnknown)),
    }
}

fn encode(status: ServingStatus) -> Bytes {
    HealthCheckResponse {
        status: status.into(),
    }
    .encode_to_vec()
    .into()
}

/// Encodes the response to `List` by hand. It is a `map<string, HealthCheckResponse> statuses = 1` with a single entry.
/// The entry's key is the empty string, which we write explicitly, as Go does.
fn list(status: ServingStatus) -> Bytes {
    let value = encode(status);
    let length = |bytes: &[u8]| u8::try_from(bytes.len()).expect("a status has two bytes");
    let entry = [&[0x0a, 0, 0x12, length(&value)][..], &value].concat();
    [&[0x0a, length(&entry)][..], &entry].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_empty_service_name_is_known() {
        let request = |service: &str| {
            Bytes::from(
                HealthCheckRequest {
                    service: service.into(),
                }
                .encode_to_vec(),
            )
        };
        let check = |service, serving| respond(HealthMethod::Check, request(service), serving);
        assert_eq!(check("", true), Ok(Bytes::from_static(&[8, 1])));
        assert_eq!(check("", false), Ok(Bytes::from_static(&[8, 2])));
        assert_eq!(check("x", true).unwrap_err().code, Code::NotFound);
        assert_eq!(
            respond(HealthMethod::Watch, request("x"), true),
            Ok(Bytes::from_static(&[8, 3]))
        );
        assert_eq!(
            respond(HealthMethod::List, Bytes::new(), true),
            Ok(Bytes::from_static(&[0x0a, 6, 0x0a, 0, 0x12, 2, 8, 1]))
        );
        let garbage = respond(HealthMethod::Check, Bytes::from_static(&[0xff; 3]), true);
        assert_eq!(garbage.unwrap_err().code, Code::Internal);
    }
}
