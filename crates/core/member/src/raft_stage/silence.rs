//! Notices that the leader has fallen silent, well before the election timeout, if it has been punctual so far.
//!
//! Like an accrual failure detector, this judges a silence by the earlier ones, but it goes by the longest instead of
//! their distribution, because the pauses of a busy machine are anything but normally distributed. Its verdict is only
//! evidence for an early election, which takes a quorum of followers that have all come to the same conclusion.

use std::time::Duration;

use api::clock::Instant;
use raft::{Message, MessageKind};
use types::Term;

use crate::raft_extensions;

/// A silence is suspicious once it has lasted this many times as long as any that we remember.
const MARGIN: u32 = 3;
/// However punctual the leader has been, we expect pauses of this fraction of the election timeout.
const USUAL_PAUSE_DIVISOR: u32 = 10;
/// A gap of this fraction of the election timeout comes close to the shortest suspicious silence.
const NEAR_ALARM_DIVISOR: u32 = 4;
/// For this many election timeouts, an alarm may still turn out to be false.
const ALARM_TIMEOUTS: u32 = 2;
/// We only suspect a leader after we have listened for this many election timeouts.
const LEARNING_TIMEOUTS: u32 = 5;
/// A pause is remembered for between one and two times this many election timeouts.
const MEMORY_TIMEOUTS: u32 = 900;

pub(super) struct Silence {
    /// The term of the latest heartbeat.
    heartbeat_term: Term,
    /// Whether that heartbeat has invited us to watch its sender.
    is_invited: bool,
    /// When we may begin to invite our own followers.
    invites_from: Instant,
    /// When we last raised an alarm, or were out of touch for long enough that others may have.
    alarmed_at: Option<Instant>,
    /// When we last heard any member.
    last_message: Option<Instant>,
    election_timeout: Duration,
    /// When we last heard the leader of a term.
    heard: Option<(Term, Instant)>,
    ticked: Option<Instant>,
    /// When we will have listened for long enough to suspect a leader.
    learning_ends: Option<Instant>,
    /// The longest pause in the current period of our memory, and in the previous one.
    longest: Duration,
    longest_before: Duration,
    period_ends: Instant,
}

impl Silence {
    pub(super) fn new(election_timeout: Duration) -> Silence {
        Silence {
            election_timeout,
            heartbeat_term: Term::ZERO,
            is_invited: false,
            invites_from: Instant::default(),
            alarmed_at: None,
            last_message: None,
            heard: None,
            ticked: None,
            learning_ends: None,
            longest: Duration::ZERO,
            longest_before: Duration::ZERO,
            period_ends: Instant::default(),
        }
    }

    /// Notes what a message from any member says about early elections.
    pub(super) fn note_flags(&mut self, message: &Message, now: Instant) {
        // Nobody tells a leader that it is suspected, so it assumes an alarm after any gap that comes close to causing one.
        if let Some(before) = self.last_message.replace(now)
            && now - before > self.election_timeout / NEAR_ALARM_DIVISOR
        {
            self.alarmed_at = Some(now);
        }
        match (message.kind, raft_extensions::accepts_early_elections(message)) {
            (MessageKind::Heartbeat, is_invited) if message.term >= self.heartbeat_term => {
                self.heartbeat_term = message.term;
                self.is_invited = is_invited;
            }
            (MessageKind::HeartbeatResponse, false) => self.invites_from = now + self.election_timeout,
            _ => {}
        }
    }

    /// Whether we may invite our followers to watch us. A member that runs etcd or Mainstay 1.2 doesn't send lost writes
    /// again, so a false alarm would make them fail.
    pub(super) fn may_invite(&self, now: Instant) -> bool {
        now >= self.invites_from
    }

    /// Whether a recent alarm may have left a member behind: a leader that returns, or a follower that has ignored it.
    pub(super) fn may_be_false_alarm(&self, now: Instant) -> bool {
        self.alarmed_at
            .is_some_and(|at| now < at + ALARM_TIMEOUTS * self.election_timeout)
    }

    /// Notes a message from the leader of `term`.
    pub(super) fn hear(&mut self, term: Term, now: Instant) {
        self.learning_ends
            .get_or_insert(now + self.election_timeout * LEARNING_TIMEOUTS);
        if let Some((heard_term, before)) = self.heard.replace((term, now))
            && heard_term == term
        {
            self.remember(now - before);
        }
    }

    /// Returns how long the leader of `term` has been silent, if that has just become suspicious.
    pub(super) fn tick(&mut self, term: Term, now: Instant) -> Option<Duration> {
        if now >= self.period_ends {
            self.longest_before = std::mem::take(&mut self.longest);
            self.period_ends = now + self.election_timeout * MEMORY_TIMEOUTS;
        }
        // If our own ticks are late, the leader's messages may be waiting for us, and its machine may be as busy as ours.
        let before = self.ticked.replace(now)?;
        self.remember(now - before);
        let (heard_term, heard) = self.heard?;
        let is_watching = heard_term == term && self.heartbeat_term == term && self.is_invited;
        if !is_watching {
            return None;
        }
        let usual = self
            .longest
            .max(self.longest_before)
            .max(self.election_timeout / USUAL_PAUSE_DIVISOR);
        let is_suspicious = now >= self.learning_ends? && now - heard >= usual * MARGIN;
        if !is_suspicious {
            return None;
        }
        // We may never learn whether the alarm was false, so each one makes us more patient.
        self.remember(now - heard);
        self.alarmed_at = Some(now);
        Some(now - heard)
    }

    fn remember(&mut self, pause: Duration) {
        self.longest = self.longest.max(pause);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Ticks and heartbeats come every 100 ms, except during `deaf` and `frozen`. Returns the times of the alarms.
    fn alarms(deaf: &[Range<u64>], frozen: &Range<u64>) -> Vec<u64> {
        let mut silence = Silence::new(Duration::from_secs(1));
        (silence.heartbeat_term, silence.is_invited) = (Term(2), true);
        let end = deaf.last().unwrap().end;
        let mut steps = Vec::from_iter((0..end).step_by(100).filter(|ms| !frozen.contains(ms)));
        steps.retain(|ms| {
            let now = Instant::from_start(Duration::from_millis(*ms));
            let is_alarm = silence.tick(Term(2), now).is_some();
            if !deaf.iter().any(|span| span.contains(ms)) {
                silence.hear(Term(2), now);
            }
            is_alarm
        });
        steps
    }

    #[test]
    fn a_leader_that_was_out_of_touch_expects_a_false_alarm() {
        let mut silence = Silence::new(Duration::from_secs(1));
        let from = types::MemberId(1);
        let to = types::MemberId(2);
        let response = Message::new(MessageKind::HeartbeatResponse, to, from, Term(2));
        let verdicts = [0, 200, 500].map(|ms| {
            let now = Instant::from_start(Duration::from_millis(ms));
            silence.note_flags(&response, now);
            silence.may_be_false_alarm(now)
        });
        assert_eq!(verdicts, [false, false, true]);
    }

    #[test]
    #[allow(clippy::single_range_in_vec_init)]
    fn only_a_punctual_leader_is_suspected_early() {
        for (case, deaf, frozen, expected) in [
            ("a regular link", &[9000..9800][..], 0..0, &[9200][..]),
            ("a link that we hardly know", &[2000..2800], 0..0, &[]),
            ("one lost heartbeat", &[7000..7100, 9000..9800], 0..0, &[9500]),
            ("a false alarm", &[7000..7300, 9000..9900], 0..0, &[7200]),
            ("a pause of our own", &[9000..9800], 9000..9500, &[]),
            (
                "an old false alarm",
                &[7000..7300, 1_900_000..1_900_800],
                0..0,
                &[7200, 1_900_200],
            ),
        ] {
            assert_eq!(alarms(deaf, &frozen), expected, "{case}");
        }
    }
}
