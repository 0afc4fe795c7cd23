//! Version numbers, and the etcd release lines that Mainstay can emulate.

use std::fmt;
use std::str::FromStr;

/// A version `X.Y.Z`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
    /// The patch version, which is always 0 in cluster and storage versions.
    pub patch: u32,
}

impl Version {
    /// The version `major.minor.patch`.
    pub const fn new(major: u32, minor: u32, patch: u32) -> Version {
        Version { major, minor, patch }
    }

    /// Returns this version with the patch number set to 0, as cluster and storage versions require.
    pub const fn minor_only(self) -> Version {
        Version { patch: 0, ..self }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The error for a string that is not a version `X.Y.Z`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseVersionError(String);

impl fmt::Display for ParseVersionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a version of the form X.Y.Z", self.0)
    }
}

impl std::error::Error for ParseVersionError {}

impl FromStr for Version {
    type Err = ParseVersionError;

    /// Parses `X.Y.Z`, and ignores a suffix such as `-pre` or `+build`.
    fn from_str(text: &str) -> Result<Version, ParseVersionError> {
        let error = || ParseVersionError(text.chars().take(64).collect());
        let numbers = text.split(['-', '+']).next().unwrap_or_default();
        let mut parts = numbers.split('.').map(|part| {
            if part.is_empty() || !part.bytes().all(|b| b.is_ascii_digit()) {
                return Err(error());
            }
            part.parse::<u32>().map_err(|_| error())
        });
        let mut next = || parts.next().unwrap_or_else(|| Err(error()));
        let version = Version::new(next()?, next()?, next()?);
        if parts.next().is_some() {
            return Err(error());
        }
        Ok(version)
    }
}

/// The etcd release line that a member emulates (`--emulated-version`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReleaseLine {
    /// etcd 3.5.
    V3_5,
    /// etcd 3.6.
    V3_6,
    /// etcd 3.7, the default.
    #[default]
    V3_7,
}

impl ReleaseLine {
    /// The release line to emulate in a cluster of this version, clamped to the lines that we support.
    pub fn of(cluster: Version) -> ReleaseLine {
        let lines = [ReleaseLine::V3_6, ReleaseLine::V3_7];
        let reached = lines.into_iter().rfind(|line| line.version() <= cluster);
        reached.unwrap_or(ReleaseLine::V3_5)
    }

    /// The full etcd version that a member reports when it emulates this release line.
    pub const fn release(self) -> Version {
        match self {
            ReleaseLine::V3_5 => Version::new(3, 5, 37),
            ReleaseLine::V3_6 => Version::new(3, 6, 18),
            ReleaseLine::V3_7 => Version::new(3, 7, 5),
        }
    }

    /// The highest cluster and storage version that a member of this release line accepts, in the form `X.Y.0`.
    pub const fn version(self) -> Version {
        self.release().minor_only()
    }
}

/// The lowest cluster version. A new cluster uses this version until the leader has learned the versions of all
/// members.
pub const MIN_CLUSTER_VERSION: Version = Version::new(3, 0, 0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_version_has_a_release_line() {
        for (minor, line) in [
            (0, "3.5"),
            (4, "3.5"),
            (5, "3.5"),
            (6, "3.6"),
            (7, "3.7"),
            (9, "3.7"),
        ] {
            let found = ReleaseLine::of(Version::new(3, minor, 0)).version();
            assert_eq!(found.to_string(), format!("{line}.0"), "3.{minor}");
        }
    }

    #[test]
    fn versions_parse_and_print() {
        for text in ["3.7.1", "3.0.0", "10.20.30"] {
            assert_eq!(
                text.parse::<Version>().map(|v| v.to_string()),
                Ok(text.to_string())
            );
        }
        assert_eq!("3.6.0-alpha.0".parse(), Ok(Version::new(3, 6, 0)));
        for text in [
            "",
            "3",
            "3.7",
            "3.7.1.2",
            "a.b.c",
            "3.-1.0",
            "3..0",
            "99999999999.0.0",
        ] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }
}
