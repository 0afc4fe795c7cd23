//! `mainstay lock` and `mainstay elect`, which supervise a command for as long as they hold the lock or lead.
//!
//! They use the same queue as etcdctl's commands, so the two exclude each other. What they add is that the command
//! doesn't outlive the lock: it is told to stop before the lease can expire, and is killed just before it does.
//! A `watchdog` process sees to that even if this one is killed or stopped.
//! Only a fencing token protects against a machine that freezes as a whole, so the command gets one.

use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{Command as Process, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use prost::Message;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use types::Revision;

use super::connection::Connection;
use super::lock::{self, STOP_MAX};
use super::process_tree::{POLL_EVERY, Spared};
use super::queue::{QueueEntry, Session};
use super::watchdog::{STILL_RUNNING, Watchdog};
use super::{lease, process_tree};
use crate::context::Context;
use crate::flags::{Flag, Kind, flag};
use crate::terminal::shown;
use crate::{EXIT_ERROR, Failure};

pub(crate) const TTL: Flag = flag(
    "ttl",
    Kind::Seconds,
    "10",
    "TTL of the lease. If this process dies, the next in line takes over after this time",
);

pub(crate) const WAIT_TIMEOUT: Flag = flag(
    "wait-timeout",
    Kind::Duration,
    "0s",
    "Give up if the lock is still taken after this time. 0 waits for ever",
);

/// How long we wait in silence.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// The exit code after the lock or the leadership was lost (`EX_TEMPFAIL` in sysexits.h).
const EXIT_LOST: u8 = 75;

pub(crate) async fn lock(context: &Context) -> Result<(), Failure> {
    let Some((name, command)) = context.args().split_first() else {
        return Err(Failure::bad_args("give the name of the lock"));
    };
    hold(context, "lock", name, "", command).await
}

pub(crate) async fn elect(context: &Context) -> Result<(), Failure> {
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
    let (renewed, safe_until) = watch::channel(began + session.ttl);
    let renewals = lease::keep(&connection, session.lease, session.ttl, |_, sent| {
        renewed.send_replace(sent + session.ttl);
        Ok(())
    });
    let mut renewals = Box::pin(renewals.fuse());
    let lost = |why: &str| Failure::new(EXIT_LOST, format!("lost the {what} {name:?}, because {why}"));
    let waited = tokio::select! {
        held = lock::hold(context, &connection, &entry, &mut signal) => Some(held?),
        _ = &mut renewals => None,
        holder = outwait(context, &connection, &entry) => {
            drop(renewals);
            // Otherwise our key would hold up the queue until its lease has ended.
            drop(crate::context::within(context.timeout(), entry.leave(&connection)).await);
            return Err(Failure::new(EXIT_ERROR, format!("gave up waiting for {holder}")));
        }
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
    let end = || *safe_until.borrow();
    let overdue = async {
        while Instant::now() + margin < end() {
            sleep_until(end() - margin).await;
        }
    };
    // Resolves to the reason for the loss, and the time that the command then has to exit.
    let loss = async {
        tokio::select! {
            biased;
            () = overdue => {
                let left = end().saturating_duration_since(Instant::now());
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
        _ => {
            let configure = |process: &mut Process| set_environment(process, context, &entry, revision);
            let start = Watchdog::start(command, &safe_until, margin, configure);
            run(start, safe_until.clone(), &mut signal, loss).await?
        }
    };
    // A renewal that is no longer polled could hold the connection's mutex.
    drop(renewals);
    let status = outcome.map_err(lost)?;
    if let Err(failure) = crate::context::within(context.timeout(), entry.leave(&connection)).await {
        note!("Warning: the {what} stays until its lease ends: {}", failure.text);
    }
    // Report the command's end as a shell would.
    match status.code().or(status.signal().map(|signal| 128 + signal)) {
        Some(0) | None => Ok(()),
        Some(code) => Err(Failure::new(u8::try_from(code).unwrap_or(u8::MAX), "")),
    }
}

/// Says whom we are waiting for if that takes a while, and returns the same once `--wait-timeout` has passed.
async fn outwait(context: &Context, connection: &Connection<'_>, entry: &QueueEntry) -> String {
    let began = Instant::now();
    let limit = context.parsed.duration(WAIT_TIMEOUT.name);
    let holder = async || match timeout(context.timeout(), entry.holder(connection)).await {
        Ok(Some(kv)) if kv.lease == 0 => format!(
            "the key {}, which has no lease and so will never go away. Choose a name that no other keys begin with",
            shown(&kv.key)
        ),
        Ok(Some(kv)) => format!("the holder of the key {}", shown(&kv.key)),
        _ => "our turn".to_owned(),
    };
    if limit.is_zero() || limit > EXPLAIN_AFTER {
        sleep_until(began + EXPLAIN_AFTER).await;
        note!("Waiting for {}.", holder().await);
    }
    if limit.is_zero() {
        std::future::pending::<()>().await;
    }
    sleep_until(began + limit).await;
    holder().await
}

/// Tells the command about its lock.
fn set_environment(process: &mut Process, context: &Context, entry: &QueueEntry, revision: Revision) {
    process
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
}

/// Runs the command until it exits, and returns its status. If `loss` resolves first, stops the command and returns the
/// reason for the loss.
async fn run(
    start: impl Future<Output = std::io::Result<Watchdog>>,
    safe_until: watch::Receiver<Instant>,
    signal: &mut oneshot::Receiver<()>,
    loss: impl Future<Output = (&'static str, Duration)>,
) -> Result<Result<ExitStatus, &'static str>, Failure> {
    let mut loss = pin!(loss);
    let mut spared = process_tree::children();
    let last_signal = Arc::<AtomicUsize>::default();
    for signal in stop_signals() {
        signal_hook::flag::register_usize(signal, last_signal.clone(), signal as usize)?;
    }
    let watchdog = tokio::select! {
        biased;
        (why, _) = &mut loss => return Ok(Err(why)),
        started = start => started?,
    };
    spared.watchdog = Some(watchdog.pid);
    // We keep the lock until the command and its children have shut down.
    let ended = async {
        let status = tokio::select! {
            status = watchdog.status() => Some(status),
            _ = signal => None,
        };
        let status = match (status, last_signal.load(Ordering::SeqCst) as i32) {
            // Only a command that ends by itself may leave processes behind, since it may be meant to start a daemon.
            (Some(status), 0) if status.code().is_some_and(|code| code <= 128) => return status,
            // Ctrl-C at a terminal has reached the command too, and a second signal would cut its clean-up short.
            (None, SIGINT) if std::fs::File::open("/dev/tty").is_ok() => {
                timeout(SHUTDOWN_MAX, watchdog.status()).await.ok()
            }
            (status, _) => status,
        };
        shut_down(&watchdog, &spared).await;
        match status {
            Some(status) => status,
            None => watchdog.status().await,
        }
    };
    let outcome = tokio::select! {
        biased;
        loss = loss => Err(loss),
        never = watchdog.feed(safe_until) => never,
        status = ended => Ok(status),
    };
    match outcome {
        Ok(_) => watchdog.dismiss().await,
        Err((_, grace)) => {
            watchdog.stop(grace).await;
            if !process_tree::stop(None, &spared, Duration::ZERO).await {
                note!("{STILL_RUNNING}");
            }
        }
    }
    Ok(outcome.map_err(|(why, _)| why))
}

/// Stops all of the command's processes, and waits for those that we can't stop, however long they take.
async fn shut_down(watchdog: &Watchdog, spared: &Spared) {
    let mut grace = SHUTDOWN_MAX;
    let mut warn_at = Some(Instant::now() + SHUTDOWN_MAX);
    // Neither sign is enough by itself: a search can miss a process, and the watchdog may have been killed.
    while !(process_tree::stop(None, spared, std::mem::take(&mut grace)).await
        && watchdog.exits_within(POLL_EVERY).await)
    {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            note!("{STILL_RUNNING} Others have to wait until it exits or you stop it.");
        }
    }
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
