//! Chooses the next step of a join, a replacement or a promotion from one observation. All functions are pure.
//!
//! The steps follow three safety rules, which hold even without `--strict-reconfig-check`:
//!
//! - A new member is a learner until it has caught up.
//! - The healthy voters are a quorum before and after each change.
//! - A member that may be running is removed only after its successor has become a voter.

use quorum::{Obstacle, Promotion};
use types::MemberId;

use crate::observation::{Health, Member, Observation};

/// The next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this request, and observe again.
    Change(Change),
    /// Wait, and then observe again. The text says why we have to wait.
    Wait(String),
    /// Give up. The text explains why, and tells the operator what to do next.
    Refuse(String),
    /// The goal is reached. This is the ID of the new member.
    Done(MemberId),
}

/// A request to the leader. Sending one twice is harmless, because IDs are never reused and peer URLs are unique.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner with these peer URLs.
    Add(Vec<String>),
    /// Adds a read replica with these peer URLs.
    AddReplica(Vec<String>),
    /// Promotes the learner with this ID.
    Promote(MemberId),
    /// Transfers leadership to the voter with this ID.
    TransferLeadership(MemberId),
    /// Removes the member with this ID.
    Remove(MemberId),
}

impl Change {
    /// Describes the change in the past tense. `cluster` is the observation from before the change.
    pub fn describe(&self, cluster: &Observation) -> String {
        let label = |id: &MemberId| {
            cluster
                .member(*id)
                .map_or_else(|| format!("{id:x}"), Member::to_string)
        };
        match self {
            Change::Add(urls) => format!("added a learner at {}", urls.join(",")),
            Change::AddReplica(urls) => format!("added a read replica at {}", urls.join(",")),
            Change::Promote(id) => format!("promoted {}", label(id)),
            Change::TransferLeadership(id) => format!("transferred leadership to {}", label(id)),
            Change::Remove(id) => format!("removed {}", label(id)),
        }
    }
}

/// The next step for a learner that is to become a voter.
pub fn promote(cluster: &Observation, id: MemberId) -> Step {
    let Some(member) = cluster.member(id) else {
        return Step::Refuse(format!("{id:x} was removed from the cluster"));
    };
    if !member.is_learner {
        return Step::Done(id);
    }
    if id.is_replica() {
        return Step::Refuse(format!("{member} is a read replica, and is never promoted"));
    }
    wait_until_fit(cluster, member).unwrap_or(Step::Change(Change::Promote(id)))
}

/// A server with an empty data directory that needs an entry in the member list.
#[derive(Clone, Copy, Debug)]
pub struct Joiner<'a> {
    /// `--name`.
    pub name: &'a str,
    /// `--initial-advertise-peer-urls`.
    pub peer_urls: &'a [String],
    /// The peer URLs at which this server has managed to reach itself. If an entry in the member list has one of these
    /// URLs, that member must have run on this machine.
    pub verified_urls: &'a [String],
    /// `--join-replaces`: the name or ID of a lost member, or empty.
    pub replaces: &'a str,
    /// `--replica`.
    pub as_replica: bool,
}

impl Joiner<'_> {
    /// Returns the next step in joining the cluster. [`Step::Done`] carries the member ID that the server starts with.
    pub fn next(&self, cluster: &Observation) -> Step {
        let members = || cluster.members.iter();
        if let Some(listed) = members().find(|member| member.has_any_of(self.peer_urls)) {
            return self.succeed(cluster, listed);
        }
        if is_loopback(self.peer_urls) && !members().any(|member| is_loopback(&member.peer_urls)) {
            return Step::Refuse(format!(
                "other machines cannot reach {}; set --initial-advertise-peer-urls and --listen-peer-urls",
                self.peer_urls.join(",")
            ));
        }
        let replaced = match only_one(members(), self.replaces) {
            Ok(replaced) => replaced,
            Err(text) => return Step::Refuse(text),
        };
        if let Some(running) = replaced.filter(|member| !member.is_down()) {
            let text = format!(
                "--join-replaces is for a lost member, but {}; to move it, run: {} member replace {:x} --peer-urls={}",
                running.condition(),
                cluster.program,
                running.id,
                self.peer_urls.join(",")
            );
            return if running.is_in_doubt() {
                Step::Wait(text)
            } else {
                Step::Refuse(text)
            };
        }
        let other_role = replaced.and_then(|lost| self.refuse_role(cluster, lost));
        match (
            other_role.or_else(|| self.refuse_name(cluster, replaced)),
            replaced,
        ) {
            (Some(refusal), _) => refusal,
            (None, Some(lost)) => remove_lost(cluster, lost),
            (None, None) if self.as_replica => Step::Change(Change::AddReplica(self.peer_urls.to_vec())),
            (None, None) => add(cluster, self.peer_urls),
        }
    }

    /// The next step when `listed`, an entry in the member list, already has one of this server's peer URLs.
    fn succeed(&self, cluster: &Observation, listed: &Member) -> Step {
        let urls = listed.peer_urls.join(",");
        // An open port normally suggests that the listed member is running. But this server has already bound its
        // ports, so if the URL leads to us, it was our own listener that accepted the connection.
        let is_own_port = matches!(listed.health, Health::Listening(_))
            && (listed.has_any_of(self.verified_urls) || !listed.has_started());
        if !listed.is_down() && !is_own_port {
            let text = format!(
                "{}, and has the peer URL {urls}; if it runs, give this server its own --initial-advertise-peer-urls",
                listed.condition()
            );
            return if listed.is_in_doubt() {
                Step::Wait(text)
            } else {
                Step::Refuse(text)
            };
        }
        if let Some(refusal) = self.refuse_role(cluster, listed) {
            return refusal;
        }
        // A founder or a restored member has its name before it starts, and may merely be late.
        if !listed.has_started()
            && ![self.name, ""].contains(&listed.name.as_str())
            && !listed.has_any_of(self.verified_urls)
        {
            return Step::Refuse(format!(
                "{listed} has the peer URL {urls}, which does not lead to this server; correct --initial-advertise-peer-urls"
            ));
        }
        if !listed.has_started() {
            return match listed.has_exactly(self.peer_urls) {
                true => Step::Done(listed.id),
                false => Step::Refuse(format!(
                    "{listed} was added with other peer URLs; set --initial-advertise-peer-urls={urls}"
                )),
            };
        }
        if let Some(refusal) = self.refuse_name(cluster, Some(listed)) {
            return refusal;
        }
        if listed.has_any_of(self.verified_urls) {
            // The old member can't come back while this process holds its port, so we needn't wait to be sure that it
            // is lost.
            return wait_for_quorum(cluster).unwrap_or(Step::Change(Change::Remove(listed.id)));
        }
        if listed.is_called(self.replaces) {
            return remove_lost(cluster, listed);
        }
        Step::Wait(format!(
            "{listed} has the peer URL {urls}, which does not lead to this server; correct --initial-advertise-peer-urls, \
             or set --join-replaces={:x} if that member is lost",
            listed.id
        ))
    }

    /// Refuses to take the place of a member with another role. A forgotten or copied `--replica` must not change the
    /// number of voters.
    fn refuse_role(&self, cluster: &Observation, old: &Member) -> Option<Step> {
        let (role, fix) = match (old.id.is_replica(), self.as_replica) {
            (true, false) => ("is", "add"),
            (false, true) => ("is not", "remove"),
            _ => return None,
        };
        Some(Step::Refuse(format!(
            "this server would take the place of {old}, which {role} a read replica; {fix} --replica, or to change the \
             role, first run: {} member remove {:x}",
            cluster.program, old.id
        )))
    }

    /// Refuses to join if another member already has this server's name. A matching name doesn't prove that this server
    /// is meant to replace that member, because the operator may simply have copied that member's settings.
    fn refuse_name(&self, cluster: &Observation, leaving: Option<&Member>) -> Option<Step> {
        let stays = |member: &&Member| leaving.is_none_or(|leaving| leaving.id != member.id);
        let other = cluster
            .members
            .iter()
            .filter(stays)
            .find(|member| member.name == self.name)?;
        Some(Step::Refuse(format!(
            "{other} at {} has the name of this server; choose another --name, or set --join-replaces={:x} if that member is lost",
            other.peer_urls.join(","),
            other.id
        )))
    }
}

/// The replacement of one voter by a new member.
#[derive(Clone, Debug)]
pub struct Replacement {
    /// The ID of the old member, or `None` if it has already been removed. We don't keep its name, because the
    /// successor may use the same name.
    pub old: Option<MemberId>,
    /// The peer URLs of the new member.
    pub peer_urls: Vec<String>,
}

impl Replacement {
    /// Begins a replacement by finding the old member, by name or ID, in the first observation.
    ///
    /// An interrupted replacement can look just like a typo in the command, so there are two cases in which the
    /// operator has to confirm with `resumes`.
    ///
    /// In the first case, the old and the new member are both voters already, so the next step would remove a voter. In
    /// the second, no member has the given name and the next step would add or promote a member. A mistyped name must
    /// never change the membership.
    ///
    /// # Errors
    ///
    /// Returns the reason for a refusal, along with what the operator should do next.
    pub fn begin(
        cluster: &Observation,
        old: &str,
        peer_urls: Vec<String>,
        resumes: bool,
    ) -> Result<Replacement, String> {
        let members = || cluster.members.iter();
        let elsewhere = only_one(members().filter(|member| !member.has_exactly(&peer_urls)), old)?;
        let found = elsewhere.or_else(|| cluster.voters().find(|member| member.is_called(old)));
        let new = members().find(|member| member.has_any_of(&peer_urls));
        if let Some(replica) = found.into_iter().chain(new).find(|member| member.id.is_replica()) {
            return Err(format!(
                "{replica} is a read replica, but a replacement is for voters; to remove it, run: {} member remove {:x}",
                cluster.program, replica.id
            ));
        }
        if let Some(learner) = found.filter(|member| member.is_learner) {
            return Err(format!(
                "{learner} is a learner and needs no successor; to remove it, run: {} member remove {:x}",
                cluster.program, learner.id
            ));
        }
        let replacement = Replacement {
            old: found.map(|member| member.id),
            peer_urls,
        };
        let is_known = |new: &Member| !new.is_learner || new.is_called(old);
        match (found, replacement.successor(cluster)) {
            (None, new) if !(resumes || new.is_some_and(is_known)) => Err(format!(
                "no member has the name or ID {old:?}; add --resume if an earlier run has removed it. To list the members, run: {} member list",
                cluster.program
            )),
            (Some(_), Some(new)) if !(new.is_learner || resumes) => Err(format!(
                "{new} has these peer URLs and votes already; correct --peer-urls, or add --resume if it is the new member"
            )),
            _ => Ok(replacement),
        }
    }

    /// The new member, once it is listed.
    pub fn successor<'a>(&self, cluster: &'a Observation) -> Option<&'a Member> {
        self.others(cluster)
            .find(|member| member.has_exactly(&self.peer_urls))
    }

    fn others<'a>(&self, cluster: &'a Observation) -> impl Iterator<Item = &'a Member> {
        cluster
            .members
            .iter()
            .filter(|member| Some(member.id) != self.old)
    }

    /// Chooses the next step of the replacement. If the old member is healthy and already has the new peer URLs, there
    /// is nothing to replace, and the result is [`Step::Done`] with the old member's ID.
    pub fn next(&self, cluster: &Observation) -> Step {
        let urls = &self.peer_urls;
        if let Some(other) = self
            .others(cluster)
            .find(|member| member.has_any_of(urls) && (member.id.is_replica() || !member.has_exactly(urls)))
        {
            let taken = other.peer_urls.join(",");
            return Step::Refuse(format!("{other} has the peer URLs {taken}; correct --peer-urls"));
        }
        let new = self.successor(cluster);
        let step = match (self.old.and_then(|id| cluster.member(id)), new) {
            (None, None) => add(cluster, urls),
            (None, Some(new)) => promote(cluster, new.id),
            (Some(old), None) if old.is_down() => remove_lost(cluster, old),
            (Some(old), None) if old.is_healthy() && old.has_exactly(urls) => Step::Done(old.id),
            (Some(old), None) if old.has_any_of(urls) => Step::Wait(format!(
                "{}; stop it, because its successor needs its peer URL",
                old.condition()
            )),
            (Some(_), None) => self
                .wait_for_others(cluster)
                .unwrap_or_else(|| add(cluster, urls)),
            (Some(old), Some(new)) => {
                wait_until_fit(cluster, new).unwrap_or_else(|| self.switch(cluster, old, new))
            }
        };
        // A learner can't start again under its ID without its data, and only the operator knows whether it still has it.
        match (step, new) {
            (Step::Wait(reason), Some(new)) if new.is_learner && new.has_started() && new.is_down() => {
                Step::Wait(format!(
                    "{reason}. If the learner has lost its data, remove it and repeat this command with --resume: {} \
                     member remove {:x}",
                    cluster.program, new.id
                ))
            }
            (step, _) => step,
        }
    }

    /// The next step when both members are listed, and the new one is fit to vote.
    fn switch(&self, cluster: &Observation, old: &Member, new: &Member) -> Step {
        if old.is_down() {
            return remove_lost(cluster, old);
        }
        if let Some(wait) = self.wait_for_others(cluster) {
            return wait;
        }
        if new.is_learner {
            return promote(cluster, new.id);
        }
        if cluster.leader != old.id {
            return Step::Change(Change::Remove(old.id));
        }
        // Prefer another voter as the leader, because the new member's caches are still cold.
        let other = cluster
            .voters()
            .find(|voter| ![old.id, new.id].contains(&voter.id));
        Step::Change(Change::TransferLeadership(other.unwrap_or(new).id))
    }

    /// Waits until all other voters are healthy, which we require before moving a running member.
    fn wait_for_others(&self, cluster: &Observation) -> Option<Step> {
        let other = self
            .others(cluster)
            .find(|member| !member.is_learner && !member.is_healthy())?;
        Some(Step::Wait(format!(
            "{}; repair or replace that member first",
            other.condition()
        )))
    }

    /// Returns the change that cleans up after a replacement has timed out: removing the new learner if it never
    /// started. A learner that has started is left alone, because it may be receiving a large snapshot or be about to
    /// promote itself.
    pub fn undo(&self, cluster: &Observation) -> Option<Change> {
        let new = self.successor(cluster).filter(|new| !new.id.is_replica())?;
        (new.is_learner && !new.has_started() && new.is_down()).then_some(Change::Remove(new.id))
    }
}

fn add(cluster: &Observation, peer_urls: &[String]) -> Step {
    wait_for_quorum(cluster).unwrap_or_else(|| Step::Change(Change::Add(peer_urls.to_vec())))
}

/// Removes a member that is down, unless it may only be restarting.
fn remove_lost(cluster: &Observation, lost: &Member) -> Step {
    wait_for_quorum(cluster).unwrap_or_else(|| match lost.is_steady {
        true => Step::Change(Change::Remove(lost.id)),
        false => Step::Wait(format!("{lost} counts as lost after 5 s without a response")),
    })
}

/// Returns a step that waits, unless the cluster can rely on the vote of a new member.
fn wait_until_fit(cluster: &Observation, member: &Member) -> Option<Step> {
    let promotion = Promotion {
        is_healthy: member.is_healthy(),
        is_steady: member.is_steady,
        healthy_voters: cluster.voters().filter(|voter| voter.is_healthy()).count(),
        voters: cluster.voters().count(),
    };
    let is_silent = member.is_down() || member.is_in_doubt();
    Some(Step::Wait(match promotion.obstacle()? {
        Obstacle::Behind if member.is_learner && member.has_started() && is_silent => {
            format!("{}; it may still be receiving the data", member.condition())
        }
        Obstacle::Behind => member.condition(),
        Obstacle::NoQuorum => return wait_for_quorum(cluster),
        obstacle @ Obstacle::Unproven => format!("{member} {obstacle}"),
    }))
}

/// Returns a step that waits, unless the healthy voters form a quorum. That one check is enough, because they still
/// form a quorum after we remove a voter that is down or add a healthy voter.
fn wait_for_quorum(cluster: &Observation) -> Option<Step> {
    let (healthy, others): (Vec<_>, Vec<_>) = cluster.voters().partition(|voter| voter.is_healthy());
    (!quorum::is_majority(healthy.len(), cluster.voters().count())).then(|| {
        let reasons: Vec<String> = others.into_iter().map(Member::condition).collect();
        Step::Wait(format!(
            "a membership change could cost the quorum: {}",
            reasons.join("; ")
        ))
    })
}

/// Finds the member whose name or ID is `text`. Fails if several members match.
fn only_one<'a>(members: impl Iterator<Item = &'a Member>, text: &str) -> Result<Option<&'a Member>, String> {
    let mut found = members.filter(|member| member.is_called(text));
    match (found.next(), found.next()) {
        (Some(one), Some(other)) => Err(format!("{text:?} can mean {one} or {other}; give the ID")),
        (one, _) => Ok(one),
    }
}

/// Whether only processes on the same machine can connect to these URLs.
pub fn is_loopback(urls: &[String]) -> bool {
    let urls = api::url::parse_all(urls.iter().map(String::as_str)).unwrap_or_default();
    let is_local =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    urls.iter().all(|url| is_local(url.host()))
}

#[cfg(test)]
mod tests;
