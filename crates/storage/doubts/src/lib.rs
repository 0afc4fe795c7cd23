//! The file `member/doubts`, in which a member records why its data can't be trusted. Without it, a restarted member
//! would serve that data again, and `mainstay recover` would take its files for good ones.
//!
//! The file has the name of one [`Doubt`] on each line, and only exists while there is any. It is replaced atomically, so
//! readers need no lock, and a crash leaves either the old list or the new one.
//!
//! An empty file in `member` that has the name of a doubt counts like a line. Version 1.2 recorded its doubts that way,
//! and we fall back on it when we can't write the list, because an empty file still fits on a full disk. Such a file
//! stays until its doubt is settled, so 1.2 finds it again after a downgrade.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use disk::{Disk, Open};
use types::MemberId;

const LIST_NAME: &str = "doubts";
/// Enough for a dispute with a thousand voters.
const LIST_BYTES_MAX: u64 = 64 << 10;

/// Makes the threads of a member take turns. Other processes only change the doubts of a member that has stopped.
static WRITING: Mutex<()> = Mutex::new(());

/// A reason not to trust a member's data. The results of a comparison name the member, because the directory may be
/// used again under another ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// The member has stopped because the leader and its quorum lack its data, so it may have the only copy. `recover`
    /// can't always work that out by itself, since the cluster's log may be the longer one.
    Diverged,
    /// The member has stopped because its own files were rolled back or restored. Such files show no damage, so
    /// `recover` would otherwise advise starting it again.
    CannotFollow,
    /// The data file has a damaged page, so the next start tries a repair first. A start from an index checkpoint
    /// wouldn't notice the damage.
    DamagedPage,
    /// Most voters have other data than this member, which serves none of its own until it has compared again.
    Outvoted(MemberId),
    /// A voter has other data, and no majority has sided with the member.
    Disputed {
        /// The member that has recorded the dispute.
        member: MemberId,
        /// The other voter.
        opponent: MemberId,
    },
}

impl Doubt {
    fn name(self) -> String {
        match self {
            Doubt::Diverged => "other-history".to_owned(),
            Doubt::CannotFollow => "cannot-follow".to_owned(),
            Doubt::DamagedPage => "damaged".to_owned(),
            Doubt::Outvoted(member) => format!("outvoted-{member:x}"),
            Doubt::Disputed { member, opponent } => format!("disputed-{member:x}-by-{opponent:x}"),
        }
    }

    fn parse(name: &str) -> Option<Doubt> {
        let id = |hex: &str| u64::from_str_radix(hex, 16).ok().map(MemberId);
        let words: Vec<&str> = name.split('-').collect();
        match words[..] {
            ["other", "history"] => Some(Doubt::Diverged),
            ["cannot", "follow"] => Some(Doubt::CannotFollow),
            ["damaged"] => Some(Doubt::DamagedPage),
            ["outvoted", member] => Some(Doubt::Outvoted(id(member)?)),
            ["disputed", member, "by", opponent] => Some(Doubt::Disputed {
                member: id(member)?,
                opponent: id(opponent)?,
            }),
            _ => None,
        }
    }
}

/// The path of the list. The errors of this crate leave it to the caller to name it.
pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join(LIST_NAME)
}

/// The files that currently record a doubt. Normally there is none, or only the list.
pub fn files(disk: &dyn Disk, data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let dir = data_dir.join("member");
    let mut entries = match disk.list(&dir) {
        // `member` is a plain file while a snapshot is being restored.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        listed => listed?,
    };
    entries.retain(|entry| !entry.is_dir && (entry.name == LIST_NAME || Doubt::parse(&entry.name).is_some()));
    Ok(entries.iter().map(|entry| dir.join(&entry.name)).collect())
}

/// The doubts about the data in `data_dir`.
///
/// # Errors
/// `InvalidData` if the list is corrupt. It may have held any doubt, so never take an error for "none".
pub fn read(disk: &dyn Disk, data_dir: &Path) -> io::Result<BTreeSet<Doubt>> {
    let mut doubts = BTreeSet::new();
    for file in files(disk, data_dir)? {
        match named_by(&file) {
            Some(doubt) => doubts.extend([doubt]),
            None => doubts.extend(read_list(disk, &file)?),
        }
    }
    Ok(doubts)
}

/// Records a doubt durably, even if the list is corrupt.
pub fn add(disk: &dyn Disk, data_dir: &Path, doubt: Doubt) -> io::Result<()> {
    let listed = update(disk, data_dir, |doubts| doubts.extend([doubt]));
    listed.or_else(|_| write_empty_file(disk, data_dir, doubt))
}

/// Forgets the doubts that are settled. If there are none, it doesn't wait for a thread that is writing.
pub fn remove(disk: &dyn Disk, data_dir: &Path, is_settled: impl Fn(&Doubt) -> bool) -> io::Result<()> {
    if !read(disk, data_dir)?.iter().any(&is_settled) {
        return Ok(());
    }
    update(disk, data_dir, |doubts| doubts.retain(|doubt| !is_settled(doubt)))
}

/// Changes the doubts durably. `change` runs while no other thread can write, so if it looks up the member's current
/// state, the order of two updates doesn't matter. A corrupt list is an error, and is left as it is.
pub fn update(disk: &dyn Disk, data_dir: &Path, change: impl FnOnce(&mut BTreeSet<Doubt>)) -> io::Result<()> {
    let _writing = mutex::lock(&WRITING);
    let old = read(disk, data_dir)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(());
    }
    let list = path(data_dir);
    if let Err(error) = write_list(disk, &list, &new) {
        for added in new.difference(&old) {
            write_empty_file(disk, data_dir, *added)?;
        }
        let has_only_added = new.is_superset(&old);
        return if has_only_added { Ok(()) } else { Err(error) };
    }
    for settled in old.difference(&new) {
        remove_if_present(disk, &list.with_file_name(settled.name()))?;
    }
    disk::sync_parent(disk, &list)
}

/// Forgets everything, including a corrupt list, because the member's files have been replaced. It creates no file, so
/// root may call it on another user's directory.
pub fn clear(disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
    for file in files(disk, data_dir)? {
        disk.remove_file(&file)?;
        disk::sync_parent(disk, &file)?;
    }
    Ok(())
}

fn named_by(file: &Path) -> Option<Doubt> {
    Doubt::parse(file.file_name()?.to_str()?)
}

fn read_list(disk: &dyn Disk, list: &Path) -> io::Result<BTreeSet<Doubt>> {
    let file = match disk.open(list, Open::Read) {
        // The member has just settled its last doubt.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        opened => opened?,
    };
    let len = file.len()?;
    if len > LIST_BYTES_MAX {
        return Err(corrupt());
    }
    let mut bytes = vec![0; len as usize];
    file.read_at(&mut bytes, 0)?;
    parse_list(&bytes).ok_or_else(corrupt)
}

fn parse_list(bytes: &[u8]) -> Option<BTreeSet<Doubt>> {
    // We never write an empty list or half a line, so either would mean that the file was cut short.
    let lines = str::from_utf8(bytes).ok()?.strip_suffix('\n')?;
    lines.split('\n').map(Doubt::parse).collect()
}

fn corrupt() -> io::Error {
    let text = "this file said why the member's data can't be trusted, but it is corrupt. Look for the reason in the \
                member's log, and delete the file only if you know that the data is good, or are about to replace it";
    io::Error::new(ErrorKind::InvalidData, text)
}

/// The caller must sync the directory.
fn write_list(disk: &dyn Disk, list: &Path, doubts: &BTreeSet<Doubt>) -> io::Result<()> {
    if doubts.is_empty() {
        return remove_if_present(disk, list);
    }
    let text: String = doubts.iter().map(|doubt| doubt.name() + "\n").collect();
    let temporary = list.with_extension("tmp");
    let file = disk.open(&temporary, Open::Truncate)?;
    let written = file.write_at(text.as_bytes(), 0).and_then(|()| file.sync_all());
    if written.is_err() {
        drop(disk.remove_file(&temporary));
        return written;
    }
    disk.rename(&temporary, list)
}

fn write_empty_file(disk: &dyn Disk, data_dir: &Path, doubt: Doubt) -> io::Result<()> {
    let file = path(data_dir).with_file_name(doubt.name());
    disk.open(&file, Open::WriteOrCreate)?;
    disk::sync_parent(disk, &file)
}

fn remove_if_present(disk: &dyn Disk, file: &Path) -> io::Result<()> {
    match disk.remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
