//! Sums up the state of the cluster in one sentence.
//!
//! The state is `critical` only during an *outage*, which means that this member can't accept writes. A cluster that
//! still serves its clients is at worst degraded (`warning`), however serious its findings are.

use doctor::{Cluster, Finding, Member, Severity};
use serde_json::{Value, json};
use types::MemberId;

/// The checks whose findings can explain an outage, from the most direct cause to the least.
const OUTAGE_CHECKS: [&str; 8] = [
    "journal-halted",
    "journal-connection",
    "no-leader",
    "alarm",
    "data-lost",
    "member-down",
    "disk-full",
    "disk-stalled",
];

/// Moves the findings that explain an outage to the front. Also removes the quota forecast, which extrapolates from
/// writes that are no longer happening.
pub(super) fn focus_on_outage(findings: &mut Vec<Finding>) {
    findings.retain(|finding| finding.check != "quota-forecast");
    findings.sort_by_key(|finding| {
        let position = OUTAGE_CHECKS.iter().position(|check| *check == finding.check);
        position.unwrap_or(OUTAGE_CHECKS.len())
    });
}

/// The verdict from the point of view of the member `own`. `leader` is 0 if that member knows of no leader.
pub(super) fn verdict(cluster: &Cluster, own: MemberId, leader: MemberId, findings: &[Finding]) -> Value {
    let (up, down): (Vec<&Member>, Vec<&Member>) = cluster.voters().partition(|member| member.is_up());
    let voters = up.len() + down.len();
    let spare = up.len().checked_sub(voters / 2 + 1);
    // A leader steps down when it loses its quorum. So if we can reach a leader, there is a quorum, even if it includes
    // members that we can't reach.
    let has_quorum = spare.is_some() || (leader != own && up.iter().any(|member| member.id == leader));
    let missing = down
        .iter()
        .map(|member| member.label())
        .collect::<Vec<_>>()
        .join(", ");
    let (state, word, text) = if !has_quorum {
        (
            "critical",
            "No quorum",
            format!("There is no quorum: this member cannot reach {missing}."),
        )
    } else if leader == MemberId::NONE {
        (
            "critical",
            "No leader",
            "This member has no leader, although it can reach a quorum.".to_owned(),
        )
    } else {
        serving(cluster, &missing, findings)
    };
    let count = format!(
        "{} of {voters} voters {} up",
        up.len(),
        if up.len() == 1 { "is" } else { "are" }
    );
    let detail = match spare {
        _ if !has_quorum || leader == MemberId::NONE => {
            format!("{count}. Writes to this member fail, and the keys shown here may be out of date.")
        }
        _ if state == "critical" => {
            format!("{count}. The cluster stays in this state until the alarm is disarmed.")
        }
        _ if voters == 1 => "It has only one voter, so it has no fault tolerance.".to_owned(),
        None | Some(0) => format!("{count}, and one more failure could stop all writes."),
        Some(spare) => format!("{count}, and the cluster can afford to lose {spare}."),
    };
    json!({
        "state": state, "word": word, "text": text, "detail": detail, "is_outage": state == "critical",
        "voters": voters, "up": up.len(), "may_fail": spare.unwrap_or(0), "has_quorum": has_quorum,
    })
}

/// The verdict for a journal, whose members need no quorum. `cluster.may_lack_members` says that this member is cut off
/// from the journal.
pub(super) fn journal_verdict(cluster: &Cluster, is_halted: bool, findings: &[Finding]) -> Value {
    let down = cluster.members.iter().filter(|member| !member.is_up());
    let down: Vec<String> = down.map(Member::label).collect();
    let (all, is_serving) = (cluster.members.len(), !is_halted && !cluster.may_lack_members);
    let up = all - down.len();
    let (state, word, text) = if is_halted {
        ("critical", "Halted", "The journal is halted.".to_owned())
    } else if !is_serving {
        (
            "critical",
            "No journal",
            "This member can't use the journal in PostgreSQL.".to_owned(),
        )
    } else {
        serving(cluster, &down.join(", "), findings)
    };
    let detail = match all {
        _ if !is_serving => {
            "Writes to this member fail, and the keys shown here may be out of date.".to_owned()
        }
        1 => "It has one member, and keeps its data in PostgreSQL.".to_owned(),
        _ => format!("The data is in PostgreSQL, with {up} of {all} members serving it."),
    };
    json!({
        "state": state, "word": word, "text": text, "detail": detail, "is_outage": state == "critical",
        "voters": all, "up": up, "may_fail": up.saturating_sub(1), "has_quorum": is_serving,
    })
}

/// The state, word and text for a cluster that can commit entries. `missing` lists the members that are down.
fn serving(cluster: &Cluster, missing: &str, findings: &[Finding]) -> (&'static str, &'static str, String) {
    let worst = findings.iter().map(|finding| finding.severity).max();
    if cluster.alarms.as_ref().is_some_and(|alarms| !alarms.is_empty()) {
        (
            "critical",
            "Writes stopped",
            "An alarm has stopped all writes to the cluster.".to_owned(),
        )
    } else if !missing.is_empty() {
        (
            "warning",
            "Degraded",
            format!("The cluster is running without {missing}."),
        )
    } else if worst > Some(Severity::Note) {
        (
            "warning",
            "Degraded",
            "The cluster is running, but needs attention.".to_owned(),
        )
    } else {
        ("ok", "Healthy", "The cluster is healthy.".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_needs_no_quorum() {
        let member = |id| Member {
            id: MemberId(id),
            is_connected: id == 1,
            ..Member::default()
        };
        for (is_cut_off, is_halted, word) in [
            (false, false, "Degraded"),
            (true, false, "No journal"),
            (true, true, "Halted"),
        ] {
            let cluster = Cluster {
                members: (1..=3).map(member).collect(),
                may_lack_members: is_cut_off,
                ..Cluster::default()
            };
            assert_eq!(journal_verdict(&cluster, is_halted, &[])["word"], word);
        }
    }

    fn finding(check: &'static str) -> Finding {
        Finding {
            check,
            severity: Severity::Error,
            member: String::new(),
            text: String::new(),
            steps: Vec::new(),
            alarm: None,
        }
    }

    #[test]
    fn the_cause_of_an_outage_comes_first_and_there_is_no_forecast() {
        let mut findings = ["quota", "member-down", "quota-forecast", "backup-old", "alarm"]
            .map(finding)
            .into();
        focus_on_outage(&mut findings);
        let checks: Vec<_> = findings.iter().map(|finding| finding.check).collect();
        assert_eq!(checks, ["alarm", "member-down", "quota", "backup-old"]);
        for name in OUTAGE_CHECKS {
            assert!(doctor::CHECKS.iter().any(|check| check.name == name), "{name}");
        }
    }

    #[test]
    fn only_voters_count_for_the_quorum() {
        // `+` is a voter that is up, `-` one that is down, and `L` a learner that is up.
        for (members, leader, word, may_fail) in [
            ("+", 1, "Healthy", 0),
            ("++++L", 1, "Healthy", 1),
            ("++-", 2, "Degraded", 0),
            ("++-", 0, "No leader", 0),
            ("+--LL", 1, "No quorum", 0),
            ("+--", 2, "No quorum", 0),
            ("++---", 2, "Degraded", 0),
        ] {
            let member = |(id, sign)| Member {
                id: MemberId(id),
                is_connected: sign != '-',
                is_learner: sign == 'L',
                ..Member::default()
            };
            let cluster = Cluster {
                members: (1..).zip(members.chars()).map(member).collect(),
                ..Cluster::default()
            };
            let found = verdict(&cluster, MemberId(1), MemberId(leader), &[]);
            assert_eq!(
                (&found["word"], &found["may_fail"]),
                (&json!(word), &json!(may_fail)),
                "{members}"
            );
            let with_error = verdict(&cluster, MemberId(1), MemberId(leader), &[finding("member-down")]);
            assert_eq!(with_error["is_outage"], word.starts_with("No "), "{members}");
        }
    }
}
