//! The server's settings, read from the command line, the environment or a configuration file.
//!
//! A member has to start with the settings of the etcd that it replaces, so we follow etcd's syntax, precedence and
//! error messages, and also accept the flags of 3.5 and 3.6. The crate does no I/O to read its sources: the environment
//! and the function that reads the file are arguments to [`load`].
//!
//! Start with `table`, which lists every flag with its default and help text. From that table, `usage` generates
//! `--help` and `page` generates docs/reference/flags.md. `flags`, `env` and `file` parse the three sources, and
//! `resolve` fills in the defaults and checks the settings against each other.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod auto_cluster;
mod backup;
mod console;
mod discovery;
mod env;
mod file;
mod flags;
mod join;
mod journal;
mod leftovers;
mod mode_change;
#[cfg(test)]
mod page;
mod resolve;
mod rotation;
mod secrets;
mod table;
mod tracing;
mod usage;
mod value;
mod yaml;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use api::version::ReleaseLine;

pub use api::url::{Scheme, Url};
pub use auto_cluster::AutoCluster;
pub use backup::Backup;
pub use console::{ConsoleMode, ConsoleSettings};
pub use discovery::Discovery;
pub use gocompat::parse_size;
use gocompat::{of_system, quote};
pub use join::Join;
pub use journal::{Durability, Journal};
pub use leftovers::Leftover;
use logging::{Level, LogConfig};
pub use mode_change::{DERIVED_FILE, ListDir};
pub use resolve::AutoCompaction;
pub use secrets::{shown_arguments, shown_value, without_credentials};
pub use tracing::Tracing;
pub use usage::{USAGE, arch, command};
pub use value::ALL_GATES;
use value::Value;

/// The server's validated settings, with all defaults filled in.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // Each field is the flag of the same name: see `table`.
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    pub snapshot_count: u64,
    pub snapshot_catchup_entries: u64,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub detect_silent_leader: bool,
    pub initial_election_tick_advance: bool,
    pub pre_vote: bool,
    pub listen_peer_urls: Vec<Url>,
    pub listen_client_urls: Vec<Url>,
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub initial_advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    pub initial_cluster: String,
    pub initial_cluster_state: String,
    pub initial_cluster_token: String,
    pub discovery: Discovery,
    pub join: Join,
    /// `--auto-cluster` or `--auto-cluster-file`, and the flags that belong to them.
    pub auto_cluster: Option<AutoCluster>,
    /// `--journal` and the flags that belong to it. With a journal, there are no peer URLs and no initial cluster.
    pub journal: Option<Journal>,
    pub discovery_srv: String,
    pub discovery_srv_name: String,
    pub strict_reconfig_check: bool,
    pub max_snapshots: u64,
    pub max_wals: u64,
    pub quota_backend_bytes: i64,
    pub backend_batch_interval: Duration,
    pub backend_batch_limit: usize,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// `--client-memory-limit` in bytes, or `None` to derive it from the available memory.
    pub client_memory_limit: Option<usize>,
    pub max_concurrent_streams: u32,
    pub grpc_keepalive_min_time: Duration,
    pub grpc_keepalive_interval: Duration,
    pub grpc_keepalive_timeout: Duration,
    pub socket_reuse_port: bool,
    pub enable_grpc_gateway: bool,
    pub emulated: ReleaseLine,
    /// Whether `--emulated-version` was given. If not, the server picks the etcd version to emulate from its data
    /// directory or its cluster.
    pub emulated_is_given: bool,
    /// `--metrics=extensive`.
    pub metrics_extensive: bool,
    pub auto_compaction: AutoCompaction,
    /// The unparsed value of `--auto-compaction-mode`, which is kept for logging.
    pub auto_compaction_mode: String,
    pub compaction_batch_limit: usize,
    pub compaction_sleep_interval: Duration,
    pub compact_hash_check_time: Duration,
    pub corrupt_check_time: Duration,
    pub watch_progress_notify_interval: Duration,
    pub downgrade_check_time: Duration,
    pub warning_apply_duration: Duration,
    pub warning_unary_request_duration: Duration,
    pub max_learners: i64,
    /// The unparsed value of `--auth-token`, which the `credentials` crate parses.
    pub auth_token: String,
    pub bcrypt_cost: u64,
    pub auth_token_ttl: u64,
    pub root_password_file: String,
    pub cors: Vec<String>,
    pub host_whitelist: Vec<String>,
    pub data_check_interval: Duration,
    pub auto_repair_limit: usize,
    /// The path of `--config-file`, if the settings have come from a file.
    pub config_file: Option<String>,
    pub auto_disarm: bool,
    pub serve_before_ready: bool,
    pub quota_guard: bool,
    pub limits_file: Option<PathBuf>,
    /// Empty if there is none.
    pub audit_log: String,
    pub audit_log_reads: bool,
    pub audit_log_ignore: Vec<String>,
    pub console: ConsoleSettings,
    pub doctor_ignore: Vec<String>,
    pub bootstrap_defrag_threshold_megabytes: u64,
    pub unsafe_no_fsync: bool,
    pub force_new_cluster: bool,
    pub force_new_cluster_bump_amount: u64,
    /// See [`Config::check_leftovers`].
    pub leftovers: Vec<Leftover>,
    pub gates: Gates,
    /// `--cert-file`, `--key-file` and the other flags of the client side.
    pub client_tls: tls::Info,
    pub client_auto_tls: bool,
    /// `--peer-cert-file`, `--peer-key-file` and the other flags of the peer side.
    pub peer_tls: tls::Info,
    pub peer_auto_tls: bool,
    /// How long self-signed certificates are valid, in years.
    pub self_signed_cert_validity: u64,
    /// The cipher suite names as the operator gave them, which are kept for logging.
    pub cipher_suites: Vec<String>,
    /// `--enable-distributed-tracing` and the flags that belong to it.
    pub tracing: Option<Tracing>,
    /// `--backup-target` and the flags that belong to it.
    pub backup: Option<Backup>,
    pub log: LogConfig,
    /// Whether a flag about the server log was given.
    pub log_is_given: bool,
}

/// The enabled feature gates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gates {
    on: Vec<&'static str>,
    /// The feature gate settings as the operator gave them, which are kept for logging.
    pub given: String,
}

impl Gates {
    /// Whether a gate is enabled.
    pub fn is_on(&self, gate: &str) -> bool {
        self.on.contains(&gate)
    }
}

/// The result of loading the settings.
#[derive(Debug)]
pub enum Loaded {
    /// Run a server.
    Run(Box<Config>),
    /// Print this text and exit with code 0.
    Print(String),
}

/// Why the settings are not usable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The command line is invalid. The usage help is printed after this message, and the exit code is 2.
    #[error("{0}")]
    Usage(String),
    /// Both a variable and its flag are set. The exit code is 1.
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag))"
    )]
    Shadowed(
        /// The name of the variable.
        String,
    ),
    /// A setting is invalid, or settings contradict each other. The exit code is 1.
    #[error("{0}")]
    Invalid(String),
}

/// A line to log as soon as the server log is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The level of the line.
    pub level: Level,
    /// The message.
    pub text: String,
    /// The fields, in order.
    pub fields: Vec<(&'static str, String)>,
    /// Whether it warns about a flag that was deprecated or removed after etcd 3.5.
    is_deprecation: bool,
}

impl Notice {
    fn info(text: &str) -> Notice {
        Notice {
            level: Level::Info,
            text: text.to_string(),
            fields: Vec::new(),
            is_deprecation: false,
        }
    }

    fn warn(text: &str) -> Notice {
        Notice {
            level: Level::Warn,
            ..Notice::info(text)
        }
    }

    fn deprecation(text: &str) -> Notice {
        Notice {
            is_deprecation: true,
            ..Notice::warn(text)
        }
    }

    fn advice(text: &str) -> Notice {
        Notice {
            level: Level::MinorWarn,
            ..Notice::warn(text)
        }
    }

    fn with(mut self, key: &'static str, value: &str) -> Notice {
        self.fields.push((key, value.to_string()));
        self
    }
}

impl Config {
    /// Whether clients must present a certificate when they connect over TLS. As in etcd, they don't have to if the
    /// server's own certificate is generated by `--auto-tls`.
    pub fn demands_client_certificates(&self) -> bool {
        self.client_tls.demands_certificates() && !(self.client_auto_tls && self.client_tls.is_empty())
    }

    /// The TLS settings with which the member connects to its peers. With `--peer-auto-tls`, their certificates are
    /// self-signed, and can't be verified.
    pub fn tls_to_peers(&self) -> tls::Info {
        tls::Info {
            insecure_skip_verify: self.peer_auto_tls && self.peer_tls.is_empty(),
            ..self.peer_tls.clone()
        }
    }

    /// Like [`Config::demands_client_certificates`], but for peers.
    pub fn demands_peer_certificates(&self) -> bool {
        self.peer_tls.demands_certificates() && !(self.peer_auto_tls && self.peer_tls.is_empty())
    }
}

/// The settings that were given, by flag name. Defaults are not included.
#[derive(Clone, Debug, Default)]
pub struct Given {
    values: BTreeMap<&'static str, Value>,
    /// The flags that only older releases have.
    retired: BTreeMap<&'static str, (table::Replacement, Value)>,
    leftovers: Vec<Leftover>,
}

impl Given {
    fn set(&mut self, flag: &'static str, value: Value) {
        self.values.insert(flag, value);
    }

    fn get(&self, flag: &str) -> Option<&Value> {
        self.values.get(flag)
    }

    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.values.keys().chain(self.retired.keys()).copied()
    }
}

/// The inputs of `load`.
pub struct Sources<'a> {
    /// The arguments after the program's name.
    pub args: &'a [String],
    /// The environment variables.
    pub env: &'a [(String, String)],
    /// Reads the file of `--config-file`.
    pub read_file: &'a dyn Fn(&str) -> std::io::Result<String>,
    /// Returns this machine's address. Called only if a URL needs it.
    pub default_host: &'a dyn Fn() -> Option<String>,
}

/// Loads the settings. Warnings are added to `notices`, even if this fails.
pub fn load(sources: &Sources<'_>, notices: &mut Vec<Notice>) -> Result<Loaded, ConfigError> {
    load_to_start(sources, &|_| Ok(Vec::new()), notices)
}

/// Like [`load`], but also fails if the data directories show that `--auto-cluster` was added or removed in a way that
/// would make the member miss its data or its peers.
pub fn load_to_start(
    sources: &Sources<'_>,
    list_dir: ListDir<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Loaded, ConfigError> {
    // Errors quote the value at fault, which may be a URL with a password.
    read_sources(sources, list_dir, notices).map_err(|error| match error {
        ConfigError::Usage(text) => ConfigError::Usage(without_credentials(&text)),
        ConfigError::Invalid(text) => ConfigError::Invalid(without_credentials(&text)),
        ConfigError::Shadowed(_) => error,
    })
}

fn read_sources(
    sources: &Sources<'_>,
    list_dir: ListDir<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Loaded, ConfigError> {
    let mut given = Given::default();
    let rest = match flags::parse(sources.args, &mut given, notices) {
        Ok(rest) => rest,
        Err(flags::FlagError::Help) => {
            return Ok(Loaded::Print(format!("{}{}", usage::USAGE, usage::flags())));
        }
        Err(flags::FlagError::Bad(text)) => {
            return Err(ConfigError::Usage(text));
        }
    };
    if let Some(first) = rest.first() {
        return Err(ConfigError::Invalid(match given.get("journal") {
            // The word may be the rest of a password that has a space in it.
            Some(_) => {
                "one of the arguments is not a flag. If the URL of --journal has spaces, quote it".to_owned()
            }
            None => no_flag(first),
        }));
    }
    let variable = |flag: &str| {
        let name = env::variable(flag);
        let found = sources.env.iter().find(|(key, _)| *key == name);
        found
            .map(|(_, value)| value.clone())
            .filter(|value| !value.is_empty())
    };
    let emulated = match given.get("emulated-version") {
        Some(Value::Text(text)) => Some(text.clone()),
        _ => variable("emulated-version"),
    };
    if given.get("version") == Some(&Value::Bool(true)) {
        let line = resolve::line(emulated.as_deref().unwrap_or_default());
        return Ok(Loaded::Print(usage::version(line)));
    }
    // `--v2-deprecation=not-yet` is only valid in 3.5. Allow it for now if `--emulated-version` isn't set, because the
    // data directory may still show that we have to emulate 3.5.
    let may_be_3_5 = matches!(emulated.as_deref(), None | Some("" | "3.5"));
    if !may_be_3_5 && let Some(error) = not_yet_error(&given) {
        let error = format!("invalid value \"not-yet\" for flag -v2-deprecation: {error}");
        return Err(ConfigError::Usage(error));
    }
    let path = match given.get("config-file") {
        Some(Value::Text(path)) if !path.is_empty() => Some(path.clone()),
        _ => variable("config-file"),
    };
    match &path {
        None => {
            refuse_unsupported_flags(&given)?;
            env::apply(sources.env, &mut given, notices)?;
            journal::keep_empty_variables(&mut given, sources.env);
            if !may_be_3_5 && let Some(error) = not_yet_error(&given) {
                let error = format!("invalid value \"not-yet\" for ETCD_V2_DEPRECATION: {error}");
                return Err(ConfigError::Invalid(error));
            }
        }
        Some(path) => {
            // A configuration file replaces all flags and environment variables, except for `emulated-version`. etcd
            // doesn't have that setting, so a service that can start either program may need to pass it in the
            // environment.
            let wants_journal = journal::is_mentioned(&given, sources.env);
            given = Given::default();
            let text = (sources.read_file)(path)
                .map_err(|error| ConfigError::Invalid(format!("open {path}: {}", of_system(&error))))?;
            file::apply(&text, &mut given, notices)?;
            if wants_journal && given.get("journal").is_none() {
                return Err(ConfigError::Invalid(format!(
                    "the configuration file replaces all flags and variables, so this member would ignore --journal \
                     (or ETCD_JOURNAL) and start a Raft cluster. To use the journal, add journal: to {path}"
                )));
            }
            if given.get("emulated-version").is_none()
                && let Some(emulated) = emulated
            {
                given.set("emulated-version", Value::Text(emulated));
            }
            notices.push(
                Notice::info(
                    "loaded server configuration, other configuration command line flags and environment variables will be ignored if provided",
                )
                .with("path", path),
            );
        }
    }
    env::check_dropped(&given, notices).map_err(ConfigError::Invalid)?;
    flags::set_replacements(&mut given, notices);
    let journal = journal::fill_in(&mut given, sources)?;
    let auto_cluster = auto_cluster::fill_in(&mut given, sources, notices)?;
    if journal.is_none() {
        mode_change::check(&given, auto_cluster.as_ref(), sources, list_dir).map_err(ConfigError::Invalid)?;
    }
    let mut config = resolve::resolve(&given, path.is_some(), sources.default_host, notices)?;
    if journal.is_some() {
        config.listen_peer_urls.clear();
        config.initial_advertise_peer_urls.clear();
        config.initial_cluster.clear();
    }
    Ok(Loaded::Run(Box::new(Config {
        auto_cluster,
        journal,
        config_file: path,
        ..config
    })))
}

/// Fails if the command line has a flag for a feature that we don't support. There, such a flag can't be a forgotten
/// leftover from an old setup, because newer etcd releases would have rejected it.
fn refuse_unsupported_flags(command_line: &Given) -> Result<(), ConfigError> {
    for (name, (replacement, value)) in &command_line.retired {
        // Discovery only affects a member without data, so `Config::check_leftovers` decides on it later.
        if name.starts_with("discovery") {
            continue;
        }
        if let Some(leftover) = flags::leftover(name, *replacement, value) {
            return Err(ConfigError::Invalid(leftover.refusal));
        }
    }
    Ok(())
}

/// The error for an argument that is not a flag.
fn no_flag(word: &str) -> String {
    format!("{} is not a valid flag", quote(secrets::shown_value("", word)))
}

/// If `--v2-deprecation=not-yet` was given, returns the error that releases after 3.5 report for it.
fn not_yet_error(given: &Given) -> Option<&'static str> {
    match given.get("v2-deprecation") {
        Some(Value::Text(text)) if text.split(',').any(|item| item == "not-yet") => {
            Some("invalid value \"not-yet\"")
        }
        _ => None,
    }
}

/// Whether the server has a flag of this name, or has had one.
pub fn is_flag(name: &str) -> bool {
    flags::Target::find(name).is_some()
}

/// The smallest `--client-memory-limit`, in bytes, with which a member can serve a request of `max_request_bytes`, even
/// if that request is encoded as JSON.
pub fn client_memory_min(max_request_bytes: usize) -> usize {
    max_request_bytes.saturating_mul(16).max(16 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources_load(
        line: &str,
        env: &[(&str, &str)],
        notices: &mut Vec<Notice>,
    ) -> Result<Loaded, ConfigError> {
        let args: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        let env: Vec<(String, String)> = env
            .iter()
            .map(|(k, v)| ((*k).to_string(), (*v).to_string()))
            .collect();
        let read_file = |path: &str| {
            match path {
            "conf.yml" => Ok("name: filed\nlisten-client-urls: http://127.0.0.1:1\n".to_string()),
            "gates.yml" => Ok(
                "experimental-initial-corrupt-check: true\nfeature-gates: CompactHashCheck=true\n"
                    .to_string(),
            ),
            "tls.yml" => Ok(
                "self-signed-cert-validity: 0\nclient-transport-security:\n  skip-client-san-verification: yes\n".to_string(),
            ),
            _ => Err(std::io::ErrorKind::NotFound.into()),
        }
        };
        load(
            &Sources {
                args: &args,
                env: &env,
                read_file: &read_file,
                default_host: &|| Some("10.1.2.3".to_string()),
            },
            notices,
        )
    }

    fn run(line: &str, env: &[(&str, &str)]) -> Result<Config, ConfigError> {
        match sources_load(line, env, &mut Vec::new())? {
            Loaded::Run(config) => Ok(*config),
            Loaded::Print(_) => panic!("{line} prints"),
        }
    }

    #[test]
    fn defaults_match_etcd() {
        let config = run("", &[]).unwrap();
        assert_eq!(config.name, "default");
        assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(config.initial_cluster, "default=http://localhost:2380");
        assert_eq!((config.heartbeat_ms, config.election_ms), (100, 1000));
        assert_eq!(config.max_request_bytes, 1_572_864);
        assert_eq!(config.backend_batch_interval, Duration::ZERO);
        assert_eq!(config.backend_batch_limit, 10_000);
        assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(600));
        assert_eq!(config.auto_compaction, AutoCompaction::Off);
        assert_eq!(config.emulated, ReleaseLine::V3_7);
        assert!(config.gates.is_on("FastLeaseKeepAlive") && !config.gates.is_on("LeaseCheckpoint"));
    }

    #[test]
    fn zero_selects_the_default_as_in_etcd() {
        let line = "--snapshot-count=0 --snapshot-catchup-entries=0 --max-concurrent-streams=0";
        let config = run(line, &[]).unwrap();
        assert_eq!(config.snapshot_count, 10_000);
        assert_eq!(config.snapshot_catchup_entries, 5_000);
        assert_eq!(config.max_concurrent_streams, u32::MAX);
    }

    #[test]
    fn the_file_has_tls_settings_that_flags_lack() {
        let config = run("--config-file=tls.yml", &[]).unwrap();
        assert!(config.client_tls.skip_client_san_verify && !config.peer_tls.skip_client_san_verify);
        assert_eq!(config.self_signed_cert_validity, 1);
    }

    #[test]
    fn an_automatic_certificate_turns_off_the_check_of_certificates() {
        for (more, expected) in [
            ("", (true, true)),
            ("--auto-tls", (false, true)),
            ("--peer-auto-tls", (true, false)),
            (
                "--peer-auto-tls --peer-cert-file=c --peer-key-file=k",
                (true, true),
            ),
        ] {
            let config = run(&format!("--client-cert-auth --peer-client-cert-auth {more}"), &[]).unwrap();
            let found = (
                config.demands_client_certificates(),
                config.demands_peer_certificates(),
            );
            assert_eq!(found, expected, "{more}");
        }
    }

    #[test]
    fn removed_flags_combine_with_feature_gates_from_any_source() {
        let gates = [("ETCD_FEATURE_GATES", "CompactHashCheck=true")];
        for line in ["--experimental-initial-corrupt-check", "--config-file=gates.yml"] {
            let gates = run(line, &gates).unwrap().gates;
            assert!(
                gates.is_on("InitialCorruptCheck") && gates.is_on("CompactHashCheck"),
                "{line}"
            );
        }
    }

    #[test]
    fn defaults_follow_the_settings_that_they_depend_on() {
        let config = run("--name m1", &[]).unwrap();
        assert_eq!(config.initial_cluster, "m1=http://localhost:2380");
        assert_eq!(config.data_dir, PathBuf::from("m1.etcd"));
        let config = run(
            "--listen-peer-urls http://0.0.0.0:9 --name x --listen-client-urls http://0.0.0.0:8 \
             --advertise-client-urls http://localhost:2379",
            &[],
        )
        .unwrap();
        assert_eq!(config.initial_cluster, "x=http://10.1.2.3:9");
        assert_eq!(config.advertise_client_urls[0].to_string(), "http://10.1.2.3:8");
        let config = run("--initial-advertise-peer-urls= --listen-metrics-urls=", &[]).unwrap();
        assert_eq!(
            config.initial_advertise_peer_urls[0].to_string(),
            "http://localhost:2380"
        );
        assert_eq!(config.listen_metrics_urls, []);
        for (line, expect) in [
            ("--auto-compaction-retention=", AutoCompaction::Off),
            (
                "--auto-compaction-retention 5",
                AutoCompaction::Periodic(Duration::from_secs(5 * 3600)),
            ),
            (
                "--auto-compaction-retention 5m",
                AutoCompaction::Periodic(Duration::from_secs(300)),
            ),
            (
                "--auto-compaction-retention 7 --auto-compaction-mode revision",
                AutoCompaction::Revision(7),
            ),
            (
                "--auto-compaction-retention 1 --auto-compaction-mode=",
                AutoCompaction::Off,
            ),
        ] {
            assert_eq!(run(line, &[]).unwrap().auto_compaction, expect, "{line}");
        }
    }

    /// A negative retention made etcd crash, or compact its whole history over and over (GHSA-pm3m-32r3-7mfh).
    #[test]
    fn ghsa_pm3m_32r3_7mfh_a_negative_retention_compacts_nothing() {
        for mode in ["periodic", "revision"] {
            let line = format!("--auto-compaction-mode={mode} --auto-compaction-retention=");
            assert_eq!(
                run(&(line.clone() + "-1h"), &[]).unwrap().auto_compaction,
                AutoCompaction::Off
            );
            assert!(run(&(line + "-1"), &[]).is_err());
        }
    }

    #[test]
    fn a_3_5_member_warns_of_no_flag_that_3_5_has() {
        let gone = |line: &str| {
            let mut notices = Vec::new();
            sources_load(line, &[], &mut notices).unwrap();
            notices.iter().any(|notice| notice.text == flags::REMOVED)
        };
        let flag = "--experimental-initial-corrupt-check";
        assert!(gone(flag) && gone(&format!("{flag} --emulated-version=3.6")));
        assert!(!gone(&format!("{flag} --emulated-version=3.5")));
    }

    #[test]
    fn a_3_5_member_accepts_the_settings_of_3_5() {
        let mut notices = Vec::new();
        let line = "--v2-deprecation=not-yet --discovery-fallback=proxy --max-snapshots=3 --name x";
        let loaded = sources_load(line, &[("ETCD_EMULATED_VERSION", "3.5")], &mut notices);
        assert!(loaded.is_ok(), "{loaded:?}");
        assert!(
            notices.iter().all(|notice| !notice.text.contains("deprecated")),
            "{notices:?}"
        );
        for line in [
            "--v2-deprecation=not-yet --emulated-version=3.7",
            "--v2-deprecation=not-yet --emulated-version=3.6",
        ] {
            let Err(ConfigError::Usage(text)) = run(line, &[]) else {
                panic!("{line} is accepted");
            };
            assert!(
                text.starts_with(
                    "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\""
                ),
                "{text}"
            );
        }
        let not_yet = [("ETCD_V2_DEPRECATION", "not-yet")];
        let error = run("--emulated-version=3.7", &not_yet).unwrap_err().to_string();
        assert_eq!(
            error,
            "invalid value \"not-yet\" for ETCD_V2_DEPRECATION: invalid value \"not-yet\""
        );
        assert!(run("--discovery-fallback=proxy", &not_yet).is_ok());
    }

    /// The error says what to do instead.
    #[test]
    fn errors_for_removed_features_name_an_alternative() {
        for (line, next) in [
            ("--enable-v2", "use the v3 API"),
            ("--proxy=on", "etcd gateway start"),
            ("--proxy readonly --emulated-version=3.5", "etcd gateway start"),
        ] {
            let error = run(line, &[]).err().map(|error| error.to_string());
            assert!(
                error.as_deref().is_some_and(|error| error.contains(next)),
                "{line}: {error:?}"
            );
        }
        assert!(run("--enable-v2=false --proxy=off", &[]).is_ok());
    }

    #[test]
    fn the_sampling_rate_is_checked_if_traces_are_on() {
        let rate = "--distributed-tracing-sampling-rate";
        assert!(run(&format!("{rate}=-1"), &[]).unwrap().tracing.is_none());
        let on = |number: i32| run(&format!("--enable-distributed-tracing {rate}={number}"), &[]);
        let tracing = on(1_000_000).unwrap().tracing.unwrap();
        assert_eq!(tracing.sampled_per_million, 1_000_000);
        assert_eq!(
            (&*tracing.address, &*tracing.service_name),
            ("localhost:4317", "etcd")
        );
        for (number, text) in [(-1, "be positive"), (1_000_001, "be less than 1000000")] {
            let expected = format!(
                "distributed tracing configurition is not valid: (tracing sampling rate must {text})"
            );
            assert_eq!(on(number).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn the_file_replaces_flags_and_environment() {
        assert_eq!(run("", &[("ETCD_NAME", "e")]).unwrap().name, "e");
        let shadowed = run("--name f", &[("ETCD_NAME", "e")]).err();
        assert_eq!(shadowed, Some(ConfigError::Shadowed("ETCD_NAME".into())));
        let filed = run(
            "--name f --config-file conf.yml",
            &[("ETCD_NAME", "e"), ("ETCD_EMULATED_VERSION", "3.5")],
        )
        .unwrap();
        assert_eq!(
            (filed.name.as_str(), filed.emulated),
            ("filed", ReleaseLine::V3_5)
        );
        assert_eq!(
            run("", &[("ETCD_CONFIG_FILE", "conf.yml")]).unwrap().name,
            "filed"
        );
        assert!(run("--config-file no.yml", &[]).is_err());
    }

    #[test]
    fn leftovers_are_refused_only_where_etcd_would_act_on_them() {
        use ReleaseLine::{V3_5, V3_6, V3_7};
        for (flags, variable, line, has_data, starts) in [
            ("", ("ETCD_ENABLE_V2", "true"), V3_6, true, true),
            ("", ("ETCD_ENABLE_V2", "true"), V3_7, false, true),
            ("", ("ETCD_ENABLE_V2", "true"), V3_5, true, false),
            ("", ("ETCD_PROXY", "on"), V3_7, true, true),
            ("", ("ETCD_PROXY", "on"), V3_7, false, false),
            ("", ("ETCD_PROXY", "http://squid:3128"), V3_7, false, true),
            ("", ("ETCD_DISCOVERY", "https://d/1"), V3_5, true, true),
            ("", ("ETCD_DISCOVERY", "https://d/1"), V3_7, false, false),
            (
                "--emulated-version=3.7",
                ("ETCD_DISCOVERY", "https://d/1"),
                V3_7,
                false,
                true,
            ),
            (
                "--discovery=https://d/1",
                ("ETCD_PORT", "tcp://10.0.0.1:2379"),
                V3_6,
                true,
                true,
            ),
            ("", ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "many"), V3_7, true, true),
        ] {
            let checked = run(flags, &[variable]).unwrap().check_leftovers(line, has_data);
            assert_eq!(checked.is_ok(), starts, "{variable:?} {line:?} {has_data}");
        }
    }

    #[test]
    fn repeated_flags_combine_as_in_etcd() {
        let config = run(
            "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true --feature-gates=LeaseCheckpoint=false \
             --feature-gates= --listen-metrics-urls=http://127.0.0.1:1 --listen-metrics-urls=",
            &[],
        )
        .unwrap();
        assert_eq!(
            config.gates.given,
            "InitialCorruptCheck=true,LeaseCheckpoint=false"
        );
        assert_eq!(config.listen_metrics_urls.len(), 1);
    }

    #[test]
    fn notices_errors_and_debug_output_have_no_secrets() {
        for variable in [
            ("ETCD_OPTIONS", "--user=root:hunter2"),
            ("ETCD_DISCOVERY_USER", "root:hunter2"),
            ("ETCD_DISCOVERY_PASSWORD", "hunter2"),
            ("ETCD_DISCOVERY_PROXY", "http://u:hunter2@proxy:1"),
            ("ETCD_ADVERTISE_CLIENT_URLS", "http://u:hunter2@host:1"),
            ("ETCD_BACKUP_TARGET", "s3://bucket?key=hunter2"),
        ] {
            let mut notices = Vec::new();
            let loaded = sources_load("", &[variable], &mut notices);
            assert!(
                !format!("{loaded:?}{notices:?}").contains("hunter2"),
                "{variable:?}"
            );
        }
    }

    #[test]
    fn flags_without_effect_cause_a_warning() {
        let mut notices = Vec::new();
        sources_load("--auto-tls=false --metrics basic", &[], &mut notices).unwrap();
        let idle = |notices: &[Notice]| notices.iter().filter(|n| n.text.contains("no effect")).count();
        assert_eq!(idle(&notices), 0, "{notices:?}");
        sources_load("--enable-pprof --metrics extensive", &[], &mut notices).unwrap();
        assert_eq!(idle(&notices), 1, "{notices:?}");
    }

    #[test]
    fn client_and_peer_side_have_separate_revocation_lists_and_allowed_names() {
        let config = run(
            "--client-crl-file c --client-cert-allowed-hostname a,b --peer-crl-file p --peer-cert-allowed-cn=",
            &[],
        )
        .unwrap();
        let clients = config.client_tls;
        let peers = config.peer_tls;
        assert_eq!((&*clients.crl_file, &*peers.crl_file), ("c", "p"));
        assert_eq!(clients.allowed_hostnames, ["a", "b"]);
        assert_eq!(peers.allowed_cns, [""]);
        assert!(clients.allowed_cns.is_empty() && peers.allowed_hostnames.is_empty());
    }

    #[test]
    fn discovery_leaves_the_initial_cluster_empty() {
        let cluster = |line: &str| run(line, &[]).unwrap().initial_cluster;
        assert_eq!(cluster("--name x --discovery-srv d"), "");
        assert_eq!(
            cluster("--name x --discovery-token t --discovery-endpoints b,a"),
            ""
        );
        assert_eq!(cluster("--name x --initial-cluster= --discovery-srv d"), "");
        assert_ne!(cluster("--name x --discovery-dial-timeout 3s"), "");
        let config = run(
            "--discovery-token t --discovery-endpoints b,a --discovery-user u --discovery-insecure-transport=false",
            &[],
        );
        let discovery = config.unwrap().discovery;
        assert_eq!(discovery.endpoints, ["a", "b"]);
        assert_eq!((discovery.token.as_str(), discovery.user.as_str()), ("t", "u"));
        assert!(!discovery.insecure_transport);
        assert_eq!(discovery.dial_timeout, Duration::from_secs(2));
    }

    /// The expected error messages come from etcd's `Validate` in embed/config.go.
    #[test]
    fn contradictory_settings_get_the_errors_of_etcd() {
        for (line, error) in [
            ("foo", "\"foo\" is not a valid flag"),
            (
                "--heartbeat-interval 0",
                "--heartbeat-interval must be >0 (set to 0ms)",
            ),
            (
                "--election-timeout 400",
                "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
            ),
            (
                "--election-timeout 60000",
                "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
            ),
            (
                "--listen-client-urls http://127.0.0.1:1",
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ),
            (
                "--listen-peer-urls http://foo.bar:1",
                "expected IP in URL for binding (http://foo.bar:1)",
            ),
            ("--auto-compaction-mode x", "unknown auto-compaction-mode \"x\""),
            (
                "--feature-gates LeaseCheckpointPersist=true",
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
            ),
            ("--logger capnslog", "--logger=capnslog is removed in v3.5"),
            (
                "--log-format x",
                "unknown log format: x, supported values json, console",
            ),
            (
                "--tls-min-version TLS1.1",
                "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
            ),
            (
                "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
            (
                "--tls-min-version TLS1.3 --cipher-suites TLS_AES_128_GCM_SHA256",
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            (
                "--discovery-srv d --initial-cluster a=http://a:1",
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
            ),
            (
                "--discovery-token t",
                "both --discovery-token and --discovery-endpoints must be set",
            ),
            (
                "--discovery-endpoints a",
                "both --discovery-token and --discovery-endpoints must be set",
            ),
            (
                "--discovery-token t --discovery-endpoints a,,b",
                "--discovery-endpoints must not contain empty endpoints",
            ),
            ("--cipher-suites=", "unexpected TLS cipher suite \"\""),
            ("--cipher-suites a,b", "unexpected TLS cipher suite \"a\""),
        ] {
            assert_eq!(
                run(line, &[]).err(),
                Some(ConfigError::Invalid(error.into())),
                "{line}"
            );
        }
    }

    #[test]
    fn help_and_version_print() {
        for (line, starts) in [("--version", "etcd Version: 3.7.5\n"), ("-h", "Usage:\n")] {
            match sources_load(line, &[], &mut Vec::new()) {
                Ok(Loaded::Print(text)) => assert!(text.starts_with(starts), "{text}"),
                other => panic!("{line}: {other:?}"),
            }
        }
        let error = run("--bogus", &[]).err();
        assert!(matches!(error, Some(ConfigError::Usage(text)) if text.starts_with("flag provided")));
    }
}
