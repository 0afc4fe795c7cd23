//! Multiplexes lease keep-alives: all clients with the same auth token share one stream to a member.
//!
//! Renewals are never merged, even for the same lease. A client counts the TTL from the moment it sent its own request,
//! so answering it with an earlier renewal would make it overestimate how long the lease lasts.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use api::error::{Code, REQUEST_TOO_MANY_REQUESTS, Status};
use api::etcdserverpb::LeaseKeepAliveRequest;
use api::method::Method;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use client::Stream;
use listener::framing::Piece;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;
use types::LeaseId;

use crate::grpc::caller::Caller;
use crate::grpc::members::{Members, STREAM_BYTES};
use crate::grpc::reply::Outbox;
use crate::grpc::requests::Requests;
use crate::grpc::store::Store;

/// How many renewals a client may have in flight before the proxy stops reading its stream.
const IN_FLIGHT_MAX: usize = 1000;

/// A shared keep-alive stream is closed after this long without a renewal.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The lease keep-alive streams to the members, each of which is shared by several clients.
pub struct Renewals {
    store: Rc<Store>,
    memory: Budget,
    shared: RefCell<HashMap<Key, Rc<Shared>>>,
}

/// Clients share a stream if they agree on the auth token and on whether they require a leader.
type Key = (Option<String>, bool);

/// A stream to a member that several clients use.
struct Shared {
    requests: UnboundedSender<LeaseId>,
    /// The clients that are waiting for a renewal, in request order. A member responds in the same order, so the next
    /// response belongs to the first client.
    waiting: RefCell<VecDeque<Rc<Renewer>>>,
    _memory: Reservation,
}

/// One client's `LeaseKeepAlive` call.
struct Renewer {
    outbox: Rc<Outbox>,
    in_flight: Cell<usize>,
    responded: Notify,
}

impl Renewer {
    fn respond(&self, response: &Bytes) {
        self.outbox.push(Piece::new(response.clone()));
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        self.responded.notify_waiters();
    }
}

impl Renewals {
    pub fn new(store: Rc<Store>, memory: Budget) -> Rc<Renewals> {
        Rc::new(Renewals {
            store,
            memory,
            shared: RefCell::default(),
        })
    }

    /// Serves a client's `LeaseKeepAlive` call.
    pub async fn serve(
        self: Rc<Self>,
        mut requests: Requests,
        outbox: Rc<Outbox>,
        caller: Caller,
    ) -> Result<(), Status> {
        let renewer = Rc::new(Renewer {
            outbox,
            in_flight: Cell::new(0),
            responded: Notify::new(),
        });
        while let Some(LeaseKeepAliveRequest { id }) = requests.next(&renewer.outbox).await? {
            while renewer.in_flight.get() >= IN_FLIGHT_MAX {
                renewer.responded.notified().await;
            }
            self.renew(LeaseId(id), &renewer, &caller)?;
        }
        while renewer.in_flight.get() > 0 {
            renewer.responded.notified().await;
        }
        Ok(())
    }

    fn renew(self: &Rc<Self>, lease: LeaseId, renewer: &Rc<Renewer>, caller: &Caller) -> Result<(), Status> {
        let shared = self.shared(caller).ok_or(REQUEST_TOO_MANY_REQUESTS)?;
        renewer.in_flight.set(renewer.in_flight.get() + 1);
        shared.waiting.borrow_mut().push_back(renewer.clone());
        // This can't fail, because a shared stream keeps its receiver until it is removed from the `shared` map.
        let _ = shared.requests.send(lease);
        Ok(())
    }

    /// Returns the shared stream that `caller` should use, opening it if necessary. Returns `None` if there is no
    /// memory for a new stream.
    fn shared(self: &Rc<Self>, caller: &Caller) -> Option<Rc<Shared>> {
        let key = (caller.token.clone(), caller.requires_leader);
        let mut all = self.shared.borrow_mut();
        if let Some(shared) = all.get(&key) {
            return Some(shared.clone());
        }
        let bytes = STREAM_BYTES + key.0.as_ref().map_or(0, String::len);
        let memory = self.memory.try_reserve(Purpose::Requests, bytes).ok()?;
        let (requests, queue) = unbounded_channel();
        let shared = Rc::new(Shared {
            requests,
            waiting: RefCell::default(),
            _memory: memory,
        });
        spawn_local(self.clone().run(key.clone(), shared.clone(), queue));
        all.insert(key, shared.clone());
        Some(shared)
    }

    /// Runs a shared stream until it fails or has been idle for `IDLE_MAX`.
    async fn run(self: Rc<Self>, key: Key, shared: Rc<Shared>, mut queue: UnboundedReceiver<LeaseId>) {
        let caller = Caller {
            token: key.0.clone(),
            requires_leader: key.1,
            ..Caller::default()
        };
        let result = forward(&self.store.members, &caller, &shared, &mut queue).await;
        // Unregister this stream, so that later renewals open a new one.
        self.shared.borrow_mut().remove(&key);
        let status = result.err().unwrap_or(ENDED);
        // End the calls of the waiting clients. They can't know whether their leases were renewed, so they will retry.
        for renewer in shared.waiting.take() {
            renewer.outbox.end(Err(status.clone()));
        }
    }
}

const ENDED: Status = Status::new(Code::Unavailable, "the member has ended the call");

async fn forward(
    members: &Members,
    caller: &Caller,
    shared: &Shared,
    queue: &mut UnboundedReceiver<LeaseId>,
) -> Result<(), Status> {
    let mut stream: Stream = members.duplex(Method::LeaseKeepAlive.path(), caller).await?;
    loop {
        let is_idle = shared.waiting.borrow().is_empty();
        tokio::select! {
            // Poll in order, so that the idle timeout can't close the stream while a renewal is queued.
            biased;
            lease = queue.recv() => match lease {
                Some(id) => stream.send(&LeaseKeepAliveRequest { id: id.0 })?,
                None => return Ok(()),
            },
            response = stream.next() => {
                let response = response?.ok_or(ENDED)?;
                let renewer = shared.waiting.borrow_mut().pop_front();
                renewer.ok_or(ENDED)?.respond(&response);
            }
            () = tokio::time::sleep(IDLE_MAX), if is_idle => return Ok(()),
        }
    }
}
