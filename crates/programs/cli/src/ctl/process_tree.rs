//! Stops a command together with the processes that it has started. A signal to a shell script alone would leave its
//! children running.
//!
//! A process group would be simpler, but a command in a group of its own can't ask for a password at the terminal, and
//! misses Ctrl-C. So we look for descendants in `/proc`. That finds a process whose parent has exited only if this
//! process has made itself a subreaper, and so has adopted it.

use std::collections::HashSet;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, test_kill_process, waitid};
use tokio::time::{Instant, sleep};

/// How often we check which processes are still running. The interval is short so that we notice an exit before the
/// system can reuse the process ID, and don't signal an unrelated process.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(50);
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
    Spared {
        bystanders: children_of(&HashSet::from([getpid()])),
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
            // The children of a hidden process only turn up once it has died.
            if refresh(&mut tree, spared) && signal == Signal::KILL {
                signal_all(&mut tree, spared, signal);
            }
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
/// Returns whether any children were added.
fn refresh(tree: &mut HashSet<Pid>, spared: &Spared) -> bool {
    tree.retain(|pid| is_running(*pid));
    let known = tree.len();
    let own = getpid();
    // Once the watchdog has exited, its ID may pass to a stranger.
    let watchdog = spared.watchdog.filter(|pid| has_child(WaitId::Pid(*pid)));
    let children = children_of(&tree.iter().copied().chain([own]).chain(watchdog).collect());
    tree.extend(
        children
            .difference(&spared.bystanders)
            .filter(|pid| Some(**pid) != watchdog),
    );
    tree.len() > known
}

/// Asks the kernel whether we have such a child. Unlike a search of `/proc`, this can't miss one.
pub(super) fn has_child(id: WaitId<'_>) -> bool {
    waitid(
        id,
        WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT,
    )
    .is_ok()
}

/// The running children of `parents`. We combine two sources, because the mount option `hidepid` leaves processes out
/// of `/proc` itself, and not every kernel lists the children of a thread.
fn children_of(parents: &HashSet<Pid>) -> HashSet<Pid> {
    let entries = |path: String| std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut children: HashSet<Pid> = entries("/proc".to_owned())
        .filter_map(|entry| parse_pid(entry.file_name().to_str()?))
        .filter(|pid| {
            Stat::of(*pid)
                .and_then(|stat| stat.parent)
                .is_some_and(|parent| parents.contains(&parent))
        })
        .collect();
    for thread in parents
        .iter()
        .flat_map(|pid| entries(format!("/proc/{}/task", pid.as_raw_nonzero())))
    {
        let list = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(list.split(' ').filter_map(parse_pid));
    }
    children.retain(|pid| is_running(*pid));
    children
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok()?)
}

/// A process that `/proc` hides counts as running for as long as it exists.
fn is_running(pid: Pid) -> bool {
    Stat::of(pid).map_or_else(
        || test_kill_process(pid) != Err(Errno::SRCH),
        |stat| !stat.has_ended,
    )
}

/// What we need of `/proc/PID/stat`.
struct Stat {
    parent: Option<Pid>,
    has_ended: bool,
}

impl Stat {
    fn of(pid: Pid) -> Option<Stat> {
        let line = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
        Stat::parse(&String::from_utf8_lossy(&line))
    }

    fn parse(line: &str) -> Option<Stat> {
        // The line has the form `ID (NAME) STATE PARENT ...`. The name can contain anything, even parentheses, so we
        // split at the last `) `.
        let mut fields = line.rsplit_once(") ")?.1.split(' ');
        let state = fields.next()?;
        let parent = fields.next()?;
        let threads = fields.nth(15)?;
        Some(Stat {
            parent: parse_pid(parent),
            // The state is that of the main thread, which the others can outlive.
            has_ended: state == "Z" && threads == "1",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_ends_with_its_last_thread() {
        for (state, threads, has_ended) in [("S", 1, false), ("Z", 2, false), ("Z", 1, true)] {
            let line =
                format!("9 (a) Z 1) {state} 7 9 7 0 -1 4194304 90 0 0 0 0 0 0 0 20 0 {threads} 0 4321");
            let stat = Stat::parse(&line).unwrap();
            assert_eq!(
                (stat.parent, stat.has_ended),
                (Pid::from_raw(7), has_ended),
                "{line}"
            );
        }
    }
}
