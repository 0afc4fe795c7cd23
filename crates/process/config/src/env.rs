//! Reads settings from `ETCD_*` environment variables, following etcd's rules (pkg/flags/flag.go). The caller passes
//! the environment in, so that tests can supply their own.

use gocompat::quote;

use super::flags::Target;
use super::secrets::{HIDDEN, shown_value};
use super::table::{DROPPED, Refusal};
use super::value::{self, Value};
use super::{ConfigError, Given, Notice};

/// The name of the environment variable for a flag, such as `ETCD_DATA_DIR` for `data-dir`.
pub fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// Environment variables that etcd reads even though they don't correspond to any flag. We don't warn about these.
const KNOWN: [&str; 2] = ["ETCD_VERIFY", "ETCD_UNSUPPORTED_ARCH"];

/// Reads settings from variables. Like in etcd, it is an error to set both a flag and its variable, and an unknown
/// variable causes a warning.
pub fn apply(
    env: &[(String, String)],
    given: &mut Given,
    notices: &mut Vec<Notice>,
) -> Result<(), ConfigError> {
    let taken = Vec::from_iter(given.names().map(variable));
    for (name, _) in env {
        if taken.contains(name) {
            return Err(ConfigError::Shadowed(name.clone()));
        }
    }
    let mut used = Vec::new();
    let mut failure = None;
    // Container images set `ETCD_VERSION` to a release number. Like etcd, don't mistake it for `--version`.
    for flag in Target::all().filter(|flag| *flag != "version") {
        let name = variable(flag);
        let found = env.iter().find(|(key, value)| *key == name && !value.is_empty());
        let (Some((_, text)), Some(target)) = (found, Target::find(flag)) else {
            continue;
        };
        used.push(name.clone());
        match value::parse(target.kind, text) {
            Ok(value) => {
                notices.push(
                    Notice::info("recognized and used environment variable")
                        .with("variable-name", &name)
                        .with("variable-value", &shown_value(flag, text)),
                );
                target.give(value, given, notices);
            }
            Err(_) if target.is_retired() => notices.push(super::flags::ignored_invalid(&name)),
            Err(_) if flag == "join" && text.contains('@') => {
                failure = Some(format!(
                    "a URL in {name} cannot have a password; set ETCD_JOIN_USER and ETCD_JOIN_PASSWORD_FILE"
                ));
            }
            Err(error) => {
                failure = Some(format!("invalid value {} for {name}: {error}", quote(text)));
            }
        }
    }
    for (name, value) in env {
        let known = used.contains(name) || KNOWN.contains(&name.as_str());
        if name.starts_with("ETCD_") && !known {
            // Hide the value. Container images keep their own settings in `ETCD_*` variables, and any may be a
            // password.
            let variable = format!("{name}={}", if value.is_empty() { "" } else { HIDDEN });
            notices.push(
                Notice::warn("unrecognized environment variable").with("environment-variable", &variable),
            );
        }
    }
    failure.map_or(Ok(()), |text| Err(ConfigError::Invalid(text)))
}

/// Warns of each setting that is one of our removed flags, or fails if ignoring it would be unsafe.
pub(super) fn check_dropped(given: &Given, notices: &mut Vec<Notice>) -> Result<(), String> {
    for flag in DROPPED {
        let Some(value) = given.get(flag.name) else {
            continue;
        };
        let text = format!(
            "--{} ({}) was removed in Mainstay 2.0, so take it out of the settings. {}",
            flag.name,
            variable(flag.name),
            flag.advice
        );
        match flag.refusal {
            Refusal::Always => return Err(text),
            Refusal::IfSetTo(refused) if *value == Value::Bool(refused) => return Err(text),
            Refusal::IfSetTo(_) | Refusal::Never => notices.push(Notice::warn(&text)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_flag_only_stops_a_start_if_it_cannot_be_ignored() {
        for (arg, starts) in [
            ("--auto-shrink=false", true),
            ("--console-color=red", true),
            ("--auto-restore=false", true),
            ("--auto-restore", false),
            ("--auto-compaction-guard", true),
            ("--auto-compaction-guard=false", false),
            ("--auto-restore-key-file=key", false),
        ] {
            let sources = crate::Sources {
                args: &[arg.to_owned()],
                env: &[],
                read_file: &|_| Err(std::io::ErrorKind::NotFound.into()),
                default_host: &|| None,
            };
            let mut notices = Vec::new();
            assert_eq!(crate::load(&sources, &mut notices).is_ok(), starts, "{arg}");
            let warns = notices.iter().any(|notice| notice.text.contains("was removed"));
            assert_eq!(warns, starts, "{arg}");
        }
    }

    fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_string(), (*v).to_string()))
            .collect()
    }

    #[test]
    fn variables_are_used_or_cause_a_warning_or_an_error() {
        let mut given = Given::default();
        let mut notices = Vec::new();
        let vars = env(&[
            ("ETCD_NAME", "x"),
            ("ETCD_FOO", "3"),
            ("ETCD_VERIFY", "all"),
            ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "1s"),
            ("ETCD_MAX_WALS", ""),
            ("ETCD_VERSION", "v3.5.21"),
            ("PATH", "/bin"),
        ]);
        apply(&vars, &mut given, &mut notices).unwrap();
        crate::flags::set_replacements(&mut given, &mut notices);
        assert_eq!(given.get("name"), Some(&Value::Text("x".into())));
        assert_eq!(given.get("corrupt-check-time"), Some(&Value::Span(1_000_000_000)));
        assert_eq!(given.get("max-wals"), None);
        let unknown = "unrecognized environment variable";
        let warned = notices.iter().filter(|notice| notice.text == unknown);
        let warned: Vec<&str> = warned.map(|notice| notice.fields[0].1.as_str()).collect();
        // As in etcd, an empty variable counts as unknown. ETCD_VERIFY is known.
        assert_eq!(
            warned,
            ["ETCD_FOO=********", "ETCD_MAX_WALS=", "ETCD_VERSION=********"]
        );

        let mut given = Given::default();
        given.set("name", Value::Text("y".into()));
        let shadowed = apply(&vars, &mut given, &mut Vec::new());
        assert_eq!(shadowed, Err(ConfigError::Shadowed("ETCD_NAME".into())));

        let bad = apply(
            &env(&[("ETCD_HEARTBEAT_INTERVAL", "x")]),
            &mut Given::default(),
            &mut Vec::new(),
        );
        let text = "invalid value \"x\" for ETCD_HEARTBEAT_INTERVAL: parse error";
        assert_eq!(bad, Err(ConfigError::Invalid(text.into())));
    }
}
