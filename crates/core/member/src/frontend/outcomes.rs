//! Tells [`RequestFailures`](crate::shared::request_failures::RequestFailures) how each request has ended.

use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Code, Status};
use budget::Budget;

use super::{Frontend, PendingRequest, WaitFor};
use crate::Availability;
use crate::shared::request_failures::{Kind, is_crowded_out};

/// A client that gives up sooner says nothing about us.
const PATIENCE_MIN: Duration = Duration::from_millis(500);

impl Frontend {
    pub(super) fn count_outcome(&self, request: &PendingRequest, error: Option<&Status>) {
        let kind = match (&request.what, &request.proposal) {
            (_, Some(entry)) => Kind::of_entry(entry),
            (WaitFor::Read(..), None) => Kind::Read,
            (WaitFor::Renewed, None) => Kind::Renewal,
            _ => return,
        };
        self.count_request(kind, request.started, &request.memory, error);
    }

    /// Counts a request that has ended with `error`, unless its client has brought that on itself.
    pub(super) fn count_request(&self, kind: Kind, sent: Instant, memory: &Budget, error: Option<&Status>) {
        let failures = &self.shared.request_failures;
        let Some(error) = error else {
            return failures.succeeded(kind, self.now);
        };
        let is_our_fault = match error.code {
            _ if is_timeout(error) => self.now >= sent + PATIENCE_MIN,
            _ if *error == error::REQUEST_TOO_MANY_REQUESTS => is_crowded_out(memory, &self.shared.memory),
            Code::Unavailable | Code::Internal => true,
            _ => false,
        };
        if !is_our_fault || self.leader.elected_at > Some(sent) {
            return;
        }
        // A member must count as healthy as soon as a known outage is over, or each step of a rolling restart would wait.
        match self.shared.availability() {
            Availability::Available => failures.failed(kind, sent, self.now),
            _ => failures.forget(),
        }
    }

    /// Forgets a request whose client has stopped waiting.
    pub(super) fn abandon(&mut self, id: u64) {
        if let Some(request) = self.forget(id) {
            self.count_outcome(&request, Some(&error::CANCELED));
        }
    }
}

fn is_timeout(error: &Status) -> bool {
    matches!(error.code, Code::Canceled | Code::DeadlineExceeded)
        || error.message.starts_with(&*error::TIMEOUT.message)
}
