//! Turns the settings that the operator gave into a `Config`. It fills in defaults, validates the values against each
//! other, and rejects unsupported flags (server/embed/config.go `Validate`, `UpdateDefaultClusterFromName`).

use std::path::PathBuf;
use std::time::Duration;

use api::version::ReleaseLine;
use gocompat::{parse_duration, quote, quote_all};
use logging::{LogConfig, Style};

use super::backup::Backup;
use super::console::{ConsoleMode, ConsoleSettings};
use super::discovery;
use super::rotation;
use super::table::{self, FLAGS, FlagSupport};
use super::tracing::{Tracing, sampling_rate};
use super::value::{self, Value};
use super::{Config, ConfigError, Discovery, Gates, Given, Join, Notice};
use api::url::{self, Url};

/// The mode of automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Compacts revisions that are older than this duration.
    Periodic(Duration),
    /// Keeps this many of the newest revisions, and compacts the rest.
    Revision(i64),
}

const JOURNAL: &str = "systemd/journal";

const MAX_SNAPSHOTS: &str = "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";
const V2_DEPRECATION: &str = "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.";

/// The longest election timeout: embed/config.go maxElectionMs.
const ELECTION_MS_MAX: u64 = 50_000;

/// The release line of `--emulated-version`.
pub fn line(text: &str) -> ReleaseLine {
    match text {
        "3.5" => ReleaseLine::V3_5,
        "3.6" => ReleaseLine::V3_6,
        _ => ReleaseLine::V3_7,
    }
}

fn invalid(text: impl Into<String>) -> ConfigError {
    ConfigError::Invalid(text.into())
}

/// The value of each flag: the given one, or the default.
struct Settings<'a>(&'a Given);

impl Settings<'_> {
    fn value(&self, name: &str) -> Value {
        if let Some(value) = self.0.get(name) {
            return value.clone();
        }
        self.default(name)
    }

    fn default(&self, name: &str) -> Value {
        let flag = table::find(name).expect("every setting is in the table");
        value::parse(flag.kind, flag.default).expect("a test parses all defaults of the table")
    }

    fn text(&self, name: &str) -> String {
        match self.value(name) {
            Value::Text(text) => text,
            _ => String::new(),
        }
    }

    fn flag(&self, name: &str) -> bool {
        self.value(name) == Value::Bool(true)
    }

    fn uint(&self, name: &str) -> u64 {
        match self.value(name) {
            Value::Uint(number) => number,
            _ => 0,
        }
    }

    /// The value of a numeric flag, or the flag's default if the value is zero.
    fn nonzero(&self, name: &str) -> u64 {
        match (self.uint(name), self.default(name)) {
            (0, Value::Uint(default)) => default,
            (number, _) => number,
        }
    }

    fn int(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Int(number) => number,
            _ => 0,
        }
    }

    fn span(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Span(nanos) => value::duration(nanos),
            _ => Duration::ZERO,
        }
    }

    /// The value of a duration flag, or `default_ms` milliseconds if the value is zero.
    fn span_or(&self, name: &str, default_ms: u64) -> Duration {
        match self.span(name) {
            Duration::ZERO => Duration::from_millis(default_ms),
            span => span,
        }
    }

    /// Returns the default if the flag is empty (etcd: pkg/flags/unique_urls.go Set).
    fn urls(&self, name: &str) -> Vec<Url> {
        match self.value(name) {
            Value::Urls(urls) if !urls.is_empty() => urls,
            _ => match self.default(name) {
                Value::Urls(urls) => urls,
                _ => Vec::new(),
            },
        }
    }

    fn list(&self, name: &str) -> Vec<String> {
        match self.value(name) {
            Value::List(list) => list,
            _ => Vec::new(),
        }
    }

    fn size(&self, name: &str) -> usize {
        usize::try_from(self.uint(name)).unwrap_or(usize::MAX)
    }
}

/// Builds and validates the server's `Config`. `from_file` matters because etcd applies some checks only to flags.
pub fn resolve(
    given: &Given,
    from_file: bool,
    default_host: &dyn Fn() -> Option<String>,
    notices: &mut Vec<Notice>,
) -> Result<Config, ConfigError> {
    let settings = Settings(given);
    let mut config = assemble(&settings)?;
    if from_file {
        config.self_signed_cert_validity = settings.nonzero("self-signed-cert-validity");
    }
    let discovers = config.discovery.is_asked_for()
        || !config.discovery_srv.is_empty()
        || (!from_file && !config.discovery_srv_name.is_empty());
    let is_default = config.initial_cluster == "default=http://localhost:2380";
    if discovers && (given.get("initial-cluster").is_none() || (from_file && is_default)) {
        config.initial_cluster.clear();
    }
    check_urls(&config, notices)?;
    discovery::check(&config)?;
    config.join.check()?;
    check_times(&config)?;
    // Even an empty `--advertise-client-urls` satisfies this check, because it only asks whether the flag was given.
    if !from_file && given.get("listen-client-urls").is_some() && given.get("advertise-client-urls").is_none()
    {
        return Err(invalid(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ));
    }
    check_gates(&config, notices)?;
    check_tls(&config)?;
    // Reject `--discovery-fallback=proxy`, with two exceptions. etcd allows it in a configuration file, because its own
    // sample file uses that value. It is also allowed if we may be emulating 3.5, where it is the default.
    let proxies = config.emulated == ReleaseLine::V3_5 || !config.emulated_is_given;
    if !from_file && !proxies && settings.text("discovery-fallback") == "proxy" {
        return Err(invalid(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ));
    }
    warn_of_idle_flags(given, notices);
    replace_default_urls(&mut config, default_host, notices);
    if settings.text("data-dir").is_empty() {
        let dir = config.data_dir.display().to_string();
        notices.push(Notice::advice("'data-dir' was empty; using default").with("data-dir", &dir));
    }
    if config.emulated == ReleaseLine::V3_5 {
        // Drop the deprecation warnings, because those flags are still valid in 3.5 and their replacements don't exist
        // there.
        notices.retain(|notice| !notice.is_deprecation);
    }
    Ok(config)
}

fn client_memory_limit(s: &Settings<'_>) -> Result<Option<usize>, ConfigError> {
    let text = s.text("client-memory-limit");
    if text.is_empty() {
        return Ok(None);
    }
    let least = crate::client_memory_min(s.size("max-request-bytes"));
    match crate::parse_size(&text).map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)) {
        Some(bytes) if bytes >= least => Ok(Some(bytes)),
        Some(_) => Err(invalid(format!(
            "--client-memory-limit must be at least {}MiB, so that a few requests of --max-request-bytes fit",
            least.div_ceil(1 << 20)
        ))),
        None => Err(invalid(format!(
            "--client-memory-limit must be a size such as 512MiB or 4GiB, but is {text:?}"
        ))),
    }
}

fn assemble(s: &Settings<'_>) -> Result<Config, ConfigError> {
    let name = s.text("name");
    let data_dir = match s.text("data-dir") {
        dir if dir.is_empty() => PathBuf::from(format!("{name}.etcd")),
        dir => PathBuf::from(dir),
    };
    Ok(Config {
        data_dir,
        wal_dir: Some(s.text("wal-dir"))
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from),
        snapshot_count: s.nonzero("snapshot-count"),
        snapshot_catchup_entries: s.nonzero("snapshot-catchup-entries"),
        heartbeat_ms: s.uint("heartbeat-interval"),
        election_ms: s.uint("election-timeout"),
        detect_silent_leader: s.flag("detect-silent-leader"),
        initial_election_tick_advance: s.flag("initial-election-tick-advance"),
        pre_vote: s.flag("pre-vote"),
        listen_peer_urls: s.urls("listen-peer-urls"),
        listen_client_urls: s.urls("listen-client-urls"),
        listen_client_http_urls: s.urls("listen-client-http-urls"),
        listen_metrics_urls: s.urls("listen-metrics-urls"),
        initial_advertise_peer_urls: s.urls("initial-advertise-peer-urls"),
        advertise_client_urls: s.urls("advertise-client-urls"),
        initial_cluster: s.text("initial-cluster"),
        initial_cluster_state: s.text("initial-cluster-state"),
        initial_cluster_token: s.text("initial-cluster-token"),
        discovery: discovery_of(s),
        join: join_of(s),
        auto_cluster: None,
        journal: None,
        discovery_srv: s.text("discovery-srv"),
        discovery_srv_name: s.text("discovery-srv-name"),
        strict_reconfig_check: s.flag("strict-reconfig-check"),
        max_snapshots: s.uint("max-snapshots"),
        max_wals: s.uint("max-wals"),
        quota_backend_bytes: s.int("quota-backend-bytes"),
        backend_batch_interval: s.span("backend-batch-interval"),
        backend_batch_limit: positive_or(s.int("backend-batch-limit"), 10_000),
        max_txn_ops: s.size("max-txn-ops"),
        max_request_bytes: s.size("max-request-bytes"),
        client_memory_limit: client_memory_limit(s)?,
        max_concurrent_streams: u32::try_from(s.nonzero("max-concurrent-streams")).unwrap_or(u32::MAX),
        grpc_keepalive_min_time: s.span("grpc-keepalive-min-time"),
        grpc_keepalive_interval: s.span("grpc-keepalive-interval"),
        grpc_keepalive_timeout: s.span("grpc-keepalive-timeout"),
        socket_reuse_port: s.flag("socket-reuse-port"),
        enable_grpc_gateway: s.flag("enable-grpc-gateway"),
        emulated: line(&s.text("emulated-version")),
        emulated_is_given: !s.text("emulated-version").is_empty(),
        metrics_extensive: s.text("metrics") == "extensive",
        auto_compaction: auto_compaction(s)?,
        auto_compaction_mode: s.text("auto-compaction-mode"),
        compaction_batch_limit: positive_or(s.int("compaction-batch-limit"), 1000),
        compaction_sleep_interval: s.span("compaction-sleep-interval"),
        compact_hash_check_time: s.span("compact-hash-check-time"),
        corrupt_check_time: s.span("corrupt-check-time"),
        watch_progress_notify_interval: s.span_or("watch-progress-notify-interval", 600_000),
        downgrade_check_time: s.span("downgrade-check-time"),
        warning_apply_duration: s.span("warning-apply-duration"),
        warning_unary_request_duration: s.span_or("warning-unary-request-duration", 300),
        max_learners: s.int("max-learners"),
        auth_token: s.text("auth-token"),
        bcrypt_cost: s.uint("bcrypt-cost"),
        auth_token_ttl: s.uint("auth-token-ttl"),
        root_password_file: s.text("root-password-file"),
        cors: s.list("cors"),
        host_whitelist: s.list("host-whitelist"),
        data_check_interval: s.span("data-check-interval"),
        auto_repair_limit: usize::try_from(s.uint("auto-repair-limit")).unwrap_or(usize::MAX),
        config_file: None,
        auto_disarm: s.flag("auto-disarm"),
        serve_before_ready: s.flag("serve-before-ready"),
        quota_guard: s.flag("quota-guard"),
        audit_log: s.text("audit-log"),
        audit_log_reads: s.flag("audit-log-reads"),
        audit_log_ignore: s.list("audit-log-ignore"),
        limits_file: Some(s.text("limits-file"))
            .filter(|path| !path.is_empty())
            .map(PathBuf::from),
        console: console_of(s),
        doctor_ignore: s.list("doctor-ignore"),
        bootstrap_defrag_threshold_megabytes: s.uint("bootstrap-defrag-threshold-megabytes"),
        unsafe_no_fsync: s.flag("unsafe-no-fsync"),
        force_new_cluster: s.flag("force-new-cluster"),
        force_new_cluster_bump_amount: s.uint("force-new-cluster-bump-amount"),
        leftovers: s.0.leftovers.clone(),
        gates: gates(s),
        client_tls: tls_info(s, "")?,
        client_auto_tls: s.flag("auto-tls"),
        peer_tls: tls_info(s, "peer-")?,
        peer_auto_tls: s.flag("peer-auto-tls"),
        self_signed_cert_validity: s.uint("self-signed-cert-validity"),
        cipher_suites: s.list("cipher-suites"),
        tracing: tracing(s)?,
        backup: backup(s),
        log: log_config(s)?,
        log_is_given: s
            .0
            .names()
            .any(|name| name.contains("log") && !name.starts_with("backup-")),
        name,
    })
}

fn backup(s: &Settings<'_>) -> Option<Backup> {
    let text = |name: &str| s.text(&format!("backup-{name}"));
    (!text("target").is_empty()).then(|| Backup {
        target: text("target"),
        interval: text("interval"),
        log_interval: text("log-interval"),
        log_hold: text("log-hold"),
        retention: text("retention"),
        keep: text("keep"),
        prune: s.flag("backup-prune"),
        key_file: text("key-file"),
        rate_limit: text("rate-limit"),
        encrypt_to: text("encrypt-to"),
        work_dir: text("work-dir"),
    })
}

fn tracing(s: &Settings<'_>) -> Result<Option<Tracing>, ConfigError> {
    if !s.flag("enable-distributed-tracing") {
        return Ok(None);
    }
    let text = |name: &str| s.text(&format!("distributed-tracing-{name}"));
    Ok(Some(Tracing {
        address: text("address"),
        service_name: text("service-name"),
        instance_id: text("instance-id"),
        sampled_per_million: sampling_rate(s.int("distributed-tracing-sampling-rate"))?,
    }))
}

fn discovery_of(s: &Settings<'_>) -> Discovery {
    let text = |name: &str| s.text(&format!("discovery-{name}"));
    let span = |name: &str| s.span(&format!("discovery-{name}"));
    // Don't use this flag's default, which would parse as a list with one empty string.
    let endpoints = match s.0.get("discovery-endpoints") {
        Some(_) => s.list("discovery-endpoints"),
        None => Vec::new(),
    };
    Discovery {
        endpoints,
        token: text("token"),
        dial_timeout: span("dial-timeout"),
        request_timeout: span("request-timeout"),
        keepalive_time: span("keepalive-time"),
        keepalive_timeout: span("keepalive-timeout"),
        insecure_transport: s.flag("discovery-insecure-transport"),
        insecure_skip_tls_verify: s.flag("discovery-insecure-skip-tls-verify"),
        cert: text("cert"),
        key: text("key"),
        cacert: text("cacert"),
        user: text("user"),
        password: text("password"),
    }
}

fn console_of(s: &Settings<'_>) -> ConsoleSettings {
    let list = |name| s.list(name).into_iter().filter(|item| !item.is_empty()).collect();
    ConsoleSettings {
        mode: match s.text("console").as_str() {
            "read-only" => ConsoleMode::ReadOnly,
            "read-write" => ConsoleMode::ReadWrite,
            _ => ConsoleMode::Off,
        },
        reveal: s.flag("console-reveal"),
        metrics: s.flag("console-metrics"),
        label: s.text("console-label"),
        mask_prefixes: list("console-mask-prefixes"),
        mask_fields: list("console-mask-fields"),
        insecure_sign_in: s.flag("console-insecure-sign-in"),
    }
}

fn join_of(s: &Settings<'_>) -> Join {
    let text = |name: &str| s.text(&format!("join-{name}"));
    let endpoints: Vec<String> = s.urls("join").iter().map(Url::to_string).collect();
    Join {
        auto_promote: match s.0.get("auto-promote") {
            Some(_) => s.flag("auto-promote"),
            None => !endpoints.is_empty() && !s.flag("replica"),
        },
        as_replica: s.flag("replica"),
        endpoints,
        replaces: text("replaces"),
        cacert: text("cacert"),
        cert: text("cert"),
        key: text("key"),
        user: text("user"),
        password_file: text("password-file"),
    }
}

/// The TLS settings for client connections if `prefix` is empty, or for peer connections if it is `peer-`.
fn tls_info(s: &Settings<'_>, prefix: &str) -> Result<tls::Info, ConfigError> {
    let text = |name: &str| s.text(&format!("{prefix}{name}"));
    let version = |name: &str| tls::Version::parse(&s.text(name)).map_err(invalid);
    // On the client side, some flags have the prefix `client-`.
    let who = if prefix.is_empty() { "client-" } else { prefix };
    let allowed = |what: &str| {
        let flag = format!("{who}cert-allowed-{what}");
        match s.list(&flag) {
            // As in etcd, setting the flag to an empty value doesn't allow all names. It allows only a name that is
            // itself empty.
            names if names.is_empty() && s.0.get(&flag).is_some() => vec![String::new()],
            names => names,
        }
    };
    Ok(tls::Info {
        crl_file: s.text(&format!("{who}crl-file")),
        allowed_cns: allowed("cn"),
        allowed_hostnames: allowed("hostname"),
        cert_file: text("cert-file"),
        key_file: text("key-file"),
        client_cert_file: text("client-cert-file"),
        client_key_file: text("client-key-file"),
        trusted_ca_file: text("trusted-ca-file"),
        client_cert_auth: s.flag(&format!("{prefix}client-cert-auth")),
        skip_client_san_verify: match prefix {
            "" => s.0.get(super::file::SKIP_METRICS_SAN) == Some(&Value::Bool(true)),
            _ => s.flag("peer-skip-client-san-verification"),
        },
        cipher_suites: tls::cipher_suites(&s.list("cipher-suites")).map_err(invalid)?,
        min_version: version("tls-min-version")?,
        max_version: version("tls-max-version")?,
        ..tls::Info::default()
    })
}

fn positive_or(number: i64, default: usize) -> usize {
    match usize::try_from(number) {
        Ok(0) | Err(_) => default,
        Ok(number) => number,
    }
}

fn gates(s: &Settings<'_>) -> Gates {
    let Value::Gates(given) = s.value("feature-gates") else {
        return Gates::default();
    };
    let on = value::gates_on(&given);
    let mut texts: Vec<String> = given.iter().map(|(gate, on)| format!("{gate}={on}")).collect();
    texts.sort();
    Gates {
        on,
        given: texts.join(","),
    }
}

/// Parses the retention like embed/etcd.go parseCompactionRetention.
fn auto_compaction(s: &Settings<'_>) -> Result<AutoCompaction, ConfigError> {
    let mode = s.text("auto-compaction-mode");
    let retention = s.text("auto-compaction-retention");
    let retention = if retention.is_empty() {
        "0".to_string()
    } else {
        retention
    };
    let number = retention.parse::<i64>().ok().filter(|number| *number >= 0);
    match mode.as_str() {
        "periodic" => {
            let span = match number {
                Some(hours) => Duration::from_secs(u64::try_from(hours).unwrap_or(0).saturating_mul(3600)),
                None => value::duration(parse_retention(&retention)?),
            };
            Ok(if span.is_zero() {
                AutoCompaction::Off
            } else {
                AutoCompaction::Periodic(span)
            })
        }
        "revision" => {
            let kept = match number {
                Some(revisions) => revisions,
                None => parse_retention(&retention)?,
            };
            Ok(if kept <= 0 {
                AutoCompaction::Off
            } else {
                AutoCompaction::Revision(kept)
            })
        }
        // etcd 3.5 accepts an empty mode, and does not compact.
        "" if number.is_some() && matches!(s.text("emulated-version").as_str(), "" | "3.5") => {
            Ok(AutoCompaction::Off)
        }
        "" => Err(invalid("undefined auto-compaction-mode")),
        _ => Err(invalid(format!("unknown auto-compaction-mode {}", quote(&mode)))),
    }
}

fn parse_retention(text: &str) -> Result<i64, ConfigError> {
    parse_duration(text).ok_or_else(|| {
        let quoted = quote(text);
        invalid(format!(
            "error parsing CompactionRetention: time: invalid duration {quoted}"
        ))
    })
}

fn log_config(s: &Settings<'_>) -> Result<LogConfig, ConfigError> {
    match s.text("logger").as_str() {
        "zap" => {}
        "capnslog" => return Err(invalid("--logger=capnslog is removed in v3.5")),
        other => return Err(invalid(format!("unknown logger option {}", quote(other)))),
    }
    let outputs = s.list("log-outputs");
    if outputs.len() > 1 && outputs.iter().any(|output| output == "default") {
        return Err(invalid("multi logoutput for \"default\" is not supported yet"));
    }
    if outputs.len() > 1 && outputs.iter().any(|output| output == JOURNAL) {
        return Err(invalid(format!(
            "running with systemd/journal but other '--log-outputs' values ({}) are configured with 'default'; override 'default' value with something else",
            quote_all(&outputs)
        )));
    }
    let rotation = match s.flag("enable-log-rotation") {
        true => Some(
            rotation::read(
                &outputs,
                !s.text("audit-log").is_empty(),
                &s.text("log-rotation-config-json"),
            )
            .map_err(invalid)?,
        ),
        false => None,
    };
    let level = s.text("log-level");
    let style = match s.text("log-format").as_str() {
        "json" | "" => Style::Json,
        "console" => Style::Console,
        other => {
            return Err(invalid(format!(
                "unknown log format: {other}, supported values json, console"
            )));
        }
    };
    Ok(LogConfig {
        level: logging::parse_level(&level).ok_or_else(|| invalid(format!("unknown level: {level}")))?,
        style,
        outputs,
        rotation,
    })
}

fn check_urls(config: &Config, notices: &mut Vec<Notice>) -> Result<(), ConfigError> {
    url::check_bind(&config.listen_peer_urls).map_err(invalid)?;
    url::check_bind(&config.listen_client_urls).map_err(invalid)?;
    url::check_bind(&config.listen_client_http_urls).map_err(invalid)?;
    if config.listen_client_http_urls.is_empty() {
        notices.push(Notice::advice(
            "Running http and grpc server on single port. This is not recommended for production.",
        ));
    }
    url::check_bind(&config.listen_metrics_urls).map_err(invalid)?;
    url::check_host(&config.initial_advertise_peer_urls).map_err(|error| {
        let urls = quote(join(&config.initial_advertise_peer_urls));
        invalid(format!(
            "--initial-advertise-peer-urls {urls} must be \"host:port\" ({error})"
        ))
    })?;
    url::check_host(&config.advertise_client_urls).map_err(|error| {
        let urls = quote(join(&config.advertise_client_urls));
        invalid(format!(
            "--advertise-client-urls {urls} must be in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" ({error})"
        ))
    })
}

fn join(urls: &[Url]) -> String {
    let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
    texts.join(",")
}

fn check_times(config: &Config) -> Result<(), ConfigError> {
    let heartbeat = config.heartbeat_ms;
    let election = config.election_ms;
    if heartbeat == 0 {
        return Err(invalid("--heartbeat-interval must be >0 (set to 0ms)"));
    }
    if election == 0 {
        return Err(invalid("--election-timeout must be >0 (set to 0ms)"));
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(invalid(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        )));
    }
    if election > ELECTION_MS_MAX {
        return Err(invalid(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_MS_MAX}ms"
        )));
    }
    if config.compact_hash_check_time.is_zero() {
        return Err(invalid("--compact-hash-check-time must be >0 (set to 0s)"));
    }
    Ok(())
}

fn check_gates(config: &Config, notices: &mut Vec<Notice>) -> Result<(), ConfigError> {
    let checkpoint = config.gates.is_on("LeaseCheckpoint");
    let persist = config.gates.is_on("LeaseCheckpointPersist");
    if checkpoint && !persist {
        notices.push(Notice::warn(
            "Detected that checkpointing is enabled without persistence. Consider enabling feature gate LeaseCheckpointPersist",
        ));
    }
    if persist && !checkpoint {
        return Err(invalid(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ));
    }
    if config.name == "default" {
        notices.push(
            Notice::advice(
                "it isn't recommended to use default name, please set a value for --name. Note that etcd might run into issue when multiple members have the same default name",
            )
            .with("name", "default"),
        );
    }
    Ok(())
}

fn check_tls(config: &Config) -> Result<(), ConfigError> {
    let info = &config.client_tls;
    if let (Some(min), Some(max)) = (info.min_version, info.max_version)
        && min > max
    {
        return Err(invalid(format!(
            "min version ({}) is greater than max version ({})",
            min.name(),
            max.name()
        )));
    }
    // etcd rejects this, because Go can't configure TLS 1.3 cipher suites. The message is etcd's.
    if info.min_version == Some(tls::Version::Tls13) && info.cipher_suites.given {
        return Err(invalid(
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ));
    }
    Ok(())
}

/// Warns of flags that are deprecated or have no effect.
fn warn_of_idle_flags(given: &Given, notices: &mut Vec<Notice>) {
    for flag in &FLAGS {
        let Some(value) = given.get(flag.name) else {
            continue;
        };
        let default = value::parse(flag.kind, flag.default);
        let is_default = default.as_ref() == Ok(value) || *value == Value::List(vec![String::new()]);
        if flag.support == FlagSupport::NoEffect && !is_default {
            notices
                .push(Notice::warn("flag is accepted but has no effect here").with("flag-name", flag.name));
        }
        if flag.name == "max-snapshots" {
            notices.push(Notice::deprecation(MAX_SNAPSHOTS));
        }
        if flag.name == "v2-deprecation" {
            notices.push(Notice::deprecation(V2_DEPRECATION));
        }
    }
}

/// Adjusts URL settings that were left at their defaults. If a listener is bound to all addresses, the member
/// advertises this machine's address. The default `--initial-cluster` is also updated to use the member's name.
fn replace_default_urls(
    config: &mut Config,
    default_host: &dyn Fn() -> Option<String>,
    notices: &mut Vec<Notice>,
) {
    let open = |listen: &[Url], advertise: &[Url], default: &str| {
        listen.first().is_some_and(|url| url.host() == "0.0.0.0")
            && advertise.len() == 1
            && advertise[0].to_string() == default
    };
    let peer = open(
        &config.listen_peer_urls,
        &config.initial_advertise_peer_urls,
        "http://localhost:2380",
    );
    let client = open(
        &config.listen_client_urls,
        &config.advertise_client_urls,
        "http://localhost:2379",
    );
    let host = if peer || client { default_host() } else { None };
    let advertise = |urls: &mut Vec<Url>, listen: &[Url], host: &str| {
        let port = listen.first().map_or("", Url::port);
        let bracketed = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_string()
        };
        if let Ok(url) = url::parse_list(&format!("http://{bracketed}:{port}")) {
            *urls = url;
        }
    };
    if let Some(host) = &host {
        if peer {
            advertise(
                &mut config.initial_advertise_peer_urls,
                &config.listen_peer_urls,
                host,
            );
        }
        if client {
            advertise(
                &mut config.advertise_client_urls,
                &config.listen_client_urls,
                host,
            );
        }
        notices.push(Notice::info("detected default host for advertise").with("host", host));
    }
    if config.name != "default" && config.initial_cluster == "default=http://localhost:2380" {
        let named: Vec<String> = config
            .initial_advertise_peer_urls
            .iter()
            .map(|url| format!("{}={url}", config.name))
            .collect();
        config.initial_cluster = named.join(",");
    }
}
