//! The tasks of this repository. `cargo xtask` lists them.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod archive;
mod bench;
mod clients;
mod console;
mod fuzz;
mod history;
mod interop;
mod kubernetes;
mod module_cycles;
mod mutants;
mod oracle;
mod peers;
mod prose;
mod sim;
mod soak;
mod suites;
mod tidy;

use std::path::PathBuf;
use std::process::{Command, ExitCode};

const USAGE: &str = "\
usage: cargo xtask <task>

  check            formatting, lints, tidy and licences; writes nothing
  fix              format the code, and apply the fixes that the lints suggest
  tidy             check the rules of the source tree: dependencies of crates, module headers, unfinished work, English
  peers [--check]  build etcd 3.5, 3.6, 3.7 and the interop tool into target/peers (needs Go);
                   --check: say whether etcd has newer releases, with exit code 1
  interop [--all]  run the black-box tests of the built binary and etcd, and `kubernetes --quick`;
                   --all: the long forms, also with etcd 3.8.0-alpha.0, and `clients`
  archive [MINUTES]
                   run the long tests of the log archive: random moments, killed members, outages; default: an hour
  console [TEST]   test the console in Chromium or Chrome, found on PATH or in MAINSTAY_BROWSER (needs npm)
  suites [--scope NAME] [--quick] [TEST ...]
                   run etcd's own end-to-end suites against the built binary; `suites --help` lists more options
  kubernetes [--quick] [--etcd PATH] [GO-TEST-ARGUMENT ...]
                   run the storage tests of Kubernetes' API server against the built binary
  clients PATH...  run the client libraries of Python, Node, Java and Rust against each of these programs; languages
                   whose tools are not installed are skipped
  fuzz [--seconds N] [--save] [TARGET ...]
                   fuzz the parsers (needs a C++ compiler); default: a minute each; --save: update the kept inputs
  damage           start a member on small data directories with each byte flipped, and each file cut or missing
  faults [NAME ...]
                   compare with etcd 3.7 under faults of the leader's disks, clock and process (needs root and strace)
  oracle [STEPS [SEED]]
                   compare our raft core with those of etcd 3.6 and 3.7 (needs Go); default: ten million random steps
  mutants [GROUP | PART-OF-A-NAME ...]
                   switch on one defect at a time in a copy of the sources, and print the test or seed that finds it
  mutants --generated [CRATE | FILE ...]
                   the same with all mutants of cargo-mutants in the core crates; `--help` after it lists more options
  sim [--minutes N] [--seed N [--count N]] [--span SECONDS] [--shrink] [--until-violation]
                   simulate whole clusters with faults; default: a minute of seeds; a failure prints its timeline
  sim --campaign [--minutes N] [--record FILE]
                   continue an optimized simulation up to 100 million requests; default record: target/campaign.txt
  threads [SEED [WORD]]
                   run the structures that threads share under many schedules; WORD selects scenarios
  bench [--against PATH_TO_ETCD | --console] [--members N] [--tls] [--auth] [--scale F] [SCENARIO ...]
                   compare CPU per operation, memory and restart time with etcd 3.7, for one member and for three
  soak [--minutes N] [--against PATH_TO_ETCD]
                   run a member under puts, compactions, watchers, snapshots and defragmentations, and print its
                   memory, file size, descriptors and latencies every minute; default: an hour
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let rest = args.get(1..).unwrap_or_default();
    let result = match args.first().map(String::as_str) {
        Some("check") => check(),
        Some("fix") => fix(),
        Some("tidy") => tidy::run(),
        Some("peers") => peers::run_all(rest),
        Some("interop") => interop::run_all(rest),
        Some("archive") => archive::run_all(rest),
        Some("console") => console::run_all(rest),
        Some("suites") => suites::run_all(rest),
        Some("kubernetes") => kubernetes::run_all(rest),
        Some("clients") => clients::run_all(&rest.iter().map(PathBuf::from).collect::<Vec<_>>()),
        Some("oracle") => oracle::run_all(rest),
        Some("fuzz") => fuzz::run_all(rest),
        Some("damage") => fuzz::damage(),
        Some("faults") => faults(rest),
        Some("sim") => sim::run_all(rest),
        Some("mutants") => mutants::run_all(rest),
        Some("threads") => threads(rest),
        Some("bench") => bench::run_all(rest),
        Some("soak") => soak::run_all(rest),
        _ => Err(USAGE.to_string()),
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
    cargo(&["build", "--release", "--package", "mainstay"])?;
    run(Command::new("cargo")
        .args(["run", "--quiet", "--example", "faults", "--"])
        .args(names)
        .env("MAINSTAY_BIN", target().join("release/mainstay"))
        .env("MAINSTAY_PEERS", peers::build()?)
        .current_dir(root()))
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

/// Builds the binary for black-box tests. Their quick forms use the build of `cargo test`, which exists already and has
/// debug assertions. The long forms use a release build.
fn build_binary(is_quick: bool) -> Result<PathBuf, String> {
    if is_quick {
        // These targets choose the features of `cargo test`, so that nothing is built twice.
        cargo(&["build", "--workspace", "--bin=mainstay", "--test=conformance"])?;
        return Ok(target().join("debug/mainstay"));
    }
    cargo(&["build", "--release", "--package", "mainstay"])?;
    Ok(target().join("release/mainstay"))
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
