//! The actors of a run (clients and fault injectors that schedule their own actions), and their connections to members.

use member::frontend::Token;

/// A client or fault injector that schedules its own actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Actor {
    /// A client with one request at a time.
    Client(usize),
    /// A client with a watch stream.
    Watcher(usize),
    /// A client that keeps a lease alive.
    LeaseClient(usize),
    /// A client that reads a snapshot or a range as a stream.
    StreamClient(usize),
    /// Adds, promotes and removes members.
    Operator,
    /// Adds and removes a read replica, and sends clients to it.
    ReplicaOperator,
    /// Repeatedly makes a follower fall behind.
    SlowMember,
    /// Repeatedly partitions the leader from the other members.
    LeaderIsolation,
    /// Repeatedly makes the leader look dead to its followers, while it goes on renewing leases as etcd would.
    EtcdLeader,
    /// Repeatedly interrupts the leader for a moment.
    Hiccups,
}

/// Who is waiting for the response to a call or stream on one of a member's front (client-serving) threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client.
    Actor(Actor),
    /// Another member.
    Peer,
}

/// Identifies an open call or stream by its node, process, front (client-serving) thread and token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    pub node_index: usize,
    pub front: usize,
    /// Identifies the process that the call was made to. `token` is only valid for that process, not after a restart.
    pub incarnation: u64,
    pub token: Token,
}
