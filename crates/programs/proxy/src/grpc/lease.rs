//! Forwards lease keep-alives. Each client's stream gets a stream of its own to a member, so that no client waits behind
//! another's renewals, and one that gives up on a member can try the next.
//!
//! Renewals are never merged, even for the same lease. A client counts the TTL from the moment it sent its own request,
//! so answering it with an earlier renewal would make it overestimate how long the lease lasts.

use std::collections::VecDeque;
use std::time::Duration;

use api::error::{Code, REQUEST_TOO_MANY_REQUESTS, Status};
use api::etcdserverpb::LeaseKeepAliveRequest;
use api::method::Method;
use budget::Purpose;
use listener::framing::Piece;

use crate::grpc::caller::Caller;
use crate::grpc::members::{Members, STREAM_BYTES};
use crate::grpc::reply::Outbox;
use crate::grpc::requests::Requests;

/// How many renewals a client may have in flight before the proxy stops reading its stream. A member takes no more at once.
const IN_FLIGHT_MAX: usize = 128;

const ENDED: Status = Status::new(Code::Unavailable, "the member has ended the call");

/// How often in a row we send renewals again, and the pause before each time. Together they outlast an election.
const RETRIES_MAX: usize = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Serves a client's `LeaseKeepAlive` call. If a member fails or has no leader, its unanswered renewals go to the next.
pub async fn serve(
    members: &Members,
    mut requests: Requests,
    outbox: &Outbox,
    caller: &Caller,
) -> Result<(), Status> {
    let memory = caller.memory.try_reserve(Purpose::Requests, STREAM_BYTES);
    let _memory = memory.map_err(|_| REQUEST_TOO_MANY_REQUESTS)?;
    // A client that requires a leader wants to hear soon that no member has one.
    let retries_max = if caller.requires_leader {
        members.endpoints().len()
    } else {
        RETRIES_MAX
    };
    let caller = Caller {
        requires_leader: true,
        ..caller.clone()
    };
    while let Some(first) = requests.next::<LeaseKeepAliveRequest>(outbox).await? {
        let mut renewals = Renewals {
            unanswered: VecDeque::from([first]),
            retries: 0,
        };
        loop {
            let attempt = async {
                let stream = members.duplex(Method::LeaseKeepAlive.path(), &caller).await?;
                renewals.forward(stream, &mut requests, outbox).await
            };
            match attempt.await {
                Err(status) if status.code == Code::Unavailable && renewals.retries < retries_max => {
                    renewals.retries += 1;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                ended => break ended?,
            }
        }
    }
    Ok(())
}

/// One client's renewals in flight.
struct Renewals {
    unanswered: VecDeque<LeaseKeepAliveRequest>,
    /// How many streams have failed since the last answer.
    retries: usize,
}

impl Renewals {
    /// Forwards renewals until the client or the member ends its stream, which is only an error while some are unanswered.
    async fn forward(
        &mut self,
        mut stream: client::Stream,
        requests: &mut Requests,
        outbox: &Outbox,
    ) -> Result<(), Status> {
        for request in &self.unanswered {
            stream.send(request)?;
        }
        let mut has_more = true;
        while has_more || !self.unanswered.is_empty() {
            let has_room = self.unanswered.len() < IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                response = stream.next() => {
                    if self.unanswered.is_empty() {
                        break;
                    }
                    outbox.push(Piece::new(response?.ok_or(ENDED)?));
                    self.unanswered.pop_front();
                    self.retries = 0;
                }
                request = requests.next::<LeaseKeepAliveRequest>(outbox), if has_more && has_room => {
                    match request? {
                        Some(request) => {
                            self.unanswered.push_back(request);
                            stream.send(&request)?;
                        }
                        None => has_more = false,
                    }
                }
            }
        }
        Ok(())
    }
}
