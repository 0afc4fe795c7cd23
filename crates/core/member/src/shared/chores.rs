//! The one way in which a background job says that it fails. The server log, the metrics and `doctor` all take it from here.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Mutex;

use gocompat::log::{Log, LogLine};
use mutex::lock;

/// The background jobs whose last attempt has failed, with their errors.
#[derive(Default)]
pub struct Chores(Mutex<BTreeMap<&'static str, String>>);

impl Chores {
    /// Records a failed attempt, and logs it unless the previous one has failed too. `task` completes the sentence "The
    /// member has failed to ...". The job must be tried again, or its failure never ends.
    #[track_caller]
    pub fn failed(&self, task: &'static str, error: &dyn Display, log: &dyn Log) {
        if lock(&self.0).insert(task, error.to_string()).is_none() {
            log.log(LogLine::warn(format!("failed to {task}")).with("error", error.to_string()));
        }
    }

    /// Records a successful attempt.
    pub fn succeeded(&self, task: &'static str, log: &dyn Log) {
        if lock(&self.0).remove(task).is_some() {
            log.log(LogLine::info("a background job works again").with("task", task));
        }
    }

    /// Ends a failure without another attempt, because what the job was working on is gone.
    pub(crate) fn forget(&self, task: &'static str) {
        lock(&self.0).remove(task);
    }

    /// Records an attempt of either kind.
    #[track_caller]
    pub fn report<T>(&self, task: &'static str, result: &Result<T, impl Display>, log: &dyn Log) {
        match result {
            Ok(_) => self.succeeded(task, log),
            Err(error) => self.failed(task, error, log),
        }
    }

    /// The tasks that are failing, with their errors. Those may contain paths, so only root should see them.
    pub fn failing(&self) -> BTreeMap<&'static str, String> {
        lock(&self.0).clone()
    }
}
