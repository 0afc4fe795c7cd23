//! Says what a request is about: its key, lease, member, user or role.
//!
//! We decode requests with the generated types, except for those with keys, names or URLs, which we read in place. The
//! generated types would copy each key and value, and would reject a name that isn't UTF-8, which etcd accepted until 3.7.

use api::authpb::permission;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::{self as pb, AlarmType};
use api::method::Method;
use prost::Message;
use state_machine::author::fields;

use crate::json::Line;

// The fields that we read in place. The test below checks them against the generated types.
const KEY: u64 = 1;
const RANGE_END: u64 = 2;
const UPDATED_MEMBER: u64 = 1;
/// The user or the role, in every request about one.
const NAME: u64 = 1;
const ROLE_OF_USER: u64 = 2;
const GRANTED_PERMISSION: u64 = 2;
const PERMISSION_TYPE: u64 = 1;
/// These two are the same in a `Permission`, and in the request that revokes one.
const PERMISSION_KEY: u64 = 2;
const PERMISSION_RANGE_END: u64 = 3;

/// Adds what a request is about to a line.
pub(crate) fn subject(line: &mut Line<'_>, method: Method, request: &[u8]) {
    match method {
        Method::Put => {
            line.text("key", bytes_of(request, KEY));
        }
        Method::Range | Method::RangeStream | Method::DeleteRange | Method::Watch => {
            line.text("key", bytes_of(request, KEY));
            line.text("range_end", bytes_of(request, RANGE_END));
        }
        Method::Compact => {
            let compaction: pb::CompactionRequest = decode(request);
            line.number("compact_revision", compaction.revision as u64);
        }
        Method::LeaseGrant => {
            let grant: pb::LeaseGrantRequest = decode(request);
            line.id("lease", grant.id as u64).number("ttl", grant.ttl as u64);
        }
        Method::LeaseRevoke => {
            line.id("lease", decode::<pb::LeaseRevokeRequest>(request).id as u64);
        }
        Method::LeaseTimeToLive => {
            line.id("lease", decode::<pb::LeaseTimeToLiveRequest>(request).id as u64);
        }
        Method::MemberRemove => {
            line.id("member", decode::<pb::MemberRemoveRequest>(request).id);
        }
        Method::MemberUpdate => {
            line.id("member", number_of(request, UPDATED_MEMBER));
        }
        Method::MemberPromote => {
            line.id("member", decode::<pb::MemberPromoteRequest>(request).id);
        }
        Method::MoveLeader => {
            line.id("member", decode::<pb::MoveLeaderRequest>(request).target_id);
        }
        Method::Alarm => add_alarm(line, &decode(request)),
        Method::Downgrade => add_downgrade(line, &decode(request)),
        _ => add_user_or_role(line, method, request),
    }
}

/// Whether a request only lists the alarms.
pub(crate) fn lists_alarms(method: Method, request: &[u8]) -> bool {
    method == Method::Alarm && decode::<pb::AlarmRequest>(request).action == AlarmAction::Get as i32
}

fn add_alarm(line: &mut Line<'_>, request: &pb::AlarmRequest) {
    let action = match request.action() {
        AlarmAction::Get => "",
        AlarmAction::Activate => "activate",
        AlarmAction::Deactivate => "deactivate",
    };
    line.text("action", action.as_bytes());
    if request.alarm() != AlarmType::None {
        line.text("alarm", request.alarm().as_str_name().as_bytes());
    }
    line.id("member", request.member_id);
}

fn add_downgrade(line: &mut Line<'_>, request: &pb::DowngradeRequest) {
    let action = match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => "validate",
        Ok(DowngradeAction::Enable) => "enable",
        Ok(DowngradeAction::Cancel) => "cancel",
        Err(_) => "",
    };
    line.text("action", action.as_bytes());
    line.text("version", request.version.as_bytes());
}

fn add_user_or_role(line: &mut Line<'_>, method: Method, request: &[u8]) {
    let name = bytes_of(request, NAME);
    match method {
        Method::Authenticate
        | Method::UserAdd
        | Method::UserGet
        | Method::UserDelete
        | Method::UserChangePassword => {
            line.text("name", name);
        }
        Method::UserGrantRole | Method::UserRevokeRole => {
            line.text("name", name);
            line.text("role", bytes_of(request, ROLE_OF_USER));
        }
        Method::RoleAdd | Method::RoleGet | Method::RoleDelete => {
            line.text("role", name);
        }
        Method::RoleGrantPermission => {
            let permission = bytes_of(request, GRANTED_PERMISSION);
            line.text("role", name);
            line.text("permission", type_of(permission).as_bytes());
            add_permitted_range(line, permission);
        }
        Method::RoleRevokePermission => {
            line.text("role", name);
            add_permitted_range(line, request);
        }
        _ => {}
    }
}

fn add_permitted_range(line: &mut Line<'_>, message: &[u8]) {
    line.text("key", bytes_of(message, PERMISSION_KEY));
    line.text("range_end", bytes_of(message, PERMISSION_RANGE_END));
}

fn type_of(permission: &[u8]) -> &'static str {
    match permission::Type::try_from(number_of(permission, PERMISSION_TYPE) as i32) {
        Ok(permission::Type::Read) => "read",
        Ok(permission::Type::Write) => "write",
        Ok(permission::Type::Readwrite) => "readwrite",
        Err(_) => "",
    }
}

/// Decodes as much of a request as is well-formed, because a call may have been refused before anyone has checked it.
fn decode<M: Message + Default>(request: &[u8]) -> M {
    let mut message = M::default();
    let _ = message.merge(request);
    message
}

/// If a field is repeated, the last one counts, as it does for the member.
fn bytes_of(message: &[u8], wanted: u64) -> &[u8] {
    let last = fields(message).filter(|(field, ..)| *field == wanted).last();
    last.map_or(&[], |(_, _, bytes)| bytes)
}

fn number_of(message: &[u8], wanted: u64) -> u64 {
    let last = fields(message).filter(|(field, ..)| *field == wanted).last();
    last.map_or(0, |(_, number, _)| number)
}

#[cfg(test)]
mod tests {
    use api::authpb::Permission;

    use super::*;

    fn describe(method: Method, request: impl Message) -> String {
        let mut out = Vec::new();
        subject(&mut Line { out: &mut out }, method, &request.encode_to_vec());
        String::from_utf8(out).unwrap().replace('"', "")
    }

    #[test]
    fn the_fields_that_are_read_in_place_are_those_of_the_generated_types() {
        let range = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..Default::default()
        };
        assert_eq!(describe(Method::Range, range), ",key:a,range_end:b");

        let update = pb::MemberUpdateRequest {
            id: 26,
            ..Default::default()
        };
        assert_eq!(describe(Method::MemberUpdate, update), ",member:1a");

        let role = pb::AuthUserGrantRoleRequest {
            user: "u".into(),
            role: "r".into(),
        };
        assert_eq!(describe(Method::UserGrantRole, role), ",name:u,role:r");

        let grant = pb::AuthRoleGrantPermissionRequest {
            name: "r".into(),
            perm: Some(Permission {
                perm_type: permission::Type::Write.into(),
                key: "a".into(),
                range_end: "b".into(),
            }),
        };
        assert_eq!(
            describe(Method::RoleGrantPermission, grant),
            ",role:r,permission:write,key:a,range_end:b"
        );

        let revoke = pb::AuthRoleRevokePermissionRequest {
            role: "r".into(),
            key: "a".into(),
            range_end: "b".into(),
        };
        assert_eq!(
            describe(Method::RoleRevokePermission, revoke),
            ",role:r,key:a,range_end:b"
        );
    }
}
