//! Parses a member's Prometheus metrics and answers the checks' questions about them.
//!
//! Counters and histograms cover a member's whole lifetime, which would hide a problem that began a minute ago. The
//! metrics are therefore read twice, and a [`Window`] looks at the difference between the two readings.

use std::collections::BTreeMap;

use api::etcdserverpb::{ResponseHeader, StatusResponse};
use serde::{Deserialize, Serialize};
use types::{LogIndex, MemberId};

/// The leader in a status that was made from metrics, which say that there is a leader but not who it is.
pub const SOME_LEADER: u64 = u64::MAX;

/// The quota in the status of a member that has none.
const NO_QUOTA: i64 = -1;

/// One reading of the metrics of a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Metrics {
    samples: BTreeMap<String, Vec<(String, f64)>>,
}

/// A percentile of a latency histogram.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Quantile {
    pub(crate) seconds: f64,
    /// Whether the percentile covers only the time between our two readings of the metrics. Otherwise it covers
    /// everything since the member started.
    pub(crate) is_recent: bool,
}

/// The number of samples needed for a meaningful 99th percentile.
const SAMPLES_MIN: f64 = 100.0;
/// If the median is above `SLOW_SECONDS`, this many samples are enough for a percentile. We accept fewer in that case,
/// because a very slow disk produces few samples.
const SLOW_SAMPLES_MIN: f64 = 10.0;
const SLOW_SECONDS: f64 = 0.1;

impl Metrics {
    /// Reads a page of metrics. Ignores lines that it does not understand.
    pub fn parse(page: &str) -> Metrics {
        let mut metrics = Metrics::default();
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let (series, value) = match line.rfind('}') {
                Some(end) => line.split_at(end + 1),
                None => line.split_once(' ').unwrap_or((line, "")),
            };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            // Skip the metrics whose labels name keys or users. Whatever we parse here ends up in support bundles and
            // in reports to other members, which must not contain such names.
            let named = [
                "mainstay_usage_prefix_",
                "mainstay_usage_user_",
                "mainstay_limit_",
            ];
            if named.iter().any(|start| name.starts_with(start)) {
                continue;
            }
            // The value may be followed by a timestamp.
            let value = value
                .split_whitespace()
                .next()
                .and_then(|value| value.parse::<f64>().ok());
            // Members exchange their metrics as JSON, which has no NaN and no infinity.
            if let Some(value) = value.filter(|value| value.is_finite()) {
                let samples = metrics.samples.entry(name.to_owned()).or_default();
                samples.push((labels.trim_end_matches('}').to_owned(), value));
            }
        }
        metrics
    }

    /// The samples in the text format, sorted by name.
    pub fn lines(&self) -> Vec<String> {
        let lines = self.samples.iter().flat_map(|(name, samples)| {
            samples
                .iter()
                .map(move |(labels, value)| match labels.is_empty() {
                    true => format!("{name} {value}"),
                    false => format!("{name}{{{labels}}} {value}"),
                })
        });
        lines.collect()
    }

    /// Reconstructs the parts of the member's status that the checks need. The metrics don't name the leader, so
    /// `SOME_LEADER` stands for any leader other than the member itself. `None` if the metrics don't come from a member.
    pub fn status(&self) -> Option<StatusResponse> {
        let number = |name| self.sum(name).unwrap_or(0.0).max(0.0) as i64;
        let member_id = self.member_id()?.0;
        let leader = if number("etcd_server_has_leader") == 0 {
            0
        } else if number("etcd_server_is_leader") == 0 {
            SOME_LEADER
        } else {
            member_id
        };
        Some(StatusResponse {
            header: Some(ResponseHeader {
                member_id,
                revision: number("etcd_debugging_mvcc_current_revision"),
                ..ResponseHeader::default()
            }),
            version: self
                .labels("etcd_server_version", "server_version")
                .next()?
                .to_owned(),
            leader,
            db_size: number("etcd_mvcc_db_total_size_in_bytes"),
            db_size_in_use: number("etcd_mvcc_db_total_size_in_use_in_bytes"),
            db_size_quota: match number("etcd_server_quota_backend_bytes") {
                0 => NO_QUOTA,
                quota => quota,
            },
            raft_applied_index: number("etcd_server_proposals_applied_total").unsigned_abs(),
            is_learner: number("etcd_server_is_learner") > 0,
            ..StatusResponse::default()
        })
    }

    /// The commit index. `None` unless the member reports itself as the leader.
    pub fn leader_commit(&self) -> Option<LogIndex> {
        let commit = self.sum("etcd_server_proposals_committed_total")?;
        (self.sum("etcd_server_is_leader")? > 0.0).then_some(LogIndex(commit as u64))
    }

    /// The ID of the member. `None` if these are not the metrics of a member.
    pub fn member_id(&self) -> Option<MemberId> {
        self.ids("etcd_server_id", "server_id").next()
    }

    /// The IDs in the member list. etcd 3.5 does not report them.
    pub fn known_peers(&self) -> impl Iterator<Item = MemberId> {
        self.ids("etcd_network_known_peers", "Remote")
    }

    /// The IDs of the peers that the member is connected to.
    pub fn active_peers(&self) -> impl Iterator<Item = MemberId> {
        self.ids("etcd_network_active_peers", "Remote")
    }

    /// Whether this leader has seen that `follower` has committed entries which the leader lacks.
    pub fn lacks_data_of(&self, follower: MemberId) -> bool {
        self.ids("mainstay_follower_ahead", "Remote")
            .any(|id| id == follower)
    }

    /// The bytes that the member has received from a peer.
    pub fn received_from(&self, peer: MemberId) -> f64 {
        let id = format!("{peer:x}");
        let samples = self.samples("etcd_network_peer_received_bytes_total").iter();
        samples
            .filter(|(labels, _)| value_of(labels, "From") == Some(&id))
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Whether these are the metrics of Mainstay rather than etcd.
    pub fn is_mainstay(&self) -> bool {
        self.sum("mainstay_build_info").is_some()
    }

    /// The release of Mainstay that the member runs. `None` for etcd.
    pub fn mainstay_version(&self) -> Option<&str> {
        self.labels("mainstay_build_info", "version").next()
    }

    /// When the process started, in seconds since 1970.
    pub fn started(&self) -> Option<f64> {
        self.sum("process_start_time_seconds")
    }

    /// Whether the member refuses writes because another cluster may have taken the place of its own.
    pub fn is_fenced(&self) -> bool {
        self.sum("mainstay_fenced").is_some_and(|value| value > 0.0)
    }

    /// Whether the member's own run of this check has found an error.
    pub(crate) fn reports_error(&self, check: &str) -> bool {
        self.samples("mainstay_doctor_findings")
            .iter()
            .any(|(labels, count)| {
                *count > 0.0
                    && value_of(labels, "check") == Some(check)
                    && value_of(labels, "severity") == Some("error")
            })
    }

    /// The Kubernetes resources whose new objects the member refuses.
    pub(crate) fn refused_resources(&self) -> impl Iterator<Item = &str> {
        self.labels("mainstay_quota_reserve_refusing", "resource")
    }

    /// Whether these are the metrics of a journal's member.
    pub fn has_journal(&self) -> bool {
        self.sum("mainstay_journal_connected").is_some()
    }

    fn ids(&self, name: &str, label: &str) -> impl Iterator<Item = MemberId> {
        self.labels(name, label)
            .filter_map(|id| u64::from_str_radix(id, 16).ok().map(MemberId))
    }

    /// For each sample of the metric `name` whose value is above 0, the value of its label `label`.
    fn labels<'a>(&'a self, name: &str, label: &str) -> impl Iterator<Item = &'a str> {
        let set = self.samples(name).iter().filter(|(_, value)| *value > 0.0);
        set.filter_map(move |(labels, _)| value_of(labels, label))
    }

    /// All samples of a metric: labels as `name="value",…`, and the value.
    pub(crate) fn samples(&self, name: &str) -> &[(String, f64)] {
        self.samples.get(name).map_or(&[], Vec::as_slice)
    }

    /// The sum of all samples of a metric. `None` if there is none.
    pub(crate) fn sum(&self, name: &str) -> Option<f64> {
        let samples = self.samples.get(name)?;
        Some(samples.iter().map(|(_, value)| value).sum())
    }

    /// The buckets of a histogram, summed over all series whose labels contain `label`.
    fn buckets(&self, name: &str, label: &str) -> Buckets {
        let mut buckets = Buckets::default();
        for (labels, count) in self.samples(&format!("{name}_bucket")) {
            let limit = value_of(labels, "le").and_then(|limit| limit.replace("+Inf", "inf").parse().ok());
            if let Some(limit) = limit
                && labels.contains(label)
            {
                buckets.add(limit, *count);
            }
        }
        buckets
    }
}

/// The value of a label in `name="value",…`.
pub(crate) fn value_of<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = labels.split("\",");
    let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\""))?;
    value.split('"').next()
}

/// Two readings of the metrics of a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Window {
    /// The first reading.
    pub before: Metrics,
    /// The second reading.
    pub after: Metrics,
}

impl Window {
    /// The newest value of a metric.
    pub fn now(&self, name: &str) -> Option<f64> {
        self.after.sum(name)
    }

    /// The 99th percentile of a histogram in seconds, over the series whose labels contain `label`. Returns `None` if
    /// there are too few samples.
    pub(crate) fn p99(&self, name: &str, label: &str) -> Option<Quantile> {
        let (buckets, is_recent) = self.histogram(name, label, Buckets::is_significant)?;
        Some(Quantile {
            seconds: buckets.quantile(0.99)?,
            is_recent,
        })
    }

    /// A quantile in seconds, for display. It needs only one sample, and falls back to everything since the member
    /// started if the window has none.
    pub fn quantile(&self, name: &str, label: &str, share: f64) -> Option<f64> {
        let (buckets, _) = self.histogram(name, label, |buckets| buckets.count() > 0.0)?;
        buckets.quantile(share)
    }

    /// The histogram of the samples between the two readings if there are enough of them, or else of all samples since
    /// the member started. The returned `bool` is true in the first case.
    fn histogram(&self, name: &str, label: &str, suffice: fn(&Buckets) -> bool) -> Option<(Buckets, bool)> {
        let all = self.after.buckets(name, label);
        let recent = all.since(&self.before.buckets(name, label));
        [(recent, true), (all, false)]
            .into_iter()
            .find(|(buckets, _)| suffice(buckets))
    }
}

/// A cumulative histogram: upper bounds in seconds, in ascending order, each with the number of samples up to that
/// bound.
#[derive(Debug, Clone, Default)]
pub struct Buckets(Vec<(f64, f64)>);

impl Buckets {
    /// Adds `count` samples to the bucket whose upper bound is `limit`.
    pub fn add(&mut self, limit: f64, count: f64) {
        match self.0.binary_search_by(|(known, _)| known.total_cmp(&limit)) {
            Ok(at) => self.0[at].1 += count,
            Err(at) => self.0.insert(at, (limit, count)),
        }
    }

    /// The histogram of the samples that were added after the reading `before`.
    pub fn since(&self, before: &Buckets) -> Buckets {
        let old = |limit| {
            before
                .0
                .iter()
                .find(|(known, _)| *known == limit)
                .map_or(0.0, |(_, count)| *count)
        };
        Buckets(
            self.0
                .iter()
                .map(|&(limit, count)| (limit, count - old(limit)))
                .collect(),
        )
    }

    /// The number of samples.
    pub fn count(&self) -> f64 {
        self.0.last().map_or(0.0, |(_, count)| *count)
    }

    /// Whether there are enough samples for a 99th percentile. A very slow disk can't finish many syncs in one window,
    /// so fewer samples are enough if most of them are slow.
    fn is_significant(&self) -> bool {
        self.count() >= SAMPLES_MIN
            || (self.count() >= SLOW_SAMPLES_MIN
                && self.quantile(0.5).is_some_and(|median| median > SLOW_SECONDS))
    }

    /// Estimates a quantile by interpolating within its bucket, as Prometheus does. Returns `None` if there are no
    /// samples.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let rank = self.count() * share;
        let at = self
            .0
            .iter()
            .position(|(_, count)| *count >= rank && *count > 0.0)?;
        let (lower_limit, lower_count) = match at {
            0 => (0.0, 0.0),
            _ => self.0[at - 1],
        };
        let (limit, count) = self.0[at];
        match limit.is_finite() {
            true => Some(lower_limit + (limit - lower_limit) * (rank - lower_count) / (count - lower_count)),
            false => Some(lower_limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_with_names_of_keys_or_users_are_left_out() {
        let page = "mainstay_usage_prefix_keys{prefix=\"/a\"} 1\nmainstay_usage_user_reads_per_second{user=\"b\"} 2\nup 1";
        assert_eq!(Metrics::parse(page).lines(), ["up 1"]);
    }

    const PAGE: &str = "# HELP a_total text\n\
        a_total{x=\"1\",y=\"a b\"} 2\na_total{x=\"2\"} 3 1700000000\nb 1.5e+01\nbroken\n\
        d_bucket{le=\"0.1\"} 900\nd_bucket{le=\"0.2\"} 1000\nd_bucket{le=\"+Inf\"} 1000\n";

    #[test]
    fn samples_that_are_not_finite_are_left_out() {
        assert_eq!(Metrics::parse("a NaN\nb +Inf\nc 1\n").lines(), ["c 1"]);
    }

    #[test]
    fn metrics_are_read() {
        let metrics = Metrics::parse(PAGE);
        assert_eq!(
            (metrics.sum("a_total"), metrics.sum("b"), metrics.sum("c")),
            (Some(5.0), Some(15.0), None)
        );
        let (labels, _) = &metrics.samples("a_total")[0];
        assert_eq!(
            (value_of(labels, "y"), value_of(labels, "z")),
            (Some("a b"), None)
        );
        assert_eq!(value_of(r#"role="a",le="1,2""#, "le"), Some("1,2"));
    }

    #[test]
    fn a_percentile_is_that_of_the_window_if_it_has_enough_samples() {
        let after = Metrics::parse(PAGE);
        let quantile = |before: &str| {
            let window = Window {
                before: Metrics::parse(before),
                after: after.clone(),
            };
            window
                .p99("d", "")
                .map(|found| ((found.seconds * 1000.0).round(), found.is_recent))
        };
        assert_eq!(quantile(""), Some((190.0, true)));
        assert_eq!(
            quantile("d_bucket{le=\"0.1\"} 100\nd_bucket{le=\"0.2\"} 200\nd_bucket{le=\"+Inf\"} 200\n"),
            Some((99.0, true))
        );
        assert_eq!(
            quantile("d_bucket{le=\"0.1\"} 900\nd_bucket{le=\"0.2\"} 950\nd_bucket{le=\"+Inf\"} 950\n"),
            Some((199.0, true)),
            "50 samples suffice if most of them are slow"
        );
        assert_eq!(
            quantile("d_bucket{le=\"0.1\"} 860\nd_bucket{le=\"0.2\"} 950\nd_bucket{le=\"+Inf\"} 950\n"),
            Some((190.0, false))
        );
        assert_eq!(Window::default().p99("d", ""), None);
    }
}
