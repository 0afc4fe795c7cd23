//! How Kubernetes lays out its keys.

use std::ops::Range;

/// The API server writes this key before each compaction (k8s.io/apiserver: pkg/storage/etcd3/compact.go).
pub const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// Kubernetes limits the names of groups and resources, and so do we, because errors quote them.
const PREFIX_BYTES_MAX: usize = 400;
/// How many lookups we spend on finding the resources under each root.
const LOOKUPS_MAX: usize = 5000;

/// The key prefixes under which Kubernetes and OpenShift store their objects.
const ROOTS: [&[u8]; 3] = [b"/registry/", b"/kubernetes.io/", b"/openshift.io/"];

/// Whether Kubernetes uses this store.
pub fn uses(reader: &mvcc::Reader<'_>) -> bool {
    reader.info(COMPACTION_KEY, reader.revision()).is_some()
}

/// Whether a key holds the Lease with which a node shows that it is alive.
pub(crate) fn is_node_lease(key: &[u8]) -> bool {
    let mut paths = ROOTS.iter().filter_map(|root| key.strip_prefix(*root));
    paths.any(|path| path.starts_with(b"leases/kube-node-lease/"))
}

/// The prefix that a key shares with all objects of its resource.
pub(crate) fn prefix_of(key: &[u8]) -> Option<&[u8]> {
    let beginning = &key[..key.len().min(PREFIX_BYTES_MAX)];
    Some(&key[..resource(beginning)?.end])
}

/// The prefixes of the resources that have objects.
pub(crate) fn prefixes(reader: &mvcc::Reader<'_>) -> Vec<Vec<u8>> {
    let mut prefixes = Vec::new();
    for root in ROOTS {
        let end = mvcc::after_prefix(root).expect("a root ends with a slash");
        let mut from = Some(root.to_vec());
        for _ in 0..LOOKUPS_MAX {
            let Some(start) = from.take() else { break };
            reader.visit(&start, &end, reader.revision(), |key, _| {
                // Skip the rest of the resource, or only this key if it belongs to none.
                from = match prefix_of(key) {
                    Some(prefix) => {
                        prefixes.push(prefix.to_vec());
                        mvcc::after_prefix(prefix)
                    }
                    None => Some([key, &[0]].concat()),
                };
                false
            });
        }
    }
    prefixes
}

/// Where the resource is in a key, including its last slash. It is usually one path segment. It has two for custom
/// resources, which begin with their API group (recognized by its dot), and for services, which are stored under
/// `services/specs` and `services/endpoints`.
pub fn resource(key: &[u8]) -> Option<Range<usize>> {
    let after_segment = |from: usize| Some(from + key[from..].iter().position(|byte| *byte == b'/')? + 1);
    let start = ROOTS.iter().find(|root| key.starts_with(root))?.len();
    let end = after_segment(start)?;
    let first = &key[start..end];
    let has_second = first.contains(&b'.') || first == b"services/";
    if has_second && let Some(second_end) = after_segment(end) {
        return Some(start..second_end);
    }
    Some(start..end)
}

/// The name by which `kubectl` knows the resource of a key.
pub(crate) fn name(key: &[u8]) -> Option<String> {
    let range = resource(key)?;
    let path = key[range.start..range.end - 1].escape_ascii().to_string();
    Some(match (path.as_str(), path.split_once('/')) {
        ("minions", _) => "nodes".to_owned(),
        ("controllers", _) => "replicationcontrollers".to_owned(),
        ("services/specs", _) => "services".to_owned(),
        ("services/endpoints", _) => "endpoints".to_owned(),
        (_, Some((group, plural))) => format!("{plural}.{group}"),
        (_, None) => path,
    })
}
