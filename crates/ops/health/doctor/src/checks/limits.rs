//! Checks of the limits on prefixes, and of the quota guard.

use std::collections::BTreeSet;

use limits::{Mode, Row};

use super::{Check, quoted};
use crate::finding::{Finding, Impact, Severity};

/// How many prefixes get a finding of their own.
const PREFIXES_MAX: usize = 5;

pub(super) const RESERVE: Check = Check {
    name: "quota-reserve",
    about: "Reports an error while members refuse new objects of a Kubernetes resource, because it is filling the store.",
    run: |cluster| {
        cluster.measured().next()?;
        let refused = cluster
            .measured()
            .flat_map(|(_, metrics)| metrics.after.refused_resources());
        let findings = BTreeSet::from_iter(refused).into_iter().map(|resource| {
            let row = cluster.limits.iter().find(|row| row.mode == Mode::Reserve && row.limit == resource);
            let text = format!(
                "New {resource} are being refused, because they take up much of the store and it is nearly full. \
                 Updates, deletions and small resources still work.{}",
                row.map_or_else(String::new, refusals)
            );
            Finding::new(Severity::Error, "", text)
                .causes(Impact::Reduced, format!("New {resource} are refused, because they are filling the store."))
                .run(
                    format!("kubectl get {} --all-namespaces", quoted(resource)),
                    "lists them. Stop whatever creates them, and delete those that you don't need",
                )
                .advise("If you need them all, raise --quota-backend-bytes. See docs/runbooks/full-database.md.")
        });
        Some(findings.collect())
    },
};

pub(super) const LIMITS: Check = Check {
    name: "limits",
    about: "Reports a note if a prefix uses 80 % of its limit in --limits-file, and a warning if a write has run into a \
            limit in the last five minutes.",
    run: |cluster| {
        cluster.hosts().next()?;
        let rows = cluster.limits.iter().filter(|row| row.mode != Mode::Reserve);
        let findings = Vec::from_iter(
            rows.filter(|row| row.is_hit() || row.used >= 0.8)
                .take(PREFIXES_MAX)
                .map(|row| {
                    let severity = if row.is_hit() {
                        Severity::Warning
                    } else {
                        Severity::Note
                    };
                    let text = format!(
                        "{} uses {:.0} % of its limit.{}",
                        row.prefix,
                        row.used * 100.0,
                        refusals(row)
                    );
                    Finding::new(severity, "", text)
                .run("mainstay ctl top limits", "shows all limits")
                .advise("Delete keys with this prefix, or raise its limit in --limits-file on all members.")
                }),
        );
        Some(findings)
    },
};

fn refusals(row: &Row) -> String {
    let Some(ago) = row.refused_seconds_ago else {
        return String::new();
    };
    let verb = if row.mode == Mode::Warn {
        "would have been"
    } else {
        "were"
    };
    format!(
        " Writes {verb} refused ({} so far), most recently {ago} s ago from {}.",
        row.refusals, row.refused_client
    )
}
