//! `--backup-rate-limit`: a token bucket for the bytes that a full backup sends to the target and reads back.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mutex::lock;

use crate::error::Error;
use crate::location::Location;
use crate::target::{Listing, Target};

/// A lower limit is probably a number whose unit was forgotten, and a backup would never finish.
const BYTES_PER_SECOND_MIN: u64 = 1_000_000;
/// The bucket holds the tokens of this much time, which limits the burst after a pause.
const BURST: Duration = Duration::from_millis(100);
/// We transfer at most this much between two pauses, so that no pause is long enough for a connection to time out.
const STEP_BYTES_MAX: usize = 128 << 10;

/// A limit in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit(u64);

impl RateLimit {
    /// Parses `--backup-rate-limit`. Returns `None` if there is no limit.
    pub fn parse(text: &str) -> Result<Option<RateLimit>, Error> {
        match config::parse_size(text.strip_suffix("/s").unwrap_or(text)) {
            _ if text.is_empty() => Ok(None),
            Some(0) => Ok(None),
            Some(bytes @ BYTES_PER_SECOND_MIN..) => Ok(Some(RateLimit(bytes))),
            _ => Err(Error::Settings(format!(
                "invalid --backup-rate-limit {text:?}: use a size per second such as 20MiB (at least 1MB), or 0 for no limit"
            ))),
        }
    }

    /// How long it takes to transfer this many bytes.
    pub(crate) fn duration_of(self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.0 as f64)
    }

    /// Returns the same target with this limit on its uploads and downloads together. The limit doesn't apply while
    /// `is_lifted` is set.
    pub fn apply(self, location: Location, is_lifted: Arc<AtomicBool>) -> Location {
        let target = Limited {
            inner: location.target,
            bucket: Mutex::new(TokenBucket::new(self)),
            started_at: Instant::now(),
            is_lifted,
        };
        Location {
            url: location.url,
            target: Arc::new(target),
        }
    }
}

struct TokenBucket {
    limit: RateLimit,
    /// The time at which the bucket will be full again.
    full_at: Duration,
}

impl TokenBucket {
    fn new(limit: RateLimit) -> TokenBucket {
        TokenBucket {
            limit,
            full_at: Duration::ZERO,
        }
    }

    /// Takes the tokens for `bytes`, going into debt if necessary. Returns how long to wait until the debt is paid.
    fn take(&mut self, bytes: usize, now: Duration) -> Duration {
        self.full_at = self.full_at.max(now) + self.limit.duration_of(bytes as u64);
        self.full_at.saturating_sub(now + BURST)
    }
}

struct Limited {
    inner: Arc<dyn Target>,
    bucket: Mutex<TokenBucket>,
    started_at: Instant,
    is_lifted: Arc<AtomicBool>,
}

impl Target for Limited {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        self.inner.write(path, &mut LimitedReader(content, self))
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(LimitedReader(self.inner.read(path)?, self)))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.inner.list(folder)
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.inner.delete(path)
    }

    fn delete_empty_folder(&self, folder: &str) {
        self.inner.delete_empty_folder(folder);
    }
}

struct LimitedReader<'a, R>(R, &'a Limited);

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let step = buffer.len().min(STEP_BYTES_MAX);
        let limited = self.1;
        let bytes = self.0.read(&mut buffer[..step])?;
        if !limited.is_lifted.load(Ordering::Relaxed) {
            let pause = lock(&limited.bucket).take(bytes, limited.started_at.elapsed());
            std::thread::sleep(pause);
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_accepted_with_and_without_a_time_unit() {
        for (text, bytes) in [("0", None), ("20MiB", Some(20 << 20)), ("1MB/s", Some(1_000_000))] {
            assert_eq!(RateLimit::parse(text).unwrap(), bytes.map(RateLimit), "{text}");
        }
        for text in ["20", "20M", "-1MiB", "/s", "20MiB/h"] {
            assert!(RateLimit::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_transfer_keeps_to_the_rate_and_saves_up_only_a_short_burst() {
        let mut bucket = TokenBucket::new(RateLimit(1 << 20));
        let mut now = Duration::ZERO;
        for idle_seconds in [0, 3600] {
            now += Duration::from_secs(idle_seconds);
            let start = now;
            for _ in 0..80 {
                now += bucket.take(128 << 10, now);
            }
            assert_eq!(now - start, Duration::from_secs(10) - BURST);
        }
    }
}
