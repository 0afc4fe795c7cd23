//! Decides who may call each method while authentication is on. The match in [`Rule::of`] is exhaustive, so a new
//! method won't compile until it has a rule.
//!
//! Permissions on individual keys are checked elsewhere. For a write, every member checks them when it applies the
//! entry. For a read, the frontend checks them against the view that it reads from.

use api::error::{self, Status};
use api::etcdserverpb::AlarmRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::method::Method;
use bytes::Bytes;
use prost::Message;
use state_machine::Caller;

use super::Frontend;
use super::identity::auth_of;

/// The size limit for proposing a request from a client that hasn't logged in. Up to this size, the request is proposed
/// and only refused when its entry is applied. etcd does the same, so clients get the same errors. A request this small
/// takes little more space in the log than the entry's own header.
const ANONYMOUS_BYTES_MAX: usize = 256;

/// What a method requires of its caller while authentication is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// No login is required, because clients need the method in order to log in.
    Nothing,
    /// The caller needs permissions on the keys in the request, or a certain role. This is checked later, when the read
    /// is served or the write's entry is applied.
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
            // These methods need a logged-in user. Permissions on the keys attached to a lease are checked separately.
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

    /// Whether the method is safe to serve with possibly outdated users and roles, because it neither proposes an entry
    /// nor reveals keys held by another member.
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
    /// Whether this member is serving clients before it has caught up after a restart, so that its users and roles may
    /// be outdated.
    pub(super) fn may_have_old_users(&self) -> bool {
        self.shared.is_readable() && !self.shared.is_ready()
    }

    /// Whether this is a large request from a client that hasn't logged in. We refuse such requests instead of
    /// proposing them, so that anonymous clients can't fill the WAL and the log archive. Before refusing, we must wait
    /// for up-to-date auth state, because authentication may have just been disabled.
    pub(super) fn is_large_and_anonymous(&self, method: Method, message: &Bytes, caller: &Caller) -> bool {
        message.len() > ANONYMOUS_BYTES_MAX
            && caller.revision == 0
            && Rule::of(method, message) == Rule::Permissions
            && self.is_auth_enabled()
            && !self.stopped
    }

    /// Whether a request has to wait for up-to-date users and roles (see [`Frontend::confirm_users`]).
    ///
    /// Privileged requests have to wait, because applying their entries doesn't repeat the full check. At most, it
    /// checks the user's name and role. Without the wait, a partitioned member would accept a privileged request from a
    /// revoked user, and forward it to the leader as soon as the partition heals.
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
            // No other member checks the `User` and `Root` rules again, so refuse the call if our users and roles may
            // be outdated.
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
