//! Checks of the limits on prefixes, and of the quota guard.

use std::collections::BTreeSet;

use limits::{Mode, Row};

use super::{Check, quoted};
use crate::facts::Cluster;
use crate::finding::{Finding, Impact, Severity};

/// How many prefixes get a finding of their own.
const PREFIXES_MAX: usize = 5;
/// The share of its limit from which a prefix is worth a note.
const NEARLY_FULL: f64 = 0.8;

pub(super) const RESERVE: Check = Check {
    name: "quota-reserve",
    about: "Reports an error while members refuse new objects of a Kubernetes resource, because it is filling the store.",
    run: |cluster| {
        cluster.measured().next()?;
        let refused = cluster
            .measured()
            .flat_map(|(_, metrics)| metrics.after.refused_resources());
        let resources = BTreeSet::from_iter(refused).into_iter();
        Some(
            resources
                .map(|resource| refused_resource(cluster, resource))
                .collect(),
        )
    },
};

fn refused_resource(cluster: &Cluster, resource: &str) -> Finding {
    let row = cluster
        .limits
        .iter()
        .find(|row| row.mode == Mode::Reserve && row.limit == resource);
    let text = format!(
        "New {resource} are being refused, because they take up much of the store and it is nearly full. \
         Updates, deletions and small resources still work.{}",
        row.map_or_else(String::new, refusals)
    );
    Finding::new(Severity::Error, "", text)
        .causes(
            Impact::Reduced,
            format!("New {resource} are refused, because they are filling the store."),
        )
        .run(
            format!("kubectl get {} --all-namespaces", quoted(resource)),
            "lists them. Stop whatever creates them, and delete those that you don't need",
        )
        .advise("If you need them all, raise --quota-backend-bytes. See docs/runbooks/full-database.md.")
}

pub(super) const LIMITS: Check = Check {
    name: "limits",
    about: "Reports a note if a prefix uses 80 % of its limit in --limits-file, and a warning if a write has run into a \
            limit in the last five minutes.",
    run: |cluster| {
        cluster.hosts().next()?;
        let rows = cluster.limits.iter().filter(|row| row.mode != Mode::Reserve);
        let tight = rows.filter(|row| row.is_hit() || row.used >= NEARLY_FULL);
        Some(tight.take(PREFIXES_MAX).map(tight_limit).collect())
    },
};

fn tight_limit(row: &Row) -> Finding {
    let severity = if row.is_hit() {
        Severity::Warning
    } else {
        Severity::Note
    };
    let percent = row.used * 100.0;
    let text = format!(
        "{} uses {percent:.0} % of its limit.{}",
        row.prefix,
        refusals(row)
    );
    Finding::new(severity, "", text)
        .run("mainstay ctl top limits", "shows all limits")
        .advise("Delete keys with this prefix, or raise its limit in --limits-file on all members.")
}

/// Describes the refused writes in a sentence with a leading space. Empty if there were none.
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
