//! Finds the process that is listening on a port, so that an "address in use" error can name it. Unless we run as root,
//! only processes of the same user are visible.

use procfs::process::{FDTarget, all_processes};

/// Returns the name and ID of the process that listens on a TCP port, or `None` if it can't be found.
pub fn listener_on(port: u16) -> Option<String> {
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()];
    let listening = sockets.into_iter().flatten().flatten().find(|socket| {
        socket.local_address.port() == port && socket.state == procfs::net::TcpState::Listen
    })?;
    let socket = FDTarget::Socket(listening.inode);
    let own = i32::try_from(std::process::id()).ok();
    let found = all_processes().ok()?.flatten().find(|process| {
        let mut fds = process.fd().into_iter().flatten().flatten();
        Some(process.pid) != own && fds.any(|fd| fd.target == socket)
    })?;
    Some(format!("{}, process {}", found.stat().ok()?.comm, found.pid))
}
