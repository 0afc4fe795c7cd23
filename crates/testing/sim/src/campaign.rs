//! Progress of a campaign, which is a long series of seeds. The totals are saved as text, so that a later process can
//! resume where this one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::bursts::CAMPAIGN_SEED_MIN;
use crate::coverage::Counter;
use crate::simulation::Report;

/// A campaign is complete after this many client requests.
const REQUESTS_GOAL: u64 = 100_000_000;

const SEEDS: &str = "Seeds";
const FAULTS: &str = "Faults";
const SIMULATED: &str = "Simulated milliseconds";
const CPU: &str = "CPU milliseconds";
const FAILED: &str = "Failed seed";

/// The running totals of a campaign (a long series of seeds). In the saved text, each line holds a number and its name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Campaign {
    sums: BTreeMap<String, u64>,
    /// The seeds with a violation. A seed stays here until it passes.
    pub failed: BTreeSet<u64>,
}

impl Campaign {
    /// The seed with which the campaign continues.
    pub fn next_seed(&self) -> u64 {
        CAMPAIGN_SEED_MIN + self.sum(SEEDS)
    }

    /// Whether the clients have sent enough requests.
    pub fn is_complete(&self) -> bool {
        self.sum(Counter::Requests.text()) >= REQUESTS_GOAL
    }

    /// Adds a run.
    pub fn add_run(&mut self, report: &Report) {
        self.add(SEEDS, 1);
        self.add(FAULTS, report.faults.len() as u64);
        self.add(SIMULATED, report.time.as_millis() as u64);
        for (counter, count) in &report.counts {
            self.add(counter.text(), *count);
        }
        if report.violation.is_some() {
            self.failed.insert(report.seed);
        }
    }

    /// Adds the CPU time of some runs.
    pub fn add_cpu_time(&mut self, time: Duration) {
        self.add(CPU, time.as_millis() as u64);
    }

    /// The progress in one line.
    pub fn summary(&self) -> String {
        format!(
            "{} of {REQUESTS_GOAL} requests, {} seeds, {} faults, {} simulated hours, {} CPU minutes, failed seeds: {:?}",
            self.sum(Counter::Requests.text()),
            self.sum(SEEDS),
            self.sum(FAULTS),
            self.sum(SIMULATED) / 3_600_000,
            self.sum(CPU) / 60_000,
            self.failed
        )
    }

    fn sum(&self, name: &str) -> u64 {
        self.sums.get(name).copied().unwrap_or_default()
    }

    fn add(&mut self, name: &str, count: u64) {
        *self.sums.entry(name.to_owned()).or_default() += count;
    }
}

impl fmt::Display for Campaign {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.failed.iter().map(|seed| (FAILED, seed));
        let sums = self.sums.iter().map(|(name, sum)| (name.as_str(), sum));
        failed
            .chain(sums)
            .try_for_each(|(name, number)| writeln!(out, "{number:>12}  {name}"))
    }
}

impl FromStr for Campaign {
    type Err = String;

    fn from_str(text: &str) -> Result<Campaign, String> {
        let mut campaign = Campaign::default();
        for line in text.lines() {
            let parts = line.trim().split_once("  ");
            match parts.map(|(number, name)| (number.parse(), name)) {
                Some((Ok(seed), FAILED)) => _ = campaign.failed.insert(seed),
                Some((Ok(sum), name)) => campaign.add(name, sum),
                _ => return Err(format!("expected a number and a name, found {line:?}")),
            }
        }
        Ok(campaign)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_campaign_continues_from_its_text_and_keeps_its_failed_seeds() {
        let mut campaign = Campaign::default();
        for violation in [Some("a lost write".to_owned()), None] {
            assert!(!campaign.is_complete());
            campaign.add_run(&Report {
                seed: campaign.next_seed(),
                violation,
                counts: [(Counter::Requests, REQUESTS_GOAL / 2)].into(),
                ..Report::default()
            });
            campaign = campaign.to_string().parse().unwrap();
        }
        assert!(campaign.is_complete());
        assert_eq!(campaign.next_seed(), CAMPAIGN_SEED_MIN + 2);
        assert_eq!(campaign.failed, [CAMPAIGN_SEED_MIN].into());
        assert!("many  Seeds".parse::<Campaign>().is_err());
    }
}
