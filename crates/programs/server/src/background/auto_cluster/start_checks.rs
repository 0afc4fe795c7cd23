//! Refuses to start a member that would harm its peers as soon as it ran.

use auto_cluster::Report;
use config::AutoCluster;
use member::Shared;
use rafthttp::Dialer;

use super::wire;
use crate::startup::bootstrap::StartError;

/// Refuses a data directory that belongs to another listed member, since two processes would then share one vote.
pub(super) fn has_own_data(name: &str, settings: &AutoCluster, shared: &Shared) -> Result<(), StartError> {
    let info = shared.cluster_info();
    let owner = info
        .members
        .iter()
        .find(|member| member.id == shared.member_id)
        .map(|member| &member.name);
    match owner.filter(|owner| *owner != name && settings.list.contains_key(*owner)) {
        None => Ok(()),
        Some(owner) => Err(StartError::Settings(format!(
            "this member is called {name}, but its data directory belongs to {owner}, which is also in the list. If the \
             volumes were mixed up, swap them back. If this is a copy, start {name} with an empty data directory instead"
        ))),
    }
}

/// Refuses to start at a new address if the data directory was copied rather than moved, for example to set up a staging
/// cluster. Raft would connect the copy to the original's peers, which would take it for the original.
pub(super) fn is_no_clone(
    settings: &AutoCluster,
    shared: &Shared,
    dialer: &Dialer,
) -> Result<(), StartError> {
    let info = shared.cluster_info();
    let is_listed = |url: &String| settings.list.values().any(|listed| listed == url);
    let own = info.members.iter().find(|member| member.id == shared.member_id);
    let has_new_address = own.is_some_and(|own| !own.peer_urls.contains(&settings.url));
    if info.members.len() == 1 || !is_listed(&settings.url) || !has_new_address {
        return Ok(());
    }
    // The original cluster is still running if one of its members has our ID, or knows nothing of our move.
    let is_original = |report: &Report| {
        report.running().is_some_and(|other| {
            let expects_us = report.list.values().any(|url| *url == settings.url) || is_listed(&report.url);
            other.cluster_id.0 == shared.cluster_id && (other.id == shared.member_id || !expects_us)
        })
    };
    let mut unlisted_urls = info
        .members
        .iter()
        .flat_map(|member| &member.peer_urls)
        .filter(|url| !is_listed(url));
    let original = unlisted_urls.find(|url| {
        let answer = wire::ask(dialer, url, &Report::of_onlooker(url));
        answer.report().is_some_and(is_original)
    });
    match original {
        None => Ok(()),
        Some(url) => Err(StartError::Settings(format!(
            "this data directory comes from the cluster that is still running at {url}, which is not in the list. To move \
             this member, stop it at its old address, and change only its own URL in its list until it has rejoined. To make \
             a separate copy of the cluster, restore a snapshot instead"
        ))),
    }
}
