//! Requests for ranges of keys.

use api::etcdserverpb as pb;
use bytes::Bytes;
use client::prefix_end;
use console_values::shown;

/// The revision with which a request asks for the current state.
pub(crate) const NOW: i64 = 0;

/// The keys that a command's argument stands for. As with `get` and `del`, only `--prefix` makes it a prefix.
#[derive(Clone, Debug)]
pub enum Selection {
    /// Exactly this key.
    Key(String),
    /// All keys that begin with this.
    Prefix(String),
}

impl Selection {
    /// The key or the prefix.
    pub fn name(&self) -> &str {
        match self {
            Selection::Key(name) | Selection::Prefix(name) => name,
        }
    }

    /// The request for these keys as they were at `revision`.
    pub fn at(&self, revision: i64) -> pb::RangeRequest {
        match self {
            Selection::Key(key) => only(key.as_bytes(), revision),
            Selection::Prefix(prefix) => under(prefix.as_bytes(), revision),
        }
    }

    /// The request for these keys as they are now.
    pub fn now(&self) -> pb::RangeRequest {
        self.at(NOW)
    }

    /// The words that follow "deletion", as in "of app/config" or "under app/".
    pub fn place(&self) -> String {
        match self {
            Selection::Key(key) => format!("of {}", shown(key.as_bytes())),
            Selection::Prefix(prefix) if prefix.is_empty() => "in the cluster".to_owned(),
            Selection::Prefix(prefix) => format!("under {}", shown(prefix.as_bytes())),
        }
    }
}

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
