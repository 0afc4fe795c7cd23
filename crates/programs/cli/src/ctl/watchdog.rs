//! The process between `mainstay lock` and its command, which stops the command if the supervisor can't.
//!
//! ```text
//! supervisor ──▶ watchdog ──▶ command ──▶ its descendants
//! ```
//!
//! No process can react to SIGKILL or SIGSTOP, so the supervisor keeps telling the watchdog over a socket how long the
//! lock will last. When that time runs out or the socket closes, the watchdog stops all its descendants, including the
//! orphans that it has adopted. It has a session of its own, out of reach of signals to the supervisor's process group.
//! The command stays in that group, so it keeps the terminal and gets Ctrl-C.
//!
//! The watchdog exits when it has no children left, which proves to the supervisor that all of the command has ended.
//!
//! The socket carries these messages in this order, with big-endian numbers and times in milliseconds:
//!
//! ```text
//! to the watchdog    u32    the length of the command
//!                    bytes  the command and its arguments, separated by NUL
//!                    u64    the margin: how long before the lock's end the command gets SIGTERM
//!                    u64    the lock's remaining time or `DISMISSED`, repeatedly
//! to the supervisor  u8     `STARTED`
//!                    i32    the command's raw exit status
//! ```

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command as Process, ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::process::{
    Pid, Signal, WaitId, WaitOptions, getpid, getppid, set_child_subreaper, set_parent_process_death_signal,
    setsid, test_kill_process_group, wait,
};
use signal_hook::consts::{FORBIDDEN, SIGBUS};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::process_tree::{self, Spared};
use crate::text::of_system;

/// The hidden subcommand that runs the watchdog, and through which the watchdog starts the user's command.
pub const LAUNCH: &str = "run-supervised";

pub(super) const STILL_RUNNING: &str =
    "Warning: the command is still running, probably because it belongs to another user.";

/// Tells the supervisor that the command's process exists.
const STARTED: u8 = 0;
/// Sent in place of the lock's remaining time, to make the watchdog exit.
const DISMISSED: u64 = u64::MAX;
/// How long before the lock's end we send SIGKILL, since finding and killing processes takes time too.
const KILL_AHEAD: Duration = Duration::from_millis(100);
/// The time between SIGTERM and SIGKILL after the supervisor has died. It lets `sudo` and the like pass the signal on.
const ORPHAN_GRACE: Duration = Duration::from_millis(100);
/// How often we search for descendants that keep escaping.
const SEARCHES_MAX: usize = 1000;
/// The number of the last real-time signal.
const SIGNAL_MAX: i32 = 64;
/// How long the supervisor waits for a dismissed watchdog to exit.
const DISMISSAL_PATIENCE: Duration = Duration::from_secs(1);
/// The exit codes that shells use for a command that can't be run, and for one that doesn't exist.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// The supervisor's handle for its watchdog. Dropping it kills the command.
pub(super) struct Watchdog {
    pub(super) pid: Pid,
    socket: UnixStream,
    reaper: Reaper,
}

impl Watchdog {
    /// Starts `command` under a lock that lasts until `end`. The command gets SIGTERM `margin` before the lock ends.
    /// `configure` sets its environment.
    pub(super) async fn start(
        command: &[String],
        end: &watch::Receiver<Instant>,
        margin: Duration,
        configure: impl FnOnce(&mut Process),
    ) -> io::Result<Watchdog> {
        // If the watchdog is killed, the command's processes pass to us.
        set_child_subreaper(Some(getpid()))?;
        // A socket with an abstract name needs no file, and no descriptor that the command would inherit.
        let name = format!("watchdog-{:x}", fastrand::u128(..));
        let listener = UnixListener::bind(format!("\0{name}"))?;
        let mut process = own_program("watch", &name);
        configure(&mut process);
        let pid = Pid::from_child(&process.spawn()?);
        let reaper = Reaper::start(pid)?;
        let mut socket = loop {
            let (socket, _) = tokio::select! {
                accepted = listener.accept() => accepted?,
                _ = reaper.status() => return Err(io::Error::other("the watchdog for the command has failed to start")),
            };
            // Any process can connect to an abstract socket, so make sure that this is our watchdog.
            if socket.peer_cred()?.pid() == Some(Pid::as_raw(Some(pid))) {
                break socket;
            }
        };
        // If the command were among the watchdog's arguments, `pkill -f COMMAND` would kill it along with us.
        let command = command.join("\0");
        socket.write_u32(command.len() as u32).await?;
        socket.write_all(command.as_bytes()).await?;
        socket.write_u64(margin.as_millis() as u64).await?;
        let mut watchdog = Watchdog { pid, socket, reaper };
        watchdog.set_end(*end.borrow());
        // Wait until the command's process exists, so that an attempt to stop it finds it.
        watchdog.socket.read_u8().await?;
        Ok(watchdog)
    }

    fn set_end(&self, end: Instant) {
        self.send(end.saturating_duration_since(Instant::now()).as_millis() as u64);
    }

    fn send(&self, message: u64) {
        // This only fails if the watchdog is dead or frozen, and we then stop the command ourselves.
        let _ = self.socket.try_write(&message.to_be_bytes());
    }

    /// Passes on each change of the lock's `end`. Never returns.
    pub(super) async fn feed<T>(&self, mut end: watch::Receiver<Instant>) -> T {
        while end.changed().await.is_ok() {
            self.set_end(*end.borrow());
        }
        std::future::pending().await
    }

    /// Waits for the command's exit status. If the watchdog dies instead, the kernel kills the command.
    pub(super) async fn status(&self) -> ExitStatus {
        let mut raw = [0; 4];
        while self.socket.readable().await.is_ok() {
            match self.socket.try_read(&mut raw) {
                Ok(4) => return ExitStatus::from_raw(i32::from_be_bytes(raw)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => break,
            }
        }
        ExitStatus::from_raw(Signal::KILL.as_raw())
    }

    /// Has the watchdog stop the command within `grace`, and waits no longer than that.
    pub(super) async fn stop(self, grace: Duration) {
        self.set_end(Instant::now() + grace);
        self.exits_within(grace).await;
    }

    /// Has the watchdog exit, and leave any remaining processes alone.
    pub(super) async fn dismiss(self) {
        self.send(DISMISSED);
        self.exits_within(DISMISSAL_PATIENCE).await;
    }

    pub(super) async fn exits_within(&self, patience: Duration) -> bool {
        timeout(patience, self.reaper.status()).await.is_ok()
    }
}

/// This program under another name, so that `killall mainstay` doesn't kill the watchdog along with the supervisor.
fn own_program(role: &str, argument: &str) -> Process {
    let mut process = Process::new("/proc/self/exe");
    process.arg0("watchdog").args([LAUNCH, role, argument]);
    process
}

/// A thread that reaps all our children, and remembers the exit status of one.
struct Reaper(watch::Receiver<Option<ExitStatus>>);

impl Reaper {
    fn start(child: Pid) -> io::Result<Reaper> {
        let (tell, told) = watch::channel(None);
        std::thread::Builder::new().name("reaper".into()).spawn(move || {
            // `wait` fails once we have no children left. Dropping `tell` then wakes up `until_childless`.
            while let Ok(Some((pid, status))) = retry_on_intr(|| wait(WaitOptions::empty())) {
                // A later orphan may reuse the child's process ID.
                if pid == child && tell.borrow().is_none() {
                    tell.send_replace(Some(ExitStatus::from_raw(status.as_raw())));
                }
            }
        })?;
        Ok(Reaper(told))
    }

    async fn status(&self) -> Option<ExitStatus> {
        *self.0.clone().wait_for(Option::is_some).await.ok()?
    }

    async fn until_childless(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

/// Runs `run-supervised watch SOCKET` or `run-supervised exec PARENT COMMAND...`.
pub fn launch(args: &[String]) -> ExitCode {
    let [role, argument, command @ ..] = args else {
        return ExitCode::FAILURE;
    };
    let result = match (role.as_str(), command) {
        ("watch", []) => (tokio::runtime::Builder::new_current_thread().enable_all().build())
            .and_then(|runtime| runtime.block_on(keep_watch(argument))),
        ("exec", [program, args @ ..]) => Err(exec(argument, program, args)),
        _ => return ExitCode::FAILURE,
    };
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    let name = match command.first() {
        Some(program) => format!("{program:?}"),
        None => "the command".to_owned(),
    };
    note!("Error: can't run {name}: {}", of_system(&error));
    match error.kind() {
        io::ErrorKind::NotFound => ExitCode::from(EXIT_NOT_FOUND),
        _ => ExitCode::from(EXIT_CANNOT_RUN),
    }
}

/// The watchdog's life: it starts the command, and follows the orders from the socket `name` until they cease.
async fn keep_watch(name: &str) -> io::Result<()> {
    let (mut orders, mut reports) = UnixStream::connect(format!("\0{name}")).await?.into_split();
    let mut command = vec![0; orders.read_u32().await? as usize];
    orders.read_exact(&mut command).await?;
    let after = |ms| Instant::now() + Duration::from_millis(ms);
    let margin = Duration::from_millis(orders.read_u64().await?);
    let mut end = after(orders.read_u64().await?);
    if end <= Instant::now() + margin {
        return Err(io::ErrorKind::TimedOut.into());
    }
    set_child_subreaper(Some(getpid()))?;
    let child = own_program("exec", &std::process::id().to_string())
        .args(String::from_utf8_lossy(&command).split('\0'))
        .spawn()?;
    // This comes after the start of the child, which has to inherit any signals that were ignored, as by nohup.
    survive_signals();
    let reaper = Reaper::start(Pid::from_child(&child))?;
    setsid()?;
    let mut ended = tokio::spawn(async move {
        // A write only fails if the supervisor has died, which the loop below deals with.
        let _ = reports.write_u8(STARTED).await;
        if let Some(status) = reaper.status().await {
            let _ = reports.write_i32(status.into_raw()).await;
        }
        reaper.until_childless().await;
    });
    let grace_max = loop {
        let order = tokio::select! {
            order = timeout_at(end - margin, orders.read_u64()) => order,
            _ = &mut ended => return Ok(()),
        };
        match order {
            Ok(Ok(DISMISSED)) => return Ok(()),
            Ok(Ok(ms)) => end = after(ms),
            Ok(Err(_closed)) => break ORPHAN_GRACE,
            Err(_timed_out) => break margin,
        }
    };
    let left = end.saturating_duration_since(Instant::now() + KILL_AHEAD);
    let has_stopped = stop_descendants(left.min(grace_max)).await;
    // A supervisor that is still alive gives this warning itself.
    let is_orphaned = grace_max == ORPHAN_GRACE;
    if !has_stopped && is_orphaned {
        note!("{STILL_RUNNING}");
    }
    Ok(())
}

/// Catches every signal that we can, because systemd signals all processes of a service.
fn survive_signals() {
    for signal in (1..=SIGNAL_MAX).filter(|signal| !FORBIDDEN.contains(signal) && *signal != SIGBUS) {
        // The C library refuses the few signals that it uses itself.
        let _ = signal_hook::flag::register(signal, Arc::default());
    }
}

/// Sends SIGTERM, and SIGKILL after `grace`. Returns whether all descendants have ended.
async fn stop_descendants(mut grace: Duration) -> bool {
    // A search can miss a process that forks and exits just then, but the kernel knows whether we have children left.
    for _ in 0..SEARCHES_MAX {
        let seems_done = process_tree::stop(None, &Spared::default(), grace).await;
        if !process_tree::has_child(WaitId::All) {
            return true;
        }
        if !seems_done {
            break;
        }
        grace = Duration::ZERO;
    }
    false
}

/// Becomes the command, after asking the kernel to kill it when the watchdog dies. Only returns if that fails.
fn exec(parent: &str, program: &str, args: &[String]) -> io::Error {
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let Some(watchdog) = getppid().filter(|pid| pid.as_raw_nonzero().to_string() == parent) else {
        return io::Error::other("its watchdog has ended");
    };
    // Until the watchdog has left our process group, one signal could kill both it and the supervisor. We can tell
    // that it has left when a group with its process ID exists.
    while test_kill_process_group(watchdog) == Err(Errno::SRCH) {
        std::thread::sleep(Duration::from_millis(1));
    }
    Process::new(program).args(args).exec()
}
