//! The options and repairs that apply whenever the data file is opened, both at startup and when a snapshot is
//! installed.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use api::version::{ReleaseLine, Version};
use aside::{Folder, Reason};
use disk::Disk;
use doubts::Doubt;
use gocompat::log::{Level, Log, LogLine};
use mvcc::{StoreOptions, schema};
use state_machine::{Machine, MembershipRepair};
use types::MemberId;

use crate::config::Config;
use crate::error::{Error, Fatal};
use crate::router::{Job, JobKind, Router, fail};
use crate::shared::Shared;

pub(crate) fn db_options(config: &Config) -> bbolt::Options {
    bbolt::Options {
        cache_bytes_max: config.page_cache_bytes_max,
        sync: !config.unsafe_no_fsync,
        find_free_pages_later: true,
        ..bbolt::Options::default()
    }
}

/// Opens a data file in order to inspect it, without changing it.
pub(crate) fn open_read_only(disk: &Arc<dyn Disk>, path: &Path) -> Result<bbolt::Db, bbolt::Error> {
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    bbolt::Db::open(disk, path, options)
}

pub(crate) fn store_options(config: &Config) -> StoreOptions {
    StoreOptions {
        compaction_batch: config.compaction_batch_limit.max(1),
        ..StoreOptions::default()
    }
}

/// The storage version in the data file. Release line 3.5 has none.
pub(crate) fn storage_version(db: &bbolt::Db, config: &Config) -> Result<Option<Version>, Error> {
    if config.line == ReleaseLine::V3_5 {
        return Ok(None);
    }
    schema::storage_version(&db.snapshot()).map_err(|error| Error::damaged(&config.db_path(), error))
}

/// Returns a job that scans the data file for free pages. Until it finishes, the file grows instead of reusing pages.
///
/// Without checksums, a damaged tree may use a page twice, so that a commit would spread the damage. The member then
/// stops, and etcd likewise refuses to open such a file (bbolt: `db.go`, `freepages`).
pub(crate) fn find_free_pages(db: bbolt::Db, shared: Arc<Shared>) -> Job {
    Job::new(JobKind::Read, move |router: &dyn Router| {
        let error = match db.find_free_pages() {
            Ok(()) => return,
            Err(error @ bbolt::Error::Io { .. }) => error,
            Err(error @ bbolt::Error::Corrupt { .. })
                if db.snapshot().has_checksums() || shared.is_sidelined() =>
            {
                error
            }
            Err(error) => {
                let fatal = Fatal::new(&shared.data_file, &error).with_repair(error.is_damage());
                return fail(&shared, router, fatal);
            }
        };
        router.log(
            LogLine::warn("failed to look for free pages; the file grows instead")
                .with("error", error.to_string()),
        );
    })
}

/// Moves the data file, if there is one, into a folder of its own.
pub(crate) fn set_aside(
    disk: &Arc<dyn Disk>,
    config: &Config,
    reason: Reason,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<(), Error> {
    let failed = |error| Error::io(&config.data_dir, error);
    if disk.metadata(&config.db_path()).map_err(failed)?.is_none() {
        return Ok(());
    }
    let folder = Folder::unused(&**disk, &config.data_dir, None, reason, unix_ms).map_err(failed)?;
    folder.take_data_file(disk, &config.db_path()).map_err(failed)?;
    log_kept(&folder, log);
    Ok(())
}

pub(crate) fn log_kept(folder: &Folder, log: &dyn Log) {
    let line = match folder.reason {
        Reason::LostWrites => LogLine::new(
            Level::Error,
            "the journal contradicts this member's data, so the database has lost writes while the member was away, and \
             their revisions have been used again. The old data file has been kept, and 'mainstay doctor' shows how to \
             read it. Restart the clients that cache data",
        ),
        reason => {
            LogLine::warn("the old data file has been set aside, and 'mainstay doctor' shows how to read it")
                .with("reason", reason.text().to_owned())
        }
    };
    log.log(line.with("path", folder.path.display().to_string()));
}

/// Makes the members in the data file agree with the raft configuration, and logs each repair with etcd's message
/// (etcd: membership/cluster.go, SyncLearnerPromotionIfNeeded and CleanupZombieMembersIfNeeded).
pub(crate) fn repair_membership(machine: &mut Machine, repair: &MembershipRepair, log: &dyn Log) {
    let words = [
        ("Syncing member in v3store", &repair.promoted),
        ("Removing zombie member from v3store", &repair.zombies),
    ];
    for (msg, ids) in words {
        for id in ids {
            log.log(LogLine::warn(msg).with_id("member", *id));
        }
    }
    for member in &repair.outdated {
        log.log(
            LogLine::info("updating a member's name and URLs in the data file").with_id("member", member.id),
        );
    }
    machine.repair_membership(repair);
}

/// What it takes to make the members in `machine` agree with the raft configuration.
pub(crate) fn membership_repair(machine: &Machine, conf_state: &raft::ConfState) -> MembershipRepair {
    let members = machine.membership().members.values();
    let members = members.map(|member| (member.id, member.is_learner));
    let of = |ids: &[MemberId]| ids.iter().copied().collect();
    MembershipRepair::find(members, &of(&conf_state.voters), &of(&conf_state.learners))
}

/// Like [`repair_membership`], but for a received snapshot, which carries the leader's raft configuration.
pub(crate) fn repair_received_membership(machine: &mut Machine, snapshot: &raft::Snapshot, log: &dyn Log) {
    if machine.store().consistent().0 > snapshot.index {
        return;
    }
    let mut repair = membership_repair(machine, &snapshot.conf_state);
    if let Ok(recorded) = state_machine::v2store::parse(&snapshot.data) {
        let stored = machine.membership();
        repair.outdated = MembershipRepair::find_outdated(
            stored.members.values(),
            stored.version,
            recorded.membership,
            [],
            0,
        );
    }
    repair_membership(machine, &repair, log);
}

/// Sets the data file aside if it may hold something that the leader's snapshot, which is about to replace it, lacks. A bad
/// page may have kept us from checking that, and in a dispute the majority can be wrong.
pub(crate) fn make_way_for_snapshot(
    disk: &Arc<dyn Disk>,
    config: &Config,
    is_damaged: bool,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<(), Error> {
    let is_dispute = |doubt: &Doubt| matches!(doubt, Doubt::Outvoted(_) | Doubt::Disputed { .. });
    if is_damaged {
        set_aside(disk, config, aside::Reason::Repair, unix_ms, log)
    } else if recorded_doubts(disk, config)?.iter().any(is_dispute) {
        set_aside(disk, config, aside::Reason::Disputed, unix_ms, log)
    } else {
        Ok(())
    }
}

pub(crate) fn recorded_doubts(disk: &Arc<dyn Disk>, config: &Config) -> Result<BTreeSet<Doubt>, Error> {
    doubts::read(&**disk, &config.data_dir).map_err(|error| Error::io(&doubts::dir(&config.data_dir), error))
}
