//! Describes a simulation run by its seed, and by any faults and actors that were removed to minimise a failure.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::actor::Actor;

/// The plan of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Decides every random choice.
    pub seed: u64,
    /// How long faults and clients are active.
    pub span: Duration,
    /// The kinds of faults that are left out.
    pub without_kinds: BTreeSet<String>,
    /// The individual faults that are left out, by sequence number starting at 1.
    pub without_faults: BTreeSet<u64>,
    /// The actors that are left out.
    pub without_actors: BTreeSet<Actor>,
    /// Whether the timeline contains the messages between members.
    pub logs_messages: bool,
}

impl Plan {
    /// The plan for a seed's full run, with no faults or actors left out.
    pub fn new(seed: u64, span: Duration) -> Plan {
        Plan {
            seed,
            span,
            without_kinds: BTreeSet::new(),
            without_faults: BTreeSet::new(),
            without_actors: BTreeSet::new(),
            logs_messages: false,
        }
    }

    /// Returns a separate random number generator for one actor or fault, so that leaving out other parts of the run
    /// doesn't change its choices. The name is hashed into the seed, so renaming an actor does change them.
    pub fn rng(&self, actor: &str) -> fastrand::Rng {
        // Hash the name into the seed with FNV-1a.
        let mut sum = 0xcbf2_9ce4_8422_2325 ^ self.seed;
        for byte in actor.bytes() {
            sum = (sum ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        fastrand::Rng::with_seed(sum)
    }

    /// Whether the run contains an actor.
    pub fn has(&self, actor: Actor) -> bool {
        !self.without_actors.contains(&actor)
    }

    /// Whether the fault with this sequence number and kind may be injected, which is the case unless the plan leaves
    /// it out.
    pub fn allows_fault(&self, number: u64, kind: &str) -> bool {
        !self.without_faults.contains(&number) && !self.without_kinds.contains(kind)
    }

    /// The plan as text.
    pub fn describe(&self) -> String {
        let mut out = format!("seed {}, {} s", self.seed, self.span.as_secs_f64());
        if !self.without_kinds.is_empty() {
            out.push_str(&format!(
                ", without faults of these kinds: {:?}",
                self.without_kinds
            ));
        }
        if !self.without_actors.is_empty() {
            out.push_str(&format!(", without {:?}", self.without_actors));
        }
        if !self.without_faults.is_empty() {
            out.push_str(&format!(", without {} single faults", self.without_faults.len()));
        }
        out
    }
}
