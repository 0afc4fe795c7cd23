//! `mainstay lock` and `mainstay elect`, which supervise a command for as long as they hold the lock or lead.
//!
//! They use the same queue as etcdctl's commands, so the two exclude each other. What they add is that the command
//! doesn't outlive the lock: it is told to stop before the lease can expire, and is killed at the moment it could have.
//! Only a fencing token protects against a machine that freezes as a whole, so the command gets one.

use std::cell::Cell;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::pin::pin;
use std::process::{Command as Process, ExitCode, ExitStatus};
use std::time::Duration;

use futures_util::FutureExt;
use prost::Message;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use types::Revision;

use super::connection::Connection;
use super::lock::{self, STOP_MAX};
use super::queue::{QueueEntry, Session};
use super::{Context, lease, process_tree};
use crate::flags::{Flag, Kind, flag};
use crate::text::of_system;
use crate::{Failure, OWN_NAME};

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
    let mut signal = lock::signal()?;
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
        _ => run(command, &entry, revision, &mut signal, loss).await?,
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
    let mut child = Process::new("/proc/self/exe")
        .arg0(OWN_NAME)
        .args([LAUNCH, &std::process::id().to_string()])
        .args(command)
        .env("ETCD_LOCK_KEY", &*String::from_utf8_lossy(&entry.key))
        .env("ETCD_LOCK_REV", revision.to_string())
        // Holders take their turns in the order in which their keys were created.
        .env("MAINSTAY_FENCING_TOKEN", entry.revision.to_string())
        .spawn()?;
    let pid = Pid::from_child(&child);
    let ended = async {
        tokio::select! {
            () = lock::exit_of(pid) => {}
            // Keep the lock while the command and its children shut down.
            _ = signal => process_tree::stop(pid, SHUTDOWN_MAX).await,
        }
    };
    let (why, grace) = tokio::select! {
        biased;
        loss = loss => loss,
        () = ended => return Ok(Ok(child.wait()?)),
    };
    process_tree::stop(pid, grace).await;
    // If the command runs as another user, our signals had no effect, and the error from `kill` says so.
    child.kill()?;
    child.wait()?;
    Ok(Err(why))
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
