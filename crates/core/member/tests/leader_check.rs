//! Tests the case where two of three members lose their disks and start afresh with the same IDs. The third member, the
//! survivor, must stop with its data intact, and must not take the other two down with it.

use std::time::Duration;

use disk::mem::MemDisk;
use member::Config;
use types::Revision;

use crate::driver::requests::put;
use crate::driver::trio::{Trio, others};
use crate::driver::{Driver, hash};

const SURVIVOR: usize = 2;

#[derive(Clone, Copy, Debug)]
struct Story {
    /// Decides the order in which the stages run.
    seed: u64,
    old_writes: usize,
    new_writes: usize,
    /// The number of entries that members keep in memory. If it is small, the member that kept its disk (the survivor)
    /// is sent a snapshot instead of entries.
    kept: u64,
    /// Whether the member that kept its disk (the survivor) is restarted, instead of just being disconnected for a
    /// while.
    restarts: bool,
    /// Whether the member that kept its disk (the survivor) returns while the others have no leader, and wins the
    /// election.
    wins: bool,
}

fn write(trio: &mut Trio, prefix: &str, count: usize) {
    let leader = trio.leader();
    for number in 0..count {
        trio.call(leader, put(&format!("{prefix}{number}"), "x"));
    }
    trio.pass(Duration::from_millis(300));
}

fn play(story: Story) {
    let mut trio = Trio::start_with(story.seed, |config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (story.kept, story.kept);
    });
    write(&mut trio, "old", story.old_writes);
    let before = hash(&trio.members[SURVIVOR].member.views.load());
    trio.paused.insert(SURVIVOR);
    for at in [0, 1] {
        trio.disks[at] = MemDisk::new();
        trio.restart(at);
    }
    write(&mut trio, "new", story.new_writes);
    if story.restarts {
        trio.restart(SURVIVOR);
    }
    trio.may_fail = Some(SURVIVOR);
    trio.paused.clear();
    if story.wins {
        trio.restart(0);
        trio.restart(1);
        trio.cut.extend([(0, 1), (1, 0)]);
        trio.until("the survivor leads", |trio| {
            trio.leader_of(SURVIVOR) == Some(SURVIVOR)
        });
        trio.cut.clear();
    }
    trio.until(&format!("the survivor stops: {story:?}"), |trio| {
        trio.paused.contains(&SURVIVOR)
    });
    let fatal = trio.members[SURVIVOR].queues.fatal.borrow().clone().unwrap();
    assert!(
        fatal.reason.contains("mainstay recover --dry-run"),
        "{story:?}: {fatal}"
    );

    write(&mut trio, "later", 1);
    let expected = Revision(story.new_writes as i64 + 2);
    assert_eq!(
        trio.members[0].member.views.peek().revision,
        expected,
        "{story:?}"
    );
    trio.restart(SURVIVOR);
    trio.members[SURVIVOR].settle();
    assert_eq!(
        hash(&trio.members[SURVIVOR].member.views.load()),
        before,
        "{story:?}"
    );
}

#[test]
fn a_survivor_stops_with_its_data_and_the_majority_continues() {
    for (old_writes, new_writes) in [(10, 40), (40, 5)] {
        for kept in [5, 1000] {
            for (restarts, wins) in [(true, false), (false, false), (true, true)] {
                // The surviving member can only win the election if its log is the longer one, so skip the other
                // combinations.
                if !wins || old_writes > new_writes {
                    play(Story {
                        seed: 0,
                        old_writes,
                        new_writes,
                        kept,
                        restarts,
                        wins,
                    });
                }
            }
        }
    }
}

/// Tries random log lengths and compaction points, because the surviving member's old log and the other members' new
/// log can overlap in any way.
#[test]
fn a_survivor_stops_whatever_the_lengths_of_the_logs() {
    for seed in 0..150 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (old_writes, new_writes) = (rng.usize(1..20), rng.usize(0..20));
        let restarts = rng.bool();
        play(Story {
            seed,
            old_writes,
            new_writes,
            kept: rng.u64(1..25),
            restarts,
            // Only let the survivor win if the other members have written keys. Without keys they have nothing to lose,
            // so they would be allowed to follow it.
            wins: restarts && new_writes > 0 && old_writes > new_writes + 8 && rng.bool(),
        });
    }
}

/// After a restart, each follower asks the new leader to resend its last non-empty entry. The leader must be able to do
/// so even if its snapshot already covers that entry, instead of sending the whole data file.
#[test]
fn a_restart_right_after_a_snapshot_transfers_no_data_file() {
    let mut trio = Trio::start(|config| config.snapshot_count = 1);
    for round in 0..4 {
        write(&mut trio, "key", 2 + round);
        (0..3).for_each(|at| trio.restart(at));
        write(&mut trio, "after", 1);
        for at in 0..3 {
            assert_eq!(trio.logged(at, "sending merged snapshot"), 0, "round {round}");
        }
    }
}

#[test]
fn a_leader_that_has_just_received_a_snapshot_sends_none() {
    let mut trio = Trio::start(|config| (config.snapshot_count, config.snapshot_catchup_entries) = (5, 5));
    write(&mut trio, "old", 1);
    let leader = trio.leader();
    let laggard = (leader + 1) % 3;
    trio.cut.extend([(leader, laggard), (laggard, leader)]);
    write(&mut trio, "new", 30);
    trio.cut.clear();
    trio.until("a snapshot arrives", |trio| {
        trio.logged(laggard, "applied snapshot") > 0
    });
    trio.transfer(leader, laggard);
    write(&mut trio, "newer", 1);
    assert_eq!(trio.logged(laggard, "sending merged snapshot"), 0);
}

#[test]
fn a_follower_that_awaits_a_snapshot_confirms_the_reads_of_a_new_leader() {
    let mut trio = Trio::start(|config| (config.snapshot_count, config.snapshot_catchup_entries) = (5, 5));
    write(&mut trio, "old", 1);
    let laggard = (trio.leader() + 1) % 3;
    trio.paused.insert(laggard);
    write(&mut trio, "new", 30);
    others(laggard).into_iter().for_each(|at| trio.restart(at));
    write(&mut trio, "newer", 1);
    let leader = trio.leader();
    trio.pass(Duration::from_secs(10));
    trio.lost = Some(raft::MessageKind::Snapshot);
    trio.paused = [3 - leader - laggard].into();
    let asked = trio.ask_read(leader);
    trio.pass(Duration::from_secs(1));
    assert!(trio.read_index(leader, asked).is_some());
    assert_eq!(trio.members[laggard].member.views.peek().revision, Revision(2));
}

/// Replaces the files of member `at` with files like those of a backup that was restored under the same cluster token.
/// The restored data file has keys, and is at index 3 of term 1.
fn restore(trio: &mut Trio, at: usize, with_its_wal: bool) {
    let (disk, config) = (MemDisk::new(), trio.configs[at].clone());
    let mut fresh = Driver::open(
        &disk.shared(),
        &Config {
            snapshot_count: if with_its_wal { 1 } else { 100 },
            ..config.clone()
        },
        1,
    )
    .unwrap();
    fresh.advance(Duration::from_millis(300));
    fresh.stop();
    let db = bbolt::Db::open(&disk.shared(), &config.db_path(), bbolt::Options::default()).unwrap();
    let record = mvcc::Record {
        key: b"restored",
        create: Revision(2),
        modified: Revision(2),
        version: 1,
        value: b"x",
        lease: types::LeaseId(0),
    };
    let mut batch = bbolt::Batch::new();
    batch.put(
        b"key",
        mvcc::Rev::new(Revision(2), 0).to_bytes().to_vec().into(),
        record.to_bytes(),
    );
    db.commit(&batch).unwrap();
    trio.disks[at] = disk;
}

/// Two members are restored from a backup, but the third is not. Plain Raft would elect the third member, because it
/// has the longest log and none of the restored members' entries contradicts it.
#[test]
fn restored_members_do_not_elect_a_member_that_was_not_restored() {
    let mut trio = Trio::start(|_| {});
    write(&mut trio, "old", 5);
    trio.may_fail = Some(SURVIVOR);
    for at in [0, 1] {
        restore(&mut trio, at, true);
        trio.restart(at);
    }
    trio.cut.extend([(0, 1), (1, 0)]);
    trio.pass(Duration::from_secs(10));
    trio.cut.clear();
    trio.until("the survivor stops", |trio| trio.paused.contains(&SURVIVOR));
    write(&mut trio, "new", 1);
    assert_eq!(trio.members[0].member.views.peek().revision, Revision(3));
}

#[test]
fn a_restored_data_file_is_refused_next_to_an_older_wal() {
    let mut trio = Trio::start(|_| {});
    restore(&mut trio, 0, false);
    let refusal = Driver::open(&trio.disks[0].shared(), &trio.configs[0], 1)
        .err()
        .unwrap();
    assert!(
        refusal.to_string().contains("belongs to another cluster"),
        "{refusal}"
    );
}

/// A member that has taken over another member's address can receive a late heartbeat that was meant for its
/// predecessor. It must drop the heartbeat, instead of concluding from the high commit index that it has lost entries.
#[test]
fn a_message_for_another_member_is_no_evidence() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let follower = (leader + 1) % 3;
    let term = trio.members[leader].member.shared.raft_status.term();
    let predecessor = types::MemberId(7);
    let mut heartbeat = raft::Message::new(raft::MessageKind::Heartbeat, predecessor, trio.id(leader), term);
    heartbeat.commit = types::LogIndex(1000);
    trio.members[follower].queues.hear(heartbeat);
    trio.pass(Duration::from_secs(1));
    assert_eq!(trio.logged(follower, "dropped a message that makes no sense"), 1);
    trio.call(follower, put("after", ""));
}

/// etcd answers a leader that has lost data with its own commit index, however far the leader's log has grown since.
#[test]
fn a_follower_that_was_ahead_of_the_leader_does_not_count_for_a_commit() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.pass(Duration::from_secs(1));
    let (own, follower) = (trio.id(leader), trio.id((leader + 1) % 3));
    let driver = &mut trio.members[leader];
    let shared = driver.member.shared.clone();
    let (status, committed) = (&shared.raft_status, shared.raft_status.committed());
    let mut response = raft::Message::new(raft::MessageKind::AppendResponse, own, follower, status.term());
    response.index = types::LogIndex(committed.0 + 1);
    for _ in 0..2 {
        driver.queues.hear(response.clone());
        driver.settle();
        driver.propose(put("k", "v"));
        driver.advance(Duration::from_millis(10));
    }
    assert_eq!(
        (status.follower_ahead(), status.committed()),
        (Some(follower), committed)
    );
}
