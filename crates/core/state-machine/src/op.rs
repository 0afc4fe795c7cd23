//! The kinds of request that a log entry can hold, with their names in etcd's metrics (etcd:
//! server/etcdserver/apply/uber_applier.go, dispatch).

use crate::entry::Request;

macro_rules! ops {
    ($($name:ident $label:literal,)*) => {
        /// The kind of the request in an entry.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub enum OpKind {
            $($name,)*
        }

        impl OpKind {
            /// All kinds.
            pub const ALL: &'static [OpKind] = &[$(OpKind::$name,)*];

            /// The name in etcd's metrics.
            pub const fn label(self) -> &'static str {
                match self { $(OpKind::$name => $label,)* }
            }
        }
    };
}

ops! {
    Range "Range",
    Put "Put",
    DeleteRange "DeleteRange",
    Txn "Txn",
    Compaction "Compaction",
    LeaseGrant "LeaseGrant",
    LeaseRevoke "LeaseRevoke",
    LeaseCheckpoint "LeaseCheckpoint",
    Alarm "Alarm",
    Authenticate "Authenticate",
    AuthEnable "AuthEnable",
    AuthDisable "AuthDisable",
    // etcd's metrics have no name for this request, so they report it as "unknown".
    AuthStatus "unknown",
    AuthUserAdd "AuthUserAdd",
    AuthUserDelete "AuthUserDelete",
    AuthUserChangePassword "AuthUserChangePassword",
    AuthUserGrantRole "AuthUserGrantRole",
    AuthUserGet "AuthUserGet",
    AuthUserRevokeRole "AuthUserRevokeRole",
    AuthRoleAdd "AuthRoleAdd",
    AuthRoleGrantPermission "AuthRoleGrantPermission",
    AuthRoleGet "AuthRoleGet",
    AuthRoleRevokePermission "AuthRoleRevokePermission",
    AuthRoleDelete "AuthRoleDelete",
    AuthUserList "AuthUserList",
    AuthRoleList "AuthRoleList",
    ClusterVersionSet "ClusterVersionSet",
    ClusterMemberAttrSet "ClusterMemberAttrSet",
    DowngradeInfoSet "DowngradeInfoSet",
    DowngradeVersionTest "DowngradeVersionTest",
}

impl OpKind {
    pub(crate) fn of(request: &Request) -> OpKind {
        match request {
            Request::Range(_) => OpKind::Range,
            Request::Put(_) => OpKind::Put,
            Request::DeleteRange(_) => OpKind::DeleteRange,
            Request::Txn(_) => OpKind::Txn,
            Request::Compaction(_) => OpKind::Compaction,
            Request::LeaseGrant(_) => OpKind::LeaseGrant,
            Request::LeaseRevoke(_) => OpKind::LeaseRevoke,
            Request::LeaseCheckpoint(_) => OpKind::LeaseCheckpoint,
            Request::Alarm(_) => OpKind::Alarm,
            Request::AuthStatus => OpKind::AuthStatus,
            Request::Authenticate(_) => OpKind::Authenticate,
            Request::UserGet(_) => OpKind::AuthUserGet,
            Request::UserList => OpKind::AuthUserList,
            Request::RoleGet(_) => OpKind::AuthRoleGet,
            Request::RoleList => OpKind::AuthRoleList,
            Request::Auth(change) => OpKind::of_auth(change.name()),
            Request::ClusterVersionSet(_) => OpKind::ClusterVersionSet,
            Request::ClusterMemberAttrSet(_) => OpKind::ClusterMemberAttrSet,
            Request::DowngradeInfoSet(_) => OpKind::DowngradeInfoSet,
            Request::DowngradeVersionTest(_) => OpKind::DowngradeVersionTest,
        }
    }

    /// Looks up the kind of an auth change by its name, which may lack the "Auth" prefix.
    fn of_auth(name: &str) -> OpKind {
        let found = OpKind::ALL.iter().find(|op| {
            let label = op.label();
            label == name || label.strip_prefix("Auth") == Some(name)
        });
        found.copied().unwrap_or(OpKind::AuthStatus)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::AuthChange;

    #[test]
    fn requests_about_users_have_the_names_of_etcd() {
        for (request, label) in [
            (Request::Authenticate(Default::default()), "Authenticate"),
            (Request::Auth(AuthChange::Enable), "AuthEnable"),
            (
                Request::Auth(AuthChange::UserAdd(Default::default())),
                "AuthUserAdd",
            ),
            (Request::RoleList, "AuthRoleList"),
            (Request::AuthStatus, "unknown"),
        ] {
            assert_eq!(OpKind::of(&request).label(), label);
        }
    }
}
