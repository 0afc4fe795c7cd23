//! The JSON in which a fence is stored, and in which members send each other their standing.
//!
//! Version 1.2 reads and writes it too. That version numbered the decisions between two clusters, and let the highest
//! number hold. We write 1 for every number.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use types::MemberId;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Fence {
    standing: crate::Standing,
    has_served: Option<bool>,
    /// The separate clusters for whose sake version 1.2 may have refused writes.
    rivals: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Standing {
    replaces: BTreeMap<u64, u64>,
    replaced_by: BTreeMap<u64, u64>,
    disregards: BTreeSet<u64>,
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
            standing.note_record(*id, stored.replaces.get(id) >= Some(number));
        }
        stored
            .disregards
            .iter()
            .for_each(|id| standing.note_record(*id, true));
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
                .map(|id| (*id, 1))
                .collect(),
            replaced_by: standing.replacements().map(|id| (id, 1)).collect(),
            disregards: standing.disregarded().collect(),
            evicted: standing.evicted,
            inherited: standing.inherited,
            is_copy: standing.is_copy,
        }
    }
}
