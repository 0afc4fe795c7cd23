//! Damages the files of a member as broken devices do: flips bits, truncates files and removes them. Each function also
//! says whether the file format can detect the damage.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use member::Config;
use wal::Records;

use crate::data_file_layout::{Layout, layout};

/// Devices write a sector completely or not at all.
const SECTOR_BYTES: usize = 512;

/// How many bit flips to try in search of one that the file's consistency check detects.
const TRIES_MAX: usize = 8;

/// Damage to one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    pub path: PathBuf,
    /// What was damaged, for the timeline.
    pub description: String,
    /// Whether the file format can't detect the damage, because it looks like an interrupted write or a valid record.
    /// The member may then start without noticing that it has lost a vote or an acknowledged entry.
    pub undetectable: bool,
}

/// The segments of the WAL that may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// All segments, for use when the member is not running.
    All,
    /// All segments except the last, which is being written.
    Sealed,
}

/// Flips a bit in a record of the WAL.
pub fn flip_wal(disk: &MemDisk, wal_dir: &Path, part: Part, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let mut records = Records::open(disk, wal_dir).ok()?;
    let mut frames: Vec<(PathBuf, u64)> = Vec::new();
    while let Ok(Some(located)) = records.next() {
        frames.push((located.path.to_path_buf(), located.offset));
    }
    let last = segments(disk, wal_dir).pop()?;
    frames.retain(|(path, _)| part == Part::All || *path != last);
    // Half of the flips hit the newest records, because a restart depends on them.
    let from = if rng.bool() {
        frames.len().saturating_sub(20)
    } else {
        0
    };
    let (path, offset) = rng.choice(frames.into_iter().skip(from))?;
    let file = content(disk, &path)?;
    let offset = offset as usize;
    let field = u64::from_le_bytes(file.get(offset..offset + 8)?.try_into().ok()?);
    let (len, padding) = (
        (field & 0x00ff_ffff_ffff_ffff) as usize,
        (field >> 56 & 7) as usize,
    );
    let record = offset + 8..offset + 8 + len;
    let mask = 1 << rng.u8(0..8);
    // A record starts with a tag, its type and another tag, followed by the checksum and the data. Its last byte is
    // always data.
    let in_head = len < 16 || rng.u8(0..4) == 0;
    let at = match in_head {
        true => rng.usize(offset..offset + 10),
        false => rng.usize(record.start + 3..record.end),
    };
    disk.flip(&path, at as u64, mask).ok()?;
    let mut after = file;
    after[at] ^= mask;
    let looks_torn = path == last && has_empty_sector(&after, record.start..record.end + padding);
    Some(Corruption {
        description: format!(
            "bit {mask:#04x} of byte {at} flipped, in the record at {offset} of {len} bytes"
        ),
        undetectable: in_head || looks_torn,
        path,
    })
}

/// Whether one of the sectors of a record contains only zeros, like a sector that was never written.
fn has_empty_sector(file: &[u8], record: Range<usize>) -> bool {
    let mut from = record.start;
    while from < record.end {
        let to = ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(record.end);
        if file[from..to].iter().all(|byte| *byte == 0) {
            return true;
        }
        from = to;
    }
    false
}

/// Flips a bit in each index checkpoint, for one seed in four. They are only a cache, so that must have no consequences.
pub fn maybe_flip_checkpoint(disk: &MemDisk, config: &Config, seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    if rng.u8(0..4) == 0 {
        for path in files(disk, &config.member_dir().join("index"), ".idx") {
            let len = disk.metadata(&path).ok().flatten().map_or(0, |file| file.len);
            let _ = disk.flip(&path, rng.u64(0..len.max(1)), 1 << rng.u8(0..8));
        }
    }
}

pub fn flip_snapshot_file(disk: &MemDisk, snap_dir: &Path, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let files = files(disk, snap_dir, ".snap");
    let newest = files.last().cloned();
    let path = if rng.bool() { newest } else { rng.choice(files) }?;
    let at = rng.usize(0..content(disk, &path)?.len().max(1));
    let mask = 1 << rng.u8(0..8);
    disk.flip(&path, at as u64, mask).ok()?;
    Some(Corruption {
        description: format!("bit {mask:#04x} of byte {at} flipped"),
        undetectable: false,
        path,
    })
}

/// Flips a bit in the data file's structure or, if the file has checksums, perhaps in a value.
pub fn flip_data_file(disk: &MemDisk, db: &Path, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let has_checksums = open_copy(disk, db).is_ok_and(|db| db.snapshot().has_checksums());
    match has_checksums && rng.bool() {
        true => flip_value(disk, db, rng),
        false => flip_structure(disk, db, rng),
    }
}

/// Voids the checksums of a stopped member's data file, as a commit by etcd does.
pub fn drop_checksums(disk: &MemDisk, db: &Path) {
    drop(bbolt::raw::RawFile::open(disk, db, Open::Write).and_then(|file| file.drop_checksums()));
}

/// Flips a bit in the data file's structure, choosing one that the consistency check detects.
fn flip_structure(disk: &MemDisk, db: &Path, rng: &mut fastrand::Rng) -> Option<Corruption> {
    for _ in 0..TRIES_MAX {
        let file = content(disk, db)?;
        let (name, at) = structure(&layout(&file), rng)?;
        let mask = 1 << rng.u8(0..8);
        disk.flip(db, at as u64, mask).ok()?;
        if is_detected(disk, db) {
            return Some(Corruption {
                path: db.to_path_buf(),
                description: format!("bit {mask:#04x} of byte {at} flipped, in {name}"),
                undetectable: false,
            });
        }
        disk.flip(db, at as u64, mask).ok()?;
    }
    None
}

fn structure(layout: &Layout, rng: &mut fastrand::Rng) -> Option<(&'static str, usize)> {
    let (name, ranges) = match rng.u8(0..6) {
        0 => ("a meta page", &layout.metas),
        1 => ("a page's header", &layout.headers),
        2 => ("the element table of a branch", &layout.branch_tables),
        3 => ("a key of a branch", &layout.branch_keys),
        4 => ("the root of a bucket", &layout.roots),
        _ => ("the element table of a leaf", &layout.leaf_tables),
    };
    let range = rng.choice(ranges).filter(|range| !range.is_empty())?;
    Some((name, rng.usize(range.clone())))
}

/// Whether a check of the data file reports an error.
pub fn is_detected(disk: &MemDisk, db: &Path) -> bool {
    !open_copy(disk, db).is_ok_and(|db| db.check().is_empty())
}

/// The member may hold the lock on the original.
fn open_copy(disk: &MemDisk, db: &Path) -> Result<bbolt::Db, bbolt::Error> {
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    bbolt::Db::open(&disk.crash(0, CrashMode::KeepAll).shared(), db, options)
}

/// Flips a bit in a value that a client stored. If the page has no checksum, only comparing hashes between members
/// will find it.
pub fn flip_value(disk: &MemDisk, db: &Path, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let layout = layout(&content(disk, db)?);
    let value = rng.choice(layout.values)?;
    let at = rng.usize(value);
    // Flip the lowest bit, so that a text value remains valid text.
    disk.flip(db, at as u64, 1).ok()?;
    Some(Corruption {
        path: db.to_path_buf(),
        description: format!("bit 0x01 of byte {at} flipped, in a stored value"),
        undetectable: !is_detected(disk, db),
    })
}

pub fn lose_file(disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let (path, undetectable) = any_file(disk, config, rng)?;
    disk.remove_file(&path).ok()?;
    disk.settle();
    Some(Corruption {
        path,
        description: "gone".to_owned(),
        undetectable,
    })
}

/// Truncates a file.
pub fn cut_file(disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng) -> Option<Corruption> {
    let (path, undetectable) = any_file(disk, config, rng)?;
    let file = disk.open(&path, Open::Write).ok()?;
    let len = match rng.u8(0..4) {
        0 => 0,
        _ => rng.u64(0..file.len().ok()?.max(1)),
    };
    file.set_len(len).ok()?;
    disk.settle();
    Some(Corruption {
        path,
        description: format!("truncated to {len} bytes"),
        undetectable,
    })
}

/// Picks a random file to damage. The returned flag is `true` for the last WAL segment, whose loss is undetectable
/// because the WAL still looks complete without it.
fn any_file(disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng) -> Option<(PathBuf, bool)> {
    let segments = segments(disk, &config.wal_dir());
    match rng.u8(0..4) {
        0 => Some((segments.last()?.clone(), true)),
        1 => {
            let path = rng.choice(segments.iter())?.clone();
            let undetectable = Some(&path) == segments.last();
            Some((path, undetectable))
        }
        2 => Some((config.db_path(), false)),
        _ => {
            let path = rng.choice(files(disk, &config.snap_dir(), ".snap"))?;
            Some((path, false))
        }
    }
}

/// The segments of the WAL, oldest first.
fn segments(disk: &MemDisk, wal_dir: &Path) -> Vec<PathBuf> {
    files(disk, wal_dir, ".wal")
}

fn files(disk: &MemDisk, dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = disk.list(dir).unwrap_or_default();
    let names = entries.into_iter().filter(|entry| entry.name.ends_with(suffix));
    names.map(|entry| dir.join(entry.name)).collect()
}

pub fn content(disk: &MemDisk, path: &Path) -> Option<Vec<u8>> {
    let disk: Arc<dyn Disk> = disk.shared();
    let file = disk.open(path, Open::Read).ok()?;
    let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
    let n = file.read_at(&mut bytes, 0).ok()?;
    bytes.truncate(n);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use api::clock::Instant;

    use super::*;
    use crate::plan::Plan;
    use crate::simulation::Simulation;

    type Files = BTreeMap<PathBuf, Vec<u8>>;

    /// The disk of a member that was killed while it worked.
    fn killed(seed: u64) -> (MemDisk, Config) {
        let mut sim = Simulation::new(Plan::new(seed, Duration::from_secs(6)));
        sim.run_until(Instant::from_start(Duration::from_secs(6)));
        sim.crash(0, None);
        let node = &sim.nodes[0];
        node.disk.heal();
        node.disk.settle();
        (node.disk.clone(), node.config.clone())
    }

    fn all_files(disk: &MemDisk, config: &Config) -> Files {
        let dirs = [config.wal_dir(), config.snap_dir()];
        let paths = dirs.iter().flat_map(|dir| files(disk, dir, ""));
        paths
            .map(|path| (path.clone(), content(disk, &path).unwrap()))
            .collect()
    }

    /// Runs `corrupt` on sample disks, and checks that it changes only the file that it reports. The callback
    /// `check_damage` then inspects the change.
    fn check(
        corrupt: impl Fn(&MemDisk, &Config, &mut fastrand::Rng) -> Option<Corruption>,
        check_damage: impl Fn(&MemDisk, &Config, &Corruption, &[u8], Option<&Vec<u8>>),
    ) {
        let mut done = 0;
        // In some runs the member has no such file yet.
        for seed in 0..40 {
            if done > 3 {
                break;
            }
            let (disk, config) = killed(seed);
            let before = all_files(&disk, &config);
            let mut rng = fastrand::Rng::with_seed(seed);
            let Some(corruption) = corrupt(&disk, &config, &mut rng) else {
                assert_eq!(all_files(&disk, &config), before);
                continue;
            };
            done += 1;
            let after = all_files(&disk, &config);
            let other_files = before.iter().filter(|(path, _)| **path != corruption.path);
            for (path, bytes) in other_files {
                assert_eq!(after.get(path), Some(bytes), "{corruption:?}");
            }
            check_damage(
                &disk,
                &config,
                &corruption,
                &before[&corruption.path],
                after.get(&corruption.path),
            );
        }
        assert!(done > 3, "only {done} runs had such a file");
    }

    fn one_bit(before: &[u8], after: Option<&Vec<u8>>) {
        let after = after.unwrap();
        let bits = before
            .iter()
            .zip(after)
            .map(|(one, other)| (one ^ other).count_ones());
        assert_eq!((before.len(), bits.sum::<u32>()), (after.len(), 1));
    }

    #[test]
    fn a_flipped_bit_in_the_wal_is_detected_or_reported_as_undetectable() {
        let flip = |disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng| {
            flip_wal(disk, &config.wal_dir(), Part::All, rng)
        };
        check(flip, |disk, config, corruption, before, after| {
            one_bit(before, after);
            let seen = wal::check(disk, &config.wal_dir()).is_err();
            assert!(seen || corruption.undetectable, "{corruption:?}");
        });
    }

    #[test]
    fn a_flipped_bit_in_the_structure_is_detected_by_a_check() {
        let flip = |disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng| {
            flip_structure(disk, &config.db_path(), rng)
        };
        check(flip, |disk, config, _, before, after| {
            one_bit(before, after);
            assert!(is_detected(disk, &config.db_path()));
        });
    }

    #[test]
    fn a_flipped_bit_in_a_snapshot_file_is_detected() {
        let flip = |disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng| {
            flip_snapshot_file(disk, &config.snap_dir(), rng)
        };
        check(flip, |disk, _, corruption, before, after| {
            one_bit(before, after);
            assert!(
                wal::snapfile::read(disk, &corruption.path).is_err(),
                "{corruption:?}"
            );
        });
    }

    #[test]
    fn a_flipped_bit_in_a_value_changes_one_value_and_only_checksums_show_it() {
        let flip = |disk: &MemDisk, config: &Config, rng: &mut fastrand::Rng| {
            flip_value(disk, &config.db_path(), rng)
        };
        check(flip, |disk, config, _, before, after| {
            one_bit(before, after);
            assert!(is_detected(disk, &config.db_path()));
            drop_checksums(disk, &config.db_path());
            assert!(!is_detected(disk, &config.db_path()));
            let values = |file: &[u8]| -> Vec<Vec<u8>> {
                let ranges = layout(file).values.into_iter();
                ranges.map(|range| file[range].to_vec()).collect()
            };
            let (old, new) = (values(before), values(after.unwrap()));
            let changed = old.iter().zip(&new).filter(|(old, new)| old != new).count();
            assert_eq!((old.len(), changed), (new.len(), 1));
        });
    }

    #[test]
    fn files_are_removed_or_truncated() {
        check(lose_file, |_, _, _, _, after| assert_eq!(after, None));
        check(cut_file, |_, _, _, before, after| {
            let after = after.unwrap();
            assert!(after.len() < before.len() && before.starts_with(after));
        });
    }
}
