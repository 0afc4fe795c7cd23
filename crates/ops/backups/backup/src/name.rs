//! The names of backups and of their files. We read a backup's time from its name instead of its modification time,
//! because modification times change when a storage bucket is copied.

use std::fmt;

use time::format_description::well_known::Iso8601;
use time::{OffsetDateTime, UtcDateTime};
use types::{LogIndex, Revision};

use crate::error::Error;

pub(crate) const MANIFEST: &str = ".json";
/// The endings of a snapshot file, indexed by whether it is compressed and then by whether it is encrypted.
pub(crate) const SNAPSHOT: [[&str; 2]; 2] = [[".db", ".db.age"], [".db.zst", ".db.zst.age"]];
/// The suffix added to a file's name while it is being written to a directory target.
pub(crate) const PART: &str = ".part";

const NAME_BYTES_MAX: usize = 64;

/// The stem that a backup's file names share: `20261218T060003Z.i<index>.r<revision>.<nonce>`. IDs sort by time, both
/// as values and as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupId {
    /// When the copy began.
    pub time: i64,
    /// The consistent index of the snapshot.
    pub index: LogIndex,
    /// The revision of the snapshot.
    pub revision: Revision,
    /// A random number that keeps file names unique, even if two members copy the same state in the same second.
    pub nonce: u32,
}

impl BackupId {
    /// The short form that commands show and accept.
    pub fn short(&self) -> String {
        format!("{:08x}", self.nonce)
    }

    /// Extracts the backup ID from a file name. Returns `None` unless the name is exactly as this crate would write it.
    pub(crate) fn of_file(name: &str) -> Option<BackupId> {
        let mut parts = name.split('.');
        let id = BackupId {
            time: parse_compact_time(parts.next()?)?,
            index: LogIndex(parts.next()?.strip_prefix('i')?.parse().ok()?),
            revision: Revision(parts.next()?.strip_prefix('r')?.parse().ok()?),
            nonce: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        let ending = name.strip_prefix(&id.to_string())?;
        let ending = ending.strip_suffix(PART).unwrap_or(ending);
        (ending == MANIFEST || SNAPSHOT.as_flattened().contains(&ending)).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = compact_time(self.time);
        write!(
            f,
            "{time}.i{:020}.r{:020}.{}",
            self.index,
            self.revision,
            self.short()
        )
    }
}

/// The current Unix time in seconds.
pub fn now() -> i64 {
    UtcDateTime::now().unix_timestamp()
}

pub(crate) fn calendar(time: i64) -> UtcDateTime {
    UtcDateTime::from_unix_timestamp(time).unwrap_or(UtcDateTime::UNIX_EPOCH)
}

/// Formats a time as in RFC 3339: `2026-12-18T06:00:03Z`.
pub fn format_time(time: i64) -> String {
    let time = calendar(time);
    let (hour, minute, second) = time.as_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

/// Formats a time for use in a file name: `20261218T060003Z`.
pub(crate) fn compact_time(time: i64) -> String {
    format_time(time).replace(['-', ':'], "")
}

pub(crate) fn parse_compact_time(text: &str) -> Option<i64> {
    Some(
        OffsetDateTime::parse(text, &Iso8601::DEFAULT)
            .ok()?
            .unix_timestamp(),
    )
}

/// Checks the name that an operator gives to a backup.
pub fn check_name(name: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) && name != "latest" {
        true => Ok(()),
        false => Err(Error::Settings(format!(
            "a name has up to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores, and is not \"latest\""
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_belong_to_a_backup() {
        let stem = "20261218T060003Z.i00000000000004120007.r00000000000003981122.00c0ffee";
        let id = BackupId {
            time: 1_797_573_603,
            index: LogIndex(4_120_007),
            revision: Revision(3_981_122),
            nonce: 0xc0ffee,
        };
        for ending in [".db", ".db.age", ".db.zst", ".db.zst.age", ".json", ".db.part"] {
            assert_eq!(BackupId::of_file(&format!("{stem}{ending}")), Some(id));
        }
        for (from, to) in [
            (".db", ""),
            (".db", ".db.bak"),
            (".i0", ".i"),
            (".r0", ".r+"),
            ("1218", "1318"),
            ("ff", "FF"),
        ] {
            assert_eq!(
                BackupId::of_file(&format!("{stem}.db").replace(from, to)),
                None,
                "{to}"
            );
        }
    }
}
