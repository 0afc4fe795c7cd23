//! Decides from the outcomes of requests whether a member is failing its clients, whatever the cause may be.
//!
//! A failure begins an *episode* for its kind of request, which lasts until they work again. The requests *keep
//! failing* once one has failed that was sent after the episode began, so a single hiccup never counts, however many it hits.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::clock::Instant;
use budget::Budget;
use mutex::lock;

/// Without a new failure, an episode is only reported for this long.
const SHOWN_FOR: Duration = Duration::from_secs(30);
/// An episode ends with a success this long after the last failure, which is longer than a request takes to time out.
const QUIET: Duration = Duration::from_secs(10);
/// It also ends once less than this percentage of its requests has failed.
const FAILED_PERCENT_MIN: u64 = 5;
/// Requests that are refused at once can be repeated many times within one hiccup.
const HICCUP: Duration = Duration::from_millis(100);
/// A larger entry may need a full-size packet, so it can fail while small ones succeed.
const SMALL_WRITE_BYTES: usize = 1 << 10;

/// The kinds of request that take different paths.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Read,
    Write,
    LargeWrite,
    Renewal,
}

const NAMES: [&str; 4] = ["reads", "writes", "large writes", "lease renewals"];

impl Kind {
    pub(crate) fn of_entry(entry: &[u8]) -> Kind {
        if entry.len() > SMALL_WRITE_BYTES {
            Kind::LargeWrite
        } else {
            Kind::Write
        }
    }
}

/// Whether a user's connection holds next to none of the memory that has run short.
pub(crate) fn is_crowded_out(own: &Budget, all: &Budget) -> bool {
    const SHORT_PERCENT: usize = 25;
    const MODEST_PERCENT: usize = 3;
    let percent = all.limit() / 100;
    !own.is_anonymous() && own.used() <= MODEST_PERCENT * percent && all.used() >= SHORT_PERCENT * percent
}

/// How the requests of one kind are faring. The numbers are those of the metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    /// They succeed, or there are none.
    No = 0,
    /// One has failed, and none has succeeded since.
    Once = 1,
    /// They keep failing.
    Repeatedly = 2,
}

/// The recent failures of all front threads.
#[derive(Default)]
pub struct RequestFailures {
    episodes: Mutex<[Option<Episode>; NAMES.len()]>,
    /// Spares successful requests the lock.
    has_episode: [AtomicBool; NAMES.len()],
}

#[derive(Clone, Copy)]
struct Episode {
    began: Instant,
    last_failure: Instant,
    failures: u64,
    successes: u64,
    has_recurred: bool,
}

impl Episode {
    fn lasts(&self, now: Instant) -> bool {
        now < self.last_failure + QUIET
            && self.failures * 100 >= (self.failures + self.successes) * FAILED_PERCENT_MIN
    }
}

impl RequestFailures {
    pub(crate) fn succeeded(&self, kind: Kind, now: Instant) {
        let has_episode = &self.has_episode[kind as usize];
        if has_episode.load(Ordering::Relaxed) {
            let episode = &mut lock(&self.episodes)[kind as usize];
            if let Some(episode) = episode.as_mut() {
                episode.successes += 1;
            }
            episode.take_if(|episode| !episode.lasts(now));
            has_episode.store(episode.is_some(), Ordering::Relaxed);
        }
    }

    pub(crate) fn failed(&self, kind: Kind, sent: Instant, now: Instant) {
        let episode = &mut lock(&self.episodes)[kind as usize];
        episode.take_if(|episode| episode.successes > 0 && now >= episode.last_failure + SHOWN_FOR);
        let episode = episode.get_or_insert(Episode {
            began: now,
            last_failure: now,
            failures: 0,
            successes: 0,
            has_recurred: false,
        });
        episode.last_failure = now;
        episode.failures += 1;
        episode.has_recurred |= sent > episode.began && now >= episode.began + HICCUP;
        self.has_episode[kind as usize].store(true, Ordering::Relaxed);
    }

    /// Counts a large request for which the connection with the budget `own` got no memory, if that is the fault of others.
    pub fn refused_memory(&self, own: &Budget, all: &Budget, now: Instant) {
        if is_crowded_out(own, all) {
            self.failed(Kind::LargeWrite, now, now);
        }
    }

    /// Ends all episodes, because they have turned out to have a cause that is reported by itself.
    pub(crate) fn forget(&self) {
        *lock(&self.episodes) = Default::default();
    }

    /// The state of each kind of request, with its name in the plural.
    pub fn by_kind(&self, now: Instant) -> impl Iterator<Item = (&'static str, Failing)> {
        let states = lock(&self.episodes).map(|episode| {
            match episode.filter(|it| now < it.last_failure + SHOWN_FOR) {
                Some(episode) if episode.has_recurred => Failing::Repeatedly,
                Some(episode) if episode.successes == 0 => Failing::Once,
                _ => Failing::No,
            }
        });
        NAMES.into_iter().zip(states)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_that_recur_and_matter_count() {
        // Each character is 100 ms: a failure, the failure of a request from the very beginning, a success, or nothing.
        for (story, expected) in [
            ("xooo".to_owned(), Failing::Once),
            ("xooo+".to_owned(), Failing::No),
            ("x+x+".to_owned(), Failing::Repeatedly),
            (format!("xx{}", " ".repeat(290)), Failing::Repeatedly),
            (format!("xx{}", " ".repeat(300)), Failing::No),
            (format!("xx{}", "+".repeat(40)), Failing::No),
            (format!("xx{}+", " ".repeat(100)), Failing::No),
            (format!("x{}x", " ".repeat(900)), Failing::Repeatedly),
            (format!("x{}xx", "+".repeat(200)), Failing::Repeatedly),
        ] {
            let failures = RequestFailures::default();
            let mut now = Instant::default();
            for step in story.chars() {
                now = now + Duration::from_millis(100);
                failures.succeeded(Kind::Write, now);
                match step {
                    'x' => failures.failed(Kind::Renewal, now, now),
                    'o' => failures.failed(Kind::Renewal, Instant::default(), now),
                    '+' => failures.succeeded(Kind::Renewal, now),
                    _ => {}
                }
            }
            assert_eq!(
                failures.by_kind(now).last(),
                Some(("lease renewals", expected)),
                "{story}"
            );
        }
    }
}
