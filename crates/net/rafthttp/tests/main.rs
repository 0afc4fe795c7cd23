//! The integration tests of `rafthttp`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod calls;
mod common;
mod golden;
mod hostile;
mod mutated_input;
mod pair;
