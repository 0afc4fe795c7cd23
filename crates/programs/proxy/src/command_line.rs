//! Parses the command line of either proxy.

use std::process::ExitCode;

/// Parses `args`, which begin with the proxy's subcommand name. For `--help` or invalid arguments, this prints the help
/// or the error message, and returns the exit code as `Err`.
pub fn parse<Settings: clap::Parser>(program: &str, args: &[String]) -> Result<Settings, ExitCode> {
    let name = program.rsplit('/').next().unwrap_or_default();
    let command = Settings::command();
    let usage = format!("{name} {} start [OPTIONS]", command.get_name());
    command
        .override_usage(usage)
        .try_get_matches_from(args.get(1..).unwrap_or_default())
        .and_then(|matches| Settings::from_arg_matches(&matches))
        .map_err(|error| {
            let _ = error.print();
            ExitCode::from(u8::from(error.use_stderr()))
        })
}
