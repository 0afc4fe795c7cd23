//! Parses the command lines of both tools.
//!
//! Commands and flags are declared in constant tables, from which we build a clap parser. etcd's tools use Go's pflag,
//! which accepts flags anywhere on the line, so we move the command's words to the front before clap sees them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::Styles;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::{MatchesError, ValueSource};
use clap::{Arg, ArgAction, ArgMatches, value_parser};
use types::MemberId;

use crate::Failure;

/// The kind of value that a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A boolean, written as `--flag` or `--flag=true`.
    Bool,
    /// A string.
    Text,
    /// Comma-separated strings. Repeating the flag appends to the list.
    List,
    /// A decimal number.
    Int,
    /// A Go duration, `1m30s`.
    Duration,
    /// A number of seconds, or a duration, which is rounded up to seconds. Read it with [`Parsed::int`].
    Seconds,
}

/// One flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) kind: Kind,
    pub(crate) default: &'static str,
    pub(crate) help: &'static str,
}

/// What a flag's value looks like, for the help and for errors.
pub(crate) struct ValueForm {
    pub(crate) flags: &'static [&'static str],
    /// The word that stands for the value in the help, such as `URL`.
    pub(crate) placeholder: &'static str,
    pub(crate) example: &'static str,
    /// Says what is wrong with a value of a text flag, if anything.
    pub(crate) check: fn(&str) -> Option<String>,
}

/// A flag without a short form.
pub(crate) const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag {
        name,
        short: None,
        kind,
        default,
        help,
    }
}

/// A boolean flag that is off by default.
pub(crate) const fn switch(name: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Bool, "false", help)
}

/// A string flag that is empty by default.
pub(crate) const fn text_flag(name: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Text, "", help)
}

/// The flag that selects the output format. Both `etcdctl` and `etcdutl` have it.
pub(crate) const WRITE_OUT: Flag = flag(
    "write-out",
    Kind::Text,
    "simple",
    "Output format: simple, table, json, fields or protobuf",
)
.short('w');

impl Flag {
    /// Adds a short form: `-w`.
    pub(crate) const fn short(self, letter: char) -> Flag {
        Flag {
            short: Some(letter),
            ..self
        }
    }

    /// Converts the flag to a clap argument. Set `is_page` if the argument is for a help page or a completion script,
    /// and not for parsing. It then shows a boolean flag simply as `--flag`, without the optional `=true`.
    fn arg(&self, is_page: bool) -> Arg {
        let arg = Arg::new(self.name)
            .long(self.name)
            .short(self.short)
            .help(self.help);
        if is_page && self.default == "false" {
            return arg.action(ArgAction::SetTrue);
        }
        // Tell clap the valid output formats only for help and completion (`is_page`). When parsing, we reject an
        // unknown format ourselves, so that the message matches etcd's.
        let arg = match is_page && self.name == WRITE_OUT.name {
            true => arg.value_parser(["fields", "json", "protobuf", "simple", "table"]),
            false => arg,
        };
        let arg = arg
            .default_value(self.default)
            .hide_default_value(matches!(self.default, "" | "0" | "false"))
            .hide_possible_values(true)
            // As in pflag, the next argument is the value, even if it begins with a dash.
            .allow_hyphen_values(true);
        match self.kind {
            Kind::Bool => arg
                .value_name("bool")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(|text: &str| gocompat::parse_bool(text).ok_or("write true or false")),
            Kind::Text => arg.value_name("text"),
            Kind::List => arg
                .value_name("list")
                .action(ArgAction::Append)
                .value_delimiter(','),
            Kind::Int => arg.value_name("number").value_parser(value_parser!(i64)),
            Kind::Duration => arg
                .value_name("duration")
                .value_parser(gocompat::parse_duration_flag),
            Kind::Seconds => arg.value_name("duration").value_parser(parse_seconds),
        }
    }
}

fn parse_seconds(text: &str) -> Result<i64, &'static str> {
    let of_duration = || Some(gocompat::parse_duration(text)?.saturating_add(999_999_999) / 1_000_000_000);
    let seconds = text.parse().ok().or_else(of_duration);
    let seconds = seconds.filter(|_| !text.starts_with('-'));
    seconds.ok_or("give a number of seconds, or a duration such as 90s, 5m or 24h")
}

/// The definition of a command: its name, its flags and its help text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Command {
    /// The words that name the command, such as `&["lease", "grant"]`.
    pub(crate) path: &'static [&'static str],
    /// The arguments as the help shows them: `<ttl>`.
    pub(crate) usage: &'static str,
    pub(crate) help: &'static str,
    pub(crate) flags: &'static [Flag],
}

/// A command without flags of its own.
pub(crate) const fn command(
    path: &'static [&'static str],
    usage: &'static str,
    help: &'static str,
) -> Command {
    Command {
        path,
        usage,
        help,
        flags: &[],
    }
}

impl Command {
    pub(crate) const fn flags(self, flags: &'static [Flag]) -> Command {
        Command { flags, ..self }
    }
}

/// A tool: its name, its global flags, and its commands.
pub(crate) struct Tool {
    /// `etcdctl` or `etcdutl`. `sibling_of` relies on the `etcd` prefix.
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) globals: &'static [Flag],
    pub(crate) commands: &'static [Command],
    /// Help examples, keyed by command name. The empty name stands for the tool itself.
    pub(crate) examples: &'static [(&'static str, &'static str)],
    /// Commands that users know from other tools, such as `ls`, each with the equivalent that we suggest.
    pub(crate) synonyms: &'static [(&'static str, &'static str)],
    /// The prefix of the environment variables that set global flags, such as `ETCDCTL` in `ETCDCTL_ENDPOINTS`.
    pub(crate) env_prefix: Option<&'static str>,
    /// Whether a flag takes precedence over its environment variable. For etcd's tools, setting both is an error.
    pub(crate) flags_override: bool,
    /// The forms of the flags' values. Empty for etcd's tools, whose errors must stay as they are.
    pub(crate) values: &'static [ValueForm],
    /// The other tool, which we suggest if the user types one of its commands here.
    pub(crate) sibling: &'static Tool,
}

/// A parsed command line.
#[derive(Clone, Debug)]
pub(crate) struct Parsed {
    pub(crate) command: Command,
    /// The arguments that are not flags, and everything after `--`.
    pub(crate) args: Vec<String>,
    /// The number of `args` before `--`, or `None` if there is no `--`.
    pub(crate) separator: Option<usize>,
    flags: ArgMatches,
    /// Values from a named context, which take the place of a flag's variable or default. `None` unsets the flag.
    replaced: BTreeMap<&'static str, Option<String>>,
    /// Whether any command has a flag of this name. Shared code may look up a flag that the current command lacks, and
    /// then gets a default. Debug builds use this to tell that from a mistyped name.
    pub(crate) is_declared: fn(&str) -> bool,
}

/// clap's ID for the positional arguments.
const ARGS: &str = "args";

impl Tool {
    /// The global flags, and those of all commands.
    pub(crate) fn flags(&self) -> impl Iterator<Item = &'static Flag> {
        let of_commands = self.commands.iter().flat_map(|command| command.flags);
        self.globals.iter().chain(of_commands)
    }

    /// Prints the version, which is the etcd release whose commands we implement.
    pub(crate) fn say_version(&self) {
        let release = api::version::ReleaseLine::V3_7.release();
        say!("{} version: {release}", self.name);
        say!("API version: {}.{}", release.major, release.minor);
    }

    /// Parses a command line. `program` is the name that the user typed. A request for help is returned as an error.
    pub(crate) fn parse(&self, program: &str, args: &[String]) -> Result<Parsed, clap::Error> {
        let (line, behind) = match args.iter().position(|arg| arg == "--") {
            Some(at) => (&args[..at], Some(&args[at + 1..])),
            None => (args, None),
        };
        let (words, rest) = self.split(line);
        // Build a parser for just this command if we can. That is much faster, and `txn` does it for every input line.
        let exact = self.commands.iter().position(|command| command.path == words);
        let commands = exact.map_or(self.commands, |at| &self.commands[at..=at]);
        let parsed = self
            .clap_with(program, false, commands)
            .try_get_matches_from(words.iter().chain(&rest));
        let mut flags = parsed.map_err(|error| self.explain(program, &words, error))?;
        let mut path = Vec::new();
        while let Some((word, inner)) = flags.remove_subcommand() {
            path.push(word);
            flags = inner;
        }
        let Some(command) = self.commands.iter().find(|command| command.path == path) else {
            return Err(clap::Error::new(ErrorKind::MissingSubcommand));
        };
        // It is an error to set a global flag both on the command line and in an environment variable. As in etcd, this
        // only applies to commands that connect to a cluster.
        let connects = !matches!(command.path, ["version"] | ["snapshot", "status" | "restore"]);
        for flag in self.globals.iter().filter(|_| connects && !self.flags_override) {
            if let (Some(ValueSource::CommandLine), Some(variable)) =
                (flags.value_source(flag.name), self.variable(flag))
            {
                let text = format!(
                    "conflicting environment variable {variable:?} is shadowed by corresponding command-line flag \
                     (either unset environment variable or disable flag)"
                );
                return Err(clap::Error::raw(ErrorKind::ArgumentConflict, text));
            }
        }
        let mut args: Vec<String> = flags.remove_many(ARGS).into_iter().flatten().collect();
        let separator = behind.map(|_| args.len());
        args.extend(behind.into_iter().flatten().cloned());
        Ok(Parsed {
            command: *command,
            args,
            separator,
            flags,
            replaced: BTreeMap::new(),
            is_declared: |_| true,
        })
    }

    /// Whether the first word of `args` that is neither a flag nor a flag's value names one of the commands.
    pub(crate) fn has_command(&self, args: &[String]) -> bool {
        let (words, _) = self.split(args);
        // The server accepts long flags with a single dash too, as in `-name status`, and we would misread those.
        let is_server_flag = |arg: &String| match arg.strip_prefix('-') {
            Some(name) if name.starts_with('w') => name.contains('-'),
            name => name.is_some_and(|name| name.len() > 1 && !name.starts_with('-')),
        };
        let mut before = args.iter().take_while(|arg| words.first() != Some(&arg.as_str()));
        !before.any(is_server_flag)
            && (self.commands.iter()).any(|command| command.path.first() == words.first())
    }

    fn form(&self, flag: &str) -> Option<&ValueForm> {
        self.values.iter().find(|form| form.flags.contains(&flag))
    }

    /// Rejects a bad value of a text flag before the command runs, with an example of a good one.
    pub(crate) fn check_values(&self, parsed: &Parsed) -> Result<(), Failure> {
        let flags = self.globals.iter().chain(parsed.command.flags);
        for Flag { name, .. } in flags.filter(|flag| flag.kind == Kind::Text && parsed.given(flag.name)) {
            let value = parsed.text(name);
            if let Some(problem) = self.form(name).and_then(|form| (form.check)(value)) {
                let text = format!("invalid value {value:?} for --{name}: {problem}");
                let text = config::without_credentials(&text);
                return Err(Failure::bad_args(text).with_tip(self.example(name).unwrap_or_default()));
            }
        }
        Ok(())
    }

    /// A tip that shows a flag with a valid value.
    fn example(&self, name: &str) -> Option<String> {
        let flag = self.flags().find(|flag| flag.name == name)?;
        let value = match (self.form(name), flag.kind) {
            (Some(form), _) => form.example,
            _ if self.values.is_empty() => return None,
            (_, Kind::Bool) => "true",
            (_, Kind::Int) => "100",
            (_, Kind::Duration | Kind::Seconds) => "30s",
            _ => Some(flag.default).filter(|value| !value.is_empty())?,
        };
        Some(format!("for example, write --{name}={value}"))
    }

    /// The clap argument for one of this tool's flags.
    fn arg(&self, flag: &Flag, is_page: bool) -> Arg {
        let arg = flag.arg(is_page);
        let plain = arg
            .get_value_names()
            .and_then(<[_]>::first)
            .map(|name| name.to_uppercase());
        match plain.filter(|_| !self.values.is_empty()) {
            Some(plain) => arg.value_name(
                self.form(flag.name)
                    .map_or(plain, |form| form.placeholder.to_owned()),
            ),
            None => arg,
        }
    }

    /// Splits a command line into the words that name the command (such as `lease grant`) and all other arguments.
    /// etcd's tools accept flags anywhere on the line, but clap expects them after the command's name.
    fn split<'a>(&self, line: &'a [String]) -> (Vec<&'a str>, Vec<&'a str>) {
        let is_known = |name: &str| name == "help" || self.flags().any(|flag| flag.name == name);
        let takes_value = |is_meant: &dyn Fn(&Flag) -> bool| {
            self.flags().any(|flag| flag.kind != Kind::Bool && is_meant(flag))
        };
        let is_open = |words: &[&str]| {
            self.commands.iter().any(|command| {
                let mut pairs = command.path.iter().zip(words);
                command.path.len() > words.len() && pairs.all(|(name, word)| name.starts_with(word))
            })
        };
        let mut words = Vec::new();
        let mut rest = Vec::new();
        let mut line = line.iter().map(String::as_str);
        while is_open(&words) {
            let Some(arg) = line.next() else { break };
            if arg == "help" {
                rest.push("--help");
            } else if arg == "-" || !arg.starts_with('-') {
                words.push(arg);
            } else {
                rest.push(arg);
                let needs_next = match arg.strip_prefix("--") {
                    // Stop at an unknown flag, because we can't tell whether the next word is its value or part of the
                    // command's name. clap will then report the unknown flag, instead of an unknown command.
                    Some(name) if !name.contains('=') && !is_known(name) => break,
                    Some(name) => takes_value(&|flag| flag.name == name),
                    None => {
                        let is_switch = |letter: &char| !takes_value(&|flag| flag.short == Some(*letter));
                        arg[1..].chars().skip_while(is_switch).count() == 1
                    }
                };
                rest.extend(needs_next.then(|| line.next()).flatten());
            }
        }
        rest.extend(line);
        (words, rest)
    }

    /// Makes a clap error more helpful. If the user asked for help or gave no command, the error becomes a short help
    /// page. For an unknown command we add a suggestion, for example to use `etcdutl` instead of `etcdctl`.
    fn explain(&self, program: &str, words: &[&str], mut error: clap::Error) -> clap::Error {
        let has_words = |command: &Command| command.path.starts_with(words);
        let mut synonyms = self.synonyms.iter();
        let synonym = synonyms.find_map(|(word, command)| (words == [*word]).then_some(*command));
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::MissingSubcommand => {
                let page = self.clap(program, true);
                let page = match words {
                    [] => page,
                    _ => page.mut_args(|global| global.hide(true)),
                };
                let asked = page.try_get_matches_from(words.iter().chain(&["--help"]));
                asked.err().unwrap_or(error)
            }
            ErrorKind::InvalidSubcommand if synonym.is_some() => {
                let tip = format!("use '{program} {}'", synonym.unwrap_or_default()).into();
                error.remove(ContextKind::SuggestedSubcommand);
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
                error
            }
            ErrorKind::InvalidSubcommand if self.sibling.commands.iter().any(has_words) => {
                let other = self.sibling_of(program);
                let tip = format!("'{other} {}' exists", words.join(" ")).into();
                error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
                error
            }
            ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
                // clap describes the flag as `--name <VALUE>` or `--name[=<VALUE>]`.
                let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
                let name = flag.as_deref().and_then(|flag| flag.split([' ', '[']).next());
                if let Some(tip) = name.and_then(|name| self.example(name.trim_start_matches('-'))) {
                    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
                }
                error
            }
            ErrorKind::UnknownArgument => {
                let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidArg) else {
                    return error;
                };
                let tip = match name.as_str() {
                    "--output" | "-o" if words == ["export"] => "give the file's name after the key",
                    "--json" | "--output" | "-o" => "use '-w json'",
                    "--prefix" if matches!(words, ["ls" | "tree"]) => {
                        "the argument is always a prefix, so leave out '--prefix'"
                    }
                    _ if matches!(words, ["lock" | "elect"]) => {
                        "write '--' before a command that has options"
                    }
                    "--ttl" => LEASE_TIP,
                    "--value-only" => "use '--print-value-only'",
                    _ if name
                        .trim_start_matches('-')
                        .starts_with(|c: char| c.is_ascii_digit()) =>
                    {
                        return error;
                    }
                    // We have no tip for other unknown flags. We still remove clap's tip, which explains how to pass
                    // the flag as a positional value and is hardly ever what the user meant.
                    _ => "",
                };
                error.remove(ContextKind::Suggested);
                if !tip.is_empty() {
                    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
                }
                error
            }
            _ => error,
        }
    }

    /// Builds the tool's clap command. `program` is the name that the user typed. Set `is_page` to get a simplified
    /// command for help pages and completion scripts, instead of the command for parsing.
    pub(crate) fn clap(&self, program: &str, is_page: bool) -> clap::Command {
        self.clap_with(program, is_page, self.commands)
    }

    fn clap_with(&self, program: &str, is_page: bool, commands: &[Command]) -> clap::Command {
        let globals = self.globals.iter().map(|flag| {
            let arg = self.arg(flag, is_page).global(true);
            match self.variable(flag) {
                // This flag is set by an environment variable. Use the variable's name as clap's value name, so that an
                // error about an invalid value mentions the variable.
                Some(variable) if !is_page => arg.value_name(variable.clone()).env(variable),
                _ => arg,
            }
        });
        clap::Command::new(self.name)
            .bin_name(program)
            .about(self.about)
            .after_help(self.examples(program, &[]))
            .args(globals)
            .subcommands(self.subcommands(program, is_page, commands, 0))
            .subcommand_required(true)
            .no_binary_name(true)
            .infer_subcommands(true)
            .disable_help_subcommand(true)
            .args_override_self(true)
            .max_term_width(100)
    }

    /// Builds the clap subcommands at nesting level `depth`. All of `commands` must share their first `depth` words.
    fn subcommands(
        &self,
        program: &str,
        is_page: bool,
        commands: &[Command],
        depth: usize,
    ) -> Vec<clap::Command> {
        let groups = commands.chunk_by(|command, next| command.path[depth] == next.path[depth]);
        let commands = groups.map(|group| match group {
            [command] if command.path.len() == depth + 1 => self.subcommand(program, is_page, command),
            _ => {
                let inner = self.subcommands(program, is_page, group, depth + 1);
                let names: Vec<&str> = inner.iter().map(clap::Command::get_name).collect();
                clap::Command::new(group[0].path[depth])
                    .about(names.join(", "))
                    .help_template("{usage-heading} {usage}\n\n{all-args}{after-help}")
                    .subcommand_required(true)
                    .subcommands(inner)
            }
        });
        commands.collect()
    }

    fn subcommand(&self, program: &str, is_page: bool, command: &Command) -> clap::Command {
        let path = command.path.join(" ");
        let examples = self.examples(program, command.path);
        // The help of `mainstay` itself has no room for the client's options.
        let options = if program == crate::OWN_NAME {
            "options"
        } else {
            "--help"
        };
        clap::Command::new(command.path[command.path.len() - 1])
            .about(command.help)
            .override_usage(format!("{program} {path} {}", command.usage))
            .args(command.flags.iter().map(|flag| self.arg(flag, is_page)))
            .arg(Arg::new(ARGS).num_args(0..).hide(true))
            .after_help(format!(
                "{examples}'{program} {options}' lists the options that all commands accept."
            ))
    }

    /// The other tool's name in the style that the user typed, such as `mainstay utl` for `mainstay ctl`.
    fn sibling_of(&self, program: &str) -> String {
        match program {
            crate::OWN_NAME => format!("{program} {}", &self.sibling.name[4..]),
            _ => program.replace(&self.name[4..], &self.sibling.name[4..]),
        }
    }

    /// The examples of a command, with a heading.
    fn examples(&self, program: &str, path: &[&str]) -> String {
        let path = path.join(" ");
        let Some((_, text)) = self.examples.iter().find(|(words, _)| *words == path) else {
            return String::new();
        };
        let styles = Styles::styled();
        let text = text
            .replace(self.name, program)
            .replace(self.sibling.name, &self.sibling_of(program));
        let heading = styles.get_header();
        format!("{heading}Examples:{heading:#}\n{text}\n\n")
    }

    /// Returns the name of the environment variable for a global flag, if that variable is set and not empty.
    fn variable(&self, flag: &Flag) -> Option<String> {
        let name = flag.name.to_uppercase().replace('-', "_");
        let variable = format!("{}_{name}", self.env_prefix?);
        let is_set = std::env::var(&variable).is_ok_and(|value| !value.is_empty());
        is_set.then_some(variable)
    }
}

/// A tip for users who mistake `--lease` for a TTL.
pub(crate) const LEASE_TIP: &str = "'lease grant 60' prints the ID of a lease of 60 seconds, for '--lease'";

/// The key and the range end that `--prefix`, `--from-key` and a second argument select.
pub(crate) fn key_range(parsed: &Parsed, key: &str) -> Result<(bytes::Bytes, bytes::Bytes), Failure> {
    let prefix = parsed.is("prefix");
    let from_key = parsed.is("from-key");
    if prefix && from_key {
        return Err(Failure::bad_args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    let mut key = key.as_bytes().to_vec();
    let mut end = Vec::new();
    if let Some(range_end) = parsed.args.get(1) {
        if prefix || from_key {
            return Err(Failure::bad_args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        end = range_end.as_bytes().to_vec();
    }
    if (prefix || from_key) && key.is_empty() {
        key = vec![0];
        end = vec![0];
    } else if from_key {
        end = vec![0];
    } else if prefix {
        end = client::prefix_end(&key);
    }
    Ok((key.into(), end.into()))
}

/// Parses a decimal number. The error messages match Go's.
pub(crate) fn parse_int(value: &str) -> Result<i64, String> {
    parse_radix(value, 10)
}

/// Parses a number in the given base. The error messages match Go's.
pub(crate) fn parse_radix(value: &str, radix: u32) -> Result<i64, String> {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    i64::from_str_radix(value, radix).map_err(|error| {
        let why = match error.kind() {
            PosOverflow | NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("strconv.ParseInt: parsing {value:?}: {why}")
    })
}

/// Parses a member ID in hexadecimal. The error messages match Go's.
pub(crate) fn parse_id(value: &str) -> Result<MemberId, String> {
    let error = match u64::from_str_radix(value, 16) {
        Ok(id) if !value.starts_with('+') => return Ok(MemberId(id)),
        Err(error) if *error.kind() == std::num::IntErrorKind::PosOverflow => "value out of range",
        _ => "invalid syntax",
    };
    Err(format!("strconv.ParseUint: parsing {value:?}: {error}"))
}

impl Parsed {
    fn value<T: Clone + Send + Sync + 'static>(&self, name: &str) -> Option<&T> {
        self.found(name, self.flags.try_get_one(name))
    }

    /// Unwraps the result of a lookup. In debug builds, a wrong name or kind is a panic.
    fn found<T>(&self, name: &str, result: Result<Option<T>, MatchesError>) -> Option<T> {
        debug_assert!((self.is_declared)(name), "no command has --{name}");
        debug_assert!(
            !matches!(result, Err(MatchesError::Downcast { .. })),
            "--{name} has another kind"
        );
        result.ok().flatten()
    }

    /// The value of a flag, or its default.
    pub(crate) fn text(&self, name: &str) -> &str {
        let replaced = self.replaced.get(name).map(Option::as_ref);
        replaced
            .unwrap_or_else(|| self.value(name))
            .map_or("", String::as_str)
    }

    /// The value of a flag that names a file or a directory, unless it is empty.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name))
            .filter(|text| !text.is_empty())
            .map(PathBuf::from)
    }

    /// Gives a text, list or boolean flag another value, unless the flag is on the command line. `None` unsets it.
    pub(crate) fn replace(&mut self, name: &'static str, value: Option<String>) {
        if !self.is_on_command_line(name) {
            self.replaced.insert(name, value);
        }
    }

    pub(crate) fn is_on_command_line(&self, name: &str) -> bool {
        self.source(name) == Some(ValueSource::CommandLine)
    }

    /// Where a flag's value comes from. `None` if the command doesn't have the flag.
    fn source(&self, name: &str) -> Option<ValueSource> {
        let is_known = self.found(name, self.flags.try_contains_id(name).map(Some))?;
        is_known.then(|| self.flags.value_source(name)).flatten()
    }

    /// All values of a flag that takes a list.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        if self.replaced.contains_key(name) {
            return self.text(name).split(',').map(str::to_owned).collect();
        }
        let values = self.found(name, self.flags.try_get_many(name));
        values.into_iter().flatten().cloned().collect()
    }

    /// Whether the flag was set, be it on the command line, by its environment variable or by a named context.
    pub(crate) fn given(&self, name: &str) -> bool {
        match self.replaced.get(name) {
            Some(value) => value.is_some(),
            None => self.source(name) > Some(ValueSource::DefaultValue),
        }
    }

    /// The value of a boolean flag.
    pub(crate) fn is(&self, name: &str) -> bool {
        match self.replaced.contains_key(name) {
            true => self.text(name) == "true",
            false => self.value(name).copied().unwrap_or_default(),
        }
    }

    /// The value of a numeric flag.
    pub(crate) fn int(&self, name: &str) -> i64 {
        self.value(name).copied().unwrap_or_default()
    }

    /// The value of a flag with a duration.
    pub(crate) fn duration(&self, name: &str) -> Duration {
        self.value(name).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static TOOL: Tool = Tool {
        name: "tool",
        about: "A tool",
        globals: &[
            flag("write-out", Kind::Text, "simple", "format").short('w'),
            flag("endpoints", Kind::List, "127.0.0.1:2379", "endpoints"),
            flag("timeout", Kind::Duration, "5s", "timeout"),
        ],
        commands: &[
            command(&["get"], "<key>", "Gets").flags(&[
                switch("prefix", "prefix"),
                flag("rev", Kind::Int, "0", "revision"),
            ]),
            command(&["lease", "grant"], "<ttl>", "Grants"),
        ],
        examples: &[("get", "  tool get a")],
        synonyms: &[("ls", "get --prefix")],
        env_prefix: None,
        flags_override: false,
        values: &[],
        sibling: &SIBLING,
    };

    static SIBLING: Tool = Tool {
        name: "sibling",
        about: "",
        globals: &[],
        commands: &[],
        examples: &[],
        synonyms: &[],
        env_prefix: None,
        flags_override: false,
        values: &[],
        sibling: &TOOL,
    };

    fn parse(tool: &Tool, line: &str) -> Result<Parsed, clap::Error> {
        let args: Vec<String> = line.split_whitespace().map(String::from).collect();
        tool.parse("my tool", &args)
    }

    /// Parses `line`, and describes the result as text: the command, its arguments and the flags that were set. If
    /// parsing fails, returns the first line of the error.
    fn outcome(line: &str) -> String {
        let parsed = match parse(&TOOL, line) {
            Ok(parsed) => parsed,
            Err(error) => {
                let text = error.render().to_string();
                return text.lines().next().unwrap_or_default().to_string();
            }
        };
        let mut outcome = format!("{} {}", parsed.command.path.join(" "), parsed.args.join(" "));
        for flag in TOOL.globals.iter().chain(parsed.command.flags) {
            if parsed.given(flag.name) {
                let values = parsed.flags.get_raw(flag.name).into_iter().flatten();
                let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
                outcome.push_str(&format!(" {}={}", flag.name, values.join(",")));
            }
        }
        outcome
    }

    #[test]
    fn lines_are_read_as_pflag_reads_them() {
        for (line, expected) in [
            ("get a", "get a"),
            ("get a -w json -w=fields --rev 3", "get a write-out=fields rev=3"),
            ("-wjson get a b", "get a b write-out=json"),
            ("--endpoints get get a", "get a endpoints=get"),
            ("get --prefix a", "get a prefix=true"),
            ("get --prefix=false a", "get a prefix=false"),
            ("--rev 3 --prefix=1 get a", "get a prefix=1 rev=3"),
            ("get --rev -3 a --prefix b", "get a b prefix=true rev=-3"),
            ("get a -- --rev", "get a --rev"),
            ("get -", "get -"),
            ("lease -w json grant 60", "lease grant 60 write-out=json"),
            ("le g 60", "lease grant 60"),
            ("--endpoints x get a --endpoints=y,z", "get a endpoints=x,y,z"),
            ("get a --endpoints=", "get a endpoints="),
        ] {
            assert_eq!(outcome(line), expected, "{line}");
        }
    }

    #[test]
    fn a_line_without_a_command_gets_help_unless_it_is_wrong() {
        let unknown = "error: unrecognized subcommand 'nope'";
        for (line, expected) in [
            ("", "A tool"),
            ("-w json", "A tool"),
            ("help", "A tool"),
            ("lease", "Usage: my tool lease <COMMAND>"),
            ("help get", "Gets"),
            ("get --prefix=false -h", "Gets"),
            ("nope", unknown),
            ("lease nope", unknown),
            ("help nope", unknown),
            ("--nope", "error: unexpected argument '--nope' found"),
            (
                "--endpoint x get a",
                "error: unexpected argument '--endpoint' found",
            ),
            ("-x get", "error: unexpected argument '-x' found"),
            (
                "--endpoints",
                "error: a value is required for '--endpoints <list>' but none was supplied",
            ),
            (
                "get --timeout 5",
                "error: invalid value '5' for '--timeout <duration>': a duration needs a unit, as in 500ms, 5s or 1m30s",
            ),
        ] {
            assert_eq!(outcome(line), expected, "{line}");
        }
    }

    #[test]
    fn help_pages_are_short() {
        let page = parse(&TOOL, "get --help").unwrap_err().render().to_string();
        assert_eq!(
            page,
            "Gets\n\n\
             Usage: my tool get <key>\n\n\
             Options:\n\
             \x20     --prefix        prefix\n\
             \x20     --rev <number>  revision\n\
             \x20 -h, --help          Print help\n\n\
             Examples:\n\
             \x20 my tool get a\n\n\
             'my tool --help' lists the options that all commands accept.\n"
        );
    }

    /// Uses `CARGO_PKG_NAME`, which Cargo sets for tests, so that the test needn't change the environment.
    #[test]
    fn a_variable_stands_for_a_flag_and_conflicts_with_it() {
        const GLOBALS: &[Flag] = &[text_flag("name", "name")];
        let tool = Tool {
            globals: GLOBALS,
            env_prefix: Some("CARGO_PKG"),
            ..TOOL
        };
        let parsed = parse(&tool, "get a").unwrap();
        assert_eq!((parsed.text("name"), parsed.given("name")), ("cli", true));
        let error = parse(&tool, "get a --name x").unwrap_err().to_string();
        assert!(
            error.starts_with("error: conflicting environment variable \"CARGO_PKG_NAME\" is shadowed"),
            "{error}"
        );
    }
}
