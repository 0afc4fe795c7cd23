//! The integration tests of `state-machine`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod common;
mod edges;
mod entries;
mod nested_txns;
mod replay;
mod response_size;
mod stories;
mod transcript;
mod txn_model;
mod users;
mod v2store;
