//! The two steps in which a front thread dismisses its clients.
//!
//! First the requests in progress may finish, while [endless](is_endless) streams go on. Those streams end in the second
//! step, so that a client that knows no other member can renew its lease for as long as possible.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::method::{Method, Shape};
use listener::route::Route;
use tokio::sync::Notify;

use super::Front;

/// How long a request may go on while the server stops. The server waits two election timeouts longer, which leaves a
/// call that has waited for a lock the time to delete its key.
pub const STOP_GRACE: Duration = Duration::from_secs(5);

/// Whether a call goes on until somebody ends it, as a watch does, so that a stopping server can't wait for it.
pub fn is_endless(route: Route) -> bool {
    route.shape() != Shape::Unary && !matches!(route, Route::Member(Method::Snapshot | Method::RangeStream))
}

#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
enum Phase {
    #[default]
    Serving,
    /// Connections finish their requests and accept no new ones.
    Stopping,
    /// The requests have finished on all front threads, so the endless streams end too.
    Closing,
}

/// How far a front thread's stop has got, and which connections it still has to wait for.
#[derive(Default)]
pub(super) struct Stop {
    phase: Cell<Phase>,
    began_stopping: Notify,
    began_closing: Notify,
    connections: Cell<usize>,
    /// How many of those connections are [`Lingering`].
    lingering: Cell<usize>,
    fewer_to_wait_for: Notify,
}

impl Stop {
    fn awaited_connections(&self) -> usize {
        match self.phase.get() {
            Phase::Closing => self.connections.get(),
            _ => self.connections.get().saturating_sub(self.lingering.get()),
        }
    }
}

/// Counts as an open connection until it is dropped.
pub struct OpenConnection(Rc<Front>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.stop.connections.update(|count| count - 1);
        self.0.stop.fewer_to_wait_for.notify_waiters();
    }
}

/// Marks a connection that has only endless streams, and so doesn't hold up the first step.
pub struct Lingering(Rc<Front>);

impl Drop for Lingering {
    fn drop(&mut self) {
        self.0.stop.lingering.update(|count| count - 1);
    }
}

impl Front {
    pub fn open_connection(self: &Rc<Front>) -> OpenConnection {
        self.stop.connections.update(|count| count + 1);
        OpenConnection(self.clone())
    }

    pub fn linger(self: &Rc<Front>) -> Lingering {
        self.stop.lingering.update(|count| count + 1);
        self.stop.fewer_to_wait_for.notify_waiters();
        Lingering(self.clone())
    }

    /// Waits until no connection holds up the current step.
    pub async fn wait_until_empty(&self) {
        while self.stop.awaited_connections() > 0 {
            self.stop.fewer_to_wait_for.notified().await;
        }
    }

    /// Begins the first step.
    pub fn stop(&self) {
        if !self.is_stopping() {
            self.stop.phase.set(Phase::Stopping);
            self.stop.began_stopping.notify_waiters();
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.phase.get() >= Phase::Stopping
    }

    /// Waits until the first step has begun.
    pub async fn stopped(&self) {
        if !self.is_stopping() {
            self.stop.began_stopping.notified().await;
        }
    }

    /// Begins the second step, after [`Front::stop`].
    pub fn close(&self) {
        self.stop.phase.set(Phase::Closing);
        self.stop.began_closing.notify_waiters();
    }

    pub fn is_closing(&self) -> bool {
        self.stop.phase.get() == Phase::Closing
    }

    /// Waits until the second step has begun.
    pub async fn closed(&self) {
        if !self.is_closing() {
            self.stop.began_closing.notified().await;
        }
    }
}
