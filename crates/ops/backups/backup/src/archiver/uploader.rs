//! Decides when this member extends the log archive, and where.
//!
//! Each attempt finds the last log file in the target, checks that it belongs to the same history as this member's WAL,
//! and uploads the entries that follow it. If this member can't continue from that file and no other member does so in
//! time, it starts a new chain of log files at a full backup, called the chain's *root*.
//!
//! ```text
//! Idle ─▶ FindingEnd ─▶ CheckingEnd ─▶ Uploading
//!              │             │             │ entries missing
//!              └─────────────┴─────────────┴─▶ ListingBackups ─▶ CheckingRoot ─▶ StartingChain
//! ```
//!
//! A fork is recorded as soon as it is proven (`RecordingLoss`), or a restore would silently use the other history.
//! Every state can also end the attempt, which leads back to `Idle`.
//!
//! A leader with nothing to upload still looks at the end of the archive (`Watching`). A clone of a member has the same
//! cluster ID, so whatever it has added there would otherwise pass for this cluster's latest state.

use std::time::Duration;

use api::clock::Instant;
use types::{LogIndex, Term};
use wal::EntryKind;

use super::protocol::{Action, Context, Lane, Outcome, Output, RETRY_PAUSE_MIN, Request, Time};
use super::samples::Samples;
use crate::catalog::{Catalog, FUTURE_SECONDS_MAX, check_encryption};
use crate::error::Error;
use crate::inventory::Gap;
use crate::log::format::{TimeSample, fingerprint};
use crate::log::name::{Chain, Folder, LogFile};
use crate::loss::Loss;
use crate::name::BackupId;
use crate::point::Point;
use crate::schedule::Schedule;

/// A member that can't extend the log archive checks the target again after half an upload interval, or after this long
/// if that is sooner.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// When this member can't continue the current chain of log files, it waits for three upload intervals plus this long,
/// in case another member can continue it.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
/// A leader without a quorum steps down within two election timeouts. We add one, because Raft's ticks can be late.
const STEP_DOWN_TIMEOUTS: u32 = 3;
/// The limits for the pause between requests for a backup. The pause doubles each time that a requested backup fails to
/// start a new chain of log files.
const REQUEST_PAUSE_MIN: Duration = Duration::from_secs(10);
const REQUEST_PAUSE_MAX: Duration = Duration::from_secs(1800);
/// How many of the newest backups we try as the starting point of a new chain of log files. Trying only the newest
/// isn't enough, because a wrong clock can make an unusable backup look like the newest.
const ROOTS_MAX: usize = 8;

pub(super) struct Uploader {
    schedule: Schedule,
    state: State,
    /// When the uploader started, in seconds since 1970.
    started_at: i64,
    /// The last log file that is known to be intact and to match this member's history.
    end: Option<LogFile>,
    blocked: Option<Blocked>,
    pub(super) request: Option<Request>,
    failed_at: Option<Instant>,
    retry_pause: Duration,
    /// A temporary limit on the number of time samples in a log file, and thereby on its size. It is set after a larger
    /// file didn't fit into the work directory.
    samples_max: Option<usize>,
    stopping: Option<Stopping>,
    /// When the last action ended.
    active_at: Instant,
    /// How long an idle leader waits between looks at the archive. It doubles with each foreign file that is found, or
    /// two idle clusters would keep taking the archive from each other, with a full backup each time.
    watch_pause: Duration,
}

enum State {
    Idle {
        not_before: Instant,
    },
    Watching,
    FindingEnd,
    CheckingEnd {
        end: LogFile,
        folder: Folder,
        point: Point,
        sample: TimeSample,
    },
    Uploading {
        end: LogFile,
        folder: Folder,
        samples: usize,
    },
    RecordingLoss(Obstacle),
    ListingBackups(Obstacle),
    /// We are comparing the last candidate backup in `search` with the WAL, to see whether a chain can start from it.
    CheckingRoot {
        search: RootSearch,
        sample: TimeSample,
    },
    StartingChain(Obstacle),
    Stopped,
}

/// Why this member cannot continue the log archive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NoLogFiles,
    /// The WAL no longer has the entries that follow the end of the archive.
    EntriesMissing(Chain, Point),
    /// The end of the archive belongs to a different history than this member's WAL.
    Fork(Chain, Point),
    /// A wrong clock has dated the end of the archive into the future. Times never decrease within a chain, so it
    /// takes a new chain to get correct times again.
    InTheFuture(Chain, Point),
}

struct Blocked {
    obstacle: Obstacle,
    since: Time,
    /// Whether the obstacle is a fork that can't be explained by this member lagging behind.
    is_proven: bool,
    is_recorded: bool,
    /// When this member last asked for a backup, and its applied index at that time.
    requested: Option<(Instant, LogIndex)>,
    request_pause: Duration,
}

struct RootSearch {
    obstacle: Obstacle,
    /// The backups from which a new chain might start, oldest first.
    candidates: Vec<(BackupId, Point)>,
    catalog: Catalog,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stopping {
    FirstTry,
    LastTry,
}

/// How a point in the archived log relates to this member's Raft log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    Same,
    /// The point is ahead of this member, which has not yet applied and synced the entry at that index.
    Ahead,
    /// The WAL no longer has the entry, or has one that proves nothing.
    Missing,
    Forked,
}

impl Uploader {
    pub(super) fn new(schedule: Schedule, now: Time) -> Uploader {
        Uploader {
            schedule,
            state: State::Idle {
                not_before: now.monotonic,
            },
            started_at: now.unix_seconds,
            end: None,
            blocked: None,
            request: None,
            failed_at: None,
            retry_pause: RETRY_PAUSE_MIN,
            samples_max: None,
            stopping: None,
            active_at: now.monotonic,
            watch_pause: schedule.interval(),
        }
    }

    /// Whether the newest chain of log files is known to match this member's history.
    ///
    /// The member must not prune anything until then. It might have started without its data, and nothing in the target
    /// would show that yet.
    pub(super) fn is_following(&self) -> bool {
        self.followed_end().is_some()
    }

    /// The last log file, if its chain is known to match this member's history.
    pub(super) fn followed_end(&self) -> Option<&LogFile> {
        self.end.as_ref().filter(|_| self.blocked.is_none())
    }

    /// Cuts the current pause short, because the backup that we are waiting for may have appeared.
    pub(super) fn wake(&mut self) {
        if let State::Idle { not_before } = &mut self.state
            && self.failed_at.is_none()
        {
            *not_before = Instant::default();
        }
    }

    /// Begins the shutdown. The last upload doesn't wait for this member's turn, because the others may be stopping
    /// too.
    pub(super) fn stop(&mut self) {
        self.stopping = Some(Stopping::FirstTry);
        if let State::Idle { not_before } = &mut self.state {
            *not_before = Instant::default();
        }
    }

    pub(super) fn tick(&mut self, samples: &Samples, cx: &mut Context<'_>) {
        let State::Idle { not_before } = self.state else {
            return;
        };
        if cx.now.monotonic < not_before {
            return;
        }
        if self.is_due(samples, cx) {
            self.state = run(Action::FindEnd(self.end.clone()), State::FindingEnd, cx);
        } else if self.stopping.is_some() {
            self.state = stopped(Ok(()), cx);
        } else if is_idle_leader(samples, cx) && cx.has_waited(self.active_at, self.watch_pause) {
            self.state = run(Action::FindEnd(self.end.clone()), State::Watching, cx);
        }
    }

    /// Whether this member should upload now. An upload interval begins with the oldest unarchived change, and normally
    /// each member's turn comes during the last quarter of that interval.
    fn is_due(&self, samples: &Samples, cx: &Context<'_>) -> bool {
        let seen = cx.seen;
        let interval = self.schedule.interval();
        let Some(oldest) = samples.oldest() else {
            return false;
        };
        if self.stopping.is_some() || seen.is_stopped {
            return self.stopping.is_some();
        }
        let Some(end) = &self.end else {
            return seen.is_ready || seen.is_readable;
        };
        // The turns go the other way round than for backups. A follower can't tell how far it lags, and would misdate entries.
        let others = seen.running.iter().filter(|id| **id != seen.own).count() as u32;
        let place = others - cx.place();
        let share = cx.options.backlog_bytes / seen.running.len().max(1) as u64;
        if samples.backlog_bytes() >= cx.options.backlog_bytes + share * u64::from(place) {
            return true;
        }
        match seen
            .is_connected()
            .then(|| self.schedule.turn(&seen.running) * place)
        {
            // This member applied these entries late, so it doesn't know when they were written. Another member may
            // know, so we give the others one interval to upload the entries first.
            _ if oldest.sample.is_late && seen.has_peers => {
                let is_overdue = cx.now.unix_seconds - end.to.time >= interval.as_secs() as i64;
                (is_overdue || cx.has_waited(oldest.since, interval))
                    && self.failed_at.is_none_or(|at| cx.has_waited(at, interval))
            }
            Some(delay) if !oldest.sample.is_late => {
                cx.has_waited(oldest.since, interval * 3 / 4 + delay / 3)
            }
            // Two cases remain, and in both we upload at once. If there is no leader, the cluster may be about to be
            // lost. If this is the only member, there is nobody else who could have more accurate times.
            _ => true,
        }
    }

    pub(super) fn done(
        &mut self,
        result: Result<Outcome, Error>,
        samples: &mut Samples,
        cx: &mut Context<'_>,
    ) {
        let state = std::mem::replace(&mut self.state, State::Stopped);
        self.active_at = cx.now.monotonic;
        let next = match (state, result) {
            // An error is no failed upload, and the heartbeats already report a target that is away.
            (State::Watching, result) => {
                let place = |file: &LogFile| (file.folder.chain, file.to.index);
                if let Ok(Outcome::End(Some((found, _)))) = result
                    && Some(place(&found)) > self.end.as_ref().map(place)
                    && is_idle_leader(samples, cx)
                {
                    samples.reopen(cx.seen, cx.now);
                    self.watch_pause = cx.options.schedule.interval().min(2 * self.watch_pause);
                }
                Ok(State::Idle {
                    not_before: cx.now.monotonic,
                })
            }
            (State::FindingEnd, Ok(Outcome::End(None))) => self.on_obstacle(Obstacle::NoLogFiles, cx),
            (State::FindingEnd, Ok(Outcome::End(Some((end, folder))))) => {
                self.check_end(end, folder, samples, cx)
            }
            (
                State::CheckingEnd {
                    end,
                    folder,
                    point,
                    sample,
                },
                Ok(Outcome::Entry(entry)),
            ) => {
                match relation_by_entry(&point, &sample, entry.as_ref()) {
                    // The log file ends with the empty entry that starts a term. Such an entry has no request ID, so
                    // its fingerprint could also match in a different history. We therefore compare the start of the
                    // file with the WAL as well.
                    Relation::Same
                        if point.index > end.from.index
                            && entry.is_some_and(|entry| entry.data.is_empty()) =>
                    {
                        let point = end.from;
                        Ok(compare_with_wal(end, folder, point, sample, cx))
                    }
                    Relation::Missing if point != end.to => {
                        self.on_end(end, folder, Relation::Same, samples, cx)
                    }
                    relation => self.on_end(end, folder, relation, samples, cx),
                }
            }
            (State::Uploading { .. }, Ok(Outcome::Uploaded(file))) => {
                // Disk space may have been freed, so allow a larger file next time.
                self.samples_max = self.samples_max.map(|max| 2 * max);
                self.set_end(file, samples, cx);
                Ok(self.rest(Duration::ZERO, cx))
            }
            (State::Uploading { end, .. }, Ok(Outcome::EntriesMissing)) => {
                self.on_obstacle(Obstacle::EntriesMissing(end.folder.chain, end.to), cx)
            }
            // The log file didn't fit into the work directory, so retry with a smaller one. A file ends at a time sample
            // (see `log::format`), so we shorten it by keeping only the first quarter of its samples.
            (
                State::Uploading {
                    end,
                    folder,
                    samples: count @ 2..,
                },
                Err(Error::WorkDir { .. }),
            ) => {
                self.samples_max = Some(count.div_ceil(4));
                self.continue_chain(end, folder, samples, cx)
            }
            (State::RecordingLoss(obstacle), Ok(Outcome::LossRecorded(_))) => {
                self.block(obstacle, cx).is_recorded = true;
                self.on_obstacle(obstacle, cx)
            }
            (State::ListingBackups(obstacle), Ok(Outcome::Catalog(catalog))) => {
                let search = self.root_search(obstacle, catalog, cx);
                self.check_next_root(search, samples, cx)
            }
            (State::CheckingRoot { mut search, sample }, Ok(Outcome::Entry(entry))) => {
                let (id, point) = search.candidates.pop().expect("the candidate that was checked");
                match relation_by_entry(&point, &sample, entry.as_ref()) {
                    Relation::Same => start_chain(&search, id, point, cx),
                    _ => self.check_next_root(search, samples, cx),
                }
            }
            (State::StartingChain(obstacle), Ok(Outcome::Uploaded(file))) => {
                cx.outputs.push(Output::ChainStarted(file.to));
                if let Some((_, from)) = obstacle.end() {
                    let cause = if file.folder.chain.is_fork {
                        "fork"
                    } else {
                        "not-archived"
                    };
                    cx.outputs.push(Output::Gap(Gap {
                        from,
                        to: file.to,
                        cause,
                    }));
                }
                self.set_end(file, samples, cx);
                Ok(self.rest(Duration::ZERO, cx))
            }
            (_, Err(error)) => Err(error),
            (_, Ok(_)) => unreachable!("the outcome belongs to the action of the state"),
        };
        self.state = next.unwrap_or_else(|error| self.fail(error, cx));
    }

    fn check_end(
        &mut self,
        end: LogFile,
        folder: Folder,
        samples: &mut Samples,
        cx: &mut Context<'_>,
    ) -> Result<State, Error> {
        if self.end.as_ref() == Some(&end) {
            return self.on_end(end, folder, Relation::Same, samples, cx);
        }
        let point = end.to;
        match sample_for(&point, samples, cx) {
            Ok(sample) => Ok(compare_with_wal(end, folder, point, sample, cx)),
            Err(relation) => self.on_end(end, folder, relation, samples, cx),
        }
    }

    fn on_end(
        &mut self,
        end: LogFile,
        folder: Folder,
        relation: Relation,
        samples: &mut Samples,
        cx: &mut Context<'_>,
    ) -> Result<State, Error> {
        let seen = cx.seen;
        let chain = end.folder.chain;
        let point = end.to;
        let leads = seen.leader == seen.own;
        // Decide whether this member ought to have the archive's last entry, in which case a missing entry means that
        // the history has forked. A leader has every committed entry, and any ready member has the entries from before
        // it started.
        let must_have_it = seen.is_ready && (leads || point.time <= self.started_at);
        let obstacle = match relation {
            Relation::Same => {
                if self.end.as_ref() != Some(&end) {
                    self.set_end(end.clone(), samples, cx);
                }
                // If it is our own clock that is wrong, another member continues the chain while we wait. And a wrong time
                // is better than a lost change, in case this is our last chance.
                let may_wait = self.stopping.is_none() && seen.is_connected() && self.is_due(samples, cx);
                if !may_wait || point.time <= cx.now.unix_seconds + FUTURE_SECONDS_MAX {
                    return self.continue_chain(end, folder, samples, cx);
                }
                Obstacle::InTheFuture(chain, point)
            }
            Relation::Missing => Obstacle::EntriesMissing(chain, point),
            // The other members have already archived more than this member has applied.
            Relation::Ahead if self.stopping.is_some() && seen.has_peers && point.index > seen.applied => {
                return Ok(stopped(Ok(()), cx));
            }
            Relation::Ahead if !must_have_it || point.index <= seen.committed => return Ok(self.wait(cx)),
            // The entry may come from a newer leader. That is ruled out once we have kept our quorum for long enough.
            Relation::Ahead if leads && seen.has_peers && point.index > seen.durable => {
                let fork = Obstacle::Fork(chain, point);
                let doubt = STEP_DOWN_TIMEOUTS * seen.election_timeout;
                let blocked = self.block(fork, cx);
                let since = cx.connected_since.map(|since| since.max(blocked.since.monotonic));
                blocked.is_proven |= since.is_some_and(|since| cx.has_waited(since, doubt));
                if !blocked.is_proven {
                    return Ok(self.rest(doubt, cx));
                }
                fork
            }
            Relation::Ahead => Obstacle::Fork(chain, point),
            Relation::Forked => {
                let fork = Obstacle::Fork(chain, point);
                self.block(fork, cx).is_proven = true;
                fork
            }
        };
        self.on_obstacle(obstacle, cx)
    }

    fn continue_chain(
        &mut self,
        end: LogFile,
        folder: Folder,
        samples: &Samples,
        cx: &mut Context<'_>,
    ) -> Result<State, Error> {
        if !self.is_due(samples, cx) {
            return Ok(self.rest(Duration::ZERO, cx));
        }
        check_encryption(end.is_encrypted, &cx.options.encrypt_to)?;
        let mut samples = samples.of_next_file(&end.to, cx.seen.durable);
        let Some(first) = samples.first() else {
            // There is nothing to upload yet, because this member's WAL isn't synced up to the first time sample.
            return Ok(self.rest(RETRY_PAUSE_MIN, cx));
        };
        assert!(
            first.index > end.to.index,
            "all samples of a new log file come after the end of the archive"
        );
        // Lift the limit once the whole backlog fits into one file.
        self.samples_max = self.samples_max.filter(|max| samples.len() > *max);
        samples.truncate(self.samples_max.unwrap_or(usize::MAX));
        let from = end.to;
        let state = State::Uploading {
            end,
            folder,
            samples: samples.len(),
        };
        Ok(run(
            Action::Upload {
                folder,
                from,
                samples,
            },
            state,
            cx,
        ))
    }

    /// Notes an obstacle. The wait starts over if it is a new one, or if this member has no leader.
    fn block(&mut self, obstacle: Obstacle, cx: &Context<'_>) -> &mut Blocked {
        self.blocked
            .take_if(|blocked| blocked.obstacle != obstacle || !cx.seen.is_connected());
        self.blocked.get_or_insert(Blocked {
            obstacle,
            since: cx.now,
            is_proven: false,
            is_recorded: false,
            requested: None,
            request_pause: REQUEST_PAUSE_MIN,
        })
    }

    /// Handles the case that this member can't continue the chain of log files. It first gives the other members time
    /// to continue the chain without a gap, and then looks for a backup from which to start a new chain.
    ///
    /// We wait after a proven fork too, so that two live clusters don't keep taking the archive from each other. The
    /// record of the loss protects restores in the meantime. If there is no loss to record, we don't wait.
    fn on_obstacle(&mut self, obstacle: Obstacle, cx: &mut Context<'_>) -> Result<State, Error> {
        let patience = self.schedule.interval() * 3 + PATIENCE_MIN;
        let loss = match obstacle {
            Obstacle::Fork(_, end) => cx.loss(end),
            _ => None,
        };
        let may_act = self.stopping.is_none() && cx.seen.is_connected();
        let blocked = self.block(obstacle, cx);
        let is_urgent = obstacle == Obstacle::NoLogFiles || blocked.is_proven && loss.is_none();
        let may_start_chain =
            may_act && (is_urgent || !cx.seen.has_peers || cx.has_waited(blocked.since.monotonic, patience));
        if let Some(loss) = loss.filter(|_| !blocked.is_recorded && (blocked.is_proven || may_start_chain)) {
            // If the archive has matched this member before, the fork isn't due to how the member started.
            let was_emptied = loss.was_emptied && self.end.is_none();
            let loss = Loss { was_emptied, ..loss };
            return Ok(run(Action::RecordLoss(loss), State::RecordingLoss(obstacle), cx));
        }
        if !may_start_chain {
            return Ok(self.wait(cx));
        }
        // Wait until the last second of the old history is over. `--at` takes a time in whole seconds, so it couldn't
        // tell two histories apart if they shared a second.
        if matches!(obstacle, Obstacle::Fork(_, end) if (0..=1).contains(&(end.time - cx.now.unix_seconds))) {
            return Ok(self.rest(RETRY_PAUSE_MIN, cx));
        }
        Ok(run(Action::ListBackups, State::ListingBackups(obstacle), cx))
    }

    fn root_search(&self, obstacle: Obstacle, catalog: Catalog, cx: &Context<'_>) -> RootSearch {
        let blocked_at = self
            .blocked
            .as_ref()
            .map_or(cx.now, |blocked| blocked.since)
            .unix_seconds;
        let is_after_end = |point: &Point| match obstacle {
            Obstacle::NoLogFiles => true,
            Obstacle::EntriesMissing(_, end) => point.index > end.index,
            Obstacle::InTheFuture(_, end) => point.index >= end.index,
            // Indexes from different histories aren't comparable, so go by time.
            Obstacle::Fork(_, end) => point.time > end.time.min(blocked_at),
        };
        let time_max = cx.now.unix_seconds + FUTURE_SECONDS_MAX;
        let mut candidates: Vec<_> = catalog
            .complete()
            .filter(|(entry, manifest)| manifest.policy.is_some() && entry.id.time <= time_max)
            .filter_map(|(entry, manifest)| Some((entry.id, manifest.point.filter(is_after_end)?)))
            .collect();
        candidates.drain(..candidates.len().saturating_sub(ROOTS_MAX));
        RootSearch {
            obstacle,
            candidates,
            catalog,
        }
    }

    fn check_next_root(
        &mut self,
        mut search: RootSearch,
        samples: &Samples,
        cx: &mut Context<'_>,
    ) -> Result<State, Error> {
        while let Some(&(_, point)) = search.candidates.last() {
            if let Ok(sample) = sample_for(&point, samples, cx) {
                let state = State::CheckingRoot { search, sample };
                return Ok(run(Action::ReadEntry(point.index, sample), state, cx));
            }
            search.candidates.pop();
        }
        let scheduled = search
            .catalog
            .complete()
            .filter(|(_, manifest)| manifest.policy.is_some());
        let known: Vec<BackupId> = scheduled.map(|(entry, _)| entry.id).collect();
        // If the target has no backup at all yet, we needn't request one, because the scheduler takes the first backup
        // anyway.
        let is_first = known.is_empty() && search.obstacle == Obstacle::NoLogFiles && self.end.is_none();
        if let Some(blocked) = self
            .blocked
            .as_mut()
            .filter(|_| !is_first && self.request.is_none())
        {
            // Repeat a request for a backup only if an entry has been applied since the last request. Otherwise the new
            // backup would hold the same state as the previous one, and be just as unusable.
            let is_worthwhile =
                |(at, applied)| cx.has_waited(at, blocked.request_pause) && applied != cx.seen.applied;
            if blocked.requested.is_none_or(is_worthwhile) {
                if blocked
                    .requested
                    .replace((cx.now.monotonic, cx.seen.applied))
                    .is_some()
                {
                    blocked.request_pause = REQUEST_PAUSE_MAX.min(blocked.request_pause * 2);
                }
                self.request = Some(Request {
                    since: cx.now.monotonic,
                    known,
                });
                cx.outputs.push(Output::BackupNeeded);
            }
        }
        Ok(self.wait(cx))
    }

    fn set_end(&mut self, file: LogFile, samples: &mut Samples, cx: &mut Context<'_>) {
        samples.set_archived(file.to.index);
        cx.outputs.push(Output::HoldWal(file.to.index));
        cx.outputs.push(Output::Archived(file.to));
        (self.end, self.blocked, self.request) = (Some(file), None, None);
    }

    /// Ends a successful upload attempt, and stays idle for `pause`.
    fn rest(&mut self, pause: Duration, cx: &mut Context<'_>) -> State {
        self.retry_pause = RETRY_PAUSE_MIN;
        cx.outputs.push(Output::Succeeded(Lane::Log));
        State::Idle {
            not_before: cx.now.monotonic + pause,
        }
    }

    /// Ends an attempt in which this member could do nothing.
    fn wait(&mut self, cx: &mut Context<'_>) -> State {
        if self.stopping.is_some() {
            return stopped(Err("this member cannot continue the log archive".to_owned()), cx);
        }
        self.failed_at = None;
        self.rest(self.pause_max(), cx)
    }

    fn fail(&mut self, error: Error, cx: &mut Context<'_>) -> State {
        let pause = match self.stopping {
            // Retry once during shutdown. An upload to a directory can fail because another member, which is stopping
            // too, is writing to the same directory.
            Some(Stopping::FirstTry) if cx.seen.has_peers => {
                self.stopping = Some(Stopping::LastTry);
                RETRY_PAUSE_MIN
            }
            Some(_) => return stopped(Err(error.to_string()), cx),
            None => self.retry_pause,
        };
        self.retry_pause = self.pause_max().min(pause * 2);
        self.failed_at = Some(cx.now.monotonic);
        // The target may have been down for the other members too, so give them the full waiting period again to
        // continue the chain.
        if let Some(blocked) = &mut self.blocked {
            blocked.since.monotonic = cx.now.monotonic;
        }
        cx.outputs.push(Output::Failed(Lane::Log, error, pause));
        State::Idle {
            not_before: cx.now.monotonic + pause,
        }
    }

    fn pause_max(&self) -> Duration {
        PAUSE_MAX.min(self.schedule.interval() / 2)
    }
}

impl Obstacle {
    fn end(self) -> Option<(Chain, Point)> {
        match self {
            Obstacle::NoLogFiles => None,
            Obstacle::EntriesMissing(chain, end)
            | Obstacle::Fork(chain, end)
            | Obstacle::InTheFuture(chain, end) => Some((chain, end)),
        }
    }
}

/// Whether this member leads, and has seen all of the cluster's entries in the archive.
fn is_idle_leader(samples: &Samples, cx: &Context<'_>) -> bool {
    let seen = cx.seen;
    let leads = seen.is_ready && !seen.is_stopped && seen.leader == seen.own;
    leads && seen.applied >= seen.committed && samples.oldest().is_none()
}

/// Starts reading this member's WAL entry at `point`, in order to compare it with the archive. `point` is the start or
/// the end of the last log file.
fn compare_with_wal(
    end: LogFile,
    folder: Folder,
    point: Point,
    sample: TimeSample,
    cx: &mut Context<'_>,
) -> State {
    let state = State::CheckingEnd {
        end,
        folder,
        point,
        sample,
    };
    run(Action::ReadEntry(point.index, sample), state, cx)
}

fn start_chain(
    search: &RootSearch,
    root: BackupId,
    from: Point,
    cx: &mut Context<'_>,
) -> Result<State, Error> {
    search.catalog.check_encryption(&cx.options.encrypt_to)?;
    let chain = Chain {
        number: search
            .obstacle
            .end()
            .map_or(1, |(chain, _)| chain.number.saturating_add(1)),
        root: root.nonce,
        is_fork: matches!(search.obstacle, Obstacle::Fork(..)),
    };
    let action = Action::Upload {
        folder: Folder { chain, part: 0 },
        from,
        samples: Vec::new(),
    };
    Ok(run(action, State::StartingChain(search.obstacle), cx))
}

/// Finds the time sample that the WAL reader needs to read the entry at `point`. If we can already tell how `point`
/// relates to this member's log without reading the entry, returns that relation as `Err`.
fn sample_for(point: &Point, samples: &Samples, cx: &Context<'_>) -> Result<TimeSample, Relation> {
    let sample = samples
        .first_from(point.index)
        .filter(|sample| sample.index <= cx.seen.durable);
    let sample = sample.ok_or(Relation::Ahead)?;
    // Each entry creates at most one revision. So the histories must have forked if the revision fell between `point`
    // and `sample`, or rose by more than the number of entries between them. This detects a member that started without
    // its data, even if the WAL no longer has the entry.
    let revisions = u64::try_from(sample.revision.0.saturating_sub(point.revision.0));
    match revisions.is_ok_and(|revisions| revisions <= sample.index.since(point.index)) {
        true => Ok(sample),
        false => Err(Relation::Forked),
    }
}

fn relation_by_entry(point: &Point, sample: &TimeSample, entry: Option<&wal::Entry>) -> Relation {
    match entry {
        Some(entry) if fingerprint(entry) == point.fingerprint => Relation::Same,
        // Each founder writes the entries that add the first members by itself, and releases encode them differently.
        Some(entry) if entry.term == Term(1) && entry.kind == EntryKind::ConfChange => Relation::Missing,
        Some(_) => Relation::Forked,
        // The WAL lacks the entry because this member received exactly that state as a snapshot.
        None if (sample.index, sample.revision) == (point.index, point.revision) => Relation::Same,
        None => Relation::Missing,
    }
}

fn run(action: Action, state: State, cx: &mut Context<'_>) -> State {
    cx.outputs.push(Output::Run(Lane::Log, action));
    state
}

fn stopped(result: Result<(), String>, cx: &mut Context<'_>) -> State {
    cx.outputs.push(Output::Stopped(result));
    State::Stopped
}
