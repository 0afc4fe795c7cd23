//! Orders the password work of a front thread. Hashing or checking a password takes tens of milliseconds of CPU time,
//! so requests are ranked by their source to keep one client from delaying everyone else's logins.

use std::collections::BTreeMap;

use super::auth_calls::Secret;
use crate::password_sources::{PasswordSources, Rank, Source};

/// The maximum number of requests that may wait for a password job in one front thread.
const WAITING_MAX: usize = 1024;

/// The requests in one front thread that are waiting for a job to hash or check their password.
#[derive(Default)]
pub(super) struct PasswordQueue {
    /// The ID of each waiting request and its password work, ordered by rank and then by order of arrival.
    waiting: BTreeMap<(Rank, u64), (u64, Secret)>,
    arrived: u64,
    /// The ID of the request whose job is running.
    pub(super) running: Option<u64>,
}

impl PasswordQueue {
    /// Queues a request. If the queue is then too long, this drops the request with the lowest priority and returns its
    /// ID, so that the caller can refuse that request.
    pub(super) fn push(
        &mut self,
        sources: &PasswordSources,
        source: &Source,
        id: u64,
        secret: Secret,
    ) -> Option<u64> {
        self.arrived += 1;
        self.waiting
            .insert((sources.count(source), self.arrived), (id, secret));
        if self.waiting.len() <= WAITING_MAX {
            return None;
        }
        self.waiting.pop_last().map(|(_, (id, _))| id)
    }

    pub(super) fn pop(&mut self) -> Option<(u64, Secret)> {
        self.waiting.pop_first().map(|(_, next)| next)
    }
}
