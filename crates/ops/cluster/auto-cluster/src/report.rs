//! What members tell each other. These types are sent as JSON, and members of different versions must understand each
//! other, so a new field needs a default.
//!
//! There is only one exchange. A process *asks* a peer URL by sending its own [`Report`], and gets a [`Reply`] with the
//! other's report. Two types never leave the process: an [`Answer`] is such a reply or the reason that there was none, and
//! a [`Survey`] holds the answers from one round of asking.

use std::collections::{BTreeMap, BTreeSet};

use fence::{Position, Standing};
use serde::{Deserialize, Serialize};
use types::{ClusterId, LogIndex, MemberId, Revision, Term};

/// The members that the cluster should have: the peer URL for each name.
pub type List = BTreeMap<String, String>;

/// A process's description of itself. It is the body of both a question and its reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `--name`.
    pub name: String,
    /// The peer URL that the process was started with.
    pub url: String,
    /// The members that its `--auto-cluster` setting names at present.
    pub list: List,
    /// What it is waiting for, or empty. Other members repeat this text, so that every log explains a delay.
    pub note: String,
    /// Whether it has data.
    pub state: State,
}

/// Whether a process has data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // There is one for each listed member, and most are running.
pub enum State {
    /// It has no WAL.
    Empty(Empty),
    /// It runs as a member of a cluster.
    Running(Running),
}

/// The state of a process without data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {
    /// The random number that its empty disk has drawn, which will become its member ID.
    pub ticket: MemberId,
    /// Whether it has set the data of an earlier member aside. That data prevents a new cluster from forming.
    pub must_join: bool,
    /// Its backup target, if it has one.
    pub target: Option<Target>,
    /// The member with data that has recently contacted it, if there is one.
    pub caller: Option<String>,
}

/// A backup target, as one process sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The URL, without options.
    pub url: String,
    /// What it found when it last listed the target, or `None` if it has yet to do so.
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
    pub cluster_id: ClusterId,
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
    /// A random number that identifies the process.
    pub process: u64,
    /// The index, the term and the revision of one recent view of its store.
    pub store: Option<(LogIndex, Term, Revision)>,
    /// One of its client URLs.
    pub client_url: Option<String>,
    /// Whether it is connected to its leader or, if it leads, to a quorum.
    pub has_quorum: bool,
    /// Whether it refuses writes for any [`fence::Reason`].
    pub is_fenced: bool,
    /// Which clusters its own has replaced through a recovery, and which have replaced its own.
    pub standing: Standing,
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

/// The result of a round of questions from a member with data.
pub struct Survey {
    /// Our own report, taken before any question was sent.
    pub own: Report,
    /// The answers, by URL.
    pub answers: BTreeMap<String, Answer>,
    /// The members to which we have a raft connection.
    pub connected: BTreeSet<MemberId>,
    /// Whether a peer has recently refused a raft connection, saying that we were removed.
    pub is_refused: bool,
}

impl Survey {
    /// The members with data that have answered, with the URLs at which we asked them.
    pub(crate) fn running(&self) -> impl Iterator<Item = (&String, &Report, &Running)> {
        self.answers.iter().filter_map(|(url, answer)| {
            let report = answer.report()?;
            Some((url, report, report.running()?))
        })
    }

    /// Whether `member` runs etcd, or Mainstay without `--auto-cluster`.
    pub(crate) fn is_unmanaged(&self, member: &Member) -> bool {
        let mut answers = member.peer_urls.iter().map(|url| self.answers.get(url));
        answers.any(|answer| answer == Some(&Answer::Unmanaged))
    }
}

impl Running {
    /// If this member knows that the cluster `cluster_id` has been replaced, notes that in the cluster's `fence`.
    pub(crate) fn pass_on_replacements(&self, cluster_id: ClusterId, fence: &mut fence::Fence) {
        for record in self.standing.records(self.cluster_id) {
            if record.old == cluster_id {
                fence.standing.note_replaced_by(record.new);
            }
        }
    }

    /// The facts by which `fence` decides whether two members belong to separate clusters.
    pub fn position(&self) -> Position<'_> {
        Position {
            cluster_id: self.cluster_id,
            id: self.id,
            process: Some(self.process),
            applied: self.store,
            evicted: &self.standing.evicted,
        }
    }
}

impl Report {
    /// A blank report, with which a program that isn't a member can ask the member at `url` without affecting it. Members
    /// contact whoever has asked them, so the report gives that member's own URL as its sender.
    pub fn of_onlooker(url: &str) -> Report {
        Report {
            name: String::new(),
            url: url.to_owned(),
            list: List::new(),
            note: String::new(),
            state: State::Empty(Empty::default()),
        }
    }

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

    /// Its state, if it has data.
    pub fn running(&self) -> Option<&Running> {
        match &self.state {
            State::Empty(_) => None,
            State::Running(running) => Some(running),
        }
    }
}

impl Answer {
    /// Whether a member with data has answered.
    pub fn has_data(&self) -> bool {
        *self == Answer::Unmanaged || self.report().and_then(Report::running).is_some()
    }

    /// The report, if there was a reply.
    pub fn report(&self) -> Option<&Report> {
        match self {
            Answer::Reply(reply) => Some(&reply.report),
            Answer::Unmanaged | Answer::Silent(_) => None,
        }
    }
}
