//! Checks for things that keep failing, whatever the cause. Most other checks look for causes, and so miss any that is new.

use super::{Check, each};
use crate::finding::{Action, Finding, Impact, Severity};
use crate::metrics::{Window, value_of};

/// The values of `mainstay_requests_failing`.
const FAILED_ONCE: f64 = 1.0;
const KEEP_FAILING: f64 = 2.0;

pub(super) const REQUESTS: Check = Check {
    name: "requests-failing",
    about: "Reports an error if a member's reads, writes, large writes or lease renewals keep failing, and a warning if the \
            last of them has failed. Errors that a client has brought on itself don't count. The finding ends 30 seconds \
            after the last failure, or sooner if such requests succeed again.",
    run: |cluster| {
        each(cluster.measured(), |(member, metrics)| {
            let name = member.label();
            let finding = if let Some(kinds) = kinds_in_state(metrics, KEEP_FAILING) {
                let text = format!("The {kinds} of clients of {name} keep failing.");
                Finding::new(Severity::Error, &member.name, &text).causes(Impact::Reduced, text)
            } else {
                let kinds = kinds_in_state(metrics, FAILED_ONCE)?;
                let text = format!("The latest {kinds} through {name} have failed.");
                Finding::new(Severity::Warning, &member.name, text)
            };
            Some(finding.control(Action::Log("warn|error"), "on its machine, to see the errors").advise(
                "If no other finding explains this, check that the member can resolve and reach the leader's peer URL. If \
                 small writes work, compare the MTUs of the machines.",
            ))
        })
    },
};

/// Names the kinds of request that are in this state, as in "reads and writes". `None` if there are none.
fn kinds_in_state(metrics: &Window, state: f64) -> Option<String> {
    let samples = metrics.after.samples("mainstay_requests_failing").iter();
    let found = samples.filter(|(_, value)| *value == state);
    let names = Vec::from_iter(found.filter_map(|(labels, _)| value_of(labels, "kind")));
    (!names.is_empty()).then(|| names.join(" and "))
}

pub(super) const JOBS: Check = Check {
    name: "job-failing",
    about: "Reports a warning for each background job whose last attempt has failed, such as purging old files or reading \
            --limits-file.",
    run: |cluster| {
        cluster.hosts().next()?;
        let findings = cluster.hosts().flat_map(|(member, host)| {
            host.failing_jobs.iter().map(|(task, error)| {
                let text = format!("{} fails to {task}: {error}.", member.label());
                Finding::new(Severity::Warning, &member.name, text)
                    .control(Action::Log("failed to"), "on its machine, to see since when")
                    .advise(
                        "The member keeps trying, so it needs no restart once you have removed the cause.",
                    )
            })
        });
        Some(findings.collect())
    },
};
