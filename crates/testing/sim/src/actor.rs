//! Everything that acts on its own in a run, and its connections to members.

use member::frontend::Token;

/// Something that acts on its own.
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
    /// Makes a follower fall behind, time and again.
    SlowMember,
    /// Cuts the leader off, time and again.
    LeaderIsolation,
}

/// The receiver of what a front thread returns for a token.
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
    /// The process. A later one does not know the token.
    pub incarnation: u64,
    pub token: Token,
}
