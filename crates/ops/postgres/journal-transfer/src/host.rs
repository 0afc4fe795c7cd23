//! What this crate needs from the program that runs it.

use std::fs::File;
use std::path::Path;

use crate::error::HostError;

/// A file that only counts as written once it is complete.
pub trait Output {
    /// The open file, and its name for messages.
    fn file(&mut self) -> (&mut File, &Path);

    /// Makes the file durable under its final name.
    fn finish(self: Box<Self>) -> Result<(), HostError>;
}

/// The program that talks to the operator.
pub trait Host {
    /// Tells the operator something at once.
    fn note(&self, text: &str);

    /// Begins to show the progress of a task, until the returned callback is dropped. The callback takes the bytes that
    /// are done, and the total bytes, or 0 if the total is unknown.
    fn progress(&self, task: &'static str) -> Box<dyn FnMut(u64, u64)>;

    /// Opens a file for a snapshot. It must refuse to replace a file.
    fn create_file(&self, path: &Path) -> Result<Box<dyn Output>, HostError>;
}

/// Adds up the parts of a task for [`Host::progress`].
pub(crate) struct Progress {
    show: Box<dyn FnMut(u64, u64)>,
    done: u64,
    pub(crate) total: u64,
}

impl Progress {
    pub(crate) fn new(host: &dyn Host, task: &'static str, total: u64) -> Progress {
        Progress {
            show: host.progress(task),
            done: 0,
            total,
        }
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.done += bytes;
        (self.show)(self.done, self.total);
    }
}
