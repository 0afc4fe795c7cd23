//! Records why a member's data can't be trusted. Without that record, a restarted member would serve the data again, and
//! `mainstay recover` would take its files for good ones.
//!
//! Each [`Doubt`] is an empty file in `member`, whose name says all. Unlike a list in a single file, that fits on a full
//! disk, can't be corrupt, and is what version 1.2 looks for after a downgrade.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use disk::{Disk, Open};
use types::MemberId;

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
    /// The file that exists while this doubt does.
    pub fn path(self, data_dir: &Path) -> PathBuf {
        dir(data_dir).join(self.name())
    }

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

/// The folder of the files. The errors of this crate leave it to the caller to name it.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member")
}

/// The doubts about the data in `data_dir`. Never take an error for "none".
pub fn read(disk: &dyn Disk, data_dir: &Path) -> io::Result<BTreeSet<Doubt>> {
    let entries = match disk.list(&dir(data_dir)) {
        // `member` is a plain file while a snapshot is being restored.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        listed => listed?,
    };
    Ok(entries
        .iter()
        .filter_map(|entry| Doubt::parse(&entry.name))
        .collect())
}

/// Records a doubt durably.
pub fn add(disk: &dyn Disk, data_dir: &Path, doubt: Doubt) -> io::Result<()> {
    let file = doubt.path(data_dir);
    disk.open(&file, Open::WriteOrCreate)?;
    disk::sync_parent(disk, &file)
}

/// Forgets the doubts that are settled.
pub fn remove(disk: &dyn Disk, data_dir: &Path, is_settled: impl Fn(&Doubt) -> bool) -> io::Result<()> {
    for doubt in read(disk, data_dir)?.into_iter().filter(is_settled) {
        let file = doubt.path(data_dir);
        match disk.remove_file(&file) {
            // Another thread was quicker.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed?,
        }
        disk::sync_parent(disk, &file)?;
    }
    Ok(())
}

/// Changes the doubts durably. Updates take turns, so if `change` looks up the member's current state, their order
/// doesn't matter.
pub fn update(disk: &dyn Disk, data_dir: &Path, change: impl FnOnce(&mut BTreeSet<Doubt>)) -> io::Result<()> {
    static UPDATING: Mutex<()> = Mutex::new(());
    let _turn = mutex::lock(&UPDATING);
    let old = read(disk, data_dir)?;
    let mut new = old.clone();
    change(&mut new);
    // Add first, so that a crash leaves too many doubts rather than too few.
    for added in new.difference(&old) {
        add(disk, data_dir, *added)?;
    }
    remove(disk, data_dir, |doubt| {
        old.contains(doubt) && !new.contains(doubt)
    })
}
