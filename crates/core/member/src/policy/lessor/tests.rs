//! Tests of the lessor: grants, expiry, revocations, renewals and checkpoints.

use super::*;

const EXTEND: Duration = Duration::from_secs(1);

fn at(millis: u64) -> Instant {
    Instant::from_start(Duration::from_millis(millis))
}

fn config(checkpoint: bool) -> LessorConfig {
    LessorConfig {
        checkpoint,
        checkpoint_interval: CHECKPOINT_INTERVAL,
        retry_interval: Duration::from_secs(7),
    }
}

fn primary(checkpoint: bool) -> Lessor<u32> {
    let mut lessor = Lessor::new(config(checkpoint), []);
    lessor.promote(at(0), EXTEND);
    lessor
}

/// Polls at each wake-up until `end`. Returns the proposals with their times.
fn run(lessor: &mut Lessor<u32>, end: Instant) -> Vec<(u128, Proposals)> {
    let mut seen = Vec::new();
    let mut now = at(0);
    while let Some(wake) = lessor.next_wake() {
        now = wake.max(now);
        if now > end {
            break;
        }
        let proposals = lessor.poll(now);
        if proposals != Proposals::default() {
            seen.push((now.since_start().as_millis(), proposals));
        }
    }
    seen
}

fn leases(ids: impl IntoIterator<Item = i64>) -> Vec<LeaseId> {
    ids.into_iter().map(LeaseId).collect()
}

fn revokes(ids: &[i64]) -> Proposals {
    Proposals {
        revokes: leases(ids.iter().copied()),
        checkpoints: Vec::new(),
    }
}

#[test]
fn a_renewal_keeps_the_extension_of_a_new_leader_but_earns_none() {
    let mut lessor = Lessor::new(config(false), []);
    lessor.granted(LeaseId(1), 5, at(0));
    lessor.promote(at(0), EXTEND);
    lessor.granted(LeaseId(2), 5, at(0));
    for id in leases([1, 2]) {
        assert_eq!(lessor.renew(id, at(200)), Renewal::Renewed(5));
    }
    let seen = run(&mut lessor, at(9000));
    assert_eq!(seen, [(5200, revokes(&[2])), (6000, revokes(&[1]))]);
}

#[test]
fn a_lease_does_not_expire_while_its_renewal_waits_for_a_quorum() {
    let mut lessor = primary(false);
    for id in leases([1, 2, 3, 4]) {
        lessor.granted(id, 2, at(0));
    }
    lessor.hold(LeaseId(4), at(1900), at(4000));
    lessor.hold(LeaseId(1), at(1900), at(4000));
    lessor.hold(LeaseId(2), at(1900), at(4000));
    lessor.hold(LeaseId(3), at(2000), at(4000));
    assert_eq!(lessor.poll(at(2000)), revokes(&[3]));
    assert_eq!(lessor.renew(LeaseId(1), at(3000)), Renewal::Renewed(2));
    // The client of this lease tries again, after its first renewal has been refused.
    lessor.hold(LeaseId(4), at(4500), at(6500));
    let seen = run(&mut lessor, at(9000));
    let expected = [(5000, 1), (6000, 2), (8500, 4)].map(|(ms, id)| (ms, revokes(&[id])));
    assert_eq!(seen, expected);
}

#[test]
fn a_lease_whose_response_was_delayed_gets_its_whole_time() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(1), 5, at(0));
    lessor.granted(LeaseId(2), 5, at(0));
    assert_eq!(lessor.renew(LeaseId(2), at(500)), Renewal::Renewed(5));
    lessor.granted(LeaseId(3), 5, at(500));
    lessor.excuse_delay(at(500), at(3000), EXTEND);
    let seen = run(&mut lessor, at(9000));
    assert_eq!(seen, [(5000, revokes(&[1])), (8000, revokes(&[2, 3]))]);
}

#[test]
fn an_expired_lease_is_revoked_at_the_next_beat_and_again_after_the_retry_interval() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(7), 2, at(100));
    assert_eq!(lessor.poll(at(0)), Proposals::default());
    let seen = run(&mut lessor, at(8000));
    assert_eq!(seen, [(2100, revokes(&[7]))]);
    // The proposal was lost. The lease is revoked again after the retry interval of 7 s.
    lessor.revoke_finished(LeaseId(7));
    assert_eq!(run(&mut lessor, at(10_000)), [(9100, revokes(&[7]))]);
    assert!(lessor.revoked(LeaseId(7)).is_empty());
    assert_eq!(lessor.next_wake(), None);
}

#[test]
fn leases_do_not_expire_on_a_follower() {
    let mut lessor = Lessor::<u32>::new(config(false), [(LeaseId(1), 2, 0)]);
    lessor.granted(LeaseId(2), 2, at(0));
    assert_eq!(lessor.next_wake(), None);
    assert_eq!(lessor.poll(at(99_000)), Proposals::default());
    assert_eq!(lessor.renew(LeaseId(1), at(0)), Renewal::NotPrimary);
    assert_eq!(lessor.time_to_live(LeaseId(1), at(0)), None);
    assert_eq!(lessor.wait(LeaseId(1), 5), Some(5));

    lessor.promote(at(100_000), EXTEND);
    let times = lessor.time_to_live(LeaseId(1), at(100_000)).unwrap();
    assert_eq!((times.remaining_seconds, times.granted_seconds), (3, 2));
    assert_eq!(run(&mut lessor, at(102_999)), []);
    assert_eq!(run(&mut lessor, at(103_000)), [(103_000, revokes(&[1, 2]))]);
    let _ = lessor.demote();
    assert_eq!(lessor.next_wake(), None);
    assert!(!lessor.is_primary());
}

#[test]
fn a_renewal_restores_the_granted_time() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(7), 10, at(0));
    assert_eq!(lessor.renew(LeaseId(7), at(9_999)), Renewal::Renewed(10));
    assert_eq!(lessor.renew(LeaseId(8), at(9_999)), Renewal::NotFound);
    let times = lessor.time_to_live(LeaseId(7), at(10_999)).unwrap();
    assert_eq!((times.remaining_seconds, times.granted_seconds), (9, 10));
    assert_eq!(run(&mut lessor, at(19_998)), []);
    assert_eq!(run(&mut lessor, at(30_000)), [(19_999, revokes(&[7]))]);
}

#[test]
fn a_renewal_of_an_expired_lease_waits_for_its_revocation() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(7), 2, at(0));
    lessor.granted(LeaseId(8), 2, at(0));
    assert_eq!(lessor.renew(LeaseId(7), at(2000)), Renewal::Expired);
    assert_eq!(lessor.wait(LeaseId(7), 41), None);
    assert_eq!(lessor.wait(LeaseId(7), 42), None);
    assert_eq!(lessor.wait(LeaseId(8), 43), None);
    assert_eq!(lessor.waiting(), 3);
    assert_eq!(lessor.revoked(LeaseId(7)), [41, 42]);
    assert_eq!(lessor.wait(LeaseId(8), 45), None);
    lessor.keep_waiting(|waiter| *waiter != 45);
    assert_eq!(lessor.waiting(), 1);
    assert_eq!(lessor.wait(LeaseId(7), 44), Some(44));
    assert_eq!(lessor.demote(), [43]);
    assert_eq!(lessor.waiting(), 0);
    let over = primary(false).time_to_live(LeaseId(1), at(0));
    assert_eq!(over, None);
}

#[test]
fn remaining_times_are_rounded_towards_zero() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(7), 2, at(0));
    for (now, expected) in [(0, 2), (1, 1), (1999, 0), (2000, 0), (2999, 0), (3000, -1)] {
        assert_eq!(
            lessor
                .time_to_live(LeaseId(7), at(now))
                .unwrap()
                .remaining_seconds,
            expected,
            "{now}"
        );
    }
}

#[test]
fn the_number_of_revocations_in_flight_is_limited() {
    let mut lessor = primary(false);
    for id in 1..=700 {
        lessor.granted(LeaseId(id), 2, at(0));
    }
    let first = lessor.poll(at(2000));
    assert_eq!(first.revokes, leases(1..=16));
    assert_eq!(lessor.poll(at(2001)), Proposals::default());
    let mut offered = first.revokes;
    let mut next = 0;
    while next < offered.len() {
        assert!(lessor.revoked(offered[next]).is_empty());
        next += 1;
        offered.extend(lessor.poll(at(2002)).revokes);
    }
    assert_eq!(offered, leases(1..=700));
    assert_eq!(lessor.next_wake(), None);
}

#[test]
fn a_lease_revoked_by_a_client_is_not_revoked_again() {
    let mut lessor = primary(false);
    for id in 1..=20 {
        lessor.granted(LeaseId(id), 2, at(0));
    }
    assert_eq!(lessor.poll(at(2000)).revokes.len(), 16);
    assert!(lessor.revoked(LeaseId(17)).is_empty());
    lessor.revoke_finished(LeaseId(1));
    lessor.revoke_finished(LeaseId(2));
    assert_eq!(lessor.poll(at(2000)).revokes, leases([18, 19]));
}

#[test]
fn expiries_are_spread_after_a_promotion() {
    let leases = (1..=3000).map(|id| (LeaseId(id), 60, 0));
    let mut lessor = Lessor::<u32>::new(config(false), leases);
    lessor.promote(at(0), EXTEND);
    let mut in_second = BTreeMap::<u64, usize>::new();
    for id in 1..=3000 {
        let left = lessor.time_to_live(LeaseId(id), at(0)).unwrap().remaining_seconds;
        assert!(left >= 61, "lease {id} lost time: {left}");
        *in_second.entry(left as u64).or_default() += 1;
    }
    // The expiries are spread out to about 750 per second, starting at the original expiry of 61 s.
    assert_eq!(
        in_second.into_iter().collect::<Vec<_>>(),
        [(61, 750), (62, 749), (63, 750), (64, 750), (65, 1)]
    );

    let mut few = Lessor::<u32>::new(config(false), (1..=999).map(|id| (LeaseId(id), 60, 0)));
    few.promote(at(0), EXTEND);
    assert!((1..=999).all(|id| few.time_to_live(LeaseId(id), at(0)).unwrap().remaining_seconds == 61));
}

/// Leases 1 to 40 expire together. While the expired lease 40 is queued for revocation, a client revokes it and grants
/// a new lease with the same ID. The new lease must survive.
#[test]
fn a_new_lease_with_the_id_of_an_expired_one_is_not_revoked() {
    let mut lessor = primary(false);
    for id in 1..=40 {
        lessor.granted(LeaseId(id), 2, at(0));
    }
    let mut offered = lessor.poll(at(2000)).revokes;
    assert_eq!(offered.len(), REVOKES_IN_FLIGHT_MAX);
    assert!(lessor.revoked(LeaseId(40)).is_empty());
    lessor.granted(LeaseId(40), 3600, at(2001));
    // Let the revocations of all other leases fail, so that the lessor finds them expired again.
    for millis in [2001, 10_000, 20_000] {
        for id in offered.clone() {
            lessor.revoke_finished(id);
            offered.extend(lessor.poll(at(millis)).revokes);
        }
    }
    offered.sort_unstable();
    offered.dedup();
    assert_eq!(offered, leases(1..40));
    assert!(lessor.contains(LeaseId(40)));
}

#[test]
fn remaining_times_are_recorded_every_five_minutes() {
    let mut lessor = primary(true);
    lessor.granted(LeaseId(7), 1000, at(0));
    lessor.granted(LeaseId(8), 300, at(0));
    let checkpoint = |list: &[(LeaseId, i64)]| Proposals {
        revokes: vec![],
        checkpoints: vec![list.to_vec()],
    };
    let mut seen = run(&mut lessor, at(300_999));
    assert_eq!(
        seen.remove(0),
        (
            300_000,
            Proposals {
                revokes: leases([8]),
                checkpoints: vec![vec![(LeaseId(7), 700)]]
            }
        )
    );
    lessor.checkpointed(LeaseId(7), 700, at(300_100));
    assert_eq!(
        run(&mut lessor, at(601_000)),
        [(600_100, checkpoint(&[(LeaseId(7), 400)]))]
    );
    lessor.checkpointed(LeaseId(7), 400, at(600_200));

    // A new leader starts the lease with its checkpointed remaining time (400 s). A renewal has to clear that
    // checkpoint first.
    let mut next = Lessor::<u32>::new(config(true), [(LeaseId(7), 1000, 400)]);
    next.promote(at(0), EXTEND);
    assert_eq!(
        next.time_to_live(LeaseId(7), at(0)).unwrap().remaining_seconds,
        401
    );
    assert_eq!(next.renew(LeaseId(7), at(0)), Renewal::ClearFirst);
    next.checkpointed(LeaseId(7), 0, at(0));
    assert_eq!(next.renew(LeaseId(7), at(0)), Renewal::Renewed(1000));
    assert_eq!(
        next.time_to_live(LeaseId(7), at(0)).unwrap().remaining_seconds,
        1000
    );
}

#[test]
fn remaining_times_are_not_recorded_without_the_feature_gate() {
    let mut lessor = primary(false);
    lessor.granted(LeaseId(7), 1000, at(0));
    assert_eq!(run(&mut lessor, at(999_999)), []);
    // As in etcd, a checkpoint that was recorded earlier still applies after checkpointing has been turned off.
    let mut next = Lessor::<u32>::new(config(false), [(LeaseId(7), 1000, 400)]);
    next.promote(at(0), Duration::ZERO);
    assert_eq!(next.renew(LeaseId(7), at(0)), Renewal::Renewed(1000));
    assert_eq!(
        next.time_to_live(LeaseId(7), at(0)).unwrap().remaining_seconds,
        400
    );
}

#[test]
fn leases_are_listed_in_the_order_of_expiry() {
    let mut lessor = primary(false);
    for (id, ttl) in [(1, 30), (2, 10), (3, 20), (4, 10)] {
        lessor.granted(LeaseId(id), ttl, at(0));
    }
    assert_eq!(lessor.list(), leases([2, 4, 3, 1]));
    assert!(lessor.demote().is_empty());
    assert_eq!(lessor.list(), leases([1, 2, 3, 4]));
    assert_eq!(lessor.len(), 4);
}

#[test]
fn the_longest_lease_does_not_overflow() {
    let mut lessor = primary(true);
    lessor.granted(LeaseId(7), 9_000_000_000, at(0));
    lessor.granted(LeaseId(8), i64::MAX, at(u64::MAX));
    assert_eq!(
        lessor.time_to_live(LeaseId(7), at(0)).unwrap().remaining_seconds,
        9_000_000_000
    );
    assert_eq!(
        lessor.poll(at(400_000)).checkpoints,
        [[(LeaseId(7), 8_999_999_600)]]
    );
}

#[test]
fn an_announcement_only_shortens_a_timer_if_no_renewal_can_have_been_missed() {
    let shared = |now| {
        let mut lessor = Lessor::<u32>::new(config(false), [(LeaseId(7), 100, 0)]);
        lessor.share_timers(at(now), Duration::ZERO);
        lessor
    };
    // The primary's timer has 40 seconds left, and the other's starts at row 5.
    for (as_of_row, is_renewed, expected) in [(5, false, 41), (4, false, 100), (5, true, 100)] {
        let (mut other, now) = (shared(60_000), at(60_000));
        other.advanced(5, None, now);
        if is_renewed {
            other.renewed(LeaseId(7), now);
        }
        other.checkpointed(LeaseId(7), shared(0).announcements(as_of_row, now)[0][0].1, now);
        other.advanced(7, None, now);
        other.promote(now, Duration::ZERO);
        assert_eq!(
            other.time_to_live(LeaseId(7), now).unwrap().remaining_seconds,
            expected
        );
    }
}

#[test]
fn the_minimum_ttl_is_rounded_up_to_seconds() {
    assert_eq!(min_ttl_seconds(10, Duration::from_millis(100)), 2);
    assert_eq!(min_ttl_seconds(10, Duration::from_millis(200)), 3);
    assert_eq!(min_ttl_seconds(10, Duration::from_millis(1)), 1);
    assert_eq!(min_ttl_seconds(0, Duration::from_millis(1)), 0);
}
