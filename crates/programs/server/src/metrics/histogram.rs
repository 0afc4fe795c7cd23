//! Duration histograms with etcd's bucket bounds. Recording a duration costs two atomic additions, or two plain ones
//! for a histogram that only one thread writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use listener::metrics::text::Text;

/// The upper bounds of a histogram's buckets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bounds {
    /// Go's `prometheus.ExponentialBuckets(first, 2, count)`: each bound is twice the previous one.
    Doubling {
        /// The first bound in nanoseconds.
        first: u64,
        /// The number of bounds.
        count: usize,
    },
    /// These bounds, in nanoseconds.
    Listed(&'static [u64]),
}

const fn doubling(first: u64, count: usize) -> Bounds {
    Bounds::Doubling { first, count }
}

/// Nanoseconds per second.
const SECOND: f64 = 1e9;
/// Nanoseconds per millisecond.
const MILLISECOND: f64 = 1e6;

const MICROS: u64 = 1_000;
const MILLIS: u64 = 1_000_000;

/// 1 ms to 8.192 s, for most of etcd's histograms.
pub const USUAL: Bounds = doubling(MILLIS, 14);
/// 0.1 ms to 52.4 s, for `etcd_server_apply_duration_seconds` and `etcd_server_range_duration_seconds`.
pub const APPLY: Bounds = doubling(100 * MICROS, 20);
/// 100 ms to 409.6 s.
pub const DEFRAG: Bounds = doubling(100 * MILLIS, 13);
/// 10 ms to 655.36 s.
pub const SNAPSHOT: Bounds = doubling(10 * MILLIS, 17);
/// 10 ms to 163.84 s.
pub const HASH: Bounds = doubling(10 * MILLIS, 15);
/// 100 ms to 51.2 s.
pub const SNAPSHOT_DB: Bounds = doubling(100 * MILLIS, 10);
/// 0.5 ms to 4.096 s.
pub const INDEX_PAUSE: Bounds = doubling(500 * MICROS, 14);
/// 1 ms to 4.096 s.
pub const ROW_PAUSE: Bounds = doubling(MILLIS, 13);
/// 100 ms to 819.2 s.
pub const COMPACTION: Bounds = doubling(100 * MILLIS, 14);
/// Go's `prometheus.DefBuckets`, for `grpc_server_handling_seconds`.
pub const HANDLING: Bounds = Bounds::Listed(&[
    5 * MILLIS,
    10 * MILLIS,
    25 * MILLIS,
    50 * MILLIS,
    100 * MILLIS,
    250 * MILLIS,
    500 * MILLIS,
    1000 * MILLIS,
    2500 * MILLIS,
    5000 * MILLIS,
    10_000 * MILLIS,
]);

impl Bounds {
    fn count(self) -> usize {
        match self {
            Bounds::Doubling { count, .. } => count,
            Bounds::Listed(bounds) => bounds.len(),
        }
    }

    /// The index of the bucket that `nanos` falls into, which is the first whose upper bound is at least `nanos`.
    fn bucket(self, nanos: u64) -> usize {
        match self {
            Bounds::Doubling { first, count } => {
                let times = nanos.saturating_sub(1) / first;
                let bucket = (u64::BITS - times.leading_zeros()) as usize;
                bucket.min(count)
            }
            Bounds::Listed(bounds) => bounds.partition_point(|bound| *bound < nanos),
        }
    }

    /// The upper bound of a bucket, in units of `unit` nanoseconds. We do the floating-point arithmetic in the same
    /// order as Go, so that the result is rounded identically.
    #[allow(clippy::cast_precision_loss)] // The bounds are small enough to convert to f64 exactly.
    fn bound(self, bucket: usize, unit: f64) -> f64 {
        match self {
            Bounds::Doubling { first, .. } => (first as f64 / unit) * (1u64 << bucket) as f64,
            Bounds::Listed(bounds) => bounds[bucket] as f64 / unit,
        }
    }
}

/// The distribution of a duration.
#[derive(Debug)]
pub struct Histogram {
    bounds: Bounds,
    /// One counter per bound, plus a final one for `+Inf`.
    buckets: Box<[AtomicU64]>,
    nanos: AtomicU64,
}

impl Histogram {
    pub fn new(bounds: Bounds) -> Histogram {
        Histogram {
            bounds,
            buckets: (0..=bounds.count()).map(|_| AtomicU64::new(0)).collect(),
            nanos: AtomicU64::new(0),
        }
    }

    /// Records a duration. Any thread may call this.
    pub fn observe(&self, span: Duration) {
        let nanos = nanos(span);
        self.buckets[self.bounds.bucket(nanos)].fetch_add(1, Ordering::Relaxed);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Like `observe`, but cheaper, because it avoids atomic additions. Use it only if a single thread writes to this
    /// histogram.
    pub fn observe_alone(&self, span: Duration) {
        let nanos = nanos(span);
        let add = |to: &AtomicU64, more: u64| {
            to.store(to.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
        };
        add(&self.buckets[self.bounds.bucket(nanos)], 1);
        add(&self.nanos, nanos);
    }

    /// Writes a family with a single histogram, in seconds.
    pub fn write(&self, text: &mut Text, name: &str, help: &str) {
        text.head(name, "histogram", help);
        write_sum(text, name, "", &[self], SECOND);
    }

    /// Writes a family with a single histogram, in milliseconds.
    pub fn write_millis(&self, text: &mut Text, name: &str, help: &str) {
        text.head(name, "histogram", help);
        write_sum(text, name, "", &[self], MILLISECOND);
    }
}

/// The sum of histograms that have the same bounds.
pub fn buckets<'a>(parts: impl IntoIterator<Item = &'a Histogram>) -> doctor::Buckets {
    let mut sum = doctor::Buckets::default();
    for part in parts {
        let bounds = (0..part.bounds.count()).map(|bucket| part.bounds.bound(bucket, SECOND));
        let mut total = 0;
        for (bound, count) in bounds.chain([f64::INFINITY]).zip(&part.buckets) {
            total += count.load(Ordering::Relaxed);
            sum.add(bound, total as f64);
        }
    }
    sum
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// Writes the sum of `parts` as one labelled histogram of a metric family, in seconds. The parts must have the same
/// bounds. Like Go's client, this writes nothing if there are no observations.
pub fn write_member(text: &mut Text, name: &str, labels: &str, parts: &[&Histogram]) {
    let mut counts = parts.iter().flat_map(|part| part.buckets.iter());
    if counts.any(|count| count.load(Ordering::Relaxed) > 0) {
        write_sum(text, name, labels, parts, SECOND);
    }
}

/// Like `write_member`, but also writes a histogram without observations.
pub fn write_member_always(text: &mut Text, name: &str, labels: &str, parts: &[&Histogram]) {
    write_sum(text, name, labels, parts, SECOND);
}

#[allow(clippy::cast_precision_loss)] // An f64 holds years of nanoseconds precisely enough.
fn write_sum(text: &mut Text, name: &str, labels: &str, parts: &[&Histogram], unit: f64) {
    let Some(bounds) = parts.first().map(|part| part.bounds) else {
        return;
    };
    let bucket_name = format!("{name}_bucket");
    let separator = if labels.is_empty() { "" } else { "," };
    let mut total = 0;
    for bucket in 0..=bounds.count() {
        let counts = parts
            .iter()
            .map(|part| part.buckets[bucket].load(Ordering::Relaxed));
        total += counts.sum::<u64>();
        // Rust and Go format numbers from 0.0001 to 999,999 identically, and all bounds lie in between.
        let bound = match bucket == bounds.count() {
            true => "+Inf".to_string(),
            false => bounds.bound(bucket, unit).to_string(),
        };
        text.labelled(&bucket_name, &format!("{labels}{separator}le=\"{bound}\""), total);
    }
    let nanos: u64 = parts.iter().map(|part| part.nanos.load(Ordering::Relaxed)).sum();
    text.labelled(&format!("{name}_sum"), labels, nanos as f64 / unit);
    text.labelled(&format!("{name}_count"), labels, total);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(histogram: &Histogram) -> String {
        let mut text = Text::default();
        histogram.write(&mut text, "h", "Help.");
        text.finish()
    }

    #[test]
    fn observations_are_counted_in_the_buckets_of_etcd() {
        let histogram = Histogram::new(USUAL);
        for millis in [0, 1, 2, 3] {
            histogram.observe(Duration::from_millis(millis));
        }
        histogram.observe_alone(Duration::from_secs(9));
        let text = page(&histogram);
        for line in [
            "# TYPE h histogram",
            "h_bucket{le=\"0.001\"} 2",
            "h_bucket{le=\"0.002\"} 3",
            "h_bucket{le=\"0.004\"} 4",
            "h_bucket{le=\"8.192\"} 4",
            "h_bucket{le=\"+Inf\"} 5",
            "h_sum 9.006",
            "h_count 5",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is not in\n{text}"
            );
        }
    }

    #[test]
    fn a_bound_belongs_to_its_own_bucket() {
        for bounds in [USUAL, APPLY, HANDLING, COMPACTION] {
            for bucket in 0..bounds.count() {
                let nanos = (bounds.bound(bucket, 1.0)) as u64;
                assert_eq!(bounds.bucket(nanos), bucket, "{bounds:?}");
                assert_eq!(bounds.bucket(nanos + 1), bucket + 1, "{bounds:?}");
            }
            assert_eq!(bounds.bucket(u64::MAX), bounds.count());
        }
    }

    #[test]
    fn a_labelled_histogram_is_left_out_until_its_first_observation() {
        let first = Histogram::new(HANDLING);
        let second = Histogram::new(HANDLING);
        let mut text = Text::default();
        text.head("h", "histogram", "Help.");
        write_member(&mut text, "h", "op=\"a\"", &[&first, &second]);
        second.observe(Duration::from_millis(70));
        write_member(&mut text, "h", "op=\"b\"", &[&first, &second]);
        let text = text.finish();
        assert!(!text.contains("op=\"a\""), "{text}");
        assert!(
            text.contains("h_bucket{op=\"b\",le=\"0.05\"} 0\nh_bucket{op=\"b\",le=\"0.1\"} 1\n"),
            "{text}"
        );
    }
}
