//! Keeps clients from getting around a fence through a member that doesn't know of it, such as a read replica or etcd.

use raft::{Entry, EntryKind, Message, MessageKind};
use state_machine::author::{HEADER, has_field};

/// The field of `InternalRaftRequest` with which a member announces itself.
const CLUSTER_MEMBER_ATTR_SET: u64 = 1301;
/// The field for a login, which changes no data, and which an operator needs in order to save what a fenced cluster has.
const AUTHENTICATE: u64 = 1012;

/// Removes the client requests from a message to a fenced member, and returns whether raft may see the rest. Members must
/// still be able to start and to check their leader's history.
pub(super) fn admits(message: &mut Message) -> bool {
    match message.kind {
        MessageKind::Propose => {
            message.entries.retain(is_harmless);
            !message.entries.is_empty()
        }
        MessageKind::ReadIndex => crate::leader_check::is_probe(message),
        _ => true,
    }
}

fn is_harmless(entry: &Entry) -> bool {
    let has = |field| has_field(&entry.data, &[field]);
    // A member of a 3.5 cluster announces itself with a request of the v2 API, which has no header.
    entry.kind == EntryKind::Normal && (!has(HEADER) || has(CLUSTER_MEMBER_ATTR_SET) || has(AUTHENTICATE))
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::request_op::Request;
    use api::etcdserverpb::{InternalRaftRequest, RequestOp, TxnRequest};
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_transaction_is_stopped_however_deeply_it_is_nested() {
        let nest = |inner| TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestTxn(inner)),
            }],
            ..Default::default()
        };
        let passes = |change: &dyn Fn(&mut InternalRaftRequest)| {
            let mut request = InternalRaftRequest {
                header: Some(Default::default()),
                ..Default::default()
            };
            change(&mut request);
            is_harmless(&Entry {
                data: request.encode_to_vec().into(),
                ..Default::default()
            })
        };
        for depth in [0, 60] {
            let txn = (0..depth).fold(TxnRequest::default(), |inner, _| nest(inner));
            assert!(!passes(&|request| request.txn = Some(txn.clone())), "{depth}");
        }
        assert!(passes(&|request| request.authenticate = Some(Default::default())));
        assert!(passes(&|request| {
            request.cluster_member_attr_set = Some(Default::default());
        }));
    }
}
