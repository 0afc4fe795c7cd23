//! The developer commands of this repository. `cargo xtask --help` lists them.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod bench;
mod chart;
mod clients;
mod console;
mod fuzz;
mod history;
mod interop;
mod kubernetes;
mod layers;
mod module_cycles;
mod mutants;
mod peers;
mod sim;
mod soak;
mod stand_in;
mod suites;
mod tidy;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use clap::Parser;

/// Checks, tests and benchmarks that go beyond `cargo test`.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Check formatting, lints, tidy and licences, without changing a file
    Check,
    /// Format the code, and apply the fixes that the lints suggest
    Fix,
    /// Check the rules of the source tree, such as the layering of crates
    Tidy,
    /// Build etcd 3.5, 3.6, 3.7 and the interop tool into target/peers (needs Go)
    Peers {
        /// Build nothing, and fail if etcd has newer releases than those we test
        #[arg(long)]
        check: bool,
        /// Build only this release line
        #[arg(conflicts_with = "check", value_parser = peers::LINES)]
        line: Option<String>,
    },
    /// Run the tests that need real etcd (needs Go and age)
    Interop(interop::Options),
    /// Run the long tests of the log archive: random moments, killed members and outages
    Archive {
        #[arg(default_value_t = 60)]
        minutes: u32,
    },
    /// Test the console in Chromium or Chrome, found on PATH or in MAINSTAY_BROWSER (needs npm)
    Console {
        /// Run only the tests whose names begin with this
        test: Option<String>,
    },
    /// Run etcd's own end-to-end suites against our binary (needs Go)
    Suites(suites::Options),
    /// Run the storage tests of the Kubernetes API server against our binary (needs Go)
    Kubernetes(kubernetes::Options),
    /// Run a real Kubernetes cluster on this machine, or test on one (needs root, micromamba and Go)
    #[command(disable_help_flag = true)]
    Lab {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Run the client libraries of Python, Node, Java and Rust against each of these servers
    Clients {
        /// Run three members on a journal; the servers must be Mainstay (needs PostgreSQL)
        #[arg(long)]
        journal: bool,
        #[arg(required = true)]
        servers: Vec<PathBuf>,
    },
    /// Fuzz the parsers (needs a C++ compiler)
    Fuzz(fuzz::Options),
    /// Start a member on small data directories with each byte flipped, and each file cut or missing
    Damage,
    /// Compare with etcd 3.7 under faults of the leader's disks, clock and process (needs root and strace)
    Faults { names: Vec<String> },
    /// Run real clusters under random faults and a careless operator (needs Go, PostgreSQL and namespaces)
    #[command(disable_help_flag = true)]
    Drill {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Compare our Raft core with those of etcd 3.6 and 3.7 on random steps (needs Go)
    Oracle {
        #[arg(default_value_t = 10_000_000)]
        steps: u64,
        #[arg(default_value_t = 0)]
        first_seed: u64,
    },
    /// Switch on one defect at a time in a copy of the sources, and print the test or seed that finds it
    Mutants {
        /// Groups, or parts of mutant names; all mutants by default
        selection: Vec<String>,
    },
    /// Simulate whole clusters with faults; a failure prints its timeline
    Sim(sim::Options),
    /// Run the structures that threads share under many schedules
    Threads {
        /// A seed, and then a word that selects scenarios
        args: Vec<String>,
    },
    /// Compare CPU per operation, memory and restart time with etcd 3.7, or a journal with kine
    Bench(bench::Options),
    /// Draw the README's chart from the results in docs/concepts/performance.md
    Chart,
    /// Run a member under mixed load, and print its memory, file size, descriptors and latencies every minute
    Soak {
        #[arg(long, default_value_t = 60)]
        minutes: u32,
        /// Run this server instead of our release build
        #[arg(long, value_name = "PATH")]
        against: Option<PathBuf>,
    },
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Check => check(),
        Task::Fix => fix(),
        Task::Tidy => tidy::run(),
        Task::Peers { check: true, .. } => peers::check(),
        Task::Peers { line: Some(line), .. } => peers::build(&[&line]).map(drop),
        Task::Peers { .. } => peers::build(&peers::LINES).map(drop),
        Task::Interop(options) => interop::run_all(&options),
        Task::Archive { minutes } => interop::archive(minutes),
        Task::Console { test } => console::run_all(&test.unwrap_or_default()),
        Task::Suites(options) => suites::run_all(&options),
        Task::Kubernetes(options) => kubernetes::run_all(&options),
        Task::Lab { args } => Err(format!(
            "interop/lab/lab: {}",
            // Replace this process, so that the caller gets the script's exit code. `exec` only returns on failure.
            Command::new(root().join("interop/lab/lab")).args(args).exec()
        )),
        Task::Clients { journal, servers } => clients::run_all(&servers, journal),
        Task::Fuzz(options) => fuzz::run_all(&options),
        Task::Damage => fuzz::damage(),
        Task::Faults { names } => faults(&names),
        Task::Drill { args } => drill(&args),
        Task::Oracle { steps, first_seed } => interop::oracle(steps, first_seed),
        Task::Mutants { selection } => mutants::run_all(&selection),
        Task::Sim(options) => sim::run_all(&options),
        Task::Threads { args } => threads(&args),
        Task::Bench(options) => bench::run_all(&options),
        Task::Chart => chart::write(),
        Task::Soak { minutes, against } => soak::run_all(minutes, against),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            eprintln!("{text}");
            ExitCode::FAILURE
        }
    }
}

fn threads(args: &[String]) -> Result<(), String> {
    run(Command::new("cargo")
        .args(["run", "--quiet", "--"])
        .args(args)
        .env("CARGO_TARGET_DIR", target().join("threads"))
        .current_dir(root().join("xtask/threads")))
}

fn faults(names: &[String]) -> Result<(), String> {
    run(Command::new("cargo")
        .args(["run", "--quiet", "--example", "faults", "--"])
        .args(names)
        .env("MAINSTAY_BIN", release_binary()?)
        .env("MAINSTAY_PEERS", peers::build(&[peers::CURRENT_LINE])?)
        .current_dir(root()))
}

fn drill(args: &[String]) -> Result<(), String> {
    // With the whole workspace selected, cargo can reuse the build of `cargo test`.
    cargo(&["build", "--workspace", "--bin=mainstay", "--example=drill"])?;
    run(Command::new(target().join("debug/examples/drill"))
        .args(args)
        .env("MAINSTAY_PEERS", peers::build(&[peers::CURRENT_LINE])?))
}

fn check() -> Result<(), String> {
    cargo(&["fmt", "--all", "--check"])?;
    cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"])?;
    tidy::run()?;
    cargo(&[
        "deny",
        "--log-level",
        "error",
        "check",
        "licenses",
        "bans",
        "sources",
    ])
}

fn fix() -> Result<(), String> {
    cargo(&["fmt", "--all"])?;
    cargo(&[
        "clippy",
        "--workspace",
        "--all-targets",
        "--fix",
        "--allow-dirty",
        "--allow-staged",
    ])
}

fn cargo(args: &[&str]) -> Result<(), String> {
    run(Command::new("cargo").args(args).current_dir(root()))
}

/// Builds the debug binary, as `cargo test` does. The quick variants of the black-box tests run against it.
fn debug_binary() -> Result<PathBuf, String> {
    // Also select a test of the workspace, so that cargo enables the same features as for `cargo test` and can reuse
    // that build.
    cargo(&["build", "--workspace", "--bin=mainstay", "--test=conformance"])?;
    Ok(target().join("debug/mainstay"))
}

/// Builds the release binary, which benchmarks and the long versions of the black-box tests use.
fn release_binary() -> Result<PathBuf, String> {
    // Leave out `--package`, so that cargo enables the same features as for `cargo run --release` and can reuse that
    // build.
    cargo(&["build", "--release", "--bin=mainstay"])?;
    Ok(target().join("release/mainstay"))
}

/// Builds a `cargo test` command with these arguments. It always selects the whole workspace, because selecting fewer
/// packages would enable different features and make cargo rebuild everything.
fn cargo_test(args: &[&str]) -> Command {
    let mut command = Command::new("cargo");
    command
        .args(["test", "--workspace"])
        .args(args)
        .current_dir(root());
    command
}

/// Runs the tests whose names contain one of `filters`, or all tests if `filters` is empty. The command `tests` must
/// already include the `--` separator. Unlike cargo, this fails if a filter matches no test.
fn run_selected(tests: &mut Command, filters: &[impl AsRef<str>]) -> Result<(), String> {
    let mut list = Command::new(tests.get_program());
    list.args(tests.get_args()).arg("--list").current_dir(root());
    let list = list
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cargo: {error}"))?;
    let list = String::from_utf8_lossy(&list.stdout);
    let names = || list.lines().filter_map(|line| line.strip_suffix(": test"));
    match filters
        .iter()
        .map(AsRef::as_ref)
        .find(|filter| !names().any(|name| name.contains(filter)))
    {
        Some(filter) => Err(format!("no test matches {filter:?}")),
        None => run(tests.args(filters.iter().map(AsRef::as_ref))),
    }
}

/// Runs a command. The error contains the command.
fn run(command: &mut Command) -> Result<(), String> {
    let status = command
        .status()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("failed ({status}): {command:?}"))
    }
}

/// The root directory of the repository.
fn root() -> PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask is a folder of the repository")
        .to_path_buf()
}

/// The directory in which cargo builds.
fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}
