//! Sorts the processes that have answered a member's questions into its own cluster and its *rivals*, which run at
//! listed addresses but have another history. The result goes into the member's [`Fence`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fence::{Difference, Fence, Reason, Rival, Standing};

use crate::report::{Answer, Report, Running, Survey};

/// Two members that each have a quorum under a different leader are separate clusters if that lasts this long. For a
/// moment, it can also happen within one cluster.
const TWO_LEADERS_MAX: Duration = Duration::from_secs(5);

/// How long news may take to travel between members that can reach each other.
const NEWS_DELAY_MAX: Duration = Duration::from_secs(5);

const QUESTIONS_MAX: usize = 32;

#[derive(Default)]
pub(crate) struct Sides {
    /// Since when the member at each URL has had a quorum of its own.
    apart_since: BTreeMap<String, Duration>,
    /// The questions of this round, by the process that has asked.
    questions: BTreeMap<u64, Report>,
    /// When each other process first asked a question in our own name.
    namesakes: BTreeMap<u64, Duration>,
    /// Since when we have had a quorum while [`Standing::is_passed_over`] holds.
    passed_over_since: Option<Duration>,
}

impl Sides {
    /// Keeps a question until the end of the round. It is all that we hear of a rival that we can't reach.
    pub(crate) fn handle_question(&mut self, asker: &Report) {
        if let Some(process) = asker.running().and_then(|state| state.process)
            && self.questions.len() < QUESTIONS_MAX
        {
            self.questions.insert(process, asker.clone());
        }
    }

    /// Takes the questions from the members of other clusters that haven't answered ours, each with a key for
    /// [`Fence::rivals`].
    fn take_unreachable(&mut self, survey: &Survey, own: &Running, now: Duration) -> Vec<(String, Report)> {
        let is_wanted = |other: &Running| {
            own.position()
                .difference(&other.position())
                .is_some_and(|found| found != Difference::Diverged)
                && survey
                    .running()
                    .all(|(_, _, answered)| answered.process != other.process)
        };
        let with_key = |report: Report| match survey.answers.get(&report.url).and_then(Answer::report) {
            Some(_) => (format!("another {}", report.url), report),
            None => (report.url.clone(), report),
        };
        if self.namesakes.len() >= QUESTIONS_MAX {
            self.namesakes.clear();
        }
        // A question in our own name may be a late one from before our restart, unless its sender keeps asking.
        let mut is_alive = |process| now >= *self.namesakes.entry(process).or_insert(now) + NEWS_DELAY_MAX;
        std::mem::take(&mut self.questions)
            .into_iter()
            .filter(|(_, report)| report.running().is_some_and(is_wanted))
            .filter_map(|(process, report)| {
                (report.name != survey.own.name || is_alive(process)).then_some(report)
            })
            .map(with_key)
            .collect()
    }

    /// Updates `fence` after a round, and returns the URLs at which a member with another history has answered.
    pub(crate) fn sort(
        &mut self,
        survey: &Survey,
        own: &Running,
        fence: &mut Fence,
        now: Duration,
    ) -> BTreeSet<String> {
        let was_apart = std::mem::take(&mut self.apart_since);
        let before = fence.rivals.clone();
        forget_rivals(survey, own, fence);
        let mut strangers = BTreeSet::new();
        let askers = self.take_unreachable(survey, own, now);
        let askers = askers
            .iter()
            .filter_map(|(key, report)| Some((key, report, report.running()?)));
        for (url, report, other) in survey.running().chain(askers) {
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
                    is_copy_of_peer(survey, own, other)
                        || is_apart && now >= since + TWO_LEADERS_MAX
                        || before.get(url).is_some_and(|rival| rival.id == other.id)
                            && !survey.connected.contains(&other.id)
                }
            };
            if !is_stranger {
                if is_connected {
                    fence.standing.merge(&other.standing);
                }
                fence.unconfirmed.take_if(|_| !other.is_fenced);
                continue;
            }
            strangers.insert(url.clone());
            // A stray disk that we don't list can't affect us, unless it lists us and has a quorum.
            let lists_us = report.list.get(&survey.own.name) == Some(&survey.own.url);
            let is_fork = other.cluster_id == own.cluster_id;
            let is_threat = before.contains_key(url) || other.has_quorum && (is_fork || !other.is_fenced);
            if is_listed(survey, url) || lists_us && is_threat {
                fence
                    .standing
                    .hear_rival(&own.position(), &other.position(), &other.standing);
            }
            // One wrong entry in the list of an unrelated cluster must not stop us.
            let is_relative = is_fork || has_member_at(own, url) || has_member_at(other, &survey.own.url);
            let claims_us = lists_us && (is_relative || lists_most_of(report, &survey.own));
            if is_listed(survey, url) || claims_us && is_threat {
                let rival = Rival {
                    is_unrelated: !lists_us && !is_relative,
                    ..rival(report, other, lists_us || is_fork)
                };
                fence.rivals.insert(url.clone(), rival);
            }
        }
        fence.has_old_majority = has_old_majority(survey, own);
        // A member of ours that runs without --auto-cluster rules out a restore, which needs all members to be empty.
        let mut connected = own
            .members
            .iter()
            .filter(|member| survey.connected.contains(&member.id));
        fence
            .unconfirmed
            .take_if(|_| connected.any(|member| survey.is_unmanaged(member)));
        // A cluster that has won must stay available while the operator repairs it, for example by listing a new member.
        let has_majority = has_majority(survey, own, fence);
        for (url, rival) in &mut fence.rivals {
            let had_lost = before
                .get(url)
                .is_some_and(|old| old.is_outvoted && old.id == rival.id);
            rival.is_outvoted = has_majority || had_lost && !rival.is_serving;
        }
        self.give_way_to_kept_twin(own, &mut fence.standing, now);
        strangers
    }

    /// If the target says that a cluster with our ID was kept, and none of our peers knows of that, it was another one.
    fn give_way_to_kept_twin(&mut self, own: &Running, standing: &mut Standing, now: Duration) {
        let since = self.passed_over_since.take().unwrap_or(now);
        if own.has_quorum && standing.is_passed_over(own.cluster_id) {
            self.passed_over_since = Some(since);
            if now >= since + NEWS_DELAY_MAX {
                standing.note_replaced_by(own.cluster_id, standing.last_kept);
            }
        }
    }
}

/// Forgets the rivals whose addresses have answered, so that this round judges them afresh. A silent rival may merely be
/// cut off from us, so it stays while it is listed or keeps us fenced. And if even our own name leads to another machine,
/// the answers say nothing about the machines that we knew.
fn forget_rivals(survey: &Survey, own: &Running, fence: &mut Fence) {
    let report_at = |url: &String| survey.answers.get(url).and_then(Answer::report);
    let have_names_moved = report_at(&survey.own.url)
        .is_some_and(|report| report.running().is_none_or(|other| other.process != own.process));
    let is_split = fence.reason() == Some(Reason::Split);
    fence.rivals.retain(|url, _| {
        (is_split || is_listed(survey, url)) && (have_names_moved || report_at(url).is_none())
    });
    fence
        .rivals
        .values_mut()
        .for_each(|rival| rival.is_serving = false);
}

fn has_member_at(cluster: &Running, url: &String) -> bool {
    cluster
        .members
        .iter()
        .any(|member| member.peer_urls.contains(url))
}

fn lists_most_of(other: &Report, own: &Report) -> bool {
    let shared = own
        .list
        .values()
        .filter(|url| other.list.values().any(|listed| listed == *url));
    quorum::is_majority(shared.count(), own.list.len())
}

/// See [`Fence::has_old_majority`].
fn has_old_majority(survey: &Survey, own: &Running) -> bool {
    let voters = || own.members.iter().filter(|member| !member.is_learner);
    let old = voters().filter(|member| {
        survey.is_unmanaged(member)
            || survey
                .running()
                .any(|(_, _, other)| other.id == member.id && other.process.is_none())
    });
    2 * old.count() >= voters().count()
}

fn is_listed(survey: &Survey, url: &str) -> bool {
    survey.own.list.values().any(|listed| listed == url)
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

fn rival(report: &Report, state: &Running, is_related: bool) -> Rival {
    Rival {
        name: report.name.clone(),
        cluster_id: state.cluster_id,
        id: state.id,
        revision: state.store.map(|(_, _, revision)| revision),
        client_url: state.client_url.clone(),
        listed: report.list.values().filter(|_| is_related).cloned().collect(),
        is_replaced: state.standing.is_replaced(),
        is_outvoted: false,
        is_unrelated: false,
        is_serving: state.has_quorum && !state.is_fenced,
    }
}

/// Whether most listed members are running in our cluster. We count the rivals' lists too, because two clusters could
/// each have a majority of their own list.
fn has_majority(survey: &Survey, own: &Running, fence: &Fence) -> bool {
    let mut urls: BTreeSet<&String> = survey.own.list.values().collect();
    urls.extend(fence.rivals.values().flat_map(|rival| &rival.listed));
    let is_ours = |(name, url): &(&String, &String)| {
        let answered = survey
            .answers
            .get(*url)
            .and_then(Answer::report)
            .and_then(Report::running);
        let is_present = own.members.iter().any(|member| {
            answered.is_some_and(|other| other.id == member.id)
                || member.name == **name && survey.connected.contains(&member.id)
        });
        (is_present || **name == survey.own.name) && !fence.rivals.contains_key(*url)
    };
    quorum::is_majority(survey.own.list.iter().filter(is_ours).count(), urls.len())
}
