//! The timeline of the cluster as this member has seen it since its start.

use std::collections::{BTreeMap, VecDeque};

use doctor::Severity;
use serde::{Deserialize, Serialize};

/// The number of events that we keep of each kind. The limit is per kind, so that frequent compactions don't push out
/// rarer events such as elections.
const EVENTS_PER_KIND_MAX: usize = 500;
const TEXT_CHARS_MAX: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum EventKind {
    Start,
    Election,
    Connection,
    Membership,
    Alarm,
    Compaction,
    Snapshot,
    Version,
    /// Something that a user did in the console. It may name a key, so only root sees it.
    Console,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    pub id: u64,
    pub at_ms: u64,
    pub kind: EventKind,
    pub severity: Severity,
    pub text: String,
    /// What caused the event, or an empty string if that is not known.
    pub cause: String,
}

#[derive(Default)]
pub(crate) struct Events {
    by_kind: BTreeMap<EventKind, VecDeque<Event>>,
    last_id: u64,
}

impl Events {
    pub fn add(&mut self, at_ms: u64, kind: EventKind, severity: Severity, text: &str, cause: &str) {
        let events = self.by_kind.entry(kind).or_default();
        if events.len() == EVENTS_PER_KIND_MAX {
            events.pop_front();
        }
        self.last_id += 1;
        let [text, cause] = [text, cause].map(|text| text.chars().take(TEXT_CHARS_MAX).collect());
        events.push_back(Event {
            id: self.last_id,
            at_ms,
            kind,
            severity,
            text,
            cause,
        });
    }

    /// The events that a user may see, the newest first.
    pub fn visible(&self, is_root: bool) -> Vec<&Event> {
        let all = self.by_kind.values().flatten();
        let mut events: Vec<&Event> = all
            .filter(|event| is_root || event.kind != EventKind::Console)
            .collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.id));
        events
    }
}
