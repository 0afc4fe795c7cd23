//! Keeps clients from getting around a fence through a member that doesn't know of it, such as a read replica or etcd.

use api::etcdserverpb::InternalRaftRequest;
use prost::Message as _;
use raft::{Entry, EntryKind, Message, MessageKind};

/// Removes the client requests from a message to a fenced member, and returns whether raft may see the rest. Members must
/// still be able to start and to check their leader's history.
pub(super) fn admits(message: &mut Message) -> bool {
    match message.kind {
        MessageKind::Propose => {
            message.entries.retain(is_harmless);
            !message.entries.is_empty()
        }
        MessageKind::ReadIndex => crate::history::is_probe(message),
        _ => true,
    }
}

fn is_harmless(entry: &Entry) -> bool {
    // A member of a 3.5 cluster announces itself with a request of the v2 API, which doesn't decode as this type.
    entry.kind == EntryKind::Normal
        && InternalRaftRequest::decode(entry.data.clone())
            .ok()
            .is_none_or(|request| request.header.is_none() || request.cluster_member_attr_set.is_some())
}
