//! The integration tests of `member`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod allocations;
mod crash;
mod descriptors;
mod disk_full_transfer;
mod displaced_files;
mod driver;
mod etcd_bugs;
mod failover;
mod faults;
mod first_cluster_version;
mod go_dirs;
mod index_checkpoints;
mod journal;
mod leader_check;
mod learner_promotion;
mod membership_repair;
mod removed_leader;
mod repair;
mod retention;
mod single_member;
mod snapshot_install;
mod space;
