//! Tells systemd that the service is ready, or why it is not yet (systemd: sd_notify).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use super::Log;

/// Sends `READY=1` to systemd if `NOTIFY_SOCKET` is set.
pub fn notify_systemd(log: &Log) {
    log.info("notifying init daemon").emit();
    match notify("READY=1") {
        Ok(()) => log.info("successfully notified init daemon").emit(),
        Err(error) => log
            .error("failed to notify systemd for readiness")
            .error(error)
            .emit(),
    }
}

/// Sets the text that `systemctl status` shows. `more_time` extends the start-up timeout, so that systemd doesn't kill
/// a member that is still waiting for its peers.
pub fn notify_systemd_status(text: &str, more_time: Option<Duration>) {
    let time = more_time.map(|time| format!("\nEXTEND_TIMEOUT_USEC={}", time.as_micros()));
    // Errors are ignored: the worst outcome is that systemd applies its normal timeout.
    let _ = notify(&format!("STATUS={text}{}", time.unwrap_or_default()));
}

fn notify(message: &str) -> io::Result<()> {
    match std::env::var_os("NOTIFY_SOCKET") {
        Some(path) => send(path.as_bytes(), message),
        None => Ok(()),
    }
}

fn send(path: &[u8], message: &str) -> io::Result<()> {
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
    };
    UnixDatagram::unbound()?
        .send_to_addr(message.as_bytes(), &address)
        .map(drop)
}
