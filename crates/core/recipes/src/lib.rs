//! The lock and election services, as state machines without I/O or a clock.
//!
//! Both services keep a queue of keys below a name, one key for each lease, and the oldest key wins. The keys are those
//! of etcd (client/v3/concurrency), because clients that run the recipe themselves share the queue. A [`Call`] uses
//! nothing but ordinary requests and watches, which its driver carries out one at a time.
//!
//! Start with `acquire`, which explains why a cancelled call cannot release a lock that its repetition holds.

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

/// One call of the lock or election service. Pass it [`Input::Start`], and then the outcome of each [`Next`], until
/// that is [`Next::Done`]. A call may go on after its caller has got a result or has left, in order to delete its key.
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

    /// Changes the leader's value. Fails if the request names no leader.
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

    /// Ends a leadership, if the caller still has it. Fails if the request names no leader.
    pub fn resign(request: ResignRequest) -> Result<Call, Status> {
        let leader = request.leader.ok_or(MISSING_LEADER_KEY)?;
        Ok(Call::new(Release::resign(leader), false))
    }

    /// Returns the leader.
    pub fn leader(request: &LeaderRequest) -> Call {
        Call::new(Leader::new(&request.name), false)
    }

    /// Reports the leader, each of its values and its successors, until the caller leaves.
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
            // If the lease is granted nevertheless, it has no keys and expires.
            (_, true) => Next::Done.into(),
        }
    }
}
