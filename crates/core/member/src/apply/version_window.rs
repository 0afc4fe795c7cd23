//! Tracks the oldest etcd release that can read the WAL entries after the newest snapshot. A downgrade may only migrate
//! the data file once the target release can replay all of those entries.

use std::collections::BTreeMap;

use api::version::Version;
use bytes::Bytes;
use state_machine::EntryKind;
use state_machine::author::has_field;
use types::LogIndex;

/// The first byte of an entry whose encoding begins with the request header. Only auth and cluster requests are encoded
/// that way, and they are the only requests that can need a newer etcd release. Entries that begin with another byte
/// can therefore be skipped without decoding.
const HEADER_FIRST: u8 = 0xa2;
/// The field of `InternalRaftRequest` that sets the cluster version.
const CLUSTER_VERSION_SET: u64 = 1300;

/// Tracks the oldest etcd release that can read the entries in the WAL. A release can't start if the WAL has entries
/// that are too new for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct VersionWindow {
    /// For each etcd release, the index of the last entry that older releases cannot read.
    last_needed: BTreeMap<Version, LogIndex>,
    /// The last entry that sets the cluster version.
    pub(crate) version_set_at: LogIndex,
}

impl VersionWindow {
    /// Records which release is needed to read an entry.
    pub(crate) fn observe(&mut self, index: LogIndex, kind: EntryKind, data: &Bytes) {
        if data.first() != Some(&HEADER_FIRST) {
            return;
        }
        if has_field(data, &[CLUSTER_VERSION_SET]) {
            self.version_set_at = index;
        }
        // An entry that cannot be decoded will be refused when it is applied.
        if let Ok(version) = state_machine::minimal_version(index, kind, data) {
            self.last_needed.insert(version.minor_only(), index);
        }
    }

    /// The oldest release that can read all entries after `snapshot_index`
    /// (etcd: server/storage/wal/version.go, MinimalEtcdVersion).
    pub(crate) fn minimal_version(&self, snapshot_index: LogIndex) -> Version {
        let needed = self
            .last_needed
            .iter()
            .rev()
            .find(|&(_, &index)| index > snapshot_index);
        needed.map_or(api::version::MIN_CLUSTER_VERSION, |(&version, _)| version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::etcdserverpb::{DowngradeVersionTestRequest, InternalRaftRequest, PutRequest, RequestHeader};
    use prost::Message;

    #[test]
    fn entries_before_the_snapshot_do_not_count() {
        let header = Some(RequestHeader {
            id: 1,
            ..RequestHeader::default()
        });
        let test = InternalRaftRequest {
            header: header.clone(),
            downgrade_version_test: Some(DowngradeVersionTestRequest {
                ver: "3.7.0".to_owned(),
            }),
            ..InternalRaftRequest::default()
        };
        let put = InternalRaftRequest {
            header,
            put: Some(PutRequest::default()),
            ..InternalRaftRequest::default()
        };
        let mut window = VersionWindow::default();
        window.observe(LogIndex(5), EntryKind::Normal, &test.encode_to_vec().into());
        window.observe(LogIndex(6), EntryKind::Normal, &put.encode_to_vec().into());
        assert_eq!(window.minimal_version(LogIndex(4)), Version::new(3, 7, 0));
        assert_eq!(window.minimal_version(LogIndex(5)), Version::new(3, 0, 0));
    }
}
