//! Opens a member from its data directory and configuration, and assembles its stages.
//!
//! The directory may have been written by etcd, by another release, or by a process that crashed. The checks that can
//! refuse it run before the WAL is repaired or appended to, so that a refused directory can still be used with the
//! right binary or recovered.
//!
//! ```text
//! directories ─▶ data file (locked) ─▶ WAL, read ─▶ checks that refuse ─▶ WAL, locked and repaired ─▶ stages
//!                                                   └── the WAL is not written before these pass
//! ```

mod dirs;
pub(crate) mod journal;
mod last_start;
mod membership;
mod snapshot_records;
mod start_file;
mod wal_dir;

use std::sync::Arc;

use api::clock::Instant;
use api::version::Version;
use disk::Disk;
use gocompat::log::Log;
use mvcc::{Store, ViewSource};
use raft::Raft;
use state_machine::{Machine, Membership, MembershipRepair};
use types::{LogIndex, MemberId};

use crate::apply::{ApplyStage, Parts, VersionWindow, defrag};
use crate::backend_stage::BackendStage;
use crate::config::Config;
use crate::data_file_opening::{find_free_pages, repair_membership, storage_version, store_options};
use crate::error::Error;
use crate::frontend::FrontendConfig;
use crate::ids::{self, IdSource};
use crate::leader_check::{self, Guard};
use crate::message::ToRaft;
use crate::raft_stage::RaftStage;
use crate::raft_stage::catch_up_reader::CatchUpReader;
use crate::router::Router;
use crate::shared::{ClusterInfo, Shared};
use crate::side_files::index_checkpoints::{self, Saved};
use crate::stages::{ConsensusStage, LogStage};
use crate::wal_stage::WalStage;

pub use last_start::last_release_line;
pub use start_file::release_line;
use wal_dir::OpenedWal;
pub use wal_dir::release_line_in_wal;

/// The arguments of a [`crate::frontend::Frontend`].
pub struct FrontendParts {
    /// The number of the front thread.
    pub front: usize,
    /// The settings.
    pub config: FrontendConfig,
    /// The data that all threads may read.
    pub shared: Arc<Shared>,
    /// The newest view.
    pub views: ViewSource,
}

/// A member that is ready to run. The driver (the server or the simulator) calls [`Member::start`] first, and then runs
/// the stages, either on their own threads or in turn.
pub struct Member {
    /// The raft stage, or the journal stage.
    pub raft: ConsensusStage,
    /// The WAL stage, which has nothing to do with a journal.
    pub wal: LogStage,
    /// The apply stage.
    pub apply: ApplyStage,
    /// The backend stage.
    pub backend: BackendStage,
    /// The parts for building a frontend, one set for each front thread (`Config::fronts`).
    pub fronts: Vec<FrontendParts>,
    /// The data that all threads may read.
    pub shared: Arc<Shared>,
    /// The newest view.
    pub views: ViewSource,
    db: bbolt::Db,
}

impl Member {
    /// Checks the committed part of the data file against the rules of its format. For tests.
    pub fn check_file(&mut self) -> Vec<bbolt::Violation> {
        self.apply.data_file().check()
    }

    /// The leases as of the newest view. For tests.
    pub fn leases(&self) -> &state_machine::Leases {
        self.apply.leases()
    }

    /// Starts the member by applying any committed entries that are outstanding and, for a sole voter, calling an
    /// election. The driver's queues must already exist.
    pub fn start(&mut self, now: Instant, router: &dyn Router) {
        router.job(find_free_pages(self.db.clone(), self.shared.clone()));
        if self.shared.is_sidelined() {
            self.apply.announce_sidelining(router);
        }
        let mut nothing: Vec<ToRaft> = Vec::new();
        self.raft.handle(&mut nothing, now, router);
    }
}

/// Opens the member that `config` describes, creating it if necessary. This locks its files, repairs a torn WAL tail,
/// checks versions and reads the raft log. `unix_ms` is the wall-clock time in milliseconds, and `seed` is the source
/// of randomness.
///
/// # Errors
///
/// Returns [`Error::Locked`] if another process holds the directory, in which case you should wait and try again. After
/// any other error nothing in the directory has been overwritten, and retrying will not help.
pub fn open(
    disk: &Arc<dyn Disk>,
    config: &Config,
    now: Instant,
    unix_ms: u64,
    seed: u64,
    log: &dyn Log,
) -> Result<Member, Error> {
    dirs::prepare(&**disk, config, log)?;
    let has_joined = config.join.is_some() && wal::awaits_join(&**disk, &config.wal_dir());
    let have_log = !has_joined && wal::exists(&**disk, &config.wal_dir())?;
    let (db, opened_log) = match have_log {
        true => {
            let (db, newest) = start_file::open_with_log(disk, config, unix_ms, log)?;
            index_checkpoints::refuse_damaged(&**disk, config, &db)?;
            let mut opened_log = wal_dir::open(disk, config, &db, &newest, log)?;
            // An earlier process may have started at the same clock time without leaving a request ID in the WAL. If
            // the WAL has no ID, assume that the ID derived from the clock has already been used.
            opened_log.newest_id.get_or_insert(IdSource::number_at(unix_ms));
            (db, opened_log)
        }
        false => {
            let new = wal_dir::plan_new(config)?;
            let db = start_file::open_new(disk, config)?;
            (db, wal_dir::create(disk, config, new, log)?)
        }
    };
    dirs::remove_leftovers(&**disk, config, log)?;
    if config.expects_damage {
        // The file has to take note of its damage before the first entry, because it may have outgrown the quota.
        drop(db.check());
    }
    defrag::at_start(config, &db, log)?;
    assemble(disk, config, db, opened_log, Startup { now, unix_ms, seed }, log)
}

/// Checks that a new member could be created in a directory without a WAL, and creates any missing directories.
///
/// # Errors
///
/// Fails if a directory is not writable, or if the data file already has data. The latter suggests that `--wal-dir` is
/// wrong.
pub fn check_empty(disk: &Arc<dyn Disk>, config: &Config, log: &dyn Log) -> Result<(), Error> {
    dirs::prepare(&**disk, config, log)?;
    start_file::open_new(disk, config).map(drop)
}

/// The time and the randomness with which a member starts.
#[derive(Clone, Copy)]
struct Startup {
    now: Instant,
    unix_ms: u64,
    seed: u64,
}

/// What the WAL or the journal says about the member and its cluster.
struct Identity {
    cluster_id: u64,
    member_id: MemberId,
    min_ttl: i64,
    /// The members to assume if the data file lists none.
    membership: Option<Membership>,
    repair: MembershipRepair,
    /// The member's newest request ID in the log.
    newest_id: Option<u64>,
    evicted: Vec<MemberId>,
    journal: Option<crate::shared::journal_state::State>,
}

/// What the apply stage needs to know about the entries that were applied before the start. See [`Parts`].
struct AppliedEarlier {
    window: VersionWindow,
    snapshot_index: LogIndex,
    is_restored: bool,
    applied_bytes: u64,
}

/// The parts of a member that don't depend on where its log is.
struct Loaded {
    config: Arc<Config>,
    db: bbolt::Db,
    machine: Machine,
    views: ViewSource,
    shared: Arc<Shared>,
    storage_version: Option<Version>,
    checkpoint: Option<Saved>,
}

impl Loaded {
    fn new(
        disk: &Arc<dyn Disk>,
        config: &Config,
        db: bbolt::Db,
        identity: Identity,
        startup: Startup,
        log: &dyn Log,
    ) -> Result<Loaded, Error> {
        let path = config.db_path();
        let (index, checkpoint) = index_checkpoints::load(&**disk, config, &db, log).unzip();
        db.set_stamp(checkpoint.and_then(Saved::stamp));
        let options = state_machine::Options {
            line: config.line,
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            quota: state_machine::Quota::of_member(identity.member_id, config.quota_backend_bytes),
            min_ttl: identity.min_ttl,
            checkpoint_persist: config.lease_checkpoint_persist,
            learners_max: config.learners_max,
            seed: identity.membership,
        };
        let load_all = || -> Result<_, state_machine::Error> {
            let (store, views) = Store::open_from(db.clone(), store_options(config), index)?;
            Ok((Machine::restore(store, options.clone())?, views))
        };
        let load_members = || {
            let (store, views) = Store::open_without_keys(db.clone())?;
            Ok((Machine::restore_members(store, options.clone())?, views))
        };
        let loaded = load_all();
        let is_sidelined = config.expects_damage
            && matches!(&loaded, Err(state_machine::Error::Store(error)) if error.is_damaged_page())
            && votes_with_others(&db, identity.member_id);
        let loaded = if is_sidelined { load_members() } else { loaded };
        let (mut machine, views) = loaded.map_err(|error| match error {
            state_machine::Error::Store(error) => Error::damaged(&path, error),
            error => Error::damaged(&path, error),
        })?;
        repair_membership(&mut machine, &identity.repair, log);
        // Publish now, because readers check permissions against the view even before the first entry is applied.
        machine.publish();
        let leases = machine.leases().iter().map(|(id, _)| id);
        let earlier = identity.newest_id.into_iter();
        let newest = earlier
            .chain(last_start::first_id(&**disk, config))
            .reduce(ids::later);
        let id_source =
            IdSource::new(identity.member_id, startup.unix_ms, newest, startup.seed).above_leases(leases);
        last_start::record(&**disk, config, id_source.first_number())?;
        let mut shared = Shared::new(
            config.line,
            identity.cluster_id,
            identity.member_id,
            config.fronts,
            id_source,
            config.secrets.clone(),
            config.auth_token_ttl(),
        );
        shared.memory = budget::Budget::new(config.client_memory_bytes);
        shared.own_guarded_quota = options.quota.bytes_max().filter(|_| config.quota_guard);
        shared.evicted = identity.evicted;
        shared.raft_status.set_election_timeout(config.election_timeout());
        shared.set_wall_clock(startup.now, startup.unix_ms);
        let recorded = crate::data_file_opening::recorded_doubts(disk, config)?;
        let was_outvoted = recorded.contains(&doubts::Doubt::Outvoted(identity.member_id));
        shared.set_outvoted(was_outvoted && config.first_data_check().is_some());
        shared.set_sidelined(is_sidelined);
        crate::side_files::limits_file::load(&**disk, config, &shared)?;
        shared.journal = identity.journal;
        let storage_version = storage_version(&db, config)?;
        shared.set_cluster_info(ClusterInfo::of(&machine, storage_version));
        Ok(Loaded {
            config: Arc::new(config.clone()),
            db,
            machine,
            views,
            shared: Arc::new(shared.with_data_file(&path)),
            storage_version,
            checkpoint,
        })
    }

    /// Adds the remaining stages. The applied index in `shared` must already be set.
    fn into_member(
        self,
        disk: &Arc<dyn Disk>,
        (raft, wal): (ConsensusStage, LogStage),
        earlier: AppliedEarlier,
        Startup { now, unix_ms, seed }: Startup,
    ) -> Member {
        let config = self.config;
        let shared = self.shared;
        let views = self.views;
        let apply = ApplyStage::new(
            Parts {
                machine: self.machine,
                views: views.clone(),
                shared: shared.clone(),
                config: config.clone(),
                disk: disk.clone(),
                window: earlier.window,
                storage_version: self.storage_version,
                snapshot_index: earlier.snapshot_index,
                is_restored: earlier.is_restored,
                checkpoint: self.checkpoint,
                applied_bytes: earlier.applied_bytes,
            },
            now,
        );
        let fronts =
            (0..config.fronts).map(|front| frontend_parts(front, &config, &shared, &views, unix_ms, seed));
        Member {
            raft,
            wal,
            apply,
            backend: BackendStage {
                shared: shared.clone(),
                last_index: views.peek().applied_index,
                marker: None,
            },
            fronts: fronts.collect(),
            shared,
            views,
            db: self.db,
        }
    }
}

fn votes_with_others(db: &bbolt::Db, own: MemberId) -> bool {
    let mut voters = mvcc::schema::members(&db.snapshot()).unwrap_or_default();
    voters.retain(|member| !member.is_learner);
    voters.len() > 1 && voters.iter().any(|voter| voter.id == own)
}

fn assemble(
    disk: &Arc<dyn Disk>,
    config: &Config,
    db: bbolt::Db,
    log: OpenedWal,
    startup: Startup,
    logger: &dyn Log,
) -> Result<Member, Error> {
    let identity = Identity {
        cluster_id: log.cluster_id,
        member_id: log.member_id,
        min_ttl: crate::policy::lessor::min_ttl_seconds(config.election_ticks, config.tick),
        membership: log.seed,
        repair: log.repair,
        newest_id: log.newest_id,
        evicted: log.evicted,
        journal: None,
    };
    let loaded = Loaded::new(disk, config, db, identity, startup, logger)?;
    let shared = loaded.shared.clone();
    shared.set_applied(log.restored.applied);
    let raft = Raft::new(raft_config(config, log.member_id, startup.seed), log.restored)
        .map_err(|error| Error::damaged(&config.wal_dir(), error))?;
    shared.raft_status.set_committed(raft.commit_index());
    shared.set_durable(raft.durable_index());
    shared.raft_status.set_leader(raft.term(), MemberId::NONE);
    let guard = Guard::new(
        &raft,
        leader_check::is_freshly_restored(&loaded.views.peek()),
        shared.ids(shared.fronts),
        disk.clone(),
        config,
    );
    let catch_up_reader = CatchUpReader::new(disk.clone(), config.wal_dir());
    let raft = RaftStage::new(
        raft,
        guard,
        catch_up_reader,
        shared.clone(),
        config,
        log.applied_bytes,
    );
    let wal =
        WalStage::new(disk.clone(), config.wal_dir(), config.snap_dir(), shared, log.wal).with_scrubs(config);
    let earlier = AppliedEarlier {
        window: log.window,
        snapshot_index: log.snapshot_index,
        is_restored: log.is_restored,
        applied_bytes: log.applied_bytes,
    };
    let stages = (
        ConsensusStage::Raft(Box::new(raft)),
        LogStage(Some(Box::new(wal))),
    );
    Ok(loaded.into_member(disk, stages, earlier, startup))
}

fn raft_config(config: &Config, member_id: MemberId, seed: u64) -> raft::Config {
    raft::Config {
        election_ticks: config.election_ticks,
        pre_vote: config.pre_vote,
        shortcuts: true,
        // Mix in the member ID, because members that start simultaneously in separate containers can get the same seed.
        ..raft::Config::new(member_id, seed ^ member_id.0)
    }
}

fn frontend_parts(
    front: usize,
    config: &Config,
    shared: &Arc<Shared>,
    views: &ViewSource,
    unix_ms: u64,
    seed: u64,
) -> FrontendParts {
    FrontendParts {
        front,
        config: FrontendConfig {
            line: config.line,
            cluster_id: shared.cluster_id,
            member_id: shared.member_id,
            slot: front,
            start_unix_ms: unix_ms,
            request_bytes_max: config.request_bytes_max,
            txn_ops_max: config.txn_ops_max,
            strict_reconfig_check: config.strict_reconfig_check,
            has_auto_cluster: config.has_auto_cluster,
            quota_bytes: config.quota_backend_bytes,
            request_timeout: config.request_timeout(),
            election_timeout: config.election_timeout(),
            progress_interval: config.watch_progress_interval,
            seed: seed ^ (front as u64 + 1),
        },
        shared: shared.clone(),
        views: views.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_the_same_seed_have_different_election_timeouts() {
        let seed_of = |member_id| raft_config(&Config::default(), MemberId(member_id), 7).seed;
        assert_ne!(seed_of(1), seed_of(2));
    }
}
