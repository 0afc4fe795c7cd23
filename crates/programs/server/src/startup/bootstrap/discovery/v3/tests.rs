//! Tests of `Joining` with a fake service that responds at once.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use types::{MemberId, Revision};

use super::*;

const OWN: MemberId = MemberId(0xa);
const OWN_URLS: &str = "a=http://a:1";

/// A service whose responses are ready at once.
#[derive(Default)]
struct FakeService {
    size: Option<&'static str>,
    entries: Vec<Entry>,
    /// The results that successive calls to `changes` return. A call panics if none are left.
    changes: VecDeque<Result<Vec<Entry>, String>>,
    /// How many of the next requests fail.
    failures: u32,
    pauses: Vec<u64>,
}

impl FakeService {
    fn fails(&mut self) -> Result<(), String> {
        match self.failures {
            0 => Ok(()),
            _ => {
                self.failures -= 1;
                Err("context deadline exceeded".to_owned())
            }
        }
    }
}

impl Service for &RefCell<FakeService> {
    async fn get(&mut self, key: &str) -> Result<Option<Vec<u8>>, String> {
        assert_eq!(key, "/_etcd/registry/t/_config/size");
        let mut service = self.borrow_mut();
        service.fails()?;
        Ok(service.size.map(|size| size.as_bytes().to_vec()))
    }

    async fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Revision), String> {
        assert_eq!(prefix, "/_etcd/registry/t/members");
        let mut service = self.borrow_mut();
        service.fails()?;
        Ok((service.entries.clone(), Revision(100)))
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<(), String> {
        let mut service = self.borrow_mut();
        service.fails()?;
        let created = i64::try_from(service.entries.len()).unwrap() + 50;
        let entry = Entry::new(key.as_bytes(), value.as_bytes(), Revision(created));
        service.entries.push(entry);
        Ok(())
    }

    async fn changes(&mut self, _: &str, from: Revision) -> Result<Vec<Entry>, String> {
        assert_eq!(from, Revision(101));
        self.borrow_mut()
            .changes
            .pop_front()
            .expect("there are too many calls of `changes`")
    }

    async fn pause(&mut self, span: Duration) {
        self.borrow_mut().pauses.push(span.as_secs());
    }
}

#[derive(Default)]
struct Lines(RefCell<Vec<LogLine>>);

impl Log for Lines {
    fn log(&self, line: LogLine) {
        self.0.borrow_mut().push(line);
    }
}

fn at_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("the fake service never waits"),
    }
}

fn entry(id: u64, value: &str, created: i64) -> Entry {
    Entry::new(
        registry::member_key("t", MemberId(id)).as_bytes(),
        value.as_bytes(),
        Revision(created),
    )
}

/// Joins, and returns the names of the members and the messages of the server log.
fn join(service: &RefCell<FakeService>) -> (Result<Vec<String>, String>, Vec<String>) {
    let discovery = Discovery {
        token: "t".to_owned(),
        endpoints: vec!["x:1".to_owned(), "y:1".to_owned()],
        ..Discovery::default()
    };
    let lines = Lines::default();
    let joining = Joining::new(&discovery, OWN, service, &lines);
    let joined = at_once(joining.join(OWN_URLS));
    let joined = joined.map(|members| members.into_iter().map(|member| member.name).collect());
    let texts = lines.0.into_inner().into_iter().map(|line| line.msg.into_owned());
    (joined, texts.collect())
}

fn names(list: &[&str]) -> Result<Vec<String>, String> {
    Ok(list.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn a_member_waits_for_the_others() {
    let service = RefCell::new(FakeService {
        size: Some("3"),
        entries: vec![entry(1, "b=http://b:1", 10)],
        changes: [
            Ok(vec![entry(OWN.0, "", 60)]),
            Ok(vec![entry(2, "c=http://c:1", 70)]),
        ]
        .into(),
        ..FakeService::default()
    });
    let (joined, lines) = join(&service);
    assert_eq!(joined, names(&["b", "a", "c"]));
    assert_eq!(
        lines,
        [
            "found peer from discovery service",
            "register member itself successfully",
            "found peer from discovery service",
            "found peer from discovery service",
            "waiting for peers from discovery service",
            "invalid peer info returned from discovery service",
            "found peer from discovery service",
            "found all needed peers from discovery service",
            "discovery joined cluster successfully",
        ]
    );
}

#[test]
fn a_member_is_refused_if_the_cluster_is_full_or_has_no_size() {
    for (size, error) in [
        (None, "discovery: size key not found"),
        (Some("0"), "discovery: size key is bad"),
        (Some("1"), "discovery: cluster is full"),
    ] {
        let service = RefCell::new(FakeService {
            size,
            entries: vec![entry(1, "b=http://b:1", 10)],
            ..FakeService::default()
        });
        let (joined, lines) = join(&service);
        assert_eq!(joined, Err(error.to_owned()));
        assert_eq!(lines.last().unwrap(), "discovery failed to join cluster");
        assert_eq!(service.borrow().entries.len(), 1, "nothing was written");
    }
}

#[test]
fn a_registered_member_can_join_again() {
    let service = RefCell::new(FakeService {
        size: Some("2"),
        entries: vec![entry(OWN.0, OWN_URLS, 5), entry(1, "b=http://b:1", 10)],
        ..FakeService::default()
    });
    assert_eq!(join(&service).0, names(&["a", "b"]));
}

#[test]
fn the_pause_between_attempts_doubles_up_to_a_limit() {
    let service = RefCell::new(FakeService {
        size: Some("1"),
        failures: 10,
        ..FakeService::default()
    });
    let (joined, lines) = join(&service);
    assert_eq!(joined, names(&["a"]));
    assert_eq!(service.borrow().pauses, [2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
    assert_eq!(lines[0], "failed to get cluster size from discovery service");
    assert_eq!(lines[1], "retry connecting to discovery service");
}

#[test]
fn a_broken_watch_is_replaced_by_a_new_one() {
    let service = RefCell::new(FakeService {
        size: Some("2"),
        changes: [
            Err("compacted".to_owned()),
            Ok(vec![entry(1, "b=http://b:1", 70)]),
        ]
        .into(),
        ..FakeService::default()
    });
    assert_eq!(join(&service).0, names(&["a", "b"]));
    // The join consumed both scripted results: the error from the first watch, and the change from the second.
    assert!(service.borrow().changes.is_empty());
}
