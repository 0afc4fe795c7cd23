//! The command-line tools: `etcdctl`, which talks to a running cluster, and `etcdutl`, which works on a member's files.
//!
//! Existing scripts have to keep working when these tools replace etcd's, so their output, error messages and exit
//! codes follow etcd, odd wording included. When we have advice to add, it goes into a separate tip on standard error.
//!
//! Start with `tools`, whose tables list all commands, and from which `flags` builds the parser, the help and the shell
//! completion. `ctl` and `utl` hold the commands that etcd also has, and `ops` those that Mainstay adds, such as `undo`,
//! `backup` and `doctor`. Those only parse, ask and print, and leave the work to the crates of the `ops` layer. The
//! remaining modules are shared helpers, mostly for formatting output. All output passes through `screen`, which
//! escapes it.
#![cfg_attr(not(test), deny(clippy::print_stderr))]
#![cfg_attr(test, allow(clippy::unwrap_used))]

/// Prints a line to standard output. Unlike `println!`, exits quietly if the reader has closed the pipe.
macro_rules! say {
    ($($arg:tt)*) => { $crate::screen::say_bytes(format!($($arg)*).as_bytes()) };
}

/// Prints a line to standard error. Unlike `eprintln!`, it doesn't panic if the write fails. In the `lock` command, a
/// panic would stop the lease renewals and so lose the lock.
macro_rules! note {
    ($($arg:tt)*) => { $crate::screen::write_error((format!($($arg)*) + "\n").as_bytes()) };
}

mod completion;
mod context;
mod ctl;
mod download;
mod examples;
mod flags;
mod json;
mod log;
mod moment;
mod ops;
mod output;
mod progress;
mod screen;
mod table;
mod terminal;
mod text;
mod tools;
mod utl;

use std::process::ExitCode;

pub use ctl::watchdog::{LAUNCH, launch};
pub use tools::own::SYNONYMS;

/// The name under which the client doesn't imitate etcdctl.
const OWN_NAME: &str = "mainstay";

/// The name by which the user has called the client. It decides how closely we imitate etcdctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `etcdctl` has etcdctl's output and exit codes, and none of our commands for daily work.
    Etcdctl,
    /// `mainstay ctl` has all commands, and etcdctl's output and exit codes for those that etcdctl has.
    MainstayCtl,
    /// `mainstay` has all commands, with output for people.
    Mainstay,
}

impl Program {
    fn name(self) -> &'static str {
        match self {
            Program::Etcdctl => "etcdctl",
            Program::MainstayCtl => "mainstay ctl",
            Program::Mainstay => OWN_NAME,
        }
    }

    fn is_ours(self) -> bool {
        self != Program::Etcdctl
    }
}

impl std::fmt::Display for Program {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Runs the client.
pub fn ctl(program: Program, args: &[String]) -> ExitCode {
    let result = check_arguments().and_then(|()| tools::run_client(program, args));
    finish_with(result, |label| match program.is_ours() {
        true => terminal::paint_for(screen::Stream::Error, terminal::BAD, label),
        false => label.to_owned(),
    })
}

/// Whether the arguments of `mainstay` name one of the client's commands. Flags may come before the command.
pub fn is_client_command(args: &[String]) -> bool {
    tools::own::MAINSTAY.has_command(args)
}

/// The client's commands as they appear directly below `mainstay`, for its help and completion.
pub fn client_commands() -> clap::Command {
    tools::own::MAINSTAY.clap(OWN_NAME, true)
}

/// Runs `etcdutl`. `program` is the name that the user typed: `etcdutl` or `mainstay utl`.
pub fn utl(program: &str, args: &[String]) -> ExitCode {
    finish(check_arguments().and_then(|()| tools::run_etcdutl(program, args)))
}

/// Runs `mainstay certs`. `args` are the words after `certs`.
pub fn certs(args: &[String]) -> ExitCode {
    finish(check_arguments().and_then(|()| ops::certs::run(args)))
}

/// The text of a clap error. clap quotes the argument that it didn't expect, which may be a URL with a password.
pub fn without_passwords(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let lines: Vec<String> = text.lines().map(config::without_credentials).collect();
    lines.join("\n")
}

/// Rejects arguments that aren't UTF-8. A lossy conversion would make a command write or delete the wrong key.
fn check_arguments() -> Result<(), Failure> {
    // Reject environment variables that aren't UTF-8 as well. They would look unset, so the command would silently run
    // without a setting such as its password.
    let mut variables =
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCDCTL_"));
    if let Some((name, _)) = variables.find(|(_, value)| value.to_str().is_none()) {
        return Err(Failure::bad_args(format!(
            "the value of {} is not UTF-8",
            name.display()
        )));
    }
    match std::env::args_os().skip(1).all(|arg| arg.to_str().is_some()) {
        true => Ok(()),
        false => Err(Failure::bad_args("an argument is not UTF-8")
            .with_tip("'put' reads a binary value from standard input. Binary keys need a client library or the JSON gateway")),
    }
}

/// `ctl`, `utl` and `certs` as subcommands of `mainstay`, for its help and completion.
pub fn commands() -> [clap::Command; 3] {
    [
        (tools::own::MAINSTAY.clap("mainstay ctl", true).name("ctl"))
            .about("Runs the client's commands with the output and exit codes of etcdctl"),
        tools::ETCDUTL.clap("mainstay utl", true).name("utl"),
        ops::certs::command(),
    ]
}

/// Prints the shell completion script for `program`. `args` selects the shell.
pub fn complete(program: clap::Command, args: &[String]) -> ExitCode {
    finish(completion::print(program, args))
}

fn finish(result: Result<(), Failure>) -> ExitCode {
    finish_with(result, str::to_owned)
}

fn finish_with(result: Result<(), Failure>, paint: impl Fn(&str) -> String) -> ExitCode {
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    if !failure.text.is_empty() {
        note!("{} {}", paint("Error:"), failure.text);
    }
    if !failure.tip.is_empty() {
        note!("\n  tip: {}", failure.tip);
    }
    ExitCode::from(failure.code)
}

/// A failed command: the error message, the exit code (etcd: pkg/cobrautl/error.go) and an optional tip.
#[derive(Debug, PartialEq, Eq)]
struct Failure {
    code: u8,
    text: String,
    /// Advice for the user, printed on its own line after the error. Empty if there is none.
    tip: String,
    cause: Cause,
}

/// The cause of a failure, for the few causes that some command needs to handle specially.
#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// A data file or a snapshot is damaged.
    DamagedFile,
    Other,
    /// A member has responded with one of the errors in [`api::error`].
    Refused(api::error::Status),
    TimedOut,
    LoginTimedOut,
    /// No endpoint accepted a connection in time. Holds the last endpoint and its error.
    NoConnection(String),
}

const EXIT_ERROR: u8 = 1;
const EXIT_BAD_CONNECTION: u8 = 2;
const EXIT_INVALID_INPUT: u8 = 3;
const EXIT_BAD_FEATURE: u8 = 4;
const EXIT_INTERRUPTED: u8 = 5;
const EXIT_BAD_ARGS: u8 = 128;

impl Failure {
    fn new(code: u8, text: impl Into<String>) -> Failure {
        Failure {
            code,
            text: text.into(),
            tip: String::new(),
            cause: Cause::Other,
        }
    }

    /// Whether a member has responded with this error.
    fn is(&self, status: &api::error::Status) -> bool {
        matches!(&self.cause, Cause::Refused(refusal) if refusal == status)
    }

    fn with_cause(self, cause: Cause) -> Failure {
        Failure { cause, ..self }
    }

    fn with_tip(self, tip: impl Into<String>) -> Failure {
        Failure {
            tip: tip.into(),
            ..self
        }
    }

    fn unsupported_format() -> Failure {
        Failure::new(EXIT_BAD_FEATURE, "unsupported output format")
            .with_tip("the formats are simple, table, fields, json and protobuf")
    }

    /// Adds a tip that points to `--help`, if the failure is about wrong arguments or input and has no tip yet.
    fn with_help(self, program: &str, command: &flags::Command) -> Failure {
        // `lock` passes on the exit code of the user's command. That code may happen to equal `EXIT_INVALID_INPUT`, so
        // for `lock` it doesn't indicate a usage error.
        let is_about_usage = match command.path {
            _ if self.text.is_empty() && matches!(command.path, ["lock" | "elect"]) => false,
            ["lock"] => self.code == EXIT_BAD_ARGS,
            _ => [EXIT_BAD_ARGS, EXIT_INVALID_INPUT].contains(&self.code),
        };
        if !self.tip.is_empty() || !is_about_usage {
            return self;
        }
        let path = command.path.join(" ");
        self.with_tip(format!("'{program} {path} --help' shows how to use it"))
    }

    fn bad_args(text: impl Into<String>) -> Failure {
        Failure::new(EXIT_BAD_ARGS, text)
    }

    /// Builds a failure from an I/O error and the path of the file that it concerns.
    fn of_file(path: &std::path::Path, error: &std::io::Error) -> Failure {
        let error = gocompat::of_system(error);
        Failure::new(EXIT_ERROR, format!("{}: {error}", path.display()))
    }

    /// Replaces the exit code.
    fn with_code(self, code: u8) -> Failure {
        Failure { code, ..self }
    }

    /// Adds a prefix and a suffix to the text.
    fn wrapped(self, prefix: &str, suffix: &str) -> Failure {
        Failure {
            text: format!("{prefix}{}{suffix}", self.text),
            ..self
        }
    }
}

/// Advice on what to do about a server error, or an empty string if we have none.
fn tip(message: &str) -> &'static str {
    use api::error::{
        INVALID_AUTH_MGMT, NO_SPACE, REQUEST_TOO_LARGE, TOO_MANY_LEARNERS, UNHEALTHY, USER_EMPTY,
    };
    let tips = [
        (USER_EMPTY, "log in with --user=NAME"),
        (
            api::error::NO_LEADER,
            "the command 'doctor' says which members are down, and what to do",
        ),
        (
            api::error::TIMEOUT,
            "the cluster may have no leader; the command 'doctor' says why",
        ),
        (
            NO_SPACE,
            "the quota or the disk of a member is full; the command 'doctor' says which, and how to continue",
        ),
        (
            REQUEST_TOO_LARGE,
            "the server's limit is --max-request-bytes, 1.5 MiB by default",
        ),
        (
            UNHEALTHY,
            "the running members must have been connected for 5 seconds, so try again; remove a lost member before you add another one",
        ),
        (
            TOO_MANY_LEARNERS,
            "promote or remove the learner that 'etcdctl member list -w table' shows",
        ),
        (
            INVALID_AUTH_MGMT,
            "this would lock out all users; disable authentication first",
        ),
    ];
    let found = tips.into_iter().find(|(status, _)| status.message == message);
    found.map_or("", |(_, tip)| tip)
}

impl From<api::error::Status> for Failure {
    /// Converts a gRPC status. For one of etcd's own errors, only the message is shown. Other errors are formatted as
    /// Go's gRPC client would print them.
    fn from(status: api::error::Status) -> Failure {
        if let Some(known) = api::error::from_message(&status.message) {
            let tip = tip(&status.message);
            Failure::new(EXIT_ERROR, status.message.into_owned())
                .with_tip(tip)
                .with_cause(Cause::Refused(known))
        } else {
            Failure::new(EXIT_ERROR, status.to_string())
        }
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        match error {
            client::Error::Settings(text) => {
                Failure::bad_args(text).with_tip("the settings for TLS are --cacert, --cert and --key")
            }
            client::Error::Unreachable(text) => Failure::new(EXIT_BAD_CONNECTION, text),
            client::Error::Identity(status) => Failure::from(status).with_code(EXIT_BAD_CONNECTION),
            client::Error::Failed(text) => Failure::new(EXIT_ERROR, text),
            client::Error::TimedOut { ref last } => Failure::new(EXIT_ERROR, format!("{error}: {last}"))
                .with_cause(Cause::NoConnection(last.clone())),
        }
    }
}

impl From<recovery::Error> for Failure {
    fn from(error: recovery::Error) -> Failure {
        let failure =
            Failure::new(EXIT_ERROR, error.to_string()).with_tip(error.advice().unwrap_or_default());
        match error {
            recovery::Error::BumpTooLarge { .. } => failure.with_code(EXIT_BAD_ARGS),
            recovery::Error::WrongHash { .. } => failure.with_cause(Cause::DamagedFile),
            _ => failure,
        }
    }
}

impl From<clap::Error> for Failure {
    /// Converts a clap error. clap also reports `--help` as an error, in which case we print the help here and exit
    /// with code 0.
    fn from(error: clap::Error) -> Failure {
        if !error.use_stderr() {
            let _ = error.print();
            return Failure::new(0, "");
        }
        // Strip clap's "error: " prefix, because `finish` adds its own prefix when it prints the failure.
        let text = without_passwords(&error);
        Failure::new(EXIT_ERROR, text.trim_start_matches("error: ").trim_end())
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

impl From<Box<dyn std::error::Error>> for Failure {
    /// Takes back a failure that one of our callbacks has returned to a library.
    fn from(error: Box<dyn std::error::Error>) -> Failure {
        (error.downcast()).map_or_else(|other| Failure::new(EXIT_ERROR, other.to_string()), |own| *own)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::new(EXIT_ERROR, text::of_system(&error))
    }
}
