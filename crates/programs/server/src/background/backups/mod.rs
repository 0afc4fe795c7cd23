//! Runs scheduled backups and the log archive inside the server.
//!
//! The decisions are made by [`backup::Archiver`], a state machine without I/O. The `archiver` thread feeds it the time
//! and the member's state (`source`), and passes the resulting actions to three worker threads (`workers`). Each worker
//! serves one *lane*: backups, log files or heartbeats, so a long backup delays neither of the others. A fourth worker
//! lists the target while somebody has the console's Backups page open (`listing`), and a fifth looks for a cluster that
//! has replaced ours (`records`).
//!
//! The rest of the server never waits for these threads, except for the final upload at shutdown. A slow or unreachable
//! backup target therefore doesn't block clients.

#[cfg(test)]
mod fake_object_store;
mod listing;
mod other_clusters;
mod records;
mod source;
mod workers;

use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use backup::{
    Archiver, ArchiverOptions, Gap, Input, Inventory, Lane, Outcome, Output, Settings, State, Time,
};
use logging::Log;
use mutex::lock;
use types::LogIndex;

use crate::background::fencing::Fencing;
use crate::metrics::backups::{LogStatus, Status};
use crate::requests::accept::OwnRequests;
use listing::Lister;
use records::Records;
pub use source::Source;
use workers::{Common, Message, Supervisor};

/// How often we sample the applied index to timestamp writes. Because of this delay, a write in the last 100 ms of a
/// second may get the timestamp of the following second.
const TICK: Duration = Duration::from_millis(100);
/// The time limit for the final upload at shutdown. It is short because Docker kills a container ten seconds after
/// SIGTERM.
const LAST_UPLOAD_MAX: Duration = Duration::from_secs(5);

/// A handle to the backup threads. When it is dropped they exit, though a worker first finishes its current action.
pub struct Backups {
    pub status: Arc<Mutex<Status>>,
    common: Arc<Common>,
}

impl Backups {
    /// Lets backups begin, by giving them a way to make the linearizable read that precedes each one. [`start`] can't
    /// take it as an argument, because the front threads, which serve that read, don't exist yet.
    pub fn enable(&self, requests: OwnRequests) {
        self.common.source.requests.get_or_init(|| requests);
    }

    /// Uploads the rest of the log archive after the member has stopped. Waits for at most [`LAST_UPLOAD_MAX`].
    pub fn stop(&self, log: &Log) {
        let (reply, result) = mpsc::channel();
        let _ = self.common.messages.send(Message::Stop(reply));
        let result = result.recv_timeout(LAST_UPLOAD_MAX);
        if let Err(reason) = result.unwrap_or_else(|_| Err("the upload took too long".to_owned())) {
            log.warn("the log archive may lack the last changes until a member runs")
                .error(reason)
                .emit();
        }
    }
}

impl Drop for Backups {
    fn drop(&mut self) {
        let _ = self.common.messages.send(Message::Quit);
    }
}

/// Starts the backup threads. If the log archive is enabled, this also stops the member from purging WAL segments that
/// haven't been archived yet. `is_founder` says that this process is starting a new, empty cluster. `first_look` is
/// dropped after the first attempt to update `fencing` from the target.
pub fn start(
    settings: Settings,
    source: Source,
    is_founder: bool,
    fencing: Arc<Fencing>,
    first_look: Sender<()>,
    log: &Log,
) -> std::io::Result<Backups> {
    let is_encrypted = !settings.options.recipients.is_empty();
    log.info("scheduled backups are enabled")
        .text("target", &settings.location.url)
        .span("interval", settings.schedule.interval())
        .flag("encrypted", is_encrypted)
        .emit();
    warn_if_volatile(settings.target.clone(), log.clone())?;
    let status = Arc::new(Mutex::new(Status {
        target: settings.location.url.clone(),
        guard: settings.guard.clone(),
        cluster_id: source.shared.cluster_id,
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
    if settings.log_schedule.is_some() {
        source.shared.hold_wal(LogIndex::ZERO, settings.log_hold_bytes);
    }
    let (messages, inbox) = mpsc::channel();
    let common = Arc::new(Common {
        settings,
        source,
        messages,
        must_hurry: Arc::default(),
        status: status.clone(),
        is_founder,
        fencing,
    });
    let driver = Driver {
        supervisors: [Lane::Log, Lane::Backup, Lane::Heartbeat]
            .map(|lane| Supervisor::new(lane, common.clone())),
        records: Records::start(&common, first_look, log),
        lister: Lister::new(common.clone(), status.clone()),
        common: common.clone(),
        log: log.clone(),
        status: status.clone(),
        started_at: Instant::now(),
        start_time: backup::now(),
        stop_reply: None,
    };
    let thread = thread::Builder::new().name("archiver".to_owned());
    thread.spawn(move || driver.run(&inbox))?;
    Ok(Backups { status, common })
}

/// Logs a warning if the target won't outlive the container or a reboot. The check gets its own thread, because the
/// target may be on a network file system that hangs.
fn warn_if_volatile(target: String, log: Log) -> std::io::Result<()> {
    let check = move || {
        if let Some(place) = doctor_host::backup_file_system(&target)
            .as_ref()
            .and_then(doctor::volatile)
        {
            log.warn("the backup target is not on persistent storage; mount a volume there, or use a bucket")
                .text("target", &target)
                .text("reason", format!("it is {place}"))
                .emit();
        }
    };
    thread::Builder::new()
        .name("backup-check".to_owned())
        .spawn(check)
        .map(drop)
}

/// The state of the archiver thread, which schedules the backup work. It leaves all disk and network I/O to the
/// workers, so it can't hang.
struct Driver {
    common: Arc<Common>,
    /// Indexed by [`Lane`].
    supervisors: [Supervisor; 3],
    lister: Lister,
    records: Records,
    log: Log,
    status: Arc<Mutex<Status>>,
    started_at: Instant,
    /// `started_at` as a Unix timestamp in seconds.
    start_time: i64,
    stop_reply: Option<Sender<Result<(), String>>>,
}

impl Driver {
    fn run(mut self, inbox: &Receiver<Message>) {
        let options = ArchiverOptions::of(&self.common.settings, self.common.source.shared.cluster_id);
        let mut archiver = Archiver::new(options, self.now());
        loop {
            let mut input = None;
            let mut report = None;
            match inbox.recv_timeout(TICK) {
                Ok(Message::Quit) => return,
                Ok(Message::Stop(reply)) => (input, self.stop_reply) = (Some(Input::Stop), Some(reply)),
                Ok(Message::Report(received)) => report = Some(received),
                Err(_) => {}
            }
            self.records.tick(&mut report, Instant::now());
            self.lister.tick(&mut report, Instant::now());
            if let Some(report) = report {
                if let Some(bytes) = report.held_bytes {
                    lock(&self.status).log.held_bytes = bytes;
                }
                input = self.supervisors[report.lane as usize].accept(report);
            }
            let time_out = |supervisor: &mut Supervisor| supervisor.time_out(Instant::now());
            let input = input.or_else(|| self.supervisors.iter_mut().find_map(time_out));
            if let Some(Input::Done(lane, Ok(outcome))) = &input {
                self.report(outcome, self.supervisors[*lane as usize].elapsed());
            }
            let seen = self.common.source.observe();
            for output in archiver.handle(input.unwrap_or(Input::Tick), &seen, self.now()) {
                self.carry_out(output);
            }
            self.common
                .must_hurry
                .store(archiver.must_hurry(), Ordering::Relaxed);
            lock(&self.status).log.waiting_since = archiver.waiting_since();
        }
    }

    fn now(&self) -> Time {
        Time {
            monotonic: api::clock::Instant::from_start(self.started_at.elapsed()),
            unix_seconds: backup::now(),
        }
    }

    fn carry_out(&mut self, output: Output) {
        let Common { source, settings, .. } = &*self.common;
        match output {
            Output::Run(lane, action) => self.supervisors[lane as usize].run(action, Instant::now()),
            Output::HoldWal(index) => source.shared.hold_wal(index, settings.log_hold_bytes),
            Output::Archived(end) => {
                let status = &mut lock(&self.status).log;
                (status.index, status.revision) = (end.index, end.revision);
                self.supervisors[Lane::Log as usize].measure_held_bytes();
            }
            Output::ChainStarted(from) => self.log.info("started the log archive").show("from", from).emit(),
            Output::Gap(gap) => self.report_gap(gap),
            Output::BackupNeeded => self.log.warn("the log archive needs a new backup").emit(),
            Output::Failed(lane, error, pause) => {
                let mut line = self.log.error("backup failed");
                match lane {
                    Lane::Backup => lock(&self.status).failed(&error),
                    Lane::Heartbeat => {
                        lock(&self.status).heartbeat_failed(&error);
                        line = line.text("part", "heartbeat");
                    }
                    Lane::Log => {
                        lock(&self.status).log_failed(&error);
                        line = line.text("part", "log archive");
                    }
                }
                line.error(error).span("retry-in", pause).emit();
            }
            Output::Succeeded(Lane::Backup) => lock(&self.status).failing = None,
            Output::Succeeded(Lane::Log) => lock(&self.status).log.failing = None,
            Output::Succeeded(Lane::Heartbeat) => lock(&self.status).heartbeat_failing = None,
            Output::Stopped(result) => drop(self.stop_reply.take().map(|reply| reply.send(result))),
        }
    }

    /// Updates the metrics and the server log after an action.
    fn report(&self, outcome: &Outcome, took: Duration) {
        match outcome {
            Outcome::Uploaded(file) => lock(&self.status).log.uploaded_bytes += file.bytes,
            Outcome::Inventory(inventory) => self.report_listing(inventory),
            Outcome::BackedUp {
                id,
                bytes,
                stored_bytes,
                comparison,
            } => {
                let line = match comparison.verified {
                    true => self.log.info("saved a verified backup"),
                    false => self
                        .log
                        .error("saved a backup that could not be verified")
                        .error(comparison.problems()),
                };
                line.show("backup", id)
                    .num("bytes", *bytes)
                    .num("stored-bytes", *stored_bytes)
                    .span("took", took)
                    .emit();
                if !comparison.different.is_empty() {
                    self.log
                        .error("members have different data; run 'mainstay doctor --compare-data'")
                        .list("same-as-backup", &comparison.same)
                        .list("different", &comparison.different)
                        .emit();
                }
            }
            Outcome::Pruned(ids) => {
                for id in ids {
                    self.log
                        .info("deleted an expired backup")
                        .show("backup", id)
                        .emit();
                }
            }
            Outcome::LossRecorded(loss) => self
                .log
                .warn("the backup target has data that this member lacks; run 'mainstay doctor'")
                .show("until", loss.end)
                .emit(),
            Outcome::LastHeartbeat(_)
            | Outcome::HeartbeatStored(_)
            | Outcome::Standing(_)
            | Outcome::End(_)
            | Outcome::Entry(_)
            | Outcome::Catalog(_)
            | Outcome::EntriesMissing => {}
        }
    }

    fn report_listing(&self, inventory: &Inventory) {
        listing::publish(&self.status, inventory);
        lock(&self.status).note_earlier_data(inventory, self.start_time);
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
    }

    fn report_gap(&self, gap: Gap) {
        if std::mem::replace(&mut lock(&self.status).log.gap_at, gap.to.time) != gap.to.time {
            self.log.warn("the log archive has a gap").error(gap).emit();
        }
    }
}
