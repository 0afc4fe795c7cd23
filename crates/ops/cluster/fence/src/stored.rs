//! The JSON in which a fence is stored, and in which members send each other their standing.
//!
//! Version 1.2 reads and writes it too. That version numbered the decisions between two clusters, and let the highest
//! number hold. We write 1 for every number.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use types::{ClusterId, MemberId};

/// Orders the decisions between two clusters, in version 1.2.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
struct DecisionNumber(u64);

impl DecisionNumber {
    const FIRST: DecisionNumber = DecisionNumber(1);
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Fence {
    standing: crate::Standing,
    /// If this is missing, the member counts as having served unless it has rivals or has evicted members.
    has_served: Option<bool>,
    /// The separate clusters for whose sake version 1.2 may have refused writes.
    rivals: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Standing {
    replaces: BTreeMap<ClusterId, DecisionNumber>,
    replaced_by: BTreeMap<ClusterId, DecisionNumber>,
    disregards: BTreeSet<ClusterId>,
    evicted: Vec<MemberId>,
    inherited: BTreeSet<crate::Record>,
    is_copy: bool,
}

impl From<Fence> for crate::Fence {
    fn from(stored: Fence) -> crate::Fence {
        let was_undisputed = stored.rivals.is_empty() && stored.standing.evicted.is_empty();
        crate::Fence {
            has_served: stored.has_served.unwrap_or(was_undisputed),
            standing: stored.standing,
            has_list: false,
        }
    }
}

impl From<Standing> for crate::Standing {
    fn from(stored: Standing) -> crate::Standing {
        let undisputed = stored
            .replaces
            .keys()
            .filter(|id| !stored.replaced_by.contains_key(id));
        let mut standing = crate::Standing::replacing(undisputed.copied());
        for (id, number) in &stored.replaced_by {
            let was_reversed = stored.replaces.get(id).is_some_and(|opposite| opposite >= number);
            standing.note_record(*id, was_reversed);
        }
        for id in stored.disregards {
            standing.note_record(id, true);
        }
        standing.note_evicted(&stored.evicted);
        standing.inherit(stored.inherited);
        standing.is_copy = stored.is_copy;
        standing
    }
}

impl From<crate::Standing> for Standing {
    fn from(standing: crate::Standing) -> Standing {
        Standing {
            // An ID in both maps would read as a reversal.
            replaces: (standing.replaces.iter())
                .filter(|id| !standing.replaced_by.contains_key(id))
                .map(|id| (*id, DecisionNumber::FIRST))
                .collect(),
            replaced_by: standing
                .replacements()
                .map(|id| (id, DecisionNumber::FIRST))
                .collect(),
            disregards: standing.disregarded().collect(),
            evicted: standing.evicted,
            inherited: standing.inherited,
            is_copy: standing.is_copy,
        }
    }
}
