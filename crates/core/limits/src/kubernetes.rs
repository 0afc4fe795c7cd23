//! How Kubernetes lays out its keys.

use std::ops::Range;

/// The API server writes this key before each compaction (k8s.io/apiserver: pkg/storage/etcd3/compact.go).
pub const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// It creates this namespace as soon as it starts, whereas its first compaction takes five minutes, and may be turned off.
const SYSTEM_NAMESPACES: [&[u8]; 2] = [
    b"/registry/namespaces/kube-system",
    b"/kubernetes.io/namespaces/kube-system",
];

/// The key prefixes under which Kubernetes and OpenShift store their objects.
const ROOTS: [&[u8]; 3] = [b"/registry/", b"/kubernetes.io/", b"/openshift.io/"];

/// Whether Kubernetes uses this store.
pub fn uses(reader: &mvcc::Reader<'_>) -> bool {
    let mut signs = [COMPACTION_KEY].into_iter().chain(SYSTEM_NAMESPACES);
    signs.any(|key| reader.info(key, reader.revision()).is_some())
}

/// Where the resource is in a key, including its last slash. It is usually one path segment. It has two for custom
/// resources, which begin with their API group (recognized by its dot), and for services, which are stored under
/// `services/specs` and `services/endpoints`.
pub fn resource(key: &[u8]) -> Option<Range<usize>> {
    let after_segment = |from: usize| Some(from + key[from..].iter().position(|byte| *byte == b'/')? + 1);
    let start = ROOTS.iter().find(|root| key.starts_with(root))?.len();
    let end = after_segment(start)?;
    let has_second = key[start..end].contains(&b'.') || &key[start..end] == b"services/";
    Some(start..after_segment(end).filter(|_| has_second).unwrap_or(end))
}

/// The name by which `kubectl` knows the resource of a key.
pub(crate) fn name(key: &[u8]) -> Option<String> {
    let range = resource(key)?;
    let path = key[range.start..range.end - 1].escape_ascii().to_string();
    Some(match (path.as_str(), path.split_once('/')) {
        ("minions", _) => "nodes".to_owned(),
        ("services/specs", _) => "services".to_owned(),
        ("services/endpoints", _) => "endpoints".to_owned(),
        (_, Some((group, plural))) => format!("{plural}.{group}"),
        (_, None) => path,
    })
}
