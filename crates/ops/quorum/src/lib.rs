//! The rules of quorums, for everything outside Raft that judges or changes a cluster. Does no I/O.

/// How many of `voters` make a quorum.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
