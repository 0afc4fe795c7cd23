//! The data that the console keeps between requests. All of it is bounded, and none of it is written to disk.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use types::MemberId;

use crate::events::Events;
use crate::peers::Peers;
use crate::series::Series;
use crate::sessions::Sessions;

#[derive(Default)]
pub(crate) struct State {
    pub sessions: Mutex<Sessions>,
    pub series: Mutex<Series>,
    /// Our copy of the other members' series. If both are needed, lock `series` first.
    pub peer_series: Mutex<BTreeMap<MemberId, Series>>,
    /// For each member that is down, the time at which this member lost its connection to it.
    pub down_since_ms: Mutex<BTreeMap<MemberId, u64>>,
    /// The last survey of the cluster, and when it ended.
    pub survey: Mutex<Option<(Instant, serde_json::Value)>>,
    pub events: Mutex<Events>,
    pub peers: Peers,
    pub figures: crate::cache::Cache,
}
