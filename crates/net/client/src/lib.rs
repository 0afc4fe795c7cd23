//! Our gRPC client for talking to members. It never retries a request whose outcome is unknown.
//!
//! Start with [`Client`], which tries the endpoints in turn until one connects, and then sends unary calls and streams
//! over that connection. A [`Pool`] spreads its calls over all endpoints instead. `security` decides whether to use
//! TLS, `srv` finds members through DNS SRV records, and `page` fetches plain HTTP pages such as `/metrics`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod attempts;
mod config;
mod connect;
mod dial;
mod dns;
mod error;
pub mod page;
mod pool;
mod revocable;
mod security;
pub mod srv;
mod stream;

pub use api::keys::prefix_end;
pub use attempts::{connect_tcp, first_success};
pub use config::{Config, Identity, Keepalive};
pub use connect::{Client, REQUIRE_LEADER};
pub use dial::{Io, RawConnection, open, set_socket_options};
pub use dns::names_of;
pub use error::Error;
pub use pool::{Pool, WhenFull};
pub use revocable::Revocable;
pub use security::Security;
pub use stream::Stream;

/// A boxed future. Its code is compiled in this crate. An `async fn` is compiled again in each crate that awaits it,
/// together with HTTP/2.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
