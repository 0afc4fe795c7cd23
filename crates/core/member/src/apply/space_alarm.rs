//! Removes the NOSPACE alarm of this member when there is space again. In etcd, an operator has to do that.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use gocompat::log::LogLine;
use state_machine::Quota;

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::router::Router;

/// The time between two checks while the alarm is raised.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// How long there must be space before the alarm is removed, so that it does not come and go.
const SPACE_FOR: Duration = Duration::from_secs(10);

/// There is space as long as less than this part of the quota is in use.
const USED_PERCENT_MAX: u64 = 90;

/// The checks of this member's own NOSPACE alarm. Other members may have less space, so they remove their alarms themselves.
#[derive(Default)]
pub(super) struct SpaceChecks {
    /// The next check. `None` without an alarm.
    check_at: Option<Instant>,
    /// Since when all checks have found space.
    space_since: Option<Instant>,
}

impl SpaceChecks {
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.check_at
    }
}

impl ApplyStage {
    /// Checks whether there is space again, if the alarm is raised and a check is due.
    pub(super) fn check_space(&mut self, router: &dyn Router) {
        // etcd 3.5 applies writes again after the removal of any alarm, while this member would still refuse them.
        let is_corrupt = || self.replica.machine.alarms().any(AlarmType::Corrupt);
        if !self.replica.out_of_space || !self.config.auto_disarm || is_corrupt() {
            self.space = SpaceChecks::default();
            return;
        }
        let due = *self.space.check_at.get_or_insert(self.now + CHECK_EVERY);
        if self.now < due {
            return;
        }
        self.space.check_at = Some(self.now + CHECK_EVERY);
        let in_use = self.replica.machine.store().db().size_in_use();
        let quota = Quota::from_config(self.config.quota_backend_bytes).bytes_max();
        let has_space = quota.is_none_or(|quota| in_use < quota / 100 * USED_PERCENT_MAX);
        if !has_space {
            self.space.space_since = None;
            return;
        }
        let since = *self.space.space_since.get_or_insert(self.now);
        if self.now < since + SPACE_FOR {
            return;
        }
        let proposal = InternalProposal::DisarmNoSpace;
        if self.proposals.contains(|pending| *pending == proposal) {
            return;
        }
        router.log(
            LogLine::info("there is space in the database again; removing the alarm")
                .with("current-db-size-in-use-bytes", in_use)
                .with("quota-size-bytes", quota.unwrap_or_default()),
        );
        let member_id = self.shared.member_id;
        self.change_alarm(
            proposal,
            AlarmAction::Deactivate,
            member_id,
            AlarmType::Nospace,
            router,
        );
    }
}
