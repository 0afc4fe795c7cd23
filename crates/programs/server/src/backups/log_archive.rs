//! The threads of the log archive. One samples the view for time marks, and the other uploads entries from the WAL. A
//! mark names an applied entry, so only committed entries are uploaded. No stage waits for these threads.

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::{Duration, Instant};

use backup::{Archive, Chain, Error, Folder, Header, LogFile, Mark, Point, Schedule};
use mutex::lock;
use types::{LogIndex, MemberId};
use wal::CommittedReader;

use super::target_thread::{self, LOG_THREAD};
use super::{Common, NICENESS, RETRY_PAUSE_MIN};

/// How often the applied index is sampled. A write in the last 100 ms of a second may be dated to the next one.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Further uploads of a backlog follow at once. After any other attempt, the pause is half an interval up to this.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Other members get three intervals and this time to continue a chain that this member cannot continue.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
/// How often a member asks for another backup if none leads to a new chain.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1800);
/// Marks never go back, so the leader ends a chain that a wrong clock has moved further into the future.
const FUTURE_SECONDS_MAX: i64 = 3600;

/// Starts both threads, which end after the member.
pub(super) fn start(common: &Arc<Common>, schedule: Schedule) -> std::io::Result<()> {
    common
        .source
        .shared
        .hold_wal(LogIndex::ZERO, common.settings.log_hold_bytes);
    let sampled = common.clone();
    thread::Builder::new()
        .name("time-marks".to_owned())
        .spawn(move || {
            while !sampled.source.shared.raft_status.is_stopped() {
                sample(&sampled);
                thread::sleep(SAMPLE_INTERVAL);
            }
        })?;
    target_thread::start(common.clone(), LOG_THREAD, move |common, archive| {
        let uploader = Uploader {
            common,
            archive,
            schedule,
            wal: common.source.wal(),
            started_at: backup::now(),
            failed_at: 0,
            end: None,
            blocked: None,
            is_stopping: false,
            marks_max: None,
        };
        uploader.run();
    })
}

fn sample(common: &Common) {
    let (shared, mut marks) = (&common.source.shared, lock(&common.marks));
    let is_connected = shared.is_ready() && shared.raft_status.leader() != MemberId::NONE;
    // The clock is read after the view, so no mark includes a later change.
    let view = common.source.views.load();
    let mark = Mark {
        time: backup::now() + 1,
        index: view.applied_index,
        term: view.applied_term,
        revision: view.revision,
        is_late: false,
    };
    marks.observe(mark, is_connected);
    lock(&common.status).log.waiting_since = marks.first_from(LogIndex::ZERO).map(|oldest| oldest.time);
}

struct Uploader<'a> {
    common: &'a Common,
    archive: &'a Archive,
    schedule: Schedule,
    wal: CommittedReader,
    started_at: i64,
    failed_at: i64,
    /// The last log file that is known to be intact, and to have the history of this member.
    end: Option<LogFile>,
    blocked: Option<Blocked>,
    is_stopping: bool,
    /// The marks of one file, while the work directory has no space for a longer one.
    marks_max: Option<usize>,
}

/// An end of the log archive that this member cannot continue.
struct Blocked {
    end: Option<LogFile>,
    since: Instant,
    time: i64,
    requested: Option<Instant>,
}

/// How a state in the target relates to the raft log of this member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    Same,
    /// This member has not applied and synced the index yet.
    Ahead,
    /// The WAL no longer has the entry.
    Missing,
    Forked,
}

impl Uploader<'_> {
    fn run(mut self) {
        let _ = rustix::process::nice(NICENESS);
        let Common {
            source, status, log, ..
        } = self.common;
        let pause_max = PAUSE_MAX.min(self.schedule.interval() / 2);
        let (mut next, mut retry_pause, mut backups) = (Instant::now(), RETRY_PAUSE_MIN, 0);
        loop {
            let request = lock(&self.common.stop_requests).recv_timeout(SAMPLE_INTERVAL);
            match request {
                Ok(reply) => return drop(reply.send(self.finish())),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) if source.shared.raft_status.is_stopped() => continue,
                Err(RecvTimeoutError::Timeout) => {}
            }
            let saved = lock(status).saved;
            if Instant::now() < next && saved == backups || !self.is_due(self.end.as_ref()) {
                continue;
            }
            backups = saved;
            let outcome = self.attempt();
            let held_bytes = source.held_bytes();
            let mut status = lock(status);
            (status.log.held_bytes, status.log.failing) = (held_bytes, None);
            match outcome {
                Ok(goes_on) => {
                    (next, retry_pause) = (Instant::now() + pause_max * u32::from(!goes_on), RETRY_PAUSE_MIN)
                }
                Err(error) => {
                    status.log_failed(&error);
                    log.error("backup failed")
                        .text("part", "log archive")
                        .error(error)
                        .span("retry-in", retry_pause)
                        .emit();
                    (self.failed_at, self.blocked) = (backup::now(), None);
                    (next, retry_pause) = (Instant::now() + retry_pause, pause_max.min(retry_pause * 2));
                }
            }
        }
    }

    /// Uploads all applied entries without waiting for a turn, because the other members may be stopping as well.
    fn finish(&mut self) -> Result<(), String> {
        self.is_stopping = true;
        sample(self.common);
        // An upload to a directory fails while another member writes the same file.
        let mut may_repeat = self.common.source.has_peers();
        while self.is_due(None) {
            match self.attempt() {
                Ok(true) => {}
                Ok(false) => return Err("this member cannot continue the log archive".to_owned()),
                Err(_) if std::mem::take(&mut may_repeat) => thread::sleep(RETRY_PAUSE_MIN),
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    /// Whether it is the turn of this member. All turns are in the last quarter of the interval of the oldest change.
    fn is_due(&self, end: Option<&LogFile>) -> bool {
        let (source, interval) = (&self.common.source, self.schedule.interval());
        let Some(oldest) = lock(&self.common.marks).first_from(LogIndex::ZERO) else {
            return false;
        };
        let (since, wait) = match (end, source.delay(&self.schedule)) {
            _ if self.is_stopping => return true,
            (None, _) => return source.shared.is_ready() || source.shared.is_readable(),
            // Another member may know the times of these entries.
            (Some(end), _) if oldest.is_late => (
                end.to.time.max(self.failed_at),
                interval * u32::from(source.has_peers()),
            ),
            (Some(_), Some(delay)) => (oldest.time - 1, interval * 3 / 4 + delay / 3),
            // Without a leader, the cluster may be lost soon.
            (Some(_), None) => return true,
        };
        let age = time::UtcDateTime::now() - time::UtcDateTime::UNIX_EPOCH - time::Duration::seconds(since);
        // A clock that was set back must not delay the upload.
        age >= wait || age < -time::Duration::SECOND
    }

    /// Finds the end of the log archive, and continues it. Returns false if this member has to wait.
    fn attempt(&mut self) -> Result<bool, Error> {
        let Some((end, folder)) = self.archive.log_end(self.end.as_ref())? else {
            return self.begin_chain(None, false);
        };
        let shared = &self.common.source.shared;
        let leads = shared.raft_status.leader() == shared.member_id;
        let relation = match self.end.as_ref() == Some(&end) {
            _ if leads && end.to.time > backup::now() + FUTURE_SECONDS_MAX => Relation::Missing,
            true => Relation::Same,
            false => self.relation(&end.to)?,
        };
        // A ready member has applied all entries from before its start, and a leader has all committed entries.
        let must_have_it = shared.is_ready() && (leads || end.to.time <= self.started_at);
        match relation {
            Relation::Same => self.continue_chain(end, folder),
            Relation::Missing => self.begin_chain(Some(end), false),
            // The other members have continued without this one.
            Relation::Ahead if self.is_stopping => {
                lock(&self.common.marks).set_archived(LogIndex::MAX);
                Ok(self.common.source.has_peers())
            }
            Relation::Ahead if !must_have_it || end.to.index <= shared.raft_status.committed() => Ok(false),
            Relation::Ahead | Relation::Forked => self.begin_chain(Some(end), true),
        }
    }

    fn relation(&mut self, point: &Point) -> Result<Relation, Error> {
        sample(self.common);
        let mark = lock(&self.common.marks).first_from(point.index);
        let Some(mark) = mark.filter(|mark| mark.index <= self.common.source.shared.durable()) else {
            return Ok(Relation::Ahead);
        };
        // An entry creates at most one revision. This reveals a start without the data even if the WAL no longer has
        // the entry, or if the entry has no request ID to make its fingerprint unique.
        let revisions = mark.revision.0.saturating_sub(point.revision.0);
        if !u64::try_from(revisions).is_ok_and(|revisions| revisions <= mark.index.since(point.index)) {
            return Ok(Relation::Forked);
        }
        let entries = self
            .wal
            .read(point.index, (mark.index, mark.term))
            .map_err(unreadable)?;
        Ok(
            match entries
                .and_then(|mut entries| entries.next())
                .transpose()
                .map_err(unreadable)?
            {
                Some(entry) if backup::fingerprint(&entry) == point.fingerprint => Relation::Same,
                Some(_) => Relation::Forked,
                // This member has received exactly that state as a snapshot.
                None if (mark.index, mark.revision) == (point.index, point.revision) => Relation::Same,
                None => Relation::Missing,
            },
        )
    }

    fn continue_chain(&mut self, end: LogFile, folder: Folder) -> Result<bool, Error> {
        if self.end.as_ref() != Some(&end) {
            self.set_end(end.clone());
        }
        if !self.is_due(Some(&end)) {
            return Ok(true);
        }
        backup::check_encryption(end.is_encrypted, &self.common.settings.encrypt_to)?;
        let mut marks = lock(&self.common.marks).of_next_file(&end.to, self.common.source.shared.durable());
        let is_new = marks.first().is_none_or(|first| first.index > end.to.index);
        assert!(
            is_new,
            "all marks of a new log file come after the end of the archive"
        );
        // A file that has all waiting marks ends the backlog.
        self.marks_max = self.marks_max.filter(|max| marks.len() > *max);
        marks.truncate(self.marks_max.unwrap_or(usize::MAX));
        while let Some(last) = marks.last() {
            let read = self.wal.read(end.to.index + 1, (last.index, last.term));
            let Some(mut entries) = read.map_err(unreadable)? else {
                return self.begin_chain(Some(end), false);
            };
            match self.upload(folder, end.to, marks.clone(), &mut entries) {
                // A shorter file may fit into memory, or into the free space.
                Err(Error::WorkDir { .. }) if marks.len() > 1 => {
                    marks.truncate(*self.marks_max.insert(marks.len().div_ceil(4)))
                }
                uploaded => {
                    uploaded?;
                    // The space may be back, so the next file may be longer.
                    self.marks_max = self.marks_max.map(|max| 2 * max);
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Begins a chain at the newest scheduled backup. Asks for another backup if that one does not fit.
    fn begin_chain(&mut self, end: Option<LogFile>, is_fork: bool) -> Result<bool, Error> {
        let Common { source, settings, .. } = self.common;
        if self.is_stopping || source.delay(&self.schedule).is_none() {
            return Ok(false);
        }
        self.blocked.take_if(|blocked| blocked.end != end);
        let blocked = self.blocked.get_or_insert_with(|| Blocked {
            end: end.clone(),
            since: Instant::now(),
            time: backup::now(),
            requested: None,
        });
        let is_patient =
            source.has_peers() && blocked.since.elapsed() < self.schedule.interval() * 3 + PATIENCE_MIN;
        if end.is_some() && is_patient {
            return Ok(false);
        }
        let (catalog, time) = (self.archive.catalog()?, blocked.time);
        let time_max = backup::now() + FUTURE_SECONDS_MAX;
        let newest = catalog
            .complete()
            .rfind(|(entry, manifest)| manifest.policy.is_some() && entry.id.time <= time_max);
        let is_after_end = |point: &Point| {
            end.as_ref()
                .is_none_or(|end| *point != end.to && point.time >= end.to.time.min(time))
        };
        if let Some((entry, manifest)) = newest
            && let Some(point) = manifest.point.filter(is_after_end)
            && self.relation(&point)? == Relation::Same
        {
            catalog.check_encryption(&settings.encrypt_to)?;
            let number = end
                .as_ref()
                .map_or(1, |end| end.folder.chain.number.saturating_add(1));
            let chain = Chain {
                number,
                root: entry.id.nonce,
                is_fork,
            };
            self.upload(
                Folder { chain, part: 0 },
                point,
                Vec::new(),
                &mut std::iter::empty(),
            )?;
            self.common
                .log
                .info("started the log archive")
                .show("from", point)
                .emit();
            if let Some(end) = end {
                let cause = if is_fork { "fork" } else { "not-archived" };
                self.common.report_gap(backup::Gap {
                    from: end.to,
                    to: point,
                    cause,
                });
            }
            return Ok(true);
        }
        // The first backup of a target comes by the schedule.
        let is_first = newest.is_none() && end.is_none() && self.end.is_none();
        if let Some(blocked) = self.blocked.as_mut().filter(|_| !is_patient && !is_first)
            && blocked.requested.is_none_or(|at| at.elapsed() > REQUEST_INTERVAL)
        {
            blocked.requested = Some(Instant::now());
            self.common.log.warn("the log archive needs a new backup").emit();
            self.common.request.open();
        }
        Ok(false)
    }

    fn upload(
        &mut self,
        folder: Folder,
        from: Point,
        marks: Vec<Mark>,
        entries: &mut dyn Iterator<Item = Result<wal::Entry, wal::Error>>,
    ) -> Result<(), Error> {
        let Common {
            source,
            settings,
            status,
            ..
        } = self.common;
        let header = Header {
            from,
            marks,
            rules: source.rules,
        };
        let void = source.shared.void_entries();
        let entries = &mut entries.map(|entry| {
            entry.map(|entry| {
                let run = void.get(void.partition_point(|run| run.end <= entry.index));
                match run.is_some_and(|run| run.contains(&entry.index)) {
                    true => backup::without_content(entry),
                    false => entry,
                }
            })
        });
        let file = self.archive.store_log(
            folder,
            &header,
            entries,
            &settings.options.recipients,
            &settings.work_dir,
        )?;
        if settings.prunes {
            // A leftover receipt does no harm, and expires with its file.
            let _ = self.archive.delete_receipts_before(&file);
        }
        lock(status).log.uploaded_bytes += file.bytes;
        self.set_end(file);
        Ok(())
    }

    fn set_end(&mut self, file: LogFile) {
        let common = self.common;
        lock(&common.marks).set_archived(file.to.index);
        common
            .source
            .shared
            .hold_wal(file.to.index, common.settings.log_hold_bytes);
        common.request.close();
        let status = &mut lock(&common.status).log;
        (status.index, status.revision) = (file.to.index, file.to.revision);
        (self.end, self.blocked) = (Some(file), None);
    }
}

fn unreadable(error: wal::Error) -> Error {
    Error::Source(error.to_string())
}
