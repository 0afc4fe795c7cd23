//! Estimates how long a new large read would wait for a thread, so that a hopeless one is refused at once.
//!
//! See docs/decisions/large-reads.md.

use std::time::Duration;

use api::clock::Instant;

/// The mean interval covers about this many reads. Fewer are not trusted, because reads differ in size.
const SAMPLES_MAX: u32 = 8;

/// The large reads of one size class and front thread since their queue was last empty.
#[derive(Debug, Default)]
pub(super) struct ReadPace {
    /// The reads that wait or run.
    unfinished: u32,
    /// When the last read ended, or the first one arrived.
    since: Instant,
    /// The mean time between the ends of two reads. Zero until the first one has ended.
    interval: Duration,
    samples: u32,
}

impl ReadPace {
    pub(super) fn add(&mut self, now: Instant) {
        if self.unfinished == 0 {
            *self = ReadPace {
                since: now,
                ..ReadPace::default()
            };
        }
        self.unfinished += 1;
    }

    pub(super) fn finish(&mut self, now: Instant) {
        self.unfinished -= 1;
        self.samples = SAMPLES_MAX.min(self.samples + 1);
        self.interval = (self.interval * (self.samples - 1) + (now - self.since)) / self.samples;
        self.since = now;
    }

    /// A read has ended without any work, which says nothing about the pace.
    pub(super) fn cancel(&mut self) {
        self.unfinished -= 1;
    }

    /// Whether a new read would wait for more than half of the time until its deadline. Its response needs time, too.
    pub(super) fn would_wait_too_long(&self, now: Instant, deadline: Instant) -> bool {
        self.time_for(2 * self.unfinished)
            .is_some_and(|time| now + time > deadline)
    }

    /// How long this many reads take. `None` while the pace is not trusted.
    pub(super) fn time_for(&self, reads: u32) -> Option<Duration> {
        (self.samples == SAMPLES_MAX).then(|| self.interval.saturating_mul(reads))
    }
}
