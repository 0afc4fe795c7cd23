//! Opens the member of a journal, waiting for the database if necessary.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use client::page::WAITING_FOR_JOURNAL;
use disk::Disk;
use gocompat::log::LogLine;
use journal_protocol::{ErrorKind, retry_pause};
use logging::Log;
use member::{Error, Member, Shared};
use mutex::lock;

use crate::clock::{Clock, unix_ms};
use crate::startup::bootstrap::{Gauge, Waiter};

/// How often to repeat the warning while the database is unavailable.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// Most starts take less than this, and their first clients shouldn't be turned away.
const USUAL_START: Duration = Duration::from_millis(500);

/// What a starting member tells those who ask, until it accepts clients.
pub struct Starting {
    began: Instant,
    /// Why the member isn't open yet.
    problem: Mutex<String>,
    member: OnceLock<Arc<Shared>>,
}

impl Starting {
    pub fn now() -> Arc<Starting> {
        Arc::new(Starting {
            began: Instant::now(),
            problem: Mutex::new("it is connecting to PostgreSQL, or checking its cache".to_owned()),
            member: OnceLock::new(),
        })
    }
}

impl Waiter for Starting {
    /// Anybody may ask, so we leave out addresses and the names that errors quote.
    fn reason(&self) -> String {
        let problem = match self.member.get().and_then(|shared| shared.journal.as_ref()) {
            Some(journal) => why_not_ready(&journal.status()),
            None => lock(&self.problem).clone(),
        };
        let is_private = |word: &str| {
            let has_port = word
                .split(':')
                .skip(1)
                .any(|rest| rest.starts_with(|it: char| it.is_ascii_digit()));
            has_port || word.contains(['"', '/'])
        };
        let words = problem.split(' ').map(|word| match word {
            _ if !is_private(word) => word,
            _ if word.starts_with('(') => "(***",
            _ => "***",
        });
        Vec::from_iter(words).join(" ")
    }

    fn kind(&self) -> (&'static str, Gauge) {
        let help = "Whether the journal has confirmed a round in the last three seconds, and accepts writes.";
        (
            WAITING_FOR_JOURNAL,
            Gauge {
                name: "mainstay_journal_connected",
                help,
                value: 0,
            },
        )
    }

    fn delay(&self) -> Duration {
        USUAL_START.saturating_sub(self.began.elapsed())
    }
}

/// Passes log lines on, and makes each the answer to what the member is doing, in place of an earlier problem.
struct Progress<'a> {
    starting: &'a Starting,
    log: &'a Log,
}

impl gocompat::log::Log for Progress<'_> {
    fn log(&self, line: LogLine) {
        *lock(&self.starting.problem) = line.msg.to_string();
        gocompat::log::Log::log(self.log, line);
    }
}

/// Explains what is keeping an open member from becoming ready.
pub fn why_not_ready(status: &member::journal::Status) -> String {
    let problem = status.problem.as_ref().or(status.write_problem.as_ref());
    problem
        .map_or("it is replaying the journal", String::as_str)
        .to_owned()
}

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
    starting: &Starting,
    clock: Clock,
    log: &Log,
) -> Result<Member, Error> {
    let mut engine = journal::Postgres::new(settings).map_err(Error::Journal)?;
    let mut warned_at = None::<Instant>;
    let mut has_discarded_cache = false;
    loop {
        let opened =
            member::journal::prepare(disk, config, &mut engine, unix_ms(), &Progress { starting, log })
                .and_then(|cache| {
                    if let Err(error) = engine.upgrade_schema() {
                        log.warn(
                            "cannot upgrade the journal's schema; the next member that starts will try again",
                        )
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
                *lock(&starting.problem) = error.to_string();
                logging::notify_systemd_status(&format!("waiting: {error}"), Some(3 * WARN_EVERY));
                if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                    warned_at = Some(Instant::now());
                    log.warn("waiting for the journal").error(&error).emit();
                }
                thread::sleep(match error.kind {
                    // Loading a damaged snapshot again is expensive, and only helps once a newer one has been stored.
                    ErrorKind::Damaged => WARN_EVERY,
                    // A new connection may lead to a newer primary, but each attempt reads the whole data file.
                    ErrorKind::LacksWrites => {
                        config.is_stranger_to_journal = true;
                        engine = journal::Postgres::new(settings).map_err(Error::Journal)?;
                        starting.began.elapsed().min(2 * WARN_EVERY)
                    }
                    _ => retry_pause(starting.began.elapsed()),
                });
            }
            Err(Error::Io { path, source }) if aside::lacks_room(&source) => {
                let text = "waiting for room to load the journal's data without deleting the old data; free some \
                            space on this member's disk";
                *lock(&starting.problem) = text.to_owned();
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
            other => return other.inspect(|member| drop(starting.member.set(member.shared.clone()))),
        }
    }
}
