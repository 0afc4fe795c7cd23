//! Opens a member of a journal. Its data directory is only a cache: [`prepare`] keeps the data file if the log continues
//! it, and loads a snapshot otherwise.
//!
//! A cache can still be the only copy of writes that the journal has lost. If the log shows that, the member halts the
//! journal. Otherwise, a snapshot only overwrites a data file whose writes are known to be in the journal, and any other
//! file is set aside. The directory of a member with a WAL, or of another cluster, is refused.

use std::path::Path;
use std::sync::Arc;

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use api::version::ReleaseLine;
use aside::{Comparison, Reason};
use disk::Disk;
use gocompat::log::{Level, Log, LogLine};
use journal_protocol::{Description, Engine, ErrorKind, ID_BITS, Located, Position};
use mvcc::schema;
use types::{ClusterId, LogIndex, Lookup, MemberId};

use super::{Identity, Loaded, Member, Startup, dirs, start_file};
use crate::apply::{VersionWindow, defrag};
use crate::config::Config;
use crate::data_file_opening::{open_read_only, set_aside};
use crate::error::Error;
use crate::ids::scatter;
use crate::journal_stage::snapshot_transfer::{Loader, compare, judge};
use crate::journal_stage::{JournalStage, Start};
use crate::shared::journal_state::State;
use crate::side_files::journal_marker::{Marker, Record, is_cache};
use crate::stages::{ConsensusStage, LogStage};

const LOST_AND_DAMAGED: &str = "the database has lost writes that this member had confirmed, and its cache of them is \
    damaged. If another member has them, start that one. Otherwise, give them up with `mainstay journal snapshot \
    journal.db` and `mainstay journal import --replace --discard-writes --bump-revision 1000000000 journal.db`";

/// How many of the journals that ours has replaced a member looks for when ours is gone.
const EARLIER_JOURNALS_MAX: usize = 8;

/// A data directory that is ready for [`open`]. It stays locked while this value or the member exists.
pub struct Cache {
    marker: Marker,
    journal: Description,
    position: Position,
    origin: Origin,
    predecessor: Option<MemberId>,
    line: Option<ReleaseLine>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Kept,
    Loaded,
    /// It has rows that the journal doesn't.
    Lost,
}

/// What a start finds in the data directory.
#[derive(Clone, Copy)]
enum Found {
    Usable(Position, Origin),
    /// The data file is intact, but the log has been trimmed past its `index`, so it must be replaced by a snapshot.
    /// `confirmed` is the last position that the previous process recorded.
    Trimmed {
        confirmed: Position,
        index: LogIndex,
    },
    /// The data file belongs to a journal that has been replaced.
    Replaced,
    /// Nothing says where the data file stands in the log, if there is one.
    Unknown,
    /// The data file is damaged, but the log still has the last row that it may hold.
    Dispensable,
    /// The data file is damaged, and the log lacks this position. We have no writes to give back, but must still halt the
    /// journal, so that no revision is used twice.
    OnlyEvidence(Position),
}

impl Found {
    /// Whether the data file should be deleted, because `error` says that a snapshot doesn't fit beside it.
    fn may_make_room(self, error: &Error, loader: &Loader, engine: &mut dyn Engine) -> bool {
        match self {
            Found::Dispensable => matches!(error, Error::Io { source, .. } if aside::lacks_room(source)),
            Found::Trimmed { confirmed, index } => {
                index <= confirmed.index && loader.may_replace_cache(error, engine, &confirmed)
            }
            Found::Usable(..) | Found::Replaced | Found::Unknown | Found::OnlyEvidence(_) => false,
        }
    }
}

impl Cache {
    /// The etcd release line that the cluster is on, or `None` if it has never had a member.
    pub fn release_line(&self) -> Option<ReleaseLine> {
        let running = self.journal.members.iter().map(|member| member.profile.version);
        self.line.max(running.min().map(ReleaseLine::of))
    }
}

/// Makes the data directory a usable cache of the journal, loading a snapshot if necessary.
///
/// # Errors
///
/// After [`Error::Locked`], and after an [`Error::Journal`] whose kind isn't `Misconfigured`, wait and try again.
/// The same goes for a full disk, since a data file is only deleted to make room if the journal has all of its writes.
pub fn prepare(
    disk: &Arc<dyn Disk>,
    config: &Config,
    engine: &mut dyn Engine,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<Cache, Error> {
    refuse_other_data(&**disk, config)?;
    // Ask before creating anything, so that a wrong URL leaves no trace.
    let journal = engine.describe().map_err(Error::Journal)?;
    dirs::create(&**disk, config, log)?;
    let marker = Marker::lock(&**disk, &config.data_dir, !config.unsafe_no_fsync)?;
    dirs::remove_leftovers(&**disk, config, log)?;
    wal::snapfile::release_db(&**disk, &config.snap_dir(), LogIndex(u64::MAX))?;
    let mut record = marker.read();
    let mut found = match record.take_if(|record| journal.replaced.contains(&ClusterId(record.cluster_id))) {
        Some(_) => Found::Replaced,
        None => Found::Unknown,
    };
    if let Some(record) = &record {
        if record.cluster_id != journal.cluster_id.0 {
            return Err(Error::Refused(format!(
                "{} has the data of cluster {:x}, but the journal belongs to cluster {:x}. Check --journal and \
                 --journal-schema. If they are right, the database may have been restored, and this may be the only copy \
                 of that data. To go on with it, run `mainstay journal import --replace --bump-revision 1000000000 {}`. \
                 In any case, move the directory away before you start this member again",
                config.data_dir.display(),
                record.cluster_id,
                journal.cluster_id.0,
                config.db_path().display()
            )));
        }
        found = examine(
            disk,
            config,
            engine,
            &record.position,
            journal.halt.is_some(),
            log,
        )?;
        if matches!(found, Found::Usable(_, Origin::Lost) | Found::OnlyEvidence(_)) {
            refuse_stranger(&journal, record.member, config)?;
        }
    }
    let predecessor = record
        .map(|record| record.member)
        .filter(|id| *id != MemberId::NONE);
    let (position, origin) = match found {
        Found::Usable(position, origin) => (position, origin),
        _ => {
            let path = config.db_path();
            let snapshots = &journal.snapshots;
            let mut loader = Loader::new(disk, config, snapshots.clone());
            let position = loop {
                match loader.step(engine, None, log) {
                    Ok(None) => {}
                    Ok(Some(position)) => break position,
                    Err(error)
                        if found.may_make_room(&error, &loader, engine)
                            && disk.remove_file(&path).is_ok() =>
                    {
                        log.log(LogLine::warn(
                            "deleted the old cache to make room; the journal has all of its writes",
                        ));
                        loader = Loader::new(disk, config, snapshots.clone());
                    }
                    Err(error) => return Err(error),
                }
            };
            refuse_gap(engine, &position)?;
            if let Some(reason) = reason_to_keep(disk, engine, &path, found, &loader.path, &position)? {
                set_aside(disk, config, reason, unix_ms, log)?;
            }
            let (recorded, origin) = match found {
                Found::OnlyEvidence(confirmed) => (confirmed, Origin::Lost),
                _ => (marker.clear().map(|()| position)?, Origin::Loaded),
            };
            let renamed = disk
                .rename(&loader.path, &path)
                .and_then(|()| disk::sync_parent(&**disk, &path));
            renamed.map_err(|error| Error::io(&path, error))?;
            let record = Record {
                cluster_id: journal.cluster_id.0,
                member: predecessor.unwrap_or(MemberId::NONE),
                position: recorded,
            };
            marker
                .write(&record)
                .map_err(|error| Error::io(&marker.path, error))?;
            (
                Position {
                    index: position.index,
                    ..recorded
                },
                origin,
            )
        }
    };
    Ok(Cache {
        line: start_file::release_line(disk, &config.data_dir)?,
        marker,
        journal,
        position,
        origin,
        predecessor,
    })
}

/// A member that went on from a snapshot whose row is missing would take that for a lost commit, and halt the journal.
fn refuse_gap(engine: &mut dyn Engine, snapshot: &Position) -> Result<(), Error> {
    let message = "the journal's log doesn't continue its snapshot, so somebody has deleted rows. Only the running members have \
        all the data now: take a snapshot of one, and load it with 'mainstay journal import --replace'";
    match engine.locate(snapshot, snapshot.index).map_err(Error::Journal)? {
        Located::Missing => Err(Error::Journal(journal_protocol::Error::new(
            ErrorKind::Damaged,
            message,
        ))),
        Located::At(_) | Located::Trimmed => Ok(()),
    }
}

/// A cache with rows that the log lacks normally halts the journal. But it may just as well come from a copy of the database,
/// so a cluster that is serving can only be halted by one of its own members. Any other waits, because the answer may also have
/// come from a former primary.
fn refuse_stranger(journal: &Description, predecessor: MemberId, config: &Config) -> Result<(), Error> {
    let is_serving = journal.halt.is_none()
        && (journal.is_gate_open || config.is_stranger_to_journal)
        && !journal.members.is_empty();
    if !is_serving || journal.members.iter().any(|member| member.id == predecessor) {
        return Ok(());
    }
    let message = format!(
        "{} has writes that this database server lacks, and its journal doesn't list this member. During a failover, that \
         will pass. If the member has run on a copy of the database, stop it and move the directory away. Otherwise the \
         database has lost those writes, and {} may be their only copy: see 'If both sides have writes' in \
         docs/runbooks/journal.md",
        config.data_dir.display(),
        config.db_path().display()
    );
    Err(Error::Journal(journal_protocol::Error::new(
        ErrorKind::LacksWrites,
        message,
    )))
}

fn refuse_other_data(disk: &dyn Disk, config: &Config) -> Result<(), Error> {
    let path = config.db_path();
    let file = disk.metadata(&path).map_err(|error| Error::io(&path, error))?;
    let has_data = file.is_some_and(|file| file.len > 0) && !is_cache(disk, &config.data_dir);
    if has_data || wal::exists(disk, &config.wal_dir())? {
        return Err(Error::Refused(format!(
            "{} belongs to a member with a WAL, so --journal leaves it alone. Choose an empty --data-dir. To move its \
             data into the journal, use 'mainstay journal import'",
            config.data_dir.display()
        )));
    }
    Ok(())
}

/// Finds where the data file continues in the log.
fn examine(
    disk: &Arc<dyn Disk>,
    config: &Config,
    engine: &mut dyn Engine,
    confirmed: &Position,
    is_halted: bool,
    log: &dyn Log,
) -> Result<Found, Error> {
    let index = match index_of_intact_file(disk, config) {
        Ok(index) => index,
        Err(Error::Damaged { reason, .. }) => {
            log.log(LogLine::warn("the cached data file is damaged; replacing it").with("error", reason));
            return Ok(
                match engine
                    .locate(confirmed, confirmed.index)
                    .map_err(Error::Journal)?
                {
                    Located::At(_) => Found::Dispensable,
                    Located::Missing if !is_halted => {
                        log.log(LogLine::new(Level::Error, LOST_AND_DAMAGED));
                        Found::OnlyEvidence(*confirmed)
                    }
                    Located::Missing | Located::Trimmed => Found::Unknown,
                },
            );
        }
        Err(error) => return Err(error),
    };
    Ok(match engine.locate(confirmed, index).map_err(Error::Journal)? {
        Located::At(position) => Found::Usable(position, Origin::Kept),
        // The row is our evidence, but the index must say how much of the lost data we can actually give back.
        Located::Missing => Found::Usable(Position { index, ..*confirmed }, Origin::Lost),
        Located::Trimmed => Found::Trimmed {
            confirmed: *confirmed,
            index,
        },
    })
}

/// Says why the data file at `path` must not be overwritten by the snapshot at `position`, which we have downloaded to
/// `loaded`. Returns `None` if nothing would be lost.
fn reason_to_keep(
    disk: &Arc<dyn Disk>,
    engine: &mut dyn Engine,
    path: &Path,
    found: Found,
    loaded: &Path,
    position: &Position,
) -> Result<Option<Reason>, Error> {
    let file = disk.metadata(path).map_err(|error| Error::io(path, error))?;
    if file.is_none_or(|file| file.len == 0) {
        return Ok(None);
    } else if matches!(found, Found::Dispensable) {
        return Ok(Some(Reason::Repair));
    }
    let own = open_read_only(disk, path).map_err(|error| start_file::open_error(path, error));
    let compared = own.and_then(|own| match own.check().first() {
        Some(violation) => Err(Error::damaged(path, violation)),
        None => compare(disk, &own.snapshot(), loaded),
    });
    Ok(match (compared, found) {
        (Err(Error::Damaged { .. }), _) => Some(Reason::Damaged),
        (Err(error), _) => return Err(error),
        (Ok(Comparison::Included), _) => None,
        (Ok(_), Found::Replaced) => Some(Reason::ReplacedJournal),
        (Ok(comparison), Found::Trimmed { confirmed, index }) => {
            let history = match engine.shares_log(&confirmed, position).map_err(Error::Journal)? {
                // The file can be ahead of the recorded position, if writing that has failed.
                Lookup::Found(()) if index > confirmed.index.min(position.index) => {
                    return Ok(Some(Reason::Unverified));
                }
                // The file may simply be newer than the snapshot.
                Lookup::Unknown(_) if confirmed.row >= position.row => return Ok(Some(Reason::Unverified)),
                history => history,
            };
            judge(&comparison, &history)
        }
        (Ok(_), _) => Some(Reason::Unverified),
    })
}

fn index_of_intact_file(disk: &Arc<dyn Disk>, config: &Config) -> Result<LogIndex, Error> {
    let path = config.db_path();
    let file = disk.metadata(&path).map_err(|error| Error::io(&path, error))?;
    if file.is_none_or(|file| file.len == 0) {
        return Err(Error::damaged(&path, "it is missing or empty"));
    }
    let db = open_read_only(disk, &path).map_err(|error| start_file::open_error(&path, error))?;
    if let Some(violation) = db.check().first() {
        return Err(Error::damaged(&path, violation));
    }
    let (index, _) =
        schema::consistent_index(&db.snapshot()).map_err(|error| Error::damaged(&path, error))?;
    Ok(index)
}

/// Opens a member with a new ID on a prepared cache. The arguments are those of [`crate::open`].
///
/// # Errors
///
/// After [`Error::Damaged`], the data file is normally out of the way, so it is worth calling [`prepare`] once more.
pub fn open(
    disk: &Arc<dyn Disk>,
    config: &Config,
    cache: &Cache,
    now: Instant,
    unix_ms: u64,
    seed: u64,
    log: &dyn Log,
) -> Result<Member, Error> {
    let config = Config {
        wals_max: 0,
        snapshot_count: u64::MAX,
        lease_checkpoint: false,
        lease_checkpoint_persist: false,
        ..config.clone()
    };
    let opened = assemble(disk, &config, cache, Startup { now, unix_ms, seed }, log);
    if matches!(opened, Err(Error::Damaged { .. })) {
        match cache.origin {
            // The log continues this file, but we don't know yet whether any snapshot can be loaded.
            Origin::Kept => set_aside(disk, &config, Reason::Damaged, unix_ms, log)?,
            // We have only just downloaded it. If it stayed, every restart would set another copy aside.
            Origin::Loaded => drop(disk.remove_file(&config.db_path())),
            Origin::Lost => return opened,
        }
        cache.marker.clear()?;
    }
    opened
}

fn assemble(
    disk: &Arc<dyn Disk>,
    config: &Config,
    cache: &Cache,
    startup: Startup,
    log: &dyn Log,
) -> Result<Member, Error> {
    let db = start_file::open_db(disk, config)?;
    start_file::check(&db, config)?;
    crate::side_files::index_checkpoints::refuse_damaged(&**disk, config, &db)?;
    defrag::at_start(config, &db, log)?;
    let cluster_id = cache.journal.cluster_id.0;
    let position = cache.position;
    let member_id = new_member_id(&cache.journal, startup.seed);
    let journal = State::default();
    journal.update(|status| (status.position, status.last) = (position, cache.journal.last));
    let identity = Identity {
        cluster_id,
        member_id,
        min_ttl: cache.journal.min_ttl,
        membership: None,
        repair: Default::default(),
        newest_id: None,
        evicted: Vec::new(),
        journal: Some(journal),
    };
    let loaded = Loaded::new(disk, config, db, identity, startup, log)?;
    // A new ID would get rid of the alarm, but not of the data that has caused it.
    let is_corrupt = (loaded.machine.alarms().list(AlarmType::Corrupt as i32))
        .any(|alarm| Some(MemberId(alarm.member_id)) == cache.predecessor);
    if cache.origin == Origin::Kept && is_corrupt {
        // The alarm names the minority, which isn't always wrong.
        drop(loaded);
        set_aside(disk, config, Reason::Unverified, startup.unix_ms, log)?;
        return Err(Error::damaged(
            &config.db_path(),
            "it differs from the other members' data",
        ));
    }
    let shared = loaded.shared.clone();
    let views = loaded.views.clone();
    let applied = views.peek().applied_index;
    shared.set_applied(applied);
    shared.set_durable(applied);
    shared.raft_status.set_committed(applied);
    shared.raft_status.set_leader(position.term, MemberId::NONE);
    // Record our ID before we are listed, so that the next process can remove us. The position stays as it is, since it
    // may be ahead of the data file.
    let recorded = cache.marker.read().map_or(position, |record| record.position);
    let record = Record {
        cluster_id,
        member: member_id,
        position: recorded,
    };
    (cache.marker.write(&record)).map_err(|error| Error::io(&cache.marker.path, error))?;
    let replaced = Vec::from_iter(cache.journal.replaced.iter().map(|id| id.0));
    let start = Start {
        position,
        is_lost: cache.origin == Origin::Lost,
        is_only_evidence: cache.origin == Origin::Lost
            && (cache.journal.snapshots.iter()).any(|snapshot| snapshot.position.index == applied),
        predecessor: cache.predecessor,
        replaced: replaced[replaced.len().saturating_sub(EARLIER_JOURNALS_MAX)..].to_vec(),
        seed: scatter(member_id.0),
        unix_ms: startup.unix_ms,
    };
    let stage = JournalStage::new(
        start,
        shared,
        loaded.config.clone(),
        disk.clone(),
        views,
        startup.now,
    );
    let earlier = super::AppliedEarlier {
        window: VersionWindow::default(),
        snapshot_index: applied,
        is_restored: false,
        applied_bytes: 0,
    };
    let stages = (ConsensusStage::Journal(Box::new(stage)), LogStage(None));
    let mut member = loaded.into_member(disk, stages, earlier, startup);
    member.backend.marker = Some(cache.marker.clone());
    Ok(member)
}

/// Picks a random ID whose low bits no listed member has.
fn new_member_id(journal: &Description, seed: u64) -> MemberId {
    let is_free = |id: &u64| {
        journal
            .members
            .iter()
            .all(|member| (member.id.0 ^ id) & ID_BITS != 0)
    };
    let mut candidates = (0..1000).map(|attempt| scatter(scatter(seed).wrapping_add(attempt)).max(1));
    MemberId(candidates.find(is_free).unwrap_or(seed.max(1)))
}
