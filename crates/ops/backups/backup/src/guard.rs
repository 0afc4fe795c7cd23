//! Tells the real backup target from an empty directory with the same path, such as the mount point of a missing volume.
//!
//! A member remembers in its data directory that it has used a target. From then on, a directory with none of our files
//! counts as unreachable. Any of them will do, because an expiry rule may delete the older ones. To a target that has none
//! yet, the member adds a *mark*. A bucket needs no such care, since it can't fail to be mounted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mutex::lock;
use serde::{Deserialize, Serialize};
use types::Lookup;

use crate::checksum::sha256;
use crate::error::{Error, Unmarked};
use crate::location::{Location, cluster_id};
use crate::target::{Listing, RECORDS_FOLDER, Target};

/// Version 1.2 gave each mark a random name with this prefix.
const MARK_PREFIX: &str = "mainstay-target.";
const MARK: &str = "mainstay-target.confirmed";
const MARK_TEXT: &str = "This directory is a backup target of Mainstay.\n";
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

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Known {
    /// The member has never used this URL.
    #[default]
    New,
    /// The member has never used this URL, but the cluster that it has joined may have.
    Joined,
    /// This member or another one has used the target, so it must hold some of our files.
    Used,
}

impl Guard {
    /// Reads what the member with this data directory remembers about a target. This doesn't touch the target.
    pub fn load(data_dir: &Path, location: &Location) -> Arc<Guard> {
        let path = data_dir.join(MEMORY_FILE);
        let saved = read_memory(&path);
        let known = match &saved {
            Some(saved) => saved.get(&location.url).copied().unwrap_or_default(),
            // Whatever we can't read was written by a member that has made backups.
            None => Known::Used,
        };
        Arc::new(Guard {
            url: location.url.clone(),
            known: Mutex::new(known),
            path,
            saved: Mutex::new(saved.unwrap_or_default()),
        })
    }

    /// Wraps a directory that has been used, so that every request fails while it has none of our files.
    pub fn protect(self: &Arc<Guard>, location: Location) -> Location {
        if location.is_bucket() {
            return location;
        }
        Location {
            url: location.url.clone(),
            target: Arc::new(Guarded {
                inner: location,
                guard: self.clone(),
            }),
        }
    }

    /// The target's [`Location::digest`], if the member knows that the target has been used.
    pub fn digest_if_used(&self) -> Option<String> {
        (self.known() == Known::Used).then(|| sha256(self.url.as_bytes()))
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
            Known::Used => return Ok(()),
            _ if location.is_bucket() || location.has_our_files().unwrap_or(false) => {}
            Known::New => location.mark()?,
            Known::Joined => match ask_peers() {
                // A peer has used the target, so our volume may be missing. A mark would hide that.
                Lookup::Found(()) => {}
                Lookup::Absent => location.mark()?,
                Lookup::Unknown(reason) => {
                    let text = format!("it has no backups, and we don't know whether it should: {reason}");
                    return Err(location.failed("use", "")(io::Error::other(text)));
                }
            },
        }
        *lock(&self.known) = Known::Used;
        Ok(())
    }

    fn known(&self) -> Known {
        *lock(&self.known)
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

/// What the member knows about each URL, or `None` if the file is unreadable.
fn read_memory(path: &Path) -> Option<BTreeMap<String, Known>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Some(BTreeMap::new()),
        Err(_) => return None,
    };
    let text = io::read_to_string(file.take(MEMORY_BYTES_MAX)).ok()?;
    let values: BTreeMap<String, serde_json::Value> = serde_json::from_str(&text).ok()?;
    let mut memory = BTreeMap::new();
    for (url, value) in values {
        // For a target that it had used, version 1.2 stored the name of the mark.
        memory.insert(url, serde_json::from_value(value).unwrap_or(Known::Used));
    }
    Some(memory)
}

impl Location {
    /// Declares that this is the right place for backups, although it has none. Creates a missing directory.
    pub fn mark(&self) -> Result<(), Error> {
        self.create()?;
        let written = self.target.write(MARK, &mut MARK_TEXT.as_bytes());
        written.map_err(self.failed("write", MARK))
    }

    /// A hash of the URL, with which processes can compare their targets without publishing them.
    pub fn digest(&self) -> String {
        sha256(self.url.as_bytes())
    }

    /// Returns the same target, but with requests that fail while it has none of our files.
    pub fn known_as_used(self) -> Location {
        let guard = Guard {
            known: Mutex::new(Known::Used),
            ..Guard::default()
        };
        Arc::new(guard).protect(self)
    }

    fn has_our_files(&self) -> io::Result<bool> {
        if self.is_missing() {
            return Ok(false);
        }
        let Listing { files, folders } = self.target.list("")?;
        let is_ours = |name: &String| {
            cluster_id(name).is_some()
                || [RECORDS_FOLDER.trim_end_matches('/'), "heartbeats"].contains(&name.as_str())
        };
        Ok(folders.iter().any(is_ours) || files.iter().any(|(name, _)| name.starts_with(MARK_PREFIX)))
    }
}

struct Guarded {
    inner: Location,
    guard: Arc<Guard>,
}

impl Guarded {
    /// Makes a request. The volume may go away at any moment, so we check for it both before and afterwards.
    fn request<T>(&self, request: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.check_volume()?;
        let result = request();
        self.check_volume()?;
        result
    }

    fn check_volume(&self) -> io::Result<()> {
        if self.guard.known() == Known::Used && !self.inner.has_our_files()? {
            let command = self.inner.command("mark");
            return Err(io::Error::other(Unmarked { command }));
        }
        Ok(())
    }
}

impl Target for Guarded {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        self.request(|| self.inner.target.write(path, content))
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        self.request(|| self.inner.target.read(path))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.request(|| self.inner.target.list(folder))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.request(|| self.inner.target.delete(path))
    }

    fn delete_empty_folder(&self, folder: &str) {
        self.inner.target.delete_empty_folder(folder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the target with nothing, backups or a mark.
    fn prepare(location: &Location, content: &str) {
        if content != "missing" {
            location.create().unwrap();
        }
        match content {
            "backups" => location
                .target
                .write("0000000000000007/full/a", &mut io::empty())
                .unwrap(),
            "old mark" => location
                .target
                .write("mainstay-target.07.adopted", &mut io::empty())
                .unwrap(),
            "confirmed" => location.mark().unwrap(),
            _ => {}
        }
    }

    #[test]
    fn a_member_only_uses_a_target_that_fits_what_it_knows() {
        let contents = ["missing", "empty", "backups", "old mark", "confirmed"];
        for (past, peers, first_accepted) in [
            ("new", Lookup::Found(()), 0),
            ("joined", Lookup::Absent, 0),
            ("joined", Lookup::Found(()), 2),
            ("joined", Lookup::Unknown(String::new()), 2),
            ("upgraded", Lookup::Absent, 2),
            ("adopted", Lookup::Absent, 2),
        ] {
            for (at, content) in contents.into_iter().enumerate() {
                let dir = tempfile::tempdir().unwrap();
                let data = dir.path();
                let target = dir.path().join("target");
                let location = Location::open(target.to_str().unwrap()).unwrap();
                fs::create_dir(data.join("member")).unwrap();
                if past == "upgraded" {
                    let text = format!(
                        r#"{{"{}":{{"marked":"mainstay-target.01.adopted"}}}}"#,
                        location.url
                    );
                    fs::write(data.join(MEMORY_FILE), text).unwrap();
                }
                let guard = Guard::load(data, &location);
                guard.note_start(past == "joined").unwrap();
                if past == "adopted" {
                    guard.adopt(&location, &|| Lookup::Absent).unwrap();
                    fs::remove_dir_all(&target).unwrap();
                }
                prepare(&location, content);
                let count = || fs::read_dir(&target).map(Iterator::count).ok();
                let before = count();
                let guard = Guard::load(data, &location);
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
    fn a_directory_that_vanishes_is_never_taken_for_empty_but_a_bucket_may_be_emptied() {
        for (is_bucket, content, is_refused) in [
            (false, "missing", true),
            (false, "empty", true),
            (false, "backups", false),
            (true, "empty", false),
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
            let cause = guarded.list("a/").err().map(|error| error.cause());
            assert_eq!(cause, is_refused.then_some("unmarked"), "{content}");
            let kind = guarded.target.read("a").err().unwrap().kind();
            assert_eq!(kind != ErrorKind::NotFound, is_refused, "{content}");
        }
    }
}
