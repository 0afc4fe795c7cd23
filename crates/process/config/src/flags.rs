//! Parses the server's command line by the rules of Go's `flag` package. We don't use clap here, because existing
//! command lines rely on Go's syntax, such as long flags with a single dash. This module also maps flags that etcd 3.7
//! removed to their replacements.

use api::url;
use gocompat::quote;

use super::table::{self, DROPPED, FLAGS, FlagSupport, RETIRED, Replacement};
use super::value::{self, Kind, Value};
use super::{Given, Leftover, Notice, usage};

/// Why the command line was not parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagError {
    /// The user asked for help.
    Help,
    /// The command line is invalid. The string is the error message, worded as in Go. It is printed before the usage
    /// line, and the exit code is 2.
    Bad(String),
}

/// The flag that a name on the command line, in the environment or in a file refers to.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub name: &'static str,
    /// The syntax of its value.
    pub kind: Kind,
    replacement: Option<Replacement>,
}

impl Target {
    /// Finds a flag of 3.7 or of an older release.
    pub fn find(name: &str) -> Option<Target> {
        let dropped = DROPPED.iter().find(|flag| flag.name == name);
        let current = table::find(name).map(|flag| (flag.name, flag.kind));
        if let Some((name, kind)) = current.or(dropped.map(|flag| (flag.name, flag.kind))) {
            return Some(Target {
                name,
                kind,
                replacement: None,
            });
        }
        let (name, kind, replacement) = RETIRED.iter().find(|(retired, _, _)| *retired == name)?;
        Some(Target {
            name,
            kind: *kind,
            replacement: Some(*replacement),
        })
    }

    /// The names of all flags, old ones included.
    pub fn all() -> impl Iterator<Item = &'static str> {
        let retired = RETIRED.iter().map(|(name, _, _)| *name);
        let dropped = DROPPED.iter().map(|flag| flag.name);
        dropped.chain(FLAGS.iter().map(|flag| flag.name)).chain(retired)
    }

    /// Whether this flag was removed in etcd 3.7, which therefore ignores its environment variable and its key in the
    /// configuration file.
    pub fn is_retired(self) -> bool {
        self.replacement.is_some()
    }

    /// Stores a value for this flag. A removed flag's value is set aside until [`set_replacements`] passes it on.
    pub fn give(self, value: Value, given: &mut Given, notices: &mut Vec<Notice>) {
        match self.replacement {
            None => {
                let ignored = table::find(self.name).is_some_and(|f| f.support == FlagSupport::Ignored);
                if ignored {
                    notices.push(
                        Notice::warn("flag is no longer supported - ignoring").with("flag-name", self.name),
                    );
                    return;
                }
                // Repeating a flag normally replaces its earlier value. The two exceptions below follow etcd's handling
                // of feature gates and URL lists (pkg/featuregate and pkg/flags/unique_urls.go).
                match (given.values.get_mut(self.name), value) {
                    (Some(Value::Gates(gates)), Value::Gates(more)) => {
                        gates.retain(|(gate, _)| more.iter().all(|(other, _)| other != gate));
                        gates.extend(more);
                    }
                    (Some(_), Value::Urls(urls)) if urls.is_empty() => {}
                    (_, value) => given.set(self.name, value),
                }
            }
            Some(replacement) => drop(given.retired.insert(self.name, (replacement, value))),
        }
    }
}

/// The warning about a flag that only older releases have.
pub(super) const REMOVED: &str = "flag was removed in etcd 3.7";

/// Copies the value of each removed flag to the flag that replaced it, unless the newer flag was given too. Call this
/// after all sources have been read, so that their order doesn't matter.
pub fn set_replacements(given: &mut Given, notices: &mut Vec<Notice>) {
    for (name, (replacement, value)) in given.retired.clone() {
        set_replacement(name, replacement, value, given, notices);
    }
}

fn set_replacement(
    name: &str,
    replacement: Replacement,
    value: Value,
    given: &mut Given,
    notices: &mut Vec<Notice>,
) {
    let notice = Notice::deprecation(REMOVED).with("flag-name", name);
    match (replacement, value) {
        (Replacement::Flag(to), value) => {
            notices.push(notice.with("instead", &format!("--{to}")));
            if given.get(to).is_none() {
                given.set(to, value);
            }
        }
        (Replacement::Gate(gate), Value::Bool(on)) => {
            notices.push(notice.with("instead", &format!("--feature-gates={gate}={on}")));
            let mut gates = match given.get("feature-gates") {
                Some(Value::Gates(gates)) => gates.clone(),
                _ => Vec::new(),
            };
            if gates.iter().all(|(known, _)| *known != gate) {
                gates.push((gate, on));
            }
            given.set("feature-gates", Value::Gates(gates));
        }
        (Replacement::Removed { .. }, value) => {
            given.leftovers.extend(leftover(name, replacement, &value));
            notices.push(notice.with("instead", "nothing"));
        }
        (Replacement::Gate(_) | Replacement::None, _) => notices.push(notice.with("instead", "nothing")),
    }
}

/// Returns a `Leftover` if this value of a removed flag asks for a feature that Mainstay lacks.
pub fn leftover(name: &str, replacement: Replacement, value: &Value) -> Option<Leftover> {
    let Replacement::Removed {
        harmless,
        advice,
        effect,
    } = replacement
    else {
        return None;
    };
    let text = match value {
        Value::Bool(on) => on.to_string(),
        Value::Text(text) => text.clone(),
        _ => return None,
    };
    let refusal = format!(
        "--{name}={} is not supported: {advice}",
        super::shown_value(name, &text)
    );
    (text != harmless).then_some(Leftover { effect, refusal })
}

/// Builds the warning for a setting that we ignore because its value is invalid. It is only for settings that etcd 3.7
/// has removed, and for values that the older releases would have rejected too.
pub fn ignored_invalid(setting: &str) -> Notice {
    Notice::warn("ignored an invalid value of a setting that etcd 3.7 no longer has").with("setting", setting)
}

/// Parses the arguments after the program's name, and returns those that are not flags.
pub fn parse(
    args: &[String],
    given: &mut Given,
    notices: &mut Vec<Notice>,
) -> Result<Vec<String>, FlagError> {
    let mut args = args.iter();
    while let Some(arg) = args.as_slice().first() {
        let dashes = arg.len() - arg.trim_start_matches('-').len();
        if arg.len() < 2 || dashes == 0 {
            break;
        }
        args.next();
        if arg == "--" {
            break;
        }
        let (name, inline) = split(arg)?;
        let Some(target) = Target::find(name) else {
            return Err(match name {
                "help" | "h" => FlagError::Help,
                _ => FlagError::Bad(unknown(name)),
            });
        };
        let text = match inline {
            Some(text) => text.to_string(),
            None if target.kind.is_bare() => "true".to_string(),
            None => match args.next() {
                Some(next) => next.clone(),
                None => return Err(FlagError::Bad(format!("flag needs an argument: -{name}"))),
            },
        };
        let value = parse_given(target, &text).map_err(|error| {
            let what = if target.kind == Kind::Bool {
                "boolean value"
            } else {
                "value"
            };
            let flag = if target.kind == Kind::Bool { "" } else { "flag " };
            let error = format!("invalid {what} {} for {flag}-{name}: {error}", quote(&text));
            FlagError::Bad(match with_scheme(target.kind, &text) {
                Some(urls) => format!("{error}\nWrite {urls}"),
                None => error,
            })
        })?;
        target.give(value, given, notices);
    }
    Ok(args.cloned().collect())
}

/// The error message for an unknown flag. It suggests a flag with a similar name, if there is one.
fn unknown(name: &str) -> String {
    let error = format!("flag provided but not defined: -{name}");
    match usage::similar_flag(name) {
        Some(flag) => format!("{error}\nDid you mean {flag}?"),
        None => error,
    }
}

/// Suggests a fix for URLs without a scheme by adding `http://`. Returns `None` if they would still be invalid.
fn with_scheme(kind: Kind, text: &str) -> Option<String> {
    if !matches!(kind, Kind::Urls | Kind::Origins) {
        return None;
    }
    let urls = text
        .split(',')
        .map(str::trim)
        .map(|url| match url.contains("://") {
            true => url.to_owned(),
            false => format!("http://{url}"),
        });
    let urls = urls.collect::<Vec<_>>().join(",");
    let parsed = url::parse_list(&urls).ok()?;
    url::check_host(&parsed).is_ok().then_some(urls)
}

/// Parses a flag's value from the command line. An empty `--cors` or `--cipher-suites` needs special handling, because
/// etcd rejects it on the command line but accepts it in environment variables and files (etcd: pkg/flags).
fn parse_given(target: Target, text: &str) -> Result<Value, String> {
    match (target.name, text) {
        ("cors", "") => Err(format!("URL scheme must be http, https, unix, or unixs: {text}")),
        ("cipher-suites", "") => Ok(Value::List(vec![String::new()])),
        _ => value::parse(target.kind, text),
    }
}

fn split(arg: &str) -> Result<(&str, Option<&str>), FlagError> {
    let rest = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
    let rest = rest.unwrap_or_default();
    if rest.is_empty() || rest.starts_with(['-', '=']) {
        return Err(FlagError::Bad(format!("bad flag syntax: {arg}")));
    }
    Ok(match rest.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (rest, None),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<(Given, Vec<Notice>, Vec<String>), FlagError> {
        let args: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        let mut given = Given::default();
        let mut notices = Vec::new();
        let rest = parse(&args, &mut given, &mut notices)?;
        set_replacements(&mut given, &mut notices);
        Ok((given, notices, rest))
    }

    /// The expected texts were printed by etcd 3.7.1.
    #[test]
    fn invalid_command_lines_get_the_errors_of_go() {
        for (line, error) in [
            ("--bogus", "flag provided but not defined: -bogus"),
            (
                "--data-dirr=x",
                "flag provided but not defined: -data-dirr\nDid you mean --data-dir?",
            ),
            ("--name", "flag needs an argument: -name"),
            (
                "--heartbeat-interval=x",
                "invalid value \"x\" for flag -heartbeat-interval: parse error",
            ),
            (
                "--pre-vote=zz",
                "invalid boolean value \"zz\" for -pre-vote: parse error",
            ),
            (
                "--grpc-keepalive-min-time=5",
                "invalid value \"5\" for flag -grpc-keepalive-min-time: parse error",
            ),
            (
                "--cors=",
                "invalid value \"\" for flag -cors: URL scheme must be http, https, unix, or unixs: ",
            ),
            ("--=3", "bad flag syntax: --=3"),
            ("---x", "bad flag syntax: ---x"),
            (
                "--initial-cluster-state=zz",
                "invalid value \"zz\" for flag -initial-cluster-state: invalid value",
            ),
            (
                "--listen-client-urls=zz",
                "invalid value \"zz\" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: zz",
            ),
            (
                "--listen-client-urls=127.0.0.1:9999,http://127.0.0.1:1",
                "invalid value \"127.0.0.1:9999,http://127.0.0.1:1\" for flag -listen-client-urls: parse \
                 \"127.0.0.1:9999\": first path segment in URL cannot contain colon\n\
                 Write http://127.0.0.1:9999,http://127.0.0.1:1",
            ),
            (
                "--listen-peer-urls=:9999",
                "invalid value \":9999\" for flag -listen-peer-urls: parse \":9999\": missing protocol scheme",
            ),
        ] {
            assert_eq!(
                read(line).err(),
                Some(FlagError::Bad(error.to_string())),
                "{line}"
            );
        }
        for line in ["-h", "--help", "--name x -help"] {
            assert_eq!(read(line).err(), Some(FlagError::Help), "{line}");
        }
    }

    #[test]
    fn every_spelling_is_accepted_and_the_last_value_is_used() {
        let (given, notices, rest) =
            read("-name a --name b --name=c --pre-vote=false --unsafe-no-fsync --max-wals=0x10 -- foo")
                .unwrap();
        assert_eq!(given.get("name"), Some(&Value::Text("c".into())));
        assert_eq!(given.get("pre-vote"), Some(&Value::Bool(false)));
        assert_eq!(given.get("unsafe-no-fsync"), Some(&Value::Bool(true)));
        assert_eq!(given.get("max-wals"), Some(&Value::Uint(16)));
        assert_eq!((notices.len(), rest), (0, vec!["foo".to_string()]));
        let (_, _, rest) = read("foo --name x").unwrap();
        assert_eq!(rest, ["foo", "--name", "x"]);
    }

    #[test]
    fn removed_flags_set_their_replacements() {
        let (given, notices, _) = read(
            "--experimental-initial-corrupt-check --experimental-watch-progress-notify-interval=5s \
             --max-learners=2 --experimental-max-learners=7 --enable-v2=false",
        )
        .unwrap();
        assert_eq!(
            given.get("feature-gates"),
            Some(&Value::Gates(vec![("InitialCorruptCheck", true)]))
        );
        assert_eq!(
            given.get("watch-progress-notify-interval"),
            Some(&Value::Span(5_000_000_000))
        );
        assert_eq!(given.get("max-learners"), Some(&Value::Int(2)));
        assert_eq!(notices.len(), 4);
    }
}
