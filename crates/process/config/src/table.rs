//! The table of all server flags, with their defaults, help texts and level of support. It covers every flag of etcd
//! 3.7 (server/embed/config.go, etcdmain/config.go), the retired flags of 3.5 and 3.6, and Mainstay's own. The parsers,
//! `--help` and docs/reference/flags.md are all driven by this table.

use api::version::ReleaseLine;

use super::leftovers::Effect;
use super::value::Kind;

/// How far a flag is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagSupport {
    /// The flag works, or the behaviour that it selects is always on.
    Used,
    /// It is accepted but has no effect. If its value differs from the default, a warning is logged.
    NoEffect,
    /// The flag is one that etcd itself ignores with a warning.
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

/// One of Mainstay's own flags that has been removed.
pub struct Dropped {
    pub name: &'static str,
    pub kind: Kind,
    pub refusal: Refusal,
    /// What to do instead.
    pub advice: &'static str,
}

/// When a removed flag keeps the member from starting. A warning is easily missed, so it isn't enough if the operator
/// relies on the value to keep or restore data.
#[derive(Clone, Copy)]
pub enum Refusal {
    Never,
    IfSetTo(bool),
    Always,
}

const fn dropped(name: &'static str, kind: Kind, refusal: Refusal, advice: &'static str) -> Dropped {
    Dropped {
        name,
        kind,
        refusal,
        advice,
    }
}

/// The flags that version 1.2 had and this one lacks.
#[rustfmt::skip]
pub const DROPPED: &[Dropped] = &[
    dropped("auto-compaction-guard", BOOL, Refusal::IfSetTo(false), "Use --quota-guard instead"),
    dropped("auto-compaction-when-full", BOOL, Refusal::Always, "Outside Kubernetes, use --auto-compaction-retention to keep history from filling the store"),
    dropped("quota-reserve", BOOL, Refusal::IfSetTo(false), "Use --quota-guard instead"),
    dropped("auto-restore", BOOL, Refusal::IfSetTo(true), "Members that have lost all their disks now wait until you run 'mainstay recover' beside one of them"),
    dropped("auto-restore-key-file", TEXT, Refusal::Always, "Use --backup-key-file instead"),
    dropped("auto-shrink", BOOL, Refusal::Never, "The data file always shrinks in the background when more than half of it is free"),
    dropped("backup-compress", BOOL, Refusal::IfSetTo(false), "Backups are always compressed, and 'mainstay backup snapshot' or 'zstd -d' gives you a plain snapshot"),
    dropped("console-color", TEXT, Refusal::Never, "The text of --console-label tells clusters apart"),
];

/// The replacement for a flag of 3.5 or 3.6 that 3.7 does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// A flag that accepts the same values.
    Flag(&'static str),
    /// A feature gate. The old flag was a boolean.
    Gate(&'static str),
    /// There is no replacement, and the flag has no effect.
    None,
    /// The feature has been removed. The value that turns it off is always accepted, but other values may be refused.
    Removed {
        /// The value that turns the feature off.
        harmless: &'static str,
        /// Why other values are refused, and what to do instead.
        advice: &'static str,
        /// The situations in which other values are refused.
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
    ("name", TEXT, "default", USED, "Name of this member. Give each member of a cluster a different name."),
    ("data-dir", TEXT, "", USED, "Directory for this member's data. The default is ${name}.etcd in the working directory."),
    ("wal-dir", TEXT, "", USED, "Separate directory for the write-ahead log (WAL). By default, the WAL is inside the data directory."),
    ("snapshot-count", UINT, "10000", USED, "Take a raft snapshot after this many applied entries, or sooner if they add up to 64 MiB."),
    ("heartbeat-interval", UINT, "100", USED, "Time between the leader's heartbeats, in milliseconds."),
    ("election-timeout", UINT, "1000", USED, "How long a follower waits to hear from the leader before it starts an election, in milliseconds."),
    ("initial-election-tick-advance", BOOL, "true", USED, "Shorten the first election timeout after startup, so that a leader is elected sooner."),
    ("listen-peer-urls", URLS, "http://localhost:2380", USED, "URLs on which to accept connections from other members."),
    ("listen-client-urls", URLS, "http://localhost:2379", USED, "URLs on which to accept clients. They serve both gRPC and HTTP, unless --listen-client-http-urls is set."),
    ("listen-client-http-urls", URLS, "", USED, "Separate URLs for HTTP clients. If you set them, --listen-client-urls serves only gRPC."),
    ("max-snapshots", UINT, "5", USED, "Number of snapshot files to keep, or 0 to keep all. Deprecated since etcd 3.6."),
    ("max-wals", UINT, "5", USED, "Number of WAL files to keep, or 0 to keep all."),
    ("memory-mlock", BOOL, "false", NO_EFFECT, "Has no effect, because Mainstay doesn't map the data file into memory."),
    ("quota-backend-bytes", Kind::Size, "0", USED, "Refuse writes once this much of the data file is in use, given in bytes or as in 8GiB. 0 means 2 GiB, and a negative value means no limit."),
    ("backend-bbolt-freelist-type", TEXT, "map", NO_EFFECT, "Has no effect, because Mainstay has only one type of freelist."),
    ("backend-batch-interval", SPAN, "0s", USED, "Commit pending writes to the data file at least this often. 0 means 100ms, or 1s for a steady trickle."),
    ("backend-batch-limit", INT, "0", USED, "Commit pending writes to the data file once there are this many. 0 means 10000."),
    ("max-txn-ops", UINT, "128", USED, "Maximum number of operations in a transaction."),
    ("max-request-bytes", UINT, "1572864", USED, "Maximum size of a client request, in bytes."),
    ("max-concurrent-streams", Kind::Uint32, "4294967295", USED, "Maximum number of streams that a client may have open on one connection."),
    ("grpc-keepalive-min-time", SPAN, "5s", USED, "Minimum time that a client must leave between keepalive pings."),
    ("grpc-keepalive-interval", SPAN, "2h0m0s", USED, "Ping a client after its connection has been idle for this long. 0 selects the default."),
    ("grpc-keepalive-timeout", SPAN, "20s", USED, "How long to wait for a client to answer a ping before closing its connection. 0 selects the default."),
    ("socket-reuse-port", BOOL, "false", USED, "Set SO_REUSEPORT on listeners, which lets several processes bind the same port."),
    ("socket-reuse-address", BOOL, "false", USED, "Makes no difference, because listeners always set SO_REUSEADDR, as they do in etcd."),
    ("enable-grpc-gateway", BOOL, "true", USED, "Serve the API as JSON over HTTP under /v3."),
    ("raft-read-timeout", SPAN, "5s", NO_EFFECT, "Has no effect, because connections between members have a fixed read timeout."),
    ("raft-write-timeout", SPAN, "5s", NO_EFFECT, "Has no effect, because connections between members have a fixed write timeout."),
    ("feature-gates", Kind::Gates, "", USED, "Turn optional features on or off, as in Name=true,Other=false."),
    ("emulated-version", Kind::OneOf(&["", "3.5", "3.6", "3.7"]), "", USED, "The etcd release to behave like: 3.5, 3.6 or 3.7. By default, a member follows its cluster, and a new cluster uses 3.7."),
]);

#[rustfmt::skip]
const CLUSTERING: [Flag; 36] = section("Clustering", [
    ("initial-advertise-peer-urls", URLS, "http://localhost:2380", USED, "URLs that other members use to reach this member."),
    ("initial-cluster", TEXT, "default=http://localhost:2380", USED, "All members of a new cluster with their peer URLs, as name=url,name=url."),
    ("initial-cluster-state", Kind::OneOf(&["new", "existing"]), "new", USED, "Whether a member without data starts a cluster (new) or joins one (existing)."),
    ("initial-cluster-token", TEXT, "etcd-cluster", USED, "Token from which a new cluster's ID is derived. Use a different token for each cluster, so that they can't be confused."),
    ("advertise-client-urls", URLS, "http://localhost:2379", USED, "URLs that clients use to reach this member."),
    ("auto-cluster", TEXT, "", USED, "The members that the cluster should have, as name=url,name=url with their peer URLs. With the same list, members form the cluster, replace a lost disk, follow a changed address, and grow or shrink the cluster."),
    ("auto-cluster-file", TEXT, "", USED, "File with the list for --auto-cluster. Changes to the file take effect without a restart."),
    ("join", URLS, "", USED, "Client URLs of a running cluster. If this member has no data, it adds itself to that cluster and never starts a new one."),
    ("join-replaces", TEXT, "", USED, "Name or ID of a lost member to remove before joining. Not needed if the lost member had the same peer URL."),
    ("join-cacert", TEXT, "", USED, "CA certificates that verify the cluster for --join. The default is --trusted-ca-file, or else --peer-trusted-ca-file."),
    ("join-cert", TEXT, "", USED, "Client certificate to present for --join, instead of the peer certificate."),
    ("join-key", TEXT, "", USED, "Private key for --join-cert."),
    ("join-user", TEXT, "", USED, "User to log in as for --join, if authentication is on. The user needs the root role."),
    ("join-password-file", TEXT, "", USED, "File whose first line is the password for --join-user."),
    ("replica", BOOL, "false", USED, "With --join, add this member as a read replica, which serves clients but never votes."),
    ("auto-promote", BOOL, "false", USED, "If this member is a learner, promote it to a voter once it has caught up. With --join, the default is true."),
    ("discovery-token", TEXT, "", USED, "Token that identifies the new cluster at the discovery service."),
    ("discovery-endpoints", SET, "", USED, "Endpoints of the discovery service, which is another cluster through which new members find each other."),
    ("discovery-dial-timeout", SPAN, "2s", USED, "How long to wait for a connection to the discovery service."),
    ("discovery-request-timeout", SPAN, "5s", USED, "How long to wait for the discovery service to answer a request."),
    ("discovery-keepalive-time", SPAN, "2s", USED, "Time between keepalive pings to the discovery service."),
    ("discovery-keepalive-timeout", SPAN, "6s", USED, "How long to wait for the discovery service to answer a ping."),
    ("discovery-insecure-transport", BOOL, "true", USED, "Allow connecting to the discovery service without TLS."),
    ("discovery-insecure-skip-tls-verify", BOOL, "false", USED, "Don't verify the discovery service's certificate."),
    ("discovery-cert", TEXT, "", USED, "Client certificate to present to the discovery service."),
    ("discovery-key", TEXT, "", USED, "Private key for --discovery-cert."),
    ("discovery-cacert", TEXT, "", USED, "CA certificates that verify the discovery service."),
    ("discovery-user", TEXT, "", USED, "User to log in as at the discovery service."),
    ("discovery-password", TEXT, "", USED, "Password for --discovery-user."),
    ("discovery-fallback", Kind::OneOf(&["exit", "proxy"]), "exit", USED, "What to do if discovery fails. The only supported action is exit."),
    ("discovery-srv", TEXT, "", USED, "DNS domain whose SRV records list the members of a new cluster."),
    ("discovery-srv-name", TEXT, "", USED, "Suffix of the SRV service name, which lets several clusters share one --discovery-srv domain."),
    ("strict-reconfig-check", BOOL, "true", USED, "Refuse membership changes that would leave the cluster without a quorum."),
    ("pre-vote", BOOL, "true", USED, "Ask the other members before starting an election, so that a member that was cut off can't disrupt the leader."),
    ("auto-compaction-retention", TEXT, "0", USED, "How much history automatic compaction keeps. 0 turns automatic compaction off."),
    ("auto-compaction-mode", TEXT, "periodic", USED, "How to read --auto-compaction-retention: 'periodic' for a time (hours, unless you give a unit), or 'revision' for a number of revisions."),
]);

#[rustfmt::skip]
const JOURNAL: [Flag; 6] = section("Journal", [
    ("journal", TEXT, "", USED, "Keep the log in PostgreSQL instead of using Raft. Takes a URL with one or more hosts, such as postgres://user@db1,db2/database?sslmode=verify-full. Create the journal first, with 'mainstay journal create'."),
    ("journal-password-file", TEXT, "", USED, "File with the password for --journal. It is read again for each connection."),
    ("journal-schema", TEXT, "mainstay", USED, "PostgreSQL schema that holds the journal. Each cluster needs its own."),
    ("journal-durability", TEXT, "standby", USED, "With standby, writes wait until PostgreSQL has a synchronous standby. Use server to trust a single server, or a service that replicates its disks."),
    ("journal-poll-interval", SPAN, "1s", USED, "How often to look for other members' writes if no notification arrives. Lower it behind a pooler in transaction mode, which passes on no notifications."),
    ("journal-snapshot-bytes", TEXT, "64MiB", USED, "Store a snapshot in the journal once the log since the last snapshot is larger than both this size and the data."),
]);

#[rustfmt::skip]
const SECURITY: [Flag; 32] = section("Security", [
    ("cert-file", TEXT, "", USED, "TLS certificate that this member presents to clients."),
    ("key-file", TEXT, "", USED, "Private key for --cert-file."),
    ("client-cert-auth", BOOL, "false", USED, "Require clients to present a certificate signed by --trusted-ca-file (mTLS)."),
    ("client-cert-file", TEXT, "", USED, "Certificate that this member presents when it connects to its own client port."),
    ("client-key-file", TEXT, "", USED, "Private key for --client-cert-file."),
    ("client-crl-file", TEXT, "", USED, "Certificate revocation list (CRL) for client certificates."),
    ("client-cert-allowed-cn", LIST, "", USED, "Accept only client certificates with one of these common names. etcd offers this only in its configuration file."),
    ("client-cert-allowed-hostname", LIST, "", USED, "Accept only client certificates that are valid for one of these host names."),
    ("trusted-ca-file", TEXT, "", USED, "CA certificates that verify clients."),
    ("auto-tls", BOOL, "false", USED, "Generate a self-signed certificate for the client port."),
    ("peer-cert-file", TEXT, "", USED, "TLS certificate that this member presents to other members."),
    ("peer-key-file", TEXT, "", USED, "Private key for --peer-cert-file."),
    ("peer-client-cert-auth", BOOL, "false", USED, "Require other members to present a certificate signed by --peer-trusted-ca-file (mTLS)."),
    ("peer-client-cert-file", TEXT, "", USED, "Certificate to present when connecting to other members, instead of --peer-cert-file."),
    ("peer-client-key-file", TEXT, "", USED, "Private key for --peer-client-cert-file."),
    ("peer-trusted-ca-file", TEXT, "", USED, "CA certificates that verify other members."),
    ("peer-cert-allowed-cn", LIST, "", USED, "Accept only peer certificates with one of these common names."),
    ("peer-cert-allowed-hostname", LIST, "", USED, "Accept only peer certificates that are valid for one of these host names."),
    ("peer-auto-tls", BOOL, "false", USED, "Generate a self-signed certificate for the peer port."),
    ("self-signed-cert-validity", UINT, "1", USED, "How many years the certificates from --auto-tls and --peer-auto-tls are valid."),
    ("peer-crl-file", TEXT, "", USED, "Certificate revocation list (CRL) for peer certificates."),
    ("peer-skip-client-san-verification", BOOL, "false", USED, "Accept a peer's certificate even if it doesn't name the address that the peer connects from."),
    ("cipher-suites", LIST, "", USED, "TLS 1.2 cipher suites to allow, named as in Go. By default, all supported suites are allowed."),
    ("cors", Kind::Origins, "*", USED, "Origins from which browsers may send requests (CORS), or * for any origin."),
    ("host-whitelist", SET, "*", USED, "Host names to accept in HTTP requests without TLS, or * for any name."),
    ("tls-min-version", TEXT, "TLS1.2", USED, "Oldest TLS version to accept: TLS1.2 or TLS1.3."),
    ("tls-max-version", TEXT, "", USED, "Newest TLS version to accept: TLS1.2 or TLS1.3. By default, there is no upper limit."),
    ("auth-token", TEXT, "simple", USED, "Kind of token that users get when they log in: simple, or jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m."),
    ("bcrypt-cost", UINT, "10", USED, "Cost factor for hashing passwords with bcrypt, from 4 to 31. Higher values make logins slower."),
    ("auth-token-ttl", UINT, "300", USED, "How long a simple token stays valid after its last use, in seconds."),
    ("root-password-file", TEXT, "", USED, "If authentication is off, create the user root with the password in this file, and turn authentication on before serving clients. An existing password is never changed."),
    ("force-new-cluster-bump-amount", UINT, "0", USED, "With --force-new-cluster, raise the revision by this amount and mark all older revisions as compacted."),
]);

#[rustfmt::skip]
const MONITORING: [Flag; 17] = section("Monitoring", [
    ("enable-pprof", BOOL, "false", NO_EFFECT, "Has no effect, because /debug/pprof exists only in Go programs."),
    ("metrics", TEXT, "basic", USED, "How detailed the metrics are: basic or extensive."),
    ("listen-metrics-urls", URLS, "", USED, "Additional URLs that serve /metrics and /health."),
    ("logger", TEXT, "zap", USED, "Logger to use. The only choice is zap."),
    ("log-outputs", SET, "default", USED, "Where to write the server log: default, stderr, stdout or file paths, separated by commas."),
    ("log-level", TEXT, "info", USED, "Lowest level to log: debug, info, warn, error, panic or fatal."),
    ("log-format", TEXT, "json", USED, "Format of the server log: json or console."),
    ("enable-log-rotation", BOOL, "false", USED, "Rotate the log file. --log-outputs must name exactly one file."),
    ("log-rotation-config-json", TEXT, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", USED, "Rotation settings as JSON: maxsize is in megabytes, maxage is in days, and maxbackups is a number of files."),
    ("warning-unary-request-duration", SPAN, "300ms", USED, "Log a warning for each request that takes longer than this."),
    ("warning-apply-duration", SPAN, "100ms", USED, "Log a warning for each raft entry that takes longer than this to apply."),
    ("enable-distributed-tracing", BOOL, "false", USED, "Send traces to an OpenTelemetry collector."),
    ("distributed-tracing-address", TEXT, "localhost:4317", USED, "Address of the OpenTelemetry collector, which must accept gRPC without TLS."),
    ("distributed-tracing-service-name", TEXT, "etcd", USED, "Service name to report in traces."),
    ("distributed-tracing-instance-id", TEXT, "", USED, "Name that identifies this member in traces."),
    ("distributed-tracing-sampling-rate", INT, "0", USED, "How many requests per million to trace. If a client has made its own sampling decision, that decision applies."),
    ("v2-deprecation", Kind::SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone", "not-yet"]), "write-only", USED, "Accepted for compatibility and has no effect, as in etcd 3.7."),
]);

#[rustfmt::skip]
const CONSOLE: [Flag; 7] = section("Console", [
    ("console", Kind::OneOf(&["read-only", "read-write", "off"]), "read-only", USED, "Mode of the web console, which is served at /console/ on the client URLs: read-only, read-write or off."),
    ("console-label", TEXT, "", USED, "Label to show at the top of every console page, such as PRODUCTION."),
    ("console-reveal", BOOL, "false", USED, "Let console users reveal masked values of keys that they may read. Each use is logged."),
    ("console-metrics", BOOL, "false", USED, "Add the largest and busiest key prefixes and users to /metrics. Note that /metrics can be read without a login."),
    ("console-mask-prefixes", Kind::List, "", USED, "Additional key prefixes whose values the console masks, separated by commas."),
    ("console-mask-fields", Kind::List, "", USED, "Additional field names whose values the console masks, separated by commas."),
    ("console-insecure-sign-in", BOOL, "false", USED, "Let users on other machines sign in to the console with a password even without TLS."),
]);

#[rustfmt::skip]
const FEATURES: [Flag; 25] = section("Features", [
    ("corrupt-check-time", SPAN, "0s", USED, "How often to check that all members have the same data. 0 turns the check off."),
    ("compact-hash-check-time", SPAN, "1m0s", USED, "How often to compare the members' compaction hashes, if the CompactHashCheck feature gate is on."),
    ("compaction-batch-limit", INT, "0", USED, "Maximum number of revisions that a compaction deletes in one batch. 0 means 1000."),
    ("compaction-sleep-interval", SPAN, "0s", USED, "Pause between the batches of a compaction. 0 means a third of a batch's duration, up to 10ms."),
    ("watch-progress-notify-interval", SPAN, "0s", USED, "Time between progress notifications, for watches that ask for them. 0 means 10m."),
    ("downgrade-check-time", SPAN, "5s", USED, "How often to check on the progress of a requested downgrade."),
    ("bootstrap-defrag-threshold-megabytes", UINT, "0", USED, "Defragment the data file at startup if that would free at least this many megabytes. 0 turns this off."),
    ("data-check-interval", SPAN, "24h0m0s", USED, "How often to read the whole data file in search of damage, and to compare the data with the other members. 0 turns both off."),
    ("auto-repair-limit", UINT, "2", USED, "How many times a day the member may replace its damaged data file by itself. 0 leaves all repairs to the operator."),
    ("auto-disarm", BOOL, "true", USED, "Clear a NOSPACE alarm once usage has stayed below 90% of the quota for 10 seconds. Also clear alarms left by a removed member or a restored snapshot."),
    ("quota-guard", BOOL, "true", USED, "Keep a store that Kubernetes uses from filling up, by discarding history and by refusing new objects of its large resources. It only acts if all voters run Mainstay and have it on."),
    ("audit-log", TEXT, "", USED, "Write a line of JSON for each change, login, refusal and administrative action to this file, or to 'stdout', 'stderr' or 'systemd/journal'. --enable-log-rotation rotates the file."),
    ("audit-log-reads", BOOL, "false", USED, "Also write reads and new watches to the audit log."),
    ("audit-log-ignore", Kind::List, "", USED, "Users or certificate names of whom the audit log only records refusals, separated by commas."),
    ("limits-file", TEXT, "", USED, "File with limits on the bytes and keys of prefixes, in lines such as '/tenants/*/ bytes=100MiB keys=10000'. Changes take effect without a restart."),
    ("detect-silent-leader", BOOL, "false", USED, "Replace a silent leader after three heartbeats instead of the election timeout. Set it on all members. A short pause of the leader then causes an election too."),
    ("serve-before-ready", BOOL, "false", USED, "After a restart, serve serializable reads and snapshots even before there is a leader. Access is checked against the stored users and roles, which may be out of date."),
    ("client-memory-limit", TEXT, "", USED, "Total memory for client connections, requests, responses and watchers, such as 512MiB. By default, it is derived from the memory of the cgroup or machine."),
    ("doctor-ignore", Kind::List, "", USED, "Names of the doctor checks whose findings should be ignored, separated by commas."),
    ("max-learners", INT, "1", USED, "Maximum number of learners in the cluster."),
    ("snapshot-catchup-entries", UINT, "5000", USED, "Number of raft entries to keep after a snapshot, so that slow followers can catch up from the log."),
    ("unsafe-no-fsync", BOOL, "false", USED, "UNSAFE: never sync files to disk. A power failure will lose data."),
    ("force-new-cluster", BOOL, "false", USED, "UNSAFE: remove all other members, and continue as a one-member cluster with this member's data."),
    ("config-file", TEXT, "", USED, "Read the settings from this YAML file. Other flags and environment variables are then ignored."),
    ("version", BOOL, "false", USED, "Print the version and exit."),
]);

#[rustfmt::skip]
const BACKUPS: [Flag; 11] = section("Backups", [
    ("backup-target", TEXT, "", USED, "Turn on backups, and store them at file:///path, s3://bucket/prefix, gs://bucket/prefix or az://account/container/prefix."),
    ("backup-interval", TEXT, "6h", USED, "Time between full backups."),
    ("backup-log-interval", TEXT, "1m", USED, "Start uploading each change to the log archive within this time. 0 turns off the log archive, and with it point-in-time recovery."),
    ("backup-log-hold", TEXT, "1GiB", USED, "Maximum amount of WAL to hold back for changes that haven't reached the log archive yet."),
    ("backup-retention", TEXT, "7d", USED, "Keep all backups and log files from this recent period."),
    ("backup-keep", TEXT, "daily=14", USED, "Older backups to keep as well. For example, daily=14 keeps one for each of 14 days. Takes hourly=N, daily=N, weekly=N, monthly=N, yearly=N or none."),
    ("backup-prune", BOOL, "true", USED, "Delete expired backups automatically."),
    ("backup-encrypt-to", TEXT, "", USED, "Encrypt backups for these age public keys (age1...), or for the keys listed in this file."),
    ("backup-key-file", TEXT, "", USED, "File with the private key of encrypted backups, for 'mainstay recover' and for repairing a damaged data file."),
    ("backup-rate-limit", TEXT, "0", USED, "Maximum bytes per second for uploading a full backup and reading it back, such as 20MiB. 0 means no limit. The log archive is never limited."),
    ("backup-work-dir", TEXT, "", USED, "Directory for the temporary copy of the data during a backup. The default is the data directory."),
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

const LEN: usize = MEMBER.len()
    + CLUSTERING.len()
    + JOURNAL.len()
    + SECURITY.len()
    + MONITORING.len()
    + CONSOLE.len()
    + FEATURES.len()
    + BACKUPS.len()
    + IGNORED.len();

/// All flags, in the order of the help text.
pub static FLAGS: [Flag; LEN] = {
    let mut flags = [MEMBER[0]; LEN];
    let sections: [&[Flag]; 9] = [
        &MEMBER,
        &CLUSTERING,
        &JOURNAL,
        &SECURITY,
        &MONITORING,
        &CONSOLE,
        &FEATURES,
        &BACKUPS,
        &IGNORED,
    ];
    let mut section = 0;
    let mut at = 0;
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
