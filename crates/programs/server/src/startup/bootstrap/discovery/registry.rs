//! The keys and values that a discovery service holds for a new cluster: its size, and the members in the order of
//! their registration.
//!
//! etcd: server/etcdserver/api/v3discovery/discovery.go.

use member::InitialMember;
use types::{MemberId, Revision};

use crate::startup::bootstrap::initial_cluster;

const PREFIX: &str = "/_etcd/registry";

/// The key with the size of the cluster.
pub fn size_key(token: &str) -> String {
    join(&[PREFIX, token, "_config/size"])
}

/// The prefix of the members' keys.
pub fn members_prefix(token: &str) -> String {
    join(&[PREFIX, token, "members"])
}

/// The key of a member.
pub fn member_key(token: &str, member_id: MemberId) -> String {
    join(&[PREFIX, token, "members", &format!("{member_id:x}")])
}

/// Joins the parts into a normalized absolute path, like Go's `path.Join`.
fn join(parts: &[&str]) -> String {
    let mut names: Vec<&str> = Vec::new();
    for name in parts.iter().flat_map(|part| part.split('/')) {
        match name {
            "" | "." => {}
            ".." => {
                names.pop();
            }
            name => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

/// The registration of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: String,
    /// The member's URLs, as `name=url,name=url`.
    pub value: String,
    /// The create revision of the key.
    pub created: Revision,
}

impl Entry {
    /// Creates an entry, trimming whitespace from the key and the value.
    pub fn new(key: &[u8], value: &[u8], created: Revision) -> Entry {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Entry {
            key: text(key),
            value: text(value),
            created,
        }
    }
}

/// The registered members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    token: String,
    /// In the order of registration.
    entries: Vec<Entry>,
}

impl Registry {
    pub fn new(token: &str) -> Registry {
        Registry {
            token: token.to_owned(),
            entries: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Adds a registration.
    ///
    /// # Errors
    /// If the registration is invalid.
    pub fn add(&mut self, entry: Entry) -> Result<(), &'static str> {
        if !entry.key.starts_with(&members_prefix(&self.token)) {
            return Err("invalid peer registry key");
        }
        // This also rejects a deleted key, whose value is empty.
        if !entry.value.contains('=') {
            return Err("invalid peer info returned from discovery service");
        }
        if self.entries.iter().any(|known| known.key == entry.key) {
            return Err("found duplicate peer from discovery service");
        }
        let at = self
            .entries
            .partition_point(|known| known.created < entry.created);
        self.entries.insert(at, entry);
        Ok(())
    }

    /// Whether the member is among the first `size` members to register, or would be if it registered now.
    pub fn has_room_for(&self, member_id: MemberId, size: usize) -> bool {
        let key = member_key(&self.token, member_id);
        let place = self.entries.iter().position(|entry| entry.key == key);
        place.unwrap_or(self.entries.len()) < size
    }

    /// The first `size` members in the format of `--initial-cluster`.
    pub fn cluster(&self, size: usize) -> String {
        let first = self.entries.iter().take(size);
        let values: Vec<&str> = first.map(|entry| entry.value.as_str()).collect();
        values.join(",")
    }

    /// The first `size` members.
    pub fn members(&self, size: usize) -> Result<Vec<InitialMember>, &'static str> {
        initial_cluster(&self.cluster(size)).map_err(|_| "discovery: invalid peer URL")
    }
}

/// Parses the size of the cluster.
pub fn read_size(value: &[u8]) -> Option<usize> {
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    usize::try_from(number).ok().filter(|size| *size > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: u64, value: &str, created: i64) -> Entry {
        Entry::new(
            member_key("t", MemberId(id)).as_bytes(),
            value.as_bytes(),
            Revision(created),
        )
    }

    #[test]
    fn keys_match_etcd() {
        assert_eq!(size_key("t"), "/_etcd/registry/t/_config/size");
        assert_eq!(members_prefix("t"), "/_etcd/registry/t/members");
        assert_eq!(member_key("t", MemberId(0xab)), "/_etcd/registry/t/members/ab");
        assert_eq!(size_key("/a//b/../c/"), "/_etcd/registry/a/c/_config/size");
    }

    #[test]
    fn a_size_is_a_number_above_zero() {
        for (value, expect) in [
            ("3", Some(3)),
            ("+3", Some(3)),
            ("0", None),
            ("-1", None),
            ("3 ", None),
            ("", None),
            ("x", None),
        ] {
            assert_eq!(read_size(value.as_bytes()), expect, "{value:?}");
        }
    }

    #[test]
    fn the_first_members_to_register_form_the_cluster() {
        let mut registry = Registry::new("t");
        for member in [
            entry(1, "a=http://a:1", 7),
            entry(2, " b=http://b:1,b=http://b:2\n", 5),
            entry(3, "c=http://c:1", 9),
        ] {
            registry.add(member).unwrap();
        }
        assert_eq!(registry.cluster(2), "b=http://b:1,b=http://b:2,a=http://a:1");
        let names: Vec<String> = registry.members(3).unwrap().into_iter().map(|m| m.name).collect();
        assert_eq!(names, ["b", "a", "c"]);
        for (id, size, expect) in [
            (3, 2, false),
            (3, 3, true),
            (9, 3, false),
            (9, 4, true),
            (2, 1, true),
        ] {
            assert_eq!(
                registry.has_room_for(MemberId(id), size),
                expect,
                "{id} of {size}"
            );
        }
    }

    #[test]
    fn invalid_registrations_are_refused() {
        let mut registry = Registry::new("t");
        registry.add(entry(1, "a=http://a:1", 1)).unwrap();
        for (entry, error) in [
            (
                entry(1, "a=http://x:1", 2),
                "found duplicate peer from discovery service",
            ),
            (
                entry(2, "", 2),
                "invalid peer info returned from discovery service",
            ),
            (
                Entry::new(b"/x", b"a=b", Revision(2)),
                "invalid peer registry key",
            ),
        ] {
            assert_eq!(registry.add(entry), Err(error));
        }
        registry.add(entry(2, "b=nonsense", 2)).unwrap();
        assert_eq!(registry.members(2), Err("discovery: invalid peer URL"));
    }
}
