//! The rules of quorums, for everything outside Raft that judges or changes a cluster.
//!
//! There are two membership planners, because `membership` has to work as a client of an etcd leader, while
//! `auto-cluster` runs inside ours. They gather their evidence differently, but both judge it here: [`Pace`] says who has
//! caught up, [`Streaks`] for how long, and [`Promotion`] whether a learner may vote.
//!
//! The crate has no I/O or clock. Times are arguments, measured from an arbitrary fixed moment.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use types::{LogIndex, MemberId};

/// How long a member's state must stay the same before a change relies on it. etcd requires connections to be this old
/// before a membership change (server.go, `HealthInterval`). A learner is connected while it keeps up, so the two waits
/// overlap.
const STEADY_AFTER: Duration = Duration::from_secs(5);

/// A member that is at most this many entries behind has caught up. etcd settles for 90 % of the leader's index, which
/// can be millions of entries behind.
const BEHIND_ENTRIES_MAX: u64 = 1000;

/// A member also counts as caught up if it has all entries that the leader had this long ago. Under heavy load, even a
/// healthy member is often many entries behind, and a lost voter could otherwise never be replaced.
const BEHIND_TIME_MAX: Duration = Duration::from_secs(1);

/// How many of `voters` make a quorum.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether `count` of `voters` make a quorum.
pub fn is_majority(count: usize, voters: usize) -> bool {
    count >= majority(voters)
}

/// Follows the leader's log from one observation to the next.
#[derive(Default)]
pub struct Pace {
    last: Option<(LogIndex, Duration)>,
}

impl Pace {
    /// Takes the leader's index, and returns the index that a member must have applied to count as caught up.
    pub fn observe(&mut self, leader: LogIndex, now: Duration) -> LogIndex {
        let last = self.last.replace((leader, now));
        let recent = last.filter(|(_, at)| now <= *at + BEHIND_TIME_MAX);
        let needed = leader.saturating_sub(BEHIND_ENTRIES_MAX);
        recent.map_or(needed, |(index, _)| needed.min(index))
    }
}

/// Measures how long each member has been in its current state.
pub struct Streaks<State> {
    since: BTreeMap<MemberId, (State, Duration)>,
}

impl<State> Default for Streaks<State> {
    fn default() -> Self {
        Streaks {
            since: BTreeMap::new(),
        }
    }
}

impl<State: PartialEq> Streaks<State> {
    /// Takes the state of every member. Members that are left out are forgotten.
    pub fn observe(&mut self, states: impl IntoIterator<Item = (MemberId, State)>, now: Duration) {
        let mut before = std::mem::take(&mut self.since);
        for (id, state) in states {
            let unchanged = before.remove(&id).filter(|(was, _)| *was == state);
            self.since.insert(id, unchanged.unwrap_or((state, now)));
        }
    }

    /// The time since the member was first seen in its current state.
    pub fn length(&self, id: MemberId, now: Duration) -> Duration {
        (self.since.get(&id)).map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }

    /// Whether the member has been in its state for long enough to base a membership change on it.
    pub fn is_steady(&self, id: MemberId, now: Duration) -> bool {
        self.length(id, now) >= STEADY_AFTER
    }
}

/// The facts that decide whether a learner may become a voter. A member is *healthy* if it follows the leader and has
/// caught up.
#[derive(Clone, Copy, Debug)]
pub struct Promotion {
    /// Whether the learner is healthy.
    pub is_healthy: bool,
    /// Whether its health [is steady](Streaks::is_steady).
    pub is_steady: bool,
    /// The number of healthy voters. They needn't be steady, so several promotions in a row don't wait twice.
    pub healthy_voters: usize,
    /// The number of voters, without the learner.
    pub voters: usize,
}

impl Promotion {
    /// Why the learner has to wait, if it does.
    pub fn obstacle(self) -> Option<Obstacle> {
        if !self.is_healthy {
            Some(Obstacle::Behind)
        } else if !self.is_steady {
            Some(Obstacle::Unproven)
        } else {
            // A quorum that gains a healthy voter is also a quorum of the larger cluster.
            (!is_majority(self.healthy_voters, self.voters)).then_some(Obstacle::NoQuorum)
        }
    }
}

/// Why a learner can't be promoted yet. Its text continues a sentence that begins with the learner's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The learner isn't healthy.
    Behind,
    /// The learner hasn't been healthy for long enough.
    Unproven,
    /// The healthy voters aren't a quorum.
    NoQuorum,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Behind => f.write_str("is catching up"),
            Obstacle::Unproven => write!(
                f,
                "has caught up, and must keep up for {} s",
                STEADY_AFTER.as_secs()
            ),
            Obstacle::NoQuorum => f.write_str("is promoted once a majority of the voters are healthy"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_may_lag_by_a_thousand_entries_or_one_second() {
        let mut pace = Pace::default();
        for (ms, leader, needed) in [
            (0, 500, 0),
            (5000, 100_000, 99_000),
            (5250, 100_010, 99_010),
            (6250, 150_000, 100_010),
            (7251, 200_000, 199_000),
        ] {
            let found = pace.observe(LogIndex(leader), Duration::from_millis(ms));
            assert_eq!(found, LogIndex(needed), "{ms}");
        }
    }

    #[test]
    fn a_learner_is_promoted_after_five_healthy_seconds_beside_a_healthy_quorum() {
        let mut streaks = Streaks::default();
        let id = MemberId(1);
        for (seconds, is_healthy, healthy_voters, obstacle) in [
            (0, false, 4, Some(Obstacle::Behind)),
            (5, false, 4, Some(Obstacle::Behind)),
            (6, true, 4, Some(Obstacle::Unproven)),
            (9, false, 4, Some(Obstacle::Behind)),
            (10, true, 4, Some(Obstacle::Unproven)),
            (14, true, 4, Some(Obstacle::Unproven)),
            (15, true, 2, Some(Obstacle::NoQuorum)),
            (16, true, 3, None),
        ] {
            let now = Duration::from_secs(seconds);
            streaks.observe([(id, is_healthy)], now);
            let promotion = Promotion {
                is_healthy,
                is_steady: streaks.is_steady(id, now),
                healthy_voters,
                voters: 4,
            };
            assert_eq!(promotion.obstacle(), obstacle, "{seconds}");
        }
    }
}
