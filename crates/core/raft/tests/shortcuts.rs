//! Tests which messages `Config::shortcuts` leaves out. `safety` checks that doing so is safe.

use raft::MessageKind::{AppendResponse, Heartbeat, ReadIndex};
use raft::{ConfState, Entry, Message};
use types::{MemberId, Term};

use crate::harness::{member_ids, voters};
use crate::slow_disk::Cluster;

/// Member 1 leads, and the member after the last voter is a learner.
fn cluster(size: u64) -> Cluster {
    let members = ConfState {
        learners: member_ids(&[size + 1]),
        ..voters(size)
    };
    let mut cluster = Cluster::with(&members, true);
    cluster.settle();
    cluster.elect(1);
    cluster.sent.clear();
    cluster
}

fn count(cluster: &Cluster, kind: raft::MessageKind) -> usize {
    cluster.sent.iter().filter(|sent| **sent == kind).count()
}

#[test]
fn a_read_needs_heartbeats_unless_its_sender_completes_the_quorum() {
    for (size, reader, heartbeats) in [(3, 2, 0), (2, 2, 0), (3, 1, 2), (3, 4, 2), (4, 2, 3), (5, 2, 4)] {
        let mut cluster = cluster(size);
        let index = cluster.propose(1, "a");
        cluster.node(reader).raft().read_index(7).unwrap();
        cluster.settle();
        assert_eq!(count(&cluster, Heartbeat), heartbeats, "{reader} of {size}");
        assert_eq!(cluster.node(reader).read_states[0].index, index);
    }
}

#[test]
fn a_request_that_is_not_a_read_always_gets_its_heartbeats() {
    let mut cluster = cluster(3);
    let mut probe = Message::new(ReadIndex, MemberId(1), MemberId(2), Term::ZERO);
    probe.entries = vec![Entry {
        data: "history12345678".into(),
        ..Entry::default()
    }];
    cluster.node(1).raft().step(probe).unwrap();
    cluster.settle();
    assert_eq!(count(&cluster, Heartbeat), 2);
}

#[test]
fn each_follower_acknowledges_a_write_once() {
    let mut cluster = cluster(3);
    let index = cluster.propose(1, "a");
    assert_eq!(count(&cluster, AppendResponse), 3);
    (1..=4).for_each(|id| assert_eq!(cluster.node(id).app.index, index));
}

#[test]
fn a_lost_acknowledgement_is_repeated() {
    let mut cluster = cluster(2);
    cluster.node(1).raft().propose(vec!["a".into()]).unwrap();
    while cluster.node(1).poll().is_some() {}
    for append in std::mem::take(&mut cluster.node(1).outbox) {
        let follower = cluster.node(append.to.0);
        follower.raft().step(append).unwrap();
        while follower.poll().is_some() || follower.persist() {}
        follower.outbox.clear();
    }
    cluster.node(1).raft().tick();
    cluster.settle();
    let leader = cluster.node(1).raft();
    assert_eq!(leader.commit_index(), leader.last_index());
}
