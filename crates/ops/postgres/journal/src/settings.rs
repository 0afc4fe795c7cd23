//! Decides how to connect, as libpq would with the same parameters and the same files in the home directory.

use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::str::Chars;
use std::time::Duration;

use journal_protocol::Error;
use tokio_postgres::config::ChannelBinding;

use crate::errors::misconfigured;
use crate::parameters::{Environment, Parameters, invalid};

/// Where Linux distributions put the server's socket.
const DEFAULT_HOST: &str = "/var/run/postgresql";
const DEFAULT_PORT: u16 = 5432;
/// libpq waits for ever by default. This is enough for several lookups at a dead name server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A host name, an IP address, or the directory of a Unix socket, with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) port: u16,
    /// `hostaddr`, which takes the place of a lookup.
    pub(crate) address: Option<IpAddr>,
}

impl Host {
    pub(crate) fn socket_path(&self) -> Option<String> {
        let is_socket = self.address.is_none() && self.name.starts_with('/');
        is_socket.then(|| format!("{}/.s.PGSQL.{}", self.name, self.port))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.socket_path() {
            Some(path) => f.write_str(&path),
            None if self.name.contains(':') => write!(f, "[{}]:{}", self.name, self.port),
            None => write!(f, "{}:{}", self.name, self.port),
        }
    }
}

/// Everything that is needed to connect.
pub(crate) struct Settings {
    pub(crate) hosts: Vec<Host>,
    pub(crate) login: tokio_postgres::Config,
    /// `--journal-password-file`, or empty.
    password_file: String,
    /// The path of libpq's password file.
    passfile: String,
    /// Whether each attempt uses TLS. The second attempt is only made if the server rejects the first.
    pub(crate) attempts: &'static [bool],
    pub(crate) tls: tls::Info,
    /// `sslcrl`.
    pub(crate) revocation_file: Option<String>,
    /// Whether the server's certificate must name its host.
    pub(crate) verifies_host: bool,
    /// How long to try connecting.
    pub(crate) connect_timeout: Duration,
    pub(crate) schema: String,
    pub(crate) needs_standby: bool,
}

impl Settings {
    pub(crate) fn new(journal: &config::Journal) -> Result<Settings, Error> {
        let environment = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        Settings::within(journal, &environment, &std::env::home_dir().unwrap_or("/".into()))
    }

    fn within(
        journal: &config::Journal,
        environment: Environment<'_>,
        home: &Path,
    ) -> Result<Settings, Error> {
        let given = Parameters::new(&journal.url, environment)?;
        let schema = &journal.schema;
        if schema.is_empty() || schema.len() > 63 || schema.contains('\0') || schema.starts_with('$') {
            return Err(misconfigured("--journal-schema must be a name of 1 to 63 bytes"));
        }
        check_search_path(&given, schema)?;
        let connect_timeout = match given
            .get("connect_timeout")
            .map(|text| text.trim().parse::<i32>())
        {
            None | Some(Ok(..=0)) => CONNECT_TIMEOUT,
            Some(Ok(seconds)) => Duration::from_secs(seconds.unsigned_abs().into()),
            Some(Err(_)) => return Err(given.refusal("connect_timeout", "must be a number of seconds")),
        };
        let mode = ssl_mode(&given)?;
        let tls = tls_files(&given, mode, home);
        Ok(Settings {
            hosts: hosts(&given)?,
            login: login(&given)?,
            password_file: journal.password_file.clone(),
            passfile: given
                .get("passfile")
                .map_or_else(|| home.join(".pgpass").display().to_string(), str::to_owned),
            attempts: match mode {
                "disable" => &[false],
                "allow" => &[false, true],
                "prefer" => &[true, false],
                _ => &[true],
            },
            // Anybody can get a certificate from a public authority, so with those, the name always counts.
            verifies_host: mode == "verify-full" || (mode == "verify-ca" && tls.trusted_ca_file.is_empty()),
            tls,
            revocation_file: file(&given, "sslcrl", home, "root.crl"),
            connect_timeout,
            schema: schema.clone(),
            needs_standby: journal.durability == config::Durability::Standby,
        })
    }

    /// The login for one host. The password files are read each time, so that a new password needs no restart.
    pub(crate) fn login_for(&self, host: &Host) -> Result<tokio_postgres::Config, Error> {
        let mut login = self.login.clone();
        let path = &self.password_file;
        if !path.is_empty() {
            let password = std::fs::read_to_string(path).map_err(|error| {
                misconfigured(format!("can't read --journal-password-file {path}: {error}"))
            })?;
            login.password(password.trim_end_matches(['\r', '\n']));
        } else if login.get_password().is_none()
            // Like libpq, we don't use a file that others can read.
            && std::fs::metadata(&self.passfile).is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o77 == 0)
            && let Ok(text) = std::fs::read(&self.passfile)
        {
            let name = if host.name == DEFAULT_HOST {
                "localhost"
            } else {
                &host.name
            };
            let database = login.get_dbname().unwrap_or_default();
            let user = login.get_user().unwrap_or_default();
            if let Some(password) = password_in(
                &String::from_utf8_lossy(&text),
                [name, &host.port.to_string(), database, user],
            ) {
                login.password(password);
            }
        }
        Ok(login)
    }

    /// Whether the mode is `prefer`, which asks for TLS first but can do without it.
    pub(crate) fn prefers_tls(&self) -> bool {
        self.attempts == [true, false]
    }

    /// The schema's name as an SQL identifier.
    pub(crate) fn quoted_schema(&self) -> String {
        format!("\"{}\"", self.schema.replace('"', "\"\""))
    }
}

/// The effective `sslmode`, which `sslrootcert=system`, `ssl` and `requiressl` can make stricter.
fn ssl_mode(given: &Parameters) -> Result<&str, Error> {
    let trusts_system = given.get("sslrootcert") == Some("system");
    let mode = match given.get("sslmode") {
        Some("disable") if trusts_system => {
            return Err(given.refusal("sslmode", "must be verify-full with sslrootcert=system"));
        }
        _ if trusts_system => "verify-full",
        None | Some("disable" | "allow" | "prefer") if given.get("ssl").is_some() => "require",
        None | Some("disable" | "allow" | "prefer") if given.get("requiressl") == Some("1") => "require",
        mode => mode.unwrap_or("prefer"),
    };
    Ok(mode)
}

fn hosts(given: &Parameters) -> Result<Vec<Host>, Error> {
    let list = |name| {
        given
            .get(name)
            .map_or(Vec::new(), |text| text.split(',').collect())
    };
    let names = list("host");
    let addresses = list("hostaddr");
    let ports = list("port");
    let count = names.len().max(addresses.len()).max(1);
    if ![0, count].contains(&names.len()) || ![0, count].contains(&addresses.len()) {
        return Err(given.refusal("hostaddr", "must have one address for each host"));
    } else if ![0, 1, count].contains(&ports.len()) {
        return Err(given.refusal("port", "must have one port, or one for each host"));
    }
    let hosts = (0..count).map(|at| {
        // Cycling gives a single port to every host. An empty list or item yields `None`, and so the default.
        let [name, address, port] = [&names, &addresses, &ports]
            .map(|list| list.iter().cycle().nth(at).filter(|it| !it.is_empty()).copied());
        let port = port.map_or(Ok(DEFAULT_PORT), str::parse);
        Ok(Host {
            name: name.or(address).unwrap_or(DEFAULT_HOST).to_owned(),
            port: port.map_err(|_| given.refusal("port", "isn't a number"))?,
            address: (address.map(str::parse).transpose())
                .map_err(|_| given.refusal("hostaddr", "isn't an IP address"))?,
        })
    });
    hosts.collect()
}

fn login(given: &Parameters) -> Result<tokio_postgres::Config, Error> {
    let user = given
        .get("user")
        .map(str::to_owned)
        .or_else(|| whoami::username().ok());
    let user = user.ok_or_else(|| invalid("it names no user"))?;
    let mut login = tokio_postgres::Config::new();
    login.user(&user).dbname(given.get("dbname").unwrap_or(&user));
    let name = given
        .get("application_name")
        .or(given.get("fallback_application_name"));
    login.application_name(name.unwrap_or("mainstay"));
    login.channel_binding(match given.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("require") => ChannelBinding::Require,
        _ => ChannelBinding::Prefer,
    });
    if let Some(password) = given.get("password") {
        login.password(password);
    }
    if let Some(options) = given.get("options") {
        login.options(options);
    }
    Ok(login)
}

/// Chooses the certificates and TLS versions. We differ from libpq in two ways: a file that has been named must exist,
/// and if we have to verify the server but have no root certificate file, we trust the system's authorities.
fn tls_files(given: &Parameters, mode: &str, home: &Path) -> tls::Info {
    let file = |name, default| file(given, name, home, default);
    let version = |name| match given.get(name)?.ends_with("1.3") {
        true => Some(tls::Version::Tls13),
        false => Some(tls::Version::Tls12),
    };
    let roots = file("sslrootcert", "root.crt");
    let certificate =
        file("sslcert", "postgresql.crt").filter(|_| given.get("sslcertmode") != Some("disable"));
    let key = file("sslkey", "postgresql.key");
    tls::Info {
        // The key is only used together with a certificate.
        key_file: certificate.as_ref().and(key).unwrap_or_default(),
        cert_file: certificate.unwrap_or_default(),
        insecure_skip_verify: roots.is_none() && !mode.starts_with("verify"),
        trusted_ca_file: roots.filter(|roots| roots != "system").unwrap_or_default(),
        // libpq has its own rules for names, which `certificate` applies.
        skip_server_name_verify: true,
        min_version: version("ssl_min_protocol_version"),
        max_version: version("ssl_max_protocol_version"),
        ..tls::Info::default()
    }
}

/// The file that the parameter `name` gives, or else the default file if it exists.
fn file(given: &Parameters, name: &str, home: &Path, default: &str) -> Option<String> {
    let default = home.join(".postgresql").join(default);
    let default = default.exists().then(|| default.display().to_string());
    given.get(name).map(str::to_owned).or(default)
}

/// With kine, the search path keeps clusters apart. Here it has no effect, so those clusters would share a journal.
fn check_search_path(given: &Parameters, schema: &str) -> Result<(), Error> {
    // The server splits the options at white space, unless a backslash precedes it.
    let options = given
        .get("options")
        .unwrap_or_default()
        .replace("\\ ", "")
        .replace('\\', "");
    let in_options = options.split_ascii_whitespace().rev().find_map(|word| {
        let (name, value) = word
            .trim_start_matches("-c")
            .trim_start_matches("--")
            .split_once('=')?;
        name.replace('-', "_")
            .eq_ignore_ascii_case("search_path")
            .then_some(value)
    });
    for (name, path) in [("search_path", given.get("search_path")), ("options", in_options)] {
        let first = path.and_then(|path| path.split(',').next());
        if first.is_some_and(|first| first.to_lowercase() != schema && first != format!("\"{schema}\"")) {
            let problem = format!(
                "sets a search_path, but the journal would be in the schema {schema:?}. Choose the schema with \
                 --journal-schema instead"
            );
            return Err(given.refusal(name, problem));
        }
    }
    Ok(())
}

/// Finds the first line of a password file that matches the host, the port, the database and the user.
fn password_in(text: &str, wanted: [&str; 4]) -> Option<String> {
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(|line| {
        let mut chars = line.chars();
        for expected in wanted {
            let is_wildcard = chars.as_str().starts_with("*:");
            let (field, has_colon) = take_field(&mut chars);
            if !has_colon || (!is_wildcard && field != expected) {
                return None;
            }
        }
        let (password, _) = take_field(&mut chars);
        Some(password)
    })
}

/// Consumes one field of a password file, and says whether a colon ended it. A backslash escapes the next character.
fn take_field(chars: &mut Chars<'_>) -> (String, bool) {
    let mut field = String::new();
    loop {
        match chars.next() {
            None => return (field, false),
            Some(':') => return (field, true),
            Some('\\') => field.push(chars.next().unwrap_or('\\')),
            Some(other) => field.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_without_a_password_field_is_skipped() {
        for (line, expected) in [("h:1:d:u", "next"), ("h:1:d:u:", ""), (r"h:1:d:u:a\:b:c", "a:b")] {
            let found = password_in(&format!("{line}\n*:*:*:*:next"), ["h", "1", "d", "u"]);
            assert_eq!(found.unwrap(), expected, "{line}");
        }
    }

    /// A URL, followed by environment variables.
    fn settings(line: &str) -> Result<Settings, Error> {
        let (url, variables) = line.split_once(' ').unwrap_or((line, ""));
        let environment = |name: &str| {
            let mut values = variables
                .split(' ')
                .filter_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            values.next().map(str::to_owned)
        };
        Settings::within(&config::Journal::new(url), &environment, Path::new("/nowhere"))
    }

    #[test]
    fn what_we_cannot_honour_is_refused_by_name() {
        for (rest, expected) in [
            (" PGSERVICE=prod", Some("PGSERVICE")),
            (" PGSERVICE=", None),
            (" PGSSLMODE=", Some("PGSSLMODE")),
            ("?sslmode=require PGSSLMODE=typo", None),
            (" PGGSSENCMODE=require", Some("PGGSSENCMODE")),
            (" PGREQUIREAUTH=scram-sha-256", Some("PGREQUIREAUTH")),
            ("?sslpassword=a", Some("sslpassword")),
            ("?target_session_attrs=standby", Some("target_session_attrs")),
            ("?search_path=prod", Some("--journal-schema")),
            (
                "?options=-c%20SEARCH_PATH%3Dprod,mainstay",
                Some("--journal-schema"),
            ),
            (
                "?options=-csearch%5C_path%3Dprod%0A-capp.search_path%3Dmainstay",
                Some("--journal-schema"),
            ),
            (" PGOPTIONS=--search-path=prod", Some("PGOPTIONS")),
            (" PGOPTIONS=-csearch_path=Mainstay,public", None),
        ] {
            match (settings(&format!("postgres://u@h/d{rest}")).err(), expected) {
                (None, None) => {}
                (Some(error), Some(expected)) if error.message.contains(expected) => {}
                (error, _) => panic!("{rest}: {error:?}"),
            }
        }
    }

    #[test]
    fn hosts_are_read_as_by_libpq() {
        for (url, expected) in [
            (
                "postgres://u@a,b:1,[::1]:2,[::2]/d",
                "a:5432 b:1 [::1]:2 [::2]:5432",
            ),
            ("postgresql://u:p%40@a?host=b,c&port=7", "b:7 c:7"),
            ("postgres://u@/d?host=/run/pg&port=7", "/run/pg/.s.PGSQL.7"),
            ("postgres:///d PGHOST=a,b PGPORT=7", "a:7 b:7"),
            ("postgres:///d", "/var/run/postgresql/.s.PGSQL.5432"),
            ("postgres://u@%2Frun%2Fpg/d", "/run/pg/.s.PGSQL.5432"),
        ] {
            let hosts: Vec<String> = settings(url).unwrap().hosts.iter().map(Host::to_string).collect();
            assert_eq!(hosts.join(" "), expected);
        }
    }

    #[test]
    fn no_part_of_a_badly_escaped_password_is_shown() {
        for url in [
            "postgres://u:sesame/sesame@h/d",
            "postgres://u:sesame?sesame=@h/d",
            "postgres://u:sesame/d",
            "postgres://u@h/d?password=a&sesame",
            "postgres://u:sesame%ff@h/d",
            "postgres://u@h/d&password=sesame",
            "postgres://u@h/d?sslrootcert=a;password=sesame",
            "postgres://u:sesame%40h:5432/d",
            "postgres://u%3Asesame@h/d",
            "postgres://u@h/d?sslmode%3Dprefer%26password%3Dsesame",
            "mysql://u:sesame@h/d",
        ] {
            let message = settings(url).err().unwrap().message;
            assert!(!message.contains("sesame"), "{message}");
        }
    }
}
