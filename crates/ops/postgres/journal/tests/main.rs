//! Tests of the driver against real servers.
#![allow(clippy::unwrap_used)]

mod connecting;
mod differential;
mod support;
mod traps;
