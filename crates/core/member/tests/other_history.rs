//! Two of three members lose their disks and begin again with the same IDs. The third must stop with its data, and must
//! not take them down with it.

use std::time::Duration;

use disk::mem::MemDisk;
use types::Revision;

use crate::driver::hash;
use crate::driver::requests::put;
use crate::driver::trio::Trio;

const SURVIVOR: usize = 2;

#[derive(Clone, Copy, Debug)]
struct Story {
    old_writes: usize,
    new_writes: usize,
    /// The number of entries that members keep in memory. With few, the survivor is sent a snapshot.
    kept: u64,
    /// Whether the survivor is restarted, rather than cut off.
    restarts: bool,
    /// Whether the survivor returns while the others have no leader, and wins the election.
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
    let mut trio = Trio::start(|config| {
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
        fatal.reason.contains("mainstay recover --plan"),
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
                // Only the longer log can win.
                if !wins || old_writes > new_writes {
                    play(Story {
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
