//! Types that the other crates share: the protobuf messages of clients, peers and files, the errors of the client API,
//! versions, URLs of members, and time as an argument. Never does I/O.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
pub mod clock;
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
