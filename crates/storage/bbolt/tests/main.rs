//! The integration tests of `bbolt`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod checksums;
mod common;
mod crash;
mod garbage;
mod golden;
mod layout;
mod model;
mod reads;
mod shrink;
