//! Finds the members that a proxy should connect to, by looking up a domain's SRV records (etcdmain/util.go,
//! discoverEndpoints). Without `--insecure-discovery`, only members with a certificate for the domain are used.

use std::time::Duration;

use client::srv::{self, Found};
use client::{Config, Keepalive, Security};
use gocompat::quote;
use logging::Log;

/// Timeout for the TLS connection that validates a member (etcdmain/util.go).
const DIAL_MAX: Duration = Duration::from_secs(5);

/// The flags that say how to find members by DNS.
#[derive(Clone, Copy, Debug)]
pub struct Discovery<'a> {
    /// `--discovery-srv`
    pub domain: &'a str,
    /// `--discovery-srv-name`
    pub suffix: &'a str,
    /// `--insecure-discovery`
    pub insecure: bool,
    /// The file with the CA certificates that verify the members.
    pub trusted_ca_file: &'a str,
}

/// Looks up the members in the domain's SRV records. The result is empty if no domain is configured.
///
/// # Errors
/// If the lookup finds no records. The message is meant to be printed on standard error.
pub fn discover(discovery: &Discovery<'_>, log: &Log) -> Result<Found, String> {
    let domain = discovery.domain;
    if domain.is_empty() {
        return Ok(Found::default());
    }
    let found = srv::clients(domain, discovery.suffix).map_err(|error| format!("{error}\n"))?;
    let say = |text: &str, endpoints: &[String]| {
        log.info(text)
            .text("srv-server", domain)
            .list("endpoints", endpoints)
            .emit();
    };
    say("discovered cluster from SRV", &found.endpoints);
    if discovery.insecure {
        return Ok(found);
    }
    say("validating discovered SRV endpoints", &found.endpoints);
    let (good, errors) = validate(discovery, &found.endpoints)?;
    if errors.is_empty() {
        say("using validated discovered SRV endpoints", &good);
    } else {
        log.warn("failed to validate discovered endpoints")
            .text("srv-server", domain)
            .list("endpoints", &good)
            .error(errors.join(","))
            .emit();
    }
    let pairs = found.endpoints.into_iter().zip(found.records);
    let (endpoints, records) = pairs.filter(|(endpoint, _)| good.contains(endpoint)).unzip();
    Ok(Found { endpoints, records })
}

/// Connects to each endpoint to check that its certificate is valid for the domain. Returns the endpoints that passed,
/// and an error message for each that didn't (client/pkg/transport/tls.go).
fn validate(discovery: &Discovery<'_>, endpoints: &[String]) -> Result<(Vec<String>, Vec<String>), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("{error}\n"))?;
    let mut good = Vec::new();
    let mut errors = Vec::new();
    for endpoint in endpoints {
        if !endpoint.starts_with("https://") {
            errors.push(format!("{} is insecure", quote(endpoint)));
            continue;
        }
        let config = Config {
            endpoints: vec![endpoint.clone()],
            dial_timeout: DIAL_MAX,
            keepalive: Keepalive {
                time: Duration::ZERO,
                timeout: Duration::ZERO,
                without_calls: true,
            },
            security: Security {
                info: tls::Info {
                    trusted_ca_file: discovery.trusted_ca_file.to_owned(),
                    server_name: discovery.domain.to_owned(),
                    ..tls::Info::default()
                },
                insecure_transport: false,
            },
            identity: None,
            receive_bytes_max: 0,
        };
        let opened = runtime.block_on(async { tokio::time::timeout(DIAL_MAX, client::open(&config)).await });
        let failure = match opened {
            Ok(Ok(_)) => {
                good.push(endpoint.clone());
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "i/o timeout".to_owned(),
        };
        errors.push(format!("{} failed to dial ({failure})", quote(endpoint)));
    }
    Ok((good, errors))
}
