//! The faults, and how each is injected into a running process. They affect only that process, so there is no need to
//! modify a binary, a mount or the machine's clock.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use conformance::{Harness, Member};

const SYNCS: &str = "fsync,fdatasync";
const WRITES: &str = "write,writev,pwrite64,pwritev,pwritev2,fallocate";
const SLOW: &str = "delay_enter=500ms";
const FROZEN: &str = "delay_enter=1000s";

/// All faults, by name.
pub const FAULTS: [(&str, Fault); 13] = [
    ("wal-slow", Fault::Disk(Files::Wal, SYNCS, SLOW)),
    ("wal-frozen", Fault::Disk(Files::Wal, SYNCS, FROZEN)),
    ("wal-full", Fault::Disk(Files::Wal, WRITES, "error=ENOSPC")),
    ("wal-read-only", Fault::Disk(Files::Wal, WRITES, "error=EROFS")),
    ("data-slow", Fault::Disk(Files::Data, SYNCS, SLOW)),
    ("data-frozen", Fault::Disk(Files::Data, SYNCS, FROZEN)),
    ("data-full", Fault::Disk(Files::Data, WRITES, "error=ENOSPC")),
    ("data-read-only", Fault::Disk(Files::Data, WRITES, "error=EROFS")),
    ("sigstop", Fault::Stopped),
    ("clock-ahead", Fault::Clock { hours: 365 * 24 }),
    ("clock-back", Fault::Clock { hours: -365 * 24 }),
    ("descriptors", Fault::NoDescriptors),
    ("log-blocked", Fault::BlockedLog),
];

#[derive(Clone, Copy)]
pub enum Fault {
    /// The files to affect, the system calls to intercept, and the effect in strace's `inject` syntax.
    Disk(Files, &'static str, &'static str),
    Stopped,
    Clock {
        hours: i64,
    },
    NoDescriptors,
    BlockedLog,
}

#[derive(Clone, Copy)]
pub enum Files {
    Wal,
    Data,
}

impl Files {
    pub fn of(self, member: &Member) -> Vec<PathBuf> {
        match self {
            Files::Data => vec![member.db()],
            Files::Wal => {
                let entries = fs::read_dir(member.data().join("member/wal")).expect("a WAL directory");
                entries.flatten().map(|entry| entry.path()).collect()
            }
        }
    }
}

impl Fault {
    /// Returns the extra flags that the member needs in order to run into the fault. For `BlockedLog`, also starts the
    /// process that reads the member's log.
    pub fn prepare(self, member: &Member) -> (Vec<String>, Option<Shell>) {
        match self {
            // Frequent snapshots make the member open new files.
            Fault::NoDescriptors => (vec!["--snapshot-count=100".to_owned()], None),
            Fault::BlockedLog => {
                let pipe = member.dir.join("pipe");
                assert!(
                    Command::new("mkfifo")
                        .arg(&pipe)
                        .status()
                        .expect("mkfifo runs")
                        .success()
                );
                let flags = vec![
                    format!("--log-outputs=stderr,{}", pipe.display()),
                    // With a threshold of 1 ns, every request counts as slow and writes a warning to the log.
                    "--warning-apply-duration=1ns".to_owned(),
                ];
                let read = "cat <> pipe > /dev/null & echo $! > reader";
                (flags, Some(Shell::start(member, read, "kill -KILL $!")))
            }
            _ => (Vec::new(), None),
        }
    }

    /// Injects the fault into the process `pid`. The fault lasts until the returned `Shell` is dropped.
    pub fn inject(self, harness: &Harness, member: &Member, pid: u32) -> Shell {
        let (begin, undo) = match self {
            Fault::Disk(files, calls, effect) => {
                let paths: Vec<_> = files
                    .of(member)
                    .iter()
                    .map(|path| format!("-P '{}'", path.display()))
                    .collect();
                let paths = paths.join(" ");
                // Wait until strace has logged its first intercepted system call, which shows that the fault is in
                // effect.
                let begin = format!(
                    "strace -f -qq -o calls -p {pid} {paths} -e signal=none -e trace={calls} -e inject={calls}:{effect} &
                     until [ -s calls ]; do kill -0 $! || [ -s calls ]; sleep 0.02; done"
                );
                (begin, "kill -KILL $!".to_owned())
            }
            Fault::Stopped => (format!("kill -STOP {pid}"), format!("kill -CONT {pid}")),
            Fault::Clock { hours } => {
                let tool = harness.peers.join("tool");
                let shift = |hours| {
                    let tool = tool.display();
                    format!("kill -STOP {pid}; '{tool}' clock -pid {pid} -offset {hours}h; kill -CONT {pid}")
                };
                (shift(hours), shift(0))
            }
            Fault::NoDescriptors => (
                format!(
                    "old=$(prlimit -p {pid} -n -o SOFT --noheadings --raw); prlimit -p {pid} --nofile=3:"
                ),
                format!("prlimit -p {pid} --nofile=$old:"),
            ),
            Fault::BlockedLog => (
                "kill -STOP $(cat reader); cat /dev/zero > pipe &".to_owned(),
                "kill -KILL $!; kill -CONT $(cat reader)".to_owned(),
            ),
        };
        Shell::start(member, &begin, &undo)
    }
}

/// A shell process that has run some commands to inject a fault, and runs undo commands when its stdin closes. The
/// kernel closes stdin even if this program is killed, so a fault is never left behind.
pub struct Shell(Child);

impl Shell {
    /// Runs `begin` in the member's directory, and returns once it has succeeded.
    fn start(member: &Member, begin: &str, undo: &str) -> Shell {
        let script = format!(
            "undo() {{ set +e; {undo}; wait; }}; trap 'undo 2> /dev/null' EXIT; trap '' HUP INT TERM PIPE
             {begin}
             echo; read -r _"
        );
        let child = Command::new("sh")
            .args(["-ec", &script])
            .current_dir(&member.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut shell = Shell(child.expect("sh runs"));
        let output = shell.0.stdout.as_mut().expect("a pipe");
        assert!(output.read_exact(&mut [0]).is_ok(), "failed: {begin}");
        shell
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // `wait` closes the shell's stdin first, which triggers the undo.
        let _ = self.0.wait();
    }
}
