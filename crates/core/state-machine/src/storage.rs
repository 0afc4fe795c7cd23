//! Converts the state machine's types to and from rows of the data file (`mvcc::schema`). Key-value pairs are not
//! handled here.

use api::etcdserverpb::AlarmMember;
use api::raftpb;
use mvcc::schema::{self, Alarm, ConfState, Lease};
use mvcc::{Backend, Error};
use types::{LeaseId, MemberId};

use crate::alarms::Alarms;
use crate::leases::Leases;
use crate::membership::Member;

const AUTH_REVISION: &[u8] = b"authRevision";

pub(crate) fn put_lease(backend: &mut Backend, id: LeaseId, ttl: i64, remaining: i64) {
    let lease = Lease {
        id,
        ttl,
        remaining_ttl: remaining,
    };
    schema::put_lease(backend, &lease);
}

/// Reads all leases, without their keys. A TTL below `min_ttl` is raised to it in the result, but not in the stored
/// row.
pub(crate) fn read_leases(backend: &Backend, min_ttl: i64) -> Result<Leases, Error> {
    let mut leases = Leases::default();
    for lease in schema::leases(backend)? {
        leases.insert(lease.id, lease.ttl.max(min_ttl), lease.remaining_ttl);
    }
    Ok(leases)
}

pub(crate) fn alarm_row(alarm: &AlarmMember) -> Alarm {
    Alarm {
        member_id: MemberId(alarm.member_id),
        kind: alarm.alarm,
    }
}

pub(crate) fn read_alarms(backend: &Backend) -> Result<Alarms, Error> {
    let mut alarms = Alarms::default();
    for row in schema::alarms(backend)? {
        alarms.activate(&AlarmMember {
            member_id: row.member_id.0,
            alarm: row.kind,
        });
    }
    Ok(alarms)
}

pub(crate) fn put_member(backend: &mut Backend, member: &Member) {
    schema::put_member(backend, &member.to_row());
}

pub(crate) fn put_conf_state(backend: &mut Backend, state: &raftpb::ConfState) {
    let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    let row = ConfState {
        voters: ids(&state.voters),
        learners: ids(&state.learners),
        voters_outgoing: ids(&state.voters_outgoing),
        learners_next: ids(&state.learners_next),
        auto_leave: state.auto_leave(),
    };
    schema::put_conf_state(backend, &row);
}

/// The auth revision; 0 if it was never written.
pub(crate) fn read_auth_revision(backend: &Backend) -> Result<u64, Error> {
    let Some(value) = backend.get(schema::AUTH, AUTH_REVISION)? else {
        return Ok(0);
    };
    let bytes: [u8; 8] = value.as_ref().try_into().map_err(|_| Error::Corrupt {
        bucket: schema::AUTH,
        key: "authRevision".to_string(),
        why: format!("{} bytes instead of 8", value.len()),
    })?;
    Ok(u64::from_be_bytes(bytes))
}

pub(crate) fn put_auth_revision(backend: &mut Backend, revision: u64) {
    backend.put(schema::AUTH, AUTH_REVISION, &revision.to_be_bytes());
}
