//! Online defragmentation. The data file is shrunk in many short steps, so that requests and commits can continue in
//! between.
//!
//! A defragmentation that a client requests runs at full speed. The member also starts a throttled background
//! defragmentation by itself when more than half of the file is free.

use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use api::error::{self, Code};
use bbolt::Shrink;
use bytes::Bytes;
use failpoint::failpoint;
use gocompat::human_bytes;
use gocompat::log::{Log, LogLine};
use types::{LogIndex, Revision};

use super::ApplyStage;
use super::commit_schedule::Waiting;
use crate::config::Config;
use crate::error::{ApplyError, Error};
use crate::measure::{Measure, Work};
use crate::message::{FrontendEvent, JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};

/// Pages written per step (512 KiB with 4 KiB pages). Kept small because a WAL sync may have to wait for these writes.
const STEP_PAGES: u64 = 128;
/// A requested defragmentation doubles its steps up to this size for as long as the member has no writes to apply.
const IDLE_STEP_PAGES_MAX: u64 = 2048;
/// The pause between background steps, which limits their writes to about 8 MiB per second.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(63);
/// Background shrinking is only worthwhile if at least this many bytes are free.
const BACKGROUND_FREE_BYTES_MIN: u64 = 64 << 20;
const TASK: &str = "shrink the data file";
/// The minimum interval between background runs. Without it, a reader that keeps the file from shrinking would cause
/// constant retries.
const BACKGROUND_EVERY: Duration = Duration::from_secs(600);

/// How long a step waits for readers of the data file before the defragmentation fails. That is long enough for a backup
/// of a large store, and nothing else has to wait meanwhile.
const READER_PATIENCE: Duration = Duration::from_secs(3600);
/// The same for a background defragmentation, which is tried again later anyway.
const BACKGROUND_READER_PATIENCE: Duration = Duration::from_secs(60);
/// How long a step waits for readers before the log says so.
const READER_NOTICE_AFTER: Duration = Duration::from_secs(5);
/// How often a blocked step checks at first whether the readers have finished. The pauses grow as the wait goes on.
const READER_PAUSE: Duration = Duration::from_millis(10);

const READER_REMAINS: Status = Status::new(
    Code::Unknown,
    "cannot defragment while a snapshot, backup, hash or large read still uses the old pages of the data file; try \
     again when it has ended",
);

/// The current defragmentation, and the requests that wait for it.
#[derive(Default)]
pub(super) struct Defrag {
    ids: Vec<u64>,
    /// Whether a job is currently running a step of the defragmentation.
    stepping: bool,
    /// Whether the member started this defragmentation by itself, rather than at a client's request.
    in_background: bool,
    /// Paused work and when to resume it. Work pauses between background steps and while waiting for readers.
    paused: Option<(Instant, Box<Shrink>)>,
    /// The time at which the next step began waiting for readers of the data file, if it is waiting.
    blocked_since: Option<Instant>,
    /// Whether the log mentions that wait.
    has_logged_wait: bool,
    /// A requested defragmentation first waits for compactions up to this revision, so that it frees their space too.
    after_compaction: Option<Revision>,
    /// The earliest time at which the next background defragmentation may begin.
    background_at: Instant,
    started: Instant,
    /// The size of the last step, and the applied index when it began.
    last_step: (u64, LogIndex),
    /// The file size and the size in use when the defragmentation began, in bytes.
    before: (u64, u64),
}

impl Defrag {
    pub(super) fn is_stepping(&self) -> bool {
        self.stepping
    }

    /// Ends background or paused work. Must not be called while a step is running.
    fn end_background(&mut self) {
        self.in_background = false;
        self.paused = None;
        self.blocked_since = None;
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.paused.as_ref().map(|(until, _)| *until)
    }
}

impl ApplyStage {
    pub(super) fn ask_defragment(&mut self, id: u64, router: &dyn Router) {
        if self.stopping {
            let result = Err(error::STOPPED);
            return self.replies.push(id, FrontendEvent::Done(id, result));
        }
        self.defrag.ids.push(id);
        if self.defrag.ids.len() > 1 {
            return;
        }
        router.log(LogLine::info("starting defragment"));
        if !self.defrag.stepping {
            self.restart_defragment();
        }
    }

    /// Discards the progress so far, and starts over if a client is waiting. Must not be called while a step is
    /// running.
    fn restart_defragment(&mut self) {
        self.defrag.end_background();
        if !self.defrag.ids.is_empty() {
            self.defrag.after_compaction = Some(self.replica.machine.store().compact_revision());
        }
    }

    /// Abandons a defragmentation that is paused between two steps, so that it releases the data file. Call this when a
    /// snapshot is about to replace that file.
    pub(super) fn interrupt_defragment(&mut self) {
        if self.defrag.paused.is_some() {
            self.restart_defragment();
        }
    }

    /// Begins to shrink the data file in the background if more than half of it is free.
    pub(super) fn shrink_if_half_free(&mut self, router: &dyn Router) {
        let db = self.replica.machine.store().db();
        let size = db.size();
        let size_in_use = db.size_in_use();
        if size - size_in_use < size_in_use.max(BACKGROUND_FREE_BYTES_MIN) {
            self.shared.chores.succeeded(TASK, router);
        } else if self.now >= self.defrag.background_at {
            self.shrink_in_background(
                "more than half of the data file is free; shrinking it in the background",
                router,
            );
        }
    }

    pub(super) fn is_defragmenting(&self) -> bool {
        self.defrag.stepping || self.defrag.paused.is_some() || !self.defrag.ids.is_empty()
    }

    /// Begins a background defragmentation and logs `why`, unless one is running. Returns whether it has begun.
    pub(super) fn shrink_in_background(&mut self, why: &'static str, router: &dyn Router) -> bool {
        if self.is_defragmenting() || self.is_file_leaving() {
            return false;
        }
        router.log(with_sizes(LogLine::info(why), self.replica.machine.store().db()));
        self.defrag.in_background = true;
        self.defrag.background_at = self.now + BACKGROUND_EVERY;
        self.begin_shrink(router);
        true
    }

    /// Resumes a paused defragmentation, or starts a requested one once the compactions that it waits for have ended.
    pub(super) fn step_defragment(&mut self, router: &dyn Router) {
        if let Some(awaited) = self.defrag.after_compaction {
            let store = self.replica.machine.store();
            // On a full disk or in a damaged file, the compaction may never finish, so stop waiting for it. The
            // defragmentation then fails too, which returns an error to the client.
            let is_hopeless = self.commits.is_full() || store.db().damage().is_some();
            if is_hopeless || store.compactions().front().is_none_or(|oldest| *oldest > awaited) {
                self.defrag.after_compaction = None;
                self.commits.wait(Waiting::Defragment);
            }
        }
        if let Some((_, shrink)) = self.defrag.paused.take_if(|(until, _)| *until <= self.now) {
            self.start_step(shrink, router);
        }
    }

    pub(super) fn start_defragment(&mut self, router: &dyn Router) {
        let db = self.replica.machine.store().db();
        let line = LogLine::info("defragmenting").with("path", self.config.db_path().display().to_string());
        router.log(with_sizes(line, db));
        router.measure(Measure::Begins(Work::Defragment));
        self.begin_shrink(router);
    }

    fn begin_shrink(&mut self, router: &dyn Router) {
        let db = self.replica.machine.store().db();
        self.defrag.started = self.now;
        self.defrag.before = (db.size(), db.size_in_use());
        let shrink = Box::new(Shrink::new(db));
        self.start_step(shrink, router);
    }

    fn start_step(&mut self, mut shrink: Box<Shrink>, router: &dyn Router) {
        // Wait for old readers to release their pages. Otherwise the file would end up no smaller, and would still
        // contain the deleted values.
        if shrink.is_blocked() {
            self.release_old_pages(router);
        }
        if shrink.is_blocked() {
            let waited = self.now - *self.defrag.blocked_since.get_or_insert(self.now);
            let is_long = waited >= READER_NOTICE_AFTER;
            if is_long && !self.defrag.has_logged_wait {
                router.log(LogLine::info(
                    "the defragmentation is waiting for a snapshot, backup, hash or large read to end",
                ));
            }
            self.defrag.has_logged_wait = is_long;
            let patience = match self.defrag.in_background {
                true => BACKGROUND_READER_PATIENCE,
                false => READER_PATIENCE,
            };
            if waited < patience {
                self.defrag.paused = Some((self.now + READER_PAUSE.max(waited / 100), shrink));
            } else {
                router.log(
                    LogLine::warn("failed to defragment").with("error", READER_REMAINS.message.to_string()),
                );
                self.finish_defragment(Err(READER_REMAINS), router);
            }
            return;
        }
        self.defrag.blocked_since = None;
        self.defrag.stepping = true;
        let (applied, _) = self.replica.machine.store().consistent();
        let pages = match self.defrag.last_step {
            (pages, before) if before == applied && shrink.has_begun() && !self.defrag.in_background => {
                (2 * pages).min(IDLE_STEP_PAGES_MAX)
            }
            _ => STEP_PAGES,
        };
        self.defrag.last_step = (pages, applied);
        router.job(Job::new(JobKind::Defragment, move |router: &dyn Router| {
            let result = step(&mut shrink, pages).map(|()| shrink);
            router.to_apply(ToApply::JobDone(JobDone(JobResult::Shrunk(result))));
        }));
    }

    /// Continues the defragmentation after the job for one of its steps has finished with `result`.
    pub(super) fn shrunk(
        &mut self,
        result: Result<Box<Shrink>, bbolt::Error>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        self.defrag.stepping = false;
        if result.is_ok() {
            self.check_data_file()?;
        }
        let is_out_of_space = result.as_ref().is_err_and(bbolt::Error::is_out_of_space);
        let result = match result.map_err(mvcc::Error::Backend) {
            Ok(shrink) => self.after_step(shrink, router),
            Err(error) if is_out_of_space || error.is_damaged_page() => {
                let reason = error.to_string();
                router.log(LogLine::warn("failed to defragment").with("error", reason.clone()));
                Some(Err(Status::with(Code::Unknown, reason)))
            }
            Err(error) => return Err(error.into()),
        };
        if let Some(result) = result {
            self.finish_defragment(result, router);
        }
        Ok(())
    }

    fn finish_defragment(&mut self, result: Result<Bytes, Status>, router: &dyn Router) {
        if !self.defrag.in_background {
            router.measure(Measure::Ends(Work::Defragment));
        } else if !self.stopping {
            self.shared
                .chores
                .report(TASK, &result.as_ref().map_err(|status| &status.message), router);
        }
        self.defrag.end_background();
        self.defragment_ended(result);
    }

    pub(super) fn release_old_pages(&mut self, router: &dyn Router) {
        // Renew the store's view of the file, because the old view pins the pages that the last step replaced.
        self.replica.machine.store().renew_snapshot();
        self.replica.unpublished += 1;
        self.publish(router);
    }

    /// Continues after a defragmentation step. Returns the result if the defragmentation has ended, or `None` if it
    /// goes on.
    fn after_step(&mut self, shrink: Box<Shrink>, router: &dyn Router) -> Option<Result<Bytes, Status>> {
        self.release_old_pages(router);
        if self.stopping {
            return Some(Err(error::STOPPED));
        }
        let is_asked = !self.defrag.ids.is_empty();
        if self.is_file_leaving() || (self.defrag.in_background && is_asked) {
            // Start over, either because the data file is about to be replaced or because a client has asked for
            // a defragmentation while the slow background run was in progress.
            self.restart_defragment();
            return None;
        }
        if !shrink.is_done() {
            match self.defrag.in_background {
                true => self.defrag.paused = Some((self.now + BACKGROUND_PAUSE, shrink)),
                false => self.start_step(shrink, router),
            }
            return None;
        }
        let (size, size_in_use) = self.defrag.before;
        let line = finished(size, size_in_use, self.replica.machine.store().db(), &self.config);
        router.log(line.with("took", self.now - self.defrag.started));
        router.log(LogLine::info("finished defragment"));
        Some(Ok(Bytes::new()))
    }

    /// Responds to all requests that wait for a defragmentation.
    pub(super) fn defragment_ended(&mut self, result: Result<Bytes, Status>) {
        for id in std::mem::take(&mut self.defrag.ids) {
            let result = result.clone();
            self.replies.push(id, FrontendEvent::Done(id, result));
        }
    }
}

/// Runs one step of a defragmentation. The failpoints keep etcd's names, even though etcd defragments in a single pass.
fn step(shrink: &mut Shrink, pages: u64) -> Result<(), bbolt::Error> {
    failpoint!("defragOpenFileError", |text: &str| bbolt::Error::Io {
        file: "db.tmp".into(),
        action: "open it",
        source: std::io::Error::new(std::io::ErrorKind::StorageFull, text),
    });
    failpoint!("defragdbFail", |text: &str| bbolt::Error::Io {
        file: "db".into(),
        action: "defragment it",
        source: std::io::Error::new(std::io::ErrorKind::StorageFull, text),
    });
    failpoint!("defragBeforeCopy" if !shrink.has_begun());
    shrink.step(pages)?;
    failpoint!("defragBeforeRename" if shrink.is_done());
    Ok(())
}

/// Defragments the data file at startup, if at least the configured number of megabytes in it are unused (etcd:
/// server/etcdserver/bootstrap.go, maybeDefragBackend).
pub(crate) fn at_start(config: &Config, db: &bbolt::Db, log: &dyn Log) -> Result<(), Error> {
    let megabytes = config.bootstrap_defrag_threshold_megabytes;
    if megabytes == 0 || db.damage().is_some() {
        return Ok(());
    }
    let path = config.db_path();
    db.find_free_pages()
        .map_err(|error| Error::damaged(&path, error))?;
    let size = db.size();
    let size_in_use = db.size_in_use();
    let threshold = megabytes.saturating_mul(1 << 20);
    if size - size_in_use < threshold {
        log.log(
            with_sizes(LogLine::info("Skipping defragmentation"), db)
                .with("bootstrap-defrag-threshold-bytes", threshold)
                .with("bootstrap-defrag-threshold", human_bytes(threshold)),
        );
        return Ok(());
    }
    let line = LogLine::info("defragmenting").with("path", path.display().to_string());
    log.log(with_sizes(line, db));
    // Moving pages doesn't affect the index checkpoint.
    db.set_stamp(db.stamp());
    let mut shrink = Shrink::new(db);
    while !shrink.is_done() {
        match shrink.step(IDLE_STEP_PAGES_MAX) {
            Ok(()) => {}
            Err(error) if error.is_out_of_space() => {
                log.log(LogLine::warn("failed to defragment").with("error", error.to_string()));
                return Ok(());
            }
            Err(error) => return Err(Error::damaged(&path, error)),
        }
    }
    log.log(finished(size, size_in_use, db, config));
    Ok(())
}

/// Builds the log line for a finished defragmentation. `size` and `size_in_use` are the values from before it began.
fn finished(size: u64, size_in_use: u64, db: &bbolt::Db, config: &Config) -> LogLine {
    LogLine::info("finished defragmenting directory")
        .with("path", config.db_path().display().to_string())
        .with("current-db-size-bytes-diff", db.size() as i64 - size as i64)
        .with("current-db-size-bytes", db.size())
        .with("current-db-size", human_bytes(db.size()))
        .with(
            "current-db-size-in-use-bytes-diff",
            db.size_in_use() as i64 - size_in_use as i64,
        )
        .with("current-db-size-in-use-bytes", db.size_in_use())
        .with("current-db-size-in-use", human_bytes(db.size_in_use()))
}

/// Adds the sizes of the data file as etcd logs them.
fn with_sizes(line: LogLine, db: &bbolt::Db) -> LogLine {
    let size = db.size();
    let size_in_use = db.size_in_use();
    line.with("current-db-size-bytes", size)
        .with("current-db-size", human_bytes(size))
        .with("current-db-size-in-use-bytes", size_in_use)
        .with("current-db-size-in-use", human_bytes(size_in_use))
}
