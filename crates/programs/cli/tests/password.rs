//! Tests the password prompt on a pseudo-terminal. The test program runs a copy of itself that plays the part of a
//! shell, and that copy runs another copy that plays the part of `etcdctl`.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rustix::process::{ioctl_tiocsctty, setsid};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use signal_hook::consts::SIGINT;

/// This variable selects the role of the process: the shell or the tool.
const PART: &str = "PART_AT_THE_TERMINAL";

fn start(part: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "ctrl_c_at_the_prompt_restores_the_echo"])
        .env(PART, part);
    command
}

fn echoes(terminal: impl AsFd) -> bool {
    tcgetattr(terminal)
        .unwrap()
        .local_modes
        .contains(LocalModes::ECHO)
}

#[test]
fn ctrl_c_at_the_prompt_restores_the_echo() {
    match std::env::var(PART).as_deref() {
        Ok("shell") => return shell(),
        Ok(_) => {
            let _ = cli::ctl(
                cli::Program::Etcdctl,
                &["--user", "root", "get", "a"].map(String::from),
            );
            return;
        }
        Err(_) => {}
    }
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY;
    let keyboard = openpt(flags).unwrap();
    grantpt(&keyboard).unwrap();
    unlockpt(&keyboard).unwrap();
    let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
    let stdin = terminal.try_clone().unwrap();
    let mut shell = start("shell").stdin(stdin).stdout(Stdio::null()).spawn().unwrap();
    while echoes(&terminal) {
        assert_eq!(shell.try_wait().unwrap(), None, "it ended without a prompt");
        std::thread::yield_now();
    }
    File::from(keyboard.try_clone().unwrap())
        .write_all(b"\x03")
        .unwrap();
    assert!(shell.wait().unwrap().success());
}

/// Plays the part of a shell that starts the tool. We need this extra process because the system resets a terminal when
/// its session leader exits, which would hide whether the tool itself had restored the terminal.
fn shell() {
    setsid().unwrap();
    ioctl_tiocsctty(std::io::stdin()).unwrap();
    // Ctrl-C may send SIGINT to this shell process as well as to the tool, so install a handler that keeps the shell
    // alive.
    signal_hook::flag::register(SIGINT, Arc::<AtomicBool>::default()).unwrap();
    let status = start("tool").status().unwrap();
    assert_eq!(status.signal(), Some(SIGINT));
    assert!(echoes(std::io::stdin()));
}
