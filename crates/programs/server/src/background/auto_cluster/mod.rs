//! Runs `--auto-cluster`: the sockets, files and threads around the state machines of the `auto-cluster` crate.
//!
//! A server without a WAL waits in the `lobby` until it may start, or until `mainstay recover` gives it data. Once
//! the member runs, `running` keeps the membership in line with the list. `record` is the little that has to survive a
//! restart, and `wire` carries the questions.
//!
//! A member that was removed but is still listed has to join again with an empty disk. It gets there by executing its
//! own program anew, which is the one certain way to release all of its files and threads.

mod helm_hook;
mod lobby;
mod record;
mod running;
mod start_checks;
mod wire;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use auto_cluster::List;
use config::{AutoCluster, Config};
use disk::Disk;
use logging::Log;
use recovery::Directories;

use crate::startup::bootstrap::StartError;
pub use helm_hook::HelmHook;
pub use lobby::Lobby;
pub use running::{Parts, Running};

/// Tells the process after [`restart`] that its member was removed. The value is the process ID, which `exec` keeps.
const REMOVED_VARIABLE: &str = "MAINSTAY_MEMBER_WAS_REMOVED";

/// Tells it that its data file is damaged, which a start might not notice. The value is the process ID and the damage.
const DAMAGED_VARIABLE: &str = "MAINSTAY_DATA_FILE_IS_DAMAGED";

/// The minimum time between two log lines about waiting, if the reason has changed and if it hasn't.
const REPORT_PAUSE: Duration = Duration::from_secs(2);
const REPEAT_PAUSE: Duration = Duration::from_secs(60);

/// Gets the data directory ready, before anything else looks at it. This finishes a change of files that a crash has
/// interrupted, and sets the files of a removed member aside. If the disk is too full for that, it waits.
///
/// # Errors
/// If the files cannot be moved. Nothing is lost, and the next start tries again.
pub fn prepare(config: &Config, disk: &Arc<dyn Disk>, log: &Log) -> Result<(), StartError> {
    let dirs = directories(config, disk);
    let run = || {
        if !dirs.is_committed_as(aside::Reason::Removed)? {
            if std::env::var(REMOVED_VARIABLE) != Ok(std::process::id().to_string()) {
                return Ok(());
            }
            dirs.prepare()?;
            dirs.stage_join()?;
            dirs.commit(aside::Reason::Removed, crate::clock::unix_ms())?;
        }
        let old: Vec<_> = dirs
            .finish()?
            .iter()
            .map(|dir| dir.display().to_string())
            .collect();
        log.warn("this member was removed from the cluster, so it has set its data aside to join again")
            .list("old-data", old)
            .emit();
        Ok(())
    };
    let mut reasons = Reasons::new();
    loop {
        match run() {
            Err(recovery::Error::Io(path, error)) if aside::lacks_room(&error) => {
                let text =
                    "waiting for room to set this member's old data aside; free some space on its disk";
                logging::notify_systemd_status(text, Some(REPEAT_PAUSE));
                std::thread::sleep(REPORT_PAUSE);
                reasons.report(text, &format!("{}: {error}", path.display()), log);
            }
            done => return done.map_err(|error| StartError::Settings(error.to_string())),
        }
    }
}

/// Whether the list currently has this member.
pub fn is_listed(name: &str, settings: &AutoCluster) -> bool {
    read_list(settings)
        .as_ref()
        .unwrap_or(&settings.list)
        .contains_key(name)
}

/// Why the process starts again.
pub enum Restart {
    /// The member was removed, and the next process has to set its data aside.
    Removed,
    /// The address or the data directory of a server without data has changed.
    Changed,
    /// The data file has this damage, and the next process has to repair it.
    Damaged(String),
}

/// The damage because of which this process has started again.
pub fn inherited_damage() -> Option<String> {
    let value = std::env::var(DAMAGED_VARIABLE).ok()?;
    value
        .strip_prefix(&format!("{} ", std::process::id()))
        .map(str::to_owned)
}

/// Replaces this process with a new one that has the same settings. Returns only if that fails.
pub fn restart(why: Restart, log: &Log) -> ExitCode {
    log.flush();
    let mut args = std::env::args_os();
    // The link in /proc still works after a package upgrade has replaced the file, but `ps` would show it as "exe".
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(args.next().unwrap_or_default()).args(args);
    command.env_remove(REMOVED_VARIABLE).env_remove(DAMAGED_VARIABLE);
    match why {
        Restart::Removed => command.env(REMOVED_VARIABLE, std::process::id().to_string()),
        Restart::Changed => &mut command,
        Restart::Damaged(damage) => command.env(DAMAGED_VARIABLE, format!("{} {damage}", std::process::id())),
    };
    log.fatal("cannot restart this process")
        .error(command.exec())
        .emit();
    ExitCode::FAILURE
}

pub fn directories(config: &Config, disk: &Arc<dyn Disk>) -> Directories {
    Directories {
        disk: disk.clone(),
        data: config.data_dir.clone(),
        wal: config.wal_dir.clone(),
    }
}

fn read_list(settings: &AutoCluster) -> Result<List, String> {
    match settings.file.as_str() {
        "" => Ok(settings.list.clone()),
        path => AutoCluster::parse_list(&std::fs::read_to_string(path).map_err(|error| error.to_string())?),
    }
}

/// Follows the changes of `--auto-cluster-file`.
struct ListWatcher {
    settings: AutoCluster,
    list: List,
    /// What the previous look found.
    last: Result<List, String>,
}

impl ListWatcher {
    fn new(settings: &AutoCluster) -> ListWatcher {
        ListWatcher {
            settings: settings.clone(),
            list: settings.list.clone(),
            last: Ok(settings.list.clone()),
        }
    }

    /// Returns the current list. A change only counts when two looks in a row have found it, because a file that is
    /// half written would look like a shorter list. An invalid file leaves the previous list in force.
    fn poll(&mut self, chores: &member::Chores, log: &Log) -> List {
        let found = read_list(&self.settings);
        let result = found.as_ref().map_err(|error| config::without_credentials(error));
        chores.report("take a new list from --auto-cluster-file", &result, log);
        if let Ok(list) = &found
            && found == self.last
            && *list != self.list
        {
            self.list = list.clone();
            log.info("the list of members has changed")
                .list("members", list.keys().cloned().collect::<Vec<_>>())
                .emit();
        }
        self.last = found;
        self.list.clone()
    }
}

/// Logs why we are waiting, without repeating it too often.
pub struct Reasons {
    last: String,
    at: Instant,
}

impl Reasons {
    pub fn new() -> Reasons {
        Reasons {
            last: String::new(),
            at: Instant::now(),
        }
    }

    /// Call this when there is nothing to wait for. A wait that ends within [`REPORT_PAUSE`] is never logged.
    fn clear(&mut self) {
        *self = Reasons::new();
    }

    pub fn report(&mut self, text: &str, reason: &str, log: &Log) {
        let pause = if reason == self.last {
            REPEAT_PAUSE
        } else {
            REPORT_PAUSE
        };
        if self.at.elapsed() >= pause {
            log.warn(text).text("reason", reason).emit();
            (self.last, self.at) = (reason.to_owned(), Instant::now());
        }
    }
}
