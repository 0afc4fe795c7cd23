//! Records who changed what, and when.
//!
//! The facts come from the stamp in each log entry ([`state_machine::author`]), so every member has the same. The log
//! is soon purged, so a member derives two things from it as it applies entries: [`Authors`], a table by revision for
//! `mainstay history`, `undo` and the console, and optionally the audit [`Log`]. Neither ever influences the member.
//! [`changes`] has the messages of `mainstay history`. docs/decisions/authors.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod allowances;
mod authors;
pub mod changes;
mod json;
mod log;
mod record;
mod subject;
mod txn;

pub use authors::{Authors, Cut, Seen};
pub use log::{Log, Owner, Settings, Status};
pub use record::{Call, Outcome};
pub use state_machine::author::{Cause, Origin};
