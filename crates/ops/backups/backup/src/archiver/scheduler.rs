//! Decides when this member takes a full backup and prunes expired files.
//!
//! In each backup period, the member waits for its turn, lists the target, and takes a backup unless another member
//! already has. Turns are shorter when the need is urgent, for example when there is no recent backup or the uploader
//! needs one to start a new chain.

use std::ops::Range;
use std::time::Duration;

use api::clock::Instant;

use super::protocol::{Action, Context, Lane, Outcome, Output, RETRY_PAUSE_MIN, Request, Time};
use crate::error::Error;
use crate::inventory::Inventory;
use crate::loss::Loss;
use crate::point::Point;

/// How often the target is listed between backups, to find lost files.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(900);
/// Members take turns to attempt a backup. When a backup is urgent, a turn lasts only as long as the backup should
/// take: this minimum, plus one second per [`URGENT_BYTES_PER_SECOND`] of data.
///
/// With such short turns, two members may both take the backup. In return, we waste little time waiting for members
/// that have no backup target configured.
const URGENT_TURN_MIN: Duration = Duration::from_secs(5);
const URGENT_BYTES_PER_SECOND: u64 = 10 << 20;

pub(super) struct Scheduler {
    state: State,
    /// When the scheduler started, in seconds since 1970.
    started_at: i64,
    period: Range<i64>,
    /// When this member first saw the current backup period. Members take turns at attempting the backup, and the wait
    /// for this member's turn is measured from this time. That way the members still act in order if they all start in
    /// the middle of a period.
    period_seen_at: Instant,
    /// Whether the backup for the current period may still have to be taken.
    is_due: bool,
    /// When we found that the target has no recent backup, or no backup from which the newest log files can be
    /// replayed.
    urgent_since: Option<Instant>,
    list_at: Instant,
    attempt_began_at: Instant,
    retry_pause: Duration,
    /// Whether this member has taken a backup and has not pruned since.
    must_prune: bool,
    start_check: StartCheck,
    /// Whether the target should be listed as soon as possible, even during the pause after a failure.
    must_list: bool,
}

/// The comparison of the member's data with what the target held when the member started. The uploader notices lost
/// data too, but only if there is a log archive.
#[derive(Clone, Copy)]
enum StartCheck {
    Unlisted,
    /// The target ended at this point, and the member isn't ready yet.
    Listed(Point),
    /// This loss has to be recorded before the member backs up or prunes anything.
    Failed(Loss),
    Done,
}

#[derive(Clone, Copy)]
enum State {
    Idle {
        not_before: Instant,
    },
    Listing,
    BackingUp,
    /// Listing the target again after a backup, to bring the metrics up to date.
    ListingAgain,
    Pruning,
    RecordingLoss,
}

impl Scheduler {
    pub(super) fn new(now: Time) -> Scheduler {
        Scheduler {
            state: State::Idle {
                not_before: now.monotonic,
            },
            started_at: now.unix_seconds,
            period: 0..0,
            period_seen_at: now.monotonic,
            is_due: true,
            urgent_since: None,
            list_at: now.monotonic,
            attempt_began_at: now.monotonic,
            retry_pause: RETRY_PAUSE_MIN,
            must_prune: false,
            start_check: StartCheck::Unlisted,
            must_list: false,
        }
    }

    pub(super) fn list_soon(&mut self) {
        self.must_list = true;
    }

    /// Returns the loss that still has to be recorded, if the member has started with less data than the target.
    fn check_start(&mut self, cx: &Context<'_>) -> Option<Loss> {
        let seen = cx.seen;
        if let StartCheck::Listed(end) = self.start_check
            && seen.is_connected()
        {
            // The target's data may be newer than its time suggests, if it came from a member with another clock. So we
            // only trust the leader, which doesn't lag, and allow for the entries that it has yet to apply.
            let last_index = seen.committed.max(seen.durable).max(seen.applied);
            let revision = match cx.ready_revision {
                Some(revision) if !seen.has_peers && end.time < self.started_at => revision.0,
                _ => seen
                    .revision
                    .0
                    .saturating_add_unsigned(last_index.since(seen.applied)),
            };
            // After a restore with a revision bump, only the index gives the loss away.
            let is_behind =
                end.revision.0 > revision || end.index > last_index && end.revision < seen.revision;
            let is_lost = is_behind && seen.leader == seen.own && end.time <= self.started_at + 1;
            self.start_check = cx
                .loss(end)
                .filter(|_| is_lost)
                .map_or(StartCheck::Done, StartCheck::Failed);
        }
        match self.start_check {
            StartCheck::Failed(loss) => Some(loss),
            _ => None,
        }
    }

    pub(super) fn tick(&mut self, request: Option<&Request>, may_prune: bool, cx: &mut Context<'_>) {
        let loss = self.check_start(cx);
        let State::Idle { not_before } = self.state else {
            return;
        };
        let now = cx.now.monotonic;
        let period = cx
            .options
            .schedule
            .period(cx.options.cluster_id, cx.now.unix_seconds);
        if period != self.period || !cx.seen.is_ready {
            (self.period, self.period_seen_at, self.is_due) = (period, now, true);
        }
        if !cx.seen.is_ready {
            self.urgent_since = self.urgent_since.and(Some(now));
        }
        if now < not_before && !self.must_list || cx.seen.is_stopped {
            return;
        }
        self.attempt_began_at = now;
        if std::mem::take(&mut self.must_list) {
            self.list_at = now;
        }
        if let Some(loss) = loss {
            self.state = run(Action::RecordLoss(loss), State::RecordingLoss, cx);
        } else if self.has_turn(request, cx) || now >= self.list_at {
            self.state = run(Action::ListAll, State::Listing, cx);
        } else if self.must_prune && may_prune {
            self.state = self.finish(may_prune, cx);
        }
    }

    fn has_turn(&self, request: Option<&Request>, cx: &Context<'_>) -> bool {
        let Some(delay) = cx.delay(&cx.options.schedule) else {
            return false;
        };
        // A rate limit makes each turn longer by the time to upload the data and read it back. Otherwise the next
        // member would start a duplicate backup, and add to the traffic that the limit is meant to reduce.
        let bytes = cx.seen.data_file_bytes;
        let limit = cx.options.rate_limit;
        let transfer = limit.map_or(Duration::ZERO, |limit| 2 * limit.duration_of(bytes));
        let delay = (delay + transfer * cx.place()).min(cx.options.schedule.interval() / 2);
        let turn = URGENT_TURN_MIN + Duration::from_secs(bytes / URGENT_BYTES_PER_SECOND) + transfer;
        let mut urgent = self
            .urgent_since
            .into_iter()
            .chain(request.map(|request| request.since));
        self.is_due && cx.has_waited(self.period_seen_at, delay)
            || urgent.any(|since| cx.has_waited(since, delay.min(turn * cx.place())))
    }

    pub(super) fn done(
        &mut self,
        result: Result<Outcome, Error>,
        request: &mut Option<Request>,
        may_prune: bool,
        cx: &mut Context<'_>,
    ) {
        let next = match (self.state, result) {
            (State::Listing, Ok(Outcome::Inventory(inventory))) => {
                self.listed(&inventory, request, may_prune, cx)
            }
            (State::BackingUp, Ok(Outcome::BackedUp { .. })) => {
                (self.is_due, self.urgent_since, *request) = (false, None, None);
                (self.must_prune, self.list_at) = (cx.options.prunes, cx.now.monotonic);
                Ok(run(Action::ListAll, State::ListingAgain, cx))
            }
            (State::ListingAgain, Ok(Outcome::Inventory(_))) => {
                self.list_at = cx.now.monotonic + LIST_INTERVAL;
                Ok(self.finish(may_prune, cx))
            }
            (State::Pruning, Ok(Outcome::Pruned(_))) => {
                self.must_prune = false;
                Ok(self.finish(may_prune, cx))
            }
            (State::RecordingLoss, Ok(Outcome::LossRecorded(_))) => {
                (self.start_check, self.list_at) = (StartCheck::Done, cx.now.monotonic);
                Ok(run(Action::ListAll, State::Listing, cx))
            }
            (_, Err(error)) => Err(error),
            (_, Ok(_)) => unreachable!("the outcome belongs to the action of the state"),
        };
        self.state = next.unwrap_or_else(|error| self.fail(error, cx));
    }

    fn listed(
        &mut self,
        inventory: &Inventory,
        request: &mut Option<Request>,
        may_prune: bool,
        cx: &mut Context<'_>,
    ) -> Result<State, Error> {
        let catalog = &inventory.catalog;
        let options = cx.options;
        let now = cx.now.monotonic;
        self.list_at = now + LIST_INTERVAL;
        if matches!(self.start_check, StartCheck::Unlisted) {
            self.start_check = inventory.newest().map_or(StartCheck::Done, StartCheck::Listed);
        }
        if self.check_start(cx).is_some() {
            return Ok(State::Idle { not_before: now });
        }
        let scheduled = || {
            catalog
                .complete()
                .filter(|(_, manifest)| manifest.policy.is_some())
        };
        request.take_if(|request| scheduled().any(|(entry, _)| !request.known.contains(&entry.id)));
        // After the encryption keys change, the log archive needs a backup under the new keys, so we ignore backups
        // that were encrypted to other keys. We also ignore the backups of a history that has been given up.
        //
        // We make an exception for backups taken since this member started. That way, a member whose keys differ from
        // those of the other members takes only one extra backup each time it starts.
        let started_at = self.started_at;
        let usable = || {
            scheduled().filter(|(entry, manifest)| {
                entry.id.time > started_at
                    || options.recipients == manifest.recipients.iter().cloned().collect()
                        && !catalog.given_up.contains(&entry.id)
            })
        };
        // A backup that no quorum has verified may come from a member with corrupt data. Only the member that took it
        // therefore counts it as this period's backup, and each other member still takes a backup of its own.
        self.is_due = !usable().any(|(entry, manifest)| {
            self.period.contains(&entry.id.time)
                && (manifest.comparison.verified || manifest.member == options.member)
        });
        let recent = 2 * self.period.start - self.period.end..self.period.end;
        let is_stranded = options.log_schedule.is_some()
            && inventory.stranded().is_some_and(|end| {
                !scheduled().any(|(_, manifest)| manifest.point.is_some_and(|point| point.index >= end.index))
            });
        let is_urgent = is_stranded || !usable().any(|(entry, _)| recent.contains(&entry.id.time));
        self.urgent_since = is_urgent.then(|| self.urgent_since.unwrap_or(now));

        if !self.is_due && !is_urgent && request.is_none() {
            return Ok(self.finish(may_prune, cx));
        }
        if !self.has_turn(request.as_ref(), cx) {
            return Ok(State::Idle { not_before: now });
        }
        catalog.check_encryption(&options.encrypt_to)?;
        if request.is_some() {
            // The log archive will restart from this backup, so it no longer needs the older WAL segments. Release them
            // to make room on the disk for the backup's temporary copy of the data.
            cx.outputs.push(Output::HoldWal(cx.seen.applied));
        }
        Ok(run(Action::BackUp, State::BackingUp, cx))
    }

    fn finish(&mut self, may_prune: bool, cx: &mut Context<'_>) -> State {
        if self.must_prune && may_prune {
            return run(Action::Prune(cx.now.unix_seconds), State::Pruning, cx);
        }
        self.retry_pause = RETRY_PAUSE_MIN;
        cx.outputs.push(Output::Succeeded(Lane::Backup));
        State::Idle {
            not_before: cx.now.monotonic,
        }
    }

    fn fail(&mut self, error: Error, cx: &mut Context<'_>) -> State {
        // Pause for as long as the attempt took, so that a large store isn't copied nonstop while uploads fail.
        let took = cx.now.monotonic.saturating_since(self.attempt_began_at);
        let pause = took.min(RETRY_PAUSE_MAX).max(self.retry_pause);
        self.retry_pause = (pause * 2)
            .min(RETRY_PAUSE_MAX)
            .min(cx.options.schedule.interval());
        // List the target again, because the backup may no longer be needed after the pause. That clears the failure.
        self.list_at = cx.now.monotonic;
        // A member that stops, for whatever reason, cuts its backup short and won't retry it.
        if !cx.seen.is_stopped {
            cx.outputs.push(Output::Failed(Lane::Backup, error, pause));
        }
        State::Idle {
            not_before: cx.now.monotonic + pause,
        }
    }
}

fn run(action: Action, state: State, cx: &mut Context<'_>) -> State {
    cx.outputs.push(Output::Run(Lane::Backup, action));
    state
}
