//! The developer commands of this repository. `cargo xtask --help` lists them.
//!
//! `verify` checks everything. It does so by calling the other commands, which are also there for looking into a
//! failure, or for running one kind of test with settings of your own.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod bench;
mod browser;
mod clients;
mod fuzz;
mod go_tests;
mod interop;
mod kubernetes;
mod mutants;
mod peers;
mod sim;
mod stand_in;
mod suites;
#[cfg(test)]
mod tidy;
mod verify;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::Parser;

/// Checks, tests and benchmarks that go beyond `cargo test`.
///
/// The tests run on the debug build, or on the binary that MAINSTAY_BIN names.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Check everything, or the named steps, and remember what has passed
    Verify(verify::Options),
    /// Run tests that need other programs, such as etcd, PostgreSQL or a browser
    Interop(interop::Options),
    /// Run the test suites of etcd, Kubernetes or the client libraries
    Suites(suites::Options),
    /// Simulate whole clusters with faults; a failure prints its timeline
    Sim(sim::Options),
    /// Run real clusters under random faults and a careless operator
    #[command(disable_help_flag = true)]
    Drill {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Fuzz the parsers (needs a C++ compiler)
    Fuzz(fuzz::Options),
    /// Switch on one defect at a time in a copy of the sources, and print the test or seed that finds it
    Mutants {
        /// Groups, or parts of mutant names; all mutants by default
        selection: Vec<String>,
    },
    /// Compare CPU per operation, memory and restart time with etcd 3.7, or a journal with kine
    Bench(bench::Options),
    /// Build etcd and the other Go programs of the tests into target/peers
    Peers(peers::Options),
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Verify(options) => verify::run_all(&options),
        Task::Interop(options) => interop::run_all(&options),
        Task::Suites(options) => suites::run_all(&options),
        Task::Sim(options) => sim::run_all(&options),
        Task::Drill { args } => drill(&args),
        Task::Fuzz(options) => fuzz::run_all(&options),
        Task::Mutants { selection } => mutants::run_all(&selection),
        Task::Bench(options) => bench::run_all(&options),
        Task::Peers(options) => peers::run_all(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            eprintln!("{text}");
            ExitCode::FAILURE
        }
    }
}

fn drill(args: &[String]) -> Result<(), String> {
    run(Command::new(debug_build("drill")?)
        .args(args)
        .env("MAINSTAY_BIN", binary()?)
        .env("MAINSTAY_PEERS", peers::provide(&[peers::CURRENT_LINE])?))
}

/// The server to test: the one that `MAINSTAY_BIN` names, or else the debug build.
fn binary() -> Result<PathBuf, String> {
    match std::env::var_os("MAINSTAY_BIN") {
        Some(path) => std::path::absolute(path).map_err(|error| format!("MAINSTAY_BIN: {error}")),
        None => debug_build("mainstay"),
    }
}

/// Builds a program of the workspace, and returns its path. This shares its work with `cargo test`.
fn debug_build(program: &str) -> Result<PathBuf, String> {
    cargo(&["build", "--profile=test", "--bin", program])?;
    Ok(target().join("debug").join(program))
}

/// Builds the release binary, which the benchmarks measure.
fn release_binary() -> Result<PathBuf, String> {
    cargo(&["build", "--release", "--bin=mainstay"])?;
    Ok(target().join("release/mainstay"))
}

/// Runs Cargo on the whole workspace. Avoid `--package`, which enables other features and so rebuilds dependencies.
fn cargo(args: &[&str]) -> Result<(), String> {
    run(Command::new("cargo").args(args).current_dir(root()))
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

/// Runs a command, and returns its standard output. The error contains the command and its standard error.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("{errors}failed ({}): {command:?}", output.status))
}

/// The absolute path of a file that must exist.
fn absolute(path: &Path) -> Result<PathBuf, String> {
    std::fs::canonicalize(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// The root directory of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask is a folder of the repository")
        .to_path_buf()
}

/// The directory in which cargo builds, as an absolute path.
fn target() -> PathBuf {
    root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}
