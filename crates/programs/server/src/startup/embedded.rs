//! Runs a server inside another program, for the `mainstay-server` crate. Unlike `run`, it leaves process-wide state
//! such as signal handlers, resource limits and the allocator alone.

use std::path::Path;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use config::{Loaded, Sources};
use disk::RealDisk;
use logging::Log;
use member::Fatal;
use mutex::lock;
use signal_hook::consts::SIGTERM;

use crate::driver::Event;
use crate::startup::run::write_notices;
use crate::startup::server::Server;

/// How long in-flight requests get to finish at shutdown. We keep it short because waiting may be futile: the thread
/// that is stopping the server may also be the one that runs its clients, which then can't close their connections.
const DRAIN_MAX: Duration = Duration::from_millis(100);
/// How long startup waits for a locked data file. The lock can outlive a stopped member for a moment, because a child
/// process of the host program shares the host's file locks until it calls `exec`.
const LOCKED_MAX: Duration = Duration::from_secs(2);
/// How long we wait, after the server has stopped, for background jobs such as a backup to close the files.
const RELEASE_MAX: Duration = Duration::from_secs(60);
const POLL_PAUSE: Duration = Duration::from_millis(5);

/// A running server, with a thread that handles its events. Dropping it stops the server.
#[derive(Debug)]
pub struct Embedded {
    events: Sender<Event>,
    progress: Arc<Progress>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Embedded {
    /// Starts a server with these flags, and returns when its listeners and files are open.
    ///
    /// # Errors
    /// The reason why the server does not start.
    pub fn start(args: &[String]) -> Result<Embedded, String> {
        let sources = Sources {
            args,
            env: &[],
            read_file: &|path| std::fs::read_to_string(path),
            default_host: &doctor_host::default_host,
        };
        let mut notices = Vec::new();
        let Loaded::Run(config) = config::load(&sources, &mut notices).map_err(|error| error.to_string())?
        else {
            return Err("--help and --version start no member".to_owned());
        };
        let data_dir = config.data_dir.clone();
        if !wait_until(LOCKED_MAX, || is_unlocked(&data_dir)) {
            return Err(format!(
                "{} is in use; stop the other member first",
                data_dir.display()
            ));
        }
        let log = Log::start(&config.log)?;
        write_notices(&log, &notices);
        let (events, receiver) = channel();
        let (opened, is_open) = channel();
        let progress = Arc::new(Progress::default());
        let sender = events.clone();
        let reported = progress.clone();
        // Start the server on a new thread. Startup makes blocking calls into its own async runtimes, and tokio forbids
        // those if the calling thread is already inside a runtime.
        let run = move || {
            let started = Server::start(*config, log.clone(), RealDisk::shared(), sender, receiver);
            let result = started.map_err(|error| error.to_string()).and_then(|server| {
                let _ = opened.send(());
                let served = serve(&server, &reported, &log);
                served.and(release(server, &data_dir))
            });
            reported.set(result.clone().and(Err("the member has stopped".to_owned())));
            log.flush();
            result
        };
        // Starting may decode a deeply nested transaction, which needs a large stack.
        let thread = thread::Builder::new()
            .name("embedded".into())
            .stack_size(state_machine::APPLY_STACK_BYTES);
        let thread = Some(
            thread
                .spawn(run)
                .map_err(|error| format!("cannot start a thread: {error}"))?,
        );
        let mut embedded = Embedded {
            events,
            progress,
            thread,
        };
        if is_open.recv().is_err() {
            embedded.stop()?;
        }
        Ok(embedded)
    }

    /// Waits until the server accepts all requests.
    ///
    /// # Errors
    /// If the server has ended, or `timeout` has passed.
    pub fn wait_until_ready(&self, timeout: Duration) -> Result<(), String> {
        let Progress { outcome, changed } = &*self.progress;
        let waited = changed.wait_timeout_while(lock(outcome), timeout, |outcome| outcome.is_none());
        let (outcome, _) = waited.unwrap_or_else(PoisonError::into_inner);
        outcome.clone().unwrap_or_else(|| {
            Err(format!(
                "the member is not ready after {timeout:?}; most members of its cluster must run"
            ))
        })
    }

    /// Stops the server, and waits until its listeners and files are closed.
    ///
    /// # Errors
    /// The reason why the server has failed, now or earlier.
    pub fn stop(&mut self) -> Result<(), String> {
        let _ = self.events.send(Event::Signal(SIGTERM));
        let joined = self.thread.take().map_or(Ok(Ok(())), JoinHandle::join);
        joined.unwrap_or_else(|_| Err("the member has panicked; please report this".to_owned()))
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        let _ = self.stop();
    }
}

/// Tracks whether the server has started. `outcome` is `None` during startup, `Ok` once the server is ready, and `Err`
/// with the reason once it has ended.
#[derive(Debug, Default)]
struct Progress {
    outcome: Mutex<Option<Result<(), String>>>,
    changed: Condvar,
}

impl Progress {
    fn set(&self, outcome: Result<(), String>) {
        *lock(&self.outcome) = Some(outcome);
        self.changed.notify_all();
    }
}

fn serve(server: &Server, progress: &Progress, log: &Log) -> Result<(), String> {
    let failed = |fatal: Fatal| {
        let text = format!("the member has failed: {}: {}", fatal.what, fatal.reason);
        log.error(&text).emit();
        text
    };
    loop {
        match server.next_event() {
            Event::Ready => {
                server.accept_clients();
                progress.set(Ok(()));
            }
            Event::Readable => server.accept_clients(),
            Event::Signal(_) => return server.stop(DRAIN_MAX).map_err(failed),
            Event::Fatal(fatal) => return Err(failed(fatal)),
            Event::Removed => server.dismiss_clients(),
            Event::Stopped => return Ok(()),
            Event::Drained | Event::Damaged | Event::MayRepair => {}
        }
    }
}

/// Ends the server's threads and waits until its files are closed. A standalone server leaves this to the process exit.
fn release(server: Server, data_dir: &Path) -> Result<(), String> {
    let driver = server.close();
    match wait_until(RELEASE_MAX, || {
        driver.strong_count() == 0 && is_unlocked(data_dir)
    }) {
        true => Ok(()),
        false => Err(format!(
            "the member has stopped, but {} is still in use",
            data_dir.display()
        )),
    }
}

fn is_unlocked(data_dir: &Path) -> bool {
    !matches!(
        member::release_line(&RealDisk::shared(), data_dir),
        Err(member::Error::Locked { .. })
    )
}

/// Polls `holds` until it returns true. Returns false if `timeout` passes first.
fn wait_until(timeout: Duration, holds: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !holds() {
        if start.elapsed() >= timeout {
            return false;
        }
        thread::sleep(POLL_PAUSE);
    }
    true
}
