//! The integration tests of `wal`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod common;
mod crash;
mod edges;
mod faults;
mod fuzz;
mod golden;
mod interop;
mod operations;
mod scrub;
mod single_failure;
mod snapshot_files;
mod torn;
