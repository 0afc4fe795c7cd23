//! Which keys must not get an old value back. Writing one to the key of a lock or an election, for example, could give
//! it a second holder, or one that never lets go.

use std::fmt;

use api::mvccpb::KeyValue;
use console_values::{KUBERNETES_ROOTS, Value};

/// Why a key is left alone. It is displayed as a clause, such as "its lease has ended".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// It belongs to a lock or an election.
    Lock,
    /// It had one lease, and now has another.
    OtherLease,
    /// Its lease has ended. We never drop the lease instead, because a lock without one blocks other clients forever.
    LeaseEnded,
    /// Only its lease has changed, and the user wants no overwrites.
    LeaseChanged,
    /// Its value has changed, and the user wants no overwrites.
    NewerValue,
    /// It is a Kubernetes object that was marked for deletion, and would be deleted again.
    Terminating,
    /// The prefix that covers it evidently lacks its separator.
    Neighbour,
    /// It has changed since the plan was made.
    Changed,
    /// The member refuses it because of its size.
    TooLarge,
    /// The user may not write it.
    Denied,
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Skip::Lock => "it belongs to a lock or an election",
            Skip::OtherLease => "another lease holds it now",
            Skip::LeaseEnded => "its lease has ended",
            Skip::LeaseChanged => "its lease has changed (see --overwrite)",
            Skip::NewerValue => "it has a newer value (see --overwrite)",
            Skip::Terminating => "it was already being deleted",
            Skip::Neighbour => "its name only begins like the prefix",
            Skip::Changed => "it changed after the preview",
            Skip::TooLarge => "it is too large for the member's --max-request-bytes",
            Skip::Denied => "you may not write it",
        })
    }
}

/// Why `old` must not be written again, given the key as it is `now`. This assumes that the old lease is alive, because
/// the member refuses the write otherwise.
pub fn obstacle(old: &KeyValue, now: Option<&KeyValue>) -> Option<Skip> {
    match now {
        _ if is_locked(old, now) => Some(Skip::Lock),
        // Many libraries use a single key as a lock, which has the lease of its current holder.
        Some(now) if old.lease != 0 && now.lease != 0 && now.lease != old.lease => Some(Skip::OtherLease),
        _ if is_doomed(old) && !now.is_some_and(is_doomed) => Some(Skip::Terminating),
        _ => None,
    }
}

/// Whether writing `wanted` would meddle with a lock or an election, given the key as it is `now`.
pub fn is_locked(wanted: &KeyValue, now: Option<&KeyValue>) -> bool {
    is_held(wanted) || now.is_some_and(is_held)
}

/// Whether two versions of a key have the same value, and either both expire or neither does. The lease IDs may differ,
/// as they do after the key's owner has registered again.
pub(crate) fn is_same(one: &KeyValue, other: &KeyValue) -> bool {
    one.value == other.value && (one.lease == 0) == (other.lease == 0)
}

/// The part of a key after one of the usual values of the API server's `--etcd-prefix`.
pub(crate) fn kubernetes_path(key: &[u8]) -> Option<&[u8]> {
    KUBERNETES_ROOTS
        .iter()
        .find_map(|root| key.strip_prefix(root.as_bytes()))
}

/// The fields of a Kubernetes object, or null if it is encrypted or of an unknown format.
pub(crate) fn decode(kv: &KeyValue) -> serde_json::Value {
    Value::revealed(&kv.key, &kv.value).document().unwrap_or_default()
}

/// Whether this is a Kubernetes object that has been marked for deletion.
pub(crate) fn is_doomed(kv: &KeyValue) -> bool {
    kubernetes_path(&kv.key).is_some() && is_terminating(&decode(kv))
}

pub(crate) fn is_terminating(fields: &serde_json::Value) -> bool {
    !fields["metadata"]["deletionTimestamp"].is_null()
}

/// Whether a key is a Kubernetes Lease, or is named after its lease, which is how etcd's client libraries queue.
pub(crate) fn is_lock(key: &[u8], lease: i64) -> bool {
    is_kubernetes_lease(key) || is_named_after(key, lease)
}

fn is_kubernetes_lease(key: &[u8]) -> bool {
    KUBERNETES_ROOTS
        .iter()
        .filter_map(|root| key.strip_prefix(root.as_bytes())?.strip_prefix(b"leases/"))
        .any(|path| path.contains(&b'/'))
}

/// Whether a key's last segment is the lease ID, in hexadecimal or in decimal.
fn is_named_after(key: &[u8], lease: i64) -> bool {
    let name = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    lease != 0 && (name == format!("{lease:x}").as_bytes() || name == lease.to_string().as_bytes())
}

/// Whether a key is a lock or records a leader. Unlike [`is_lock`], this also looks at the value, so it finds Leases under
/// another `--etcd-prefix`, and the objects in which older Kubernetes controllers record their leader.
fn is_held(kv: &KeyValue) -> bool {
    if is_lock(&kv.key, kv.lease) {
        return true;
    }
    // The key of an object ends in resource/namespace/name.
    let resource = kv.key.rsplit(|byte| *byte == b'/').nth(2);
    matches!(resource, Some(b"leases" | b"configmaps" | b"endpoints")) && names_a_leader(&decode(kv))
}

fn names_a_leader(object: &serde_json::Value) -> bool {
    object["spec"]["holderIdentity"].is_string()
        || object["metadata"]["annotations"]["control-plane.alpha.kubernetes.io/leader"].is_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_elections_and_doomed_objects_are_left_alone() {
        let held = r#"{"spec":{"holderIdentity":"a"}}"#;
        let doomed = r#"{"metadata":{"deletionTimestamp":"x"}}"#;
        for (key, old, now, expected) in [
            ("app/a", ("1", 0), None, None),
            ("app/a", ("1", 26), None, None),
            ("app/a", ("1", 26), Some(("2", 26)), None),
            ("app/a", ("1", 26), Some(("2", 0)), None),
            ("app/a", ("1", 0), Some(("2", 27)), None),
            ("app/a", ("1", 26), Some(("2", 27)), Some(Skip::OtherLease)),
            ("job/1a", ("", 26), None, Some(Skip::Lock)),
            ("job/26", ("", 26), None, Some(Skip::Lock)),
            ("job/1a", ("", 0), None, None),
            ("job/1a", ("", 0), Some(("leader", 26)), Some(Skip::Lock)),
            ("/registry/leases/shop/a", (held, 0), None, Some(Skip::Lock)),
            ("/other/leases/shop/a", (held, 0), None, Some(Skip::Lock)),
            (
                "/other/leases/shop/a",
                ("{}", 0),
                Some((held, 0)),
                Some(Skip::Lock),
            ),
            (
                "/registry/secrets/shop/a",
                (doomed, 0),
                None,
                Some(Skip::Terminating),
            ),
            (
                "/registry/secrets/shop/a",
                (doomed, 0),
                Some(("{}", 0)),
                Some(Skip::Terminating),
            ),
            ("app/a", (doomed, 0), None, None),
        ] {
            let kv = |(value, lease): (&'static str, i64)| KeyValue {
                key: key.into(),
                value: value.into(),
                lease,
                ..Default::default()
            };
            assert_eq!(
                obstacle(&kv(old), now.map(kv).as_ref()),
                expected,
                "{key} {old:?} {now:?}"
            );
        }
    }
}
