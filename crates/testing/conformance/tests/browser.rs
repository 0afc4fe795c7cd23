//! The console in a real browser, with real members. `cargo xtask interop browser::` runs these tests.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::thread;

use conformance::browser::{self, Browser};
use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Member, Program, Stop};
use serde_json::json;

const FIRST_VISIT_BYTES_MAX: f64 = 150_000.0;
const READ_WRITE: &str = "--console=read-write";

/// A cluster, and a browser for the console of its first member.
struct Visit<'a> {
    tab: Box<dyn Browser>,
    cluster: Cluster<'a>,
    clients: Vec<Child>,
}

/// Runs a scenario. It must cause no error in the browser, and no request to another host.
fn visit(members: usize, flags: &[&str], scenario: impl FnOnce(&mut Visit)) {
    let harness = Harness::find();
    let flags = [flags, &["--bcrypt-cost=4"]].concat();
    let mut visit = Visit {
        cluster: Cluster::start(
            &harness,
            "console",
            &vec![Program::Mainstay("3.7"); members],
            &flags,
        ),
        tab: browser::start(),
        clients: Vec::new(),
    };
    scenario(&mut visit);
    assert_eq!(visit.tab.errors(), [""; 0]);
    for url in visit.tab.requests() {
        assert!(url.starts_with(&visit.home()), "a request to {url}");
    }
}

impl Visit<'_> {
    fn home(&self) -> String {
        format!("{}/console/", self.cluster.endpoint(0))
    }

    fn open(&mut self, view: &str) {
        self.tab.open(&format!("{}#/{view}", self.home()));
    }

    fn spawn_ctl(&self, args: &str) -> Child {
        Command::new(&self.cluster.harness.mainstay)
            .args([
                "ctl",
                "--command-timeout=60s",
                "--dial-timeout=60s",
                "--endpoints",
                &self.cluster.endpoint(0),
            ])
            .args(args.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the client runs")
    }

    fn ctl(&self, args: &str) -> String {
        let output = self.spawn_ctl(args).wait_with_output().expect("the client ends");
        assert!(output.status.success(), "ctl {args}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        let mut client = self.spawn_ctl(&format!("put {key}"));
        let input = client.stdin.as_mut().expect("a pipe");
        input.write_all(value.as_ref()).expect("the client reads");
        assert!(client.wait().expect("the client ends").success(), "put {key}");
    }

    fn get(&self, key: &str) -> String {
        self.ctl(&format!("get --print-value-only {key}"))
    }

    fn enable_auth(&self) {
        self.ctl("user add root:open-sesame");
        self.ctl("auth enable");
    }

    fn start_editing(&mut self) {
        self.tab.click("Read-only");
        self.tab.click("Turn on editing");
        self.tab.see(".top", &["Editing is on"]);
    }

    /// Clicks "Export" and returns the content of the file. The file does not reach the disk.
    fn export(&mut self) -> String {
        self.tab.eval("URL.createObjectURL = blob => void (window.exported = blob); HTMLAnchorElement.prototype.click = () => {}");
        self.tab.click("Export");
        self.tab.wait_for("window.exported?.text()").to_string()
    }

    /// Checks the current view in both themes, on a phone and on a desktop.
    fn audit(&mut self) {
        let view = self
            .tab
            .wait_for("!document.querySelector('.loading') && location.hash");
        for (width, theme) in [(320, "light"), (320, "dark"), (1280, "dark"), (1280, "light")] {
            self.tab.emulate(width, theme);
            let place = format!("{view} at {width} px, {theme}");
            assert_eq!(self.tab.accessibility_violations(), json!([]), "{place}");
            let scrolls =
                "[...document.querySelectorAll('html, dialog')].some(e => e.scrollWidth > e.clientWidth)";
            assert_eq!(self.tab.eval(scrolls), false, "{place} scrolls sideways");
        }
        let unformatted = self
            .tab
            .eval(r"document.body.innerText.match(/.*(undefined|null|NaN|\[object).*/)");
        assert!(unformatted.is_null(), "{view}: {unformatted}");
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        for client in &mut self.clients {
            let _ = client.kill();
            let _ = client.wait();
        }
    }
}

fn sign_in(tab: &mut dyn Browser, user: &str, password: &str) {
    tab.fill("[name=user]", user);
    tab.fill("[name=password]", password);
    tab.press("Enter");
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn all_pages_show_their_data_and_pass_the_audit() {
    visit(1, &["--console-label=PRODUCTION"], |visit| {
        visit.put("/app/shop/config", r#"{"replicas":3}"#);
        visit.put("/app/shop/config", r#"{"replicas":5}"#);
        visit.put(&format!("/app/shop/{}", "long".repeat(40)), "x".repeat(20_000));
        visit.ctl("role add app");
        visit.ctl("role grant-permission app readwrite /app/ --prefix");
        visit.ctl("user add dev:open-sesame");
        visit.ctl("user grant-role dev app");
        for args in ["elect /jobs/nightly worker-1", "watch --prefix /app/"] {
            visit.clients.push(visit.spawn_ctl(args));
        }
        let member = format!(
            "cluster/{}",
            visit.ctl("member list").split(',').next().expect("an ID")
        );
        let peer = visit.cluster.peer(0);
        let views: [(&str, &str, &[&str]); 19] = [
            (
                "",
                "tr",
                &[
                    "m0",
                    "Up",
                    "Leader",
                    concat!("Mainstay ", env!("CARGO_PKG_VERSION")),
                ],
            ),
            (
                "keys?prefix=/app/shop/",
                "tr",
                &["config", r#"{ "replicas": 5 }"#, "ago"],
            ),
            (
                "backups",
                "main",
                &["Backups are not set up", "ETCD_BACKUP_TARGET"],
            ),
            ("users", "main", &["Authentication is off"]),
            ("users", "tr", &["Read and write", "all of /app/", "dev"]),
            ("keys", "tr", &["app/", "2 keys"]),
            ("keys?q=longlong", "tr", &["/app/shop/long", "19.5\u{a0}KiB"]),
            ("key?k=/app/shop/config", "pre", &[r#""replicas": 5"#]),
            (
                "key?k=/app/shop/config&tab=history",
                "tr",
                &["Updated", "127.0.0.1", "3 → 5"],
            ),
            (
                "key?k=/app/shop/config&tab=compare",
                ".diff tr",
                &["replicas", "3", "5"],
            ),
            ("watch?from=1", "tr", &["Created", "/app/shop/config"]),
            ("leases", "tr", &["/jobs/nightly", "Election", "worker-1"]),
            ("leases?view=all", "tr", &["/jobs/nightly/", "of 60"]),
            ("traffic?window=1h", "tr", &["/app/shop/", "127.0.0.1", "B/s"]),
            ("traffic?view=watchers", "tr", &["of /app/", "127.0.0.1", "m0"]),
            ("space", "tr:has(.bar)", &["/app/", "KiB"]),
            (&member, ".facts", &[&peer]),
            ("cluster", "main:has(.chart)", &["the leader in term"]),
            ("no-such-page", "h1", &["does not exist"]),
        ];
        for (view, selector, texts) in views {
            visit.open(view);
            visit.tab.see(selector, texts);
            if view.is_empty() {
                let bytes = visit.tab.received_bytes();
                assert!(
                    (20_000.0..FIRST_VISIT_BYTES_MAX).contains(&bytes),
                    "{bytes} bytes"
                );
            }
            visit.audit();
        }
        assert_eq!(visit.tab.eval("document.title"), "PRODUCTION · m0 · Mainstay");
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn a_member_without_a_quorum_accepts_a_password_and_names_the_missing_members() {
    visit(3, &[], |visit| {
        // A member can only report how long a peer has been down if it saw that peer up first.
        visit.open("cluster");
        visit.tab.see("tr", &["m1", "Up", "3.7."]);
        visit.tab.see("tr", &["m2", "Up", "3.7."]);
        visit
            .tab
            .see(".chart", &["Space in use", "Quota 2\u{a0}GiB", "m0", "m1", "m2"]);
        visit.tab.click("Show as a table");
        visit.audit();
        visit.enable_auth();
        visit.cluster.stop(1, Stop::Kill);
        visit.cluster.stop(2, Stop::Kill);
        visit.open("");
        sign_in(&mut *visit.tab, "root", "wrong");
        visit.tab.see("[role=alert]", &["password"]);
        visit.audit();
        sign_in(&mut *visit.tab, "root", "open-sesame");
        visit.tab.see(".outage h1", &["Only 1 of 3 voters is up"]);
        visit.tab.see("tr", &["m1", "Down since"]);
        visit.tab.see("tr", &["m2", "Down since"]);
        // The first finding is already open, and names its condition before the command.
        visit.tab.see(
            ".steps p:has(+ .command)",
            &["only if you can't bring a majority back"],
        );
        visit.audit();
        let runbook = visit.tab.eval("document.querySelector('.steps a').href");
        let overview = visit.tab.eval("location.href");
        visit.tab.open(runbook.as_str().expect("a URL"));
        visit.tab.see("h1", &["Recovering from quorum loss"]);
        visit.audit();
        visit.tab.open(overview.as_str().expect("a URL"));
        visit.tab.click("Cluster");
        visit.tab.wait_for(
            "{ const plot = document.querySelector('.plot'), { x } = plot.querySelector('.moment').getBoundingClientRect();
               plot.dispatchEvent(new PointerEvent('pointermove', {clientX: x}));
               /disconnected|no leader/.test(document.querySelector('.tip').innerText) }",
        );
        visit.tab.click("Keys");
        visit
            .tab
            .see(".top .notice.outage", &["Only 1 of 3 voters is up"]);

        visit.cluster.stop(0, Stop::Kill);
        visit.tab.press(".");
        visit.tab.see(".top", &["No contact with this member"]);
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn the_pages_work_for_a_user_who_may_read_one_prefix() {
    visit(1, &[], |visit| {
        visit.put("/app/config", "v");
        visit.put("/payroll/alice", "v");
        visit.ctl("role add app");
        visit.ctl("role grant-permission app read /app/ --prefix");
        visit.ctl("user add dev:open-sesame");
        visit.ctl("user grant-role dev app");
        visit.enable_auth();
        visit.open("");
        sign_in(&mut *visit.tab, "dev", "open-sesame");
        for (view, text) in [
            ("", "Recent events"),
            ("cluster", "Recorded since"),
            ("keys?prefix=", "1 key that you may read"),
            ("key?k=/app/config", "Revision 2"),
            ("traffic", "Not permitted"),
            ("cluster", "Load by member"),
            ("backups", "Not permitted"),
            ("users", "Not permitted"),
            ("watch?from=1", "1 event"),
            ("leases?view=all", "No leases"),
            ("space", "only the keys that you may read"),
        ] {
            visit.open(view);
            visit.tab.see("main", &[text]);
        }
        // Only root may see the settings of the members.
        let responses = visit.tab.responses();
        assert!(!responses.contains("payroll") && !responses.contains("max-txn-ops"));
    });
}

/// A Secret as the API server of Kubernetes stores it.
fn secret(value: &str) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, bytes.len() as u8], bytes].concat();
    let pair = |first: &[u8], second: &[u8]| [field(1, first), field(2, second)].concat();
    let object = pair(&field(1, b"db"), &pair(b"dsn", value.as_bytes()));
    [b"k8s\0".to_vec(), pair(&pair(b"v1", b"Secret"), &object)].concat()
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn the_value_of_a_secret_never_reaches_the_browser() {
    visit(1, &[READ_WRITE], |visit| {
        visit.put("/registry/secrets/shop/db", secret("swordfish-1"));
        visit.put("/registry/secrets/shop/db", secret("swordfish-2"));
        visit.open("key?k=/registry/secrets/shop/db");
        visit.start_editing();
        visit.tab.see("pre", &["kind: Secret", "dsn", "masked"]);
        visit.tab.click("History");
        visit.tab.see("tr", &["Updated"]);
        visit.tab.click("Compare");
        visit.tab.see(".diff", &["data.dsn", "masked"]);
        visit.open("keys?in=values&q=dsn");
        visit.tab.see("h2", &["1 result"]);
        visit.open("keys?in=values&q=sword");
        visit.tab.see("main", &["Nothing found"]);
        visit.open("watch?from=1");
        visit.tab.see("h2", &["2 events"]);
        for text in [visit.export(), visit.tab.responses()] {
            assert!(text.contains("data.dsn"), "{text}");
            assert!(
                !text.contains("swordfish") && !text.contains("c3dvcmRmaXNo"),
                "{text}"
            );
        }
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn saving_a_key_that_has_changed_writes_nothing_and_shows_three_versions() {
    visit(1, &[READ_WRITE], |visit| {
        visit.put("/color", "red");
        visit.open("key?k=/color");
        visit.start_editing();
        visit.tab.click("Edit");
        visit.tab.fill("textarea", "green");
        visit.put("/color", "blue");
        visit.audit();
        // Wait until the page behind the dialog shows the new revision. The dialog must still detect the conflict.
        visit.tab.see("pre", &["blue"]);
        visit.tab.click("Review changes");
        visit.tab.see("ins", &["green"]);
        visit.tab.click("Save");
        for version in [["Original", "red"], ["Theirs", "blue"], ["Yours", "green"]] {
            visit.tab.see(".versions .card", &version);
        }
        visit.tab.press("Enter");
        visit.audit();
        assert_eq!(visit.get("/color"), "blue");

        visit.tab.click("Overwrite theirs");
        visit.tab.see(".toast", &["Saved"]);
        assert_eq!(visit.get("/color"), "green");
        visit.tab.click("Undo");
        visit.tab.see(".toast", &["Undone"]);
        assert_eq!(visit.get("/color"), "blue");
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn a_key_is_created_deleted_and_put_back_from_its_history() {
    visit(1, &[READ_WRITE], |visit| {
        visit.open("keys");
        visit.tab.see("main", &["No keys yet"]);
        visit.start_editing();
        visit.tab.click("New key");
        visit.tab.fill("dialog input", "/banner");
        visit.tab.fill("textarea", "Grüße");
        visit.tab.click("Save");
        visit.tab.click("Delete");
        visit.tab.see("button:disabled", &["Delete this key"]);
        visit.tab.fill("dialog input", "/banner");
        visit.tab.click("Delete this key");
        visit.tab.see("main", &["This key was deleted"]);
        assert_eq!(visit.get("/banner"), "");

        visit.tab.click("History");
        visit.tab.see("tr", &["Deleted"]);
        visit.tab.click("Put back");
        visit.tab.see("dialog ins", &["Grüße"]);
        visit.tab.click("Put back revision 2");
        visit.tab.see("h2", &["Revision 4"]);
        assert_eq!(visit.get("/banner"), "Grüße");
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn undo_restores_a_deleted_key_and_never_overwrites_a_later_change() {
    visit(1, &[READ_WRITE], |visit| {
        visit.put("/color", "red");
        visit.ctl("del /color");
        visit.open("keys?q=/color");
        visit.tab.click("its history");
        visit.tab.click("Undo this change");
        visit.tab.see("dialog ins", &["red"]);
        visit.tab.click("Turn on editing");
        visit.tab.see(".top", &["Editing is on"]);
        visit.audit();
        visit.tab.click("Undo revision 3");
        visit.tab.see("h2", &["Revision 4"]);
        assert_eq!(visit.get("/color"), "red");

        visit.put("/color", "green");
        visit.tab.click("History");
        visit.tab.see("tr", &["red → green"]);
        visit.tab.click("Undo this change");
        visit.put("/color", "blue");
        visit.tab.see("tr", &["green → blue"]);
        visit.tab.click("Undo revision 5");
        visit.tab.see("dialog", &["Nothing was written"]);
        assert_eq!(visit.get("/color"), "blue");
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn a_value_is_edited_around_its_masked_field() {
    visit(1, &[READ_WRITE], |visit| {
        visit.put("/db", r#"{"pool":3,"password":"swordfish"}"#);
        visit.open("key?k=/db");
        visit.start_editing();
        visit.tab.click("Edit");
        let text = visit
            .tab
            .wait_for("document.querySelector('textarea')?.value.replace('3', '5')");
        visit.tab.fill("textarea", text.as_str().expect("a text"));
        visit.tab.click("Review changes");
        visit.tab.see(".diff tr", &["pool", "3", "5"]);
        visit.tab.click("Save");
        visit.tab.see(".toast", &["Saved"]);
        assert_eq!(visit.get("/db"), r#"{"pool":5,"password":"swordfish"}"#);
        assert!(!visit.tab.responses().contains("swordfish"));
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn the_backups_page_has_a_timeline() {
    let scratch = Member::new("console-target");
    let target = format!("--backup-target=file://{}", scratch.dir.display());
    visit(1, &[&target, "--backup-log-interval=1s"], |visit| {
        visit.put("/a", "1");
        visit.open("backups");
        visit.tab.see("tr", &["Verified", "m0"]);
        visit
            .tab
            .see(".card:has(.timeline .span)", &["Any second from", "to now"]);
        visit.audit();
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn the_address_of_the_member_leads_to_the_console() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "console", &[Program::Mainstay("3.7")], &[]);
    let mut tab = browser::start();
    tab.open(&cluster.endpoint(0));
    tab.see("tr", &["m0", "Leader"]);
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn markup_in_keys_and_values_appears_as_text() {
    const MARKUP: &str = "<img/src='x'/onerror='ran=1'><script>ran=1</script>";
    visit(1, &[], |visit| {
        visit.put(MARKUP, "first");
        visit.put(MARKUP, MARKUP);
        let (value, compare) = (format!("key?k={MARKUP}"), format!("key?k={MARKUP}&tab=compare"));
        let views = [
            ("keys?sep=", ".entry"),
            ("keys?in=values&q=script", "small"),
            (&value, "pre"),
            (&compare, "ins"),
            ("watch?from=1", "td a"),
        ];
        for (view, selector) in views {
            visit.open(view);
            visit.tab.see(selector, &[MARKUP]);
            assert_eq!(
                visit
                    .tab
                    .eval("'ran' in window || !!document.querySelector('main img, main script')"),
                false
            );
        }
    });
}

/// Serves an empty page on another port, and returns its URL.
fn other_site() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .find(String::is_empty);
            let _ =
                stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<h1>Another site</h1>");
        }
    });
    url
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn another_site_can_neither_change_a_key_nor_show_the_console_in_a_frame() {
    visit(1, &[READ_WRITE], |visit| {
        let home = visit.home();
        // Give the attacking page a valid editing token, so that only the server's origin check can stop its request.
        let editing = Console::new(visit.cluster.members[0].client_port()).ok("editing", json!({"on": true}));
        let request = json!({
            "method": "POST",
            "headers": {"Content-Type": "application/json", "X-Mainstay-Console": "1", "X-Mainstay-Editing": editing["token"]},
            "body": r#"{"key": "/a", "expected": 0, "text": "written"}"#,
        });
        let save = format!(
            "Promise.allSettled(['cors', 'no-cors'].map(mode => fetch('{home}api/save', {{...{request}, mode}})))"
        );
        let mut attacker = browser::start();
        attacker.open(&other_site());
        attacker.see("h1", &["Another site"]);
        attacker.eval(&save);
        assert_eq!(visit.get("/a"), "");

        attacker.eval(&format!(
            "document.body.innerHTML = '<iframe src={home}></iframe>'"
        ));
        conformance::eventually("the browser refuses the frame", || {
            attacker.eval("0");
            attacker
                .errors()
                .concat()
                .contains("frame-ancestors")
                .then_some(())
        });

        visit.open("keys");
        visit.tab.see("h1", &["Keys"]);
        visit.tab.eval(&save);
        assert_eq!(
            visit.get("/a"),
            "written",
            "the same request works from the console"
        );
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn watch_shows_each_event_once_after_a_lost_connection_and_a_pause() {
    visit(1, &[], |visit| {
        visit.open("watch?prefix=/app/");
        visit.tab.see("main", &["No changes yet"]);
        visit.put("/app/1", "v");
        visit.tab.see("tr", &["/app/1"]);
        visit.tab.set_offline(true);
        visit.tab.see("[role=alert]", &["is not responding"]);
        for key in ["/app/2", "/other", "/app/3"] {
            visit.put(key, "v");
        }
        visit.tab.set_offline(false);
        visit.tab.see("tr", &["/app/3"]);
        visit.tab.press("p");
        visit.put("/app/4", "v");
        visit.tab.see(".card header", &["3 events", "1 new"]);
        visit.tab.press("p");
        visit.tab.see("tr", &["/app/4"]);
        let keys = visit
            .tab
            .eval("[...document.querySelectorAll('td a')].map(a => a.innerText)");
        assert_eq!(keys, json!(["/app/4", "/app/3", "/app/2", "/app/1"]));
    });
}

/// Presses `key` until the element with this text has the focus, then presses Enter. The focus indicator must be
/// visible after every step.
fn choose(tab: &mut dyn Browser, key: &str, text: &str) {
    for _ in 0..30 {
        tab.press(key);
        let focus = tab.eval(
            "{ const e = document.activeElement, box = e.getBoundingClientRect();
               const isOnTop = e.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2));
               [e.innerText.trim(), isOnTop && getComputedStyle(e).outlineStyle === 'solid'] }",
        );
        assert_eq!(focus[1], true, "the focus on {} is not visible", focus[0]);
        if focus[0] == text {
            return tab.press("Enter");
        }
    }
    panic!("{key} does not reach {text}");
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn the_keyboard_alone_finds_a_key_compares_revisions_and_returns() {
    visit(1, &[], |visit| {
        visit.put("/app/config", r#"{"replicas":3}"#);
        visit.put("/app/config", r#"{"replicas":5}"#);
        visit.open("");
        visit.tab.see("tr", &["m0"]);
        visit.tab.press("/");
        visit.tab.type_text("onfi");
        visit.tab.see("dialog", &["/app/config"]);
        visit.audit();
        let tab = &mut *visit.tab;
        choose(tab, "ArrowDown", "/app/config");
        tab.see("h2", &["Revision 3"]);
        tab.press("[");
        tab.see("pre", &[r#""replicas": 3"#]);
        choose(tab, "Tab", "Compare");
        tab.see(".diff tr", &["replicas", "3", "5"]);
        tab.press("Escape");
        tab.see(".entry", &["config"]);
        tab.press("g");
        tab.press("o");
        tab.see("tr", &["m0"]);
    });
}

#[test]
#[ignore = "needs a browser: run `cargo xtask interop browser::`"]
fn a_copied_address_opens_the_same_view_in_another_browser_after_sign_in() {
    visit(1, &[], |visit| {
        // The second key contains characters that need escaping, so its URL uses base64.
        let keys = [
            ("/payroll//../a&b=#%+é", "/payroll//../a&b=#%+é"),
            ("/payroll/\u{202e}\x01", r"/payroll/\u{202e}\x01"),
        ];
        let addresses = keys.map(|(key, shown)| {
            visit.put(key, "before");
            visit.put(key, "after");
            visit.open("keys?q=payroll");
            visit.tab.click(shown);
            visit.tab.click("Compare");
            visit.tab.see("ins", &["after"]);
            (visit.tab.eval("location.href"), shown)
        });
        visit.enable_auth();
        let mut other = browser::start();
        for (address, shown) in addresses {
            other.open(address.as_str().expect("a URL"));
            sign_in(&mut *other, "root", "open-sesame");
            other.see("main:has(ins)", &[shown, "before", "after"]);
            other.click("Sign out");
            other.see("h1", &["Sign in"]);
        }
        assert!(!other.requests().concat().contains("payroll"));
        assert!(!visit.cluster.server(0).log().contains("payroll"));
    });
}
