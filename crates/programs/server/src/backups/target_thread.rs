//! Threads that use the target, and survive a panic of `object_store`.
//!
//! That library panics on a malformed token or URL, also on one that a credential service has sent. A panic ends the
//! process, and the same cause would end all members. So a hook parks the thread forever, before the panic takes effect, and
//! starts another one. A thread holds no lock or page of the member while it uses the target. It may hold locks of the
//! library, so each thread opens the target for itself.

use std::cell::Cell;
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{io, panic, thread};

use backup::{Archive, Error, Location};
use mutex::lock;

use super::Common;

/// The name of the thread that uploads the log archive.
pub(super) const LOG_THREAD: &str = "backup-log";
/// The pause before each restart. There are few, because a parked thread keeps its memory and its descriptors.
const PAUSES_SECONDS: &[u64] = &[1, 60, 600, 3600, 6 * 3600];

type Work = dyn Fn(&Common, &Archive) + Send + Sync;

#[derive(Clone)]
struct Task {
    common: Arc<Common>,
    name: &'static str,
    work: Arc<Work>,
    pauses_seconds: &'static [u64],
}

thread_local! {
    static TASK: Cell<Option<Task>> = const { Cell::new(None) };
    static MAY_RESTART: Cell<bool> = const { Cell::new(true) };
}

pub(super) fn start(
    common: Arc<Common>,
    name: &'static str,
    work: impl Fn(&Common, &Archive) + Send + Sync + 'static,
) -> io::Result<()> {
    static HOOK: Once = Once::new();
    if common.settings.location.is_bucket() {
        HOOK.call_once(set_hook);
    }
    let task = Task {
        common,
        name,
        work: Arc::new(work),
        pauses_seconds: PAUSES_SECONDS,
    };
    task.spawn()
}

/// Runs a step in which a panic of the library stops the work of this thread until the member restarts.
pub(super) fn without_restart<T>(step: impl FnOnce() -> T) -> T {
    MAY_RESTART.set(false);
    let result = step();
    MAY_RESTART.set(true);
    result
}

fn set_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let is_of_library = panic
            .location()
            .is_some_and(|at| at.file().contains("object_store"));
        let Some(task) = is_of_library.then(|| TASK.take()).flatten() else {
            return previous(panic);
        };
        task.restart();
        loop {
            thread::park();
        }
    }));
}

impl Task {
    fn spawn(self) -> io::Result<()> {
        let archive = Archive {
            location: Location::open(&self.common.settings.target).map_err(io::Error::other)?,
            cluster_id: self.common.source.shared.cluster_id,
        };
        // A fingerprint may have to decode a nested txn.
        let thread = thread::Builder::new().stack_size(state_machine::APPLY_STACK_BYTES);
        thread.name(self.name.to_owned()).spawn(move || {
            TASK.set(Some(self.clone()));
            (self.work)(&self.common, &archive);
        })?;
        Ok(())
    }

    fn restart(mut self) {
        let text = "a token or URL for the bucket is malformed; check the variables and token files of the cloud for line \
                    breaks and missing schemes";
        let (common, error) = (self.common.clone(), Error::Settings(text.to_owned()));
        let mut status = lock(&common.status);
        match self.name {
            LOG_THREAD => status.log_failed(&error),
            _ => status.failed(&error),
        }
        drop(status);
        let line = || common.log.error("backup failed");
        let give_up = |reason: String| line().error(format!("{reason}; then restart this member")).emit();
        let Some(seconds) = self
            .pauses_seconds
            .split_off_first()
            .filter(|_| MAY_RESTART.get())
        else {
            return give_up(error.to_string());
        };
        let pause = Duration::from_secs(*seconds);
        line().error(error).span("retry-in", pause).emit();
        thread::sleep(pause);
        if let Err(error) = self.spawn() {
            give_up(format!("{error}; correct that"));
        }
    }
}
