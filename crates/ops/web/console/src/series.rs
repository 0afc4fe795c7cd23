//! The time series behind the charts. They are kept in memory at three resolutions, and need about 270 KiB for each
//! member.
//!
//! Every member takes its samples at the same moments (multiples of [`STEP_MS`] on its clock), so the points of
//! different members line up. A moment without a point is a gap in the chart.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::source::Reading;

/// The time between two points of the finest resolution.
pub(crate) const STEP_MS: u64 = 10_000;

/// The names of the series. Members exchange points as arrays in this order. The arrays end before [`ERRORS`],
/// and that series has a field of its own in a [`Report`].
const NAMES: [&str; 8] = [
    "writes",
    "reads",
    "used_bytes",
    "write_p99_ms",
    "wal_sync_p99_ms",
    "watchers",
    "memory_bytes",
    "errors",
];
// Positions in `NAMES`.
const WRITES: usize = 0;
const READS: usize = 1;
const USED_BYTES: usize = 2;
const WATCHERS: usize = 5;
const ERRORS: usize = 7;
/// The series that are rates per second, which are averaged when points are combined. The others keep their maximum.
const RATES: [usize; 3] = [WRITES, READS, ERRORS];

/// The number of samples over which we measure growth, which comes to six minutes. The used size peaks before each
/// compaction, and Kubernetes compacts every five minutes. Each span therefore includes a peak, which we can compare
/// with the peaks of other spans.
const GROWTH_STEPS: usize = 36;

#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) enum Period {
    #[default]
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "1d")]
    Day,
    #[serde(rename = "14d")]
    TwoWeeks,
}

impl Period {
    pub const ALL: [Period; 3] = [Period::Hour, Period::Day, Period::TwoWeeks];

    /// The time that one point covers.
    pub fn step_ms(self) -> u64 {
        [1, 6, 60][self as usize] * STEP_MS
    }

    fn points_max(self) -> usize {
        [360, 1440, 2016][self as usize]
    }

    /// The name under which other members request this period's [`Report`].
    pub const fn report(self) -> &'static str {
        ["series-1h", "series-1d", "series-14d"][self as usize]
    }

    fn round_down(self, ms: u64) -> u64 {
        ms - ms % self.step_ms()
    }
}

/// The values of all series at one point in time. A missing value is NaN, which becomes `null` in JSON.
type Values = [f64; NAMES.len()];
const MISSING: Values = [f64::NAN; NAMES.len()];

/// One member's points for one period, as it sends them to another member.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    /// The time on the sender's clock.
    now_ms: u64,
    points: Vec<(u64, [Option<f64>; ERRORS])>,
    /// The error rate at each of the points.
    #[serde(default)]
    errors: Vec<Option<f64>>,
}

/// The points of one member, oldest first, for each [`Period`].
#[derive(Default)]
pub(crate) struct Series {
    points: [VecDeque<(u64, Values)>; 3],
}

impl Series {
    /// Adds a point to the series, computed from the current reading and the previous one.
    pub fn add(&mut self, at_ms: u64, before: &Reading, now: &Reading) {
        let p99_ms = |now: &doctor::Buckets, before| {
            now.since(before)
                .quantile(0.99)
                .map_or(f64::NAN, |seconds| seconds * 1e3)
        };
        // A refusal is quick, so the latency would look its best when no write succeeds.
        let is_failing = now.rates.writes == 0.0 && now.rates.errors > 0.0;
        let values = [
            now.rates.writes,
            now.rates.reads,
            now.used_bytes as f64,
            if is_failing {
                f64::NAN
            } else {
                p99_ms(&now.writes, &before.writes)
            },
            p99_ms(&now.wal_syncs, &before.wal_syncs),
            now.watchers as f64,
            now.memory_bytes as f64,
            now.rates.errors,
        ];
        self.push(Period::Hour, at_ms, values);
        self.update_longer_periods(at_ms);
    }

    /// Includes the newest sample, which was taken at `at_ms`, in the longer periods. Their newest point is replaced
    /// with every sample, until its time is over.
    fn update_longer_periods(&mut self, at_ms: u64) {
        for period in [Period::Day, Period::TwoWeeks] {
            let samples = self.samples();
            let older = samples.partition_point(|(at, _)| *at < period.round_down(at_ms));
            self.push(period, at_ms, self.summary(0, samples.len() - older));
        }
    }

    /// The points of the finest resolution.
    fn samples(&self) -> &VecDeque<(u64, Values)> {
        &self.points[Period::Hour as usize]
    }

    fn push(&mut self, period: Period, at_ms: u64, values: Values) {
        let points = &mut self.points[period as usize];
        let at_ms = period.round_down(at_ms);
        // A chart needs ascending times, and the clock may have been set back.
        points.truncate(points.partition_point(|(at, _)| *at < at_ms));
        if points.len() == period.points_max() {
            points.pop_front();
        }
        points.push_back((at_ms, values.map(round)));
    }

    /// Skips the `skipped` newest points, and combines the `steps` points before them into one.
    fn summary(&self, skipped: usize, steps: usize) -> Values {
        let mut summary = MISSING;
        RATES.into_iter().for_each(|column| summary[column] = 0.0);
        for (_, values) in self.samples().iter().rev().skip(skipped).take(steps) {
            for (column, value) in values.iter().enumerate() {
                match RATES.contains(&column) {
                    true => summary[column] += value / steps as f64,
                    false => summary[column] = summary[column].max(*value),
                }
            }
        }
        summary
    }

    /// The growth rate of the used size. We take the smaller of two consecutive increases, so that a one-off import
    /// doesn't look like sustained growth.
    pub fn growth_bytes_per_second(&self) -> Option<f64> {
        let [new, middle, old] =
            [0, 1, 2].map(|span| self.summary(span * GROWTH_STEPS, GROWTH_STEPS)[USED_BYTES]);
        let seconds = GROWTH_STEPS as f64 * STEP_MS as f64 / 1e3;
        (self.samples().len() >= 3 * GROWTH_STEPS).then(|| (new - middle).min(middle - old) / seconds)
    }

    pub fn report(&self, period: Period, now_ms: u64) -> Report {
        let points = self.points[period as usize].iter();
        Report {
            now_ms,
            errors: points.clone().map(|(_, values)| Some(values[ERRORS])).collect(),
            points: points
                .map(|(at, values)| (*at, std::array::from_fn(|column| Some(values[column]))))
                .collect(),
        }
    }

    /// Adds another member's report, which arrived at `received_ms`, to our copy of its series. Points from before the
    /// report's first point are kept, so a member's charts survive its restart.
    pub fn merge(&mut self, period: Period, report: &Report, received_ms: u64) {
        // Move the points by whole steps if the other member's clock differs from ours.
        let step = i128::from(period.step_ms());
        let shift = (i128::from(received_ms) - i128::from(report.now_ms) + step / 2).div_euclid(step) * step;
        let known_until = self.samples().back().map(|(at_ms, _)| *at_ms);
        for (position, (at_ms, values)) in report.points.iter().take(period.points_max()).enumerate() {
            let at_ms = u64::try_from(i128::from(*at_ms) + shift).ok();
            if let Some(at_ms) = at_ms.filter(|at_ms| *at_ms <= received_ms + period.step_ms()) {
                let mut point = MISSING;
                for (slot, value) in point.iter_mut().zip(values) {
                    *slot = value.unwrap_or(f64::NAN);
                }
                if let Some(Some(errors)) = report.errors.get(position) {
                    point[ERRORS] = *errors;
                }
                self.push(period, at_ms, point);
                // The longer periods are rarely copied, but should also reach up to the moment of a crash.
                if matches!(period, Period::Hour) && known_until.is_none_or(|known| at_ms > known) {
                    self.update_longer_periods(at_ms);
                }
            }
        }
    }

    fn at(&self, period: Period, at_ms: u64) -> Values {
        let points = &self.points[period as usize];
        let found = points.binary_search_by_key(&at_ms, |(at, _)| *at);
        found.map_or(MISSING, |position| points[position].1)
    }
}

/// The moments that a chart shows, which are the same for all members.
pub(crate) struct Axis {
    period: Period,
    pub times: Vec<u64>,
}

impl Axis {
    /// An axis that ends at `end_ms`. It covers the whole period, unless none of `all` has points that old.
    pub fn new<'a>(period: Period, end_ms: u64, all: impl Iterator<Item = &'a Series>) -> Axis {
        let step_ms = period.step_ms();
        let end_ms = period.round_down(end_ms);
        let oldest = all.filter_map(|series| Some(series.points[period as usize].front()?.0));
        let limit = end_ms.saturating_sub(step_ms * (period.points_max() as u64 - 1));
        let start_ms = oldest.min().unwrap_or(u64::MAX).max(limit);
        Axis {
            period,
            times: (start_ms..=end_ms).step_by(step_ms as usize).collect(),
        }
    }

    /// The values of one member at each moment, as a JSON object with an array for each series.
    pub fn columns(&self, series: &Series) -> Value {
        self.transpose(|at_ms| series.at(self.period, at_ms))
    }

    /// Like [`Axis::columns`], but for the whole cluster. Requests and watchers are added up, while sizes and latencies
    /// are those of the member with the highest value.
    pub fn totals(&self, all: &[&Series]) -> Value {
        self.transpose(|at_ms| {
            let points = all.iter().map(|series| series.at(self.period, at_ms));
            points.fold(MISSING, |total, values| {
                std::array::from_fn(|column| {
                    let is_summed = RATES.contains(&column) || column == WATCHERS;
                    let sum = total[column] + values[column];
                    if is_summed && !sum.is_nan() {
                        round(sum)
                    } else {
                        // If one of the two is missing, `max` returns the other.
                        total[column].max(values[column])
                    }
                })
            })
        })
    }

    fn transpose(&self, point: impl Fn(u64) -> Values) -> Value {
        let points: Vec<Values> = self.times.iter().map(|at_ms| point(*at_ms)).collect();
        let column = |column: usize| points.iter().map(|values| values[column]).collect::<Value>();
        NAMES.into_iter().zip((0..).map(column)).collect()
    }
}

/// Rounds to two decimal places, which keeps the JSON short.
fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A series with a point at each of the steps, and 2 reads per second at the odd ones.
    fn series(steps: impl IntoIterator<Item = u64>, size: fn(u64) -> u64) -> Series {
        let mut series = Series::default();
        for step in steps {
            let mut now = Reading {
                used_bytes: size(step),
                ..Reading::default()
            };
            now.rates.reads = (step % 2 * 2) as f64;
            now.rates.errors = 3.0;
            series.add(step * STEP_MS + 123, &Reading::default(), &now);
        }
        series
    }

    fn sizes(series: &Series, last_step: u64) -> Value {
        Axis::new(Period::Hour, last_step * STEP_MS, [series].into_iter()).columns(series)["used_bytes"]
            .take()
    }

    #[test]
    fn only_lasting_growth_counts() {
        let growth = |steps, size| series(0..steps, size).growth_bytes_per_second();
        assert_eq!(growth(107, |step| step * 50), None);
        assert_eq!(growth(108, |step| step * 50), Some(5.0));
        for steps in 108..250 {
            assert_eq!(growth(steps, |step| step % 30 * 50), Some(0.0));
            assert_eq!(growth(steps, |step| u64::from(step > 120) << 30), Some(0.0));
        }
    }

    #[test]
    fn long_periods_are_bounded_and_keep_peaks() {
        let series = series(0..130_000, |step| step % 60);
        assert_eq!(series.points.each_ref().map(VecDeque::len), [360, 1440, 2016]);
        let axis = Axis::new(Period::TwoWeeks, 130_000 * STEP_MS, [&series].into_iter());
        let columns = axis.columns(&series);
        let first = ["reads", "used_bytes", "write_p99_ms"].map(|name| columns[name][0].as_f64());
        assert_eq!((axis.times.len(), first), (2016, [Some(1.0), Some(59.0), None]));
    }

    #[test]
    fn a_restart_leaves_a_gap_whatever_the_clock_of_the_member_says() {
        for ahead in [0, 1000] {
            let mut copy = Series::default();
            for steps in [1..3, 1..4, 6..8] {
                let now_ms = steps.end * STEP_MS;
                let sender = series(steps.map(|step| step + ahead), |step| step % 1000);
                let sent = json!(sender.report(Period::Hour, now_ms + ahead * STEP_MS - 40));
                copy.merge(Period::Hour, &serde_json::from_value(sent).unwrap(), now_ms);
            }
            assert_eq!(
                sizes(&copy, 8),
                json!([1.0, 2.0, 3.0, null, null, 6.0, 7.0, null])
            );
        }
    }

    #[test]
    fn the_longer_periods_of_a_copy_follow_its_last_hour() {
        let mut copy = Series::default();
        for steps in [3, 100, 400, 700] {
            let sender = series(0..steps, |step| step);
            let now_ms = steps * STEP_MS;
            copy.merge(Period::Hour, &sender.report(Period::Hour, now_ms), now_ms);
            for period in Period::ALL {
                assert_eq!(
                    json!(copy.report(period, 0)),
                    json!(sender.report(period, 0)),
                    "{steps} {period:?}"
                );
            }
        }
    }

    #[test]
    fn totals_add_up_rates_but_not_sizes() {
        let all = [&series([1, 3], |_| 5), &series([1], |_| 7)];
        let totals = Axis::new(Period::Hour, 3 * STEP_MS, all.into_iter()).totals(&all);
        assert_eq!(totals["reads"], json!([4.0, null, 2.0]));
        assert_eq!(totals["used_bytes"], json!([7.0, null, 5.0]));
    }

    #[test]
    fn errors_travel_beside_the_points_and_may_be_missing() {
        let own = series([1], |_| 5);
        let new = json!(own.report(Period::Hour, STEP_MS));
        assert_eq!(new["points"][0][1].as_array().unwrap().len(), 7);
        let old = json!({"now_ms": STEP_MS, "points": new["points"]});
        for (report, errors) in [(new, 6.0), (old, 3.0)] {
            let mut copy = Series::default();
            copy.merge(Period::Hour, &serde_json::from_value(report).unwrap(), STEP_MS);
            let totals = Axis::new(Period::Hour, STEP_MS, [&own].into_iter()).totals(&[&own, &copy]);
            assert_eq!(
                json!([totals["reads"], totals["errors"]]),
                json!([[4.0], [errors]])
            );
        }
    }

    #[test]
    fn a_hostile_report_stays_within_the_limits() {
        let extremes = [0, 1, 1 << 40, u64::MAX];
        for now_ms in extremes {
            let times = extremes.into_iter().chain((0..5000).map(|step| step * STEP_MS));
            let points = times.map(|at_ms| (at_ms, [Some(f64::MAX); ERRORS])).collect();
            let mut copy = Series::default();
            let errors = vec![Some(f64::MAX)];
            copy.merge(
                Period::Hour,
                &Report {
                    now_ms,
                    points,
                    errors,
                },
                1 << 40,
            );
            assert!(copy.points[0].len() <= 360);
            assert!(sizes(&copy, (1 << 40) / STEP_MS).as_array().unwrap().len() <= 360);
        }
    }
}
