//! The steps of `cargo xtask verify`, and the tools that they need.
//!
//! A step is only repeated when one of its inputs has changed, so when in doubt, name more inputs rather than fewer.
//! Steps start in the order of the table, so a run ends soonest if the long ones come first.

use super::step::Manner::{Alone, Computes, Waits, WaitsOnline};
use super::step::Run::{Ci, Release, Usual};
use super::step::Stage::{Installed, Outside, Own};
use super::step::{Files, Step, Tool, minutes};

const EVERYTHING: Files = ".";
/// What the server is built from. It also embeds some pages of the docs, but only the console shows them.
const PRODUCT: Files = "Cargo.toml Cargo.lock .cargo crates :!crates/testing :!*/tests/* :!*/tests.rs";
/// What the Rust tests are built from.
const CRATES: Files = "Cargo.toml Cargo.lock .cargo crates :!crates/testing/drill";
/// The commands of xtask that run tests.
const RUNNERS: Files =
    "xtask/src :!xtask/src/verify* :!xtask/src/tidy* :!xtask/src/mutants* :!xtask/src/bench/*";
/// The files outside `crates` that the black-box tests read, apart from those that test the docs.
const READ_BY_TESTS: Files =
    "deploy/helm/mainstay/files docs/reference/differences.md packaging/etcd.service";

const ROOT: Tool = Tool {
    name: "root",
    stage: Installed,
    inputs: &[],
    script: "as_root true",
};
const UTILITIES: Tool = Tool {
    name: "utilities",
    stage: Installed,
    inputs: &[],
    script: "
        need ip iproute2
        need curl curl
        need jq jq
        need /usr/bin/time time
        need openssl openssl
        need python3 python3",
};
const AGE: Tool = Tool {
    name: "age",
    stage: Installed,
    inputs: &[],
    script: "need age age; need zstd zstd",
};
/// Debian keeps the server's programs outside of PATH.
const POSTGRES: Tool = Tool {
    name: "postgresql",
    stage: Installed,
    inputs: &[],
    script: r#"
        [ -n "${MAINSTAY_POSTGRES_BIN:-}" ] || compgen -G '/usr/lib/postgresql/*/bin/initdb' ||
            need initdb postgresql"#,
};
const PGBOUNCER: Tool = Tool {
    name: "pgbouncer",
    stage: Installed,
    inputs: &[],
    script: "need pgbouncer pgbouncer",
};
const LANGUAGES: Tool = Tool {
    name: "languages",
    stage: Installed,
    inputs: &[],
    script: "
        need node nodejs
        need npm npm
        need mvn maven openjdk-25-jdk-headless
        # Debian ships the part of Python that creates virtual environments in a package of its own.
        /usr/bin/python3 -c 'import ensurepip' || need ensurepip python3-venv",
};
const BROWSER: Tool = Tool {
    name: "browser",
    stage: Installed,
    inputs: &[],
    script: r#"
        need npm npm
        [ -n "${MAINSTAY_BROWSER:-}" ] || command -v chromium google-chrome ||
            need chromium-headless-shell chromium-headless-shell fonts-dejavu-core"#,
};
const FIREFOX: Tool = Tool {
    name: "firefox",
    stage: Installed,
    inputs: &[],
    script: "need npm npm; need firefox-esr firefox-esr fonts-dejavu-core",
};
const TRAEFIK_AND_COREDNS: Tool = Tool {
    name: "traefik-and-coredns",
    stage: Installed,
    inputs: &[],
    script: "
        need dig bind9-dnsutils
        need_conda traefik traefik=3.7.1
        need_conda coredns coredns=1.8.4",
};
const HELM: Tool = Tool {
    name: "helm",
    stage: Installed,
    inputs: &[],
    script: "need_conda helm kubernetes-helm",
};
const BUILDAH: Tool = Tool {
    name: "buildah",
    stage: Installed,
    inputs: &[],
    script: "need buildah buildah; need skopeo skopeo",
};
const PODMAN: Tool = Tool {
    name: "podman",
    stage: Installed,
    inputs: &[],
    script: "
        need podman podman crun netavark aardvark-dns iptables
        need_conda docker-compose docker-compose",
};
const PROMETHEUS: Tool = Tool {
    name: "prometheus",
    stage: Installed,
    inputs: &[],
    script: "need_prometheus",
};
const SCRIPT_LINTERS: Tool = Tool {
    name: "script-linters",
    stage: Installed,
    inputs: &[],
    script: "need_conda actionlint actionlint; need_conda shellcheck shellcheck",
};
const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    stage: Installed,
    inputs: &[],
    script: "need_conda cargo-deny cargo-deny",
};
const MDBOOK: Tool = Tool {
    name: "mdbook",
    stage: Installed,
    inputs: &[],
    script: "need_conda mdbook mdbook=0.5.2",
};
const PACKAGING: Tool = Tool {
    name: "packaging",
    stage: Installed,
    inputs: &[],
    script: "apt_get update; apt_get install --no-install-recommends $(packaging/dist tools)",
};

const ETCD: Tool = Tool {
    name: "etcd-3.7",
    stage: Outside,
    inputs: &["interop/peers/3.7 interop/tool"],
    script: "build_peers 3.7",
};
const LAST_ETCD: Tool = Tool {
    name: "etcd-3.6",
    stage: Outside,
    inputs: &["interop/peers/3.6"],
    script: "build_peers 3.6",
};
const OTHER_PEERS: Tool = Tool {
    name: "other-peers",
    stage: Outside,
    inputs: &["interop/peers interop/fake-gcs-server interop/h2spec interop/kine"],
    script: "build_peers 3.6 3.5 3.5.12 3.6.5 fake-gcs-server h2spec kine waltool",
};
const OLD_GO_ETCD: Tool = Tool {
    name: "etcd-with-go-1.26",
    stage: Outside,
    inputs: &["interop/peers/3.7"],
    script: r#"
        go=$TARGET/tools/env/go-1.26
        [ -x "$go/bin/go" ] || conda_create "$go" go-nocgo=1.26
        idle env -u GOROOT CGO_ENABLED=0 GOTOOLCHAIN=local "$go/bin/go" build -C interop/peers/3.7 \
            -o "$MAINSTAY_PEERS/3.7-go1.26/etcd" go.etcd.io/etcd/server/v3"#,
};
const NEXT_ETCD: Tool = Tool {
    name: "etcd-3.8",
    stage: Outside,
    inputs: &["interop/peers/3.8"],
    script: "build_peers 3.8",
};
const ETCD_SUITES: Tool = Tool {
    name: "etcd-suites",
    stage: Outside,
    inputs: &[RUNNERS, "interop/suites interop/etcd-on-a-journal"],
    script: "build_peers e2e common",
};
const ROBUSTNESS_SUITE: Tool = Tool {
    name: "robustness-suite",
    stage: Outside,
    inputs: &[RUNNERS, "interop/suites"],
    script: "build_peers robustness",
};
const API_SERVER: Tool = Tool {
    name: "kube-apiserver",
    stage: Outside,
    inputs: &["interop/kubernetes/go.mod"],
    script: "build_peers kubernetes",
};
const STORAGE_TESTS: Tool = Tool {
    name: "kubernetes-storage",
    stage: Outside,
    inputs: &[RUNNERS, "interop/kubernetes interop/etcd-on-a-journal"],
    script: "xtask suites kubernetes-storage --build-only",
};
const INTEGRATION_TESTS: Tool = Tool {
    name: "kubernetes-integration",
    script: "xtask suites kubernetes-integration --build-only",
    ..STORAGE_TESTS
};
const QUICK_INTEGRATION_TESTS: Tool = Tool {
    name: "kubernetes-integration-quick",
    script: "xtask suites kubernetes-integration --quick --build-only",
    ..STORAGE_TESTS
};
const CLIENTS: Tool = Tool {
    name: "clients",
    stage: Outside,
    inputs: &[RUNNERS, "interop/clients interop/etcd-on-a-journal"],
    script: "xtask suites clients --build-only",
};
const VERSION_1_2: Tool = Tool {
    name: "mainstay-1.2.0",
    stage: Outside,
    inputs: &[],
    script: "build_release 1.2.0",
};

const SERVER: Tool = Tool {
    name: "server",
    stage: Own,
    inputs: &[PRODUCT],
    script: r#"cargo build --profile "$PROFILE" --bin mainstay"#,
};
const DRILL: Tool = Tool {
    name: "drill",
    stage: Own,
    inputs: &["crates/testing/drill crates/testing/conformance/src docs/concepts/guarantees.md"],
    script: r#"cargo build --profile "$PROFILE" --bin drill"#,
};
/// What the drill needs for faults of the network, the disk and the clock.
const FAULTS: Tool = Tool {
    name: "faults",
    stage: Installed,
    inputs: &[],
    script: "
        need nft nftables
        need strace strace
        need mkfs.ext4 e2fsprogs
        need xfs_io xfsprogs
        need mkfs.btrfs btrfs-progs
        need faketime faketime",
};
const SIMULATOR: Tool = Tool {
    name: "simulator",
    stage: Own,
    inputs: &[PRODUCT, "crates/testing/sim"],
    script: r#"cargo build --profile "$PROFILE" --bin sim"#,
};
/// Once this has run, no step holds Cargo's lock for longer than a moment.
const TESTS: Tool = Tool {
    name: "tests",
    stage: Own,
    inputs: &[CRATES, RUNNERS],
    script: "cargo test --no-run",
};

/// What most steps leave as it is.
const STEP: Step = Step {
    name: "",
    about: "",
    runs: &[Usual],
    manner: Waits,
    time_limit: minutes(30),
    inputs: &[],
    tools: &[],
    asks_the_world: false,
    script: "",
};

pub const STEPS: &[Step] = &[
    Step {
        name: "tests/black-box",
        about: "the black-box tests that need etcd 3.5 to 3.7, PostgreSQL or an API server",
        manner: Waits,
        time_limit: minutes(90),
        inputs: &[READ_BY_TESTS],
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &OTHER_PEERS, &OLD_GO_ETCD, &POSTGRES, &API_SERVER],
        script: r"
            RUST_TEST_THREADS=6 xtask interop --ignored --skip docs:: --skip the_death_of \
                --skip a_history_is_linearizable_through_failovers",
        ..STEP
    },
    Step {
        name: "tests/cargo",
        about: "`cargo test`, with etcd's tools as the clients",
        manner: Waits,
        time_limit: minutes(60),
        inputs: &[EVERYTHING],
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &OTHER_PEERS],
        script: "RUST_TEST_THREADS=6 cargo test --no-fail-fast",
        ..STEP
    },
    Step {
        name: "drill/regressions",
        about: "the stories that have failed before",
        manner: Waits,
        time_limit: minutes(60),
        tools: &[&SERVER, &DRILL, &UTILITIES, &FAULTS, &ETCD, &POSTGRES],
        script: r#""$BUILT/drill" --regressions --no-shrink"#,
        ..STEP
    },
    Step {
        name: "drill/seeds",
        about: "30 random stories, with repairs",
        manner: Waits,
        time_limit: minutes(45),
        tools: &[&SERVER, &DRILL, &UTILITIES, &FAULTS, &ETCD, &POSTGRES],
        script: r#""$BUILT/drill" --seed 1 --count 30 --only '!plain' --no-shrink"#,
        ..STEP
    },
    // In the usual run, `tests/black-box` and `drill/seeds` do all that the next two steps do.
    Step {
        name: "tests/swaps",
        about: "swaps and mixed clusters with etcd 3.7, and the short tests of a journal",
        runs: &[Ci],
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &POSTGRES],
        script: r"
            xtask interop --ignored --skip of_kubeadm swap::etcd_3_7 cluster:: kill:: \
                joining::mainstay_and_etcd history::a_journal journal:: \
                rolling::clients_do_not_notice_replaced_members_of_3_7 \
                journal_commands::{an_import_fails,mistakes_with_a_database,the_printed_commands}",
        ..STEP
    },
    Step {
        name: "drill/short",
        about: "four short stories, with repairs",
        runs: &[Ci],
        manner: Waits,
        time_limit: minutes(20),
        tools: &[&SERVER, &DRILL, &UTILITIES, &FAULTS, &ETCD, &POSTGRES],
        script: r#""$BUILT/drill" --seed 5 --count 4 --steps 2 --no-shrink"#,
        ..STEP
    },
    Step {
        name: "etcd/cluster",
        about: "etcd's quick tests for clusters",
        runs: &[Ci, Usual],
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &LAST_ETCD],
        script: "xtask suites cluster --quick",
        ..STEP
    },
    Step {
        name: "etcd/member",
        about: "etcd's quick tests for one member",
        runs: &[Ci, Usual],
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES],
        script: "xtask suites member --quick",
        ..STEP
    },
    Step {
        name: "journal/etcd-cluster",
        about: "etcd's tests for clusters, on a journal",
        manner: Waits,
        time_limit: minutes(45),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &POSTGRES],
        script: "xtask suites cluster --journal",
        ..STEP
    },
    Step {
        name: "journal/etcd-member",
        about: "etcd's quick tests for one member, on a journal",
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &POSTGRES],
        script: "xtask suites member --journal --quick",
        ..STEP
    },
    Step {
        name: "journal/kubernetes",
        about: "Kubernetes' quick storage tests, on a journal",
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &STORAGE_TESTS, &POSTGRES],
        script: "xtask suites kubernetes-storage --journal --quick",
        ..STEP
    },
    Step {
        name: "journal/postgresql-18",
        about: "the driver and the members on PostgreSQL 18",
        manner: WaitsOnline,
        time_limit: minutes(45),
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &PGBOUNCER],
        script: r#"
            # Root runs the servers as another user, who may not be able to enter the repository.
            prefix=$(mktemp -d)
            trap 'rm -rf "$prefix"' EXIT
            chmod 755 "$prefix"
            conda_create "$prefix/env" postgresql=18
            export MAINSTAY_POSTGRES_BIN=$prefix/env/bin
            xtask interop --in journal --ignored
            xtask interop journal:: journal_connections:: journal_faults::"#,
        ..STEP
    },
    Step {
        name: "journal/driver",
        about: "the PostgreSQL driver, also behind PgBouncer",
        manner: Waits,
        time_limit: minutes(20),
        tools: &[&TESTS, &POSTGRES, &PGBOUNCER],
        script: "xtask interop --in journal --ignored",
        ..STEP
    },
    Step {
        name: "journal/clients",
        about: "the libraries for Python, Node.js, Java and Rust, on a journal",
        manner: WaitsOnline,
        time_limit: minutes(20),
        tools: &[&SERVER, &LANGUAGES, &CLIENTS, &POSTGRES],
        script: "xtask suites clients --journal",
        ..STEP
    },
    Step {
        name: "kubernetes/storage",
        about: "Kubernetes' quick storage tests, and our decoder for its objects",
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &TESTS, &UTILITIES, &STORAGE_TESTS],
        script: "xtask suites kubernetes-storage --quick",
        ..STEP
    },
    Step {
        name: "kubernetes/integration",
        about: "Kubernetes' tests of linearizability, and of every resource's keys",
        manner: Waits,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &QUICK_INTEGRATION_TESTS],
        script: "xtask suites kubernetes-integration --quick",
        ..STEP
    },
    Step {
        name: "tests/formats",
        about: "our files and our Raft beside bbolt, age and etcd's packages",
        manner: WaitsOnline,
        time_limit: minutes(30),
        tools: &[&TESTS, &ETCD, &OTHER_PEERS, &AGE],
        script: "
            xtask interop --ignored --in bbolt --in wal --in raft --skip model::
            xtask interop --ignored --in lib real_age root_leaves",
        ..STEP
    },
    Step {
        name: "tests/file-systems",
        about: "the flushes per sync on ext4 and XFS, and ten power cuts on each",
        manner: Waits,
        time_limit: minutes(15),
        tools: &[&SERVER, &TESTS, &ROOT, &FAULTS, &ETCD],
        script: r#"as_root unshare --mount "$XTASK" interop file_systems::"#,
        ..STEP
    },
    Step {
        name: "tests/console",
        about: "the console in a browser",
        manner: WaitsOnline,
        time_limit: minutes(20),
        inputs: &["docs/guides docs/runbooks docs/tutorials"],
        tools: &[&SERVER, &TESTS, &BROWSER, &ETCD],
        script: "xtask interop browser::",
        ..STEP
    },
    Step {
        name: "docs/commands",
        about: "the commands in the README and the docs",
        manner: Waits,
        time_limit: minutes(30),
        inputs: &[EVERYTHING],
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &OTHER_PEERS, &POSTGRES, &AGE],
        script: "xtask interop --ignored docs::",
        ..STEP
    },
    Step {
        name: "docs/recipes",
        about: "the recipes in Go, Python and Node.js, under faults",
        manner: WaitsOnline,
        time_limit: minutes(20),
        inputs: &["examples"],
        tools: &[&SERVER, &UTILITIES, &LANGUAGES],
        script: r#"examples/test.py "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "docs/site",
        about: "the documentation site",
        manner: Waits,
        time_limit: minutes(5),
        inputs: &["docs"],
        tools: &[&MDBOOK],
        script: "
            # mdBook succeeds even after a warning, for example about a placeholder that it took for an HTML tag.
            mdbook build docs 2>&1 | awk '{ print } /WARN|ERROR/ { failed = 1 } END { exit failed }'",
        ..STEP
    },
    Step {
        name: "tests/traefik-and-coredns",
        about: "Traefik and CoreDNS",
        manner: Waits,
        time_limit: minutes(10),
        inputs: &["interop/traefik-and-coredns"],
        tools: &[&SERVER, &UTILITIES, &TRAEFIK_AND_COREDNS],
        script: r#"interop/traefik-and-coredns "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "deploy/compose",
        about: "the compose file on Podman, and the dashboard",
        manner: WaitsOnline,
        time_limit: minutes(30),
        inputs: &["deploy packaging Dockerfile docs/guides/compose.md"],
        tools: &[&SERVER, &ROOT, &UTILITIES, &BUILDAH, &PODMAN, &PROMETHEUS],
        script: r#"as_root deploy/tests/compose.py "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "deploy/alerts",
        about: "the alerting rules",
        manner: Waits,
        time_limit: minutes(5),
        inputs: &["deploy"],
        tools: &[&PROMETHEUS],
        script: "promtool test rules deploy/tests/alerts.yaml",
        ..STEP
    },
    Step {
        name: "deploy/chart",
        about: "the Helm chart, without a cluster",
        manner: Waits,
        time_limit: minutes(10),
        inputs: &["deploy Cargo.toml docs/guides/kubernetes.md"],
        tools: &[&HELM, &UTILITIES],
        script: "deploy/tests/chart",
        ..STEP
    },
    Step {
        name: "packages/rehearsal",
        about: "the archive, the Debian package and a rehearsal of the release",
        manner: WaitsOnline,
        time_limit: minutes(20),
        inputs: &["packaging deploy CHANGELOG.md LICENSE"],
        tools: &[&SERVER, &UTILITIES, &BUILDAH, &HELM],
        script: r#"
            packaging/dist quick "$MAINSTAY_BIN"
            packaging/try-release "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "lints/scripts",
        about: "the workflows and the shell scripts",
        manner: Waits,
        time_limit: minutes(5),
        inputs: &[".ci .github packaging interop"],
        tools: &[&SCRIPT_LINTERS],
        script: r"
            actionlint
            shellcheck --external-sources .ci/run xtask/src/verify/lib.sh packaging/{release,try-release} \
                interop/{etcd-on-a-journal,traefik-and-coredns,suites/without-failpoints} \
                interop/lab/{lab,boot,tests/kubeadm}",
        ..STEP
    },
    Step {
        name: "lints/licences",
        about: "the licences and sources of our dependencies",
        manner: WaitsOnline,
        time_limit: minutes(10),
        inputs: &["deny.toml Cargo.lock *Cargo.toml"],
        tools: &[&CARGO_DENY],
        script: "cargo deny --log-level error check licenses bans sources",
        ..STEP
    },
    // These get little processor time while other steps run, so their limits are generous. Those that can use every
    // core come last, when they may have the machine to themselves.
    Step {
        name: "sim/coverage",
        about: "at least 90 seeds, which must reach every coverage goal",
        runs: &[Ci],
        manner: Computes,
        time_limit: minutes(90),
        tools: &[&TESTS],
        script: "idle_tests --in lib all_coverage_goals_are_reached",
        ..STEP
    },
    Step {
        name: "sim/journal",
        about: "500 seeds of a journal",
        manner: Computes,
        time_limit: minutes(90),
        tools: &[&TESTS],
        script: "idle_tests --in lib no_seed_loses_a_write_or_gets_stuck",
        ..STEP
    },
    Step {
        name: "sim/model",
        about: "the model check of Raft's shortcuts",
        manner: Computes,
        time_limit: minutes(90),
        tools: &[&TESTS],
        script: "idle_tests --in raft --ignored model::",
        ..STEP
    },
    Step {
        name: "sim/threads",
        about: "thread schedules",
        manner: Computes,
        time_limit: minutes(90),
        inputs: &[PRODUCT, "xtask/threads"],
        script: r#"cd xtask/threads && idle cargo run --target-dir "$TARGET/threads""#,
        ..STEP
    },
    Step {
        name: "lints/rust",
        about: "formatting, Clippy and the API documentation",
        manner: Computes,
        time_limit: minutes(90),
        inputs: &["Cargo.toml Cargo.lock .cargo rustfmt.toml crates xtask docs/guides/embedding.md"],
        script: r#"
            # In the usual directory, we would keep the other steps waiting for Cargo's lock.
            export CARGO_TARGET_DIR=$TARGET/lints
            idle cargo fmt --all --check
            idle cargo clippy --all-targets -- -D warnings
            RUSTDOCFLAGS="-D warnings" idle cargo doc --no-deps"#,
        ..STEP
    },
    Step {
        name: "sim/seeds",
        about: "500 more seeds, which must reach every coverage goal too",
        manner: Computes,
        time_limit: minutes(90),
        tools: &[&SIMULATOR],
        script: r#"
            # The coverage test may use the seeds up to 400.
            idle "$BUILT/sim" --seed 401 --count 500 |
                awk '{ print } /^all [0-9]+ coverage goals were reached/ { ok = 1 } END { exit !ok }'"#,
        ..STEP
    },
    // These use the default timers, since shorter ones would hide what they look for.
    Step {
        name: "failover/raft",
        about: "the death of each kind of leader in a mixed cluster",
        manner: Alone,
        time_limit: minutes(10),
        tools: &[&SERVER, &TESTS, &ETCD],
        script: "xtask interop a_mixed_cluster_survives_the_death_of",
        ..STEP
    },
    Step {
        name: "drill/control",
        about: "six stories on Mainstay and on etcd, and power cuts that must find missing syncs",
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &DRILL, &ROOT, &UTILITIES, &FAULTS, &ETCD],
        script: r#"
            for file_system in ext4 xfs; do
                story="plain only-etcd no-fsync $file_system: cut-power m1 m2 m3"
                { "$BUILT/drill" --story "$story" --no-shrink || true; } | grep 'destroyed write: .* in no file'
            done
            "$BUILT/drill" --seed 1 --count 6 --only plain --jobs 3 --no-shrink"#,
        ..STEP
    },
    Step {
        name: "failover/robustness",
        about: "etcd's check of linearizability and watches under faults",
        manner: Alone,
        time_limit: minutes(20),
        tools: &[&SERVER, &UTILITIES, &ETCD, &LAST_ETCD, &ROBUSTNESS_SUITE],
        script: "xtask suites robustness",
        ..STEP
    },
    Step {
        name: "failover/journal",
        about: "100 failovers of PostgreSQL with 500 kills, and the expiry of leases",
        manner: Alone,
        time_limit: minutes(60),
        tools: &[&SERVER, &TESTS, &ETCD, &POSTGRES],
        script: r"
            RUST_TEST_THREADS=1 xtask interop --long a_history_is_linearizable_through_failovers \
                the_death_of_the_leader_hardly_extends",
        ..STEP
    },
    Step {
        name: "failover/patroni",
        about: "Patroni with its state in Mainstay, and a journal under Patroni",
        manner: Alone,
        time_limit: minutes(20),
        inputs: &["interop/patroni"],
        tools: &[&SERVER, &LANGUAGES, &POSTGRES, &PGBOUNCER],
        script: r#"interop/patroni "$MAINSTAY_BIN""#,
        ..STEP
    },
    // One of these tests has 15 seconds for more than 50 logins.
    Step {
        name: "journal/etcd-security",
        about: "etcd's tests for TLS and RBAC, on a journal",
        manner: Alone,
        time_limit: minutes(30),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &POSTGRES],
        script: "xtask suites security --journal",
        ..STEP
    },
    // The long campaigns of a release.
    Step {
        name: "long/black-box",
        about: "the long forms of the black-box tests, and etcd's next release",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(240),
        inputs: &[READ_BY_TESTS],
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD, &OTHER_PEERS, &POSTGRES, &API_SERVER, &NEXT_ETCD],
        script: r"
            xtask interop --long --skip docs:: --skip the_death_of --skip a_history_is_linearizable \
                --skip a_member_under_attack --skip catch_up:: --skip a_survivor_keeps_its_wal_tail",
        ..STEP
    },
    // These write so much that the disk stalls for every other test.
    Step {
        name: "long/gigabyte",
        about: "a learner's catch-up and a recovery, each with a gigabyte of data",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(30),
        tools: &[&SERVER, &TESTS, &ETCD],
        script: "RUST_TEST_THREADS=1 xtask interop --long catch_up:: a_survivor_keeps_its_wal_tail",
        ..STEP
    },
    Step {
        name: "long/damage",
        about: "an hour of damage to one member after another",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(90),
        tools: &[&SERVER, &TESTS, &ETCD],
        script: "xtask interop --long a_history_is_linearizable_while",
        ..STEP
    },
    Step {
        name: "long/power-cuts",
        about: "200 power cuts each on ext4 and XFS",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(90),
        tools: &[&SERVER, &TESTS, &ROOT, &FAULTS, &ETCD],
        script: r#"as_root unshare --mount "$XTASK" interop --long file_systems::"#,
        ..STEP
    },
    Step {
        name: "long/drill",
        about: "an hour of fresh stories",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(90),
        tools: &[&SERVER, &DRILL, &UTILITIES, &FAULTS, &ETCD, &POSTGRES],
        script: r#""$BUILT/drill" --minutes 60 --no-shrink"#,
        ..STEP
    },
    Step {
        name: "long/archive",
        about: "an hour of the log archive, with killed members and outages",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(150),
        tools: &[&SERVER, &TESTS, &ETCD, &OTHER_PEERS],
        script: "
            export MAINSTAY_ARCHIVE_MINUTES=60 RUST_TEST_THREADS=8
            xtask interop log_archive::
            xtask interop --in lib random_moments forks::",
        ..STEP
    },
    Step {
        name: "long/replay",
        about: "the time and memory of a restore that replays five million entries",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &TESTS, &UTILITIES, &ETCD],
        script: "MAINSTAY_REPLAY_ENTRIES=5000000 xtask interop long_replay::",
        ..STEP
    },
    Step {
        name: "long/firefox",
        about: "the console in Firefox",
        runs: &[Release],
        manner: WaitsOnline,
        time_limit: minutes(30),
        inputs: &["docs/guides docs/runbooks docs/tutorials"],
        tools: &[&SERVER, &TESTS, &FIREFOX, &ETCD],
        script: "MAINSTAY_BROWSER=firefox-esr RUST_TEST_THREADS=2 xtask interop browser::",
        ..STEP
    },
    Step {
        name: "long/upgrade",
        about: "a rolling upgrade from 1.2.0, and the way back",
        runs: &[Release],
        manner: Waits,
        time_limit: minutes(20),
        tools: &[&SERVER, &TESTS, &ETCD, &VERSION_1_2],
        script: "MAINSTAY_1_2_0=$TARGET/tools/mainstay-1.2.0 xtask interop 1_2_0",
        ..STEP
    },
    Step {
        name: "long/clients",
        about: "the libraries for Python, Node.js, Java and Rust, on etcd and on Mainstay",
        runs: &[Release],
        manner: WaitsOnline,
        time_limit: minutes(30),
        tools: &[&SERVER, &LANGUAGES, &CLIENTS, &ETCD],
        script: "
            # etcd comes first, so that a bug in a test program isn't blamed on Mainstay.
            on_etcd clients
            xtask suites clients",
        ..STEP
    },
    Step {
        name: "long/damaged-files",
        about: "every flipped byte and every cut of a small data directory",
        runs: &[Release],
        manner: Computes,
        time_limit: minutes(240),
        tools: &[&TESTS],
        script: "DAMAGE_STEP=1 idle_tests --in suite damage::",
        ..STEP
    },
    Step {
        name: "long/oracle",
        about: "ten million steps beside etcd's Raft",
        runs: &[Release],
        manner: Computes,
        time_limit: minutes(240),
        tools: &[&TESTS, &ETCD, &LAST_ETCD],
        script: "ORACLE_SEEDS=1000 ORACLE_STEPS=10000 idle_tests --in raft oracle::",
        ..STEP
    },
    Step {
        name: "long/mutants",
        about: "the handwritten mutants",
        runs: &[Release],
        manner: Computes,
        time_limit: minutes(480),
        inputs: &[CRATES, "xtask/src"],
        script: r#"idle env -u MAINSTAY_BIN -u MAINSTAY_PEERS "$XTASK" mutants"#,
        ..STEP
    },
    Step {
        name: "long/attacks",
        about: "two minutes of each attack on a member",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &TESTS, &ETCD],
        script: "xtask interop --long a_member_under_attack",
        ..STEP
    },
    Step {
        name: "long/etcd-member",
        about: "all of etcd's tests for one member",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES],
        script: "xtask suites member",
        ..STEP
    },
    Step {
        name: "long/etcd-security",
        about: "all of etcd's tests for TLS and RBAC",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &LAST_ETCD],
        script: "xtask suites security",
        ..STEP
    },
    Step {
        name: "long/etcd-cluster",
        about: "all of etcd's tests for clusters",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(90),
        tools: &[&SERVER, &UTILITIES, &ETCD, &ETCD_SUITES, &LAST_ETCD],
        script: "xtask suites cluster",
        ..STEP
    },
    Step {
        name: "long/etcd-gofail",
        about: "etcd's tests that need failpoints",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        inputs: &[PRODUCT],
        tools: &[&UTILITIES, &ETCD, &ETCD_SUITES, &ROBUSTNESS_SUITE, &LAST_ETCD],
        script: "xtask suites gofail",
        ..STEP
    },
    Step {
        name: "long/kubernetes-storage",
        about: "all of Kubernetes' storage tests",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&SERVER, &TESTS, &UTILITIES, &STORAGE_TESTS],
        script: "xtask suites kubernetes-storage",
        ..STEP
    },
    Step {
        name: "long/kubernetes-integration",
        about: "Kubernetes' integration tests for the API server and its storage",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(300),
        tools: &[&SERVER, &UTILITIES, &INTEGRATION_TESTS],
        script: "xtask suites kubernetes-integration",
        ..STEP
    },
    // The same suites on etcd, for comparison. A change to the server doesn't repeat them.
    Step {
        name: "control/etcd-member",
        about: "etcd's tests for one member, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&UTILITIES, &ETCD, &ETCD_SUITES, &ROBUSTNESS_SUITE, &LAST_ETCD],
        script: "on_etcd member",
        ..STEP
    },
    Step {
        name: "control/etcd-security",
        about: "etcd's tests for TLS and RBAC, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&UTILITIES, &ETCD, &ETCD_SUITES, &ROBUSTNESS_SUITE, &LAST_ETCD],
        script: "on_etcd security",
        ..STEP
    },
    Step {
        name: "control/etcd-cluster",
        about: "etcd's tests for clusters, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(120),
        tools: &[&UTILITIES, &ETCD, &ETCD_SUITES, &ROBUSTNESS_SUITE, &LAST_ETCD],
        script: "on_etcd cluster",
        ..STEP
    },
    Step {
        name: "control/robustness",
        about: "etcd's check of linearizability and watches, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(20),
        tools: &[&UTILITIES, &ETCD, &LAST_ETCD, &ROBUSTNESS_SUITE],
        script: "on_etcd robustness",
        ..STEP
    },
    Step {
        name: "control/kubernetes-storage",
        about: "Kubernetes' storage tests, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(45),
        tools: &[&UTILITIES, &ETCD, &STORAGE_TESTS],
        script: "on_etcd kubernetes-storage",
        ..STEP
    },
    Step {
        name: "control/kubernetes-integration",
        about: "Kubernetes' integration tests, on etcd",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(300),
        tools: &[&UTILITIES, &ETCD, &INTEGRATION_TESTS],
        script: "on_etcd kubernetes-integration",
        ..STEP
    },
    Step {
        name: "lab/kubeadm",
        about: "the kubeadm guide on a real cluster",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(120),
        inputs: &["interop/lab interop/peers docs/guides"],
        tools: &[&SERVER, &ROOT],
        script: r#"as_root interop/lab/lab test kubeadm "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "lab/chart",
        about: "the Helm chart on a real cluster, and its upgrade from 1.2.0",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(120),
        inputs: &["interop/lab interop/peers deploy docs/guides"],
        tools: &[&SERVER, &ROOT, &POSTGRES, &VERSION_1_2],
        script: r#"
            export MAINSTAY_1_2_0=$TARGET/tools/mainstay-1.2.0
            as_root interop/lab/lab test chart "$MAINSTAY_BIN""#,
        ..STEP
    },
    Step {
        name: "packages/all",
        about: "the static binaries, packages and images for both processors",
        runs: &[Release],
        manner: Alone,
        time_limit: minutes(240),
        inputs: &[PRODUCT, "packaging deploy docs CHANGELOG.md LICENSE"],
        tools: &[&ROOT, &PACKAGING],
        script: "as_root packaging/dist",
        ..STEP
    },
    Step {
        name: "news/advisories",
        about: "security advisories for our dependencies",
        runs: &[Release],
        manner: WaitsOnline,
        time_limit: minutes(10),
        inputs: &["deny.toml Cargo.lock"],
        tools: &[&CARGO_DENY],
        asks_the_world: true,
        script: "cargo deny check advisories",
    },
    Step {
        name: "news/etcd",
        about: "newer etcd releases than those that we test",
        runs: &[Release],
        manner: WaitsOnline,
        time_limit: minutes(5),
        inputs: &["interop/peers"],
        asks_the_world: true,
        script: "xtask peers --check",
        ..STEP
    },
];
