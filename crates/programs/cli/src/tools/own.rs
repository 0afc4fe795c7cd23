//! The client as it appears under the name `mainstay`: all of etcdctl's commands, some of them with more flags, and the
//! commands for daily work that etcdctl lacks.
//!
//! `mainstay ctl` accepts the same commands, but keeps etcdctl's output and exit codes for those that etcdctl has.

use std::sync::LazyLock;

use super::ETCDCTL;
use crate::ctl::own::{DEL_YES, PUT_TTL};
use crate::ctl::{lock, supervise};
use crate::flags::{Command, Parsed, Tool, ValueForm, parse_radix};
use crate::ops::{contexts, doctor, history, list, transfer, undo};
use crate::{Failure, examples, moment};

pub(crate) static MAINSTAY: LazyLock<Tool> = LazyLock::new(|| {
    let extended = |command: &Command| match command.path {
        ["put"] => command.flags([command.flags, &[PUT_TTL]].concat().leak()),
        ["del"] => command.flags([command.flags, &[DEL_YES]].concat().leak()),
        ["lock"] => lock::LOCK.flags(&[supervise::TTL, supervise::WAIT_TIMEOUT]),
        ["elect"] => Command {
            usage: "<election-name> [proposal] [-- command arg1 arg2 ...]",
            help: "Stands for election and leads until Ctrl-C or while a command runs, or follows an election",
            ..lock::ELECT.flags([command.flags, &[supervise::TTL]].concat().leak())
        },
        _ => *command,
    };
    let added = [
        doctor::status::STATUS,
        list::LS,
        list::TREE,
        history::HISTORY,
        undo::UNDO,
        transfer::EXPORT,
        transfer::IMPORT,
        contexts::SET,
        contexts::USE,
        contexts::LIST,
        contexts::DELETE,
    ];
    let commands = added.into_iter().chain(ETCDCTL.commands.iter().map(extended));
    Tool {
        commands: commands.collect::<Vec<_>>().leak(),
        globals: [&[contexts::CONTEXT], ETCDCTL.globals].concat().leak(),
        examples: [examples::OWN_EXAMPLES, ETCDCTL.examples].concat().leak(),
        synonyms: SYNONYMS,
        flags_override: true,
        values: VALUES,
        ..ETCDCTL
    }
});

/// Words that people try, each with the command that they are looking for.
pub const SYNONYMS: &[(&str, &str)] = &[
    ("list", "ls"),
    ("keys", "ls"),
    ("set", "put"),
    ("mk", "put"),
    ("update", "put"),
    ("rm", "del"),
    ("delete", "del"),
    ("remove", "del"),
    ("health", "status"),
    ("info", "status"),
    ("log", "history"),
    ("blame", "history"),
    ("audit", "history"),
    ("restore", "recover"),
    ("restore", "undo"),
    ("undelete", "undo"),
    ("revert", "undo"),
    ("rollback", "undo"),
    ("dump", "export"),
    ("load", "import"),
    ("config", "context"),
];

/// A form whose values need no check beyond that of the flag's kind.
const fn form(flags: &'static [&'static str], placeholder: &'static str, example: &'static str) -> ValueForm {
    checked(flags, placeholder, example, |_| None)
}

const fn checked(
    flags: &'static [&'static str],
    placeholder: &'static str,
    example: &'static str,
    check: fn(&str) -> Option<String>,
) -> ValueForm {
    ValueForm {
        flags,
        placeholder,
        example,
        check,
    }
}

/// Says what is wrong if `value` isn't among `choices`. An empty choice must come last, and isn't shown.
fn one_of(choices: &[&str], value: &str) -> Option<String> {
    if choices.contains(&value) {
        return None;
    }
    let list = choices.join(", ");
    Some(format!("the choices are {}", list.trim_end_matches(", ")))
}

#[rustfmt::skip]
const VALUES: &[ValueForm] = &[
    form(&["endpoints", "from-endpoints"], "URLS", "https://10.0.0.1:2379,https://10.0.0.2:2379"),
    form(&["peer-urls"], "URLS", "https://10.0.0.4:2380"),
    form(&["backup-target"], "URL", "file:///var/backups/etcd"),
    form(&["journal"], "URL", "postgres://mainstay@db/mainstay"),
    form(&["cacert", "dest-cacert"], "FILE", "ca.crt"),
    form(&["cert", "dest-cert"], "FILE", "client.crt"),
    form(&["key", "dest-key", "backup-key-file"], "FILE", "private.key"),
    form(&["journal-password-file", "bundle"], "FILE", "./file"),
    form(&["data-dir", "wal-dir", "offline", "backup-work-dir"], "DIR", "/var/lib/etcd"),
    form(&["context", "name"], "NAME", "production"),
    form(&["user", "dest-user"], "NAME", "root"),
    form(&["namespace"], "NAME", "shop"),
    form(&["discovery-srv"], "DOMAIN", "example.com"),
    form(&["before-change"], "KEY", "app/config"),
    checked(&["to"], "PREFIX", "staging/", |value| {
        (value.starts_with("--") || value == "-y").then(|| "that is a flag, so the prefix seems to be missing".to_owned())
    }),
    form(&["depth"], "NUMBER", "2"),
    form(&["rev", "min-create-rev", "max-create-rev", "min-mod-rev", "max-mod-rev"], "REVISION", "42"),
    checked(&["revision", "before"], "REVISION", "42", |value| {
        (!matches!(value.parse(), Ok(1..=i64::MAX))).then(|| "a revision is a number, and --at takes a time".to_owned())
    }),
    checked(&["at"], "TIME", "\"10m ago\"", moment::problem),
    checked(&["since", "until"], "TIME", "2h", moment::problem),
    checked(&["lease"], "ID", "694d8257f92a1c05", |value| {
        parse_radix(value, 16).err().map(|_| "a lease ID is a hexadecimal number, and --ttl takes a lifetime".to_owned())
    }),
    checked(&["cluster-id"], "ID", "cdf818194e3a8c32", |value| {
        let is_id = value.is_empty() || u64::from_str_radix(value, 16).is_ok();
        (!is_id).then(|| "a cluster ID is a hexadecimal number".to_owned())
    }),
    checked(&["write-out"], "FORMAT", "json", |value| one_of(&["simple", "table", "json", "fields", "protobuf"], value)),
    checked(&["format"], "FORMAT", "yaml", |value| one_of(&["json", "yaml"], value)),
    checked(&["consistency"], "l|s", "s", |value| one_of(&["l", "s"], value)),
    checked(&["order"], "ORDER", "DESCEND", |value| one_of(&["ASCEND", "DESCEND", ""], &value.to_uppercase())),
    checked(&["sort-by"], "FIELD", "MODIFY", |value| {
        one_of(&["KEY", "VALUE", "VERSION", "CREATE", "MODIFY", ""], &value.to_uppercase())
    }),
    checked(&["fail-on"], "SEVERITY", "error", |value| one_of(&["note", "warning", "error"], value)),
    checked(&["by"], "GROUP", "namespace", |value| one_of(&["prefix", "kind", "namespace"], value)),
];

/// The flags that say what a command acts on, and for which an empty value would fall back on something else.
#[rustfmt::skip]
const SELECTORS: &[&str] = &[
    "endpoints", "from-endpoints", "context", "backup-target", "cluster-id", "backup-retention", "backup-keep",
    "before-change", "from", "snapshot", "journal", "journal-schema",
];

/// The words that no longer exist: a word of the command, the old flag or subcommand, and what to use instead.
/// An empty first word matches every command.
const FORMER: &[(&str, &str, &str)] = &[
    ("recover", "--rejoin", "'mainstay rejoin'"),
    ("recover", "--join", "'mainstay rejoin'"),
    ("recover", "--keep", "'mainstay unfence'"),
    ("recover", "--plan", "--dry-run"),
    ("delete", "--yes", "--force"),
    ("backup", "find", "'mainstay history'"),
    ("backup", "get", "'mainstay history' or 'mainstay undo'"),
    ("backup", "export", "'backup snapshot'"),
    ("journal", "export", "'journal snapshot'"),
    ("", "--identity", "--backup-key-file"),
];

/// Converts an error in a command line, with better advice if an earlier release would have understood that line.
pub(super) fn explain_former(error: clap::Error, args: &[String]) -> Failure {
    let before_separator = args.iter().take_while(|arg| *arg != "--");
    let words: Vec<&str> = before_separator.filter_map(|arg| arg.split('=').next()).collect();
    // The command must come before the old word: 'backup get' no longer exists, but 'get backup' reads a key.
    let is_used = |command: &str, old: &str| {
        let position = words.iter().position(|word| *word == old);
        position.is_some_and(|at| command.is_empty() || words[..at].contains(&command))
    };
    match FORMER.iter().find(|(command, old, _)| is_used(command, old)) {
        Some((_, old, new)) if error.use_stderr() => {
            Failure::bad_args(format!("{old} no longer exists; use {new} instead"))
        }
        _ => error.into(),
    }
}

/// Refuses an empty value, which is most likely an unset shell variable, for our own commands that change or delete data.
pub(super) fn check_empty_values(parsed: &Parsed) -> Result<(), Failure> {
    let takes_name = match parsed.command.path {
        ["import"] | ["backup", "delete"] | ["member", "replace"] | ["journal", "import"] => true,
        ["undo" | "recover" | "rejoin" | "repair"]
        | ["backup", "prune"]
        | ["journal", "create" | "snapshot"] => false,
        _ => return Ok(()),
    };
    let is_empty =
        |flag: &str| parsed.is_on_command_line(flag) && parsed.list(flag).concat().trim().is_empty();
    let what = match SELECTORS.iter().find(|flag| is_empty(flag)) {
        Some(flag) => format!("--{flag}"),
        None if takes_name && parsed.args.iter().any(String::is_empty) => "an argument".to_owned(),
        None => return Ok(()),
    };
    Err(Failure::bad_args(format!("{what} is empty")).with_tip("check for a shell variable that isn't set"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_example_of_a_value_is_valid_and_belongs_to_a_flag() {
        let names: Vec<_> = MAINSTAY.flags().map(|flag| flag.name).collect();
        for form in VALUES {
            assert_eq!((form.check)(form.example.trim_matches('"')), None);
            assert!(
                form.flags.iter().all(|flag| names.contains(flag)),
                "{:?}",
                form.flags
            );
        }
    }

    #[test]
    fn a_spelling_of_an_earlier_release_is_answered_with_the_new_one() {
        for (line, wanted) in [
            ("recover --rejoin=a --dry-run", Some("'mainstay rejoin'")),
            ("--endpoints a recover --keep", Some("'mainstay unfence'")),
            ("backup get a", Some("'mainstay undo'")),
            ("backup export a", Some("'backup snapshot'")),
            ("undo a --identity k", Some("--backup-key-file")),
            ("recover --typo -- --join=a", None),
            ("get --keep", None),
            ("get backup --typo", None),
        ] {
            let args = Vec::from_iter(line.split(' ').map(String::from));
            let failure = explain_former(MAINSTAY.parse("mainstay", &args).map(drop).unwrap_err(), &args);
            let text = failure.to_string();
            assert_eq!(text.contains("no longer exists"), wanted.is_some(), "{text}");
            assert!(text.contains(wanted.unwrap_or("")), "{text}");
        }
    }
}
