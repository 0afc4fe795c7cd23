//! The `--backup-*` settings of a member.

use std::path::PathBuf;
use std::sync::Arc;

use config::Config;

use crate::age::{Identity, Recipient};
use crate::archive::StoreOptions;
use crate::error::Error;
use crate::guard::Guard;
use crate::location::Location;
use crate::rate_limit::RateLimit;
use crate::retention::Policy;
use crate::schedule::Schedule;

/// A member's validated backup settings.
#[derive(Clone)]
pub struct Settings {
    /// The target, protected by `guard`.
    pub location: Location,
    /// What the member remembers about the target.
    pub guard: Arc<Guard>,
    /// The target's full URL, including options, as accepted by [`Location::open`].
    pub target: String,
    /// The schedule for full backups.
    pub schedule: Schedule,
    /// The schedule for log uploads, or `None` if the log archive is turned off.
    pub log_schedule: Option<Schedule>,
    /// How many bytes of WAL segments the member retains while they wait to be archived.
    pub log_hold_bytes: u64,
    /// The limit on the transfers of full backups.
    pub rate_limit: Option<RateLimit>,
    /// The options of each backup.
    pub options: StoreOptions,
    /// `--backup-encrypt-to`, as given.
    pub encrypt_to: String,
    /// `--backup-key-file`, or empty.
    pub key_file: String,
    /// Whether the member deletes expired files.
    pub prunes: bool,
    /// The directory for temporary files.
    pub work_dir: PathBuf,
}

impl Settings {
    /// Validates the settings, or returns `None` if `--backup-target` isn't set. The target need not be reachable.
    ///
    /// # Errors
    /// [`Error::Settings`] names the invalid flag.
    pub fn of(config: &Config) -> Result<Option<Settings>, Error> {
        let Some(given) = &config.backup else {
            return Ok(None);
        };
        let invalid = |flag: &str, text: &str, form: &str| {
            Error::Settings(format!("invalid --backup-{flag} {text:?}: use {form}"))
        };
        let location = Location::open(&given.target)?;
        let guard = Guard::load(&config.data_dir, &location);
        Ok(Some(Settings {
            location: guard.protect(location),
            guard,
            target: given.target.clone(),
            schedule: Schedule::parse(&given.interval)
                .ok_or_else(|| invalid("interval", &given.interval, "a duration such as 6h or 1d"))?,
            log_schedule: match given.log_interval.as_str() {
                "0" | "0s" => None,
                text => Some(
                    Schedule::parse(text)
                        .ok_or_else(|| invalid("log-interval", text, "0, or a duration of at least 1s"))?,
                ),
            },
            log_hold_bytes: config::parse_size(&given.log_hold)
                .ok_or_else(|| invalid("log-hold", &given.log_hold, "a size such as 512MiB or 4GiB"))?,
            rate_limit: RateLimit::parse(&given.rate_limit)?,
            options: StoreOptions {
                member: config.name.clone(),
                name: None,
                recipients: Recipient::parse_list(&given.encrypt_to)?,
                policy: Some(Policy::parse(&given.retention, &given.keep)?),
            },
            encrypt_to: given.encrypt_to.clone(),
            key_file: given.key_file.clone(),
            prunes: given.prune,
            work_dir: match given.work_dir.as_str() {
                "" => config.data_dir.join("member"),
                dir => dir.into(),
            },
        }))
    }

    /// Reads the private keys with which the member can restore its own backups.
    ///
    /// # Errors
    /// If the backups are encrypted, and `--backup-key-file` is missing or invalid.
    pub fn identities(&self) -> Result<Vec<Identity>, Error> {
        let recipients = &self.options.recipients;
        match self.key_file.as_str() {
            "" if recipients.is_empty() => Ok(Vec::new()),
            "" => Err(Error::NoKey(
                recipients.iter().map(Recipient::to_string).collect(),
            )),
            path => Identity::read_file(path),
        }
    }
}
