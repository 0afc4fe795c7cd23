//! Collects libpq's connection parameters from a URL and from the environment. No error repeats a part of the URL that
//! could belong to a password.
//!
//! `tokio-postgres` has a parser too, but it knows neither the environment nor certificates. The rules are in the chapter
//! "libpq" of PostgreSQL's manual.

use std::collections::BTreeMap;
use std::fmt;

use journal_protocol::Error;

use self::Accepted::{Any, Nothing, OneOf};
use crate::errors::misconfigured;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The values that we accept for a parameter.
#[derive(Clone, Copy)]
enum Accepted {
    Any,
    OneOf(&'static [&'static str]),
    /// The parameter must be unset or empty.
    Nothing,
}

const TLS_VERSIONS: Accepted = OneOf(&["", "TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]);

/// Each parameter, its environment variable, and the values that we accept. Any other parameter in a URL is refused.
const PARAMETERS: &[(&str, &str, Accepted)] = &[
    ("host", "PGHOST", Any),
    ("hostaddr", "PGHOSTADDR", Any),
    ("port", "PGPORT", Any),
    ("dbname", "PGDATABASE", Any),
    ("user", "PGUSER", Any),
    ("password", "PGPASSWORD", Any),
    ("passfile", "PGPASSFILE", Any),
    ("options", "PGOPTIONS", Any),
    ("application_name", "PGAPPNAME", Any),
    ("fallback_application_name", "", Any),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Any),
    (
        "channel_binding",
        "PGCHANNELBINDING",
        OneOf(&["disable", "prefer", "require"]),
    ),
    (
        "sslmode",
        "PGSSLMODE",
        OneOf(&[
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ]),
    ),
    ("requiressl", "PGREQUIRESSL", OneOf(&["0", "1"])),
    ("ssl", "", OneOf(&["true"])),
    ("sslrootcert", "PGSSLROOTCERT", Any),
    ("sslcert", "PGSSLCERT", Any),
    ("sslkey", "PGSSLKEY", Any),
    ("sslcrl", "PGSSLCRL", Any),
    ("sslcertmode", "PGSSLCERTMODE", OneOf(&["disable", "allow"])),
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        TLS_VERSIONS,
    ),
    (
        "ssl_max_protocol_version",
        "PGSSLMAXPROTOCOLVERSION",
        OneOf(&["", "TLSv1.2", "TLSv1.3"]),
    ),
    // libpq doesn't have this one, but kine's URLs do.
    ("search_path", "", Any),
    // These values describe what we do anyway.
    (
        "target_session_attrs",
        "PGTARGETSESSIONATTRS",
        OneOf(&["any", "read-write", "primary"]),
    ),
    ("gssencmode", "PGGSSENCMODE", OneOf(&["disable", "prefer"])),
    ("sslnegotiation", "PGSSLNEGOTIATION", OneOf(&["postgres"])),
    ("sslsni", "PGSSLSNI", OneOf(&["1"])),
    // These make no difference to us. We ask all hosts at once, and notice a dead connection by our own deadlines.
    ("load_balance_hosts", "", Any),
    ("keepalives", "", Any),
    ("keepalives_idle", "", Any),
    ("keepalives_interval", "", Any),
    ("keepalives_count", "", Any),
    ("tcp_user_timeout", "", Any),
    ("client_encoding", "", Any),
    ("sslcompression", "", Any),
    // Ignoring these would weaken the security, or could select other data.
    ("service", "PGSERVICE", Nothing),
    ("require_auth", "PGREQUIREAUTH", Nothing),
    ("requirepeer", "PGREQUIREPEER", Nothing),
    ("sslcrldir", "PGSSLCRLDIR", Nothing),
];

/// The parameters that are set, by name.
pub(crate) struct Parameters(BTreeMap<&'static str, Value>);

struct Value {
    text: String,
    /// The environment variable that it comes from, unless it is in the URL.
    variable: Option<&'static str>,
}

impl Parameters {
    /// The URL takes precedence over the environment.
    pub(crate) fn new(url: &str, environment: Environment<'_>) -> Result<Parameters, Error> {
        let mut values = BTreeMap::new();
        for &(name, variable, _) in PARAMETERS {
            if !variable.is_empty()
                && let Some(text) = environment(variable)
            {
                let variable = Some(variable);
                values.insert(name, Value { text, variable });
            }
        }
        for (name, text) in parts_of(url)? {
            values.insert(name, Value { text, variable: None });
        }
        let parameters = Parameters(values);
        for &(name, _, accepted) in PARAMETERS {
            parameters.check(name, accepted)?;
        }
        Ok(parameters)
    }

    fn check(&self, name: &str, accepted: Accepted) -> Result<(), Error> {
        let Some(Value { text, .. }) = self.0.get(name) else {
            return Ok(());
        };
        match accepted {
            Any => Ok(()),
            Nothing if text.is_empty() => Ok(()),
            Nothing => Err(self.refusal(name, "isn't supported. Remove it")),
            OneOf(choices) if choices.iter().any(|choice| selects(text, choice)) => Ok(()),
            OneOf(choices) => {
                let named = Vec::from_iter(choices.iter().copied().filter(|choice| !choice.is_empty()));
                Err(self.refusal(name, format!("must be {}", named.join(" or "))))
            }
        }
    }

    /// Returns `None` if the parameter is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        assert!(PARAMETERS.iter().any(|(known, ..)| *known == name), "{name}");
        self.0
            .get(name)
            .map(|value| value.text.as_str())
            .filter(|value| !value.is_empty())
    }

    /// An error that names the parameter or its variable, and continues with `problem`.
    pub(crate) fn refusal(&self, name: &str, problem: impl fmt::Display) -> Error {
        misconfigured(match self.0.get(name).and_then(|value| value.variable) {
            Some(variable) => format!("the environment variable {variable} {problem}"),
            None => format!("the parameter {name} in the journal's URL {problem}"),
        })
    }
}

/// Whether `text` names `choice`. Only TLS versions are case-insensitive.
fn selects(text: &str, choice: &str) -> bool {
    text == choice || (choice.starts_with("TLS") && text.eq_ignore_ascii_case(choice))
}

pub(crate) fn invalid(problem: impl fmt::Display) -> Error {
    misconfigured(format!(
        "the journal's URL is invalid: {problem}. It should look like \
         postgres://USER@HOST1:5432,HOST2:5432/DATABASE?sslmode=verify-full, with any special characters in a password \
         percent-encoded"
    ))
}

fn decoded(text: &str) -> Result<String, Error> {
    match percent_encoding::percent_decode_str(text).decode_utf8() {
        Ok(decoded) if !decoded.contains('\0') => Ok(decoded.into_owned()),
        _ => Err(invalid("it has a % that doesn't encode text")),
    }
}

/// Returns the parts of the URL under libpq's names for them.
fn parts_of(url: &str) -> Result<BTreeMap<&'static str, String>, Error> {
    let rest = url
        .strip_prefix("postgres://")
        .or(url.strip_prefix("postgresql://"));
    let rest = rest.ok_or_else(|| invalid("it doesn't begin with postgres://"))?;
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    // A password with an unencoded / or ? would end the authority early, and we would take its start for a port.
    let mut pieces = rest.split(['?', '&']);
    let path_has_at = pieces.next().is_some_and(|path| path.contains('@'));
    let query_has_at = pieces.any(|pair| pair.contains('@') && !pair.starts_with("user="));
    if path_has_at || query_has_at {
        return Err(invalid("it has an @ after a / or a ?"));
    }
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (names, ports): (Vec<&str>, Vec<&str>) = hosts.split(',').map(name_and_port).unzip();
    let mut parts = BTreeMap::from([
        ("user", decoded(user)?),
        ("password", decoded(password)?),
        ("host", decoded(&names.join(","))?),
        ("port", ports.join(",")),
        ("dbname", decoded(path.trim_start_matches('/'))?),
    ]);
    parts.retain(|_, value| !value.is_empty());
    add_query(query, &mut parts)?;
    check_password_is_apart(&parts)?;
    Ok(parts)
}

/// Splits `host:port`. The port may be missing, and an IPv6 address has brackets around it.
fn name_and_port(host: &str) -> (&str, &str) {
    match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => (name.trim_matches(['[', ']']), port),
        _ => (host.trim_matches(['[', ']']), ""),
    }
}

fn add_query(query: &str, parts: &mut BTreeMap<&'static str, String>) -> Result<(), Error> {
    // What follows the password may be the rest of it, so no error may show that.
    let mut follows_password = false;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        match PARAMETERS.iter().find(|(known, ..)| *known == name) {
            Some((known, ..)) => {
                parts.insert(known, decoded(value)?);
            }
            None if follows_password => {
                return Err(invalid("a parameter after the password isn't supported"));
            }
            None if name.contains('%') => return Err(invalid("the name of a parameter is percent-encoded")),
            None => return Err(invalid(format!("the parameter {name:?} isn't supported"))),
        }
        follows_password |= name == "password";
    }
    Ok(())
}

/// Error messages show the other values, so none of them may have swallowed the password.
fn check_password_is_apart(parts: &BTreeMap<&'static str, String>) -> Result<(), Error> {
    let has = |name, sign| parts.get(name).is_some_and(|value| value.contains(sign));
    if has("user", ":") || has("host", "@") {
        return Err(invalid(
            "the : before the password or the @ after it is percent-encoded",
        ));
    } else if parts
        .keys()
        .any(|name| *name != "password" && has(name, "password="))
    {
        return Err(invalid("its parameters must begin with ? and be separated by &"));
    }
    Ok(())
}
