//! The data that the console keeps between requests. All of it is bounded, and none of it is written to disk.

use std::sync::Mutex;

use crate::events::Events;
use crate::peers::Peers;
use crate::sessions::Sessions;

#[derive(Default)]
pub(crate) struct State {
    pub sessions: Mutex<Sessions>,
    pub events: Mutex<Events>,
    pub peers: Peers,
}
