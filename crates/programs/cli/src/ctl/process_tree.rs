//! Stops a command together with the processes that it has started. A signal to a shell script alone would leave its
//! children running.
//!
//! A process group would be simpler, but a command in a group of its own can't ask for a password at the terminal, and
//! misses Ctrl-C. So we look for descendants in `/proc`. That finds a process whose parent has exited only if this
//! process has made itself a subreaper, and so has adopted it.

use std::collections::HashSet;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::time::{Instant, sleep};

/// How often we check which processes are still running. The interval is short so that we notice an exit before the
/// system can reuse the process ID, and don't signal an unrelated process.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// How long we wait for killed processes to disappear.
const KILL_MAX: Duration = Duration::from_secs(2);

/// The children of this process that [`stop`] leaves alone.
#[derive(Default)]
pub(super) struct Spared {
    /// These are spared together with their descendants.
    bystanders: HashSet<Pid>,
    /// This one is spared, but its descendants aren't.
    pub(super) watchdog: Option<Pid>,
}

/// The children that this process has so far. A shell that runs `exec`, or `> >(tee log)`, leaves us children that have
/// nothing to do with the command.
pub(super) fn children() -> Spared {
    let children = running_processes()
        .into_iter()
        .filter(|(_, parent)| *parent == Some(getpid()));
    Spared {
        bystanders: children.map(|(pid, _)| pid).collect(),
        watchdog: None,
    }
}

/// Sends SIGTERM to all our descendants except `spared`, and SIGKILL to those that still run after `grace`.
/// Returns whether they have all ended, which they may not if they belong to another user.
///
/// `child` is signalled even if `/proc` is unavailable. The caller must not reap it before this returns.
pub(super) async fn stop(child: Option<Pid>, spared: &Spared, grace: Duration) -> bool {
    let mut tree = HashSet::from_iter(child);
    for (signal, patience) in [(Signal::TERM, grace), (Signal::KILL, KILL_MAX)] {
        let deadline = Instant::now() + patience;
        signal_all(&mut tree, spared, signal);
        while !tree.is_empty() && Instant::now() < deadline {
            sleep(POLL_EVERY.min(deadline - Instant::now())).await;
            refresh(&mut tree, spared);
        }
    }
    tree.is_empty()
}

/// Sends `signal` to every process in `tree`. The processes are paused first, so that none of them can start a new
/// child that would miss the signal.
fn signal_all(tree: &mut HashSet<Pid>, spared: &Spared, signal: Signal) {
    let send = |tree: &HashSet<Pid>, signal| {
        for pid in tree {
            // Ignore errors. They mean that the process has already ended or belongs to another user, and we can do
            // nothing about either.
            let _ = kill_process(*pid, signal);
        }
    };
    // Pause the processes and look for new children, until no more turn up. We limit the number of rounds, because we
    // can't pause another user's process, and it might keep forking.
    for _ in 0..32 {
        send(tree, Signal::STOP);
        if !refresh(tree, spared) {
            break;
        }
    }
    send(tree, signal);
    send(tree, Signal::CONT);
}

/// Updates `tree` by removing the processes that have ended, and adding our own children and those of the others.
/// Returns whether any children were added. Does nothing if `/proc` is unavailable.
fn refresh(tree: &mut HashSet<Pid>, spared: &Spared) -> bool {
    let running = running_processes();
    if running.is_empty() {
        return false;
    }
    tree.retain(|pid| running.iter().any(|(other, _)| other == pid));
    let known = tree.len();
    let own = getpid();
    let watchdog = spared.watchdog.filter(|pid| running.contains(&(*pid, Some(own))));
    for (pid, parent) in running {
        let is_spared = spared.bystanders.contains(&pid) || Some(pid) == watchdog;
        if parent.is_some_and(|parent| {
            parent == own && !is_spared || Some(parent) == watchdog || tree.contains(&parent)
        }) {
            tree.insert(pid);
        }
    }
    tree.len() > known
}

/// Lists all processes except zombies, each with its parent.
fn running_processes() -> Vec<(Pid, Option<Pid>)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The line has the form `ID (NAME) STATE PARENT ...`. The name can contain anything, even parentheses, so we
        // split at the last `) `.
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let (state, parent) = (fields.next()?, fields.next()?.parse().ok()?);
        (state != "Z").then(|| (pid, Pid::from_raw(parent)))
    });
    processes.collect()
}
