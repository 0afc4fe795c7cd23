//! The last result of the checks that a member runs on itself.

use std::sync::Mutex;
use std::time::Instant;

use bytes::Bytes;
use doctor::{Report, Scope, Severity};
use listener::metrics::text::Text;
use tokio::sync::watch;

use super::single_run::SingleRun;

/// The state of the doctor's checks, whose results are served at `/doctor` and in the `mainstay_doctor_findings`
/// metric.
#[derive(Debug, Default)]
pub struct Findings {
    /// `None` until the checks have run once.
    pub last: watch::Sender<Option<Examination>>,
    /// The thread that runs the checks.
    pub checks: SingleRun,
    /// What a journal's database last said about itself, if anything, and when.
    pub database: watch::Sender<Option<(Instant, Option<doctor::Database>)>>,
    /// The thread that asks the database. It may hang without holding up the checks.
    pub database_query: SingleRun,
    /// What `--auto-cluster` has found in its latest round.
    pub roster: Mutex<Option<doctor::Roster>>,
    /// Set if this process has begun a new cluster with itself as the only member.
    pub has_founded_cluster: std::sync::OnceLock<()>,
    /// When the member last repaired its data file. For a repair in the day before this process started, it is that start.
    pub repaired_at: std::sync::Mutex<Option<Instant>>,
}

/// One run of the checks.
#[derive(Debug)]
pub struct Examination {
    pub ended: Instant,
    pub report: Report,
    pub facts: survey::inside::Examined,
    /// The body of `/doctor`.
    pub page: Bytes,
    /// The body of `/doctor` without details, for clients that may not list the members.
    pub public_page: Bytes,
    /// Up to two earlier copies of the metrics page, oldest first, with zero-valued series left out.
    pub readings: Vec<(Instant, String)>,
}

impl Findings {
    /// Writes a series for every check and severity, even if it is 0, so that the set of series never changes.
    pub fn write(&self, text: &mut Text, has_journal: bool) {
        if let Some(roster) = &*mutex::lock(&self.roster) {
            let help = "The number of members in the --auto-cluster list.";
            text.gauge("mainstay_auto_cluster_listed_members", help, roster.listed.len());
        }
        let name = "mainstay_doctor_findings";
        text.head(name, "gauge", "Problems that /doctor describes.");
        let last = self.last.borrow();
        for check in Scope::Member.checks(has_journal) {
            for severity in Severity::ALL {
                let findings = last.iter().flat_map(|last| last.report.in_force());
                let count = findings
                    .filter(|found| (found.check, found.severity) == (check.name, severity))
                    .count();
                let labels = format!("check=\"{}\",severity=\"{}\"", check.name, severity.name());
                text.labelled(name, &labels, count);
            }
        }
    }
}
