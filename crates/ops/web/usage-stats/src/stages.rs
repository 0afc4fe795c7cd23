//! Breaks the latency of requests down into the stages that they go through.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One of the steps that a request goes through in the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The time until this member's WAL has synced the entry.
    Wal,
    /// The time from the local WAL sync until the entry is committed. It is spent on the network and on the disks of
    /// other members.
    Replication,
    /// The time from the entry's commit until it is applied.
    Apply,
    /// The time from applying the entry until the front thread has the response.
    Respond,
    /// The time that a linearizable read waits for the leader's read index, and for that index to be applied.
    ReadIndex,
    /// Reading keys and encoding the response.
    Read,
    /// The entire duration of a request that can't be broken down into the other stages, such as one that timed out.
    Waiting,
}

/// Each stage with its name and label, in the order of the enum's variants.
const STAGES: [(Stage, &str, &str); 7] = [
    (Stage::Wal, "wal", "WAL sync"),
    (Stage::Replication, "replication", "Replication"),
    (Stage::Apply, "apply", "Apply"),
    (Stage::Respond, "respond", "Response"),
    (Stage::ReadIndex, "read_index", "Read index"),
    (Stage::Read, "read", "Read"),
    (Stage::Waiting, "waiting", "Waiting"),
];

impl Stage {
    /// The name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        STAGES[self as usize].1
    }

    /// The name for people.
    pub fn label(self) -> &'static str {
        STAGES[self as usize].2
    }
}

/// A duration for each stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stages([Duration; STAGES.len()]);

impl Stages {
    pub(crate) fn of(parts: &[(Stage, Duration)]) -> Stages {
        let mut stages = Stages::default();
        for (stage, took) in parts {
            stages.0[*stage as usize] = *took;
        }
        stages
    }

    /// The stages with a nonzero duration, in the order in which a request passes through them.
    pub fn iter(&self) -> impl Iterator<Item = (Stage, Duration)> + use<> {
        let all = STAGES.into_iter().map(|(stage, ..)| stage).zip(self.0);
        all.filter(|(_, took)| !took.is_zero())
    }

    /// The time of one stage.
    pub fn get(&self, stage: Stage) -> Duration {
        self.0[stage as usize]
    }

    /// The sum of all stages.
    pub fn total(&self) -> Duration {
        self.0.into_iter().fold(Duration::ZERO, Duration::saturating_add)
    }
}

/// The total latency of many requests, estimated from samples.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latency {
    /// The number of requests that the samples stand for.
    pub requests: u64,
    /// The sum of their times.
    pub sum: Stages,
}

impl Latency {
    /// Adds a sample that stands for `requests` requests.
    pub(crate) fn add_sample(&mut self, stages: Stages, requests: u32) {
        self.add(&Latency {
            requests: requests.into(),
            sum: Stages(stages.0.map(|took| took.saturating_mul(requests))),
        });
    }

    fn add(&mut self, other: &Latency) {
        self.requests += other.requests;
        for (sum, took) in self.sum.0.iter_mut().zip(other.sum.0) {
            *sum = sum.saturating_add(took);
        }
    }

    pub(crate) fn mean(self) -> Stages {
        Stages(self.sum.0.map(|sum| sum.div_f64(self.requests.max(1) as f64)))
    }
}

/// Adds `others` to `sums`, element by element. Each array holds one latency for writes and one for reads.
pub(crate) fn add_latencies(sums: &mut [Latency; 2], others: &[Latency; 2]) {
    sums.iter_mut()
        .zip(others)
        .for_each(|(sum, other)| sum.add(other));
}
