//! Tests how a new cluster gets its first version. The leader waits for the other members' versions, but not forever.

use std::collections::BTreeMap;
use std::time::Duration;

use api::version::Version;
use member::{Router, ToApply};
use types::MemberId;

use crate::driver::trio::Trio;

/// How often the leader checks the members' versions (etcd: server.go, monitorVersionInterval).
const ROUND: Duration = Duration::from_secs(4);

const SET: &str = "setting up initial cluster version using v3 API";

fn versions(trio: &Trio) -> Vec<Option<Version>> {
    let version = |at: usize| trio.members[at].member.shared.cluster_info().cluster_version;
    (0..3).map(version).collect()
}

fn hears(trio: &mut Trio, at: usize, others: &[(usize, Version)]) {
    let others: BTreeMap<MemberId, Version> = others
        .iter()
        .map(|(other, version)| (trio.id(*other), *version))
        .collect();
    trio.members[at].queues.to_apply(ToApply::PeerVersions(others));
    trio.settle();
}

#[test]
fn the_first_cluster_version_is_the_lowest_of_the_members() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    assert_eq!(versions(&trio), [None; 3], "the other members have not answered");
    hears(
        &mut trio,
        leader,
        &[(one, Version::new(3, 7, 1)), (two, Version::new(3, 6, 14))],
    );
    trio.pass(Duration::from_secs(1));
    assert_eq!(versions(&trio), [Some(Version::new(3, 6, 0)); 3]);
    assert_eq!(trio.logged(leader, SET), 1);
}

#[test]
fn the_first_cluster_version_does_not_wait_for_a_silent_member() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let one = (leader + 1) % 3;
    hears(&mut trio, leader, &[(one, Version::new(3, 7, 1))]);
    trio.pass(Duration::from_secs(1));
    assert_eq!(versions(&trio), [Some(Version::new(3, 0, 0)); 3]);
}

#[test]
fn the_first_cluster_version_is_set_even_without_answers() {
    let mut trio = Trio::start(|_| {});
    assert_eq!(versions(&trio), [None; 3]);
    trio.pass(ROUND);
    assert_eq!(versions(&trio), [Some(Version::new(3, 0, 0)); 3]);
}
