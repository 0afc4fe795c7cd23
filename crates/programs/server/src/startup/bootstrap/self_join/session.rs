//! A blocking client with which the server changes the membership of its own cluster, using the `--join-*` credentials.

use std::time::{Duration, Instant};

use api::etcdserverpb::StatusResponse;
use client::{Identity, Keepalive, Security};
use config::Config;
use logging::Log;
use membership::plan::Change;
use membership::{Admin, Error, Observation};
use tokio::runtime::Runtime;

use crate::startup::bootstrap::StartError;

/// The connect timeout. It and the request timeout below match etcdctl's defaults.
const DIAL_MAX: Duration = Duration::from_secs(2);
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// The response size limit, far above any realistic member list.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The minimum time between two log lines that explain why we are waiting. The longer `REPEAT_PAUSE` applies if the
/// reason is the same as last time.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
const REPEAT_PAUSE: Duration = Duration::from_secs(30);

/// A client for the cluster. It reports each step that it takes in the server log.
pub struct Session {
    runtime: Runtime,
    admin: Admin,
    log: Log,
    /// The last reason for waiting that was logged, and when.
    reported: Option<(String, Instant)>,
}

impl Session {
    /// Creates a session, which includes reading the password file. Does not connect yet.
    pub fn new(config: &Config, endpoints: Vec<String>, log: &Log) -> Result<Session, StartError> {
        let client = client::Config {
            endpoints,
            dial_timeout: DIAL_MAX,
            keepalive: Keepalive {
                time: Duration::ZERO,
                timeout: Duration::ZERO,
                without_calls: false,
            },
            security: Security {
                info: config.join.tls(&config.client_tls, &config.peer_tls),
                insecure_transport: true,
            },
            identity: identity(&config.join)?,
            receive_bytes_max: RESPONSE_BYTES_MAX,
        };
        Ok(Session {
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?,
            admin: Admin::new(client, REQUEST_MAX),
            log: log.clone(),
            reported: None,
        })
    }

    /// See [`Admin::observe`].
    pub fn observe(&mut self, own: Option<StatusResponse>) -> Result<Observation, Error> {
        self.runtime.block_on(self.admin.observe(own))
    }

    /// See [`Admin::check_peer_urls`].
    pub fn check_peer_urls(&mut self, cluster: &Observation, new_urls: &[String]) -> Result<(), Error> {
        self.runtime
            .block_on(self.admin.check_peer_urls(cluster, new_urls))
    }

    /// See [`Admin::apply`].
    pub fn apply(&mut self, change: &Change, cluster: &Observation) -> Result<(), Error> {
        self.runtime.block_on(self.admin.apply(change, cluster))?;
        self.log
            .warn("changed the membership")
            .text("change", change.describe(cluster))
            .emit();
        Ok(())
    }

    /// Logs why we are waiting, unless we have done so too recently.
    pub fn report(&mut self, text: &str, reason: String) {
        let is_due = self.reported.as_ref().is_none_or(|(last, at)| {
            at.elapsed()
                >= if *last == reason {
                    REPEAT_PAUSE
                } else {
                    REPORT_PAUSE
                }
        });
        if is_due {
            self.log.warn(text).text("reason", &reason).emit();
            self.reported = Some((reason, Instant::now()));
        }
    }
}

/// Formats an error. If access was denied, the message also names the flags that supply credentials.
pub fn explain(error: &Error) -> String {
    match error {
        Error::Denied(text) => format!(
            "{text}; name a user with the root role by --join-user and --join-password-file, or by --join-cert and --join-key"
        ),
        _ => error.to_string(),
    }
}

fn identity(join: &config::Join) -> Result<Option<Identity>, StartError> {
    if join.user.is_empty() {
        return Ok(None);
    }
    let path = &join.password_file;
    let text = std::fs::read_to_string(path)
        .map_err(|error| StartError::Settings(format!("cannot read --join-password-file {path}: {error}")))?;
    let password = text.lines().next().unwrap_or_default();
    Ok(Some(Identity::User(join.user.clone(), password.to_owned())))
}
