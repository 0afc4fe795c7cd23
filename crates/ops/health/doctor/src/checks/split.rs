//! The checks for a split brain: listed members or endpoints that are separate clusters, and clusters that have been
//! replaced.

use fence::{Reason, Rival};
use types::Revision;

use super::{Check, names, quoted, url_of};
use crate::facts::{Cluster, ForeignMember, Found, Member, RECOVERY_LEAP, Stranger};
use crate::finding::{Finding, Impact, Severity};

const COMPARE: &str = "Each cluster may have writes that the other lacks, whatever their revisions are. To compare them, \
    see docs/runbooks/split.md.";

pub(super) const SPLIT: Check = Check {
    name: "split",
    about: "Reports an error if a member refuses writes because another cluster may have taken the place of its own, or \
            if an --auto-cluster list leads to a member of a separate cluster.",
    run: |cluster| {
        cluster.measured().next()?;
        // The members of one cluster all say the same, so one finding of each kind is enough.
        let rivals = cluster
            .hosts()
            .filter(|(_, host)| host.fenced_for.is_none())
            .find_map(|(member, host)| rivals_of(cluster, member, host.rivals()));
        let findings = [fenced_members(cluster), rivals, withheld_rivals(cluster)];
        Some(findings.into_iter().flatten().collect())
    },
};

fn fenced_members(cluster: &Cluster) -> Option<Finding> {
    // A member reads its metrics and its reason at different moments, so they can disagree just after a change.
    let has_reason = |member: &Member| member.host.as_ref().is_some_and(|host| host.fenced_for.is_some());
    let members = Vec::from_iter(
        cluster
            .members
            .iter()
            .filter(|member| member.is_fenced() || has_reason(member)),
    );
    let summary = format!(
        "{} {} writes, because another cluster may have taken over.",
        names(members.iter().copied()),
        if members.len() == 1 { "refuses" } else { "refuse" }
    );
    for (member, host) in cluster.hosts() {
        if let Some(reason) = host.fenced_for {
            return Some(fenced(member, host.rivals(), reason).causes(Impact::Reduced, summary));
        }
    }
    // No member has told us a reason, so we only have the metrics to go by.
    let first_fenced = members.first()?;
    let finding = Finding::new(Severity::Error, &first_fenced.name, &summary)
        .causes(Impact::Reduced, summary)
        .advise("Run 'mainstay doctor' as the root user to see the reason and your choices.");
    Some(finding)
}

/// Only root learns about another cluster, but the metrics tell everybody that there is one.
fn withheld_rivals(cluster: &Cluster) -> Option<Finding> {
    if cluster.hosts().next().is_some() || cluster.members.iter().any(Member::is_fenced) {
        return None;
    }
    let (member, _) = cluster
        .measured()
        .find(|(_, metrics)| metrics.after.reports_error("split"))?;
    let text = format!("{} has found a separate cluster.", member.label());
    let finding = Finding::new(Severity::Error, &member.name, &text)
        .causes(Impact::Reduced, text)
        .advise("Run 'mainstay doctor' as the root user to see both sides.");
    Some(finding)
}

pub(super) const ENDPOINTS: Check = Check {
    name: "endpoints",
    about: "Reports an error if the endpoints belong to separate clusters, or if one of them leads to a server that \
            is no longer a member. A client's answers then depend on which endpoint it uses.",
    run: |cluster| {
        Some(
            cluster
                .strangers
                .iter()
                .filter_map(|stranger| stray(cluster, stranger))
                .collect(),
        )
    },
};

fn stray(cluster: &Cluster, Stranger { url, found }: &Stranger) -> Option<Finding> {
    let finding = match found {
        Found::Silent(..) => return None,
        Found::Foreign(other) => separate_clusters(cluster, url, other)?,
        Found::LeftOut(name) => {
            let text = format!(
                "{name}, the member on this machine, does not respond, and the cluster does not list it."
            );
            let finding = Finding::new(Severity::Error, name, text)
                .causes(Impact::Reduced, format!("{name} is not a member."))
                .run(
                    "mainstay rejoin",
                    "here, to bring it back, unless it is joining right now",
                );
            // `rejoin` goes by the member's settings, which may only name members that are gone.
            match cluster.running().find(|(_, status)| status.leader != 0) {
                Some((member, _)) => finding.run(
                    format!("mainstay rejoin {}", url_of(member)),
                    format!("here, if that fails and you want the data of {}", member.label()),
                ),
                None => finding,
            }
        }
        // It is joining, has been removed and is about to exit, or can't join because the journal is halted.
        Found::Unlisted(_) if cluster.has_journal => {
            let text = format!("{url} has not joined the cluster.");
            Finding::new(Severity::Warning, "", &text)
                .causes(Impact::Reduced, text)
                .advise("It does so by itself once it can write to the journal.")
        }
        Found::Unlisted(id) => {
            let text =
                format!("{url} leads to {id:x}, which is not a member of this cluster and was not checked.");
            Finding::new(Severity::Error, "", text)
                .causes(Impact::Reduced, format!("{url} is not a member."))
                .advise("Take it out of your clients' endpoints, or run 'mainstay recover --dry-run' there.")
        }
    };
    Some(finding)
}

fn separate_clusters(cluster: &Cluster, url: &str, other: &ForeignMember) -> Option<Finding> {
    let (member, status) = cluster.running().next()?;
    let revision = Revision(status.header.map_or(0, |header| header.revision));
    let address = member
        .reached_at
        .first()
        .cloned()
        .unwrap_or_else(|| member.label());
    let (impact, leaders) = match other.accepts_writes {
        true => (Impact::Outage, ", and each has a leader"),
        false => (Impact::Reduced, ""),
    };
    let text = format!(
        "{address} and {url} belong to different clusters{leaders}. They are at the revisions {revision} and {}.",
        other.revision
    );
    let finding = Finding::new(Severity::Error, "", text)
        .causes(impact, format!("{url} belongs to a separate cluster."))
        .advise(COMPARE);
    if cluster.has_journal {
        return Some(finding);
    }
    Some(match likely_keeper(cluster, revision, other) {
        Keeper::Ours => with_rejoin(finding, &other.name, &member.label(), &url_of(member)),
        Keeper::Theirs => with_rejoin(finding, &member.label(), &other.name, &quoted(url)),
        Keeper::Third => finding,
    })
}

/// The cluster that the operator probably wants to keep.
enum Keeper {
    Ours,
    Theirs,
    /// One that is larger than both. The advice on every machine must lead to the same cluster.
    Third,
}

/// Prefers a cluster that was recovered from the other, and otherwise the larger one, unless the backups show that ours
/// has started without its data.
fn likely_keeper(cluster: &Cluster, our_revision: Revision, other: &ForeignMember) -> Keeper {
    let their_lead = other.revision.0.saturating_sub(our_revision.0);
    let our_voters = cluster.voters().count();
    let is_larger_than_both = |stranger: &Stranger| match &stranger.found {
        Found::Foreign(third) => third.accepts_writes && third.voters > other.voters.max(our_voters),
        _ => false,
    };
    if their_lead.saturating_abs() < RECOVERY_LEAP && cluster.strangers.iter().any(is_larger_than_both) {
        return Keeper::Third;
    }
    if !other.accepts_writes || their_lead <= -RECOVERY_LEAP {
        return Keeper::Ours;
    }
    let mut earlier = cluster.hosts().flat_map(|(_, host)| &host.earlier_data);
    let has_lost_data = earlier.any(|data| data.is_recorded || data.is_refounded);
    match their_lead >= RECOVERY_LEAP || has_lost_data || other.voters > our_voters {
        true => Keeper::Theirs,
        false => Keeper::Ours,
    }
}

fn with_rejoin(finding: Finding, joiner: &str, keeper: &str, keeper_url: &str) -> Finding {
    finding.run(
        format!("mainstay rejoin {keeper_url}"),
        format!("on the machine of {joiner} once you have stopped it, but only if {keeper} has the data that you want"),
    )
}

fn fenced(member: &Member, rivals: &[Rival], reason: Reason) -> Finding {
    let name = member.label();
    let text = format!(
        "{name} refuses writes, because {reason}.{}",
        positions(member, rivals)
    );
    let finding = Finding::new(Severity::Error, &member.name, text);
    let finding = match (rivals, reason) {
        ([], Reason::Minority) => {
            finding.advise("Start the other listed members with empty disks, and they will join it.")
        }
        _ => finding.advise(COMPARE),
    };
    let mut serving = rivals.iter().filter(|rival| rival.is_serving);
    let place = format!("on the machine of {name} after you have stopped it, to set its data aside and join");
    let finding = match (serving.find_map(|rival| rival.client_url.as_ref()), reason) {
        (Some(url), _) => finding.run(
            format!("mainstay rejoin {}", quoted(url)),
            format!("{place} the cluster that is serving"),
        ),
        (None, Reason::Replaced(_)) => finding.run(
            "mainstay rejoin",
            format!("{place} the newer cluster. If the command doesn't find that cluster, add one of its client URLs"),
        ),
        (None, Reason::Minority) => finding,
    };
    finding.run(
        format!("ETCDCTL_ENDPOINTS={} etcdctl unfence", url_of(member)),
        format!("only if you want to continue with the data of {name}. Stop the other cluster first, because this command doesn't"),
    )
}

fn rivals_of(cluster: &Cluster, member: &Member, rivals: &[Rival]) -> Option<Finding> {
    if rivals.is_empty() {
        return None;
    }
    let names = Vec::from_iter(rivals.iter().map(|rival| rival.name.as_str())).join(" and ");
    let summary = match rivals.iter().any(|rival| rival.is_serving) {
        true => format!("A separate cluster accepts writes at {names}."),
        false => format!("The data of {names} belongs to a separate cluster."),
    };
    let finding = Finding::new(
        Severity::Error,
        "",
        format!("{summary}{}", positions(member, rivals)),
    )
    .causes(Impact::Reduced, summary);
    let listed = rivals.iter().filter(|rival| rival.is_listed);
    let listed = Vec::from_iter(listed.map(|rival| rival.name.as_str())).join(" and ");
    if listed.is_empty() {
        return Some(finding.advise(format!(
            "That cluster has the address of {} in its --auto-cluster list. If the two are unrelated, correct that list. \
             Otherwise, see docs/runbooks/split.md.",
            member.label()
        )));
    }
    let finding = finding.advise(format!(
        "If that cluster is unrelated, correct the list. {COMPARE}"
    ));
    Some(match cluster.leader() {
        Some(_) => finding.run(
            format!("mainstay rejoin {}", url_of(member)),
            format!("on {listed}, once stopped, to set that data aside and join this cluster, but only if this one has the data that you want"),
        ),
        None => finding.advise(format!("{listed} can only join this cluster once it has a leader again.")),
    })
}

/// Says where each side stands, as sentences with a leading space.
fn positions(member: &Member, rivals: &[Rival]) -> String {
    let mut text = String::new();
    if let Some(header) = member.status.as_ref().and_then(|status| status.header) {
        text += &format!(" {} is at revision {}.", member.label(), header.revision);
    }
    for rival in rivals {
        text += &format!(" {} is in the cluster {:x}", rival.name, rival.cluster_id);
        if let Some(revision) = rival.revision {
            text += &format!(" at revision {revision}");
        }
        if rival.is_serving {
            text += ", and accepts writes";
        }
        text += ".";
    }
    text
}
