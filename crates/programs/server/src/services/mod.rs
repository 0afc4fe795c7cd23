//! The small services: health, lock and election. Nothing here depends on a gRPC or HTTP library. The main services
//! are in `member::frontend`.

pub mod auth;
pub mod health;
pub mod recipes;
