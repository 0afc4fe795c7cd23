//! Forwards lease keep-alives. Each client's stream gets a stream of its own to a member, so that no client waits behind
//! another's renewals, and one that gives up on a member can try the next.
//!
//! Renewals are never merged, even for the same lease. A client counts the TTL from the moment it sent its own request,
//! so answering it with an earlier renewal would make it overestimate how long the lease lasts.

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

/// Serves a client's `LeaseKeepAlive` call. The client only notices the loss of a member if it is waiting for a renewal.
pub async fn serve(
    members: &Members,
    mut requests: Requests,
    outbox: &Outbox,
    caller: &Caller,
) -> Result<(), Status> {
    let memory = caller.memory.try_reserve(Purpose::Requests, STREAM_BYTES);
    let _memory = memory.map_err(|_| REQUEST_TOO_MANY_REQUESTS)?;
    while let Some(first) = requests.next::<LeaseKeepAliveRequest>(outbox).await? {
        let mut stream = members.duplex(Method::LeaseKeepAlive.path(), caller).await?;
        stream.send(&first)?;
        let mut in_flight = 1;
        let mut has_more = true;
        while has_more || in_flight > 0 {
            tokio::select! {
                biased;
                response = stream.next() => {
                    if in_flight == 0 {
                        break;
                    }
                    in_flight -= 1;
                    outbox.push(Piece::new(response?.ok_or(ENDED)?));
                }
                request = requests.next::<LeaseKeepAliveRequest>(outbox), if has_more && in_flight < IN_FLIGHT_MAX => {
                    match request? {
                        Some(request) => {
                            stream.send(&request)?;
                            in_flight += 1;
                        }
                        None => has_more = false,
                    }
                }
            }
        }
    }
    Ok(())
}
