//! The control: a story that etcd understands is also played on etcd, and our clients must not fare worse than its.

use std::fmt::Write;
use std::time::Duration;

use crate::observer::{MEASURES, Measures};

/// After how many runs of each program we compare them. Timing is noisy, so a difference only counts as a fault if the
/// [averages] show it every time.
pub const RUNS: [usize; 5] = [1, 3, 5, 10, 15];

/// How much longer the faults last in this repetition of a story, for both programs. The kernel retries a connection after
/// whole seconds, and what becomes of the queued writes depends on whether a retry just misses the end of a fault. Without
/// this, every run could repeat the same luck. The steps of 0.618 s spread any number of runs evenly over a second.
pub fn extra_time(repetition: usize) -> Duration {
    Duration::from_millis(repetition as u64 * 618 % 1000)
}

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
            let (ours, etcd) = (averages(&self.ours, round), averages(&self.etcd, round));
            let mut measures = MEASURES.into_iter().zip(ours.into_iter().zip(etcd));
            measures.find_map(|((name, slack, percent), (ours, etcd))| {
                (ours > etcd + slack + etcd * percent / 100).then_some((name, round))
            })
        })
    }

    /// A table of the averages, with a line for each of the story's `rounds`.
    pub fn table(&self, rounds: &[String]) -> String {
        let mut text = format!(
            "\n    etcd / Mainstay, average of {}:\n    {:^13} {:^13} {:^13} {:^13}",
            self.ours.len(),
            "failed",
            "pause (ms)",
            "late",
            "oldest"
        );
        for (round, steps) in rounds.iter().enumerate() {
            text.push_str("\n   ");
            for (etcd, ours) in averages(&self.etcd, round)
                .into_iter()
                .zip(averages(&self.ours, round))
            {
                let _ = write!(text, " {etcd:>5} / {ours:<5}");
            }
            let _ = write!(text, " {steps}");
        }
        text
    }
}

/// The means without the best and the worst run. A median wouldn't settle if a fault causes an election in about half of the
/// runs, and a plain mean would never recover from one stall of the machine.
fn averages(runs: &[Vec<Measures>], round: usize) -> Measures {
    std::array::from_fn(|measure| {
        let mut values = Vec::from_iter(runs.iter().map(|run| run[round][measure]));
        values.sort_unstable();
        let kept = match &values[..] {
            [_, middle @ .., _] if !middle.is_empty() => middle,
            all => all,
        };
        kept.iter().sum::<u64>() / kept.len() as u64
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regression_has_to_show_in_the_average() {
        let runs = |failed: &[u64]| failed.iter().map(|failed| vec![[*failed, 0, 0, 1]]).collect();
        for (ours, etcd, is_worse) in [
            (&[3][..], &[0][..], true),
            (&[900, 0, 0], &[0, 0, 0], false),
            (&[20, 20, 0, 0, 0], &[0, 0, 0, 0, 0], true),
            (&[10, 10, 10, 0, 0], &[20, 20, 0, 0, 0], false),
        ] {
            let comparison = Comparison {
                ours: runs(ours),
                etcd: runs(etcd),
            };
            assert_eq!(comparison.regression().is_some(), is_worse, "{ours:?}");
        }
    }
}
