//! Tests the election that follows when followers believe that their leader is down. No test here waits for a timeout.

use fastrand::Rng;
use raft::{MessageKind, Role};
use types::{MemberId, Term};

use crate::slow_disk::Cluster;

fn led_by_1(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    cluster.settle();
    cluster.elect(1);
    cluster
}

fn report(cluster: &mut Cluster, at: u64) {
    cluster.node(at).raft().report_down(MemberId(1));
}

fn leader_and_term(cluster: &mut Cluster, at: u64) -> (u64, Term) {
    let raft = cluster.node(at).raft();
    (raft.soft_state().leader.0, raft.term())
}

#[test]
fn one_election_without_a_tick_replaces_a_dead_leader_in_any_order_of_the_reports() {
    for (order, is_simultaneous) in [([2, 3], true), ([2, 3], false), ([3, 2], false)] {
        for (is_2_ahead, winner) in [(false, 3), (true, 2)] {
            let mut cluster = led_by_1(3);
            if is_2_ahead {
                let third = cluster.node(3).raft.take();
                cluster.propose(1, "a");
                cluster.node(3).raft = third;
            }
            cluster.node(1).crash(0, 0);
            for id in order {
                report(&mut cluster, id);
                if !is_simultaneous {
                    cluster.settle();
                }
            }
            cluster.settle();
            for id in order {
                assert_eq!(leader_and_term(&mut cluster, id), (winner, Term(3)));
            }
        }
    }
}

#[test]
fn larger_clusters_do_not_split_the_vote() {
    for seed in 0..200 {
        let (mut rng, size) = (Rng::with_seed(seed), 5 + 2 * (seed % 2));
        let mut cluster = led_by_1(size);
        cluster.node(1).crash(0, 0);
        let mut order = Vec::from_iter(2..=size);
        rng.shuffle(&mut order);
        for &id in &order {
            report(&mut cluster, id);
            if rng.bool() {
                cluster.settle();
            }
        }
        for _ in 0..3 {
            cluster.settle();
            order.iter().for_each(|id| cluster.node(*id).raft().tick());
        }
        cluster.settle();
        let (leader, term) = leader_and_term(&mut cluster, 2);
        assert!(
            leader > 1 && term == Term(3),
            "seed {seed}: {leader} in term {term}"
        );
    }
}

#[test]
fn a_leader_that_a_quorum_hears_is_never_deposed() {
    for (size, misled) in [(3, &[2][..]), (3, &[3]), (5, &[4, 5])] {
        let mut cluster = led_by_1(size);
        for _ in 0..50 {
            misled.iter().for_each(|id| report(&mut cluster, *id));
            cluster.settle();
            (1..=size).for_each(|id| cluster.node(id).raft().tick());
            cluster.settle();
            (1..=size).for_each(|id| assert_eq!(leader_and_term(&mut cluster, id), (1, Term(2))));
        }
    }
}

#[test]
fn a_message_from_the_leader_cancels_the_evidence() {
    let mut cluster = led_by_1(3);
    report(&mut cluster, 2);
    cluster.propose(1, "a");
    report(&mut cluster, 3);
    cluster.settle();
    assert_eq!(leader_and_term(&mut cluster, 3), (1, Term(2)));
}

/// Hands the messages that member `from` has for member `to` over, and drops its others.
fn deliver(cluster: &mut Cluster, from: u64, to: u64) {
    while cluster.node(from).poll().is_some() || cluster.node(from).persist() {}
    for message in std::mem::take(&mut cluster.node(from).outbox) {
        if message.to.0 == to {
            cluster.node(to).raft().step(message).unwrap();
        }
    }
}

#[test]
fn a_leader_that_returns_during_the_election_does_not_spoil_it() {
    let mut cluster = led_by_1(3);
    report(&mut cluster, 2);
    report(&mut cluster, 3);
    deliver(&mut cluster, 3, 2);
    deliver(&mut cluster, 2, 3);
    cluster.node(1).raft().propose(vec!["late".into()]).unwrap();
    deliver(&mut cluster, 1, 2);
    cluster.settle();
    assert_eq!(leader_and_term(&mut cluster, 2), (3, Term(3)));
}

#[test]
fn grants_from_different_times_do_not_add_up() {
    let mut cluster = led_by_1(5);
    report(&mut cluster, 5);
    for backer in [2, 3] {
        report(&mut cluster, backer);
        cluster.node(5).raft().tick();
        cluster.settle();
        for _ in 0..3 {
            let cut_off = cluster.node(5).raft.take();
            (1..=4).for_each(|id| cluster.node(id).raft().tick());
            cluster.settle();
            cluster.node(5).raft = cut_off;
        }
    }
    (1..=5).for_each(|id| assert_eq!(leader_and_term(&mut cluster, id), (1, Term(2))));
}

/// etcd doesn't know the mark, and grants an early pre-vote if it has no leader, as after a restart.
#[test]
fn a_grant_without_the_mark_does_not_count() {
    let mut cluster = led_by_1(3);
    report(&mut cluster, 3);
    let grant = raft::Message::new(MessageKind::PreVoteResponse, MemberId(3), MemberId(2), Term(3));
    cluster.node(3).raft().step(grant).unwrap();
    assert_eq!(cluster.node(3).raft().soft_state().role, Role::Follower);
    assert_eq!(leader_and_term(&mut cluster, 3), (1, Term(2)));
}
