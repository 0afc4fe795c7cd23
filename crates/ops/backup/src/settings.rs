//! The `--backup-*` settings of a member.

use std::path::PathBuf;

use config::Config;

use crate::age::Recipient;
use crate::archive::StoreOptions;
use crate::error::Error;
use crate::location::Location;
use crate::retention::Policy;
use crate::schedule::Schedule;

/// The checked settings.
pub struct Settings {
    /// The target.
    pub location: Location,
    /// Its URL with all options, for another [`Location::open`].
    pub target: String,
    /// The periods of backups.
    pub schedule: Schedule,
    /// `None` without a log archive.
    pub log_schedule: Option<Schedule>,
    /// The size up to which WAL segments wait for the log archive.
    pub log_hold_bytes: u64,
    /// The options of each backup.
    pub options: StoreOptions,
    /// `--backup-encrypt-to`, as given.
    pub encrypt_to: String,
    /// Whether the member deletes expired files.
    pub prunes: bool,
    /// The directory for temporary files.
    pub work_dir: PathBuf,
}

impl Settings {
    /// `None` without `--backup-target`. A target that cannot be reached is no error.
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
        Ok(Some(Settings {
            location: Location::open(&given.target)?,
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
            options: StoreOptions {
                member: config.name.clone(),
                name: None,
                recipients: Recipient::parse_list(&given.encrypt_to)?,
                policy: Some(Policy::parse(&given.retention, &given.keep)?),
            },
            encrypt_to: given.encrypt_to.clone(),
            prunes: given.prune,
            work_dir: match given.work_dir.as_str() {
                "" => config.data_dir.join("member"),
                dir => dir.into(),
            },
        }))
    }
}
