//! `--journal` and the flags that belong to it, and the flags that contradict it.

use std::time::Duration;

use super::auto_cluster::HOST_NAME_FILE;
use super::secrets::{POSTGRES_SCHEMES, shown_postgres_url};
use super::value::{self, Value};
use super::{ConfigError, Given, Sources, env};

const NO_URL: &str = "--journal (or ETCD_JOURNAL) is set but empty, perhaps because a secret is missing. Set it to \
                      the URL of the database, or remove it if this member should use Raft and its own disk";

const NO_SCHEMA: &str = "--journal-schema (or ETCD_JOURNAL_SCHEMA) is set but empty. Set it to the name of the \
                         journal's schema, or remove it to use the schema \"mainstay\"";

/// The flags that make no sense with a journal, by the beginning of their names, and the reason.
const CONTRADICTIONS: [(&[&str], &str); 8] = [
    (
        &["peer-", "listen-peer-", "initial-advertise-peer-"],
        "members talk only to PostgreSQL, and open no peer port",
    ),
    (
        &[
            "initial-cluster",
            "discovery",
            "join",
            "auto-promote",
            "auto-cluster",
        ],
        "members add themselves to the journal's cluster when they start",
    ),
    (
        &["force-new-cluster"],
        "there is no quorum to lose, and 'mainstay journal import' restores a journal",
    ),
    (
        &["wal-dir", "max-wals"],
        "the log is in PostgreSQL, so members have no WAL",
    ),
    (
        &["backup-log-"],
        "the log archive is off, although full backups work",
    ),
    (
        &["feature-gates=LeaseCheckpoint"],
        "every member follows the lease renewals in the journal, so there are no lease checkpoints",
    ),
    (
        &["corrupt-check-time"],
        "that check needs peers, whereas --feature-gates=CompactHashCheck=true compares hashes through the journal",
    ),
    (
        &["replica"],
        "every member serves reads and watches without joining a quorum, so just start more members",
    ),
];

/// What has to store a write before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The primary and a synchronous standby.
    #[default]
    Standby,
    /// The primary alone, which may replicate its disk in a way that we can't see.
    Server,
}

impl Durability {
    /// The value of `--journal-durability` that selects it.
    pub fn name(self) -> &'static str {
        match self {
            Durability::Standby => "standby",
            Durability::Server => "server",
        }
    }
}

/// Where the journal is, and how a member uses it.
#[derive(Clone)]
pub struct Journal {
    /// `--journal`. It may contain a password, so only ever show [`Journal::shown_url`].
    pub url: String,
    /// `--journal-password-file`, or empty.
    pub password_file: String,
    /// `--journal-schema`.
    pub schema: String,
    /// `--journal-durability`.
    pub durability: Durability,
    /// `--journal-poll-interval`.
    pub poll_interval: Duration,
    /// `--journal-snapshot-bytes`: the least amount of log between two snapshots.
    pub snapshot_bytes: u64,
}

impl Journal {
    /// The default settings for a URL. White space around it is dropped, since secrets often end in a newline.
    pub fn new(url: impl Into<String>) -> Journal {
        Journal {
            url: url.into().trim().to_owned(),
            password_file: String::new(),
            schema: "mainstay".to_owned(),
            durability: Durability::Standby,
            poll_interval: Duration::from_secs(1),
            snapshot_bytes: 64 << 20,
        }
    }

    /// The URL without any password. If the URL is malformed, so that we can't tell where a password might be, all of
    /// it is hidden.
    pub fn shown_url(&self) -> String {
        shown_postgres_url(&self.url)
    }

    /// Checks what can be checked without a database.
    ///
    /// # Errors
    /// Names the flag at fault, but never quotes the URL.
    pub fn check(&self) -> Result<(), String> {
        let text = if self.url.is_empty() {
            NO_URL
        } else if !POSTGRES_SCHEMES.iter().any(|scheme| self.url.starts_with(scheme)) {
            "--journal must be a URL that begins with postgres://, followed by the user, the host and the \
             database. Its value isn't shown here, because it may contain a password"
        } else if self.schema.is_empty() {
            NO_SCHEMA
        } else if self.poll_interval < Duration::from_millis(1) {
            "--journal-poll-interval must be at least 1ms"
        } else {
            return Ok(());
        };
        Err(text.to_owned())
    }
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal")
            .field("url", &self.shown_url())
            .field("schema", &self.schema)
            .field("durability", &self.durability)
            .finish_non_exhaustive()
    }
}

/// Whether the command line or the environment mentions a journal at all.
pub(crate) fn is_mentioned(given: &Given, env: &[(String, String)]) -> bool {
    given.get("journal").is_some() || env.iter().any(|(name, _)| name == "ETCD_JOURNAL")
}

/// Records the variables that must not be ignored when they are empty, as other variables are. A member would then
/// start a Raft cluster without data, or join another journal.
pub(crate) fn keep_empty_variables(given: &mut Given, env: &[(String, String)]) {
    for flag in ["journal", "journal-schema"] {
        if env.contains(&(env::variable(flag), String::new())) {
            given.set(flag, Value::Text(String::new()));
        }
    }
}

/// Reads the settings, and changes the defaults that differ with a journal. Returns `None` in Raft mode.
pub(crate) fn fill_in(given: &mut Given, sources: &Sources<'_>) -> Result<Option<Journal>, ConfigError> {
    let Some(Value::Text(url)) = given.get("journal") else {
        return match given.names().find(|name| name.starts_with("journal-")) {
            Some(flag) => Err(ConfigError::Invalid(format!(
                "--{flag} needs --journal (or ETCD_JOURNAL) with the URL of the database. Remove it if this member \
                 should use Raft and its own disk"
            ))),
            None => Ok(None),
        };
    };
    let journal = read(url, given).map_err(ConfigError::Invalid)?;
    refuse_contradictions(given).map_err(ConfigError::Invalid)?;
    given.set("backup-log-interval", Value::Text("0".to_owned()));
    if given.get("name").is_none_or(is_off)
        && let Ok(host) = (sources.read_file)(HOST_NAME_FILE)
    {
        given.set("name", Value::Text(host.trim().to_owned()));
    }
    Ok(Some(journal))
}

fn read(url: &str, given: &Given) -> Result<Journal, String> {
    let mut journal = Journal::new(url);
    for (flag, value) in &given.values {
        match (*flag, value) {
            ("journal-password-file", Value::Text(path)) => journal.password_file.clone_from(path),
            ("journal-schema", Value::Text(schema)) => journal.schema.clone_from(schema),
            ("journal-durability", Value::Text(text)) => {
                let known = [Durability::Standby, Durability::Server];
                journal.durability =
                    (known.into_iter().find(|known| known.name() == text)).ok_or_else(|| {
                        format!("--journal-durability must be standby or server, but is {text:?}")
                    })?;
            }
            ("journal-poll-interval", Value::Span(nanos)) => journal.poll_interval = value::duration(*nanos),
            ("journal-snapshot-bytes", Value::Text(text)) => {
                journal.snapshot_bytes =
                    (crate::parse_size(text).filter(|bytes| *bytes > 0)).ok_or_else(|| {
                        format!("--journal-snapshot-bytes must be a size such as 64MiB, but is {text:?}")
                    })?;
            }
            _ => {}
        }
    }
    journal.check().map(|()| journal)
}

/// Names every contradicting flag at once, so that converting the settings of a Raft member takes only one attempt.
fn refuse_contradictions(given: &Given) -> Result<(), String> {
    let mut names: Vec<String> = Vec::new();
    let retired = given.retired.iter().map(|(flag, (_, value))| (flag, value));
    for (flag, value) in given.values.iter().chain(retired) {
        match value {
            Value::Gates(gates) => {
                let on = gates.iter().filter(|(_, is_on)| *is_on);
                names.extend(on.map(|(gate, _)| format!("{flag}={gate}=true")));
            }
            value if is_off(value) => {}
            _ => names.push((*flag).to_owned()),
        }
    }
    let sentences = CONTRADICTIONS.iter().filter_map(|(starts, reason)| {
        let found = (names.iter()).filter(|name| starts.iter().any(|start| name.starts_with(start)));
        let found: Vec<String> = found.map(|name| format!("--{name}")).collect();
        (!found.is_empty()).then(|| format!("Remove {}: {reason}.", found.join(", ")))
    });
    match sentences.collect::<Vec<_>>().join(" ") {
        text if text.is_empty() => Ok(()),
        text => Err(format!(
            "some flags, or their ETCD_* variables, can't be used with --journal. {text}"
        )),
    }
}

/// Whether a value only turns its feature off.
fn is_off(value: &Value) -> bool {
    match value {
        Value::Bool(is_on) => !is_on,
        Value::Span(nanos) => *nanos == 0,
        Value::Text(text) => matches!(text.as_str(), "" | "0" | "0s"),
        Value::Urls(urls) => urls.is_empty(),
        Value::List(items) => items.iter().all(String::is_empty),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Loaded, Notice};

    const URL: &str = "--journal=postgres://u@db/d";

    /// Loads a command line, in which words in capitals are variables. `file` is the text of every other file than the
    /// one with the host name.
    fn load(line: &str, file: &str) -> (Result<Config, String>, Vec<Notice>) {
        let (env, args): (Vec<&str>, Vec<&str>) =
            line.split_whitespace().partition(|w| w.starts_with("ETCD_"));
        let env = env.iter().map(|pair| pair.split_once('=').unwrap());
        let sources = Sources {
            args: &args.into_iter().map(str::to_owned).collect::<Vec<_>>(),
            env: &env.map(|(k, v)| (k.to_owned(), v.to_owned())).collect::<Vec<_>>(),
            read_file: &|path| Ok(if path == HOST_NAME_FILE { "node7\n" } else { file }.to_owned()),
            default_host: &|| None,
        };
        let mut notices = Vec::new();
        let loaded = crate::load(&sources, &mut notices).map(|loaded| match loaded {
            Loaded::Run(config) => *config,
            Loaded::Print(_) => panic!("{line} prints"),
        });
        (loaded.map_err(|error| error.to_string()), notices)
    }

    #[test]
    fn a_member_of_a_journal_has_no_peers_and_no_log_archive() {
        let file = "journal: postgres://u@db/d\nbackup-target: file:///b\njournal-durability: server";
        for line in [
            &format!("{URL} --backup-target=file:///b --journal-durability=server --peer-auto-tls=false"),
            "ETCD_JOURNAL=postgres://u@db/d ETCD_BACKUP_TARGET=file:///b ETCD_JOURNAL_DURABILITY=server",
            "--config-file=f",
        ] {
            let config = load(line, file).0.unwrap();
            assert!(config.listen_peer_urls.is_empty() && config.initial_advertise_peer_urls.is_empty());
            assert_eq!((&*config.name, &*config.initial_cluster), ("node7", ""));
            assert_eq!(config.backup.unwrap().log_interval, "0");
            let journal = config.journal.unwrap();
            assert_eq!(
                (&*journal.url, journal.durability),
                ("postgres://u@db/d", Durability::Server)
            );
        }
    }

    #[test]
    fn the_defaults_are_those_of_the_help_text() {
        let flags = crate::table::FLAGS
            .iter()
            .filter(|flag| flag.name.starts_with("journal-"));
        let flags: Vec<String> = flags
            .map(|flag| format!("--{}={}", flag.name, flag.default))
            .collect();
        let all = |j: Journal| {
            (
                j.password_file,
                j.schema,
                j.durability,
                j.poll_interval,
                j.snapshot_bytes,
            )
        };
        let given = load(&format!("{URL} {}", flags.join(" ")), "").0.unwrap();
        assert_eq!(all(given.journal.unwrap()), all(Journal::new("")));
    }

    #[test]
    fn a_lost_url_never_starts_a_raft_cluster() {
        for (line, file, expected) in [
            ("--journal=", "", "is set but empty"),
            ("ETCD_JOURNAL=", "", "is set but empty"),
            ("--config-file=f", "journal:", "is set but empty"),
            ("--config-file=f", "journal: ''", "is set but empty"),
            (
                "--config-file=f ETCD_JOURNAL=postgres://db",
                "name: a",
                "add journal: to",
            ),
            (
                "--config-file=f --journal=postgres://db",
                "name: a",
                "add journal: to",
            ),
            ("--journal-schema=a", "", "--journal-schema needs --journal"),
            ("ETCD_JOURNAL_PASSWORD_FILE=f", "", "needs --journal"),
            (
                "--journal=postgres://db ETCD_JOURNAL_SCHEMA=",
                "",
                "is set but empty",
            ),
            ("--journal=mysql://db", "", "begins with postgres://"),
        ] {
            let error = load(line, file).0.unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn flags_of_raft_mode_are_refused_together() {
        let flags = [
            "--listen-peer-urls=http://localhost:2380",
            "--peer-auto-tls",
            "--initial-cluster-state=new",
            "--discovery-srv=d",
            "--join=http://a:1",
            "--auto-cluster=a=http://a:1",
            "--force-new-cluster",
            "--wal-dir=w",
            "--backup-log-interval=1m",
            "--feature-gates=LeaseCheckpoint=true",
            "--corrupt-check-time=1m",
        ];
        let error = load(&format!("{URL} {}", flags.join(" ")), "").0.unwrap_err();
        for flag in flags {
            assert!(error.contains(flag.split('=').next().unwrap()), "{flag}: {error}");
        }
    }

    #[test]
    fn the_password_is_never_shown() {
        for url in [
            "postgres://u:hunter2@db/d",
            "postgres://u:hunter2/?#@:hunter2@db/d",
            "postgres://u:hunter2://x@db/d",
            "postgres://u:hunter2",
            "postgres://u%3Ahunter2@db/d",
            "postgres://u:hunter2/d",
            "postgres://db/d?password=hunter2",
            "postgres://db/d?pass%77ord=hunter2",
            "postgres://db/d?password=a@hunter2&host=hunter2",
            "postgres://db/d?sslmode=require;password=hunter2",
            "postgres://db/d&password=hunter2",
            "postgres:/u:hunter2@db/d",
            "u:hunter2@db/d",
            "host=db password=hunter2",
            "postgres://u:a hunter2@db/d",
        ] {
            let mut lines = vec![format!("--journal={url}"), format!("--journal {url} --wal-dir=w")];
            if !url.contains(' ') {
                lines.extend([format!("ETCD_JOURNAL={url}"), format!("--journal= {url}")]);
            }
            if !url.contains(' ') && url.starts_with("postgres://") {
                lines.extend([
                    format!("--jornal={url}"),
                    format!("---journal={url}"),
                    url.to_owned(),
                ]);
                lines.push(format!("--journal-durability --journal={url}"));
            }
            lines.push("--config-file=f".to_owned());
            for line in lines {
                let args = crate::shown_arguments(line.split(' ').map(str::to_owned));
                let args = if line.starts_with("ETCD_") {
                    Vec::new()
                } else {
                    args
                };
                let shown = format!("{:?} {args:?}", load(&line, &format!("journal: '{url}'")));
                assert!(!shown.contains("hunter2"), "{line}: {shown}");
            }
        }
        let url = "postgres://u:p@a:1,[::1]:2/d?sslmode=verify-full&password=p";
        let expected = "postgres://u:********@a:1,[::1]:2/d?sslmode=verify-full&********";
        assert_eq!(Journal::new(url).shown_url(), expected);
    }
}
