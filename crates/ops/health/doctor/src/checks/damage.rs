//! Checks of what the members have found out about their own data.

use super::{Check, each};
use crate::facts::Member;
use crate::finding::{Action, Finding, Impact, Severity};

pub(super) const DAMAGED_GAUGE: &str = "mainstay_data_file_damaged";
const DISK_ERRORS: &str = "dmesg --level=err,warn";

pub(super) const DAMAGED: Check = Check {
    name: "data-damaged",
    about: "Reports an error if a running member has found damage in its data file or its WAL, or if its data differs from \
            that of the other members. Reports a warning for a day after a member has repaired its data file, and until its \
            next start after it has repaired its WAL.",
    run: |cluster| {
        let known = cluster
            .members
            .iter()
            .filter(|member| member.metric(DAMAGED_GAUGE).is_some());
        each(known, |member| {
            damaged_wal(member)
                .or_else(|| damaged_data_file(member))
                .or_else(|| differs(member))
                .or_else(|| repaired(member))
        })
    },
};

pub(super) const NO_GOOD_COPY: Check = Check {
    name: "no-good-copy",
    about: "Reports an error if the data file of every voter is damaged, so that none can repair another.",
    run: |cluster| {
        if cluster
            .voters()
            .all(|voter| voter.metric(DAMAGED_GAUGE).is_none())
        {
            return None;
        }
        let leader = cluster.leader()?;
        if cluster.has_journal || !cluster.voters().all(|voter| voter.has_gauge(DAMAGED_GAUGE)) {
            return Some(Vec::new());
        }
        let text = "Every voter has a damaged data file. Only the backups or a WAL that reaches back to the \
                    start of the cluster can still repair one, and until then no member can join.";
        let finding = Finding::new(Severity::Error, &leader.name, text)
            .causes(Impact::Reduced, "No voter has an intact data file.")
            .advise("Read the member's log, and go on only if it says that neither of them will do.")
            .advise(
                "Save the keys that you can still read first, because a stopped member may not serve again.",
            )
            .control(Action::Stop, "on every machine, starting with this member's")
            .run(
                "mainstay recover --dry-run",
                "on this member's machine, to see what remains. See docs/runbooks/corruption.md",
            );
        Some(vec![finding])
    },
};

fn damaged_data_file(member: &Member) -> Option<Finding> {
    if !member.has_gauge(DAMAGED_GAUGE) {
        return None;
    }
    let name = member.label();
    let (effect, impact, state) = match member.has_gauge("mainstay_sidelined") {
        true => ("it only votes", Impact::Reduced, "damaged, so it serves no data"),
        false => (
            "requests for that page fail, and its file may grow",
            Impact::Risk,
            "damaged",
        ),
    };
    let text = format!(
        "{name} has a damaged page in its data file. Within --auto-repair-limit, it repairs itself once a good copy is \
         available. Until then, {effect}."
    );
    let finding = Finding::new(Severity::Error, &member.name, text)
        .causes(impact, format!("The data file of {name} is {state}."))
        .control(
            Action::Status,
            "on its machine. Its log says what the repair is waiting for",
        )
        .advise(
            "Only restart it if its log asks for that, because it may not serve again. See docs/runbooks/corruption.md.",
        );
    Some(finding)
}

fn damaged_wal(member: &Member) -> Option<Finding> {
    if !member.has_gauge("mainstay_wal_damaged") {
        return None;
    }
    let name = member.label();
    if member.has_gauge("mainstay_sidelined") {
        let text = format!(
            "Both the WAL and the data file of {name} are damaged, so it can only repair itself from another member."
        );
        let finding = Finding::new(Severity::Error, &member.name, &text).causes(Impact::Reduced, text);
        return Some(
            finding
                .control(Action::Status, "on its machine, to see its log")
                .advise(
                    "It still votes, but wouldn't start again until then. See docs/runbooks/corruption.md.",
                ),
        );
    }
    let text = format!(
        "{name} has a damaged WAL segment, which it can replace as soon as the cluster accepts writes."
    );
    let finding = Finding::new(Severity::Error, &member.name, text)
        .causes(Impact::Risk, format!("The WAL of {name} is damaged."))
        .control(Action::Status, "on its machine, to see its log")
        .advise(
            "Don't restart it until then, because it wouldn't start again. See docs/runbooks/corruption.md.",
        );
    Some(finding)
}

fn differs(member: &Member) -> Option<Finding> {
    let is_outvoted = member.has_gauge("mainstay_outvoted");
    if !is_outvoted && !member.has_gauge("mainstay_data_differs") {
        return None;
    }
    let name = member.label();
    let (text, impact) = match is_outvoted {
        true => (
            "has other data than most voters, so it serves no data",
            Impact::Reduced,
        ),
        false => ("has other data than another member", Impact::Risk),
    };
    let summary = format!("{name} {text}.");
    let finding = Finding::new(Severity::Error, &member.name, &summary)
        .causes(impact, summary)
        .run(
            "etcdctl doctor --compare-data",
            "to see which members agree, and what differs",
        )
        .advise("The majority isn't always right. Follow docs/runbooks/corruption.md to choose and repair.");
    Some(finding)
}

fn repaired(member: &Member) -> Option<Finding> {
    let file = if member.has_gauge("mainstay_data_file_repaired") {
        "data file"
    } else if member.has_gauge("mainstay_wal_repairs_total") {
        "WAL"
    } else {
        return None;
    };
    let text = format!(
        "{} has repaired its damaged {file}. Nothing was lost, but its disk may be failing.",
        member.label()
    );
    let finding = Finding::new(Severity::Warning, &member.name, text);
    Some(finding.run(DISK_ERRORS, "on its machine, to look for disk errors"))
}

pub(super) const UNPROTECTED: Check = Check {
    name: "unprotected",
    about: "Reports a note while a data file isn't protected, as after etcd or Mainstay 1.2 has written to it.",
    run: |cluster| {
        let shares = cluster
            .members
            .iter()
            .filter_map(|member| Some((member, member.metric("mainstay_data_file_protected_ratio")?)));
        each(shares, |(member, share)| {
            let text = format!(
                "The data file of {} isn't protected yet, so damage in it may go unnoticed.",
                member.label()
            );
            let finding = Finding::new(Severity::Note, &member.name, text)
                .advise("That changes by itself once most voters run Mainstay 2, and have confirmed that they have the same data.");
            (share < 1.0).then_some(finding)
        })
    },
};

/// The finding about a member that has stopped to repair itself. `cost` says what its absence means for the cluster.
pub(super) fn repairing(member: &Member, severity: Severity, cost: &str) -> Finding {
    let text = format!("{} is repairing its damaged data file. {cost}", member.label());
    Finding::new(severity, &member.name, text)
        .control(Action::Status, "on its machine, if this lasts. Its log says what it is waiting for")
        .advise("It needs a healthy member or its backups, and then starts by itself. See docs/runbooks/corruption.md.")
}
