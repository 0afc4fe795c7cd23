//! What members tell each other. These types are sent as JSON, and members of different versions must understand each
//! other, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{LogIndex, MemberId};

/// The members that the cluster should have: the peer URL for each name.
pub type List = BTreeMap<String, String>;

/// A process's description of itself. It is the body of both a question and its reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `--name`.
    pub name: String,
    /// The peer URL that the process was started with.
    pub url: String,
    /// Its current list.
    pub list: List,
    /// What it is waiting for, or empty. Other members repeat this text, so that every log explains a delay.
    pub note: String,
    /// Whether it has data.
    pub state: State,
}

/// Whether a process has data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It has no WAL.
    Empty(Empty),
    /// It runs as a member of a cluster.
    Running(Running),
}

/// The state of a process without data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {
    /// The member ID that it will have.
    pub ticket: MemberId,
    /// Whether it has set the data of an earlier member aside. That data prevents a new cluster from forming.
    pub must_join: bool,
    /// Its backup target, if it has one.
    pub target: Option<Target>,
}

/// A backup target, as one process sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The URL, without options.
    pub url: String,
    /// The result of the last look, or `None` before the first.
    pub backups: Option<Backups>,
}

/// What a backup target holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backups {
    /// The target is reachable and empty.
    Absent,
    /// The target has files of at least one cluster.
    Present,
    /// The target could not be listed, for this reason.
    Unknown(String),
}

/// The state of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The member ID.
    pub id: MemberId,
    /// The leader that it knows, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// Whether it has caught up since it started, and can write to its disks.
    pub is_ready: bool,
    /// The index of the last entry that it has applied.
    pub applied: LogIndex,
    /// The etcd version that a new member should emulate, such as `3.7.0`.
    pub version: String,
    /// The membership as of `applied`.
    pub members: Vec<Member>,
    /// Whether `members` are exactly the members that formed the cluster.
    pub has_only_founders: bool,
    /// The names that were once in its list, and no longer are.
    pub dropped: BTreeSet<String>,
}

/// An entry of a cluster's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// Its name, which is empty if it was added by hand and has not started.
    pub name: String,
    /// The peer URLs that the cluster has stored for it.
    pub peer_urls: Vec<String>,
    /// Whether it has no vote.
    pub is_learner: bool,
    /// Whether it has ever run in this cluster.
    pub has_started: bool,
}

/// The reply to a question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The process that replies.
    pub report: Report,
    /// Whether its cluster has removed the ID or the ticket of the process that asked.
    pub asker_was_removed: bool,
}

/// The outcome of a question to a peer URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The process there has replied.
    Reply(Box<Reply>),
    /// A server responded that doesn't know the question: etcd, or Mainstay without `--auto-cluster`.
    Unmanaged,
    /// There was no usable response, for this reason.
    Silent(String),
}

impl Report {
    /// The member ID, or the ticket of a process without data.
    pub fn id(&self) -> MemberId {
        match &self.state {
            State::Empty(empty) => empty.ticket,
            State::Running(running) => running.id,
        }
    }

    pub(crate) fn empty(&self) -> Option<&Empty> {
        match &self.state {
            State::Empty(empty) => Some(empty),
            State::Running(_) => None,
        }
    }

    pub(crate) fn running(&self) -> Option<&Running> {
        match &self.state {
            State::Empty(_) => None,
            State::Running(running) => Some(running),
        }
    }
}

impl Answer {
    pub(crate) fn report(&self) -> Option<&Report> {
        match self {
            Answer::Reply(reply) => Some(&reply.report),
            Answer::Unmanaged | Answer::Silent(_) => None,
        }
    }
}
