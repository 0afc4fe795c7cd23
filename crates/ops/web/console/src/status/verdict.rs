//! Puts `doctor`'s verdict into the words of the Overview page.

use doctor::{Cluster, Health, Report, Severity};
use serde_json::{Value, json};

/// How many problems fit in the headline.
const PROBLEMS_MAX: usize = 2;

/// `is_available` says whether the member that serves the page can accept writes.
pub(super) fn describe(cluster: &Cluster, report: &Report, is_available: bool) -> Value {
    let health = report.verdict.health;
    let voters = cluster.voters().count();
    let up = cluster.voters().filter(|member| member.is_up()).count();
    let needed = if cluster.has_journal {
        1
    } else {
        cluster.majority()
    };
    let may_fail = up.saturating_sub(needed);
    let has_advice = report
        .findings
        .iter()
        .any(|finding| finding.severity > Severity::Note);
    let text = match &report.verdict.problems[..] {
        [] if has_advice => "The cluster is healthy, but could be set up better.".to_owned(),
        [] => "The cluster is healthy.".to_owned(),
        [worst, ..] if health == Health::Unavailable => worst.clone(),
        problems => problems[..problems.len().min(PROBLEMS_MAX)].join(" "),
    };
    let count = format!(
        "{up} of {voters} voters {} up",
        if up == 1 { "is" } else { "are" }
    );
    let stale = "Writes to this member fail, and the keys shown here may be out of date.";
    let detail = match cluster.has_journal {
        true if !is_available => stale.to_owned(),
        true if voters == 1 => "It has one member, and keeps its data in PostgreSQL.".to_owned(),
        true => format!("The data is in PostgreSQL, with {up} of {voters} members serving it."),
        false if !is_available || !cluster.has_quorum() => format!("{count}. {stale}"),
        false if health == Health::Unavailable => format!("{count}."),
        false if voters == 1 => "It has only one voter, so it has no fault tolerance.".to_owned(),
        false if may_fail == 0 => format!("{count}, and one more failure could stop all writes."),
        false => format!("{count}, and the cluster can afford to lose {may_fail}."),
    };
    json!({
        "health": health,
        "word": health.word(),
        "state": match health {
            Health::Healthy => "ok",
            Health::Degraded => "warning",
            Health::Unavailable => "critical",
        },
        "is_outage": health == Health::Unavailable,
        "problems": report.verdict.problems,
        "text": text, "detail": detail,
        "voters": voters, "up": up, "may_fail": may_fail, "has_quorum": cluster.has_quorum(),
    })
}
