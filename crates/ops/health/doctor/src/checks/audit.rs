//! The check of the audit log.

use super::{Check, each};
use crate::finding::{Action, Finding, Severity};

pub(super) const LOG: Check = Check {
    name: "audit-log",
    about: "Reports a warning while a member can't write its audit log fast enough or at all, and until its next start \
            after it has had to leave out changes.",
    run: |cluster| {
        let audited = cluster.members.iter().filter(|member| member.metrics.is_some());
        each(audited, |member| {
            let problem = if member.has_gauge("mainstay_audit_log_behind") {
                "is falling behind, because its disk is full, failing or slow. Writes go on"
            } else if member.has_gauge("mainstay_audit_log_lost_entries_total") {
                "has left out some changes"
            } else {
                return None;
            };
            let text = format!("The audit log of {} {problem}.", member.label());
            let finding = Finding::new(Severity::Warning, &member.name, text)
                .control(
                    Action::Status,
                    "on its machine. Its log has any error of the disk",
                )
                .advise("The other members' audit logs have the same changes. See docs/guides/history.md.");
            Some(finding)
        })
    },
};
