//! `grpc.health.v1.Health/Watch`: reports each change of the status to the client.

use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use listener::route::HealthMethod;
use tokio::time::Interval;

use crate::requests::services::health::respond;

/// How often we check the health status for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a gRPC health `Watch` call whose first response has already been sent.
pub(super) struct HealthWatch {
    request: Bytes,
    last: Bytes,
    /// When to look at the status again.
    ticks: Interval,
}

impl HealthWatch {
    /// Starts watching. `last` is the response that was already sent.
    pub(super) fn start(request: Bytes, last: Bytes) -> HealthWatch {
        let ticks = tokio::time::interval(CHECK_INTERVAL);
        HealthWatch { request, last, ticks }
    }

    /// Returns a response if the health status has changed. Otherwise, arranges for the task to be woken at the next
    /// check.
    pub(super) fn poll_change(&mut self, serving: bool, cx: &mut Context<'_>) -> Option<Bytes> {
        let mut is_due = false;
        while self.ticks.poll_tick(cx).is_ready() {
            is_due = true;
        }
        let response = is_due.then(|| respond(HealthMethod::Watch, self.request.clone(), serving))?;
        let response = response.ok().filter(|response| *response != self.last)?;
        self.last = response.clone();
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    #[test]
    fn a_watch_reports_changes_only() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let response = |serving| respond(HealthMethod::Watch, Bytes::new(), serving).unwrap();
        runtime.block_on(async {
            let mut watch = HealthWatch::start(Bytes::new(), response(true));
            let same = poll_fn(|cx| Poll::Ready(watch.poll_change(true, cx))).await;
            assert_eq!(same, None);
            let changed = poll_fn(|cx| watch.poll_change(false, cx).map_or(Poll::Pending, Poll::Ready)).await;
            assert_eq!(changed, response(false));
        });
    }
}
