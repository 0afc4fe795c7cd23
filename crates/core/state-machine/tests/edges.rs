//! Tests unusual encodings, limits, and the accessors through which other crates inspect entries and the state machine.

use api::etcdserverpb::{self as pb, InternalRaftRequest as Request};
use api::membershippb::{Attributes, ClusterVersionSetRequest};
use api::version::{ReleaseLine, Version};
use bytes::Bytes;
use prost::Message;
use state_machine::{Effect, EntryKind, LEASE_TTL_MAX, Member, Membership, MembershipRepair, wire};
use types::{LogIndex, MemberId};

use crate::common::{Rig, TERM, options};

fn request(fill: impl FnOnce(&mut Request)) -> Request {
    let mut request = Request::default();
    request.header.get_or_insert_default().id = 5;
    fill(&mut request);
    request
}

fn data(fill: impl FnOnce(&mut Request)) -> Bytes {
    request(fill).encode_to_vec().into()
}

fn field(number: u32, message: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put_message(&mut out, number, message);
    out
}

fn apply(rig: &mut Rig, data: Vec<u8>) -> state_machine::Applied {
    let entry = rig.entry(EntryKind::Normal, data.into());
    rig.machine.apply(&entry, |_| true).unwrap()
}

#[test]
fn the_id_of_a_request_wins_over_that_of_its_header_unless_it_is_zero() {
    let put = data(|r| r.put = Some(Default::default()));
    let id = |id: u8| state_machine::request_id(&[&[8, id], &put[..]].concat().into());
    assert_eq!([0, 9].map(id), [Some(5), Some(9)]);
}

#[test]
fn the_parts_of_a_header_are_merged() {
    let put = data(|r| r.put.get_or_insert_default().key = "a".into());
    let applied = apply(
        &mut Rig::new(ReleaseLine::V3_7),
        [put.to_vec(), field(100, &[])].concat(),
    );
    assert_eq!(applied.reply.unwrap().id, 5);
}

#[test]
fn the_parts_of_a_deeply_nested_txn_are_merged() {
    let part = |key| field(4, &field(2, &field(2, &field(1, key))));
    let txn = (0..60).fold(field(2, &[part(b"a"), part(b"b")].concat()), |txn, _| {
        field(2, &field(4, &txn))
    });
    let mut rig = Rig::new(ReleaseLine::V3_7);
    apply(&mut rig, [field(6, &txn), data(|_| ()).to_vec()].concat());
    rig.commit();
    assert_eq!(rig.rows("key").len(), 2);
}

#[test]
fn an_empty_entry_starts_a_term() {
    let effects = apply(&mut Rig::new(ReleaseLine::V3_7), Vec::new()).effects;
    assert!(matches!(effects[..], [Effect::TermStarted { term: TERM }]));
}

#[test]
fn an_entry_shows_the_attributes_that_it_publishes() {
    let attributes = Attributes {
        name: "a".into(),
        client_urls: vec!["http://a".into()],
    };
    let entry = data(|r| {
        let set = r.cluster_member_attr_set.get_or_insert_default();
        (set.member_id, set.member_attributes) = (7, Some(attributes.clone()));
    });
    assert_eq!(
        state_machine::published_attributes(&entry),
        Some((MemberId(7), attributes))
    );
}

#[test]
fn a_field_raises_the_minimal_version_only_if_it_is_set() {
    let version = |data| state_machine::minimal_version(LogIndex(1), EntryKind::Normal, &data).unwrap();
    assert_eq!(
        version(data(|r| r.range = Some(Default::default()))),
        Version::new(3, 0, 0)
    );
    let change = data(|r| {
        r.auth_user_change_password
            .get_or_insert_default()
            .hashed_password = "a".into()
    });
    assert_eq!(version(change), Version::new(3, 5, 0));
}

#[test]
fn a_lease_may_have_the_largest_ttl() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    for (id, ttl) in [(1, 5), (2, LEASE_TTL_MAX), (3, LEASE_TTL_MAX + 1)] {
        rig.apply(
            request(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id, ttl })),
            true,
        )
        .unwrap();
    }
    let leases = rig.machine.leases();
    assert_eq!(
        (leases.len(), leases.is_empty(), state_machine::lease_cost()),
        (2, false, 64)
    );
}

#[test]
fn a_comparison_with_an_unknown_target_is_equal() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    rig.apply(request(|r| r.put.get_or_insert_default().key = "a".into()), true)
        .unwrap();
    let compare = pb::Compare {
        key: "a".into(),
        target: 99,
        ..Default::default()
    };
    let applied = rig
        .apply(
            request(|r| r.txn.get_or_insert_default().compare.push(compare)),
            true,
        )
        .unwrap();
    assert!(
        pb::TxnResponse::decode(applied.reply.unwrap().result.unwrap())
            .unwrap()
            .succeeded
    );
}

#[test]
fn a_rebuilt_membership_keeps_the_version_and_the_downgrade_of_the_data_file() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    for _ in 0..2 {
        let set = request(|r| r.cluster_version_set = Some(ClusterVersionSetRequest { ver: "3.7.0".into() }));
        assert!(matches!(
            rig.apply(set, false).unwrap().effects[..],
            [Effect::MembershipChanged(_)]
        ));
    }
    let downgrade = api::membershippb::DowngradeInfoSetRequest {
        enabled: true,
        ver: "3.6.0".into(),
    };
    rig.apply(request(|r| r.downgrade_info_set = Some(downgrade)), false)
        .unwrap();
    let mut seed = Membership::default();
    for (id, is_learner) in [(1, false), (2, true)] {
        seed.members.insert(
            MemberId(id),
            Member {
                id: MemberId(id),
                is_learner,
                ..Member::default()
            },
        );
    }
    let rig = rig
        .restart(state_machine::Options {
            seed: Some(seed),
            ..options(ReleaseLine::V3_7)
        })
        .unwrap();
    let membership = rig.machine.membership();
    assert_eq!(
        (membership.version, membership.downgrade.enabled),
        (Some(Version::new(3, 7, 0)), true)
    );
    assert!(
        membership
            .voters()
            .map(|voter| (voter.id, voter.is_started()))
            .eq([(MemberId(1), false)])
    );
    assert_eq!(membership.conf_state().auto_leave, Some(false));
}

#[test]
fn one_promoted_member_needs_a_repair() {
    assert!(
        !MembershipRepair {
            promoted: vec![MemberId(1)],
            ..MembershipRepair::default()
        }
        .is_empty()
    );
}

#[test]
fn the_predicted_length_of_a_number_is_exact() {
    for number in [1, 15, 16, 2048] {
        let mut out = Vec::new();
        wire::put_u64(&mut out, number, 300);
        assert_eq!(wire::number_len(number, 300), out.len());
    }
}

#[test]
fn a_request_without_fields_keeps_its_kind() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    // Empty requests for two compactions, a lease grant and a revocation. Only the first compaction is accepted.
    let refusals = [7, 7, 8, 9].map(|number| {
        apply(&mut rig, [field(number, &[]), data(|_| ()).to_vec()].concat())
            .refused
            .is_some()
    });
    assert_eq!(refusals, [false, true, true, true]);
    let empty = data(|r| {
        r.cluster_member_attr_set
            .get_or_insert_default()
            .member_attributes = Some(Attributes::default())
    });
    assert_eq!(
        state_machine::published_attributes(&empty),
        Some((MemberId::NONE, Attributes::default()))
    );
}
