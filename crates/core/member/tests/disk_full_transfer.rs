//! Tests what happens when the leader's data file is out of space, stalled or damaged: who leads afterwards, and which
//! errors clients receive.

use std::time::Duration;

use api::error;
use member::{Router, ToRaft};

use crate::driver::requests::put_sized;
use crate::driver::trio::{Trio, others};
use crate::repair::{damage, large_value};

const ELECTION: Duration = Duration::from_secs(1);

const FULL: &str = "no space for the data file; requests are refused until there is";
const TRANSFERS: &str = "no space for the data file; leadership transfer starting";
const STALLED: &str = "the disk of the data file does not answer; changes wait in memory";
const STALLED_TRANSFERS: &str = "the disk of the data file is stuck; leadership transfer starting";
const DAMAGED_TRANSFERS: &str = "the data is damaged or disputed; leadership transfer starting";

/// Starts a cluster with full-size, preallocated WAL segments, so that only the data file runs out of space.
fn start() -> Trio {
    Trio::start(|config| config.segment_bytes = wal::SEGMENT_BYTES)
}

fn transfers(trio: &Trio) -> [usize; 3] {
    [0, 1, 2].map(|at| trio.logged(at, TRANSFERS))
}

/// Fills the disks of the members listed in `full`, and then proposes writes until their data files run out of space.
fn fill(trio: &mut Trio, full: &[usize]) {
    let leader = trio.leader();
    for &at in full {
        let disk = &trio.disks[at];
        disk.set_space(Some(disk.used_bytes() + 40_000));
    }
    trio.until("the disks are full", |trio| {
        trio.members[leader].propose(put_sized("large", 500_000));
        trio.settle();
        trio.pass(ELECTION / 20);
        full.iter().all(|&at| trio.logged(at, FULL) == 1)
    });
}

/// Writes through a member.
fn write(trio: &mut Trio, at: usize) -> Result<(), error::Status> {
    let id = trio.members[at].propose(put_sized("small", 10));
    trio.until("an answer", |trio| trio.members[at].answers.contains_key(&id));
    trio.members[at].answers.remove(&id).unwrap().map(drop)
}

fn has_led_on(trio: &Trio, before: usize) -> bool {
    let now = trio.leader_of(before);
    now != Some(before) && now.is_some() && (0..3).all(|at| trio.leader_of(at) == now)
}

#[test]
fn a_leader_with_a_full_disk_transfers_leadership_to_a_member_with_space() {
    let mut trio = start();
    let full = trio.leader();
    fill(&mut trio, &[full]);
    assert_eq!(write(&mut trio, full), Err(error::NO_SPACE));
    trio.pass(ELECTION / 2);
    assert_eq!(trio.leader(), full, "there may be space again soon");
    trio.pass(ELECTION);
    assert!(has_led_on(&trio, full));
    for at in others(full) {
        assert_eq!(write(&mut trio, at), Ok(()));
    }
    // Writes through the member with the full disk fail. That member now follows the new leader, and still serves
    // reads.
    assert_eq!(write(&mut trio, full), Err(error::NO_SPACE));
    let asked = trio.ask_read(full);
    trio.settle();
    let index = trio.read_index(full, asked).expect("the read is answered");
    assert_eq!(trio.members[full].member.shared.applied(), index);
    trio.pass(ELECTION * 200);
    assert!(has_led_on(&trio, full));
    assert_eq!(transfers(&trio).iter().sum::<usize>(), 1);

    trio.disks[full].set_space(None);
    trio.pass(ELECTION * 2);
    assert_eq!(write(&mut trio, full), Ok(()));
    trio.pass(ELECTION);
    let revisions = [0, 1, 2].map(|at| trio.members[at].member.views.load().revision);
    assert_eq!(revisions, [revisions[0]; 3]);
}

#[test]
fn the_member_with_space_is_found() {
    let mut trio = start();
    let leader = trio.leader();
    let [other, last] = others(leader);
    for full in [[leader, other], [leader, last]] {
        let mut trio = start();
        assert_eq!(trio.leader(), leader);
        fill(&mut trio, &full);
        let free = (0..3).find(|at| !full.contains(at)).unwrap();
        trio.until("the member with space leads", |trio| {
            has_led_on(trio, leader) && trio.leader_of(free) == Some(free)
        });
        assert_eq!(write(&mut trio, free), Ok(()));
        trio.pass(ELECTION * 200);
        assert_eq!(trio.leader(), free);
    }
}

#[test]
fn if_all_disks_are_full_the_first_with_space_is_soon_found() {
    let mut trio = start();
    fill(&mut trio, &[0, 1, 2]);
    trio.pass(ELECTION * 50);
    assert!(
        transfers(&trio).iter().all(|count| *count <= 10),
        "{:?}",
        transfers(&trio)
    );
    let reader = trio.leader();
    for at in 0..3 {
        let asked = trio.ask_read(at);
        trio.settle();
        assert!(trio.read_index(at, asked).is_some(), "led by {reader}");
    }
    // Free up one member's disk. That member should become the leader.
    let free = others(reader)[0];
    trio.disks[free].set_space(None);
    trio.pass(ELECTION * 15);
    assert!((0..3).all(|at| trio.leader_of(at) == Some(free)));
    assert_eq!(write(&mut trio, free), Ok(()));
    trio.pass(ELECTION * 200);
    assert_eq!(trio.leader(), free);
}

/// A leader with a full disk tries to transfer its leadership, but the `TimeoutNow` messages that would start the
/// election are lost. It should keep trying, with pauses, and carry on as leader when it has space again.
#[test]
fn a_failed_transfer_does_no_harm() {
    let mut trio = start();
    let leader = trio.leader();
    fill(&mut trio, &[leader]);
    trio.lost = Some(raft::MessageKind::TimeoutNow);
    trio.pass(ELECTION * 50);
    assert_eq!(trio.logged(leader, TRANSFERS), 50 / 3);
    assert_eq!(trio.leader(), leader);
    trio.disks[leader].set_space(None);
    trio.pass(ELECTION * 2);
    assert_eq!(write(&mut trio, leader), Ok(()));
    let attempts = transfers(&trio);
    trio.lost = None;
    trio.pass(ELECTION * 200);
    assert_eq!(trio.leader(), leader);
    assert_eq!(transfers(&trio), attempts);
}

#[test]
fn a_leader_with_a_stalled_data_file_warns_and_transfers_leadership() {
    let mut trio = start();
    let leader = trio.leader();
    for _ in 0..3 {
        trio.members[leader].file_is_frozen = false;
        trio.settle();
        trio.members[leader].file_is_frozen = true;
        assert_eq!(write(&mut trio, leader), Ok(()));
        trio.pass(ELECTION * 5);
    }
    assert_eq!(trio.logged(leader, STALLED), 0, "slow commits do not add up");
    trio.until("another member leads", |trio| has_led_on(trio, leader));
    assert_eq!(write(&mut trio, leader), Ok(()));
    trio.members[leader].file_is_frozen = false;
    trio.pass(ELECTION * 20);
    for text in [
        STALLED,
        STALLED_TRANSFERS,
        "the disk of the data file answers again",
    ] {
        assert_eq!(trio.logged(leader, text), 1, "{text}");
    }
}

#[test]
fn a_commit_that_waits_for_the_wal_does_not_count_as_stalled() {
    let mut trio = start();
    let leader = trio.leader();
    trio.members[leader].wal_is_frozen = true;
    assert_eq!(write(&mut trio, leader), Ok(()));
    trio.pass(ELECTION * 20);
    assert_eq!(trio.logged(leader, STALLED), 0);
}

#[test]
fn leadership_rarely_moves_if_all_data_files_are_stalled() {
    let mut trio = start();
    let leader = trio.leader();
    (0..3).for_each(|at| trio.members[at].file_is_frozen = true);
    assert_eq!(write(&mut trio, leader), Ok(()));
    trio.pass(ELECTION * 90);
    assert_eq!([0, 1, 2].map(|at| trio.logged(at, STALLED_TRANSFERS)), [1, 1, 1]);
    assert_eq!(write(&mut trio, leader), Ok(()));
}

/// Starts a cluster that scrubs often and keeps a short log. Returns it with its leader, the member from which that leader
/// has just taken over, and the third member.
fn start_after_a_transfer() -> (Trio, [usize; 3]) {
    let mut trio = Trio::start(|config| {
        config.data_check_interval = ELECTION;
        (config.snapshot_count, config.snapshot_catchup_entries) = (5, 1);
    });
    let previous = trio.leader();
    let [leader, third] = others(previous);
    large_value().for_each(|request| trio.call(previous, request));
    trio.transfer(previous, leader);
    trio.pass(ELECTION);
    (trio, [leader, previous, third])
}

fn assert_has_kept_leading(trio: &Trio, at: usize) {
    assert_eq!(trio.logged(at, DAMAGED_TRANSFERS), 0);
    assert_eq!(trio.leader_of(at), Some(at));
}

/// Pauses a member until it would need a snapshot.
fn leave_behind(trio: &mut Trio, leader: usize, behind: usize) {
    trio.paused.insert(behind);
    // Wait until the leader stops keeping entries for the absent member, which it does after a minute.
    trio.pass(ELECTION * 70);
    (0..20).for_each(|_| trio.call(leader, put_sized("small", 10)));
}

/// The other two might not be able to reach each other.
#[test]
fn a_damaged_leader_stays_until_somebody_needs_a_snapshot() {
    let (mut trio, [leader, previous, third]) = start_after_a_transfer();
    damage(&mut trio, leader);
    trio.pass(ELECTION * 10);
    assert_has_kept_leading(&trio, leader);
    trio.paused.insert(previous);
    trio.pass(ELECTION * 70);
    assert_has_kept_leading(&trio, leader);
    (0..20).for_each(|_| trio.call(third, put_sized("small", 10)));
    trio.until("the third leads", |trio| trio.leader_of(third) == Some(third));
}

#[test]
fn a_damaged_leader_only_hands_over_to_a_voter_that_keeps_up() {
    let (mut trio, [leader, previous, slow]) = start_after_a_transfer();
    leave_behind(&mut trio, leader, previous);
    trio.members[slow].wal_is_frozen = true;
    trio.members[leader].propose(put_sized("small", 10));
    trio.pass(ELECTION);
    damage(&mut trio, leader);
    trio.pass(ELECTION * 10);
    assert_has_kept_leading(&trio, leader);
    trio.members[slow].wal_is_frozen = false;
    trio.until("that voter leads", |trio| trio.leader_of(slow) == Some(slow));
}

/// The previous leader may be damaged too. If the two took turns, neither might ever finish rebuilding the snapshot.
#[test]
fn a_damaged_leader_does_not_hand_back_while_it_is_sending_a_snapshot() {
    let (mut trio, [leader, previous, behind]) = start_after_a_transfer();
    leave_behind(&mut trio, leader, behind);
    damage(&mut trio, leader);
    trio.lost = Some(raft::MessageKind::Snapshot);
    trio.paused.clear();
    trio.pass(ELECTION * 100);
    assert_eq!(trio.logged(leader, "sending merged snapshot"), 1);
    assert_has_kept_leading(&trio, leader);

    trio.paused.insert(behind);
    let (id, arrived) = (trio.id(behind), false);
    (trio.members[leader].queues).to_raft(ToRaft::SnapshotSent { id, arrived });
    trio.until("the previous leader is back", |trio| {
        trio.leader_of(previous) == Some(previous)
    });
}
