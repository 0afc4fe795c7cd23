//! The web console of a member: its files, its API and its rules of access. It opens no socket, and reaches the member only
//! through [`Member`].
//!
//! Start with `routes.rs`, which lists each call of the API with the right that it needs. `serve.rs` has the path of a request.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod assets;
mod cache;
mod context;
mod error;
mod events;
mod figures;
mod guard;
mod keys;
mod peers;
mod routes;
mod series;
mod serve;
mod sessions;
mod sign_in;
mod source;
mod state;
mod status;
mod unsent;
mod wire;

pub use error::{Error, Kind};
pub use guard::{check_origin, cookie, refusal};
pub use routes::Lane;
pub use serve::{Console, is_console};
pub use sessions::random_token;
pub use source::{Connection, Examined, Member, PeerState, Reading, Snapshots};
pub use status::Observer;
