//! The checks for a split brain: listed members or endpoints that are separate clusters, and clusters that have been
//! replaced.

use fence::{Reason, Rival};

use super::{Check, names, quoted, url_of};
use crate::facts::{Cluster, Found, Member, RECOVERY_LEAP, Stranger};
use crate::finding::{Finding, Impact, Severity};

pub(super) const SPLIT: Check = Check {
    name: "split",
    about: "Reports an error if a member refuses writes because another cluster may have taken the place of its own, or \
            if an --auto-cluster list leads to a member of a separate cluster.",
    run: |cluster| {
        cluster.measured().next()?;
        // The members of one cluster all say the same, so one finding of each kind is enough.
        let members = Vec::from_iter(cluster.members.iter().filter(|member| member.is_fenced()));
        let summary = format!(
            "{} {} writes, because another cluster may have taken over.",
            names(members.iter().copied()),
            if members.len() == 1 { "refuses" } else { "refuse" }
        );
        let explained = (cluster.hosts())
            .find_map(|(member, host)| Some(fenced(member, host.rivals(), host.fenced_for?)));
        let fenced = explained.or_else(|| {
            let finding = Finding::new(Severity::Error, &members.first()?.name, &summary);
            Some(finding.advise("Run 'mainstay doctor' as the root user to see the reason and your choices."))
        });
        let fenced = fenced.map(|finding| finding.causes(Impact::Reduced, summary));
        let rivals = cluster
            .hosts()
            .filter(|(_, host)| host.fenced_for.is_none())
            .find_map(|(member, host)| has_rivals(cluster, member, host.rivals()));
        // Only root learns about the other cluster, but the metrics say that there is one.
        let is_reported = |member: &&Member| {
            member
                .metrics
                .as_ref()
                .is_some_and(|it| it.after.reports_error("split"))
        };
        let is_withheld = members.is_empty() && cluster.hosts().next().is_none();
        let reported = cluster
            .members
            .iter()
            .find(is_reported)
            .filter(|_| is_withheld)
            .map(|member| {
                let text = format!("{} has found a separate cluster.", member.label());
                Finding::new(Severity::Error, &member.name, &text)
                    .causes(Impact::Reduced, text)
                    .advise("Run 'mainstay doctor' as the root user to see both sides.")
            });
        Some(fenced.into_iter().chain(rivals).chain(reported).collect())
    },
};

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
    let (name, voters, revision, accepts_writes) = match found {
        Found::Silent(..) => return None,
        Found::OtherHistory {
            name,
            voters,
            revision,
            accepts_writes,
        } => (name, *voters, revision, *accepts_writes),
        Found::LeftOut(name) => {
            let text = format!(
                "{name}, the member on this machine, does not respond, and the cluster does not list it."
            );
            let finding = Finding::new(Severity::Error, name, text)
                .causes(Impact::Reduced, format!("{name} is not a member."));
            return Some(finding.run(
                "mainstay rejoin",
                "here, to bring it back, unless it is joining right now",
            ));
        }
        // It is joining, has been removed and is about to exit, or can't join because the journal is halted.
        Found::Unlisted(_) if cluster.has_journal => {
            let text = format!("{url} has not joined the cluster.");
            let finding = Finding::new(Severity::Warning, "", &text).causes(Impact::Reduced, text);
            return Some(finding.advise("It does so by itself once it can write to the journal."));
        }
        Found::Unlisted(id) => {
            let text =
                format!("{url} leads to {id:x}, which is not a member of this cluster and was not checked.");
            let summary = format!("{url} is not a member.");
            let finding = Finding::new(Severity::Error, "", text).causes(Impact::Reduced, summary);
            return Some(finding.advise(
                "Take it out of your clients' endpoints, or run 'mainstay recover --dry-run' there.",
            ));
        }
    };
    let (member, status) = cluster.running().next()?;
    let text = format!(
        "{} and {url} belong to different clusters{}. They are at the revisions {} and {revision}.",
        member
            .reached_at
            .first()
            .cloned()
            .unwrap_or_else(|| member.label()),
        if accepts_writes {
            ", and each has a leader"
        } else {
            ""
        },
        status.header.map_or(0, |header| header.revision)
    );
    let impact = if accepts_writes {
        Impact::Outage
    } else {
        Impact::Reduced
    };
    let finding = Finding::new(Severity::Error, "", text)
        .causes(impact, format!("{url} belongs to a separate cluster."));
    let finding = finding.advise(COMPARE);
    if cluster.has_journal {
        return Some(finding);
    }
    // The likelier choice is a cluster that was recovered from the other, and otherwise the larger one, unless the backups
    // show that ours has started without its data.
    let mut earlier = cluster.hosts().flat_map(|(_, host)| &host.earlier_data);
    let has_lost_data = earlier.any(|data| data.is_recorded || data.is_refounded);
    let lead = revision
        .0
        .saturating_sub(status.header.map_or(0, |header| header.revision));
    let is_theirs = accepts_writes
        && (lead > RECOVERY_LEAP
            || lead > -RECOVERY_LEAP && (has_lost_data || voters > cluster.voters().count()));
    // Among several clusters, the advice on every machine must lead to the same one.
    let is_larger = |other: &Stranger| matches!(other.found, Found::OtherHistory { voters: more, accepts_writes: true, .. } if more > voters.max(cluster.voters().count()));
    if lead.saturating_abs() < RECOVERY_LEAP && cluster.strangers.iter().any(is_larger) {
        return Some(finding);
    }
    let (joiner, keeper, url) = match is_theirs {
        true => (member.label(), name.clone(), quoted(url)),
        false => (name.clone(), member.label(), url_of(member)),
    };
    Some(finding.run(
        format!("mainstay rejoin {url}"),
        format!("on the machine of {joiner} once you have stopped it, but only if {keeper} has the data that you want"),
    ))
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

fn has_rivals(cluster: &Cluster, member: &Member, rivals: &[Rival]) -> Option<Finding> {
    rivals.first()?;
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

const COMPARE: &str = "Each cluster may have writes that the other lacks, whatever their revisions are. To compare them, \
    see docs/runbooks/split.md.";

/// Says where each side stands, as sentences with a leading space.
fn positions(member: &Member, rivals: &[Rival]) -> String {
    let own = member.status.as_ref().and_then(|status| status.header);
    let own = own.map(|header| format!(" {} is at revision {}.", member.label(), header.revision));
    let describe = |rival: &Rival| {
        format!(
            " {} is in the cluster {:x}{}{}.",
            rival.name,
            rival.cluster_id,
            rival
                .revision
                .map_or(String::new(), |revision| format!(" at revision {revision}")),
            if rival.is_serving {
                ", and accepts writes"
            } else {
                ""
            }
        )
    };
    own.into_iter().chain(rivals.iter().map(describe)).collect()
}
