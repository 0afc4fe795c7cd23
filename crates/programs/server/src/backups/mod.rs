//! The thread that makes scheduled backups. It reads views and calls other members, and no other thread waits for it.
//! The server does not wait for it when it stops either, because an interrupted backup is harmless.

mod log_archive;
mod marks;
mod request;
mod source;
mod target_thread;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use backup::{Archive, Draft, Error, Inventory, Settings, State};
use logging::Log;
use mutex::lock;

use crate::metrics::backups::{LogStatus, Status};
use marks::Marks;
use request::BackupRequest;
pub use source::Source;

/// How often the thread looks at the clock and at the cluster.
const TICK: Duration = Duration::from_millis(250);
/// How often it lists the target between backups, to find lost files.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a failure doubles between these limits.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(900);
/// The thread gets a tenth of the processor time of another one. With less, it could hold a lock of the allocator or of
/// the page cache for long.
const NICENESS: i32 = 10;
/// Docker kills a container ten seconds after SIGTERM.
const LAST_UPLOAD_MAX: Duration = Duration::from_secs(5);

/// The running threads.
pub struct Backups {
    pub status: Arc<Mutex<Status>>,
    /// `None` without a log archive.
    stop: Option<Sender<StopRequest>>,
}

/// Asks for the last upload, and receives its result.
type StopRequest = Sender<Result<(), String>>;

impl Backups {
    /// Uploads the rest of the log archive after the member has stopped. Waits for at most [`LAST_UPLOAD_MAX`].
    pub fn stop(&self, log: &Log) {
        let Some(stop) = &self.stop else { return };
        let (request, result) = mpsc::channel();
        let _ = stop.send(request);
        let result = result.recv_timeout(LAST_UPLOAD_MAX);
        if let Err(reason) = result.unwrap_or_else(|_| Err("the upload took too long".to_owned())) {
            log.warn("the log archive may lack the last changes until a member runs")
                .error(reason)
                .emit();
        }
    }
}

/// Starts the threads, which end after the member.
pub fn start(settings: Settings, source: Source, log: &Log) -> std::io::Result<Backups> {
    let is_encrypted = !settings.options.recipients.is_empty();
    log.info("scheduled backups are enabled")
        .text("target", &settings.location.url)
        .span("interval", settings.schedule.interval())
        .flag("encrypted", is_encrypted)
        .emit();
    let status = Arc::new(Mutex::new(Status {
        interval: settings.schedule.interval(),
        is_bucket: settings.location.is_bucket(),
        is_encrypted,
        log: LogStatus {
            interval: settings.log_schedule.map(|schedule| schedule.interval()),
            hold_bytes: settings.log_hold_bytes,
            ..LogStatus::default()
        },
        ..Status::default()
    }));
    let (stop, stop_requests) = mpsc::channel();
    let stop = settings.log_schedule.map(|_| stop);
    let common = Arc::new(Common {
        settings,
        source,
        log: log.clone(),
        status: status.clone(),
        started_at: backup::now(),
        request: BackupRequest::default(),
        marks: Mutex::default(),
        stop_requests: Mutex::new(stop_requests),
    });
    if let Some(schedule) = common.settings.log_schedule {
        log_archive::start(&common, schedule)?;
    }
    target_thread::start(common, "backup", Common::run)?;
    Ok(Backups { status, stop })
}

/// The data that the threads of backups share.
struct Common {
    settings: Settings,
    source: Source,
    log: Log,
    status: Arc<Mutex<Status>>,
    /// In seconds since 1970.
    started_at: i64,
    /// Open while a new chain waits for its backup.
    request: BackupRequest,
    marks: Mutex<Marks>,
    stop_requests: Mutex<Receiver<StopRequest>>,
}

impl Common {
    fn run(&self, archive: &Archive) {
        let _ = rustix::process::nice(NICENESS);
        let (schedule, shared) = (self.settings.schedule, self.source.shared.clone());
        // The turns count from `since`, so they also keep their order when all members start within a period.
        let (mut period, mut since, mut is_due) = (0..0, Instant::now(), true);
        let (mut list_at, mut pause) = (Instant::now(), RETRY_PAUSE_MIN);
        let mut must_prune = false;
        while !shared.raft_status.is_stopped() {
            thread::sleep(TICK);
            let current = schedule.period(shared.cluster_id, backup::now());
            if self.request.take_new() || current != period || !shared.is_ready() {
                (period, since, is_due) = (current, Instant::now(), true);
            }
            let has_turn = self
                .source
                .delay(&schedule)
                .is_some_and(|delay| since.elapsed() >= delay);
            if !(is_due && has_turn) && Instant::now() < list_at {
                continue;
            }
            let start = Instant::now();
            match self.attempt(archive, &period, has_turn, &mut must_prune) {
                Ok(is_done) => {
                    (is_due, list_at) = (!is_done, Instant::now() + LIST_INTERVAL);
                    if is_done {
                        (lock(&self.status).failing, pause) = (None, RETRY_PAUSE_MIN);
                    }
                }
                Err(error) => {
                    // A large store must not be copied all the time while its upload fails.
                    pause = start.elapsed().min(RETRY_PAUSE_MAX).max(pause);
                    lock(&self.status).failed(&error);
                    self.log
                        .error("backup failed")
                        .error(error)
                        .span("retry-in", pause)
                        .emit();
                    let retry_at = Instant::now() + pause;
                    while Instant::now() < retry_at && !shared.raft_status.is_stopped() {
                        thread::sleep(TICK);
                    }
                    pause = (pause * 2).min(RETRY_PAUSE_MAX).min(schedule.interval());
                }
            }
        }
    }

    /// Makes the backup of a period if it is missing and this member has its turn. Returns whether it exists now.
    /// `must_prune` says whether this member has made a backup and has not pruned since.
    fn attempt(
        &self,
        archive: &Archive,
        period: &Range<i64>,
        has_turn: bool,
        must_prune: &mut bool,
    ) -> Result<bool, Error> {
        let mut inventory = self.list(archive)?;
        let catalog = &inventory.catalog;
        // After an unverified backup, each other member tries as well, because the first one may have corrupt data.
        let exists = catalog.complete().any(|(entry, manifest)| {
            let counts = manifest.comparison.verified || manifest.member == self.settings.options.member;
            // The log archive needs a backup for the new key. Members with different keys make one for each start.
            let has_old_key = entry.id.time <= self.started_at && !self.has_own_keys(&manifest.recipients);
            counts && !has_old_key && manifest.policy.is_some() && period.contains(&entry.id.time)
        });
        let has_backup_from = |index| {
            catalog
                .complete()
                .any(|(_, manifest)| manifest.point.is_some_and(|point| point.index >= index))
        };
        let is_stranded = self.settings.log_schedule.is_some()
            && inventory
                .stranded()
                .is_some_and(|end| !has_backup_from(end.index));
        if !exists || is_stranded || self.request.is_open() {
            if !has_turn {
                return Ok(false);
            }
            catalog.check_encryption(&self.settings.encrypt_to)?;
            if self.request.is_open() {
                // The next chain begins at this backup. Older WAL segments would only take the space for its copy.
                let shared = &self.source.shared;
                shared.hold_wal(shared.applied(), self.settings.log_hold_bytes);
            }
            // A thread that is given up keeps its copy of the data file, and more copies could fill the disk.
            target_thread::without_restart(|| self.back_up(archive))?;
            *must_prune = self.settings.prunes;
            self.request.close();
            lock(&self.status).saved += 1;
            inventory = self.list(archive)?;
        }
        if let Some(policy) = self.settings.options.policy.as_ref().filter(|_| *must_prune) {
            let times: Vec<i64> = inventory
                .catalog
                .complete()
                .map(|(entry, _)| entry.id.time)
                .collect();
            let time = self.settings.schedule.prune_time(&times, backup::now());
            let plan = inventory.plan(policy, time);
            for (entry, _) in plan.iter().filter(|(_, reasons)| reasons.is_empty()) {
                archive.delete(entry)?;
                self.log
                    .info("deleted an expired backup")
                    .show("backup", entry.id)
                    .emit();
            }
            archive.delete_log(&inventory.expired_log(policy, time))?;
            *must_prune = false;
        }
        Ok(true)
    }

    fn has_own_keys(&self, recipients: &[String]) -> bool {
        let own = self.settings.options.recipients.iter().map(ToString::to_string);
        own.collect::<BTreeSet<_>>() == recipients.iter().cloned().collect()
    }

    fn list(&self, archive: &Archive) -> Result<Inventory, Error> {
        let inventory = archive.inventory()?;
        if let Some(gap) = inventory.gaps().pop() {
            self.report_gap(gap);
        }
        if lock(&self.status).listed(&inventory.catalog) {
            for entry in &inventory.catalog.entries {
                if let State::Damaged(reason) = &entry.state {
                    self.log
                        .warn("found a damaged backup")
                        .show("backup", entry.id)
                        .error(reason)
                        .emit();
                }
            }
        }
        Ok(inventory)
    }

    fn report_gap(&self, gap: backup::Gap) {
        if std::mem::replace(&mut lock(&self.status).log.gap_at, gap.to.time) != gap.to.time {
            self.log.warn("the log archive has a gap").error(gap).emit();
        }
    }

    fn back_up(&self, archive: &Archive) -> Result<(), Error> {
        let start = Instant::now();
        let draft = Draft::take(&self.source, &self.settings.work_dir, &|_, _, _| {})?;
        let entry = archive.store(&draft, &self.settings.options, &|_, _, _| {})?;
        let comparison = &draft.comparison;
        let line = match comparison.verified {
            true => self.log.info("saved a verified backup"),
            false => self
                .log
                .error("saved a backup that could not be verified")
                .error(comparison.problems()),
        };
        line.show("backup", entry.id)
            .num("bytes", draft.snapshot.content.bytes)
            .span("took", start.elapsed())
            .emit();
        if !comparison.different.is_empty() {
            self.log
                .error("members have different data; run 'etcdctl doctor --compare-data'")
                .list("same-as-backup", &comparison.same)
                .list("different", &comparison.different)
                .emit();
        }
        Ok(())
    }
}
