//! The listeners of the member, and the front threads that serve their connections with `grpc` and `http`.

pub mod listen;
mod thread;
pub mod tls_configs;

pub use thread::{CommandSender, FrontCommand, start};
