//! Orders the password work of a front thread. Hashing or checking a password takes tens of milliseconds of CPU time,
//! so requests are ranked by their source to keep one client from delaying everyone else's logins.

use std::collections::BTreeMap;

use super::auth_calls::Secret;
use crate::shared::password_sources::{PasswordSources, Source};

/// The maximum number of requests that may wait for a password job in one front thread.
const WAITING_MAX: usize = 1024;

/// The ID of each request and its password work, ordered by its source's recent requests and then by its arrival.
type Line = BTreeMap<(u32, u64), (u64, Secret)>;

/// The requests in one front thread that are waiting for a job to hash or check their password.
#[derive(Default)]
pub(super) struct PasswordQueue {
    /// The requests of sources that have logged in before, and those of the others. They take turns, so that neither a busy
    /// application nor a crowd of strangers can keep anybody out.
    known: Line,
    unknown: Line,
    has_served_known: bool,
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
        let rank = sources.count(source);
        let line = if rank.is_unknown {
            &mut self.unknown
        } else {
            &mut self.known
        };
        line.insert((rank.requests, self.arrived), (id, secret));
        if self.known.len() + self.unknown.len() <= WAITING_MAX {
            return None;
        }
        let longer = std::cmp::max_by_key(&mut self.known, &mut self.unknown, |line| line.len());
        longer.pop_last().map(|(_, (id, _))| id)
    }

    pub(super) fn pop(&mut self) -> Option<(u64, Secret)> {
        self.has_served_known = !self.known.is_empty() && (!self.has_served_known || self.unknown.is_empty());
        let line = if self.has_served_known {
            &mut self.known
        } else {
            &mut self.unknown
        };
        line.pop_first().map(|(_, next)| next)
    }
}
