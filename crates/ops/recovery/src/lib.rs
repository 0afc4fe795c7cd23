//! Makes a new cluster from the remains of one that has lost its quorum. docs/decisions/recovery.md has the reasons.
//!
//! [`Local::read`] examines the files on this machine. [`Situation::plan`] decides whether a recovery is safe, and from
//! which data. [`new_cluster`] gives a copy of that data a new identity, and [`Directories`] exchanges the old files
//! for the new ones.
//!
//! The crate has no sockets, clock or randomness: the command `recover` collects the observations.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod decision;
mod error;
mod exchange;
mod local;
mod members;
pub mod new_cluster;
mod rebuild;
mod remains;

pub use decision::{Answers, Plan, Probe, Refusal, Response, Situation, Source};
pub use error::Error;
pub use exchange::Directories;
pub use local::{Files, Local, Survivor};
pub use members::{Members, label};
pub use remains::Remains;
