//! Collects libpq's connection parameters from a URL and from the environment. No error repeats a part of the URL that
//! could belong to a password.
//!
//! `tokio-postgres` has a parser too, but it knows neither the environment nor certificates. The rules are in the chapter
//! "libpq" of PostgreSQL's manual.

use std::collections::BTreeMap;
use std::fmt;

use journal_protocol::Error;

use crate::errors::misconfigured;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

const ANY: Option<&[&str]> = None;
const NONE: Option<&[&str]> = Some(&[]);
const TLS_VERSIONS: Option<&[&str]> = Some(&["", "TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]);

/// Each parameter, its environment variable, and the values that we accept. Any other parameter in a URL is refused.
const PARAMETERS: &[(&str, &str, Option<&[&str]>)] = &[
    ("host", "PGHOST", ANY),
    ("hostaddr", "PGHOSTADDR", ANY),
    ("port", "PGPORT", ANY),
    ("dbname", "PGDATABASE", ANY),
    ("user", "PGUSER", ANY),
    ("password", "PGPASSWORD", ANY),
    ("passfile", "PGPASSFILE", ANY),
    ("options", "PGOPTIONS", ANY),
    ("application_name", "PGAPPNAME", ANY),
    ("fallback_application_name", "", ANY),
    ("connect_timeout", "PGCONNECT_TIMEOUT", ANY),
    (
        "channel_binding",
        "PGCHANNELBINDING",
        Some(&["disable", "prefer", "require"]),
    ),
    (
        "sslmode",
        "PGSSLMODE",
        Some(&[
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ]),
    ),
    ("requiressl", "PGREQUIRESSL", Some(&["0", "1"])),
    ("ssl", "", Some(&["true"])),
    ("sslrootcert", "PGSSLROOTCERT", ANY),
    ("sslcert", "PGSSLCERT", ANY),
    ("sslkey", "PGSSLKEY", ANY),
    ("sslcrl", "PGSSLCRL", ANY),
    ("sslcertmode", "PGSSLCERTMODE", Some(&["disable", "allow"])),
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        TLS_VERSIONS,
    ),
    (
        "ssl_max_protocol_version",
        "PGSSLMAXPROTOCOLVERSION",
        Some(&["", "TLSv1.2", "TLSv1.3"]),
    ),
    // libpq doesn't have this one, but kine's URLs do.
    ("search_path", "", ANY),
    // These values describe what we do anyway.
    (
        "target_session_attrs",
        "PGTARGETSESSIONATTRS",
        Some(&["any", "read-write", "primary"]),
    ),
    ("gssencmode", "PGGSSENCMODE", Some(&["disable", "prefer"])),
    ("sslnegotiation", "PGSSLNEGOTIATION", Some(&["postgres"])),
    ("sslsni", "PGSSLSNI", Some(&["1"])),
    // These make no difference to us. We ask all hosts at once, and notice a dead connection by our own deadlines.
    ("load_balance_hosts", "", ANY),
    ("keepalives", "", ANY),
    ("keepalives_idle", "", ANY),
    ("keepalives_interval", "", ANY),
    ("keepalives_count", "", ANY),
    ("tcp_user_timeout", "", ANY),
    ("client_encoding", "", ANY),
    ("sslcompression", "", ANY),
    // Ignoring these would weaken the security, or could select other data.
    ("service", "PGSERVICE", NONE),
    ("require_auth", "PGREQUIREAUTH", NONE),
    ("requirepeer", "PGREQUIREPEER", NONE),
    ("sslcrldir", "PGSSLCRLDIR", NONE),
];

/// The value of each parameter that is set, and the variable that it comes from, if any.
pub(crate) struct Parameters(BTreeMap<&'static str, (String, Option<&'static str>)>);

impl Parameters {
    /// The URL takes precedence over the environment.
    pub(crate) fn new(url: &str, environment: Environment<'_>) -> Result<Parameters, Error> {
        let in_url = parts_of(url)?
            .into_iter()
            .map(|(name, value)| (name, (value, None)));
        let variables = PARAMETERS.iter().filter(|(_, variable, _)| !variable.is_empty());
        let in_environment = variables
            .filter_map(|(name, variable, _)| Some((*name, (environment(variable)?, Some(*variable)))));
        let parameters = Parameters(in_environment.chain(in_url).collect());
        for (name, _, accepted) in PARAMETERS {
            match (parameters.0.get(name), accepted) {
                (Some((value, _)), Some([])) if !value.is_empty() => {
                    return Err(parameters.refusal(name, "isn't supported. Remove it"));
                }
                (Some((value, _)), Some(accepted @ [_, ..]))
                    if !accepted
                        .iter()
                        .any(|it| it == value || it.starts_with("TLS") && it.eq_ignore_ascii_case(value)) =>
                {
                    let accepted = Vec::from_iter(accepted.iter().copied().filter(|it| !it.is_empty()));
                    return Err(parameters.refusal(name, format!("must be {}", accepted.join(" or "))));
                }
                _ => {}
            }
        }
        Ok(parameters)
    }

    /// Returns `None` if the parameter is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        assert!(PARAMETERS.iter().any(|(known, ..)| *known == name), "{name}");
        self.0
            .get(name)
            .map(|(value, _)| value.as_str())
            .filter(|value| !value.is_empty())
    }

    /// An error that names the parameter or its variable, and continues with `problem`.
    pub(crate) fn refusal(&self, name: &str, problem: impl fmt::Display) -> Error {
        misconfigured(match self.0.get(name) {
            Some((_, Some(variable))) => format!("the environment variable {variable} {problem}"),
            _ => format!("the parameter {name} in the journal's URL {problem}"),
        })
    }
}

pub(crate) fn invalid(problem: impl fmt::Display) -> Error {
    misconfigured(format!(
        "the journal's URL is invalid: {problem}. It should look like \
         postgres://USER@HOST1:5432,HOST2:5432/DATABASE?sslmode=verify-full, with any special characters in a password \
         percent-encoded"
    ))
}

fn decoded(text: &str) -> Result<String, Error> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8().ok();
    let decoded = decoded.filter(|text| !text.contains('\0'));
    Ok(decoded
        .ok_or_else(|| invalid("it has a % that doesn't encode text"))?
        .into_owned())
}

/// Returns the parts of the URL under libpq's names for them.
fn parts_of(url: &str) -> Result<BTreeMap<&'static str, String>, Error> {
    let rest = url
        .strip_prefix("postgres://")
        .or(url.strip_prefix("postgresql://"));
    let rest = rest.ok_or_else(|| invalid("it doesn't begin with postgres://"))?;
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let mut pairs = rest.split(['?', '&']);
    if pairs.next().is_some_and(|path| path.contains('@'))
        || pairs.any(|it| it.contains('@') && !it.starts_with("user="))
    {
        return Err(invalid("it has an @ after a / or a ?"));
    }
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (names, ports): (Vec<&str>, Vec<&str>) = (hosts.split(',').map(|host| match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => (name.trim_matches(['[', ']']), port),
        _ => (host.trim_matches(['[', ']']), ""),
    }))
    .unzip();
    let mut parts = BTreeMap::from([
        ("user", decoded(user)?),
        ("password", decoded(password)?),
        ("host", decoded(&names.join(","))?),
        ("port", ports.join(",")),
        ("dbname", decoded(path.trim_start_matches('/'))?),
    ]);
    parts.retain(|_, value| !value.is_empty());
    let mut follows_password = false;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        match PARAMETERS.iter().find(|(known, ..)| *known == name) {
            Some((name, ..)) => drop(parts.insert(name, decoded(value)?)),
            None if follows_password => {
                return Err(invalid("a parameter after the password isn't supported"));
            }
            None if name.contains('%') => return Err(invalid("the name of a parameter is percent-encoded")),
            None => return Err(invalid(format!("the parameter {name:?} isn't supported"))),
        }
        follows_password |= name == "password";
    }
    // Error messages show the other values, so none of them may have swallowed the password.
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
    Ok(parts)
}
