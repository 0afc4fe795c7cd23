//! Forwards connections to the members in turn. Failed members are skipped, and tried again after a delay
//! (server/proxy/tcpproxy).

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use client::set_socket_options;
use logging::Log;
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};

/// Pause after a failure to accept, for example because the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A member to forward to.
pub struct Remote {
    pub host: String,
    pub port: u16,
    /// The priority from the member's SRV record. Lower numbers are preferred, so a member is used only when all
    /// members with a lower number have failed.
    priority: u16,
    active: Cell<bool>,
}

impl Remote {
    /// A member that counts as active until a connection to it fails.
    pub fn new(host: &str, port: u16, priority: u16) -> Remote {
        Remote {
            host: host.to_string(),
            port,
            priority,
            active: Cell::new(true),
        }
    }

    /// The address as `host:port`.
    pub fn address(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }
}

/// Forwards connections to the members.
pub struct Proxy {
    remotes: Vec<Remote>,
    next: Cell<usize>,
    retry_delay: Duration,
    log: Log,
}

impl Proxy {
    pub fn new(remotes: Vec<Remote>, retry_delay: Duration, log: Log) -> Rc<Proxy> {
        Rc::new(Proxy {
            remotes,
            next: Cell::new(0),
            retry_delay,
            log,
        })
    }

    /// Accepts and forwards connections until the process ends.
    pub async fn run(self: Rc<Proxy>, listener: std::net::TcpListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        self.log
            .info("ready to proxy client requests")
            .list("endpoints", self.remotes.iter().map(Remote::address))
            .emit();
        LocalSet::new()
            .run_until(async {
                spawn_local(self.clone().reactivate());
                loop {
                    match listener.accept().await {
                        Ok((client, _)) => {
                            spawn_local(self.clone().serve(client));
                        }
                        Err(error) => {
                            let line = self.log.warn("failed to accept a connection");
                            line.error(error).emit();
                            tokio::time::sleep(ACCEPT_PAUSE).await;
                        }
                    }
                }
            })
            .await
    }

    /// Picks a member by round robin among the active members that have the best (lowest) priority.
    fn pick(&self) -> Option<&Remote> {
        let active = self.remotes.iter().filter(|remote| remote.active.get());
        let best = active.map(|remote| remote.priority).min()?;
        for _ in 0..self.remotes.len() {
            let at = self.next.get();
            self.next.set((at + 1) % self.remotes.len());
            if self.remotes[at].active.get() && self.remotes[at].priority == best {
                return Some(&self.remotes[at]);
            }
        }
        None
    }

    async fn serve(self: Rc<Proxy>, mut client: TcpStream) {
        while let Some(remote) = self.pick() {
            match client::connect_tcp(&remote.address()).await {
                Ok(mut member) => {
                    let _ = set_socket_options(&client).and_then(|()| set_socket_options(&member));
                    // An I/O error simply closes both connections. The client and the member notice that themselves.
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut member).await;
                    return;
                }
                Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                    // We are out of file descriptors, which isn't the member's fault, so it stays active.
                    return self
                        .log
                        .warn("failed to forward a connection")
                        .error(error)
                        .emit();
                }
                Err(error) => {
                    remote.active.set(false);
                    self.warn("deactivated endpoint", remote, &error);
                }
            }
        }
    }

    fn warn(&self, text: &str, remote: &Remote, error: &io::Error) {
        self.log
            .warn(text)
            .text("address", remote.address())
            .span("interval", self.retry_delay)
            .error(error)
            .emit();
    }

    /// Periodically tries to connect to the members that have failed, and reactivates those that accept.
    async fn reactivate(self: Rc<Proxy>) {
        loop {
            tokio::time::sleep(self.retry_delay).await;
            for at in 0..self.remotes.len() {
                if !self.remotes[at].active.get() {
                    spawn_local(self.clone().try_again(at));
                }
            }
        }
    }

    async fn try_again(self: Rc<Proxy>, at: usize) {
        let remote = &self.remotes[at];
        match client::connect_tcp(&remote.address()).await {
            Ok(_) => {
                remote.active.set(true);
                let line = self.log.info("activated");
                line.text("address", remote.address()).emit();
            }
            Err(error) => self.warn(
                "failed to activate endpoint (stay inactive for another interval)",
                remote,
                &error,
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_a_worse_priority_are_used_only_after_failures() {
        let remotes = [(1, 20), (2, 10), (3, 10)].map(|(port, priority)| Remote::new("host", port, priority));
        let proxy = Proxy::new(remotes.into(), Duration::ZERO, Log::early().unwrap());
        let ports = || [(); 3].map(|()| proxy.pick().unwrap().port);
        assert_eq!(ports(), [2, 3, 2]);
        proxy.remotes[1..]
            .iter()
            .for_each(|remote| remote.active.set(false));
        assert_eq!(ports(), [1, 1, 1]);
    }
}
