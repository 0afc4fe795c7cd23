//! The storage version, which says which etcd release line's schema a data file uses, and migrations between versions.
//!
//! Migrations are simple, because the schemas of 3.5, 3.6 and 3.7 differ only in the `meta/storageVersion` row, which
//! 3.5 lacks. Each member maintains this row for itself, so it is neither replicated nor hashed. etcd:
//! server/storage/schema/{schema,migration}.go.

use api::version::{ReleaseLine, Version};
use types::Term;

use super::{META, Rows, consistent_index};
use crate::{Backend, Error};

pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
const V3_5: Version = Version::new(3, 5, 0);
const V3_6: Version = Version::new(3, 6, 0);

/// The reason why a migration is impossible. The messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedVersion {
    /// This release line has no migration from or to the version.
    #[error("version \"{0}\" is not supported")]
    Unknown(Version),
    /// The major versions differ.
    #[error("changing major storage version is not supported")]
    Major,
}

/// Determines the storage version of a data file.
///
/// A file that has a raft term but no version row is from 3.5. If both are missing, this returns `None`, which means
/// that the file is from 3.4 or older, or that no entry has been applied yet.
pub fn storage_version(rows: &impl Rows) -> Result<Option<Version>, Error> {
    if let Some(stored) = stored_version(rows)? {
        return Ok(Some(stored));
    }
    let (_, term) = consistent_index(rows)?;
    Ok((term != Term::ZERO).then_some(V3_5))
}

/// Reads the storage version row, which only 3.6 and later releases write.
pub fn stored_version(rows: &impl Rows) -> Result<Option<Version>, Error> {
    super::version_row(rows, META, STORAGE_VERSION)
}

/// Stores the storage version.
pub fn put_storage_version(backend: &mut Backend, version: Version) {
    backend.put(META, STORAGE_VERSION, version.to_string().as_bytes());
}

/// Lists the storage versions that a migration from `current` to `target` passes through, ending with `target`. `line`
/// is the etcd release that this member emulates, and versions newer than that release are an error.
pub fn migration(
    current: Version,
    target: Version,
    line: ReleaseLine,
) -> Result<Vec<Version>, UnsupportedVersion> {
    let current = current.minor_only();
    let target = target.minor_only();
    if current.major != target.major {
        return Err(UnsupportedVersion::Major);
    }
    let mut steps = Vec::new();
    let mut at = current;
    while at != target {
        let up = at.minor < target.minor;
        // Each step between two adjacent versions is defined by the newer version, whichever direction we migrate in.
        // That version therefore has to be one that we support.
        let owner = Version::new(at.major, at.minor + u32::from(up), 0);
        if owner < V3_6 || owner > line.version() || owner.major != V3_6.major {
            return Err(UnsupportedVersion::Unknown(owner));
        }
        at.minor = if up { at.minor + 1 } else { at.minor - 1 };
        steps.push(at);
    }
    Ok(steps)
}

/// Migrates the rows from `current` to `target`. Before a downgrade, the caller must check that the WAL has no
/// entries that need the newer version.
pub fn migrate(
    backend: &mut Backend,
    current: Version,
    target: Version,
    line: ReleaseLine,
) -> Result<(), UnsupportedVersion> {
    for step in migration(current, target, line)? {
        if step < V3_6 {
            backend.delete(META, STORAGE_VERSION);
        } else {
            put_storage_version(backend, step);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrations_have_the_same_steps_as_in_etcd() {
        let check = |from: &str, to: &str, line: ReleaseLine, expected: Result<&[&str], &str>| {
            let steps = migration(from.parse().unwrap(), to.parse().unwrap(), line);
            let steps = steps.map(|steps| steps.iter().map(Version::to_string).collect::<Vec<_>>());
            let expected = expected.map(|steps| steps.iter().map(|step| (*step).to_string()).collect());
            assert_eq!(
                steps.map_err(|error| error.to_string()),
                expected.map_err(str::to_string),
                "{from} to {to}"
            );
        };
        let six = ReleaseLine::V3_6;
        let seven = ReleaseLine::V3_7;
        check("3.7.0", "3.7.1", seven, Ok(&[]));
        check("3.5.0", "3.7.0", seven, Ok(&["3.6.0", "3.7.0"]));
        check("3.7.0", "3.5.0", seven, Ok(&["3.6.0", "3.5.0"]));
        check("3.5.0", "3.6.0", six, Ok(&["3.6.0"]));
        check("3.6.0", "3.5.0", six, Ok(&["3.5.0"]));
        check("3.7.0", "3.6.0", six, Err("version \"3.7.0\" is not supported"));
        check("3.8.0", "3.7.0", seven, Err("version \"3.8.0\" is not supported"));
        check("3.4.0", "3.7.0", seven, Err("version \"3.5.0\" is not supported"));
        check("3.6.0", "3.4.0", seven, Err("version \"3.5.0\" is not supported"));
        check(
            "4.0.0",
            "3.7.0",
            seven,
            Err("changing major storage version is not supported"),
        );
    }
}
