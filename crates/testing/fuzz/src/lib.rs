//! Tests that feed hostile input to the parsers and to whole members. The server never links this crate.
//!
//! `targets` holds the fuzz targets that `cargo xtask fuzz` runs. They are plain functions, so ordinary tests can
//! replay the saved corpus without libFuzzer. Purely random bytes would rarely get past a parser, so most targets use
//! `input` to turn them into nearly valid messages and files.
//!
//! `node` runs a member in memory, and `sample` provides small data directories for it. Both are shared with the test
//! that starts members on damaged directories. See docs/contributing/testing.md.

#![allow(clippy::unwrap_used)] // A panic is the way in which a target reports a finding.

mod input;
pub mod node;
pub mod sample;
mod targets;

// These two parsers are private to `server`. Including their source also avoids an instrumented build of that whole
// crate, which would take minutes.
#[allow(dead_code)]
#[path = "../../../programs/server/src/peers/codec.rs"]
mod peer_codec;
#[allow(dead_code)]
#[path = "../../../programs/server/src/requests/http/protojson.rs"]
mod protojson;

// Instrumented code calls into libFuzzer, so even the tests must link it.
#[cfg(feature = "libfuzzer")]
use libfuzzer_sys as _;
pub use targets::{TARGETS, Target};
