//! Regression tests for multi-member bugs in etcd, such as stalled leaders and lease handling after a leader change.
//! Tests for a specific etcd issue are named after it, and `docs/contributing/bug-history.md` lists them all.

use std::time::Duration;

use api::error::{LEADER_CHANGED, NOT_LEADER};
use disk::Disk;
use member::frontend::{ApplyRequest, RaftRequest};
use member::{Router, ToRaft};
use prost::Message;
use types::Revision;

use crate::driver::requests::{grant, put, revoke};
use crate::driver::trio::{Trio, others};
use crate::driver::{self, hash};

const ELECTION: Duration = Duration::from_secs(1);

const STALLED: &str = "the disk of the log is stuck; leadership transfer starting";

#[test]
fn etcd_13527_a_leader_with_a_stalled_disk_transfers_leadership() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, put("before", ""));
    trio.members[leader].wal_is_frozen = true;
    // The disks of the other members are enough to commit this write.
    trio.call(leader, put("during", ""));
    trio.pass(ELECTION / 2);
    assert_eq!(trio.leader(), leader, "a short stall is no reason");
    trio.until("another member leads", |trio| {
        others(leader)
            .iter()
            .all(|&at| trio.leader_of(at).is_some_and(|now| now != leader))
    });
    trio.pass(ELECTION);
    let successor = trio.leader_of(others(leader)[0]).unwrap();
    trio.call(successor, put("after", ""));
    assert_eq!(trio.leader_of(leader), Some(successor), "it follows");
    assert_eq!(trio.logged(leader, STALLED), 1);
    // The disk works again, and no write is lost.
    trio.members[leader].wal_is_frozen = false;
    trio.call(leader, put("again", ""));
    trio.pass(ELECTION);
    let revisions: Vec<Revision> = trio
        .members
        .iter()
        .map(|driver| driver.member.views.load().revision)
        .collect();
    assert_eq!(revisions, [Revision(5); 3]);
}

/// A leader whose disk has stalled keeps its leadership if there is no better candidate, for example because the other
/// members' disks have stalled too.
#[test]
fn etcd_13527_a_stalled_leader_stays_if_all_disks_are_stalled() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    for member in &mut trio.members {
        member.wal_is_frozen = true;
    }
    let id = trio.members[leader].propose(put("a", ""));
    trio.pass(ELECTION * 3);
    assert_eq!(trio.leader(), leader);
    assert!(!trio.members[leader].answers.contains_key(&id));
    for member in &mut trio.members {
        member.wal_is_frozen = false;
    }
    trio.settle();
    assert!(trio.members[leader].answers[&id].is_ok());
}

/// Each attempt to transfer leadership blocks proposals for an election timeout, so the leader must pause between
/// attempts.
#[test]
fn etcd_13527_a_failed_transfer_is_repeated_at_equal_intervals() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.lost = Some(raft::MessageKind::TimeoutNow);
    trio.members[leader].wal_is_frozen = true;
    trio.call(leader, put("during", ""));
    let mut moments = Vec::new();
    for count in 1..=5 {
        trio.until("an attempt", |trio| trio.logged(leader, STALLED) == count);
        moments.push(trio.now);
    }
    let distances: Vec<Duration> = moments.windows(2).map(|pair| pair[1] - pair[0]).collect();
    // An attempt that falls on a quorum check has to wait one more tick for the followers' responses.
    let expected = ELECTION * 3..=ELECTION * 3 + trio.configs[0].tick;
    assert!(
        distances.iter().all(|distance| expected.contains(distance)),
        "{distances:?}"
    );
    assert_eq!(trio.leader(), leader);
    trio.lost = None;
    trio.until("another member leads", |trio| {
        trio.leader_of(others(leader)[0]) != Some(leader)
    });
}

/// A follower with a slow disk can only be elected once its pending writes have finished. After it becomes leader, it
/// must not mistake the time that those earlier writes took for a disk stall.
#[test]
fn etcd_13527_writes_from_before_the_election_do_not_count_as_stalled() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let [successor, _] = others(leader);
    trio.members[successor].wal_is_frozen = true;
    for _ in 0..30 {
        trio.call(leader, put("during", ""));
        trio.pass(ELECTION / 10);
    }
    trio.paused.insert(leader);
    let (to, from) = (trio.id(successor), trio.id(leader));
    let term = trio.members[successor].member.shared.raft_status.term();
    let now = raft::Message::new(raft::MessageKind::TimeoutNow, to, from, term);
    trio.members[successor].queues.hear(now);
    trio.pass(ELECTION / 2);
    assert_eq!(
        trio.leader_of(successor),
        None,
        "its own vote is on the way to the disk"
    );
    trio.members[successor].wal_is_frozen = false;
    assert_eq!(trio.leader(), successor);
    trio.paused.remove(&leader);
    for _ in 0..30 {
        trio.call(successor, put("after", ""));
        trio.pass(ELECTION / 10);
    }
    assert_eq!(trio.leader(), successor);
    assert_eq!(trio.logged(successor, STALLED), 0);
}

/// The leader reads its WAL to send the entries written during a snapshot transfer. Once the follower has caught up,
/// the leader must close those segments so that purging frees their space.
#[test]
fn purged_segments_are_closed_after_a_follower_has_caught_up() {
    let mut trio = Trio::start(|config| {
        config.snapshot_count = 10;
        config.snapshot_catchup_entries = 5;
        config.segment_bytes = 2_000;
        config.wals_max = 1;
    });
    let leader = trio.leader();
    let [far, _] = others(leader);
    let links = |trio: &mut Trio, whole: bool| {
        trio.cut.clear();
        if !whole {
            trio.cut.extend((0..3).flat_map(|at| [(at, far), (far, at)]));
        }
    };
    let write = |trio: &mut Trio| (0..60).for_each(|_| trio.call(leader, put("key", "")));
    links(&mut trio, false);
    write(&mut trio);
    // The follower receives a snapshot, and does not install it yet.
    trio.members[far].apply_is_frozen = true;
    links(&mut trio, true);
    let snapshots = |trio: &Trio| {
        let names = trio.disks[far].list(&trio.configs[far].snap_dir()).unwrap();
        names
            .iter()
            .filter(|entry| entry.name.ends_with(".snap.db"))
            .count()
    };
    trio.until("a snapshot is there", |trio| snapshots(trio) > 0);
    trio.paused.insert(far);
    write(&mut trio);
    trio.paused.remove(&far);
    trio.members[far].apply_is_frozen = false;
    trio.until("it has all", |trio| {
        let applied = |at: usize| trio.members[at].member.shared.applied();
        applied(far) == applied(leader)
    });
    write(&mut trio);
    trio.pass(Duration::from_secs(40));
    assert!(
        trio.members[leader]
            .log_texts()
            .iter()
            .any(|line| line == "purged")
    );
    assert_eq!(trio.disks[leader].removed_bytes(), 0);
}

#[test]
fn etcd_22214_a_blocked_wal_write_does_not_block_linearizable_reads() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let follower = others(leader)[0];
    for stalled in [leader, follower] {
        trio.members[stalled].wal_is_frozen = true;
        trio.call(leader, put("a", ""));
        // A linearizable read only needs one round of messages, so it must be answered without advancing the clock.
        for at in [leader, follower] {
            let asked = trio.ask_read(at);
            trio.settle();
            let index = trio.read_index(at, asked).expect("the read is answered");
            assert_eq!(
                trio.members[at].member.shared.applied(),
                index,
                "and can be served"
            );
        }
        trio.members[stalled].wal_is_frozen = false;
        trio.settle();
    }
}

/// A leader that was paused may not realize that it has been replaced. When it resumes, it must not revoke leases that
/// have only expired by its own clock.
#[test]
fn etcd_15247_a_stalled_leader_revokes_no_lease() {
    let mut trio = Trio::start(|_| {});
    let old = trio.leader();
    trio.call(old, grant(7, 10));
    trio.paused.insert(old);
    let new = trio.leader();
    assert_ne!(new, old);
    // The new leader keeps renewing the lease, well past the expiry that the old leader knows about.
    for _ in 0..4 {
        trio.pass(Duration::from_secs(5));
        let asked = trio.ask_renewal(new, 7);
        trio.until("the renewal", |trio| trio.renewal(new, asked).is_some());
        assert_eq!(trio.renewal(new, asked), Some(Ok(Some(10))));
    }
    // When the old leader resumes, the lease has expired by its own clock. Its apply stage decides to revoke the lease
    // before it learns of the new leader. Its raft stage then receives a message from the new leader first, and the
    // proposal to revoke the lease second.
    trio.members[old].raft_is_frozen = true;
    trio.members[old].apply_is_frozen = true;
    trio.paused.remove(&old);
    trio.pass(Duration::from_millis(500));
    trio.members[old].apply_is_frozen = false;
    trio.settle();
    trio.members[old].raft_is_frozen = false;
    trio.pass(Duration::from_secs(2));
    assert_eq!(trio.leader_of(old), Some(new));
    assert_eq!(trio.remaining(new, 7).map(|left| left > 5), Some(true));
    for driver in &trio.members {
        assert_eq!(
            driver.member.views.load().applied_index,
            driver.member.shared.applied()
        );
    }
}

/// A lease revocation that a leader decided on in an earlier term must be dropped, even if the same member is leader
/// again, because another leader may have renewed the lease in between.
#[test]
fn etcd_15247_a_leader_drops_its_decisions_of_an_earlier_term() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let driver = &mut trio.members[leader];
    let (id, term) = (driver.next_id(), driver.member.shared.raft_status.term() - 1);
    let data = revoke(7).encode_to_vec().into();
    let request = RaftRequest::ProposeAsLeader { id, term, data };
    driver.queues.to_raft(ToRaft::Requests(vec![request]));
    trio.settle();
    assert_eq!(trio.members[leader].answers.get(&id), Some(&Err(NOT_LEADER)));
}

/// A snapshot may have deleted a token's user, or changed that user's password. Everybody else's watches need their tokens.
#[test]
fn a_snapshot_from_the_leader_only_ends_the_tokens_of_changed_users() {
    use api::etcdserverpb as pb;
    let request = |fill: &dyn Fn(&mut pb::InternalRaftRequest)| {
        let mut request = pb::InternalRaftRequest::default();
        fill(&mut request);
        request
    };
    let mut trio = Trio::start(|config| {
        config.snapshot_count = 10;
        config.snapshot_catchup_entries = 2;
    });
    let leader = trio.leader();
    let behind = others(leader)[0];
    let shared = trio.members[behind].member.shared.clone();
    let users = ["kept", "deleted", "replaced"];
    let add = |name: &'static str, hash: &'static str| {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            hashed_password: hash.into(),
            ..Default::default()
        };
        request(&|it| it.auth_user_add = Some(user.clone()))
    };
    for user in users {
        trio.call(behind, add(user, "b2xk"));
        shared.tokens.grant(user.into(), user.into(), trio.now);
    }
    trio.paused.insert(behind);
    for name in ["deleted", "replaced"] {
        trio.call(
            leader,
            request(&|it| it.auth_user_delete = Some(pb::AuthUserDeleteRequest { name: name.into() })),
        );
    }
    trio.call(leader, add("replaced", "bmV3"));
    (0..40).for_each(|_| trio.call(leader, put("key", "")));
    trio.paused.remove(&behind);
    let valid_at = |now| users.map(|user| shared.tokens.use_token(user, now).is_some());
    assert_eq!(valid_at(trio.now), [true; 3]);
    trio.until("the snapshot is installed", |trio| {
        trio.logged(behind, "applied snapshot") > 0
    });
    assert_eq!(valid_at(trio.now), [true, false, false]);
}

/// A new leader revokes a lease while the old leader is paused. When the old leader resumes, it must not tell a client
/// that it has renewed the lease.
#[test]
fn etcd_20615_a_stalled_leader_does_not_renew_a_revoked_lease() {
    let mut trio = Trio::start(|_| {});
    let old = trio.leader();
    trio.call(old, grant(7, 600));
    trio.paused.insert(old);
    let new = trio.leader();
    trio.call(new, revoke(7));
    trio.paused.remove(&old);
    // Ask the old leader to renew the lease before it has heard about the new leader.
    let asked = trio.ask_renewal(old, 7);
    trio.cut.extend(others(old).map(|at| (old, at)));
    trio.settle();
    assert_eq!(trio.renewal(old, asked), None, "it asks the others first");
    trio.cut.clear();
    trio.pass(Duration::from_secs(10));
    let answer = trio.renewal(old, asked);
    assert!(
        !matches!(answer, Some(Ok(Some(_)))),
        "a lease was renewed that was gone: {answer:?}"
    );
}

#[test]
fn one_round_trip_confirms_all_renewals_that_arrived_before_it() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, grant(7, 600));
    let asked: Vec<u64> = (0..50).map(|_| trio.ask_renewal(leader, 7)).collect();
    // The leader confirms its leadership with a round of heartbeats before it renews a lease. The first renewal gets a
    // round to itself, and the other 49, which arrive while that round is in progress, share the second round.
    for expected in [0, 1, 50] {
        for is_leaders_turn in [true, false] {
            (0..3).for_each(|at| trio.members[at].raft_is_frozen = (at == leader) != is_leaders_turn);
            trio.settle();
        }
        let is_renewed = |id: &&u64| trio.renewal(leader, **id) == Some(Ok(Some(600)));
        assert_eq!(asked.iter().filter(is_renewed).count(), expected);
    }
}

#[test]
fn a_renewal_does_not_wait_for_entries_that_are_committed_after_it_arrived() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, grant(7, 600));
    let status = trio.members[leader].member.shared.raft_status.clone();
    let asked = trio.ask_renewal(leader, 7);
    for _ in 0..3 {
        // Simulate constant load, under which more entries have been committed every time the apply stage runs.
        status.set_committed(status.committed() + 1);
        (
            trio.members[leader].raft_is_frozen,
            trio.members[leader].apply_is_frozen,
        ) = (true, false);
        trio.settle();
        (
            trio.members[leader].raft_is_frozen,
            trio.members[leader].apply_is_frozen,
        ) = (false, true);
        trio.members[leader].propose(put("load", ""));
        trio.settle();
    }
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(600))));
}

/// Before renewing a lease, the leader confirms its leadership with a read index request, which it retries every 500
/// ms. It must accept a late reply to an earlier attempt, or renewals would never succeed when a round trip takes more
/// than 500 ms.
#[test]
fn a_slow_quorum_confirms_a_renewal() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, grant(7, 600));
    for at in others(leader) {
        trio.members[at].raft_is_frozen = true;
    }
    let asked = trio.ask_renewal(leader, 7);
    trio.settle();
    // The leader's first read index request has already reached the followers. Cut the links so that its retry is lost.
    trio.cut.extend(others(leader).map(|at| (leader, at)));
    trio.pass(Duration::from_millis(600));
    assert_eq!(trio.renewal(leader, asked), None);
    for at in others(leader) {
        trio.members[at].raft_is_frozen = false;
    }
    trio.settle();
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(600))));
}

/// The refusal must come early enough for the client to renew its lease through another member.
#[test]
fn a_leader_whose_raft_stage_is_stuck_refuses_a_renewal_after_two_election_timeouts() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, grant(7, 600));
    trio.members[leader].raft_is_frozen = true;
    let asked = trio.ask_renewal(leader, 7);
    trio.pass(Duration::from_millis(1800));
    assert_eq!(trio.renewal(leader, asked), None);
    trio.pass(Duration::from_millis(400));
    assert_eq!(
        trio.renewal(leader, asked),
        Some(Err(LEADER_CHANGED.message.into_owned()))
    );
}

#[test]
fn a_slow_apply_stage_does_not_refuse_a_renewal() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.call(leader, grant(7, 600));
    trio.members[leader].raft_is_frozen = true;
    let asked = trio.ask_renewal(leader, 7);
    trio.settle();
    // The stage runs again three seconds later, just before the answer is there.
    trio.now = trio.now + Duration::from_secs(3);
    trio.settle();
    trio.members[leader].raft_is_frozen = false;
    trio.settle();
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(600))));
}

/// If a lease's grant is committed but not applied yet, a renewal of that lease must wait for the grant.
#[test]
fn etcd_13932_a_renewal_waits_for_a_grant_that_is_not_applied() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    trio.members[leader].apply_is_frozen = true;
    let granted = trio.members[leader].propose(grant(7, 600));
    trio.settle();
    let asked = trio.ask_renewal(leader, 7);
    trio.settle();
    assert_eq!(trio.renewal(leader, asked), None);
    trio.members[leader].apply_is_frozen = false;
    trio.settle();
    assert!(trio.members[leader].answers[&granted].is_ok());
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(600))));
}

/// The only voter of a cluster can renew a lease without asking other members. It must still apply all committed
/// entries first, including those that are queued behind the renewal.
#[test]
fn etcd_13932_a_renewal_on_a_lone_voter_waits_as_well() {
    let config = member::Config {
        data_dir: "/data".into(),
        ..member::Config::default()
    };
    let mut driver = driver::Driver::open(&disk::mem::MemDisk::new().shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    driver.apply_is_frozen = true;
    let asked = driver.ask_renewal(7);
    let granted = driver.propose(grant(7, 600));
    driver.settle();
    driver.apply_is_frozen = false;
    driver.settle();
    assert!(driver.answers[&granted].is_ok());
    assert_eq!(driver.renewal(asked), Some(Ok(Some(600))));
}

/// The remaining TTL that a lease checkpoint has recorded must survive leader changes. Renewing the lease clears the
/// checkpoint.
#[test]
fn etcd_13508_a_recorded_remaining_time_survives_leader_changes() {
    let mut trio = Trio::start(|config| {
        config.lease_checkpoint = true;
        config.lease_checkpoint_persist = true;
    });
    let first = trio.leader();
    trio.call(first, grant(7, 1000));
    trio.pass(Duration::from_secs(620));
    let mut leader = first;
    // After two leader changes, the leader knows the remaining time only from the raft log.
    for _ in 0..2 {
        let (from, to) = (leader, others(leader)[0]);
        let to_id = trio.id(to);
        let ask = member::ToRaft::Requests(vec![member::frontend::RaftRequest::TransferLeader { to: to_id }]);
        member::Router::to_raft(&trio.members[from].queues, ask);
        trio.until("the next one leads", |trio| {
            (0..3).all(|at| trio.leader_of(at) == Some(to))
        });
        trio.pass(Duration::from_secs(1));
        leader = to;
        let left = trio.remaining(leader, 7).expect("the lease is there");
        assert!((300..=450).contains(&left), "{left} of 1000 s after 620 s");
    }
    let asked = trio.ask_renewal(leader, 7);
    trio.until("the renewal", |trio| trio.renewal(leader, asked).is_some());
    assert_eq!(trio.renewal(leader, asked), Some(Ok(Some(1000))));
    assert!(trio.remaining(leader, 7).unwrap() > 990);
}

/// A member must catch up correctly no matter how far its defragmentation has got when a snapshot arrives.
#[test]
fn etcd_20271_a_snapshot_may_arrive_during_a_defragmentation() {
    let mut met = 0;
    for seed in 0..30 {
        let mut trio = Trio::start_with(seed, |config| {
            config.snapshot_count = 10;
            config.snapshot_catchup_entries = 2;
        });
        let leader = trio.leader();
        let behind = others(leader)[0];
        trio.call(leader, put("early", ""));
        trio.paused.insert(behind);
        for n in 0..40 {
            trio.call(leader, put(&format!("k{n}"), ""));
        }
        trio.paused.remove(&behind);
        // Run the defragmentation for a number of steps that depends on the seed, and then pause it while the snapshot
        // arrives.
        let asked = trio.members[behind].ask(|id| ApplyRequest::Defragment { id });
        for _ in 0..seed % 8 {
            trio.members[behind].now = trio.now;
            trio.members[behind].turn();
        }
        trio.members[behind].jobs_are_frozen = true;
        trio.pass(ELECTION);
        let done = |trio: &Trio| trio.members[behind].answers.contains_key(&asked);
        met += usize::from(!done(&trio));
        trio.members[behind].jobs_are_frozen = false;
        trio.until("it catches up", |trio| {
            let index = |at: usize| trio.members[at].member.shared.applied();
            index(behind) == index(leader) && done(trio)
        });
        assert!(trio.logged(behind, "applied snapshot") > 0, "seed {seed}");
        trio.call(behind, put("after", ""));
        trio.pass(ELECTION);
        let views = [leader, behind].map(|at| trio.members[at].member.views.load());
        assert_eq!(views[0].revision, views[1].revision, "seed {seed}");
        assert_eq!(hash(&views[0]), hash(&views[1]), "seed {seed}");
        let disk = trio.disks[behind].clone();
        let path = trio.configs[behind].db_path();
        drop((views, trio));
        let db = bbolt::Db::open(&disk.shared(), &path, bbolt::Options::default()).unwrap();
        assert!(db.check().is_empty(), "seed {seed}");
    }
    assert!(met > 10, "defragmentations were over before: {met}");
}

/// A starting member proposes an entry that publishes its URLs. If the leader changes, that proposal may be lost, so
/// the member proposes it again instead of delaying its start until the proposal times out.
#[test]
fn a_starting_member_publishes_its_urls_again_after_a_leader_change() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let [one, _] = others(leader);
    trio.lost = Some(raft::MessageKind::Propose);
    trio.restart(one);
    trio.until("the member knows the leader", |trio| {
        trio.leader_of(one) == Some(leader)
    });
    assert!(!trio.members[one].member.shared.is_ready());
    trio.lost = None;
    trio.paused.insert(leader);
    trio.until("the member is ready", |trio| {
        trio.members[one].member.shared.is_ready()
    });
    let failed = "failed to publish local member to cluster through raft";
    assert_eq!(trio.logged(one, failed), 0);
}

#[test]
fn a_slow_entry_does_not_end_a_lease_that_was_renewed_in_time() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    for lease in [1, 2] {
        trio.call(leader, grant(lease, 3));
    }
    trio.pass(Duration::from_secs(1));
    trio.members[leader].apply_is_frozen = true;
    trio.pass(Duration::from_secs(1));
    let in_time = trio.members[leader].ask_renewal(1);
    trio.pass(Duration::from_secs(2));
    trio.members[leader].apply_is_frozen = false;
    trio.pass(Duration::from_secs(2));
    assert_eq!(trio.members[leader].renewal(in_time), Some(Ok(Some(3))));
    let too_late = trio.members[leader].ask_renewal(2);
    trio.pass(Duration::from_secs(1));
    assert_eq!(trio.members[leader].renewal(too_late), Some(Ok(None)));
}

/// A restarted member must not accept connections while it is catching up. Otherwise clients with several endpoints
/// might pick it instead of a member that can serve them.
#[test]
fn a_restarted_member_accepts_no_clients_while_it_may_catch_up() {
    let mut trio = Trio::start(|_| {});
    let follower = others(trio.leader())[0];
    trio.pass(Duration::from_secs(1));
    trio.restart(follower);
    trio.lost = Some(raft::MessageKind::Append);
    // The restarted member's clock jumps forward to the shared time, so let it hear from the leader before its timers
    // run.
    trio.members[follower].apply_is_frozen = true;
    trio.pass(Duration::from_millis(500));
    trio.members[follower].apply_is_frozen = false;
    trio.pass(Duration::from_secs(12));
    let shared = trio.members[follower].member.shared.clone();
    assert!(!shared.is_ready() && !shared.is_readable());
    // The member never manages to catch up, as would happen if the leader's disk were full. It should eventually stop
    // waiting and accept clients anyway.
    trio.pass(Duration::from_secs(20));
    assert!(shared.is_readable());
    trio.paused.extend(others(follower));
    trio.restart(follower);
    trio.pass(Duration::from_secs(6));
    assert!(
        trio.members[follower].member.shared.is_readable(),
        "it has no leader"
    );
}

/// Replaying a login without a timestamp must not make its token valid again. The member can't tell how old the login
/// is, and the token may already have expired on all other members.
#[test]
fn simple_tokens_from_before_a_restart_are_not_granted() {
    use api::etcdserverpb as pb;
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let restarted = others(leader)[0];
    let call = |trio: &mut Trio, fill: &dyn Fn(&mut pb::InternalRaftRequest)| {
        let mut request = pb::InternalRaftRequest::default();
        fill(&mut request);
        trio.call(leader, request);
    };
    let root = || "root".to_owned();
    call(&mut trio, &|request| {
        request.auth_user_add = Some(pb::AuthUserAddRequest {
            name: root(),
            hashed_password: "I3B3".to_owned(),
            ..Default::default()
        })
    });
    call(&mut trio, &|request| {
        request.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest {
            user: root(),
            role: root(),
        })
    });
    call(&mut trio, &|request| {
        request.auth_enable = Some(Default::default())
    });
    let log_in = |trio: &mut Trio| {
        let token = format!("x.{}", trio.members[leader].member.shared.applied());
        call(trio, &|request| {
            request.authenticate = Some(pb::InternalAuthenticateRequest {
                name: root(),
                simple_token: "x".to_owned(),
                ..Default::default()
            })
        });
        token
    };
    let knows = |trio: &Trio, at: usize, token: &str| {
        trio.members[at]
            .member
            .shared
            .tokens
            .use_token(token, trio.now)
            .is_some()
    };
    trio.paused.insert(restarted);
    let missed = log_in(&mut trio);
    trio.paused.remove(&restarted);
    trio.restart(restarted);
    trio.until("the member is ready", |trio| {
        trio.members[restarted].member.shared.is_ready()
    });
    let fresh = log_in(&mut trio);
    trio.until("the member knows the new token", |trio| {
        knows(trio, restarted, &fresh)
    });
    assert!(knows(&trio, leader, &missed) && !knows(&trio, restarted, &missed));
}
