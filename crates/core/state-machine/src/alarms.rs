//! Tracks the active alarms (NOSPACE and CORRUPT) of each member, and decides which requests they block. Alarms are
//! part of the replicated state, so an alarm raised by one member applies to the whole cluster.

use std::collections::BTreeSet;

use api::error::{self, Status};
use api::etcdserverpb::{AlarmMember, AlarmType};
use types::MemberId;

use crate::entry::Request;
use crate::quota;

/// The active alarms. Readers share them through an `Arc`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// The active alarms as (kind, member), which is also the order in which they are listed.
    on: BTreeSet<(i32, MemberId)>,
}

impl Alarms {
    /// Whether any member has an alarm of this kind.
    pub fn any(&self, kind: AlarmType) -> bool {
        self.on
            .range((kind as i32, MemberId::NONE)..=(kind as i32, MemberId(u64::MAX)))
            .next()
            .is_some()
    }

    /// The alarms of a kind, or all alarms for `NONE`, ordered by kind and member.
    pub fn list(&self, kind: i32) -> impl Iterator<Item = AlarmMember> + '_ {
        let all = kind == AlarmType::None as i32;
        let wanted = self.on.iter().filter(move |(alarm, _)| all || *alarm == kind);
        wanted.map(|&(alarm, id)| AlarmMember {
            member_id: id.0,
            alarm,
        })
    }

    /// Returns the error for `request` if an active alarm blocks it.
    pub(crate) fn refuse(&self, request: &Request) -> Option<Status> {
        let is_stopped_by_corrupt = matches!(
            request,
            Request::Put(_)
                | Request::Range(_)
                | Request::DeleteRange(_)
                | Request::Txn(_)
                | Request::Compaction(_)
                | Request::LeaseGrant(_)
                | Request::LeaseRevoke(_)
        );
        if is_stopped_by_corrupt && self.any(AlarmType::Corrupt) {
            return Some(error::CORRUPT);
        }
        let is_stopped_by_no_space = match request {
            Request::Put(_) | Request::LeaseGrant(_) => true,
            Request::Txn(txn) => quota::txn_cost(txn) > 0,
            _ => false,
        };
        (is_stopped_by_no_space && self.any(AlarmType::Nospace)).then_some(error::NO_SPACE)
    }

    /// Switches an alarm on. Returns whether it was off.
    pub(crate) fn activate(&mut self, alarm: &AlarmMember) -> bool {
        self.on.insert((alarm.alarm, MemberId(alarm.member_id)))
    }

    /// Switches an alarm off. Returns whether it was on.
    pub(crate) fn deactivate(&mut self, alarm: &AlarmMember) -> bool {
        self.on.remove(&(alarm.alarm, MemberId(alarm.member_id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_kept_by_kind_and_member() {
        let alarm = |member_id, kind: AlarmType| AlarmMember {
            member_id,
            alarm: kind as i32,
        };
        let mut alarms = Alarms::default();
        assert!(alarms.activate(&alarm(7, AlarmType::Corrupt)));
        assert!(alarms.activate(&alarm(7, AlarmType::Nospace)));
        assert!(alarms.activate(&alarm(3, AlarmType::Nospace)));
        assert!(!alarms.activate(&alarm(3, AlarmType::Nospace)));
        let list = |alarms: &Alarms, kind: AlarmType| -> Vec<(u64, i32)> {
            alarms.list(kind as i32).map(|a| (a.member_id, a.alarm)).collect()
        };
        assert_eq!(list(&alarms, AlarmType::None), [(3, 1), (7, 1), (7, 2)]);
        assert_eq!(list(&alarms, AlarmType::Nospace), [(3, 1), (7, 1)]);
        assert!(alarms.deactivate(&alarm(3, AlarmType::Nospace)));
        assert!(!alarms.deactivate(&alarm(3, AlarmType::Nospace)));
        assert!(alarms.any(AlarmType::Nospace));
        assert!(alarms.deactivate(&alarm(7, AlarmType::Nospace)));
        assert!(!alarms.any(AlarmType::Nospace));
        assert!(alarms.any(AlarmType::Corrupt));
    }
}
