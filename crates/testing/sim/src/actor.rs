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
    /// Repeatedly makes a follower fall behind.
    SlowMember,
    /// Repeatedly partitions the leader from the other members.
    LeaderIsolation,
}

/// The caller that is waiting for a front thread's response to a call or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client.
    Actor(Actor),
    /// Another member.
    Peer,
}

/// A call or stream on a front thread of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    pub node_index: usize,
    pub front: usize,
    /// Identifies the process. The token means nothing to a later process on the same node.
    pub incarnation: u64,
    pub token: Token,
}
