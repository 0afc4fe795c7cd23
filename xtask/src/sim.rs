//! Runs the simulation, `crates/testing/sim`.

use std::process::Command;

use crate::{root, run, target};

/// Passes the arguments on. Without arguments, the simulation runs for a minute.
pub fn run_all(args: &[String]) -> Result<(), String> {
    if args.iter().any(|arg| arg == "--campaign") {
        return run(Command::new("cargo")
            .args([
                "run",
                "--profile",
                "campaign",
                "--package",
                "sim",
                "--",
                "--record",
            ])
            .arg(target().join("campaign.txt"))
            .args(args.iter().filter(|arg| *arg != "--campaign"))
            .current_dir(root()));
    }
    // This also builds the program, with the features of `cargo test`, so that nothing is built twice.
    run(Command::new("cargo")
        .args(["test", "--quiet", "--workspace", "--no-run", "--test", "seeds"])
        .current_dir(root()))?;
    let mut command = Command::new(target().join("debug/sim"));
    command.current_dir(root());
    match args.is_empty() {
        true => command.args(["--minutes", "1"]),
        false => command.args(args),
    };
    run(&mut command)
}
