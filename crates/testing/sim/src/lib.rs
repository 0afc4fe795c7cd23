//! Simulates a whole cluster in one thread. The stages of [`member`] are connected as in the server, but time, network
//! and disks are virtual. Clients send requests while faults occur, and checkers compare every result with a model. One
//! seed decides everything, so a seed repeats a failure exactly. The simulator opens no socket and reads no real clock.
//! Its only real files are the temporary copies that backups and restores make.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod actor;
mod archive_checker;
mod archiving;
mod auth_checker;
mod auth_model;
mod backup_target;
mod bursts;
mod campaign;
mod client;
mod client_io;
mod client_memory;
mod corruption_scenario;
mod coverage;
mod data_file_layout;
mod disk_corruption;
mod disruptors;
mod durability_checker;
mod faults;
mod final_checks;
mod force_new_cluster;
mod hash_requests;
mod identity;
mod invariants;
mod job_pool;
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
mod raft_checker;
mod range_checker;
mod restart;
mod secrets;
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
