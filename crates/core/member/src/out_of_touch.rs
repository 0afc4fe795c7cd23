//! For how long a member may be out of touch, and still assume that the client of an open call is waiting.
//!
//! A member that is cut off may have missed the client's hang-up too, and the client may have written a newer value through
//! another member. So a write may only go to a new leader for as long as it could also get there in etcd.

use std::time::Duration;

/// For a write that this member has received as the leader. etcd discards it once that leader is deposed, which takes at
/// least an election timeout.
pub(crate) fn as_leader(election_timeout: Duration) -> Duration {
    election_timeout
}

/// For any other write. In etcd, a former leader passes it on when it returns, so an ordinary election mustn't fail it.
pub(crate) fn as_follower(election_timeout: Duration) -> Duration {
    3 * election_timeout
}
