//! Checks that each entry takes effect exactly once, however often it is replayed after a restart, and whether or not a
//! client is waiting for it.

use api::etcdserverpb::{self as pb, InternalRaftRequest};
use api::membershippb;
use api::raftpb::{ConfChange, ConfChangeType};
use api::version::{ReleaseLine, Version};
use bytes::{Buf, Bytes};
use mvcc::schema;
use prost::Message;
use state_machine::{
    ChangeContext, Committed, Effect, EntryKind, Error, Member, Membership, MembershipRepair, Options,
};
use types::{LeaseId, LogIndex, MemberId};

use crate::common::{MEMBER, Rig, TERM, options};

/// The requests of the golden transcript that get into the raft log, as entries from index 1 on.
fn entries() -> Vec<Committed> {
    let mut file = Bytes::from_static(include_bytes!("golden/transcript-3.7.bin"));
    let mut entries = Vec::new();
    while file.has_remaining() {
        let kind = file.get_u8();
        file.advance(1);
        let length = file.get_u32() as usize;
        let data = file.split_to(length);
        let length = file.get_u32() as usize;
        file.advance(length);
        let index = entries.len() as u64 + 1;
        let field: u8 = match kind {
            1..=3 => 3 + kind,
            4..=6 => 3 + kind,
            7 => 10,
            _ => continue,
        };
        // Encode the entry by hand: first the request, and then a header (field 100) that uses the entry's index as the
        // request ID.
        let mut entry = vec![field << 3 | 2];
        prost::encode_length_delimiter(data.len(), &mut entry).unwrap();
        entry.extend_from_slice(&data);
        let header = pb::RequestHeader {
            id: index,
            ..Default::default()
        };
        entry.extend_from_slice(&[0xa2, 0x06]);
        entry.extend_from_slice(&header.encode_length_delimited_to_vec());
        entries.push(Committed {
            index: LogIndex(index),
            term: TERM,
            kind: EntryKind::Normal,
            data: entry.into(),
        });
    }
    entries
}

/// All rows of all buckets.
fn rows(rig: &mut Rig) -> Vec<(&'static str, Bytes, Bytes)> {
    let buckets = schema::BUCKETS.into_iter();
    let rows = buckets.flat_map(|bucket| {
        rig.commit();
        let snapshot = rig.view().db.clone();
        let rows = schema::Rows::rows(&snapshot, bucket).unwrap();
        rows.into_iter().map(move |(key, value)| (bucket, key, value))
    });
    rows.collect()
}

fn keys_of_leases(rig: &Rig) -> Vec<(LeaseId, state_machine::Lease)> {
    rig.machine
        .leases()
        .iter()
        .map(|(id, lease)| (id, lease.clone()))
        .collect()
}

/// Regression test for etcd issue 18667.
#[test]
fn the_state_does_not_depend_on_whether_a_client_waits() {
    for rules in ["3.6.0", "3.7.0"] {
        let (mut asked, mut silent) = (Rig::new(ReleaseLine::V3_7), Rig::new(ReleaseLine::V3_7));
        for rig in [&mut asked, &mut silent] {
            rig.apply(version(rules), false).unwrap();
        }
        for mut entry in entries() {
            entry.index += 1;
            let answered = asked.machine.apply(&entry, |_| true).unwrap();
            let silent_result = silent.machine.apply(&entry, |_| false).unwrap();
            assert_eq!(
                answered.effects, silent_result.effects,
                "entry {} at {rules}",
                entry.index
            );
            assert!(answered.reply.is_some() && silent_result.reply.is_none());
        }
        assert_eq!(keys_of_leases(&asked), keys_of_leases(&silent), "at {rules}");
        assert_eq!(rows(&mut asked), rows(&mut silent), "at {rules}");
    }
}

/// Replaying entries after a restart must not grant or revoke leases a second time (etcd issue 11935).
#[test]
fn a_restart_anywhere_changes_nothing() {
    let entries = entries();
    let mut straight = Rig::new(ReleaseLine::V3_7);
    let mut restarted = Rig::new(ReleaseLine::V3_7);
    for (at, entry) in entries.iter().enumerate() {
        straight.machine.apply(entry, |_| false).unwrap();
        if at % 97 == 96 {
            restarted = restarted.restart(options(ReleaseLine::V3_7)).unwrap();
            assert_eq!(
                restarted.machine.store().consistent(),
                (LogIndex(at as u64), TERM)
            );
            // Replay entries from before the restart, which must have no effect.
            for old in &entries[at.saturating_sub(200)..at] {
                let replayed = restarted
                    .machine
                    .apply(old, |_| panic!("no client is looked up"))
                    .unwrap();
                assert!(replayed.reply.is_none() && replayed.effects.is_empty());
            }
        }
        restarted.machine.apply(entry, |_| false).unwrap();
    }
    assert_eq!(keys_of_leases(&straight), keys_of_leases(&restarted));
    assert_eq!(straight.machine.alarms(), restarted.machine.alarms());
    assert_eq!(rows(&mut straight), rows(&mut restarted));
}

fn version(ver: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        cluster_version_set: Some(membershippb::ClusterVersionSetRequest { ver: ver.into() }),
        ..Default::default()
    }
}

fn addition(id: u64, url: &str) -> ConfChange {
    let member = Member {
        id: MemberId(id),
        peer_urls: vec![url.into()],
        ..Member::default()
    };
    ConfChange {
        id: Some(1),
        r#type: Some(ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(id),
        context: Some(
            ChangeContext {
                member,
                is_promote: false,
            }
            .to_json()
            .into(),
        ),
    }
}

#[test]
fn entries_that_come_again_change_the_membership_only_in_memory() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    rig.apply_conf_change(addition(MEMBER.0, "http://localhost:2380"), false)
        .unwrap();
    rig.apply(version("3.6.0"), false).unwrap();
    rig.apply(version("3.7.0"), false).unwrap();
    let before = rows(&mut rig);
    let mut rig = rig.restart(options(ReleaseLine::V3_7)).unwrap();
    rig.index = LogIndex::ZERO;
    let replayed = rig
        .apply_conf_change(addition(MEMBER.0, "http://localhost:2380"), false)
        .unwrap();
    assert!(replayed.effects.is_empty());
    let replayed = rig.apply(version("3.6.0"), false).unwrap();
    assert!(matches!(&replayed.effects[..], [Effect::MembershipChanged(_)]));
    assert_eq!(rig.machine.membership().version, Some(Version::new(3, 6, 0)));
    assert_eq!(rows(&mut rig), before);
    rig.apply(version("3.7.0"), false).unwrap();
    assert_eq!(rig.machine.membership().version, Some(Version::new(3, 7, 0)));
}

/// A removed member must not reappear just because an old snapshot file still lists it (etcd issue 13196).
#[test]
fn a_data_file_without_members_gets_them_from_the_snapshot_and_the_wal() {
    let mut rig = Rig::new(ReleaseLine::V3_5);
    rig.apply_conf_change(addition(MEMBER.0, "http://localhost:2380"), false)
        .unwrap();
    rig.apply_conf_change(addition(10, "http://a:1"), false).unwrap();
    rig.apply_conf_change(addition(11, "http://a:1"), false).unwrap();
    let expected = rig.machine.membership().clone();
    let full = rows(&mut rig);
    for (key, _) in rig.rows(schema::MEMBERS) {
        rig.machine.store().backend().delete(schema::MEMBERS, &key);
    }
    let seed = Membership {
        members: [(MEMBER, expected.members[&MEMBER].clone())].into(),
        ..Membership::default()
    };
    let seeded = Options {
        seed: Some(seed),
        ..options(ReleaseLine::V3_5)
    };
    let mut rig = rig.restart(seeded.clone()).unwrap();
    assert_eq!(rig.machine.membership().members.len(), 1);
    // The membership from the snapshot file is that of entry 1, so replay the membership changes that came after it.
    rig.index = LogIndex(1);
    let added = rig.apply_conf_change(addition(10, "http://a:1"), false).unwrap();
    assert!(matches!(
        &added.effects[..],
        [Effect::ConfChange(_), Effect::MembershipChanged(_)]
    ));
    let refused = rig.apply_conf_change(addition(11, "http://a:1"), false).unwrap();
    let Effect::ConfChange(emptied) = &refused.effects[0] else {
        panic!("raft would accept no further change: {refused:?}");
    };
    assert_eq!(emptied.node_id, Some(0));
    assert_eq!(rig.machine.membership(), &expected);
    assert_eq!(rows(&mut rig), full);
    // Now that the data file lists members, the membership from the snapshot file (`Options::seed`) is ignored.
    let rig = rig.restart(seeded).unwrap();
    assert_eq!(rig.machine.membership(), &expected);
}

/// Regression test for etcd issue 19557.
#[test]
fn a_membership_repair_is_stored_in_the_data_file() {
    let mut rig = Rig::new(ReleaseLine::V3_5);
    rig.apply_conf_change(addition(MEMBER.0, "http://localhost:2380"), false)
        .unwrap();
    rig.apply_conf_change(addition(11, "http://b:1"), false).unwrap();
    let mut learner = addition(10, "http://a:1");
    learner.r#type = Some(ConfChangeType::ConfChangeAddLearnerNode as i32);
    learner.context = Some(r#"{"id":10,"peerURLs":["http://a:1"],"isLearner":true}"#.into());
    rig.apply_conf_change(learner, false).unwrap();
    let find = |rig: &Rig, voters: &[u64], learners: &[u64]| {
        let members = rig.machine.membership().members.values();
        let members = members.map(|member| (member.id, member.is_learner));
        let of = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        MembershipRepair::find(members, &of(voters), &of(learners))
    };
    let repair = |promoted: &[u64], zombies: &[u64]| MembershipRepair {
        promoted: promoted.iter().copied().map(MemberId).collect(),
        zombies: zombies.iter().copied().map(MemberId).collect(),
        outdated: Vec::new(),
    };
    assert!(find(&rig, &[MEMBER.0, 11], &[10]).is_empty());
    // If a member is a learner according to raft but a voter according to the data file, we leave it alone. No etcd
    // release is known to cause that state.
    assert!(find(&rig, &[MEMBER.0], &[10, 11]).is_empty());
    assert!(find(&rig, &[], &[]).is_empty());
    // Raft knows member 12, which the data file lacks. In that case promotions are still repaired, but no member is
    // removed.
    assert_eq!(find(&rig, &[MEMBER.0, 10, 12], &[]), repair(&[10], &[]));
    assert_eq!(find(&rig, &[MEMBER.0, 10], &[12]), repair(&[10], &[]));
    let both = find(&rig, &[MEMBER.0, 10], &[]);
    assert_eq!(both, repair(&[10], &[11]));
    rig.machine.repair_membership(&both);
    let expected = rig.machine.membership().clone();
    let rig = rig.restart(options(ReleaseLine::V3_5)).unwrap();
    assert_eq!(rig.machine.membership(), &expected);
    assert_eq!(expected.conf_state().voters, [10, MEMBER.0]);
    assert!(expected.conf_state().learners.is_empty());
    assert!(expected.removed.contains(&MemberId(11)));
}

#[test]
fn a_cluster_above_this_release_is_refused() {
    let mut rig = Rig::new(ReleaseLine::V3_7);
    rig.apply(version("3.7.0"), false).unwrap();
    let refused = rig.restart(options(ReleaseLine::V3_6)).err().unwrap();
    assert!(matches!(refused, Error::ClusterVersionAbove { .. }), "{refused}");
}

#[test]
fn keys_only_ranges_return_the_lease() {
    use api::etcdserverpb::{RangeRequest, RangeResponse};
    for line in [ReleaseLine::V3_5, ReleaseLine::V3_6, ReleaseLine::V3_7] {
        let mut rig = Rig::new(line);
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 100 };
        rig.apply(
            InternalRaftRequest {
                lease_grant: Some(grant),
                ..Default::default()
            },
            false,
        )
        .unwrap();
        let put = pb::PutRequest {
            key: "a".into(),
            value: "1".into(),
            lease: 7,
            ..Default::default()
        };
        rig.apply(
            InternalRaftRequest {
                put: Some(put),
                ..Default::default()
            },
            false,
        )
        .unwrap();
        let range = RangeRequest {
            key: "a".into(),
            keys_only: true,
            ..Default::default()
        };
        let reply = rig.apply(
            InternalRaftRequest {
                range: Some(range),
                ..Default::default()
            },
            true,
        );
        let response = RangeResponse::decode(reply.unwrap().reply.unwrap().result.unwrap()).unwrap();
        assert_eq!(
            (response.kvs[0].lease, response.kvs[0].value.len()),
            (7, 0),
            "{line:?}"
        );
    }
}
