//! The OpenTelemetry tracing settings (server/embed/config_tracing.go).

use super::ConfigError;

/// The largest sampling rate, at which every request is traced.
const PER_MILLION_MAX: i64 = 1_000_000;

/// The tracing settings: where traces are sent, and what share of requests is traced.
#[derive(Clone, Debug)]
pub struct Tracing {
    /// The collector: `host:port`.
    pub address: String,
    /// The name of the service in traces.
    pub service_name: String,
    /// The name of this member in traces. Empty for none.
    pub instance_id: String,
    /// How many requests per million are traced, among those whose client hasn't made a sampling decision.
    pub sampled_per_million: u32,
}

/// Checks the sampling rate. The error messages match etcd's.
pub fn sampling_rate(per_million: i64) -> Result<u32, ConfigError> {
    let error = match per_million {
        ..0 => "be positive",
        0..=PER_MILLION_MAX => return Ok(u32::try_from(per_million).unwrap_or_default()),
        _ => "be less than 1000000",
    };
    Err(ConfigError::Invalid(format!(
        "distributed tracing configurition is not valid: (tracing sampling rate must {error})"
    )))
}
