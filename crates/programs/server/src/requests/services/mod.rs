//! The services that are implemented outside `member::frontend`: health, lock and election, along with the parsing of
//! credentials. Nothing here depends on a gRPC or HTTP library, so `grpc` and the JSON gateway can share it.

pub mod auth;
pub mod health;
pub mod recipes;
