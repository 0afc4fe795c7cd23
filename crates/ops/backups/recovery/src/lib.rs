//! The logic behind `mainstay recover`: building a new cluster from what is left of one that has lost its quorum, and
//! repairing the files of a single member.
//!
//! The greatest danger in a recovery is a split brain, in which the old and the new cluster both accept writes. A
//! recovery is therefore refused while any old member may be running, and the operator has to confirm every other
//! member by name. docs/decisions/recovery.md explains why. Start with [`Recovery`], which takes [`Options`], and returns
//! an [`Action`] or a [`Refusal`]. Making a new cluster has four steps:
//!
//! 1. [`Local::read`] examines the files on this machine. If the WAL is damaged, [`Remains`] holds what can be saved.
//! 2. [`Situation::plan`] decides whether a recovery is safe, and whether to use the local data or a backup.
//! 3. [`new_cluster`] gives a copy of that data a new cluster identity.
//! 4. [`Directories`] swaps the old files for the new ones, in a way that survives a crash at any point.
//!
//! [`repair`] handles the simpler case of a damaged data file with an intact WAL.
//!
//! [`check`] looks for damage in a stopped member's files, [`inspect`] reads a copy that was set aside, [`restore`] is
//! `snapshot restore`, and [`snapshot`] reads snapshot files.
//!
//! The decision uses no sockets, clock or randomness. [`Recovery`] collects the observations for it, which lets the tests
//! simulate thousands of disasters.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod check;
mod decision;
mod error;
mod exchange;
pub mod inspect;
mod local;
mod members;
pub mod new_cluster;
mod owner;
mod rebuild;
mod recover;
mod refusal;
mod remains;
pub mod repair;
mod replay;
pub mod restore;
pub mod snapshot;
pub mod state_file;

pub use decision::{Answers, Plan, Probe, Purpose, Response, Situation, Source};
pub use error::{Error, NOT_A_SNAPSHOT};
pub use exchange::{Directories, RESTORE_STAGING};
pub use local::{Files, Local, Survivor};
pub use members::{Members, label};
pub use recover::{Action, Event, Goal, Options, Outcome, Recovery, Rejoin, Summary, is_at_work};
pub use refusal::Refusal;
pub use remains::Remains;
