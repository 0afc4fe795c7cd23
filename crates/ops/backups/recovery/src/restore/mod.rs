//! `snapshot restore`, which creates the data directory of a new member from a snapshot. It copies the data file while
//! verifying its digest, replaces the old membership with `--initial-cluster`, and writes a matching WAL. To avoid
//! destroying data, it refuses a directory that isn't empty, unless it holds a restore that was killed.

mod unfinished;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use bbolt::{Batch, Db};
use disk::RealDisk;
use gocompat::of_system;
use mvcc::schema;
use state_machine::{Member, Membership};
use types::{ClusterId, MemberId, Revision};
pub(crate) use unfinished::Unfinished;

use crate::error::Error;
use crate::exchange::RESTORE_STAGING;
use crate::snapshot::copy_verified;
use crate::{new_cluster, owner};

/// What to restore, and for which member. The fields are named after the flags.
#[derive(Clone, Debug)]
pub struct Options {
    /// The snapshot, which may be compressed with gzip.
    pub snapshot: PathBuf,
    /// The data directory to create. The default is `NAME.etcd`.
    pub data_dir: Option<PathBuf>,
    /// A separate WAL directory to create.
    pub wal_dir: Option<PathBuf>,
    /// The member's name.
    pub name: String,
    /// The member's peer URLs, separated by commas.
    pub initial_advertise_peer_urls: String,
    /// All members of the new cluster, as `name=url,name=url`.
    pub initial_cluster: String,
    /// The token from which the IDs are derived.
    pub initial_cluster_token: String,
    /// Whether to accept a file whose digest is missing or wrong.
    pub skip_hash_check: bool,
    /// If this is positive, the revision grows by that much, and all earlier revisions are marked as compacted.
    pub bump_revision: i64,
}

/// The progress of a restore.
pub enum Event<'a> {
    /// This many bytes of the snapshot have been copied, out of that many.
    Copied(u64, u64),
    /// The old members are being removed from the copy.
    Trimming,
    /// The revision is being raised from the first value to the second.
    Bumping(Revision, Revision),
    /// A member of the new cluster is being added.
    Adding(&'a Member),
}

/// A restore whose options are valid, and whose directories are free.
pub struct Plan {
    /// The data directory that will be created.
    pub data_dir: PathBuf,
    /// The WAL directory that will be created.
    pub wal_dir: PathBuf,
    /// The ID of the new cluster.
    pub cluster_id: ClusterId,
    own_id: MemberId,
    membership: Membership,
    options: Options,
}

impl Plan {
    /// Validates the options, without changing anything.
    pub fn new(options: Options) -> Result<Plan, Error> {
        let (membership, own_id) = initial_members(&options).map_err(Error::InitialCluster)?;
        let cluster_id = ClusterId(state_machine::cluster_id(membership.members.keys().copied()));
        let data_dir = match &options.data_dir {
            Some(dir) => dir.clone(),
            None => PathBuf::from(format!("{}.etcd", options.name)),
        };
        if data_dir.exists()
            && !Unfinished::is_in(&data_dir)
            && let Some(reason) = unusable(&data_dir)
        {
            return Err(Error::NotEmpty {
                dir: data_dir,
                reason,
            });
        }
        let wal_dir = match options.wal_dir.clone() {
            None => data_dir.join("member").join("wal"),
            Some(dir) if dir.exists() && !Unfinished::owns(&data_dir, &dir) => {
                return Err(Error::WalDirExists(dir));
            }
            Some(dir) => dir,
        };
        let plan = Plan {
            data_dir,
            wal_dir,
            cluster_id,
            own_id,
            membership,
            options,
        };
        // Creating a WAL empties its directory, so that directory must not contain the data file.
        if let Some(path) = plan.wal_in_member() {
            let is_member_dir = path.as_os_str().is_empty();
            let is_snap_dir = path.as_path() == Path::new("snap");
            let may_lead_anywhere = path.iter().any(|part| part == "..");
            if is_member_dir || is_snap_dir || may_lead_anywhere {
                return Err(Error::WalDirShared);
            }
        }
        plan.check_source(&plan.options.snapshot)?;
        Ok(plan)
    }

    /// Creates the member's files.
    pub fn run(&self, on_event: &mut dyn FnMut(Event<'_>)) -> Result<(), Error> {
        let had_dir = self.data_dir.exists();
        let follows_killed_restore = Unfinished::is_in(&self.data_dir);
        let member_dir = self.data_dir.join("member");
        let new_member_dir = owner::first_missing(&member_dir);
        let new_wal_dir = owner::first_missing(&self.wal_dir);
        // The new directories get the owner of this one.
        let existing_parent = disk::parent(new_member_dir);
        let of_member = &Error::at(&member_dir);
        let unfinished = Unfinished::claim(&self.data_dir).map_err(of_member)?;
        self.remove_made(&unfinished);
        let written = unfinished
            .prepare()
            .map_err(of_member)
            .and_then(|()| self.write_member(&unfinished, on_event));
        if written.is_err() {
            // Leave things as we found them. After a killed restore, that means that no server can start.
            self.remove_made(&unfinished);
            if !follows_killed_restore {
                // `member` is still the placeholder file that `Unfinished::claim` has created.
                let _ = fs::remove_file(&member_dir);
            }
            if !had_dir {
                let _ = fs::remove_dir(&self.data_dir);
            }
            return written;
        }
        unfinished.finish().map_err(of_member)?;
        // Root in a container may not be allowed to give files away, and etcdutl doesn't even try.
        for dir in BTreeSet::from([new_member_dir, new_wal_dir]) {
            let _ = owner::copy_to_tree(&existing_parent, dir);
        }
        Ok(())
    }

    fn write_member(
        &self,
        unfinished: &Unfinished,
        on_event: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), Error> {
        let disk = &RealDisk::shared();
        let snap_dir = unfinished.staged.join("snap");
        disk::create_dir_synced(&**disk, &snap_dir).map_err(Error::at(&snap_dir))?;
        let db = self.copy_data_file(&snap_dir, on_event)?;
        // The other members may be restored from other snapshots.
        db.withdraw_confirmation();
        let membership = self.replace_members(&db, on_event)?;
        // A WAL inside `member` moves into place along with it, while a separate WAL needs its own rename.
        let wal_in_member = self.wal_in_member();
        let staged_wal = match &wal_in_member {
            Some(path) => unfinished.staged.join(path),
            None => self.staged_wal_dir(),
        };
        let of_wal = &Error::at(&self.wal_dir);
        disk::create_dir_synced(&**disk, &disk::parent(&staged_wal)).map_err(of_wal)?;
        new_cluster::write_wal(disk, &membership, self.own_id, &staged_wal, &snap_dir)?;
        match wal_in_member {
            Some(_) => Ok(()),
            None => unfinished.publish_wal(&staged_wal, &self.wal_dir).map_err(of_wal),
        }
    }

    /// Copies the snapshot into `snap_dir`, verifies it, and opens the copy.
    fn copy_data_file(&self, snap_dir: &Path, on_event: &mut dyn FnMut(Event<'_>)) -> Result<Db, Error> {
        let options = &self.options;
        let db_path = snap_dir.join("db");
        let mut progress = |done, total| on_event(Event::Copied(done, total));
        copy_verified(
            &options.snapshot,
            &db_path,
            options.skip_hash_check,
            &mut progress,
        )?;
        let db = Db::open(&RealDisk::shared(), &db_path, bbolt::Options::default())
            .map_err(|error| Error::DamagedSnapshot(options.snapshot.clone(), Box::new(error)))?;
        if options.skip_hash_check && db.snapshot().has_checksums() {
            // The check reads every page, and `db` remembers the first damaged one.
            let violations = db.check();
            if !violations.is_empty()
                && let Some(damage) = db.damage()
            {
                return Err(Error::WrongChecksum(options.snapshot.clone(), Box::new(damage)));
            }
        }
        Ok(db)
    }

    /// Gives the data file the new cluster's members and revision, and returns the membership for its WAL.
    fn replace_members(&self, db: &Db, on_event: &mut dyn FnMut(Event<'_>)) -> Result<Membership, Error> {
        on_event(Event::Trimming);
        new_cluster::clear(db, &[schema::MEMBERS, schema::MEMBERS_REMOVED])?;
        let mut batch = Batch::new();
        if self.options.bump_revision > 0 {
            let latest = new_cluster::revision_of(&db.snapshot())?;
            let bumped = new_cluster::bumped(latest, self.options.bump_revision)?;
            new_cluster::raise_revision(&mut batch, bumped);
            on_event(Event::Bumping(latest, bumped));
        }
        for member in self.membership.members.values() {
            on_event(Event::Adding(member));
        }
        let membership = Membership {
            version: new_cluster::version_for_snapshot_file(db)?,
            ..self.membership.clone()
        };
        new_cluster::put_members(&mut batch, &self.membership);
        db.commit(&batch)?;
        Ok(membership)
    }

    /// Removes the files of a restore that has failed or was killed, and nothing else. Ignores errors.
    fn remove_made(&self, unfinished: &Unfinished) {
        let _ = fs::remove_dir_all(&unfinished.staged);
        // Rename the WAL first, because we couldn't recognize it if we were killed after deleting half of it.
        if Unfinished::owns(&self.data_dir, &self.wal_dir) {
            let _ = fs::rename(&self.wal_dir, self.staged_wal_dir());
        }
        let _ = fs::remove_dir_all(self.staged_wal_dir());
    }

    /// Refuses a snapshot that [`Plan::remove_made`] would delete, such as the copy that a killed restore has left.
    fn check_source(&self, source: &Path) -> Result<(), Error> {
        let has_source = |dir: &PathBuf| match (source.canonicalize(), dir.canonicalize()) {
            (Ok(source), Ok(dir)) => source.starts_with(dir),
            _ => false,
        };
        let removed = [
            self.data_dir.join(RESTORE_STAGING),
            self.staged_wal_dir(),
            self.wal_dir.clone(),
        ];
        match removed.into_iter().find(has_source) {
            Some(dir) => Err(Error::SnapshotInTheWay(dir)),
            None => Ok(()),
        }
    }

    /// The WAL directory relative to `member`, if it is in there, as it is by default.
    fn wal_in_member(&self) -> Option<PathBuf> {
        let member = resolved(&self.data_dir)?.join("member");
        Some(resolved(&self.wal_dir)?.strip_prefix(member).ok()?.to_owned())
    }

    /// Where a separate WAL is written before it is renamed to `wal_dir`.
    fn staged_wal_dir(&self) -> PathBuf {
        // `components` drops a trailing slash, so that the suffix becomes part of the directory name.
        let mut path = self.wal_dir.components().as_path().as_os_str().to_owned();
        path.push(format!(".{RESTORE_STAGING}"));
        path.into()
    }

    /// The directory that will hold the data file.
    pub fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }
}

/// Makes a path absolute, and follows the symbolic links in the part of it that exists.
fn resolved(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    for ancestor in path.ancestors() {
        if let Ok(existing) = ancestor.canonicalize()
            && let Ok(rest) = path.strip_prefix(ancestor)
        {
            return Some(existing.join(rest));
        }
    }
    None
}

/// Returns the members of the new cluster, and the ID of the one that is being restored.
fn initial_members(options: &Options) -> Result<(Membership, MemberId), String> {
    let name = options.name.as_str();
    let urls = parse_initial_cluster(&options.initial_cluster)?;
    check_advertised_urls(options, &urls)?;
    let token = &options.initial_cluster_token;
    let mut membership = Membership::default();
    let mut own_id = MemberId::NONE;
    for (member_name, peer_urls) in urls {
        let id = state_machine::member_id(&peer_urls, token, None);
        if member_name == name {
            own_id = id;
        }
        let member = Member {
            id,
            peer_urls,
            name: member_name.to_string(),
            ..Member::default()
        };
        if membership.members.insert(id, member).is_some() {
            return Err(format!(
                "member exists with identical ID {id:x} in --initial-cluster"
            ));
        }
    }
    Ok((membership, own_id))
}

/// Returns the sorted peer URLs of each member, by its name.
fn parse_initial_cluster(cluster: &str) -> Result<BTreeMap<&str, Vec<String>>, String> {
    let mut urls: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for part in cluster.split(',').filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=') else {
            return Err(format!("couldn't find \"=\" in {part:?} of --initial-cluster"));
        };
        api::url::parse_list(url).map_err(|error| error.to_string())?;
        if urls.values().flatten().any(|known| known == url.trim()) {
            return Err(format!("initial cluster {cluster} has duplicate url"));
        }
        urls.entry(name).or_default().push(url.trim().to_string());
    }
    for peer_urls in urls.values_mut() {
        peer_urls.sort();
    }
    Ok(urls)
}

/// Checks that `--initial-cluster` lists this member with the peer URLs that it advertises.
fn check_advertised_urls(options: &Options, urls: &BTreeMap<&str, Vec<String>>) -> Result<(), String> {
    let name = options.name.as_str();
    let mut advertised: Vec<&str> = options
        .initial_advertise_peer_urls
        .split(',')
        .map(str::trim)
        .collect();
    api::url::parse_all(advertised.iter().copied()).map_err(|error| error.to_string())?;
    advertised.sort();
    let Some(own) = urls.get(name) else {
        return Err(format!(
            "couldn't find local name {name:?} in the initial cluster configuration"
        ));
    };
    if *own != advertised && !resolve_to_same(own, &advertised) {
        return Err(format!(
            "--initial-cluster has {name}={} but missing from --initial-advertise-peer-urls={}",
            own.join(","),
            advertised.join(",")
        ));
    }
    Ok(())
}

/// Explains why a member can't be restored into `dir`, or returns `None` if it is empty. `lost+found` is ignored,
/// because every new ext4 file system has it.
fn unusable(dir: &Path) -> Option<String> {
    let names = fs::read_dir(dir).and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name()));
        names.collect::<std::io::Result<Vec<_>>>()
    });
    match names {
        Err(error) => Some(format!("it cannot be read: {}", of_system(&error))),
        Ok(names) => names.iter().find(|name| *name != "lost+found").map(|name| {
            format!("it contains {name:?}; choose a new directory by --data-dir, or move the old one away")
        }),
    }
}

/// Whether two lists of URLs resolve to the same addresses, so that a host name matches its IP address (etcd:
/// pkg/netutil, URLStringsEqual).
fn resolve_to_same(one: &[String], other: &[&str]) -> bool {
    let resolve = |url: &str| {
        let (scheme, address) = url.split_once("://")?;
        let first = address.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
        Some((scheme.to_owned(), first))
    };
    let one: Option<BTreeSet<_>> = one.iter().map(|url| resolve(url)).collect();
    one.is_some() && one == other.iter().map(|url| resolve(url)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_compared_by_their_addresses() {
        for (other, expected) in [
            ("http://127.0.0.1:2380", true),
            ("https://127.0.0.1:2380", false),
            ("http://127.0.0.1:2381", false),
        ] {
            let is_same = resolve_to_same(&["http://localhost:2380".into()], &[other]);
            assert_eq!(is_same, expected, "{other}");
        }
    }

    #[test]
    fn a_directory_is_unusable_unless_it_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert_eq!(unusable(dir.path()), None);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(unusable(dir.path()).unwrap().contains("it contains \"file\""));
        assert!(
            unusable(&file)
                .unwrap()
                .contains("it cannot be read: not a directory")
        );
    }

    /// Creates an empty data file named `snapshot`.
    fn write_snapshot(dir: &Path) {
        let mut batch = Batch::new();
        batch.create_bucket(schema::KEY.as_bytes());
        batch.create_bucket(schema::META.as_bytes());
        let db = Db::open(
            &RealDisk::shared(),
            &dir.join("snapshot"),
            bbolt::Options::default(),
        );
        db.unwrap().commit(&batch).unwrap();
    }

    fn options(dir: &Path, snapshot: &str, data: &str, wal: &str) -> Options {
        Options {
            snapshot: dir.join(snapshot),
            data_dir: Some(dir.join(data)),
            wal_dir: Some(dir.join(wal)),
            name: "m1".to_owned(),
            initial_advertise_peer_urls: "http://m1:2380".to_owned(),
            initial_cluster: "m1=http://m1:2380".to_owned(),
            initial_cluster_token: "token".to_owned(),
            skip_hash_check: true,
            bump_revision: 0,
        }
    }

    fn restore(options: Options) -> Result<(), Error> {
        Plan::new(options)?.run(&mut |_| ())
    }

    /// A bump may reach the highest revision that a member accepts, but not exceed it.
    #[test]
    fn a_revision_grows_only_as_far_as_members_accept_it() {
        let dir = tempfile::tempdir().unwrap();
        write_snapshot(dir.path());
        let bump = |bump_revision| {
            restore(Options {
                bump_revision,
                ..options(dir.path(), "snapshot", "data", "wal")
            })
        };
        assert!(matches!(
            bump(mvcc::REVISION_MAX.0 + 1),
            Err(Error::BumpTooLarge { .. })
        ));
        bump(mvcc::REVISION_MAX.0).unwrap();
        let path = dir.path().join("data/member/snap/db");
        let db = Db::open(&RealDisk::shared(), &path, bbolt::Options::default()).unwrap();
        assert!(mvcc::Store::open(db, mvcc::StoreOptions::default()).is_ok());
    }

    #[test]
    fn a_restore_that_stops_before_its_last_step_can_be_repeated() {
        for wal in ["data/member/wal", "data/wal", "fast/wal"] {
            let dir = tempfile::tempdir().unwrap();
            write_snapshot(dir.path());
            let first = || options(dir.path(), "snapshot", "data", wal);
            let plan = Plan::new(first()).unwrap();
            let unfinished = Unfinished::claim(&plan.data_dir).unwrap();
            unfinished.prepare().unwrap();
            plan.write_member(&unfinished, &mut |_| ()).unwrap();
            assert!(
                restore(first()).unwrap_err().to_string().contains("another"),
                "{wal}"
            );
            drop(unfinished);
            assert!(plan.data_dir.join("member").is_file());
            restore(first()).unwrap();

            // This path only leads to the first member's WAL once `other` exists.
            let detour = format!("other/../{wal}");
            for file in ["snapshot", "missing"] {
                assert!(restore(options(dir.path(), file, "other", &detour)).is_err());
            }
            assert!(restore(first()).is_err());
            assert!(plan.snap_dir().join("db").exists() && wal::check(&RealDisk, &plan.wal_dir).is_ok());
        }
    }

    #[test]
    fn the_data_of_a_killed_restore_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        write_snapshot(dir.path());
        let plan = Plan::new(options(dir.path(), "snapshot", "data", "data/member/wal")).unwrap();
        let unfinished = Unfinished::claim(&plan.data_dir).unwrap();
        plan.write_member(&unfinished, &mut |_| ()).unwrap();
        drop(unfinished);
        let keep =
            aside::Folder::unused(&RealDisk, &plan.data_dir, None, aside::Reason::Recovery, 0).unwrap();
        Unfinished::discard(&plan.data_dir, &keep).unwrap();
        assert!(!Unfinished::is_in(&plan.data_dir) && keep.data_file(&RealDisk).exists());
    }

    #[test]
    fn a_failed_restore_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        for source in ["/nowhere", "/dev/null"] {
            assert!(restore(options(dir.path(), source, "data", "data/member/wal")).is_err());
            assert!(!dir.path().join("data").exists(), "{source}");
        }
    }
}
