//! Tries every method and route with every kind of caller.

use std::collections::BTreeSet;

use api::auth::Claims;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use listener::route::{HealthMethod, Recipe, Route};
use serde_json::{Value, json};

use super::*;
use Rank::{Anybody, Root, User};

/// The user of this test has no permissions, so the key "k" needs root.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Rank {
    Anybody,
    User,
    Root,
}

/// A valid request, in protobuf and in JSON.
type Sample = (&'static [u8], &'static str);
const EMPTY: Sample = (b"", "{}");
const KEY: Sample = (b"\x0a\x01k", r#"{"key":"aw=="}"#);
const NAME: Sample = (b"\x0a\x01k", r#"{"name":"k"}"#);
const LOCK: Sample = (b"\x0a\x01k\x10\x01", r#"{"name":"aw==","lease":1}"#);
const LEADER: Sample = (
    b"\x0a\x06\x0a\x01k\x12\x01k",
    r#"{"leader":{"name":"aw==","key":"aw=="}}"#,
);

/// Each method of etcd with its paths in the gateway, who may call it, and a request.
#[rustfmt::skip]
const METHODS: &[(&str, &str, Rank, Sample)] = &[
    ("KV/Range", "kv/range", Root, KEY),
    ("KV/RangeStream", "", Root, KEY),
    ("KV/Put", "kv/put", Root, KEY),
    ("KV/DeleteRange", "kv/deleterange", Root, KEY),
    ("KV/Txn", "kv/txn", Root, (b"\x0a\x03\x1a\x01k", r#"{"compare":[{"key":"aw=="}]}"#)),
    ("KV/Compact", "kv/compaction", Root, EMPTY),
    ("Watch/Watch", "watch", Root, (b"\x0a\x03\x0a\x01k", r#"{"create_request":{"key":"aw=="}}"#)),
    ("Lease/LeaseGrant", "lease/grant", User, EMPTY),
    ("Lease/LeaseRevoke", "lease/revoke kv/lease/revoke", User, EMPTY),
    ("Lease/LeaseKeepAlive", "lease/keepalive", User, EMPTY),
    ("Lease/LeaseTimeToLive", "lease/timetolive kv/lease/timetolive", User, EMPTY),
    ("Lease/LeaseLeases", "lease/leases kv/lease/leases", User, EMPTY),
    // The member itself has this URL.
    ("Cluster/MemberAdd", "cluster/member/add", Root, (b"\x0a\x15http://localhost:2380", r#"{"peerURLs":["http://localhost:2380"]}"#)),
    ("Cluster/MemberRemove", "cluster/member/remove", Root, EMPTY),
    ("Cluster/MemberUpdate", "cluster/member/update", Root, EMPTY),
    ("Cluster/MemberList", "cluster/member/list", User, EMPTY),
    ("Cluster/MemberPromote", "cluster/member/promote", Root, EMPTY),
    ("Maintenance/Alarm", "maintenance/alarm", User, EMPTY),
    ("Maintenance/Alarm", "maintenance/alarm", Root, (b"\x08\x02", r#"{"action":2}"#)),
    ("Maintenance/Status", "maintenance/status", User, EMPTY),
    ("Maintenance/Defragment", "maintenance/defragment", Root, EMPTY),
    ("Maintenance/Hash", "maintenance/hash", Root, EMPTY),
    ("Maintenance/HashKV", "maintenance/hashkv", Root, EMPTY),
    ("Maintenance/Snapshot", "maintenance/snapshot", Root, EMPTY),
    ("Maintenance/MoveLeader", "maintenance/transfer-leadership", Root, EMPTY),
    ("Maintenance/Downgrade", "maintenance/downgrade", Root, EMPTY),
    ("Lock/Lock", "lock/lock", Root, LOCK),
    ("Lock/Unlock", "lock/unlock", Root, KEY),
    ("Election/Campaign", "election/campaign", Root, LOCK),
    ("Election/Proclaim", "election/proclaim", Root, LEADER),
    ("Election/Leader", "election/leader", Root, LOCK),
    ("Election/Observe", "election/observe", Root, LOCK),
    ("Election/Resign", "election/resign", Root, LEADER),
    ("Health/Check", "", Anybody, EMPTY),
    ("Health/List", "", Anybody, EMPTY),
    ("Health/Watch", "", Anybody, EMPTY),
    ("Auth/AuthStatus", "auth/status", Anybody, EMPTY),
    ("Auth/Authenticate", "auth/authenticate", Anybody, EMPTY),
    ("Auth/UserAdd", "auth/user/add", Root, NAME),
    ("Auth/UserGet", "auth/user/get", Root, NAME),
    ("Auth/UserList", "auth/user/list", Root, EMPTY),
    ("Auth/UserChangePassword", "auth/user/changepw", Root, NAME),
    ("Auth/UserGrantRole", "auth/user/grant", Root, EMPTY),
    ("Auth/UserRevokeRole", "auth/user/revoke", Root, NAME),
    ("Auth/UserDelete", "auth/user/delete", Root, NAME),
    ("Auth/RoleAdd", "auth/role/add", Root, NAME),
    ("Auth/RoleGet", "auth/role/get", Root, NAME),
    ("Auth/RoleList", "auth/role/list", Root, EMPTY),
    ("Auth/RoleGrantPermission", "auth/role/grant", Root, NAME),
    ("Auth/RoleRevokePermission", "auth/role/revoke", Root, NAME),
    ("Auth/RoleDelete", "auth/role/delete", Root, NAME),
    ("Auth/AuthEnable", "auth/enable", Root, EMPTY),
    ("Auth/AuthDisable", "auth/disable", Root, EMPTY),
];

/// Each of our own methods, with a text that only callers of that rank get to see.
const OWN_METHODS: &[(&str, Rank, &str)] = &[
    (doctor::EXAMINE_METHOD, User, r#""facts""#),
    (doctor::EXAMINE_METHOD, Root, r#""access":"root""#),
    (doctor::TIMES_METHOD, User, "times"),
    (doctor::UNFENCE_METHOD, Root, "was_fenced"),
    (audit::changes::METHOD, Root, "hunter2"),
];

const CONSOLE: &[(Rank, &str)] = &[
    (Anybody, "session sign-in sign-out"),
    (
        User,
        "health overview cluster charts events editing keys search key reveal history compare watch",
    ),
    (User, "leases locks space preview save delete put-back"),
    (Root, "backups limits traffic users"),
];

const REFUSALS: [&str; 4] = [
    "permission denied",
    "user name is empty",
    "invalid auth token",
    "revision of auth store is old",
];

fn grpc_paths() -> impl Iterator<Item = &'static str> {
    let methods = api::method::Method::ALL.iter().map(|method| method.path());
    methods
        .chain(Recipe::ALL.map(Recipe::path))
        .chain(HealthMethod::ALL.map(HealthMethod::path))
}

fn grpc_path(name: &str) -> &'static str {
    grpc_paths()
        .find(|path| path.ends_with(&format!(".{name}")))
        .expect(name)
}

#[test]
fn the_tables_have_every_method_and_route() {
    let listed = BTreeSet::from_iter(METHODS.iter().map(|(name, ..)| grpc_path(name)));
    assert_eq!(listed, grpc_paths().collect());
    let listed = BTreeSet::from_iter(OWN_METHODS.iter().map(|(path, ..)| *path));
    assert_eq!(listed, crate::requests::http::own_methods::PATHS.into());
    let listed = BTreeSet::from_iter(CONSOLE.iter().flat_map(|(_, names)| names.split(' ')));
    assert_eq!(listed, ::console::route_names().collect());
    // The only strings in that file are the gateway's paths.
    for path in include_str!("../requests/http/routes.rs")
        .split('"')
        .skip(1)
        .step_by(2)
    {
        let row = METHODS
            .iter()
            .find(|(_, paths, ..)| paths.split(' ').any(|listed| listed == path));
        assert_eq!(
            crate::requests::http::routes::route(path).map(Route::path),
            row.map(|row| grpc_path(row.0))
        );
    }
}

/// A member with authentication, and a connection to it.
struct Site {
    client: Client,
    address: String,
    /// `--auth-token`.
    tokens: String,
    /// The tokens and the console's cookies of users who were root, until their password changed or they were deleted.
    revoked: Vec<(String, String)>,
}

impl Site {
    fn gateway(&mut self, path: &str, token: &str, body: &str) -> String {
        let request = with_token(Request::post(format!("http://x/v3/{path}")), token);
        self.client.plain(request, body, 1).1
    }

    fn grpc(&mut self, path: &str, token: &str, message: &[u8]) -> String {
        let query = BASE64_STANDARD.encode(b"\x0a\x03k/1\x30\x09");
        let request = Client::request(path)
            .header("content-type", "application/grpc")
            .header("query", query);
        let (messages, end) = self
            .client
            .exchange(with_token(request, token), framed(message), true, 1);
        format!("{} {end:?}", String::from_utf8_lossy(&messages.concat()))
    }

    /// Returns the whole HTTP response.
    fn console(&self, route: &str, header: &str, body: &str) -> String {
        let mut socket = std::net::TcpStream::connect(&self.address).unwrap();
        let head = "Host: localhost\r\nContent-Type: application/json\r\nX-Mainstay-Console: 1";
        let request = format!(
            "POST /console/api/{route} HTTP/1.0\r\n{head}\r\n{header}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        std::io::Write::write_all(&mut socket, request.as_bytes()).unwrap();
        std::io::read_to_string(socket).unwrap()
    }

    fn token(&mut self, user: &str) -> String {
        let response = self.gateway(
            "auth/authenticate",
            "",
            &json!({"name": user, "password": "pw"}).to_string(),
        );
        serde_json::from_str::<Value>(&response).unwrap()["token"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    fn cookie(&self, user: &str) -> String {
        let response = self.console(
            "sign-in",
            "Accept: */*",
            &json!({"user": user, "password": "pw"}).to_string(),
        );
        response
            .split_once("Set-")
            .unwrap()
            .1
            .split(';')
            .next()
            .unwrap()
            .to_owned()
    }

    fn as_root(&mut self, path: &str, body: &Value) {
        let token = self.token("root");
        let response = self.gateway(path, &token, &body.to_string());
        assert!(response.contains("header"), "{path}: {response}");
    }

    fn add_users(&mut self) {
        self.as_root(
            "kv/put",
            &json!({"key": BASE64_STANDARD.encode("k/1"), "value": BASE64_STANDARD.encode("hunter2")}),
        );
        self.as_root("auth/user/add", &json!({"name": "user", "password": "pw"}));
        for name in ["root", "changed", "deleted"] {
            self.as_root("auth/user/add", &json!({"name": name, "password": "pw"}));
            self.as_root("auth/user/grant", &json!({"user": name, "role": "root"}));
        }
        self.as_root("auth/enable", &json!({}));
        self.revoked = ["changed", "deleted"]
            .map(|name| (self.token(name), self.cookie(name)))
            .into();
        self.as_root(
            "auth/user/changepw",
            &json!({"name": "changed", "password": "new"}),
        );
        self.as_root("auth/user/delete", &json!({"name": "deleted"}));
    }

    /// Every kind of token with its rank, ending with root's.
    fn callers(&mut self) -> Vec<(&'static str, String, Rank)> {
        let root = self.token("root");
        let signer = |clock: fn() -> u64| {
            let settings = credentials::Settings {
                auth_token: &self.tokens,
                bcrypt_cost: 4,
            };
            credentials::open(settings, clock, Arc::new(Unlogged)).unwrap()
        };
        let mut invalid = vec![
            ("none", String::new()),
            ("invented", "abcdefghijklmnop.1".to_owned()),
        ];
        invalid.extend(self.revoked.iter().map(|(token, _)| ("revoked", token.clone())));
        let now = signer(crate::clock::unix_ms);
        if let Some(claims) = now.verify(&root) {
            invalid.push(("expired", signer(|| 1_000_000).sign(&claims).unwrap()));
            let binding = Some("another cluster".to_owned());
            invalid.push((
                "foreign",
                now.sign(&Claims {
                    binding,
                    ..claims.clone()
                })
                .unwrap(),
            ));
            let revision = claims.revision + 100;
            invalid.push((
                "from before a restore",
                now.sign(&Claims { revision, ..claims }).unwrap(),
            ));
        }
        let invalid = invalid.into_iter().map(|(kind, token)| (kind, token, Anybody));
        invalid
            .chain([("user", self.token("user"), User), ("root", root, Root)])
            .collect()
    }

    fn try_own_methods(&mut self, judge: &mut Judge) {
        let mut callers = self.callers();
        for (pair, rank) in [
            ("root:pw", Root),
            ("user:pw", User),
            ("changed:pw", Anybody),
            ("deleted:pw", Anybody),
            ("", Anybody),
        ] {
            callers.push((pair, format!("Basic {}", BASE64_STANDARD.encode(pair)), rank));
        }
        for (path, needed, sign) in OWN_METHODS {
            for (kind, token, rank) in &callers {
                let response = self.grpc(path, token, b"");
                judge.expect(response.contains(sign) == (rank >= needed), path, kind, &response);
            }
        }
    }

    fn try_console(&mut self, judge: &mut Judge) {
        for (needed, names) in CONSOLE {
            for name in names.split(' ') {
                let mut callers = vec![(self.cookie("user"), User), (self.cookie("root"), Root)];
                callers.extend(self.revoked.iter().map(|(_, cookie)| (cookie.clone(), Anybody)));
                // The console takes no token of the API.
                callers.extend(
                    self.callers()
                        .iter()
                        .map(|(_, token, _)| (format!("Authorization: {token}"), Anybody)),
                );
                for (header, rank) in callers {
                    let response = self.console(name, &header, "{}");
                    let is_refused = response.contains("Sign in to continue")
                        || response.contains("does not have the root role");
                    judge.expect(is_refused == (rank < *needed), name, &header, &response);
                }
            }
        }
    }

    fn try_methods(&mut self, judge: &mut Judge) {
        for (name, paths, needed, (message, json)) in METHODS {
            for path in paths.split_whitespace().chain([*name]) {
                self.as_root("auth/enable", &json!({}));
                for (kind, token, rank) in self.callers() {
                    let response = match path == *name {
                        true => self.grpc(grpc_path(name), &token, message),
                        false => self.gateway(path, &token, json),
                    };
                    let is_refused = match *name {
                        // As in etcd, this stream just ends.
                        "Election/Observe" => !response.contains("hunter2") && !response.contains("value"),
                        _ => REFUSALS.iter().any(|text| response.contains(text)),
                    };
                    // A method that needs no token may still object to a bad one.
                    let is_open = *needed == Anybody && rank == Anybody && !token.is_empty();
                    judge.expect(is_open || is_refused == (rank < *needed), path, kind, &response);
                }
            }
        }
    }
}

fn with_token(request: http::request::Builder, token: &str) -> Request<()> {
    let request = if token.is_empty() {
        request
    } else {
        request.header("authorization", token)
    };
    request.body(()).unwrap()
}

struct Unlogged;

impl gocompat::log::Log for Unlogged {
    fn log(&self, _: gocompat::log::LogLine) {}
}

/// Collects the wrong answers.
struct Judge(String);

impl Judge {
    fn expect(&mut self, is_right: bool, route: &str, caller: &str, response: &str) {
        if !is_right {
            self.0 += &format!("{route} for {caller}: {response:.200}\n");
        }
    }
}

#[test]
fn every_route_admits_exactly_the_right_callers() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, [7; 32]).unwrap();
    let signed = format!("jwt,sign-method=HS256,priv-key={},ttl=1h", keys.path().display());
    let mut judge = Judge(String::new());
    for tokens in ["simple".to_owned(), signed] {
        let dir = tempfile::tempdir().unwrap();
        // A token from the future is only refused after an election timeout.
        let timing = ["--heartbeat-interval=10", "--election-timeout=50"];
        let flags = [
            "--bcrypt-cost=4",
            "--auth-token-ttl=3600",
            "--auth-token",
            &tokens,
        ];
        let running = start(dir.path(), &[&timing[..], &flags].concat());
        let mut site = Site {
            client: Client::connect(&running.client),
            address: running.client.clone(),
            tokens,
            revoked: Vec::new(),
        };
        site.add_users();
        site.try_own_methods(&mut judge);
        site.try_console(&mut judge);
        site.try_methods(&mut judge);
        drop(site);
        running.server.stop(TIMEOUT).unwrap();
    }
    assert!(judge.0.is_empty(), "{}", judge.0);
}
