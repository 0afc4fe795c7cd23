//! The command line of `mainstay helm-hook`. Only the Helm chart runs it, so the help doesn't list it.

use std::process::ExitCode;

use clap::{Arg, Command, value_parser};

/// Runs the command. `args` start with its name.
pub fn run(args: &[String]) -> ExitCode {
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help).required(true);
    let matches = Command::new("helm-hook")
        .about("Waits until the Helm chart's StatefulSet can be changed without losing the quorum")
        .args([
            flag("statefulset", "Name of the StatefulSet"),
            flag("domain", "DNS domain of its pods"),
            flag("replicas", "Number of members after the change").value_parser(value_parser!(u8).range(1..)),
            flag(
                "tls-dir",
                "Directory with the peer port's tls.crt, tls.key and ca.crt",
            )
            .required(false),
        ])
        .get_matches_from(args);
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let hook = server::HelmHook {
        statefulset: text("statefulset").unwrap_or_default(),
        domain: text("domain").unwrap_or_default(),
        replicas: matches
            .get_one::<u8>("replicas")
            .copied()
            .unwrap_or_default()
            .into(),
        tls_dir: text("tls-dir"),
    };
    hook.run()
}
