//! Tests writes through a follower whose leader has died or fallen silent, and followers that have no memory for new entries.

use std::time::Duration;

use api::error;
use member::frontend::RaftRequest;
use member::{Router, ToRaft};
use prost::Message;
use types::{Revision, Term};

use crate::driver::requests::put;
use crate::driver::trio::Trio;

fn revision(trio: &Trio, at: usize) -> Revision {
    trio.members[at].member.views.load().revision
}

/// Proposes a write through a follower, and returns its result.
fn write(trio: &mut Trio, at: usize) -> Result<(), error::Status> {
    let id = trio.members[at].propose(put("k", ""));
    trio.until("an answer", |trio| trio.members[at].answers.contains_key(&id));
    trio.members[at].answers.remove(&id).unwrap().map(drop)
}

#[test]
fn a_write_that_did_not_reach_a_dead_leader_goes_to_the_next_one() {
    let mut trio = Trio::start(|_| ());
    let dead = trio.leader();
    let follower = (dead + 1) % 3;
    let before = revision(&trio, follower);
    trio.paused.insert(dead);
    assert_eq!(write(&mut trio, follower), Ok(()));
    assert_eq!(revision(&trio, follower), before + 1);
    // Resume the old leader, and check that it doesn't cause the write to be applied a second time.
    trio.paused.clear();
    trio.pass(Duration::from_secs(20));
    assert_eq!([0, 1, 2].map(|at| revision(&trio, at)), [before + 1; 3]);
}

#[test]
fn a_write_whose_call_has_ended_does_not_go_to_the_next_leader() {
    let mut trio = Trio::start(|_| ());
    let dead = trio.leader();
    let follower = (dead + 1) % 3;
    let before = revision(&trio, follower);
    trio.paused.insert(dead);
    let id = trio.members[follower].propose(put("k", ""));
    trio.pass(Duration::from_millis(300));
    let withdraw = ToRaft::Requests(vec![RaftRequest::Withdraw { id }]);
    trio.members[follower].queues.to_raft(withdraw);
    assert_eq!(write(&mut trio, follower), Ok(()));
    assert_eq!(revision(&trio, follower), before + 1);
}

#[test]
fn a_write_that_timed_out_without_being_sent_is_never_stored() {
    let mut trio = Trio::start(|_| ());
    let dead = trio.leader();
    let follower = (dead + 1) % 3;
    let before = revision(&trio, follower);
    trio.paused.extend([dead, (dead + 2) % 3]);
    assert_eq!(write(&mut trio, follower), Err(error::TIMEOUT));
    trio.paused.clear();
    trio.pass(Duration::from_secs(20));
    assert_eq!(revision(&trio, follower), before);
}

#[test]
fn a_follower_without_memory_receives_its_entries_later() {
    let mut trio = Trio::start(|_| ());
    let leader = trio.leader();
    let follower = (leader + 1) % 3;
    let before = revision(&trio, follower);
    trio.members[follower].queues.to_raft(ToRaft::Overloaded(true));
    assert_eq!(write(&mut trio, leader), Ok(()));
    trio.pass(Duration::from_secs(20));
    assert_eq!(
        (revision(&trio, follower), trio.leader_of(follower)),
        (before, Some(leader))
    );
    trio.members[follower].queues.to_raft(ToRaft::Overloaded(false));
    trio.until("the entry", |trio| revision(trio, follower) == before + 1);
}

#[test]
fn a_follower_that_cannot_apply_stops_taking_entries() {
    let mut trio = Trio::start(|config| config.client_memory_bytes = 16 << 20);
    let leader = trio.leader();
    let follower = (leader + 1) % 3;
    let committed = |trio: &Trio, at: usize| trio.members[at].member.shared.raft_status.committed();
    trio.members[follower].apply_is_frozen = true;
    for _ in 0..12 {
        trio.call(leader, put("k", "v".repeat(1 << 20)));
    }
    assert!(committed(&trio, follower) < committed(&trio, leader));
    trio.members[follower].apply_is_frozen = false;
    trio.until("the entries", |trio| {
        revision(trio, follower) == revision(trio, leader)
    });
}

#[test]
fn a_write_that_a_dead_leader_has_received_is_answered_at_once_and_never_sent_again() {
    for is_dead in [true, false] {
        let mut trio = Trio::start(|config| config.notices_silence = false);
        let old = trio.leader();
        introduce(&mut trio, old, true);
        let (follower, started) = ((old + 1) % 3, trio.now);
        let before = revision(&trio, follower);
        trio.lost = Some(raft::MessageKind::Propose);
        let id = trio.members[follower].propose(put("k", ""));
        trio.settle();
        trio.lost = None;
        trio.paused.insert(old);
        for at in (0..3).filter(|at| is_dead && *at != old) {
            trio.members[at].queues.to_raft(ToRaft::Down { id: trio.id(old) });
        }
        trio.settle();
        let answer = trio.members[follower].answers.remove(&id);
        assert_eq!(answer, is_dead.then_some(Err(error::TIMEOUT_DUE_TO_LEADER_FAIL)));
        assert_eq!(write(&mut trio, follower), Ok(()));
        assert_eq!(trio.now - started < trio.configs[0].tick, is_dead);
        trio.pass(Duration::from_secs(3));
        assert_eq!(revision(&trio, follower), before + 1);
        let answer = trio.members[follower].answers.remove(&id);
        assert_eq!(answer.map(|answer| answer.is_err()), (!is_dead).then_some(true));
    }
}

#[test]
fn a_write_that_reaches_a_former_leader_is_sent_again_by_its_own_member() {
    let mut trio = Trio::start(|_| ());
    trio.pass(trio.configs[0].tick * 2);
    let old = trio.leader();
    let (follower, to) = ((old + 1) % 3, trio.id((old + 2) % 3));
    let before = revision(&trio, follower);
    (trio.members[old].queues).to_raft(ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
    trio.paused.insert(follower);
    trio.settle();
    trio.paused.clear();
    assert_eq!(write(&mut trio, follower), Ok(()));
    trio.pass(Duration::from_secs(3));
    assert_eq!(revision(&trio, follower), before + 1);
}

#[test]
fn a_late_write_does_not_take_effect_after_its_term() {
    for (is_bound, writes) in [(true, 0), (false, 1)] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        let (follower, to) = ((old + 1) % 3, trio.id((old + 2) % 3));
        let before = revision(&trio, follower);
        let mut late = raft::Message::new(
            raft::MessageKind::Propose,
            trio.id(old),
            trio.id(follower),
            Term::ZERO,
        );
        if is_bound {
            late.log_term = trio.members[old].member.shared.raft_status.term();
        }
        let mut request = put("k", "");
        request.header.get_or_insert_default().id = trio.members[follower].next_id();
        late.entries = vec![raft::Entry {
            data: request.encode_to_vec().into(),
            ..raft::Entry::default()
        }];
        (trio.members[old].queues).to_raft(ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
        trio.settle();
        trio.members[old].queues.to_raft(ToRaft::Peer(Box::new(late)));
        trio.pass(Duration::from_secs(3));
        assert_eq!(revision(&trio, follower), before + writes);
    }
}

/// Tells all members whether the member `at` runs Mainstay, and closes their connections after a few heartbeats.
fn introduce(trio: &mut Trio, at: usize, is_mainstay: bool) {
    let (id, since) = (trio.id(at), trio.now);
    for other in &trio.members {
        other.member.shared.set_active([(id, since)].into());
        other.member.shared.set_knows_replicas(id, since, is_mainstay);
    }
    trio.pass(trio.configs[0].tick * 3);
    for other in &trio.members {
        other.member.shared.set_active([].into());
    }
}

#[test]
fn only_a_leader_that_is_known_to_be_mainstay_is_replaced_early() {
    for is_mainstay in [Some(true), Some(false), None] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        if let Some(is_mainstay) = is_mainstay {
            introduce(&mut trio, old, is_mainstay);
        }
        trio.paused.insert(old);
        for at in (0..3).filter(|at| *at != old) {
            trio.members[at].queues.to_raft(ToRaft::Down { id: trio.id(old) });
        }
        trio.settle();
        let leader = trio.members[(old + 1) % 3].member.shared.raft_status.leader();
        assert_eq!(leader != trio.id(old), is_mainstay == Some(true));
    }
}

#[test]
fn a_follower_that_has_just_found_its_leader_again_does_not_call_it_silent() {
    // Each false alarm triples the member's patience, so the third one is due after about 2.7 seconds.
    for tenths in 24..32 {
        let mut trio = Trio::start(|_| {});
        let leader = trio.leader();
        let follower = (leader + 1) % 3;
        trio.pass(Duration::from_secs(6));
        trio.cut.extend([(leader, follower), (follower, leader)]);
        trio.pass(Duration::from_millis(100 * tenths));
        assert_eq!(trio.leader_of(follower), None);
        trio.cut.remove(&(leader, follower));
        trio.until("the follower hears the leader", |trio| {
            trio.leader_of(follower).is_some()
        });
        let alarms = trio.logged(follower, "the leader has fallen silent");
        trio.cut.insert((leader, follower));
        trio.pass(Duration::from_millis(200));
        assert_eq!(
            trio.logged(follower, "the leader has fallen silent"),
            alarms,
            "{tenths}"
        );
    }
}
