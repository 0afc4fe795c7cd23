//! The settings of the discovery service (server/etcdserver/api/v3discovery, DiscoveryConfig).

use std::time::Duration;

use super::{Config, ConfigError};

/// How to reach a discovery service.
#[derive(Clone, Default)]
#[allow(missing_docs)] // Each field is the flag with the prefix `discovery-`: see `table`.
pub struct Discovery {
    pub endpoints: Vec<String>,
    pub token: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    pub cert: String,
    pub key: String,
    pub cacert: String,
    pub user: String,
    pub password: String,
}

/// Leaves out the fields, because some of them may hold a secret.
impl std::fmt::Debug for Discovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Discovery").finish_non_exhaustive()
    }
}

impl Discovery {
    /// Whether a discovery service is configured.
    pub fn is_asked_for(&self) -> bool {
        !self.endpoints.is_empty()
    }
}

/// Checks that only one way of finding the initial members is configured, and that the discovery flags are complete
/// (embed/config.go Validate).
pub fn check(config: &Config) -> Result<(), ConfigError> {
    let invalid = |text: &str| Err(ConfigError::Invalid(text.to_owned()));
    let discovery = &config.discovery;
    let sources = [
        !config.initial_cluster.is_empty(),
        !config.discovery_srv.is_empty(),
        discovery.is_asked_for(),
    ];
    if sources.iter().filter(|given| **given).count() > 1 {
        return invalid(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
        );
    }
    if discovery.token.is_empty() == discovery.is_asked_for() {
        return invalid("both --discovery-token and --discovery-endpoints must be set");
    }
    if discovery
        .endpoints
        .iter()
        .any(|endpoint| endpoint.trim().is_empty())
    {
        return invalid("--discovery-endpoints must not contain empty endpoints");
    }
    Ok(())
}
