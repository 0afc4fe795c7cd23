//! For how long a member may hold a write, and still assume that the client of its open call is waiting.
//!
//! Whatever has ended the leader's term may also have swallowed the client's hang-up, for example by cutting off a zone or by
//! stopping a load balancer. The client may then have written a newer value. So a write only goes to a new leader if too
//! little time has passed for that, or if etcd could deliver it just as late (see `raft_stage::returns`).

use std::time::Duration;

use crate::config::Config;

/// The time after a write's arrival within which its member must learn of the new term.
pub(crate) fn patience(config: &Config) -> Duration {
    match config.notices_silence {
        // A false alarm must not fail the writes that etcd would complete by sitting out the silence.
        true => config.election_timeout(),
        // This is enough for a killed leader, a handover, and a leader that wakes up to find itself replaced.
        false => 2 * config.tick,
    }
}
