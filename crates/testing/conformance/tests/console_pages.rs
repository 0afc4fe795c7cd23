//! Tests the console's API calls for the charts and for the Backups and Users pages, and the way into the
//! console from `/`.

use conformance::bucket::Bucket;
use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Stop};
use serde_json::{Value, json};

use crate::backup::{ONCE, tool, with_target};
use crate::console_access::{OURS, console};
use crate::console_status::{list, page_with};

/// Runs each of the semicolon-separated `commands` with `mainstay ctl` on the first member.
fn ctl(cluster: &Cluster<'_>, commands: &str) {
    for command in commands.split(';') {
        let line = format!("ctl --command-timeout=60s {}", command.trim());
        tool(cluster.harness, &cluster.members[0], &line, 0);
    }
}

/// Turns authentication on, and checks that only root can make the API call `name`. Returns root's tab.
fn check_only_root_may_call(cluster: &Cluster<'_>, name: &str) -> Console {
    ctl(cluster, "user add root:pw; user add bob:pw; auth enable");
    let mut tab = console(cluster, 0);
    assert_eq!(tab.call(name, json!({})).0, 401);
    tab.sign_in("bob", "pw");
    assert_eq!(tab.call(name, json!({})).0, 403);
    tab.sign_in("root", "pw");
    tab.ok(name, json!({}));
    tab
}

#[test]
fn the_charts_and_the_load_cover_all_members_through_an_outage() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-charts", &[OURS; 3], &["--bcrypt-cost=4"]);
    let (mut tab, busy) = (console(&cluster, 0), console(&cluster, 2));
    let has_positive = |values: &Value| list(values).any(|value| value.as_f64() > Some(0.0));
    // Only m2 gets requests, but the console of m0 must count them.
    let read = || busy.send("POST", "/v3/kv/range", r#"{"key":"YQ=="}"#);
    page_with(&tab, "overview", "the reads of m2", |page| {
        read();
        page["figures"]["reads"].as_f64() > Some(0.0) && has_positive(&page["series"]["reads"])
    });
    let page = page_with(&tab, "charts", "a line for each member", |page| {
        list(&page["members"]).all(|member| has_positive(&member["series"]["used_bytes"]))
            && has_positive(&page["members"][2]["series"]["reads"])
    });
    assert_eq!(page["quota_bytes"], 2_u64 << 30);
    for (period, status) in [("1d", 200), ("14d", 200), ("1y", 400)] {
        assert_eq!(tab.call("charts", json!({"period": period})).0, status);
    }

    // With authentication on, an open peer port withholds names, but the series have none.
    ctl(&cluster, "user add root:pw; user add bob:pw; auth enable");
    assert_eq!(tab.call("charts", json!({})).0, 401);
    tab.sign_in("bob", "pw");
    cluster.stop(2, Stop::Kill);
    let page = page_with(&tab, "charts", "the line of m2 ends, while m1 goes on", |page| {
        let newest = |at: usize| list(&page["members"][at]["series"]["used_bytes"]).last();
        newest(1).is_some_and(Value::is_number) && newest(2).is_some_and(Value::is_null)
    });
    assert!(has_positive(&page["members"][2]["series"]["reads"]), "{page}");
    assert!(list(&page["events"]).any(|event| event["text"] == "m2 is disconnected."));
    let page = page_with(&tab, "overview", "a degraded cluster", |page| {
        page["verdict"]["word"] == "Degraded" && page["members"][2]["state"] == "down"
    });
    assert_eq!(
        json!([
            page["verdict"]["state"],
            page["members"][2]["role"],
            page["figures"]["without"]
        ]),
        json!(["warning", null, ["m2"]])
    );
    cluster.stop(1, Stop::Kill);
    page_with(&tab, "overview", "an outage", |page| {
        page["verdict"]["is_outage"] == true && page["findings"][0]["check"] == "no-leader"
    });
}

#[test]
fn the_backups_page_shows_what_can_be_restored_but_no_credentials() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let flags = [ONCE, "--backup-log-interval=1s", "--bcrypt-cost=4"];
    let cluster = Cluster::start(&harness, "console-backups", &[OURS], &flags);
    let tab = console(&cluster, 0);
    page_with(&tab, "backups", "the first backup", |page| {
        page["status"]["listing"]["last_verified"].is_object()
    });
    // The archiver won't list the target again for an hour, so only the page's own listing can find these.
    ctl(&cluster, "put a 1; put a 2; backup now --name=by-hand");
    let page = page_with(&tab, "backups", "the new changes and the named backup", |page| {
        let listing = &page["status"]["listing"];
        listing["spans"][0]["to"]["revision"] == 3
            && list(&listing["backups"]).any(|backup| backup["name"] == "by-hand")
    });
    let (status, target) = (&page["status"], bucket.url());
    assert_eq!(status["target"].as_str(), target.split('?').next());
    assert_eq!(
        json!([
            status["listing"]["gaps"],
            page["members"][0]["state"],
            page["lag_seconds"].is_number()
        ]),
        json!([[], "ok", true])
    );
    assert!(!page.to_string().contains("secret-token"));
    check_only_root_may_call(&cluster, "backups");
}

#[test]
fn the_backups_page_reports_a_target_that_fails() {
    let harness = with_target("file:///dev/null/backups");
    let cluster = Cluster::start(&harness, "console-backups-failing", &[OURS], &[]);
    let page = page_with(&console(&cluster, 0), "backups", "the failure", |page| {
        page["members"][0]["state"] == "failing"
            && page["status"]["has_listing_failed"] == true
            && list(&page["findings"]).any(|finding| finding["check"] == "backup-failing")
    });
    assert!(page["members"][0]["failures"].as_f64() >= Some(1.0));
}

#[test]
fn the_users_page_lists_roles_and_permissions_but_no_password_hashes() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "console-users", &[OURS], &["--bcrypt-cost=4"]);
    ctl(
        &cluster,
        "user add App-robot --no-password; role add app; user grant-role App-robot app;
         role grant-permission app readwrite /app/ --prefix; role grant-permission app read /shared",
    );
    assert_eq!(console(&cluster, 0).ok("users", json!({}))["is_enabled"], false);
    let tab = check_only_root_may_call(&cluster, "users");
    let page = tab.ok("users", json!({}));
    assert_eq!(page["users"]["count"], 3);
    assert!(!page.to_string().contains("$2"), "{page}");
    let permissions = json!([{"access": "read and write", "range": "all of /app/"}, {"access": "read", "range": "/shared"}]);
    assert_eq!(
        tab.ok("users", json!({"filter": "APP"})),
        json!({
            "is_enabled": true,
            "users": {"count": 1, "rows": [
                {"name": "App-robot", "has_password": false, "roles": {"count": 1, "rows": ["app"]}},
            ]},
            "roles": {"count": 1, "rows": [
                {"name": "app", "users": {"count": 1, "rows": ["App-robot"]}, "permissions": {"count": 2, "rows": permissions}},
            ]},
        })
    );
    assert_eq!(tab.call("users", json!({"filter": 1})).0, 400);
}

#[test]
fn only_a_browser_is_led_from_the_root_to_the_console() {
    const BROWSER: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
    const JAVA: &str = "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2";
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-root", &[OURS], &[]);
    let mut tab = console(&cluster, 0);
    for (method, path, accept, location) in [
        ("GET", "/", "*/*", None),
        ("GET", "/", JAVA, None),
        ("POST", "/", BROWSER, None),
        ("GET", "/other", BROWSER, None),
        ("GET", "/", BROWSER, Some("console/")),
    ] {
        tab.headers.insert("Accept", accept.to_owned());
        let reply = tab.send(method, path, "");
        let status = if location.is_some() { 302 } else { 404 };
        assert_eq!(
            (reply.status, reply.header("location")),
            (status, location),
            "{method} {path} {accept}"
        );
    }
    cluster.flags.push("--console=off".to_owned());
    cluster.restart(0, Stop::Term);
    let reply = tab.send("GET", "/", "");
    assert_eq!(reply.body, "404 page not found\n");
}
