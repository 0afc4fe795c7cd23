//! The two proxies that etcd ships, both of which give clients a stable address in front of a cluster.
//!
//! [`gateway`] is a plain TCP proxy. It forwards each connection to a member byte for byte, so TLS and authentication
//! work end to end, but the members see as much load as without it.
//!
//! [`grpc`] understands the client API, and reduces the load on the cluster by letting many clients share watches,
//! lease renewal streams and cached reads.
//!
//! The two share only their command line handling (`command_line`) and DNS discovery of the members (`discovered`).

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod command_line;
mod discovered;
pub mod gateway;
pub mod grpc;
