//! Deterministic simulation testing for a whole cluster.
//!
//! The worst bugs in a replicated store need an unlucky combination of events, such as a crash between a write and its
//! sync during a leader change. Real clusters rarely hit these combinations and cannot repeat them. This crate
//! therefore runs the real stages of [`member`], connected as in the server, on a single thread with virtual clocks,
//! network and disks. Clients send requests while faults are injected, and checkers compare every result with a simple
//! model.
//!
//! One seed determines every random choice, so running a failing seed again reproduces the failure exactly. To keep it
//! that way, the simulator opens no sockets and reads no real clock. Its only real files are the temporary copies made
//! by backups and restores. Use `cargo xtask sim` to run many seeds.
//!
//! The modules fall into these groups:
//!
//! - The engine: `simulation` holds the event loop, `node` a machine and its process, and `network`, `transport` and
//!   `connections` the links between machines. `plan` describes a run, and `shrink` minimises a failing run.
//! - The workload: `client`, `watcher`, `lease_client`, `stream_client` and `identity`.
//! - Fault injection: `faults` picks each fault, helped by modules such as `corruption_scenario`, `restart` and
//!   `down_reports`.
//! - The expected behaviour: `model`, `auth_model` and `membership_model`, which the `*_checker` modules, `invariants`
//!   and `final_checks` compare with the members. `linearizability` is an independent second check.
//! - Extra scenarios: `archiving` for backups, `locks` for the lock and election services, `auto_cluster` for
//!   members that form and repair their cluster by themselves, and `journal` for members whose log is in a database.
//! - Reporting: `trace`, `coverage` and `campaign`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod actor;
mod archive_checker;
mod archiving;
mod auth_checker;
mod auth_model;
mod auto_cluster;
mod backup_target;
mod bursts;
mod campaign;
mod client;
mod client_io;
mod client_memory;
mod connections;
mod corruption_scenario;
mod coverage;
mod data_file_layout;
mod disk_corruption;
mod disruptors;
mod divergence;
mod down_reports;
mod durability_checker;
mod etcd_leader;
mod faults;
mod final_checks;
mod force_new_cluster;
mod hash_requests;
mod hiccups;
mod identity;
mod invariants;
mod job_pool;
mod journal;
mod late_writes;
mod leader_requests;
mod lease_client;
mod linearizability;
mod lock_store;
mod locks;
mod membership_model;
mod model;
mod network;
mod node;
mod old_data_file;
mod overload;
mod plan;
mod prefix_limits;
mod raft_checker;
mod range_checker;
mod replicas;
mod restart;
mod secrets;
mod self_repair;
mod shrink;
mod simulation;
mod slow_member;
mod state_checker;
mod stream_client;
#[cfg(test)]
mod tests;
mod trace;
mod transport;
mod value_bitflip;
mod wal_checker;
mod wall_clock;
mod watcher;
mod write_checker;

pub use campaign::Campaign;
pub use coverage::{Counter, missing};
pub use plan::Plan;
pub use shrink::{Shrunk, shrink};
pub use simulation::{Report, run, run_plan};
