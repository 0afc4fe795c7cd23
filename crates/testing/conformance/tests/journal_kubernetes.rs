//! Moves a real Kubernetes API server from kine to a journal, in the way that the migration guide describes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use conformance::journal::Database;
use conformance::{Harness, Member, Program, eventually, free_port, run};
use serde_json::{Value, json};

const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/shop/widgets";

#[test]
#[ignore = "needs PostgreSQL, kine, kube-apiserver, curl and openssl"]
fn an_api_server_moves_from_kine_with_every_resource_version() {
    let database = Database::start(2);
    let (harness, postgres) = (&database.harness, &database.postgres);
    let (kine, members) = (Member::new("kine"), [1, 2, 3].map(|_| Member::new("after-kine")));
    postgres
        .sql(0, "CREATE SCHEMA kine AUTHORIZATION mainstay")
        .expect("a schema for kine");
    let kine_process = Process::start(
        Command::new(harness.peers.join("kine")).args([
            format!("--listen-address=127.0.0.1:{}", kine.client_port()),
            format!(
                "--endpoint={}?sslmode=disable&search_path=kine",
                postgres.url_of(&[0])
            ),
            "--metrics-bind-address=0".to_owned(),
        ]),
        &kine.dir.join("log"),
    );
    let mut api = ApiServer::start_on_kine(&kine);
    let outdated = api.create_objects();

    // The API server's own controllers may still be writing, so we repeat until the list is of kine's final state.
    let (before, revision) = eventually("the API server stops writing", || {
        let (revision, objects) = (revision_of(harness, &kine), api.objects());
        api.process.stop();
        if revision_of(harness, &kine) == revision {
            return Some((objects, revision));
        }
        api = ApiServer::start_on_kine(&kine);
        None
    });
    assert!(
        before.len() > 700 && before.contains_key(&format!("{WIDGETS}/one")),
        "{:?}",
        before.keys()
    );

    database.ok(&format!(
        "snapshot save --from-kine --endpoints={} kine.db",
        kine.endpoint()
    ));
    database.ok("journal import kine.db");
    drop(kine_process);
    let _servers = members
        .each_ref()
        .map(|member| member.start(harness, Program::Mainstay(""), &[]));
    let api = ApiServer::start_with(
        &kine.dir,
        &members.each_ref().map(Member::endpoint).join(","),
        &[],
    );

    let after = api.objects();
    assert_eq!(Vec::from_iter(after.keys()), Vec::from_iter(before.keys()));
    for (path, object) in &before {
        assert_eq!(&after[path], object, "{path}");
    }
    // Controllers go on with the versions that they remember, and events still expire.
    let path = format!("{CONFIG_MAPS}/changed");
    assert_eq!(api.send("PUT", &path, &outdated)["reason"], "Conflict");
    let mut object = before[&path].clone();
    object["data"]["step"] = json!("3");
    let updated = api.write("PUT", &path, &object);
    assert!(version(&updated) > revision, "{updated}");
    let event = api.get(&format!(
        "{CONFIG_MAPS}?watch&timeoutSeconds=1&resourceVersion={revision}"
    ));
    assert_eq!(event, json!({"type": "MODIFIED", "object": updated}));
    let stored = members[0].ctl(harness, &["get", "/registry/events/shop/opened", "-w=json"]);
    assert!(stored.contains("\"lease\":"), "{stored}");
}

pub(crate) fn version(object: &Value) -> i64 {
    let text = object["metadata"]["resourceVersion"].as_str();
    text.and_then(|text| text.parse().ok())
        .expect("a resourceVersion")
}

fn revision_of(harness: &Harness, store: &Member) -> i64 {
    let response: Value =
        serde_json::from_str(&store.ctl(harness, &["get", "/none", "-w=json"])).expect("JSON");
    response["header"]["revision"].as_i64().expect("a revision")
}

/// Dropping it kills the process.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command, log: &Path) -> Process {
        let child = command.stderr(File::create(log).expect("a log file")).spawn();
        Process(child.unwrap_or_else(|error| panic!("{}: {error}", command.get_program().display())))
    }

    fn stop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

pub(crate) struct ApiServer {
    process: Process,
    dir: PathBuf,
    pub(crate) port: u16,
}

impl ApiServer {
    fn start_on_kine(kine: &Member) -> ApiServer {
        // With this feature, updates and deletions have no else branch, and kine 0.17 refuses them.
        let flag = "--feature-gates=ConsistentGetFromCache=false";
        ApiServer::start_with(&kine.dir, &kine.endpoint(), &[flag])
    }

    pub(crate) fn start_with(dir: &Path, endpoints: &str, flags: &[&str]) -> ApiServer {
        let key = dir.join("key.pem");
        if !key.exists() {
            let (is_made, output) = run(
                Path::new("openssl"),
                &["genrsa", "-out", &key.to_string_lossy(), "2048"],
            );
            assert!(is_made, "{output}");
            fs::write(dir.join("tokens"), "secret,admin,1,system:masters\n").expect("a token file");
        }
        let port = free_port();
        let mut command = Command::new("kube-apiserver");
        command.current_dir(dir).args(flags).args([
            &format!("--etcd-servers={endpoints}"),
            &format!("--secure-port={port}"),
            "--bind-address=127.0.0.1",
            "--advertise-address=192.0.2.1",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://example.com",
            "--service-account-key-file=key.pem",
            "--service-account-signing-key-file=key.pem",
            "--service-cluster-ip-range=10.0.0.0/24",
            // These would keep rewriting objects that describe the running process.
            "--endpoint-reconciler-type=none",
            "--feature-gates=APIServerIdentity=false,UnknownVersionInteroperabilityProxy=false",
        ]);
        let mut api = ApiServer {
            process: Process::start(&mut command, &dir.join(format!("apiserver-{port}.log"))),
            dir: dir.to_owned(),
            port,
        };
        eventually("the API server is ready", || {
            assert!(
                matches!(api.process.0.try_wait(), Ok(None)),
                "the API server has exited"
            );
            (api.curl(&[], "/readyz") == b"ok").then_some(())
        });
        api
    }

    /// Adds to the objects that the API server creates by itself. Returns an object that has since been updated.
    fn create_objects(&self) -> Value {
        let named = |name: &str| json!({"metadata": {"name": name}});
        self.write("POST", "/api/v1/namespaces", &named("shop"));
        let outdated = self.write("POST", CONFIG_MAPS, &named("changed"));
        let mut changed = outdated.clone();
        changed["data"] = json!({"step": "2"});
        self.write("PUT", &format!("{CONFIG_MAPS}/changed"), &changed);
        for name in ["deleted", "recreated"] {
            self.write("POST", CONFIG_MAPS, &named(name));
            assert_eq!(
                self.send("DELETE", &format!("{CONFIG_MAPS}/{name}"), &json!({}))["status"],
                "Success"
            );
        }
        self.write("POST", CONFIG_MAPS, &named("recreated"));
        // Enough objects that the copy needs several pages.
        self.create_many(CONFIG_MAPS, &json!({"metadata": {"generateName": "many-"}}), 600);
        let event = json!({"metadata": {"name": "opened"}, "involvedObject": {"namespace": "shop"}});
        self.write("POST", "/api/v1/namespaces/shop/events", &event);
        let definition = json!({"metadata": {"name": "widgets.example.com"}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                          "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
        self.write(
            "POST",
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            &definition,
        );
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "one"}});
        eventually("the custom resource is served", || {
            (self.send("POST", WIDGETS, &widget)["kind"] == "Widget").then_some(())
        });
        outdated
    }

    /// Every object of every resource that can be watched, by its path.
    fn objects(&self) -> BTreeMap<String, Value> {
        let list = |value: &Value| {
            value
                .as_array()
                .cloned()
                .unwrap_or_else(|| panic!("not a list: {value}"))
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let groups = eventually("the custom resource is discovered", || {
            Some(list(&self.get("/apis")["groups"]))
                .filter(|all| all.iter().any(|it| it["name"] == "example.com"))
        });
        let versions = groups
            .iter()
            .map(|group| text(&group["preferredVersion"]["groupVersion"]));
        let mut objects = BTreeMap::new();
        for group in versions
            .map(|version| format!("/apis/{version}"))
            .chain(["/api/v1".to_owned()])
        {
            let resources = list(&self.get(&group)["resources"]).into_iter();
            for resource in resources.filter(|resource| list(&resource["verbs"]).contains(&json!("watch"))) {
                let resource = text(&resource["name"]);
                // The API server asks clients to retry while it fills a resource's cache.
                let items = eventually(&resource, || {
                    self.get(&format!("{group}/{resource}")).get("items").cloned()
                });
                for object in list(&items) {
                    assert!(version(&object) > 0);
                    let name = text(&object["metadata"]["name"]);
                    let path = match object["metadata"]["namespace"].as_str() {
                        Some(namespace) => format!("{group}/namespaces/{namespace}/{resource}/{name}"),
                        None => format!("{group}/{resource}/{name}"),
                    };
                    objects.insert(path, object);
                }
            }
        }
        objects
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        serde_json::from_slice(&self.curl(&[], path)).unwrap_or_default()
    }

    pub(crate) fn metrics(&self) -> String {
        String::from_utf8(self.curl(&[], "/metrics")).expect("text")
    }

    pub(crate) fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        let response = self.curl(&["--request", method, "--json", &self.body_file(body)], path);
        serde_json::from_slice(&response).unwrap_or_default()
    }

    /// Tries to create `count` objects from a body that has a `generateName`. They share one connection, since starting
    /// curl costs more than a request does.
    pub(crate) fn create_many(&self, path: &str, body: &Value, count: u64) {
        // curl expands the range into one request each.
        self.curl(
            &["--json", &self.body_file(body)],
            &format!("{path}?fieldManager=[1-{count}]"),
        );
    }

    /// Saves a body and returns curl's argument for it, because a large object doesn't fit on the command line.
    fn body_file(&self, body: &Value) -> String {
        let file = self.dir.join(format!("body-{:?}", std::thread::current().id()));
        fs::write(&file, body.to_string()).expect("a file");
        format!("@{}", file.display())
    }

    /// Like [`ApiServer::send`], for a request that must return the stored object.
    pub(crate) fn write(&self, method: &str, path: &str, body: &Value) -> Value {
        let response = self.send(method, path, body);
        assert!(
            response["metadata"]["uid"].is_string(),
            "{method} {path}: {response}"
        );
        response
    }

    fn curl(&self, flags: &[&str], path: &str) -> Vec<u8> {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--insecure",
            "--noproxy",
            "*",
            "--oauth2-bearer",
            "secret",
        ]);
        let url = format!("https://127.0.0.1:{}{path}", self.port);
        curl.args(flags).arg(url).output().expect("curl runs").stdout
    }
}
