//! Limits the number of connections, so that the member always has file descriptors left for its own files, and no
//! single address can take all connections. This module only counts; it opens and closes nothing.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use mutex::lock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Descriptors that clients never get. They are reserved for the WAL, the data file and peers (etcd: embed/etcd.go,
/// reservedInternalFDNum).
pub const RESERVED: u64 = 150;

/// Descriptors that the runtime of one front thread uses: two for epoll, one for its wake-up. etcd has a single
/// runtime, however many processors there are.
const FRONT_DESCRIPTORS: u64 = 3;

/// The descriptor limit of the process leaves none for clients. The text is etcd's (embed/etcd.go).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("file descriptor limit of etcd process is too low; please set higher")]
pub struct TooLow {
    /// The descriptor limit of the process.
    pub limit: u64,
}

/// The least limit for connections of other members. Each member opens about ten, as in rafthttp.
const MEMBERS_MIN: u64 = 64;
/// The highest limit for them; no cluster needs more.
const MEMBERS_MAX: u64 = 4096;
/// The least limit for the connections over which a follower forwards lease renewals, and again for other requests.
const FORWARDED_MIN: u64 = 16;
/// The highest limit for them.
const FORWARDED_MAX: u64 = 512;
/// The least limit for connections to listeners that serve only metrics and health checks.
const METRICS_MIN: u64 = 24;
/// The highest limit for them.
const METRICS_MAX: u64 = 1024;

/// Limits the connections of one kind. All client listeners share one limit. In etcd each listener has the full
/// limit, so that two of them together can use up all descriptors.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    permits: Arc<Semaphore>,
    /// The connections that one address may have.
    per_address_max: usize,
    counts: AddressCounts,
}

/// Open connections by address.
type AddressCounts = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// The connection limit of each kind. They are separate, so that clients cannot shut out peers or monitoring.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Connections of clients.
    pub clients: ConnectionLimit,
    /// Connections of other members.
    pub members: ConnectionLimit,
    /// Connections to listeners that serve only metrics and health checks.
    pub metrics: ConnectionLimit,
    /// Outgoing connections for lease renewals, and again for other requests. A leader has eight times as many for members.
    pub forwarded: usize,
}

/// The right to one open connection. Dropping it lets the next connection in.
#[derive(Debug)]
pub struct Permit {
    _global: OwnedSemaphorePermit,
    _for_address: Option<AddressPermit>,
}

/// One connection in the count of its address.
#[derive(Debug)]
struct AddressPermit {
    counts: AddressCounts,
    address: IpAddr,
}

impl ConnectionLimits {
    /// Divides the `limit` descriptors of the process, with `fronts` front threads. Each limit that etcd accepts is
    /// accepted on any number of processors: clients get at least one connection.
    pub fn within(limit: u64, fronts: usize) -> Result<ConnectionLimits, TooLow> {
        if limit <= RESERVED {
            return Err(TooLow { limit });
        }
        let members = (limit / 16).clamp(MEMBERS_MIN, MEMBERS_MAX);
        let metrics = (limit / 64).clamp(METRICS_MIN, METRICS_MAX);
        let forwarded = (limit / 128).clamp(FORWARDED_MIN, FORWARDED_MAX);
        // The minimum of each is part of the reserved descriptors.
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

    /// Waits for a permit, in the order of arrival. Returns the address as an error if it already has three quarters
    /// of all connections. Loopback addresses are exempt, because a local proxy may carry many clients.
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
            // One machine usually has a whole /64 network, so count by network.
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
    // On failure the server runs with fewer connections.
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
