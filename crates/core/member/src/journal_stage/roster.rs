//! Judges which members are alive, by whether their heartbeats move.
//!
//! No clocks are compared, and a member's silence only counts while we are in touch with the journal ourselves. A wrong
//! judgement costs an election or a restart, but never affects the data.

use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use api::version::Version;
use journal_protocol::MemberRow;
use types::{LogIndex, MemberId};

/// The time between two heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A member that is silent for this long counts as down, and loses its leadership.
const DOWN_AFTER: Duration = Duration::from_millis(2500);
/// The leader removes a member that is silent for this long.
const EVICT_AFTER: Duration = Duration::from_secs(60);

/// A member counts as failing while it has to resume at least this often, although it gets rounds through in between.
/// That is how it looks from outside when its appends fail.
const FAILING_WITHIN: Duration = Duration::from_secs(5);
/// For this long, no lease expires while a member is failing, or hasn't come back from an outage. By then, its clients should
/// have moved to another member.
const SPARE_LEASES_FOR: Duration = Duration::from_secs(20);

/// The other members that the journal lists.
#[derive(Default)]
pub(super) struct Roster {
    members: BTreeMap<MemberId, Seen>,
    updated_at: Option<Instant>,
}

struct Seen {
    heartbeat: u64,
    epoch: u64,
    silence: Duration,
    /// Like `silence`, but resumes don't count, since a member that is waiting for a snapshot makes those too.
    without_rounds: Duration,
    /// When we saw the first and the latest of its recent resumes.
    resumes: Option<(Instant, Instant)>,
    /// Until when we wait for it to come back from the last outage.
    awaited_until: Instant,
    /// Whether we have ever seen a sign of life: a heartbeat that moved, or the member's arrival.
    has_moved: bool,
    /// Whether a member with the same name and URLs has appeared since the last heartbeat. That is most likely a new
    /// process that has lost its data directory, and so couldn't remove this one itself.
    has_successor: bool,
    up_since: Instant,
    applied: LogIndex,
    version: Version,
}

impl Seen {
    fn is_up(&self) -> bool {
        self.silence < DOWN_AFTER
    }

    fn failing_for(&self) -> Duration {
        self.resumes
            .map_or(Duration::ZERO, |(first, latest)| latest - first)
    }

    fn can_lead(&self) -> bool {
        self.without_rounds < DOWN_AFTER && self.failing_for() < DOWN_AFTER
    }
}

impl Roster {
    pub(super) fn update(&mut self, rows: &[MemberRow], own: MemberId, now: Instant) {
        let is_first = self.updated_at.is_none();
        let since = self.updated_at.replace(now).unwrap_or(now);
        let watched = now.saturating_since(since).min(HEARTBEAT + HEARTBEAT / 5);
        let is_new = |row: &&MemberRow| !self.members.contains_key(&row.id) && (row.id != own || is_first);
        let arrivals: Vec<&MemberRow> = rows.iter().filter(is_new).collect();
        let others = rows.iter().filter(|row| row.id != own).map(|row| {
            let before = self.members.get(&row.id);
            let still = before.filter(|seen| seen.heartbeat == row.heartbeat);
            let is_namesake = |other: &MemberRow| {
                let ours = &row.profile;
                let theirs = &other.profile;
                other.id != row.id && ours.name == theirs.name && ours.client_urls == theirs.client_urls
            };
            let succeeds = |new: &&MemberRow| {
                // Of two members that we see for the first time, only the one that we are is known to be the later one.
                let is_later = before.is_some() || new.id == own;
                is_later && is_namesake(new)
            };
            // A process that has been restarted will never come back, and its clients use the new one.
            let is_replaced = rows.iter().filter(|other| is_namesake(other)).any(|other| {
                other.id == own
                    || (self.members.get(&other.id)).is_some_and(|seen| seen.heartbeat != other.heartbeat)
            });
            // Each resume raises both numbers, and a report only the heartbeat.
            let has_no_round = |seen: &&Seen| {
                row.heartbeat.saturating_sub(seen.heartbeat) <= row.epoch.saturating_sub(seen.epoch)
            };
            let resumes = before
                .and_then(|seen| seen.resumes)
                .filter(|(_, latest)| now < *latest + FAILING_WITHIN);
            let seen = Seen {
                epoch: row.epoch,
                without_rounds: before
                    .filter(has_no_round)
                    .map_or(Duration::ZERO, |seen| seen.without_rounds + watched),
                resumes: match before.is_some_and(|seen| seen.epoch != row.epoch) {
                    true => Some((resumes.map_or(now, |(first, _)| first), now)),
                    false => resumes,
                },
                awaited_until: before
                    .filter(|_| !is_replaced)
                    .map_or(now, |seen| seen.awaited_until),
                has_successor: still.is_some_and(|seen| seen.has_successor) || arrivals.iter().any(succeeds),
                heartbeat: row.heartbeat,
                silence: still.map_or(Duration::ZERO, |seen| seen.silence + watched),
                has_moved: still.map_or(!is_first, |seen| seen.has_moved),
                up_since: before
                    .filter(|seen| seen.is_up())
                    .map_or(now, |seen| seen.up_since),
                applied: row.applied,
                version: row.profile.version,
            };
            (row.id, seen)
        });
        self.members = others.collect();
    }

    /// The time until our next report. It is shorter when the leader is about to count as down.
    pub(super) fn report_interval(&self, leader: MemberId) -> Duration {
        let left = self.members.get(&leader).filter(|seen| seen.is_up());
        left.map_or(HEARTBEAT, |seen| HEARTBEAT.min(DOWN_AFTER - seen.silence))
    }

    pub(super) fn is_listed(&self, id: MemberId) -> bool {
        self.members.contains_key(&id)
    }

    pub(super) fn can_lead(&self, id: MemberId) -> bool {
        self.members.get(&id).is_some_and(Seen::can_lead)
    }

    /// Notes that we can use the journal again. After a failover, the others may take longer to find the new primary.
    pub(super) fn end_outage(&mut self, now: Instant) {
        for seen in self
            .members
            .values_mut()
            .filter(|seen| seen.has_moved && seen.is_up())
        {
            seen.awaited_until = now + SPARE_LEASES_FOR;
        }
    }

    /// Whether renewals may be stuck at a member that has recently begun to fail, or hasn't come back from an outage.
    pub(super) fn may_hold_up_renewals(&self, now: Instant) -> bool {
        self.members.values().any(|seen| {
            let is_failing = seen.without_rounds < DOWN_AFTER && !seen.failing_for().is_zero();
            let is_awaited = now < seen.awaited_until && !seen.without_rounds.is_zero();
            is_failing && seen.failing_for() < SPARE_LEASES_FOR || is_awaited
        })
    }

    /// The members that are up, and since when.
    pub(super) fn active(&self) -> BTreeMap<MemberId, Instant> {
        let up = self.members.iter().filter(|(_, seen)| seen.is_up());
        up.map(|(id, seen)| (*id, seen.up_since)).collect()
    }

    pub(super) fn versions(&self) -> BTreeMap<MemberId, Version> {
        self.members
            .iter()
            .map(|(id, seen)| (*id, seen.version))
            .collect()
    }

    /// The members that have been silent for too long, or are down and have been succeeded.
    pub(super) fn overdue(&self) -> Vec<MemberId> {
        let overdue = self
            .members
            .iter()
            .filter(|(_, seen)| seen.silence >= EVICT_AFTER || (seen.has_successor && !seen.is_up()));
        overdue.map(|(id, _)| *id).collect()
    }

    /// The members that are known to be working, in ascending order of ID, each after its applied index.
    pub(super) fn living(&self) -> impl Iterator<Item = (LogIndex, MemberId)> {
        let living = self
            .members
            .iter()
            .filter(|(_, seen)| seen.can_lead() && seen.has_moved);
        living.map(|(id, seen)| (seen.applied, *id))
    }
}
