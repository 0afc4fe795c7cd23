//! The texts of `--help` and `--version`, generated from the table of flags.

use std::fmt::Write;

use api::version::ReleaseLine;
use clap::error::ContextKind;
use clap::{Arg, ArgAction};

use super::table::FLAGS;

/// The usage summary. It is printed before the flags in the help text, and after the message for a command-line error.
pub const USAGE: &str = "Usage:

  etcd [flags]
    Run a server.

  etcd --version
    Show the version.

  etcd -h | --help
    Show this help.

  etcd --config-file
    Run a server with the settings in a YAML file. Other flags and environment variables are then ignored.
    In the file, write durations as on the command line, or as a number of nanoseconds.
";

/// All flags with their defaults.
pub fn flags() -> String {
    let mut out = String::new();
    let mut section = "";
    for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
        if flag.section != section {
            section = flag.section;
            let _ = write!(out, "\n{section}:\n");
        }
        let _ = writeln!(out, "  --{} '{}'\n    {}", flag.name, flag.default, flag.help);
    }
    out
}

/// Describes the server's flags as a clap subcommand, from which the shell completions and the man page are generated.
pub fn command() -> clap::Command {
    let flags = FLAGS.iter().filter(|flag| !flag.section.is_empty()).map(|flag| {
        let action = match flag.kind.is_bare() {
            true => ArgAction::SetTrue,
            false => ArgAction::Set,
        };
        let default = Some(flag.default).filter(|default| !default.is_empty() && !flag.kind.is_bare());
        Arg::new(flag.name)
            .long(flag.name)
            .help(flag.help)
            .action(action)
            .default_value(default)
    });
    clap::Command::new("server")
        .about("Runs a member. Accepts etcd's flags and environment variables")
        .args(flags)
}

/// Suggests the flag that the user probably meant by an unknown name, such as `--data-dir` for `data-dirr`.
pub fn similar_flag(unknown: &str) -> Option<String> {
    if unknown == "port" {
        return Some("--listen-client-urls".to_string());
    }
    let line = ["server".to_string(), format!("--{unknown}")];
    let error = command().try_get_matches_from(line).err()?;
    error.get(ContextKind::SuggestedArg).map(ToString::to_string)
}

/// The output of `--version`. The first line has the same format as etcd's, because programs parse it.
pub fn version(line: ReleaseLine) -> String {
    format!(
        "etcd Version: {}\nGit SHA: {}\nMainstay Version: {}\nOS/Arch: {}/{}\n",
        line.release(),
        option_env!("MAINSTAY_GIT_SHA").unwrap_or("Not provided"),
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        arch(),
    )
}

/// The processor architecture by its name in Go.
pub fn arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_names_every_flag_and_the_version_is_etcds() {
        let text = flags();
        for flag in FLAGS.iter().filter(|flag| !flag.section.is_empty()) {
            assert!(text.contains(&format!("\n  --{} '", flag.name)), "{}", flag.name);
        }
        assert!(version(ReleaseLine::V3_6).starts_with("etcd Version: 3.6.18\n"));
    }
}
