//! Adds, replaces and promotes members safely, acting as a client of their cluster.
//!
//! Done by hand, a membership change takes several commands, and a mistake in their order or timing can cost the
//! quorum. `--join`, `--auto-promote` and `etcdctl member replace` automate it with the same loop:
//!
//! 1. [`Admin::observe`] reads the member list and the health of each member.
//! 2. A function in [`plan`] chooses one step, based only on that observation.
//! 3. [`Admin::apply`] sends the step to the leader.
//!
//! No progress is stored, because the member list itself shows which steps are done. A process that was killed simply
//! continues when it is started again. All requests are part of etcd 3.5's API, so the other members may run etcd.
//!
//! `admin` does all the I/O. `observation` rates each member's health, `evidence` decides whether a silent member is
//! lost, and `plan` orders the steps. The rules for catching up and promotion come from the `quorum` crate.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
mod evidence;
mod observation;
pub mod plan;

pub use admin::{Admin, Error, PAUSE, program_for};
pub use observation::{Health, Member, Observation};
