//! Requests for ranges of keys.

use api::etcdserverpb as pb;
use bytes::Bytes;
use client::prefix_end;

/// The request for all keys that begin with `prefix`, as of `revision` or, if that is 0, as of now.
pub fn under(prefix: &[u8], revision: i64) -> pb::RangeRequest {
    let (key, range_end) = match prefix {
        [] => (vec![0], vec![0]),
        _ => (prefix.to_vec(), prefix_end(prefix)),
    };
    pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        revision,
        ..Default::default()
    }
}

/// The request for a single key.
pub fn only(key: &[u8], revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::copy_from_slice(key),
        revision,
        ..Default::default()
    }
}

/// The key that follows `key` in sort order.
pub fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Says where the keys with a prefix are, as in "under app/".
pub fn place(prefix: &str) -> String {
    match prefix {
        "" => "in the cluster".to_owned(),
        _ => format!("under {}", console_values::shown(prefix.as_bytes())),
    }
}
