//! The lock and election services (etcd's `v3lock` and `v3election`), as state machines that do no I/O and read no
//! clock.
//!
//! Both services keep a queue of keys under a name, with one key for each lease, and the oldest key wins. The keys have
//! the same layout as in etcd's client/v3/concurrency package, because clients that run the recipe themselves must
//! share the queue with clients that call the services.
//!
//! A [`Call`] needs nothing but ordinary requests and watches. Its *driver*, the code that embeds it, carries these out
//! one at a time and passes the results back in. Tests can therefore control the order in which everything happens.
//!
//! Start with `acquire`, which implements `Lock` and `Campaign` and explains why a cancelled call can't release a lock
//! that its retry holds. `release` implements `Unlock` and `Resign`, and `leader` the other election methods. `step`
//! defines the interface to the driver, and `requests` builds the keys and requests.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod acquire;
mod leader;
mod release;
mod requests;
mod step;

use api::error::Status;
use api::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use api::method::Method;
use api::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use api::v3lockpb::{LockRequest, UnlockRequest};
use types::LeaseId;

use acquire::Acquire;
use leader::{Leader, Observe, Proclaim};
use release::Release;
pub use step::{Cluster, Input, Next, Request, Step};
use step::{Recipe, decode, unknown};

/// The TTL of the lease that is granted to a caller without one (etcd: concurrency/session.go, defaultSessionTTL).
const SESSION_SECONDS: i64 = 60;

const MISSING_LEADER_KEY: Status = unknown("\"leader\" field must be provided");

/// One call to the lock or election service. Pass it [`Input::Start`], and then the outcome of each [`Next`] action,
/// until it returns [`Next::Done`]. Keep driving it even after the client has received a result or has left, because it
/// may still have to delete its key.
pub struct Call {
    recipe: Box<dyn Recipe>,
    needs_lease: bool,
}

impl Call {
    fn new(recipe: impl Recipe + 'static, needs_lease: bool) -> Call {
        Call {
            recipe: Box::new(recipe),
            needs_lease,
        }
    }

    /// Waits until the caller holds a lock.
    pub fn lock(request: LockRequest) -> Call {
        Call::new(
            Acquire::new(request.name, LeaseId(request.lease), None),
            request.lease == 0,
        )
    }

    /// Releases a lock.
    pub fn unlock(request: UnlockRequest) -> Call {
        Call::new(Release::unlock(request.key), false)
    }

    /// Waits until the caller is the leader.
    pub fn campaign(request: CampaignRequest) -> Call {
        let acquire = Acquire::new(request.name, LeaseId(request.lease), Some(request.value));
        Call::new(acquire, request.lease == 0)
    }

    /// Changes the leader's value. Fails if the request has no leader key.
    pub fn proclaim(request: ProclaimRequest) -> Result<Call, Status> {
        let leader = request.leader.ok_or(MISSING_LEADER_KEY)?;
        let needs_lease = leader.lease == 0;
        Ok(Call::new(
            Proclaim {
                leader,
                value: request.value,
            },
            needs_lease,
        ))
    }

    /// Gives up the leadership of an election, if the caller still holds it. Fails if the request has no leader key.
    pub fn resign(request: ResignRequest) -> Result<Call, Status> {
        let leader = request.leader.ok_or(MISSING_LEADER_KEY)?;
        Ok(Call::new(Release::resign(leader), false))
    }

    /// Returns the leader.
    pub fn leader(request: &LeaderRequest) -> Call {
        Call::new(Leader::new(&request.name), false)
    }

    /// Streams the current leader's value, and every later change of value or leader, until the caller leaves.
    pub fn observe(request: &LeaderRequest) -> Call {
        Call::new(Observe::new(&request.name), false)
    }

    /// Takes an input, and returns what to tell the caller and what to do next.
    pub fn step(&mut self, input: Input, cluster: Cluster) -> Step {
        match (input, self.needs_lease) {
            (Input::Start, false) => self.recipe.start(None),
            (input, false) => self.recipe.step(input, cluster),
            (Input::Start, true) => Step::request(
                Method::LeaseGrant,
                &LeaseGrantRequest {
                    ttl: SESSION_SECONDS,
                    id: 0,
                },
            ),
            (Input::Response(response), true) => match decode::<LeaseGrantResponse>(response) {
                Ok(granted) => {
                    self.needs_lease = false;
                    self.recipe.start(Some(LeaseId(granted.id)))
                }
                Err(status) => Step::failure(status),
            },
            // The call was cancelled during the lease grant. If the lease is granted anyway, it has no keys and simply
            // expires.
            (_, true) => Next::Done.into(),
        }
    }
}
