//! Divides the process's file descriptors among the different kinds of connection.
//!
//! A member that runs out of descriptors can't open its own files, so some are reserved. Clients, peers and monitoring
//! then get separate limits so that they can't lock each other out, and no single address may use up a whole limit.
//! This module only does the counting, and `listen` acquires a permit for each connection it accepts.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use mutex::lock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Descriptors that clients never get. They are reserved for the WAL, the data file and peers (etcd: embed/etcd.go,
/// reservedInternalFDNum).
pub const RESERVED: u64 = 150;

/// The file descriptors that each client-serving ("front") thread needs for its tokio runtime: two for epoll and one
/// for wake-ups. etcd doesn't have this per-thread cost, because all its threads share one Go runtime.
const FRONT_DESCRIPTORS: u64 = 3;

/// The error for a file descriptor limit so low that no descriptors are left for clients. The message is the same as
/// etcd's (embed/etcd.go).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("file descriptor limit of etcd process is too low; please set higher")]
pub struct TooLow {
    /// The descriptor limit of the process.
    pub limit: u64,
}

/// The limit on peer connections is never lower than this. Each other member opens about ten connections to us.
const MEMBERS_MIN: u64 = 64;
/// The limit on peer connections is never higher than this. No cluster needs that many.
const MEMBERS_MAX: u64 = 4096;
/// Lower bound of [`ConnectionLimits::forwarded`].
const FORWARDED_MIN: u64 = 16;
/// Upper bound of [`ConnectionLimits::forwarded`].
const FORWARDED_MAX: u64 = 512;
/// Lower bound of the limit on connections to metrics and health-check listeners.
const METRICS_MIN: u64 = 24;
/// Upper bound of the limit on connections to metrics and health-check listeners.
const METRICS_MAX: u64 = 1024;

/// Limits the number of open connections of one kind, such as client connections.
///
/// All client listeners share a single limit. In etcd each listener gets the full limit, so two listeners together can
/// use up the process's file descriptors.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    permits: Arc<Semaphore>,
    /// The maximum number of connections from a single address.
    per_address_max: usize,
    counts: AddressCounts,
}

/// Open connections by address.
type AddressCounts = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// The connection limit of each kind. They are separate, so that clients cannot shut out peers or monitoring.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// The limit for client connections.
    pub clients: ConnectionLimit,
    /// The limit for connections from other members.
    pub members: ConnectionLimit,
    /// The limit for listeners that serve only metrics and health checks.
    pub metrics: ConnectionLimit,
    /// How many connections a follower may open to the leader to forward lease renewals. Other forwarded requests have
    /// a separate limit of the same size. If the leader has the same descriptor limit as we do, its `members` limit is
    /// about eight times this number.
    pub forwarded: usize,
}

/// The right to one open connection. Dropping it lets the next connection in.
#[derive(Debug)]
pub struct Permit {
    _global: OwnedSemaphorePermit,
    _for_address: Option<AddressPermit>,
}

/// Counts one connection against its address until dropped.
#[derive(Debug)]
struct AddressPermit {
    counts: AddressCounts,
    address: IpAddr,
}

impl ConnectionLimits {
    /// Divides up a descriptor limit of `limit` for a process with `fronts` client-serving threads. Clients always get
    /// at least one connection, so any limit that etcd accepts also works here, however many processors there are.
    pub fn within(limit: u64, fronts: usize) -> Result<ConnectionLimits, TooLow> {
        if limit <= RESERVED {
            return Err(TooLow { limit });
        }
        let members = (limit / 16).clamp(MEMBERS_MIN, MEMBERS_MAX);
        let metrics = (limit / 64).clamp(METRICS_MIN, METRICS_MAX);
        let forwarded = (limit / 128).clamp(FORWARDED_MIN, FORWARDED_MAX);
        // `RESERVED` already includes the minimum number of peer, metrics and forwarding connections. Only the
        // connections beyond those minimums are taken from the clients' share.
        let more = members - MEMBERS_MIN + metrics - METRICS_MIN + 2 * (forwarded - FORWARDED_MIN);
        let taken = RESERVED + more + FRONT_DESCRIPTORS * fronts as u64;
        Ok(ConnectionLimits {
            clients: ConnectionLimit::new(limit.saturating_sub(taken).max(1)),
            members: ConnectionLimit::new(members),
            metrics: ConnectionLimit::new(metrics),
            forwarded: forwarded as usize,
        })
    }
}

impl ConnectionLimit {
    fn new(permits: u64) -> ConnectionLimit {
        let permits = usize::try_from(permits).unwrap_or(usize::MAX);
        let permits = permits.min(Semaphore::MAX_PERMITS);
        ConnectionLimit {
            permits: Arc::new(Semaphore::new(permits)),
            per_address_max: permits - permits / 4,
            counts: AddressCounts::default(),
        }
    }

    /// Waits until another connection is allowed, serving callers in arrival order. Fails if the address `from` already
    /// has three quarters of the allowed connections, and returns that address as the error. Loopback addresses are
    /// exempt, because a local proxy may carry many clients.
    pub async fn acquire(&self, from: Option<IpAddr>) -> Result<Permit, IpAddr> {
        let for_address = match from {
            Some(ip) if !ip.to_canonical().is_loopback() => {
                Some(self.acquire_for_address(ip.to_canonical()).ok_or(ip)?)
            }
            _ => None,
        };
        let global = self.permits.clone().acquire_owned().await;
        Ok(Permit {
            _global: global.expect("the semaphore is never closed"),
            _for_address: for_address,
        })
    }

    fn acquire_for_address(&self, ip: IpAddr) -> Option<AddressPermit> {
        let address = match ip {
            // A single machine usually has a whole IPv6 /64 network, so we count the entire network as one address.
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            IpAddr::V4(_) => ip,
        };
        let mut counts = lock(&self.counts);
        let taken = counts.entry(address).or_default();
        if *taken >= self.per_address_max {
            return None;
        }
        *taken += 1;
        Some(AddressPermit {
            counts: self.counts.clone(),
            address,
        })
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        if let Some(taken) = counts.get_mut(&self.address) {
            *taken -= 1;
            if *taken == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// The descriptor limit of the process.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft descriptor limit to the hard limit, as Go's runtime does.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    // Ignore a failure, because the server can still run with the lower limit. It just accepts fewer connections.
    let _ = setrlimit(Resource::Nofile, raised);
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn free(limit: &ConnectionLimit) -> usize {
        limit.permits.available_permits()
    }

    #[test]
    fn a_limit_that_leaves_nothing_for_clients_is_refused() {
        assert_eq!(
            ConnectionLimits::within(150, 1).unwrap_err(),
            TooLow { limit: 150 }
        );
        for (limit, clients, members) in [(151, 1, 64), (1024, 871, 64), (16_000, 14_467, 1000)] {
            let limits = ConnectionLimits::within(limit, 1).unwrap();
            assert_eq!((free(&limits.clients), free(&limits.members)), (clients, members));
        }
        assert!(free(&ConnectionLimits::within(u64::MAX, 1).unwrap().clients) > 1 << 40);
    }

    #[test]
    fn front_threads_do_not_use_reserved_descriptors() {
        let permits = |limit, fronts| free(&ConnectionLimits::within(limit, fronts).unwrap().clients);
        assert_eq!(permits(1024, 2), 1024 - 150 - 6);
        assert_eq!(permits(1024, 64), 1024 - 150 - 192);
        assert_eq!(permits(200, 64), 1);
    }

    fn enter(limit: &ConnectionLimit, from: &str) -> Poll<Result<Permit, IpAddr>> {
        let from = from.parse().ok();
        pin!(limit.acquire(from)).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_connection_above_the_limit_waits_for_a_free_permit() {
        let limit = ConnectionLimit::new(2);
        let mut context = Context::from_waker(Waker::noop());
        let mut taken: Vec<_> = (0..2).map(|_| enter(&limit, "127.0.0.1")).collect();
        assert!(taken.iter().all(Poll::is_ready), "there are permits");
        // Listeners share the limit by cloning it.
        let other = limit.clone();
        let mut third = pin!(other.acquire(None));
        assert!(third.as_mut().poll(&mut context).is_pending());
        taken.pop();
        assert!(third.as_mut().poll(&mut context).is_ready());
    }

    #[test]
    fn one_address_leaves_a_quarter_of_the_connections_to_others() {
        let limit = ConnectionLimit::new(8);
        let mut taken = Vec::new();
        for _ in 0..6 {
            taken.push(enter(&limit, "10.0.0.1"));
        }
        assert!(taken.iter().all(|permit| matches!(permit, Poll::Ready(Ok(_)))));
        for same in ["10.0.0.1", "::ffff:10.0.0.1"] {
            assert!(matches!(enter(&limit, same), Poll::Ready(Err(_))), "{same}");
        }
        assert!(matches!(enter(&limit, "10.0.0.2"), Poll::Ready(Ok(_))));
        taken.pop();
        assert!(matches!(enter(&limit, "10.0.0.1"), Poll::Ready(Ok(_))));
        taken.clear();
        assert!(lock(&limit.counts).is_empty());
        let limit = ConnectionLimit::new(4);
        let held: Vec<_> = (1..4)
            .map(|at| enter(&limit, &format!("2001:db8::{at}")))
            .collect();
        assert!(matches!(enter(&limit, "2001:db8::4:1"), Poll::Ready(Err(_))));
        assert!(matches!(enter(&limit, "2001:db8:1::"), Poll::Ready(Ok(_))));
        drop(held);
    }
}
