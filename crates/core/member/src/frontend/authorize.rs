//! Which methods need which user. Each method has a rule here; a new method without one does not compile.
//!
//! Permissions on keys are checked elsewhere. For a write, each member checks them when it applies the entry. For a
//! read, the frontend checks them by the view that it reads.

use api::error::{self, Status};
use api::etcdserverpb::AlarmRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::method::Method;
use bytes::Bytes;
use prost::Message;
use state_machine::Caller;

use super::Frontend;
use super::identity::auth_of;

/// An anonymous request up to this size, in bytes, is proposed and then refused when it is applied, as in etcd. That
/// keeps the order of etcd's errors, and costs little more space than the entry's own header.
const ANONYMOUS_BYTES_MAX: usize = 256;

/// The requirement of a method while authentication is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// None, because a client needs the method to authenticate.
    Nothing,
    /// Permissions on the keys in the request, or a role. They are checked when the view is read or the entry is
    /// applied.
    Permissions,
    /// Any user.
    User,
    /// The root role.
    Root,
}

impl Rule {
    /// The rule for a method, as in etcd 3.7 (v3rpc/{key,lease,maintenance,member}.go, etcdserver/v3_server.go).
    pub(super) fn of(method: Method, message: &Bytes) -> Rule {
        match method {
            Method::Authenticate | Method::AuthStatus => Rule::Nothing,
            Method::Range
            | Method::RangeStream
            | Method::Put
            | Method::DeleteRange
            | Method::Txn
            | Method::Watch
            | Method::AuthEnable
            | Method::AuthDisable
            | Method::UserAdd
            | Method::UserGet
            | Method::UserList
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::UserGrantRole
            | Method::UserRevokeRole
            | Method::RoleAdd
            | Method::RoleGet
            | Method::RoleList
            | Method::RoleDelete
            | Method::RoleGrantPermission
            | Method::RoleRevokePermission => Rule::Permissions,
            // The permissions on the keys of a lease are checked as well.
            Method::LeaseGrant
            | Method::LeaseRevoke
            | Method::LeaseKeepAlive
            | Method::LeaseTimeToLive
            | Method::LeaseLeases
            | Method::MemberList
            | Method::Status => Rule::User,
            Method::Alarm => match AlarmRequest::decode(message.clone()) {
                Ok(request) if request.action == AlarmAction::Get as i32 => Rule::User,
                _ => Rule::Root,
            },
            Method::Compact
            | Method::MemberAdd
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::Defragment
            | Method::Hash
            | Method::HashKv
            | Method::Snapshot
            | Method::MoveLeader
            | Method::Downgrade => Rule::Root,
        }
    }

    /// Whether a method with this rule neither proposes an entry nor shows keys of another member.
    fn is_harmless(self, method: Method) -> bool {
        match method {
            Method::Alarm => self == Rule::User,
            Method::Status | Method::MemberList | Method::LeaseKeepAlive => true,
            Method::Snapshot | Method::Hash | Method::HashKv | Method::Defragment => true,
            _ => false,
        }
    }
}

impl Frontend {
    /// Whether this member serves clients although it has not caught up since its start.
    pub(super) fn may_have_old_users(&self) -> bool {
        self.shared.is_readable() && !self.shared.is_ready()
    }

    /// Whether a request is refused without being proposed, so that clients without a login cannot fill the WAL and the
    /// log archive. It has to wait for current users first, because authentication may just have been disabled.
    pub(super) fn is_large_and_anonymous(&self, method: Method, message: &Bytes, caller: &Caller) -> bool {
        message.len() > ANONYMOUS_BYTES_MAX
            && caller.revision == 0
            && Rule::of(method, message) == Rule::Permissions
            && self.is_auth_enabled()
            && !self.stopped
    }

    /// Whether a request has to wait for [`Frontend::confirm_users`]. When these entries are applied, nobody checks their
    /// user, or only its name and role. A member that is cut off would accept them from a revoked user, and hand them
    /// to the leader as soon as it is back.
    pub(super) fn needs_current_users(&self, method: Method, message: &Bytes, caller: &Caller) -> bool {
        let is_privileged = match method {
            Method::Alarm => Rule::of(method, message) == Rule::Root,
            Method::Compact
            | Method::Downgrade
            | Method::MemberAdd
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::AuthEnable
            | Method::AuthDisable
            | Method::UserAdd
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::UserGrantRole
            | Method::UserRevokeRole
            | Method::RoleAdd
            | Method::RoleDelete
            | Method::RoleGrantPermission
            | Method::RoleRevokePermission => true,
            _ => false,
        };
        let is_current = |index| self.views.peek().applied_index >= index;
        (is_privileged || self.is_large_and_anonymous(method, message, caller))
            && !self.stopped
            && !self.shared.raft_status.read_index().is_some_and(is_current)
    }

    /// Whether the caller may use this method.
    pub(super) fn authorize(&self, method: Method, message: &Bytes, caller: &Caller) -> Result<(), Status> {
        let view = self.views.peek();
        let auth = auth_of(&view)?;
        let rule = Rule::of(method, message);
        match rule {
            Rule::Nothing | Rule::Permissions => Ok(()),
            // No other member checks these rules.
            _ if self.may_have_old_users() && !rule.is_harmless(method) => {
                match self.shared.raft_status.a_disk_is_full() {
                    true => Err(error::NO_SPACE),
                    false => Err(error::NO_LEADER),
                }
            }
            Rule::User => auth.check_user(caller),
            Rule::Root => auth.check_root(caller),
        }
    }
}
