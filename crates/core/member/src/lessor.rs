//! The expiry of leases. Only the leader decides which leases have expired. Its decisions go through the raft log, and
//! come back as [`Lessor::granted`], [`Lessor::revoked`] and [`Lessor::checkpointed`], so that all members keep the
//! same leases.
//!
//! etcd: server/lease/lessor.go. Never reads a clock, and never proposes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use types::LeaseId;

/// The interval at which expired leases and due checkpoints are collected.
const BEAT: Duration = Duration::from_millis(500);
/// The number of expiries per second for which a new leader plans.
const REVOKES_PER_SECOND: usize = 1000;
/// The number of revocations that may be in flight. This leaves room for the writes of clients, on any disk.
const REVOKES_IN_FLIGHT_MAX: usize = 16;
/// The number of expired leases that may wait for their revocation. The others are found again later.
const EXPIRED_MAX: usize = 16 * REVOKES_PER_SECOND / 2;
/// The number of checkpoints per entry.
const CHECKPOINTS_PER_ENTRY: usize = 1000;
/// The number of checkpoint entries per beat.
const CHECKPOINT_ENTRIES_PER_BEAT: usize = 500;

/// The default interval between two checkpoints of a lease. A checkpoint records its remaining time.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The shortest time to live of a lease: one and a half election timeouts, rounded up to seconds.
pub fn min_ttl_seconds(election_ticks: u32, heartbeat: Duration) -> i64 {
    let least = heartbeat.saturating_mul(election_ticks.saturating_mul(3) / 2);
    let whole = i64::try_from(least.as_secs()).unwrap_or(i64::MAX);
    whole.saturating_add(i64::from(least.subsec_nanos() > 0))
}

/// The settings of a lessor.
#[derive(Clone, Debug)]
pub struct LessorConfig {
    /// Whether to record remaining times in the raft log (feature gate LeaseCheckpoint).
    pub checkpoint: bool,
    /// The interval between two checkpoints of a lease ([`CHECKPOINT_INTERVAL`]).
    pub checkpoint_interval: Duration,
    /// After this time, the revocation of a lease is proposed again: the request timeout.
    pub retry_interval: Duration,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease lives for this many seconds from now.
    Renewed(i64),
    /// There is no such lease.
    NotFound,
    /// This member does not decide about leases. Ask the leader.
    NotPrimary,
    /// The lease has expired, and cannot be renewed any more. [`Lessor::wait`] for its revocation.
    Expired,
    /// Propose a checkpoint of 0 for the lease, and renew it when that is applied. Otherwise the next leader would
    /// start from the time that was recorded before.
    ClearFirst,
}

/// The times of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// Whole seconds. Negative if the lease has expired and is not revoked yet.
    pub remaining_seconds: i64,
    /// The time to live that was granted.
    pub granted_seconds: i64,
}

/// Proposals that are due.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposals {
    /// Leases to revoke, one entry each. Report the outcome of each by [`Lessor::revoke_finished`].
    pub revokes: Vec<LeaseId>,
    /// Leases and their remaining seconds to record, one entry per list.
    pub checkpoints: Vec<Vec<(LeaseId, i64)>>,
}

struct Lease {
    ttl: i64,
    remaining: i64,
    /// `None` if this member does not decide.
    expiry: Option<Instant>,
    /// When to look at the lease again: at its expiry, and then after each retry interval.
    look: Option<Instant>,
    /// Whether [`Lessor::excuse_delay`] has moved the expiry since the last renewal.
    is_excused: bool,
}

impl Lease {
    /// The time to live after a renewal: the recorded remaining time, or else the granted time.
    fn seconds(&self) -> i64 {
        if self.remaining > 0 {
            self.remaining
        } else {
            self.ttl
        }
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.expiry.is_some_and(|expiry| expiry <= now)
    }
}

/// The leases of a member with their times. A `W` waits for the revocation of a lease.
pub struct Lessor<W> {
    config: LessorConfig,
    leases: BTreeMap<LeaseId, Lease>,
    is_primary: bool,
    looks: BTreeSet<(Instant, LeaseId)>,
    checkpoints: BTreeSet<(Instant, LeaseId)>,
    next_beat: Instant,
    /// Expired leases whose revocation has not been proposed yet.
    expired: VecDeque<LeaseId>,
    in_flight: BTreeSet<LeaseId>,
    /// By lease.
    waiters: BTreeMap<LeaseId, Vec<W>>,
    /// The number of waiters.
    waiting: usize,
    /// The time of the latest grant or renewal, and all leases that got one at that time.
    latest: (Instant, Vec<LeaseId>),
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

impl<W> Lessor<W> {
    /// A lessor that does not decide yet. Each lease is `(id, granted seconds, recorded remaining seconds)`.
    pub fn new(config: LessorConfig, leases: impl IntoIterator<Item = (LeaseId, i64, i64)>) -> Lessor<W> {
        let mut lessor = Lessor {
            config,
            leases: BTreeMap::new(),
            is_primary: false,
            looks: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            next_beat: Instant::default(),
            expired: VecDeque::new(),
            in_flight: BTreeSet::new(),
            waiters: BTreeMap::new(),
            waiting: 0,
            latest: Default::default(),
        };
        for (id, ttl, remaining) in leases {
            lessor.insert(id, ttl, remaining);
        }
        lessor
    }

    fn insert(&mut self, id: LeaseId, ttl: i64, remaining: i64) {
        let lease = Lease {
            ttl,
            remaining,
            expiry: None,
            look: None,
            is_excused: false,
        };
        self.leases.insert(id, lease);
    }

    /// Whether this member decides which leases have expired.
    pub fn is_primary(&self) -> bool {
        self.is_primary
    }

    /// The grant of a lease was applied.
    pub fn granted(&mut self, id: LeaseId, ttl: i64, now: Instant) {
        self.insert(id, ttl, 0);
        if self.is_primary {
            self.begin(id, now);
            self.schedule_checkpoint(id, now);
        }
    }

    /// The revocation of a lease was applied. Returns those who waited for it.
    #[must_use]
    pub fn revoked(&mut self, id: LeaseId) -> Vec<W> {
        self.in_flight.remove(&id);
        let Some(lease) = self.leases.remove(&id) else {
            return Vec::new();
        };
        if let Some(look) = lease.look {
            self.looks.remove(&(look, id));
        }
        let woken = self.waiters.remove(&id).unwrap_or_default();
        self.waiting -= woken.len();
        woken
    }

    /// A checkpoint was applied. The time counts from the next promotion or renewal on.
    pub fn checkpointed(&mut self, id: LeaseId, remaining: i64, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        lease.remaining = remaining;
        if self.is_primary {
            self.schedule_checkpoint(id, now);
        }
    }

    /// This member decides from now on. Each lease gets its recorded or granted time again, and `extend`, the election
    /// timeout, in which it could not be renewed. If many leases would expire together, their expiries are spread so
    /// that the revocations keep up.
    pub fn promote(&mut self, now: Instant, extend: Duration) {
        self.is_primary = true;
        self.next_beat = now;
        let ids: Vec<LeaseId> = self.leases.keys().copied().collect();
        for &id in &ids {
            self.refresh(id, extend, now);
            self.schedule_checkpoint(id, now);
        }
        if ids.len() >= REVOKES_PER_SECOND {
            self.spread(now, extend);
        }
    }

    /// Moves expiries so that at most three quarters of the possible revocations are due in any second.
    fn spread(&mut self, now: Instant, extend: Duration) {
        const SECOND: i128 = 1_000_000_000;
        let per_second = (3 * REVOKES_PER_SECOND / 4) as i128;
        let remaining = |lease: &Lease| lease.expiry.map_or(0, |at| (at - now).as_nanos() as i128);
        let mut order: Vec<(i128, LeaseId)> = self
            .leases
            .iter()
            .map(|(&id, lease)| (remaining(lease), id))
            .collect();
        order.sort_unstable();
        let mut window = order.first().map_or(0, |&(first, _)| first);
        let mut next_window = window + SECOND;
        let mut expires = 0i128;
        for (remaining, id) in order {
            if remaining > next_window {
                window = remaining;
                next_window = window + SECOND;
                expires = 1;
                continue;
            }
            expires += 1;
            if expires <= per_second {
                continue;
            }
            // A lease that expires later in the window is moved by that much less.
            let delay = SECOND * expires / per_second - (remaining - window);
            next_window = window + delay;
            let delay = Duration::from_nanos(u64::try_from(delay).unwrap_or(0));
            self.refresh(id, delay.saturating_add(extend), now);
        }
    }

    /// This member no longer decides. Returns those who waited for revocations.
    #[must_use]
    pub fn demote(&mut self) -> Vec<W> {
        self.is_primary = false;
        self.looks.clear();
        self.checkpoints.clear();
        self.expired.clear();
        self.in_flight.clear();
        for lease in self.leases.values_mut() {
            lease.expiry = None;
            lease.look = None;
        }
        self.waiting = 0;
        std::mem::take(&mut self.waiters)
            .into_values()
            .flatten()
            .collect()
    }

    /// Renews a lease.
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Renewal {
        if !self.is_primary {
            return Renewal::NotPrimary;
        }
        let Some(lease) = self.leases.get(&id) else {
            return Renewal::NotFound;
        };
        if lease.is_expired(now) {
            return Renewal::Expired;
        }
        if self.config.checkpoint && lease.remaining > 0 {
            return Renewal::ClearFirst;
        }
        let ttl = lease.ttl;
        self.begin(id, now);
        Renewal::Renewed(ttl)
    }

    /// Keeps the waiter of a lease that has expired, until [`Lessor::revoked`] or [`Lessor::demote`] returns it.
    /// Returns it at once if neither can happen.
    pub fn wait(&mut self, id: LeaseId, waiter: W) -> Option<W> {
        if !self.is_primary || !self.leases.contains_key(&id) {
            return Some(waiter);
        }
        self.waiters.entry(id).or_default().push(waiter);
        self.waiting += 1;
        None
    }

    /// The number of waiters.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Drops the waiters for which `keep` is false.
    pub fn keep_waiting(&mut self, keep: impl Fn(&W) -> bool) {
        self.waiters.retain(|_, waiters| {
            waiters.retain(&keep);
            !waiters.is_empty()
        });
        self.waiting = self.waiters.values().map(Vec::len).sum();
    }

    /// Whether the lease exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// The times of a lease. `None` if it does not exist, or if this member does not decide ([`Lessor::is_primary`]).
    pub fn time_to_live(&self, id: LeaseId, now: Instant) -> Option<TimeToLive> {
        let lease = self.leases.get(&id)?;
        let expiry = lease.expiry?;
        let left = (expiry - now).as_secs();
        let over = (now - expiry).as_secs();
        let remaining_seconds = i64::try_from(left).unwrap_or(i64::MAX) - i64::try_from(over).unwrap_or(0);
        Some(TimeToLive {
            remaining_seconds,
            granted_seconds: lease.ttl,
        })
    }

    /// The IDs of all leases in the order of expiry. Leases without an expiry come last.
    pub fn list(&self) -> Vec<LeaseId> {
        let mut order: Vec<(bool, Option<Instant>, LeaseId)> = Vec::with_capacity(self.leases.len());
        order.extend(
            self.leases
                .iter()
                .map(|(&id, lease)| (lease.expiry.is_none(), lease.expiry, id)),
        );
        order.sort_unstable();
        order.into_iter().map(|(_, _, id)| id).collect()
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// This member has been blocked from `since` to `now`, for example by a slow entry.
    ///
    /// - Leases that were granted or renewed at `since` begin again, because clients count from the delayed response.
    /// - Renewals may have waited here and at the followers, so no lease expires within `grace`. Each lease gets this only once
    ///   for each renewal.
    pub fn excuse_delay(&mut self, since: Instant, now: Instant, grace: Duration) {
        if self.is_primary && self.latest.0 == since {
            for id in std::mem::take(&mut self.latest.1) {
                self.refresh(id, Duration::ZERO, now);
            }
        }
        let until = now + grace;
        let due: Vec<(Instant, LeaseId)> = self.looks.range(..(until, LeaseId(i64::MIN))).copied().collect();
        for (look, id) in due {
            // A lease with another time to look has been found expired already.
            let may_move = |lease: &&mut Lease| lease.expiry == Some(look) && !lease.is_excused;
            if let Some(lease) = self.leases.get_mut(&id).filter(may_move) {
                (lease.expiry, lease.is_excused) = (Some(until), true);
                self.look_at(id, until);
            }
        }
    }

    /// The proposals that are due. Call it at [`Lessor::next_wake`], and after [`Lessor::revoke_finished`].
    pub fn poll(&mut self, now: Instant) -> Proposals {
        let mut proposals = Proposals::default();
        if !self.is_primary {
            return proposals;
        }
        if now >= self.next_beat {
            self.next_beat = now + BEAT;
            self.find_expired(now);
            proposals.checkpoints = self.due_checkpoints(now);
        }
        while self.in_flight.len() < REVOKES_IN_FLIGHT_MAX {
            let Some(id) = self.expired.pop_front() else {
                break;
            };
            // While the lease waited here, a client may have revoked it and granted a new one with the same ID.
            let is_expired = self.leases.get(&id).is_some_and(|lease| lease.is_expired(now));
            if is_expired && self.in_flight.insert(id) {
                proposals.revokes.push(id);
            }
        }
        proposals
    }

    /// The revocation of a lease has ended, successfully or not, so the next one may begin. If the lease still exists,
    /// it will be revoked again later.
    pub fn revoke_finished(&mut self, id: LeaseId) {
        self.in_flight.remove(&id);
    }

    /// When to call [`Lessor::poll`]; `None` if only an input can change that.
    pub fn next_wake(&self) -> Option<Instant> {
        if !self.is_primary {
            return None;
        }
        let can_offer = !self.expired.is_empty() && self.in_flight.len() < REVOKES_IN_FLIGHT_MAX;
        if can_offer {
            return Some(Instant::default());
        }
        let first = |set: &BTreeSet<(Instant, LeaseId)>| set.first().map(|&(at, _)| at);
        let next = [first(&self.looks), first(&self.checkpoints)]
            .into_iter()
            .flatten()
            .min()?;
        // Leases are looked at only at beats, so that those of half a second are handled together.
        Some(next.max(self.next_beat))
    }

    /// Starts the time to live for a grant or a renewal.
    fn begin(&mut self, id: LeaseId, now: Instant) {
        if std::mem::replace(&mut self.latest.0, now) != now {
            self.latest.1.clear();
        }
        self.latest.1.push(id);
        self.refresh(id, Duration::ZERO, now);
    }

    fn refresh(&mut self, id: LeaseId, extend: Duration, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        let expiry = now + extend + seconds(lease.seconds());
        (lease.expiry, lease.is_excused) = (Some(expiry), false);
        self.look_at(id, expiry);
    }

    fn look_at(&mut self, id: LeaseId, at: Instant) {
        if let Some(lease) = self.leases.get_mut(&id) {
            if let Some(before) = lease.look.replace(at) {
                self.looks.remove(&(before, id));
            }
            self.looks.insert((at, id));
        }
    }

    fn find_expired(&mut self, now: Instant) {
        while self.expired.len() < EXPIRED_MAX {
            let Some(&(at, id)) = self.looks.first() else {
                return;
            };
            if at > now {
                return;
            }
            // If the lease still exists then, its revocation has failed.
            self.look_at(id, now + self.config.retry_interval);
            if self.leases.get(&id).is_some_and(|lease| lease.is_expired(now)) {
                self.expired.push_back(id);
            }
        }
    }

    fn schedule_checkpoint(&mut self, id: LeaseId, now: Instant) {
        let interval = self.config.checkpoint_interval;
        let Some(lease) = self.leases.get(&id).filter(|_| self.config.checkpoint) else {
            return;
        };
        if seconds(lease.seconds()) > Duration::from_secs(interval.as_secs()) {
            self.checkpoints.insert((now + interval, id));
        }
    }

    fn due_checkpoints(&mut self, now: Instant) -> Vec<Vec<(LeaseId, i64)>> {
        let mut entries: Vec<Vec<(LeaseId, i64)>> = Vec::new();
        while let Some(&(at, id)) = self.checkpoints.first() {
            let is_full = entries
                .last()
                .is_some_and(|entry| entry.len() == CHECKPOINTS_PER_ENTRY);
            if at > now || (is_full && entries.len() == CHECKPOINT_ENTRIES_PER_BEAT) {
                break;
            }
            self.checkpoints.pop_first();
            let Some(lease) = self.leases.get(&id).filter(|lease| !lease.is_expired(now)) else {
                continue;
            };
            let left = lease.expiry.map_or(Duration::ZERO, |expiry| expiry - now);
            let remaining = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
            let remaining = remaining.saturating_add(i64::from(left.subsec_nanos() > 0));
            if remaining >= lease.ttl {
                continue;
            }
            if is_full || entries.is_empty() {
                entries.push(Vec::new());
            }
            let entry = entries.last_mut().expect("an entry was pushed if there was none");
            entry.push((id, remaining));
        }
        entries
    }
}

#[cfg(test)]
mod tests;
