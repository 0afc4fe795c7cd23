//! The members of a cluster and their health at one moment. Does no I/O: responses and the time are arguments.

use std::fmt;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use api::etcdserverpb as pb;
use quorum::{Pace, Streaks};
use types::{ClusterId, LogIndex, MemberId};

/// A cluster that has a leader and a quorum.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The cluster ID.
    pub cluster_id: ClusterId,
    /// The member ID of the leader.
    pub leader: MemberId,
    /// The members, from a linearizable read.
    pub members: Vec<Member>,
    /// The space that the leader's data takes. `None` if the cluster has an alarm, and so may be over its own quota.
    pub used_bytes: Option<u64>,
    /// The start of a shell command that connects to this cluster. See [`crate::program_for`].
    pub program: String,
}

impl Observation {
    /// The member with this ID.
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The members that vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }
}

/// An entry of the member list, with its health.
#[derive(Clone, Debug)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// Empty if the member was added and has not started. Names need not be unique.
    pub name: String,
    /// The URLs for other members. Each belongs to one member only.
    pub peer_urls: Vec<String>,
    /// The URLs for clients. Empty until the member has started.
    pub client_urls: Vec<String>,
    /// Whether the member has no vote.
    pub is_learner: bool,
    /// Its health, as seen from this process.
    pub health: Health,
    /// Whether `health` has been the same variant in all observations of the last five seconds.
    pub is_steady: bool,
}

impl Member {
    /// Whether the member has ever run in this cluster.
    pub fn has_started(&self) -> bool {
        !self.client_urls.is_empty()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.health == Health::Healthy
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(self.health, Health::Down(_))
    }

    /// Whether the member does not respond, but has not been shown to be down either.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self.health, Health::Connected(_) | Health::Listening(_))
    }

    /// Whether `text` is the name of the member, or its ID in hexadecimal digits.
    pub(crate) fn is_called(&self, text: &str) -> bool {
        (!text.is_empty() && self.name == text) || u64::from_str_radix(text, 16).map(MemberId) == Ok(self.id)
    }

    pub(crate) fn has_any_of(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }

    pub(crate) fn has_exactly(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().all(|url| peer_urls.contains(url))
            && peer_urls.iter().all(|url| self.peer_urls.contains(url))
    }

    /// Describes the member and its health as a clause for a message, such as "m1 (1a) is healthy".
    pub fn condition(&self) -> String {
        match &self.health {
            _ if !self.has_started() => format!("{self} has not started"),
            Health::Healthy => format!("{self} is healthy"),
            Health::Behind(entries) => format!("{self} is {entries} entries behind"),
            Health::Unwell(reason) => format!("{self} is not healthy ({reason})"),
            Health::Connected(reason) => {
                format!(
                    "{self} is still connected to the leader, although it does not respond here ({reason})"
                )
            }
            Health::Listening(url) => format!("{self} may be running, because {url} accepts connections"),
            Health::Down(reason) => format!("{self} does not respond ({reason})"),
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => write!(f, "the member at {} ({:x})", self.peer_urls.join(","), self.id),
            name => write!(f, "{name} ({:x})", self.id),
        }
    }
}

/// The health of a member. Only a `Healthy` member counts towards a quorum, and only a `Down` member counts as lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// It follows the leader, and has caught up.
    Healthy,
    /// It follows the leader, and lacks this many entries.
    Behind(u64),
    /// It may be running, but there is no proof that it follows the leader.
    Unwell(String),
    /// The member responds at none of its client URLs, but the leader is connected to it. The string says why our
    /// requests failed. Note that the leader takes a few seconds to notice that a machine has lost power.
    Connected(String),
    /// The member responds at none of its client URLs, and we don't know whether the leader is connected to it.
    /// However, something accepts connections at this URL of the member.
    Listening(String),
    /// The member responds at none of its client URLs. In addition, either the leader has no connection to it or all of
    /// its ports are closed.
    Down(String),
}

/// What the next observation needs to remember from earlier ones. Times are measured from an arbitrary fixed moment.
#[derive(Default)]
pub(crate) struct Trends {
    pace: Pace,
    health: Streaks<Discriminant<Health>>,
}

impl Trends {
    /// Rates the health of each member. Each element of `members` has the member's status, or, if the member reported
    /// no status, the health that the caller has already determined for it.
    pub(crate) fn rate(
        &mut self,
        leader: &pb::StatusResponse,
        members: Vec<(pb::Member, Result<pb::StatusResponse, Health>)>,
        now: Duration,
    ) -> Vec<Member> {
        let committed = LogIndex(leader.raft_index);
        let needed = self.pace.observe(committed, now);
        let mut rated = Vec::new();
        for (member, status) in members {
            let health = match status {
                Err(health) => health,
                Ok(status) if status.leader != leader.leader => {
                    Health::Unwell("it does not follow the leader".to_owned())
                }
                Ok(status) if LogIndex(status.raft_applied_index) < needed => {
                    Health::Behind(committed - LogIndex(status.raft_applied_index))
                }
                Ok(_) => Health::Healthy,
            };
            rated.push(Member {
                id: MemberId(member.id),
                name: member.name,
                peer_urls: member.peer_ur_ls,
                client_urls: member.client_ur_ls,
                is_learner: member.is_learner,
                health,
                is_steady: false,
            });
        }
        let states = rated
            .iter()
            .map(|member| (member.id, discriminant(&member.health)));
        self.health.observe(states, now);
        for member in &mut rated {
            member.is_steady = self.health.is_steady(member.id, now);
        }
        rated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_follows_from_the_lag_and_is_steady_after_five_seconds() {
        let status = |leader, index| pb::StatusResponse {
            leader,
            raft_index: index,
            raft_applied_index: index,
            ..pb::StatusResponse::default()
        };
        let down = |reason: &str| Health::Down(reason.to_owned());
        let cut_off = Health::Unwell("it does not follow the leader".to_owned());
        let mut trends = Trends::default();
        for (seconds, committed, found, health, is_steady) in [
            (0, 100_000, Ok(status(1, 98_999)), Health::Behind(1001), false),
            (1, 100_000, Ok(status(1, 99_000)), Health::Healthy, false),
            (5, 100_000, Ok(status(1, 100_001)), Health::Healthy, false),
            (6, 150_000, Ok(status(1, 100_000)), Health::Healthy, true),
            (8, 200_000, Ok(status(1, 150_000)), Health::Behind(50_000), false),
            (9, 200_000, Ok(status(0, 200_000)), cut_off, false),
            (20, 200_000, Err(down("timeout")), down("timeout"), false),
            (25, 200_000, Err(down("refused")), down("refused"), true),
        ] {
            let members = vec![(pb::Member::default(), found)];
            let rated = trends.rate(&status(1, committed), members, Duration::from_secs(seconds));
            assert_eq!(
                (&rated[0].health, rated[0].is_steady),
                (&health, is_steady),
                "{seconds}"
            );
        }
    }
}
