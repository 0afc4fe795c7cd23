//! Runs an etcd-compatible server or cluster inside your Rust tests, with no binary to install. The members run the
//! same code as `mainstay server`.
//!
//! ```
//! let member = mainstay_server::Member::start()?;
//! let endpoint = member.endpoint(); // for any client of etcd
//! assert!(endpoint.starts_with("http://127.0.0.1:"));
//! # Ok::<(), mainstay_server::Error>(())
//! ```
//!
//! Use [`Member::start`] for a single member with the default settings, or a [`Builder`] to pass flags, enable TLS or
//! start a larger cluster. Each member has its own ports, data directory and threads, so tests can run in parallel.
//!
//! All functions block. They don't need an async runtime, but it is safe to call them inside one. The library never
//! installs a signal handler, exits the process or reads `ETCD_` environment variables.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use server::Embedded;
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

/// How long a member may take to become ready.
const READY_MAX: Duration = Duration::from_secs(60);

/// Flags that callers may not pass, because overriding them would make [`Member::endpoint`] or [`Member::data_dir`]
/// return the wrong value.
const RESERVED_FLAGS: [&str; 4] = [
    "config-file",
    "data-dir",
    "listen-client-urls",
    "listen-peer-urls",
];

/// A member in this process. Dropping it stops the member and deletes its temporary directory.
#[derive(Debug)]
#[must_use = "the member stops when it is dropped"]
pub struct Member {
    // The first field is dropped first, so the member stops before its directory is deleted.
    running: Option<Embedded>,
    args: Vec<String>,
    data_dir: PathBuf,
    client: Port,
    peer: Port,
    _temporary: Option<TempDir>,
}

impl Member {
    /// Starts an empty cluster of one member, and waits until it serves clients.
    ///
    /// # Errors
    /// As for [`Builder::start`].
    pub fn start() -> Result<Member, Error> {
        Member::builder().start()
    }

    /// Returns a builder with the default settings. Use it to pass flags or to start a larger cluster.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// The URL for clients, such as `http://127.0.0.1:41523`. It stays the same after a restart.
    pub fn endpoint(&self) -> &str {
        &self.client.url
    }

    /// The URL for other members.
    pub fn peer_url(&self) -> &str {
        &self.peer.url
    }

    /// The data directory, in the format of etcd.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Stops the member if it is running, and keeps its data. In-flight requests may fail.
    ///
    /// The member's listeners and files are closed when this returns, although a few idle threads take about a second
    /// longer to exit. With `--backup-target`, the backup threads may keep files open until then.
    ///
    /// # Errors
    /// [`Error::Member`] if the member has failed since its start, for example because of its disk.
    pub fn stop(&mut self) -> Result<(), Error> {
        self.running
            .take()
            .map_or(Ok(()), |mut running| running.stop().map_err(Error::Member))
    }

    /// Stops the member, if it is running, and starts it again with the same data and ports. This does not wait for a
    /// quorum, so a stopped cluster can be restarted one member after the other. See
    /// [`wait_until_ready`](Self::wait_until_ready).
    ///
    /// # Errors
    /// [`Error::Member`] if the member has failed, or cannot open its files.
    pub fn restart(&mut self) -> Result<(), Error> {
        self.stop()?;
        self.running = Some(Embedded::start(&self.args).map_err(Error::Member)?);
        Ok(())
    }

    /// Waits until the member serves clients. After each start, a member has to reach a quorum once before it serves
    /// them.
    ///
    /// # Errors
    /// [`Error::Member`] if the member has stopped, or is not ready within a minute.
    pub fn wait_until_ready(&self) -> Result<(), Error> {
        match &self.running {
            Some(running) => running.wait_until_ready(READY_MAX).map_err(Error::Member),
            None => Err(Error::Member("the member is stopped; call restart()".to_owned())),
        }
    }
}

/// The settings of new members.
///
/// ```
/// let builder = mainstay_server::Member::builder().flag("--emulated-version=3.6");
/// let mut members = builder.start_cluster(3)?;
/// members[0].stop()?;
/// members[0].restart()?;
/// members[0].wait_until_ready()?;
/// # Ok::<(), mainstay_server::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Builder {
    flags: Vec<String>,
    data_dir: Option<PathBuf>,
    has_tls: bool,
}

impl Builder {
    /// Adds a flag of `mainstay server`, such as `--quota-backend-bytes=1000000`. The log level is `error` by default.
    pub fn flag(mut self, flag: impl Into<String>) -> Builder {
        self.flags.push(flag.into());
        self
    }

    /// Uses this data directory instead of a temporary one. It is created if it is missing, and never deleted.
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Builder {
        self.data_dir = Some(path.into());
        self
    }

    /// Serves clients over HTTPS. You must also pass either `--cert-file` and `--key-file`, or `--auto-tls`.
    pub fn client_tls(mut self) -> Builder {
        self.has_tls = true;
        self
    }

    /// Starts a single-member cluster, and waits until it serves clients. With `--join` or a discovery service, this
    /// waits indefinitely for the other cluster, as the server does.
    ///
    /// # Errors
    /// If a flag is invalid, the data directory is damaged or in use, or the member is not ready within a minute.
    pub fn start(&self) -> Result<Member, Error> {
        Ok(self.start_cluster(1)?.remove(0))
    }

    /// Starts a cluster of `size` members with the names `m1`, `m2` and so on, and waits until all serve clients.
    ///
    /// # Errors
    /// As for [`start`](Self::start). Also fails if a data directory is set and `size` is greater than 1.
    pub fn start_cluster(&self, size: usize) -> Result<Vec<Member>, Error> {
        self.check(size)?;
        let mut members = (1..=size)
            .map(|number| self.prepare(number))
            .collect::<Result<Vec<_>, _>>()?;
        let peers: Vec<String> = (1..)
            .zip(&members)
            .map(|(number, member)| format!("m{number}={}", member.peer_url()))
            .collect();
        for member in &mut members {
            // A single member keeps the default `--initial-cluster`, which stays correct if the caller overrides
            // `--name`.
            if size > 1 {
                member.args.push(format!("--initial-cluster={}", peers.join(",")));
            }
            member.args.extend_from_slice(&self.flags);
            member.restart()?;
        }
        members.iter().try_for_each(Member::wait_until_ready)?;
        Ok(members)
    }

    fn check(&self, size: usize) -> Result<(), Error> {
        let mut names = self
            .flags
            .iter()
            .filter_map(|flag| flag.trim_start_matches('-').split('=').next());
        if let Some(name) = names.find(|name| RESERVED_FLAGS.contains(name)) {
            return Err(Error::Settings(format!(
                "remove --{name}: the library chooses the ports, and data_dir() sets the directory"
            )));
        }
        if size > 1 && self.data_dir.is_some() {
            return Err(Error::Settings(
                "members cannot share a data directory; remove data_dir()".to_owned(),
            ));
        }
        Ok(())
    }

    /// Allocates the ports and the data directory for member `number`, without starting it.
    fn prepare(&self, number: usize) -> Result<Member, Error> {
        let (data_dir, temporary) = match &self.data_dir {
            Some(path) => (std::path::absolute(path)?, None),
            None => {
                let temporary = TempDir::with_prefix("mainstay-")?;
                (temporary.path().join("data"), Some(temporary))
            }
        };
        let Some(path) = data_dir.to_str() else {
            return Err(Error::Settings(format!("the path {data_dir:?} must be UTF-8")));
        };
        let client = Port::reserve(if self.has_tls { "https" } else { "http" })?;
        let peer = Port::reserve("http")?;
        let args = vec![
            format!("--name=m{number}"),
            format!("--data-dir={path}"),
            format!("--listen-client-urls={}", client.url),
            format!("--advertise-client-urls={}", client.url),
            format!("--listen-peer-urls={}", peer.url),
            format!("--initial-advertise-peer-urls={}", peer.url),
            "--log-level=error".to_owned(),
        ];
        Ok(Member {
            running: None,
            args,
            data_dir,
            client,
            peer,
            _temporary: temporary,
        })
    }
}

/// Why a member did not start or stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings of the [`Builder`] are invalid.
    #[error("{0}")]
    Settings(String),
    /// A port or a temporary directory could not be allocated.
    #[error("cannot get a port or a directory for a member: {0}")]
    Io(#[from] io::Error),
    /// The member rejected its flags or its files, has failed, or is not ready.
    #[error("{0}")]
    Member(String),
}

/// Keeps a port reserved, even while its member is stopped, by holding a socket that is bound but never listens. Linux
/// won't hand the port out to anyone who asks for a free one. The member can still listen on it, because both sockets
/// set `SO_REUSEADDR`.
#[derive(Debug)]
struct Port {
    url: String,
    _socket: Socket,
}

impl Port {
    fn reserve(scheme: &str) -> io::Result<Port> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        let address = socket
            .local_addr()?
            .as_socket()
            .expect("the socket has an IP address");
        Ok(Port {
            url: format!("{scheme}://{address}"),
            _socket: socket,
        })
    }
}

/// Runs the example in the embedding guide as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/guides/embedding.md")]
struct Guide;
