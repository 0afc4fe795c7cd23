//! Follows `--limits-file`, and keeps the figures that people see of the limits up to date.
//!
//! The data directory has a copy of the last valid file. A bad edit would otherwise go unnoticed until the next restart,
//! and then either stop the member or lift all limits.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use disk::{Disk, Open};
use gocompat::log::{Log, LogLine};
use limits::{Mode, Row, Rules};
use mvcc::ViewSource;

use crate::config::Config;
use crate::error::Error;
use crate::shared::{LimitsReport, Shared};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Each report is followed by a pause of this length for every prefix that it has measured.
const PAUSE_PER_PREFIX: Duration = Duration::from_millis(2);
/// The least time between two log lines about refused writes.
const LOG_EVERY: Duration = Duration::from_secs(60);
/// How many prefixes we log each time.
const LOGGED_ROWS_MAX: usize = 3;

/// What the background job remembers from one run to the next.
#[derive(Default)]
pub(crate) struct LimitsFile {
    /// What the previous look has found.
    last: Option<Result<Vec<u8>, String>>,
    /// The content that we have last accepted or rejected.
    judged: Option<Result<Vec<u8>, String>>,
    /// The content that is in force, until we have managed to save a copy of it.
    unsaved: Option<Vec<u8>>,
    report_at: Instant,
    log_at: Instant,
}

/// Puts the limits in force that a member starts with.
pub(crate) fn load(disk: &dyn Disk, config: &Config, shared: &Shared) -> Result<(), Error> {
    let Some(path) = &config.limits_file else {
        return Ok(());
    };
    let rules = match parse(&read(disk, path)) {
        Ok(rules) => rules,
        // Fall back to our copy. If that fails too, report what is wrong with the operator's file.
        Err(problem) => parse(&read(disk, &copy_path(config)))
            .map_err(|_| Error::Refused(format!("cannot use --limits-file {}: {problem}", path.display())))?,
    };
    shared.limits.set_rules(rules);
    Ok(())
}

impl LimitsFile {
    /// Call this about once a second. It may wait for the disk.
    pub(crate) fn refresh(
        &mut self,
        disk: &dyn Disk,
        config: &Config,
        shared: &Shared,
        views: &ViewSource,
        now: Instant,
        log: &dyn Log,
    ) {
        let mut report = LimitsReport::clone(&shared.limits_report.load());
        if let Some(path) = &config.limits_file {
            // A change only counts once two looks have found it, because a half-written file might be valid.
            let found = Some(read(disk, path));
            let is_stable = found == self.last;
            self.last = found;
            if is_stable && self.last != self.judged {
                self.judged.clone_from(&self.last);
                let adopted = self
                    .adopt(disk, config, shared, log)
                    .map_err(|problem| format!("{}: {problem}", path.display()));
                shared
                    .chores
                    .report("take new limits from --limits-file", &adopted, log);
                report.problem = adopted.err();
                self.report_at = now;
            }
        }
        if let Some(content) = &self.unsaved {
            let saved = replace(disk, &copy_path(config), content);
            shared.chores.report("keep a copy of --limits-file", &saved, log);
            if saved.is_ok() {
                self.unsaved = None;
            }
        }
        if now >= self.report_at {
            let (rows, measured) = shared.limits.report(&views.load(), now);
            report.rows = rows.into();
            self.report_at = now + PAUSE_PER_PREFIX * measured as u32;
            self.log_refusals(&report.rows, now, log);
        }
        shared.limits_report.store(Arc::new(report));
    }

    /// Puts the content in `self.judged` in force if it is valid, and notes whether it has to be saved.
    fn adopt(
        &mut self,
        disk: &dyn Disk,
        config: &Config,
        shared: &Shared,
        log: &dyn Log,
    ) -> Result<(), String> {
        let found = self.judged.as_ref().expect("the file has been read");
        let rules = parse(found)?;
        if rules.summary() != shared.limits.rules().summary() {
            log.log(LogLine::info("the limits have changed").with("limits", rules.summary()));
            shared.limits.set_rules(rules);
        }
        if self.unsaved.is_some() || read(disk, &copy_path(config)) != *found {
            self.unsaved = found.clone().ok();
        }
        Ok(())
    }

    fn log_refusals(&mut self, rows: &[Row], now: Instant, log: &dyn Log) {
        let is_new = |row: &&Row| {
            row.refused_seconds_ago
                .is_some_and(|ago| ago < LOG_EVERY.as_secs())
        };
        if now < self.log_at {
            return;
        }
        for row in rows.iter().filter(is_new).take(LOGGED_ROWS_MAX) {
            self.log_at = now + LOG_EVERY;
            let line = LogLine::warn(match row.mode {
                Mode::Warn => "writes are exceeding a limit that only warns",
                Mode::Enforce | Mode::Reserve => "refusing writes because of a limit",
            });
            let line = line
                .with("prefix", row.prefix.clone())
                .with("client", row.refused_client.clone());
            log.log(line.with("count", row.refusals));
        }
    }
}

fn copy_path(config: &Config) -> PathBuf {
    config.member_dir().join("limits")
}

fn parse(found: &Result<Vec<u8>, String>) -> Result<Rules, String> {
    Rules::parse(found.as_ref()?).map_err(|error| error.to_string())
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, String> {
    let read = || {
        let file = disk.open(path, Open::Read)?;
        let len = file.len()?;
        if len > FILE_BYTES_MAX {
            return Err(io::Error::other("it is larger than 1 MiB"));
        }
        let mut content = vec![0; len as usize];
        let len = file.read_at(&mut content, 0)?;
        content.truncate(len);
        Ok(content)
    };
    read().map_err(|error: io::Error| error.to_string())
}

fn replace(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let file = disk.open(&temporary, Open::Truncate)?;
    file.write_at(content, 0)?;
    file.sync_all()?;
    disk.rename(&temporary, path)?;
    disk::sync_parent(disk, path)
}
