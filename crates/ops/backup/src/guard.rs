//! Tells the real backup target from an empty place with the same URL, such as the mount point of a missing volume.
//!
//! On first use, a member *adopts* its target: it makes sure that there is a *mark*, a small file with a random name in
//! the top folder, and remembers that name in its data directory. From then on, a target without this file counts as
//! unreachable. The name is random because a member that boots without any of its volumes will mark the wrong place.
//! Only an operator's mark ([`Location::mark`]) can stand in for the remembered one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use mutex::lock;
use serde::{Deserialize, Serialize};
use types::Lookup;

use crate::checksum::sha256;
use crate::error::{Error, Unmarked};
use crate::location::{Location, cluster_id};
use crate::target::{Listing, Target};

const MARK_PREFIX: &str = "mainstay-target.";
const BY_MEMBER: &str = ".adopted";
const BY_OPERATOR: &str = ".confirmed";
const MARK_TEXT: &str = "Mainstay recognises its backup target by this file. Keep it with the backups.\n";
/// Versions 1.0.0 and 1.1.0 empty this file whenever they start with a backup target.
const MEMORY_FILE: &str = "member/makes-backups";
const MEMORY_BYTES_MAX: u64 = 1 << 20;

/// What a member remembers about its backup target.
#[derive(Default)]
pub struct Guard {
    url: String,
    /// Never locked during I/O, because the target or the disk may hang.
    known: Mutex<Known>,
    path: PathBuf,
    /// The contents of the file at `path`, by URL.
    saved: Mutex<BTreeMap<String, Known>>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Known {
    /// The member has never used this URL.
    #[default]
    New,
    /// The member has never used this URL, but the cluster that it has joined may have.
    Joined,
    /// An earlier release or another member has used the target, so it must hold backups or some mark.
    Used,
    /// The target has a mark with this name.
    Marked(String),
}

impl Guard {
    /// Reads what the member with this data directory remembers about a target. This doesn't touch the target.
    pub fn load(data_dir: &Path, location: &Location) -> Arc<Guard> {
        let path = data_dir.join(MEMORY_FILE);
        let text = File::open(&path).and_then(|file| io::read_to_string(file.take(MEMORY_BYTES_MAX)));
        let saved: Option<BTreeMap<String, Known>> = match text {
            Err(error) if error.kind() == ErrorKind::NotFound => Some(BTreeMap::new()),
            text => text.ok().and_then(|text| serde_json::from_str(&text).ok()),
        };
        let known = match saved {
            Some(ref saved) => saved.get(&location.url).cloned().unwrap_or_default(),
            // The member has made backups, and we have to assume that it made them here.
            None => Known::Used,
        };
        Arc::new(Guard {
            url: location.url.clone(),
            known: Mutex::new(known),
            path,
            saved: Mutex::new(saved.unwrap_or_default()),
        })
    }

    /// Wraps the target so that every request fails if the marker file that this member saw there has disappeared, for
    /// example because a volume isn't mounted.
    pub fn protect(self: &Arc<Guard>, location: Location) -> Location {
        Location {
            url: location.url.clone(),
            target: Arc::new(Guarded {
                inner: location,
                guard: self.clone(),
                is_trusted: AtomicBool::new(false),
            }),
        }
    }

    /// The target's [`Location::digest`], if the member knows that the target has been used.
    pub fn digest_if_used(&self) -> Option<String> {
        matches!(self.known(), Known::Used | Known::Marked(_)).then(|| sha256(self.url.as_bytes()))
    }

    /// Records in the data directory that the member runs with this target. `has_joined` says that the member has just
    /// joined an existing cluster with an empty disk, or has joined a journal.
    pub fn note_start(&self, has_joined: bool) -> io::Result<()> {
        if has_joined && self.known() == Known::New {
            *lock(&self.known) = Known::Joined;
        }
        // The member may have set its directory aside since we read the file.
        if !self.path.exists() {
            lock(&self.saved).clear();
        }
        self.save()
    }

    /// Adopts the target, unless the member already has. `location` must be unprotected. `ask_peers` finds out whether
    /// another member has used the same URL.
    pub fn adopt(&self, location: &Location, ask_peers: &dyn Fn() -> Lookup<()>) -> Result<(), Error> {
        let adopted = self.find_or_write_mark(location, ask_peers);
        // A full disk must not stop the backups. The next call tries again.
        let _ = self.save();
        adopted
    }

    fn find_or_write_mark(
        &self,
        location: &Location,
        ask_peers: &dyn Fn() -> Lookup<()>,
    ) -> Result<(), Error> {
        match self.known() {
            Known::Marked(_) => return Ok(()),
            Known::New => location.create()?,
            Known::Used => {}
            Known::Joined if location.list("").is_ok_and(|top| is_used(&top)) => self.note_used(),
            Known::Joined => match ask_peers() {
                Lookup::Found(()) => self.note_used(),
                Lookup::Absent => location.create()?,
                Lookup::Unknown(reason) => {
                    let text = format!("it has no backups, and we don't know whether it should: {reason}");
                    return Err(location.failed("use", "")(io::Error::other(text)));
                }
            },
        }
        self.check(location).map_err(location.failed("list", ""))?;
        let top = location.list("")?;
        let name = match find_mark(&top, BY_MEMBER).or_else(|| find_mark(&top, BY_OPERATOR)) {
            Some(name) => name,
            None => location.write_mark(BY_MEMBER)?,
        };
        *lock(&self.known) = Known::Marked(name);
        Ok(())
    }

    fn note_used(&self) {
        let mut known = lock(&self.known);
        if *known == Known::Joined {
            *known = Known::Used;
        }
    }

    fn known(&self) -> Known {
        lock(&self.known).clone()
    }

    /// Fails unless the target is the one that the member remembers.
    fn check(&self, location: &Location) -> io::Result<()> {
        let top = || location.target.list("");
        let is_right = match self.known() {
            Known::New | Known::Joined => true,
            _ if location.is_missing() => false,
            Known::Used => is_used(&top()?),
            Known::Marked(name) => match location.target.read(&name) {
                Ok(_) => true,
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Err(_) => {
                    let confirmed = find_mark(&top()?, BY_OPERATOR);
                    confirmed
                        .map(|name| *lock(&self.known) = Known::Marked(name))
                        .is_some()
                }
            },
        };
        match is_right {
            true => Ok(()),
            false => Err(io::Error::other(Unmarked {
                command: location.command("mark"),
            })),
        }
    }

    fn save(&self) -> io::Result<()> {
        let mut saved = lock(&self.saved);
        let mut all = saved.clone();
        all.insert(self.url.clone(), self.known());
        if all != *saved {
            let part = self.path.with_extension("part");
            let mut file = File::create(&part)?;
            file.write_all(&serde_json::to_vec(&all)?)?;
            file.sync_all()?;
            fs::rename(part, &self.path)?;
            File::open(disk::parent(&self.path))?.sync_all()?;
            *saved = all;
        }
        Ok(())
    }
}

impl Location {
    /// Declares that this is the right place for backups, whichever mark the members remember. Creates a missing
    /// directory.
    pub fn mark(&self) -> Result<(), Error> {
        self.create()?;
        match find_mark(&self.list("")?, BY_OPERATOR) {
            Some(_) => Ok(()),
            None => self.write_mark(BY_OPERATOR).map(drop),
        }
    }

    /// A hash of the URL, with which processes can compare their targets without publishing them.
    pub fn digest(&self) -> String {
        sha256(self.url.as_bytes())
    }

    /// Returns the same target, but with requests that fail while it has neither backups nor a mark.
    pub fn known_as_used(self) -> Location {
        let guard = Guard {
            known: Mutex::new(Known::Used),
            ..Guard::default()
        };
        Arc::new(guard).protect(self)
    }

    fn write_mark(&self, ending: &str) -> Result<String, Error> {
        let name = format!("{MARK_PREFIX}{:016x}{ending}", fastrand::u64(..));
        let written = self.target.write(&name, &mut MARK_TEXT.as_bytes());
        written.map_err(self.failed("write", &name))?;
        // Remembering a mark that wasn't really stored would lock the member out.
        self.target.read(&name).map_err(self.failed("read", &name))?;
        Ok(name)
    }
}

fn find_mark(top: &Listing, ending: &str) -> Option<String> {
    let names = top.files.iter().map(|(name, _)| name);
    names
        .filter(|name| name.starts_with(MARK_PREFIX) && name.ends_with(ending))
        .min()
        .cloned()
}

fn is_used(top: &Listing) -> bool {
    top.folders.iter().any(|name| cluster_id(name).is_some())
        || [BY_MEMBER, BY_OPERATOR]
            .iter()
            .any(|ending| find_mark(top, ending).is_some())
}

struct Guarded {
    inner: Location,
    guard: Arc<Guard>,
    /// Set for a bucket that passed its last check. A bucket can be emptied, but it can't turn into another one as a
    /// directory can, so we save the request for the mark whenever we find what we were looking for.
    is_trusted: AtomicBool,
}

impl Guarded {
    fn check(&self) -> io::Result<()> {
        let checked = self.guard.check(&self.inner);
        self.is_trusted
            .store(checked.is_ok() && self.inner.is_bucket(), Ordering::Relaxed);
        checked
    }

    fn check_unless_trusted(&self) -> io::Result<()> {
        match self.is_trusted.load(Ordering::Relaxed) {
            true => Ok(()),
            false => self.check(),
        }
    }
}

impl Target for Guarded {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        self.check()?;
        self.inner.target.write(path, content)?;
        self.check_unless_trusted()
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        self.check_unless_trusted()?;
        match self.inner.target.read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.check().and(Err(error)),
            opened => opened,
        }
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.check_unless_trusted()?;
        let listing = self.inner.target.list(folder)?;
        // The top folder of an emptied bucket may still hold other people's files.
        if folder.is_empty() || listing.files.is_empty() && listing.folders.is_empty() {
            self.check()?;
        }
        Ok(listing)
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.check_unless_trusted()?;
        self.inner.target.delete(path)
    }

    fn delete_empty_folder(&self, folder: &str) {
        self.inner.target.delete_empty_folder(folder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the target with nothing, the backups of an earlier release, or a mark.
    fn prepare(location: &Location, content: &str) {
        if content != "missing" {
            location.create().unwrap();
        }
        match content {
            "backups" => location
                .target
                .write("0000000000000007/full/a", &mut io::empty())
                .unwrap(),
            "other-mark" => drop(location.write_mark(BY_MEMBER).unwrap()),
            "confirmed" => location.mark().unwrap(),
            _ => {}
        }
    }

    #[test]
    fn a_member_only_uses_a_target_that_fits_what_it_knows() {
        let contents = ["missing", "empty", "backups", "other-mark", "confirmed"];
        for (past, peers, first_accepted) in [
            ("new", Lookup::Found(()), 0),
            ("joined", Lookup::Absent, 0),
            ("joined", Lookup::Found(()), 2),
            ("joined", Lookup::Unknown(String::new()), 2),
            ("upgraded", Lookup::Absent, 2),
            ("adopted", Lookup::Absent, 4),
        ] {
            for (at, content) in contents.into_iter().enumerate() {
                let dir = tempfile::tempdir().unwrap();
                let (data, target) = (dir.path(), dir.path().join("target"));
                let location = Location::open(target.to_str().unwrap()).unwrap();
                fs::create_dir(data.join("member")).unwrap();
                if past == "upgraded" {
                    fs::write(data.join(MEMORY_FILE), "").unwrap();
                }
                let guard = Guard::load(data, &location);
                guard.note_start(past == "joined").unwrap();
                if past == "adopted" {
                    guard.adopt(&location, &|| Lookup::Absent).unwrap();
                    fs::remove_dir_all(&target).unwrap();
                }
                prepare(&location, content);
                let count = || fs::read_dir(&target).map(Iterator::count).ok();
                let (before, guard) = (count(), Guard::load(data, &location));
                let is_written = guard.adopt(&location, &|| peers.clone()).is_ok()
                    && guard
                        .protect(location)
                        .target
                        .write("a/b", &mut io::empty())
                        .is_ok();
                assert_eq!(is_written, at >= first_accepted, "{past} {peers:?} {content}");
                assert_eq!(is_written, count() != before, "{past} {peers:?} {content}");
            }
        }
    }

    #[test]
    fn a_target_that_vanishes_is_never_taken_for_empty() {
        for (is_bucket, content) in [
            (false, "missing"),
            (false, "empty"),
            (false, "backups"),
            (true, "empty"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let target = dir.path().join("target");
            let plain = Location::open(target.to_str().unwrap()).unwrap();
            assert!(plain.list("a/").is_err() && plain.target.write("a/b", &mut io::empty()).is_err());
            plain.create().unwrap();
            let url = if is_bucket { "s3://b" } else { &plain.url }.to_owned();
            let location = Location { url, ..plain.clone() };
            let guard = Guard::load(dir.path(), &location);
            let guarded = guard.protect(location.clone());
            guard.adopt(&location, &|| Lookup::Absent).unwrap();
            assert!(guarded.clusters().unwrap().is_empty());
            fs::remove_dir_all(&target).unwrap();
            prepare(&plain, content);
            assert_eq!(guarded.list("a/").unwrap_err().cause(), "unmarked");
            assert_ne!(
                guarded.target.read("a").err().unwrap().kind(),
                ErrorKind::NotFound
            );
        }
    }
}
