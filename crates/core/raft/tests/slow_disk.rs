//! Tests a leader with a slow disk. Entries that a quorum has stored are still committed and applied, `durable_index`
//! tracks the leader's own disk, and no acknowledged entry is lost if the leader crashes before its disk catches up.

use bytes::Bytes;
use fastrand::Rng;
use raft::{ConfState, Config, Message, MessageKind, Role};
use types::{LogIndex, MemberId, Term};

use crate::harness::{Node, Restart, voters};

/// Members 1 to n, with a network that loses no messages.
pub struct Cluster {
    nodes: Vec<Node>,
    network: Vec<Message>,
    /// The ID of the member whose disk writes never complete, or 0 for none.
    pub frozen: u64,
    /// The kinds of all messages so far.
    pub sent: Vec<MessageKind>,
}

impl Cluster {
    pub fn new(size: u64) -> Cluster {
        Cluster::with(&voters(size), false)
    }

    /// The IDs in `members` must be 1 to n.
    pub fn with(members: &ConfState, shortcuts: bool) -> Cluster {
        let size = (members.voters.len() + members.learners.len()) as u64;
        let start = |id| {
            let config = Config {
                shortcuts,
                ..Config::new(MemberId(id), id)
            };
            let mut node = Node::founding(config, members);
            node.start(Restart::FromApplication);
            node
        };
        Cluster {
            nodes: (1..=size).map(start).collect(),
            network: Vec::new(),
            frozen: 0,
            sent: Vec::new(),
        }
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    /// Runs everything that can happen without a tick.
    pub fn settle(&mut self) {
        let mut busy = true;
        while busy {
            busy = false;
            for node in self.nodes.iter_mut().filter(|node| node.raft.is_some()) {
                while node.poll().is_some() {
                    busy = true;
                }
                while node.id().0 != self.frozen && node.persist() {
                    busy = true;
                }
                busy |= node.apply(1000);
                node.commit_app();
                self.network.append(&mut node.outbox);
            }
            for message in std::mem::take(&mut self.network) {
                busy = true;
                self.sent.push(message.kind);
                if let Some(raft) = &mut self.node(message.to.0).raft {
                    raft.step(message).unwrap();
                }
            }
        }
    }

    pub fn elect(&mut self, id: u64) {
        self.node(id).raft().campaign();
        self.settle();
        assert_eq!(self.node(id).raft().soft_state().role, Role::Leader);
    }

    pub fn propose(&mut self, id: u64, data: &'static str) -> LogIndex {
        let raft = self.node(id).raft();
        raft.propose(vec![Bytes::from_static(data.as_bytes())]).unwrap();
        let index = raft.last_index();
        self.settle();
        index
    }
}

/// Regression test for etcd issue 22214.
#[test]
fn a_quorum_commits_while_the_leaders_disk_is_frozen() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let before = cluster.node(1).raft().durable_index();
    cluster.frozen = 1;
    let index = cluster.propose(1, "a");
    for id in 1..=3 {
        let node = cluster.node(id);
        if id == 1 {
            assert_eq!(
                node.raft().durable_index(),
                before,
                "the own disk has nothing new"
            );
            assert!(node.disk.last() < index);
            assert!(
                node.disk.app.index <= before,
                "the application's file waits for the log"
            );
        }
    }
    let node = cluster.node(1);
    assert_eq!((node.raft().commit_index(), node.app.index), (index, index));
    // Entries that are not on the leader's own disk stay in memory, even if they are applied.
    assert_eq!(node.raft().compact(index), before);
    // Reads are served as well.
    node.raft().read_index(7).unwrap();
    cluster.settle();
    let node = cluster.node(1);
    assert_eq!(
        node.read_states.last().map(|read| (read.context, read.index)),
        Some((7, index))
    );
    // The disk comes back.
    cluster.frozen = 0;
    cluster.settle();
    let node = cluster.node(1);
    assert_eq!(node.raft().durable_index(), index);
    assert_eq!((node.disk.last(), node.disk.app.index), (index, index));
}

#[test]
fn entries_that_a_frozen_disk_lost_come_back_from_the_other_members() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.frozen = 1;
    let index = cluster.propose(1, "a");
    let digest = cluster.node(1).app.digest;
    cluster.node(1).crash(0, 0);
    cluster.node(1).start(Restart::FromApplication);
    assert!(cluster.node(1).raft().last_index() < index);
    assert!(
        cluster.node(1).app.index < index,
        "the file was not ahead of the log"
    );
    cluster.frozen = 0;
    for _ in 0..40 {
        cluster.node(2).raft().tick();
        cluster.node(3).raft().tick();
        cluster.settle();
    }
    let leader = cluster.node(1).raft().soft_state().leader.0;
    assert!(leader == 2 || leader == 3);
    for _ in 0..3 {
        cluster.node(leader).raft().tick();
        cluster.settle();
    }
    // The old leader must end up with the same state as the new leader. The digest has changed since the crash, because
    // it also covers the new leader's empty entry.
    let (own, others) = (cluster.node(1).app.clone(), cluster.node(leader).app.clone());
    assert_eq!(own, others);
    assert!(own.index > index && own.digest != digest);
    assert_eq!(cluster.node(leader).raft().entries(index, 0)[0].data, "a");
}

#[test]
fn with_one_or_two_voters_nothing_commits_without_the_leaders_disk() {
    for size in 1..=2 {
        let mut cluster = Cluster::new(size);
        cluster.elect(1);
        let before = cluster.node(1).raft().commit_index();
        cluster.frozen = 1;
        let index = cluster.propose(1, "a");
        let node = cluster.node(1);
        assert_eq!(
            (node.raft().commit_index(), node.app.index),
            (before, before),
            "{size}"
        );
        cluster.frozen = 0;
        cluster.settle();
        let node = cluster.node(1);
        assert_eq!(
            (node.raft().commit_index(), node.app.index),
            (index, index),
            "{size}"
        );
    }
}

/// A follower with a frozen disk acknowledges neither entries nor votes.
#[test]
fn a_follower_with_a_frozen_disk_does_not_count() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.node(3).crash(0, 0);
    cluster.frozen = 2;
    let before = cluster.node(1).raft().commit_index();
    let index = cluster.propose(1, "a");
    assert_eq!(cluster.node(1).raft().commit_index(), before);
    assert_eq!(
        cluster.node(2).raft().last_index(),
        index,
        "it has the entry, but not on its disk"
    );
    // Member 2 can neither vote nor be elected, because its frozen disk can't store the new term.
    cluster.node(1).crash(0, 0);
    cluster.node(3).start(Restart::FromApplication);
    for _ in 0..30 {
        cluster.node(2).raft().tick();
        cluster.settle();
    }
    assert_ne!(cluster.node(2).raft().soft_state().role, Role::Leader);
    cluster.frozen = 0;
    cluster.settle();
    for _ in 0..30 {
        cluster.node(2).raft().tick();
        cluster.settle();
    }
    assert_eq!(cluster.node(2).raft().soft_state().role, Role::Leader);
    assert!(cluster.node(2).raft().commit_index() > index);
}

/// Vote requests are sent by the thread that syncs the WAL, so the responses may arrive before `persisted` is called.
/// Those votes must count as soon as `persisted` reports the candidate's own vote.
#[test]
fn votes_count_as_soon_as_the_candidates_own_vote_is_durable() {
    let members = voters(3);
    let mut config = Config::new(MemberId(1), 1);
    config.pre_vote = false;
    let mut node = Node::founding(config, &members);
    node.start(Restart::FromApplication);
    let raft = node.raft();
    raft.campaign();
    let write = raft.poll().unwrap().write.unwrap();
    for from in 2..=3 {
        raft.step(Message::new(
            MessageKind::VoteResponse,
            MemberId(1),
            MemberId(from),
            Term(2),
        ))
        .unwrap();
    }
    assert_eq!((raft.term(), raft.soft_state().role), (Term(2), Role::Candidate));
    raft.persisted(write);
    assert_eq!(raft.soft_state().role, Role::Leader);
}

/// Random disk delays and elections: `durable_index` never exceeds what is on the disk.
#[test]
fn the_durable_index_never_exceeds_what_is_on_disk() {
    let mut behind = 0;
    for seed in 0..40 {
        let mut rng = Rng::with_seed(seed);
        let mut cluster = Cluster::new(3);
        for step in 0..1500 {
            let id = rng.u64(1..=3);
            let node = cluster.node(id);
            match rng.u8(..20) {
                0 => node.raft().tick(),
                1 if rng.u8(..4) == 0 => node.raft().campaign(),
                2 => drop(node.raft().propose(vec![Bytes::from(step.to_string())])),
                // The first disk is slower than the others.
                3..=6 if id > 1 || rng.u8(..6) == 0 => drop(node.persist()),
                7..=8 => drop(node.apply(2)),
                9 if rng.u8(..8) == 0 => {
                    node.crash(rng.usize(..3), rng.usize(..3));
                    node.start(Restart::FromApplication);
                }
                _ if !cluster.network.is_empty() => {
                    let message = cluster.network.swap_remove(rng.usize(..cluster.network.len()));
                    let result = cluster.node(message.to.0).raft().step(message);
                    assert!(!result.is_err_and(|error| error.is_fatal()));
                }
                _ => {}
            }
            let node = cluster.node(id);
            while node.poll().is_some() {}
            cluster.network.append(&mut cluster.nodes[id as usize - 1].outbox);
            for node in &cluster.nodes {
                let raft = node.raft.as_ref().unwrap();
                let durable = raft.durable_index();
                for index in raft.first_index().through(durable) {
                    let term = raft.term_at(index).unwrap();
                    assert!(
                        node.disk.holds(index, term),
                        "seed {seed} step {step}: entry {index}"
                    );
                }
                behind += u64::from(durable < raft.commit_index());
            }
        }
        assert!(
            behind > 0,
            "seed {seed}: no disk was ever behind the commit index"
        );
    }
}
