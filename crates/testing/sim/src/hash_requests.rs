//! Simulates the requests by which members compare their store hashes. As in the server's transport, a request to an
//! unreachable member times out and yields no hash.

use std::time::Duration;

use member::{PeerHash, PeerHashResponse, ToApply};

use crate::coverage::Counter;
use crate::simulation::{Event, Simulation};

/// The time until an unanswered request fails.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A request for a hash, or the response.
pub(crate) struct HashRequest {
    /// The sender's node index and process incarnation.
    pub(crate) from: (usize, u64),
    /// The node that receives the request. `None` if the simulator does not know the member.
    pub(crate) to: Option<usize>,
    /// The response. Its hash is `None` until the receiving member fills it in.
    pub(crate) response: PeerHashResponse,
    pub(crate) is_response: bool,
}

impl Simulation {
    pub(crate) fn send_hash_request(&mut self, request: HashRequest) {
        let arrival = request.to.and_then(|to| {
            let arrivals = self.network.arrivals(request.from.0, to, &mut self.rng);
            arrivals.first().copied()
        });
        match arrival {
            Some(delay) => self.after(delay, Event::HashRequest(Box::new(request))),
            None => self.fall_silent(request),
        }
    }

    /// A request or a response arrives.
    pub(crate) fn deliver_hash_request(&mut self, mut request: HashRequest) {
        let (node_index, incarnation) = request.from;
        if request.is_response {
            self.trace.count(Counter::HashesCompared);
            return self.apply(node_index, incarnation, ToApply::PeerHash(request.response));
        }
        let to = request.to.unwrap_or(node_index);
        let view = self.nodes[to]
            .running
            .as_ref()
            .map(|running| running.member.views.load());
        request.response.hash = view.and_then(|view| {
            let hash = view.hash_kv(request.response.revision).ok()?;
            let found = hash.finish(bbolt::Wait::Block).ok()?;
            Some(PeerHash {
                current_revision: view.revision,
                compact_revision: found.compact_revision,
                hash: found.hash,
            })
        });
        match self.network.arrivals(to, node_index, &mut self.rng).first() {
            Some(delay) => {
                request.is_response = true;
                self.after(*delay, Event::HashRequest(Box::new(request)));
            }
            None => self.fall_silent(request),
        }
    }

    fn fall_silent(&mut self, mut request: HashRequest) {
        request.response.hash = None;
        request.is_response = true;
        self.after(TIMEOUT, Event::HashRequest(Box::new(request)));
    }
}
