//! The request and byte counters that make up one row of the traffic statistics.

use serde::{Deserialize, Serialize};

/// Counts of requests and bytes. The same struct is also used for the rates at which these counts grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts<T = u64> {
    /// Successful requests that are not writes.
    pub reads: T,
    /// Successful requests to change keys, to compact, or to grant or revoke a lease.
    pub writes: T,
    /// The size of the request messages.
    pub bytes_in: T,
    /// The size of the response messages.
    pub bytes_out: T,
    /// The requests that failed, or that the client cancelled. They count as neither reads nor writes, or a cluster
    /// that refuses every write would look busy.
    pub errors: T,
}

impl<T: Copy> Counts<T> {
    /// Combines each counter with the corresponding counter in `other`.
    #[inline]
    pub fn zip<U, R>(self, other: Counts<U>, combine: impl Fn(T, U) -> R) -> Counts<R> {
        Counts {
            reads: combine(self.reads, other.reads),
            writes: combine(self.writes, other.writes),
            bytes_in: combine(self.bytes_in, other.bytes_in),
            bytes_out: combine(self.bytes_out, other.bytes_out),
            errors: combine(self.errors, other.errors),
        }
    }
}

impl Counts {
    /// Adds `other`.
    #[inline]
    pub fn add(&mut self, other: Counts) {
        *self = self.zip(other, u64::saturating_add);
    }

    /// All requests, whether or not they succeeded.
    pub fn requests(&self) -> u64 {
        self.reads.saturating_add(self.writes).saturating_add(self.errors)
    }

    /// A measure of how much traffic the row has. When a table is full, the rows with the lowest weight are dropped.
    /// One request weighs as much as 1 KiB of data.
    pub fn weight(&self) -> u64 {
        self.requests()
            .saturating_add(self.bytes_in.saturating_add(self.bytes_out) >> 10)
    }
}
