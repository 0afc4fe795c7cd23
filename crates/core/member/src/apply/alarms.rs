//! Removes alarms whose cause is gone. In etcd, an operator has to do that. We remove them through the same log entry
//! that `alarm disarm` proposes, so every member of a mixed cluster applies the removal in the same way.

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

/// How long there must be space before this member's own alarm is removed, so that it does not come and go.
const SPACE_FOR: Duration = Duration::from_secs(10);

/// There is space as long as less than this part of the quota is occupied.
const USED_PERCENT_MAX: u64 = 90;

/// The schedule of the checks. Other members may have less space, so each one removes its own NOSPACE alarm.
pub(super) struct AlarmChecks {
    /// The next check. `None` without an alarm.
    check_at: Option<Instant>,
    /// Since when all checks have found space.
    space_since: Option<Instant>,
    /// The alarms that came with a restored snapshot. They were about the old cluster, even if the IDs are the same.
    inherited: Vec<AlarmMember>,
}

impl AlarmChecks {
    pub(super) fn new(machine: &mut Machine) -> AlarmChecks {
        // No leader has term 1, so an alarm at that point cannot have been raised in this cluster.
        let is_restored = machine.store().consistent().1 == Term(1);
        AlarmChecks {
            check_at: None,
            space_since: None,
            inherited: raised(machine).filter(|_| is_restored).collect(),
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.check_at
    }

    /// Forgets the inherited alarms that were removed. If one of them is raised again, it is about this cluster.
    pub(super) fn changed(&mut self, machine: &Machine) {
        self.inherited
            .retain(|old| raised(machine).any(|alarm| alarm == *old));
    }
}

fn raised(machine: &Machine) -> impl Iterator<Item = AlarmMember> + '_ {
    machine.alarms().list(AlarmType::None as i32)
}

impl ApplyStage {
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
        // This is the size by which writes are refused. It includes the free pages that a long reader still holds.
        let occupied = self.replica.machine.store().db().size_occupied();
        let quota = Quota::from_config(self.config.quota_backend_bytes).bytes_max();
        let has_space =
            quota.is_none_or(|quota| occupied.is_some_and(|size| size < quota / 100 * USED_PERCENT_MAX));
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

    /// Why an alarm can go, as a line for the server log. `None` if it must stay.
    fn reason_to_remove(&self, alarm: &AlarmMember) -> Option<&'static str> {
        let (alarms, membership) = (self.replica.machine.alarms(), self.replica.machine.membership());
        let member_id = MemberId(alarm.member_id);
        // An alarm without a member is about the whole cluster, for example if no hash had a majority.
        let is_of_nobody = member_id != MemberId::NONE && !membership.members.contains_key(&member_id);
        let is_orphan = is_of_nobody || self.alarms.inherited.contains(alarm);
        let orphaned = is_orphan.then_some("the member that the alarm is about is gone; removing the alarm");
        // etcd 3.5 applies writes again after the removal of either kind, while we would still refuse them for the other.
        match alarm.alarm() {
            AlarmType::Corrupt => {
                let is_safe = !alarms.any(AlarmType::Nospace)
                    || membership.version >= Some(ReleaseLine::V3_6.version());
                orphaned.filter(|_| is_safe)
            }
            AlarmType::Nospace if !alarms.any(AlarmType::Corrupt) => {
                let has_lasted = self.now >= self.alarms.space_since? + SPACE_FOR;
                // A member that is down can't remove its alarm. If it still lacks space when it returns, it raises a new one.
                let is_down = member_id != MemberId::NONE && self.shared.active_since(member_id).is_none();
                let is_ours = member_id == self.shared.member_id || (is_down && self.is_leader());
                let is_due = is_ours && has_lasted;
                orphaned.or(is_due.then_some("there is space in the database again; removing the alarm"))
            }
            AlarmType::Nospace | AlarmType::None => None,
        }
    }
}
