//! Tells [`RequestFailures`](crate::request_failures::RequestFailures) how each pending request has ended.

use api::error::{self, Code, Status};

use super::{Frontend, PendingRequest, WaitFor};
use crate::Availability;
use crate::request_failures::Kind;

impl Frontend {
    /// Counts a request that has ended with `error`, unless its client has brought that on itself.
    pub(super) fn count_outcome(&self, request: &PendingRequest, error: Option<&Status>) {
        let kind = match (&request.what, &request.proposal) {
            (_, Some(entry)) => Kind::of_entry(entry),
            (WaitFor::Read(..), None) => Kind::Read,
            (WaitFor::Renewed, None) => Kind::Renewal,
            _ => return,
        };
        let failures = &self.shared.request_failures;
        let Some(error) = error else {
            return failures.succeeded(kind, self.now);
        };
        let is_our_fault = match error.code {
            // An impatient client says nothing about us.
            _ if is_timeout(error) => self.now >= request.started + self.config.election_timeout,
            Code::Unavailable | Code::Internal => true,
            _ => false,
        };
        if !is_our_fault || self.leader.elected_at > Some(request.started) {
            return;
        }
        // A member must count as healthy as soon as a known outage is over, or each step of a rolling restart would wait.
        match self.shared.availability() {
            Availability::Available => failures.failed(kind, request.started, self.now),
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
