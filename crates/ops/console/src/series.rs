//! The time series behind the charts. They are kept in memory at three resolutions, and need less than 1 MiB in total.

use std::collections::VecDeque;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::source::Reading;

/// The time between two points of the finest resolution.
pub(crate) const STEP_MS: u64 = 10_000;

/// For each [`Period`], the number of steps that one point covers and the number of points to keep.
const RESOLUTIONS: [(usize, usize); 3] = [(1, 360), (6, 1440), (60, 2016)];

/// The names of the series. When points are combined, the first [`RATES`] series (rates per second) are averaged, and
/// the others keep their maximum.
const NAMES: [&str; 7] = [
    "writes",
    "reads",
    "used_bytes",
    "write_p99_ms",
    "wal_sync_p99_ms",
    "watchers",
    "memory_bytes",
];
const RATES: usize = 2;
const USED_BYTES: usize = 2;

/// The number of samples over which we measure growth, which comes to six minutes. The used size peaks before each
/// compaction, and Kubernetes compacts every five minutes. Each span therefore includes a peak, which we can compare
/// with the peaks of other spans.
const GROWTH_STEPS: usize = 36;

#[derive(Clone, Copy, Default, Deserialize)]
pub(crate) enum Period {
    #[default]
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "1d")]
    Day,
    #[serde(rename = "14d")]
    TwoWeeks,
}

/// The values of all series at one point in time. A missing value is NaN, which becomes `null` in JSON.
type Values = [f64; NAMES.len()];

#[derive(Default)]
pub(crate) struct Series {
    points: [VecDeque<(u64, Values)>; 3],
    steps: usize,
}

impl Series {
    /// Adds a point to the series, computed from two readings that were taken `seconds` apart.
    pub fn add(&mut self, at_ms: u64, seconds: f64, before: &Reading, now: &Reading) {
        let p99_ms = |now: &doctor::Buckets, before| {
            now.since(before)
                .quantile(0.99)
                .map_or(f64::NAN, |seconds| seconds * 1e3)
        };
        let values = [
            now.writes.since(&before.writes).count() / seconds,
            now.reads.saturating_sub(before.reads) as f64 / seconds,
            now.used_bytes as f64,
            p99_ms(&now.writes, &before.writes),
            p99_ms(&now.wal_syncs, &before.wal_syncs),
            now.watchers as f64,
            now.memory_bytes as f64,
        ];
        self.steps += 1;
        for (level, (steps, points_max)) in RESOLUTIONS.into_iter().enumerate() {
            if self.steps.is_multiple_of(steps) {
                let values = if level == 0 {
                    values
                } else {
                    self.summary(0, steps)
                };
                let points = &mut self.points[level];
                // A chart needs ascending times, and the clock may have been set back.
                points.truncate(points.partition_point(|(at, _)| *at < at_ms));
                if points.len() == points_max {
                    points.pop_front();
                }
                points.push_back((at_ms, values.map(|value| (value * 100.0).round() / 100.0)));
            }
        }
    }

    /// Skips the `skipped` newest points, and combines the `steps` points before them into one.
    fn summary(&self, skipped: usize, steps: usize) -> Values {
        std::array::from_fn(|column| {
            let values = self.points[0]
                .iter()
                .rev()
                .skip(skipped)
                .take(steps)
                .map(|(_, values)| values[column]);
            match column < RATES {
                true => values.sum::<f64>() / steps as f64,
                false => values.fold(f64::NAN, f64::max),
            }
        })
    }

    /// The growth rate of the used size. We take the smaller of two consecutive increases, so that a one-off import
    /// doesn't look like sustained growth.
    pub fn growth_bytes_per_second(&self) -> Option<f64> {
        let [new, middle, old] =
            [0, 1, 2].map(|span| self.summary(span * GROWTH_STEPS, GROWTH_STEPS)[USED_BYTES]);
        let seconds = GROWTH_STEPS as f64 * STEP_MS as f64 / 1e3;
        (self.points[0].len() >= 3 * GROWTH_STEPS).then(|| (new - middle).min(middle - old) / seconds)
    }

    pub fn newest(&self) -> Value {
        let value = |column: usize| self.points[0].back().map(|(_, values)| values[column]);
        NAMES.into_iter().zip((0..).map(value)).collect()
    }

    pub fn columns(&self, period: Period) -> Value {
        let points = &self.points[period as usize];
        let column = |column: usize| points.iter().map(|(_, values)| values[column]).collect::<Value>();
        let mut columns: Value = NAMES.into_iter().zip((0..).map(column)).collect();
        columns["at_ms"] = points.iter().map(|(at_ms, _)| *at_ms).collect();
        columns["step_ms"] = json!(RESOLUTIONS[period as usize].0 as u64 * STEP_MS);
        columns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(steps: u64, size: fn(u64) -> u64) -> Series {
        let mut series = Series::default();
        for step in 0..steps {
            let now = Reading {
                used_bytes: size(step),
                reads: step % 2 * 20,
                ..Reading::default()
            };
            series.add(step * STEP_MS, 10.0, &Reading::default(), &now);
        }
        series
    }

    #[test]
    fn only_lasting_growth_counts() {
        let growth = |steps, size| series(steps, size).growth_bytes_per_second();
        assert_eq!(growth(107, |step| step * 50), None);
        assert_eq!(growth(108, |step| step * 50), Some(5.0));
        for steps in 108..250 {
            assert_eq!(growth(steps, |step| step % 30 * 50), Some(0.0));
            assert_eq!(growth(steps, |step| u64::from(step > 120) << 30), Some(0.0));
        }
    }

    #[test]
    fn long_periods_are_bounded_and_keep_peaks() {
        let series = series(130_000, |step| step % 60);
        assert_eq!(series.points.each_ref().map(VecDeque::len), [360, 1440, 2016]);
        let columns = series.columns(Period::TwoWeeks);
        let first = ["reads", "used_bytes", "write_p99_ms"].map(|name| columns[name][0].as_f64());
        assert_eq!(first, [Some(1.0), Some(59.0), None]);
    }
}
