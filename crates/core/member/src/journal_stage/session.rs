//! Decides when a member must resume, and how long it waits for the engine.

use std::time::Duration;

use api::clock::Instant;
use journal_protocol::{BATCH_BYTES_MAX, retry_pause};

/// The shortest deadline of a round. On a slow server, it is three times what rounds take there.
const TIMEOUT_MIN: Duration = Duration::from_millis(1500);
/// The shortest deadline of a resume, which may have to wait a second for a lock.
const RESUME_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The deadline that a slow server or a thin connection gets in the end.
const TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// How long a closed gate waits for members that haven't shown their position, besides their time to connect. A member
/// may be idle for a second, and then need [`journal_protocol::OVERDUE_AFTER`] to suspect a failover.
const GATE: Duration = Duration::from_secs(3);
/// How often to ask at a closed gate.
const GATE_PAUSE: Duration = Duration::from_millis(100);

/// A member's standing with the engine.
pub(super) struct Session {
    epoch: u64,
    /// When to send the next resume. `None` while rounds are allowed.
    resume_at: Option<Instant>,
    /// The first failure since the last confirmed round.
    failing_since: Option<Instant>,
    /// For all requests, and for those that append, which a slow disk can hold up while reads stay fast.
    paces: [Pace; 2],
    /// How long the last connection took to open.
    pub(super) connect_time: Duration,
    read_bytes: usize,
    gate_closed_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Pace {
    timeout: Duration,
    /// A moving average of how long rounds take.
    usual: Duration,
}

/// The variable parts of a resume.
pub(super) struct Resumption {
    pub(super) opens_gate: bool,
    pub(super) timeout: Duration,
}

impl Session {
    pub(super) fn new(now: Instant) -> Session {
        Session {
            epoch: 0,
            resume_at: Some(now),
            failing_since: None,
            paces: [Pace {
                timeout: TIMEOUT_MIN,
                usual: Duration::ZERO,
            }; 2],
            connect_time: Duration::ZERO,
            read_bytes: BATCH_BYTES_MAX,
            gate_closed_at: None,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn allows_rounds(&self) -> bool {
        self.resume_at.is_none()
    }

    pub(super) fn round_timeout(&self, appends: bool) -> Duration {
        self.paces[0]
            .timeout
            .max(self.paces[usize::from(appends)].timeout)
    }

    /// How long a round may take before it suggests an outage, judging only by the rounds that have succeeded.
    pub(super) fn longest_usual_round(&self) -> Duration {
        (self.paces[0].usual * 3).min(TIMEOUT_MAX)
    }

    /// How much a round may read.
    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Raises the epoch if a resume is due.
    pub(super) fn resume(&mut self, now: Instant) -> Option<Resumption> {
        self.resume_at.filter(|at| *at <= now)?;
        self.epoch += 1;
        Some(Resumption {
            opens_gate: self
                .gate_closed_at
                .is_some_and(|at| at + GATE + self.connect_time <= now),
            timeout: self.round_timeout(false).max(RESUME_TIMEOUT_MIN),
        })
    }

    pub(super) fn resumed(&mut self) {
        (self.resume_at, self.gate_closed_at) = (None, None);
    }

    pub(super) fn gate_is_closed(&mut self, now: Instant) {
        self.gate_closed_at.get_or_insert(now);
        self.resume_at = Some(now + GATE_PAUSE);
    }

    /// Resumes again at `at`, after a response that allows no rounds.
    pub(super) fn wait_until(&mut self, at: Instant) {
        (self.resume_at, self.gate_closed_at) = (Some(at), None);
    }

    /// Records a failure. The next server may be another one, so the wait at its gate starts over.
    pub(super) fn failed(&mut self, now: Instant) {
        let pause = self
            .failing_since
            .map_or(Duration::ZERO, |since| retry_pause(now - since));
        self.failing_since.get_or_insert(now);
        self.wait_until(now + pause);
    }

    /// Allows more time for the next request. A round also reads less, in case the connection is too thin for megabytes.
    pub(super) fn timed_out(&mut self, is_round: bool, appends: bool) {
        for pace in &mut self.paces[..=usize::from(appends)] {
            pace.timeout = (pace.timeout * 2).min(TIMEOUT_MAX);
        }
        if is_round {
            self.read_bytes = (self.read_bytes / 4).max(1);
        }
    }

    pub(super) fn confirmed(&mut self, took: Duration, appends: bool) {
        if took < self.round_timeout(appends) / 2 {
            self.read_bytes = (self.read_bytes * 2).clamp(64 << 10, BATCH_BYTES_MAX);
        }
        self.failing_since = None;
        for pace in &mut self.paces[..=usize::from(appends)] {
            pace.usual = (pace.usual * 3 + took) / 4;
            pace.timeout = (pace.usual.max(took) * 3).clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        }
    }
}
