//! The web console that every member serves under `/console/`: its static files, its JSON API and its access rules.
//!
//! Operators need the console most when the cluster is in trouble, so it answers from the member's local state wherever
//! it can, and even signing in works without a quorum. Everything that it remembers is bounded and kept in memory. The
//! crate opens no sockets: the server hands it requests through [`Console`], and it reaches the member only through the
//! [`Member`] trait. docs/decisions/console.md explains the design.
//!
//! Start reading with `routes`, which lists every API call with the permission it needs, and `serve`, which takes a
//! request through the checks in `guard` and `context` to its handler. The handlers are in:
//!
//! - `status`, for cluster health, charts and events.
//! - `figures`, for space and traffic.
//! - `keys`, for browsing and editing. Handlers may read keys only through `keys::store`, which checks permissions and
//!   masks secrets.
//! - `backups` and `users`, for the pages of the same names.
//! - `sign_in`, for sessions.
//!
//! The browser code is in this crate's `web` folder.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod assets;
mod backup_status;
mod backups;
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
mod users;
mod wire;

pub use backup_status::{Backup, BackupGap, BackupListing, BackupPoint, BackupSpan, Backups};
pub use error::{Error, Kind};
pub use guard::{check_origin, cookie, refusal};
pub use routes::{Lane, route_names};
pub use serve::{Console, is_console};
pub use sessions::random_token;
pub use source::{Connection, Login, Member, PeerState, Reading, Snapshots};
pub use status::{Observer, REPORT as STATUS_REPORT};
