//! The integration tests of `sim`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod history;
mod seeds;
