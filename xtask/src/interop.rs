//! Runs the tests that `cargo test` reports as ignored because they need etcd or other outside programs. The other
//! black-box tests run too, this time with etcd's own tools as their clients.

use std::process::Command;

use crate::peers::{self, NEXT_LINE};
use crate::{binary, browser, output, root, run};

/// The tests that need etcd's next release.
const NEXT_RELEASE: &str = "etcds_next_release";

/// The tests that need root and a mount namespace, and therefore only run if a filter names them.
const FILE_SYSTEMS: &str = "file_systems::";

#[derive(clap::Args)]
pub struct Options {
    /// Look for the tests in this program, such as `wal` or `journal`, or in the unit tests with `lib`. Can be repeated
    #[arg(long = "in", value_name = "PROGRAM", default_value = "conformance")]
    programs: Vec<String>,
    /// Leave out the tests that `cargo test` runs
    #[arg(long)]
    ignored: bool,
    /// Run the long form of the tests that have one
    #[arg(long)]
    long: bool,
    /// Leave out the tests whose names contain this. Can be repeated
    #[arg(long, value_name = "TEXT")]
    skip: Vec<String>,
    /// Run only the tests whose names contain one of these. `browser::` selects those of the console
    filters: Vec<String>,
}

/// Builds the outside programs and runs the selected tests.
pub fn run_all(options: &Options) -> Result<(), String> {
    check_filters(
        cargo_test(options),
        &[&options.filters[..], &options.skip].concat(),
    )?;
    let mut tests = cargo_test(options);
    tests.args(&options.filters);
    let mut skipped = Vec::from_iter(options.skip.iter().map(String::as_str));
    let mut programs = peers::USUAL.to_vec();
    if options.long {
        tests.env("MAINSTAY_INTEROP", "all");
        programs.push(NEXT_LINE);
    } else {
        skipped.push(NEXT_RELEASE);
    }
    let is_named = |tests| options.filters.iter().any(|filter| filter.starts_with(tests));
    if !is_named(FILE_SYSTEMS) {
        skipped.push(FILE_SYSTEMS);
    }
    if is_named(browser::TESTS) {
        browser::provide(&mut tests)?;
    } else {
        skipped.push(browser::TESTS);
    }
    let peers = peers::provide(&programs)?;
    // Only `verify` provides these programs: the previous release takes long to build, and that Go comes from conda-forge.
    for (tests, is_provided, step) in [
        (
            "1_2_0",
            std::env::var_os("MAINSTAY_1_2_0").is_some(),
            "--release long/upgrade",
        ),
        (
            "with_an_old_go",
            peers.join("3.7-go1.26").exists(),
            "tests/black-box",
        ),
    ] {
        if !is_provided {
            println!("Any tests named *{tests}* are ignored; `cargo xtask verify {step}` runs them.");
            skipped.push(tests);
        }
    }
    let wal_tools = ["waltool-3.6", "waltool-3.7"].map(|name| peers.join(name).display().to_string());
    run(tests
        .args(skipped.iter().flat_map(|text| ["--skip", text]))
        .env("MAINSTAY_BIN", binary()?)
        .env("MAINSTAY_BBOLT", peers.join("bbolt"))
        .env("MAINSTAY_GO_WALTOOL", wal_tools.join(":"))
        .env("MAINSTAY_PEERS", peers))
}

/// Fails if a filter matches none of the tests of a `cargo test --` command. Cargo doesn't mind that, so a renamed test
/// would silently stop running.
pub fn check_filters(mut tests: Command, filters: &[impl AsRef<str>]) -> Result<(), String> {
    let listed = output(tests.arg("--list"))?;
    let names = Vec::from_iter(listed.lines().filter_map(|line| line.strip_suffix(": test")));
    for text in filters.iter().map(AsRef::as_ref) {
        if !names.iter().any(|name| name.contains(text)) {
            return Err(format!("no test matches {text:?}"));
        }
    }
    Ok(())
}

/// The command that runs the chosen test programs. Any further arguments go to those programs.
fn cargo_test(options: &Options) -> Command {
    let targets = options.programs.iter().map(|program| match program.as_str() {
        "lib" => "--lib".to_owned(),
        _ => format!("--test={program}"),
    });
    let mut command = Command::new("cargo");
    command
        .args(["test", "--no-fail-fast"])
        .args(targets)
        .arg("--")
        .arg(if options.ignored {
            "--ignored"
        } else {
            "--include-ignored"
        })
        .current_dir(root());
    command
}
