//! Tests what becomes of writes when the leader dies or falls silent, and followers that have no memory for new entries.

use std::collections::BTreeMap;
use std::time::Duration;

use api::error;
use member::frontend::{ApplyRequest, FrontendEvent, LeaderRequest, Origin, RaftRequest};
use member::{FullDisk, Router, ToRaft};
use prost::Message;
use types::{LeaseId, Revision, Term};

use crate::driver::requests::{grant, put};
use crate::driver::trio::{Trio, others};

fn revision(trio: &Trio, at: usize) -> Revision {
    trio.members[at].member.views.load().revision
}

/// Proposes a write through a follower, and returns its result.
fn write(trio: &mut Trio, at: usize) -> Result<(), error::Status> {
    let id = trio.members[at].propose(put("k", ""));
    trio.until("an answer", |trio| trio.members[at].answers.contains_key(&id));
    trio.members[at].answers.remove(&id).unwrap().map(drop)
}

fn is_lost(trio: &Trio, at: usize, id: u64) -> bool {
    let mut events = trio.members[at].events.iter();
    events.any(|event| matches!(event, FrontendEvent::Lost(lost) if *lost == id))
}

#[test]
fn a_write_that_waits_for_a_leader_is_dropped_when_its_call_ends() {
    for is_withdrawn in [true, false] {
        let mut trio = Trio::start(|_| ());
        let alone = (trio.leader() + 1) % 3;
        let before = revision(&trio, alone);
        trio.paused.extend(others(alone));
        trio.until("there is no leader", |trio| trio.leader_of(alone).is_none());
        let id = trio.members[alone].propose(put("k", ""));
        trio.settle();
        match is_withdrawn {
            true => {
                (trio.members[alone].queues).to_raft(ToRaft::Requests(vec![RaftRequest::Withdraw { id }]))
            }
            false => trio.pass(Duration::from_secs(8)),
        }
        trio.paused.clear();
        trio.pass(Duration::from_secs(10));
        let failure = if is_withdrawn {
            error::NO_LEADER
        } else {
            error::TIMEOUT
        };
        assert_eq!(trio.members[alone].answers.remove(&id), Some(Err(failure)));
        assert_eq!(revision(&trio, alone), before);
    }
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
fn a_write_that_went_to_a_dead_leader_is_reported_as_lost_without_a_tick() {
    let mut trio = Trio::start(|_| ());
    let old = trio.leader();
    introduce(&mut trio, old, true);
    trio.paused.insert(old);
    let ids = others(old).map(|at| (at, trio.members[at].propose(put("k", ""))));
    for (at, _) in ids {
        trio.members[at].queues.to_raft(ToRaft::Down { id: trio.id(old) });
    }
    trio.settle();
    assert!(ids.iter().all(|(at, id)| is_lost(&trio, *at, *id)));
}

#[test]
fn a_write_that_reaches_a_leader_after_its_transfer_is_reported_as_lost() {
    let mut trio = Trio::start(|_| ());
    trio.pass(trio.configs[0].tick * 2);
    let old = trio.leader();
    let [follower, heir] = others(old);
    let (before, to) = (revision(&trio, follower), trio.id(heir));
    (trio.members[old].queues).to_raft(ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
    trio.paused.insert(follower);
    trio.settle();
    trio.paused.clear();
    let id = trio.members[follower].propose(put("k", ""));
    trio.pass(Duration::from_secs(3));
    assert!(is_lost(&trio, follower, id));
    assert_eq!(revision(&trio, follower), before);
}

#[test]
fn a_stopping_leader_hands_over_even_before_its_followers_have_responded() {
    // One of these stops comes right after the leader has checked its quorum.
    for ticks in 0..10 {
        let mut trio = Trio::start(|_| ());
        let (old, tick) = (trio.leader(), trio.configs[0].tick);
        trio.pass(tick * (10 + ticks));
        trio.cut.extend(others(old).map(|other| (other, old)));
        trio.pass(tick);
        trio.members[old].queues.to_raft(ToRaft::Stop);
        trio.settle();
        assert!(trio.logged(old, "leadership transfer starting") > 0, "{ticks}");
    }
}

#[test]
fn a_stopping_leader_turns_to_another_successor_if_the_first_does_not_react() {
    let [first_choice, second_choice] = [None, Some(raft::MessageKind::TimeoutNow)].map(|lost| {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        trio.lost = lost;
        trio.members[old].queues.to_raft(ToRaft::Stop);
        trio.pass(Duration::from_millis(500));
        trio.lost = None;
        trio.pass(Duration::from_secs(1));
        let successor = trio.leader_of(others(old)[0]).filter(|leader| *leader != old);
        successor.expect("it has handed over")
    });
    assert_ne!(first_choice, second_choice);
}

#[test]
fn a_stopping_leader_helps_its_successor_to_commit() {
    let mut trio = Trio::start(|_| ());
    let old = trio.leader();
    let [successor, absent] = others(old);
    trio.paused.insert(absent);
    write(&mut trio, old).unwrap();
    trio.lost = Some(raft::MessageKind::Append);
    trio.members[old].queues.to_raft(ToRaft::Stop);
    trio.pass(Duration::from_millis(200));
    assert_eq!(trio.leader_of(successor), Some(successor));
    assert_eq!(trio.logged(old, "leadership transfer finished"), 0);
    trio.lost = None;
    trio.pass(Duration::from_millis(500));
    assert_eq!(trio.logged(old, "leadership transfer finished"), 1);
}

/// A client may give up within the election timeout, and its hang-up may be lost with the leader.
#[test]
fn an_ordinary_election_only_revives_the_writes_of_its_last_moment() {
    for is_own in [false, true] {
        let mut trio = Trio::start(|_| ());
        let (old, tick) = (trio.leader(), trio.configs[0].tick);
        let [follower, _] = others(old);
        let at = if is_own { old } else { follower };
        trio.pass(tick * 2);
        trio.cut
            .extend(others(old).into_iter().flat_map(|at| [(at, old), (old, at)]));
        let mut ids = Vec::new();
        while trio.leader_of(follower).is_none_or(|leader| leader == old) {
            ids.push(trio.members[at].propose(put("k", "")));
            trio.settle();
            trio.pass(tick);
        }
        trio.cut.clear();
        trio.pass(Duration::from_secs(1));
        let mut older = ids.iter().rev().skip(2);
        assert!(
            older.len() > 5 && !older.any(|id| is_lost(&trio, at, *id)),
            "{is_own}"
        );
    }
}

/// The old leader either hears of its successor first, or steps down by itself because it has no quorum.
#[test]
fn a_former_leader_learns_which_of_its_own_writes_are_lost() {
    for cut_ms in [600, 3000] {
        for is_replicated in [true, false] {
            let mut trio = Trio::start(|config| config.notices_silence = true);
            let old = trio.leader();
            trio.pass(Duration::from_secs(6));
            let before = revision(&trio, old);
            trio.cut.extend(others(old).map(|other| (other, old)));
            trio.lost = (!is_replicated).then_some(raft::MessageKind::Append);
            let id = trio.members[old].propose(put("k", ""));
            trio.settle();
            trio.lost = None;
            trio.cut.extend(others(old).map(|other| (old, other)));
            trio.pass(Duration::from_millis(cut_ms));
            trio.cut.clear();
            trio.pass(Duration::from_secs(1));
            assert_ne!(trio.leader(), old);
            // After a long cut, it can't know whether its client is still there.
            let has_failed = trio.members[old].answers.get(&id).is_some_and(Result::is_err);
            assert_eq!(
                is_lost(&trio, old, id),
                !is_replicated && cut_ms < 1000,
                "{cut_ms} ms"
            );
            assert_eq!(has_failed, !is_replicated && cut_ms > 1000, "{cut_ms} ms");
            assert_eq!(revision(&trio, old), before + i64::from(is_replicated));
        }
    }
}

#[test]
fn a_leader_that_was_only_silent_catches_up_without_a_snapshot() {
    let mut trio = Trio::start(|config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (5, 1);
        config.notices_silence = true;
    });
    let old = trio.leader();
    trio.pass(Duration::from_secs(6));
    trio.paused.insert(old);
    let new = trio.leader();
    (0..20).for_each(|_| trio.call(new, put("k", "")));
    trio.paused.clear();
    trio.until("it has caught up", |trio| {
        revision(trio, old) == revision(trio, new)
    });
    assert_eq!(trio.logged(old, "applied snapshot"), 0);
}

#[test]
fn an_early_election_only_counts_as_having_no_leader_once_it_drags_on() {
    let mut trio = Trio::start(|config| config.notices_silence = true);
    let old = trio.leader();
    trio.pass(Duration::from_secs(6));
    trio.paused.insert(old);
    trio.lost = Some(raft::MessageKind::Vote);
    let is_leaderless =
        |trio: &Trio| others(old).map(|at| trio.members[at].member.shared.raft_status.is_leaderless());
    trio.pass(Duration::from_millis(900));
    assert_eq!(others(old).map(|at| trio.leader_of(at)), [None; 2]);
    assert_eq!(is_leaderless(&trio), [false; 2]);
    trio.pass(Duration::from_millis(600));
    assert_eq!(is_leaderless(&trio), [true; 2]);
}

#[test]
fn silence_does_not_count_while_a_member_would_fail_its_writes() {
    for is_etcd in [true, false] {
        let mut trio = Trio::start(|config| config.notices_silence = true);
        let old = trio.leader();
        trio.pass(Duration::from_secs(6));
        if is_etcd {
            let (from, term) = (
                trio.id((old + 1) % 3),
                trio.members[old].member.shared.raft_status.term(),
            );
            let unmarked = raft::Message::new(raft::MessageKind::HeartbeatResponse, trio.id(old), from, term);
            trio.members[old].queues.to_raft(ToRaft::Peer(Box::new(unmarked)));
        }
        trio.pass(Duration::from_millis(200));
        trio.paused.insert(old);
        trio.pass(Duration::from_millis(800));
        assert_eq!(trio.leader_of((old + 1) % 3) == Some(old), is_etcd);
    }
}

/// A write as etcd forwards it.
fn unbound_proposal(trio: &mut Trio, from: usize, to: usize) -> raft::Message {
    let mut message = raft::Message::new(raft::MessageKind::Propose, trio.id(to), trio.id(from), Term::ZERO);
    let mut request = put("k", "");
    request.header.get_or_insert_default().id = trio.members[from].next_id();
    message.entries = vec![raft::Entry {
        data: request.encode_to_vec().into(),
        ..raft::Entry::default()
    }];
    message
}

#[test]
fn a_late_write_does_not_take_effect_after_its_term() {
    for (is_bound, writes) in [(true, 0), (false, 1)] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        let (follower, to) = ((old + 1) % 3, trio.id((old + 2) % 3));
        let before = revision(&trio, follower);
        let mut late = unbound_proposal(&mut trio, follower, old);
        if is_bound {
            late.log_term = trio.members[old].member.shared.raft_status.term();
        }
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
fn the_first_election_is_hastened_once_the_peers_are_connected() {
    for (is_requested, is_connected) in [(true, true), (true, false), (false, true)] {
        let mut trio = Trio::start(|config| config.initial_election_tick_advance = is_requested);
        let active = (0..3).filter(|_| is_connected).map(|at| (trio.id(at), trio.now));
        let active = BTreeMap::from_iter(active);
        for at in 0..3 {
            trio.restart(at);
            trio.members[at].member.shared.set_active(active.clone());
        }
        // The shortest election timeout is one second.
        trio.pass(Duration::from_millis(900));
        assert_eq!(trio.leader_of(0).is_some(), is_requested && is_connected);
    }
}

#[test]
fn a_voter_that_runs_etcd_or_a_full_disk_rules_out_an_early_election() {
    for (has_etcd, is_full) in [(false, false), (true, false), (false, true)] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        introduce(&mut trio, old, true);
        trio.paused.insert(old);
        let [own, other] = [(old + 1) % 3, (old + 2) % 3];
        let (member, other_id) = (&trio.members[own], trio.id(other));
        member.member.shared.set_active([(other_id, trio.now)].into());
        (member.member.shared).set_knows_replicas(other_id, trio.now, !has_etcd);
        (member.queues).to_raft(ToRaft::DiskFull(FullDisk::DataFile, is_full));
        for at in [own, other] {
            trio.members[at].queues.to_raft(ToRaft::Down { id: trio.id(old) });
        }
        trio.settle();
        assert_eq!(trio.leader_of(own) == Some(old), has_etcd || is_full);
    }
}

#[test]
fn a_silent_leader_is_only_replaced_early_on_request() {
    for is_requested in [true, false] {
        let mut trio = Trio::start(|config| config.notices_silence = is_requested);
        let old = trio.leader();
        trio.pass(Duration::from_secs(6));
        trio.paused.insert(old);
        trio.pass(Duration::from_millis(800));
        assert_eq!(trio.leader_of((old + 1) % 3) != Some(old), is_requested);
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
        let mut trio = Trio::start(|config| config.notices_silence = true);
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

/// Cuts the leader off from its followers' responses, and lets one of its syncs after another take `sync_ms`.
fn deafen(trio: &mut Trio, leader: usize, sync_ms: u64, total_ms: u64) {
    trio.cut.extend(others(leader).map(|other| (other, leader)));
    for _ in 0..total_ms / sync_ms {
        trio.members[leader].wal_is_frozen = true;
        trio.members[leader].propose(put("k", ""));
        trio.pass(Duration::from_millis(sync_ms));
        trio.members[leader].wal_is_frozen = false;
        trio.settle();
    }
}

#[test]
fn slow_syncs_make_a_leader_as_patient_as_etcd() {
    for (case, sync_ms, total_ms, stays) in [
        ("a fast disk", 50, 2100, false),
        ("a slow disk", 400, 3600, true),
        ("a slow disk and a long fault", 400, 8400, false),
        ("a disk that stalls", 5000, 5000, true),
        ("a stuck disk", 9200, 9200, false),
    ] {
        let mut trio = Trio::start(|_| ());
        let leader = trio.leader();
        deafen(&mut trio, leader, sync_ms, total_ms);
        assert_eq!(trio.leader_of(leader) == Some(leader), stays, "{case}");
        if stays {
            assert_eq!(others(leader).map(|at| trio.leader_of(at)), [Some(leader); 2]);
            // The log archive and lease renewals rely on this bound.
            let timeout = trio.members[leader].member.shared.raft_status.election_timeout();
            assert!(
                2 * timeout >= Duration::from_millis(total_ms),
                "{case}: {timeout:?}"
            );
        }
    }
}

#[test]
fn a_lease_outlasts_a_leader_that_cannot_confirm_its_renewals() {
    let mut trio = Trio::start(|_| ());
    let leader = trio.leader();
    trio.call(leader, grant(7, 2));
    for _ in 0..9 {
        trio.ask_renewal(leader, 7);
        deafen(&mut trio, leader, 900, 900);
    }
    trio.cut.clear();
    let asked = trio.ask_renewal(leader, 7);
    trio.pass(Duration::from_millis(600));
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(2))));
}

/// etcd's former leader would only pass the write on in the first two cases.
#[test]
fn after_an_ordinary_election_a_write_is_only_sent_again_if_it_reached_its_leader_late() {
    for (case, is_late, wait_ms, is_sent_again) in [
        ("it arrives after the news", true, 0, true),
        ("it arrives just before the news", false, 0, true),
        ("it arrived well before the news", false, 300, false),
    ] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        let [follower, _] = others(old);
        let term = trio.members[old].member.shared.raft_status.term();
        trio.paused.insert(old);
        trio.cut
            .extend(others(old).into_iter().flat_map(|at| [(at, old), (old, at)]));
        let id = trio.members[follower].propose(put("k", ""));
        trio.pass(Duration::from_secs(4));
        assert_ne!(trio.leader(), old);
        trio.paused.clear();
        if is_late {
            trio.cut.clear();
            trio.pass(Duration::from_millis(300));
        }
        assert!(!is_lost(&trio, follower, id), "{case}");

        let mut request = put("k", "");
        request.header.get_or_insert_default().id = id;
        let mut late = raft::Message::new(raft::MessageKind::Propose, trio.id(old), trio.id(follower), term);
        late.entries = vec![raft::Entry {
            data: request.encode_to_vec().into(),
            ..raft::Entry::default()
        }];
        trio.members[old].queues.to_raft(ToRaft::Peer(Box::new(late)));
        trio.settle();
        trio.pass(Duration::from_millis(wait_ms));
        trio.cut.clear();
        trio.pass(Duration::from_millis(300));
        assert_eq!(is_lost(&trio, follower, id), is_sent_again, "{case}");
    }
}

#[test]
fn a_leader_with_a_stalled_disk_is_in_no_hurry_to_hand_over_if_a_vote_would_be_slow() {
    for slow_followers in [1, 2] {
        let mut trio = Trio::start(|_| ());
        let leader = trio.leader();
        let mut has_moved = Vec::new();
        trio.members[leader].wal_is_frozen = true;
        for _ in 0..12 {
            let freeze = |trio: &mut Trio, is_frozen| {
                for at in &others(leader)[..slow_followers] {
                    trio.members[*at].wal_is_frozen = is_frozen;
                }
            };
            freeze(&mut trio, true);
            trio.members[leader].propose(put("k", ""));
            trio.pass(Duration::from_millis(700));
            freeze(&mut trio, false);
            trio.settle();
            has_moved.push(trio.leader_of(leader) != Some(leader));
        }
        assert_eq!((has_moved[9], has_moved[11]), (false, true), "{slow_followers}");
    }
}

#[test]
fn a_leader_with_a_stuck_disk_hands_over_although_it_reaches_only_one_follower() {
    let mut trio = Trio::start(|_| ());
    let leader = trio.leader();
    let [near, far] = others(leader);
    trio.cut.extend([(leader, far), (far, leader)]);
    trio.members[leader].wal_is_frozen = true;
    trio.members[leader].propose(put("k", ""));
    trio.pass(Duration::from_secs(8));
    assert_eq!(trio.leader_of(far), Some(near));
}

#[test]
fn a_leader_with_a_stuck_disk_hands_over_although_a_follower_needs_a_snapshot() {
    let mut trio = Trio::start(|config| (config.snapshot_count, config.snapshot_catchup_entries) = (5, 1));
    let leader = trio.leader();
    let [near, far] = others(leader);
    trio.paused.insert(far);
    trio.pass(Duration::from_secs(70));
    (0..20).for_each(|_| trio.call(leader, put("k", "")));
    trio.pass(Duration::from_secs(3));
    (
        trio.members[leader].wal_is_frozen,
        trio.members[leader].apply_is_frozen,
    ) = (true, true);
    trio.members[leader].propose(put("k", ""));
    trio.paused.clear();
    trio.pass(Duration::from_secs(5));
    assert_eq!(trio.leader_of(far), Some(leader));
    trio.pass(Duration::from_secs(3));
    assert_eq!(trio.leader_of(far), Some(near));
}

#[test]
fn a_stopping_leader_avoids_a_successor_with_a_full_disk() {
    for which in 0..2 {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        let (full, fit) = (others(old)[which], others(old)[1 - which]);
        (trio.members[full].queues).to_raft(ToRaft::DiskFull(FullDisk::DataFile, true));
        trio.pass(Duration::from_millis(500));
        trio.members[old].queues.to_raft(ToRaft::Stop);
        trio.settle();
        assert_eq!(trio.leader_of(fit), Some(fit));
    }
}

#[test]
fn the_write_of_an_etcd_follower_waits_for_a_leader_until_its_timeout() {
    for (seconds, writes) in [(1, 1), (8, 0)] {
        let mut trio = Trio::start(|_| ());
        let old = trio.leader();
        let before = revision(&trio, old);
        trio.paused.extend(others(old));
        trio.until("there is no leader", |trio| trio.leader_of(old).is_none());
        let proposal = unbound_proposal(&mut trio, others(old)[0], old);
        trio.members[old].queues.to_raft(ToRaft::Peer(Box::new(proposal)));
        trio.pass(Duration::from_secs(seconds));
        trio.paused.clear();
        trio.pass(Duration::from_secs(6));
        assert_eq!(revision(&trio, old), before + writes);
    }
}

#[test]
fn a_paused_leader_passes_the_write_of_an_etcd_follower_on_to_its_successor() {
    let mut trio = Trio::start(|_| ());
    let old = trio.leader();
    let before = revision(&trio, old);
    trio.paused.insert(old);
    let proposal = unbound_proposal(&mut trio, others(old)[0], old);
    trio.members[old].queues.to_raft(ToRaft::Peer(Box::new(proposal)));
    trio.pass(Duration::from_secs(3));
    trio.paused.clear();
    trio.pass(Duration::from_secs(2));
    assert_ne!(trio.leader(), old);
    assert_eq!(revision(&trio, old), before + 1);
}

#[test]
fn only_renewals_that_etcd_may_have_forwarded_can_use_a_recent_round() {
    for (has_etcd, origin, age_ms, is_served) in [
        (true, Origin::Peer, 200, true),
        (true, Origin::Peer, 600, false),
        (true, Origin::Client, 200, false),
        (false, Origin::Peer, 200, false),
    ] {
        let mut trio = Trio::start(|_| ());
        let leader = trio.leader();
        let (shared, other) = (&trio.members[leader].member.shared, trio.id(others(leader)[0]));
        shared.set_active([(other, trio.now)].into());
        shared.set_knows_replicas(other, trio.now, !has_etcd);
        trio.call(leader, grant(7, 10));
        trio.ask_renewal(leader, 7);
        trio.settle();
        trio.paused.extend(others(leader));
        trio.pass(Duration::from_millis(age_ms));
        let id = trio.members[leader].ask(|id| ApplyRequest::Leader {
            id,
            request: LeaderRequest::Renew { lease: LeaseId(7) },
            origin,
            caller: Default::default(),
            auth_token: None,
        });
        trio.settle();
        assert_eq!(trio.renewal(leader, id).is_some(), is_served);
    }
}

#[test]
fn a_leader_with_a_stuck_disk_stays_if_a_successor_would_need_a_stuck_disks_vote() {
    let mut trio = Trio::start(|_| ());
    let leader = trio.leader();
    for at in [leader, others(leader)[0]] {
        trio.members[at].wal_is_frozen = true;
    }
    trio.members[leader].propose(put("k", ""));
    trio.pass(Duration::from_secs(12));
    assert_eq!(trio.leader_of(leader), Some(leader));
}

#[test]
fn a_renewal_that_waits_for_a_leader_is_dropped_when_its_client_leaves() {
    for is_withdrawn in [false, true] {
        let mut trio = Trio::start(|_| ());
        let leader = trio.leader();
        let [alone, _] = others(leader);
        trio.call(leader, grant(7, 60));
        trio.cut.extend([(leader, alone), (alone, leader)]);
        trio.until("it has no leader", |trio| trio.leader_of(alone).is_none());
        let id = trio.members[alone].ask(|id| ApplyRequest::Leader {
            id,
            request: LeaderRequest::Renew { lease: LeaseId(7) },
            origin: Origin::Client,
            caller: state_machine::Caller::default(),
            auth_token: None,
        });
        if is_withdrawn {
            trio.members[alone].ask(|_| ApplyRequest::Withdraw { id });
        }
        trio.cut.clear();
        // This cluster forwards no renewals, so the member has to lead in order to answer.
        trio.pass(Duration::from_millis(300));
        let to = trio.id(alone);
        (trio.members[leader].queues).to_raft(ToRaft::Requests(vec![RaftRequest::TransferLeader { to }]));
        trio.pass(Duration::from_secs(1));
        assert_eq!(trio.renewal(alone, id).is_none(), is_withdrawn);
    }
}

#[test]
fn a_leader_that_is_cut_off_only_sends_the_holders_of_short_leases_away() {
    let mut trio = Trio::start(|_| ());
    let leader = trio.leader();
    [5, 60]
        .into_iter()
        .for_each(|ttl| trio.call(leader, grant(ttl, ttl)));
    trio.cut.extend(others(leader).map(|other| (other, leader)));
    trio.pass(Duration::from_millis(500));
    let asked = [5, 60].map(|lease| trio.ask_renewal(leader, lease));
    trio.until("it steps down", |trio| trio.leader_of(leader).is_none());
    assert_eq!(
        asked.map(|id| trio.renewal(leader, id) == Some(Err(error::LEADER_CHANGED.message.into()))),
        [true, false]
    );
}
