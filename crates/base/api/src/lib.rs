//! The shared vocabulary of the etcd API, which the server, the client and the tools all build on. It does no I/O.
//!
//! The protobuf messages for clients, peers and on-disk files are generated from `proto/` at build time, with one
//! module per protobuf package. The hand-written modules cover the rest of the contract with etcd:
//!
//! - `error` has the API's errors, `method` lists its gRPC methods, and `keys` computes key ranges.
//! - `url` and `version` parse member URLs and version numbers by etcd's rules.
//! - `comparison` has our own messages for comparing the members' data.
//! - `clock` and `auth` let callers supply time and cryptography, so that the core logic stays deterministic.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
pub mod clock;
pub mod comparison;
pub mod error;
pub mod keys;
pub mod method;
pub mod url;
pub mod version;

/// The messages of `proto/`, in one module per protobuf package.
#[allow(missing_docs, clippy::all, clippy::unwrap_used)]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/messages.rs"));
}

pub use messages::*;

/// The descriptors of all messages, as an encoded `FileDescriptorSet`. They are for code that needs the names or types
/// of fields at run time, such as the JSON gateway.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
