//! The control: a story that etcd understands is also played on etcd, and our clients must not fare worse than its.

use std::fmt::Write;

use crate::observer::{MEASURES, Measures};

/// After how many runs of each program we compare them. Timing is noisy, so a difference only counts as a fault if the
/// medians show it every time.
pub const RUNS: [usize; 3] = [1, 3, 5];

/// What the clients saw in each run and round.
#[derive(Default)]
pub struct Comparison {
    pub ours: Vec<Vec<Measures>>,
    pub etcd: Vec<Vec<Measures>>,
}

impl Comparison {
    /// Returns the name of a measure in which we are worse than etcd, and the round in which we are.
    pub fn regression(&self) -> Option<(&'static str, usize)> {
        (0..self.ours[0].len()).find_map(|round| {
            let (ours, etcd) = (medians(&self.ours, round), medians(&self.etcd, round));
            let mut measures = MEASURES.into_iter().zip(ours.into_iter().zip(etcd));
            measures.find_map(|((name, slack, percent), (ours, etcd))| {
                (ours > etcd + slack + etcd * percent / 100).then_some((name, round))
            })
        })
    }

    /// A table of the medians, with a line for each of the story's `rounds`.
    pub fn table(&self, rounds: &[String]) -> String {
        let mut text = format!(
            "\n    etcd / Mainstay, median of {}:\n    {:^13} {:^13} {:^13} {:^13}",
            self.ours.len(),
            "failed",
            "pause (ms)",
            "late",
            "oldest"
        );
        for (round, steps) in rounds.iter().enumerate() {
            text.push_str("\n   ");
            for (etcd, ours) in medians(&self.etcd, round)
                .into_iter()
                .zip(medians(&self.ours, round))
            {
                let _ = write!(text, " {etcd:>5} / {ours:<5}");
            }
            let _ = write!(text, " {steps}");
        }
        text
    }
}

fn medians(runs: &[Vec<Measures>], round: usize) -> Measures {
    std::array::from_fn(|measure| {
        let mut values = Vec::from_iter(runs.iter().map(|run| run[round][measure]));
        values.sort_unstable();
        values[values.len() / 2]
    })
}
