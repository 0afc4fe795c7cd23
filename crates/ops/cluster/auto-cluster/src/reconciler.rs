//! The state machine of a member with data. On the leader, it brings the membership in line with the list.
//!
//! Each round begins with a copy of the membership, questions all peers, and ends with at most one change. Only members
//! in that copy are ever removed, so a reply can't be older than the member that it is used against. A voter is removed
//! for just two reasons: an empty disk has taken its place, or the operator has dropped it from the list. Being down is
//! never enough, however long it lasts. Read replicas are in nobody's list, and are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fence::{Difference, Fence, Reason, Rival};
use quorum::{Pace, Promotion, Streaks};
use types::{LogIndex, MemberId};

use crate::report::{Answer, List, Member, Report, Running, Survey};
use crate::sides::Sides;

/// How long we keep questioning an address that isn't in our list, after the process there has asked us.
const CALLER_MEMORY: Duration = Duration::from_secs(10);
/// The maximum number of such addresses.
const CALLERS_MAX: usize = 32;

/// A cluster admits one learner at a time, so a learner that stays silent for this long has to make way for the next.
const LEARNER_PATIENCE: Duration = Duration::from_secs(30);

/// What a member remembers between rounds. Times are measured from an arbitrary fixed moment.
#[derive(Default)]
pub struct Reconciler {
    /// The URLs of the processes that have asked us, with the time of their last question.
    callers: BTreeMap<String, Duration>,
    /// The replacements of any cluster that have asked us during this round. We may be unable to ask them back.
    claims: Vec<Running>,
    /// The URLs that have led to this process. If a copy of our disk answers there later, it has taken the address from us.
    own_urls: BTreeSet<String>,
    pace: Pace,
    silence: Streaks<bool>,
    health: Streaks<bool>,
    moved: BTreeMap<MemberId, String>,
    sides: Sides,
}

/// What the caller has to do after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing, because all is as it should be.
    Idle,
    /// Nothing yet, for this reason.
    Wait(String),
    /// Propose this change. The text describes it for the log.
    Change(Change, String),
    /// Stop, because the cluster has removed this member.
    Leave,
    /// Exit with this error, and leave the data where it is.
    Fail(String),
}

/// A change that the leader makes. Each is harmless if it is repeated or delayed, because IDs are never reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds this learner.
    Add(Member),
    /// Makes a learner a voter.
    Promote(MemberId),
    /// Stores a new peer URL for a member.
    Move(MemberId, String),
    /// Hands the leadership to this voter.
    TransferLeadership(MemberId),
    /// Removes a member.
    Remove(MemberId),
}

impl Reconciler {
    /// Takes note of a question, so that the next rounds ask back. This is how we learn of members that our own list
    /// doesn't have yet.
    pub fn handle_question(&mut self, asker: &Report, now: Duration) {
        if let Some(other) = asker
            .running()
            .filter(|other| !other.standing.replaces().is_empty())
            && self.claims.len() < CALLERS_MAX
        {
            self.claims.push(other.clone());
        }
        self.callers.retain(|_, at| now < *at + CALLER_MEMORY);
        if self.callers.len() < CALLERS_MAX || self.callers.contains_key(&asker.url) {
            self.callers.insert(asker.url.clone(), now);
        }
    }

    /// The URLs to question in the next round. They include our own, since its name may now lead to another machine.
    pub fn urls(&self, own: &Report, now: Duration) -> BTreeSet<String> {
        let members = own.running().into_iter().flat_map(|cluster| &cluster.members);
        let members = members.filter(|member| !member.id.is_replica());
        let stored = members.flat_map(|member| &member.peer_urls);
        let recent = self.callers.iter().filter(|(_, at)| now < **at + CALLER_MEMORY);
        let all = own.list.values().chain(stored).chain(recent.map(|(url, _)| url));
        all.cloned().collect()
    }

    /// The members that were last found at an address that the membership doesn't have yet. Raft must use these
    /// addresses, because if most members have moved, it couldn't otherwise reach the quorum needed to store them.
    pub fn moved(&self) -> &BTreeMap<MemberId, String> {
        &self.moved
    }

    /// The members of separate clusters that the last round has found.
    pub fn rivals(&self) -> &[Rival] {
        &self.sides.rivals
    }

    /// Ends a round, and updates `fence` with its findings.
    pub fn next(&mut self, survey: &Survey, fence: &mut Fence, now: Duration) -> Step {
        let Some(own) = survey.own.running() else {
            return Step::Idle;
        };
        for (url, _, other) in survey.running() {
            if other.id == own.id && other.process == own.process {
                self.own_urls.insert(url.clone());
            }
        }
        if let Some(error) = copy_of_running_member(survey, own, &self.own_urls) {
            return Step::Fail(error);
        }
        self.sides.sort(survey, own, fence, now);
        (self.claims.drain(..)).for_each(|other| other.pass_on_replacements(own.cluster_id, fence));
        let urls = survey.running().map(|(url, ..)| url.clone());
        let strangers = urls.filter(|url| self.sides.is_stranger(url)).collect();
        let cluster = Cluster::new(survey, own, strangers, self.pace.observe(own.applied, now));
        if !fence.standing.is_replaced() && cluster.has_removed_us() {
            return Step::Leave;
        }
        self.remember(&cluster, now);
        // A minority may grow into a majority, unless it could take the members that another cluster is waiting for.
        let may_grow = |reason: &Reason| *reason == Reason::Minority && cluster.has_list_to_itself();
        if let Some(reason) = fence.reason().filter(|reason| !may_grow(reason)) {
            return Step::Wait(format!("{} refuses writes, because {reason}", survey.own.name));
        }
        if fence.reason().is_some() && cluster.would_grow_empty() {
            return Step::Wait(format!(
                "{0} has a cluster of its own that never held a key, and the real data may be elsewhere; stop {0}, \
                 move its data directory away, and start it again",
                survey.own.name
            ));
        }
        match own.leader {
            MemberId::NONE => Step::Wait(cluster.why_no_leader()),
            leader if leader == own.id && own.is_ready => self.lead(&cluster, now),
            _ => Step::Idle,
        }
    }

    fn remember(&mut self, cluster: &Cluster<'_>, now: Duration) {
        let silence = cluster
            .managed()
            .map(|member| (member.id, cluster.is_silent(member)));
        self.silence.observe(silence, now);
        let health = cluster
            .managed()
            .map(|member| (member.id, cluster.is_healthy(member)));
        self.health.observe(health, now);
        let moved = std::mem::take(&mut self.moved);
        for member in &cluster.own.members {
            let found = cluster.reports.get(&member.id).map(|report| &report.url);
            if let Some(url) = found
                .or(moved.get(&member.id))
                .filter(|url| !member.peer_urls.contains(url))
            {
                self.moved.insert(member.id, url.clone());
            }
        }
    }

    /// Makes the first change that is possible. Members that are gone are removed first, because that can only make
    /// the quorum safer, and members that still run are removed last, when their successors already vote.
    fn lead(&self, cluster: &Cluster<'_>, now: Duration) -> Step {
        let members = || cluster.managed();
        let newcomers = || cluster.newcomers.iter();
        let steps = (members().filter_map(|member| cluster.follow(member)))
            .chain(members().filter_map(|member| cluster.vacate(member)))
            .chain(newcomers().filter_map(|newcomer| cluster.make_way(newcomer)))
            .chain(
                members()
                    .filter(|member| cluster.is_silent(member))
                    .filter_map(|member| cluster.shrink(member)),
            )
            .chain(
                members().filter_map(|member| cluster.promote(member, self.health.is_steady(member.id, now))),
            )
            .chain(newcomers().filter_map(|newcomer| self.admit(cluster, newcomer, now)))
            .chain(
                members()
                    .filter(|member| !cluster.is_silent(member))
                    .filter_map(|member| cluster.shrink(member)),
            )
            .chain(cluster.rivals());
        let mut reasons = Vec::new();
        for step in steps {
            match step {
                Step::Wait(reason) if reasons.contains(&reason) => {}
                Step::Wait(reason) => reasons.push(reason),
                step => return step,
            }
        }
        match reasons.is_empty() {
            true => Step::Idle,
            false => Step::Wait(reasons.join("; ")),
        }
    }

    /// Adds a newcomer as a learner, once nothing is in its way.
    fn admit(&self, cluster: &Cluster<'_>, newcomer: &Report, now: Duration) -> Option<Step> {
        if cluster.refusal(newcomer).is_some() || cluster.predecessor(newcomer).is_some() {
            return None;
        }
        let name = &newcomer.name;
        let mut learners = cluster.managed().filter(|member| member.is_learner);
        let Some(learner) = learners.find(|learner| !cluster.survey.is_unmanaged(learner)) else {
            let member = Member {
                id: newcomer.id(),
                name: name.clone(),
                peer_urls: vec![newcomer.url.clone()],
                is_learner: true,
                has_started: false,
            };
            return Some(Step::Change(
                Change::Add(member),
                format!("added {name} as a learner"),
            ));
        };
        let is_lost = cluster.is_silent(learner) && self.silence.length(learner.id, now) >= LEARNER_PATIENCE;
        Some(match is_lost {
            true => Step::Change(
                Change::Remove(learner.id),
                format!(
                    "removed the learner {}, which doesn't respond, to make way for {name}",
                    label(learner)
                ),
            ),
            false => Step::Wait(format!("{name} is next, after the learner {}", label(learner))),
        })
    }
}

/// Returns an error if another process with our member ID answers at that member's address. Our peers would take us for
/// it, and the two of us would share one vote. A member that had the address first goes on, since it may be serving.
fn copy_of_running_member(survey: &Survey, own: &Running, own_urls: &BTreeSet<String>) -> Option<String> {
    let stored = own
        .members
        .iter()
        .find(|member| member.id == own.id)
        .filter(|_| own.members.len() > 1)?;
    let (url, original, _) = survey.running().find(|(url, _, other)| {
        stored.peer_urls.contains(url)
            && !own_urls.contains(*url)
            && own.position().difference(&other.position()) == Some(Difference::Twin)
    })?;
    Some(format!(
        "{} at {url} is running with the same member ID, so one data directory is a copy of the other. This member has \
         stopped with its data unchanged. To add a member, start it with an empty data directory",
        original.name
    ))
}

/// A survey, sorted by who has answered.
struct Cluster<'a> {
    survey: &'a Survey,
    own: &'a Running,
    /// The URLs at which a member with another history has answered.
    strangers: BTreeSet<String>,
    /// The report of each member of our cluster that has answered, and our own.
    reports: BTreeMap<MemberId, &'a Report>,
    /// The processes without data that are not members yet.
    newcomers: Vec<&'a Report>,
    /// The index at which a member has caught up with us.
    needed: LogIndex,
}

impl<'a> Cluster<'a> {
    fn new(
        survey: &'a Survey,
        own: &'a Running,
        strangers: BTreeSet<String>,
        needed: LogIndex,
    ) -> Cluster<'a> {
        let mut reports = BTreeMap::new();
        let mut newcomers = Vec::new();
        for (url, answer) in &survey.answers {
            // Trust a process's URL only if asking that URL has led us to it.
            let Some(report) = answer.report().filter(|report| report.url == *url) else {
                continue;
            };
            match own.members.iter().find(|member| member.id == report.id()) {
                _ if strangers.contains(url) => {}
                // If a member answers both at its stored address and at another one, it has been copied and hasn't moved.
                Some(member) if member.peer_urls.contains(url) => drop(reports.insert(member.id, report)),
                Some(member) => drop(reports.entry(member.id).or_insert(report)),
                None if report.empty().is_some() => newcomers.push(report),
                None => {}
            }
        }
        reports.insert(own.id, &survey.own);
        Cluster {
            survey,
            own,
            strangers,
            reports,
            newcomers,
            needed,
        }
    }

    fn voters(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        self.own.members.iter().filter(|member| !member.is_learner)
    }

    /// All members except the read replicas.
    fn managed(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        self.own.members.iter().filter(|member| !member.id.is_replica())
    }

    fn is_majority(&self, voters: usize) -> bool {
        quorum::is_majority(voters, self.voters().count())
    }

    /// Whether a later state of our own history has removed us. Nobody's word counts while we have a quorum, or while
    /// enough voters to form one still take us for a member.
    fn has_removed_us(&self) -> bool {
        let mut is_claimed = false;
        let mut supporters = BTreeSet::from([self.own.id]);
        for (url, _, other) in self
            .survey
            .running()
            .filter(|(url, ..)| !self.strangers.contains(*url))
        {
            match &self.survey.answers[url] {
                Answer::Reply(reply) if reply.asker_was_removed => {
                    is_claimed |= !other.is_fenced && other.applied >= self.own.applied;
                }
                _ => drop(supporters.insert(other.id)),
            }
        }
        let supporters = self.voters().filter(|voter| supporters.contains(&voter.id));
        is_claimed && !self.own.has_quorum && !self.is_majority(supporters.count())
    }

    /// Whether every listed member has answered, and is either empty or one of ours.
    fn has_list_to_itself(&self) -> bool {
        let known = || self.reports.values().chain(&self.newcomers);
        (self.survey.own.list.values()).all(|url| known().any(|report| report.url == *url))
    }

    /// Whether admitting the newcomers would get around their checks for older data, without bringing them any keys.
    fn would_grow_empty(&self) -> bool {
        let is_empty = self.own.store.is_some_and(|(_, _, revision)| revision.0 <= 1);
        self.own.is_ready && is_empty && !self.newcomers.is_empty()
    }

    fn is_silent(&self, member: &Member) -> bool {
        !(self.reports.contains_key(&member.id)
            || self.survey.connected.contains(&member.id)
            || self.survey.is_unmanaged(member))
    }

    /// Whether a member follows us, and has caught up with what we had applied when the round began.
    fn is_healthy(&self, member: &Member) -> bool {
        let state = self.reports.get(&member.id).and_then(|report| report.running());
        state.is_some_and(|state| {
            state.is_ready && state.leader == self.own.id && state.applied >= self.needed
        })
    }

    /// Whether some member once had `name` in its list, and no longer has.
    fn was_dropped(&self, name: &str) -> bool {
        let mut states = self.reports.values().filter_map(|report| report.running());
        states.any(|state| state.dropped.contains(name))
    }

    /// The list that a majority of the voters have, provided that every voter in that list has it too.
    fn agreed_list(&self) -> Option<&'a List> {
        let list_of = |voter: &Member| self.reports.get(&voter.id).map(|report| &report.list);
        self.voters().filter_map(list_of).find(|list| {
            let has_it = |voter: &Member| list_of(voter) == Some(*list);
            self.is_majority(self.voters().filter(|voter| has_it(voter)).count())
                && self
                    .voters()
                    .all(|voter| has_it(voter) || !list.contains_key(&voter.name))
        })
    }

    fn answers_at(&self, member: &Member, url: &str) -> bool {
        let report = self.survey.answers.get(url).and_then(Answer::report);
        report.is_some_and(|report| report.id() == member.id)
    }

    /// Stores the new address of a member that has moved.
    fn follow(&self, member: &Member) -> Option<Step> {
        let url = &self.reports.get(&member.id)?.url;
        let name = label(member);
        match self
            .own
            .members
            .iter()
            .find(|other| other.peer_urls.contains(url))
        {
            Some(other) if other.id == member.id => None,
            Some(other) => Some(Step::Wait(format!(
                "{name} has moved to {url}, which the membership still has for {}",
                label(other)
            ))),
            None if !self.answers_at(member, url) => Some(Step::Wait(format!(
                "the list has {url} for {name}, but it doesn't answer there"
            ))),
            None => Some(Step::Change(
                Change::Move(member.id, url.clone()),
                format!("changed the peer URL of {name} to {url}"),
            )),
        }
    }

    /// Breaks the deadlock of members that have swapped their addresses. No two members may have the same URL, so one
    /// of them gets a placeholder first. Raft isn't affected, because it uses [`Reconciler::moved`].
    fn vacate(&self, member: &Member) -> Option<Step> {
        let has_moved = !member.peer_urls.contains(&self.reports.get(&member.id)?.url);
        let is_wanted = self
            .reports
            .values()
            .any(|report| member.peer_urls.contains(&report.url));
        (has_moved && is_wanted).then(|| {
            Step::Change(
                Change::Move(member.id, format!("http://moving-{:x}.invalid:2380", member.id)),
                format!("released the old peer URL of {}", label(member)),
            )
        })
    }

    /// Why a newcomer isn't wanted. It is wanted if a member lists it. It is also wanted if its own list merely extends
    /// ours, so that growing the cluster doesn't have to wait until the old members have been given the new list.
    fn refusal(&self, newcomer: &Report) -> Option<String> {
        let Report { name, url, .. } = newcomer;
        let lists_it = |report: &Report| report.list.get(name) == Some(url);
        // Both sides have to name each other. Our list may be a copy of another cluster's, or name a machine that has been reused.
        let our_urls = self.own.members.iter().flat_map(|member| &member.peer_urls);
        let mut our_urls = our_urls.chain(self.reports.values().map(|report| &report.url));
        if !our_urls.any(|ours| ours != url && newcomer.list.values().any(|listed| listed == ours)) {
            return Some(format!(
                "{name}={url} can only join if it lists one of this cluster's members"
            ));
        }
        let mut own = self.survey.own.list.iter();
        let extends_ours = own.all(|(name, url)| newcomer.list.get(name) == Some(url));
        let is_wanted =
            self.reports.values().any(|report| lists_it(report)) || extends_ours && !self.was_dropped(name);
        match (lists_it(newcomer), is_wanted) {
            (true, true) => None,
            (true, false) => Some(format!("{name}={url} can join once it is in the members' lists")),
            (false, _) => Some(format!("{name}={url} is not in its own list")),
        }
    }

    /// The member whose name or address the newcomer has.
    fn predecessor(&self, newcomer: &Report) -> Option<&'a Member> {
        let members = || self.own.members.iter();
        let namesake = members().find(|member| member.name == newcomer.name);
        namesake.or_else(|| members().find(|member| member.peer_urls.contains(&newcomer.url)))
    }

    /// Removes the member whose place an empty disk has taken.
    fn make_way(&self, newcomer: &Report) -> Option<Step> {
        if let Some(reason) = self.refusal(newcomer) {
            return Some(Step::Wait(reason));
        }
        let old = self.predecessor(newcomer)?;
        let Report { name, url, .. } = newcomer;
        if old.id.is_replica() {
            return Some(Step::Wait(format!(
                "{name}={url} has the name or the address of the read replica {}; remove that with 'member remove'",
                label(old)
            )));
        }
        let is_listed_elsewhere = old.name != *name && self.survey.own.list.contains_key(&old.name);
        Some(match self.is_silent(old) && !is_listed_elsewhere {
            true => Step::Change(
                Change::Remove(old.id),
                format!(
                    "removed {}, because {name} has started in its place without data",
                    label(old)
                ),
            ),
            false => Step::Wait(format!(
                "{name}={url} has the name or the address of {}, which may still be running",
                label(old)
            )),
        })
    }

    fn promote(&self, member: &Member, is_steady: bool) -> Option<Step> {
        let report = self.reports.get(&member.id).filter(|_| member.is_learner)?;
        let name = label(member);
        // A voter without `--auto-cluster` sends no report, so its raft connection is all that we can go by.
        let is_present =
            |voter: &Member| self.survey.is_unmanaged(voter) && self.survey.connected.contains(&voter.id);
        let healthy_voters = self
            .voters()
            .filter(|voter| self.is_healthy(voter) || is_present(voter));
        let promotion = Promotion {
            is_healthy: self.is_healthy(member),
            is_steady,
            healthy_voters: healthy_voters.count(),
            voters: self.voters().count(),
        };
        Some(match self.refusal(report) {
            // It was dropped while it was joining, and it would keep all other newcomers waiting.
            Some(_) if !report.list.contains_key(&report.name) => Step::Change(
                Change::Remove(member.id),
                format!("removed the learner {name}, because it is not in its own list"),
            ),
            Some(reason) => Step::Wait(reason),
            None => match promotion.obstacle() {
                None => Step::Change(Change::Promote(member.id), format!("promoted {name} to a voter")),
                Some(obstacle) => Step::Wait(format!("the learner {name} {obstacle}")),
            },
        })
    }

    /// Removes a member that the operator has dropped from the list.
    fn shrink(&self, member: &Member) -> Option<Step> {
        let name = label(member);
        let list = self.agreed_list();
        if list.unwrap_or(&self.survey.own.list).contains_key(&member.name) {
            return None;
        }
        if !self.was_dropped(&member.name) {
            return (!member.is_learner).then(|| {
                Step::Wait(format!(
                    "{name} is a member, but has never been in the list; add it, or remove it with 'member remove'"
                ))
            });
        }
        let Some(list) = list else {
            return Some(Step::Wait(format!(
                "{name} is removed once a majority of the voters, including all that stay, respond with the new list"
            )));
        };
        let removal = Step::Change(
            Change::Remove(member.id),
            format!("removed {name}, because it was dropped from the list"),
        );
        if member.is_learner || self.is_silent(member) {
            return Some(removal);
        }
        let healthy = |name: &String| {
            self.voters()
                .find(|voter| voter.name == *name && self.is_healthy(voter))
        };
        let staying: Option<Vec<&Member>> = list.keys().map(healthy).collect();
        let others = self
            .voters()
            .filter(|voter| voter.id != member.id && self.is_healthy(voter));
        let keeps_quorum = quorum::is_majority(others.count(), self.voters().count() - 1);
        Some(match staying.as_deref() {
            Some([heir, ..]) if keeps_quorum && member.id == self.own.id => Step::Change(
                Change::TransferLeadership(heir.id),
                format!(
                    "transferred leadership to {}, because {name} is leaving",
                    heir.name
                ),
            ),
            Some([_, ..]) if keeps_quorum => removal,
            _ => Step::Wait(format!(
                "{name} is removed once all members that stay are healthy voters"
            )),
        })
    }

    /// Points out listed addresses at which a member of a different cluster runs. We never touch such a member's data.
    fn rivals(&self) -> impl Iterator<Item = Step> {
        let listed = self
            .survey
            .own
            .list
            .iter()
            .filter(|(_, url)| self.strangers.contains(*url));
        listed.map(|(name, _)| {
            Step::Wait(format!(
                "{name} has the data of another cluster; 'mainstay doctor' shows how to continue"
            ))
        })
    }

    fn why_no_leader(&self) -> String {
        let is_lost = |voter: &&Member| {
            let mut replaced = self
                .newcomers
                .iter()
                .filter_map(|newcomer| self.predecessor(newcomer));
            replaced.any(|old| old.id == voter.id) && self.is_silent(voter)
        };
        let lost: Vec<String> = self.voters().filter(is_lost).map(label).collect();
        if !lost.is_empty() && !self.is_majority(self.voters().count() - lost.len()) {
            return format!(
                "the cluster has lost its quorum, because the data of {} is gone; bring those disks back, or run \
                 'mainstay recover' on {}",
                lost.join(" and "),
                self.survey.own.name
            );
        }
        let silent: Vec<String> = self
            .voters()
            .filter(|voter| self.is_silent(voter))
            .map(label)
            .collect();
        match silent.is_empty() {
            _ if self.survey.is_refused => {
                "there is no leader, and a peer says that this member was removed, which can't \
                be confirmed; stop this member, and run 'mainstay recover --dry-run'"
                    .to_owned()
            }
            false => format!(
                "there is no leader, and {} can't be reached",
                silent.join(" and ")
            ),
            true => "there is no leader".to_owned(),
        }
    }
}

fn label(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests;
