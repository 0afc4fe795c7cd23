//! Restores a namespace that a real API server and controller manager have deleted.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use conformance::console::Console;
use conformance::{Harness, Member, eventually};
use serde_json::{Value, json};

use crate::backup::{ONCE, OURS};
use crate::command_line::Shell;
use crate::journal_kubernetes::{ApiServer, Process};

const SHOP: &str = "/api/v1/namespaces/shop";
const BANK: &str = "/api/v1/namespaces/bank";
const APPS: &str = "/apis/apps/v1/namespaces/shop";

/// How long the restored objects must last. This covers several rounds of the namespace controller and the garbage
/// collector.
const PROBATION: Duration = Duration::from_secs(120);

/// What `undo` can only find out by decoding the objects.
const WARNINGS: [&str; 3] = [
    "NodePort 30080, which now belongs to bank/web",
    "volume disk of the claim data is gone",
    "pod hold had no controller",
];

/// How the API server stores objects.
#[derive(Clone, Copy)]
enum Storage {
    /// Nothing is compressed, and Secrets are encrypted.
    Plain,
    /// Everything is compressed, and ConfigMaps are also encrypted. Only our masking hides a Secret.
    Compressed,
    /// Everything is compressed and then encrypted.
    Encrypted,
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, curl and openssl"]
fn a_namespace_comes_back_from_the_history_and_stays() {
    restore(Storage::Plain, false, &WARNINGS);
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, curl and openssl"]
fn a_compressed_namespace_comes_back_from_the_history_and_stays() {
    restore(Storage::Compressed, false, &WARNINGS);
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, curl and openssl"]
fn a_fully_encrypted_namespace_comes_back_from_the_backups_and_stays() {
    restore(
        Storage::Encrypted,
        true,
        &["from the backups", "couldn't check 2 objects"],
    );
}

fn restore(storage: Storage, compacts: bool, expected: &[&str]) {
    let (harness, member) = (Harness::find(), Member::new("undo-kubernetes"));
    let target = format!("--backup-target=file://{}", member.dir.join("backups").display());
    let _server = member.start(&harness, OURS, &[&target, ONCE, "--backup-log-interval=1s"]);
    let shell = Shell::new(&harness, &member);
    let (api, _controllers) = start_kubernetes(&member, storage);
    let kept = create_objects(&api);
    let uids = || {
        kept.each_ref()
            .map(|path| api.get(path)["metadata"]["uid"].take())
    };
    let pods = || items(&api, &format!("{SHOP}/pods"));
    let (before, old_pods) = (uids(), pods());
    assert!(before.iter().all(Value::is_string), "{before:?}");
    shell.expect("undo --namespace=shop", 1, &["the namespace exists"]);
    check_display(&member, &shell, storage);

    // A pod that is slow to stop holds the termination up, so that the namespace's status is written before the other
    // objects are deleted.
    let hold = format!("{SHOP}/pods/hold");
    let pod = json!({"metadata": {"name": "hold", "finalizers": ["example.com/hold"]},
                     "spec": {"containers": [{"name": "hold", "image": "hold"}]}});
    api.write("POST", &format!("{SHOP}/pods"), &pod);
    api.send("DELETE", SHOP, &json!({}));
    eventually("the termination is held up", || {
        api.get(SHOP)["status"]["conditions"].is_array().then_some(())
    });
    shell.expect(
        "undo --namespace=shop --yes",
        1,
        &[if compacts {
            "no deletion"
        } else {
            "still terminating"
        }],
    );
    let mut released = api.get(&hold);
    released["metadata"]["finalizers"].take();
    api.send("PUT", &hold, &released);
    let is_gone = |path| (api.get(path)["reason"] == "NotFound").then_some(());
    eventually("the namespace is gone", || is_gone(SHOP));
    api.send("DELETE", "/api/v1/persistentvolumes/disk", &json!({}));
    eventually("the volume is gone", || is_gone("/api/v1/persistentvolumes/disk"));
    api.send("DELETE", &format!("{BANK}/configmaps/shop"), &json!({}));
    api.write("POST", &format!("{BANK}/services"), &service());
    if compacts {
        let revision = shell.put("marker=x");
        crate::undo::wait_until_archived(&shell, revision);
        shell.ok(&format!("compaction {revision}"));
    }

    shell.expect(
        "undo --namespace=shop --yes",
        0,
        &[expected, &["pods (", "Done:"]].concat(),
    );
    let restored_at = Instant::now();
    let created_at = |path| {
        let found: Value =
            serde_json::from_str(&shell.ok(&format!("ctl get /registry/{path} -w json"))).expect("JSON");
        found["kvs"][0]["create_revision"].as_i64().expect("a revision")
    };
    let order = [
        "serviceaccounts/shop/default",
        "deployments/shop/web",
        "secrets/shop/adopted",
        "secrets/shop/owned",
        "namespaces/shop",
    ];
    assert!(
        order.map(created_at).is_sorted_by(|a, b| a < b),
        "a controller could have replaced or deleted an object"
    );
    eventually("the API server serves the objects", || {
        (uids() == before).then_some(())
    });
    let new_pods = eventually("there are pods again", || {
        Some(pods()).filter(|pods| pods.len() == 2)
    });
    assert!(new_pods.iter().all(|pod| {
        old_pods
            .iter()
            .all(|old| old["metadata"]["uid"] != pod["metadata"]["uid"])
    }));
    assert_eq!(
        api.get(&format!("{SHOP}/secrets/db"))["data"]["password"],
        "aHVudGVyMg=="
    );
    assert!(is_gone(&format!("{BANK}/configmaps/shop")).is_some());
    shell.expect("undo --namespace=shop --dry-run", 0, &["unchanged"]);
    while restored_at.elapsed() < PROBATION {
        assert_eq!(api.get(SHOP)["status"]["phase"], "Active");
        assert_eq!(uids(), before);
        std::thread::sleep(Duration::from_secs(5));
    }
    assert_eq!(pods().len(), 2);
}

/// Checks what the console, `history` and `top` make of the stored objects.
fn check_display(member: &Member, shell: &Shell, storage: Storage) {
    let encrypted = ("Encrypted by Kubernetes", "ciphertext: ‹masked");
    let expected = match storage {
        Storage::Plain => [("Kubernetes Namespace (v1)", "name: shop"), encrypted],
        Storage::Compressed => [
            ("Kubernetes Namespace (v1), compressed", "name: shop"),
            (
                "Kubernetes Secret (v1), compressed",
                "password: ‹masked, 7 bytes›",
            ),
        ],
        Storage::Encrypted => [encrypted; 2],
    };
    let console = Console::new(member.client_port());
    let keys = ["/registry/namespaces/shop", "/registry/secrets/shop/db"];
    for (key, (label, line)) in keys.into_iter().zip(expected) {
        let page = console.ok("key", json!({"key": key}));
        assert_eq!(page["value"]["label"], label);
        for shown in [page.to_string(), shell.ok(&format!("history {key}"))] {
            assert!(shown.contains(line), "{shown}");
            assert!(
                !shown.contains("hunter") && !shown.contains("aHVudGVy"),
                "{shown}"
            );
        }
    }
    shell.expect("top space --by=namespace", 0, &["shop"]);
}

fn start_kubernetes(member: &Member, storage: Storage) -> (ApiServer, Process) {
    let (algorithm, encrypted) = match storage {
        Storage::Plain => ("None", "secrets"),
        Storage::Compressed => ("Deflate", "configmaps"),
        Storage::Encrypted => ("Deflate", "*.*"),
    };
    let write =
        |file: &str, content: Value| fs::write(member.dir.join(file), content.to_string()).expect("a file");
    let provider = json!({"aescbc": {"keys": [{"name": "one", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}});
    write(
        "encryption.json",
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
               "resources": [{"resources": [encrypted], "providers": [provider]}]}),
    );
    write(
        "compression.json",
        json!({"apiVersion": "apiserver.config.k8s.io/v1alpha1", "kind": "StorageCompressionConfiguration",
               "compressionResources": [{"resources": ["secrets", "*.*"], "algorithm": algorithm, "minSize": 64}]}),
    );
    let api = ApiServer::start_with(
        &member.dir,
        &member.endpoint(),
        &[
            "--encryption-provider-config=encryption.json",
            "--storage-compression-config=compression.json",
            // An API server refuses to compress while it has to stay compatible with 1.37.
            "--min-compatibility-version=1.38",
        ],
    );
    let server = format!("https://127.0.0.1:{}", api.port);
    write(
        "kubeconfig",
        json!({"apiVersion": "v1", "kind": "Config", "current-context": "test",
               "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
               "users": [{"name": "test", "user": {"token": "secret"}}],
               "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}),
    );
    let mut command = Command::new("kube-controller-manager");
    command.args([
        "--kubeconfig=kubeconfig",
        "--leader-elect=false",
        "--secure-port=0",
        "--root-ca-file=apiserver.crt",
    ]);
    let controllers = Process::start(
        command.current_dir(&member.dir),
        &member.dir.join("controllers.log"),
    );
    (api, controllers)
}

fn items(api: &ApiServer, path: &str) -> Vec<Value> {
    api.get(path)["items"].as_array().cloned().unwrap_or_default()
}

fn service() -> Value {
    json!({"metadata": {"name": "web"},
           "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 30080}]}})
}

/// Fills the namespace, and returns the paths of the objects that must come back.
fn create_objects(api: &ApiServer) -> [String; 9] {
    let named = |name: &str| json!({"metadata": {"name": name}});
    for name in ["shop", "bank"] {
        api.write("POST", "/api/v1/namespaces", &named(name));
    }
    api.write("POST", &format!("{BANK}/configmaps"), &named("shop"));
    eventually("the namespace has its default account", || {
        items(api, &format!("{SHOP}/serviceaccounts")).pop()
    });
    let secret = json!({"metadata": {"name": "db"}, "stringData": {"password": "hunter2"}});
    api.write("POST", &format!("{SHOP}/secrets"), &secret);
    api.write("POST", &format!("{SHOP}/services"), &service());
    let volume = json!({"metadata": {"name": "disk"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/data"}}});
    api.write("POST", "/api/v1/persistentvolumes", &volume);
    let claim = json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "disk"}});
    api.write("POST", &format!("{SHOP}/persistentvolumeclaims"), &claim);
    let adopted = format!("{SHOP}/secrets/adopted");
    api.write(
        "POST",
        &format!("{SHOP}/secrets"),
        &json!({"metadata": {"name": "adopted"}}),
    );
    let deployment = json!({"metadata": {"name": "web"}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "web", "image": "web"}]}}}});
    api.write("POST", &format!("{APPS}/deployments"), &deployment);
    let pod = eventually("the Deployment has pods", || {
        Some(items(api, &format!("{SHOP}/pods")))
            .filter(|pods| pods.len() == 2)?
            .pop()
    });
    let uid = api.get(&format!("{APPS}/deployments/web"))["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": uid});
    let owned = |name| json!({"metadata": {"name": name, "ownerReferences": [owner]}});
    api.write("POST", &format!("{SHOP}/secrets"), &owned("owned"));
    api.write("PUT", &adopted, &owned("adopted"));
    let replica_set = pod["metadata"]["ownerReferences"][0]["name"]
        .as_str()
        .expect("an owner");
    [
        SHOP.to_owned(),
        format!("{APPS}/deployments/web"),
        format!("{APPS}/replicasets/{replica_set}"),
        adopted,
        format!("{SHOP}/secrets/db"),
        format!("{SHOP}/secrets/owned"),
        format!("{SHOP}/services/web"),
        format!("{SHOP}/serviceaccounts/default"),
        format!("{SHOP}/persistentvolumeclaims/data"),
    ]
}
