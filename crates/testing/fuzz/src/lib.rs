//! Tests with hostile input: the targets of `cargo xtask fuzz`, and a member in memory for them and for the test of
//! damaged data directories. The server never links this crate. docs/contributing/verification.md has the results.

#![allow(clippy::unwrap_used)] // A panic is the way in which a target reports a finding.

mod input;
pub mod node;
pub mod sample;
mod targets;

// These two parsers are private to `server`. An instrumented build of that whole crate would take minutes longer.
#[allow(dead_code)]
#[path = "../../../programs/server/src/peer_codec.rs"]
mod peer_codec;
#[allow(dead_code)]
#[path = "../../../programs/server/src/http/protojson.rs"]
mod protojson;

// Instrumented code calls libFuzzer, also in the tests.
#[cfg(feature = "libfuzzer")]
use libfuzzer_sys as _;
pub use targets::{TARGETS, Target};
