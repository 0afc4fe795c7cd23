//! A lease that the proxy holds for itself and keeps renewing for as long as it can (client/v3/concurrency/session.go).

use std::cell::Cell;
use std::time::Duration;

use api::error::{Code, Status};
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseRevokeResponse,
};
use api::method::Method;
use tokio::time::Instant;
use types::LeaseId;

use crate::grpc::caller::Caller;
use crate::grpc::members::{Members, decode};

/// How long one attempt to reach a member may take.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// Pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A lease that the proxy holds for itself, and how long it is known to be valid.
pub struct Session {
    /// The ID of the lease.
    pub lease: LeaseId,
    ttl: Duration,
    /// The lease is guaranteed to exist until this time, because we count the TTL from when we sent the request.
    valid_until: Cell<Instant>,
}

impl Session {
    /// Creates a lease.
    pub async fn grant(members: &Members, ttl_seconds: i64) -> Result<Session, Status> {
        let sent = Instant::now();
        let request = LeaseGrantRequest {
            ttl: ttl_seconds,
            id: 0,
        };
        let caller = Caller::proxy(ATTEMPT_MAX);
        let path = Method::LeaseGrant.path();
        let granted: LeaseGrantResponse = members.request(path, &request, &caller).await?;
        let ttl = seconds(granted.ttl);
        Ok(Session {
            lease: LeaseId(granted.id),
            ttl,
            valid_until: Cell::new(sent + ttl),
        })
    }

    /// Whether we can be sure that the lease hasn't expired yet.
    pub fn is_valid(&self) -> bool {
        Instant::now() < self.valid_until.get()
    }

    /// Keeps the lease alive, and returns once it has expired or may have expired.
    pub async fn keep(&self, members: &Members) {
        let mut pause = self.ttl / 3;
        while self.is_valid() {
            tokio::time::sleep(pause).await;
            let sent = Instant::now();
            pause = match self.renew(members).await {
                Ok(0) => return,
                Ok(ttl) => {
                    self.valid_until.set(sent + seconds(ttl));
                    seconds(ttl) / 3
                }
                Err(_) => RETRY_PAUSE,
            };
        }
    }

    /// Makes one attempt to revoke the lease. If that fails, the lease will simply expire.
    pub async fn revoke(&self, members: &Members) {
        let request = LeaseRevokeRequest { id: self.lease.0 };
        let caller = Caller::proxy(ATTEMPT_MAX);
        let _: Result<LeaseRevokeResponse, Status> = members
            .request(Method::LeaseRevoke.path(), &request, &caller)
            .await;
    }

    async fn renew(&self, members: &Members) -> Result<i64, Status> {
        let caller = Caller::proxy(ATTEMPT_MAX);
        let work = async {
            let mut stream = members.duplex(Method::LeaseKeepAlive.path(), &caller).await?;
            stream.send(&LeaseKeepAliveRequest { id: self.lease.0 })?;
            let ended = Status::new(Code::Unavailable, "the member has ended the call");
            let renewed: LeaseKeepAliveResponse = decode(stream.next().await?.ok_or(ended)?)?;
            Ok(renewed.ttl.max(0))
        };
        caller.within(work).await
    }
}

fn seconds(ttl: i64) -> Duration {
    // Cap the TTL at an hour, which is enough for scheduling renewals and can't overflow an `Instant`.
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0).min(3600))
}
