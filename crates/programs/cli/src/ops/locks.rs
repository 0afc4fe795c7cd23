//! Recognizes the keys of locks and elections. Writing an old value to one of them could give it a second holder.

use api::mvccpb::KeyValue;
use console_values::{KUBERNETES_ROOTS, Value};

/// The reason for skipping such a key.
pub(super) const OF_LOCK: &str = "it belongs to a lock or an election";

/// Whether a key is a Kubernetes Lease, or is named after its lease, which is how etcd's client libraries queue.
pub(super) fn is_lock(key: &[u8], lease: i64) -> bool {
    let name = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let mut paths = KUBERNETES_ROOTS
        .iter()
        .filter_map(|root| key.strip_prefix(root.as_bytes())?.strip_prefix(b"leases/"));
    paths.any(|path| path.contains(&b'/'))
        || lease != 0
            && [format!("{lease:x}"), lease.to_string()]
                .iter()
                .any(|id| id.as_bytes() == name)
}

/// Like [`is_lock`], for a key that exists. Its value also gives away a Lease under another `--etcd-prefix`, and the
/// objects in which older Kubernetes controllers record their leader.
pub(super) fn is_held(kv: &KeyValue) -> bool {
    let resource = kv.key.rsplit(|byte| *byte == b'/').nth(2);
    is_lock(&kv.key, kv.lease)
        || matches!(resource, Some(b"leases" | b"configmaps" | b"endpoints"))
            && Value::revealed(&kv.key, &kv.value)
                .document()
                .is_some_and(|object| {
                    object["spec"]["holderIdentity"].is_string()
                        || object["metadata"]["annotations"]["control-plane.alpha.kubernetes.io/leader"]
                            .is_string()
                })
}
