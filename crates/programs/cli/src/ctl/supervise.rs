//! `mainstay lock` and `mainstay elect`, which supervise a command for as long as they hold the lock or lead.
//!
//! They use the same queue as etcdctl's commands, so the two exclude each other. What they add is that the command
//! doesn't outlive the lock: it is told to stop before the lease can expire, and is killed at the moment it could have.
//! Only a fencing token protects against a machine that freezes as a whole, so the command gets one.

use std::cell::Cell;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::pin::pin;
use std::process::{Command as Process, ExitCode, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use prost::Message;
use rustix::io::retry_on_intr;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, set_child_subreaper, set_parent_process_death_signal, wait,
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};
use types::Revision;

use super::connection::Connection;
use super::lock::{self, STOP_MAX};
use super::queue::{QueueEntry, Session};
use super::{Context, lease, process_tree};
use crate::flags::{Flag, Kind, flag};
use crate::text::of_system;
use crate::{EXIT_ERROR, Failure, OWN_NAME};

pub(super) const TTL: Flag = flag(
    "ttl",
    Kind::Seconds,
    "10",
    "TTL of the lease. If this process dies, the next in line takes over after this time",
);

/// The exit code after the lock or the leadership was lost (`EX_TEMPFAIL` in sysexits.h).
const EXIT_LOST: u8 = 75;

/// The hidden subcommand through which we start the user's command.
pub const LAUNCH: &str = "run-supervised";

pub(super) async fn lock(context: &Context) -> Result<(), Failure> {
    let Some((name, command)) = context.args().split_first() else {
        return Err(Failure::bad_args("give the name of the lock"));
    };
    hold(context, "lock", name, "", command).await
}

pub(super) async fn elect(context: &Context) -> Result<(), Failure> {
    let (args, command) = (context.args()).split_at(context.parsed.separator.unwrap_or(context.args().len()));
    match args {
        [name, proposal] => hold(context, "leadership", name, proposal, command).await,
        [name] if !command.is_empty() => {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            hold(context, "leadership", name, host.trim(), command).await
        }
        _ => Err(Failure::bad_args(
            "give the name of the election, followed by a proposal, by -- and a command, or by --listen",
        )),
    }
}

/// Waits for our turn in the queue `name`, and keeps it while `command` runs or, without a command, until a signal.
async fn hold(
    context: &Context,
    what: &str,
    name: &str,
    value: &str,
    command: &[String],
) -> Result<(), Failure> {
    let connection = Connection::new(context, context.wait_for_member().await?);
    let began = Instant::now();
    let seconds = Some(context.parsed.int(TTL.name)).filter(|seconds| *seconds > 0);
    let session = Session::begin(&connection, seconds.unwrap_or(lock::SESSION_SECONDS)).await?;
    let mut signal = lock::first_of(&stop_signals())?;
    let entry = QueueEntry::join(&*connection.client().await, &session, name, value).await?;
    // The earliest time at which the lease can expire. The TTL counts from when we sent the request, because the
    // response may have been under way for long.
    let safe_until = Cell::new(began + session.ttl);
    let renewals = lease::keep(&connection, session.lease, session.ttl, |_, sent| {
        safe_until.set(sent + session.ttl);
        Ok(())
    });
    let mut renewals = Box::pin(renewals.fuse());
    let lost = |why: &str| Failure::new(EXIT_LOST, format!("lost the {what} {name:?}, because {why}"));
    let waited = tokio::select! {
        held = lock::hold(context, &connection, &entry, &mut signal) => Some(held?),
        _ = &mut renewals => None,
    };
    let Some((own, revision)) = waited.filter(|(own, _)| !own.kvs.is_empty()) else {
        return Err(Failure::new(
            EXIT_LOST,
            format!(
                "lost our place in the queue for {name:?}, because the lease ended or its key was deleted"
            ),
        ));
    };
    let margin = (session.ttl / 5).min(STOP_MAX);
    let overdue = async {
        while Instant::now() + margin < safe_until.get() {
            sleep_until(safe_until.get() - margin).await;
        }
    };
    // Resolves to the reason for the loss, and the time that the command then has to exit.
    let loss = async {
        tokio::select! {
            biased;
            () = overdue => {
                let left = safe_until.get().saturating_duration_since(Instant::now());
                ("its lease could not be renewed in time. A longer --ttl outlasts longer outages", left)
            }
            _ = &mut renewals => ("its lease has ended", margin),
            () = entry.until_deleted(&connection, revision) => ("its key was deleted or its lease has ended", margin),
        }
    };
    let outcome = match command {
        [] => {
            context.printer.get(&own.encode_to_vec())?;
            tokio::select! {
                (why, _) = loss => Err(why),
                _ = &mut signal => Ok(ExitStatus::default()),
            }
        }
        _ => run(context, command, &entry, revision, &mut signal, loss).await?,
    };
    // A renewal that is no longer polled could hold the connection's mutex.
    drop(renewals);
    let status = outcome.map_err(lost)?;
    if let Err(failure) = super::within(context.timeout(), entry.leave(&connection)).await {
        note!("Warning: the {what} stays until its lease ends: {}", failure.text);
    }
    // Report the command's end as a shell would.
    match status.code().or(status.signal().map(|signal| 128 + signal)) {
        Some(0) | None => Ok(()),
        Some(code) => Err(Failure::new(u8::try_from(code).unwrap_or(u8::MAX), "")),
    }
}

/// Runs the command until it exits, and returns its status. If `loss` resolves first, stops the command and returns the
/// reason for the loss.
async fn run(
    context: &Context,
    command: &[String],
    entry: &QueueEntry,
    revision: Revision,
    signal: &mut oneshot::Receiver<()>,
    loss: impl Future<Output = (&'static str, Duration)>,
) -> Result<Result<ExitStatus, &'static str>, Failure> {
    let mut loss = pin!(loss);
    if let Some((why, _)) = (&mut loss).now_or_never() {
        return Ok(Err(why));
    }
    // Adopt the processes whose parents exit, so that none of them escapes us.
    set_child_subreaper(Some(getpid())).map_err(std::io::Error::from)?;
    let mut process = Process::new("/proc/self/exe");
    process
        .arg0(OWN_NAME)
        .args([LAUNCH, &std::process::id().to_string()])
        .args(command)
        .env("ETCD_LOCK_KEY", &*String::from_utf8_lossy(&entry.key))
        .env("ETCD_LOCK_REV", revision.to_string())
        // Holders take their turns in the order in which their keys were created.
        .env("MAINSTAY_FENCING_TOKEN", entry.revision.to_string());
    // If the command calls `mainstay` itself, it means the cluster that has the lock.
    if let Some(name) = &context.name {
        process
            .env("ETCDCTL_CONTEXT", name)
            .env_remove("ETCDCTL_ENDPOINTS");
    } else if context.parsed.is_on_command_line("endpoints") {
        process
            .env("ETCDCTL_ENDPOINTS", context.endpoints.join(","))
            .env_remove("ETCDCTL_CONTEXT");
    }
    let is_interrupted = Arc::<AtomicBool>::default();
    signal_hook::flag::register(SIGINT, is_interrupted.clone())?;
    let spared = process_tree::children();
    let mut exited = reap(Pid::from_child(&process.spawn()?))?;
    // We keep the lock until the command and its children have shut down.
    let ended = async {
        let status = tokio::select! {
            status = &mut exited => Some(status),
            _ = signal => None,
        };
        let is_interrupted = is_interrupted.load(Ordering::SeqCst);
        let status = match status {
            // Only a command that ends by itself may leave processes behind, since it may be meant to start a daemon.
            Some(Ok(status)) if !is_interrupted && status.code().is_some_and(|code| code <= 128) => {
                return Ok(status);
            }
            // Ctrl-C at a terminal has reached the command too, and a second signal would cut its clean-up short.
            None if is_interrupted && std::fs::File::open("/dev/tty").is_ok() => {
                timeout(SHUTDOWN_MAX, &mut exited).await.ok()
            }
            status => status,
        };
        process_tree::stop(None, &spared, SHUTDOWN_MAX).await;
        match status {
            Some(status) => status,
            None => exited.await,
        }
    };
    let (why, grace) = tokio::select! {
        biased;
        loss = loss => loss,
        status = ended => return status.map(Ok).map_err(|_| Failure::new(EXIT_ERROR, "the command's exit code is unknown")),
    };
    if !process_tree::stop(None, &spared, grace).await {
        note!("Warning: the command is still running, probably because it belongs to another user.");
    }
    Ok(Err(why))
}

/// Starts a thread that reaps all our children, and returns a receiver for the exit status of `command`.
fn reap(command: Pid) -> Result<oneshot::Receiver<ExitStatus>, Failure> {
    let (tell, told) = oneshot::channel();
    std::thread::Builder::new().name("reaper".into()).spawn(move || {
        let mut exits = std::iter::from_fn(|| retry_on_intr(|| wait(WaitOptions::empty())).ok()?);
        if let Some((_, status)) = exits.find(|(pid, _)| *pid == command) {
            let _ = tell.send(ExitStatus::from_raw(status.as_raw()));
        }
    })?;
    Ok(told)
}

/// The signals that make us stop the command. SIGHUP isn't among them if we were started with it ignored, as by nohup.
fn stop_signals() -> Vec<i32> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let hangup = Some(SIGHUP).filter(|signal| mask.unwrap_or(0) & (1 << (signal - 1)) == 0);
    [SIGTERM, SIGINT, SIGQUIT].into_iter().chain(hangup).collect()
}

/// How long a command may take to exit after we were told to stop.
const SHUTDOWN_MAX: Duration = Duration::from_secs(30);

/// Runs `mainstay run-supervised PARENT COMMAND...`, which becomes the command after asking the kernel to kill it when
/// its parent dies. Otherwise a supervisor that is killed would leave the command running without the lock.
pub fn launch(args: &[String]) -> ExitCode {
    let [parent, program, args @ ..] = args else {
        return ExitCode::FAILURE;
    };
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    if Pid::as_raw(getppid()).to_string() != *parent {
        return ExitCode::from(EXIT_LOST);
    }
    let error = Process::new(program).args(args).exec();
    note!("Error: can't run {program:?}: {}", of_system(&error));
    ExitCode::from(if error.kind() == std::io::ErrorKind::NotFound {
        127
    } else {
        126
    })
}
