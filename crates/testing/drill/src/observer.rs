//! The clients whose experience the control compares. Unlike the client in `client.rs`, they send requests at a fixed
//! rate, whether or not earlier ones have been answered, so a failover meets as many requests in either program.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::client::{decode, encode, number, padding, post};

/// The time between two requests, which go to the machines in turn.
const INTERVAL: Duration = Duration::from_millis(20);

/// What the clients saw in one round of a story. In every measure, less is better.
pub type Measures = [u64; 4];

/// The name of each measure, and by how much it may exceed etcd's, in its own unit and in percent. Two runs of etcd differ
/// by about that much.
pub const MEASURES: [(&str, u64, u64); 4] = [
    ("failed requests", 2, 15),
    ("longest pause in writes (ms)", 400, 15),
    ("writes that took effect late", 2, 15),
    ("oldest readable revision", 0, 0),
];

struct Request {
    id: usize,
    is_write: bool,
    sent: Instant,
    ended: Instant,
    /// The revision in the response, unless the request has failed.
    revision: Option<u64>,
}

pub struct Observer {
    addresses: Vec<String>,
    requests: Arc<Mutex<Vec<Request>>>,
    must_stop: Arc<AtomicBool>,
    sender: Option<JoinHandle<()>>,
    /// When each round began.
    rounds: Vec<Instant>,
}

impl Observer {
    pub fn start(addresses: Vec<String>) -> Observer {
        let (requests, must_stop) = (Arc::<Mutex<Vec<_>>>::default(), Arc::<AtomicBool>::default());
        let shared = (addresses.clone(), requests.clone(), must_stop.clone());
        let sender = thread::spawn(move || {
            let (addresses, requests, must_stop) = (&shared.0, &shared.1, &shared.2);
            thread::scope(|scope| {
                for id in (0..).take_while(|_| !must_stop.load(Ordering::Relaxed)) {
                    scope.spawn(move || {
                        let request = send(&addresses[id % addresses.len()], id);
                        requests.lock().expect("no client panics").extend(request);
                    });
                    sleep(INTERVAL);
                }
            });
        });
        Observer {
            addresses,
            requests,
            must_stop,
            sender: Some(sender),
            rounds: Vec::new(),
        }
    }

    pub fn begin_round(&mut self) {
        self.rounds.push(Instant::now());
    }

    /// Ends the last round, and waits for the outstanding responses.
    pub fn stop(&mut self) {
        self.begin_round();
        self.must_stop.store(true, Ordering::Relaxed);
        self.sender
            .take()
            .expect("it runs")
            .join()
            .expect("no client panics");
    }

    /// Returns what the clients have seen in each round. The cluster must be serving.
    pub fn measure(&self) -> Vec<Measures> {
        let requests = self.requests.lock().expect("no client panics");
        let stored = conformance::eventually("a list of the writes", || stored(&self.addresses[0]));
        let oldest = self
            .addresses
            .iter()
            .map(|address| oldest_revision(address))
            .max();
        let acked = Vec::from_iter(requests.iter().filter(|it| it.is_write && it.revision.is_some()));
        // A client that is told of a failure may write a newer value, which the failed write must not replace.
        let is_late = |write: &&&Request| {
            let is_overtaken = |newer: &&Request| newer.revision < stored.get(&write.id).copied();
            acked
                .iter()
                .filter(|newer| newer.sent > write.ended)
                .any(is_overtaken)
        };
        let measure = |round: &[Instant]| {
            let span = round[0]..round[1];
            let failed = Vec::from_iter(
                requests
                    .iter()
                    .filter(|it| span.contains(&it.sent) && it.revision.is_none()),
            );
            let pause = longest_pause(acked.iter().map(|it| it.sent..it.ended), &span);
            let late = Vec::from_iter(failed.iter().filter(is_late));
            for Request { id, sent, ended, .. } in &late {
                let address = &self.addresses[id % self.addresses.len()];
                let (sent, ended) = (*sent - span.start, *ended - span.start);
                eprintln!(
                    "request {id} through {address} took effect late. It lasted from {sent:.1?} to {ended:.1?} of its round"
                );
            }
            [
                failed.len() as u64,
                pause.as_millis() as u64,
                late.len() as u64,
                oldest.unwrap_or_default(),
            ]
        };
        self.rounds.windows(2).map(measure).collect()
    }
}

/// The longest time within `round` that passed before any *new* write succeeded. Each of `writes` lasts from a request to
/// its acknowledgement. The gaps between acknowledgements wouldn't do, because a member with a backlog goes on
/// acknowledging old writes while its cluster has no leader.
fn longest_pause(writes: impl Iterator<Item = Range<Instant>>, round: &Range<Instant>) -> Duration {
    let mut writes = Vec::from_iter(writes.filter(|write| round.contains(&write.start)));
    writes.sort_by_key(|write| write.start);
    let (mut longest, mut next_success) = (Duration::ZERO, round.end);
    for write in writes.iter().rev() {
        longest = longest.max(next_success - write.start);
        next_success = next_success.min(write.end);
    }
    longest.max(next_success - round.start)
}

/// Every fourth request is a linearizable read. Returns `None` if no member is listening, because a real client would
/// move on to its next endpoint.
fn send(address: &str, id: usize) -> Option<Request> {
    let (is_write, sent) = (id % 4 != 3, Instant::now());
    let key = encode(&format!("observed/{id}"));
    let response = match is_write {
        true => post(
            address,
            "kv/put",
            &json!({"key": key, "value": encode(padding(id as u64))}),
        ),
        false => post(address, "kv/range", &json!({"key": key})),
    };
    let revision = match response {
        Ok(response) => number(&response["header"]["revision"]),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return None,
        Err(error) => {
            eprintln!(
                "request {id} through {address} failed after {:.1?}: {error}",
                sent.elapsed()
            );
            None
        }
    };
    Some(Request {
        id,
        is_write,
        sent,
        ended: Instant::now(),
        revision,
    })
}

/// The revision at which each write last took effect.
fn stored(address: &str) -> Option<BTreeMap<usize, u64>> {
    let range = json!({"key": encode("observed/"), "range_end": encode("observed0"), "keys_only": true});
    let entry = |pair: &Value| {
        let id = decode(&pair["key"])?.strip_prefix("observed/")?.parse().ok()?;
        Some((id, number(&pair["mod_revision"])?))
    };
    post(address, "kv/range", &range).ok()?["kvs"]
        .as_array()?
        .iter()
        .map(entry)
        .collect()
}

/// Bisects for the first revision that hasn't been compacted.
fn oldest_revision(address: &str) -> u64 {
    let (mut compacted, mut readable) = (0, 1 << 32);
    while readable - compacted > 1 {
        let middle = u64::midpoint(compacted, readable);
        let range = json!({"key": encode("origin"), "revision": middle, "serializable": true});
        match post(address, "kv/range", &range) {
            Err(error) if error.to_string().contains("compacted") => compacted = middle,
            _ => readable = middle,
        }
    }
    readable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_only_ends_when_a_new_write_succeeds() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (writes, expected) in [
            (vec![], 10),
            (vec![(1, 1), (8, 8)], 7),
            // The backlog doesn't shorten the pause.
            (vec![(1, 3), (1, 5), (8, 8)], 7),
            // Nor does one slow write make a pause.
            (vec![(1, 9), (3, 3), (6, 6), (9, 9)], 3),
        ] {
            let spans = writes.iter().map(|(sent, ended)| at(*sent)..at(*ended));
            assert_eq!(
                longest_pause(spans, &(at(0)..at(10))).as_secs(),
                expected,
                "{writes:?}"
            );
        }
    }
}
