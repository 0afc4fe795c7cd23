//! Runs Kubernetes' storage tests and integration tests against the built binary.
//!
//! The integration tests start whichever `etcd` is on the `PATH`, so we run them as they are. The storage tests normally
//! embed etcd in their own process. We copy their Go module, replace its test server with
//! `interop/kubernetes/testserver`, which starts that `etcd` too, and add one test of `mainstay recover`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::go_tests::Runner;
use crate::peers::{self, go, module_folder};
use crate::stand_in::StandIn;
use crate::suites::Options;
use crate::{interop, output, root, run, target};

const STORAGE_MODULE: &str = "k8s.io/apiserver";

/// The packages that store, cache and serve objects. The last one also tests TLS.
const STORAGE: Suite = Suite {
    prefix: "k8s.io/apiserver/pkg/",
    packages: &[
        "storage/etcd3/...",
        "storage/cacher/...",
        "registry/generic/registry/...",
        "storage/storagebackend/factory/...",
    ],
};

const INTEGRATION: Suite = Suite {
    prefix: "k8s.io/kubernetes/test/integration/",
    packages: &[
        "apiserver/...",
        "controlplane/...",
        "garbagecollector",
        "etcd",
        "storageversionmigrator",
    ],
};

/// The check of linearizability and watches, and that of every resource's keys and formats.
const QUICK_INTEGRATION: Suite = Suite {
    packages: &["apiserver/storage", "etcd"],
    ..INTEGRATION
};

/// Storage tests whose names begin like this spend most of their time waiting for timeouts. `--quick` skips them.
const WAITING: [&str; 9] = [
    "TestConsistencyCheckerDigestMatches",
    "TestCacherNoLeakWithMultipleWatchers",
    "TestCacherSend",
    "TestWaitUntilWatchCacheFresh",
    "TestBookmark",
    "TestEmptyWatchEventCache",
    "TestDispatchEventWillNotBe",
    "TestGuaranteedUpdateWithTTL",
    "TestCreateWithTTL",
];

/// The tests that never run. Each line is `PACKAGE.FUNCTION: REASON`.
const LEFT_OUT: &str = "interop/kubernetes/left-out";

/// The time limit of one test. Some start dozens of API servers, one after another.
const TEST_SECONDS_MAX: u64 = 1800;

/// A set of Go packages with tests.
struct Suite {
    /// The common part of their import paths.
    prefix: &'static str,
    packages: &'static [&'static str],
}

/// A test function.
struct Test {
    /// Without the suite's prefix.
    package: String,
    function: String,
    /// The directory of the package's sources, in which the test expects to run.
    folder: PathBuf,
    program: PathBuf,
}

/// Runs the storage tests against `server`, which may be etcd or Mainstay.
pub fn test_storage(server: &Path, options: &Options) -> Result<(), String> {
    let tests = STORAGE.build(&copy_module()?, options)?;
    if options.build_only {
        return objects().map(drop);
    }
    run_tests(tests, server, options)?;
    if is_raft_member(options) && options.tests.is_empty() {
        test_decoder(options.quick)?;
    }
    Ok(())
}

/// Runs the integration tests against `server`, which may be etcd or Mainstay.
pub fn test_integration(server: &Path, options: &Options) -> Result<(), String> {
    let suite = if options.quick {
        QUICK_INTEGRATION
    } else {
        INTEGRATION
    };
    let ours = root().join("interop/kubernetes");
    let mut tests = suite.build(&ours, options)?;
    if options.build_only {
        return Ok(());
    }

    // The tests expect to run in Kubernetes' repository, where the sample objects are in a folder that the module lacks.
    let temporary = tempfile::tempdir().map_err(|error| error.to_string())?;
    let repository = temporary.path().join("kubernetes");
    peers::copy_sources(&module_folder(&ours, "k8s.io/kubernetes")?, &repository)?;
    peers::copy_sources(&objects()?, &repository.join("staging/src/k8s.io/api"))?;
    for test in &mut tests {
        test.folder = repository.join("test/integration").join(&test.package);
    }
    run_tests(tests, server, options)
}

fn is_raft_member(options: &Options) -> bool {
    options.etcd.is_none() && !options.journal
}

impl Suite {
    /// Builds the test programs within a Go module, and returns their tests, or those that the command line names.
    fn build(&self, module: &Path, options: &Options) -> Result<Vec<Test>, String> {
        let listed = output(
            go(module, "list").arg("-f={{.ImportPath}} {{.Dir}}").args(
                self.packages
                    .iter()
                    .map(|package| [self.prefix, package].concat()),
            ),
        )?;
        let mut tests = Vec::new();
        for (import_path, folder) in listed.lines().filter_map(|line| line.split_once(' ')) {
            let package = import_path.trim_start_matches(self.prefix);
            let program = peers::directory().join(format!("kubernetes/tests/{package}.test"));
            let mut chosen =
                Vec::from_iter(
                    test_functions(Path::new(folder))?
                        .into_iter()
                        .map(|function| Test {
                            package: package.to_owned(),
                            function,
                            folder: folder.into(),
                            program: program.clone(),
                        }),
                );
            chosen.retain(|test| {
                options.tests.is_empty() || options.tests.iter().any(|name| test.is_named(name))
            });
            // Steps of `verify` run side by side, so they mustn't replace each other's programs.
            let is_provided = std::env::var_os("MAINSTAY_PEERS").is_some() && !options.build_only;
            if !chosen.is_empty() && !is_provided {
                eprintln!("building {} ...", program.display());
                run(go(module, "test")
                    .args(["-c", "-vet=off", "-o"])
                    .arg(program)
                    .arg(import_path))?;
            }
            tests.append(&mut chosen);
        }
        match options
            .tests
            .iter()
            .find(|name| !tests.iter().any(|test| test.is_named(name)))
        {
            Some(name) => Err(format!("this suite has no test or package named {name}")),
            None => Ok(tests),
        }
    }
}

/// The test functions in a folder. We read the sources, since a test program starts etcd even to list its tests.
fn test_functions(folder: &Path) -> Result<Vec<String>, String> {
    let failed = |error| format!("{}: {error}", folder.display());
    let mut functions = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if !path.to_string_lossy().ends_with("_test.go") {
            continue;
        }
        for line in fs::read_to_string(path).map_err(failed)?.lines() {
            if let Some(declaration) = line.strip_prefix("func ")
                && let Some((name, _)) = declaration.split_once('(')
                && name.starts_with("Test")
                && name != "TestMain"
            {
                functions.push(name.to_owned());
            }
        }
    }
    functions.sort();
    Ok(functions)
}

impl Test {
    fn name(&self) -> String {
        format!("{}.{}", self.package, self.function)
    }

    fn is_named(&self, name: &str) -> bool {
        name == self.package || name == self.function || name == self.name()
    }

    /// Why this run leaves the test out, if it does. `list` is the text of [`LEFT_OUT`].
    fn reason_to_leave_out<'a>(&self, list: &'a str, options: &Options) -> Option<&'a str> {
        if !options.tests.is_empty() {
            return None;
        }
        if options.quick && WAITING.iter().any(|start| self.function.starts_with(start)) {
            return Some("not in the quick form");
        }
        let start = format!("{}: ", self.name());
        list.lines().find_map(|line| line.strip_prefix(&start))
    }
}

fn run_tests(tests: Vec<Test>, server: &Path, options: &Options) -> Result<(), String> {
    let list = fs::read_to_string(root().join(LEFT_OUT)).map_err(|error| format!("{LEFT_OUT}: {error}"))?;
    let mut chosen = Vec::new();
    let mut left_out = Vec::new();
    for test in tests {
        match test.reason_to_leave_out(&list, options) {
            Some(reason) => left_out.push(format!("{}: {reason}", test.name())),
            None => chosen.push(test),
        }
    }

    let etcd = StandIn::new(server, options.journal)?;
    let runner = Runner::new(&options.directory(), options.jobs)?;
    runner.link("etcd", &etcd.program)?;
    let results = runner.in_parallel(&chosen, |test| {
        runner.run(&test.program, &test.name(), TEST_SECONDS_MAX, |command, _| {
            command
                .current_dir(&test.folder)
                // Kubernetes' own scripts switch this check on.
                .env("KUBE_CACHE_MUTATION_DETECTOR", "true")
                // With fewer garbage collections, the API servers start sooner.
                .env("GOGC", "400")
                // The integration tests would otherwise write to any etcd that they find at the default address.
                .env("KUBE_INTEGRATION_ETCD_URL", "http://127.0.0.1:0");
            if is_raft_member(options) {
                command.env("RECOVERING_PROGRAM", server);
            }
            Ok(())
        })
    });
    runner.conclude(&results, &left_out)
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
    let original = module_folder(&ours, STORAGE_MODULE)?;
    let copy = target().join("kubernetes");
    let stamp = copy.join("copied-from");
    let wanted = original.display().to_string();
    if !fs::read_to_string(&stamp).is_ok_and(|from| from == wanted) {
        peers::copy_sources(&original, &copy)?;
        // This only tests the test server that we replace.
        let _ = fs::remove_file(copy.join("pkg/storage/etcd3/testserver/test_server_test.go"));
        fs::write(&stamp, wanted).map_err(|error| format!("{}: {error}", stamp.display()))?;
    }
    let server = copy.join("pkg/storage/etcd3/testserver/test_server.go");
    if !server.exists() {
        return Err(format!(
            "{STORAGE_MODULE} no longer has the file {}",
            server.display()
        ));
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
