//! Sliding windows of traffic over the last ten seconds, minute, hour and day. Each window is divided into a few
//! intervals, and slides by dropping its oldest interval.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::counts::Counts;
use crate::recorder::Batch;
use crate::stages::{Latency, Stages, add_latencies};
use crate::top::Top;

/// The number of intervals in a window.
const INTERVALS: u32 = 5;
/// The number of rows that each table of an interval keeps.
const ROWS: usize = 128;

/// A period that ends now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Window {
    /// Ten seconds.
    #[default]
    #[serde(rename = "10s")]
    Seconds,
    /// A minute.
    #[serde(rename = "1m")]
    Minute,
    /// An hour.
    #[serde(rename = "1h")]
    Hour,
    /// A day.
    #[serde(rename = "1d")]
    Day,
}

/// The length of each [`Window`].
const WINDOW_SECONDS: [u64; 4] = [10, 60, 3600, 86_400];

/// The requests to one member within a time window. Each list contains only the clients or prefixes with the most
/// traffic, in no particular order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// The time span that the figures cover. It is at least four fifths of the window, unless counting began more
    /// recently than that.
    pub period: Duration,
    /// The totals of all requests. Unlike the lists, these are exact.
    pub total: Counts,
    /// By client.
    pub clients: Vec<(Client, Counts)>,
    /// By prefix.
    pub prefixes: Vec<(Vec<u8>, Counts)>,
    /// By client and prefix.
    pub pairs: Vec<(Client, Vec<u8>, Counts)>,
    /// The mean latency of writes and of reads, in that order.
    pub latency: [Stages; 2],
}

#[derive(Default)]
struct Interval {
    start: Instant,
    total: Counts,
    clients: Top<Arc<Client>, ROWS>,
    prefixes: Top<Arc<[u8]>, ROWS>,
    pairs: Top<(Arc<[u8]>, Arc<Client>), ROWS>,
    latency: [Latency; 2],
}

impl Interval {
    fn of(batches: &[Batch]) -> Interval {
        let rows = batches.iter().flat_map(|batch| {
            let without_prefix = batch.clients.iter().map(|rows| (&rows.client, None, rows.rest));
            let with_prefix = batch
                .rows
                .iter()
                .map(|row| (&batch.clients[row.client].client, Some(&row.prefix), row.counts));
            without_prefix.chain(with_prefix)
        });
        let by_client = rows
            .clone()
            .filter_map(|(client, _, counts)| Some((client.clone()?, counts)));
        let by_prefix = rows
            .clone()
            .filter_map(|(_, prefix, counts)| Some((prefix?.clone(), counts)));
        let by_pair = rows
            .clone()
            .filter_map(|(client, prefix, counts)| Some(((prefix?.clone(), client.clone()?), counts)));
        let mut interval = Interval {
            clients: Top::of(by_client),
            prefixes: Top::of(by_prefix),
            pairs: Top::of(by_pair),
            ..Interval::default()
        };
        rows.for_each(|(.., counts)| interval.total.add(counts));
        for batch in batches {
            add_latencies(&mut interval.latency, &batch.latency);
        }
        interval
    }

    fn merge(&mut self, other: &Interval) {
        self.total.add(other.total);
        self.clients.merge(&other.clients);
        self.prefixes.merge(&other.prefixes);
        self.pairs.merge(&other.pairs);
        add_latencies(&mut self.latency, &other.latency);
    }

    fn trim(&mut self) {
        self.clients.trim();
        self.prefixes.trim();
        self.pairs.trim();
    }
}

/// The intervals of each window, newest first.
#[derive(Default)]
pub(crate) struct Windows([VecDeque<Interval>; 4]);

impl Windows {
    /// Adds the requests in `batches`, which were counted from the time `start` on.
    pub(crate) fn add(&mut self, batches: &[Batch], start: Instant) {
        let new = Interval::of(batches);
        for (intervals, seconds) in self.0.iter_mut().zip(WINDOW_SECONDS) {
            // Which interval a time falls into, counted from the start of the clock.
            let number = |at: Instant| at.since_start().as_secs() * u64::from(INTERVALS) / seconds;
            if intervals
                .front()
                .is_none_or(|newest| number(newest.start) < number(start))
            {
                intervals.retain(|old| number(old.start) + u64::from(INTERVALS) > number(start));
                intervals.iter_mut().for_each(Interval::trim);
                intervals.push_front(Interval {
                    start,
                    ..Interval::default()
                });
            }
            intervals[0].merge(&new);
        }
    }

    /// The totals of the shortest window, per second. `end` is when the latest batches were collected.
    pub(crate) fn rates(&self, end: Instant) -> Counts<f64> {
        let intervals = &self.0[Window::Seconds as usize];
        let period = end.saturating_since(intervals.back().map_or(end, |oldest| oldest.start));
        let seconds = period.as_secs_f64().max(1.0);
        intervals.iter().fold(Counts::default(), |rates, interval| {
            rates.zip(interval.total, |rate: f64, count| rate + count as f64 / seconds)
        })
    }

    /// Sums up a window. `end` is when the latest batches were collected.
    pub(crate) fn traffic(&self, window: Window, end: Instant) -> Traffic {
        let intervals = &self.0[window as usize];
        let mut total = Counts::default();
        let mut latency = <[Latency; 2]>::default();
        for interval in intervals {
            total.add(interval.total);
            add_latencies(&mut latency, &interval.latency);
        }
        let clients = Top::<_, ROWS>::of(intervals.iter().flat_map(|interval| interval.clients.rows()));
        let prefixes = Top::<_, ROWS>::of(intervals.iter().flat_map(|interval| interval.prefixes.rows()));
        let pairs = Top::<_, ROWS>::of(intervals.iter().flat_map(|interval| interval.pairs.rows()));
        Traffic {
            period: end.saturating_since(intervals.back().map_or(end, |oldest| oldest.start)),
            total,
            clients: clients
                .rows()
                .map(|(client, counts)| (Client::clone(client), counts))
                .collect(),
            prefixes: prefixes
                .rows()
                .map(|(prefix, counts)| (prefix.to_vec(), counts))
                .collect(),
            pairs: pairs
                .rows()
                .map(|((prefix, client), counts)| (Client::clone(client), prefix.to_vec(), counts))
                .collect(),
            latency: latency.map(Latency::mean),
        }
    }
}
