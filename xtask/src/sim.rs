//! Runs the simulator, `crates/testing/sim`.

use std::process::Command;

use crate::{cargo, debug_build, root, run, target};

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
        cargo(&["build", "--profile=checked", "--bin=sim"])?;
        return run(Command::new(target().join("checked/sim"))
            .arg("--record")
            .arg(target().join("campaign.txt"))
            .args(&options.args)
            .current_dir(root()));
    }
    let mut command = Command::new(debug_build("sim")?);
    match options.args.is_empty() {
        true => command.args(["--minutes", "1"]),
        false => command.args(&options.args),
    };
    run(command.current_dir(root()))
}
