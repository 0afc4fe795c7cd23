//! The tests of this crate. They share one program, because each program links most of the server.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod corpus;
mod damage;
