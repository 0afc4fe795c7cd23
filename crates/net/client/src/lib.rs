//! The gRPC client that Mainstay's own tools and proxies use to talk to members.
//!
//! The client is a thin layer over the `h2` crate. Callers name a method by its path and decode the response bytes
//! themselves, so there are no generated stubs. It never retries a request whose outcome is unknown, because a write
//! could then be applied twice. Where it matters to users, endpoint syntax, TLS rules and error messages follow etcd's
//! Go client.
//!
//! There are two ways to connect. A [`Client`] picks the first endpoint that responds, logs in, and sends all its calls
//! over that one connection. A [`Pool`] spreads calls over all endpoints and reconnects as needed. Both represent a
//! streaming call as a [`Stream`].
//!
//! The supporting modules are:
//!
//! - `dial` and `attempts` open connections, and `security` decides whether they use TLS.
//! - `revocable` closes a TLS connection when the other side's certificate is revoked.
//! - `srv` and `dns` discover members through DNS SRV records.
//! - `page` fetches plain HTTP pages such as `/metrics`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod attempts;
mod config;
mod connect;
mod counted;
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
pub use counted::counted;
pub use dial::{Io, RawConnection, open, set_socket_options};
pub use dns::names_of;
pub use error::Error;
pub use pool::{Lane, Pool};
pub use revocable::Revocable;
pub use security::{Security, prefer_tls};
pub use stream::Stream;

/// A boxed future. Returning this instead of using `async fn` keeps build times down, because an `async fn` would be
/// compiled again, along with the HTTP/2 code it calls, in every crate that awaits it.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
