//! What people get to see of the limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// For how many seconds after its last refusal a prefix counts as being refused.
const RECENT_SECONDS: u64 = 5 * 60;

/// The use of one limited prefix. All texts are escaped.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// The prefix, or the pattern if it has no tenant yet.
    pub prefix: String,
    /// The prefix or pattern in the file. For the quota guard, this is the name of the Kubernetes resource.
    pub limit: String,
    /// What happens at the limit.
    pub mode: Mode,
    /// The number of keys with the prefix.
    pub keys: u64,
    /// The length of those keys and their current values.
    pub bytes: u64,
    /// The limit on `keys`, if there is one.
    pub keys_max: Option<u64>,
    /// The limit on `bytes`, if there is one.
    pub bytes_max: Option<u64>,
    /// The larger of the two shares, where 1 means full.
    pub used: f64,
    /// How many writes have been refused, or would have been if the limit didn't only warn.
    pub refusals: u64,
    /// How long ago the last of them was.
    pub refused_seconds_ago: Option<u64>,
    /// The user and the address that it came from.
    pub refused_client: String,
}

/// What happens when a write would exceed a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// It is refused.
    #[default]
    Enforce,
    /// It is accepted, and reported.
    Warn,
    /// It is refused by the quota guard, which holds the rest of the quota in reserve.
    Reserve,
}

impl Mode {
    /// All modes with their names.
    pub const ALL: [(Mode, &str); 3] = [
        (Mode::Enforce, "enforce"),
        (Mode::Warn, "warn"),
        (Mode::Reserve, "reserve"),
    ];
}

impl Row {
    /// Whether a write has run into the limit in the last five minutes.
    pub fn is_hit(&self) -> bool {
        self.refused_seconds_ago.is_some_and(|ago| ago < RECENT_SECONDS)
    }
}

/// Adds up the rows of several members, and puts those first that need attention.
pub fn merge(rows: impl IntoIterator<Item = Row>) -> Vec<Row> {
    let mut merged = BTreeMap::<_, Row>::new();
    for mut row in rows {
        let key = (row.prefix.clone(), row.mode);
        if let Some(other) = merged.remove(&key) {
            let refusals = row.refusals.saturating_add(other.refusals);
            let age = |row: &Row| row.refused_seconds_ago.unwrap_or(u64::MAX);
            let last_refused = std::cmp::min_by_key(other, row, age);
            row = Row {
                refusals,
                ..last_refused
            };
        }
        merged.insert(key, row);
    }
    let mut rows = Vec::from_iter(merged.into_values());
    rows.sort_by(|one, other| {
        let hit_first = other.is_hit().cmp(&one.is_hit());
        let fullest_first = other.used.total_cmp(&one.used);
        hit_first.then(fullest_first)
    });
    rows
}
