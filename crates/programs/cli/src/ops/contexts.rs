//! Named contexts, which remember how to reach a cluster.
//!
//! A flag always wins. After that comes a context chosen with `--context`, then the `ETCDCTL_` variables, and last the
//! current context. Settings of two clusters are never mixed by accident: `--context` hides the connection variables,
//! and `ETCDCTL_ENDPOINTS` hides the current context. Passwords and tokens are not stored.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::backup::failed;
use crate::flags::{Command, Flag, Parsed, command, switch, text_flag};
use crate::terminal::{GOOD, paint};
use crate::{Failure, json, table};

pub(crate) const CONTEXT: Flag = text_flag("context", "Connect with the settings of this named context");

pub(crate) const SET: Command = command(
    &["context", "set"],
    "<name> --endpoints=URLS [--cacert=FILE] [--cert=FILE --key=FILE] [--user=NAME]",
    "Saves connection settings under a name, or changes some of them",
);
pub(crate) const USE: Command = command(
    &["context", "use"],
    "<name>",
    "Makes a context the current one, which commands use by default",
)
.flags(&[switch("none", "Use no context by default")]);
pub(crate) const LIST: Command = command(&["context", "list"], "", "Lists the saved contexts");
pub(crate) const DELETE: Command = command(&["context", "delete"], "<name>", "Deletes a context");

const CERTIFICATE_FLAGS: [&str; 3] = ["cacert", "cert", "key"];
const SKIP_VERIFY: &str = "insecure-skip-tls-verify";
/// The global flags that a context can hold.
const SETTINGS: [&str; 6] = ["endpoints", "cacert", "cert", "key", "user", SKIP_VERIFY];

/// The content of contexts.json.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    current: Option<String>,
    /// The value of each flag, for each context.
    contexts: BTreeMap<String, BTreeMap<String, String>>,
}

fn path() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let directory = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(directory.join("mainstay/contexts.json"))
}

impl Saved {
    fn load() -> Result<Saved, Failure> {
        // A service account often has another user's HOME, which it may not enter.
        let Some(path) = path().filter(|path| path.exists()) else {
            return Ok(Saved::default());
        };
        let text = std::fs::read(&path).map_err(|error| Failure::of_file(&path, &error))?;
        serde_json::from_slice(&text).map_err(|error| {
            failed(format!("{}: {error}", path.display()))
                .with_tip("correct this file of named contexts, or delete it")
        })
    }

    fn save(&self) -> Result<(), Failure> {
        let path = path().ok_or_else(|| failed("neither XDG_CONFIG_HOME nor HOME is set"))?;
        let written = path
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| replace_file(&path, |file| Ok(writeln!(file, "{:#}", json!(self))?)));
        written.map_err(|error| Failure::of_file(&path, &error))
    }

    fn get(&self, name: &str) -> Result<&BTreeMap<String, String>, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let names: Vec<_> = self.contexts.keys().map(String::as_str).collect();
            failed(format!("there is no context named {name:?}")).with_tip(match names.is_empty() {
                true => "'mainstay context set NAME --endpoints=URLS' creates one".to_owned(),
                false => format!("the contexts are {}", names.join(", ")),
            })
        })
    }
}

/// Replaces a file atomically with one that only its owner can read.
pub(super) fn replace_file(
    path: &Path,
    write: impl FnOnce(&mut std::fs::File) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let path = match path.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => std::path::absolute(path)?,
        resolved => resolved?,
    };
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    write(file.as_file_mut())?;
    file.as_file().sync_all()?;
    file.persist(&path).map(drop).map_err(|error| error.error)
}

/// Adds the settings of the chosen or current context to `parsed`, and returns the name of that context, unless
/// `--endpoints` overrides its endpoints.
pub(crate) fn apply(parsed: &mut Parsed) -> Result<Option<String>, Failure> {
    let is_chosen = parsed.given(CONTEXT.name);
    let has_variable = |flag| parsed.given(flag) && !parsed.is_on_command_line(flag);
    // These commands are about the member on this machine, whichever cluster the user has been working with.
    let is_local = matches!(
        parsed.command.path,
        ["recover" | "rejoin" | "repair"] | ["migrate", _]
    ) || parsed.is("preflight");
    if has_variable(CONTEXT.name) && has_variable("endpoints") {
        return Err(
            Failure::bad_args("both ETCDCTL_CONTEXT and ETCDCTL_ENDPOINTS are set")
                .with_tip("unset one of them, or choose the cluster with --context or --endpoints"),
        );
    }
    if !is_chosen && (is_local || has_variable("endpoints") || parsed.given("discovery-srv")) {
        return Ok(None);
    }
    let saved = Saved::load()?;
    let chosen = is_chosen.then(|| parsed.text(CONTEXT.name).to_owned());
    let Some(name) = chosen.or(saved.current.clone()) else {
        return Ok(None);
    };
    let settings = saved.get(&name)?;
    // `--endpoints` may lead to another cluster, which must not receive the current context's password. Certificates are
    // safe to use there, and spare the user some typing if it is just another member.
    let known: Vec<&str> = settings
        .get("endpoints")
        .into_iter()
        .flat_map(|list| list.split(','))
        .collect();
    let is_known = |url: &String| {
        known
            .iter()
            .any(|own| own == url || own.ends_with(&format!("://{url}")))
    };
    let is_elsewhere = parsed.given("endpoints") && !parsed.list("endpoints").iter().all(is_known);
    // `replace` leaves the command line alone, and unsets a flag that the context lacks. That is how a chosen context
    // hides the variables for the two extra flags, which we never store.
    for flag in SETTINGS.into_iter().chain(["discovery-srv", "auth-jwt-token"]) {
        let is_safe = !is_elsewhere || CERTIFICATE_FLAGS.contains(&flag);
        if is_chosen || (is_safe && !parsed.given(flag)) {
            parsed.replace(flag, settings.get(flag).cloned());
        }
    }
    if parsed.is_on_command_line("endpoints") {
        return Ok(None);
    }
    Ok(Some(name))
}

pub(crate) fn run(parsed: &Parsed, command: &str) -> Result<(), Failure> {
    let mut saved = Saved::load()?;
    let done = match (command, parsed.args.as_slice()) {
        ("list", []) => {
            list(parsed, &saved);
            return Ok(());
        }
        ("set", [name]) if !name.is_empty() => {
            set(parsed, saved.contexts.entry(name.clone()).or_default())?;
            match saved.current.as_ref() == Some(name) {
                true => format!("Saved the context {name}."),
                false => {
                    format!("Saved the context {name}. To use it by default: mainstay context use {name}")
                }
            }
        }
        ("use", [name]) if !parsed.is("none") => {
            let endpoints = saved.get(name)?.get("endpoints").cloned().unwrap_or_default();
            saved.current = Some(name.clone());
            if parsed.given("endpoints") {
                note!(
                    "Warning: ETCDCTL_ENDPOINTS takes precedence over the current context until you unset it."
                );
            }
            format!("Commands now connect to {name} ({endpoints}).")
        }
        ("use", []) if parsed.is("none") => {
            saved.current = None;
            "Commands now use no context by default.".to_owned()
        }
        ("delete", [name]) => {
            saved.get(name)?;
            saved.contexts.remove(name);
            saved.current.take_if(|current| current == name);
            format!("Deleted the context {name}.")
        }
        _ => {
            let usage = parsed.command.usage;
            return Err(Failure::bad_args(format!(
                "usage: mainstay context {command} {usage}"
            )));
        }
    };
    saved.save()?;
    say!("{done}");
    Ok(())
}

/// Copies the connection flags from the command line to a context. An empty value removes a setting.
fn set(parsed: &Parsed, settings: &mut BTreeMap<String, String>) -> Result<(), Failure> {
    let is_typed = |flag: &str| parsed.is_on_command_line(flag);
    let user_has_password = is_typed("user") && parsed.text("user").contains(':');
    let url_has_password = is_typed("endpoints") && parsed.list("endpoints").concat().contains('@');
    if user_has_password || url_has_password || is_typed("password") || is_typed("auth-jwt-token") {
        return Err(Failure::bad_args("a context doesn't store passwords or tokens").with_tip(
            "give only --user=NAME. Commands will then ask for the password, unless ETCDCTL_PASSWORD is set",
        ));
    }
    for flag in SETTINGS.into_iter().filter(|flag| is_typed(flag)) {
        let value = match flag {
            "endpoints" => parsed.list(flag).join(","),
            SKIP_VERIFY if parsed.is(flag) => "true".to_owned(),
            SKIP_VERIFY => String::new(),
            _ if CERTIFICATE_FLAGS.contains(&flag) && !parsed.text(flag).is_empty() => {
                let file = parsed.text(flag);
                let failure =
                    |error| Failure::of_file(Path::new(file), &error).wrapped(&format!("--{flag}: "), "");
                // Don't resolve links, since certificates are often renewed by changing one.
                let path = std::fs::metadata(file).and_then(|_| std::path::absolute(file));
                path.map_err(failure)?.display().to_string()
            }
            _ => parsed.text(flag).to_owned(),
        };
        match value.is_empty() {
            true => settings.remove(flag),
            false => settings.insert(flag.to_owned(), value),
        };
    }
    if !settings.contains_key("endpoints") {
        return Err(Failure::bad_args("a context needs --endpoints")
            .with_tip("for example, write --endpoints=https://10.0.0.1:2379,https://10.0.0.2:2379"));
    }
    Ok(())
}

fn list(parsed: &Parsed, saved: &Saved) {
    if parsed.text("write-out") == "json" {
        return say!("{}", json::line(&json!(saved)));
    }
    if saved.contexts.is_empty() {
        return note!("There are no contexts. 'mainstay context set NAME --endpoints=URLS' creates one.");
    }
    let rows = saved.contexts.iter().map(|(name, settings)| {
        let mark = if saved.current.as_ref() == Some(name) {
            "*"
        } else {
            ""
        };
        let certificate = settings.get("cert").map(|_| "certificate".to_owned());
        let login = settings.get("user").cloned().or(certificate).unwrap_or_default();
        let endpoints = settings.get("endpoints").cloned().unwrap_or_default();
        vec![mark.to_owned(), name.clone(), login, endpoints]
    });
    for line in table::aligned(&["", "name", "login", "endpoints"], rows.collect()).lines() {
        match line.starts_with('*') {
            true => say!("{}", paint(GOOD, line)),
            false => say!("{line}"),
        }
    }
}
