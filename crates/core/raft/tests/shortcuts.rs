//! Tests which messages `Config::shortcuts` leaves out or adds. `safety` runs most of its members with the shortcuts.

use raft::MessageKind::{AppendResponse, Heartbeat, ReadIndex, Vote, VoteResponse};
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
fn an_acknowledgement_that_was_left_out_arrives_once_the_leader_depends_on_it() {
    let mut cluster = cluster(3);
    // Member 2 stores two entries, and its acknowledgements are lost. Member 3 only receives the first entry.
    for (data, receivers) in [("a", &[2, 3][..]), ("b", &[2])] {
        cluster.node(1).raft().propose(vec![data.into()]).unwrap();
        while cluster.node(1).poll().is_some() || cluster.node(1).persist() {}
        let appends = std::mem::take(&mut cluster.node(1).outbox);
        for append in appends
            .into_iter()
            .filter(|append| receivers.contains(&append.to.0))
        {
            let follower = cluster.node(append.to.0);
            follower.raft().step(append).unwrap();
            while follower.poll().is_some() || follower.persist() {}
        }
    }
    cluster.node(2).outbox.clear();
    // Member 3 commits the first entry and then fails. Member 2 doesn't answer the news of that commit.
    for acknowledgement in std::mem::take(&mut cluster.node(3).outbox) {
        cluster.node(1).raft().step(acknowledgement).unwrap();
    }
    cluster.node(3).raft = None;
    cluster.settle();
    let last = cluster.node(1).raft().last_index();
    assert_eq!(cluster.node(2).raft().commit_index(), last - 1);
    cluster.node(1).raft().tick();
    cluster.settle();
    assert_eq!(cluster.node(1).raft().commit_index(), last);
}

fn pass(cluster: &mut Cluster, ticks: u32) {
    for _ in 0..ticks {
        cluster.node(1).raft().tick();
        cluster.settle();
    }
}

#[test]
fn a_leader_only_announces_while_all_voters_are_prompt() {
    type Trouble = fn(&mut Cluster);
    for (case, trouble, announcements) in [
        ("all is well", (|_| ()) as Trouble, 2),
        ("a voter is silent", |it| it.node(3).raft = None, 0),
        ("a voter's disk is stuck", |it| it.frozen = 3, 0),
        (
            "a voter's disk is slow",
            |it| it.node(3).raft().set_disk_slow(true),
            0,
        ),
        ("a learner is silent", |it| it.node(4).raft = None, 2),
    ] {
        let mut cluster = cluster(3);
        pass(&mut cluster, 1);
        trouble(&mut cluster);
        cluster.propose(1, "a");
        pass(&mut cluster, 12);
        cluster.sent.clear();
        cluster.propose(1, "b");
        assert_eq!(count(&cluster, Heartbeat), announcements, "{case}");
    }
}

#[test]
fn a_leader_with_a_quorum_stays_although_it_cannot_learn_what_a_follower_has_committed() {
    let mut cluster = cluster(3);
    pass(&mut cluster, 1);
    (cluster.frozen, cluster.node(2).raft) = (3, None);
    cluster.propose(1, "a");
    cluster.node(1).raft().read_index(7).unwrap();
    pass(&mut cluster, 30);
    assert_eq!(cluster.node(1).raft().soft_state().leader, MemberId(1));
    assert_eq!(cluster.node(1).read_states, []);
    cluster.frozen = 0;
    pass(&mut cluster, 1);
    let last = cluster.node(1).raft().last_index();
    assert_eq!(cluster.node(1).read_states[0].index, last);
}

#[test]
fn a_member_without_a_leader_tells_a_stale_candidate_its_term() {
    for has_leader in [false, true] {
        let mut cluster = cluster(3);
        let term = cluster.node(2).raft().term();
        let from = |id, kind, term| Message::new(kind, MemberId(2), MemberId(id), term);
        let kind = if has_leader { Heartbeat } else { VoteResponse };
        cluster.node(2).raft().step(from(1, kind, term + 5)).unwrap();
        cluster.node(2).raft().step(from(3, Vote, term + 1)).unwrap();
        cluster.settle();
        assert_eq!(cluster.node(3).raft().term() == term + 5, !has_leader);
    }
}
