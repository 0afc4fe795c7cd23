//! The verdict of `migrate check`, which decides whether Mainstay can replace a cluster's etcd members.
//!
//! The rules are ordinary checks in [`Scope::Migration`]. This module adds what a health report doesn't need: a single
//! verdict, and a list of the things that the operator still has to check, so that none of them appears to have passed.

use api::version::Version;
use serde::Serialize;

use crate::checks::{self, Scope};
use crate::facts::{Cluster, Member};
use crate::finding::{Finding, Severity};
use crate::{Report, examine};

/// Whether the next member can be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Readiness {
    /// Nothing stands in the way.
    Ready,
    /// There is at least one error to fix first.
    NotReady,
    /// No error was found, but some of the facts that the verdict depends on are missing.
    Incomplete,
    /// All members already run Mainstay.
    Migrated,
}

/// The result of `migrate check`.
#[derive(Debug, Serialize)]
pub struct Assessment {
    /// The overall result.
    pub verdict: Readiness,
    /// The results of the checks.
    #[serde(flatten)]
    pub report: Report,
    /// What can't be checked from here, with advice on how to check it.
    pub not_checked: Vec<Finding>,
}

/// Decides whether Mainstay can replace the cluster's etcd members.
pub fn assess(cluster: &Cluster) -> Assessment {
    let mut report = examine(cluster, Scope::Migration);
    let is_one_of = |list: &[checks::Check], name: &str| list.iter().any(|check| check.name == name);
    // A running cluster can live with these problems, but one that is about to lose a member for a while can't.
    for finding in &mut report.findings {
        if is_one_of(checks::MIGRATION_BLOCKERS, finding.check) {
            finding.severity = Severity::Error;
        }
    }
    report
        .findings
        .sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let has_error = report.findings.iter().any(|it| it.severity == Severity::Error);
    let has_gap = report
        .findings
        .iter()
        .any(|it| it.check == checks::UNCHECKED_NAME)
        || (report.skipped.iter()).any(|name| is_one_of(checks::MIGRATION_OF_CLUSTER, name));
    let verdict = match cluster.etcd_members().next() {
        _ if has_error => Readiness::NotReady,
        _ if has_gap => Readiness::Incomplete,
        Some(_) => Readiness::Ready,
        None => Readiness::Migrated,
    };
    Assessment {
        verdict,
        not_checked: not_checked(cluster, &report),
        report: report.merged(),
    }
}

fn not_checked(cluster: &Cluster, report: &Report) -> Vec<Finding> {
    let item = |check, text: &str| Finding {
        check,
        ..Finding::new(Severity::Note, "", text)
    };
    let mut items = Vec::new();
    let remote = cluster.etcd_members().filter(|member| member.host.is_none());
    let remote: Vec<String> = remote.map(Member::label).collect();
    if !remote.is_empty() {
        let text = format!(
            "The settings, certificates and files of {}. They can hold things that Mainstay refuses, such as the v2 API \
             and its keys, and settings that etcd ignores but Mainstay would act on.",
            remote.join(", ")
        );
        let login = match cluster.needs_login {
            Some(true) => " --user=root",
            _ => "",
        };
        items.push(item("machines", &text).run(
            format!("mainstay migrate check{login}"),
            "as root on each of their machines, before you replace the first member",
        ));
    }
    if cluster.members.len() > 1 && report.skipped.contains(&checks::DATA_DIFFERS_NAME) {
        items.push(
            item(
                checks::DATA_DIFFERS_NAME,
                "Whether all members have the same data.",
            )
            .run(
                "mainstay ctl migrate check --compare-data",
                "at a quiet time, because each etcd member pauses its writes while it hashes its keys",
            ),
        );
    }
    let is_before_3_7 = |member: &Member| member.release().is_some_and(|it| it < Version::new(3, 7, 0));
    if cluster.etcd_members().any(is_before_3_7) {
        let text = "Whether your scripts parse the text that etcdctl prints. Mainstay's etcdctl prints what etcdctl \
                    3.7 does.";
        items.push(
            item("scripts", text).advise("If they do, keep your old etcdctl, or switch them to -w json."),
        );
    }
    items
}
