//! The command `check`: measures what a cluster can sustain. `perf` writes at a fixed rate for a minute. `datascale`
//! writes a fixed number of keys and measures the memory of the member. Both delete their keys at the end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use api::error::Status;
use api::etcdserverpb as pb;
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc};
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::context::{Context, decode};
use crate::flags::{Command, Flag, Kind, command, flag, switch};
use crate::screen::count_up;
use crate::text::quote;
use crate::{EXIT_BAD_FEATURE, EXIT_ERROR, EXIT_INVALID_INPUT, Failure};
use client::Client;
use client::prefix_end;
use types::Revision;

pub(crate) const PERF: Command = command(
    &["check", "perf"],
    "[options]",
    "Writes at a fixed rate for a minute, and reports whether the cluster keeps up",
)
.flags(&[
    LOAD,
    flag(
        "prefix",
        Kind::Text,
        "/etcdctl-check-perf/",
        "Prefix for the test keys, which are deleted afterwards",
    ),
    COMPACT,
    DEFRAG,
]);
pub(crate) const DATASCALE: Command = command(
    &["check", "datascale"],
    "[options]",
    "Writes many test keys, and reports how much memory the member needs for them",
)
.flags(&[
    LOAD,
    flag(
        "prefix",
        Kind::Text,
        "/etcdctl-check-datascale/",
        "Prefix for the test keys, which are deleted afterwards",
    ),
    COMPACT,
    DEFRAG,
]);

const LOAD: Flag = flag(
    "load",
    Kind::Text,
    "s",
    "Size of the workload: s, m, l or xl. Larger workloads use more clients and write more",
);
const COMPACT: Flag = switch(
    "auto-compact",
    "After the test, compact the history of all keys up to the latest revision",
);
const DEFRAG: Flag = switch(
    "auto-defrag",
    "After the test, defragment the members in --endpoints",
);

/// How much a check writes (etcd: etcdctl/ctlv3/command/check.go).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Load {
    clients: usize,
    /// Writes per second for `perf`, number of keys for `datascale`.
    limit: u32,
}

/// The `(clients, limit)` pairs of the small, medium, large and extra-large loads.
const PERF_LOADS: [(usize, u32); 4] = [(50, 150), (200, 1000), (500, 8000), (1000, 15_000)];
const DATASCALE_LOADS: [(usize, u32); 4] =
    [(50, 10_000), (200, 100_000), (500, 1_000_000), (1000, 3_000_000)];
const PERF_SECONDS: u32 = 60;
/// Timeout for deleting the test keys, and for the compaction afterwards.
const CLEANUP_MAX: Duration = Duration::from_secs(30);
/// To pass, `check perf` must exceed this fraction of the target write rate.
const RATE_SHARE_MIN: f64 = 0.9;
const SLOWEST_MAX: f64 = 0.5;
const STDDEV_MAX: f64 = 0.1;

fn load(name: &str, loads: &[(usize, u32); 4]) -> Result<Load, Failure> {
    let at = match name {
        "s" | "small" => 0,
        "m" | "medium" => 1,
        "l" | "large" => 2,
        "xl" | "xLarge" => 3,
        _ => {
            return Err(Failure::new(
                EXIT_BAD_FEATURE,
                format!("unknown load option {name}"),
            ));
        }
    };
    let (clients, limit) = loads[at];
    Ok(Load { clients, limit })
}

/// The results of the writes.
#[derive(Debug, Default)]
struct Outcome {
    /// The latency of each successful write, in seconds.
    took: Vec<f64>,
    errors: BTreeMap<String, usize>,
}

impl Outcome {
    fn take(&mut self, took: Duration, result: Result<Bytes, Status>) {
        match result {
            Ok(_) => self.took.push(took.as_secs_f64()),
            Err(status) => *self.errors.entry(Failure::from(status).text).or_default() += 1,
        }
    }

    fn slowest(&self) -> f64 {
        self.took.iter().copied().fold(0.0, f64::max)
    }

    fn stddev(&self) -> f64 {
        let count = self.took.len() as f64;
        let average = self.took.iter().sum::<f64>() / count;
        let deviations = self.took.iter().map(|took| (took - average).powi(2));
        (deviations.sum::<f64>() / count).sqrt()
    }

    fn say_errors(&self) {
        say!("FAIL: too many errors");
        for (error, count) in &self.errors {
            say!("FAIL: ERROR({error}) -> {count}");
        }
    }
}

/// Generates a unique key for a write. After `prefix` comes a random number, padded with zeros to `length` bytes.
fn random_key(prefix: &str, length: usize) -> Bytes {
    let mut key = Vec::with_capacity(prefix.len() + length);
    key.extend_from_slice(prefix.as_bytes());
    // A varint starts with the number's low bits, so the keys differ right from the first byte after the prefix.
    prost::encoding::encode_varint(fastrand::u64(..) >> 1, &mut key);
    key.resize(prefix.len() + length, 0);
    key.into()
}

/// One run of a check: its clients, and the prefix, key length and value that they write with.
struct Run {
    clients: Vec<Rc<Client>>,
    prefix: String,
    value: Bytes,
    key_bytes: usize,
}

impl Run {
    /// Connects all clients. Fails if there are keys with the prefix.
    async fn begin(context: &Context, load: Load, delete: &str) -> Result<Run, Failure> {
        let prefix = context.parsed.text("prefix").to_string();
        let mut clients = Vec::with_capacity(load.clients);
        for _ in 0..load.clients {
            clients.push(Rc::new(context.connect().await?));
        }
        let request = pb::RangeRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: prefix_end(prefix.as_bytes()).into(),
            limit: 1,
            ..Default::default()
        };
        let answer = clients[0].unary("/etcdserverpb.KV/Range", &request).await?;
        let found: pb::RangeResponse = decode(&answer)?;
        if !found.kvs.is_empty() {
            return Err(Failure::new(
                EXIT_INVALID_INPUT,
                format!(
                    "prefix {} has keys. Delete with {delete} first",
                    quote(prefix.as_bytes())
                ),
            ));
        }
        Ok(Run {
            clients,
            prefix,
            value: Bytes::new(),
            key_bytes: 0,
        })
    }

    /// Runs the writes. `feed` produces put requests, which arrive through `requests`, and all clients send them
    /// concurrently until that channel is closed. Calls `step` after each write.
    async fn write(
        &self,
        feed: impl Future<Output = ()>,
        requests: mpsc::Receiver<pb::PutRequest>,
        step: impl Fn() + 'static,
    ) -> Outcome {
        let requests = Rc::new(Mutex::new(requests));
        let step = Rc::new(step);
        let outcome = Rc::new(RefCell::new(Outcome::default()));
        let workers = LocalSet::new();
        for client in &self.clients {
            let client = client.clone();
            let requests = requests.clone();
            let outcome = outcome.clone();
            let step = step.clone();
            workers.spawn_local(async move {
                loop {
                    let next = requests.lock().await.recv().await;
                    let Some(put) = next else { return };
                    let start = Instant::now();
                    let result = client.unary("/etcdserverpb.KV/Put", &put).await;
                    outcome.borrow_mut().take(start.elapsed(), result);
                    step();
                }
            });
        }
        workers.run_until(feed).await;
        // The workers end when the channel is empty and closed.
        workers.await;
        outcome.take()
    }

    fn put(&self) -> pb::PutRequest {
        pb::PutRequest {
            key: random_key(&self.prefix, self.key_bytes),
            value: self.value.clone(),
            ..Default::default()
        }
    }

    /// Deletes the keys of the check. Returns the revision of the deletion.
    async fn clean_up(&self) -> Result<Revision, Failure> {
        let request = pb::DeleteRangeRequest {
            key: Bytes::copy_from_slice(self.prefix.as_bytes()),
            range_end: prefix_end(self.prefix.as_bytes()).into(),
            ..Default::default()
        };
        crate::context::within(CLEANUP_MAX, async {
            let answer = self.clients[0]
                .unary("/etcdserverpb.KV/DeleteRange", &request)
                .await?;
            let deleted: pb::DeleteRangeResponse = decode(&answer)?;
            Ok(Revision(deleted.header.unwrap_or_default().revision))
        })
        .await
    }

    /// Compacts and defragments if `--auto-compact` and `--auto-defrag` say so.
    async fn shrink(&self, context: &Context, revision: Option<Revision>) -> Result<(), Failure> {
        if let Some(revision) = revision.filter(|_| context.parsed.is("auto-compact")) {
            say!("Compacting with revision {revision}");
            let request = pb::CompactionRequest {
                revision: revision.0,
                physical: true,
            };
            crate::context::within(CLEANUP_MAX, async {
                Ok(self.clients[0]
                    .unary("/etcdserverpb.KV/Compact", &request)
                    .await?)
            })
            .await?;
            say!("Compacted with revision {revision}");
        }
        if context.parsed.is("auto-defrag") {
            for endpoint in context.endpoints() {
                let shown = quote(endpoint.as_bytes());
                say!("Defragmenting {shown}");
                let client = context.connect_to(vec![endpoint]).await?;
                let path = "/etcdserverpb.Maintenance/Defragment";
                crate::context::within(CLEANUP_MAX, async {
                    Ok(client.unary(path, &pb::DefragmentRequest {}).await?)
                })
                .await?;
                say!("Defragmented {shown}");
            }
        }
        Ok(())
    }
}

pub(crate) async fn perf(context: &Context) -> Result<(), Failure> {
    let load = load(context.parsed.text("load"), &PERF_LOADS)?;
    let prefix = context.parsed.text("prefix");
    let mut run = Run::begin(context, load, &format!("'etcdctl del --prefix {prefix}'")).await?;
    (run.key_bytes, run.value) = (256, vec![0; 1024].into());
    let start = Instant::now();
    let (sender, requests) = mpsc::channel(load.clients);
    let end = start + Duration::from_secs(u64::from(PERF_SECONDS));
    let feed = async {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / load.limit);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Burst);
        loop {
            let tick = ticks.tick().await;
            if tick >= end || Instant::now() >= end || sender.send(run.put()).await.is_err() {
                break;
            }
        }
        drop(sender);
    };
    let shown = async {
        for second in 1..=PERF_SECONDS {
            tokio::time::sleep_until(start + Duration::from_secs(u64::from(second))).await;
            count_up(second, PERF_SECONDS);
        }
    };
    let written = async {
        let outcome = run.write(feed, requests, || {}).await;
        (outcome, start.elapsed())
    };
    let signal = super::lock::signal()?;
    let ((outcome, took), ()) = tokio::select! {
        done = async { tokio::join!(written, shown) } => done,
        _ = signal => {
            run.clean_up().await?;
            return Err(Failure::new(EXIT_ERROR, "interrupted; the keys of the check are deleted"));
        }
    };
    let revision = match run.clean_up().await {
        Ok(revision) => Some(revision),
        Err(failure) => {
            say!(
                "FAIL: Cleanup failed during key deletion: ERROR({})",
                failure.text
            );
            None
        }
    };
    run.shrink(context, revision).await?;
    judge(&outcome, took, load.limit)
}

/// Prints whether the measured throughput and latencies pass the check's thresholds. Fails if any of them doesn't, or
/// if a write has failed.
fn judge(outcome: &Outcome, took: Duration, limit: u32) -> Result<(), Failure> {
    let mut good = outcome.errors.is_empty();
    if !good {
        outcome.say_errors();
    }
    let rate = outcome.took.len() as f64 / took.as_secs_f64();
    if rate / f64::from(limit) <= RATE_SHARE_MIN {
        say!("FAIL: Throughput too low: {} writes/s", rate as u64 + 1);
        good = false;
    } else {
        say!("PASS: Throughput is {} writes/s", rate as u64 + 1);
    }
    let slowest = outcome.slowest();
    if slowest > SLOWEST_MAX {
        say!("Slowest request took too long: {slowest:.6}s");
        good = false;
    } else {
        say!("PASS: Slowest request took {slowest:.6}s");
    }
    let stddev = outcome.stddev();
    if stddev > STDDEV_MAX {
        say!("Stddev too high: {stddev:.6}s");
        good = false;
    } else {
        say!("PASS: Stddev is {stddev:.6}s");
    }
    match good {
        true => {
            say!("PASS");
            Ok(())
        }
        false => {
            say!("FAIL");
            Err(Failure::new(EXIT_ERROR, ""))
        }
    }
}

pub(crate) async fn datascale(context: &Context) -> Result<(), Failure> {
    let load = load(context.parsed.text("load"), &DATASCALE_LOADS)?;
    let prefix = context.parsed.text("prefix");
    let mut run = Run::begin(context, load, &format!("etcdctl del --prefix {prefix}")).await?;
    (run.key_bytes, run.value) = (512, vec![0; 512].into());
    let before = memory(context, "before").await?;
    say!(
        "Start data scale check for work load [{} key-value pairs, {} bytes per key-value, {} concurrent clients].",
        load.limit,
        run.key_bytes + run.value.len(),
        load.clients
    );
    let (sender, requests) = mpsc::channel(load.clients);
    let feed = async {
        for _ in 0..load.limit {
            if sender.send(run.put()).await.is_err() {
                break;
            }
        }
        drop(sender);
    };
    let written = Cell::new(0u32);
    let step = move || {
        written.set(written.get() + 1);
        if written.get().is_multiple_of(1000) || written.get() == load.limit {
            count_up(written.get(), load.limit);
        }
    };
    let outcome = run.write(feed, requests, step).await;
    let after = memory(context, "after").await?;
    let revision = run.clean_up().await?;
    run.shrink(context, Some(revision)).await?;
    if !outcome.errors.is_empty() {
        outcome.say_errors();
        return Err(Failure::new(EXIT_ERROR, ""));
    }
    say!(
        "PASS: Approximate system memory used : {:.2} MB.",
        (after - before) / (1 << 20) as f64
    );
    Ok(())
}

/// Reads the resident memory of the first endpoint, in bytes, from its metrics.
async fn memory(context: &Context, when: &str) -> Result<f64, Failure> {
    const NAME: &str = "process_resident_memory_bytes";
    let endpoint = context.endpoints().into_iter().next().unwrap_or_default();
    let config = context.config(vec![endpoint]);
    let page = async { Ok(client::page::get(&config, "/metrics").await?) };
    let found = match crate::context::within(context.timeout(), page).await {
        Ok(page) => page
            .lines()
            .find_map(|line| line.strip_prefix(NAME)?.trim().parse().ok()),
        Err(failure) => {
            say!("fetch error: {}", failure.text);
            None
        }
    };
    found.ok_or_else(|| {
        say!("FAIL: Could not read process_resident_memory_bytes {when} the put operations.");
        Failure::new(EXIT_ERROR, "")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_have_names() {
        let of = |name| load(name, &PERF_LOADS);
        assert_eq!(of("s"), of("small"));
        assert_eq!(
            of("xLarge"),
            Ok(Load {
                clients: 1000,
                limit: 15_000
            })
        );
        assert_eq!(
            of("huge"),
            Err(Failure::new(EXIT_BAD_FEATURE, "unknown load option huge"))
        );
    }

    #[test]
    fn keys_have_the_given_length_and_differ() {
        let one = random_key("p/", 256);
        let other = random_key("p/", 256);
        assert_eq!((one.len(), &one[..2]), (258, &b"p/"[..]));
        assert_ne!(one, other);
    }

    #[test]
    fn slow_or_failed_writes_fail_the_check() {
        let outcome = |took: &[f64]| Outcome {
            took: took.to_vec(),
            ..Default::default()
        };
        let second = Duration::from_secs(1);
        assert_eq!(judge(&outcome(&[0.1; 10]), second, 10), Ok(()));
        assert!(judge(&outcome(&[0.1; 9]), second, 10).is_err());
        assert!(judge(&outcome(&[0.6; 10]), second, 10).is_err());
        assert!(judge(&outcome(&[0.0, 0.4, 0.0, 0.4]), second, 4).is_err());
        let mut failed = outcome(&[0.1; 10]);
        failed.errors.insert("no".into(), 1);
        assert!(judge(&failed, second, 10).is_err());
    }
}
