//! The commands `lock` and `elect` as etcdctl has them. `supervise` has the variants of the name `mainstay`.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command as Process, ExitStatus, Stdio};
use std::time::Duration;

use api::etcdserverpb as pb;
use prost::Message;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use signal_hook::consts::{SIGINT, SIGTERM};
use tokio::sync::oneshot;
use types::Revision;

use super::connection::Connection;
use super::process_tree;
use super::queue::{self, QueueEntry, Session};
use crate::context::Context;
use crate::flags::{Command, Kind, command, flag, switch};
use crate::{EXIT_ERROR, Failure};

pub(crate) const LOCK: Command = command(
    &["lock"],
    "<lockname> [-- exec-command arg1 arg2 ...]",
    "Acquires a lock and holds it until Ctrl-C, or while a command runs",
)
.flags(&[flag(
    "ttl",
    Kind::Int,
    "10",
    "TTL of the lock's lease, in seconds. If this process dies, the lock is released when the lease expires",
)]);
pub(crate) const ELECT: Command = command(
    &["elect"],
    "<election-name> [proposal]",
    "Takes part in a leader election, or follows its results",
)
.flags(&[switch("listen", "Print each new leader instead of standing for election").short('l')]);

/// The lease TTL for `elect`, and for `lock` with `--ttl=0` (etcd: concurrency/session.go).
pub(super) const SESSION_SECONDS: i64 = 60;

/// How long a command that has lost its lock may take to exit before it is killed.
pub(super) const STOP_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn lock(context: &Context) -> Result<(), Failure> {
    let Some((name, command)) = context.args().split_first() else {
        return Err(Failure::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let connection = Connection::new(context, context.wait_for_member().await?);
    let seconds = Some(context.parsed.int("ttl")).filter(|seconds| *seconds > 0);
    let session = Session::begin(&connection, seconds.unwrap_or(SESSION_SECONDS)).await?;
    let mut signal = signal()?;
    let entry = QueueEntry::join(&*connection.client().await, &session, name, "").await?;
    let expired = || Failure::new(EXIT_ERROR, "session expired");
    let mut kept = Box::pin(session.keep(&connection));
    let (own, revision) = tokio::select! {
        held = hold(context, &connection, &entry, &mut signal) => held?,
        () = &mut kept => return Err(expired()),
    };
    if own.kvs.is_empty() {
        return Err(Failure::new(EXIT_ERROR, "mutex: session is expired"));
    }
    if let Some((program, args)) = command.split_first() {
        let status = run(program, args, &entry, revision, &mut kept).await;
        // Drop the future that renews the lease. We no longer poll it, so if it were holding the connection's mutex,
        // our next request would wait forever.
        drop(kept);
        let Some(status) = status.transpose() else {
            return Err(expired());
        };
        // Keep trying to release the lock for up to one lease TTL, after which the lock expires anyway. If releasing
        // fails we only print a warning, because our exit code must be that of the command that we ran.
        let left = tokio::select! {
            left = crate::context::within(session.ttl, entry.leave(&connection)) => left,
            _ = signal => leave(context, &connection, &entry).await,
        };
        if let Err(failure) = left {
            note!("Warning: the lock stays until its lease ends: {}", failure.text);
        }
        return judge(status?);
    }
    let held = async {
        context.printer.get(&own.encode_to_vec())?;
        let _ = (&mut signal).await;
        leave(context, &connection, &entry).await
    };
    tokio::select! {
        result = held => result,
        () = &mut kept => Err(expired()),
    }
}

/// Waits until we hold the lock. Returns the result of reading our own key, and the revision at which we acquired the
/// lock. The read finds no key if our lease has expired. A signal aborts the wait and removes us from the lock's queue.
pub(super) async fn hold(
    context: &Context,
    connection: &Connection<'_>,
    entry: &QueueEntry,
    signal: &mut oneshot::Receiver<()>,
) -> Result<(pb::RangeResponse, Revision), Failure> {
    let first = async {
        let has_waited = entry.wait(connection).await?;
        // Check that our key still exists, even if we didn't have to wait. Our lease may have expired, in which case
        // another client can have the lock.
        let own = entry.read(connection).await?;
        let revision = match has_waited {
            true => Revision(own.header.unwrap_or_default().revision),
            false => entry.revision,
        };
        Ok((own, revision))
    };
    let held = tokio::select! {
        held = first => held,
        _ = signal => Err(Failure::new(EXIT_ERROR, "context canceled")),
    };
    if held.is_err() {
        leave(context, connection, entry).await?;
    }
    held
}

/// Deletes our key from the queue of the lock or election, within `--command-timeout`. If that fails, the key remains
/// until our lease expires.
async fn leave(context: &Context, connection: &Connection<'_>, entry: &QueueEntry) -> Result<(), Failure> {
    crate::context::within(context.timeout(), entry.leave(connection)).await
}

/// Runs the user's command while we hold the lock, and returns its exit status. The future `lost` completes if our
/// lease is gone. Another client may then take the lock, so we stop the command and its children and return `None`.
async fn run(
    program: &str,
    args: &[String],
    entry: &QueueEntry,
    revision: Revision,
    lost: impl Future<Output = ()>,
) -> Result<Option<ExitStatus>, Failure> {
    let failure = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => Failure::new(
            EXIT_ERROR,
            format!("exec: {program:?}: executable file not found in $PATH"),
        ),
        _ => Failure::new(EXIT_ERROR, format!("exec: {program:?}: {error}")),
    };
    let spared = process_tree::children();
    let mut child = Process::new(program)
        .args(args)
        .stdin(Stdio::null())
        .env("ETCD_LOCK_KEY", String::from_utf8_lossy(&entry.key).into_owned())
        .env("ETCD_LOCK_REV", revision.to_string())
        .spawn()
        .map_err(failure)?;
    let pid = Pid::from_child(&child);
    tokio::select! {
        biased;
        () = exit_of(pid) => return child.wait().map(Some).map_err(failure),
        () = lost => {}
    }
    note!(
        "The lease of the lock has ended or cannot be renewed, so the command is stopped. A longer --ttl outlasts longer outages."
    );
    process_tree::stop(Some(pid), &spared, STOP_MAX).await;
    // If the command runs as another user, our signals had no effect. `kill` then fails too, which tells the user that
    // the command couldn't be stopped.
    child.kill().map_err(failure)?;
    child.wait().map(|_| None).map_err(failure)
}

/// Waits for a child to exit, without reaping it. Its process ID then can't be reused by another process while we may
/// still send signals to it.
async fn exit_of(child: Pid) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let wait = move || retry_on_intr(|| waitid(WaitId::Pid(child), options)).map(drop);
    // After an error, the caller's own wait for the child reports it.
    let _ = tokio::task::spawn_blocking(wait).await;
}

/// Converts the exit status of the user's command into our own result, so that we exit with the same code (etcd:
/// `lock_command.go`, getExitCodeFromError).
pub(super) fn judge(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => {
            let code = u8::try_from(code & 0xff).unwrap_or(EXIT_ERROR);
            Err(Failure::new(code, format!("exit status {code}")))
        }
        (None, signal) => {
            let text = format!("signal: {}", signal.unwrap_or_default());
            Err(Failure::new(u8::MAX, text))
        }
    }
}

pub(crate) async fn elect(context: &Context) -> Result<(), Failure> {
    let listen = context.parsed.is("listen");
    match (context.args(), listen) {
        ([name], true) => observe(context, name).await,
        ([_], false) => Err(Failure::bad_args("no proposal argument but -l not set")),
        ([name, proposal], false) => campaign(context, name, proposal).await,
        ([_, _], true) => Err(Failure::bad_args("proposal given but -l is set")),
        _ => Err(Failure::bad_args(
            "elect takes one election name argument and an optional proposal argument",
        )),
    }
}

async fn campaign(context: &Context, name: &str, proposal: &str) -> Result<(), Failure> {
    let connection = Connection::new(context, context.wait_for_member().await?);
    let session = Session::begin(&connection, SESSION_SECONDS).await?;
    let mut signal = signal()?;
    let entry = QueueEntry::join(&*connection.client().await, &session, name, proposal).await?;
    let expired = || Failure::new(EXIT_ERROR, "elect: session expired");
    let elected = async {
        let (own, _) = hold(context, &connection, &entry, &mut signal).await?;
        if own.kvs.is_empty() {
            return Err(expired());
        }
        context.printer.get(&own.encode_to_vec())?;
        let _ = (&mut signal).await;
        leave(context, &connection, &entry).await
    };
    tokio::select! {
        result = elected => result,
        () = session.keep(&connection) => Err(expired()),
    }
}

async fn observe(context: &Context, name: &str) -> Result<(), Failure> {
    let connection = Connection::new(context, context.wait_for_member().await?);
    let signal = signal()?;
    let observed = queue::observe(&connection, name, |found| {
        context.printer.get(&found.encode_to_vec())
    });
    tokio::select! {
        lost = observed => lost.and(Err(Failure::new(EXIT_ERROR, "elect: observer lost"))),
        _ = signal => Ok(()),
    }
}

/// Returns a receiver that resolves on the first SIGTERM or SIGINT.
pub(super) fn signal() -> Result<oneshot::Receiver<()>, Failure> {
    first_of(&[SIGTERM, SIGINT])
}

/// Returns a receiver that resolves when the first of these signals arrives.
pub(super) fn first_of(signals: &[i32]) -> Result<oneshot::Receiver<()>, Failure> {
    let mut signals = signal_hook::iterator::Signals::new(signals)?;
    let (tell, told) = oneshot::channel();
    std::thread::Builder::new().name("signal".into()).spawn(move || {
        if signals.forever().next().is_some() {
            // Sending fails if our own command has already finished and dropped the receiver, which is fine.
            let _ = tell.send(());
        }
    })?;
    Ok(told)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_of_the_command_is_kept() {
        let after = |raw| judge(ExitStatus::from_raw(raw));
        assert_eq!(after(0), Ok(()));
        assert_eq!(after(3 << 8), Err(Failure::new(3, "exit status 3")));
        assert_eq!(after(9), Err(Failure::new(255, "signal: 9")));
    }
}
