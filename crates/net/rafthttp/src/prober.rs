//! Probes a peer regularly to find out whether it responds, how long a round trip takes, and how far its clock differs
//! from ours (rafthttp/probing_status.go and the package `probing`).

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use gocompat::log::{Level, LogLine};
use http::{HeaderMap, Method, StatusCode};

use crate::body::{self, Outbound};
use crate::callbacks::{Count, HttpResponse};
use crate::client::{self, HttpConnection};
use crate::io::READ_TIMEOUT;
use crate::peer::Peer;
use crate::rfc3339;
use crate::shared::Shared;

/// The path for probes.
pub(crate) const PATH: &str = "/raft/probing";
/// The interval between probes: rafthttp/probing_status.go, proberInterval.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// How often the status of a healthy peer is reported (etcd: statusMonitoringInterval).
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// How often the status of an unhealthy peer is reported, and also the delay before the first report (etcd:
/// statusErrorInterval).
const UNHEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The prober logs a warning if the clocks differ by more than this.
const DRIFT_MAX: Duration = Duration::from_secs(1);
/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// The names under which each peer's two probers appear in the log.
pub(crate) const ROUND_TRIPPERS: [&str; 2] = ["ROUND_TRIPPER_SNAPSHOT", "ROUND_TRIPPER_RAFT_MESSAGE"];

/// The results of the probes so far.
#[derive(Debug, Default)]
struct Status {
    healthy: bool,
    error: Option<String>,
    /// The round-trip time, as an exponential moving average in which each new sample has a weight of 1/8.
    round_trip: Duration,
    /// How far the local clock is ahead of the peer's clock. `None` if it is behind, or if no probe has succeeded yet.
    drift: Option<Duration>,
}

impl Status {
    fn record(&mut self, took: Duration, remote: SystemTime, local: SystemTime) {
        self.healthy = true;
        self.error = None;
        self.round_trip = match self.round_trip {
            Duration::ZERO => took,
            before => (before * 7 + took) / 8,
        };
        // As in etcd, we only measure a drift if our clock is ahead of the peer's. If our clock is behind, the peer
        // notices the drift when it probes us.
        let since = local.duration_since(remote).ok();
        self.drift = since.and_then(|since| since.checked_sub(self.round_trip / 2));
    }

    fn record_failure(&mut self, error: String) {
        self.healthy = false;
        self.error = Some(error);
    }
}

/// Probes a peer until the task is aborted.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, round_tripper: &'static str) {
    let mut status = Status::default();
    let mut connection = None;
    let started = tokio::time::Instant::now();
    let mut probe_at = started + PROBE_INTERVAL;
    let mut report_at = started + UNHEALTHY_REPORT_INTERVAL;
    loop {
        tokio::time::sleep_until(probe_at.min(report_at)).await;
        let now = tokio::time::Instant::now();
        if now >= probe_at {
            probe_at = now + PROBE_INTERVAL;
            probe(&shared, &peer, &mut connection, &mut status).await;
        }
        if now >= report_at {
            report(&shared, &peer, round_tripper, &status);
            let pause = if status.healthy {
                REPORT_INTERVAL
            } else {
                UNHEALTHY_REPORT_INTERVAL
            };
            report_at = tokio::time::Instant::now() + pause;
        }
    }
}

async fn probe(shared: &Shared, peer: &Peer, connection: &mut Option<HttpConnection>, status: &mut Status) {
    let url = peer.url();
    let started = Instant::now();
    let sent = SystemTime::now();
    match ask(shared, &url, connection).await {
        Ok((remote, is_full)) => {
            shared.handler.probed(peer.id, is_full);
            let received = SystemTime::now();
            status.record(started.elapsed(), remote, received);
            shared.count(Count::Clock(peer.id, [sent, remote, received]));
        }
        Err(error) => {
            *connection = None;
            status.record_failure(error);
            peer.failed(&url);
        }
    }
}

/// Returns the peer's time, and whether one of its disks is full.
async fn ask(
    shared: &Shared,
    url: &api::url::Url,
    kept: &mut Option<HttpConnection>,
) -> Result<(SystemTime, bool), String> {
    let mut connection = match kept.take().filter(HttpConnection::is_fresh) {
        Some(connection) => connection,
        None => HttpConnection::open(&shared.dialer, url, READ_TIMEOUT).await?,
    };
    let request = client::request(Method::GET, url, PATH, HeaderMap::new(), Outbound::Full(None))?;
    let mut response = connection.send_within(request, READ_TIMEOUT).await?;
    let text = body::read_all(response.body_mut(), RESPONSE_BYTES_MAX).await;
    let text = text.map_err(|error| error.to_string())?;
    if response.status() != StatusCode::OK {
        let status = response.status();
        return Err(format!(
            "got unexpected HTTP status code {status} from {url}{PATH}"
        ));
    }
    let health = serde_json::from_slice::<serde_json::Value>(&text).map_err(|error| error.to_string())?;
    let now = health["Now"].as_str().and_then(rfc3339::parse);
    match (health["OK"].as_bool(), now) {
        (Some(true), Some(now)) => {
            *kept = Some(connection);
            Ok((now, health["DiskFull"] == true))
        }
        _ => Err("the peer does not report that it is healthy".to_owned()),
    }
}

fn report(shared: &Shared, peer: &Peer, round_tripper: &'static str, status: &Status) {
    let line = |text: &'static str| {
        LogLine::warn(text)
            .with("round-tripper-name", round_tripper)
            .with_id("remote-peer-id", peer.id)
    };
    if !status.healthy {
        shared.log(
            LogLine {
                level: Level::MinorWarn,
                ..line("prober detected unhealthy status")
            }
            .with("rtt", status.round_trip)
            .with("error", status.error.clone().unwrap_or_default()),
        );
    }
    if let Some(drift) = status.drift.filter(|drift| *drift > DRIFT_MAX) {
        shared.log(
            line("prober found high clock drift")
                .with("clock-drift", drift)
                .with("rtt", status.round_trip),
        );
    }
    shared.count(Count::RoundTrip(peer.id, status.round_trip));
}

/// Builds the response to a probe. The body is JSON, but we label it as plain text to match etcd, which sets no content
/// type and lets Go's HTTP server guess.
pub(crate) fn respond(is_full: bool) -> HttpResponse {
    let now = rfc3339::format(SystemTime::now());
    // etcd ignores this field.
    let full = if is_full { ",\"DiskFull\":true" } else { "" };
    HttpResponse {
        status: 200,
        headers: vec![("content-type".to_owned(), "text/plain; charset=utf-8".to_owned())],
        body: Bytes::from(format!("{{\"OK\":true,\"Now\":\"{now}\"{full}}}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::UNIX_EPOCH;

    #[test]
    fn clock_differences_and_round_trips_are_measured_as_in_go() {
        let mut status = Status::default();
        let at = |millis| UNIX_EPOCH + Duration::from_millis(millis);
        status.record(Duration::from_millis(80), at(5000), at(5040));
        assert_eq!(status.round_trip, Duration::from_millis(80));
        assert_eq!(status.drift, Some(Duration::ZERO));
        status.record(Duration::from_millis(160), at(5000), at(7000));
        assert_eq!(status.round_trip, Duration::from_millis(90));
        assert_eq!(status.drift, Some(Duration::from_millis(1955)));
        status.record(Duration::from_millis(90), at(9000), at(7000));
        assert_eq!(status.drift, None);
        status.record_failure("x".into());
        assert!(!status.healthy);
        status.record(Duration::from_millis(90), at(0), at(0));
        assert!(status.healthy && status.error.is_none());
    }
}
