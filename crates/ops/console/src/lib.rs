//! The web console of a member: its static files, its API and its access rules. It opens no sockets, and reaches the
//! member only through [`Member`].
//!
//! Start with `routes`, which lists every API call with the permission it needs, and `serve`, which takes a request
//! through the host and origin checks in `guard` to its handler. The handlers are in `status` for cluster health and
//! events, `figures` for space and traffic, and `keys` for browsing and editing. They may read keys only through
//! `keys::store`, which checks permissions and masks secrets. The browser code is in this crate's web folder.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod assets;
mod cache;
mod commands;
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
mod wire;

pub use error::{Error, Kind};
pub use guard::{check_origin, cookie, refusal};
pub use routes::Lane;
pub use serve::{Console, is_console};
pub use sessions::random_token;
pub use source::{Connection, Examined, Member, PeerState, Reading, Snapshots};
pub use status::Observer;
