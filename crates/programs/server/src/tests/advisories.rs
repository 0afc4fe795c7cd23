//! Regression tests for those of etcd's security advisories that need a whole running member. All advisories are listed
//! in docs/contributing/bug-history.md.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

/// CVE-2020-15113. The data directories contain the keys of the cluster, so other users of the machine must not
/// read them.
#[test]
fn cve_2020_15113_new_directories_belong_to_their_owner_alone() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let running = start(&data, &[]);
    for name in ["", "member", "member/snap", "member/wal"] {
        let mode = fs::metadata(data.join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{name:?}");
    }
    running.server.stop(TIMEOUT).unwrap();
}

/// CVE-2018-1099. After DNS rebinding, a browser sends the name of the attacker's site to the member.
#[test]
fn cve_2018_1099_an_unknown_host_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &["--host-whitelist=known"]);
    for (host, status) in [("known", 200), ("attacker", 421)] {
        let request = format!("GET /version HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        assert_eq!(http(&running.client, &request).0, status, "{host}");
    }
    running.server.stop(TIMEOUT).unwrap();
}

/// GHSA-vjg6-93fv-qv64. A user without a password authenticates by certificate only.
#[test]
fn ghsa_vjg6_93fv_qv64_a_user_without_a_password_gets_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let mut client = Client::connect(&running.client);
    for (name, password) in [("root", "secret"), ("certified", "")] {
        let user = pb::AuthUserAddRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            options: Some(api::authpb::UserAddOptions {
                no_password: password.is_empty(),
            }),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse = client.unary("/etcdserverpb.Auth/UserAdd", &user).unwrap();
    }
    let grant = pb::AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    let _: pb::AuthUserGrantRoleResponse = client.unary("/etcdserverpb.Auth/UserGrantRole", &grant).unwrap();
    let enable = pb::AuthEnableRequest {};
    let _: pb::AuthEnableResponse = client.unary("/etcdserverpb.Auth/AuthEnable", &enable).unwrap();

    let mut log_in = |name: &str, password: &str| {
        let request = pb::AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        client.unary::<pb::AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", &request)
    };
    assert!(log_in("root", "secret").is_ok());
    let refusal = "etcdserver: authentication failed, invalid user ID or password";
    for password in ["", "secret"] {
        let end = log_in("certified", password).unwrap_err();
        assert_eq!(end, (3, refusal.to_owned()), "{password:?}");
    }
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
}
