//! Compares this member's data with that of the voters, which finds what checksums can't: bugs, bad memory, and damage
//! from before the file had checksums. It runs about once a day, before a file counts as protected, before another member
//! copies that file, and for `doctor`.
//!
//! A *round* takes place in the log, with entries that etcd takes for requests to list the alarms. Any member may propose
//! the one that begins it. Each member then computes a digest of its state after exactly that entry, and reports it in an
//! entry of its own. A new round replaces the previous one on all members alike.
//!
//! Unlike in etcd's check (`corruption_check`), each member only judges itself, and raises no alarm. If it is *outvoted*,
//! it withholds its data while the others go on. It doesn't repair itself, because two members that have inherited the
//! same damage would outvote the good one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::clock::Instant;
use api::comparison::{Digest, Report, Reports};
use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use doubts::Doubt;
use gocompat::log::{Level, LogLine};
use mutex::lock;
use prost::Message;
use state_machine::Digester;
use types::{LogIndex, MemberId};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use super::key_check::KeyCheck;
use crate::config::Config;
use crate::message::{Digested, FrontendEvent, JobDone, JobResult, ToApply};
use crate::policy::hash_comparison::{Standing, standing};
use crate::router::{Job, JobKind, Router};
use crate::shared::Shared;

pub(super) const TASK: &str = "compare the data";
/// We wait for the others' reports twice as long as our own has taken, plus this. A later one still counts.
const REPORT_PATIENCE: Duration = Duration::from_secs(3);
/// Unless the members agree, we compare again after a pause that doubles from the first of these to the second.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// The most clients that may wait for one round.
const CLIENTS_MAX: usize = 64;

pub(super) struct Comparison {
    step: Step,
    round: Option<Round>,
    retry: Duration,
    /// The round that has first outvoted us. We wait for a second one before we stop serving.
    suspect_since: Option<LogIndex>,
    /// Unless the members have agreed, the voters that were connected at the time.
    undecided_among: Option<BTreeSet<MemberId>>,
    /// The voters that have last reported other data than ours, unless a majority has sided with us.
    pub(super) opponents: BTreeSet<MemberId>,
    /// The opponents that are recorded on disk, or that a job is about to record.
    recorded_opponents: Arc<Mutex<BTreeSet<MemberId>>>,
    /// The requests that wait for the reports.
    clients: Vec<u64>,
}

#[derive(Clone, Copy)]
enum Step {
    Idle {
        until: Option<Instant>,
    },
    /// We have proposed a round.
    Proposing,
    Digesting {
        since: Instant,
    },
    Collecting {
        until: Instant,
    },
}

struct Round {
    index: LogIndex,
    voters: BTreeSet<MemberId>,
    reports: BTreeMap<MemberId, Report>,
}

impl Round {
    fn votes(&self) -> impl Iterator<Item = (Digest, &Report)> + Clone {
        let reports = self.voters.iter().filter_map(|id| self.reports.get(id));
        reports.filter_map(|report| Some((report.digest?, report)))
    }

    fn standing_of(&self, own: Digest) -> Standing {
        let digests = Vec::from_iter(self.votes().map(|(digest, _)| digest));
        let only_outvoted_differ = self
            .votes()
            .all(|(digest, report)| digest == own || report.is_outvoted);
        match standing(own, &digests, self.voters.len()) {
            Standing::Differs if only_outvoted_differ => Standing::Unknown,
            standing => standing,
        }
    }
}

impl Comparison {
    /// Schedules the first comparison of the data file `rows`.
    pub(super) fn new(config: &Config, shared: &Shared, rows: &bbolt::Snapshot, now: Instant) -> Comparison {
        let is_urgent =
            !rows.is_protected() || shared.is_outvoted() || shared.counters.data_differs.get() > 0;
        let after = if is_urgent {
            Some(Duration::ZERO)
        } else {
            config.first_data_check()
        };
        Comparison {
            step: Step::Idle {
                until: after.map(|after| now + after),
            },
            round: None,
            retry: RETRY_MIN,
            suspect_since: None,
            undecided_among: None,
            opponents: BTreeSet::new(),
            recorded_opponents: Arc::default(),
            clients: Vec::new(),
        }
    }

    /// Continues the dispute of the previous process, or a restart would let a snapshot settle it.
    pub(super) fn resumed(
        mut self,
        disk: &dyn disk::Disk,
        config: &Config,
        shared: &Shared,
        now: Instant,
    ) -> Comparison {
        // A member that can't read its doubts doesn't get this far.
        for doubt in doubts::read(disk, &config.data_dir).unwrap_or_default() {
            if let Doubt::Disputed { member, opponent } = doubt
                && member == shared.member_id
            {
                self.opponents.insert(opponent);
            }
        }
        lock(&self.recorded_opponents).clone_from(&self.opponents);
        if !self.opponents.is_empty() {
            shared.counters.data_differs.set(1);
            self.hurry(now);
        }
        self
    }

    /// Ends the pause before the next comparison.
    pub(super) fn hurry(&mut self, now: Instant) {
        if let Step::Idle { until } = &mut self.step {
            *until = Some(now);
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        match self.step {
            Step::Idle { until } => until,
            Step::Proposing | Step::Digesting { .. } => None,
            Step::Collecting { until } => Some(until),
        }
    }
}

impl ApplyStage {
    /// Answers the request `id` with the [`Reports`] of the current or the next round.
    pub(super) fn ask_for_reports(&mut self, id: u64) {
        if self.comparison.clients.len() >= CLIENTS_MAX {
            let refusal = Err(api::error::REQUEST_TOO_MANY_REQUESTS);
            return self.replies.push(id, FrontendEvent::Done(id, refusal));
        }
        self.comparison.clients.push(id);
        self.comparison.hurry(self.now);
    }

    /// Starts over, because `rows` has replaced the data file. That alone settles no dispute.
    pub(super) fn restart_comparison(&mut self, rows: &bbolt::Snapshot) {
        self.key_check = KeyCheck::default();
        let fresh = Comparison::new(&self.config, &self.shared, rows, self.now);
        let old = std::mem::replace(&mut self.comparison, fresh);
        self.comparison.clients = old.clients;
        self.comparison.opponents = old.opponents;
        self.comparison.recorded_opponents = old.recorded_opponents;
        if !self.comparison.clients.is_empty() {
            self.comparison.hurry(self.now);
        }
    }

    pub(super) fn step_comparison(&mut self, router: &dyn Router) {
        if self.comparison.next_wake().is_none_or(|at| self.now < at) {
            return;
        }
        // The data of a journal's member comes from the journal, where no other member has a vote.
        let trusts_journal = self.shared.journal.is_some() && !self.is_disputed();
        let is_alone = trusts_journal || self.voters() == [self.shared.member_id].into();
        let connected = self.connected_voters();
        // Without a quorum, a round could only time out, while the member that would restore the quorum waits for it.
        let can_commit = self.shared.journal.is_some() || 2 * (connected.len() + 1) > self.voters().len();
        let has_partner = !is_alone && can_commit && connected.iter().any(|id| self.may_report(*id));
        if let Step::Collecting { .. } = self.comparison.step {
            self.judge(router);
        } else if !self.shared.is_ready() {
            // The quorum that we lack may depend on a member that is waiting for this comparison. Counting
            // the attempt as finished lets its repair go ahead.
            if !has_partner || self.shared.is_readable() {
                self.shared.counters.comparisons.add(1);
            }
            self.comparison.step = Step::Idle {
                until: Some(self.now + RETRY_MIN),
            };
        } else if has_partner || !self.comparison.clients.is_empty() {
            self.comparison.step = Step::Proposing;
            self.propose_report(Report::default(), router);
        } else if is_alone {
            self.conclude(Standing::Agrees, router);
        } else {
            self.conclude(Standing::Unknown, router);
        }
    }

    /// Compares again at once if a voter is back that could settle the matter.
    pub(super) fn note_changed_voters(&mut self) {
        self.publish_dispute();
        let connected = self.connected_voters();
        let state = &mut self.comparison;
        if let Some(before) = &mut state.undecided_among {
            let has_grown = !connected.is_subset(before);
            *before = connected;
            if has_grown {
                state.retry = RETRY_MIN;
                state.hurry(self.now);
            }
        }
    }

    /// A dispute lasts until a comparison settles it, or until the other side has left the cluster.
    fn is_disputed(&self) -> bool {
        !self.comparison.opponents.is_disjoint(&self.voters())
    }

    fn publish_dispute(&self) {
        let voters = self.voters();
        let opponents = self.comparison.opponents.intersection(&voters).count();
        self.shared.counters.data_differs.set((opponents > 0).into());
        self.shared
            .counters
            .is_in_minority
            .set((2 * opponents > voters.len()).into());
    }

    /// Tells the other threads and the next start about the opponents.
    pub(super) fn record_dispute(&mut self, router: &dyn Router) {
        self.publish_dispute();
        let recorded = self.comparison.recorded_opponents.clone();
        // The member of a journal gets a new ID at each start.
        if self.comparison.opponents == *lock(&recorded) || self.shared.journal.is_some() {
            return;
        }
        lock(&recorded).clone_from(&self.comparison.opponents);
        let member = self.shared.member_id;
        self.update_doubts(router, move |doubts| {
            doubts.retain(|doubt| !matches!(doubt, Doubt::Disputed { .. }));
            for &opponent in lock(&recorded).iter() {
                doubts.insert(Doubt::Disputed { member, opponent });
            }
        });
    }

    /// Changes the recorded doubts in the background. Jobs can overtake each other, so `change` has to look up the
    /// latest state when it runs.
    fn update_doubts(&self, router: &dyn Router, change: impl FnOnce(&mut BTreeSet<Doubt>) + Send + 'static) {
        let disk = self.disk.clone();
        let config = self.config.clone();
        router.job(Job::new(JobKind::Purge, move |router: &dyn Router| {
            if let Err(error) = doubts::update(&*disk, &config.data_dir, change) {
                router.log(LogLine::warn("failed to record the comparison").with("error", error.to_string()));
            }
        }));
    }

    /// Whether a running voter has other data. A snapshot would then make ours the majority, right or wrong.
    pub(super) fn has_running_opponent(&self) -> bool {
        !self.comparison.opponents.is_disjoint(&self.connected_voters())
    }

    pub(super) fn voters(&self) -> BTreeSet<MemberId> {
        let members = self.replica.machine.membership().members.values();
        members
            .filter(|member| !member.is_learner)
            .map(|member| member.id)
            .collect()
    }

    /// The other voters to which we have a connection.
    pub(super) fn connected_voters(&self) -> BTreeSet<MemberId> {
        let mut voters = self.voters();
        voters.retain(|id| *id != self.shared.member_id && self.shared.active_since(*id).is_some());
        voters
    }

    /// Whether a member is running, and isn't known to run etcd.
    fn may_report(&self, id: MemberId) -> bool {
        let shared = &self.shared;
        shared.journal.is_some()
            || shared.active_since(id).is_some() && shared.knows_replicas(id) != Some(false)
    }

    fn propose_report(&mut self, report: Report, router: &dyn Router) {
        let proposal = InternalProposal::Report(report);
        self.change_alarm(
            proposal,
            AlarmAction::Get,
            MemberId::NONE,
            AlarmType::None,
            router,
        );
    }

    /// The round that we have proposed has either begun by now, or its entry is lost.
    pub(super) fn round_proposed(&mut self, router: &dyn Router) {
        if let Step::Proposing = self.comparison.step {
            self.comparison.round = None;
            self.conclude(Standing::Unknown, router);
        }
    }

    /// Takes the report in the entry at `index`, which has just been applied.
    pub(super) fn take_report(&mut self, index: LogIndex, report: Report, router: &dyn Router) {
        let members = &self.replica.machine.membership().members;
        let from = MemberId(report.member_id);
        let begins_round = report == Report::default();
        if begins_round && members.contains_key(&self.shared.member_id) {
            router.measure(crate::Measure::AppliedBatch(self.position()));
            self.publish(router);
            let voters = self.voters();
            let reports = BTreeMap::new();
            self.comparison.round = Some(Round {
                index,
                voters,
                reports,
            });
            self.comparison.step = Step::Digesting { since: self.now };
            digest_step(
                index,
                Digester::new(&self.replica.machine, self.views.load()),
                router,
            );
        } else if let Some(round) = &mut self.comparison.round
            && round.index.0 == report.index
            // A report under our own ID may be about a file that we no longer have.
            && from != self.shared.member_id
            && members.contains_key(&from)
        {
            round.reports.insert(from, report);
            self.judge_if_due(router);
        }
    }

    pub(super) fn digested(&mut self, done: Digested, router: &dyn Router) {
        let (Some(round), Step::Digesting { since }) = (&mut self.comparison.round, self.comparison.step)
        else {
            return;
        };
        if round.index != done.index || self.stopping {
            return;
        }
        if let Ok(None) = done.result {
            return digest_step(done.index, done.digester, router);
        }
        self.shared.chores.report(TASK, &done.result, router);
        let digest = done.result.unwrap_or_default();
        let report = Report {
            index: done.index.0,
            member_id: self.shared.member_id.0,
            digest,
            is_outvoted: self.shared.is_outvoted(),
        };
        round.reports.insert(self.shared.member_id, report);
        let until = self.now + 2 * (self.now - since) + REPORT_PATIENCE;
        self.comparison.step = Step::Collecting { until };
        self.propose_report(report, router);
        self.judge_if_due(router);
    }

    fn judge_if_due(&mut self, router: &dyn Router) {
        let mut members = self.replica.machine.membership().members.keys();
        let is_due = match (&self.comparison.round, self.comparison.step) {
            (Some(round), Step::Collecting { .. }) => {
                members.all(|id| round.reports.contains_key(id) || !self.may_report(*id))
            }
            // A late report must not put off a comparison that somebody has just asked for.
            (_, Step::Idle { until }) => until.is_none_or(|at| at > self.now),
            _ => false,
        };
        if is_due {
            self.judge(router);
        }
    }

    /// Works out our standing from the reports so far, updates the opponents, and concludes the comparison.
    fn judge(&mut self, router: &dyn Router) {
        let state = &mut self.comparison;
        let id = self.shared.member_id;
        let own = state
            .round
            .as_ref()
            .and_then(|round| round.reports.get(&id)?.digest);
        let (Some(round), Some(own)) = (&state.round, own) else {
            return self.conclude(Standing::Unknown, router);
        };
        let has_journal = self.shared.journal.is_some();
        let standing = match round.standing_of(own) {
            Standing::Outvoted if has_journal => Standing::Differs,
            Standing::Unknown if has_journal => Standing::Agrees,
            standing => standing,
        };
        for (digest, report) in round.votes() {
            let voter = MemberId(report.member_id);
            if digest == own || report.is_outvoted {
                state.opponents.remove(&voter);
            } else {
                state.opponents.insert(voter);
            }
        }
        if matches!(standing, Standing::Outvoted | Standing::Differs) {
            let parts = own.differences(round.votes().map(|(digest, _)| digest));
            let line = LogLine::warn("this member's data differs from that of another member");
            router.log(line.with("parts", parts).with("index", round.index));
        }
        if standing == Standing::Outvoted {
            let first_lost_round = *state.suspect_since.get_or_insert(round.index);
            if first_lost_round == round.index {
                state.retry = RETRY_MIN;
            } else if self.are_data_checks_on() {
                self.set_outvoted(true, router);
            }
        }
        self.conclude(standing, router);
    }

    /// Acts on the result of a comparison, and schedules the next.
    fn conclude(&mut self, standing: Standing, router: &dyn Router) {
        match standing {
            Standing::Agrees => self.accept_own_data(router),
            Standing::Outvoted | Standing::Differs => {}
            Standing::Unknown => self.check_keys(router),
        }
        self.record_dispute(router);
        self.shared.counters.comparisons.add(1);
        self.send_reports_to_clients();
        self.schedule_comparison(standing);
    }

    fn send_reports_to_clients(&mut self) {
        let state = &mut self.comparison;
        let reports = match &state.round {
            Some(round) => round.reports.values().copied().collect(),
            None => Vec::new(),
        };
        let response = bytes::Bytes::from(Reports { reports }.encode_to_vec());
        for id in state.clients.drain(..) {
            self.replies
                .push(id, FrontendEvent::Done(id, Ok(response.clone())));
        }
    }

    fn schedule_comparison(&mut self, standing: Standing) {
        let connected = self.connected_voters();
        let interval = self
            .are_data_checks_on()
            .then_some(self.config.data_check_interval);
        let state = &mut self.comparison;
        let pause = if standing == Standing::Agrees {
            state.retry = RETRY_MIN;
            state.suspect_since = None;
            state.undecided_among = None;
            interval
        } else {
            let pause = state.retry;
            state.retry = RETRY_MAX.min(2 * pause);
            state.undecided_among = Some(connected);
            Some(pause)
        };
        state.step = Step::Idle {
            until: pause.map(|pause| self.now + pause),
        };
    }

    fn are_data_checks_on(&self) -> bool {
        self.config.first_data_check().is_some()
    }

    fn accept_own_data(&mut self, router: &dyn Router) {
        self.comparison.opponents.clear();
        self.key_check = KeyCheck::default();
        self.set_outvoted(false, router);
        let db = self.replica.machine.store().db();
        if !db.snapshot().is_protected() {
            db.confirm();
            self.scrubbing.add_checksums(self.now);
        }
    }

    fn set_outvoted(&mut self, is_outvoted: bool, router: &dyn Router) {
        if self.shared.is_outvoted() == is_outvoted {
            return;
        }
        self.shared.set_outvoted(is_outvoted);
        // The record keeps a restarted member from serving until it has compared again.
        let shared = self.shared.clone();
        self.update_doubts(router, move |doubts| {
            let doubt = Doubt::Outvoted(shared.member_id);
            if shared.is_outvoted() {
                doubts.insert(doubt);
            } else {
                doubts.remove(&doubt);
            }
        });
        if !is_outvoted {
            return router.log(LogLine::info("this member has the same data as the others again"));
        }
        self.replies.push_all(&FrontendEvent::Outvoted);
        let text =
            "most voters have other data than this member, so it serves no more of it; run 'mainstay doctor'";
        router.log(LogLine::new(Level::Error, text));
    }
}

fn digest_step(index: LogIndex, mut digester: Digester, router: &dyn Router) {
    router.job(Job::new(JobKind::Hash, move |router: &dyn Router| {
        let result = digester.step();
        let done = Box::new(Digested {
            index,
            digester,
            result,
        });
        router.to_apply(ToApply::JobDone(JobDone(JobResult::Digested(done))));
    }));
}
