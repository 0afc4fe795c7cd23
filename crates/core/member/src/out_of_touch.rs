//! For how long a member may be out of touch, and still assume that the client of an open call is waiting.
//!
//! A member that is cut off may have missed the client's hang-up too, and the client may have written a newer value through
//! another member. So a write may only go to a new leader for as long as it could also get there in etcd.

use std::time::Duration;

/// Returns that time for a write that has arrived while this member was the leader, or while it wasn't.
///
/// etcd discards a leader's own writes once that leader is deposed, which takes at least one election timeout. A write that
/// a follower has forwarded can survive a whole election in etcd, because the old leader passes it on when it returns.
pub(crate) fn patience(leads: bool, election_timeout: Duration) -> Duration {
    election_timeout * if leads { 1 } else { 3 }
}
