//! Exports the statistics of the `usage-stats` crate as metrics. Anyone can read the metrics page without logging in,
//! so key prefixes and user names appear only with `--console-metrics`, and keys and client addresses never do.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use listener::metrics::text::{Text, label};
use usage_stats::{Census, Counts, Metrics, Stage, Traffic};

/// The maximum number of key prefixes or users that get their own series in a metric family.
const NAMES_MAX: usize = 20;

/// The phases into which request latency is broken down, first for writes and then for reads.
const STAGES: [&[Stage]; 2] = [
    &[
        Stage::Wal,
        Stage::Replication,
        Stage::Apply,
        Stage::Respond,
        Stage::Waiting,
    ],
    &[Stage::ReadIndex, Stage::Read],
];

/// Writes the usage metrics. Key prefixes and user names are included only if `with_names` is set, by
/// `--console-metrics`.
#[rustfmt::skip]
pub fn write(text: &mut Text, metrics: &Metrics, with_names: bool) {
    text.counter("mainstay_usage_slow_requests_total", "Requests that were slow or large.", metrics.slow_requests);
    let kinds = || ["write", "read"].into_iter().zip(&metrics.latency);
    let name = "mainstay_usage_stage_requests_total";
    text.head(name, "counter", "The requests that the times of the stages stand for.");
    kinds().for_each(|(kind, latency)| text.labelled(name, &format!("kind=\"{kind}\""), latency.requests));
    let name = "mainstay_usage_stage_seconds_total";
    text.head(name, "counter", "The time that successful requests spent in each stage, estimated from samples.");
    for ((kind, latency), stages) in kinds().zip(STAGES) {
        for stage in stages {
            text.labelled(name, &format!("kind=\"{kind}\",stage=\"{}\"", stage.name()), latency.sum.get(*stage).as_secs_f64());
        }
    }
    let old_bytes = metrics.census.as_ref().map_or(f64::NAN, |census| census.total().old_bytes as f64);
    text.gauge("mainstay_usage_old_bytes", "The size of the revisions that a compaction can remove. NaN before the first count.", old_bytes);
    if with_names {
        metrics.census.iter().for_each(|census| write_space(text, census));
        metrics.traffic.iter().for_each(|traffic| write_traffic(text, traffic));
    }
}

fn write_space(text: &mut Text, census: &Census) {
    let rows = census.by_two_segments().into_iter();
    let rows =
        rows.map(|(prefix, tally)| (prefix, tally.total(), [tally.keys, tally.bytes, tally.old_bytes]));
    let families = [
        ("keys", "The keys of the largest prefixes."),
        (
            "live_bytes",
            "The size of the newest revisions in the largest prefixes.",
        ),
        (
            "old_bytes",
            "The size of the old revisions in the largest prefixes.",
        ),
    ];
    write_top(text, "prefix", families, rows.collect(), 1.0);
}

fn write_traffic(text: &mut Text, traffic: &Traffic) {
    let mut prefixes = BTreeMap::<_, Counts>::new();
    let mut users = BTreeMap::<_, Counts>::new();
    for (prefix, counts) in &traffic.prefixes {
        prefixes
            .entry(usage_stats::prefix::two_segments(prefix))
            .or_default()
            .add(*counts);
    }
    for (client, counts) in &traffic.clients {
        users.entry(client.user.as_bytes()).or_default().add(*counts);
    }
    let families = [
        ("reads_per_second", "Reads in the last minute."),
        ("writes_per_second", "Writes in the last minute."),
        (
            "received_bytes_per_second",
            "The size of requests in the last minute.",
        ),
        (
            "sent_bytes_per_second",
            "The size of responses in the last minute.",
        ),
        ("errors_per_second", "Failed requests in the last minute."),
    ];
    for (by, sums) in [("prefix", prefixes), ("user", users)] {
        let values = |sum: Counts| [sum.reads, sum.writes, sum.bytes_in, sum.bytes_out, sum.errors];
        let rows = sums
            .into_iter()
            .map(|(name, sum)| (name, sum.weight(), values(sum)));
        write_top(
            text,
            by,
            families,
            rows.collect(),
            traffic.period.as_secs_f64().max(1.0),
        );
    }
}

/// Writes the `NAMES_MAX` rows with the greatest weight. Each row has a name, a weight, and one value per metric
/// family.
fn write_top<const N: usize>(
    text: &mut Text,
    by: &str,
    families: [(&str, &str); N],
    mut rows: Vec<(&[u8], u64, [u64; N])>,
    divisor: f64,
) {
    rows.sort_by_key(|row| Reverse(row.1));
    for (at, (family, help)) in families.into_iter().enumerate() {
        let family = format!("mainstay_usage_{by}_{family}");
        text.head(&family, "gauge", help);
        for (name, _, values) in rows.iter().take(NAMES_MAX) {
            // Escape the name, because a lossy UTF-8 conversion could give two series the same label.
            let name = label(&name.escape_ascii().to_string());
            text.labelled(&family, &format!("{by}=\"{name}\""), values[at] as f64 / divisor);
        }
    }
}
