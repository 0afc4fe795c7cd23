//! The requests that tests propose most often.

use api::etcdserverpb::{
    CompactionRequest, InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};

pub fn put(key: &str, value: impl Into<Vec<u8>>) -> InternalRaftRequest {
    InternalRaftRequest {
        put: Some(PutRequest {
            key: key.to_owned().into(),
            value: value.into().into(),
            ..PutRequest::default()
        }),
        ..InternalRaftRequest::default()
    }
}

/// A put for tests that only care about the size of the value.
pub fn put_sized(key: &str, value_bytes: usize) -> InternalRaftRequest {
    put(key, vec![b'x'; value_bytes])
}

pub fn grant(id: i64, ttl: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_grant: Some(LeaseGrantRequest { id, ttl }),
        ..InternalRaftRequest::default()
    }
}

pub fn revoke(id: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_revoke: Some(LeaseRevokeRequest { id }),
        ..InternalRaftRequest::default()
    }
}

pub fn compaction(revision: i64, physical: bool) -> InternalRaftRequest {
    InternalRaftRequest {
        compaction: Some(CompactionRequest { revision, physical }),
        ..InternalRaftRequest::default()
    }
}
