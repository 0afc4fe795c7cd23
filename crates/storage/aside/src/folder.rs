//! Names a folder for a copy, fills it, and writes its record.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use disk::{Disk, Open};
use mvcc::schema;
use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision};

use crate::compare::revision_of;
use crate::reason::Reason;

pub(crate) const RECORD: &str = "set-aside.json";
const RECORD_BYTES_MAX: usize = 4096;
const COPY_BYTES: usize = 1 << 20;

/// The length of a time in a name, `YYYYMMDDhhmmss` in UTC.
const TIME_DIGITS: usize = 14;

/// The place of one copy. The caller must keep other processes out of the data directory while it fills a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The folder in the data directory.
    pub path: PathBuf,
    /// The directory for the WAL. With `--wal-dir`, it is next to that directory, so that a rename can reach it.
    pub wal: PathBuf,
    /// Why the data is set aside.
    pub reason: Reason,
    /// When, in the format of RFC 3339. Some names from version 1.1.0 have no time.
    pub time: Option<String>,
}

/// How far a copy goes. A field is `None` if the files don't tell, as when they are damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The last entry, in the data file or in the WAL.
    pub index: Option<LogIndex>,
    /// The revision of the data file. The WAL may have later writes.
    pub revision: Option<Revision>,
}

/// Whether an operation has failed because the disk is full. The caller should say so, wait, and try again.
pub fn lacks_room(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

impl Folder {
    /// Chooses a name that no other copy has, whatever the clock says. `wal_dir` is `--wal-dir`. Nothing is created yet.
    pub fn unused(
        disk: &dyn Disk,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        reason: Reason,
        unix_ms: u64,
    ) -> io::Result<Folder> {
        let time = gocompat::zap::timestamp(UNIX_EPOCH + Duration::from_millis(unix_ms));
        let time: String = time.matches(char::is_numeric).take(TIME_DIGITS).collect();
        let first = format!("{}-{time:0>TIME_DIGITS$}", reason.prefix());
        let mut name = first.clone();
        let mut number = 1u64;
        loop {
            let folder = Folder::at(&data_dir.join(&name), wal_dir).expect("we can read our own names");
            if disk.metadata(&folder.path)?.is_none() && disk.metadata(&folder.wal)?.is_none() {
                return Ok(folder);
            }
            number += 1;
            name = format!("{first}.{number}");
        }
    }

    /// The folder at `path`, or `None` if its name isn't one that we give to copies.
    pub fn at(path: &Path, wal_dir: Option<&Path>) -> Option<Folder> {
        let name = path.file_name()?.to_str()?;
        let (reason, time) = parse_name(name)?;
        let wal = if let Some(dir) = wal_dir
            && let Some(dir_name) = dir.file_name()
        {
            dir.with_file_name(format!("{}.{name}", dir_name.display()))
        } else {
            path.join("member/wal")
        };
        Some(Folder {
            path: path.to_owned(),
            wal,
            reason,
            time,
        })
    }

    /// Moves a data file into this unused folder, and returns its new path. After a crash or an error, the file is in
    /// one of the two places.
    pub fn take_data_file(&self, disk: &Arc<dyn Disk>, file: &Path) -> io::Result<PathBuf> {
        let kept = self.path.join("db");
        let recorded = self.write_record(&**disk, Extent::of_file(disk, file));
        let placed = recorded.and_then(|()| rename_or_copy(&**disk, file, &kept));
        let placed = placed.inspect_err(|_| {
            // The folder may only go if the file is certainly still in its old place.
            if matches!(disk.metadata(file), Ok(Some(_))) {
                drop(disk.remove_dir_all(&self.path));
            }
        })?;
        disk.sync_dir(&self.path)?;
        if placed == Placed::Copied {
            disk.remove_file(file)?;
        }
        disk::sync_parent(&**disk, file)?;
        Ok(kept)
    }

    /// Copies a data file that is still in use into this unused folder.
    pub fn copy_data_file(&self, disk: &dyn Disk, rows: &bbolt::Snapshot) -> io::Result<()> {
        let fill = || {
            self.write_record(disk, Extent::of_rows(rows))?;
            let file = disk.open(&self.path.join("db"), Open::CreateNew)?;
            rows.stream().save(&*file)?;
            disk.sync_dir(&self.path)
        };
        fill().inspect_err(|_| drop(disk.remove_dir_all(&self.path)))
    }

    /// Writes the record for a member whose directories the caller has moved here. This can be repeated.
    pub fn record_member(&self, disk: &Arc<dyn Disk>) -> io::Result<()> {
        let mut extent = Extent::of_file(disk, &self.data_file(&**disk));
        // A WAL that is missing or damaged adds nothing to what we know.
        let last = wal::check(&**disk, &self.wal).ok().map(|wal| wal.last_index);
        extent.index = [extent.index, last].into_iter().flatten().max();
        self.write_record(&**disk, extent)
    }

    /// Deletes the folder if it has nothing but a data file to which no entry has ever been applied.
    pub fn remove_if_blank(&self, disk: &Arc<dyn Disk>) -> io::Result<()> {
        if is_blank(disk, &self.path)? && is_blank(disk, &self.wal)? {
            disk.remove_dir_all(&self.wal)?;
            disk.remove_dir_all(&self.path)?;
        }
        Ok(())
    }

    /// The path of the copy's data file.
    pub fn data_file(&self, disk: &dyn Disk) -> PathBuf {
        match disk.metadata(&self.path.join("db")) {
            Ok(Some(_)) => self.path.join("db"),
            _ => self.path.join("member/snap/db"),
        }
    }

    /// How far the copy goes, according to its record or else to its data file.
    pub(crate) fn extent(&self, disk: &Arc<dyn Disk>) -> Extent {
        self.read_record(&**disk)
            .unwrap_or_else(|| Extent::of_file(disk, &self.data_file(&**disk)))
    }

    fn read_record(&self, disk: &dyn Disk) -> Option<Extent> {
        let file = disk.open(&self.path.join(RECORD), Open::Read).ok()?;
        let mut bytes = [0; RECORD_BYTES_MAX];
        let len = file.read_at(&mut bytes, 0).ok()?;
        serde_json::from_slice(&bytes[..len]).ok()
    }

    fn write_record(&self, disk: &dyn Disk, extent: Extent) -> io::Result<()> {
        let record = serde_json::json!({
            "reason": self.reason.text(),
            "time": self.time,
            "index": extent.index,
            "revision": extent.revision,
        });
        disk::create_dir_synced(disk, &self.path)?;
        let file = disk.open(&self.path.join(RECORD), Open::Truncate)?;
        file.write_at(format!("{record:#}\n").as_bytes(), 0)?;
        file.sync_all()?;
        disk.sync_dir(&self.path)
    }
}

/// Returns the reason and the time in a name of the form `REASON-TIME`, which may end with `.NUMBER`.
fn parse_name(name: &str) -> Option<(Reason, Option<String>)> {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let stem = match name.split_once('.') {
        Some((stem, number)) if is_number(number) => stem,
        _ => name,
    };
    let (prefix, time) = match stem.rsplit_once('-') {
        Some((prefix, digits)) if digits.len() == TIME_DIGITS && is_number(digits) => {
            (prefix, Some(rfc_3339(digits)))
        }
        _ => (stem, None),
    };
    let reason = Reason::ALL.into_iter().find(|reason| reason.prefix() == prefix)?;
    // Version 1.1.0 put no time into these names.
    let may_lack_time = matches!(reason, Reason::Removed | Reason::Restore);
    (time.is_some() || may_lack_time).then_some((reason, time))
}

fn rfc_3339(digits: &str) -> String {
    debug_assert_eq!(digits.len(), TIME_DIGITS);
    let year = &digits[..4];
    let [month, day, hour, minute, second] = [4, 6, 8, 10, 12].map(|at| &digits[at..at + 2]);
    format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z")
}

/// How a file has reached its new path.
#[derive(PartialEq, Eq)]
enum Placed {
    Renamed,
    Copied,
}

fn rename_or_copy(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<Placed> {
    match disk.rename(from, to) {
        Ok(()) => Ok(Placed::Renamed),
        // `member` may be a mount point.
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            copy(disk, from, to)?;
            Ok(Placed::Copied)
        }
        Err(error) => Err(error),
    }
}

fn copy(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let from = disk.open(from, Open::Read)?;
    let to = disk.open(to, Open::CreateNew)?;
    let mut buffer = vec![0; COPY_BYTES];
    let mut offset = 0;
    loop {
        let len = from.read_at(&mut buffer, offset)?;
        if len == 0 {
            return to.sync_all();
        }
        to.write_at(&buffer[..len], offset)?;
        offset += len as u64;
    }
}

fn is_blank(disk: &Arc<dyn Disk>, path: &Path) -> io::Result<bool> {
    let blank = Extent {
        index: Some(LogIndex::ZERO),
        revision: Some(Revision::ZERO),
    };
    match disk.metadata(path)? {
        None => Ok(true),
        Some(found) if !found.is_dir => Ok(found.len == 0 || Extent::of_file(disk, path) == blank),
        Some(_) => {
            for entry in disk.list(path)? {
                if !is_blank(disk, &path.join(&entry.name))? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
    }
}

impl Extent {
    pub(crate) fn of_file(disk: &Arc<dyn Disk>, path: &Path) -> Extent {
        let options = bbolt::Options {
            read_only: true,
            ..bbolt::Options::default()
        };
        bbolt::Db::open(disk, path, options).map_or(Extent::default(), |db| Extent::of_rows(&db.snapshot()))
    }

    fn of_rows(rows: &bbolt::Snapshot) -> Extent {
        Extent {
            index: schema::consistent_index(rows).ok().map(|(index, _)| index),
            revision: revision_of(rows).ok(),
        }
    }
}
