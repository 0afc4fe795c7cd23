//! How a damaged data file is replaced, either by the member itself or by `mainstay repair`.
//!
//! The member keeps its WAL, and with it its ID, its vote and every entry that it has acknowledged. All it needs is a
//! good copy of any state that this WAL continues, or else of a later state, which it treats like a snapshot from the
//! leader. A copy from somebody else only counts if a *witness*, an entry that both sides have committed, proves that it
//! has our history. It must also agree with what is left of the damaged file, which is then set aside.
//!
//! [`Repair`] has no sockets and no clock. The server and the simulator supply the other members and the backups as
//! [`Sources`]. docs/decisions/damage.md explains the design.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use backup::age::Identity;
use backup::{Archive, Inventory, Moment, OnProgress, Restorer, Rules};
use bbolt::Scrub;
use disk::Disk;
use mvcc::schema;
use serde::{Deserialize, Serialize};
use state_machine::Member;
use types::{ClusterId, LogIndex, MemberId, Term};
use wal::{CommittedReader, SnapshotRecord, Wal, snapfile};

use crate::error::Error;
use crate::exchange::Directories;
use crate::local;
use crate::members::{Members, label};
use crate::replay::{self, Log};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How many empty entries, which prove nothing, we skip in search of a witness. Each election adds one.
const EMPTY_ENTRIES_MAX: u64 = 32;

/// Why a source, or the whole repair, is of no use. The text is a clause for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Waiting won't help.
    #[error("{0}")]
    Lasting(String),
    /// It may pass, or we couldn't find out.
    #[error("{0}")]
    Passing(String),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        match &error {
            Error::Wal(wal) if wal.is_damage() => Obstacle::Lasting(format!("the WAL is damaged too: {wal}")),
            Error::Replay(backup::Error::Replay(_)) | Error::Contradiction(_) => {
                Obstacle::Lasting(error.to_string())
            }
            _ => Obstacle::Passing(error.to_string()),
        }
    }
}

impl From<backup::Error> for Obstacle {
    fn from(error: backup::Error) -> Obstacle {
        match error.is_damage() {
            true => Obstacle::Lasting(error.to_string()),
            false => Obstacle::Passing(error.to_string()),
        }
    }
}

/// A committed entry that no other history has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// Its index.
    pub index: LogIndex,
    /// See [`backup::fingerprint`].
    pub fingerprint: u64,
    /// Its term, if that is known.
    pub term: Option<Term>,
}

/// What a member asks of another for its repair.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The asking member's cluster.
    pub cluster_id: u64,
    /// The asking member.
    pub member_id: MemberId,
    /// Its commit index if it wants an [`offer`], or `None` if it wants the copy.
    pub index: Option<LogIndex>,
}

/// What a running member tells a damaged one about itself. etcd and Mainstay 1.2 don't answer that question.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The member that answers.
    pub member_id: MemberId,
    /// The size of its data file in bytes, if that may be copied for a repair.
    pub copy_bytes: Option<u64>,
    /// Whether it has asked for a copy of a data file, and is waiting for that.
    pub awaits_copy: bool,
}

/// The copies outside the member's own directory. Files must be synced, and lie in the directory of the data file.
pub trait Sources {
    /// Fails if this isn't the time to make a new copy, which can take minutes. Only copies that are already here count then.
    fn allow_new_copy(&mut self) -> Result<(), Obstacle> {
        Ok(())
    }
    /// Fails if the member shouldn't build the copy from its own WAL this time.
    fn allow_replay(&mut self) -> Result<(), Obstacle> {
        Ok(())
    }
    /// The members that answer at once. They are asked first, so that dead ones don't use up the time.
    fn responsive(&mut self, _members: &[Member]) -> BTreeSet<MemberId> {
        BTreeSet::new()
    }
    /// Asks a member whether its data file is known to be good, and for its [`offer`].
    fn ask(&mut self, member: &Member, index: LogIndex) -> Result<Witness, Obstacle>;
    /// Gets a copy of that member's data file.
    fn fetch(&mut self, member: &Member) -> Result<PathBuf, Obstacle>;
    /// The newest entry up to `last` at which a restore from the backups can end, or `None` if there is none.
    fn newest_backup(&mut self, last: LogIndex) -> Result<Option<LogIndex>, Obstacle>;
    /// Restores the newest intact state up to the entry `last`, and returns it with its last entry.
    fn restore(&mut self, last: LogIndex) -> Result<(PathBuf, Witness), Obstacle>;
}

/// A repair that has succeeded.
#[derive(Debug)]
pub struct Repaired {
    /// Where the data has come from, such as "its own WAL".
    pub source: String,
    /// Where the damaged file is now.
    pub kept: Option<PathBuf>,
}

/// A verified replacement for the damaged file, which isn't installed yet.
pub struct GoodCopy {
    /// See [`Repaired::source`].
    pub source: String,
    /// A synced file beside the data file.
    pub path: PathBuf,
}

impl GoodCopy {
    fn new(source: impl ToString, path: &Path) -> GoodCopy {
        GoodCopy {
            source: source.to_string(),
            path: path.to_owned(),
        }
    }
}

/// Whether a copy only counts if its pages have checksums.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checksums {
    Required,
    Optional,
}

/// What a person who runs the repair knows or allows.
#[derive(Clone, Copy)]
pub(crate) struct Operator {
    /// Whether a cluster's only member may give up the end of a damaged WAL, and whether a doubtful replay is good enough.
    pub accepts_loss: bool,
}

/// The settings of a member that repairs itself.
#[derive(Clone, Copy)]
pub struct Settings {
    /// See [`check_limit`].
    pub repairs_max: usize,
    /// See [`Rules::checkpoint_persist`].
    pub checkpoint_persist: bool,
}

impl Settings {
    fn rules(self) -> Rules {
        // `--max-learners` may have been raised since. With the default, such an entry counts as doubtful.
        Rules {
            checkpoint_persist: self.checkpoint_persist,
            ..Rules::default()
        }
    }
}

/// What a running member knows about itself, so that its repair reads no more of the WAL than it has to.
pub struct Running {
    /// Its ID.
    pub member_id: MemberId,
    /// Its cluster's ID.
    pub cluster_id: ClusterId,
    /// All members.
    pub members: Vec<Member>,
    /// Its damaged data file.
    pub rows: bbolt::Snapshot,
    /// A committed entry that its WAL has synced, and that is no older than `rows`.
    pub committed: (LogIndex, Term),
}

/// What a member with a damaged data file still knows.
pub struct Repair<'a> {
    dirs: &'a Directories,
    /// The member's ID.
    pub member_id: MemberId,
    /// Its cluster's ID.
    pub cluster_id: ClusterId,
    /// The other members, voters first.
    others: Vec<Member>,
    /// Whether this is the only member. `others` can't tell, because it leaves out members without a known address.
    is_alone: bool,
    /// The last entry that the WAL knows to be committed.
    committed: (LogIndex, Term),
    /// The last entry in the WAL. An entry may have been committed, and even archived, before the WAL records that.
    last: (LogIndex, Term),
    /// The last entry in the damaged file.
    applied: Option<LogIndex>,
    /// That file, if the running member has it locked.
    live: Option<bbolt::Snapshot>,
    log: Log,
    rules: Rules,
    operator: Option<Operator>,
    /// Whether the operator has given up the end of the WAL, which then can't lead to what the damaged file has.
    has_given_up_entries: bool,
}

/// Reads the whole data file of a stopped member, and describes its damage. A missing file only counts if a repair has
/// been interrupted, since a volume that isn't mounted would look the same.
pub fn find_damage(dirs: &Directories) -> Option<String> {
    match local::open(dirs, &dirs.data_file()) {
        Ok(Some(db)) => {
            // The check reads every page, and `db` remembers the first damaged one. Without checksums, damage may only
            // show in the structure of the tree.
            if let Some(problem) = db.check().first() {
                return Some(
                    db.damage()
                        .map_or(problem.to_string(), |damage| damage.to_string()),
                );
            }
            let (index, _) = schema::consistent_index(&db.snapshot()).ok()?;
            let snapshot_index = Log::read(dirs).ok()?.snapshot.index;
            (index < snapshot_index).then(|| format!("the data file has lost the entries after {index}"))
        }
        Ok(None) if dirs.exists(&dirs.data_file()).ok()? => Some("the data file is empty".to_owned()),
        Ok(None) => {
            let is_interrupted = dirs.received_base().ok()?.is_some();
            is_interrupted.then(|| "the data file is missing".to_owned())
        }
        Err(Error::Pages(error)) if error.is_damage() => Some(error.to_string()),
        Err(_) => None,
    }
}

/// Whether the device returns every page of a stopped member's data file intact. Storage that has been away for a moment
/// fails its reads just as a bad sector does, and may do so for all members at once.
pub fn is_intact(dirs: &Directories) -> bool {
    if !has_readable_pages(dirs) {
        return false;
    }
    evict_data_file(dirs);
    find_damage(dirs).is_none()
}

/// The damage may be in the kernel's cache, where it would outlast any number of restarts.
fn evict_data_file(dirs: &Directories) {
    if let Ok(file) = dirs.disk.open(&dirs.data_file(), disk::Open::Read) {
        file.advise(disk::Advice::Evict);
    }
}

fn has_readable_pages(dirs: &Directories) -> bool {
    let Ok(Some(db)) = local::open(dirs, &dirs.data_file()) else {
        return false;
    };
    Scrub::default().step(&db.snapshot(), u64::MAX).is_ok()
}

/// How often the member has repaired itself in the day before `unix_ms`, judging by the files that it has kept.
pub fn recent_repairs(dirs: &Directories, unix_ms: u64) -> Result<usize, Error> {
    let since = gocompat::zap::timestamp(UNIX_EPOCH + Duration::from_millis(unix_ms.saturating_sub(DAY_MS)));
    let copies = aside::list(&dirs.disk, &dirs.data, dirs.wal.as_deref()).map_err(Error::at(&dirs.data))?;
    let repairs = copies
        .iter()
        .filter(|copy| matches!(copy.reason, aside::Reason::Repair | aside::Reason::Damaged));
    let times = repairs.filter_map(|copy| copy.time.as_deref());
    Ok(times.filter(|time| *time >= since.as_str()).count())
}

/// Refuses a member that has already repaired itself `repairs_max` times in the day before `unix_ms`.
pub fn check_limit(dirs: &Directories, repairs_max: usize, unix_ms: u64) -> Result<(), Obstacle> {
    let is_interrupted = !dirs.exists(&dirs.data_file())?;
    let repairs = recent_repairs(dirs, unix_ms)?;
    if repairs_max == 0 {
        return Err(Obstacle::lasting("--auto-repair-limit is 0"));
    }
    if repairs >= repairs_max && !is_interrupted {
        return Err(Obstacle::lasting(
            "it has reached --auto-repair-limit within a day, so its disk or its memory is probably failing",
        ));
    }
    Ok(())
}

/// Copies `rows`, the data file of a running member, to a temporary file. This fails unless its damage has passed.
pub fn copy_own_file(dirs: &Directories, rows: &bbolt::Snapshot) -> Result<PathBuf, Obstacle> {
    let path = dirs.data_file().with_extension("tmp.copy");
    let file = dirs.disk.open(&path, disk::Open::Truncate);
    evict_data_file(dirs);
    let obstacle = match file.and_then(|file| rows.stream().save(&*file)) {
        Ok(()) if dirs.end_if_intact(&path).is_some() => return Ok(path),
        Ok(()) => Obstacle::passing("the copy is damaged too"),
        Err(error) => Obstacle::Passing(error.to_string()),
    };
    discard(dirs, &path);
    Err(obstacle.of("its own data file"))
}

/// The answer of a healthy member, whose data file is `rows`, to one that has committed the entries up to `index`.
pub fn offer(
    disk: &Arc<dyn Disk>,
    wal_dir: &Path,
    rows: &bbolt::Snapshot,
    index: LogIndex,
) -> Result<Witness, Obstacle> {
    let last = schema::consistent_index(rows).map_err(Error::from)?;
    match witness(disk, wal_dir, last, index).map_err(|error| Obstacle::Passing(error.to_string()))? {
        Some(witness) => Ok(witness),
        None if last.0 < index => Err(Obstacle::passing("it hasn't caught up yet")),
        None => Err(Obstacle::lasting(
            "its WAL doesn't reach back far enough to compare the histories",
        )),
    }
}

/// The newest witness up to `index` in a WAL that has committed the entry `last`.
fn witness(
    disk: &Arc<dyn Disk>,
    wal_dir: &Path,
    last: (LogIndex, Term),
    index: LogIndex,
) -> Result<Option<Witness>, Error> {
    let mut reader = CommittedReader::new(disk.clone(), wal_dir.to_owned());
    let index = index.min(last.0);
    for back in 0..EMPTY_ENTRIES_MAX.min(index.0) {
        let Some(entry) = reader
            .read(index - back, last)?
            .and_then(|mut entries| entries.next())
        else {
            break;
        };
        let entry = entry?;
        // All clusters with the same settings begin with the same entries.
        if !entry.data.is_empty() && entry.term > Term(1) {
            return Ok(Some(Witness {
                index: entry.index,
                fingerprint: backup::fingerprint(&entry),
                term: Some(entry.term),
            }));
        }
    }
    Ok(None)
}

/// The backups that record their last entry. One that a client has taken doesn't, so nothing proves its history.
fn inventory(archive: &Archive, last: LogIndex) -> Result<Inventory, backup::Error> {
    let mut inventory = archive.inventory()?;
    let has_witness = |entry: &backup::Entry| entry.manifest().is_some_and(|it| it.point.is_some());
    inventory.catalog.entries.retain(has_witness);
    inventory.truncate(last);
    Ok(inventory)
}

/// Implements [`Sources::newest_backup`] for a real target.
pub fn newest_backup(archive: &Archive, last: LogIndex) -> Result<Option<LogIndex>, Obstacle> {
    Ok(inventory(archive, last)?.newest().map(|end| end.index))
}

/// Implements [`Sources::restore`] for a real target, by writing the data file to `path`. See [`Restorer`] for the other
/// arguments.
pub fn restore_backup(
    archive: &Archive,
    last: LogIndex,
    identities: &[Identity],
    work_dir: &Path,
    progress: OnProgress<'_>,
    path: &Path,
) -> Result<Witness, Obstacle> {
    let restorer = Restorer {
        archive,
        inventory: &inventory(archive, last)?,
        identities,
        work_dir,
        progress,
    };
    let restored = restorer.restore(&Moment::Latest)?;
    let saved = (restored.snapshot.save_data_file(path)).and_then(|()| std::fs::File::open(path)?.sync_all());
    if let Err(error) = saved {
        drop(std::fs::remove_file(path));
        return Err(Error::Io(path.to_owned(), error).into());
    }
    Ok(Witness {
        index: restored.point().index,
        fingerprint: restored.fingerprint,
        term: None,
    })
}

/// Makes a good copy the data file, and returns where the damaged one is now.
pub(crate) fn install(
    dirs: &Directories,
    copy: &Path,
    reason: aside::Reason,
    unix_ms: u64,
) -> Result<Option<PathBuf>, Error> {
    let (index, _) = end_of(dirs, copy)?;
    // Under this name, a start after a crash finds the copy, and knows that the data file is missing on purpose.
    let base = snapfile::db_path(&disk::parent(copy), index);
    if base != copy {
        dirs.rename(copy, &base)?;
    }
    dirs.replace_data_file(&base, reason, unix_ms)
}

/// Removes a copy after a trial, unless it is a received snapshot, which was there before.
pub(crate) fn discard(dirs: &Directories, copy: &Path) {
    if !copy.to_string_lossy().ends_with(".snap.db") {
        drop(dirs.disk.remove_file(copy));
    }
}

/// The last entry in a copy, which is zero if the file is missing or empty.
fn end_of(dirs: &Directories, copy: &Path) -> Result<(LogIndex, Term), Error> {
    match local::open(dirs, copy)? {
        Some(db) => Ok(schema::consistent_index(&db.snapshot())?),
        None => Ok((LogIndex::ZERO, Term::ZERO)),
    }
}

/// Gets a replacement for the data file of a running member, which installs it by itself. The limits are those of [`Repair::new`].
pub fn copy_for(
    dirs: &Directories,
    settings: Settings,
    member: Running,
    sources: &mut dyn Sources,
    unix_ms: u64,
) -> Result<GoodCopy, Obstacle> {
    check_automatic(dirs, settings, unix_ms)?;
    let applied = schema::consistent_index(&member.rows).unwrap_or(member.committed);
    let log = Log::running(applied, member.committed);
    let ids = (member.member_id, member.cluster_id);
    let mut repair = Repair::of(dirs, ids, member.members.iter(), log, settings.rules());
    repair.live = Some(member.rows);
    repair.first_good_copy(sources)
}

fn check_automatic(dirs: &Directories, settings: Settings, unix_ms: u64) -> Result<(), Obstacle> {
    check_limit(dirs, settings.repairs_max, unix_ms)?;
    match dirs.has_doubt(doubts::Doubt::Diverged)? {
        true => Err(Obstacle::lasting(
            "its history differs from that of the running cluster",
        )),
        false => Ok(()),
    }
}

/// Moves a damaged data file that has been replaced from `path` into a folder of its own, and returns its new path.
pub fn keep_damaged_file(dirs: &Directories, path: &Path, unix_ms: u64) -> Result<PathBuf, Error> {
    let folder = dirs.unused_folder(aside::Reason::Repair, unix_ms)?;
    folder
        .take_data_file(&dirs.disk, path)
        .map_err(Error::at(&folder.path))
}

impl<'a> Repair<'a> {
    /// Reads the WAL of a stopped member, and what is left of its data file. It is refused unless it passes [`check_limit`].
    pub fn new(dirs: &'a Directories, settings: Settings, unix_ms: u64) -> Result<Repair<'a>, Obstacle> {
        check_automatic(dirs, settings, unix_ms)?;
        Repair::read(dirs, settings.rules(), None)
    }

    /// Like [`Repair::new`], but without its limits.
    pub(crate) fn by_hand(
        dirs: &'a Directories,
        rules: Rules,
        operator: Operator,
    ) -> Result<Repair<'a>, Obstacle> {
        Repair::read(dirs, rules, Some(operator))
    }

    fn read(dirs: &'a Directories, rules: Rules, operator: Option<Operator>) -> Result<Repair<'a>, Obstacle> {
        let Some(identity) = local::identity(dirs, &dirs.wal_dir()) else {
            return Err(Obstacle::lasting("its WAL can't be read"));
        };
        let member_id = MemberId(identity.node_id());
        let cluster_id = ClusterId(identity.cluster_id());
        let log = Log::read(dirs)?;
        let mut members = Members::default();
        let mut applied = None;
        if let Ok(Some(db)) = local::open(dirs, &dirs.data_file()) {
            drop(members.add_file(&db.snapshot()));
            applied = replay::applied_in(&db.snapshot());
        }
        dirs.add_members_in_snapshot_file(&mut members)?;
        dirs.add_members_in_wal(&mut members)?;
        Ok(Repair {
            applied,
            operator,
            ..Repair::of(dirs, (member_id, cluster_id), members.iter(), log, rules)
        })
    }

    fn of<'m>(
        dirs: &'a Directories,
        (member_id, cluster_id): (MemberId, ClusterId),
        members: impl Iterator<Item = &'m Member>,
        log: Log,
        rules: Rules,
    ) -> Repair<'a> {
        let mut others = Vec::from_iter(members.filter(|member| member.id != member_id).cloned());
        let is_alone = others.is_empty();
        others.retain(|member| !member.peer_urls.is_empty());
        others.sort_by_key(|member| member.is_learner);
        Repair {
            dirs,
            member_id,
            cluster_id,
            others,
            is_alone,
            committed: log.last_up_to(log.commit),
            last: log.last_up_to(LogIndex::MAX),
            applied: None,
            live: None,
            log,
            rules,
            operator: None,
            has_given_up_entries: false,
        }
    }

    /// Replaces the data file of the stopped member from the first source that works: a snapshot
    /// that it has received, its WAL, another member, or the backups. It is safe to crash at any point, and to try again.
    pub fn run(self, sources: &mut dyn Sources, unix_ms: u64) -> Result<Repaired, Obstacle> {
        let dirs = self.dirs;
        let GoodCopy { source, path } = self.find_copy(sources)?;
        let kept = install(dirs, &path, aside::Reason::Repair, unix_ms)?;
        Ok(Repaired { source, kept })
    }

    /// Fails if replacing the damaged file would give up entries that the WAL has lost, unless the operator accepts that.
    fn check_wal_end(&mut self, sources: &mut dyn Sources) -> Result<(), Obstacle> {
        let mut newest_backup = || {
            sources
                .newest_backup(LogIndex::MAX)
                .map_err(|obstacle| obstacle.of("backups"))
        };
        // The backups of a larger cluster may well be ahead of this member.
        let is_only_voter = self.is_only_voter();
        let archived = || -> Result<LogIndex, Obstacle> {
            let newest = if is_only_voter { newest_backup()? } else { None };
            Ok(newest.unwrap_or(LogIndex::ZERO))
        };
        let Some(lost) = self.dirs.lost_entries(self.applied, archived)? else {
            return Ok(());
        };
        let first = lost.start();
        let text = format!("the WAL breaks off too, and may have lost the writes from entry {first} on");
        // In a larger cluster, the member could vote for a leader that lacks those entries. And backups may still have them.
        if self.operator.is_none() || !self.is_alone || newest_backup()?.is_some() {
            return Err(Obstacle::Lasting(text));
        }
        self.check_accepted(text)?;
        self.has_given_up_entries = true;
        Ok(())
    }

    /// Whether no other member has a vote.
    pub fn is_only_voter(&self) -> bool {
        self.others.iter().all(|member| member.is_learner)
    }

    /// Fails with `risk`, unless an operator has passed `--accept-loss`.
    fn check_accepted(&self, risk: String) -> Result<(), Obstacle> {
        match self.operator {
            Some(operator) if operator.accepts_loss => Ok(()),
            Some(_) => Err(Obstacle::Lasting(format!(
                "{risk} (a repair with --accept-loss accepts that)"
            ))),
            None => Err(Obstacle::Lasting(risk)),
        }
    }

    /// Gets a good copy for [`install`] from the first source that has one.
    pub(crate) fn find_copy(mut self, sources: &mut dyn Sources) -> Result<GoodCopy, Obstacle> {
        self.check_wal_end(sources)?;
        self.first_good_copy(sources)
    }

    fn first_good_copy(&mut self, sources: &mut dyn Sources) -> Result<GoodCopy, Obstacle> {
        let mut obstacles = Vec::new();
        // A running member installs its snapshots in another way.
        if self.live.is_none()
            && let Some(path) = self.dirs.received_base()?
        {
            let (end, _) = end_of(self.dirs, &path)?;
            // A received copy that is older than the damaged file would need a replay, which would change the copy.
            if self.applied.is_none_or(|applied| end >= applied) {
                return Ok(GoodCopy::new(path.display(), &path));
            }
        }
        sources.allow_new_copy()?;
        match sources.allow_replay().and_then(|()| self.replay_everything()) {
            Ok(path) => return Ok(GoodCopy::new("its own WAL", &path)),
            Err(obstacle) => obstacles.push(obstacle),
        }
        let responsive = sources.responsive(&self.others);
        self.others.sort_by_key(|member| !responsive.contains(&member.id));
        for member in &self.others {
            match self.fetch(member, sources) {
                Ok(path) => return Ok(GoodCopy::new(format!("the member {}", label(member)), &path)),
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        let path = self.restore_as_last_resort(sources, obstacles)?;
        Ok(GoodCopy::new("the backups", &path))
    }

    /// Gets a good copy from another member.
    fn fetch(&self, member: &Member, sources: &mut dyn Sources) -> Result<PathBuf, Obstacle> {
        self.ask(member, sources)?;
        // Whatever is wrong with this copy, the member's next one will be newer.
        let try_again = |obstacle: Obstacle| Obstacle::Passing(format!("{}: {obstacle}", label(member)));
        let copy = sources.fetch(member).map_err(try_again)?;
        self.adopt(&copy, Checksums::Required).map_err(try_again)
    }

    /// Builds a data file from nothing but the WAL.
    fn replay_everything(&self) -> Result<PathBuf, Obstacle> {
        if !self.dirs.wal_continues((LogIndex::ZERO, Term::ZERO))? {
            let text = "its WAL doesn't reach back to the start of the cluster";
            return Err(Obstacle::lasting(text));
        }
        let path = self.clear_scratch_file();
        self.catch_up(&path, LogIndex::ZERO)
            .inspect_err(|_| self.remove(&path))
            .map_err(|obstacle| obstacle.of("its WAL"))?;
        self.shrink(path)
    }

    /// Makes a rebuilt copy as small as the damaged file, if it can. A copy that fails is removed.
    fn shrink(&self, copy: PathBuf) -> Result<PathBuf, Obstacle> {
        let bytes_max = self.rows_to_match().map_or(u64::MAX, |damaged| damaged.size());
        replay::shrink(self.dirs, &copy, bytes_max).inspect_err(|_| self.remove(&copy))?;
        Ok(copy)
    }

    /// Frees and returns the path for a file that we build. A start removes that file, should we crash.
    fn clear_scratch_file(&self) -> PathBuf {
        // A member that is waiting for a good copy may be building one too.
        let extension = match self.operator {
            Some(_) => "tmp.replayed",
            None => "tmp.replay",
        };
        let path = self.dirs.data_file().with_extension(extension);
        self.remove(&path);
        path
    }

    /// Gets a good copy from the backups. If that fails, the error also lists the `obstacles` of the other sources.
    fn restore_as_last_resort(
        &self,
        sources: &mut dyn Sources,
        mut obstacles: Vec<Obstacle>,
    ) -> Result<PathBuf, Obstacle> {
        self.restore(sources).map_err(|obstacle| {
            obstacles.push(obstacle.of("backups"));
            no_source(&obstacles)
        })
    }

    /// Restores the backups up to a witness in our WAL, which proves that they are of our own history.
    fn restore(&self, sources: &mut dyn Sources) -> Result<PathBuf, Obstacle> {
        // The archive goes on while any voter is running. If none is, newer entries are writes that we have lost.
        let is_archive_idle = self.is_only_voter() && self.live.is_none();
        if is_archive_idle && sources.newest_backup(LogIndex::MAX)? > Some(self.last.0) {
            return Err(Obstacle::lasting("the WAL doesn't continue them"));
        }
        // The cluster may have replaced our entries beyond the commit index, so we first look for a committed witness.
        let last = match self.newest_restorable_witness(sources, self.commit_index())? {
            None if self.commit_index() < self.last.0 => {
                self.newest_restorable_witness(sources, self.last.0)?
            }
            committed => committed,
        };
        let last = last.ok_or_else(|| Obstacle::lasting("there are none that the WAL continues"))?;
        let (copy, end) = sources.restore(last)?;
        // A damaged file makes the restore end before `last`.
        self.confirm_backup(end).inspect_err(|_| self.remove(&copy))?;
        self.prepare(&copy, Checksums::Optional)?;
        self.shrink(copy)
    }

    /// The index of our newest witness up to the entry `last` at which a restore can end.
    fn newest_restorable_witness(
        &self,
        sources: &mut dyn Sources,
        mut last: LogIndex,
    ) -> Result<Option<LogIndex>, Obstacle> {
        while let Some(end) = sources.newest_backup(last)?
            && let Some(ours) = witness(&self.dirs.disk, &self.dirs.wal_dir(), self.last, end)?
        {
            if ours.index == end {
                return Ok(Some(end));
            }
            last = ours.index;
        }
        Ok(None)
    }

    /// Like [`Repair::confirm`], except that we don't wait for backups to catch up.
    fn confirm_backup(&self, end: Witness) -> Result<(), Obstacle> {
        match self.confirm(end) {
            Err(Obstacle::Passing(_)) => Err(Obstacle::lasting("the WAL doesn't continue them")),
            confirmed => confirmed,
        }
    }

    /// Checks that a member offers a copy, and that we have its witness.
    fn ask(&self, member: &Member, sources: &mut dyn Sources) -> Result<(), Obstacle> {
        sources
            .ask(member, self.commit_index())
            .and_then(|witness| self.confirm(witness))
            .map_err(|obstacle| obstacle.of(&label(member)))
    }

    /// Checks that we have the same entry.
    fn confirm(&self, theirs: Witness) -> Result<(), Obstacle> {
        // Only a member's witness has a term. It always has data, so it also differs from an empty entry that we have
        // committed there.
        let must_have_it = theirs.term.is_some() && theirs.index <= self.commit_index();
        match witness(&self.dirs.disk, &self.dirs.wal_dir(), self.last, theirs.index)? {
            Some(ours) if (ours.index, ours.fingerprint) == (theirs.index, theirs.fingerprint) => Ok(()),
            Some(ours) if ours.index == theirs.index || must_have_it => {
                Err(Obstacle::lasting("it has another history"))
            }
            None if self.has_only_snapshot_with(theirs)? => Ok(()),
            _ => Err(Obstacle::passing("it has no entry in common with our WAL")),
        }
    }

    /// A member that has just caught up by a snapshot has no entry to compare. As raft does, we then go by the term.
    fn has_only_snapshot_with(&self, theirs: Witness) -> Result<bool, Error> {
        let snapshot = &self.log.snapshot;
        let commit = self.commit_index();
        let Some(term) = theirs.term else {
            return Ok(false);
        };
        let fits = match theirs.index.cmp(&snapshot.index) {
            Ordering::Equal => term == snapshot.term,
            Ordering::Less => term < snapshot.term && commit - theirs.index < EMPTY_ENTRIES_MAX,
            Ordering::Greater => false,
        };
        Ok(fits && witness(&self.dirs.disk, &self.dirs.wal_dir(), self.committed, commit)?.is_none())
    }

    /// Verifies a copy, and brings it as far as the damaged file. A copy that fails is removed.
    fn prepare(&self, copy: &Path, checksums: Checksums) -> Result<(), Obstacle> {
        self.verify(copy, checksums)
            .and_then(|end| self.catch_up(copy, end))
            .inspect_err(|_| self.remove(copy))
    }

    /// Reads every page of a copy, and returns its last entry.
    fn verify(&self, copy: &Path, checksums: Checksums) -> Result<LogIndex, Obstacle> {
        let has_checksums =
            matches!(local::open(self.dirs, copy), Ok(Some(db)) if db.snapshot().has_checksums());
        match self.dirs.end_if_intact(copy) {
            Some((end, _)) if has_checksums || checksums == Checksums::Optional => Ok(end),
            _ => Err(Obstacle::lasting("the copy is damaged too")),
        }
    }

    /// What is left of the damaged file, if a copy has to agree with it.
    fn rows_to_match(&self) -> Option<bbolt::Snapshot> {
        if self.has_given_up_entries {
            return None;
        }
        if self.live.is_some() {
            return self.live.clone();
        }
        let db = local::open(self.dirs, &self.dirs.data_file()).ok()??;
        Some(db.snapshot())
    }

    /// Replays the WAL onto a copy that ends with the entry `end`.
    fn catch_up(&self, copy: &Path, end: LogIndex) -> Result<(), Obstacle> {
        let damaged = self.rows_to_match();
        match replay::catch_up(self.dirs, &self.log, damaged.as_ref(), copy, end, self.rules) {
            Ok(None) => Ok(()),
            Ok(Some(index)) => self.check_accepted(format!(
                "nothing shows whether entry {index} was refused, so the result may differ from what clients have seen"
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Verifies a copy, makes it one that the WAL continues, and returns its new path. A copy that fails is removed.
    fn adopt(&self, copy: &Path, checksums: Checksums) -> Result<PathBuf, Obstacle> {
        self.prepare(copy, checksums)?;
        self.join_to_wal(copy).inspect_err(|_| self.remove(copy))
    }

    fn join_to_wal(&self, copy: &Path) -> Result<PathBuf, Obstacle> {
        // A running member finds out when it brings the copy up to date, and waits if that is ahead.
        if self.live.is_some() {
            return Ok(copy.to_owned());
        }
        let end = end_of(self.dirs, copy)?;
        if self.dirs.wal_continues(end)? {
            return Ok(copy.to_owned());
        }
        let (index, _) = end;
        if index <= self.commit_index() {
            return Err(Obstacle::lasting("our WAL doesn't continue its copy"));
        }
        if self.operator.is_some() {
            return Err(Obstacle::passing(
                "it is ahead of the WAL, so start the member to install it",
            ));
        }
        let opened = Wal::open(&self.dirs.disk, &self.dirs.wal_dir(), &self.log.snapshot);
        let (wal, recovered) = opened.map_err(Error::from)?;
        receive(self.dirs, copy, wal, recovered.hard_state)?;
        Ok(snapfile::db_path(&disk::parent(copy), index))
    }

    /// Removes a copy that we don't need, if it exists.
    fn remove(&self, copy: &Path) {
        debug_assert_ne!(
            copy,
            self.dirs.data_file(),
            "the damaged file is only ever set aside"
        );
        let _ = self.dirs.disk.remove_file(copy);
    }

    fn commit_index(&self) -> LogIndex {
        self.committed.0
    }
}

/// Records the data file at `copy` as a snapshot from a leader, which the member installs at its next start. The copy
/// must be ahead of `state`, which is the last hard state in `wal`.
pub fn receive(
    dirs: &Directories,
    copy: &Path,
    mut wal: Wal,
    mut state: wal::HardState,
) -> Result<(), Error> {
    let db = dirs.open_read_only(copy)?;
    let rows = db.snapshot();
    let snap_dir = disk::parent(&dirs.data_file());
    let (index, term) = schema::consistent_index(&rows)?;
    let members = schema::members(&rows)?.into_iter().map(Member::from_row);
    let membership = state_machine::Membership {
        members: members.map(|member| (member.id, member)).collect(),
        removed: schema::removed_members(&rows)?.into_iter().collect(),
        version: crate::new_cluster::version_for_snapshot_file(&db)?,
        ..state_machine::Membership::default()
    };
    drop((rows, db));
    dirs.rename(copy, &snapfile::db_path(&snap_dir, index))?;
    let snapshot = snapfile::Snapshot {
        index,
        term,
        conf_state: membership.conf_state(),
        data: state_machine::v2store::document(&membership).into(),
    };
    snapfile::write(&*dirs.disk, &snap_dir, &snapshot)?;
    let conf_state = Some(snapshot.conf_state);
    wal.save_snapshot_record(&SnapshotRecord {
        index,
        term,
        conf_state,
    })?;
    // A start ignores a snapshot record beyond the commit index. A vote only holds for its own term.
    state.commit = index;
    if term > state.term {
        state.term = term;
        state.vote = MemberId::NONE;
    }
    wal.append(Some(&state), &[])?;
    wal.sync()?;
    Ok(wal.close()?)
}

impl Obstacle {
    pub(crate) fn lasting(text: &str) -> Obstacle {
        Obstacle::Lasting(text.to_owned())
    }

    fn passing(text: &str) -> Obstacle {
        Obstacle::Passing(text.to_owned())
    }

    fn is_passing(&self) -> bool {
        matches!(self, Obstacle::Passing(_))
    }

    /// Puts the name of a source before the text.
    fn of(self, source: &str) -> Obstacle {
        match self {
            Obstacle::Lasting(text) => Obstacle::Lasting(format!("{source}: {text}")),
            Obstacle::Passing(text) => Obstacle::Passing(format!("{source}: {text}")),
        }
    }
}

/// It is worth waiting as long as any source may still come round.
fn no_source(obstacles: &[Obstacle]) -> Obstacle {
    let text = Vec::from_iter(obstacles.iter().map(Obstacle::to_string)).join("; ");
    if obstacles.iter().any(Obstacle::is_passing) {
        Obstacle::Passing(text)
    } else {
        Obstacle::Lasting(text)
    }
}
