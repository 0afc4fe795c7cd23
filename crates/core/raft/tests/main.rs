//! The integration tests of `raft`, in one program so that they are compiled and linked only once.
#![allow(clippy::unwrap_used)]

mod catch_up;
mod early_election;
mod garbage;
mod go;
mod harness;
mod interactions;
mod limits;
mod model;
mod one_voter;
mod oracle;
mod safety;
mod shortcuts;
mod slow_disk;
mod snapshot_install;
mod transcripts;
