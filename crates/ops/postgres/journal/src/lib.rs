//! The PostgreSQL engine of a journal.
//!
//! [`Link`] is a running member's main connection, and [`Postgres`] does everything else: starting a member, moving
//! snapshots, and the `journal` commands. Both call the functions in `schema.sql`, which do what
//! `journal_protocol::Tables` does. What this crate adds is the knowledge of when a commit can be trusted, in
//! `connection`, and of which server to use, in `dial`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(not(feature = "postgres"))]
mod absent;
#[cfg(feature = "postgres")]
mod certificate;
#[cfg(feature = "postgres")]
mod connection;
#[cfg(feature = "postgres")]
mod dial;
#[cfg(feature = "postgres")]
mod errors;
#[cfg(feature = "postgres")]
mod link;
#[cfg(feature = "postgres")]
mod meter;
#[cfg(feature = "postgres")]
mod parameters;
#[cfg(feature = "postgres")]
mod postgres;
mod reports;
#[cfg(feature = "postgres")]
mod resolver;
#[cfg(feature = "postgres")]
mod server_status;
#[cfg(feature = "postgres")]
mod session;
#[cfg(feature = "postgres")]
mod settings;
#[cfg(feature = "postgres")]
mod socket;
#[cfg(feature = "postgres")]
mod values;

#[cfg(not(feature = "postgres"))]
pub use absent::{Link, Postgres};
#[cfg(feature = "postgres")]
pub use link::Link;
#[cfg(feature = "postgres")]
pub use postgres::Postgres;
pub use reports::{Event, ServerStatus, Standby};
