//! Detects corruption by comparing store hashes across members, and raises a CORRUPT alarm if they differ.
//!
//! The leader runs two kinds of check on timers. The full check hashes the local store, collects the peers' hashes at
//! the same revision, catches up through a read index, and hashes again. The cheaper compaction check compares the
//! hashes that every member computed during its recent compactions. This module drives the steps, and `hash_comparison`
//! judges the results.
//!
//! etcd: `server/etcdserver/corrupt.go`; `server.go`, `monitorKVHash` and `monitorCompactHash`.

use std::collections::BTreeSet;

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use bbolt::Wait;
use gocompat::log::LogLine;
use mvcc::{HashKv, KeyValueHash};
use types::{LogIndex, MemberId, Revision};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::config::Config;
use crate::message::{HashPurpose, Hashed, JobDone, JobResult, RaftRequest, ToApply, ToRaft};
use crate::policy::hash_comparison::{Finding, PeerHashResponse, PeerHashes, compare, compare_compaction};
use crate::router::{Job, JobKind, Router};

/// The number of rows that one job hashes before other jobs have their turn.
const HASH_ROWS_MAX: usize = 20_000;

/// The schedule of the comparisons, and the progress of the current one.
pub(super) struct CorruptionCheck {
    compare_at: Option<Instant>,
    compactions_at: Option<Instant>,
    /// The newest compaction for which all members have the same hash.
    agreed: Revision,
    step: Step,
    /// Identifies the current comparison, so that late results from an abandoned comparison can be ignored.
    round: u64,
}

enum Step {
    Idle,
    /// This member computes its own hash.
    Hashing,
    /// Waiting for the other members to send their hashes.
    Requesting(Box<HashRequests>),
    /// The peers' hashes are in. This member is confirming its leadership and catching up with every entry that the
    /// peers may have applied.
    Confirming {
        first: KeyValueHash,
        hashes: PeerHashes,
        read: u64,
        index: Option<LogIndex>,
        until: Instant,
    },
    /// This member computes its own hash again.
    HashingAgain {
        first: KeyValueHash,
        hashes: PeerHashes,
    },
}

/// Tracks our requests for the other members' hashes during one comparison.
struct HashRequests {
    own: KeyValueHash,
    /// The members that have not responded.
    missing: BTreeSet<MemberId>,
    hashes: PeerHashes,
    until: Instant,
    /// In a compaction check, our hashes of the older compactions, newest first. If not all members can be compared for
    /// the current compaction, the check continues with these. `None` in a full check.
    older: Option<Vec<KeyValueHash>>,
    /// The number of compactions that were checked.
    checked: u64,
}

impl CorruptionCheck {
    pub(super) fn new(config: &Config, now: Instant) -> CorruptionCheck {
        let after = |span: std::time::Duration| (!span.is_zero()).then(|| now + span);
        CorruptionCheck {
            compare_at: after(config.corrupt_check_time),
            compactions_at: after(config.compact_hash_check_time),
            agreed: Revision::ZERO,
            step: Step::Idle,
            round: 0,
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let until = match &self.step {
            Step::Requesting(requests) => Some(requests.until),
            Step::Confirming { until, .. } => Some(*until),
            Step::Idle | Step::Hashing | Step::HashingAgain { .. } => None,
        };
        // Ignore the timers while a comparison is running. A comparison that becomes due meanwhile starts when the
        // current one ends.
        let idle = matches!(self.step, Step::Idle);
        let timers = [self.compare_at, self.compactions_at].into_iter().flatten();
        timers.filter(|_| idle).chain(until).min()
    }

    /// Drops the current comparison.
    pub(super) fn abandon(&mut self) {
        self.step = Step::Idle;
        self.round += 1;
    }
}

impl ApplyStage {
    pub(super) fn step_corruption_check(&mut self, router: &dyn Router) {
        match &self.corruption.step {
            Step::Requesting(requests) if requests.until <= self.now => return self.compare_hashes(router),
            Step::Confirming {
                index: Some(index), ..
            } if *index <= self.shared.applied() => {
                let step = std::mem::replace(&mut self.corruption.step, Step::Idle);
                if let Step::Confirming { first, hashes, .. } = step {
                    self.corruption.step = Step::HashingAgain { first, hashes };
                    self.compute_own_hash(router);
                }
                return;
            }
            Step::Confirming { until, .. } if *until <= self.now => {
                router.log(
                    LogLine::warn("failed to check hash KV")
                        .with("error", api::error::TIMEOUT.message.to_string()),
                );
                return self.corruption.abandon();
            }
            Step::Idle => {}
            _ => return,
        }
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= self.now);
        if due(self.corruption.compare_at) {
            self.corruption.compare_at = Some(self.now + self.config.corrupt_check_time);
            if self.is_leader() {
                self.corruption.step = Step::Hashing;
                return self.compute_own_hash(router);
            }
        }
        if due(self.corruption.compactions_at) {
            self.corruption.compactions_at = Some(self.now + self.config.compact_hash_check_time);
            if self.is_leader() {
                self.check_compactions(router);
            }
        }
    }

    /// Starts a compaction check. It works backwards from the newest compaction, and skips those on which all members
    /// have already agreed.
    fn check_compactions(&mut self, router: &dyn Router) {
        router.log(
            LogLine::info("starting compact hash check")
                .with_id("local-member-id", self.shared.member_id)
                .with("timeout", self.config.request_timeout()),
        );
        let agreed = self.corruption.agreed;
        let hashes = self.views.peek().hashes.clone();
        // The hashes are sorted by revision.
        let unchecked = hashes.iter().rev().copied();
        let unchecked: Vec<_> = unchecked.take_while(|hash| hash.revision > agreed).collect();
        self.check_compaction(unchecked, 0, router);
    }

    /// Asks the other members for their hashes of the first compaction in `hashes`. `checked` counts the compactions
    /// checked so far.
    fn check_compaction(&mut self, mut hashes: Vec<KeyValueHash>, checked: u64, router: &dyn Router) {
        if hashes.is_empty() || self.others().is_empty() {
            // Like etcd, count the remaining compactions as checked if there are no other members to compare them with.
            return self.compactions_checked(checked + hashes.len() as u64, router);
        }
        let own = hashes.remove(0);
        self.request_hashes(own, Some(hashes), checked + 1, router);
    }

    fn compactions_checked(&mut self, number: u64, router: &dyn Router) {
        router.log(LogLine::info("finished compaction hash check").with("number-of-hashes-checked", number));
        self.corruption.step = Step::Idle;
    }

    fn others(&self) -> BTreeSet<MemberId> {
        let members = self.replica.machine.membership().members.keys().copied();
        members.filter(|id| *id != self.shared.member_id).collect()
    }

    fn request_hashes(
        &mut self,
        own: KeyValueHash,
        older: Option<Vec<KeyValueHash>>,
        checked: u64,
        router: &dyn Router,
    ) {
        let missing = self.others();
        for &to in &missing {
            self.request_hash(to, own.revision, router);
        }
        // Use a generous timeout. The transport reports an unresponsive member by itself, but only after it has timed
        // out on each of that member's URLs.
        let timeout = self.config.request_timeout() * 4;
        let is_alone = missing.is_empty();
        self.corruption.step = Step::Requesting(Box::new(HashRequests {
            own,
            missing,
            hashes: PeerHashes::new(),
            until: self.now + timeout,
            older,
            checked,
        }));
        if is_alone {
            self.compare_hashes(router);
        }
    }

    pub(super) fn peer_hash(&mut self, answer: &PeerHashResponse, router: &dyn Router) {
        let Step::Requesting(requests) = &mut self.corruption.step else {
            return;
        };
        if answer.revision != requests.own.revision || !requests.missing.remove(&answer.from) {
            return;
        }
        requests.hashes.insert(answer.from, answer.hash);
        if requests.missing.is_empty() {
            self.compare_hashes(router);
        }
    }

    fn compare_hashes(&mut self, router: &dyn Router) {
        let Step::Requesting(requests) = std::mem::replace(&mut self.corruption.step, Step::Idle) else {
            return;
        };
        let HashRequests {
            own,
            missing,
            mut hashes,
            older,
            checked,
            ..
        } = *requests;
        hashes.extend(missing.into_iter().map(|id| (id, None)));
        // Silent read replicas must not keep the other members from forming a majority for a hash.
        hashes.retain(|id, hash| hash.is_some() || !id.is_replica());
        let Some(older) = older else {
            let read = self.proposals.next_id();
            router.to_raft(ToRaft::Requests(vec![RaftRequest::ReadIndex { id: read }]));
            self.corruption.step = Step::Confirming {
                first: own,
                hashes,
                read,
                index: None,
                until: self.now + self.config.request_timeout(),
            };
            return;
        };
        let finding = compare_compaction(self.shared.member_id, own, &hashes);
        let is_final = finding.is_final;
        if is_final && finding.alarms.is_empty() {
            self.corruption.agreed = self.corruption.agreed.max(own.revision);
        }
        self.report(finding, router);
        match is_final {
            true => self.compactions_checked(checked, router),
            false => self.check_compaction(older, checked, router),
        }
    }

    /// Handles the read index that confirms our leadership. Entries up to `confirmed` must be applied before the store
    /// is hashed again.
    pub(super) fn read_confirmed(&mut self, id: u64, confirmed: LogIndex) {
        if let Step::Confirming { read, index, .. } = &mut self.corruption.step
            && *read == id
        {
            *index = Some(confirmed);
        }
    }

    fn compute_own_hash(&mut self, router: &dyn Router) {
        let view = self.views.load();
        let purpose = HashPurpose::CorruptionCheck(self.corruption.round);
        match view.hash_kv(Revision::ZERO) {
            Ok(hash) => hash_step(Box::new(hash), purpose, router),
            Err(error) => self.hash_failed(&error, router),
        }
    }

    fn hash_failed(&mut self, error: &mvcc::Error, router: &dyn Router) {
        router.log(LogLine::warn("failed to check hash KV").with("error", error.to_string()));
        self.corruption.abandon();
    }

    /// Handles the result of a hashing job, either by starting the next job or by using the finished hash.
    pub(super) fn own_hashed(&mut self, hashed: Hashed, round: u64, router: &dyn Router) {
        let Hashed {
            hash,
            result,
            purpose,
        } = hashed;
        if round != self.corruption.round || self.stopping {
            return;
        }
        match result {
            Err(error) => self.hash_failed(&error, router),
            Ok(None) => hash_step(hash, purpose, router),
            Ok(Some(found)) => match std::mem::replace(&mut self.corruption.step, Step::Idle) {
                Step::Hashing => self.request_hashes(found, None, 0, router),
                Step::HashingAgain { first, hashes } => {
                    let current = hash.current_revision();
                    let finding = compare(self.shared.member_id, first, found, current, &hashes);
                    self.report(finding, router);
                }
                other => self.corruption.step = other,
            },
        }
    }

    fn report(&mut self, finding: Finding, router: &dyn Router) {
        for line in finding.lines {
            router.log(line);
        }
        for member_id in finding.alarms {
            let proposal = InternalProposal::CorruptAlarm(member_id);
            self.raise_alarm(proposal, member_id, AlarmType::Corrupt, router);
        }
    }
}

pub(super) fn hash_step(mut hash: Box<HashKv>, purpose: HashPurpose, router: &dyn Router) {
    router.job(Job::new(JobKind::Hash, move |router: &dyn Router| {
        let result = hash.step(HASH_ROWS_MAX, Wait::Block);
        let hashed = Hashed {
            hash,
            result,
            purpose,
        };
        router.to_apply(ToApply::JobDone(JobDone(JobResult::Hashed(hashed))));
    }));
}
