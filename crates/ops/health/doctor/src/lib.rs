//! Diagnoses a cluster: finds the problems that an operator should act on, and says what to do about each.
//!
//! This crate does no I/O. The caller collects facts into a [`Cluster`], and [`examine`] runs the checks on them and
//! returns a [`Report`] of [`Finding`]s with a [`Verdict`]. That separation lets `mainstay status`, `mainstay doctor`,
//! `GET /doctor` and the web console share the same checks and wording although they collect their facts differently, and
//! it lets tests describe a sick cluster as plain data. Most checks read only statuses and etcd's standard metrics, so
//! they work on members that run etcd too.
//!
//! - `checks` lists all checks and has one file per subject. Add new checks there.
//! - `facts`, `host`, `metrics` and `clock` define the input. The crate `doctor-host` collects the part that needs
//!   access to a member's machine.
//! - `finding` defines the output, and `verdict` sums it up.
//! - `migration` turns a report into the verdict of `migrate check`.
//! - `page` defines the format in which a member sends its facts to the command.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod checks;
mod clock;
mod facts;
mod finding;
mod host;
mod metrics;
mod migration;
mod page;
mod verdict;

pub use checks::{CHECKS, Check, DATA_DIFFERS_NAME, Scope, UNAVAILABLE_NAME, seconds_until_full, volatile};
pub use clock::ClockOffset;
pub use facts::{
    Certificate, Cluster, DIFFERING_KEYS_MAX, ForeignMember, Found, Hash, LocalSettings, Member, Migration,
    PeerSettings, RECOVERY_LEAP, SETTINGS, SWITCHES, Silence, Stranger, Usage,
};
pub use finding::{Finding, Impact, Severity, Step, split_ctl};
pub use host::{
    CertificateFile, Database, EarlierData, FileSystem, Files, Host, Journal, JournalHalt, JournalMember,
    OtherCluster, Preflight, Roster, RosterEntry, SetAside, Share, Space,
};
pub use metrics::{Buckets, Metrics, SOME_LEADER, Window};
pub use migration::{Assessment, Readiness, assess};
pub use page::{Access, EXAMINE_METHOD, Listed, NEW_BACKUP, PageFacts, TIMES_METHOD, UNFENCE_METHOD};
pub use verdict::{Health, Verdict};

/// The result of all checks.
#[derive(Debug, Default, serde::Serialize)]
pub struct Report {
    /// The health of the cluster. It means nothing for a member that isn't running.
    #[serde(flatten)]
    pub verdict: Verdict,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
    /// The number of checks that found nothing.
    pub passed: usize,
    /// The checks that could not run because facts were missing, such as a member's metrics.
    pub skipped: Vec<&'static str>,
    /// The findings that the operator has chosen to ignore.
    pub ignored: Vec<Finding>,
}

/// Runs all checks of a scope.
pub fn examine(cluster: &Cluster, scope: Scope) -> Report {
    let mut report = Report::default();
    for check in scope.checks(cluster.has_journal) {
        match (check.run)(cluster) {
            None => report.skipped.push(check.name),
            Some(found) if found.is_empty() => report.passed += 1,
            Some(found) => report
                .findings
                .extend(found.into_iter().map(|finding| check.claim(finding))),
        }
    }
    for finding in &mut report.findings {
        let kind = cluster.kind_of(&finding.member);
        finding.steps.iter_mut().for_each(|step| step.resolve(&kind));
        // Such a command would only time out. The `no-leader` check says how to regain a leader.
        if !cluster.has_quorum() {
            finding.steps.retain(|step| !step.changes_membership());
        }
    }
    report
        .findings
        .sort_by_key(|finding| std::cmp::Reverse((finding.severity, finding.impact)));
    (report.ignored, report.findings) = report
        .findings
        .drain(..)
        .partition(|finding| finding.check != checks::UNCHECKED_NAME && cluster.ignores(finding));
    report.verdict = Verdict::new(cluster, report.in_force());
    report
}

impl Report {
    /// The findings behind the verdict and the alerts. Ignoring a check accepts a risk, but doesn't bring a member back,
    /// so ignored findings count too if they are more than a risk.
    pub fn in_force(&self) -> impl Iterator<Item = &Finding> {
        let ignored = self
            .ignored
            .iter()
            .filter(|finding| finding.impact > Impact::Risk);
        self.findings.iter().chain(ignored)
    }

    /// Whether any member was checked only in part, or not at all.
    ///
    /// Members that run etcd can never be fully checked, so the operator can accept that by ignoring `runs-etcd`.
    /// Ignoring a member that is down doesn't make the report complete.
    pub fn is_incomplete(&self) -> bool {
        let has = |findings: &[Finding], check: &str| findings.iter().any(|finding| finding.check == check);
        checks::GAPS.iter().any(|check| has(&self.findings, check.name)) || has(&self.ignored, "member-down")
    }

    /// Combines findings that differ only in the member that they name, so that one cause is reported once.
    pub fn merged(mut self) -> Report {
        let key = |finding: &Finding| {
            let rest = finding
                .text
                .strip_prefix(&finding.member)
                .filter(|_| !finding.member.is_empty())?;
            Some((
                finding.check,
                finding.severity,
                rest.to_owned(),
                finding.steps.clone(),
            ))
        };
        let mut groups: Vec<(Finding, Vec<String>)> = Vec::new();
        for finding in self.findings {
            let own = key(&finding);
            match groups
                .iter_mut()
                .find(|(first, _)| own.is_some() && key(first) == own)
            {
                Some((_, others)) => others.push(finding.member),
                None => groups.push((finding, Vec::new())),
            }
        }
        let merge = |(mut finding, others): (Finding, Vec<String>)| {
            if !others.is_empty() {
                finding.text += &format!(" The same applies to {}.", others.join(" and "));
            }
            finding
        };
        self.findings = groups.into_iter().map(merge).collect();
        self
    }
}
