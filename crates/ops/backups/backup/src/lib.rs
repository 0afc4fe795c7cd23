//! Full backups, a continuous log archive, and point-in-time recovery.
//!
//! Everything is stored in a *target*, which is a directory or a cloud bucket. A *full backup* is a snapshot in etcd's
//! format together with a JSON manifest. The *log archive* holds the committed Raft entries between the backups, so
//! replaying it on top of a backup can reproduce any second. docs/concepts/backups.md describes the files and the
//! retention rules.
//!
//! Members coordinate only through the target, and take no lock in it. Every file with content gets a unique name and
//! is never overwritten, so the worst outcome of two members working at once is a duplicate.
//!
//! # Guide to the modules
//!
//! - `draft` copies a member's data to a local file, checks it, and compares its hash with the voters' hashes
//!   ([`Draft::take`]). `archive` then uploads the copy, reads it back, and writes the manifest ([`Archive::store`]).
//! - `catalog` lists the backups, and `retention` decides which of them a [`Policy`] keeps ([`Catalog::plan`]).
//! - `log` reads and writes the log archive ([`Archive::store_log`]), and `inventory` works out which time spans can be
//!   restored ([`Archive::inventory`]).
//! - `restore` rebuilds the state at a given [`Moment`] ([`Restorer`]), using `replayer` to apply the entries.
//!   It also lists the `changes` to keys, for `mainstay history` and `mainstay undo` ([`Restorer::changes`]).
//! - `archiver` has the state machine that decides when a member does its share of the work ([`Archiver`]), and the
//!   [`Worker`] that does it. `schedule` defines when a backup is due.
//! - `target` is the storage interface, which `directory` and `bucket` implement, and `age` encrypts the files.
//!   `rate_limit` slows down the transfers of a target.
//! - `guard` keeps a member from mistaking a missing volume for an empty target ([`Guard`]). `heartbeat` has the signs
//!   of life that a cluster leaves in the target, and `loss` the records of data that it has left behind.
//! - `replacement` has the records which say that one cluster has replaced another.
//!
//! All calls that use a target are blocking. Unless stated otherwise, times are Unix timestamps in seconds.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod age;
mod archive;
mod archiver;
#[cfg(feature = "cloud")]
mod bucket;
mod catalog;
mod changes;
mod checksum;
mod compression;
mod directory;
mod draft;
mod error;
mod guard;
mod heartbeat;
mod inventory;
mod location;
mod log;
mod loss;
mod manifest;
mod moment;
mod name;
mod paced_file;
mod point;
mod rate_limit;
mod receipt;
mod replacement;
mod replayer;
mod restore;
mod retention;
mod schedule;
mod settings;
mod snapshot;
mod target;
#[cfg(test)]
mod tests;

pub use archive::{Archive, StoreOptions};
pub use archiver::{
    Action, Archiver, ArchiverOptions, Input, Lane, Observation, Outcome, Output, Time, Worker,
};
pub use catalog::{Catalog, Entry, State, check_encryption};
pub use changes::{Change, ChangeKind, ChangeTracker, Search, Values};
pub use checksum::{OnProgress, write_snapshot};
pub use draft::{Cluster, Draft, MemberHash, Voter};
pub use error::Error;
pub use guard::Guard;
pub use heartbeat::Heartbeat;
pub use inventory::{Gap, Inventory, Span};
pub use location::Location;
pub use log::format::{Decoder, FILE_SAMPLES_MAX, Header, TimeSample, fingerprint};
pub use log::name::{Chain, Folder, LogFile};
pub use loss::Loss;
pub use manifest::{Comparison, Content, Manifest};
pub use moment::{Moment, parse_time};
pub use name::{BackupId, check_name, format_time, now};
pub use point::Point;
pub use rate_limit::RateLimit;
pub use replacement::Replacements;
pub use replayer::{Doubts, Replayer, Rules};
pub use restore::{Restored, Restorer};
pub use retention::{Policy, Reason};
pub use schedule::{Schedule, parse_seconds};
pub use settings::Settings;
pub use snapshot::{KeyRange, Snapshot};
pub use target::{Listing, Target};
