//! The two proxies that etcd ships: [`gateway`] forwards TCP connections byte for byte, and [`grpc`] understands the
//! client API, so that many clients can share watches, lease renewals and cached reads.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod command_line;
mod discovered;
pub mod gateway;
pub mod grpc;
