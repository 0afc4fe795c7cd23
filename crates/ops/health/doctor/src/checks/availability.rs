//! Checks of whether the cluster has a leader and all its members, and whether each of them serves its clients.

use super::{Check, each, names, quoted};
use crate::facts::{Cluster, Found, Member, Silence};
use crate::finding::{Action, Finding, Impact, Severity};
use crate::host::RosterEntry;

const ON_ITS_MACHINE: &str = "on its machine. Its log should say what went wrong";
const HARMLESS: &str = "It changes nothing. See docs/runbooks/quorum-loss.md";

pub(super) const NO_LEADER: Check = Check {
    name: "no-leader",
    about: "Reports an error if the cluster has no leader, because writes and linearizable reads need one.",
    run: |cluster| {
        let has_responded = |member: &Member| member.status.is_some() || member.can_read.is_some();
        if !cluster.members.iter().any(has_responded) {
            return None;
        }
        Some(Vec::from_iter(
            (!cluster.has_quorum()).then(|| no_leader(cluster)),
        ))
    },
};

fn no_leader(cluster: &Cluster) -> Finding {
    let voters = cluster.voters().count();
    let majority = cluster.majority();
    let text = "There is no leader, so writes and linearizable reads are failing.";
    let mut finding = Finding::new(Severity::Error, "", text).causes(Impact::Outage, outage_summary(cluster));
    let (lost, absent): (Vec<&Member>, Vec<&Member>) = (cluster.voters())
        .filter(|member| !member.is_up())
        .partition(|member| has_lost_its_data(cluster, member));
    if voters - lost.len() < majority {
        let gone = format!(
            "Too few members have this cluster's data to form a quorum, because it is gone from {}. Waiting and \
             restarting won't help. If a volume is merely not mounted, mount it.",
            names(lost.iter().copied())
        );
        return with_recovery(finding.advise(gone), cluster, lost.len() == voters);
    }
    let (stopped, silent): (Vec<&Member>, Vec<&Member>) = absent
        .into_iter()
        .filter(|member| member.silence != Silence::Repairing)
        .partition(|member| member.silence == Silence::Closed);
    let mut opening = "First";
    if let Some(other) = lost.iter().find(|member| member.silence == Silence::Replaced) {
        opening = "Otherwise,";
        finding = finding
            .advise(format!(
                "{} now belongs to another cluster. If that cluster has taken over, don't start any more of the old \
                 members, because both would accept writes.",
                other.label()
            ))
            .run("mainstay recover --dry-run", format!("on the machine of {}, to find out", best_voter(cluster)));
    }
    if !stopped.is_empty() {
        finding = finding.advise(format!(
            "{opening} start the stopped members: {}. The cluster will recover by itself once a majority is running with \
             its data.",
            names(stopped)
        ));
    }
    if !silent.is_empty() {
        let names = names(silent);
        finding = finding.advise(format!(
            "Check the machine, the process and the network of {names}."
        ));
    }
    finding
        .advise(
            "More than half of the voters must be running and able to reach each other's peer URLs. Each member's log \
             says which peers it cannot reach.",
        )
        .run(
            "mainstay recover --dry-run",
            format!("on the machine of {}, only if you can't bring a majority back. {HARMLESS}", best_voter(cluster)),
        )
}

fn outage_summary(cluster: &Cluster) -> String {
    let voters = cluster.voters().count();
    let majority = cluster.majority();
    match cluster.voters_up() {
        up if up >= majority || cluster.may_lack_members => {
            "There is no leader, so reads and writes fail.".to_owned()
        }
        0 => "No voter is up, so reads and writes fail.".to_owned(),
        up => format!(
            "Only {up} of {voters} voters {} up, and a quorum is {majority}, so reads and writes fail.",
            if up == 1 { "is" } else { "are" }
        ),
    }
}

/// Says where to recover a cluster that has lost its quorum for good.
fn with_recovery(finding: Finding, cluster: &Cluster, are_voters_blank: bool) -> Finding {
    let place = match most_advanced(cluster, |member| member.id.is_replica()) {
        Some(replica) if are_voters_blank => format!(
            "{}, because only this replica still has the data",
            replica.label()
        ),
        _ => best_voter(cluster),
    };
    finding.run(
        "mainstay recover --dry-run",
        format!("otherwise, on the machine of {place}. {HARMLESS}"),
    )
}

/// The running candidate with the most data.
fn most_advanced(cluster: &Cluster, is_candidate: fn(&Member) -> bool) -> Option<&Member> {
    let candidates = cluster.running().filter(|(member, _)| is_candidate(member));
    let (member, _) = candidates.max_by_key(|(_, status)| status.raft_applied_index)?;
    Some(member)
}

fn best_voter(cluster: &Cluster) -> String {
    let best = most_advanced(cluster, |member| !member.id.is_replica());
    best.map_or("a surviving member".to_owned(), Member::label)
}

/// Whether the member's server is running, but without this cluster's data.
fn has_lost_its_data(cluster: &Cluster, member: &Member) -> bool {
    cluster.is_waiting(member) || member.silence == Silence::Replaced || cluster.is_rival(&member.name)
}

pub(super) const DOWN: Check = Check {
    name: "member-down",
    about: "Finds members that don't respond, or that are waiting without data. This is an error if the cluster has \
            lost its quorum or one more failure would stop all writes, and a warning otherwise.",
    run: |cluster| {
        if cluster.may_lack_members {
            return None;
        }
        let down = cluster.members.iter().filter(|member| !member.is_up());
        let findings = down
            .filter(|member| member.has_started() || cluster.has_journal)
            .map(|member| member_down(cluster, member));
        Some(findings.collect())
    },
};

fn member_down(cluster: &Cluster, member: &Member) -> Finding {
    let state = match cluster.is_waiting(member) {
        true if cluster.has_journal => "is waiting for the journal",
        true => "is waiting without data",
        false if member.silence == Silence::Repairing => "is repairing its data file",
        false if has_lost_its_data(cluster, member) => "belongs to a separate cluster",
        false => "doesn't respond",
    };
    let finding = match cluster.has_journal {
        true => super::journal::member_down(cluster, member),
        false => down_with_raft(cluster, member),
    };
    finding.causes(Impact::Reduced, format!("{} {state}.", member.label()))
}

/// Says what it means for the cluster that this member is down.
fn cost_of_absence(cluster: &Cluster, member: &Member) -> &'static str {
    let up = cluster.voters_up();
    let majority = cluster.majority();
    let has_quorum = cluster.has_quorum();
    match up {
        _ if member.id.is_replica() => "It is a read replica, so only its own clients are affected.",
        _ if member.is_learner => "It is a learner, so the quorum is not affected.",
        0 if cluster.running().next().is_some() => "No voter can be reached from here.",
        0 => "No member can be reached from here.",
        _ if up < majority && has_quorum => {
            "The other members have a leader, so it may only be unreachable from here."
        }
        _ if up < majority => "Without a quorum, the cluster cannot accept writes.",
        _ if up == majority => "If one more member fails, the cluster will stop accepting writes.",
        _ => "The cluster continues without it.",
    }
}

fn down_with_raft(cluster: &Cluster, member: &Member) -> Finding {
    let has_quorum = cluster.has_quorum();
    let cost = cost_of_absence(cluster, member);
    let severity = if member.is_learner {
        Severity::Warning
    } else {
        severity_of_absence(cluster)
    };
    if member.silence == Silence::Repairing {
        return super::damage::repairing(member, severity, cost);
    }
    let name = member.label();
    if cluster.is_waiting(member) {
        let finding = Finding::new(
            severity,
            &member.name,
            format!("{name} is running, but has no data. {cost}"),
        );
        return match has_quorum {
            true if cluster.roster().is_some() => {
                finding.advise(format!("The cluster is replacing it{}.", delay(cluster)))
            }
            true => finding.control(
                Action::Status,
                "on its machine. Its log says what it is waiting for",
            ),
            false => finding,
        };
    }
    let text = format!("{name} does not respond: {}. {cost}", member.error);
    let finding = Finding::new(severity, &member.name, text).control(Action::Status, ON_ITS_MACHINE);
    // Membership changes need a leader. And a member whose log has diverged may have the only good copy of the data, so we
    // must not suggest replacing it. The `data-lost` and `split` checks tell the operator what to do.
    if !has_quorum || cluster.lacks_member_list || member.has_diverged || cluster.is_rival(&member.name) {
        return finding;
    }
    with_replacement(finding, cluster, member)
}

/// Another member that has moved to the peer URLs of `member`.
pub(super) fn usurper_of<'a>(cluster: &'a Cluster, member: &Member) -> Option<&'a Member> {
    let mut others = cluster.members.iter();
    others.find(|other| other.moved_to() == Some(&member.peer_urls))
}

/// Says how to give the peer URLs of `member` to the member that has taken over its machine.
pub(super) fn with_handover(finding: Finding, member: &Member, usurper: &Member) -> Finding {
    let urls = quoted(&member.peer_urls.join(","));
    let advice = format!(
        "Its machine is running on the data of the member {:x}, which has probably been copied there. Unless you can \
         put the right data directory back, let that member keep the machine:",
        usurper.id
    );
    let remove = format!("etcdctl member remove {:x}", member.id);
    let update = format!("etcdctl member update {:x} --peer-urls={urls}", usurper.id);
    finding
        .advise(advice)
        .run(remove, "frees the address")
        .run(update, "after which a new member can join at the old address")
}

/// Says what to do if a member doesn't come back to a cluster that has a quorum.
fn with_replacement(finding: Finding, cluster: &Cluster, member: &Member) -> Finding {
    if member.silence == Silence::Replaced {
        finding.run(
            "mainstay recover --dry-run",
            "on its machine, to compare the two clusters. It changes nothing. See docs/runbooks/split.md",
        )
    } else if let Some(usurper) = usurper_of(cluster, member) {
        with_handover(finding, member, usurper)
    } else if member.is_learner {
        finding
            .advise("If it won't start, run 'mainstay recover --dry-run' on its machine.")
            .run(
                format!("etcdctl member remove {:x}", member.id),
                "if you no longer need it",
            )
    } else if cluster.roster().is_some() {
        finding.advise(
            "If its data is lost, start it with an empty data directory, and the cluster will replace it. If it has \
             files but won't start, run 'mainstay recover --dry-run' there.",
        )
    } else {
        let urls = quoted(&member.peer_urls.join(","));
        finding.run(
            format!("etcdctl member replace {:x} --peer-urls={urls}", member.id),
            "if its data is lost. If it still has files, run 'mainstay recover --dry-run' there first. See \
             docs/runbooks/lost-member.md",
        )
    }
}

/// An absent voter is an error if the cluster can't afford to lose another.
fn severity_of_absence(cluster: &Cluster) -> Severity {
    match cluster.voters_up() > cluster.majority() {
        true => Severity::Warning,
        false => Severity::Error,
    }
}

/// Says what `--auto-cluster` is waiting for, as the end of a sentence.
fn delay(cluster: &Cluster) -> String {
    let note = cluster
        .roster()
        .map(|roster| &roster.note)
        .filter(|note| !note.is_empty());
    note.map_or(String::new(), |note| format!(", but has to wait: {note}"))
}

/// The name of the check for running members that don't serve their clients. A slow network can set it off too.
pub const UNAVAILABLE_NAME: &str = "member-unavailable";

pub(super) const UNAVAILABLE: Check = Check {
    name: UNAVAILABLE_NAME,
    about: "Reports a warning if the cluster works, but a running member has no leader, can't complete a linearizable \
            read, or doesn't respond at an endpoint that you have given or that accepts connections.",
    run: |cluster| {
        cluster.running().next()?;
        if !cluster.has_quorum() {
            return Some(Vec::new());
        }
        each(cluster.members.iter(), |member| unavailable(cluster, member))
    },
};

fn unavailable(cluster: &Cluster, member: &Member) -> Option<Finding> {
    let problem = if ignores_clients(member) {
        "is running, but doesn't respond to clients"
    } else if !cluster.has_journal && has_lost_the_leader(cluster, member) {
        // On a journal, `journal-connection` says more.
        "has lost contact with the leader"
    } else if member.status.is_some() && member.fails_to_read() && !member.refuses_writes() {
        "didn't finish a read in time"
    } else {
        return None;
    };
    let name = member.label();
    let text = format!("{name} {problem}, so its clients have to use another member.");
    let finding = Finding::new(Severity::Warning, &member.name, text)
        .causes(Impact::Reduced, format!("{name} {problem}."))
        .control(Action::Status, ON_ITS_MACHINE);
    Some(finding)
}

/// A silent member may just be out of reach from here, but not if it is an endpoint or accepts our connections.
fn ignores_clients(member: &Member) -> bool {
    let is_silent = member.status.is_none() && member.can_read.is_none();
    let is_in_reach = member.is_endpoint || member.silence == Silence::Listening;
    member.is_connected && is_silent && is_in_reach
}

/// A running member's own word is best, but we may not have it, and a learner never notices that its leader is gone.
fn has_lost_the_leader(cluster: &Cluster, member: &Member) -> bool {
    match &member.status {
        Some(status) if status.leader == 0 => true,
        Some(_) if !member.awaits_promotion() => false,
        _ => member.is_up() && is_missed_by_the_leader(cluster, member),
    }
}

fn is_missed_by_the_leader(cluster: &Cluster, member: &Member) -> bool {
    let leader = cluster.leader().filter(|leader| leader.id != member.id);
    let Some(metrics) = leader.and_then(|leader| leader.metrics.as_ref()) else {
        return false;
    };
    metrics.after.active_peers().all(|id| id != member.id)
}

pub(super) const MISSING: Check = Check {
    name: "member-missing",
    about: "Finds names in the --auto-cluster list that aren't voters. This is an error if one more failure would stop \
            all writes, and a warning otherwise.",
    run: |cluster| {
        if cluster.may_lack_members {
            return None;
        }
        let Some(roster) = cluster.roster() else {
            return Some(Vec::from_iter(short_of_its_list(cluster)));
        };
        // Members that are down have their own finding.
        let is_covered = |entry: &&RosterEntry| {
            let mut namesakes = cluster.members.iter().filter(|member| member.name == entry.name);
            namesakes.any(|member| !member.is_learner || !member.is_up()) || cluster.is_rival(&entry.name)
        };
        let missing = roster.listed.iter().filter(|entry| !is_covered(entry));
        Some(missing.map(|entry| not_a_voter(cluster, entry)).collect())
    },
};

fn not_a_voter(cluster: &Cluster, RosterEntry { name, error, .. }: &RosterEntry) -> Finding {
    let finding = |why: &str| {
        let text = format!("{name} is in the --auto-cluster list, but {why}.");
        let summary = format!("{name} is listed, but hasn't joined.");
        Finding::new(severity_of_absence(cluster), name, text).causes(Impact::Reduced, summary)
    };
    match error {
        Some(error) => finding(&format!("isn't a member and does not respond: {error}"))
            .control(
                Action::Status,
                "on its machine. Once it is running, it joins by itself",
            )
            .advise("If you no longer need it, take it off the list on all members."),
        None if cluster.has_quorum() => {
            finding("isn't a voter yet").advise(format!("The cluster is adding it{}.", delay(cluster)))
        }
        None => finding("can't become a voter until the cluster has a leader"),
    }
}

/// The finding for users who may not see the list, but can read its length from the metrics.
fn short_of_its_list(cluster: &Cluster) -> Option<Finding> {
    let lengths = cluster
        .measured()
        .filter_map(|(_, metrics)| metrics.now("mainstay_auto_cluster_listed_members"));
    let waiting = cluster
        .strangers
        .iter()
        .find(|stranger| matches!(stranger.found, Found::Silent(Silence::Waiting, _)));
    let voters = cluster.voters().count();
    let text = match lengths.reduce(f64::max).filter(|listed| *listed > voters as f64) {
        Some(listed) => format!("Only {voters} of the {listed} listed members have joined."),
        None => format!("{} is waiting without data, and hasn't joined.", waiting?.url),
    };
    let finding = Finding::new(severity_of_absence(cluster), "", &text).causes(Impact::Reduced, text);
    Some(finding.advise("The members' logs say what they are waiting for."))
}
