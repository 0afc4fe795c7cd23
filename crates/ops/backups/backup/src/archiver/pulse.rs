//! Decides when this member writes a heartbeat, and what the heartbeat says.
//!
//! Once per interval, each member that has a leader looks for the last heartbeat, and writes the next one unless
//! another member has written one since it last looked. So one member normally writes them all, and if it fails, another
//! one takes over within two intervals. A member also writes a heartbeat after each of its log uploads, so that the loss
//! of that file can be noticed.

use std::time::Duration;

use api::clock::Instant;

use super::protocol::{Action, Context, Lane, Observation, Outcome, Output};
use crate::error::Error;
use crate::heartbeat::Heartbeat;
use crate::log::name::{Chain, LogFile};
use crate::point::Point;

const INTERVAL_WITHOUT_LOG: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A longer time between two ticks means that the process was paused, and may have missed changes.
const TICK_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Pulse {
    is_busy: bool,
    next_at: Instant,
    /// The last heartbeat that this member has found or written.
    last: Option<Heartbeat>,
    /// The end of this member's last upload, until a heartbeat has followed it.
    uploaded: Option<(Chain, Point)>,
    /// The value of `uploaded` that the heartbeat being written accounts for.
    announcing: Option<(Chain, Point)>,
    /// The [`Error::cause`] if the last attempt has failed.
    failure: Option<&'static str>,
    ticked_at: Instant,
    /// Since when the member has been running with a leader.
    connected_since: Option<Instant>,
    /// Set when the target may have been emptied or exchanged. The scheduler then lists it early.
    pub(super) has_target_changed: bool,
}

impl Pulse {
    pub(super) fn note_upload(&mut self, file: &LogFile) {
        self.uploaded = Some((file.folder.chain, file.to));
    }

    /// Whether an upload still waits for its heartbeat, and we have reason to expect that it will get one.
    pub(super) fn is_owing(&self) -> bool {
        self.uploaded.is_some() && self.failure.is_none()
    }

    /// Returns since when the member has been running with a leader.
    pub(super) fn observe(&mut self, seen: &Observation, now: Instant) -> Option<Instant> {
        let was_paused = now.saturating_since(self.ticked_at) > TICK_MAX;
        self.ticked_at = now;
        let since = match self.connected_since {
            Some(since) if !was_paused => since,
            _ => now,
        };
        self.connected_since = (seen.is_connected() && !seen.is_stopped).then_some(since);
        self.connected_since
    }

    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let is_due = self.connected_since.is_some() && cx.now.monotonic >= self.next_at;
        if !self.is_busy && (is_due || self.is_owing()) {
            self.is_busy = true;
            self.next_at = cx.now.monotonic + interval(cx);
            cx.outputs
                .push(Output::Run(Lane::Heartbeat, Action::FindHeartbeat));
        }
    }

    /// `end` is the last log file, if it is known to belong to this member's timeline.
    pub(super) fn done(
        &mut self,
        result: Result<Outcome, Error>,
        end: Option<&LogFile>,
        cx: &mut Context<'_>,
    ) {
        match result {
            Ok(Outcome::LastHeartbeat(found)) => {
                // `None` sorts first, so this includes a target that has lost all its heartbeats.
                let has_gone_back = found < self.last;
                self.has_target_changed |= has_gone_back || self.failure == Some("unmarked");
                let has_other_writer = self.last.is_some() && found > self.last;
                self.last = found;
                if self.uploaded.is_some() || (!has_other_writer && self.connected_since.is_some()) {
                    self.announcing = self.uploaded;
                    let action = Action::Beat(self.next(end, cx));
                    return cx.outputs.push(Output::Run(Lane::Heartbeat, action));
                }
            }
            Ok(Outcome::HeartbeatStored(beat)) => {
                self.last = Some(beat);
                // An upload that has finished in the meantime needs another heartbeat.
                if self.uploaded == self.announcing {
                    self.uploaded = None;
                }
            }
            Ok(_) => unreachable!("the outcome belongs to an action of this lane"),
            Err(error) => {
                let pause = RETRY_PAUSE_MAX.min(interval(cx) / 2);
                self.is_busy = false;
                self.next_at = cx.now.monotonic + pause;
                self.failure = Some(error.cause());
                return cx.outputs.push(Output::Failed(Lane::Heartbeat, error, pause));
            }
        }
        self.is_busy = false;
        self.failure = None;
        cx.outputs.push(Output::Succeeded(Lane::Heartbeat));
    }

    /// Readers only look at the last heartbeat, so it repeats its predecessor wherever this member doesn't know better.
    fn next(&self, end: Option<&LogFile>, cx: &Context<'_>) -> Heartbeat {
        let last = self.last.as_ref();
        let has_log = cx.options.log_schedule.is_some();
        let known = last.and_then(|last| last.end).filter(|_| has_log);
        let is_archived = !has_log || end.is_some_and(|end| end.to.index == cx.seen.applied);
        let idle = if is_archived { self.idle(cx) } else { None };
        Heartbeat {
            number: last.map_or(0, |last| last.number.saturating_add(1)),
            end: self.end_to_announce(end, known),
            idle: idle.or(last.and_then(|last| last.idle)),
            interval: interval(cx),
            nonce: 0,
        }
    }

    /// Chooses between the end of the log archive as this member knows it, and the one in the last heartbeat.
    fn end_to_announce(
        &self,
        own: Option<&LogFile>,
        known: Option<(Chain, Point)>,
    ) -> Option<(Chain, Point)> {
        let Some(own) = own else { return known };
        let chain = own.folder.chain;
        if let Some((known_chain, known_end)) = known {
            let is_further = chain >= known_chain && own.to.index > known_end.index;
            let has_uploaded_elsewhere = chain != known_chain && self.uploaded.is_some();
            if !is_further && !has_uploaded_elsewhere {
                return known;
            }
        }
        Some((chain, own.to))
    }

    /// The member's state, with the last time at which the cluster is known to have had no newer one. A member that is
    /// cut off needs up to two election timeouts to notice, so it can't vouch for that last stretch.
    fn idle(&self, cx: &Context<'_>) -> Option<Point> {
        let seen = cx.seen;
        let doubt = if seen.has_peers {
            2 * seen.election_timeout
        } else {
            Duration::ZERO
        };
        let is_current = seen.applied >= seen.committed.max(seen.durable);
        (is_current && cx.has_waited(self.connected_since?, doubt)).then(|| Point {
            index: seen.applied,
            revision: seen.revision,
            time: cx.now.unix_seconds - doubt.as_millis().div_ceil(1000) as i64,
            fingerprint: 0,
        })
    }
}

fn interval(cx: &Context<'_>) -> Duration {
    cx.options
        .log_schedule
        .map_or(INTERVAL_WITHOUT_LOG, |schedule| schedule.interval())
}
