//! Tests transactions that are nested too deeply for prost to decode, but that etcd members can still write to the log.
//! Each one is applied, answered and dropped on a thread with the same stack size as the apply stage.

use std::thread;

use api::etcdserverpb as pb;
use api::version::ReleaseLine;
use bytes::Bytes;
use prost::Message;
use prost::encoding::encode_varint;
use state_machine::{APPLY_STACK_BYTES, EntryKind, Error, minimal_version, request_id};
use types::LogIndex;

use crate::common::Rig;

/// Wraps an encoded message in a field.
fn wrap(key: &[u8], inner: &[u8]) -> Vec<u8> {
    let mut outer = key.to_vec();
    encode_varint(inner.len() as u64, &mut outer);
    outer.extend_from_slice(inner);
    outer
}

/// Builds a log entry for a transaction sent by the user `root`. The transaction is nested `depth` levels deep, and the
/// innermost level puts the key `k`.
fn entry(depth: usize) -> Bytes {
    let put = wrap(&[0x12], &[0x0a, 1, b'k', 0x12, 1, b'v']);
    let mut txn = wrap(&[0x12], &put);
    for level in 0..depth {
        let inner = wrap(&[0x22], &txn);
        txn = match level % 2 {
            0 => wrap(&[0x12], &inner),
            // On odd levels, nest in the failure branch instead, behind a comparison that is false because its key
            // doesn't exist.
            _ => [wrap(&[0x0a], &[0x1a, 1, b'n', 0x20, 1]), wrap(&[0x1a], &inner)].concat(),
        };
    }
    let header = [&[0x08, 9, 0x12, 4][..], b"root", &[0x18, 100]].concat();
    [wrap(&[0x32], &txn), wrap(&[0xa2, 0x06], &header)]
        .concat()
        .into()
}

/// Switches authentication on, because the permission checks are recursive, too.
fn enable_auth(rig: &mut Rig) -> Result<(), Error> {
    let (name, role) = ("root".to_string(), "root".to_string());
    let user = pb::AuthUserAddRequest {
        name: name.clone(),
        hashed_password: "JDJhJA==".to_string(),
        ..Default::default()
    };
    let grant = pb::AuthUserGrantRoleRequest {
        user: name.clone(),
        role,
    };
    let mut requests = vec![pb::InternalRaftRequest::default(); 4];
    requests[0].auth_role_add = Some(pb::AuthRoleAddRequest { name });
    requests[1].auth_user_add = Some(user);
    requests[2].auth_user_grant_role = Some(grant);
    requests[3].auth_enable = Some(Default::default());
    for request in requests {
        let applied = rig.apply(request, false)?;
        assert_eq!(applied.refused, None);
    }
    assert!(rig.machine.auth().is_enabled());
    Ok(())
}

/// Applies `entry(depth)` on a thread with the same stack size as the apply stage. Returns the response, and 1 if the
/// key `k` exists afterwards or 0 if it doesn't.
fn apply(depth: usize) -> Result<(Bytes, i64), Error> {
    let run = move || {
        let mut rig = Rig::new(ReleaseLine::V3_7);
        enable_auth(&mut rig)?;
        let data = entry(depth);
        assert_eq!(request_id(&data), Some(9));
        minimal_version(LogIndex(1), EntryKind::Normal, &data)?;
        let entry = rig.entry(EntryKind::Normal, data);
        let applied = rig.machine.apply(&entry, |_| true)?;
        let answer = applied.reply.unwrap().result.unwrap();
        let view = rig.view();
        Ok((answer, view.reader().count(b"k", b"", view.revision)))
    };
    let stack = std::env::var("STATE_STACK").map_or(APPLY_STACK_BYTES, |n| n.parse().expect("a number"));
    let thread = thread::Builder::new().stack_size(stack).spawn(run);
    thread.unwrap().join().unwrap()
}

#[test]
fn deep_txns_are_applied_and_answered() {
    for depth in [0, 10, 48, 49, 60, 127, 4_999, 10_000] {
        let (answer, count) = apply(depth).unwrap();
        assert_eq!(count, 1, "{depth}");
        if depth < 20 {
            let mut answer = pb::TxnResponse::decode(answer).unwrap();
            for _ in 0..depth {
                let response = answer.responses.pop().unwrap().response;
                let Some(pb::response_op::Response::ResponseTxn(inner)) = response else {
                    panic!("{response:?}");
                };
                answer = inner;
            }
            assert_eq!(answer.responses.len(), 1);
        }
    }
}

#[test]
fn a_txn_above_the_nesting_limit_is_rejected() {
    let refused = apply(10_001).err().unwrap();
    assert!(matches!(refused, Error::Undecodable { .. }), "{refused}");
}
