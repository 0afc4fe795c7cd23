//! Decides when a full data file raises an alarm. Unlike etcd, it also disarms alarms once their cause is gone.
//!
//! To disarm one, the member proposes the same log entry as `etcdctl alarm disarm`, so etcd members in a mixed cluster apply the
//! removal in the same way.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmMember, AlarmType};
use api::version::ReleaseLine;
use gocompat::log::LogLine;
use state_machine::{Machine, Quota};
use types::{MemberId, Term};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::router::Router;

/// The time between two checks while an alarm is raised.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// How long space must stay available before a NOSPACE alarm is removed. The delay keeps the alarm from flapping.
const SPACE_FOR: Duration = Duration::from_secs(10);

/// The database counts as having space while it occupies less than this percentage of the quota.
const USED_PERCENT_MAX: u64 = 90;

/// Schedules the alarm checks. Members can differ in free space, so each normally removes only its own NOSPACE alarm.
pub(super) struct AlarmChecks {
    /// When the next check is due. `None` while no alarm is raised.
    check_at: Option<Instant>,
    /// The start of the current unbroken series of checks that found free space. A check that finds no space resets
    /// this to `None`.
    space_since: Option<Instant>,
    /// Alarms that came with a restored snapshot. They describe the old cluster, even if the member IDs are the same.
    inherited: Vec<AlarmMember>,
    /// The newest compaction from before this member had caught up.
    backlog: types::Revision,
}

impl AlarmChecks {
    pub(super) fn new(machine: &mut Machine) -> AlarmChecks {
        // A restore leaves the store at term 1, in which no leader is ever elected. Any alarm in a store at that term
        // must therefore have come with the restored snapshot.
        let is_restored = machine.store().consistent().1 == Term(1);
        AlarmChecks {
            check_at: None,
            space_since: None,
            backlog: machine.store().compact_revision(),
            inherited: raised(machine).filter(|_| is_restored).collect(),
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.check_at
    }

    /// Drops the alarms that are no longer raised from `inherited`. If such an alarm is raised again later, it
    /// describes this cluster rather than the one that the snapshot came from.
    pub(super) fn changed(&mut self, machine: &Machine) {
        self.inherited
            .retain(|old| raised(machine).any(|alarm| alarm == *old));
    }
}

fn raised(machine: &Machine) -> impl Iterator<Item = AlarmMember> + '_ {
    machine.alarms().list(AlarmType::None as i32)
}

impl ApplyStage {
    /// An alarm stops the whole cluster, so we only raise one while our file holds the cluster's current data and no more.
    pub(super) fn choose_quota(&mut self) {
        let is_compacting = self.is_compaction_unfinished();
        let is_current = self.readiness.has_caught_up && !is_compacting && !self.shared.is_outvoted();
        let counters = &self.shared.counters;
        counters.is_compacting.set(is_compacting.into());
        let store = self.replica.machine.store();
        if !self.readiness.has_caught_up {
            self.alarms.backlog = store.compact_revision();
        }
        let oldest = (store.compactions().front().copied()).unwrap_or(store.compact_revision());
        (counters.is_compacting_backlog).set((is_compacting && oldest <= self.alarms.backlog).into());
        self.replica.machine.set_quota(match is_current {
            true => Quota::of_member(self.shared.member_id, self.config.quota_backend_bytes),
            false => Quota::UNLIMITED,
        });
    }

    /// Proposes the removal of the alarms whose cause is gone, if a check is due.
    pub(super) fn check_alarms(&mut self, router: &dyn Router) {
        if !self.config.auto_disarm || raised(&self.replica.machine).next().is_none() {
            (self.alarms.check_at, self.alarms.space_since) = (None, None);
            return;
        }
        if self.now < *self.alarms.check_at.get_or_insert(self.now + CHECK_EVERY) {
            return;
        }
        self.alarms.check_at = Some(self.now + CHECK_EVERY);
        // Use the same size that the quota check uses to refuse writes.
        let occupied = self.replica.machine.store().db().size_of_data();
        let quota = Quota::from_config(self.config.quota_backend_bytes).bytes_max();
        // A damaged member leaves the quota to the others.
        let has_space = self.shared.counters.data_file_damaged.get() > 0
            || quota.is_none_or(|quota| occupied.is_some_and(|size| size < quota / 100 * USED_PERCENT_MAX));
        self.alarms.space_since = has_space.then(|| self.alarms.space_since.unwrap_or(self.now));
        if self
            .proposals
            .contains(|pending| *pending == InternalProposal::Disarm)
        {
            return;
        }
        let alarms: Vec<AlarmMember> = raised(&self.replica.machine).collect();
        for alarm in alarms {
            let Some(reason) = self.reason_to_remove(&alarm) else {
                continue;
            };
            let member_id = MemberId(alarm.member_id);
            router.log(
                LogLine::info(reason)
                    .with("alarm", alarm.alarm().as_str_name())
                    .with_id("member-id", member_id)
                    .with("current-db-size-in-use-bytes", occupied.unwrap_or_default())
                    .with("quota-size-bytes", quota.unwrap_or_default()),
            );
            self.change_alarm(
                InternalProposal::Disarm,
                AlarmAction::Deactivate,
                member_id,
                alarm.alarm(),
                router,
            );
        }
    }

    /// Returns the log message that explains why `alarm` can be removed, or `None` if it must stay.
    fn reason_to_remove(&self, alarm: &AlarmMember) -> Option<&'static str> {
        let alarms = self.replica.machine.alarms();
        let membership = self.replica.machine.membership();
        let member_id = MemberId(alarm.member_id);
        // An alarm is orphaned if its member has left the cluster. `MemberId::NONE` is excluded because it marks an
        // alarm about the whole cluster, for example when no store hash had a majority.
        let is_of_nobody = member_id != MemberId::NONE && !membership.members.contains_key(&member_id);
        let is_orphan = is_of_nobody || self.alarms.inherited.contains(alarm);
        let orphaned = is_orphan.then_some("the member that the alarm is about is gone; removing the alarm");
        // When both NOSPACE and CORRUPT are raised, removing just one can make the members diverge. etcd 3.5 resumes
        // applying writes as soon as either alarm is removed, while we would still refuse them because of the other
        // alarm.
        match alarm.alarm() {
            AlarmType::Corrupt => {
                let is_safe = !alarms.any(AlarmType::Nospace)
                    || membership.version >= Some(ReleaseLine::V3_6.version());
                orphaned.filter(|_| is_safe)
            }
            AlarmType::Nospace if !alarms.any(AlarmType::Corrupt) => {
                let has_lasted = self.now >= self.alarms.space_since? + SPACE_FOR;
                // A member that is down can't remove its own alarm, so the leader does it. If the member still lacks
                // space when it returns, it raises a new alarm.
                let is_down = member_id != MemberId::NONE && self.shared.active_since(member_id).is_none();
                let is_ours = member_id == self.shared.member_id || (is_down && self.is_leader());
                let is_due = is_ours && has_lasted;
                orphaned.or(is_due.then_some("there is space in the database again; removing the alarm"))
            }
            AlarmType::Nospace | AlarmType::None => None,
        }
    }
}
