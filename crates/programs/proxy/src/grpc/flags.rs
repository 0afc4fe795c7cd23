//! The command line of the proxy (server/etcdmain/grpc_proxy.go).

use std::time::Duration;

use clap::ArgAction;
use clap::builder::BoolishValueParser;
use gocompat::{parse_duration_flag, quote};
use tls::Version;

/// Runs a gRPC proxy, which serves many clients over a few connections to the members
#[derive(clap::Parser, Clone, Debug)]
#[command(name = "grpc-proxy")]
#[command(
    no_binary_name = true,
    args_override_self = true,
    arg_required_else_help = true
)]
pub struct Settings {
    /// etcd requires this word. Flags may precede or follow it.
    #[arg(value_name = "start", value_parser = ["start"], hide = true)]
    command: String,

    /// Address to listen on
    #[arg(long, value_name = "address", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Additional URL on which to serve metrics and health checks
    #[arg(long, value_name = "url", default_value = "", hide_default_value = true)]
    pub metrics_addr: String,
    /// Addresses of the members, separated by commas
    #[arg(
        long,
        value_name = "list",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    /// How often to refresh the endpoints from the cluster's member list. 0 turns this off
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "0s")]
    pub endpoints_auto_sync_interval: Duration,
    /// DNS domain whose SRV records list the members
    #[arg(long, value_name = "domain", default_value = "", hide_default_value = true)]
    pub discovery_srv: String,
    /// Suffix of the SRV service name, for --discovery-srv
    #[arg(long, value_name = "suffix", default_value = "", hide_default_value = true)]
    pub discovery_srv_name: String,
    /// Accept members from --discovery-srv without checking their TLS certificates
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub insecure_discovery: bool,

    /// Address that clients use to reach this proxy, as shown in the member list. If empty, the list shows the real
    /// members
    #[arg(long, value_name = "address", default_value = "127.0.0.1:23790")]
    pub advertise_client_url: String,
    /// Key prefix under which proxies register themselves, so that the member list shows all of them
    #[arg(long, value_name = "prefix", default_value = "", hide_default_value = true)]
    pub resolver_prefix: String,
    /// How many seconds a proxy stays registered after it is lost. Required with --resolver-prefix
    #[arg(long, value_name = "seconds", default_value = "0", allow_hyphen_values = true)]
    pub resolver_ttl: i64,
    /// Prefix to add to every key that clients use
    #[arg(long, value_name = "prefix", default_value = "", hide_default_value = true)]
    pub namespace: String,

    /// Client certificate to present to the members. It must not have a common name, which they would take for a user
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub cert: String,
    /// Private key for --cert
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub key: String,
    /// CA certificates that verify the members
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub cacert: String,
    /// Don't verify the members' certificates. Use this only for tests
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub insecure_skip_tls_verify: bool,

    /// TLS certificate to present to clients
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub cert_file: String,
    /// Private key for --cert-file
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub key_file: String,
    /// CA certificates that verify clients
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub trusted_ca_file: String,
    /// Certificate revocation list (CRL) for client certificates
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub client_crl_file: String,
    /// Generate a self-signed certificate if --cert-file isn't set
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub auto_tls: bool,
    /// How many years the certificate from --auto-tls is valid
    #[arg(long, value_name = "years", default_value = "1")]
    pub self_signed_cert_validity: u64,
    /// Directory in which --auto-tls stores its certificate
    #[arg(long, value_name = "directory", default_value = "default.proxy")]
    pub data_dir: String,
    /// TLS 1.2 cipher suites to allow for clients, separated by commas (default: all secure suites)
    #[arg(
        long,
        value_name = "list",
        value_delimiter = ',',
        default_value = "",
        hide_default_value = true
    )]
    pub listen_cipher_suites: Vec<String>,
    /// Oldest TLS version to accept from clients: TLS1.2 or TLS1.3
    #[arg(long, value_name = "version", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Newest TLS version to accept from clients: TLS1.2 or TLS1.3
    #[arg(long, value_name = "version", default_value = "", hide_default_value = true)]
    pub tls_max_version: String,

    /// Maximum size of a request, in bytes
    #[arg(
        long,
        value_name = "bytes",
        default_value = "1572864",
        allow_hyphen_values = true
    )]
    pub max_send_bytes: i64,
    /// Maximum size of a response from a member, in bytes
    #[arg(
        long,
        value_name = "bytes",
        default_value = "2147483647",
        allow_hyphen_values = true
    )]
    pub max_recv_bytes: i64,
    /// Maximum number of streams that a client may have open on one connection
    #[arg(long, value_name = "count", default_value = "4294967295")]
    pub max_concurrent_streams: u32,
    /// How often to ping the members. 0 turns this off
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "0s")]
    pub dial_keepalive_time: Duration,
    /// How long to wait for a member to answer a ping
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "20s")]
    pub dial_keepalive_timeout: Duration,
    /// Ping the members even when no requests are in progress
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub permit_without_stream: bool,
    /// Minimum time that a client must leave between pings. 0 means five minutes
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "5s")]
    pub grpc_keepalive_min_time: Duration,
    /// How often to ping idle clients. 0 turns this off
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "2h")]
    pub grpc_keepalive_interval: Duration,
    /// How long to wait for a client to answer a ping
    #[arg(long, value_name = "duration", value_parser = parse_duration_flag, default_value = "20s")]
    pub grpc_keepalive_timeout: Duration,

    /// Ensure that a serializable read never returns an older revision than an earlier read through this proxy
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub experimental_serializable_ordering: bool,
    /// Serve linearizable reads of single keys from memory, and record which proxy holds each key under this prefix.
    /// All writes must then go through proxies with the same prefix
    #[arg(long, value_name = "prefix", default_value = "", hide_default_value = true)]
    pub experimental_leasing_prefix: String,
    /// Log every request, leaving out values and passwords
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub experimental_enable_grpc_logging: bool,
    /// Log debug messages
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub debug: bool,
    /// Has no effect, because /debug/pprof exists only in Go programs
    #[arg(long, value_name = "bool", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub enable_pprof: bool,
}

impl Settings {
    /// Checks flags that depend on each other. The error texts are etcd's (grpc_proxy.go, checkArgs).
    pub fn check(&self) -> Result<(), String> {
        if !self.resolver_prefix.is_empty() && self.resolver_ttl < 1 {
            return Err(format!("invalid resolver-ttl {}", self.resolver_ttl));
        }
        if self.resolver_prefix.is_empty() && self.resolver_ttl > 0 {
            return Err(format!(
                "invalid resolver-prefix {}",
                quote(&self.resolver_prefix)
            ));
        }
        if !self.resolver_prefix.is_empty() && self.advertise_client_url.is_empty() {
            return Err(format!(
                "invalid advertise-client-url {}",
                quote(&self.advertise_client_url)
            ));
        }
        if self.auto_tls && self.self_signed_cert_validity == 0 {
            return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
        }
        let parse = |flag: &str, text: &str| {
            Version::parse(text).map_err(|error| format!("{flag} is invalid: {error}"))
        };
        let min = parse("tls-min-version", &self.tls_min_version)?;
        let max = parse("tls-max-version", &self.tls_max_version)?;
        if max.is_some() && min > max {
            return Err(format!(
                "min version ({}) is greater than max version ({})",
                self.tls_min_version, self.tls_max_version
            ));
        }
        if min == Some(Version::Tls13) && !self.cipher_suites().is_empty() {
            return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
        }
        Ok(())
    }

    /// The names of `--listen-cipher-suites`.
    pub fn cipher_suites(&self) -> Vec<String> {
        let names = self.listen_cipher_suites.iter();
        names.filter(|name| !name.is_empty()).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    fn parse(line: &str) -> Settings {
        Settings::try_parse_from(line.split_whitespace()).unwrap()
    }

    /// The names are those that `etcd grpc-proxy start --help` of etcd 3.7 lists.
    #[test]
    fn the_flags_are_those_of_etcd() {
        let mut names: Vec<String> = Settings::command()
            .get_arguments()
            .filter_map(|arg| arg.get_long().map(str::to_owned))
            .collect();
        names.sort();
        assert_eq!(
            names.join(" "),
            "advertise-client-url auto-tls cacert cert cert-file client-crl-file data-dir debug \
             dial-keepalive-time dial-keepalive-timeout discovery-srv discovery-srv-name enable-pprof endpoints \
             endpoints-auto-sync-interval experimental-enable-grpc-logging experimental-leasing-prefix \
             experimental-serializable-ordering grpc-keepalive-interval grpc-keepalive-min-time \
             grpc-keepalive-timeout insecure-discovery insecure-skip-tls-verify key key-file listen-addr \
             listen-cipher-suites max-concurrent-streams max-recv-bytes max-send-bytes metrics-addr namespace \
             permit-without-stream resolver-prefix resolver-ttl self-signed-cert-validity tls-max-version \
             tls-min-version trusted-ca-file"
        );
    }

    #[test]
    fn contradictory_flags_get_the_errors_of_etcd() {
        for (line, error) in [
            ("start", None),
            ("start --listen-cipher-suites=", None),
            ("start --resolver-prefix=p --resolver-ttl=5", None),
            ("start --resolver-prefix=p", Some("invalid resolver-ttl 0")),
            ("start --resolver-ttl=5", Some("invalid resolver-prefix \"\"")),
            (
                "start --resolver-prefix=p --resolver-ttl=5 --advertise-client-url=",
                Some("invalid advertise-client-url \"\""),
            ),
            (
                "--auto-tls start --self-signed-cert-validity 0",
                Some("selfSignedCertValidity is invalid,it should be greater than 0"),
            ),
            (
                "start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
                Some("min version (TLS1.3) is greater than max version (TLS1.2)"),
            ),
            (
                "start --tls-min-version TLS1.3 --listen-cipher-suites a,b",
                Some("cipher suites cannot be configured when only TLS1.3 is enabled"),
            ),
        ] {
            assert_eq!(parse(line).check().err().as_deref(), error, "{line}");
        }
        let error = parse("start --tls-max-version=x").check().unwrap_err();
        assert!(error.starts_with("tls-max-version is invalid: "), "{error}");
    }
}
