//! The decisions behind `--auto-cluster`, which lets one list of members serve for the whole life of a cluster.
//!
//! Members exchange [`Report`]s over their peer ports, and two state machines act on them:
//!
//! - A [`Newcomer`] is a process without data. It joins a cluster that has admitted it, or, once it is certain that no
//!   data exists anywhere, forms a new cluster.
//! - A [`Reconciler`] runs on every member that has data. On the leader, it changes the membership one step at a time
//!   until it matches the list. On every member, it also looks out for listed members that belong to a separate
//!   cluster ([`fence::Rival`]), and keeps the member's [`fence::Fence`] up to date.
//!
//! Both rest on the same idea. Every empty disk draws a random *ticket*, which becomes its member ID. An ID therefore
//! stands for one disk, and a member that has lost its votes and its log can never return under its old ID.
//!
//! The crate has no sockets, clock or randomness, so the simulator runs the same code as the server.
//! docs/decisions/auto-cluster.md explains why the protocol is safe.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod newcomer;
mod reconciler;
mod report;
mod sides;

pub use newcomer::{Action, LISTEN, Newcomer, Round, Start};
pub use reconciler::{Change, Reconciler, Step};
pub use report::{Answer, Backups, Empty, List, Member, Reply, Report, Running, State, Survey, Target};
