//! The command line of the gateway.

use std::time::Duration;

use clap::ArgAction;
use clap::builder::BoolishValueParser;
use gocompat::{parse_duration, parse_duration_flag};

/// Runs a TCP proxy, which forwards each connection to one of the members
#[derive(clap::Parser, Clone, Debug, PartialEq, Eq)]
#[command(name = "gateway")]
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
    /// Addresses of the members, separated by commas
    #[arg(
        long,
        value_name = "list",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    /// How long to wait before trying a failed endpoint again
    #[arg(long, value_name = "duration", value_parser = delay, default_value = "1m")]
    pub retry_delay: Duration,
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
    /// CA certificates that verify the members found by --discovery-srv
    #[arg(long, value_name = "file", default_value = "", hide_default_value = true)]
    pub trusted_ca_file: String,
}

/// Parses `--retry-delay`. As in etcd, zero means five minutes (etcd: tcpproxy/userspace.go).
fn delay(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text) {
        Some(0) => Ok(Duration::from_secs(5 * 60)),
        _ => parse_duration_flag(text),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn flags_may_precede_or_follow_the_word_start() {
        let read = |line: &str| Settings::try_parse_from(line.split_whitespace()).unwrap();
        let given = Settings {
            command: "start".into(),
            listen_addr: "x:1".into(),
            endpoints: ["a:1", "b:2", "c:3"].map(String::from).into(),
            retry_delay: Duration::from_millis(1500),
            discovery_srv: "d".into(),
            discovery_srv_name: "n".into(),
            insecure_discovery: true,
            trusted_ca_file: "/ca".into(),
        };
        assert_eq!(
            read(
                "--endpoints=a:1,b:2 start --listen-addr x:1 --endpoints c:3 --retry-delay=1.5s --discovery-srv d \
                 --discovery-srv-name=n --insecure-discovery --trusted-ca-file /ca"
            ),
            given
        );
        assert_eq!(
            read("start --retry-delay=0").retry_delay,
            Duration::from_secs(300)
        );
    }
}
