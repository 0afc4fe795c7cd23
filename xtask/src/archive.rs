//! Runs the long forms of the tests of the log archive.

use std::process::Command;

use crate::{cargo, peers, root, run, target};

/// All tests run at the same time, so the whole run takes little more than the given minutes.
pub fn run_all(args: &[String]) -> Result<(), String> {
    let minutes = match args {
        [] => "60",
        [minutes] if minutes.parse::<u32>().is_ok() => minutes,
        _ => return Err("usage: cargo xtask archive [MINUTES]".to_string()),
    };
    cargo(&["build", "--release", "--package", "mainstay"])?;
    run(Command::new("cargo")
        .args(["test", "--workspace", "--lib", "--test", "conformance", "--"])
        .args([
            "--include-ignored",
            "--test-threads=8",
            "random_moments",
            "log_archive::",
        ])
        .env("MAINSTAY_ARCHIVE_MINUTES", minutes)
        .env("MAINSTAY_BIN", target().join("release/mainstay"))
        .env("MAINSTAY_PEERS", peers::build()?)
        .current_dir(root()))
}
