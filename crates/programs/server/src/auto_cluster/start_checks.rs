//! Refuses to start a member that would harm its peers as soon as it ran.

use auto_cluster::Report;
use config::AutoCluster;
use member::Shared;
use rafthttp::Dialer;

use super::wire;
use crate::bootstrap::StartError;

/// Refuses `--force-new-cluster` while another listed member runs with data. Call this before the member is opened,
/// because the flag changes its log for good.
pub(super) fn may_force(name: &str, settings: &AutoCluster, dialer: &Dialer) -> Result<(), StartError> {
    let mut others = settings.list.iter().filter(|(other, _)| *other != name);
    match others.find(|(_, url)| wire::ask(dialer, url, &Report::of_onlooker(url)).has_data()) {
        None => Ok(()),
        Some((other, _)) => Err(StartError::Settings(format!(
            "--force-new-cluster would split the cluster, because {other} is running with its data; nothing was changed. \
             Remove the flag. If the cluster has lost its quorum for good, stop all members and run 'mainstay recover'"
        ))),
    }
}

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
