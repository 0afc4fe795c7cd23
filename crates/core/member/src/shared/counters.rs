//! The counters behind a member's metrics. Each counter is written by only one thread, so updating it needs neither a
//! lock nor an atomic read-modify-write.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that one thread writes and any thread may read. It is as cheap as a plain integer, but concurrent writers
/// would lose updates.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `more`, wrapping on overflow. Only the writing thread may call this.
    pub fn add(&self, more: u64) {
        self.set(self.get().wrapping_add(more));
    }

    /// Subtracts `less`, stopping at zero. Only the writing thread may call this.
    pub fn sub(&self, less: u64) {
        self.set(self.get().saturating_sub(less));
    }

    /// Sets the value. Only the writing thread may call this.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The value, which may be slightly old.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of bounded buckets in the lease TTL histogram. The bounds start at 1 s and double 23 times (etcd:
/// `lease/metrics.go`).
pub const LEASE_TTL_BUCKETS: usize = 24;

/// The counters of the stages.
#[derive(Debug, Default)]
pub struct StageCounters {
    /// Range reads performed while applying raft entries.
    pub ranges: Counter,
    /// Keys put.
    pub puts: Counter,
    /// Delete operations.
    pub deletes: Counter,
    /// Entries with more than one operation on keys.
    pub txns: Counter,
    /// Bytes of the keys and values that were put.
    pub put_bytes: Counter,
    /// The size of the data in all applied entries, in bytes.
    pub applied_bytes: Counter,
    /// Complete scrubs of the data file.
    pub scrubs: Counter,
    /// 1 while the data file is known to have a damaged page.
    pub data_file_damaged: Counter,
    /// 1 while the WAL has a damaged segment.
    pub wal_damaged: Counter,
    /// Damaged segments that have been set aside.
    pub wal_repairs: Counter,
    /// How much of the data file the current pass has added checksums for, in bytes.
    pub protected_bytes: Counter,
    /// 1 if the last comparison has found a voter with other data, unless most voters agree with this member.
    pub data_differs: Counter,
    /// Finished attempts to compare this member's data with the others.
    pub comparisons: Counter,
    /// Granted leases.
    pub leases_granted: Counter,
    /// Leases revoked by clients or because they expired.
    pub leases_revoked: Counter,
    /// Lease renewals.
    pub leases_renewed: Counter,
    /// Leases revoked because they expired.
    pub leases_expired: Counter,
    /// A histogram of granted TTLs. The last bucket counts the TTLs above all bounds.
    pub lease_ttls: [Counter; LEASE_TTL_BUCKETS + 1],
    /// The sum of all granted TTLs, in seconds.
    pub lease_ttl_seconds: Counter,
    /// Leader changes that this member has seen.
    pub leader_changes: Counter,
    /// Heartbeats that were sent late.
    pub heartbeats_late: Counter,
    /// 1 while a snapshot from the leader is being installed, and 0 otherwise.
    pub snapshots_applied_now: Counter,
    /// The number of snapshots from the leader that have been installed.
    pub snapshots_installed: Counter,
    /// Rows deleted by compactions.
    pub compacted_rows: Counter,
    /// 1 while the data file still has rows that a compaction is deleting.
    pub is_compacting: Counter,
    /// The same for the compactions that the member has found when it started and caught up, which the others may have finished.
    pub is_compacting_backlog: Counter,
    /// 1 while most voters have other data. If they run etcd, that doesn't outvote the member.
    pub is_in_minority: Counter,
    /// The compactions that the quota guard has proposed.
    pub emergency_compactions: Counter,
    /// The auth revision.
    pub auth_revision: Counter,
    /// Promoted learners.
    pub learners_promoted: Counter,
}

impl StageCounters {
    /// Records that a lease was granted with a TTL of `ttl` seconds.
    pub(crate) fn lease_granted(&self, ttl: i64) {
        let seconds = u64::try_from(ttl).unwrap_or(0);
        self.leases_granted.add(1);
        self.lease_ttl_seconds.add(seconds);
        // The buckets' upper bounds are powers of two: 1 second, 2, 4 and so on.
        let bucket = match seconds {
            0 | 1 => 0,
            more => (u64::BITS - (more - 1).leading_zeros()) as usize,
        };
        self.lease_ttls[bucket.min(LEASE_TTL_BUCKETS)].add(1);
    }

    /// Copies the store's operation counts.
    pub(crate) fn note_store(&self, counts: mvcc::OpCounts) {
        self.ranges.set(counts.ranges);
        self.puts.set(counts.puts);
        self.deletes.set(counts.deletes);
        self.txns.set(counts.txns);
        self.put_bytes.set(counts.put_bytes);
    }
}

/// The counters of one front thread.
#[derive(Debug, Default)]
pub struct FrontCounters {
    /// Ranges read, including those of read-only transactions.
    pub ranges: Counter,
    /// Read-only transactions with more than one operation.
    pub txns: Counter,
    /// Proposals that wait for a reply.
    pub proposals_pending: Counter,
    /// Proposals that were refused or timed out.
    pub proposals_failed: Counter,
    /// Open watch streams.
    pub watch_streams: Counter,
    /// Watchers.
    pub watchers: Counter,
    /// Watchers that have not received all events yet.
    pub watchers_behind: Counter,
    /// Events queued for clients.
    pub events_pending: Counter,
    /// Events sent to clients.
    pub events_sent: Counter,
    /// Read index requests that were repeated because no reply came.
    pub read_indexes_slow: Counter,
    /// Read index requests that timed out.
    pub read_indexes_failed: Counter,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_to_live_are_counted_in_etcds_buckets() {
        let counters = StageCounters::default();
        for ttl in [1, 2, 3, 4, 5, 1 << 23, (1 << 23) + 1, 9_000_000_000] {
            counters.lease_granted(ttl);
        }
        let filled: Vec<(usize, u64)> = counters
            .lease_ttls
            .iter()
            .enumerate()
            .map(|(bucket, counter)| (bucket, counter.get()))
            .filter(|(_, count)| *count > 0)
            .collect();
        // The filled buckets have the upper bounds 1, 2, 4, 8, 2^23 and infinity.
        assert_eq!(filled, [(0, 1), (1, 1), (2, 2), (3, 1), (23, 1), (24, 2)]);
        assert_eq!(counters.leases_granted.get(), 8);
    }
}
