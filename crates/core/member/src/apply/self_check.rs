//! Compares this member's keys with those of the voters, which finds what checksums can't: bugs, bad memory, and damage
//! from before the file had checksums. It runs about once a day, and before a file gets its checksums.
//!
//! Unlike etcd's check (`corruption_check`), each member only judges itself, and raises no alarm. If it is *outvoted*,
//! it withholds its data while the others go on. It doesn't repair itself, because two members that have inherited the
//! same damage would outvote the good one.

use std::collections::BTreeSet;
use std::time::Duration;

use api::clock::Instant;
use gocompat::log::{Level, LogLine};
use mvcc::KeyValueHash;
use types::{MemberId, Revision};

use super::ApplyStage;
use super::corruption_check::hash_step;
use crate::config::Config;
use crate::hash_comparison::{PeerHash, PeerHashResponse, PeerHashes, Standing, standing};
use crate::message::{Comparison, FrontendEvent, Hashed, ToPeer};
use crate::router::{Job, JobKind, Router};
use crate::shared::Shared;

/// How long a voter may take to hash its keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// Unless the members agree, we compare again after a pause that doubles from the first of these to the second.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(3600);

pub(super) struct SelfCheck {
    step: Step,
    retry: Duration,
    /// Whether the previous comparison has outvoted us. We wait for a second one before we stop serving.
    is_suspect: bool,
    /// The voters that weren't connected for the last comparison, unless the members agreed without them.
    absent: BTreeSet<MemberId>,
}

enum Step {
    Idle(Option<Instant>),
    Hashing(u64),
    Asking {
        own: KeyValueHash,
        /// See [`mvcc::HashKv::is_stable`].
        is_stable: bool,
        missing: BTreeSet<MemberId>,
        hashes: PeerHashes,
        until: Instant,
    },
}

impl SelfCheck {
    /// Schedules the first comparison of the data file `rows`.
    pub(super) fn new(config: &Config, shared: &Shared, rows: &bbolt::Snapshot, now: Instant) -> SelfCheck {
        let is_urgent = !rows.is_protected() || shared.is_outvoted();
        let after = is_urgent.then_some(Duration::ZERO).or(config.first_self_check());
        SelfCheck {
            step: Step::Idle(after.map(|after| now + after)),
            retry: RETRY_MIN,
            is_suspect: false,
            absent: BTreeSet::new(),
        }
    }

    /// Ends the pause before the next comparison.
    pub(super) fn hurry(&mut self, now: Instant) {
        if let Step::Idle(at) = &mut self.step {
            *at = Some(now);
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        match self.step {
            Step::Idle(at) => at,
            Step::Hashing(_) => None,
            Step::Asking { until, .. } => Some(until),
        }
    }
}

impl ApplyStage {
    pub(super) fn step_self_check(&mut self, router: &dyn Router) {
        if self.self_check.next_wake().is_none_or(|at| self.now < at) {
            return;
        }
        if let Step::Asking { .. } = self.self_check.step {
            return self.judge(router);
        }
        let (view, voters) = (self.views.load(), self.other_voters());
        if !self.shared.is_ready() {
            // The quorum that we lack may depend on a member that is waiting for this comparison.
            self.shared.counters.comparisons.add(1);
            self.self_check.step = Step::Idle(Some(self.now + RETRY_MIN));
        } else if voters.is_empty() {
            self.conclude(Standing::Agrees, router);
        } else if !self.may_be_outvoted() && view.db.is_protected() && !self.shared.is_outvoted() {
            self.conclude(Standing::Unknown, router);
        } else if let Ok(hash) = view.hash_kv(Revision::ZERO) {
            let id = self.proposals.next_id();
            self.self_check.step = Step::Hashing(id);
            hash_step(Box::new(hash), Comparison::SelfCheck(id), router);
        } else {
            self.conclude(Standing::Unknown, router);
        }
    }

    /// Compares again at once if a voter is back that could settle the matter.
    pub(super) fn note_returned_voters(&mut self) {
        let check = &mut self.self_check;
        if check
            .absent
            .iter()
            .any(|id| self.shared.active_since(*id).is_some())
        {
            check.absent.clear();
            check.retry = RETRY_MIN;
            check.hurry(self.now);
        }
    }

    /// The members of a journal can't ask each other for a hash.
    fn other_voters(&self) -> BTreeSet<MemberId> {
        let members = self.replica.machine.membership().members.values();
        let others = members.filter(|member| !member.is_learner && member.id != self.shared.member_id);
        let reachable = others.filter(|_| self.shared.journal.is_none());
        reachable.map(|member| member.id).collect()
    }

    /// Some etcd releases hash differently, so their votes only keep us from adding checksums.
    fn may_be_outvoted(&self) -> bool {
        let runs_etcd = |id: &MemberId| self.shared.knows_replicas(*id) == Some(false);
        self.config.first_self_check().is_some() && !self.other_voters().iter().any(runs_etcd)
    }

    pub(super) fn self_hashed(&mut self, hashed: Hashed, id: u64, router: &dyn Router) {
        // The hash of a file that a snapshot has replaced says nothing about the new file.
        if self.stopping || !matches!(self.self_check.step, Step::Hashing(awaited) if awaited == id) {
            return;
        }
        let voters = self.other_voters();
        let (missing, absent): (BTreeSet<_>, _) = voters
            .iter()
            .partition(|id| self.shared.active_since(**id).is_some());
        self.self_check.absent = absent;
        let own = match hashed.result {
            Ok(None) => return hash_step(hashed.hash, hashed.comparison, router),
            Ok(Some(own)) if !missing.is_empty() => own,
            _ => return self.conclude(Standing::Unknown, router),
        };
        for &to in &missing {
            let (revision, timeout) = (revision_to_ask(&own), HASH_TIMEOUT);
            router.to_peer(ToPeer::HashRequest {
                to,
                revision,
                timeout,
            });
        }
        self.self_check.step = Step::Asking {
            own,
            is_stable: hashed.hash.is_stable(),
            hashes: voters.iter().map(|id| (*id, None)).collect(),
            missing,
            until: self.now + HASH_TIMEOUT,
        };
    }

    pub(super) fn voter_hashed(&mut self, answer: &PeerHashResponse, router: &dyn Router) {
        if let Step::Asking {
            own, missing, hashes, ..
        } = &mut self.self_check.step
            && answer.revision == revision_to_ask(own)
            && missing.remove(&answer.from)
        {
            let is_same_question =
                |hash: &PeerHash| answer.revision == own.revision || hash.current_revision == own.revision;
            hashes.insert(answer.from, answer.hash.filter(is_same_question));
            if missing.is_empty() {
                self.judge(router);
            }
        }
    }

    fn judge(&mut self, router: &dyn Router) {
        if let Step::Asking {
            own,
            hashes,
            is_stable,
            ..
        } = &self.self_check.step
        {
            let mut standing = standing(*own, !self.shared.raft_status.is_learner(), hashes);
            if !is_stable && standing != Standing::Agrees {
                standing = Standing::Unknown;
            }
            if matches!(standing, Standing::Outvoted | Standing::Differs) {
                let line = LogLine::warn("this member's keys differ from those of another member");
                router.log(
                    line.with("revision", own.revision)
                        .with("hash", u64::from(own.hash)),
                );
            }
            self.conclude(standing, router);
        }
    }

    fn conclude(&mut self, standing: Standing, router: &dyn Router) {
        let was_suspect = std::mem::replace(&mut self.self_check.is_suspect, standing == Standing::Outvoted);
        match standing {
            Standing::Agrees => self.set_outvoted(false, router),
            Standing::Outvoted if was_suspect && self.may_be_outvoted() => self.set_outvoted(true, router),
            Standing::Outvoted | Standing::Differs | Standing::Unknown => {}
        }
        if standing != Standing::Unknown {
            self.shared
                .counters
                .data_differs
                .set((standing != Standing::Agrees).into());
        }
        self.shared.counters.comparisons.add(1);
        let check = &mut self.self_check;
        let mut after = Some(check.retry);
        check.retry = RETRY_MAX.min(2 * check.retry);
        if standing == Standing::Agrees {
            check.retry = RETRY_MIN;
            check.absent.clear();
            after = self
                .config
                .first_self_check()
                .map(|_| self.config.data_check_interval);
            if !self.views.peek().db.is_protected() {
                self.scrubbing.allow_protection(self.now);
            }
        } else if standing == Standing::Outvoted && !was_suspect {
            after = Some(RETRY_MIN);
        }
        check.step = Step::Idle(after.map(|after| self.now + after));
    }

    fn set_outvoted(&mut self, is_outvoted: bool, router: &dyn Router) {
        if self.shared.is_outvoted() == is_outvoted {
            return;
        }
        self.shared.set_outvoted(is_outvoted);
        // The marker keeps a restarted member from serving until it has compared again.
        let (disk, marker) = (
            self.disk.clone(),
            self.config.outvoted_marker(self.shared.member_id),
        );
        router.job(Job::new(JobKind::Purge, move |router: &dyn Router| {
            let changed = match is_outvoted {
                true => disk.open(&marker, disk::Open::WriteOrCreate).map(drop),
                false => disk.remove_file(&marker),
            };
            if let Err(error) = changed.and_then(|()| disk::sync_parent(&*disk, &marker)) {
                router.log(LogLine::warn("failed to record the comparison").with("error", error.to_string()));
            }
        }));
        if !is_outvoted {
            return router.log(LogLine::info("this member has the same keys as the others again"));
        }
        self.replies.push_all(&FrontendEvent::Outvoted);
        let text =
            "most voters have other keys than this member, so it serves no more data; run 'mainstay doctor'";
        router.log(LogLine::new(Level::Error, text));
    }
}

/// For the revision of a compaction, a member answers with the hash from before it. So we ask for the newest instead.
fn revision_to_ask(own: &KeyValueHash) -> Revision {
    match own.revision > own.compact_revision {
        true => own.revision,
        false => Revision::ZERO,
    }
}
