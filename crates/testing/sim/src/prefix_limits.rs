//! Gives some members a limit on a prefix, each a different one, and checks their decisions against the model.

use api::etcdserverpb::PutRequest;
use bytes::Bytes;
use limits::{Client, Rules, Write};
use member::frontend::Outcome;
use mvcc::{Size, View};

use crate::client::{Op, PendingRequest};
use crate::node::Running;
use crate::plan::Plan;
use crate::simulation::Simulation;

/// The limited prefix, and the first key after it.
const PREFIX: [&[u8]; 2] = [b"k", b"l"];

/// How many keys a node allows, out of the twelve that clients write.
fn keys_max(plan: &Plan, node_index: usize) -> Option<u64> {
    let mut rng = plan.rng(&format!("limit {node_index}"));
    (plan.rng("limits").u8(..5) == 0 && rng.u8(..4) > 0).then(|| rng.u64(2..12))
}

pub(crate) fn set_up(running: &Running, plan: &Plan, node_index: usize) {
    if let Some(keys) = keys_max(plan, node_index) {
        let rules = Rules::parse(format!("k keys={keys}").as_bytes());
        running
            .member
            .shared
            .limits
            .set_rules(rules.expect("a valid limit"));
    }
}

pub(crate) fn is_refusal(status: &api::error::Status) -> bool {
    is_over_limit(status) || status.message.contains("only has room for small writes")
}

fn is_over_limit(status: &api::error::Status) -> bool {
    status.message.contains("over its limit")
}

impl Simulation {
    /// The size of the prefix in the model, at the revision of a member's view.
    fn limited_size(&self, view: &View) -> Size {
        let pairs = self
            .state_checker
            .model
            .range(PREFIX[0], PREFIX[1], view.revision);
        let lens = pairs
            .iter()
            .map(|(key, version)| key.len() + version.value.as_ref().map_or(0, Vec::len));
        Size {
            keys: pairs.len() as u64,
            bytes: lens.sum::<usize>() as u64,
        }
    }

    /// Checks what a member has just done with a request. It must know the exact size of the prefix, accept every update,
    /// and accept no new key for which its own view has no room.
    pub(crate) fn check_limit(
        &self,
        node_index: usize,
        request: &PendingRequest,
        outcome: &Outcome,
    ) -> Result<(), String> {
        let node = &self.nodes[node_index];
        let (Op::Put(put), Some(running), Some(keys_max)) =
            (&request.op, &node.running, keys_max(&self.plan, node_index))
        else {
            return Ok(());
        };
        let view = running.member.views.load();
        let is_known = node.health.is_healthy() && view.revision <= self.state_checker.model.revision;
        if !is_known || !put.key.starts_with(PREFIX[0]) || running.fronts[0].is_auth_enabled() {
            return Ok(());
        }
        let (size, indexed) = (self.limited_size(&view), view.reader().size(PREFIX[0]));
        let is_new = self
            .state_checker
            .model
            .range(&put.key, b"", view.revision)
            .is_empty();
        // The request may also be waiting for an alarm or for a token.
        let is_proposed = node.config.quota_backend_bytes < 0 && request.origin.identity.token.is_none();
        match outcome {
            _ if size != indexed => Err(format!("measures {indexed:?} instead of {size:?}")),
            Outcome::Pending if is_new && size.keys >= keys_max && is_proposed => {
                Err(format!("accepts a new key on top of {size:?}"))
            }
            Outcome::Done(Err(status)) if is_over_limit(status) && !is_new => {
                Err("refuses an update".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Checks that the writes of an idle member have given back all the room that they held.
    pub(crate) fn check_limits_released(&self) -> Result<(), String> {
        for node_index in 0..self.nodes.len() {
            let node = &self.nodes[node_index];
            let (Some(running), Some(keys_max)) = (&node.running, keys_max(&self.plan, node_index)) else {
                continue;
            };
            let (shared, views) = (&running.member.shared, &running.member.views);
            if running.fronts.iter().any(|front| !front.has_no_writes()) {
                continue;
            }
            let put = PutRequest {
                key: Bytes::from_static(b"k-new"),
                ..PutRequest::default()
            };
            let client = Client {
                user: &Bytes::new(),
                address: None,
                may_write: &|_| true,
                may_read: &|_| true,
            };
            let charges = (0..keys_max).map_while(|_| {
                shared
                    .limits
                    .admit(Write::Put(&put), &client, views, self.now)
                    .ok()
            });
            let (room, used) = (
                Vec::from_iter(charges).len() as u64,
                views.peek().reader().size(PREFIX[0]).keys,
            );
            if room != keys_max.saturating_sub(used) {
                return Err(format!(
                    "m{node_index} has {used} of {keys_max} keys, but room for {room}"
                ));
            }
        }
        Ok(())
    }
}
