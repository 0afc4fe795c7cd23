//! Backups of a cluster: snapshots in etcd's format, each with a manifest, in a directory or a bucket.
//!
//! [`Draft::take`] copies the data of a member to a local file, checks it, and compares its hash with those of the
//! members. [`Archive::store`] uploads it, reads it back, and writes the manifest last. [`Archive::catalog`] lists the
//! backups, and [`Catalog::plan`] says which of them a [`Policy`] keeps.
//!
//! [`Archive::store_log`] adds the committed entries between the backups. [`Archive::inventory`] lists both, and a
//! [`Restorer`] replays the entries up to a [`Moment`].
//!
//! The [`Archiver`] is the state machine that decides when a member does each of these, and a [`Worker`] does them.
//!
//! The modules follow the same order: `draft`, `archive`, `catalog` and `retention` for full backups, then `log`,
//! `inventory` and `restore` for point-in-time recovery. `schedule` decides when a backup is due, `age` encrypts the
//! files, and `target` is the storage interface that `directory` and `bucket` implement.
//!
//! Calls that use a target block. The crate takes no lock in a target: each backup has a name of its own, so writers cannot disturb
//! each other. Times are seconds since 1970 in UTC. docs/guides/backups.md describes the files.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod age;
mod archive;
mod archiver;
#[cfg(feature = "cloud")]
mod bucket;
mod catalog;
mod checksum;
mod directory;
mod draft;
mod error;
mod history;
mod inventory;
mod location;
mod log;
mod manifest;
mod moment;
mod name;
mod paced_file;
mod point;
mod receipt;
mod replayer;
mod restore;
mod retention;
mod schedule;
mod settings;
mod snapshot;
mod successor;
mod target;
#[cfg(test)]
mod tests;

pub use archive::{Archive, StoreOptions};
pub use archiver::{
    Action, Archiver, ArchiverOptions, Input, Lane, Observation, Outcome, Output, Time, Worker,
};
pub use catalog::{Catalog, Entry, State, check_encryption};
pub use checksum::{OnProgress, write_snapshot};
pub use draft::{Cluster, Draft, MemberHash, Voter};
pub use error::Error;
pub use history::{Change, ChangeKind, History};
pub use inventory::{Gap, Inventory, Span};
pub use location::Location;
pub use log::format::{Decoder, FILE_MARKS_MAX, Header, Mark, fingerprint};
pub use log::name::{Chain, Folder, LogFile};
pub use manifest::{Comparison, Content, Manifest};
pub use moment::{Moment, parse_time};
pub use name::{BackupId, check_name, format_time, now};
pub use point::Point;
pub use replayer::{Replayer, Rules};
pub use restore::{Restored, Restorer};
pub use retention::{Policy, Reason};
pub use schedule::{Schedule, parse_seconds};
pub use settings::Settings;
pub use snapshot::{KeyRange, Snapshot};
pub use successor::Successor;
pub use target::{Listing, Target};
