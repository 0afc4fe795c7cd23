//! Runs the tests that `cargo test` reports as ignored because they need etcd or other outside programs. The other
//! black-box tests run too, this time with etcd's own tools as their clients.

use std::path::Path;

use crate::peers::{self, CURRENT_LINE, LINES, NEXT_LINE};
use crate::{cargo_test, clients, console, release_binary, root, run, run_selected};

/// The black-box tests that `--quick` runs. They cover binary swaps and mixed clusters with etcd 3.7, and a journal and
/// its commands in one PostgreSQL server. Only ignored tests are selected, because `cargo test` has run the others.
const QUICK: &[&str] = &[
    "swap::etcd_3_7",
    "rolling::clients_do_not_notice_replaced_members_of_3_7",
    "cluster::",
    "joining::mainstay_and_etcd",
    "history::a_journal",
    "journal::",
    "journal_commands::an_import_fails",
    "journal_commands::mistakes_with_a_database",
    "journal_commands::the_printed_commands",
    "kill::",
];

/// The test that needs etcd's next release, which only `--all` builds.
const NEXT_RELEASE: &str = "etcds_next_release";

#[derive(clap::Args)]
pub struct Options {
    /// Run only the swap and mixed-cluster tests with etcd 3.7, and the short tests of a journal
    #[arg(long, conflicts_with = "all")]
    quick: bool,
    /// Run the long forms on a release build, with etcd's next release and the client libraries of other languages
    #[arg(long)]
    all: bool,
    /// Run only the black-box tests whose names contain one of these
    #[arg(conflicts_with = "quick")]
    tests: Vec<String>,
}

/// Builds etcd, and runs the black-box tests and the tests of the file formats with it.
pub fn run_all(options: &Options) -> Result<(), String> {
    let mut tests = cargo_test(&["--test=conformance", "--", "--skip", console::TESTS]);
    if options.quick {
        let peers = peers::build(&[CURRENT_LINE])?;
        tests.args(["--skip", "of_kubeadm"]);
        return run_selected(tests.arg("--ignored").env("MAINSTAY_PEERS", peers), QUICK);
    }
    let peers = peers::build(&[&LINES[..], &peers::OF_KUBEADM].concat())?;
    peers::build_h2spec(&peers)?;
    peers::build_kine(&peers)?;
    tests.arg("--include-ignored").env("MAINSTAY_PEERS", &peers);
    if options.all {
        peers::build(&[NEXT_LINE])?;
        tests.env("MAINSTAY_BIN", release_binary()?);
        tests.env("MAINSTAY_INTEROP", "all");
    } else {
        tests.args(["--skip", NEXT_RELEASE]);
    }
    // Building our first release would take longer than all these tests, so its tests run only if it is provided.
    if std::env::var_os("MAINSTAY_1_0_0").is_none() {
        tests.args(["--skip", "1_0_0"]);
    }
    run_selected(&mut tests, &options.tests)?;
    if !options.tests.is_empty() {
        return Ok(());
    }
    formats(&peers)?;
    if options.all {
        clients::run_all(&[peers.join("3.7/etcd"), release_binary()?], false)?;
    }
    Ok(())
}

/// Cross-checks our formats against the original implementations. The bbolt tool reads our data files, etcd's WAL
/// package and ours take turns on the same WAL, etcd's Raft library runs alongside ours, and `age` decrypts our
/// backups.
fn formats(peers: &Path) -> Result<(), String> {
    let sources = root().join("crates/storage/wal/tests/go");
    let source = |name: &str| sources.join(name).display().to_string();
    let [main, v36, v37] = ["main.go", "v36.go", "v37.go"].map(source);
    let tools = [peers.join("waltool-3.6"), peers.join("waltool-3.7")];
    peers::go(&root().join("interop/peers/3.6"), &tools[0], &[&main, &v36])?;
    peers::go(
        &root().join("interop/peers/3.7"),
        &tools[1],
        &["-tags=etcd37", &main, &v37],
    )?;
    let tools = tools.map(|tool| tool.display().to_string());
    run(
        cargo_test(&["--test=bbolt", "--test=wal", "--test=raft", "--", "--ignored"])
            .env("MAINSTAY_BBOLT", peers.join("bbolt"))
            .env("MAINSTAY_GO_WALTOOL", tools.join(":")),
    )?;
    run_selected(
        &mut cargo_test(&["--tests", "--", "--ignored"]),
        &["real_age", "root_leaves"],
    )
}

/// Runs the long log archive tests. They run concurrently, so the total time is little more than `minutes`.
pub fn archive(minutes: u32) -> Result<(), String> {
    let mut tests = cargo_test(&["--tests", "--", "--include-ignored", "--test-threads=8"]);
    tests
        .env("MAINSTAY_ARCHIVE_MINUTES", minutes.to_string())
        .env("MAINSTAY_BIN", release_binary()?)
        .env("MAINSTAY_PEERS", peers::build(&LINES)?);
    run_selected(&mut tests, &["random_moments", "forks::", "log_archive::"])
}

/// Runs the long differential test of our Raft core against both versions of etcd's Raft library.
pub fn oracle(steps: u64, first_seed: u64) -> Result<(), String> {
    /// How many steps to run with each seed. Each seed creates a new cluster with its own settings.
    const STEPS_PER_SEED: u64 = 10_000;
    let mut tests = cargo_test(&["--test=raft", "--", "--ignored", "--nocapture"]);
    tests
        .env("ORACLE_FIRST", first_seed.to_string())
        .env("ORACLE_SEEDS", steps.div_ceil(STEPS_PER_SEED).to_string())
        .env("ORACLE_STEPS", STEPS_PER_SEED.to_string());
    run_selected(&mut tests, &["oracle::"])
}
