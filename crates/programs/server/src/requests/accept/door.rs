//! Keeps gRPC libraries away from a member that is only running so that it can explain itself.
//!
//! etcd doesn't listen until it has caught up, and exits when its disk is full or its data unusable. Its clients rely on that: they avoid a member
//! that they can't connect to, but go on using one that answers with errors. So in those states we don't complete the HTTP/2
//! handshake until the client speaks, which our own commands and browsers do.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::error::{NOT_CAUGHT_UP, TOO_FULL_TO_CATCH_UP};
use listener::{Protocol, Socket};
use member::Shared;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use types::MemberId;

/// How often we check whether the door should be open.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Admits the HTTP/2 clients of one front thread.
pub(super) struct Door {
    shared: Arc<Shared>,
    /// Whether we have sent our clients away because of a full disk or bad data.
    is_shut: Cell<bool>,
    has_shut: Notify,
}

impl Door {
    pub(super) fn start(shared: Arc<Shared>) -> Rc<Door> {
        let door = Rc::new(Door {
            shared,
            is_shut: Cell::new(false),
            has_shut: Notify::new(),
        });
        tokio::task::spawn_local(door.clone().follow_disk());
        door
    }

    /// A member that still leads has found nobody better, so its clients stay for their reads and for the explanation.
    async fn follow_disk(self: Rc<Self>) {
        let status = &self.shared.raft_status;
        loop {
            sleep(LOOK_EVERY).await;
            let follows = ![MemberId::NONE, self.shared.member_id].contains(&status.leader());
            let must_shut = follows && (status.a_disk_is_full() || self.shared.distrusts_data().is_some());
            if !self.is_shut.replace(must_shut) && must_shut {
                self.has_shut.notify_waiters();
            }
        }
    }

    fn is_open(&self) -> bool {
        let is_catching_up = match self.shared.withholds_data() {
            // The member of a journal only gets here if that is halted, which no other member and no waiting would cure.
            _ if self.shared.journal.is_some() => false,
            Some(reason) if reason == TOO_FULL_TO_CATCH_UP => self.shared.cluster_info().members.len() > 1,
            reason => reason == Some(NOT_CAUGHT_UP),
        };
        !is_catching_up && !self.is_shut.get()
    }

    /// Returns the client's protocol, once it may be served.
    pub(super) async fn greet(&self, socket: &mut Socket) -> std::io::Result<Protocol> {
        let protocol = socket.detect_protocol().await?;
        while protocol == Protocol::Http2 && !self.is_open() {
            if let Ok(request) = timeout(LOOK_EVERY, socket.wait_for_request()).await {
                return request.map(|()| protocol);
            }
        }
        Ok(protocol)
    }

    /// Serves a connection until it ends, or until we send our clients away.
    pub(super) async fn until_shut(&self, serving: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = serving => {}
            () = self.has_shut.notified() => {}
        }
    }
}
