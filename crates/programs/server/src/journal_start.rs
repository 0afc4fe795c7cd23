//! Opens the member of a journal, waiting for the database if necessary.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disk::Disk;
use journal_protocol::ErrorKind;
use logging::Log;
use member::{Error, Member};

use crate::clock::{Clock, unix_ms};

/// The pause between two attempts to reach the database.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often to repeat the warning while the database is unavailable.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Brings the cache in the data directory up to a point from which the log continues, and opens the member on it. Unless
/// `is_line_given`, this also sets the release line in `config` to the cluster's.
///
/// # Errors
///
/// Fails if waiting wouldn't help, as with a wrong password or a missing journal. Returns [`Error::Locked`] if another
/// process has the data directory.
pub fn open(
    disk: &Arc<dyn Disk>,
    config: &mut member::Config,
    settings: &config::Journal,
    is_line_given: bool,
    clock: Clock,
    log: &Log,
) -> Result<Member, Error> {
    let mut engine = journal::Postgres::new(settings).map_err(Error::Journal)?;
    let (mut warned_at, mut has_discarded_cache) = (None::<Instant>, false);
    loop {
        let opened = member::journal::prepare(disk, config, &mut engine, unix_ms(), log).and_then(|cache| {
            if let Err(error) = engine.upgrade_schema() {
                log.warn("cannot upgrade the journal's schema; the next member that starts will try again")
                    .error(&error)
                    .emit();
            }
            if !is_line_given {
                config.line = cache.release_line().unwrap_or_default();
            }
            let seed = RandomState::new().hash_one(());
            member::journal::open(disk, config, &cache, clock.now(), unix_ms(), seed, log)
        });
        match opened {
            Err(Error::Journal(error)) if error.kind != ErrorKind::Misconfigured => {
                logging::notify_systemd_status(&format!("waiting: {error}"), Some(3 * WARN_EVERY));
                if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                    warned_at = Some(Instant::now());
                    log.warn("waiting for the journal").error(&error).emit();
                }
                // Loading a damaged snapshot again is expensive, and only helps once a newer one has been stored.
                thread::sleep(if error.kind == ErrorKind::Damaged {
                    WARN_EVERY
                } else {
                    RETRY_PAUSE
                });
            }
            Err(Error::Io { path, source }) if aside::lacks_room(&source) => {
                let text = "waiting for room to load the journal's data without deleting the old data; free some \
                            space on this member's disk";
                logging::notify_systemd_status(text, Some(3 * WARN_EVERY));
                log.warn(text)
                    .text("path", path.display().to_string())
                    .error(&source)
                    .emit();
                thread::sleep(WARN_EVERY);
            }
            Err(Error::Damaged { reason, .. }) if !std::mem::replace(&mut has_discarded_cache, true) => {
                log.warn("the cached data file is damaged; replacing it")
                    .text("error", reason)
                    .emit();
            }
            other => return other,
        }
    }
}
