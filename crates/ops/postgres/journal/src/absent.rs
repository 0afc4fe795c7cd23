//! Stands in for the driver in a build without the feature `postgres`, so that no other crate needs to know the feature.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use journal_protocol::{
    Description, Engine, Error, ErrorKind, Founding, Located, Position, Request, Rows, Snapshot,
};
use types::{LogIndex, Lookup};

use crate::reports::{Event, ServerStatus};

/// A connection to PostgreSQL, which this build can't make.
pub struct Postgres(Infallible);

/// A member's main connection, which this build can't make.
pub struct Link(Infallible);

fn absent() -> Error {
    let message = "this build of Mainstay has no support for PostgreSQL. To use a journal, build it with the Cargo \
                   feature `postgres`, which is on by default";
    Error::new(ErrorKind::Misconfigured, message)
}

impl Link {
    /// Always fails.
    pub fn start(_: &config::Journal, _: Box<dyn Fn(Event) + Send>) -> Result<Link, Error> {
        Err(absent())
    }

    /// Unreachable.
    pub fn send(&self, _: Request, _: Duration) {
        match self.0 {}
    }
}

impl Postgres {
    /// Always fails.
    pub fn new(_: &config::Journal) -> Result<Postgres, Error> {
        Err(absent())
    }

    /// Unreachable.
    pub fn create_schema(&mut self) -> Result<(), Error> {
        match self.0 {}
    }

    /// Unreachable.
    pub fn upgrade_schema(&mut self) -> Result<(), Error> {
        match self.0 {}
    }

    /// Unreachable.
    pub fn has_backup_target(&mut self, _: &str) -> Result<bool, Error> {
        match self.0 {}
    }

    /// Unreachable.
    pub fn add_backup_target(&mut self, _: &str) -> Result<(), Error> {
        match self.0 {}
    }

    /// Unreachable.
    pub fn server_status(&mut self) -> Result<ServerStatus, Error> {
        match self.0 {}
    }
}

impl Engine for Postgres {
    fn describe(&mut self) -> Result<Description, Error> {
        match self.0 {}
    }

    fn locate(&mut self, _: &Position, _: LogIndex) -> Result<Located, Error> {
        match self.0 {}
    }

    fn shares_log(&mut self, _: &Position, _: &Position) -> Result<Lookup<()>, Error> {
        match self.0 {}
    }

    fn rows(&mut self, _: &Position) -> Result<Option<Rows>, Error> {
        match self.0 {}
    }

    fn begin_upload(&mut self, _: u64) -> Result<(), Error> {
        match self.0 {}
    }

    fn put_chunk(&mut self, _: u64, _: u32, _: &[u8]) -> Result<bool, Error> {
        match self.0 {}
    }

    fn chunk(&mut self, _: u64, _: u32) -> Result<Option<Bytes>, Error> {
        match self.0 {}
    }

    fn commit_snapshot(&mut self, _: &Snapshot) -> Result<bool, Error> {
        match self.0 {}
    }

    fn trim(&mut self) -> Result<bool, Error> {
        match self.0 {}
    }

    fn found(&mut self, _: &Founding) -> Result<bool, Error> {
        match self.0 {}
    }

    fn seal(&mut self) -> Result<(), Error> {
        match self.0 {}
    }
}
