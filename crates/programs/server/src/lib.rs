//! The server process: sockets, threads and clocks around one member. The folders follow the way of a request:
//! `accept`, `grpc` and `http`, `services`, `front`, `driver`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod accept;
mod backups;
mod bootstrap;
mod clock;
mod console;
mod driver;
mod embedded;
mod front_thread;
mod grpc;
mod http;
mod metrics;
mod peer_codec;
mod peers;
mod process_lookup;
mod run;
mod server;
mod services;
#[cfg(test)]
mod tests;
mod usage_host;

pub use embedded::Embedded;
pub use process_lookup::listener_on;
pub use run::run;
