//! The `mainstay` binary, which contains the server, `etcdctl`, `etcdutl` and the proxies.
//!
//! When it is called `etcd`, `etcdctl` or `etcdutl`, usually through a link, the binary acts as that program, which is
//! what makes it a drop-in replacement. Under any other name, a subcommand selects the program, and the default is the
//! server.
//!
//! Most of the work happens in other crates. Here, `dev` runs a temporary cluster, `man` writes man pages, and
//! `allocator` and `name_service` configure the C library.

mod allocator;
mod dev;
mod helm_hook;
mod man;
mod name_service;
#[cfg(test)]
mod page;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::builder::{StyledStr, Styles};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};
use signal_hook::consts::{SIGALRM, SIGUSR1, SIGUSR2, SIGXFSZ};

const EXAMPLES: &str = "  mainstay                      Run a member on localhost:2379
  mainstay put greeting hello   Write a key (in another terminal)
  mainstay get greeting         Read it back
  mainstay undo app/ --prefix   Bring back the keys last deleted under app/

'mainstay COMMAND --help' describes a command, and 'mainstay options' lists the
options for connecting. Through a link named etcd, etcdctl or etcdutl, the
binary acts as that program.";

/// The help page: each task with its commands. A command has a summary that fits on one line of 80 columns.
const TASKS: &[(&str, &[(&str, &str)])] = &[
    (
        "Work with keys",
        &[
            ("get", "Read a key or a range of keys"),
            ("put", "Write a key"),
            ("del", "Delete a key or a range of keys"),
            ("history", "Show who changed or deleted a key, and when"),
            (
                "undo",
                "Bring back deleted or overwritten keys or a Kubernetes namespace",
            ),
            ("ls", "List the keys and folders under a prefix"),
            ("tree", "Show the keys under a prefix as a tree"),
            ("watch", "Print changes as they happen"),
            ("txn", "Run a transaction"),
            ("export", "Save keys as JSON or YAML"),
            ("import", "Write the keys from such a file"),
        ],
    ),
    (
        "Coordinate programs",
        &[
            ("lock", "Run a command while holding a lock"),
            ("elect", "Run a command while leading an election"),
            ("lease", "Grant, renew and revoke leases"),
        ],
    ),
    (
        "Look at a cluster",
        &[
            ("status", "Show health, members, space and the last backup"),
            ("doctor", "Find problems and explain how to fix them"),
            ("top", "Show which keys and clients cause the load"),
            ("console", "Open the web console"),
            (
                "context",
                "Save connection settings under a name, and switch between them",
            ),
            ("endpoint", "Query single members"),
            ("check", "Measure performance with a test load"),
        ],
    ),
    (
        "Back up and recover",
        &[
            ("backup", "Create, list and verify backups"),
            ("recover", "Recover from quorum loss, or restore a backup"),
            ("rejoin", "Set a member's data aside, so that it can join anew"),
            ("repair", "Repair a member's damaged data file"),
            ("unfence", "Let a fenced cluster accept writes again"),
            ("snapshot", "Save, inspect and restore snapshots"),
            ("make-mirror", "Copy keys to another cluster continuously"),
        ],
    ),
    (
        "Maintain a cluster",
        &[
            ("member", "List, add, remove and replace members"),
            ("move-leader", "Hand the leadership to another member"),
            ("compaction", "Discard old history"),
            ("defrag", "Return free space to the file system"),
            ("alarm", "List and clear alarms"),
            ("migrate", "Check whether an etcd cluster is ready for Mainstay"),
            ("downgrade", "Prepare a cluster for an older release"),
            (
                "journal",
                "Create a journal in PostgreSQL, and move data in and out of it",
            ),
        ],
    ),
    (
        "Control access",
        &[
            ("auth", "Turn authentication on and off"),
            ("user", "Manage users"),
            ("role", "Manage roles and their permissions"),
            ("certs", "Create and renew TLS certificates"),
        ],
    ),
    (
        "Run servers",
        &[
            ("server", "Run a member with etcd's flags (the default command)"),
            ("dev", "Run a temporary cluster on this machine"),
            ("gateway", "Run a TCP proxy"),
            ("grpc-proxy", "Run a gRPC proxy"),
        ],
    ),
    (
        "Use other tools",
        &[
            ("ctl", "Run a command with the output and exit codes of etcdctl"),
            ("utl", "Work on a stopped member's files, as etcdutl does"),
            ("completion", "Print a shell completion script"),
            ("man", "Write the man pages"),
            ("version", "Print the version"),
        ],
    ),
];

fn main() -> ExitCode {
    name_service::configure();
    // Invalid Unicode is replaced by U+FFFD.
    let args: Vec<String> = std::env::args_os()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let program = args.first().map_or("mainstay", String::as_str);
    let rest = args.get(1..).unwrap_or_default();
    let name = program.rsplit('/').next().unwrap_or_default();
    match (name, rest.first().map(String::as_str)) {
        ("etcdctl", _) => cli::ctl(cli::Program::Etcdctl, rest),
        ("etcdutl", _) => cli::utl(name, rest),
        ("etcd", _) => serve(program, rest),
        (_, Some("ctl")) => cli::ctl(cli::Program::MainstayCtl, &rest[1..]),
        (_, Some(cli::LAUNCH)) => cli::launch(&rest[1..]),
        (_, Some("utl")) => cli::utl("mainstay utl", &rest[1..]),
        (_, Some("certs")) => cli::certs(&rest[1..]),
        (_, Some("helm-hook")) => helm_hook::run(rest, &environment()),
        (_, Some("server")) => {
            dev::end_with_parent();
            serve(program, &rest[1..])
        }
        (_, Some("gateway" | "grpc-proxy")) => serve(program, rest),
        (_, Some("version" | "-v" | "-V")) => serve(program, &["--version".to_string()]),
        (_, Some("completion")) if rest.len() == 2 && !rest[1].starts_with('-') => {
            // Offer shell completion for the server's flags at the top level too, because the `server` subcommand is
            // optional.
            let server = config::command();
            let flags = server.get_arguments().filter(|flag| flag.get_id() != "help");
            cli::complete(parts().args(flags), &rest[1..])
        }
        (_, Some("-h" | "--help" | "help" | "completion")) => explain(rest),
        // Looking for a command means building the client's tables, which a server with only flags can skip.
        _ if rest.iter().any(|arg| !arg.starts_with('-')) && cli::is_client_command(rest) => {
            cli::ctl(cli::Program::Mainstay, rest)
        }
        (_, Some(word)) if !word.starts_with('-') => explain(rest),
        _ => serve(program, rest),
    }
}

fn serve(program: &str, args: &[String]) -> ExitCode {
    allocator::configure();
    // Ignore these signals as Go programs do, because log rotation scripts written for etcd may send them.
    for signal in [SIGUSR1, SIGUSR2, SIGALRM, SIGXFSZ] {
        signal_hook::flag::register(signal, Arc::default()).expect("these signals may have a handler");
    }
    let run_proxy = match args.first().map(String::as_str) {
        Some("gateway") => proxy::gateway::run,
        Some("grpc-proxy") => proxy::grpc::run,
        _ => return server::run(program, args, &environment()),
    };
    // The first process of a container only receives the signals that it handles.
    if std::process::id() == 1 {
        for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
            signal_hook::flag::register_conditional_shutdown(signal, 0, Arc::new(true.into()))
                .expect("these signals may have a handler");
        }
    }
    run_proxy(program, args)
}

/// The environment variables, with U+FFFD in place of invalid Unicode.
fn environment() -> Vec<(String, String)> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os()
        .map(|(name, value)| (text(name), text(value)))
        .collect()
}

/// Builds the command tree of the whole binary, for help and shell completion.
fn parts() -> Command {
    let [ctl, utl, certs] = cli::commands();
    let client = cli::client_commands();
    let globals = || {
        client
            .get_arguments()
            .filter(|flag| flag.is_global_set())
            .cloned()
    };
    let commands = client
        .get_subcommands()
        .filter(|command| !["completion", "version"].contains(&command.get_name()));
    Command::new("mainstay")
        .about("An etcd-compatible key-value store, with its server and tools in one binary")
        .help_template(help_page())
        .subcommands(commands.map(|command| command.clone().args(globals())))
        .subcommands([config::command(), ctl, utl])
        .subcommand(certs)
        .subcommands([proxy::gateway::command(), proxy::grpc::command(), dev::command()])
        .subcommand(
            Command::new("completion")
                .about("Prints a shell completion script")
                .arg(Arg::new("shell").required(true).value_parser([
                    "bash",
                    "elvish",
                    "fish",
                    "powershell",
                    "zsh",
                ])),
        )
        .subcommand(man::command())
        .subcommand(Command::new("version").about("Prints the version"))
        .subcommand_required(true)
        .max_term_width(100)
}

/// The template of `mainstay --help`. clap can't group subcommands under headings by itself.
fn help_page() -> String {
    let styles = Styles::styled();
    let heading = styles.get_header();
    let literal = styles.get_literal();
    let mut page = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (task, commands) in TASKS {
        page += &format!("\n{heading}{task}:{heading:#}\n");
        for (name, summary) in *commands {
            page += &format!("  {literal}{name:13}{literal:#}{summary}\n");
        }
    }
    format!("{page}\n{heading}Examples:{heading:#}\n{EXAMPLES}")
}

/// Handles any command line that `main` hasn't dispatched. This runs `dev` or `man`, prints help, or suggests the right
/// command after a mistake.
fn explain(args: &[String]) -> ExitCode {
    let parts = parts();
    let synonyms = [
        ("clt", "ctl"),
        ("client", "ctl"),
        ("tls", "certs"),
        ("start", "server"),
        ("run", "server"),
        ("serve", "server"),
    ];
    let meant = synonyms
        .iter()
        .chain(cli::SYNONYMS)
        .filter(|(word, _)| *word == args[0]);
    let mut tips: Vec<StyledStr> = meant.map(|(_, command)| suggestion(command).into()).collect();
    if tips.is_empty() && parts.find_subcommand(&args[0]).is_none() {
        let groups = parts
            .get_subcommands()
            .filter(|part| part.find_subcommand(&args[0]).is_some());
        tips.extend(groups.map(|part| format!("'mainstay {} {}' exists", part.get_name(), args[0]).into()));
        let names = parts.get_subcommands().map(Command::get_name);
        let similar = names.filter(|name| strsim::osa_distance(name, &args[0]) == 1);
        tips.extend(similar.map(|name| format!("did you mean 'mainstay {name}'?").into()));
    }
    let line = std::iter::once("mainstay").chain(args.iter().map(String::as_str));
    match parts.clone().try_get_matches_from(line) {
        Err(mut error) => {
            if !tips.is_empty() {
                error.remove(ContextKind::SuggestedSubcommand);
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
            }
            let text = cli::without_passwords(&error);
            match text.trim_end() == error.render().to_string().trim_end() {
                true => drop(error.print()),
                false => drop(writeln!(std::io::stderr(), "{text}")),
            }
            ExitCode::from(u8::from(error.use_stderr()))
        }
        Ok(matches) => match matches.subcommand() {
            Some(("dev", options)) => dev::run(
                options.get_one("members").copied().unwrap_or(1),
                options.get_flag("journal"),
            ),
            Some(("man", options)) => {
                let directory: &PathBuf = options.get_one("directory").expect("the argument is required");
                man::run(parts, directory)
            }
            // `main` has already dispatched all other subcommands.
            _ => ExitCode::SUCCESS,
        },
    }
}

/// Suggests a command together with its summary, so that the user can choose if there are several.
fn suggestion(command: &str) -> String {
    let mut commands = TASKS.iter().flat_map(|(_, commands)| *commands);
    match commands.find(|(name, _)| *name == command) {
        Some((_, summary)) => format!("use 'mainstay {command}': {summary}"),
        None => format!("use 'mainstay {command}'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_command_once_and_fits_in_80_columns() {
        let mut listed: Vec<_> = TASKS
            .iter()
            .flat_map(|task| task.1)
            .map(|command| command.0)
            .collect();
        let mut parts = parts();
        let page = parts.render_help().to_string();
        assert_eq!(page.lines().find(|line| line.chars().count() > 80), None);
        let mut known: Vec<_> = parts.get_subcommands().map(Command::get_name).collect();
        known.retain(|name| !["help", "options"].contains(name));
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
    }
}
