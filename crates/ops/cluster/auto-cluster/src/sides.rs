//! Sorts the processes that have answered a member's questions into its own cluster and *strangers*, which belong to
//! another one. We never take a stranger for a member, and we report it, but it can't keep us from serving.

use std::collections::BTreeMap;
use std::time::Duration;

use fence::{Difference, Fence, Rival};
use types::MemberId;

use crate::report::{Report, Running, Survey};

/// Two members that each have a quorum under a different leader are separate clusters if that lasts this long. For a
/// moment, it can also happen within one cluster.
const TWO_LEADERS_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Sides {
    /// Since when the member at each URL has had a quorum of its own.
    apart_since: BTreeMap<String, Duration>,
    /// The member ID of the stranger that was last found at each URL.
    strangers: BTreeMap<String, MemberId>,
    pub(crate) rivals: Vec<Rival>,
}

impl Sides {
    /// Whether the process that has answered at `url` belongs to a separate cluster.
    pub(crate) fn is_stranger(&self, url: &str) -> bool {
        self.strangers.contains_key(url)
    }

    /// Sorts the answers of a round, and tells `fence` what they say about our cluster.
    pub(crate) fn sort(&mut self, survey: &Survey, own: &Running, fence: &mut Fence, now: Duration) {
        let was_apart = std::mem::take(&mut self.apart_since);
        let earlier_strangers = self.strangers.clone();
        // A stranger that is silent for a round is still one when it answers again.
        self.strangers
            .retain(|url, _| survey.answers.get(url).is_some_and(|it| it.report().is_none()));
        self.rivals.clear();
        for (url, report, other) in survey.running() {
            let is_connected = is_peer(survey, own, url, other);
            let is_apart = own.has_quorum && other.has_quorum && own.leader != other.leader && !is_connected;
            let since = was_apart.get(url).copied().unwrap_or(now);
            if is_apart {
                self.apart_since.insert(url.clone(), since);
            }
            let is_stranger = match own.position().difference(&other.position()) {
                Some(Difference::Cluster | Difference::Twin | Difference::Forced) => true,
                // Raft compares the logs of members that talk to each other, and stops the one that doesn't fit.
                _ if is_connected || other.id == own.id => false,
                Some(Difference::Diverged) => true,
                None => {
                    let has_stayed_apart = is_apart && now >= since + TWO_LEADERS_MAX;
                    let is_still_stranger = earlier_strangers.get(url) == Some(&other.id)
                        && !survey.connected.contains(&other.id);
                    is_copy_of_peer(survey, own, other) || has_stayed_apart || is_still_stranger
                }
            };
            if is_stranger {
                self.strangers.insert(url.clone(), other.id);
                other.pass_on_replacements(own.cluster_id, fence);
                self.rivals.extend(as_rival(survey, url, report, other));
            } else if is_connected {
                fence.standing.merge(&other.standing);
                fence.has_served |= !other.is_fenced;
            }
        }
        note_members(survey, own, fence);
    }
}

/// Describes a stranger, if it is worth reporting.
fn as_rival(survey: &Survey, url: &str, report: &Report, other: &Running) -> Option<Rival> {
    let is_listed = survey.own.list.values().any(|listed| listed == url);
    let is_serving = other.has_quorum && !other.is_fenced;
    // A copy that was given our list is its own operator's problem, and it reports that itself.
    let lists_us = !other.standing.is_copy && report.list.values().any(|url| *url == survey.own.url);
    let is_rival = is_listed || (lists_us && is_serving);
    is_rival.then(|| Rival {
        name: report.name.clone(),
        cluster_id: other.cluster_id,
        revision: other.store.map(|(_, _, revision)| revision),
        client_url: other.client_url.clone(),
        is_listed,
        is_serving,
    })
}

/// Tells `fence` whether our cluster's members entitle it to serve.
fn note_members(survey: &Survey, own: &Running, fence: &mut Fence) {
    // Our cluster is already serving if it has members without --auto-cluster, as it does while the flag is rolled out.
    let mut connected = own
        .members
        .iter()
        .filter(|member| survey.connected.contains(&member.id));
    fence.has_served |= connected.any(|member| survey.is_unmanaged(member));
    let voters = own.members.iter().filter(|member| !member.is_learner);
    fence.note_voters(voters.map(|voter| voter.id), survey.own.list.len());
}

/// Whether we exchange Raft messages with the member at `url`. Its ID alone doesn't show that, since a copy has it too.
fn is_peer(survey: &Survey, own: &Running, url: &String, other: &Running) -> bool {
    let mut members = own.members.iter();
    survey.connected.contains(&other.id)
        && members.any(|member| member.id == other.id && member.peer_urls.contains(url))
}

fn is_copy_of_peer(survey: &Survey, own: &Running, other: &Running) -> bool {
    let mut peers = survey
        .running()
        .filter(|(url, _, peer)| is_peer(survey, own, url, peer));
    peers.any(|(_, _, peer)| peer.position().difference(&other.position()) == Some(Difference::Twin))
}
