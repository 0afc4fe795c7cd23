//! Metrics of the traffic between members, as in rafthttp/metrics.go.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use doctor::ClockOffset;
use listener::metrics::text::{Text, label};
use mutex::lock;
use rafthttp::Count;
use types::MemberId;

use super::histogram::{Bounds, Histogram, SNAPSHOT, SNAPSHOT_DB, USUAL, write_member};

/// 0.1 ms to 3.2768 s.
const ROUND_TRIP: Bounds = Bounds::Doubling {
    first: 100_000,
    count: 16,
};
/// The label for a snapshot whose sender is unknown: rafthttp/http.go, unknownSnapshotSender.
const UNKNOWN_SENDER: &str = "UNKNOWN_SNAPSHOT_SENDER";
/// How many remote addresses get their own failure counter. Without a limit, anyone who can reach the peer port could
/// create an unlimited number of series.
const ADDRESSES_MAX: usize = 256;

/// A family of counters or gauges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    Active,
    Disconnected,
    Sent,
    Received,
    SentFailures,
    ReceivedFailures,
    SnapshotSend,
    SnapshotSending,
    SnapshotSendFailures,
    SnapshotReceive,
    SnapshotReceiving,
    SnapshotReceiveFailures,
}

/// Each row has a metric family, its name after `etcd_network_`, its type, its label name and its help text.
#[rustfmt::skip]
const FAMILIES: [(Family, &str, &str, &str, &str); 12] = [
    (Family::Active, "active_peers", "gauge", "Remote", "Members that this member is connected to."),
    (Family::Disconnected, "disconnected_peers_total", "counter", "Remote", "How often a member was disconnected."),
    (Family::Sent, "peer_sent_bytes_total", "counter", "To", "Bytes sent to members."),
    (Family::Received, "peer_received_bytes_total", "counter", "From", "Bytes received from members."),
    (Family::SentFailures, "peer_sent_failures_total", "counter", "To", "Messages that could not be sent to members."),
    (Family::ReceivedFailures, "peer_received_failures_total", "counter", "From", "Messages from members that could not be read."),
    (Family::SnapshotSend, "snapshot_send_success", "counter", "To", "Snapshots sent to members."),
    (Family::SnapshotSending, "snapshot_send_inflights_total", "gauge", "To", "Snapshots that are being sent."),
    (Family::SnapshotSendFailures, "snapshot_send_failures", "counter", "To", "Snapshots that could not be sent."),
    (Family::SnapshotReceive, "snapshot_receive_success", "counter", "From", "Snapshots received from members."),
    (Family::SnapshotReceiving, "snapshot_receive_inflights_total", "gauge", "From", "Snapshots that are being received."),
    (Family::SnapshotReceiveFailures, "snapshot_receive_failures", "counter", "From", "Snapshots that could not be received."),
];

/// A family of histograms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Spans {
    RoundTrip,
    SnapshotSend,
    SnapshotReceive,
}

/// Each row has a histogram family, its name after `etcd_network_`, its label name, its help text and its bucket
/// bounds.
#[rustfmt::skip]
const SPANS: [(Spans, &str, &str, &str, Bounds); 3] = [
    (Spans::RoundTrip, "peer_round_trip_time_seconds", "To", "Round-trip times between this member and others.", ROUND_TRIP),
    (Spans::SnapshotSend, "snapshot_send_total_duration_seconds", "To", "How long sending snapshots took.", SNAPSHOT_DB),
    (Spans::SnapshotReceive, "snapshot_receive_total_duration_seconds", "From", "How long receiving snapshots took.", SNAPSHOT_DB),
];

/// Metrics of the traffic between members. Unlike the client metrics, every update takes a lock.
#[derive(Debug, Default)]
pub struct NetworkMetrics {
    numbers: Mutex<BTreeMap<(Family, Label), i64>>,
    spans: Mutex<BTreeMap<(Spans, MemberId), Histogram>>,
    /// Each peer's clock offset, as measured by the last probe.
    clocks: Mutex<BTreeMap<MemberId, ClockOffset>>,
    /// Durations of data file transfers.
    files: Files,
}

#[derive(Debug)]
struct Files {
    sent: Histogram,
    synced: Histogram,
    saved: Histogram,
}

impl Default for Files {
    fn default() -> Files {
        Files {
            sent: Histogram::new(SNAPSHOT),
            synced: Histogram::new(USUAL),
            saved: Histogram::new(SNAPSHOT_DB),
        }
    }
}

/// The label value of a counter, which is a member ID or an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Label {
    Member(MemberId),
    Other(String),
}

impl NetworkMetrics {
    /// Records an event of the transport.
    pub fn count(&self, count: Count) {
        let step = |more: bool| if more { 1 } else { -1 };
        let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        match count {
            Count::Active(id, active) => self.add(Family::Active, Label::Member(id), step(active)),
            Count::Disconnected(id) => {
                lock(&self.clocks).remove(&id);
                self.add(Family::Disconnected, Label::Member(id), 1);
            }
            Count::Clock(id, [sent, remote, received]) => {
                let offset = ClockOffset::measured(sent, remote, received, Duration::ZERO);
                lock(&self.clocks).insert(id, offset);
            }
            Count::Sent(id, sent) => self.add(Family::Sent, Label::Member(id), bytes(sent)),
            Count::Received(id, received) => self.add(Family::Received, Label::Member(id), bytes(received)),
            Count::SendFailed(id) => self.add(Family::SentFailures, Label::Member(id), 1),
            Count::ReceiveFailed(from) => self.receive_failed(from),
            Count::RoundTrip(id, span) => self.observe(Spans::RoundTrip, ROUND_TRIP, id, span),
            Count::SnapshotSending(id, more) => {
                self.add(Family::SnapshotSending, Label::Member(id), step(more));
            }
            Count::SnapshotSent(id, span) => {
                self.add(Family::SnapshotSend, Label::Member(id), 1);
                self.observe(Spans::SnapshotSend, SNAPSHOT_DB, id, span);
            }
            Count::SnapshotSendFailed(id) => self.add(Family::SnapshotSendFailures, Label::Member(id), 1),
            Count::SnapshotReceiving(id, more) => {
                self.add(Family::SnapshotReceiving, Label::Member(id), step(more));
            }
            Count::SnapshotReceived(id, span) => {
                self.add(Family::SnapshotReceive, Label::Member(id), 1);
                self.observe(Spans::SnapshotReceive, SNAPSHOT_DB, id, span);
            }
            Count::SnapshotFileSent(span) => self.files.sent.observe(span),
            Count::SnapshotFileSynced(span) => self.files.synced.observe(span),
            Count::SnapshotFileSaved(span) => self.files.saved.observe(span),
            Count::SnapshotReceiveFailed(from) => {
                let label = from.map_or_else(|| Label::Other(UNKNOWN_SENDER.to_owned()), Label::Member);
                self.add(Family::SnapshotReceiveFailures, label, 1);
            }
        }
    }

    /// The offset of a peer's clock. `None` until a probe has succeeded.
    pub fn clock_of(&self, id: MemberId) -> Option<ClockOffset> {
        lock(&self.clocks).get(&id).copied()
    }

    fn add(&self, family: Family, label: Label, more: i64) {
        let mut numbers = lock(&self.numbers);
        let number = numbers.entry((family, label)).or_default();
        *number = number.saturating_add(more);
    }

    fn receive_failed(&self, from: String) {
        let known = {
            let numbers = lock(&self.numbers);
            let of_family = numbers
                .keys()
                .filter(|(family, _)| *family == Family::ReceivedFailures);
            of_family.count()
        };
        let from = if known < ADDRESSES_MAX {
            from
        } else {
            "others".to_owned()
        };
        self.add(Family::ReceivedFailures, Label::Other(from), 1);
    }

    fn observe(&self, spans: Spans, bounds: Bounds, id: MemberId, span: Duration) {
        let mut all = lock(&self.spans);
        let histogram = all.entry((spans, id)).or_insert_with(|| Histogram::new(bounds));
        histogram.observe(span);
    }

    /// How long it took to send data files.
    pub fn data_files_sent(&self) -> &Histogram {
        &self.files.sent
    }

    /// Writes the histograms of received data files.
    pub fn write_files(&self, text: &mut Text) {
        let Files { synced, saved, .. } = &self.files;
        let help = "How long it took to sync received data files.";
        synced.write(text, "etcd_snap_db_fsync_duration_seconds", help);
        let help = "How long it took to write and sync received data files.";
        saved.write(text, "etcd_snap_db_save_total_duration_seconds", help);
    }

    /// Writes all the `etcd_network_*` metrics. `own` is the ID of this member.
    pub fn write(&self, text: &mut Text, own: MemberId) {
        let numbers = lock(&self.numbers);
        for (family, name, kind, label_name, help) in FAMILIES {
            let name = format!("etcd_network_{name}");
            text.head(&name, kind, help);
            for ((_, who), number) in numbers.iter().filter(|((other, _), _)| *other == family) {
                let who = match who {
                    Label::Member(id) => format!("{id:x}"),
                    Label::Other(other) => label(other),
                };
                let labels = match label_name {
                    "Remote" => format!("Local=\"{own:x}\",Remote=\"{who}\""),
                    _ => format!("{label_name}=\"{who}\""),
                };
                text.labelled(&name, &labels, *number);
            }
        }
        let spans = lock(&self.spans);
        for (family, name, label_name, help, _) in SPANS {
            let name = format!("etcd_network_{name}");
            text.head(&name, "histogram", help);
            for ((_, id), histogram) in spans.iter().filter(|((other, _), _)| *other == family) {
                write_member(text, &name, &format!("{label_name}=\"{id:x}\""), &[histogram]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_have_the_names_and_labels_of_etcd() {
        let metrics = NetworkMetrics::default();
        let mut text = Text::default();
        metrics.write(&mut text, MemberId(0x1a));
        assert_eq!(text.finish(), "", "a single member has no traffic");
        for count in [
            Count::Active(MemberId(0xb), true),
            Count::Active(MemberId(0xc), true),
            Count::Active(MemberId(0xc), false),
            Count::Disconnected(MemberId(0xc)),
            Count::Sent(MemberId(0xb), 10),
            Count::Sent(MemberId(0xb), 5),
            Count::ReceiveFailed("127.0.0.1:1".into()),
            Count::SnapshotReceiveFailed(None),
            Count::RoundTrip(MemberId(0xb), Duration::from_micros(150)),
        ] {
            metrics.count(count);
        }
        let mut text = Text::default();
        metrics.write(&mut text, MemberId(0x1a));
        let text = text.finish();
        for line in [
            "etcd_network_active_peers{Local=\"1a\",Remote=\"b\"} 1",
            "etcd_network_active_peers{Local=\"1a\",Remote=\"c\"} 0",
            "etcd_network_disconnected_peers_total{Local=\"1a\",Remote=\"c\"} 1",
            "etcd_network_peer_sent_bytes_total{To=\"b\"} 15",
            "etcd_network_peer_received_failures_total{From=\"127.0.0.1:1\"} 1",
            "etcd_network_snapshot_receive_failures{From=\"UNKNOWN_SNAPSHOT_SENDER\"} 1",
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"0.0001\"} 0",
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"0.0002\"} 1",
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"3.2768\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
        assert!(!text.contains("snapshot_send_success"), "{text}");
    }

    #[test]
    fn transfers_of_data_files_are_recorded() {
        let metrics = NetworkMetrics::default();
        metrics.count(Count::SnapshotFileSynced(Duration::from_millis(3)));
        metrics.count(Count::SnapshotFileSaved(Duration::from_millis(300)));
        metrics.count(Count::SnapshotFileSaved(Duration::from_millis(30)));
        let mut text = Text::default();
        metrics.write_files(&mut text);
        let text = text.finish();
        for line in [
            "etcd_snap_db_fsync_duration_seconds_bucket{le=\"0.002\"} 0",
            "etcd_snap_db_fsync_duration_seconds_bucket{le=\"0.004\"} 1",
            "etcd_snap_db_save_total_duration_seconds_bucket{le=\"0.1\"} 1",
            "etcd_snap_db_save_total_duration_seconds_count 2",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn the_number_of_counted_addresses_is_limited() {
        let metrics = NetworkMetrics::default();
        for port in 0..1000 {
            metrics.count(Count::ReceiveFailed(format!("127.0.0.1:{port}")));
        }
        assert_eq!(metrics.numbers.lock().unwrap().len(), ADDRESSES_MAX + 1);
    }
}
