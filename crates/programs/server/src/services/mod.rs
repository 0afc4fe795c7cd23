//! The small services: health, lock and election. Nothing here depends on a gRPC or HTTP library. The main services
//! are in `member::frontend`.

pub mod auth;
pub mod health;
pub mod recipes;

use api::error::{Code, Status};
use api::method::Shape;

/// The error for a request that cannot be decoded, with the texts of grpc-go and Go's protobuf.
fn undecodable(shape: Shape, error: &str) -> Status {
    let what = match shape {
        Shape::Unary => "grpc: error unmarshalling request",
        Shape::ServerStream | Shape::Duplex => "grpc: failed to unmarshal the received message",
    };
    let reason = match error.contains("UTF-8") {
        true => "string field contains invalid UTF-8",
        false => "proto: cannot parse invalid wire-format data",
    };
    Status::with(Code::Internal, format!("{what}: {reason}"))
}
