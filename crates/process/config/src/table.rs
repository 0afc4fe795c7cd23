//! All flags of etcd 3.7 with their defaults (server/embed/config.go, etcdmain/config.go), and how far this server
//! supports them.

use api::version::ReleaseLine;

use super::leftovers::Effect;
use super::value::Kind;

/// How far a flag is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagSupport {
    /// It has its effect, or the behaviour that it selects is always active.
    Used,
    /// It is accepted but has no effect. If its value differs from the default, a warning is logged.
    NoEffect,
    /// etcd itself ignores it with a warning.
    Ignored,
}

/// One flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// Its heading in the help text.
    pub section: &'static str,
    /// Its name, without dashes.
    pub name: &'static str,
    /// The syntax of its value.
    pub kind: Kind,
    /// Its default, as it would be written on the command line. Empty for none.
    pub default: &'static str,
    /// How far it is supported.
    pub support: FlagSupport,
    /// One sentence for the help text.
    pub help: &'static str,
}

/// Finds a flag by its name.
pub fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// The replacement for a flag of 3.5 or 3.6 that 3.7 does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// A flag that accepts the same values.
    Flag(&'static str),
    /// A feature gate. The old flag was a boolean.
    Gate(&'static str),
    /// There is no replacement, and the flag has no effect.
    None,
    /// There is no replacement. One value has no effect, the others are refused.
    Removed {
        /// The value without effect.
        harmless: &'static str,
        /// Why other values are refused, and what to do instead.
        advice: &'static str,
        /// When they are refused.
        effect: Effect,
    },
}

/// The flags of 3.5 and 3.6 that 3.7 does not have, with the syntax of their values.
pub const RETIRED: &[(&str, Kind, Replacement)] = &[
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        Kind::Uint,
        Replacement::Flag("bootstrap-defrag-threshold-megabytes"),
    ),
    (
        "experimental-compact-hash-check-enabled",
        Kind::Bool,
        Replacement::Gate("CompactHashCheck"),
    ),
    (
        "experimental-compact-hash-check-time",
        Kind::Span,
        Replacement::Flag("compact-hash-check-time"),
    ),
    (
        "experimental-compaction-batch-limit",
        Kind::Int,
        Replacement::Flag("compaction-batch-limit"),
    ),
    (
        "experimental-compaction-sleep-interval",
        Kind::Span,
        Replacement::Flag("compaction-sleep-interval"),
    ),
    (
        "experimental-corrupt-check-time",
        Kind::Span,
        Replacement::Flag("corrupt-check-time"),
    ),
    (
        "experimental-distributed-tracing-address",
        Kind::Text,
        Replacement::Flag("distributed-tracing-address"),
    ),
    (
        "experimental-distributed-tracing-instance-id",
        Kind::Text,
        Replacement::Flag("distributed-tracing-instance-id"),
    ),
    (
        "experimental-distributed-tracing-sampling-rate",
        Kind::Int,
        Replacement::Flag("distributed-tracing-sampling-rate"),
    ),
    (
        "experimental-distributed-tracing-service-name",
        Kind::Text,
        Replacement::Flag("distributed-tracing-service-name"),
    ),
    (
        "experimental-downgrade-check-time",
        Kind::Span,
        Replacement::Flag("downgrade-check-time"),
    ),
    (
        "experimental-enable-distributed-tracing",
        Kind::Bool,
        Replacement::Flag("enable-distributed-tracing"),
    ),
    (
        "experimental-enable-lease-checkpoint",
        Kind::Bool,
        Replacement::Gate("LeaseCheckpoint"),
    ),
    (
        "experimental-enable-lease-checkpoint-persist",
        Kind::Bool,
        Replacement::Gate("LeaseCheckpointPersist"),
    ),
    ("experimental-enable-v2v3", Kind::Text, Replacement::None),
    (
        "experimental-initial-corrupt-check",
        Kind::Bool,
        Replacement::Gate("InitialCorruptCheck"),
    ),
    (
        "experimental-max-learners",
        Kind::Int,
        Replacement::Flag("max-learners"),
    ),
    (
        "experimental-memory-mlock",
        Kind::Bool,
        Replacement::Flag("memory-mlock"),
    ),
    (
        "experimental-peer-skip-client-san-verification",
        Kind::Bool,
        Replacement::Flag("peer-skip-client-san-verification"),
    ),
    (
        "experimental-set-member-localaddr",
        Kind::Bool,
        Replacement::Gate("SetMemberLocalAddr"),
    ),
    (
        "experimental-snapshot-catchup-entries",
        Kind::Uint,
        Replacement::Flag("snapshot-catchup-entries"),
    ),
    (
        "experimental-stop-grpc-service-on-defrag",
        Kind::Bool,
        Replacement::Gate("StopGRPCServiceOnDefrag"),
    ),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        Kind::Bool,
        Replacement::Gate("TxnModeWriteWithSharedBuffer"),
    ),
    (
        "experimental-warning-apply-duration",
        Kind::Span,
        Replacement::Flag("warning-apply-duration"),
    ),
    (
        "experimental-warning-unary-request-duration",
        Kind::Span,
        Replacement::Flag("warning-unary-request-duration"),
    ),
    (
        "experimental-watch-progress-notify-interval",
        Kind::Span,
        Replacement::Flag("watch-progress-notify-interval"),
    ),
    // 3.5 only.
    (
        "enable-v2",
        Kind::Bool,
        Replacement::Removed {
            harmless: "false",
            effect: Effect::In3_5,
            advice: "the v2 API is not served. Remove the flag and use the v3 API, or run etcd 3.5, the last release with the v2 API",
        },
    ),
    (
        "proxy",
        Kind::OneOf(&["off", "readonly", "on"]),
        Replacement::Removed {
            harmless: "off",
            effect: Effect::AtFirstStart(ReleaseLine::V3_5),
            advice: "there is no v2 proxy. Remove the flag to run a member, or forward TCP connections to the members with `etcd gateway start --endpoints=HOST:PORT`",
        },
    ),
    ("proxy-failure-wait", Kind::Uint, Replacement::None),
    ("proxy-refresh-interval", Kind::Uint, Replacement::None),
    ("proxy-dial-timeout", Kind::Uint, Replacement::None),
    ("proxy-write-timeout", Kind::Uint, Replacement::None),
    ("proxy-read-timeout", Kind::Uint, Replacement::None),
    (
        "discovery",
        Kind::Text,
        Replacement::Removed {
            harmless: "",
            effect: Effect::AtFirstStart(ReleaseLine::V3_6),
            advice: "the service would need the v2 API. Use another etcd cluster as the discovery service, with \
                     --discovery-endpoints and --discovery-token",
        },
    ),
    ("discovery-proxy", Kind::Text, Replacement::None),
];

const BOOL: Kind = Kind::Bool;
const UINT: Kind = Kind::Uint;
const INT: Kind = Kind::Int;
const TEXT: Kind = Kind::Text;
const SPAN: Kind = Kind::Span;
const URLS: Kind = Kind::Urls;
const LIST: Kind = Kind::List;
const SET: Kind = Kind::Set;
const USED: FlagSupport = FlagSupport::Used;
const NO_EFFECT: FlagSupport = FlagSupport::NoEffect;

type Row = (&'static str, Kind, &'static str, FlagSupport, &'static str);

const fn section<const N: usize>(section: &'static str, rows: [Row; N]) -> [Flag; N] {
    let mut flags = [Flag {
        section,
        name: "",
        kind: Kind::Nothing,
        default: "",
        support: FlagSupport::Used,
        help: "",
    }; N];
    let mut at = 0;
    while at < N {
        let (name, kind, default, support, help) = rows[at];
        flags[at] = Flag {
            section,
            name,
            kind,
            default,
            support,
            help,
        };
        at += 1;
    }
    flags
}

#[rustfmt::skip]
const MEMBER: [Flag; 30] = section("Member", [
    ("name", TEXT, "default", USED, "Human-readable name of this member."),
    ("data-dir", TEXT, "", USED, "Data directory; ${name}.etcd if empty."),
    ("wal-dir", TEXT, "", USED, "Directory of the write-ahead log (WAL); inside the data directory if empty."),
    ("snapshot-count", UINT, "10000", USED, "Number of applied entries between two snapshots. A snapshot is also taken after 64 MiB of entries."),
    ("heartbeat-interval", UINT, "100", USED, "Time between heartbeats in milliseconds."),
    ("election-timeout", UINT, "1000", USED, "How long a follower waits for its leader before it starts an election, in milliseconds."),
    ("initial-election-tick-advance", BOOL, "true", USED, "Shorten the first election timeout after the start."),
    ("listen-peer-urls", URLS, "http://localhost:2380", USED, "URLs to listen on for other members."),
    ("listen-client-urls", URLS, "http://localhost:2379", USED, "URLs to listen on for clients: gRPC, and HTTP unless --listen-client-http-urls is given."),
    ("listen-client-http-urls", URLS, "", USED, "URLs to listen on for HTTP clients; the client URLs then serve only gRPC."),
    ("max-snapshots", UINT, "5", USED, "Number of snapshot files to keep; 0 for all. Deprecated in 3.6."),
    ("max-wals", UINT, "5", USED, "Number of WAL files to keep; 0 for all."),
    ("memory-mlock", BOOL, "false", NO_EFFECT, "Accepted for compatibility. The data file is not mapped into memory."),
    ("quota-backend-bytes", INT, "0", USED, "Size of the data file in bytes above which writes are refused; 0 for 2 GiB, negative for no limit."),
    ("backend-bbolt-freelist-type", TEXT, "map", NO_EFFECT, "Accepted for compatibility. There is only one type of freelist."),
    ("backend-batch-interval", SPAN, "0s", USED, "Longest time before writes are committed to the data file; 0 for 100ms."),
    ("backend-batch-limit", INT, "0", USED, "Largest number of writes before they are committed to the data file; 0 for 10000."),
    ("max-txn-ops", UINT, "128", USED, "Largest number of operations in a transaction."),
    ("max-request-bytes", UINT, "1572864", USED, "Largest size of a request in bytes."),
    ("max-concurrent-streams", Kind::Uint32, "4294967295", USED, "Largest number of open streams on one client connection."),
    ("grpc-keepalive-min-time", SPAN, "5s", USED, "Shortest time between two pings of a client."),
    ("grpc-keepalive-interval", SPAN, "2h0m0s", USED, "Time without traffic after which the server pings a client; 0 for the default."),
    ("grpc-keepalive-timeout", SPAN, "20s", USED, "How long the server waits for the response to its ping; 0 for the default."),
    ("socket-reuse-port", BOOL, "false", USED, "Set SO_REUSEPORT on listeners."),
    ("socket-reuse-address", BOOL, "false", USED, "Listeners always set SO_REUSEADDR, as they do in etcd."),
    ("enable-grpc-gateway", BOOL, "true", USED, "Serve the JSON gateway under /v3."),
    ("raft-read-timeout", SPAN, "5s", NO_EFFECT, "Accepted for compatibility. The read timeout of connections between members is fixed."),
    ("raft-write-timeout", SPAN, "5s", NO_EFFECT, "Accepted for compatibility. The write timeout of connections between members is fixed."),
    ("feature-gates", Kind::Gates, "", USED, "Feature gates, as Name=true,Other=false."),
    ("emulated-version", Kind::OneOf(&["", "3.5", "3.6", "3.7"]), "", USED, "The etcd release to emulate: 3.5, 3.6 or 3.7. Default: the release of the cluster; 3.7 for a new cluster."),
]);

#[rustfmt::skip]
const CLUSTERING: [Flag; 33] = section("Clustering", [
    ("initial-advertise-peer-urls", URLS, "http://localhost:2380", USED, "URLs at which other members reach this one."),
    ("initial-cluster", TEXT, "default=http://localhost:2380", USED, "The members of a new cluster, as name=url,name=url."),
    ("initial-cluster-state", Kind::OneOf(&["new", "existing"]), "new", USED, "Whether a member without data starts a new cluster or joins an existing one."),
    ("initial-cluster-token", TEXT, "etcd-cluster", USED, "Name of the new cluster. Clusters with equal members but different tokens have different IDs."),
    ("advertise-client-urls", URLS, "http://localhost:2379", USED, "URLs at which clients reach this member."),
    ("join", URLS, "", USED, "Client URLs of a running cluster. A member without data adds itself to it, and never starts a new cluster."),
    ("join-replaces", TEXT, "", USED, "Join: name or ID of a lost member to remove first. A member with the same peer URL needs no such flag."),
    ("join-cacert", TEXT, "", USED, "Join: CA certificates that verify the cluster, in place of --trusted-ca-file or else --peer-trusted-ca-file."),
    ("join-cert", TEXT, "", USED, "Join: client certificate, in place of the peer certificate."),
    ("join-key", TEXT, "", USED, "Join: key of the client certificate."),
    ("join-user", TEXT, "", USED, "Join: name of a user with the root role."),
    ("join-password-file", TEXT, "", USED, "Join: file whose first line is the password of that user."),
    ("auto-promote", BOOL, "false", USED, "As a learner, become a voter after catching up. With --join, the default is true."),
    ("discovery-token", TEXT, "", USED, "Discovery: token of the new cluster."),
    ("discovery-endpoints", SET, "", USED, "Discovery: endpoints of the service."),
    ("discovery-dial-timeout", SPAN, "2s", USED, "Discovery: timeout of a connection attempt."),
    ("discovery-request-timeout", SPAN, "5s", USED, "Discovery: timeout of a request."),
    ("discovery-keepalive-time", SPAN, "2s", USED, "Discovery: time between pings."),
    ("discovery-keepalive-timeout", SPAN, "6s", USED, "Discovery: how long to wait for the response to a ping."),
    ("discovery-insecure-transport", BOOL, "true", USED, "Discovery: connect without TLS."),
    ("discovery-insecure-skip-tls-verify", BOOL, "false", USED, "Discovery: do not verify the server's certificate."),
    ("discovery-cert", TEXT, "", USED, "Discovery: client certificate."),
    ("discovery-key", TEXT, "", USED, "Discovery: key of the client certificate."),
    ("discovery-cacert", TEXT, "", USED, "Discovery: CA certificates that verify the server."),
    ("discovery-user", TEXT, "", USED, "Discovery: user name."),
    ("discovery-password", TEXT, "", USED, "Discovery: password."),
    ("discovery-fallback", Kind::OneOf(&["exit", "proxy"]), "exit", USED, "Action if discovery fails: exit."),
    ("discovery-srv", TEXT, "", USED, "DNS domain whose SRV records list the members of a new cluster."),
    ("discovery-srv-name", TEXT, "", USED, "Suffix of the SRV service name."),
    ("strict-reconfig-check", BOOL, "true", USED, "Refuse membership changes that would lose the quorum."),
    ("pre-vote", BOOL, "true", USED, "Hold a pre-vote before each election."),
    ("auto-compaction-retention", TEXT, "0", USED, "How much history to keep; 0 for all."),
    ("auto-compaction-mode", TEXT, "periodic", USED, "Unit of --auto-compaction-retention: 'periodic' for time (in hours unless a unit is given), 'revision' for revisions."),
]);

#[rustfmt::skip]
const SECURITY: [Flag; 31] = section("Security", [
    ("cert-file", TEXT, "", USED, "Certificate of the client port."),
    ("key-file", TEXT, "", USED, "Key of the client port's certificate."),
    ("client-cert-auth", BOOL, "false", USED, "Require client certificates."),
    ("client-cert-file", TEXT, "", USED, "Certificate for connections of this member to its own client port."),
    ("client-key-file", TEXT, "", USED, "Key of --client-cert-file."),
    ("client-crl-file", TEXT, "", USED, "List of revoked client certificates."),
    ("client-cert-allowed-cn", LIST, "", USED, "Allowed common names in client certificates. In etcd, only the configuration file has this setting."),
    ("client-cert-allowed-hostname", LIST, "", USED, "Allowed host names in client certificates."),
    ("trusted-ca-file", TEXT, "", USED, "CA certificates that verify clients."),
    ("auto-tls", BOOL, "false", USED, "Generate a self-signed certificate for the client port."),
    ("peer-cert-file", TEXT, "", USED, "Certificate of the peer port."),
    ("peer-key-file", TEXT, "", USED, "Key of the peer port's certificate."),
    ("peer-client-cert-auth", BOOL, "false", USED, "Require certificates of other members."),
    ("peer-client-cert-file", TEXT, "", USED, "Certificate for connections of this member to others."),
    ("peer-client-key-file", TEXT, "", USED, "Key of --peer-client-cert-file."),
    ("peer-trusted-ca-file", TEXT, "", USED, "CA certificates that verify other members."),
    ("peer-cert-allowed-cn", LIST, "", USED, "Allowed common names in certificates of other members."),
    ("peer-cert-allowed-hostname", LIST, "", USED, "Allowed host names in certificates of other members."),
    ("peer-auto-tls", BOOL, "false", USED, "Generate a self-signed certificate for the peer port."),
    ("self-signed-cert-validity", UINT, "1", USED, "Validity of generated certificates in years."),
    ("peer-crl-file", TEXT, "", USED, "List of revoked certificates of members."),
    ("peer-skip-client-san-verification", BOOL, "false", USED, "Do not check that the certificate of another member contains its address."),
    ("cipher-suites", LIST, "", USED, "TLS 1.2 cipher suites to offer, by their names in Go; all if empty."),
    ("cors", Kind::Origins, "*", USED, "Origins from which browsers may send requests; * for all."),
    ("host-whitelist", SET, "*", USED, "Accepted host names in HTTP requests; * for all."),
    ("tls-min-version", TEXT, "TLS1.2", USED, "Oldest accepted TLS version."),
    ("tls-max-version", TEXT, "", USED, "Newest accepted TLS version."),
    ("auth-token", TEXT, "simple", USED, "Type of user tokens: simple, or jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m for signed ones."),
    ("bcrypt-cost", UINT, "10", USED, "Cost of a password hash, from 4 to 31."),
    ("auth-token-ttl", UINT, "300", USED, "Lifetime of a simple token in seconds after its last use."),
    ("force-new-cluster-bump-amount", UINT, "0", USED, "With --force-new-cluster: raise the revision by this number, and mark all older revisions as compacted."),
]);

#[rustfmt::skip]
const MONITORING: [Flag; 17] = section("Monitoring", [
    ("enable-pprof", BOOL, "false", NO_EFFECT, "Accepted for compatibility. /debug/pprof exists only in Go programs."),
    ("metrics", TEXT, "basic", USED, "Level of detail of the metrics: basic or extensive."),
    ("listen-metrics-urls", URLS, "", USED, "Additional URLs that serve /metrics and /health."),
    ("logger", TEXT, "zap", USED, "Type of the logger: zap."),
    ("log-outputs", SET, "default", USED, "Outputs of the server log: default, stderr, stdout, or files."),
    ("log-level", TEXT, "info", USED, "Lowest level to log: debug, info, warn, error, panic or fatal."),
    ("log-format", TEXT, "json", USED, "Format of the server log: json or console."),
    ("enable-log-rotation", BOOL, "false", USED, "Rotate the log file."),
    ("log-rotation-config-json", TEXT, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", USED, "Limits of the log rotation."),
    ("warning-unary-request-duration", SPAN, "300ms", USED, "Log a warning for each request that takes longer."),
    ("warning-apply-duration", SPAN, "100ms", USED, "Log a warning for each entry that takes longer to apply."),
    ("enable-distributed-tracing", BOOL, "false", USED, "Send traces to an OpenTelemetry collector."),
    ("distributed-tracing-address", TEXT, "localhost:4317", USED, "Address of the collector. It must accept gRPC without TLS."),
    ("distributed-tracing-service-name", TEXT, "etcd", USED, "Service name in traces."),
    ("distributed-tracing-instance-id", TEXT, "", USED, "Name of this member in traces."),
    ("distributed-tracing-sampling-rate", INT, "0", USED, "How many of a million requests are traced, if their client does not decide it."),
    ("v2-deprecation", Kind::SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone", "not-yet"]), "write-only", USED, "Accepted for compatibility. It has no effect, as in etcd 3.7."),
]);

#[rustfmt::skip]
const CONSOLE: [Flag; 8] = section("Console", [
    ("console", Kind::OneOf(&["read-only", "read-write", "off"]), "read-only", USED, "The web console at /console/ on the client URLs: read-only, read-write or off."),
    ("console-label", TEXT, "", USED, "Text at the top of each page of the console, such as PRODUCTION."),
    ("console-color", Kind::OneOf(&["gray", "red", "orange", "green", "blue", "purple"]), "gray", USED, "Color of that label: gray, red, orange, green, blue or purple."),
    ("console-reveal", BOOL, "false", USED, "Let users of the console reveal masked values that they may read. Each use is logged."),
    ("console-metrics", BOOL, "false", USED, "Add the largest and busiest key prefixes and users to /metrics, which needs no login."),
    ("console-mask-prefixes", Kind::List, "", USED, "Further key prefixes whose values the console masks, separated by commas."),
    ("console-mask-fields", Kind::List, "", USED, "Further names of fields whose values the console masks, separated by commas."),
    ("console-insecure-sign-in", BOOL, "false", USED, "Let the console accept passwords from other machines without TLS."),
]);

#[rustfmt::skip]
const FEATURES: [Flag; 19] = section("Features", [
    ("corrupt-check-time", SPAN, "0s", USED, "Time between two comparisons of the members' data; 0 for none."),
    ("compact-hash-check-time", SPAN, "1m0s", USED, "Time between two comparisons of compaction hashes."),
    ("compaction-batch-limit", INT, "0", USED, "Largest number of revisions that one step of a compaction deletes; 0 for 1000."),
    ("compaction-sleep-interval", SPAN, "0s", USED, "Pause between the steps of a compaction; 0 for 10ms."),
    ("watch-progress-notify-interval", SPAN, "0s", USED, "Time between progress notifications of a watch; 0 for 10m."),
    ("downgrade-check-time", SPAN, "5s", USED, "Time between two checks for a requested downgrade."),
    ("bootstrap-defrag-threshold-megabytes", UINT, "0", USED, "Defragment the data file at the start if this frees at least this many megabytes; 0 for never."),
    ("auto-shrink", BOOL, "true", USED, "Shrink the data file in the background when more than half of it is free."),
    ("auto-disarm", BOOL, "true", USED, "Remove a NOSPACE alarm once less than 90 % of the quota has been in use for 10 seconds, and any alarm of a removed member or from a restored snapshot."),
    ("auto-compaction-guard", BOOL, "true", USED, "Compact old revisions when 90 % of the quota is in use and no client has compacted for an hour. Only without --auto-compaction-retention."),
    ("serve-before-ready", BOOL, "false", USED, "After a restart without a leader, serve serializable reads and snapshots by the stored users and roles, which may be outdated."),
    ("client-memory-limit", TEXT, "", USED, "Memory for the connections, requests, responses and watchers of all clients, such as 512MiB; empty to derive it from the memory of the cgroup or the machine."),
    ("doctor-ignore", Kind::List, "", USED, "Checks of doctor whose findings you accept, separated by commas."),
    ("max-learners", INT, "1", USED, "Largest number of learners in the cluster."),
    ("snapshot-catchup-entries", UINT, "5000", USED, "Number of entries to keep for slow members after a snapshot."),
    ("unsafe-no-fsync", BOOL, "false", USED, "UNSAFE: never sync files. A power failure loses data."),
    ("force-new-cluster", BOOL, "false", USED, "UNSAFE: start a new cluster from the data of this member, without the others."),
    ("config-file", TEXT, "", USED, "Read all settings from this YAML file, and ignore flags and environment variables."),
    ("version", BOOL, "false", USED, "Print the version and exit."),
]);

#[rustfmt::skip]
const BACKUPS: [Flag; 9] = section("Backups", [
    ("backup-target", TEXT, "", USED, "Save backups to file:///path, s3://bucket/prefix, gs://bucket/prefix or az://account/container/prefix."),
    ("backup-interval", TEXT, "6h", USED, "Time between two backups."),
    ("backup-log-interval", TEXT, "1m", USED, "Longest time until the upload of a change to the log archive begins; 0 for no log archive."),
    ("backup-log-hold", TEXT, "1GiB", USED, "Size up to which the WAL keeps entries that are not in the log archive yet."),
    ("backup-retention", TEXT, "7d", USED, "Keep all backups and log files of this time span."),
    ("backup-keep", TEXT, "daily=14", USED, "Also keep one backup for each of the last hours, days and so on: hourly=N, daily=N, weekly=N, monthly=N, yearly=N, or none."),
    ("backup-prune", BOOL, "true", USED, "Delete the backups that have expired."),
    ("backup-encrypt-to", TEXT, "", USED, "Encrypt backups for these public keys (age1...), or for those in this file."),
    ("backup-work-dir", TEXT, "", USED, "Directory for the temporary copy of the data during a backup; empty for the data directory."),
]);

#[rustfmt::skip]
const IGNORED: [Flag; 15] = section("", [
    ("cluster-active-size", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("cluster-remove-delay", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("cluster-sync-interval", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("config", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("force", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("max-result-buffer", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("max-retry-attempts", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("peer-heartbeat-interval", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("peer-election-timeout", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("retry-interval", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("snapshot", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("v", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("vv", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("test.coverprofile", Kind::Nothing, "", FlagSupport::Ignored, ""),
    ("test.outputdir", Kind::Nothing, "", FlagSupport::Ignored, ""),
]);

const LEN: usize = 30 + 33 + 31 + 17 + CONSOLE.len() + FEATURES.len() + BACKUPS.len() + 15;

/// All flags, in the order of the help text.
pub static FLAGS: [Flag; LEN] = {
    let mut flags = [MEMBER[0]; LEN];
    let sections: [&[Flag]; 8] = [
        &MEMBER,
        &CLUSTERING,
        &SECURITY,
        &MONITORING,
        &CONSOLE,
        &FEATURES,
        &BACKUPS,
        &IGNORED,
    ];
    let (mut section, mut at) = (0, 0);
    while section < sections.len() {
        let mut row = 0;
        while row < sections[section].len() {
            flags[at] = sections[section][row];
            row += 1;
            at += 1;
        }
        section += 1;
    }
    flags
};

#[cfg(test)]
mod tests {
    use super::super::value;
    use super::*;

    #[test]
    fn names_are_unique_and_defaults_parse() {
        for (at, flag) in FLAGS.iter().enumerate() {
            assert!(
                FLAGS[..at].iter().all(|other| other.name != flag.name),
                "{}",
                flag.name
            );
            assert!(
                RETIRED.iter().all(|(name, _, _)| *name != flag.name),
                "{}",
                flag.name
            );
            let parsed = value::parse(flag.kind, flag.default);
            assert!(parsed.is_ok(), "{}: {parsed:?}", flag.name);
        }
    }

    #[test]
    fn replacements_exist() {
        for (name, _, replacement) in RETIRED {
            match replacement {
                Replacement::Flag(to) => assert!(find(to).is_some(), "{name}"),
                Replacement::Gate(gate) => {
                    assert!(value::ALL_GATES.iter().any(|known| known.name == *gate), "{name}");
                }
                Replacement::None | Replacement::Removed { .. } => {}
            }
        }
    }
}
