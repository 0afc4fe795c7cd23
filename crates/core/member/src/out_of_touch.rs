//! For how long a member may hold a write, and still assume that the client of its open call is waiting.
//!
//! Whatever has ended the leader's term may also have swallowed the client's hang-up, for example by cutting off a zone or by
//! stopping a load balancer. The client may then have written a newer value. So a write only goes to a new leader if too
//! little time has passed for that, or if etcd could deliver it just as late (see `raft_stage::returns`).

use std::time::Duration;

/// Returns the time within which a member must learn of the new term, for a write that has arrived while this member was the
/// leader, or while it wasn't.
///
/// Both are too short for an ordinary election. A follower's is shorter, since the leader may have been silent for a while
/// when the write arrived, and a follower that takes part in the election learns of it at once.
pub(crate) fn patience(leads: bool, election_timeout: Duration) -> Duration {
    election_timeout / if leads { 1 } else { 2 }
}
