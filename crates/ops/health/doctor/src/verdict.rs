//! Sums up a cluster's health. This is the only verdict: `status`, `doctor` and the console all display it.
//!
//! The verdict follows from the findings, so there is no unhealthy state that `doctor` can't explain. Each finding has an
//! [`Impact`], and an error has one unless it is about a chosen setting or a measurement of the load.

use serde::Serialize;

use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Impact};

/// Whether a cluster does its job, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Every member that the cluster should have accepts writes, and nothing is about to change that.
    #[default]
    Healthy,
    /// The cluster accepts writes, but not through every member, or it needs attention soon.
    Degraded,
    /// None of the members that we can reach accepts writes, or they belong to separate clusters.
    Unavailable,
}

impl Health {
    /// The word that people see.
    pub fn word(self) -> &'static str {
        match self {
            Health::Healthy => "Healthy",
            Health::Degraded => "Degraded",
            Health::Unavailable => "Unavailable",
        }
    }
}

/// A cluster's health, and the reasons for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The health.
    pub health: Health,
    /// One short sentence for each reason, the worst first. It is empty if the cluster is healthy. The sentences name
    /// nothing but members and endpoints, so any user may see them.
    pub problems: Vec<String>,
}

impl Verdict {
    /// Judges a cluster by its findings.
    pub(crate) fn new<'a>(cluster: &Cluster, findings: impl Iterator<Item = &'a Finding>) -> Verdict {
        let mut causes = Vec::from_iter(findings.filter(|it| it.impact > Impact::None));
        causes.sort_by_key(|finding| std::cmp::Reverse(finding.impact));
        let health = match causes.first().map(|finding| finding.impact) {
            None => Health::Healthy,
            Some(Impact::Outage) => Health::Unavailable,
            Some(_) if has_too_many_refusals(cluster) => Health::Unavailable,
            Some(_) => Health::Degraded,
        };
        let mut problems: Vec<String> = Vec::new();
        for Finding { summary, .. } in causes {
            if !problems.contains(summary) {
                problems.push(summary.clone());
            }
        }
        Verdict { health, problems }
    }
}

/// Whether the members that refuse writes, each for a reason of its own, add up to an outage.
fn has_too_many_refusals(cluster: &Cluster) -> bool {
    let responding = cluster.running().map(|(member, _)| member);
    let serving = Vec::from_iter(responding.filter(|member| !member.awaits_promotion()));
    let all_refuse = !serving.is_empty() && serving.into_iter().all(Member::refuses_writes);
    let able = cluster
        .voters()
        .filter(|member| member.is_up() && !member.refuses_writes());
    let lacks_quorum = cluster.voters().any(Member::refuses_writes) && able.count() < cluster.majority();
    all_refuse || (lacks_quorum && !cluster.has_journal)
}
