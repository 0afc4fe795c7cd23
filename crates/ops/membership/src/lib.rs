//! Joins, replacements and promotions of members, as a client of their cluster. `--join`, `--auto-promote` and
//! `etcdctl member replace` run the same loop:
//!
//! 1. [`Admin::observe`] reads the member list and the health of each member.
//! 2. A function of [`plan`] chooses one step from this observation.
//! 3. [`Admin::apply`] sends the step to the leader.
//!
//! Nothing is stored. The member list shows which steps are done, so a process that was killed continues at its next
//! start. All requests are part of the API of etcd 3.5.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
mod evidence;
mod observation;
pub mod plan;

pub use admin::{Admin, Error, PAUSE, program_for};
pub use observation::{Health, Member, Observation};
