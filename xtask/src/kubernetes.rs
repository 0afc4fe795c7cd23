//! Runs the Kubernetes API server's storage tests against the built binary.
//!
//! These tests normally embed etcd in their own process. We copy the Go module and replace its test server package with
//! `interop/kubernetes/testserver`, which starts an external program instead. The only other change is one added
//! recovery test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::peers::{go, module_folder};
use crate::stand_in::StandIn;
use crate::suites::Options;
use crate::{interop, root, run, target};

const MODULE: &str = "k8s.io/apiserver";

/// The packages that store, cache and serve objects. The last one also tests TLS.
const PACKAGES: [&str; 4] = [
    "./pkg/storage/etcd3/...",
    "./pkg/storage/cacher/...",
    "./pkg/registry/generic/registry/...",
    "./pkg/storage/storagebackend/factory/...",
];

/// Tests of the watch cache that spend most of their time waiting for timeouts. `--quick` skips them.
const WAITING: &str = "^(TestConsistencyCheckerDigestMatches|TestCacher(NoLeakWithMultipleWatchers|Sends?.*)|\
TestWaitUntilWatchCacheFresh.*|TestBookmark.*|TestEmptyWatchEventCache|TestDispatchEventWillNotBe.*|\
TestGuaranteedUpdateWithTTL|TestCreateWithTTL)$";

/// Runs Kubernetes' storage tests against `server`, which may be etcd or Mainstay.
pub fn run_all(server: &Path, options: &Options) -> Result<(), String> {
    let mut command = go(&copy_module()?, "test");
    command
        .args(PACKAGES)
        .args(["-count=1", "-timeout=20m", "-vet=off"])
        // Turn off Go workspaces, so that dependency versions come only from the module's own go.mod.
        .env("GOWORK", "off");
    if options.build_only {
        objects()?;
        return run(command.arg("-exec=true"));
    }
    if !options.tests.is_empty() {
        command.arg(format!("-run=^({})$", options.tests.join("|")));
    } else if options.quick {
        command.arg(format!("-skip={WAITING}"));
    }
    let etcd = StandIn::new(server, options.journal)?;
    let is_raft_member = options.etcd.is_none() && !options.journal;
    run(command
        .env("ETCD_PROGRAM", &etcd.program)
        .env("ETCD_PROGRAM_CAN_RECOVER", is_raft_member.to_string()))
    .map_err(|error| format!("Kubernetes' storage tests at {}: {error}", server.display()))?;
    match is_raft_member && options.tests.is_empty() {
        true => test_decoder(options.quick),
        false => Ok(()),
    }
}

/// The module k8s.io/api, which has a sample of every kind of object.
fn objects() -> Result<PathBuf, String> {
    module_folder(&root().join("interop/kubernetes"), "k8s.io/api")
}

/// Tests the console's decoder on every kind of object. With `quick`, it tries fewer random inputs.
fn test_decoder(quick: bool) -> Result<(), String> {
    let tests = ["all_kinds_decode_to_their_json", "random_input_never_panics"];
    let cargo_test = || {
        let mut command = Command::new("cargo");
        command.args(["test", "--lib", "--", "--include-ignored"]);
        command.current_dir(root());
        command
    };
    interop::check_filters(cargo_test(), &tests)?;
    run(cargo_test()
        .args(tests)
        .env("KUBERNETES_API", objects()?)
        .env("VALUES_SEEDS", if quick { "100" } else { "50000" }))
}

/// Copies the Kubernetes Go module and adds our test server to the copy. The copy always has the same path, so that Go
/// rebuilds only what changed.
fn copy_module() -> Result<PathBuf, String> {
    let ours = root().join("interop/kubernetes");
    let original = module_folder(&ours, MODULE)?;
    let copy = target().join("kubernetes");
    let stamp = copy.join("copied-from");
    let wanted = original.display().to_string();
    if !fs::read_to_string(&stamp).is_ok_and(|from| from == wanted) {
        let _ = fs::remove_dir_all(&copy);
        let parent = target();
        fs::create_dir_all(&parent).map_err(|error| format!("{}: {error}", parent.display()))?;
        run(Command::new("cp").arg("-r").arg(&original).arg(&copy))?;
        // Go makes the files of modules read-only.
        run(Command::new("chmod").args(["-R", "u+w"]).arg(&copy))?;
        fs::write(&stamp, wanted).map_err(|error| format!("{}: {error}", stamp.display()))?;
    }
    let server = copy.join("pkg/storage/etcd3/testserver/test_server.go");
    if !server.exists() {
        return Err(format!("{MODULE} no longer has the file {}", server.display()));
    }
    for (name, to) in [
        ("testserver/testserver.go", server),
        (
            "testdata/recovery_test.go",
            copy.join("pkg/storage/etcd3/recovery_test.go"),
        ),
    ] {
        // Another run may be compiling the copy, so we leave it alone unless it is out of date.
        let text = fs::read(ours.join(name)).map_err(|error| format!("{name}: {error}"))?;
        if !fs::read(&to).is_ok_and(|known| known == text) {
            fs::write(&to, text).map_err(|error| format!("{}: {error}", to.display()))?;
        }
    }
    Ok(copy)
}
