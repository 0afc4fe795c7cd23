//! Creates journals, and moves data into and out of them. This works on any [`journal_protocol::Engine`], so no member
//! has to be running. It is separate from `journal`, which would otherwise have to wait for the storage crates to build.
//!
//! - [`create`] founds an empty journal.
//! - [`Import`] founds one on a snapshot. `data` prepares the snapshot, `source` takes it from a running cluster,
//!   `replace` guards the journal that is already there, and `import` uploads it.
//! - [`export`] rebuilds a journal's data as a snapshot.
//! - [`kine`] builds a snapshot from the keys of kine, which has no snapshots of its own.
//!
//! Apart from those of [`kine`], all calls are blocking.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod data;
mod error;
mod export;
mod host;
mod import;
pub mod kine;
mod plan;
mod replace;
mod source;
#[cfg(test)]
mod tests;

pub use data::Scratch;
pub use error::{Error, HostError};
pub use export::{Exported, export, lost_writes};
pub use host::{Host, Output};
pub use import::{Outcome, create, existing};
pub use plan::{Import, Options, Origin, Replace};
pub use source::Cluster;
