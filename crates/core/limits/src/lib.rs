//! Keeps one client from filling the store, by refusing its writes before they are proposed.
//!
//! There are two sources of limits. The operator's file gives [`Rules`] for prefixes and tenants, and the quota guard
//! goes by the [`Fullness`] of a Kubernetes store. [`Limits`] checks each write against both.
//!
//! Nothing here affects how an entry is applied, so members with different limits, or with none, still have the same data.
//! The key index knows the exact size of every prefix, which leaves only the writes in flight for us to count.
//! docs/decisions/limits.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod guard;
pub mod kubernetes;
mod ledger;
mod report;
mod rules;
#[cfg(test)]
mod tests;
mod write;

pub use guard::Fullness;
pub use ledger::{Charge, Client, Limits};
pub use report::{Mode, Row, merge};
pub use rules::{Error, Rules};
pub use write::Write;
