//! Parses segment file names and lists the segments of a WAL in order. A name includes the index at which its segment
//! starts, so we can pick the segments to read without opening any of them.

use std::io;
use std::path::{Path, PathBuf};

use disk::Disk;
use types::LogIndex;

use crate::Error;
use crate::error::At;

/// The name of a marker directory that `mainstay recover` creates in the WAL directory while it swaps a member's files.
/// The member refuses to start while the marker exists.
///
/// The name looks like that of the newest segment, so the marker stops etcd too: etcd can neither read the existing WAL
/// nor create a new one.
pub const EXCHANGE_MARKER: &str = "ffffffffffffffff-0000000000000000.wal";

/// The name of a marker directory that `mainstay rejoin` leaves after moving a member's data away. Like
/// [`EXCHANGE_MARKER`], it prevents a normal start. It is removed once the member has joined the cluster again.
pub const JOIN_MARKER: &str = "fffffffffffffffe-0000000000000000.wal";

/// The name of a segment: `<sequence>-<index>.wal`, 16 hexadecimal digits each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// Grows by one with each segment.
    pub(crate) sequence: u64,
    /// The index of the last entry written before this segment began, plus one.
    pub(crate) index: LogIndex,
}

impl SegmentName {
    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
        let hex = |digits: &str| {
            let plain = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
            plain.then(|| u64::from_str_radix(digits, 16).ok())?
        };
        Some(SegmentName {
            sequence: hex(sequence)?,
            index: LogIndex(hex(index)?),
        })
    }
}

impl std::fmt::Display for SegmentName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.sequence, self.index)
    }
}

/// Whether `dir` holds a WAL: a file whose name ends in `.wal` is enough (etcd: server/storage/wal/util.go Exist).
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, Error> {
    match disk.list(dir) {
        Ok(entries) => Ok(entries.iter().any(|entry| entry.name.ends_with(".wal"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).at("list", dir),
    }
}

/// Whether `dir` contains [`JOIN_MARKER`] and no segments. In that case [`crate::Wal::create`] replaces the marker with
/// a new WAL.
pub fn awaits_join(disk: &dyn Disk, dir: &Path) -> bool {
    let names = disk.list(dir).into_iter().flatten().map(|entry| entry.name);
    names.filter(|name| name.ends_with(".wal")).eq([JOIN_MARKER])
}

/// An unused name under which to keep the damaged file at `path`: `<path>.broken` as in etcd, then `<path>.2.broken`,
/// and so on. An earlier copy may have records that exist nowhere else, so it must not be overwritten.
pub fn broken_path(disk: &dyn Disk, path: &Path) -> Result<PathBuf, Error> {
    let mut suffix = ".broken".to_owned();
    let mut number = 1u64;
    loop {
        let mut broken = path.to_owned();
        broken.as_mut_os_string().push(&suffix);
        if disk.metadata(&broken).at("look at", &broken)?.is_none() {
            return Ok(broken);
        }
        number += 1;
        suffix = format!(".{number}.broken");
    }
}

/// The segments in a directory, in order. Other files are ignored.
pub(crate) fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, Error> {
    let entries = disk.list(dir).at("list", dir)?;
    let has = |marker: &str| entries.iter().any(|entry| entry.is_dir && entry.name == marker);
    if has(EXCHANGE_MARKER) {
        return Err(Error::Exchanging(dir.to_path_buf()));
    }
    if has(JOIN_MARKER) {
        return Err(Error::MustJoin(dir.to_path_buf()));
    }
    let mut names: Vec<SegmentName> = entries
        .iter()
        .filter(|entry| !entry.is_dir)
        .filter_map(|entry| SegmentName::parse(&entry.name))
        .collect();
    names.sort();
    Ok(names)
}

/// Lists the segments that are needed to read all entries after `index`. Each segment's file name contains a starting
/// index, and the list begins with the newest segment that starts at or before `index` (etcd:
/// server/storage/wal/util.go searchIndex).
pub(crate) fn segments_from(disk: &dyn Disk, dir: &Path, index: LogIndex) -> Result<Vec<SegmentName>, Error> {
    let mut names = segments(disk, dir)?;
    let first = names.iter().rposition(|name| name.index <= index);
    let Some(first) = first else {
        return Err(Error::NoSegment {
            dir: dir.to_path_buf(),
            index,
        });
    };
    names.drain(..first);
    check_sequence(dir, &names)?;
    Ok(names)
}

/// Checks that the segments in `names` have consecutive sequence numbers.
pub(crate) fn check_sequence(dir: &Path, names: &[SegmentName]) -> Result<(), Error> {
    for pair in names.windows(2) {
        let expected = pair[0].sequence.wrapping_add(1);
        if pair[1].sequence != expected {
            return Err(Error::MissingSegment {
                dir: dir.to_path_buf(),
                expected,
                found: pair[1].to_string(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_segment_names_are_parsed() {
        let check = |text: &str, want: Option<(u64, u64)>| {
            let parsed = SegmentName::parse(text);
            assert_eq!(parsed.map(|name| (name.sequence, name.index.0)), want);
            if let Some(name) = parsed {
                assert_eq!(name.to_string(), text);
            }
        };
        check("0000000000000000-0000000000000000.wal", Some((0, 0)));
        check("000000000000000a-00000000000186a1.wal", Some((10, 100_001)));
        check(
            "ffffffffffffffff-ffffffffffffffff.wal",
            Some((u64::MAX, u64::MAX)),
        );
        check("0.tmp", None);
        check("0000000000000000-0000000000000000.wal.broken", None);
        check("0000000000000000-000000000000000.wal", None);
        check("+000000000000000-0000000000000000.wal", None);
        check("0000000000000000_0000000000000000.wal", None);
        check("é00000000000000-0000000000000000.wal", None);
        check(".wal", None);
    }
}
