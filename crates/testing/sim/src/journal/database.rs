//! A model of PostgreSQL with synchronous standbys. [`Tables`] defines what each transaction does, and this module adds
//! what can go wrong around it: a commit is visible long before a standby has it, and a replaced primary keeps
//! answering.
//!
//! A server's WAL is a list of transactions. The next server, after a restart or a failover, replays a prefix of it.

use std::rc::Rc;

use bytes::Bytes;
use journal_protocol::{
    Description, Engine, Error, ErrorKind, Founding, Located, Position, Rows, Snapshot, Tables,
};
use types::{LogIndex, Lookup};

type Transaction = Rc<dyn Fn(&mut Tables)>;

/// How a server treats its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Running,
    /// The process has ended, so connections are reset.
    Crashed,
    /// The machine is gone, so requests hang.
    Vanished,
}

/// One process of a primary.
#[derive(Default)]
pub struct Server {
    pub state: State,
    pub tables: Tables,
    wal: Vec<Transaction>,
    /// How many transactions survive a restart.
    pub flushed: usize,
    /// How many survive a failover.
    pub replicated: usize,
    /// Whether no standby answers. That is so for good once the server has been replaced.
    pub lacks_standbys: bool,
    /// Whether `synchronous_standby_names` is empty, so that commits wait for nobody.
    pub is_unguarded: bool,
}

impl Server {
    /// Runs a transaction with an asynchronous commit.
    pub fn write<T>(&mut self, transaction: impl Fn(&mut Tables) -> T + 'static) -> T {
        let result = transaction(&mut self.tables);
        self.wal.push(Rc::new(move |tables| drop(transaction(tables))));
        result
    }

    /// The number of transactions so far.
    pub fn written(&self) -> usize {
        self.wal.len()
    }

    /// The server that follows this one, and has only its first `kept` transactions.
    pub fn successor(&self, kept: usize) -> Server {
        let (wal, mut tables) = (self.wal[..kept].to_vec(), Tables::default());
        for transaction in &wal {
            transaction(&mut tables);
        }
        let number = self.tables.server + 1;
        let mut server = Server {
            tables,
            wal,
            flushed: kept,
            replicated: self.replicated.min(kept),
            ..Server::default()
        };
        // This goes into the WAL, so that a later replay runs each transaction on the server that first ran it.
        server.write(move |tables| tables.server = number);
        server.flushed += 1;
        server
    }

    /// The state of the journal, as an observer with direct access sees it.
    pub fn journal(&mut self) -> Description {
        self.tables.describe().expect("every server has the journal")
    }
}

/// A connection for starting a member or for transferring a snapshot.
pub struct Connection<'a> {
    pub server: &'a mut Server,
    /// How many more calls succeed. The first one that fails still takes effect, as if only its response were lost.
    pub calls_left: usize,
}

impl Connection<'_> {
    fn read<T>(&mut self, call: impl FnOnce(&mut Server) -> Result<T, Error>) -> Result<T, Error> {
        if self.server.state != State::Running {
            return Err(broken());
        }
        let result = call(self.server);
        self.calls_left = self.calls_left.checked_sub(1).ok_or_else(broken)?;
        result
    }

    fn write<T>(&mut self, call: impl Fn(&mut Tables) -> Result<T, Error> + 'static) -> Result<T, Error> {
        self.read(|server| server.write(call))
    }
}

pub fn broken() -> Error {
    Error::new(ErrorKind::Unavailable, "the connection is broken")
}

impl Engine for Connection<'_> {
    fn describe(&mut self) -> Result<Description, Error> {
        self.read(|server| server.tables.describe())
    }

    fn locate(&mut self, position: &Position, index: LogIndex) -> Result<Located, Error> {
        self.read(|server| server.tables.locate(position, index))
    }

    fn shares_log(&mut self, own: &Position, snapshot: &Position) -> Result<Lookup<()>, Error> {
        self.read(|server| server.tables.shares_log(own, snapshot))
    }

    fn begin_upload(&mut self, id: u64) -> Result<(), Error> {
        self.write(move |tables| tables.begin_upload(id))
    }

    fn put_chunk(&mut self, id: u64, number: u32, data: &[u8]) -> Result<bool, Error> {
        let data = data.to_vec();
        self.write(move |tables| tables.put_chunk(id, number, &data))
    }

    fn chunk(&mut self, id: u64, number: u32) -> Result<Option<Bytes>, Error> {
        self.read(|server| server.tables.chunk(id, number))
    }

    fn commit_snapshot(&mut self, snapshot: &Snapshot) -> Result<bool, Error> {
        let snapshot = *snapshot;
        self.write(move |tables| tables.commit_snapshot(&snapshot))
    }

    fn trim(&mut self) -> Result<bool, Error> {
        self.write(Tables::trim)
    }

    fn found(&mut self, founding: &Founding) -> Result<bool, Error> {
        let founding = founding.clone();
        let is_founded = self.write(move |tables| tables.found(&founding))?;
        (self.server.flushed, self.server.replicated) = (self.server.written(), self.server.written());
        Ok(is_founded)
    }

    fn rows(&mut self, _: &Position) -> Result<Option<Rows>, Error> {
        unreachable!("only an export reads rows outside a round")
    }

    fn seal(&mut self) -> Result<(), Error> {
        unreachable!("only an export seals a journal")
    }
}
