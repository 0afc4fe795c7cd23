//! Decides when leases expire.
//!
//! Every member tracks the same leases, but only the leader's lessor, the *primary*, runs their timers. It proposes
//! revocations and checkpoints through the raft log, and all members learn the results through [`Lessor::granted`],
//! [`Lessor::revoked`] and [`Lessor::checkpointed`]. A checkpoint records a lease's remaining time, so that a new
//! leader does not have to restart it with the full TTL.
//!
//! With a journal, every member sees all renewals and runs the timers, so a new primary extends no lease. Checkpoints only
//! serve as [`Lessor::announcements`], which bring the timers of the other members into line with the primary's.
//!
//! The lessor only decides. The apply stage supplies the time and makes the proposals.
//!
//! etcd: `server/lease/lessor.go`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use types::LeaseId;

/// The interval (called a beat) at which the lessor looks for expired leases and due checkpoints.
const BEAT: Duration = Duration::from_millis(500);
/// The revocation rate that a new leader assumes when it spreads out expiries.
const REVOKES_PER_SECOND: usize = 1000;
/// The maximum number of revocations in flight. It is low enough to leave room for client writes even on a slow disk.
const REVOKES_IN_FLIGHT_MAX: usize = 16;
/// The same for shared timers. A journal has only one batch in flight, so the batch has to be larger.
const SHARED_REVOKES_IN_FLIGHT_MAX: usize = 256;
/// The maximum number of expired leases queued for revocation. Any others are picked up by a later scan.
const EXPIRED_MAX: usize = 16 * REVOKES_PER_SECOND / 2;
/// The number of checkpoints per entry.
const CHECKPOINTS_PER_ENTRY: usize = 1000;
/// The most checkpoint entries that are proposed per [`BEAT`].
const CHECKPOINT_ENTRIES_PER_BEAT: usize = 500;

/// How long an announcement may take to reach the journal: the usual request timeout, and the longest round.
const ANNOUNCEMENT_AGE_MAX: Duration = Duration::from_secs(15);
/// An announcement has the seconds in this many bits, which hold 48 days, and the row above them.
const ANNOUNCED_BITS: u32 = 22;
const ANNOUNCED_SECONDS_MAX: i64 = (1 << ANNOUNCED_BITS) - 1;
/// After an outage, a lease has at least this long or its TTL. We may only have noticed the outage near its end.
const AFTER_OUTAGE_MIN: Duration = Duration::from_secs(10);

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
    /// How long to wait before proposing a revocation again. The member sets this to its request timeout.
    pub retry_interval: Duration,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease lives for this many seconds from now.
    Renewed(i64),
    /// There is no such lease.
    NotFound,
    /// This member does not run the lease timers (it is not the primary), so the request must go to the leader.
    NotPrimary,
    /// The lease has expired and can no longer be renewed. Use [`Lessor::wait`] to wait for its revocation.
    Expired,
    /// The lease has a checkpoint, which records its remaining time. The checkpoint must be cleared before the renewal,
    /// or the next leader would go back to that shorter time. Propose a checkpoint of 0, and renew again once that is
    /// applied.
    ClearFirst,
}

/// The remaining and granted TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// The remaining time in whole seconds. Negative if the lease has expired but hasn't been revoked yet.
    pub remaining_seconds: i64,
    /// The time to live that was granted.
    pub granted_seconds: i64,
}

/// Proposals that are due.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposals {
    /// Leases to revoke, with one log entry each. Report every outcome with [`Lessor::revoke_finished`].
    pub revokes: Vec<LeaseId>,
    /// Checkpoints to record, as lease IDs with their remaining seconds. Each inner list becomes one log entry.
    pub checkpoints: Vec<Vec<(LeaseId, i64)>>,
}

struct Lease {
    ttl: i64,
    remaining: i64,
    /// When the lease expires. Only the leader runs lease timers, so this is `None` on other members.
    expiry: Option<Instant>,
    /// When to look at the lease again: at its expiry, and then after each retry interval.
    look: Option<Instant>,
    /// With shared timers, a time before which the lease expires on no member, if we know one.
    promised: Option<Instant>,
    /// Whether the timer was started without knowing when the lease had last been renewed.
    is_guessed: bool,
    /// Whether [`Lessor::excuse_delay`] has moved the expiry since the last renewal.
    is_excused: bool,
    /// Whether an outage has raised the remaining time to [`AFTER_OUTAGE_MIN`] since the last renewal.
    is_topped_up: bool,
    /// See [`Lessor::hold`].
    held_until: Instant,
}

impl Lease {
    /// The seconds that the lease gets when its timer restarts: the remaining time from its checkpoint if it has one,
    /// and otherwise the granted TTL.
    fn seconds(&self) -> i64 {
        if self.remaining > 0 {
            self.remaining
        } else {
            self.ttl
        }
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.expiry
            .is_some_and(|expiry| expiry.max(self.held_until) <= now)
    }
}

/// A member's leases and their timers. `W` is the caller's type for a request that waits for a lease to be revoked.
pub struct Lessor<W> {
    config: LessorConfig,
    leases: BTreeMap<LeaseId, Lease>,
    is_primary: bool,
    /// Whether the timers also run while this lessor isn't the primary.
    shares_timers: bool,
    looks: BTreeSet<(Instant, LeaseId)>,
    checkpoints: BTreeSet<(Instant, LeaseId)>,
    next_beat: Instant,
    /// The end of the extension that [`Lessor::restart_timers`] has last given to all leases.
    extended_until: Instant,
    /// Expired leases whose revocation has not been proposed yet.
    expired: VecDeque<LeaseId>,
    in_flight: BTreeSet<LeaseId>,
    /// The requests waiting for each lease to be revoked.
    waiters: BTreeMap<LeaseId, Vec<W>>,
    /// The number of waiters.
    waiting: usize,
    /// The time of the latest grant or renewal, and all the leases granted or renewed at that instant.
    latest: (Instant, Vec<LeaseId>),
    /// With shared timers, the leases granted or renewed since the last [`Lessor::advanced`].
    begun: Vec<LeaseId>,
    /// The same for the leases in [`Lessor::announcements`], each with its number.
    announced: Vec<(LeaseId, i64)>,
    /// With shared timers, a row after which we have seen all renewals.
    first_row: Option<u64>,
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

impl<W> Lessor<W> {
    /// Creates a lessor that is not the primary yet. Each lease is
    /// `(id, granted seconds, checkpointed remaining seconds)`.
    pub fn new(config: LessorConfig, leases: impl IntoIterator<Item = (LeaseId, i64, i64)>) -> Lessor<W> {
        let mut lessor = Lessor {
            config,
            leases: BTreeMap::new(),
            is_primary: false,
            shares_timers: false,
            looks: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            next_beat: Instant::default(),
            extended_until: Instant::default(),
            expired: VecDeque::new(),
            in_flight: BTreeSet::new(),
            waiters: BTreeMap::new(),
            waiting: 0,
            latest: Default::default(),
            begun: Vec::new(),
            announced: Vec::new(),
            first_row: None,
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
            held_until: Instant::default(),
            look: None,
            promised: None,
            is_guessed: true,
            is_excused: false,
            is_topped_up: false,
        };
        self.leases.insert(id, lease);
    }

    /// Whether this member decides which leases have expired.
    pub fn is_primary(&self) -> bool {
        self.is_primary
    }

    /// Starts the timers of all leases, and keeps them running whether or not this lessor is the primary. The caller must
    /// report every renewal in the cluster with [`Lessor::renewed`].
    pub fn share_timers(&mut self, now: Instant, extend: Duration) {
        self.shares_timers = true;
        // Nothing would ever clear a checkpoint that came with imported data.
        self.leases.values_mut().for_each(|lease| lease.remaining = 0);
        self.restart_timers(now, extend);
    }

    /// Whether this lessor runs the timers.
    pub fn is_timing(&self) -> bool {
        self.is_primary || self.shares_timers
    }

    /// Restarts the timer of a lease whose renewal was applied, even if it has run out.
    pub fn renewed(&mut self, id: LeaseId, now: Instant) {
        self.begin(id, now);
    }

    /// Records that the rows up to `row` have been applied, and that no member has seen those since the last call before
    /// `after`.
    pub fn advanced(&mut self, row: u64, after: Option<Instant>, now: Instant) {
        let first_row = *self.first_row.get_or_insert(row);
        for id in self.begun.drain(..) {
            if let Some(lease) = self.leases.get_mut(&id) {
                lease.promised = lease.promised.max(after.map(|after| after + seconds(lease.ttl)));
                lease.is_guessed = false;
            }
        }
        for (id, number) in std::mem::take(&mut self.announced) {
            let Some(lease) = self.leases.get_mut(&id) else {
                continue;
            };
            let as_of_row = (number >> ANNOUNCED_BITS) as u64;
            let announced = number & ANNOUNCED_SECONDS_MAX;
            let left = seconds(announced.min(lease.ttl));
            let certain = left.saturating_sub(ANNOUNCEMENT_AGE_MAX);
            lease.promised = lease.promised.or(after.map(|after| after + certain));
            // A timer may only get shorter if we would have seen any renewal that the primary didn't know of.
            let replaces_guess =
                lease.is_guessed && as_of_row >= first_row && announced < ANNOUNCED_SECONDS_MAX;
            lease.is_guessed &= !replaces_guess;
            if replaces_guess || lease.expiry < Some(now + left) && !self.is_primary {
                lease.expiry = Some(now + left);
                self.look_at(id, now + left);
            }
        }
    }

    /// The checkpoints with which the primary tells the others how much time the longer leases have left as of `row`, one
    /// list per entry. The numbers are negated, which makes etcd ignore them.
    pub fn announcements(&self, row: u64, now: Instant) -> Vec<Vec<(LeaseId, i64)>> {
        let row = row.min(i64::MAX as u64 >> ANNOUNCED_BITS) as i64;
        let long = self
            .leases
            .iter()
            .filter(|(_, lease)| seconds(lease.ttl) > ANNOUNCEMENT_AGE_MAX);
        let running = long.filter_map(|(id, lease)| {
            let left = (lease.expiry.filter(|expiry| now < *expiry)? - now).as_secs() + 1;
            Some((
                *id,
                -(row << ANNOUNCED_BITS | left.min(ANNOUNCED_SECONDS_MAX as u64) as i64),
            ))
        });
        Vec::from_iter(running)
            .chunks(CHECKPOINTS_PER_ENTRY)
            .map(<[_]>::to_vec)
            .collect()
    }

    /// Lets the timers stand still from `since` to `now`, because nobody could renew. Restarting them instead would keep
    /// long leases alive for ever on a database that stalls now and then.
    pub fn excuse_outage(&mut self, since: Instant, now: Instant, grace: Duration) {
        for id in Vec::from_iter(self.leases.keys().copied()) {
            let Some(lease) = self.leases.get_mut(&id) else {
                continue;
            };
            let ttl = seconds(lease.ttl);
            let before = lease.expiry.unwrap_or(now);
            let paused = before + (now - since);
            let least = match lease.is_topped_up {
                true => now,
                false => now + grace + ttl.min(AFTER_OUTAGE_MIN),
            };
            lease.is_topped_up |= paused < least;
            let expiry = paused.clamp(least, now + grace + ttl).max(before);
            (lease.expiry, lease.is_excused) = (Some(expiry), false);
            self.look_at(id, expiry);
        }
    }

    /// Takes back the decision that a lease has expired. If its timer isn't restarted, it will be found expired again.
    pub fn reconsider(&mut self, id: LeaseId) {
        self.in_flight.remove(&id);
        if let Some(expiry) = self.leases.get(&id).and_then(|lease| lease.expiry) {
            self.look_at(id, expiry);
        }
    }

    /// Like [`Lessor::reconsider`], for all leases whose revocation is queued or in flight.
    pub fn reconsider_all(&mut self) {
        let expired = std::mem::take(&mut self.expired);
        let in_flight = std::mem::take(&mut self.in_flight);
        for id in expired.into_iter().chain(in_flight) {
            self.reconsider(id);
        }
    }

    fn has_room_for_revoke(&self) -> bool {
        self.in_flight.len()
            < match self.shares_timers {
                true => SHARED_REVOKES_IN_FLIGHT_MAX,
                false => REVOKES_IN_FLIGHT_MAX,
            }
    }

    /// Adds a lease whose grant was applied.
    pub fn granted(&mut self, id: LeaseId, ttl: i64, now: Instant) {
        self.insert(id, ttl, 0);
        if self.is_timing() {
            self.begin(id, now);
            self.schedule_checkpoint(id, now);
        }
    }

    /// Removes a lease whose revocation was applied, and returns its waiters.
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

    /// Records an applied checkpoint, which stores a lease's `remaining` seconds. The lease's running timer is
    /// unaffected. The value is only used when this member next becomes leader or the lease is renewed.
    pub fn checkpointed(&mut self, id: LeaseId, remaining: i64, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        if self.shares_timers {
            return self
                .announced
                .extend((remaining < 0).then(|| (id, remaining.saturating_neg())));
        }
        lease.remaining = remaining;
        if self.is_primary {
            self.schedule_checkpoint(id, now);
        }
    }

    /// Makes this lessor the primary. Unless the timers are shared, it starts them as [`Lessor::restart_timers`] does.
    pub fn promote(&mut self, now: Instant, extend: Duration) {
        self.is_primary = true;
        self.next_beat = now;
        if !self.shares_timers {
            self.restart_timers(now, extend);
        }
    }

    /// Restarts each lease with its checkpointed or granted TTL plus `extend`, which makes up for the election during
    /// which clients could not renew. If many leases would then expire together, their expiries are spread out so that
    /// the revocations can keep up.
    pub fn restart_timers(&mut self, now: Instant, extend: Duration) {
        self.extended_until = now + extend;
        let ids: Vec<LeaseId> = self.leases.keys().copied().collect();
        for &id in &ids {
            self.refresh(id, extend, now);
            self.schedule_checkpoint(id, now);
        }
        if ids.len() >= REVOKES_PER_SECOND {
            self.spread(now, extend);
        }
    }

    /// Delays some expiries, so that leases expire at no more than three quarters of the rate `REVOKES_PER_SECOND`.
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
            // Give each lease its own slot, counted from the start of the window. The delay is that slot's offset minus
            // how far into the window the lease would have expired anyway.
            let delay = SECOND * expires / per_second - (remaining - window);
            next_window = window + delay;
            let delay = Duration::from_nanos(u64::try_from(delay).unwrap_or(0));
            self.refresh(id, delay.saturating_add(extend), now);
        }
    }

    /// Stops being the primary and cancels all timers unless they are shared. Returns the waiters of all leases.
    #[must_use]
    pub fn demote(&mut self) -> Vec<W> {
        self.is_primary = false;
        if self.shares_timers {
            self.reconsider_all();
            return Vec::new();
        }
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

    /// Keeps a lease alive while its renewal waits for a quorum, which it does until `until` at the latest.
    ///
    /// etcd would have granted the renewal at once, so our wait mustn't cost the client its lease. The lease therefore lasts
    /// for one more TTL after `until`, which leaves the client time to try again.
    pub fn hold(&mut self, id: LeaseId, now: Instant, until: Instant) {
        if let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.is_expired(now)) {
            lease.held_until = until + seconds(lease.ttl);
        }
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
        let before = lease.expiry;
        self.begin(id, now);
        // The extension also covers renewals that the former leader may still be granting, so ours mustn't take it away.
        let extended = before.map_or(now, |before| before.min(self.extended_until + seconds(ttl)));
        if extended > now + seconds(ttl) {
            self.refresh(id, extended - (now + seconds(ttl)), now);
        }
        Renewal::Renewed(ttl)
    }

    /// Parks `waiter` until [`Lessor::revoked`] or [`Lessor::demote`] returns it. If the lease is gone or this lessor
    /// is not the primary, the waiter is handed straight back.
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

    /// Returns a lease's remaining and granted TTL, or `None` if it does not exist or this lessor runs no timers.
    pub fn time_to_live(&self, id: LeaseId, now: Instant) -> Option<TimeToLive> {
        let lease = self.leases.get(&id)?;
        // Our timer may have started long after the primary's, so we only report the time that is certain.
        let expiry = match self.shares_timers && !self.is_primary {
            true => lease.promised.unwrap_or(now).max(now),
            false => lease.expiry?,
        };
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

    /// Compensates for a stall of this member from `since` to `now`, caused for example by a slow entry, so that leases
    /// do not expire through our own fault.
    ///
    /// Leases that were granted or renewed at `since` restart their timers, because their clients count the TTL from
    /// the delayed response.
    ///
    /// Leases that would expire within `grace` are extended until `now + grace`, because their renewals may be stuck in
    /// a queue here or on a follower. A lease gets this extension at most once per renewal.
    pub fn excuse_delay(&mut self, since: Instant, now: Instant, grace: Duration) {
        if self.is_timing() && self.latest.0 == since {
            for id in std::mem::take(&mut self.latest.1) {
                self.refresh(id, Duration::ZERO, now);
            }
        }
        let until = now + grace;
        let due: Vec<(Instant, LeaseId)> = self.looks.range(..(until, LeaseId(i64::MIN))).copied().collect();
        for (look, id) in due {
            // `look` is the time of the lease's next check. If that differs from its expiry, the check is a retry: the
            // lease was already found expired, and must not be extended.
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
        while self.has_room_for_revoke() {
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

    /// Reports that a proposed revocation has finished, successfully or not, which makes room for the next. If the
    /// lease still exists, its revocation is retried later.
    pub fn revoke_finished(&mut self, id: LeaseId) {
        self.in_flight.remove(&id);
    }

    /// When to call [`Lessor::poll`] next, or `None` if nothing is scheduled.
    pub fn next_wake(&self) -> Option<Instant> {
        if !self.is_primary {
            return None;
        }
        let can_offer = !self.expired.is_empty() && self.has_room_for_revoke();
        if can_offer {
            return Some(Instant::default());
        }
        let first = |set: &BTreeSet<(Instant, LeaseId)>| set.first().map(|&(at, _)| at);
        let next = [first(&self.looks), first(&self.checkpoints)]
            .into_iter()
            .flatten()
            .min()?;
        // Wake no earlier than `next_beat`, so that everything due within half a second is handled together.
        Some(next.max(self.next_beat))
    }

    /// Starts a lease's timer after a grant or a renewal.
    fn begin(&mut self, id: LeaseId, now: Instant) {
        if std::mem::replace(&mut self.latest.0, now) != now {
            self.latest.1.clear();
        }
        self.latest.1.push(id);
        if self.shares_timers {
            self.begun.push(id);
        }
        self.refresh(id, Duration::ZERO, now);
    }

    fn refresh(&mut self, id: LeaseId, extend: Duration, now: Instant) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        let expiry = now + extend + seconds(lease.seconds());
        lease.held_until = Instant::default();
        lease.is_topped_up = false;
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
            // Check again later. If the lease still exists by then, its revocation has failed and needs a retry.
            let held_until = self.leases.get(&id).map(|lease| lease.held_until);
            let later = held_until.filter(|until| *until > now);
            self.look_at(id, later.unwrap_or(now + self.config.retry_interval));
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
