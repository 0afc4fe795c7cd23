//! The integration tests of `mvcc`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod golden;
mod model;
mod restore;
mod store;
