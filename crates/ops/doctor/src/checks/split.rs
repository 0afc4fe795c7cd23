//! The check for a split brain: listed members that are separate clusters, and clusters that have been replaced.

use std::collections::BTreeSet;

use fence::{Fence, Reason, Rival};

use super::{Check, quoted};
use crate::facts::Member;
use crate::finding::{Finding, Severity};

pub(super) const SPLIT: Check = Check {
    name: "split",
    about: "Reports an error if a member refuses writes because another cluster may have taken the place of its own, or \
            if a member on the --auto-cluster list belongs to a separate cluster.",
    run: |cluster| {
        cluster.hosts().next()?;
        // The members of one cluster all say the same, so one finding for each kind is enough.
        let mut kinds = BTreeSet::new();
        let fences = cluster.hosts().filter_map(|(member, host)| {
            let finding = match &host.fence_reason {
                Some(reason) => fenced(member, &host.fence, reason),
                None => has_rivals(member, &host.fence)?,
            };
            kinds.insert(host.fence_reason.is_some()).then_some(finding)
        });
        Some(fences.collect())
    },
};

fn fenced(member: &Member, fence: &Fence, reason: &Reason) -> Finding {
    let name = member.label();
    let text = format!(
        "{name} refuses writes, because {reason}.{}",
        positions(member, fence)
    );
    let finding = Finding::new(Severity::Error, &member.name, text);
    let keep = format!("ETCDCTL_ENDPOINTS={} etcdctl recover --keep", url_of(member));
    if let Reason::Unconfirmed(_) = reason {
        return finding
            .advise("Bring the backup target back, and the cluster will continue by itself.")
            .run(
                keep,
                "only if you are sure that no restore has run while the members were down",
            );
    }
    let serving = fence
        .rivals
        .values()
        .filter(|rival| rival.is_serving)
        .find_map(|rival| rival.client_url.as_ref());
    let finding = finding.advise(COMPARE);
    match serving {
        Some(url) => finding.run(
            format!("mainstay recover --join {}", quoted(url)),
            format!(
                "on the machine of {name} after you have stopped it, to set its data aside and join the \
                 cluster that is serving"
            ),
        ),
        None => finding,
    }
    .run(
        keep,
        format!(
            "only if you want to continue with the data of {name}. The other cluster then refuses writes"
        ),
    )
}

fn has_rivals(member: &Member, fence: &Fence) -> Option<Finding> {
    fence.rivals.values().next()?;
    let names = Vec::from_iter(fence.rivals.values().map(|rival| rival.name.as_str())).join(" and ");
    let text = format!(
        "The cluster continues without {names}, whose data belongs to a separate cluster.{}",
        positions(member, fence)
    );
    Some(Finding::new(Severity::Error, "", text).advise(COMPARE).run(
        format!("mainstay recover --join {}", url_of(member)),
        format!("on {names}, once stopped, to set that data aside and join this cluster"),
    ))
}

const COMPARE: &str = "Each cluster may have writes that the other lacks, whatever their revisions are. To compare them, \
    see docs/runbooks/split.md.";

/// Says where each side stands, as sentences with a leading space.
fn positions(member: &Member, fence: &Fence) -> String {
    let own = member.status.as_ref().and_then(|status| status.header);
    let own = own.map(|header| format!(" {} is at revision {}.", member.label(), header.revision));
    let describe = |rival: &Rival| {
        format!(
            " {} was last seen in the cluster {:x}{}{}.",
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
    own.into_iter()
        .chain(fence.rivals.values().map(describe))
        .collect()
}

fn url_of(member: &Member) -> String {
    quoted(
        member
            .reached_at
            .iter()
            .chain(&member.client_urls)
            .next()
            .map_or("", String::as_str),
    )
}
