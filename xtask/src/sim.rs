//! Runs the simulator, `crates/testing/sim`.

use std::process::Command;

use crate::{cargo, root, run, target};

#[derive(clap::Args)]
pub struct Options {
    /// Continue an optimized simulation up to 100 million requests, recorded in target/campaign.txt or --record FILE
    #[arg(long)]
    campaign: bool,
    /// [--minutes N] [--seed N [--count N]] [--span SECONDS] [--shrink] [--until-violation]; a minute of seeds by default
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

/// Builds the simulator and passes the arguments on.
pub fn run_all(options: &Options) -> Result<(), String> {
    if options.campaign {
        return run(Command::new("cargo")
            .args(["run", "--profile=campaign", "--package=sim", "--", "--record"])
            .arg(target().join("campaign.txt"))
            .args(&options.args)
            .current_dir(root()));
    }
    // Include a workspace test, so that cargo selects the same features as `cargo test` and can reuse its build.
    cargo(&["build", "--workspace", "--bin=sim", "--test=conformance"])?;
    let mut command = Command::new(target().join("debug/sim"));
    match options.args.is_empty() {
        true => command.args(["--minutes", "1"]),
        false => command.args(&options.args),
    };
    run(command.current_dir(root()))
}
