//! `mainstay man`: writes man pages, from the same definitions as the help texts.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, Command, value_parser};

/// The `man` subcommand's definition.
pub fn command() -> Command {
    Command::new("man")
        .about("Writes the man pages for all commands to a directory")
        .arg(
            Arg::new("directory")
                .required(true)
                .value_parser(value_parser!(PathBuf)),
        )
}

/// Writes the pages of `program` and of all its commands. Creates the directory if it is missing.
pub fn run(program: Command, directory: &Path) -> ExitCode {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    match fs::create_dir_all(directory).and_then(|()| write_pages(&program, directory)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    clap_mangen::Man::new(command.clone())
        .source(concat!("Mainstay ", env!("CARGO_PKG_VERSION")))
        .generate_to(directory)?;
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .try_for_each(|command| write_pages(command, directory))
}
