//! Scenarios for the peer table, host name lookups, connection limits, and waking a connection's calls.

use std::future::poll_fn;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::task::Poll;

use raft::Message;
use shuttle::future::block_on;
use types::MemberId;

use crate::callbacks::{Count, HttpRequest, RaftHandler, Responder};
use crate::descriptors::{ConnectionLimits, RESERVED};
use crate::dial::Dialer;
use crate::headers::Identity;
use crate::peer_tasks::PeerTasks;
use crate::ready_calls::ReadyCalls;
use crate::remotes::Remotes;
use crate::resolver::Resolver;
use crate::shared::Shared;
use crate::surroundings::in_parallel;

/// Records whether the test's only peer was last reported as active.
#[derive(Default)]
struct IsActive(AtomicBool);

impl gocompat::log::Log for IsActive {
    fn log(&self, _: gocompat::log::LogLine) {}
}

impl RaftHandler for IsActive {
    fn down(&self, _: MemberId) {}
    fn count(&self, count: Count) {
        if let Count::Active(_, is_active) = count {
            self.0.store(is_active, SeqCst);
        }
    }
    fn deliver(&self, _: &mut Vec<Message>) {}
    fn unreachable(&self, _: MemberId) {}
    fn snapshot_sent(&self, _: MemberId, _: bool) {}
    fn accept_snapshot(&self, _: PathBuf, _: Message) -> Result<(), String> {
        Ok(())
    }
    fn is_removed(&self, _: MemberId) -> bool {
        false
    }
    fn removed_from_cluster(&self) {}
    fn serve_http(&self, _: HttpRequest, _: Responder) {}
}

const ID: MemberId = MemberId(2);

fn urls() -> Vec<api::url::Url> {
    api::url::parse_all(["http://peer:2380"].into_iter()).unwrap()
}

fn empty_table() -> (Arc<Shared>, Arc<IsActive>) {
    let handler = Arc::new(IsActive::default());
    let disk = disk::mem::MemDisk::new().shared();
    let table = Shared::new(
        handler.clone(),
        Identity { id: MemberId(1) },
        Dialer,
        disk,
        PathBuf::new(),
    );
    (Arc::new(table), handler)
}

/// Races two updates of the peer table for the same ID. The apply stage adds it as a member, while the transport thread
/// adds it as a remote (a peer that isn't a known member yet) and connects to it.
pub fn peer_table() {
    let (table, handler) = empty_table();
    let was_remote = Arc::new(AtomicBool::new(false));
    let (shared, is_started) = (table.clone(), was_remote.clone());
    let remotes = Remotes::new(table.clone(), move |_| is_started.store(true, SeqCst));
    let replaced = in_parallel(2, move |number| {
        if number == 0 {
            return shared.add_member(shared.new_peer(ID, urls(), false));
        }
        remotes.add(ID, urls());
        let first = shared.peer(ID).unwrap();
        first.activate();
        shared.peer(ID).unwrap().activate();
        first.deactivate("pipeline", "write", "reset");
        None
    });
    let peer = table.peer(ID).unwrap();
    assert!(!peer.is_remote);
    assert_eq!(
        replaced[0].is_some(),
        was_remote.load(SeqCst),
        "a remote keeps its messages"
    );
    assert_eq!(
        handler.0.load(SeqCst),
        peer.active_since().is_some(),
        "the handler has the state of the remote"
    );
}

/// A peer is first known as a remote (not yet a member) and then as a member, but the commands to start its tasks can
/// arrive in the opposite order. Only the member's tasks may be running at the end.
pub fn peer_tasks() {
    let ((table, _), (commands, queue)) = (empty_table(), mpsc::channel());
    let (shared, starter) = (table.clone(), commands.clone());
    let remotes = Remotes::new(table.clone(), move |peer| starter.send((true, peer)).unwrap());
    let senders = std::thread::spawn(move || {
        in_parallel(2, move |number| {
            if number == 0 {
                return remotes.add(ID, urls());
            }
            let member = shared.new_peer(ID, urls(), false);
            if let Some(remote) = shared.add_member(member.clone()) {
                commands.send((false, remote)).unwrap();
            }
            commands.send((true, member)).unwrap();
        })
    });
    let mut tasks = PeerTasks::default();
    for (is_start, peer) in queue {
        match is_start {
            true => assert!(
                tasks.start(&table, &peer, || ()).is_none(),
                "a retired remote is stopped"
            ),
            false => _ = tasks.remove(&peer),
        }
    }
    senders.join().unwrap();
    let running: Vec<bool> = tasks.into_all().map(|(peer, ())| peer.is_remote).collect();
    assert_eq!(running, [false]);
}

/// Three threads each wake a different call on one connection, while the connection collects the woken calls. No
/// wake-up may be lost.
pub fn ready_calls() {
    let mut ready = ReadyCalls::default();
    for slot in 0..3 {
        let waker = ready.waker(slot).clone();
        std::thread::spawn(move || waker.wake());
    }
    let mut slots = Vec::new();
    block_on(poll_fn(|cx| {
        slots.extend(ready.take(cx.waker()));
        if slots.len() < 3 {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }));
    slots.sort_unstable();
    assert_eq!(slots, [0, 1, 2]);
}

pub fn host_names() {
    let lookups = Mutex::new(1..);
    let resolver = Resolver::with(Arc::new(move |_| {
        Ok(vec![[10, 0, 0, lookups.lock().unwrap().next().unwrap()].into()])
    }));
    in_parallel(3, move |_| {
        assert_eq!(
            *block_on(resolver.resolve("peer")).unwrap(),
            [IpAddr::from([10, 0, 0, 1])]
        );
    });
}

/// The limits are four connections in total and three per address. Two connections stay open while four threads open
/// and close more.
pub fn descriptors() {
    let limit = ConnectionLimits::within(RESERVED + 4, 0).unwrap().clients;
    let connect = move |host: u8| block_on(limit.acquire(Some([10, 0, 0, host].into())));
    let kept = [0, 0].map(|host| connect(host).unwrap());
    let (shared, all, of_host) = (connect.clone(), AtomicUsize::new(2), [2, 0].map(AtomicUsize::new));
    in_parallel(4, move |number| {
        let (Ok(_permit), own) = (shared(number % 2), &of_host[usize::from(number % 2)]) else {
            return assert_eq!(number % 2, 0);
        };
        assert!(all.fetch_add(1, SeqCst) < 4 && own.fetch_add(1, SeqCst) < 3);
        all.fetch_sub(1, SeqCst);
        own.fetch_sub(1, SeqCst);
    });
    drop(kept);
    for host in [0, 1] {
        assert_eq!([host; 4].map(&connect).iter().flatten().count(), 3);
    }
}
