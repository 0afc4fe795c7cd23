//! Records who changed what, and when.
//!
//! The facts come from the stamp in each log entry ([`state_machine::author`]), so every member has the same. The log
//! is soon purged, so a member derives two things from it as it applies entries: [`Authors`], a table by revision for
//! `mainstay history`, `undo` and the console, and optionally the audit [`Log`]. Neither ever influences the member.
//! [`history`] has the messages of `mainstay history`. docs/decisions/authors.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod allowances;
mod authors;
pub mod history;
mod line;
mod log;
mod txn;

pub use authors::{Authors, Cut, Seen};
pub use line::{Call, Outcome};
pub use log::{Log, Settings, Status};
pub use state_machine::author::{Cause, Origin};
