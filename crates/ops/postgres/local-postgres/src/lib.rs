//! Runs throw-away PostgreSQL servers from the programs that are installed on this machine.
//!
//! [`Server`] is the single server behind `mainstay dev --journal`. With the `cluster` feature, `Cluster` gives tests and
//! benchmarks a primary with synchronous standbys, and the means to break them.
//!
//! The servers live in a temporary directory and listen only on 127.0.0.1. They stop, and their files are deleted, when
//! the value is dropped or this process ends, even by SIGKILL. PostgreSQL refuses to run as root, so root runs it as the
//! user `postgres` or `nobody`. The superuser can only connect through a socket in the private directory.
//!
//! This crate uses nothing but the standard library, so that the tests of any other crate can depend on it.

#[cfg(feature = "cluster")]
mod cluster;
mod programs;
mod session;
mod site;

use std::io;

#[cfg(feature = "cluster")]
pub use cluster::{Cluster, OldPrimary, Settings, Tls};
pub use programs::find_programs;
#[cfg(feature = "cluster")]
pub use session::Session;
use site::Site;
pub use site::is_port_free;

/// One server without standbys, so members need `--journal-durability=server`.
pub struct Server {
    site: Site,
}

impl Server {
    /// Creates and starts a server, and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// If PostgreSQL isn't installed, the error has the kind `NotFound` and says how to install it.
    pub fn start() -> io::Result<Server> {
        let servers = 1;
        let wal_segment_megabytes = 1;
        let mut site = Site::create(&std::env::temp_dir(), servers, wal_segment_megabytes)?;
        site.configure("host all mainstay 127.0.0.1/32 scram-sha-256", "")?;
        site.start_first()?;
        Ok(Server { site })
    }

    /// The URL for `--journal`. It contains a random password.
    pub fn url(&self) -> String {
        self.site.url(&[0])
    }

    /// The password in the URL.
    pub fn password(&self) -> &str {
        &self.site.password
    }
}
