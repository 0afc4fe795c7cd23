//! Servers, journals, and a member that is driven by hand.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use api::version::Version;
use bytes::Bytes;
use journal::{Event, Link, Postgres};
use journal_protocol::{
    Append, BATCH_BYTES_MAX, Batch, Caller, Engine, Error, Founding, Position, Profile, Request, Response,
    Resume, Round, Upload,
};
use local_postgres::{Cluster, Settings};
use types::{ClusterId, LogIndex, MemberId, Term};

/// A timeout that only expires if the test fails.
pub const LONG: Duration = Duration::from_secs(60);
pub const CLUSTER_ID: ClusterId = ClusterId(7);

/// The servers' defaults are the opposite of what the driver needs, so that it has to override them.
pub fn settings(standbys: usize) -> Settings {
    Settings {
        standbys,
        configuration: "synchronous_commit = off\nclient_min_messages = error\n".to_owned(),
        parent: "/dev/shm".into(),
        ..Settings::default()
    }
}

pub fn start(standbys: usize) -> Cluster {
    Cluster::start_with(&settings(standbys)).unwrap()
}

/// The settings for a server without standbys.
pub fn single(url: &str) -> config::Journal {
    config::Journal {
        durability: config::Durability::Server,
        ..config::Journal::new(url)
    }
}

pub fn first() -> Position {
    Position::first(CLUSTER_ID, LogIndex(1), Term(1))
}

pub fn create(journal: &config::Journal) -> Result<Postgres, Error> {
    let mut engine = Postgres::new(journal)?;
    engine.create_schema()?;
    let mut upload = Upload::begin(&mut engine, 1, first())?;
    upload.put(&mut engine, b"a data file")?;
    assert!(engine.found(&Founding {
        cluster_id: CLUSTER_ID,
        min_ttl: 2,
        snapshot: upload.snapshot(),
        replaces: false,
    })?);
    Ok(engine)
}

pub fn append(data: impl Into<Bytes>) -> Append {
    let data = data.into();
    Append {
        digest: Batch::digest(&data),
        data,
        entries: 1,
        leases: Vec::new(),
        term: None,
        new_leader: None,
        expiries: None,
    }
}

pub fn eventually(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[track_caller]
pub fn assert_fails<T>(result: Result<T, Error>, expected: &str) -> Error {
    let Err(error) = result else {
        panic!("it has succeeded, instead of failing with {expected:?}");
    };
    assert!(error.message.contains(expected), "{expected:?} isn't in: {error}");
    error
}

pub struct Member {
    pub link: Link,
    pub events: Receiver<Event>,
    pub caller: Caller,
}

impl Member {
    pub fn new(journal: &config::Journal, id: u64) -> Member {
        let (sender, events) = channel();
        Member {
            link: Link::start(journal, Box::new(move |event| drop(sender.send(event)))).unwrap(),
            events,
            caller: Caller {
                cluster_id: CLUSTER_ID,
                member: MemberId(id),
                epoch: 0,
                position: first(),
            },
        }
    }

    pub fn join(journal: &config::Journal, id: u64) -> Member {
        let mut member = Member::new(journal, id);
        assert!(matches!(member.resume(LONG).unwrap(), Response::Resumed { .. }));
        member
    }

    pub fn send_resume(&mut self, timeout: Duration) {
        self.caller.epoch += 1;
        let resume = Resume {
            caller: self.caller,
            profile: Profile {
                name: "test".to_owned(),
                client_urls: Vec::new(),
                version: Version::new(3, 7, 0),
            },
            is_new: true,
            replaces: None,
            opens_gate: true,
        };
        self.link.send(Request::Resume(resume), timeout);
    }

    pub fn send_round(&self, data: Option<&'static str>, timeout: Duration) {
        let round = Round {
            caller: self.caller,
            append: data.map(append),
            report: None,
            bytes_max: BATCH_BYTES_MAX,
        };
        self.link.send(Request::Round(round), timeout);
    }

    pub fn response(&self) -> Result<Response, Error> {
        loop {
            if let Event::Response(result) = self.events.recv_timeout(2 * LONG).unwrap() {
                return result;
            }
        }
    }

    pub fn resume(&mut self, timeout: Duration) -> Result<Response, Error> {
        self.send_resume(timeout);
        self.response()
    }

    /// Appends a row, and returns its number.
    pub fn write(&mut self, data: &'static str) -> Result<u64, Error> {
        self.send_round(Some(data), LONG);
        let response = self.response()?;
        let Response::Confirmed(confirmed) = response else {
            panic!("{response:?}");
        };
        self.caller.position = confirmed.rows.last;
        Ok(confirmed.rows.last.row)
    }
}
