//! A gRPC client for members: one connection, with unary calls and streams over h2; and the DNS look-ups that find
//! members. A client tries the endpoints in turn until a deadline, and a pool spreads its calls over all of
//! them. Neither repeats a request whose outcome is unknown.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod attempts;
mod config;
mod connect;
mod dial;
mod dns;
mod error;
pub mod page;
mod pool;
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
pub use security::Security;
pub use stream::Stream;

/// A boxed future. Its code is compiled in this crate. An `async fn` is compiled again in each crate that awaits it,
/// together with HTTP/2.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
